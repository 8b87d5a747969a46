//! Bootstraps the consistent core, and detects nodes that have lost their store.
//!
//! A core node with an empty disk has forgotten its promises. If it voted, a majority could be unaware of what an
//! earlier one decided. Each store therefore gets a random number at creation. Before a new core decides anything, each
//! node learns and persists the numbers of all stores in the first configuration, the *founders*. A node that is still
//! waiting adopts the founders, or a later configuration, from a node that has persisted them. Its own store must be
//! listed there.
//!
//! A node that returns with a different number never gets the agreement of all others, so it never votes. Two nodes
//! that lost their disks cannot form a new core, because the third knows their old stores. A store that was not created
//! for bootstrap can only be added by a later configuration (see [`Core`](quorate_engine::control::core)).
//!
//! # Invariants
//! If a store participates, no vote by an earlier store of its node has counted. The store heard from every other node
//! after the earlier one was gone. A node that had persisted the earlier number by then would have excluded it, and a
//! node counts no votes until it has persisted the founders.
//!
//! # Bounds
//! One number per core node.

use std::collections::BTreeMap;

use quorate_engine::control::core::Era;
use quorate_engine::ids::NodeId;

/// The numbers of the stores with which the core began.
pub type Founders = BTreeMap<NodeId, u64>;

/// What a node of the core knows of the others before it takes part.
#[derive(Debug)]
pub(crate) struct Meeting {
    own: (NodeId, u64),
    nodes: Vec<NodeId>,
    heard: Founders,
    /// A configuration that another node has already entered.
    era: Option<Box<Era>>,
}

/// The outcome of bootstrap so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::server::control) enum Met {
    /// Some nodes have not reported.
    Waiting,
    /// The configuration to persist: all nodes have reported, or an existing configuration lists this store.
    Agreed(Box<Era>),
    /// The core began with another store of this node.
    Excluded,
}

impl Meeting {
    pub(in crate::server::control) fn new(own: (NodeId, u64), nodes: &[NodeId]) -> Self {
        Self { own, nodes: nodes.to_vec(), heard: Founders::from([own]), era: None }
    }

    /// Records the store number of a node that is ready to bootstrap.
    pub(in crate::server::control) fn hear(&mut self, node: NodeId, number: u64) {
        if self.nodes.contains(&node) && node != self.own.0 {
            self.heard.insert(node, number);
        }
    }

    /// Stops counting a node as a founder.
    pub(in crate::server::control) fn forget(&mut self, node: NodeId) {
        if node != self.own.0 {
            self.heard.remove(&node);
        }
    }

    /// Records the core configuration of a node.
    pub(in crate::server::control) fn hear_era(&mut self, node: NodeId, era: Box<Era>) {
        if let Some(number) = era.stores.get(&node) {
            self.hear(node, *number);
        }
        if self.era.as_ref().is_none_or(|known| known.number < era.number) {
            self.era = Some(era);
        }
    }

    /// Returns what has come of it so far.
    pub(in crate::server::control) fn outcome(&self) -> Met {
        let (node, number) = self.own;
        match &self.era {
            Some(era) if !era.names(node, number) => Met::Excluded,
            Some(era) if era.number > 1 => Met::Agreed(era.clone()),
            _ if self.heard.len() < self.nodes.len() => Met::Waiting,
            Some(era) => Met::Agreed(era.clone()),
            None => Met::Agreed(Box::new(Era::first(self.heard.clone()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::control::state::{Birth, State};
    use quorate_engine::slots::SlotMap;

    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn founded(numbers: [u64; 3]) -> Box<Era> {
        Box::new(Era::first(NODES.into_iter().zip(numbers).collect()))
    }

    #[test]
    fn all_have_to_be_heard() {
        let mut meeting = Meeting::new((NodeId(1), 11), &NODES);
        for _ in 0..2 {
            meeting.hear(NodeId(2), 22);
        }
        meeting.hear(NodeId(9), 99);
        assert_eq!(meeting.outcome(), Met::Waiting, "twice the same, and a stranger");
        meeting.hear(NodeId(3), 33);
        assert_eq!(meeting.outcome(), Met::Agreed(founded([11, 22, 33])));
        meeting.forget(NodeId(3));
        assert_eq!(meeting.outcome(), Met::Waiting, "it has lost its disk, and founds nothing");
        let alone = Meeting::new((NodeId(1), 11), &NODES[..1]);
        assert_eq!(alone.outcome(), Met::Agreed(Box::new(Era::first(Founders::from([(NodeId(1), 11)])))));
    }

    #[test]
    fn what_another_one_has_written_down_counts() {
        let mut late = Meeting::new((NodeId(3), 33), &NODES);
        late.hear(NodeId(1), 12);
        assert_eq!(late.outcome(), Met::Waiting, "node 1 has lost its disk, and does not know it yet");
        late.hear_era(NodeId(2), founded([11, 22, 33]));
        assert_eq!(late.outcome(), Met::Agreed(founded([11, 22, 33])));
    }

    #[test]
    fn whoever_has_lost_its_disk_is_excluded_by_one_that_remembers() {
        let mut wiped = Meeting::new((NodeId(1), 12), &NODES);
        wiped.hear(NodeId(3), 33);
        assert_eq!(wiped.outcome(), Met::Waiting);
        wiped.hear_era(NodeId(2), founded([11, 22, 33]));
        assert_eq!(wiped.outcome(), Met::Excluded);
    }

    #[test]
    fn two_wiped_nodes_of_three_make_no_core() {
        let mut wiped = Meeting::new((NodeId(1), 12), &NODES);
        wiped.hear(NodeId(2), 23);
        assert_eq!(wiped.outcome(), Met::Waiting);
        wiped.hear_era(NodeId(3), founded([11, 22, 33]));
        assert_eq!(wiped.outcome(), Met::Excluded);
    }

    /// It has agreed with the others, and was gone before it wrote that down.
    #[test]
    fn a_later_era_counts_if_it_names_the_store() {
        let later = |numbers| Box::new(Era { number: 2, start: Some(state()), ..*founded(numbers) });
        let mut late = Meeting::new((NodeId(3), 33), &NODES);
        late.hear_era(NodeId(1), founded([11, 22, 33]));
        late.hear_era(NodeId(1), later([11, 23, 33]));
        assert_eq!(late.outcome(), Met::Agreed(later([11, 23, 33])));
        late.hear_era(NodeId(2), founded([11, 22, 33]));
        assert_eq!(late.outcome(), Met::Agreed(later([11, 23, 33])));
        let mut replaced = Meeting::new((NodeId(2), 22), &NODES);
        replaced.hear_era(NodeId(1), later([11, 23, 33]));
        assert_eq!(replaced.outcome(), Met::Excluded);
    }

    fn state() -> State {
        let slots = SlotMap::new(2).expect("in range");
        State::new(Birth { slots, nodes: NODES.to_vec(), replicas: 3, write_quorum: 2 })
    }
}
