//! Node ids, locations and voters in the core's state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::State;
use crate::base::ids::{GroupId, NodeId};
use crate::control::types::directory::{Applicants, Directory, Listing, Location};
use crate::control::types::journal::Event;
use crate::control::types::operation::{Outcome, Refusal};
use crate::control::types::roster::{NODES_MAX, RosterError};
use crate::control::types::voters::{NextVoters, VoterChange};
use crate::quorum::QuorumConfig;
use crate::util::flat::FlatMap;

/// The replicas of each group, and the voters, of a cluster that has grown from one node.
const GROWN_LEN: usize = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Membership {
    listings: FlatMap<NodeId, Listing>,
    applicants: Applicants,
    /// The voters that the cluster was created with, once they have changed.
    first_voters: Option<Vec<NodeId>>,
    /// The stores of the next configuration, if a change of voters has ended the log.
    next_stores: Option<BTreeMap<NodeId, u64>>,
}

impl Membership {
    pub(super) fn is_empty(&self) -> bool {
        self.listings.is_empty() && self.applicants.is_unused() && self.first_voters.is_none()
    }

    pub(super) fn record_registered(&mut self, node: NodeId) {
        self.applicants.record_registered(node);
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.listings.remove(&node);
    }

    pub(super) fn begin_config(&mut self) {
        self.next_stores = None;
    }

    pub(super) fn jump(&mut self) {
        self.applicants.jump();
    }
}

impl State {
    /// Returns the voters that the cluster was created with, if they have changed since.
    #[must_use]
    pub fn first_voters(&self) -> Option<&[NodeId]> {
        self.membership.first_voters.as_deref()
    }

    pub(in crate::control) fn next_stores(&self) -> Option<&BTreeMap<NodeId, u64>> {
        self.membership.next_stores.as_ref()
    }

    pub(in crate::control) fn location(&self, node: NodeId) -> Option<&Location> {
        self.membership.listings.get(&node).map(|listing| &listing.location)
    }

    pub(in crate::control) fn directory(&self, core_config: u32, voters: Vec<NodeId>) -> Directory {
        let announced = self.roster.listeners().iter().map(|(node, listeners)| (*node, listeners.into()));
        let (nodes, removed) = (announced.chain(self.membership.listings.clone()), self.roster.removed().iter());
        let version = (core_config, self.roster.version());
        Directory { version, voters, nodes: nodes.collect(), removed: removed.copied().collect() }
    }

    /// Returns the change that makes a cluster of one node fault-tolerant, once two more have joined it.
    pub(in crate::control) fn growth(&self, voters: &[NodeId]) -> Option<VoterChange> {
        if self.quorum_config.is_some() || self.birth.nodes.len() > 1 {
            return None;
        }
        let able = self.nodes_able();
        let has_joined = |node: &NodeId| self.location(*node).is_some_and(|location| location.has_joined);
        let joined: Vec<NodeId> = able.iter().copied().filter(has_joined).collect();
        let new = joined.iter().copied().filter(|node| !voters.contains(node));
        (joined.len() + 1 >= GROWN_LEN && able.len() >= GROWN_LEN)
            .then(|| VoterChange::Grow(new.take(GROWN_LEN.saturating_sub(voters.len())).collect()))
    }

    /// Returns each group that the [growth](Self::growth) would have a node copy.
    pub(in crate::control) fn copies_for_growth(&self) -> Vec<(GroupId, NodeId)> {
        let mut after = self.clone();
        if after.configure(grown()).is_ok() { self.copies_until(&after) } else { Vec::new() }
    }

    pub(super) fn locate(&mut self, node: NodeId, location: Location) -> Outcome {
        let announced = self.roster.listeners().get(&node).map(Listing::from);
        let first = || announced.unwrap_or_else(|| Listing { location: location.clone(), former: Vec::new() });
        self.membership.listings.entry(node).or_insert_with(first).move_to(location);
        self.roster.advance_version();
        Outcome::Announced
    }

    pub(super) fn assign_id(&mut self, token: u64) -> Result<Outcome, Refusal> {
        let used = self.nodes.keys().chain(self.roster.removed()).chain(&self.birth.nodes);
        let highest = used.max().copied().filter(|_| self.nodes.len() < NODES_MAX);
        let node = highest.and_then(|highest| self.membership.applicants.assign(token, highest));
        Ok(Outcome::Stored { version: node.ok_or(RosterError::Full)?.0.into() })
    }

    /// Ends the log, and shows the next voters in `key`.
    pub(super) fn change_voters(
        &mut self,
        key: &str,
        next: NextVoters,
        happened: &mut Vec<Event>,
    ) -> Result<Outcome, Refusal> {
        // It may have been removed since the proposal.
        let is_gone = |node: &&NodeId| !next.before.contains(node) && !self.nodes.contains_key(node);
        if let Some(node) = next.stores.keys().find(is_gone) {
            return Err(RosterError::NoNode { node: *node }.into());
        }
        if next.grows && self.quorum_config.is_none() {
            self.configure(grown())?;
        }
        let names: Vec<String> = next.stores.keys().map(NodeId::to_string).collect();
        let version = self.keyspace.set(key, names.join(" ").as_bytes(), None)?;
        happened.push(Event::Stored { key: key.to_owned(), version });
        self.membership.first_voters.get_or_insert(next.before);
        self.membership.next_stores = Some(next.stores);
        Ok(Outcome::Reported)
    }
}

fn grown() -> QuorumConfig {
    QuorumConfig::initial(GROWN_LEN, GROWN_LEN / 2 + 1)
}
