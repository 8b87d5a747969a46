//! What the measured network means for leaders: which links are cut, and which members are far from their write quorum.
//!
//! Measurements are noisy, and every move of a leader makes clients wait. So a cut counts only once it has lasted, and its ends
//! are avoided for a while after it has healed. Round trips count once they have stopped changing, and a leader has to be much
//! farther from its quorum to lose a group than a member to be refused one.
//!
//! # Time and units
//! The core node's monotonic clock.
//!
//! # Bounds
//! One entry for each pair of nodes.

use core::time::Duration;
use std::sync::Arc;

use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::control::state::State;
use crate::control::types::order::{Ends, cut_from};
use crate::protocol::topology::Topology;
use crate::util::flat::FlatMap;

/// How long a cut must last. The links of a node that fails or starts do not all change at once.
const CONFIRMATION: Duration = Duration::from_millis(300);
/// How long the ends of a link are given no leaders after it has healed.
const HOLD: Duration = Duration::from_secs(10);
/// How long round trips must stay as they are before they count.
const SETTLE: Duration = Duration::from_secs(2);
/// Round trips that differ by less are equal.
const MARGIN: Duration = Duration::from_millis(5);

type RoundTrips = Arc<FlatMap<Ends, Duration>>;

/// The recent history of the topology.
#[derive(Debug, Default)]
pub(in crate::control) struct Network {
    cut_since: FlatMap<Ends, Instant>,
    held_until: FlatMap<Ends, Instant>,
    /// The latest round trips, without small changes. They replace `settled` at `settles_at`.
    measured: RoundTrips,
    settled: RoundTrips,
    settles_at: Instant,
}

impl Network {
    pub(in crate::control) fn record(&mut self, topology: &Topology, now: Instant) {
        let cuts = topology.cuts();
        self.held_until.retain(|_, until| now < *until);
        for (ends, since) in self.cut_since.extract_if(|ends, _| !cuts.contains(ends)) {
            if now.since(since) >= CONFIRMATION || self.held_until.contains_key(&ends) {
                self.held_until.insert(ends, now.saturating_add(HOLD));
            }
        }
        for ends in cuts {
            self.cut_since.entry(ends).or_insert(now);
        }
        self.record_round_trips(topology, now);
    }

    /// Avoids the ends of links that an earlier leader of the core has found cut.
    pub(in crate::control) fn hold(&mut self, cuts: &[Ends], now: Instant) {
        self.held_until.extend(cuts.iter().map(|ends| (*ends, now.saturating_add(HOLD))));
    }

    /// Whether a link is cut, even if that does not count yet.
    pub(in crate::control) fn has_cuts(&self) -> bool {
        !self.cut_since.is_empty()
    }

    /// Returns what counts now. A link to a node that is down is not cut.
    pub(in crate::control) fn reach(&self, state: &State, now: Instant) -> Reach {
        let is_live = |ends: &Ends| [ends.0, ends.1].iter().all(|node| state.live_incarnation(*node).is_some());
        let lasted = |time: Duration| -> Vec<Ends> {
            let cuts = self.cut_since.iter().filter(|(_, since)| now.since(**since) >= time);
            cuts.map(|(ends, _)| *ends).filter(is_live).collect()
        };
        let held = self.held_until.iter().filter(|(_, until)| now < **until).map(|(ends, _)| *ends);
        let round_trips = if now >= self.settles_at { &self.measured } else { &self.settled };
        Reach {
            cuts: lasted(CONFIRMATION),
            old_cuts: lasted(CONFIRMATION.saturating_add(longest(&self.measured)).saturating_mul(2)),
            held: held.filter(is_live).collect(),
            round_trips: (longest(round_trips) > MARGIN).then(|| Arc::clone(round_trips)),
        }
    }

    fn record_round_trips(&mut self, topology: &Topology, now: Instant) {
        let mut measured = FlatMap::new();
        for node in topology.nodes() {
            for other in topology.links_of(node).into_iter().flat_map(FlatMap::keys) {
                let Some(latest) = topology.round_trip(node, *other) else { continue };
                let ends = ends_of(node, *other);
                let known = self.measured.get(&ends).copied();
                let known = known.filter(|known| known.abs_diff(latest) <= *known / 4 + MARGIN / 2);
                measured.insert(ends, known.unwrap_or(latest));
            }
        }
        if measured == *self.measured {
            return;
        }
        if now >= self.settles_at {
            self.settled = Arc::clone(&self.measured);
        }
        // The first ones count at once: a new leader of the core may have a failover to plan.
        self.settles_at = if self.measured.is_empty() { now } else { now.saturating_add(SETTLE) };
        self.measured = Arc::new(measured);
    }
}

/// The network at one moment, as far as it bears on leaders. By default it bears on none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::control) struct Reach {
    cuts: Vec<Ends>,
    /// Those of them that the balancer has had time to record.
    old_cuts: Vec<Ends>,
    /// The links that have healed recently.
    held: Vec<Ends>,
    /// `None` if all nodes are near each other.
    round_trips: Option<RoundTrips>,
}

impl Reach {
    pub(in crate::control) fn cuts(&self) -> &[Ends] {
        &self.cuts
    }

    pub(in crate::control) fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.cuts.contains(&ends_of(one, other))
    }

    /// Counts the live nodes that do not reach `node`.
    pub(in crate::control) fn cut_count(&self, node: NodeId) -> usize {
        cut_from(&self.cuts, node).count()
    }

    pub(in crate::control) fn has_old_cut(&self, node: NodeId) -> bool {
        cut_from(&self.old_cuts, node).next().is_some()
    }

    /// Whether a link of `node` is cut, or was recently.
    pub(in crate::control) fn is_avoided(&self, node: NodeId) -> bool {
        self.cut_count(node) > 0 || cut_from(&self.held, node).next().is_some()
    }

    /// Whether all nodes are near each other and no link is cut, as far as is known.
    pub(in crate::control) fn is_uniform(&self) -> bool {
        self.cuts.is_empty() && self.round_trips.is_none()
    }

    /// Returns the longest round trip; zero if all nodes are near each other.
    pub(in crate::control) fn longest_round_trip(&self) -> Duration {
        self.round_trips.as_ref().map_or(Duration::ZERO, longest)
    }

    /// Returns how long a write would wait for the other nodes of `group` if `node` led it. Nodes that are down count too, so
    /// that a failure does not make a far node look as good as a near one.
    pub(in crate::control) fn quorum_round_trip(
        &self,
        state: &State,
        group: GroupId,
        node: NodeId,
    ) -> Option<Duration> {
        let round_trips = self.round_trips.as_ref()?;
        let others = state.nodes_of(group).iter().filter(|other| **other != node);
        let mut times: Vec<Duration> =
            others.filter_map(|other| round_trips.get(&ends_of(node, *other)).copied()).collect();
        times.push(Duration::ZERO);
        times.sort();
        times.get(state.quorum_config().write_quorum().checked_sub(1)?).copied()
    }

    /// Whether another node of `group` is clearly nearer to a write quorum than `node`.
    pub(in crate::control) fn is_far(&self, state: &State, group: GroupId, node: NodeId) -> bool {
        let Some(own) = self.quorum_round_trip(state, group, node) else { return false };
        let times = state.nodes_of(group).iter().filter_map(|other| self.quorum_round_trip(state, group, *other));
        let nearest = times.min().unwrap_or(own);
        let slack = nearest / 2 + MARGIN;
        let leads = state.group(group).is_some_and(|record| record.active().leader == node);
        own.saturating_sub(nearest) > if leads { slack.saturating_mul(2) } else { slack }
    }
}

fn ends_of(one: NodeId, other: NodeId) -> Ends {
    (one.min(other), one.max(other))
}

fn longest(round_trips: &RoundTrips) -> Duration {
    round_trips.values().copied().max().unwrap_or_default()
}

/// Returns the topology of nodes 1 to `node_count`. `micros` gives the round trip of a link, by its lower and its higher node.
#[cfg(test)]
pub(in crate::control) fn topology_of(
    node_count: u16,
    cuts: &[(u16, u16)],
    micros: impl Fn(u16, u16) -> u64,
) -> Topology {
    use crate::protocol::topology::Link;

    let mut topology = Topology::default();
    for node in 1..=node_count {
        let link = |other: u16| {
            let round_trip = Some(Duration::from_micros(micros(node.min(other), node.max(other))));
            (NodeId(other), Link { round_trip, is_up: !cuts.contains(&(node, other)) })
        };
        topology.record(NodeId(node), (1..=node_count).filter(|other| *other != node).map(link).collect());
    }
    topology
}
