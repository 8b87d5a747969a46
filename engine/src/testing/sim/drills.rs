//! Directed runs that hold a cluster at a distance to its time bounds, with real consensus and the daemon's default timeouts.
//!
//! Every node has a client for each group. A drill requires:
//! 1. no error, election or takeover before its fault, idle or under load;
//! 2. after a kill, a write of every remaining client within 0.5 s and 15 round trips;
//! 3. after a cut, a write of every client within 2 s and 15 round trips, and no error from then on;
//! 4. after the loss of a node, three live members in every group, and then 2 for another node;
//! 5. convergence and linearizable histories in the end, as every seed does.

use core::cmp::Reverse;
use core::time::Duration;

use super::key::Asked;
use super::plan::{Accuracy, MS, Network, Plan};
use super::regions::Layout;
use super::swarm::{Feature, Features};
use super::{End, Event, Report, Scheduled, Sim};
use crate::base::ids::{Epoch, GroupId, NodeId};
use crate::config::Config;
use crate::control::balance::BalanceSettings;

/// How often an idle client sends a request.
const TICK_NS: u64 = 10 * MS;
/// Shorter than in the daemon, to keep the drill short.
const REPAIR_AFTER_NS: u64 = 500 * MS;

/// The fault of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Drill {
    /// The process of the core's leader is killed.
    KillCoreLeader,
    /// Another process is killed.
    KillCoreFollower,
    /// The link between the core's leader and another node is cut.
    CutAtCoreLeader,
    /// The link between two other nodes is cut.
    CutBetweenCoreFollowers,
    /// Groups have three replicas on five nodes. A node stays down until they are repaired, and then another is killed.
    LoseTwoNodes,
}

struct Run {
    sim: Sim,
    /// Names the drill in a failure.
    title: String,
    /// One for each client of the simulation.
    probes: Vec<Probe>,
}

struct Probe {
    node: NodeId,
    group: GroupId,
    key: String,
    /// Whether a request of this phase has succeeded.
    is_served: bool,
    /// Its first failure of this phase.
    failure: Option<String>,
}

/// What the clients send.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Writes,
    Mixed,
}

/// Runs a drill on three or five nodes.
///
/// # Panics
/// If a requirement is not met. The message names the time, the node and the group.
#[must_use]
pub fn run_drill(drill: Drill, node_count: u16, layout: Layout, seed: u64) -> Report {
    let mut plan = plan(node_count, layout);
    if drill == Drill::LoseTwoNodes {
        (plan.replicas, plan.write_quorum) = (3, 2);
        plan.add_balancer();
    }
    let sim = Sim::new(plan, seed);
    let round_trip = sim.plan.distances.longest();
    let title = format!("{drill:?} on {node_count} nodes, {layout:?}, seed {seed}");
    let mut run = Run { sim, title, probes: Vec::new() };
    run.start(2_000 * MS + 30 * round_trip);

    let before = (run.sim.consensus.leader(), run.epochs());
    run.advance(1_000 * MS);
    run.expect_no_error("without a fault", 500 * MS + 6 * round_trip);
    let after = (run.sim.consensus.leader(), run.epochs());
    let Some((_, leader)) = after.0.filter(|_| before == after) else {
        run.fail(&format!("expected no election or takeover without a fault; {before:?} became {after:?}"));
    };

    let mut followers = run.sim.other_nodes(leader);
    run.sim.rng.shuffle(&mut followers);
    match drill {
        Drill::KillCoreLeader => run.kill(leader, 500 * MS + 15 * round_trip),
        Drill::KillCoreFollower => run.kill(followers[0], 500 * MS + 15 * round_trip),
        Drill::CutAtCoreLeader => run.cut(leader, followers[0], 2_000 * MS + 15 * round_trip),
        Drill::CutBetweenCoreFollowers => run.cut(followers[0], followers[1], 2_000 * MS + 15 * round_trip),
        Drill::LoseTwoNodes => {
            let bound_ns = 500 * MS + 15 * round_trip;
            run.lose(followers[0], REPAIR_AFTER_NS + 1_500 * MS + 30 * round_trip, bound_ns);
            run.kill(followers[1], bound_ns);
        }
    }

    let mut sim = run.sim;
    sim.report.faults += 1;
    sim.plan.chaos_ns = sim.now;
    sim.heal();
    sim.run();
    sim.finish()
}

fn plan(nodes: u16, layout: Layout) -> Plan {
    let count = usize::from(nodes);
    let config = Config {
        log_bytes: 4 << 20,
        segment_bytes: 4 << 10,
        key_bytes_max: 64,
        value_bytes_max: 512,
        scrub_keys: 0,
        ..Config::default()
    };
    let features = [Feature::Forwarding, Feature::Consensus, Feature::LazyFollowers];
    Plan {
        clients: count * count,
        config,
        network: Network { delay_ns: MS / 10, spread: 4, ..Network::STEADY },
        distances: layout.distances(nodes, NodeId(nodes)),
        topology: Some(Accuracy::Exact),
        ..Plan::quiet(nodes, Features::default().with(&features))
    }
}

impl Run {
    fn start(&mut self, bound_ns: u64) {
        self.advance(bound_ns);
        let nodes: Vec<NodeId> = self.sim.nodes.keys().copied().collect();
        let common: &[NodeId] = if self.sim.plan.replicas == nodes.len() { &nodes } else { &[] };
        if !self.sim.core.as_ref().is_some_and(|core| core.is_settled(common)) {
            self.fail("expected every group to have formed");
        }
        for node in nodes {
            for group in self.sim.groups() {
                let key = self.sim.group_key("probe", group);
                self.probes.push(Probe { node, group, key, is_served: false, failure: None });
            }
        }
    }

    fn kill(&mut self, node: NodeId, bound_ns: u64) {
        self.sim.end(node, bound_ns + TICK_NS);
        self.expect_writes(&format!("the kill of node {node}"), bound_ns);
    }

    /// Kills a node, and expects its replicas to be replaced within `bound_ns`. It stays down for `then_ns` longer.
    fn lose(&mut self, node: NodeId, bound_ns: u64, then_ns: u64) {
        let (settle, repair_after) = (Duration::from_millis(60), Duration::from_nanos(REPAIR_AFTER_NS));
        let settings = BalanceSettings { settle, repair_after, ..BalanceSettings::default() };
        self.sim.core.iter_mut().for_each(|core| core.balancer.configure(settings));
        self.sim.end(node, bound_ns + then_ns + TICK_NS);
        self.expect_writes(&format!("the loss of node {node}"), bound_ns);
        // A group that the balancer is moving on has a fourth member.
        let is_repaired = |group: &GroupId| {
            let active = self.sim.core.as_ref().and_then(|core| core.active(*group));
            active.is_some_and(|active| !active.has_node(node) && active.members.len() >= self.sim.plan.replicas)
        };
        if let Some(group) = self.sim.groups().find(|group| !is_repaired(group)) {
            self.fail(&format!("expected node {node} to have been replaced in group {group}"));
        }
    }

    fn cut(&mut self, one: NodeId, two: NodeId, bound_ns: u64) {
        self.sim.links.cut_partially(&[(one, two), (two, one)], u64::MAX);
        self.sim.end_connection(one, two);
        let cause = format!("the cut between nodes {one} and {two}");
        self.expect_writes(&cause, bound_ns);
        self.drain();
        self.expect_no_error(&format!("once {cause} is healed"), 500 * MS + 6 * self.sim.plan.distances.longest());
    }

    fn expect_writes(&mut self, cause: &str, bound_ns: u64) {
        let began = self.sim.now;
        self.load(Load::Writes, bound_ns);
        let is_late = |probe: &&Probe| !probe.is_served && self.sim.nodes[&probe.node].shard.is_some();
        if let Some(Probe { node, group, failure, .. }) = self.probes.iter().find(is_late) {
            let (bound_ms, began_ms) = (bound_ns / MS, began / MS);
            self.fail(&format!(
                "expected a write to group {group} at node {node} within {bound_ms} ms of {cause} at {began_ms} ms; \
                 its first failure: {failure:?}"
            ));
        }
    }

    fn expect_no_error(&mut self, when: &str, length_ns: u64) {
        self.load(Load::Mixed, length_ns);
        self.drain();
        let has_failed = |probe: &&Probe| probe.failure.is_some() || !probe.is_served;
        if let Some(Probe { node, group, failure, .. }) = self.probes.iter().find(has_failed) {
            self.fail(&format!("expected no error for group {group} at node {node} {when}, but got {failure:?}"));
        }
    }

    /// Begins a phase, and keeps the clients of all running nodes busy for so long.
    fn load(&mut self, load: Load, length_ns: u64) {
        self.probes.iter_mut().for_each(|probe| (probe.is_served, probe.failure) = (false, None));
        for _ in 0..length_ns / TICK_NS {
            let sim = &mut self.sim;
            for (client, probe) in self.probes.iter().enumerate() {
                if sim.clients[client].is_idle() && sim.nodes[&probe.node].shard.is_some() {
                    sim.moment += 1;
                    let is_read = load == Load::Mixed && sim.rng.bool();
                    let asked = if is_read { Asked::Get } else { Asked::Set(format!("{};", sim.moment).into_bytes()) };
                    let request = sim.clients[client].ask(sim.moment, probe.key.clone(), asked);
                    sim.send_to(client, request, probe.node, probe.group);
                }
            }
            self.advance(TICK_NS);
        }
    }

    /// Waits for the requests in flight, each of which has a timeout.
    fn drain(&mut self) {
        while self.sim.clients.iter().any(|client| !client.is_idle()) {
            self.advance(TICK_NS);
        }
    }

    /// Runs the simulation, in which clients send nothing by themselves.
    fn advance(&mut self, length_ns: u64) {
        let until = self.sim.now + length_ns;
        while self.sim.queue.peek().is_some_and(|next| next.0.at <= until) {
            let Some(Reverse(Scheduled { at, event, .. })) = self.sim.queue.pop() else { break };
            self.sim.now = at;
            self.sim.report.events += 1;
            self.record(&event);
            if !matches!(*event, Event::Client(_)) {
                self.sim.happen(*event);
            }
        }
        self.sim.now = until;
    }

    /// Records the outcome of a request, if the event is one.
    fn record(&mut self, event: &Event) {
        let (client, token, end) = if let Event::Reply { client, token, end } = event {
            (*client, *token, Some(end))
        } else if let Event::Patience { client, token } = event {
            (*client, *token, None)
        } else {
            return;
        };
        if !self.sim.clients[client].is_waiting_for(token) {
            return;
        }
        let (probe, now) = (&mut self.probes[client], self.sim.now);
        if matches!(end, Some(End::Done(..))) {
            probe.is_served = true;
        } else if probe.failure.is_none() {
            let kind = if self.sim.clients[client].is_reading() { "read" } else { "write" };
            let outcome = end.map_or_else(|| "no reply".to_owned(), |end| format!("{end:?}"));
            probe.failure = Some(format!("{outcome} for a {kind} at {} ms", now / MS));
        }
    }

    /// Returns the latest epoch of each group, active or pending.
    fn epochs(&self) -> Vec<Epoch> {
        let records = self.sim.core.iter().flat_map(|core| core.state.groups());
        records.map(|record| record.pending().map_or(record.active(), |change| &change.config).epoch).collect()
    }

    fn fail(&self, what: &str) -> ! {
        panic!("{}, at {} ms: {what}\n{}", self.title, self.sim.now / MS, self.sim.describe());
    }
}
