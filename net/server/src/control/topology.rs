//! Drives the [`Monitor`] of this node's links, publishes the topology, and closes control connections whose packets are dropped.
//!
//! Links are measured between control threads, so neither a busy CPU nor a backlog of replication looks like distance.

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;
use quorate_engine::topology::{Beacon, Monitor};

use super::cluster_time::ClockWatch;
use super::env::Env;
use super::membership::Membership;
use super::memory::MemoryWatch;
use super::network::Network;
use crate::context::members::Members;
use crate::io::clock;
use crate::io::transport::{AnyTransport, Close, Watchdog, shortest_round_trip};

pub(super) struct TopologyFeed {
    monitor: Monitor,
    watchdog: Watchdog,
    /// Its reports travel in the beacons.
    memory: MemoryWatch,
    /// Its reports travel in the beacons too.
    clock: ClockWatch,
    /// Whether a heartbeat leaves in this turn.
    has_heartbeat: bool,
}

impl TopologyFeed {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            monitor: Monitor::new(env.facts.node, env.now),
            watchdog: Watchdog::default(),
            memory: MemoryWatch::new(env),
            clock: ClockWatch::default(),
            has_heartbeat: false,
        }
    }

    /// Lets beacons that are due leave with a heartbeat, so that peers wake once for both.
    pub(super) fn record_heartbeat(&mut self) {
        self.has_heartbeat = true;
    }

    pub(super) fn record_traffic(&mut self, from: NodeId) {
        self.monitor.record_traffic(from);
    }

    pub(super) fn record_pong(&mut self, from: NodeId, sent_ns: u64) {
        let round_trip = clock::now().0.checked_sub(sent_ns).map(Duration::from_nanos);
        round_trip.into_iter().for_each(|round_trip| self.monitor.record_round_trip(from, round_trip));
    }

    pub(super) fn handle_beacon(&mut self, env: &Env, from: NodeId, beacon: Beacon) {
        beacon.memory.into_iter().for_each(|pressure| self.memory.handle_report(env, from, pressure));
        // The turn may have begun before the beacon arrived, and a sample that is too short would be the minimum.
        let now = clock::now();
        self.clock.handle_beacon(now, from, &beacon);
        if self.monitor.handle_beacon(now, from, beacon) {
            env.shared.network.record_remote_drop();
        }
    }

    pub(super) fn wake_at(&self) -> Instant {
        self.monitor.wake_at()
    }

    pub(super) fn has_clock_begun(&self, env: &Env) -> bool {
        self.clock.has_begun(env)
    }

    /// Reviews the cluster time, and sends the beacons that starting nodes wait for.
    pub(super) fn tick_clock(&mut self, env: &Env, net: &mut Network, membership: &Membership) {
        let due_beacons = self.clock.tick(env, membership);
        if due_beacons.is_empty() {
            return;
        }
        let (now, unix_ns) = clock::now_and_wall_clock_ns();
        for (node, request) in &due_beacons {
            let mut beacon = self.monitor.extra_beacon(now, *node, *request, env.shared.network.own_drops());
            beacon.clock = self.clock.report(*node, now, unix_ns);
            net.send_beacon(*node, beacon);
        }
    }

    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, members: &Members, transport: Option<&AnyTransport>) {
        if self.watchdog.is_due(env.now) {
            let sockets = net.conns().filter_map(|conn| Some((conn, transport?.socket(conn)?)));
            for conn in self.watchdog.review(env.now, env.shared.network.longest_round_trip(), sockets) {
                net.outbox().close(conn, Close::Now);
            }
        }
        let goes_with_heartbeat = std::mem::take(&mut self.has_heartbeat) && self.monitor.is_due(env.now);
        if goes_with_heartbeat || self.monitor.wake_at() <= env.now {
            self.end_interval(env, net, members, transport);
        }
        if let Some(topology) = self.monitor.take_topology().map(Arc::new) {
            env.shared.network.set_topology(Arc::clone(&topology));
            env.shared.exchange.post_topology(&topology);
        }
    }

    fn end_interval(&mut self, env: &Env, net: &mut Network, members: &Members, transport: Option<&AnyTransport>) {
        self.monitor.set_nodes(members.nodes().map(|(node, _)| node));
        for (node, _) in members.nodes() {
            let socket = net.conn_to(node).and_then(|conn| transport?.socket(conn));
            if let Some(round_trip) = socket.and_then(shortest_round_trip) {
                self.monitor.record_handshake(node, round_trip);
            }
        }
        let memory = self.memory.end_interval(env, |node| net.conn_to(node).is_some());
        let (now, unix_ns) = clock::now_and_wall_clock_ns();
        env.shared.network.take_unanswered().iter().for_each(|node| self.monitor.record_drop(*node));
        // Until a voter has reported, this node knows neither its cluster's identity nor its members.
        if env.shared.upgrade.is_supported() {
            net.follow_mesh(env, members);
        }
        for (node, mut beacon) in self.monitor.end_interval(now, env.shared.network.own_drops()) {
            (beacon.memory, beacon.clock) = (memory, self.clock.report(node, now, unix_ns));
            net.send_beacon(node, beacon);
        }
    }
}
