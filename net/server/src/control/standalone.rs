//! Checks whether this node serves. Tells the other nodes, with the address of its standalone listener, and tells its CPUs when it is
//! cut off. A node without that listener checks only while it reaches no majority.
//!
//! The announcements take the connections of beacons, not the core's log: they matter most while the core is out of reach.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::ids::{CpuId, NodeId};
use quorate_engine::time::Instant;
use tokio::sync::oneshot;

use super::env::Env;
use super::network::Network;
use crate::admin;
use crate::context::census::Census;
use crate::context::discovery::Contact;
use crate::context::members::Members;
use crate::context::stop::Phase;
use crate::io::clock;

/// The least length of an interval. It needs no timer, since the thread wakes for beacons.
const INTERVAL: Duration = Duration::from_millis(200);
/// The least silence that counts as a failure. A switch makes clients reconnect, so a short stall must not cause one.
const SILENCE_MIN: Duration = Duration::from_secs(2);
/// How long a node must fail to serve before it sends its clients away: much longer than a failover.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Announcer {
    due_at: Instant,
    is_serving: bool,
    /// When a check last passed.
    served_at: Instant,
    /// Whether a census has shown that the core has registered this node.
    is_registered: bool,
    outage_since: Option<Instant>,
    /// The census in flight, and for how many intervals it has been.
    census: Vec<oneshot::Receiver<Census>>,
    census_age: u32,
}

impl Announcer {
    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, members: &Members) {
        if env.now < self.due_at {
            return;
        }
        self.due_at = env.now.saturating_add(INTERVAL);
        // In intervals, so that a stall of this thread does not count against others.
        let silence = env.facts.settings.replication().suspicion.max(SILENCE_MIN);
        let silence_max = u32::try_from(silence.as_millis() / INTERVAL.as_millis()).unwrap_or(u32::MAX);
        let (me, topology) = (env.facts.node, env.shared.network.topology());
        let is_missed = |node: NodeId| node != me && (net.conn_to(node).is_none() || topology.is_down(me, node));
        let missed_count = members.nodes().filter(|(node, _)| is_missed(*node)).count();
        let lacks_majority = missed_count > 0 && 2 * missed_count >= members.nodes().len();
        if lacks_majority || env.shared.discovery.is_some() {
            self.check_serving(env, silence_max);
        } else {
            self.census.clear();
        }
        // If it reaches most nodes, its clients are unlikely to find a better one.
        let is_out =
            lacks_majority && self.is_registered && !self.is_serving && env.shared.stop.phase() == Phase::Running;
        self.outage_since = is_out.then_some(self.outage_since.unwrap_or(env.now));
        self.publish_outage(env);
        let Some(discovery) = &env.shared.discovery else { return };
        // A master stays through the failover of a group, but not through a pause for which the others have replaced it.
        let is_running = env.shared.stop.phase() == Phase::Running;
        if !is_running || env.now.since(self.served_at) > silence {
            discovery.withdraw();
        }
        if is_running && self.is_serving {
            self.served_at = env.now;
            discovery.stand(clock::wall_clock_ns() / 1_000_000);
        }
        let own = discovery.review(self.is_serving, silence_max, |node| match net.conn_to(node) {
            _ if !members.contains(node) => Contact::Removed,
            Some(_) => Contact::Connected,
            None => Contact::Disconnected,
        });
        for (node, _) in members.nodes().filter(|(node, _)| *node != env.facts.node) {
            net.send_standalone(node, own.clone());
        }
    }

    fn publish_outage(&self, env: &Env) {
        let is_cut_off = self.outage_since.is_some_and(|since| env.now.since(since) >= CUT_OFF_AFTER);
        let was_cut_off = env.shared.is_cut_off.swap(is_cut_off, Ordering::Relaxed);
        if is_cut_off != was_cut_off {
            env.shared.led_slots.set_cut_off(is_cut_off);
        }
        if is_cut_off && !was_cut_off {
            tracing::warn!(
                "this node is cut off: disconnecting the clients that it cannot serve; see `quorate status`"
            );
        }
    }

    /// Judges the census once it is complete or overdue, and requests the next.
    fn check_serving(&mut self, env: &Env, age_max: u32) {
        self.census_age = self.census_age.saturating_add(1);
        if self.census.iter().any(oneshot::Receiver::is_empty) && self.census_age <= age_max {
            return;
        }
        let answers: Vec<Option<Census>> = self.census.iter_mut().map(|answer| answer.try_recv().ok()).collect();
        self.is_registered |= answers.iter().flatten().any(|census| census.replica.is_some());
        self.is_serving = !answers.is_empty() && admin::is_serving(&env.facts, &env.shared, &answers);
        self.census = (0..env.facts.cpu_count).map(|cpu| env.shared.exchange.request_census(CpuId(cpu))).collect();
        self.census_age = 0;
    }
}
