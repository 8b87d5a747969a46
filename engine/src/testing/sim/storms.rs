//! Simulates clusters of many groups in which work takes time, to find recoveries that trigger further recoveries.
//!
//! In the other seeds the core works for free. Here every node has a control thread, with a real
//! [`Core`](crate::control::consensus::Core) on core nodes, and a data thread with a real [`Engine`](crate::engine::Engine). Each message,
//! plan and disk sync keeps its thread busy, so a backlog delays heartbeats and elections as it does in the daemon.
//!
//! After the first start, and again after each node has been paused in turn, the cluster must be healthy within [`RECOVERY_MAX_NS`] and
//! stay so. All nodes share one clock, so none may be blamed for drift.
//!
//! # Time and units
//! True time in nanoseconds, in steps of [`TICK_NS`].

mod control;
mod data;
mod thread;
mod zones;

use fastrand::Rng;

pub(super) use self::control::{ControlMessage, ControlThread, Setup};
pub(super) use self::data::DataMessage;
use self::data::DataThread;
use self::thread::Thread;
pub(super) use self::thread::{Sent, Turn};
use super::Report;
use super::plan::MS;
use crate::base::ids::NodeId;
use crate::base::slots::SlotMap;
use crate::control::record::Record;
use crate::control::state::{Birth, State};

pub use zones::{Phase, lose_zone};

/// The seeds in which control work has a cost, if there is a consistent core.
pub const STORM_SEEDS: core::ops::Range<u64> = 15_000_000..16_000_000;

const NODE_COUNT: u16 = 5;
const TICK_NS: u64 = MS / 4;
const RECOVERY_MAX_NS: u64 = 5_000 * MS;
/// Longer than the core's first and second back-off, whose ends must not start another recovery.
const STABLE_NS: [u64; 2] = [1_500 * MS, 5_500 * MS];

/// The parameters drawn from a seed.
#[derive(Debug)]
struct Plan {
    birth: Birth,
    core_count: u16,
    /// How many times longer work takes than on a CPU of its own.
    slowdown: u64,
    sync_ns: u64,
    pause_ns: u64,
}

struct Node {
    control: (Thread<ControlMessage>, ControlThread),
    data: (Thread<DataMessage>, DataThread),
}

struct Cluster {
    plan: Plan,
    rng: Rng,
    now: u64,
    nodes: Vec<Node>,
    /// The nodes that do not run. Their messages wait, as on connections that outlast an outage.
    stopped: Vec<NodeId>,
    /// How many messages control threads have sent to other nodes.
    control_messages: u64,
    report: Report,
}

/// Runs one seed.
pub(super) fn run(seed: u64) -> Report {
    let mut rng = Rng::with_seed(seed);
    let plan = Plan::draw(&mut rng);
    let mut cluster = Cluster::new(plan, rng);
    cluster.await_health("the first start", STABLE_NS[0]);
    for index in 0..cluster.nodes.len() {
        let (node, pause_ns) = (&mut cluster.nodes[index], cluster.plan.pause_ns);
        node.control.0.pause_until(cluster.now + pause_ns);
        node.data.0.pause_until(cluster.now + pause_ns);
        cluster.report.faults += 1;
        cluster.run_for(pause_ns);
    }
    cluster.await_health("the last pause", STABLE_NS[1]);
    assert!(cluster.epoch_count() > 0, "no pause caused a takeover: {:?}", cluster.plan);
    Report { simulated_ns: cluster.now, ..cluster.report }
}

impl Plan {
    fn draw(rng: &mut Rng) -> Self {
        let (core_count, replicas) = [(5, 5), (5, 5), (5, 3), (3, 3)][rng.usize(..4)];
        let slots = SlotMap::new(if rng.u8(..4) == 0 { rng.u32(64..1024) } else { 1024 }).expect("in range");
        let birth =
            Birth { slots, nodes: (1..=NODE_COUNT).map(NodeId).collect(), replicas, write_quorum: replicas / 2 + 1 };
        let pause_ns = MS * if rng.bool() { 300 } else { rng.u64(250..1_000) };
        Self { birth, core_count, slowdown: rng.u64(2..=12), sync_ns: rng.u64(MS..8 * MS), pause_ns }
    }
}

impl Cluster {
    fn new(plan: Plan, rng: Rng) -> Self {
        let node = |id: &NodeId| Node {
            control: (Thread::new(), ControlThread::new(*id, &plan)),
            data: (Thread::new(), DataThread::new(*id, &plan.birth)),
        };
        let nodes = plan.birth.nodes.iter().map(node).collect();
        Self { plan, rng, now: 0, nodes, stopped: Vec::new(), control_messages: 0, report: Report::default() }
    }

    fn await_health(&mut self, cause: &str, stable_ns: u64) -> Phase {
        let (messages_before, mut messages) = (self.control_messages, 0);
        let (began, epochs_before) = (self.now, self.epoch_count());
        let mut unhealthy_at = began;
        while self.now < unhealthy_at + stable_ns {
            self.run_for(50 * MS);
            assert!(self.states().all(|state| state.off().is_empty()), "a clock is blamed: {:?}", self.plan);
            if !self.is_healthy() {
                (unhealthy_at, messages) = (self.now, self.control_messages - messages_before);
            }
            assert!(
                unhealthy_at < began + RECOVERY_MAX_NS,
                "unhealthy {} ms and {} epochs after {cause}: {:?}",
                (self.now - began) / MS,
                self.epoch_count() - epochs_before,
                self.plan
            );
        }
        let recovery_ms = (unhealthy_at - began) / MS;
        Phase { recovery_ms, messages_per_second: messages * 1_000 / recovery_ms.max(1) }
    }

    /// Whether every group is served by a running leader, has promoted all its running learners, and has no pending
    /// change.
    fn is_healthy(&self) -> bool {
        let is_served = |record: &Record| {
            let leader = &self.nodes[usize::from(record.active().leader.0) - 1].data.1;
            let is_whole = record.learners().iter().all(|learner| self.stopped.contains(&learner.node));
            record.pending().is_none()
                && is_whole
                && leader.serves(record)
                && !self.stopped.contains(&record.active().leader)
        };
        let is_healthy = |state: &&State| {
            state.is_formed() && state.down().len() == self.stopped.len() && state.groups().all(is_served)
        };
        self.states().filter(is_healthy).count()
            == (1..=self.plan.core_count).filter(|node| !self.stopped.contains(&NodeId(*node))).count()
    }

    fn states(&self) -> impl Iterator<Item = &State> {
        let running = self.plan.birth.nodes.iter().zip(&self.nodes).filter(|(id, _)| !self.stopped.contains(id));
        running.filter_map(|(_, node)| node.control.1.state())
    }

    /// Returns how many changes have begun.
    fn epoch_count(&self) -> u64 {
        let count = |record: &Record| record.pending().map_or(record.active(), |change| &change.config).epoch.0 - 1;
        self.states().map(|state| state.groups().map(count).sum()).max().unwrap_or(0)
    }

    fn run_for(&mut self, length_ns: u64) {
        for _ in 0..length_ns / TICK_NS {
            self.now += TICK_NS;
            (0..self.nodes.len()).for_each(|index| self.step(index));
        }
    }

    /// Gives a turn to each thread of a node that is free and has work.
    fn step(&mut self, index: usize) {
        let (id, Node { control, data }) = (self.plan.birth.nodes[index], &mut self.nodes[index]);
        if self.stopped.contains(&id) {
            return;
        }
        let mut begin = || Turn::new(self.now, self.rng.u64(1..2 * self.plan.slowdown));
        let turns = [
            data.0.run(data.1.wake_at(), begin(), |turn, inbox| data.1.turn(turn, inbox)),
            control.0.run(control.1.wake_at(), begin(), |turn, inbox| control.1.turn(turn, inbox, || data.1.report())),
        ];
        for (at, sent) in turns.into_iter().flatten() {
            self.report.events += 1;
            self.report.trace = self.report.trace.rotate_left(7) ^ at;
            self.control_messages += u64::from(matches!(sent, Sent::Control(to, _) if to != id));
            match sent {
                Sent::Control(to, message) => self.nodes[usize::from(to.0) - 1].control.0.deliver(at, message),
                Sent::Data(to, message) => self.nodes[usize::from(to.0) - 1].data.0.deliver(at, message),
            }
        }
    }
}
