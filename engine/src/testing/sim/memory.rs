//! The swarm's `full nodes`: a node reports that it is near its resident limit, to some engines early and to others late.
//!
//! A leader that has the report must append no `SET` to a group of which that node is an up-to-date member. Engines also compact
//! meanwhile, which must change no digest.

use fastrand::Rng;

use super::plan::MS;
use super::swarm::Feature;
use super::{End, Event, Sim};
use crate::base::ids::{Epoch, GroupId, LogIndex, NodeId};
use crate::engine::Compaction;
use crate::group::{GroupState, MemberStatus, Standing};
use crate::machine::answer::Answer;
use crate::machine::command::{Command, Op};
use crate::protocol::entry::EntryKind;
use crate::protocol::memory::Pressure;

pub(super) const LED_WITH_FULL_MEMBER: &str = "a leader had a full member";

/// What is true, and what each engine has been told.
pub(super) struct FullNodes {
    rng: Rng,
    full: Option<NodeId>,
    /// Each node that was told, and the node that it takes for full.
    told: Vec<(NodeId, NodeId)>,
    compaction: Compaction,
}

/// The groups that a node leads and that have a full member, with their epochs and last entries.
type Closed = Vec<(GroupId, Epoch, LogIndex)>;

impl FullNodes {
    pub(super) fn new(seed: u64) -> Self {
        let rng = Rng::with_seed(seed ^ 0xf011_0de5);
        Self { rng, full: None, told: Vec::new(), compaction: Compaction::default() }
    }

    /// Whether an engine has been told that its own node is full.
    pub(super) fn is_known_full(&self, id: NodeId) -> bool {
        self.told.contains(&(id, id))
    }
}

impl Sim {
    /// Sometimes changes which node is full, and tells some engines. After the chaos, all hear that none is.
    pub(super) fn report_memory(&mut self) {
        let FullNodes { rng, full, told, compaction } = &mut self.full_nodes;
        if self.is_healed || rng.u8(..8) == 0 {
            *full = (!self.is_healed && rng.u8(..3) == 0).then(|| NodeId(rng.u16(1..=self.plan.nodes)));
        }
        for (id, node) in &mut self.nodes {
            let Some(engine) = node.engine_mut() else { continue };
            if !self.is_healed && rng.bool() {
                continue;
            }
            for (_, was_full) in told.extract_if(.., |(other, ..)| other == id) {
                engine.set_memory_pressure(was_full, None);
            }
            if let Some(full) = *full {
                engine.set_memory_pressure(full, Some(Pressure { room_bytes: 0, excess_bytes: rng.u64(..1024) }));
                told.push((*id, full));
            }
            if self.plan.faults.flips.is_none() && self.plan.faults.panics.is_none() {
                compaction.begin();
                engine.compact(compaction);
            }
        }
        if !self.is_healed {
            self.schedule(self.now + 10 * MS, Event::Memory);
        }
    }

    /// Forgets what an engine was told, because its node has another one.
    pub(super) fn forget_memory_reports(&mut self, id: NodeId) {
        self.full_nodes.told.retain(|(other, ..)| *other != id);
    }

    /// Turns the `OOM` that aborts an evaluated request into a refusal, if nodes get full. Its client then checks that it had no
    /// effect, and that its id was not remembered.
    pub(super) fn without_memory_abort(&self, end: End) -> End {
        let is_abort =
            |answer| matches!(Answer::read(answer), Some((Answer::Error(text), _)) if text.starts_with(b"OOM "));
        if self.plan.has(Feature::FullNodes) && matches!(&end, End::Done(_, answer, _) if is_abort(answer)) {
            return End::Gone { is_sent: false };
        }
        end
    }

    /// Runs a turn of a node, and checks what it has appended.
    pub(super) fn turn_within_memory(&mut self, id: NodeId) {
        let closed = self.closed_groups(id);
        self.turn(id);
        self.judge_closed_groups(id, &closed);
    }

    /// Returns the groups to which a node must append no `SET` now.
    fn closed_groups(&self, id: NodeId) -> Closed {
        let told = self.full_nodes.told.iter().find(|(other, ..)| *other == id);
        let Some((&(.., full), engine)) = told.zip(self.nodes[&id].engine()) else { return Closed::new() };
        let led = engine.status().into_iter().filter(|status| status.state == GroupState::Serving);
        let is_full = |it: &MemberStatus| it.node == full && matches!(it.standing, Standing::Leader | Standing::Voter);
        led.filter(|status| status.members.iter().any(is_full))
            .map(|status| (status.group, status.epoch, status.last))
            .collect()
    }

    /// Checks the entries that a turn has appended to the groups that were closed before it.
    fn judge_closed_groups(&mut self, id: NodeId, before: &Closed) {
        if before.is_empty() || self.nodes[&id].shard.is_none() {
            return;
        }
        self.note(LED_WITH_FULL_MEMBER);
        let (after, engine) = (self.closed_groups(id), self.nodes[&id].engine().expect("it has had a turn"));
        for &(group, epoch, last) in before {
            if after.iter().any(|now| (now.0, now.1) == (group, epoch) && now.2 > last) {
                engine.visit_entries(group, |entry| {
                    let is_new = entry.id().index > last && entry.kind() == EntryKind::Command;
                    let is_set = is_new && Command::decode(entry.body()).is_ok_and(|command| command.op == Op::Set);
                    assert!(!is_set, "node {id} appended {} to {group}, which has a full member", entry.id());
                });
            }
        }
    }
}
