//! What the nodes have measured of the network between them.
//!
//! It decides timeouts and placement, never safety: it may be stale, incomplete or wrong.

pub(crate) mod data_path;
mod monitor;
mod relays;
mod round_trip;

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;
use crate::util::flat::FlatMap;

pub use monitor::{Beacon, BeaconArrival, Monitor};
pub use relays::Relays;

/// A shorter round trip changes no timeout.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(1);
/// A longer one counts as this, so that a wrong measurement cannot switch failure detection off.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// One node's measurement of its link to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The network's round trip, without queueing as far as possible. The last known one if the link is down.
    pub round_trip: Option<Duration>,
    /// Whether messages pass in both directions. A link is absent, not down, until it has had time to connect.
    pub is_up: bool,
}

/// The links of one node, by the node at their other end.
pub type Links = FlatMap<NodeId, Link>;

/// The links of each node that has reported recently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    reports: FlatMap<NodeId, Links>,
}

impl Topology {
    /// Replaces the report of a node.
    pub fn record(&mut self, node: NodeId, links: Links) {
        self.reports.insert(node, links);
    }

    /// Forgets the report of a node that is no longer heard of.
    pub fn forget(&mut self, node: NodeId) {
        self.reports.remove(&node);
    }

    /// Returns the report of a node.
    #[must_use]
    pub fn links_of(&self, node: NodeId) -> Option<&Links> {
        self.reports.get(&node)
    }

    /// Returns the nodes that have reported, ascending.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.reports.keys().copied()
    }

    fn both_ends(&self, one: NodeId, other: NodeId) -> impl Iterator<Item = &Link> {
        [(one, other), (other, one)].into_iter().filter_map(|(from, to)| self.reports.get(&from)?.get(&to))
    }

    /// Returns the round trip between two nodes: the smaller measurement, since a busy node measures too much.
    #[must_use]
    pub fn round_trip(&self, one: NodeId, other: NodeId) -> Option<Duration> {
        if one == other {
            return Some(Duration::ZERO);
        }
        self.both_ends(one, other).filter_map(|link| link.round_trip).min()
    }

    /// Returns the longest round trip between any two nodes, or zero if none is known.
    #[must_use]
    pub fn longest_round_trip(&self) -> Duration {
        let pairs = self.reports.iter().flat_map(|(node, links)| links.keys().map(move |other| (*node, *other)));
        pairs.filter_map(|(one, other)| self.round_trip(one, other)).max().unwrap_or_default()
    }

    /// Whether either node reports the link between them as down. That is also so if one of them has failed.
    #[must_use]
    pub fn is_down(&self, one: NodeId, other: NodeId) -> bool {
        self.both_ends(one, other).any(|link| !link.is_up)
    }

    /// Whether the link is down although both nodes report, and other links still join them. A split is no cut.
    #[must_use]
    pub fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        if !self.is_down(one, other) || !self.reports.contains_key(&one) || !self.reports.contains_key(&other) {
            return false;
        }
        let is_up = |from: NodeId, to: NodeId| self.both_ends(from, to).next().is_some() && !self.is_down(from, to);
        let (mut reached, mut rest) = (vec![one], self.nodes().filter(|node| *node != one).collect::<Vec<_>>());
        while let Some(from) = reached.pop() {
            if is_up(from, other) {
                return true;
            }
            reached.extend(rest.extract_if(.., |node| is_up(from, *node)));
        }
        false
    }

    /// Returns the links that are cut, each with the lower node first.
    #[must_use]
    pub fn cuts(&self) -> Vec<(NodeId, NodeId)> {
        let pairs = self.nodes().flat_map(|one| self.nodes().map(move |other| (one, other)));
        pairs.filter(|(one, other)| one < other && self.is_cut(*one, *other)).collect()
    }
}

/// Returns the round trip that timeouts follow: zero below [`ROUND_TRIP_MIN`], and at most [`ROUND_TRIP_MAX`].
pub(crate) fn effective_round_trip(measured: Duration) -> Duration {
    if measured < ROUND_TRIP_MIN { Duration::ZERO } else { measured.min(ROUND_TRIP_MAX) }
}

/// Returns how much longer a reply may take than on one machine: an effective round trip, and a quarter for its jitter.
#[inline]
pub(crate) fn reply_delay(round_trip: Duration) -> Duration {
    round_trip + round_trip / 4
}
