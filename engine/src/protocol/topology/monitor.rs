//! Measures a node's links, and assembles the [`Topology`] from the reports of all nodes.
//!
//! In each interval a node sends one [`Beacon`] to every other node. It echoes the last beacon received and says how long that was
//! held, which gives the round trip without a reply of its own. A link is up while echoes arrive. A beacon carries the sender's
//! report until the recipient confirms it, and the reports of the nodes that the recipient has lost and the sender still hears.
//!
//! A link appears as down only if both ends say so, or if one end does and the other has no fresh report. A node that is dead, paused
//! or starting never says so, and hence never causes a cut. Both ends also report a link as down while either finds its
//! [`DataPath`] blocked.
//!
//! # Time and units
//! Silence is counted in intervals of bounded length, so a stall of this node does not count against the others. All times grow with
//! each `NODES_PER_PACE` nodes, which bounds the beacons per second.
//!
//! # Source
//! The echo is that of RTCP: RFC 3550, section 6.4.1.

#[cfg(test)]
mod tests;

use core::mem;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::data_path::{DataPath, Interval};
use super::round_trip::{ROUND_TRIP_MAX, RoundTrip};
use super::{Link, Links, Topology};
use crate::base::ids::NodeId;
use crate::base::time::{Instant, nanos};
use crate::protocol::memory::Pressure;
use crate::protocol::wall_clock::ClockReport;
use crate::util::flat::FlatMap;

/// An interval may end at any time between these, so that beacons can leave together with heartbeats.
const INTERVAL_MIN: Duration = Duration::from_millis(125);
const INTERVAL_MAX: Duration = Duration::from_millis(175);
const NODES_PER_PACE: usize = 16;
/// After this and two round trips, a link is down and a report is stale.
const SILENCE: Duration = Duration::from_millis(500);
/// How long a link may take to connect for the first time.
const CONNECTING: Duration = Duration::from_secs(2);
/// A node that returns reconnects its links one by one. For this and eight round trips, none of them counts as cut.
const SETTLING: Duration = Duration::from_secs(1);
/// Reports of other nodes in one beacon.
const RELAYED_MAX: usize = 16;

/// What a node sends to another in each interval.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Beacon {
    sent_ns: u64,
    /// The `sent_ns` of the recipient's last beacon, plus the time for which the sender has held it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    echo_ns: Option<u64>,
    /// The version of the recipient's report that the sender has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    confirmed: Option<u64>,
    #[serde(default, skip_serializing_if = "FlatMap::is_empty")]
    reports: FlatMap<NodeId, Report>,
    /// How many connections the sender has closed because their packets were dropped.
    drops: u64,
    /// Whether the sender's data connections to the recipient keep being dropped.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    is_blocked: bool,
    /// Of a sender with a limit on its resident memory. The host sets and reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Pressure>,
    /// The sender's wall clock. The host sets and reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<ClockReport>,
}

impl Beacon {
    /// Returns a time on the recipient's clock that lies one round trip before the beacon's arrival.
    #[must_use]
    pub fn echo(&self) -> Option<Instant> {
        self.echo_ns.map(Instant)
    }

    /// Returns what a reply needs to echo this beacon, which has arrived at `now`.
    #[must_use]
    pub fn arrival(&self, now: Instant) -> BeaconArrival {
        BeaconArrival { sent_at: Instant(self.sent_ns), received_at: now }
    }
}

/// When a beacon was sent, on its sender's clock, and when it was received, on the recipient's.
#[derive(Clone, Copy, Debug)]
pub struct BeaconArrival {
    sent_at: Instant,
    received_at: Instant,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Report {
    /// Its author's clock when it last changed.
    version: u64,
    links: Links,
}

/// One node's measurements, and the reports that it has of the others.
#[derive(Debug)]
pub struct Monitor {
    me: NodeId,
    own: Report,
    peers: FlatMap<NodeId, Peer>,
    interval_began: Instant,
    published: Topology,
    may_have_changed: bool,
}

#[derive(Debug, Default)]
struct Peer {
    round_trip: RoundTrip,
    /// `None` until the link has had time to connect.
    is_up: Option<bool>,
    heard: Heard,
    unanswered: Duration,
    /// The `sent_ns` of a beacon that has not been echoed, and when it arrived.
    to_echo: Option<(u64, Instant)>,
    confirmed: Option<u64>,
    drops: u64,
    data_path: DataPath,
    held: Option<Held>,
}

/// The best sign of life in the current interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Heard {
    #[default]
    Nothing,
    Traffic,
    Beacon,
    Echo,
}

/// Another node's report.
#[derive(Debug, Default)]
struct Held {
    report: Report,
    /// Since its author was last heard, here or by a node that relays it.
    age: Duration,
    is_stale: bool,
    /// Since its author appeared or returned.
    known_for: Duration,
    is_settled: bool,
}

impl Monitor {
    /// Returns the monitor of node `me`, which knows no other node yet.
    #[must_use]
    pub fn new(me: NodeId, now: Instant) -> Self {
        let (own, peers, published) = (Report::default(), FlatMap::new(), Topology::default());
        Self { me, own, peers, interval_began: now, published, may_have_changed: false }
    }

    /// Sets the nodes of the cluster. Input about any other node is ignored.
    pub fn set_nodes(&mut self, nodes: impl Iterator<Item = NodeId>) {
        let (me, mut known) = (self.me, mem::take(&mut self.peers));
        let others = nodes.filter(|node| *node != me);
        self.peers = others.map(|node| (node, known.remove(&node).unwrap_or_default())).collect();
    }

    /// Records the transport's round trip to a node, which counts until enough samples clearly exceed it.
    pub fn record_handshake(&mut self, node: NodeId, round_trip: Duration) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.round_trip.record_handshake(round_trip);
        }
    }

    /// Records how long a node took to answer a ping.
    pub fn record_round_trip(&mut self, node: NodeId, round_trip: Duration) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.round_trip.record(round_trip);
        }
    }

    /// Records that bytes of a node have arrived. Its beacons may be queued behind them.
    pub fn record_traffic(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.heard = peer.heard.max(Heard::Traffic);
        }
    }

    /// Records that a data connection or a dial to a node was given up because its packets were dropped.
    pub fn record_drop(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.data_path.record_drop();
        }
    }

    /// Handles a beacon. Returns whether its sender has closed a connection of which this end may not know.
    pub fn handle_beacon(&mut self, now: Instant, from: NodeId, beacon: Beacon) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        (peer.to_echo, peer.confirmed) = (Some((beacon.sent_ns, now)), beacon.confirmed);
        peer.heard = peer.heard.max(Heard::Beacon);
        peer.data_path.set_blocked_there(beacon.is_blocked);
        if let Some(echo_ns) = beacon.echo_ns {
            peer.heard = Heard::Echo;
            peer.round_trip.record(now.since(Instant(echo_ns)));
        }
        let has_dropped = mem::replace(&mut peer.drops, beacon.drops) != beacon.drops;
        for (author, report) in beacon.reports {
            let Some(peer) = self.peers.get_mut(&author) else { continue };
            let held = peer.held.get_or_insert_default();
            // Versions start again when a host reboots.
            if author == from || held.is_stale || report.version >= held.report.version {
                self.may_have_changed |= held.is_stale || report.version != held.report.version;
                (held.report, held.age, held.is_stale) = (report, Duration::ZERO, false);
            }
        }
        has_dropped
    }

    /// Whether the current interval may end.
    #[must_use]
    pub fn is_due(&self, now: Instant) -> bool {
        now.since(self.interval_began) >= INTERVAL_MIN * self.pace()
    }

    /// Returns when the current interval must end.
    #[must_use]
    pub fn wake_at(&self) -> Instant {
        self.interval_began.saturating_add(INTERVAL_MAX * self.pace())
    }

    /// Ends an interval, and returns the beacons to send. `drops` counts the connections that this node has found dropped.
    pub fn end_interval(&mut self, now: Instant, drops: u64) -> Vec<(NodeId, Beacon)> {
        let step = (now.since(self.interval_began) / self.pace()).min(INTERVAL_MAX);
        let estimates = self.peers.values().filter_map(|peer| peer.round_trip.estimate());
        let longest = estimates.max().unwrap_or_default();
        for peer in self.peers.values_mut() {
            peer.review_link(step);
            peer.review_report(step, longest);
        }
        self.update_own_report(now);
        let beacons = self.peers.iter().map(|(node, peer)| (*node, self.beacon(now, peer, drops))).collect();
        for peer in self.peers.values_mut() {
            (peer.heard, peer.to_echo) = (Heard::Nothing, None);
        }
        beacons
    }

    /// Returns a beacon for one node, to be sent before the interval ends. That node need not be a member yet.
    /// `request` is the beacon that it replies to, if any.
    #[must_use]
    pub fn extra_beacon(&self, now: Instant, to: NodeId, request: Option<BeaconArrival>, drops: u64) -> Beacon {
        let beacon = self.beacon(now, self.peers.get(&to).unwrap_or(&Peer::default()), drops);
        let echo_ns = request.map(|it| it.sent_at.saturating_add(now.since(it.received_at)).0);
        Beacon { echo_ns: echo_ns.or(beacon.echo_ns), ..beacon }
    }

    /// Returns the topology, if it has changed since the last call.
    pub fn take_topology(&mut self) -> Option<Topology> {
        if !mem::take(&mut self.may_have_changed) {
            return None;
        }
        let mut topology = Topology::default();
        for node in self.peers.keys().copied().chain([self.me]) {
            let Some((links, _)) = self.fresh_report(node) else { continue };
            let is_member = |other: NodeId| other != node && (other == self.me || self.peers.contains_key(&other));
            let shown = links.iter().filter(|(other, link)| {
                let is_plausible = is_member(**other) && link.round_trip <= Some(ROUND_TRIP_MAX);
                is_plausible && (link.is_up || self.is_confirmed_down(node, **other))
            });
            topology.record(node, shown.map(|(other, link)| (*other, *link)).collect());
        }
        if topology == self.published {
            return None;
        }
        self.published = topology.clone();
        Some(topology)
    }

    fn pace(&self) -> u32 {
        u32::try_from(1 + self.peers.len() / NODES_PER_PACE).expect("node ids have 16 bits")
    }

    fn update_own_report(&mut self, now: Instant) {
        self.peers.values_mut().for_each(|peer| peer.round_trip.end_interval());
        let links: Links = self.peers.iter().filter_map(|(node, peer)| Some((*node, peer.link()?))).collect();
        if links != self.own.links {
            self.own = Report { version: now.0, links };
        }
        (self.interval_began, self.may_have_changed) = (now, true);
    }

    fn beacon(&self, now: Instant, to: &Peer, drops: u64) -> Beacon {
        let links = to.held.iter().filter(|_| to.is_up == Some(true)).flat_map(|held| &held.report.links);
        let relayed = links.filter(|(_, link)| !link.is_up).filter_map(|(node, _)| {
            let author = self.peers.get(node).filter(|author| author.heard > Heard::Nothing)?;
            Some((*node, author.held.as_ref()?.report.clone()))
        });
        let is_wanted = to.is_up != Some(false) && to.confirmed != Some(self.own.version);
        let own = is_wanted.then(|| (self.me, self.own.clone()));
        Beacon {
            sent_ns: now.0,
            echo_ns: to.to_echo.map(|(sent_ns, arrived)| sent_ns.saturating_add(nanos(now.since(arrived)))),
            confirmed: to.held.as_ref().map(|held| held.report.version),
            reports: relayed.take(RELAYED_MAX).chain(own).collect(),
            drops,
            is_blocked: to.data_path.is_blocked_here(),
            memory: None,
            clock: None,
        }
    }

    /// Returns the links of a node, and whether it has had time to connect them.
    fn fresh_report(&self, node: NodeId) -> Option<(&Links, bool)> {
        if node == self.me {
            return Some((&self.own.links, true));
        }
        let held = self.peers.get(&node)?.held.as_ref().filter(|held| !held.is_stale)?;
        Some((&held.report.links, held.is_settled))
    }

    /// Whether to believe `node` that its link to `other` is down.
    fn is_confirmed_down(&self, node: NodeId, other: NodeId) -> bool {
        let Some((links, is_settled)) = self.fresh_report(other) else { return true };
        let agrees = links.get(&node).is_some_and(|link| !link.is_up);
        agrees && is_settled && self.fresh_report(node).is_some_and(|(_, is_settled)| is_settled)
    }
}

impl Peer {
    fn link(&self) -> Option<Link> {
        Some(Link { round_trip: self.round_trip.estimate(), is_up: self.is_up? && !self.data_path.is_blocked() })
    }

    fn review_link(&mut self, step: Duration) {
        match self.heard {
            Heard::Echo => (self.unanswered, self.is_up) = (Duration::ZERO, Some(true)),
            // The echo may be waiting in a queue.
            Heard::Traffic => {}
            Heard::Nothing | Heard::Beacon => self.unanswered += step,
        }
        let floor = if self.is_up.is_some() { SILENCE } else { CONNECTING };
        let round_trip = self.round_trip.estimate().unwrap_or_default();
        if self.unanswered > floor + round_trip * 2 {
            self.is_up = Some(false);
        }
        self.data_path.review(Interval { length: step, round_trip, is_heard: self.heard > Heard::Nothing });
    }

    fn review_report(&mut self, step: Duration, longest_round_trip: Duration) {
        let Some(held) = &mut self.held else { return };
        let limit = SILENCE + longest_round_trip * 2;
        held.age = if self.heard == Heard::Nothing { held.age + step } else { Duration::ZERO };
        held.is_stale = held.age > limit;
        held.known_for += step;
        held.is_settled |= held.known_for > SETTLING + longest_round_trip * 8;
        // A stale report is kept for a while, so that its author stays settled until the first relayed one arrives.
        if held.age > limit * 2 + INTERVAL_MAX {
            self.held = None;
        }
    }
}
