//! Writes that were still waiting when their leader was deposed.
//!
//! The next leader usually adopts their entries with unchanged ids and commits them. The requests therefore stay here,
//! and are answered when this replica applies the entries. If another entry commits at the same index, or the request
//! times out, the outcome is unknown. It is not a definite failure, because a later accepted loss may bring the entry
//! back.
//!
//! A shard that resends writes inquires about those with a serial. It gave none to its own plain writes, so their commands are
//! copied from the log here, and go back to it once their entries are [superseded](Superseded).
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

use crate::base::ids::{EntryId, Slot};
use crate::base::planted;
use crate::base::time::{Instant, LogTime};
use crate::group::output::{Ended, OutputQueue, Token};
use crate::group::serials::{Serials, Superseded};
use crate::group::waiting::{AttachedRead, WaitingList};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::extension::transaction;
use crate::machine::receipts::is_logged_as_sent;
use crate::storage::log::Log;
use crate::storage::replica::{Replica, apply};
use crate::util::cold::ColdSort;

use crate::group::{Group, Shared};

/// A deposed leader's unanswered writes, in log order, each before the reads that are attached to it.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct OrphanedWrites(VecDeque<OrphanedWrite>);

#[derive(Debug, Hash)]
struct OrphanedWrite {
    id: EntryId,
    token: Token,
    deadline: Instant,
    /// Its command, if that may be resent.
    copy: Option<(Slot, Vec<u8>)>,
    /// When it arrived, if it is an attached read. That always has a copy.
    read_at: Option<LogTime>,
}

impl OrphanedWrite {
    fn as_read(&self) -> Option<(AttachedRead, &[u8])> {
        let (Self { id, token, deadline, .. }, time) = (self, self.read_at?);
        let (slot, command) = self.copy.as_ref()?;
        Some((AttachedRead { id: *id, token: *token, slot: *slot, time, deadline: *deadline }, command))
    }

    /// Ends a write whose entry can no longer commit.
    fn supersede(self, outputs: &mut OutputQueue, serials: &mut Serials) {
        let Self { id, token, copy, read_at, .. } = self;
        match copy {
            Some((slot, read)) if read_at.is_some() => {
                let logged = transaction::logged_read(&Command::decode(&read).expect("checked when it was attached"));
                serials.superseded.push(Superseded { token, id, slot, command: logged.as_bytes().to_vec() });
            }
            Some((slot, command)) => serials.superseded.push(Superseded { token, id, slot, command }),
            None => outputs.reply(token, Ended::Unknown { id }),
        }
    }
}

impl Group {
    /// Applies committed entries at a follower or candidate, and ends the writes that it can tell no more about.
    #[inline]
    pub(in crate::group) fn resolve_orphaned_writes(&mut self, shared: &mut Shared) {
        self.left.apply_committed(shared, &mut self.replica);
        // A shard that resends holds later requests until these have ended, and a snapshot may take long.
        if self.left.len() > 0 && shared.settings.is_resending() && self.installing().is_some() {
            self.left.end_all(shared);
        }
    }
}

impl OrphanedWrites {
    pub(in crate::group) fn len(&self) -> usize {
        self.0.len()
    }

    /// Takes the writes of a leader that leads no more.
    pub(in crate::group) fn leave(&mut self, waiting: &mut WaitingList, log: &Log, shared: &mut Shared) {
        for write in waiting.take_writes() {
            // Only applied entries are trimmed, and those have no waiters.
            let epoch = log.epoch_at(&shared.pool, write.index).expect("what waits is in the log");
            let id = EntryId { epoch, index: write.index };
            if waiting.take_coherent(write.index) {
                // Only the next leader will know when it is coherent.
                end(shared, id, write.token);
                continue;
            }
            let entry = shared.settings.is_resending().then(|| log.entry(&shared.pool, write.index)).flatten();
            let copy = entry
                .filter(|it| !it.has_serial() && Command::decode(it.body()).is_ok_and(|it| is_logged_as_sent(&it)))
                .map(|entry| (entry.slot(), entry.body().to_vec()));
            self.0.push_back(OrphanedWrite { id, token: write.token, deadline: write.deadline, copy, read_at: None });
        }
        while let Some((AttachedRead { id, token, slot, time, deadline }, read)) = waiting.take_attached(|_| true) {
            let copy = Some((slot, read.to_vec()));
            self.0.push_back(OrphanedWrite { id, token, deadline, copy, read_at: Some(time) });
        }
        // Stable, so a write stays before its reads.
        self.0.make_contiguous().cold_sort_by_key(|left| left.id.index);
    }

    /// Gives a leader the writes that are in its log, and ends the others.
    pub(in crate::group) fn hand_to(&mut self, waiting: &mut WaitingList, shared: &mut Shared, replica: &Replica) {
        for left in core::mem::take(&mut self.0) {
            let OrphanedWrite { id, token, deadline, .. } = left;
            let is_here = id.index > replica.applied.index
                && id.index <= replica.log.last()
                && (planted::is(planted::common::CONFIRMED_BY_INDEX)
                    || replica.log.epoch_at(&shared.pool, id.index) == Some(id.epoch));
            match left.as_read() {
                _ if !is_here => end(shared, id, token),
                Some((read, command)) => waiting.attach(read, command),
                None => waiting.add_write(id.index, token, deadline),
            }
        }
    }

    /// Applies committed entries and answers their waiters.
    pub(in crate::group) fn apply_committed(&mut self, shared: &mut Shared, replica: &mut Replica) {
        if self.0.is_empty() {
            return shared.apply_committed(replica);
        }
        let used_before = replica.state.used_bytes();
        let Shared { pool, outputs, waiter_count, used_bytes, serials, settings, .. } = shared;
        replica.apply_through(pool, replica.commit, |state, entry| {
            // Those before were passed by a snapshot.
            while let Some(left) = self.0.pop_front_if(|left| left.id.index < entry.id().index) {
                *waiter_count -= 1;
                outputs.reply(left.token, Ended::Unknown { id: left.id });
            }
            let is_own = |left: &mut OrphanedWrite| {
                left.id == entry.id()
                    || (planted::is(planted::common::CONFIRMED_BY_INDEX) && left.id.index == entry.id().index)
            };
            if let Some(write) = self.0.pop_front_if(|left| left.read_at.is_none() && is_own(left)) {
                *waiter_count -= 1;
                outputs.done(write.token, |out| {
                    apply(state, entry, &mut AnswerSink::into(out));
                    entry.id()
                });
            } else {
                apply(state, entry, &mut AnswerSink::discard());
            }
            while let Some(left) = self.0.pop_front_if(|left| left.id.index == entry.id().index) {
                *waiter_count -= 1;
                match left.as_read().filter(|_| left.id == entry.id()) {
                    Some((read, command)) => read.answer(command, state, outputs, settings.answer_bytes_max),
                    None => left.supersede(outputs, serials),
                }
            }
        });
        // Epochs never fall along a log, so no entry of an earlier one can follow.
        let applied = replica.applied;
        let is_over = |left: &OrphanedWrite| left.id.index <= applied.index || left.id.epoch < applied.epoch;
        while let Some(left) = self.0.pop_front_if(|left| settings.is_resending() && is_over(left)) {
            *waiter_count -= 1;
            let is_passed = left.id.index <= applied.index;
            OrphanedWrite { copy: left.copy.filter(|_| !is_passed), ..left }.supersede(outputs, serials);
        }
        *used_bytes = (*used_bytes + replica.state.used_bytes()).saturating_sub(used_before);
    }

    /// Ends those whose deadline has come.
    pub(in crate::group) fn end_late(&mut self, shared: &mut Shared, now: Instant) {
        while let Some(left) = self.0.pop_front_if(|left| left.deadline <= now) {
            end(shared, left.id, left.token);
        }
    }

    pub(in crate::group) fn end_all(&mut self, shared: &mut Shared) {
        for left in core::mem::take(&mut self.0) {
            end(shared, left.id, left.token);
        }
    }

    pub(in crate::group) fn next_deadline(&self) -> Option<Instant> {
        self.0.front().map(|left| left.deadline)
    }
}

fn end(shared: &mut Shared, id: EntryId, token: Token) {
    shared.waiter_count -= 1;
    shared.outputs.reply(token, Ended::Unknown { id });
}
