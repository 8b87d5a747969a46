//! Drives this node's [`ClusterClock`], publishes its time, and logs when wall clocks disagree.

use std::time::Duration;

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;
use quorate_engine::topology::{Beacon, BeaconArrival};
use quorate_engine::wall_clock::{ClockReport, ClusterClock};

use super::env::Env;
use super::membership::Membership;
use crate::context::cluster_time::describe;
use crate::io::clock;

/// The least time between two reviews once the clock is settled. It needs no timer, since the thread wakes for beacons.
const REVIEW_EVERY: Duration = Duration::from_millis(50);
/// A shorter disagreement is not logged, because a step of all clocks causes one.
const LOG_AFTER: Duration = Duration::from_secs(1);
const UNCONFIRMED: &str = "no majority of the data nodes has confirmed a wall time; until then, this node uses the earliest clock \
     that it has heard of";

/// The nodes that get a beacon at once, each with the beacon in which it has requested one, if any.
type DueBeacons = FlatMap<NodeId, Option<BeaconArrival>>;

/// The part of the clock's status whose changes are logged.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Faults {
    is_wrong: bool,
    is_disputed: bool,
}

#[derive(Default)]
pub(super) struct ClockWatch {
    /// `None` until the node is in a cluster.
    clock: Option<ClusterClock>,
    reviewed_at: Instant,
    /// These beacons save a starting node the wait for the next interval. A joining node gets no others, because it
    /// becomes a member only once it has the cluster time.
    due_beacons: DueBeacons,
    /// What the last log line reported.
    logged: Faults,
    /// When the status last matched `logged`.
    matched_at: Instant,
}

impl ClockWatch {
    /// Whether [`ClockWatch::tick`] has run.
    pub(super) fn has_begun(&self, env: &Env) -> bool {
        self.clock.is_some() || env.shared.cluster_time.is_settled()
    }

    pub(super) fn handle_beacon(&mut self, now: Instant, from: NodeId, beacon: &Beacon) {
        let Some((clock, report)) = self.clock.as_mut().zip(beacon.clock) else { return };
        if let Some(echo) = beacon.echo() {
            clock.handle_report(now, from, report, echo);
        }
        if report.wants_reply {
            self.due_beacons.insert(from, Some(beacon.arrival(now)));
        }
    }

    /// Reviews the clock if that is due, and returns the nodes that get a beacon at once. The node must know its cluster's members.
    pub(super) fn tick(&mut self, env: &Env, membership: &Membership) -> DueBeacons {
        let (time, nodes) = (&env.shared.cluster_time, || membership.data_nodes());
        if !time.is_settled() || env.now.since(self.reviewed_at) >= REVIEW_EVERY {
            let (now, unix_ns) = clock::now_and_wall_clock_ns();
            let clock = self.clock.get_or_insert_with(|| {
                self.due_beacons = nodes().filter(|node| *node != env.facts.node).map(|node| (node, None)).collect();
                self.matched_at = now;
                ClusterClock::new(env.facts.node, nodes(), now, unix_ns)
            });
            clock.set_nodes(nodes());
            clock.review(now, unix_ns);
            time.publish(clock);
            if clock.is_settled() && !time.is_settled() {
                if !clock.is_agreed() {
                    tracing::warn!(node = env.facts.node.0, "{UNCONFIRMED}");
                }
                time.settle();
            }
            self.reviewed_at = now;
            self.log(env);
        }
        std::mem::take(&mut self.due_beacons)
    }

    /// Returns the report for a beacon to `to`, given what the wall clock shows at `now`.
    pub(super) fn report(&self, to: NodeId, now: Instant, unix_ns: u64) -> Option<ClockReport> {
        Some(self.clock.as_ref()?.report(to, now, unix_ns))
    }

    fn log(&mut self, env: &Env) {
        let status = env.shared.cluster_time.status();
        let current = Faults { is_wrong: status.is_wrong(), is_disputed: status.is_disputed };
        if current != self.logged {
            if env.now.since(self.matched_at) < LOG_AFTER {
                return;
            }
            match describe(status) {
                Some(trouble) => tracing::warn!(node = env.facts.node.0, "{trouble}"),
                None => tracing::info!(node = env.facts.node.0, "its wall clock agrees with the cluster time again"),
            }
        }
        (self.logged, self.matched_at) = (current, env.now);
    }
}
