//! The swarm's `wrong wall clocks`: a changing minority of the nodes has a wall clock that is wrong from its start, or steps.
//!
//! Each node runs a [`ClusterClock`], whose reports cross the simulated links. As in the daemon, its engine gets that time, and no
//! configuration update until it has one. Unlike there, it waits for an agreed time without a limit, because nothing is promised
//! about any other. The cluster time must stay close to true time. The clients check what is derived from it.
//!
//! # Time and units
//! Nanoseconds of true time.

use fastrand::Rng;

use super::node::{Inbound, WALL_START_NS};
use super::plan::{MS, Plan};
use super::swarm::Feature;
use super::{Event, Sim};
use crate::base::ids::NodeId;
use crate::base::time::{Instant, nanos};
use crate::protocol::wall_clock::{ClockReport, ClusterClock, TOLERANCE};
use crate::util::flat::FlatMap;

pub(super) const WRONG_CLOCK_LED: &str = "a node with a wrong wall clock led a group";

/// What clients allow for the error of the cluster time. A single slow round trip can cause most of it.
pub(super) const TIME_ERROR_MAX_NS: u64 = 1_500 * MS;
/// A wrong clock is off by at least this, so that the clients would notice if it were used.
const WRONG_MIN_NS: u64 = 5_000 * MS;
/// Right clocks differ by up to this.
const SKEW_MAX_NS: u64 = 60 * MS;
const INTERVAL_NS: u64 = 150 * MS;
/// Stands for the prompt replies that a starting daemon asks for.
const WAITING_INTERVAL_NS: u64 = 5 * MS;
const FAULT_MEAN_NS: u64 = 150 * MS;

pub(super) struct WallClocks {
    rng: Rng,
    /// The error of each wrong clock.
    errors_ns: FlatMap<NodeId, i64>,
    /// The last process of each node that has started.
    processes: FlatMap<NodeId, Process>,
    longest_round_trip_ns: u64,
}

struct Process {
    number: u64,
    clock: ClusterClock,
    /// The configuration updates that wait for an agreed time.
    held: Vec<Inbound>,
}

pub(super) enum ClockEvent {
    Fault,
    /// The process of this node and number reviews its clock, and the other nodes send it their reports.
    Interval(NodeId, u64),
    Report {
        to: (NodeId, u64),
        from: NodeId,
        report: ClockReport,
        echo: Instant,
    },
}

impl WallClocks {
    pub(super) fn new(plan: &Plan, seed: u64) -> Option<Self> {
        plan.has(Feature::WrongWallClocks).then(|| Self {
            rng: Rng::with_seed(seed ^ 0x3a11_c10c),
            errors_ns: FlatMap::new(),
            processes: FlatMap::new(),
            longest_round_trip_ns: 0,
        })
    }

    /// Returns an input for node `id`, unless it must wait.
    pub(super) fn admit(&mut self, id: NodeId, inbound: Inbound) -> Option<Inbound> {
        let waiting = self.processes.get_mut(&id).filter(|process| !process.clock.is_agreed());
        let Some(process) = waiting.filter(|_| matches!(inbound, Inbound::ConfigUpdate(_))) else {
            return Some(inbound);
        };
        process.held.push(inbound);
        None
    }

    fn unix_ns(&self, id: NodeId, now: u64) -> u64 {
        let right_ns = WALL_START_NS + now + u64::from(id.0) % 4 * (SKEW_MAX_NS / 3);
        right_ns.saturating_add_signed(self.errors_ns.get(&id).copied().unwrap_or(0))
    }

    /// Steps or corrects a clock, and corrects another if too many would be wrong.
    fn step(&mut self, plan: &Plan) {
        let id = NodeId(self.rng.u16(1..=plan.nodes + plan.joiners));
        if self.errors_ns.remove(&id).is_some() && self.rng.bool() {
            return;
        }
        if self.errors_ns.len() == usize::from((plan.nodes - 1) / 2) {
            let other = self.rng.choice(self.errors_ns.keys().copied().collect::<Vec<_>>());
            self.errors_ns.remove(&other.expect("a plan has at least three nodes"));
        }
        let error_ns = (self.rng.u64(WRONG_MIN_NS..2 * WRONG_MIN_NS) << self.rng.u8(..16)).cast_signed();
        self.errors_ns.insert(id, if self.rng.bool() { error_ns } else { -error_ns });
    }
}

impl Sim {
    /// Gives a new process its time.
    pub(super) fn start_wall_clock(&mut self, id: NodeId, number: u64) {
        let (now, nodes) = (self.clock(id), self.clock_nodes());
        if let Some(clocks) = &mut self.wall_clocks {
            let clock = ClusterClock::new(id, nodes.into_iter(), now, clocks.unix_ns(id, self.now));
            clocks.processes.insert(id, Process { number, clock, held: Vec::new() });
            self.schedule(self.now, Event::Clock(ClockEvent::Interval(id, number)));
        } else {
            // The clocks differ also between two starts of a node.
            self.set_wall_clock(id, WALL_START_NS + self.now + number % 4 * (SKEW_MAX_NS / 3));
        }
    }

    pub(super) fn handle_clock_event(&mut self, event: ClockEvent) {
        let (id, number) = match event {
            ClockEvent::Fault => return self.step_wall_clock(),
            ClockEvent::Interval(id, number) | ClockEvent::Report { to: (id, number), .. } => (id, number),
        };
        let (now, node) = (self.clock(id), &self.nodes[&id]);
        let clocks = self.wall_clocks.as_mut().expect("they have events");
        let process = clocks.processes.get_mut(&id).filter(|it| it.number == number && node.shard.is_some());
        let Some(process) = process else { return };
        if node.paused_until > self.now {
            let at = node.paused_until;
            self.schedule(at, Event::Clock(event));
        } else if let ClockEvent::Report { from, report, echo, .. } = event {
            process.clock.handle_report(now, from, report, echo);
            clocks.longest_round_trip_ns = clocks.longest_round_trip_ns.max(nanos(now.since(echo)));
        } else {
            let interval_ns = if self.review_wall_clock(id) { INTERVAL_NS } else { WAITING_INTERVAL_NS };
            self.send_clock_reports(id, number);
            self.schedule(self.now + interval_ns, Event::Clock(event));
        }
    }

    fn step_wall_clock(&mut self) {
        let clocks = self.wall_clocks.as_mut().expect("they have events");
        clocks.step(&self.plan);
        let at = self.now + clocks.rng.u64(..2 * FAULT_MEAN_NS);
        self.report.faults += 1;
        if at < self.plan.chaos_ns {
            self.schedule(at, Event::Clock(ClockEvent::Fault));
        }
    }

    /// Hands the cluster time to a node's engine. Returns whether there is one.
    fn review_wall_clock(&mut self, id: NodeId) -> bool {
        let (now, nodes) = (self.clock(id), self.clock_nodes());
        let clocks = self.wall_clocks.as_mut().expect("they have events");
        let own_ns = clocks.unix_ns(id, self.now);
        let Process { clock, held, .. } = clocks.processes.get_mut(&id).expect("it runs");
        clock.set_nodes(nodes.into_iter());
        clock.review(now, own_ns);
        let Some(offset_ns) = clock.offset_ns().filter(|_| clock.is_agreed()) else { return false };
        let unix_ns = now.0.saturating_add_signed(offset_ns);
        // Without a majority, the time drifts with a monotonic clock.
        let drift_ns = self.now * self.plan.drift_percent() / 100;
        let error_max_ns = SKEW_MAX_NS + nanos(TOLERANCE) + clocks.longest_round_trip_ns + drift_ns;
        assert!(unix_ns.abs_diff(WALL_START_NS + self.now) <= error_max_ns, "at {}: {clock:?}", self.now);
        let (held, is_wrong) = (core::mem::take(held), clock.status().is_wrong());
        self.set_wall_clock(id, unix_ns);
        held.into_iter().for_each(|inbound| self.deliver(id, inbound));
        if is_wrong && self.groups().any(|group| self.leader_of(group) == id) {
            self.note(WRONG_CLOCK_LED);
        }
        true
    }

    fn send_clock_reports(&mut self, to: NodeId, number: u64) {
        for from in self.other_nodes(to) {
            let (node, clocks) = (&self.nodes[&from], self.wall_clocks.as_ref().expect("they have events"));
            if node.shard.is_none() || node.paused_until > self.now || !self.links.is_passable(from, to, self.now) {
                continue;
            }
            let report = clocks.processes[&from].clock.report(to, self.clock(from), clocks.unix_ns(from, self.now));
            let outward_ns = self.links.earliest_arrival(to, from, self.now) - self.now + self.links.delay();
            let echo = Instant(self.clock(to).0.saturating_sub(outward_ns));
            let at = self.links.earliest_arrival(from, to, self.now) + self.links.delay();
            self.schedule(at, Event::Clock(ClockEvent::Report { to: (to, number), from, report, echo }));
        }
    }

    /// Returns the initial nodes, and those that have joined.
    fn clock_nodes(&self) -> Vec<NodeId> {
        let has_joined = |id: &NodeId| self.wall_clocks.as_ref().is_some_and(|it| it.processes.contains_key(id));
        self.nodes.keys().copied().filter(|id| id.0 <= self.plan.nodes || has_joined(id)).collect()
    }

    fn set_wall_clock(&mut self, id: NodeId, unix_ns: u64) {
        let now = self.clock(id);
        self.nodes.get_mut(&id).and_then(|node| node.engine_mut()).expect("it runs").set_wall_clock(now, unix_ns);
    }
}
