//! Scenario helpers for per-request quorums.

use core::time::Duration;

use super::Cluster;
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::control::detector::{Detector, Heartbeat};
use crate::control::operation::{Decision, Operation, Outcome};
use crate::control::planner::Planner;
use crate::control::state::Command;
use crate::group::output::Token;
use crate::machine::extension::quorum::QuorumCommand;
use crate::quorum::{QuorumConfig, QuorumPolicy, ReadOptions, ReadQuorum, WriteQuorum};

impl Cluster {
    /// Sends a quorum read to a node.
    pub fn quorum_get(&mut self, node: NodeId, key: &[u8], quorum: ReadQuorum) -> Token {
        self.submit_to(node, QuorumCommand::Get { key, options: ReadOptions::new(quorum) }.encode().command())
    }

    /// Sends a quorum write to a node.
    pub fn quorum_set(&mut self, node: NodeId, key: &[u8], value: &[u8], quorum: WriteQuorum) -> Token {
        self.submit_to(node, QuorumCommand::Set { key, value, quorum }.encode().command())
    }

    /// Gives every running node a policy.
    pub fn set_quorum_policy(&mut self, policy: &QuorumPolicy) {
        self.nodes.values_mut().for_each(|(_, engine)| engine.set_quorum_policy(policy.clone()));
    }

    /// Has the core change N, R and W, and returns its outcome. [`Cluster::plan`] then moves the groups.
    pub fn configure_quorums(&mut self, config: QuorumConfig) -> Option<Outcome> {
        self.next_token += 1;
        let core = &mut self.core;
        let outcome = core.apply(&configuring(core, self.next_token, config)?).outcome;
        let policy = core.quorum_policy()?;
        self.set_quorum_policy(&policy);
        self.tell();
        outcome
    }

    /// Runs the production planner once. It suspects the nodes that are paused or down.
    pub fn plan(&mut self) {
        let core = &mut self.core;
        let (timeout, now) = (Duration::from_millis(100), Instant(1_000_000_000));
        let mut detector = Detector::new(timeout, Vec::new());
        core.incarnations().for_each(|replica| detector.expect(replica, Instant(0)));
        for (_, (from, _)) in self.nodes.iter().filter(|(place, _)| !self.paused.contains(place)) {
            let (turns, without_quorum, silent) = Default::default();
            detector.hear(&Heartbeat { from: *from, turns, without_quorum, silent, clock_ns: now.0 }, now);
        }
        let plan = Planner::new(timeout).plan(core, &detector, now);
        if !plan.is_empty() {
            core.apply(&Command::Change(plan));
            self.tell();
        }
    }

    /// Stops a node's clock, the extreme of a slow one. One clock can be stopped at a time; `None` restarts it.
    pub fn stop_clock(&mut self, node: Option<NodeId>) {
        self.stopped_clock = node.map(|node| (node, self.now));
    }

    pub(super) fn clock(&self, place: NodeId) -> Instant {
        self.stopped_clock.filter(|(node, _)| *node == place).map_or(self.now, |(_, at)| at)
    }
}

/// Returns the core command with which some registered node changes N, R and W in its operation `number`.
pub(in crate::testing) fn configuring(
    state: &crate::control::state::State,
    number: u64,
    config: QuorumConfig,
) -> Option<Command> {
    let Operation::Set { key, value, version } = Operation::configure_quorums(config) else { return None };
    Some(Command::Operate {
        caller: state.incarnations().next()?,
        number,
        decision: Decision::Set { key, value, version },
    })
}
