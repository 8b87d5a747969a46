//! One node's part of the topology: how far away each peer is, and which cannot be reached.
//!
//! # Time and units
//! Round trips are [effective](effective_round_trip) ones.

use core::time::Duration;

use crate::base::ids::NodeId;
use crate::protocol::topology::{ROUND_TRIP_MAX, Topology, effective_round_trip};
use crate::util::flat::FlatMap;

/// A peer is near if another's round trip exceeds 1.5 times its own by this.
const NEARER_BY: Duration = Duration::from_millis(2);

/// Without distant or unreachable peers, every query looks at an empty collection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Distances {
    /// Those that are not zero.
    round_trips: FlatMap<NodeId, Duration>,
    near: Vec<NodeId>,
    down: Vec<NodeId>,
    /// Those of `down` that other nodes still reach.
    cut: Vec<NodeId>,
    is_cut_off: bool,
}

impl Distances {
    pub(crate) fn new(topology: &Topology, own: NodeId) -> Self {
        let Some(links) = topology.links_of(own) else { return Self::default() };
        let measured = links.keys().filter_map(|node| Some((*node, topology.round_trip(own, *node)?)));
        let measured: Vec<(NodeId, Duration)> = measured.map(|(node, took)| (node, took.min(ROUND_TRIP_MAX))).collect();
        let longest = measured.iter().map(|(_, took)| *took).max().unwrap_or_default();
        let near = measured.iter().filter(|(_, took)| *took + *took / 2 + NEARER_BY < longest);
        let effective = measured.iter().map(|(node, took)| (*node, effective_round_trip(*took)));
        // Only its own report: that of a peer may be from before the link came back.
        let down: Vec<NodeId> = links.iter().filter(|(_, link)| !link.is_up).map(|(node, _)| *node).collect();
        Self {
            round_trips: effective.filter(|(_, took)| !took.is_zero()).collect(),
            near: near.map(|(node, _)| *node).collect(),
            is_cut_off: 2 * down.len() > links.len(),
            cut: down.iter().copied().filter(|node| topology.is_cut(own, *node)).collect(),
            down,
        }
    }

    #[inline]
    pub(crate) fn round_trip(&self, node: NodeId) -> Duration {
        self.round_trips.get(&node).copied().unwrap_or_default()
    }

    #[inline]
    pub(crate) fn has_distant_peer(&self) -> bool {
        !self.round_trips.is_empty()
    }

    pub(crate) fn longest(&self) -> Duration {
        self.round_trips.values().copied().max().unwrap_or_default()
    }

    /// Whether another peer is much farther away.
    #[inline]
    pub(crate) fn is_near(&self, node: NodeId) -> bool {
        self.near.contains(&node)
    }

    #[inline]
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.down.contains(&node)
    }

    /// Whether a peer cannot be reached, neither directly nor through other nodes.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.is_down(node) && !self.cut.contains(&node)
    }

    /// Whether this node and the peers that it reaches are no majority.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::topology::Link;

    /// Returns the distances of node 1 to nodes 2, 3 and so on.
    fn distances(links: &[(u64, bool)]) -> Distances {
        let link = |&(micros, is_up): &(u64, bool)| Link { round_trip: Some(Duration::from_micros(micros)), is_up };
        let mut topology = Topology::default();
        topology.record(NodeId(1), (2..).map(NodeId).zip(links.iter().map(link)).collect());
        Distances::new(&topology, NodeId(1))
    }

    #[test]
    fn a_peer_is_near_only_beside_a_much_farther_one() {
        let loopback = distances(&[(50, true), (900, true)]);
        assert_eq!((loopback.longest(), loopback.is_near(NodeId(2))), (Duration::ZERO, false));
        let spread = distances(&[(50, true), (70_000, true), (80_000, true)]);
        assert_eq!(spread.longest(), Duration::from_millis(80));
        assert_eq!([2, 3, 4].map(|node| spread.is_near(NodeId(node))), [true, false, false]);
    }

    #[test]
    fn a_node_is_cut_off_without_a_majority() {
        let (up, down) = ((50, true), (50, false));
        assert!(!distances(&[up, down]).is_cut_off() && distances(&[down, down]).is_cut_off());
        assert!(!distances(&[up, up, down, down]).is_cut_off() && distances(&[up, down, down, down]).is_cut_off());
    }
}
