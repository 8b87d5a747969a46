//! The workload of [`QUORUM_SEEDS`]: clients name their own R and W, while an operator changes N, R and W.
//!
//! Quorum requests mix with lease reads, local reads and guests. With `wild clocks`,
//! each clock runs at 0.1 to 4 times the true rate, unnoticed by the core, and every read is a quorum read.

use core::ops::Range;
use core::time::Duration;

use fastrand::Rng;

use crate::base::ids::{EntryId, GroupId, NodeId};
use crate::group::Level;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, Op};
use crate::machine::extension::quorum::QuorumCommand;
use crate::quorum::{
    QuorumConfig, QuorumPolicy, ReadOptions, ReadQuorum, ReadReply, WriteQuorum, WriteReply, WriteState,
};
use crate::testing::cluster::configuring;
use crate::testing::sim::client::Request;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::{End, Sim};

/// The seeds whose clients use quorum reads and writes.
pub const QUORUM_SEEDS: Range<u64> = 5_000_000..6_000_000;

pub(in crate::testing::sim) const SOMETIMES: [&str; 6] = [
    "a quorum read was confirmed",
    "a quorum read was confirmed by clocks that are wrong",
    "a quorum read repaired a replica",
    "a quorum write was accepted",
    "a quorum write was underreplicated",
    "N, R and W changed",
];

impl Plan {
    pub(in crate::testing::sim) fn add_wild_clocks(&mut self, rng: &mut Rng) {
        // A slow leader's lease outlasts a quick takeover, and clients that give up on it soon overwrite its few keys.
        self.faults.splits = Some(rng.u64(300..900) * MS);
        (self.clients, self.keys, self.suspicion_ns) = (rng.usize(4..=8), rng.u32(1..=2), rng.u64(5..40) * MS);
        self.config.request_timeout = Duration::from_millis(rng.u64(20..50));
        for (rate, _) in &mut self.clocks {
            *rate = if rng.bool() { rng.i64(-900_000..-500_000) } else { rng.i64(-500_000..3_000_000) };
        }
    }
}

impl Sim {
    /// Turns a `GET` or `SET` into a quorum request.
    pub(in crate::testing::sim) fn with_quorum(&mut self, client: usize, request: Request) -> Request {
        if !self.plan.has(Feature::Quorums) || self.clients[client].is_guest() {
            return request;
        }
        if !self.plan.has(Feature::WildClocks) && self.rng.u8(..3) == 0 {
            return request;
        }
        let Command { op, key, value, .. } = Command::decode(&request.command).expect("it was encoded here");
        let (count, choice) = (self.rng.u8(1..=5), if self.is_healed { u8::MAX } else { self.rng.u8(..12) });
        let command = if op == Op::Get {
            let quorums = [ReadQuorum::Count(count), ReadQuorum::Majority, ReadQuorum::All];
            let options = ReadOptions::new(quorums.get(usize::from(choice)).copied().unwrap_or_default());
            QuorumCommand::Get { key, options }
        } else if op == Op::Set {
            use WriteQuorum::{All, Count, Each, Local, Majority};
            let quorums = [Count(count), Count(2), Majority, All, Local, Each];
            QuorumCommand::Set { key, value, quorum: quorums.get(usize::from(choice)).copied().unwrap_or_default() }
        } else {
            return request;
        };
        let mut bytes = Vec::new();
        command.encode().command().encode_into(&mut bytes);
        Request { command: bytes, ..request }
    }

    /// Turns the reply to a quorum request into what it promises about the `GET` or `SET`.
    pub(in crate::testing::sim) fn without_quorum(&mut self, group: Option<GroupId>, end: End) -> End {
        let (End::Done(id, answer, loss_gen), true) = (&end, self.plan.has(Feature::Quorums)) else { return end };
        let mut plain = Vec::new();
        let out = &mut AnswerSink::into(&mut plain);
        let is_error = |code: &str| matches!(Answer::read(answer), Some((Answer::Error(text), _)) if text.starts_with(code.as_bytes()));
        if let Some(read) = ReadReply::parse(answer) {
            self.note(SOMETIMES[usize::from(self.plan.has(Feature::WildClocks))]);
            if !read.repaired.is_empty() {
                self.note("a quorum read repaired a replica");
            }
            match &read.value {
                Some(value) => out.bulk(value),
                None => out.nil(),
            }
        } else if let Some(write) = WriteReply::parse(answer) {
            if write.state == WriteState::Accepted {
                self.note("a quorum write was accepted");
                return End::Accepted(*id, *loss_gen);
            }
            out.ok();
        } else if is_error("UNDERREPLICATED") {
            self.note("a quorum write was underreplicated");
            if self.plan.level() == Level::Coherent {
                // It is committed, but local readers may not have it yet.
                return End::Accepted(*id, *loss_gen);
            }
            out.ok();
        } else if ["NONINTERSECTING", "ERR R is", "ERR W is", "ERR node"].into_iter().any(is_error) {
            return End::Gone { is_sent: false };
        } else {
            return end;
        }
        group.into_iter().for_each(|group| self.meetings.record(self.now, group, Feature::Quorums));
        End::Done(*id, plain, *loss_gen)
    }

    /// Whether a read that has seen entry `id` may rest on the lease of a deposed leader, which wild clocks have prolonged.
    pub(in crate::testing::sim) fn may_be_stale(&self, group: GroupId, id: EntryId) -> bool {
        let is_deposed =
            || self.core.as_ref().and_then(|core| core.active(group)).is_none_or(|active| active.epoch != id.epoch);
        self.plan.has(Feature::WildClocks) && is_deposed()
    }

    /// In place of every other split among arbitrary clocks, stalls a leader. Returns whether it did.
    pub(in crate::testing::sim) fn try_stall_leader(&mut self) -> bool {
        if !self.plan.has(Feature::WildClocks) || self.rng.bool() {
            return false;
        }
        let group = self.any_group();
        self.stall(self.leader_of(group));
        true
    }

    /// Holds back everything between a leader and the rest, with its connections intact. Returns until when.
    pub(in crate::testing::sim) fn stall(&mut self, leader: NodeId) -> u64 {
        let until = self.now + 2 * self.plan.patience_ns;
        self.stall_until(leader, until);
        until
    }

    pub(in crate::testing::sim) fn stall_until(&mut self, leader: NodeId, until: u64) {
        for other in self.other_nodes(leader) {
            self.links.stall(leader, other, until);
            self.links.stall(other, leader, until);
        }
        self.core.iter_mut().for_each(|core| core.cut_off(leader, until, true));
    }

    /// An operator requests new values of N, R and W.
    pub(in crate::testing::sim) fn reconfigure(&mut self) {
        // A group that shrinks may be left with nothing but the damaged replica.
        let is_repair_pending = self.is_repair_pending();
        let Some(core) = self.core.as_mut().filter(|_| !is_repair_pending) else { return };
        let replicas = self.rng.usize(1..=self.nodes.len());
        let config = QuorumConfig::initial(replicas, self.rng.usize(1..=replicas));
        core.operations += 1;
        let before = core.state.quorum_config();
        let Some(command) = configuring(&core.state, core.operations, config) else { return };
        self.decide(&command);
        if self.core.as_ref().is_some_and(|core| core.state.quorum_config() != before) {
            self.note("N, R and W changed");
            self.spread_quorum_policy();
        }
    }

    /// Tells all running nodes of N, R and W, and puts them in two zones.
    pub(in crate::testing::sim) fn spread_quorum_policy(&mut self) {
        let Some(core) = self.core.as_ref().filter(|_| self.plan.has(Feature::Quorums)) else { return };
        let zones = self.nodes.keys().map(|node| (*node, (node.0 % 2).to_string()));
        let policy = QuorumPolicy::new(core.state.quorum_config()).with_zones(zones);
        let engines = self.nodes.values_mut().filter_map(|node| node.engine_mut());
        engines.for_each(|engine| engine.set_quorum_policy(policy.clone()));
    }
}
