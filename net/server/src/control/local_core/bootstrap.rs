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
//! for bootstrap can only be added by a later configuration (see [`Core`](quorate_engine::control::consensus)).
//!
//! # Invariants
//! If a store participates, no vote by an earlier store of its node has counted. The store has a report from every other node
//! after the earlier one was gone. A node that had persisted the earlier number by then would have excluded it, and a
//! node counts no votes until it has persisted the founders.
//!
//! # Bounds
//! One number per core node.

use std::collections::BTreeMap;

use quorate_engine::control::consensus::CoreConfig;
use quorate_engine::ids::NodeId;

/// The numbers of the stores with which the core began.
pub type Founders = BTreeMap<NodeId, u64>;

/// The stores that a core node has learned of before it votes.
#[derive(Debug)]
pub(super) struct Bootstrap {
    own: (NodeId, u64),
    nodes: Vec<NodeId>,
    reported: Founders,
    /// A configuration that another node has already entered.
    core_config: Option<Box<CoreConfig>>,
}

/// The outcome of bootstrap so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Some nodes have not reported.
    Waiting,
    /// The configuration to persist: all nodes have reported, or an existing configuration lists this store.
    Agreed(Box<CoreConfig>),
    /// The core began with another store of this node.
    Excluded,
}

impl Bootstrap {
    pub(super) fn new(own: (NodeId, u64), nodes: &[NodeId]) -> Self {
        Self { own, nodes: nodes.to_vec(), reported: std::iter::once(own).collect(), core_config: None }
    }

    /// Records the store number of a node that is ready to bootstrap.
    pub(super) fn record(&mut self, node: NodeId, number: u64) {
        if self.nodes.contains(&node) && node != self.own.0 {
            self.reported.insert(node, number);
        }
    }

    /// Stops counting a node as a founder.
    pub(super) fn forget(&mut self, node: NodeId) {
        if node != self.own.0 {
            self.reported.remove(&node);
        }
    }

    /// Records the core configuration of a node.
    pub(super) fn record_config(&mut self, node: NodeId, core_config: Box<CoreConfig>) {
        if let Some(number) = core_config.stores.get(&node) {
            self.record(node, *number);
        }
        if self.core_config.as_ref().is_none_or(|known| known.number < core_config.number) {
            self.core_config = Some(core_config);
        }
    }

    pub(super) fn outcome(&self) -> Outcome {
        let (node, number) = self.own;
        match &self.core_config {
            Some(core_config) if !core_config.names(node, number) => Outcome::Excluded,
            Some(core_config) if core_config.number > 1 => Outcome::Agreed(core_config.clone()),
            _ if self.reported.len() < self.nodes.len() => Outcome::Waiting,
            Some(core_config) => Outcome::Agreed(core_config.clone()),
            None => Outcome::Agreed(Box::new(CoreConfig::first(self.reported.clone()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::control::state::{Birth, State};
    use quorate_engine::slots::SlotMap;

    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn founded(numbers: [u64; 3]) -> Box<CoreConfig> {
        Box::new(CoreConfig::first(NODES.into_iter().zip(numbers).collect()))
    }

    #[test]
    fn every_node_must_report() {
        let mut bootstrap = Bootstrap::new((NodeId(1), 11), &NODES);
        for _ in 0..2 {
            bootstrap.record(NodeId(2), 22);
        }
        bootstrap.record(NodeId(9), 99);
        assert_eq!(bootstrap.outcome(), Outcome::Waiting, "twice the same, and a stranger");
        bootstrap.record(NodeId(3), 33);
        assert_eq!(bootstrap.outcome(), Outcome::Agreed(founded([11, 22, 33])));
        bootstrap.forget(NodeId(3));
        assert_eq!(bootstrap.outcome(), Outcome::Waiting, "it has lost its disk, and founds nothing");
        let alone = Bootstrap::new((NodeId(1), 11), &NODES[..1]);
        assert_eq!(alone.outcome(), Outcome::Agreed(Box::new(CoreConfig::first(Founders::from([(NodeId(1), 11)])))));
    }

    #[test]
    fn persisted_founders_are_adopted() {
        let mut late = Bootstrap::new((NodeId(3), 33), &NODES);
        late.record(NodeId(1), 12);
        assert_eq!(late.outcome(), Outcome::Waiting, "node 1 has lost its disk, and does not know it yet");
        late.record_config(NodeId(2), founded([11, 22, 33]));
        assert_eq!(late.outcome(), Outcome::Agreed(founded([11, 22, 33])));
    }

    #[test]
    fn a_wiped_node_is_excluded_by_persisted_founders() {
        let mut wiped = Bootstrap::new((NodeId(1), 12), &NODES);
        wiped.record(NodeId(3), 33);
        assert_eq!(wiped.outcome(), Outcome::Waiting);
        wiped.record_config(NodeId(2), founded([11, 22, 33]));
        assert_eq!(wiped.outcome(), Outcome::Excluded);
    }

    #[test]
    fn two_wiped_nodes_of_three_make_no_core() {
        let mut wiped = Bootstrap::new((NodeId(1), 12), &NODES);
        wiped.record(NodeId(2), 23);
        assert_eq!(wiped.outcome(), Outcome::Waiting);
        wiped.record_config(NodeId(3), founded([11, 22, 33]));
        assert_eq!(wiped.outcome(), Outcome::Excluded);
    }

    /// It has agreed with the others, and was gone before it wrote that down.
    #[test]
    fn a_later_configuration_counts_if_it_names_the_store() {
        let later = |numbers| Box::new(CoreConfig { number: 2, start: Some(state()), ..*founded(numbers) });
        let mut late = Bootstrap::new((NodeId(3), 33), &NODES);
        late.record_config(NodeId(1), founded([11, 22, 33]));
        late.record_config(NodeId(1), later([11, 23, 33]));
        assert_eq!(late.outcome(), Outcome::Agreed(later([11, 23, 33])));
        late.record_config(NodeId(2), founded([11, 22, 33]));
        assert_eq!(late.outcome(), Outcome::Agreed(later([11, 23, 33])));
        let mut replaced = Bootstrap::new((NodeId(2), 22), &NODES);
        replaced.record_config(NodeId(1), later([11, 23, 33]));
        assert_eq!(replaced.outcome(), Outcome::Excluded);
    }

    fn state() -> State {
        let slots = SlotMap::new(2).expect("in range");
        State::new(Birth { slots, nodes: NODES.to_vec(), replicas: 3, write_quorum: 2 })
    }
}
