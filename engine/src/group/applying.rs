//! How much of the committed log a replica applies at a time.
//!
//! What an [`Allowance`] leaves over is applied by the [background job](crate::engine). That job alone begins a *long* entry, such as
//! a large transaction, and may leave the replica [mid-entry](crate::machine::state::State::is_mid_entry). The group then goes on
//! replicating, its leader [holds up](super::leader::queue::HeldUp) requests, and whatever else needs its keys finishes the entry first.
//!
//! # Bounds
//! A group is queued once.

use std::collections::VecDeque;

use super::{Group, Role, Shared};
use crate::base::ids::{GroupId, LogIndex};
use crate::base::scheduler::{Budget, Scheduler};
use crate::base::time::Instant;
use crate::machine::answer::AnswerSink;
use crate::protocol::message::Message;
use crate::storage::replica::{Replica, Stint, Stop, apply};
use crate::util::flat::FlatSet;

/// An entry is long if it takes this many times [`Allowance::Few`].
const LONG_FACTOR: usize = 8;

/// What limits the entries that are applied in one go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    /// Nothing.
    Whole,
    /// A few steps a turn for all groups, which need no clock.
    Few,
    /// The foreground's budget, because a client waits.
    Turn,
    /// The slice of the background job.
    Job,
}

/// What the groups of one CPU share to apply in slices.
#[derive(Debug)]
pub(crate) struct Applying {
    /// The steps of [`Allowance::Few`]. With `None`, every allowance is [`Allowance::Whole`].
    few_steps: Option<usize>,
    /// Whether the host reads keys only where it can wait for an entry to end.
    may_slice_entries: bool,
    few: Budget,
    unlimited: Budget,
    /// When the last turn ended.
    now: Instant,
    /// The groups that wait for the job, and since when any has.
    queue: VecDeque<GroupId>,
    queued: FlatSet<GroupId>,
    behind_since: Option<Instant>,
    /// The groups whose leaders may hold up requests.
    held_up: FlatSet<GroupId>,
}

impl Default for Applying {
    fn default() -> Self {
        Self {
            few_steps: None,
            may_slice_entries: true,
            few: Budget::UNLIMITED,
            unlimited: Budget::UNLIMITED,
            now: Instant(0),
            queue: VecDeque::new(),
            queued: FlatSet::new(),
            behind_since: None,
            held_up: FlatSet::new(),
        }
    }
}

impl Applying {
    pub(crate) fn enable_slices(&mut self, few_steps: usize) {
        self.few_steps = Some(few_steps);
    }

    pub(crate) fn keep_entries_whole(&mut self) {
        self.may_slice_entries = false;
    }

    /// Renews [`Allowance::Few`], and returns its steps.
    #[inline]
    pub(crate) fn begin_end_of_turn(&mut self, now: Instant) -> usize {
        let steps = self.few_steps.unwrap_or(usize::MAX);
        (self.few, self.now) = (Budget::of_steps(steps), now);
        steps
    }

    /// Queues a group for the job.
    #[cold]
    pub(crate) fn push(&mut self, group: GroupId) {
        if self.queued.insert(group) {
            self.queue.push_back(group);
        }
        self.behind_since.get_or_insert(self.now);
    }

    /// As [`Applying::push`], for a group whose clients wait.
    #[cold]
    pub(crate) fn push_urgent(&mut self, group: GroupId) {
        self.push(group);
        self.behind_since = Some(Instant(0));
    }

    /// The same for a group that holds up requests. Only one other group goes ahead of it, and those that hold up requests too.
    #[cold]
    pub(crate) fn push_held_up(&mut self, group: GroupId) {
        self.push_urgent(group);
        self.queue.retain(|queued| *queued != group);
        self.queue.insert(self.held_up.len().min(self.queue.len()), group);
    }

    pub(crate) fn pop(&mut self) -> Option<GroupId> {
        self.queue.pop_front().inspect(|group| _ = self.queued.remove(group))
    }

    /// Call it when the job's slice ends.
    pub(crate) fn end_slice(&mut self) {
        self.behind_since = self.behind_since.filter(|_| !self.queue.is_empty());
    }

    /// Returns since when the job has had work, if it has any.
    #[inline]
    pub(crate) fn behind_since(&self) -> Option<Instant> {
        self.behind_since
    }

    pub(crate) fn queued(&self) -> impl Iterator<Item = GroupId> {
        self.queue.iter().copied()
    }

    pub(crate) fn set_held_up(&mut self, group: GroupId, is_held_up: bool) {
        _ = if is_held_up { self.held_up.insert(group) } else { self.held_up.remove(&group) };
    }

    #[inline]
    pub(crate) fn has_held_up(&self) -> bool {
        !self.held_up.is_empty()
    }

    /// Whether an allowance limits anything.
    #[inline(always)]
    pub(super) fn limits(&self, allowance: Allowance) -> bool {
        allowance != Allowance::Whole && self.few_steps.is_some()
    }

    #[inline(always)]
    pub(super) fn stint<'a>(&'a mut self, scheduler: &'a mut Scheduler, allowance: Allowance) -> Stint<'a> {
        let Some(few_steps) = self.few_steps.filter(|_| allowance != Allowance::Whole) else {
            return Stint { budget: &mut self.unlimited, entry_steps_max: None };
        };
        let budget = if allowance == Allowance::Few { &mut self.few } else { scheduler.budget() };
        Stint { budget, entry_steps_max: self.may_slice_entries.then_some(few_steps * LONG_FACTOR) }
    }
}

impl Shared {
    /// Applies what is committed in a replica, and answers no one.
    pub(crate) fn apply_committed(&mut self, replica: &mut Replica) {
        let commit = replica.commit;
        self.apply_silently(replica, commit, Allowance::Whole);
    }

    /// The same for the entries through `through`, as far as the allowance goes.
    #[inline]
    pub(super) fn apply_silently(&mut self, replica: &mut Replica, through: LogIndex, allowance: Allowance) -> Stop {
        let (used_before, stint) = (replica.state.used_bytes(), self.applying.stint(&mut self.scheduler, allowance));
        let stop = replica.apply_through(&self.pool, through, stint, |state, entry| {
            apply(state, entry, &mut AnswerSink::discard());
        });
        self.used_bytes = (self.used_bytes + replica.state.used_bytes()).saturating_sub(used_before);
        stop
    }

    /// Works on the next entry, which is long, if the allowance is for that. Returns whether to apply it now.
    #[cold]
    pub(super) fn advance_long_entry(&mut self, replica: &mut Replica, allowance: Allowance) -> bool {
        if allowance != Allowance::Job {
            return allowance == Allowance::Whole;
        }
        let used_before = replica.state.used_bytes();
        let is_ready = replica.advance_entry(&self.pool, self.applying.stint(&mut self.scheduler, allowance));
        self.used_bytes = (self.used_bytes + replica.state.used_bytes()).saturating_sub(used_before);
        is_ready
    }
}

impl Group {
    #[inline(always)]
    pub(crate) fn is_mid_entry(&self) -> bool {
        self.replica.state.is_mid_entry()
    }

    /// Returns how many committed entries are not applied.
    #[inline]
    pub(crate) fn unapplied_len(&self) -> u64 {
        self.replica.commit.0 - self.replica.applied.index.0
    }

    /// Applies the rest of the entry in hand, if there is one.
    #[inline(always)]
    pub(crate) fn finish_entry(&mut self, shared: &mut Shared) {
        if self.is_mid_entry() {
            self.finish_entry_in_hand(shared);
        }
    }

    /// The same, if the group is doing more than replicate.
    #[inline(always)]
    pub(crate) fn finish_entry_unless_routine(&mut self, shared: &mut Shared) {
        if self.is_mid_entry() && (self.is_closing || self.installing().is_some()) {
            self.finish_entry_in_hand(shared);
        }
    }

    /// The same, if a message may need the keys.
    #[inline(always)]
    pub(super) fn finish_entry_for(&mut self, shared: &mut Shared, message: &Message<'_>) {
        if self.is_mid_entry() && !is_routine(message) {
            self.finish_entry_in_hand(shared);
        }
    }

    /// Acknowledges new entries in place of [`Group::end_turn`], if this follower has entries to apply that no request
    /// waits for. Returns whether it did; the caller must then end a later turn of the group.
    #[inline]
    pub(crate) fn try_defer(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let Role::Follower(follower) = &mut self.role else { return false };
        let may_defer = self.replica.applied.index < self.replica.commit
            && follower.owes_urgent_ack()
            && !follower.reading().is_leased(now)
            && self.left.len() == 0
            && self.diverged.is_none();
        if may_defer {
            follower.flush_ack(shared, self.config.group, &self.replica, false);
            self.is_dirty = false;
        }
        may_defer
    }

    /// Applies and acknowledges at the end of a follower's turn. `usual` is the allowance if no client waits.
    #[inline]
    pub(super) fn end_follower_turn(&mut self, shared: &mut Shared, now: Instant, usual: Allowance) {
        self.flush_acks(shared, false);
        let is_read = matches!(&self.role, Role::Follower(follower) if follower.reading().is_leased(now));
        if self.apply_within(shared, if is_read || self.left.len() > 0 { Allowance::Turn } else { usual }) {
            return self.flush_acks(shared, true);
        }
        if let Role::Follower(follower) = &mut self.role {
            follower.hasten_ack();
        }
        self.flush_acks(shared, false);
    }

    /// Whether it does not lead, and committed entries keep the oldest page of its log from being freed.
    pub(crate) fn may_apply_for_room(&self) -> bool {
        !self.leads()
            && self.diverged.is_none()
            && self.unapplied_len() > 0
            && !self.replica.log.can_release_oldest(self.replica.applied.index)
    }

    /// Applies those entries, whatever the budget. A message that finds no room would otherwise be lost.
    pub(crate) fn apply_for_room(&mut self, shared: &mut Shared) {
        while self.may_apply_for_room() {
            self.apply_through(shared, self.replica.applied.index.next(), Allowance::Whole);
        }
    }

    /// Takes the group's part of the job's slice.
    pub(crate) fn resume_applying(&mut self, shared: &mut Shared, now: Instant) {
        match self.leading() {
            Some(mut leading) => leading.resume_applying(shared, now),
            None => _ = self.apply_within(shared, Allowance::Job),
        }
    }

    /// Applies committed entries, unless this replica leads or has diverged. Returns `false` if it has left some to the job.
    #[inline]
    pub(super) fn apply_within(&mut self, shared: &mut Shared, allowance: Allowance) -> bool {
        if self.leads() || self.diverged.is_some() {
            return true;
        }
        self.apply_through(shared, self.replica.commit, allowance);
        // A shard holds later requests until these have ended, and a snapshot may take long.
        if self.left.len() > 0 && self.installing().is_some() && self.unapplied_len() == 0 {
            self.left.end_all(shared);
        }
        if self.unapplied_len() > 0 {
            shared.applying.push(self.id());
        }
        self.unapplied_len() == 0
    }

    #[inline]
    fn apply_through(&mut self, shared: &mut Shared, through: LogIndex, allowance: Allowance) {
        let mut is_long = self.is_mid_entry();
        while (!is_long || shared.advance_long_entry(&mut self.replica, allowance))
            && self.left.apply_through(shared, &mut self.replica, through, allowance) == Stop::LongEntry
        {
            is_long = true;
        }
    }

    /// The group is still queued for the job, which gives it a turn.
    #[cold]
    #[inline(never)]
    fn finish_entry_in_hand(&mut self, shared: &mut Shared) {
        let (now, entry) = (shared.applying.now, self.replica.applied.index.next());
        match self.leading() {
            Some(mut leading) => _ = leading.apply(shared, now, entry, Allowance::Whole),
            None => self.apply_through(shared, entry, Allowance::Whole),
        }
    }
}

/// Whether a replica handles a message without its keys, unless that changes its role.
fn is_routine(message: &Message<'_>) -> bool {
    matches!(
        message,
        Message::Append(_)
            | Message::Ack(_)
            | Message::Mismatch(_)
            | Message::ChunkAck(_)
            | Message::Renewals(_)
            | Message::Renewed { .. }
            | Message::WantsLease { .. }
            | Message::Coherent(_)
            | Message::Seen(_)
    )
}
