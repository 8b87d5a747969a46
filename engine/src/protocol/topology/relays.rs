//! Chooses the node that carries messages and log queries around a cut link.
//!
//! The sender alone chooses the path, and a relay sends only over its own link, so nothing is doubled or loops. A relay is known by its
//! report.
//!
//! # Bounds
//! A choice looks at each node once, and only if the direct link is cut or missing.

use std::sync::Arc;

use super::Topology;
use crate::base::ids::NodeId;
use crate::util::flat::FlatMap;

/// The ways around the cut links of one node.
#[derive(Debug, Default)]
pub struct Relays {
    /// This node, and the last topology.
    known: Option<(NodeId, Arc<Topology>)>,
    /// The nodes to which this node's link is cut.
    cut: Vec<NodeId>,
    /// The last relay to each node whose cut link is still down, while no other way to it is up either.
    kept: FlatMap<NodeId, NodeId>,
}

impl Relays {
    /// Returns the relays of the node `own`.
    #[must_use]
    pub fn new(own: NodeId, topology: &Arc<Topology>) -> Self {
        let cut = topology.nodes().filter(|node| topology.is_cut(own, *node)).collect();
        Self { known: Some((own, Arc::clone(topology))), cut, kept: FlatMap::new() }
    }

    /// Follows a new topology. A node that stalls takes the links of a relay down for a moment, and messages must not return to
    /// the cut link then, where they would be lost.
    pub fn update(&mut self, own: NodeId, topology: &Arc<Topology>) {
        let old = core::mem::replace(self, Self::new(own, topology));
        let relayed = old.cut.iter().chain(old.kept.keys()).copied();
        let unreached = relayed.filter(|node| topology.is_down(own, *node) && !self.cut.contains(node));
        self.kept = unreached.filter_map(|node| Some((node, old.choose(node, |_| true)?))).collect();
    }

    /// Returns the relay to `node`, if one is needed and connected. `is_linked` tells whether this CPU has a connection to a node:
    /// one may outlast the start of a cut, and be missing for a while after its end.
    pub fn choose(&self, node: NodeId, is_linked: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        if let Some(relay) = self.kept.get(&node).filter(|relay| is_linked(**relay)) {
            return Some(*relay);
        }
        if !self.cut.contains(&node) && is_linked(node) {
            return None;
        }
        let (own, topology) = self.known.as_ref().filter(|(own, _)| *own != node)?;
        let reaches_both = |relay: NodeId| {
            let has_link = topology.links_of(relay).is_some_and(|links| links.contains_key(&node));
            has_link && !topology.is_down(relay, node) && !topology.is_down(*own, relay)
        };
        // The lowest, so that the path changes only with the links.
        topology.nodes().find(|relay| relay != own && reaches_both(*relay) && is_linked(*relay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::topology::Link;

    fn four_nodes(down: &[(u16, u16)]) -> Arc<Topology> {
        let mut topology = Topology::default();
        for node in 1..=4 {
            let link = |other| (NodeId(other), Link { round_trip: None, is_up: !down.contains(&(node, other)) });
            topology.record(NodeId(node), (1..=4).filter(|other| *other != node).map(link).collect());
        }
        Arc::new(topology)
    }

    /// The relays of node 1.
    fn relays(down: &[(u16, u16)]) -> Relays {
        Relays::new(NodeId(1), &four_nodes(down))
    }

    #[test]
    fn a_relay_is_kept_while_the_node_behind_a_cut_link_stalls() {
        let (cut, stalled) = ([(1, 3)], [(1, 3), (2, 3), (4, 3)]);
        let mut relays = Relays::default();
        let chosen = [&stalled[..], &cut, &stalled, &stalled, &[], &stalled].map(|down| {
            relays.update(NodeId(1), &four_nodes(down));
            relays.choose(NodeId(3), |_| true).map(|relay| relay.0)
        });
        assert_eq!(chosen, [None, Some(2), Some(2), Some(2), None, None]);
    }

    #[test]
    fn a_relay_is_chosen_only_if_it_is_needed_and_reaches_both_ends() {
        let choose = |down: &[(u16, u16)], unlinked| relays(down).choose(NodeId(3), |node| node != NodeId(unlinked));
        assert_eq!(choose(&[], 0), None);
        assert_eq!(choose(&[], 3), Some(NodeId(2)));
        assert_eq!(choose(&[(3, 1)], 0), Some(NodeId(2)));
        assert_eq!(choose(&[(1, 3)], 2), Some(NodeId(4)));
        assert_eq!(choose(&[(1, 3), (3, 2)], 0), Some(NodeId(4)));
        assert_eq!(choose(&[(1, 3), (2, 1)], 0), Some(NodeId(4)));
        assert_eq!(choose(&[(1, 3), (2, 3), (4, 3)], 3), None);
    }
}
