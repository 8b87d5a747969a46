//! The links between the nodes, as `CORE STATUS JSON`, `quorate status` and the console list them.

use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_engine::topology::Topology;
use serde::{Deserialize, Serialize};

/// The link between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkEntry {
    /// The lower id first.
    pub nodes: [u16; 2],
    pub state: LinkState,
    /// The last known one, if the link is not up.
    pub round_trip_us: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkState {
    Up,
    /// One of its nodes has failed, or is on the other side of a partition.
    Down,
    /// Both nodes run, and other links still join them.
    Cut,
}

/// Lists each link that either of its nodes has reported, in ascending order.
pub(crate) fn list(topology: &Topology) -> Vec<LinkEntry> {
    let mut pairs: FlatSet<(NodeId, NodeId)> = FlatSet::new();
    for node in topology.nodes() {
        let peers = topology.links_of(node).into_iter().flat_map(|links| links.keys().copied());
        pairs.extend(peers.map(|peer| (node.min(peer), node.max(peer))));
    }
    let entry = |(one, other): (NodeId, NodeId)| {
        let state = if !topology.is_down(one, other) {
            LinkState::Up
        } else if topology.is_cut(one, other) {
            LinkState::Cut
        } else {
            LinkState::Down
        };
        let round_trip_us = topology.round_trip(one, other).and_then(|time| u64::try_from(time.as_micros()).ok());
        LinkEntry { nodes: [one.0, other.0], state, round_trip_us }
    };
    pairs.into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_engine::topology::Link;

    use super::*;

    /// Three nodes, of which these report. Each measures its own id in milliseconds.
    fn topology(reporters: &[u16], down: &[[u16; 2]]) -> Topology {
        let mut topology = Topology::default();
        for &node in reporters {
            let link = |peer: u16| Link {
                round_trip: Some(Duration::from_millis(u64::from(node))),
                is_up: !down.contains(&[node, peer]),
            };
            let peers = (1..=3).filter(|peer| *peer != node);
            topology.record(NodeId(node), peers.map(|peer| (NodeId(peer), link(peer))).collect());
        }
        topology
    }

    #[test]
    fn a_link_is_listed_once_and_is_cut_if_one_end_reports_it_down() {
        let expected = serde_json::json!([
            {"nodes": [1, 2], "state": "up", "round_trip_us": 1000},
            {"nodes": [1, 3], "state": "cut", "round_trip_us": 1000},
            {"nodes": [2, 3], "state": "up", "round_trip_us": 2000},
        ]);
        assert_eq!(serde_json::to_value(list(&topology(&[1, 2, 3], &[[3, 1]]))).unwrap(), expected);
        assert!(list(&Topology::default()).is_empty());
    }

    #[test]
    fn the_links_of_a_dead_node_are_down_and_not_cut() {
        for reporters in [&[1, 2][..], &[1, 2, 3][..]] {
            let links = list(&topology(reporters, &[[1, 3], [2, 3]]));
            let states: Vec<LinkState> = links.iter().map(|link| link.state).collect();
            assert_eq!(states, [LinkState::Up, LinkState::Down, LinkState::Down]);
        }
    }
}
