//! Restores the core from one surviving store after a majority of stores is lost.
//!
//! Decisions held only by the lost stores cannot be recovered, so an operator must start the restore on a node that
//! still has its store (`Place::Restoring`). All other core nodes must be running, with blank stores if they lost
//! theirs.
//!
//! ```text
//! 1  The restoring node announces itself. Each blank store writes a permanent pledge to it to disk.
//! 2  Once all have pledged, it builds a new configuration (core configuration) from the announced stores. The configuration has a much
//!    higher number, starts from this node's log, and records this node's store as its origin.
//! 3  It enters that configuration and announces it like any other.
//! ```
//!
//! The restore is refused if a majority of the configuration's stores is present, if another node is in a later configuration, or if
//! another node is restoring or holds a store's [`Pledge`].
//!
//! # Uniqueness
//! Blank stores form a majority of a restored configuration, and each is pledged to one node. So if two nodes restore from the
//! same configuration, at most one result has a majority. The exception is a store that is lost again in between, and then no
//! node was left in the first configuration when the second was built.
//!
//! A store in a restored configuration moves only to a descendant of it. Each configuration lists all stores that the core was restored
//! from ([`CoreConfig::follows`]), and messages carry the last. If a lost store reappears, any peer sends it the restored configuration,
//! and its node exits as after any replacement.
//!
//! # Starting state
//! [`State::restored`] starts from the node's whole log, including undecided entries: the decided index is not synced
//! to disk, and the lost nodes may have decided them. Entries that were never decided are harmless, because a restored
//! core treats its state as uncertain.
//!
//! # Bounds
//! One store status per core node.

use std::collections::BTreeMap;

use omnipaxos::storage::Storage;
use serde::{Deserialize, Serialize};

use super::configuration::{CoreConfig, CoreConfigId, Pledge};
use super::entry::{Entry, Image};
use crate::base::ids::NodeId;
use crate::control::state::State;
use crate::control::types::founding::Founding;
use crate::util::flat::FlatMap;

/// The identity and state of a core node's store, as announced to its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The number that identifies the store.
    pub number: u64,
    /// The store's state.
    pub place: Place,
}

/// The membership state of a core store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// Blank, and ready to bootstrap a core. Holds a fingerprint of the cluster's initial nodes.
    Founding(u32),
    /// Blank, and waiting for a core configuration that includes it.
    Joining,
    /// Blank, and waiting for a core configuration restored from the given store. It joins no configuration restored from another.
    Pledged(u64),
    /// A member of this configuration.
    In(CoreConfigId),
    /// A member of this configuration, from which its node is trying to restore the core.
    Restoring(CoreConfigId),
}

impl Place {
    /// Returns the pledge that a blank store must make, if any, when store `to` announces this state.
    #[must_use]
    pub fn wants_pledge(self, to: u64) -> Option<Pledge> {
        let Self::Restoring(core_config) = self else { return None };
        Some(Pledge { to, since: core_config.restored_from })
    }

    /// Returns the store's configuration. For a blank store this is the default, which precedes all others.
    #[must_use]
    pub fn core_config(self) -> CoreConfigId {
        match self {
            Self::Founding(_) | Self::Joining | Self::Pledged(_) => CoreConfigId::default(),
            Self::In(core_config) | Self::Restoring(core_config) => core_config,
        }
    }
}

/// A restore in progress, with the status that each other core node has announced.
#[derive(Debug)]
pub struct Restoration {
    me: NodeId,
    store: u64,
    core_config: CoreConfig,
    nodes: Vec<NodeId>,
    heard: FlatMap<NodeId, Standing>,
}

/// Whether a restore can proceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// These nodes are not connected or have not pledged yet.
    Waiting(Vec<NodeId>),
    /// All nodes are ready, and these stores will form the core.
    Ready(BTreeMap<NodeId, u64>),
    /// The restore is refused.
    None(NotRestored),
}

/// Why the core is not restored from a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotRestored {
    /// A majority of the stores is there.
    #[error(
        "nothing to restore: a majority of core nodes still have their stores; start this node without --restore, \
         then run `quorate core replace NODE` for each node that lost its store"
    )]
    Present,
    /// A node is in a later configuration, or in one that was restored from another store.
    #[error(
        "node {node} has newer state (core configuration {their}; this node has {own}); use --restore on that node \
         instead"
    )]
    KnowsMore {
        /// The node.
        node: NodeId,
        /// Its configuration.
        their: CoreConfigId,
        /// The restoring node's configuration.
        own: CoreConfigId,
    },
    /// A node has a store that was replaced before.
    #[error(
        "node {node} has a core store that was already replaced; empty its node.data_dir, start it without \
         --create, then retry"
    )]
    OldStore {
        /// The node.
        node: NodeId,
    },
    /// Another node restores too.
    #[error("node {node} is also restoring the consistent core; restart one of the two without --restore")]
    Another {
        /// The node.
        node: NodeId,
    },
    /// A blank store waits for a restoration from another one.
    #[error(
        "node {node} is waiting for a restore that another node started; finish it there or, if that node is lost, \
         empty the node.data_dir of node {node}, start it without --create, then retry"
    )]
    PledgedElsewhere {
        /// The node.
        node: NodeId,
    },
}

impl Restoration {
    /// Starts a restore on node `me`, given its store number and configuration. `nodes` lists all core nodes.
    #[must_use]
    pub fn new((me, store): (NodeId, u64), core_config: CoreConfig, nodes: &[NodeId]) -> Self {
        Self { me, store, core_config, nodes: nodes.to_vec(), heard: FlatMap::new() }
    }

    /// Records the store status that another core node announced.
    pub fn hear(&mut self, node: NodeId, standing: Standing) {
        if node != self.me && self.nodes.contains(&node) {
            self.heard.insert(node, standing);
        }
    }

    /// Drops the status of a disconnected node, which may return as a different process.
    pub fn forget(&mut self, node: NodeId) {
        self.heard.remove(&node);
    }

    /// Returns the status that this node announces while restoring.
    #[must_use]
    pub fn standing(&self) -> Standing {
        Standing { number: self.store, place: Place::Restoring(self.core_config.id()) }
    }

    /// Returns whether the restore can proceed, given the announcements so far.
    #[must_use]
    pub fn prospect(&self) -> Prospect {
        if let Some(refusal) = self.heard.iter().find_map(|(node, standing)| self.objection(*node, *standing)) {
            return Prospect::None(refusal);
        }
        let others = || self.nodes.iter().copied().filter(|node| *node != self.me);
        let unheard: Vec<NodeId> = others().filter(|node| !self.heard.contains_key(node)).collect();
        if !unheard.is_empty() {
            return Prospect::Waiting(unheard);
        }
        let is_present = |(node, standing): &(&NodeId, &Standing)| self.core_config.names(**node, standing.number);
        if 2 * (1 + self.heard.iter().filter(is_present).count()) > self.nodes.len() {
            return Prospect::None(NotRestored::Present);
        }
        let is_waiting = |node: &NodeId| matches!(self.heard[node].place, Place::Founding(_) | Place::Joining);
        let waiting: Vec<NodeId> = others().filter(is_waiting).collect();
        if !waiting.is_empty() {
            return Prospect::Waiting(waiting);
        }
        let stores = self.heard.iter().map(|(node, standing)| (*node, standing.number));
        Prospect::Ready(stores.chain([(self.me, self.store)]).collect())
    }

    /// Builds the restored configuration from `stores`, starting from the state `known`.
    #[must_use]
    pub fn core_config(&self, stores: BTreeMap<NodeId, u64>, known: &State, at_ms: u64) -> CoreConfig {
        let number = self.core_config.number.saturating_add(CONFIG_JUMP);
        let mut restored_from = self.core_config.restored_from.clone();
        restored_from.push(self.store);
        let identity = Founding::of(&self.core_config, Some(known)).identity();
        CoreConfig { number, stores, start: Some(known.restored(at_ms, self.me)), restored_from, identity }
    }

    /// Returns why a peer's status rules out the restore, if it does.
    fn objection(&self, node: NodeId, standing: Standing) -> Option<NotRestored> {
        let own = self.core_config.id();
        match standing.place {
            Place::Restoring(_) => Some(NotRestored::Another { node }),
            Place::Pledged(store) if store != self.store => Some(NotRestored::PledgedElsewhere { node }),
            Place::In(core_config) if core_config == own && self.core_config.names(node, standing.number) => None,
            Place::In(core_config) if core_config == own || core_config.number < own.number => {
                Some(NotRestored::OldStore { node })
            }
            Place::In(their) => Some(NotRestored::KnowsMore { node, their, own }),
            Place::Founding(_) | Place::Joining | Place::Pledged(_) => None,
        }
    }
}

/// Replays a store's whole log, including undecided entries. Returns `None` if it does not start at bootstrap.
///
/// # Panics
/// If the store cannot be read.
#[must_use]
pub fn known(store: &impl Storage<Entry>) -> Option<State> {
    let unreadable = "the store was read in full when it was opened";
    let compacted = store.get_compacted_idx().expect(unreadable);
    let entries = store.get_suffix(compacted).expect(unreadable);
    let mut state = match store.get_snapshot().expect(unreadable) {
        Some(Image::State(state)) => Some(*state),
        Some(Image::Delta(_)) => return None,
        None => None,
    };
    if state.is_none() && !matches!(entries.first(), Some(Entry::Birth(_))) {
        return None;
    }
    entries.iter().for_each(|entry| drop(entry.apply(&mut state)));
    state
}

/// How far a restore advances the configuration number. It exceeds any plausible number of store replacements that the restoring
/// node missed, and allows about 4,000 restores.
const CONFIG_JUMP: u32 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 5] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)];

    fn core_config() -> CoreConfig {
        CoreConfig::first(NODES.into_iter().zip([11, 22, 33, 44, 55]).collect())
    }

    /// Node 1 restores, and has heard this of the others.
    fn restoration(heard: &[(u16, u64, Place)]) -> Restoration {
        let mut restoration = Restoration::new((NodeId(1), 11), core_config(), &NODES);
        for (node, number, place) in heard {
            restoration.hear(NodeId(*node), Standing { number: *number, place: *place });
        }
        restoration
    }

    #[test]
    fn all_others_are_waited_for_and_have_to_pledge_themselves() {
        let in_config = Place::In(core_config().id());
        let mut heard = vec![(2, 22, in_config), (3, 34, Place::Pledged(11)), (4, 45, Place::Joining)];
        assert_eq!(restoration(&heard).prospect(), Prospect::Waiting(vec![NodeId(5)]));
        heard.push((5, 56, Place::Founding(7)));
        assert_eq!(restoration(&heard).prospect(), Prospect::Waiting(vec![NodeId(4), NodeId(5)]));
        heard.extend([(4, 45, Place::Pledged(11)), (5, 56, Place::Pledged(11))]);
        let mut restoration = restoration(&heard);
        let stores = BTreeMap::from_iter(NODES.into_iter().zip([11, 22, 34, 45, 56]));
        assert_eq!(restoration.prospect(), Prospect::Ready(stores));
        restoration.forget(NodeId(2));
        assert_eq!(restoration.prospect(), Prospect::Waiting(vec![NodeId(2)]), "another process of it may come");
    }

    #[test]
    fn nothing_is_restored_if_another_node_knows_more() {
        let in_config = Place::In(core_config().id());
        let later = CoreConfigId { number: 2, restored_from: 0 };
        let refusal = |heard: &[(u16, u64, Place)]| match restoration(heard).prospect() {
            Prospect::None(refusal) => refusal,
            other @ (Prospect::Waiting(_) | Prospect::Ready(_)) => panic!("{other:?}"),
        };
        let blank = Place::Joining;
        let three = [(2, 22, in_config), (3, 33, in_config), (4, 45, blank), (5, 56, blank)];
        assert_eq!(refusal(&three), NotRestored::Present);
        // It was named by a restored configuration before, and has not gone over to it yet.
        assert_eq!(refusal(&[(2, 22, blank), (3, 33, blank), (4, 45, blank), (5, 56, blank)]), NotRestored::Present);
        let own = core_config().id();
        let (node, their) = (NodeId(3), later);
        assert_eq!(refusal(&[(3, 34, Place::In(later))]), NotRestored::KnowsMore { node, their, own });
        let their = CoreConfigId { number: 1, restored_from: 99 };
        assert_eq!(refusal(&[(3, 34, Place::In(their))]), NotRestored::KnowsMore { node, their, own });
        assert_eq!(refusal(&[(3, 33, Place::Restoring(own))]), NotRestored::Another { node });
        assert_eq!(refusal(&[(3, 34, Place::Pledged(22))]), NotRestored::PledgedElsewhere { node });
        assert_eq!(refusal(&[(3, 34, Place::In(own))]), NotRestored::OldStore { node });
    }
}
