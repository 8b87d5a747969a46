//! Takes each disputed instance to a repair or a freeze: members report and vote, and the leader acts on the verdict.
//!
//! # Time and units
//! Rounds of chores in which this replica leads, so neither a pause nor a failover uses up a poll's time.
//!
//! # Bounds
//! A repair costs the whole group a snapshot, and perhaps a failover. So after [`DEFEATS_MAX`] a replica has its instances
//! frozen without a poll, however many different ones they are.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::Group;
use crate::machine::custom::{Chore, Dispute, Verdict};
use crate::machine::extension::Encoded;

/// Ten seconds without a verdict or a copy.
const IDLE_ROUNDS_MAX: u32 = 200;
/// The time that a member has to vote again after a copy.
const VOTE_ROUNDS: u32 = 40;
/// For each member and poll.
const COPIES_MAX: usize = 3;
/// The rounds in which one replica may lose polls, each within [`DEFEATS_KEPT_FOR`] of the last.
const DEFEATS_MAX: u32 = 12;
const DEFEATS_KEPT_FOR: Duration = Duration::from_secs(600);

/// What this node remembers of its disputes.
#[derive(Debug, Default)]
pub(super) struct Disputes {
    /// Those of the last round, by key.
    cases: BTreeMap<Vec<u8>, Case>,
    /// In how many rounds each replica here has lost a poll, and the time of the last.
    defeats: BTreeMap<GroupId, (u32, Instant)>,
    /// Of the snapshots in progress, which may outlast their cases.
    receivers: BTreeSet<(GroupId, NodeId)>,
}

#[derive(Debug, Default)]
struct Case {
    since: LogIndex,
    is_fault_reported: bool,
    is_repair_reported: bool,
    is_freeze_reported: bool,
    is_defeat_counted: bool,
    idle_rounds: u32,
    /// Whether a member has been sent a snapshot during this poll, for whatever reason.
    has_copied: bool,
    /// The receiver of each snapshot that was begun for this poll, or for another with the same odd member.
    copies: Vec<NodeId>,
}

/// What a leader does about a dispute in one round.
enum Action {
    Wait,
    Copy(Vec<NodeId>),
    Close,
    Freeze(&'static str),
}

impl Disputes {
    /// Runs a round. Returns the writes to submit.
    pub(super) fn advance(
        &mut self,
        engine: &mut Engine,
        now: Instant,
        mut on_repair: impl FnMut(&[u8]),
    ) -> Vec<Chore> {
        let (mut known, me) = (core::mem::take(&mut self.cases), engine.replica_id());
        let (mut chores, mut copies) = (Vec::new(), Vec::new());
        self.defeats.retain(|_, (_, last)| now.since(*last) < DEFEATS_KEPT_FOR);
        for (position, group) in engine.groups().iter().enumerate().filter(|(_, group)| !group.is_retired()) {
            let defeat_count = self.defeats.get(&group.id()).map_or(0, |(count, _)| *count);
            for (slot, dispute) in group.instances().disputes().filter(|_| group.is_sound_member(me)) {
                let mut case = known.remove(dispute.key).unwrap_or_default().continued(&dispute);
                let mut submit = |write: Encoded, fault: Option<String>| chores.push(Chore { slot, write, fault });
                let freeze = if defeat_count < DEFEATS_MAX { None } else { dispute.freeze_without_poll(me.node) };
                if let Some(report) = freeze.or_else(|| dispute.report(me.node)) {
                    let fault = dispute.complaint().filter(|_| is_first(&mut case.is_fault_reported));
                    submit(report, fault.map(str::to_owned));
                }
                if dispute.is_repaired(me.node) && is_first(&mut case.is_repair_reported) {
                    on_repair(dispute.key);
                }
                if dispute.outvotes(me.node, &group.polled_nodes()) && is_first(&mut case.is_defeat_counted) {
                    self.defeats.insert(group.id(), (defeat_count.saturating_add(1), now));
                }
                match case.decide(engine, group, &dispute) {
                    Action::Wait => {}
                    Action::Copy(odd) => copies.push((position, dispute.key.to_vec(), odd)),
                    Action::Close => submit(dispute.close(), None),
                    Action::Freeze(why) => {
                        let reason = dispute.explain(&group.polled_nodes(), why);
                        let should_report =
                            dispute.complaint() != Some(&*reason) && is_first(&mut case.is_freeze_reported);
                        submit(dispute.freeze(&reason), should_report.then_some(reason));
                    }
                }
                self.cases.insert(dispute.key.to_vec(), case);
            }
        }
        self.cancel_copies(engine, now);
        for (position, key, odd) in &copies {
            let begun = self.cases.get_mut(key).and_then(|case| case.advance_copy(engine, now, *position, odd));
            let Some(node) = begun else { continue };
            self.receivers.insert((engine.groups()[*position].id(), node));
            // One snapshot serves every instance of the group.
            for (_, key, _) in copies.iter().filter(|(other, _, odd)| other == position && odd.contains(&node)) {
                if let Some(case) = self.cases.get_mut(key) {
                    case.copies.push(node);
                    (case.idle_rounds, case.has_copied) = (0, true);
                }
            }
        }
        chores
    }

    /// Cancels the snapshots that have no purpose any more, or whose receiver the write quorum needs.
    fn cancel_copies(&mut self, engine: &mut Engine, now: Instant) {
        self.receivers.retain(|&(id, node)| {
            let found = engine.groups().iter().position(|group| group.id() == id && group.is_copying_to(node));
            let Some(position) = found else { return false };
            let (group, shared) = engine.group_mut(position);
            let is_cancelled = group.try_cancel_copy(shared, now, node);
            if is_cancelled {
                engine.mark_dirty(position);
            }
            !is_cancelled
        });
    }
}

impl Case {
    /// Starts afresh for a new poll, but does not report the fault that has led to it again.
    fn continued(self, dispute: &Dispute<'_>) -> Self {
        let is_fault_reported = self.is_fault_reported && dispute.complaint().is_some();
        let case = if self.since == dispute.since { self } else { Self::default() };
        Self { since: dispute.since, is_fault_reported, ..case }
    }

    fn decide(&mut self, engine: &Engine, group: &Group, dispute: &Dispute<'_>) -> Action {
        if group.serves().is_none() {
            return Action::Wait;
        }
        self.idle_rounds = self.idle_rounds.saturating_add(1);
        let is_late = self.idle_rounds > IDLE_ROUNDS_MAX;
        let shared = &engine.shared;
        let is_absent = |node: &NodeId| shared.connected(*node).is_none() || shared.links.is_silent(*node);
        let members = group.polled_nodes();
        let is_unfit =
            |node: &NodeId| is_absent(node) || group.instances().disputes().any(|(_, it)| it.outvotes(*node, &members));
        match dispute.verdict(&members) {
            Verdict::Failed(why) => Action::Freeze(why),
            Verdict::Agreed { is_complete } if is_complete || is_late => Action::Close,
            Verdict::Repair(_) | Verdict::Outvoted if !engine.settings().repair => Action::Freeze("repair is off"),
            Verdict::Pending if is_late => Action::Freeze("no majority has voted"),
            // The core would pass the lead from one to the next.
            Verdict::Outvoted if members.iter().all(is_unfit) => Action::Freeze("every member needs a repair"),
            Verdict::Outvoted if is_late => Action::Freeze("no other node took the lead"),
            // A member that has gone away needs no repair until it complains again.
            Verdict::Repair(odd) if odd.iter().all(is_absent) && is_late => Action::Close,
            Verdict::Repair(_) if is_late && self.has_copied => Action::Freeze("copies did not repair it"),
            Verdict::Repair(_) if is_late => Action::Freeze("no member could be spared for a repair"),
            Verdict::Repair(odd) => Action::Copy(odd),
            Verdict::Agreed { .. } | Verdict::Pending | Verdict::Outvoted => Action::Wait,
        }
    }

    /// Begins a snapshot, for one member at a time. Returns the receiver of a new one.
    fn advance_copy(&mut self, engine: &mut Engine, now: Instant, position: usize, odd: &[NodeId]) -> Option<NodeId> {
        let (group, shared) = engine.group_mut(position);
        if odd.iter().any(|node| group.is_copying_to(*node)) {
            (self.idle_rounds, self.has_copied) = (0, true);
            return None;
        } else if self.has_copied && self.idle_rounds < VOTE_ROUNDS {
            return None;
        }
        let may_retry = |node: NodeId| self.copies.iter().filter(|it| **it == node).count() < COPIES_MAX;
        let node = odd.iter().copied().find(|node| may_retry(*node) && group.try_copy_to(shared, now, *node))?;
        engine.mark_dirty(position);
        Some(node)
    }
}

fn is_first(is_done: &mut bool) -> bool {
    !core::mem::replace(is_done, true)
}
