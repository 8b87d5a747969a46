//! Core configurations: which stores vote, and how they change.
//!
//! A core node that lost its store has forgotten its promises. If it voted again under the same identity, a majority
//! could form that is unaware of an earlier decision. The core's members are therefore *stores*, each identified by a
//! random number chosen at creation, and a lost store can only be replaced. The replacement is an ordinary decision
//! that ends the configuration:
//!
//! ```text
//! configuration 1: stores 11 22 33   birth, ..., ..., replace 33 by 34 | what comes behind is void
//! configuration 2: stores 11 22 34   the state that configuration 1 led to, ..., ...
//! ```
//!
//! A [change of voters](crate::control::types::voters) ends a core configuration in the same way.
//!
//! Each configuration has its own log, which starts from the previous configuration's final state and has no promises. A node enters a core configuration
//! when it applies the end of the previous one, or when a peer announces it, and never participates in the old configuration
//! again. Messages carry their configuration and count only in it.
//!
//! # Why this is safe
//! A core configuration's end is decided by a majority of its own stores, so all nodes agree on the next configuration's stores, state and
//! number. Every store enters that configuration with an empty log and no promises, so the new one has nothing to have forgotten.
//! The replaced store need not be gone: its votes count only in the old configuration, where decisions after the end are void. No
//! store enters a core configuration twice, because it records the configuration atomically, and a node that loses that record returns with a
//! store number that the configuration does not include.
//!
//! With five core nodes it would be unsafe to add the new store to the same log. A candidate could hold the lost
//! store's promise for a later round, complete its quorum with a node that knows nothing after the replacement, and
//! overwrite what the new store helped to decide in an earlier round.
//!
//! # Source
//! Reconfiguration by a log that ends: Lamport, Malkhi and Zhou, Reconfiguring a State Machine, 2010, section 4.

use core::fmt;
use std::collections::BTreeMap;

use omnipaxos::storage::Storage;
use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::gate::Durable;
use crate::base::feature::FeatureVersion;
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::control::state::State;
use crate::control::types::founding::{ClusterIdentity, Founding};

/// A configuration of the core: its voting stores and the state from which its log starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "CoreConfigParts")]
pub struct CoreConfig {
    /// From 1; 0 is before all of them.
    pub number: u32,
    /// The number of the store of each core node.
    pub stores: BTreeMap<NodeId, u64>,
    /// The initial state, or `None` for the first configuration.
    pub start: Option<State>,
    /// The numbers of the stores from which the core was restored, in this order; see [`Restoration`](super::Restoration).
    pub restored_from: Vec<u64>,
    /// The cluster's identity, if an earlier configuration has settled it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<ClusterIdentity>,
}

/// Identifies a core configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CoreConfigId {
    /// Its number.
    pub number: u32,
    /// The number of the store from which the core was restored last; 0 if it never was.
    pub restored_from: u64,
}

/// A blank store's promise to join only one restore. It holds for as long as the store is blank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pledge {
    /// The store from which it is to be restored, and from no other.
    pub to: u64,
    /// The one from which the core was restored last before that; 0 if it never was.
    pub since: u64,
}

/// A store of a core node. Clones are the same store.
pub trait CoreStore: Storage<Entry> + Clone {
    /// Atomically and durably begins a core configuration, discarding earlier promises and entries. The new log holds a decided
    /// snapshot of [`CoreConfig::start`], or is empty if there is none.
    fn begin_config(&mut self, core_config: &CoreConfig);

    /// Durably marks the store so that builds below `version` refuse to open it. The default, for stores that do not
    /// outlive their process, does nothing.
    fn require(&mut self, _version: FeatureVersion) {}

    /// Returns what is durable, or `None` if every write is.
    fn durable_part(&self) -> Option<Durable> {
        None
    }

    /// Whether a write in the background is taking far longer than usual.
    fn has_stalled(&self, _now: Instant) -> bool {
        false
    }
}

impl CoreConfig {
    /// The first configuration, of a core that has agreed on nothing yet.
    #[must_use]
    pub fn first(stores: BTreeMap<NodeId, u64>) -> Self {
        Self { number: 1, stores, start: None, restored_from: Vec::new(), identity: None }
    }

    /// Returns the configuration that follows, if a state ends this one.
    #[must_use]
    pub fn next(&self, end: &State) -> Option<Self> {
        let stores = match end.replaced() {
            Some(replaced) => self.stores.clone().into_iter().chain([replaced]).collect(),
            None => end.next_stores()?.clone(),
        };
        let (restored_from, identity) = (self.restored_from.clone(), Founding::of(self, Some(end)).identity());
        Some(Self {
            number: self.number.checked_add(1)?,
            stores,
            start: Some(end.carried_over()),
            restored_from,
            identity,
        })
    }

    /// Returns the configuration's id.
    #[must_use]
    pub fn id(&self) -> CoreConfigId {
        CoreConfigId { number: self.number, restored_from: self.restored_from.last().copied().unwrap_or_default() }
    }

    /// Whether this configuration descends from `earlier`. One that was restored from a different store does not.
    #[must_use]
    pub fn follows(&self, earlier: &Self) -> bool {
        self.number > earlier.number && self.restored_from.starts_with(&earlier.restored_from)
    }

    /// Whether a blank store may join this configuration. A pledged store may join only if the configuration descends from the restore that
    /// it pledged to, or if there has been no restore since the pledge.
    #[must_use]
    pub fn admits(&self, node: NodeId, store: u64, pledge: Option<Pledge>) -> bool {
        let is_kept = |Pledge { to, since }| self.id().restored_from == since || self.restored_from.contains(&to);
        self.names(node, store) && pledge.is_none_or(is_kept)
    }

    /// Whether a store takes part in it.
    #[must_use]
    pub fn names(&self, node: NodeId, store: u64) -> bool {
        self.stores.get(&node) == Some(&store)
    }
}

impl Founding {
    /// Returns the founding of the cluster whose core has this configuration, and has reached `state` in it.
    #[must_use]
    pub fn of(core_config: &CoreConfig, state: Option<&State>) -> Self {
        let founding = Self::new(core_config.number, core_config.stores.values().copied().collect())
            .or_identity(core_config.identity);
        let is_due = state.is_some_and(|state| state.feature_version() >= FeatureVersion::V7);
        let identity = is_due.then(|| founding.expected_identity());
        founding.or_identity(identity)
    }
}

impl fmt::Display for CoreConfigId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.number, f)
    }
}

/// A core configuration as it is read, from a wire or a file.
#[derive(Deserialize)]
struct CoreConfigParts {
    number: u32,
    stores: BTreeMap<NodeId, u64>,
    start: Option<State>,
    restored_from: Vec<u64>,
    identity: Option<ClusterIdentity>,
}

impl TryFrom<CoreConfigParts> for CoreConfig {
    type Error = &'static str;

    fn try_from(parts: CoreConfigParts) -> Result<Self, Self::Error> {
        let CoreConfigParts { number, stores, start, restored_from, identity } = parts;
        // A later configuration without an initial state would bootstrap a second cluster.
        let is_begun = match &start {
            None => number == 1 && restored_from.is_empty(),
            Some(state) => number > 1 && state.replaced().is_none() && state.next_stores().is_none(),
        };
        if is_begun {
            Ok(Self { number, stores, start, restored_from, identity })
        } else {
            Err("a core configuration has an invalid first entry")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::ReplicaId;
    use crate::base::slots::SlotMap;
    use crate::control::state::{Birth, Command};
    use crate::control::types::operation::{Decision, Outcome};

    fn state() -> State {
        let nodes = (1..=3).map(NodeId).collect();
        State::new(Birth { slots: SlotMap::new(2).expect("in range"), nodes, replicas: 3, write_quorum: 2 })
    }

    fn first() -> CoreConfig {
        CoreConfig::first((1..=3).map(|node| (NodeId(node), u64::from(node))).collect())
    }

    fn replace(by: ReplicaId, node: u16, store: u64) -> Command {
        Command::Operate { caller: by, number: store, decision: Decision::ReplaceStore { node: NodeId(node), store } }
    }

    #[test]
    fn a_configuration_ends_with_a_replaced_store_and_what_comes_behind_is_void() {
        let mut state = state();
        let registered = state.apply(&Command::Register { node: NodeId(1), nonce: 7, is_cache: false }).registered;
        let by = registered.expect("a registration");
        assert_eq!(first().next(&state), None);
        let outcome = state.apply(&replace(by, 3, 34)).outcome;
        assert_eq!(outcome, Some(Outcome::StoreReplaced { node: NodeId(3) }));
        let end = state.clone();
        let applied = state.apply(&Command::Register { node: NodeId(2), nonce: 7, is_cache: false });
        state.apply(&replace(by, 2, 24));
        assert_eq!((applied.registered, applied.changed.len()), (None, 0));
        let next = first().next(&state).expect("it has ended");
        assert!(next.names(NodeId(3), 34) && next.names(NodeId(2), 2) && !next.names(NodeId(3), 3));
        assert_eq!(state, end);
        let start = next.start.expect("it is not the first one");
        assert_eq!((next.number, start.replaced()), (2, None));
        assert_eq!(start.outcome(by, 34), outcome.as_ref(), "the caller can still get the outcome");
    }

    #[test]
    fn a_configuration_that_begins_with_something_else_is_refused() {
        let mut ended = state();
        let by = ended
            .apply(&Command::Register { node: NodeId(1), nonce: 7, is_cache: false })
            .registered
            .expect("a registration");
        ended.apply(&replace(by, 3, 34));
        let first = first();
        for (number, start, is_right) in [
            (1, None, true),
            (2, Some(state()), true),
            (0, None, false),
            (2, None, false),
            (1, Some(state()), false),
            (2, Some(ended), false),
        ] {
            let text = serde_json::to_string(&CoreConfig { number, start, ..first.clone() }).expect("plain data");
            assert_eq!(serde_json::from_str::<CoreConfig>(&text).is_ok(), is_right, "{text}");
        }
    }
}
