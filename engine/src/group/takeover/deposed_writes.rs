//! Writes that were still waiting when their leader was deposed.
//!
//! The next leader usually adopts their entries with unchanged ids and commits them. The requests therefore stay here,
//! and are answered when this replica applies the entries. If another entry commits at the same index, or the request
//! times out, the outcome is unknown. It is not a definite failure, because a later accepted loss may bring the entry
//! back.
//!
//! A shard that resends writes inquires about those with a serial. It gave none to the resendable writes that its engine
//! appended at once, so their commands are copied from the log here, and go back to it once their entries are
//! [superseded](Superseded).
//!
//! An [attached read](crate::group::reads::attached) waits here like the write of its entry. If it goes back, it is as a logged read.
//!
//! Once the core announces a higher loss generation, no write is confirmed, since this replica's log may be obsolete.
//!
//! # Invariants
//! *Single reply*: a waiter completes exactly once: completing it also removes it. A leader has no waiters here.
//!
//! # Time and units
//! Requests keep their deadlines, on this replica's monotonic clock.

use std::collections::VecDeque;

use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::planted;
use crate::base::time::{Instant, LogTime};
use crate::group::output::{Ended, OutputQueue};
use crate::group::serials::{Serials, Superseded};
use crate::group::waiting::{AttachedRead, Kind, SharedWaiting, Table, Waiter, WaiterKey, WaitingList, WriteWaiter};
use crate::machine::answer::AnswerSink;
use crate::machine::classified::Classified;
use crate::machine::command::Command;
use crate::machine::extension::transaction;
use crate::storage::log::Log;
use crate::storage::replica::{Replica, Stop, apply};
use crate::util::lazy_box::LazyBox;

use crate::group::{Allowance, Level, Shared};

/// A deposed leader's unanswered writes and attached reads.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct OrphanedWrites {
    /// In log order, each write before the reads that are attached to it.
    order: VecDeque<Orphan>,
    table: LazyBox<Table>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct Orphan {
    key: WaiterKey,
    id: EntryId,
    origin: Origin,
}

#[derive(Clone, Copy, Debug, Hash)]
enum Origin {
    /// A write that cannot be resent from here. Its command is not kept.
    Write,
    ResendableWrite(Slot),
    /// An attached read, with the logged time at its arrival.
    Read(Slot, LogTime),
}

impl Orphan {
    fn as_read(&self, waiter: &Waiter) -> Option<AttachedRead> {
        let Origin::Read(slot, time) = self.origin else { return None };
        Some(AttachedRead { id: self.id, token: waiter.token, slot, time, deadline: waiter.deadline })
    }

    /// Ends a request whose entry can no longer commit.
    fn supersede(&self, waiter: Waiter, outputs: &mut OutputQueue, serials: &mut Serials) {
        let (slot, command) = match self.origin {
            Origin::Write => return self.give_up(&waiter, outputs),
            Origin::ResendableWrite(slot) => (slot, waiter.command),
            Origin::Read(slot, _) => (slot, transaction::logged_read(&waiter.decoded()).as_bytes().to_vec()),
        };
        serials.superseded.push(Superseded { token: waiter.token, id: self.id, slot, command });
    }

    fn give_up(&self, waiter: &Waiter, outputs: &mut OutputQueue) {
        outputs.reply(waiter.token, Ended::Unknown { id: self.id });
    }
}

impl OrphanedWrites {
    pub(in crate::group) fn len(&self) -> usize {
        self.order.len()
    }

    /// Takes the writes of a leader that was deposed.
    pub(in crate::group) fn leave(
        &mut self,
        shared: &mut Shared,
        group: GroupId,
        waiting: &mut WaitingList,
        log: &Log,
    ) {
        while let Some(write) = waiting.pop_write_due(&mut shared.waiting, Instant(u64::MAX)) {
            // Only applied entries are trimmed, and those have no waiters.
            let epoch = log.epoch_at(&shared.pool, write.index).expect("what waits is in the log");
            let id = EntryId { epoch, index: write.index };
            if waiting.take_coherent(write.index) {
                // Only the next leader will know when it is coherent.
                shared.outputs.reply(write.token, Ended::Unknown { id });
                continue;
            }
            let entry = log.entry(&shared.pool, write.index);
            let (origin, command) = entry
                .filter(|it| !it.has_serial() && is_resendable(it.body()))
                .map_or((Origin::Write, Vec::new()), |entry| {
                    (Origin::ResendableWrite(entry.slot()), entry.body().to_vec())
                });
            let waiter = Waiter::new(Kind::Orphan, write.token, write.deadline).with_command(command, Level::Commit);
            self.order.push_back(Orphan { key: self.table.admit(&mut shared.waiting, group, waiter), id, origin });
        }
        while let Some((read, command)) = waiting.take_attached(&mut shared.waiting, |_| true) {
            let waiter =
                Waiter::new(Kind::Orphan, read.token, read.deadline).with_command(command.to_vec(), Level::Commit);
            let key = self.table.admit(&mut shared.waiting, group, waiter);
            self.order.push_back(Orphan { key, id: read.id, origin: Origin::Read(read.slot, read.time) });
        }
        // Stable, so a write stays before its reads.
        self.order.make_contiguous().sort_by_key(|left| left.id.index);
    }

    /// Gives a leader the writes that are in its log, and ends the others.
    pub(in crate::group) fn hand_to(&mut self, waiting: &mut WaitingList, shared: &mut Shared, replica: &Replica) {
        while let Some((left, waiter)) = self.pop_if(&mut shared.waiting, |_| true) {
            let (id, token, deadline) = (left.id, waiter.token, waiter.deadline);
            let is_here = id.index > replica.applied.index
                && id.index <= replica.log.last()
                && (planted::is(planted::common::CONFIRMED_BY_INDEX)
                    || replica.log.epoch_at(&shared.pool, id.index) == Some(id.epoch));
            // Committed entries that are not applied yet may rule it out.
            let is_superseded = id.index > replica.applied.index
                && (id.index <= replica.commit || Some(id.epoch) < replica.log.epoch_at(&shared.pool, replica.commit));
            match left.as_read(&waiter) {
                _ if !is_here && is_superseded => left.supersede(waiter, &mut shared.outputs, &mut shared.serials),
                _ if !is_here => left.give_up(&waiter, &mut shared.outputs),
                Some(read) => waiting.attach(&mut shared.waiting, read, &waiter.command),
                None => waiting.push_write(&mut shared.waiting, WriteWaiter { index: id.index, token, deadline }),
            }
        }
    }

    /// Applies the entries through `through`, as far as the allowance goes, and answers their waiters.
    pub(in crate::group) fn apply_through(
        &mut self,
        shared: &mut Shared,
        replica: &mut Replica,
        through: LogIndex,
        allowance: Allowance,
    ) -> Stop {
        if self.order.is_empty() {
            return shared.apply_silently(replica, through, allowance);
        }
        let used_before = replica.state.used_bytes();
        let Shared { pool, outputs, waiting, used_bytes, serials, settings, applying, scheduler, .. } = shared;
        let stop = replica.apply_through(pool, through, applying.stint(scheduler, allowance), |state, entry| {
            // A snapshot has skipped the entries of these.
            while let Some((left, waiter)) = self.pop_if(waiting, |left| left.id.index < entry.id().index) {
                left.give_up(&waiter, outputs);
            }
            let is_own = |left: &Orphan| {
                left.id == entry.id()
                    || (planted::is(planted::common::CONFIRMED_BY_INDEX) && left.id.index == entry.id().index)
            };
            if let Some((_, write)) =
                self.pop_if(waiting, |left| !matches!(left.origin, Origin::Read(..)) && is_own(left))
            {
                outputs.done(write.token, |out| {
                    apply(state, entry, &mut AnswerSink::into(out));
                    entry.id()
                });
            } else {
                apply(state, entry, &mut AnswerSink::discard());
            }
            while let Some((left, waiter)) = self.pop_if(waiting, |left| left.id.index == entry.id().index) {
                match left.as_read(&waiter).filter(|_| left.id == entry.id()) {
                    Some(read) => read.answer(&waiter.command, state, outputs, settings.answer_bytes_max),
                    None => left.supersede(waiter, outputs, serials),
                }
            }
        });
        // Epochs never fall along a log, so no entry of an earlier one can follow.
        let applied = replica.applied;
        let is_over = |left: &Orphan| left.id.index <= applied.index || left.id.epoch < applied.epoch;
        while let Some((left, waiter)) = self.pop_if(waiting, is_over) {
            if left.id.index <= applied.index {
                left.give_up(&waiter, outputs);
            } else {
                left.supersede(waiter, outputs, serials);
            }
        }
        *used_bytes = (*used_bytes + replica.state.used_bytes()).saturating_sub(used_before);
        stop
    }

    /// Ends the requests whose deadline has come, in log order.
    pub(in crate::group) fn end_late(&mut self, shared: &mut Shared, now: Instant) {
        while self.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some((left, waiter)) = self.pop_if(&mut shared.waiting, |_| true)
        {
            left.give_up(&waiter, &mut shared.outputs);
        }
    }

    pub(in crate::group) fn end_all(&mut self, shared: &mut Shared) {
        self.end_late(shared, Instant(u64::MAX));
    }

    #[inline]
    pub(in crate::group) fn next_deadline(&self) -> Option<Instant> {
        let first = self.order.front()?;
        Some(self.table.get(first.key)?.deadline)
    }

    pub(in crate::group) fn recount(&self, shared: &mut SharedWaiting) {
        self.table.recount(shared);
    }

    fn pop_if(&mut self, shared: &mut SharedWaiting, is_due: impl FnOnce(&Orphan) -> bool) -> Option<(Orphan, Waiter)> {
        let left = self.order.pop_front_if(|left| is_due(left))?;
        Some((left, self.table.take(shared, left.key)?))
    }
}

fn is_resendable(command: &[u8]) -> bool {
    Command::decode(command).is_ok_and(|command| Classified::of(&command).kind.is_resendable())
}
