//! Applies a long entry in slices, and keeps everyone from the keys until it has ended.
//!
//! [`State::advance`] does the entry's work on the keys. [`State::apply`] then ends the entry: it does what is left of that work,
//! and everything else. In between the state is *mid-entry*. Its other tables are as before the entry, and so are the digest and
//! the counts that it reports.
//!
//! # Invariants
//! *Whole entries*: no one sees the keys of a state that is mid-entry. [`Keys`] asserts it.

use core::ops::{Deref, DerefMut};

use super::State;
use super::continuation::Continuation;
use super::watches::WatchedKeys;
use crate::base::ids::{EntryId, Slot};
use crate::base::scheduler::Budget;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Op};
use crate::machine::database::Database;
use crate::machine::extension::evaluation::logged_messages;
use crate::machine::idempotency::Attempt;
use crate::machine::keys::kv::Kv;
use crate::machine::keys::stats::KeyStats;
use crate::machine::leases::lease::{self, At};
use crate::machine::order::Position;
use crate::machine::publication::Publication;
use crate::machine::table::AnyTable;

/// The keys of a state, and the entry that is changing them.
#[derive(Debug)]
pub(super) struct Keys {
    unfinished: Option<Box<Unfinished>>,
    kv: Kv,
}

#[derive(Debug)]
struct Unfinished {
    continuation: Continuation,
    watched: Option<WatchedKeys>,
    /// These four are from before the entry.
    digest: u64,
    change_count: u64,
    stats: KeyStats,
    /// The database in the entry's slot, if there is one.
    database: Option<(Database, KeyStats)>,
}

impl Keys {
    pub(super) fn new(kv: Kv) -> Self {
        Self { unfinished: None, kv }
    }

    /// See [`State::keys_in_progress`].
    #[inline(always)]
    pub(super) fn in_progress(&self) -> &Kv {
        &self.kv
    }

    #[inline(always)]
    pub(super) fn in_progress_mut(&mut self) -> &mut Kv {
        &mut self.kv
    }

    #[inline(always)]
    pub(super) fn digest(&self) -> u64 {
        self.unfinished.as_ref().map_or(self.kv.digest(), |it| it.digest)
    }

    #[inline(always)]
    pub(super) fn change_count(&self) -> u64 {
        self.unfinished.as_ref().map_or(self.kv.change_count(), |it| it.change_count)
    }

    pub(super) fn stats_before_entry(&self) -> Option<KeyStats> {
        self.unfinished.as_ref().map(|it| it.stats)
    }
}

impl Deref for Keys {
    type Target = Kv;

    #[inline(always)]
    fn deref(&self) -> &Kv {
        assert!(self.unfinished.is_none(), "Whole entries: the keys are read while an entry is half applied");
        &self.kv
    }
}

impl DerefMut for Keys {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Kv {
        assert!(self.unfinished.is_none(), "Whole entries: the keys are changed while an entry is half applied");
        &mut self.kv
    }
}

impl State {
    /// Whether an entry has begun and not ended.
    #[inline(always)]
    pub(crate) fn is_mid_entry(&self) -> bool {
        self.kv.unfinished.is_some()
    }

    /// Returns the keys even if the state is mid-entry: to prefetch, or for a figure that no answer depends on.
    #[inline(always)]
    pub(crate) fn keys_in_progress(&self) -> &Kv {
        self.kv.in_progress()
    }

    /// Returns the statistics of a database's stored keys, without the effects of the entry in hand.
    pub(crate) fn database_stats(&self, database: Database, time: LogTime) -> KeyStats {
        match self.kv.unfinished.as_ref().and_then(|it| it.database) {
            Some((changing, stats)) if changing == database => stats,
            Some(_) | None => self.kv.in_progress().stats_in(database, self.key_clock.key_time(time)),
        }
    }

    /// Whether the next entry takes more than about `steps_max` steps, and can be applied in slices.
    #[inline]
    pub(crate) fn is_long(
        &self,
        (id, slot, time): (EntryId, Slot, LogTime),
        command: &Command<'_>,
        steps_max: usize,
    ) -> bool {
        command.op != Op::Settle
            && Continuation::is_needed(&self.kv, &command.executed(), steps_max)
            && self.is_whole()
            && self.lines.is_none()
            && !self.modules.totals().has_pins
            && !self.has_events()
            && self.is_sure_to_execute(At { id, slot, time }, command)
    }

    /// Whether no position, request id or lease refuses, repeats or stages a write. Only entries change that.
    fn is_sure_to_execute(&self, at: At, command: &Command<'_>) -> bool {
        let carried = if command.op == Op::Carry { Carried::read(command) } else { None };
        let (Carried { fence, request }, write) = carried.unwrap_or((Carried::default(), *command));
        let (leases, unanswered) = (&self.leases.table, &mut AnswerSink::discard());
        let is_unfenced = fence.is_none() && !leases.has(at.slot);
        self.admits_position(at, (command, 0), unanswered)
            && request.is_none_or(|id| {
                self.admits(at, (id, false), &write, unanswered) && self.requests.has_room_for_position(at.slot)
            })
            && (is_unfenced || lease::check(leases, at, fence, &write).is_ok())
            && (fence.is_none() || lease::staging(leases, at, &write).is_none())
    }

    /// Begins or continues a [long](State::is_long) entry. Returns whether [`State::apply`] can end it quickly.
    pub(crate) fn advance(
        &mut self,
        (id, slot, time): (EntryId, Slot, LogTime),
        command: &Command<'_>,
        steps_max: usize,
        budget: &mut Budget,
    ) -> bool {
        let (at, write) = (At { id, slot, time }, command.executed());
        if !self.is_mid_entry() {
            let watched = self.modules.totals().has_watches.then(|| WatchedKeys::before(self, at.slot, command));
            let (digest, change_count, stats) = (self.kv.digest(), self.kv.change_count(), self.key_stats(at.time));
            let database = Database::all().find(|database| database.slot() == at.slot);
            let database = database.map(|database| (database, self.database_stats(database, at.time)));
            self.kv.history_mut().begin_entry(at.id.index);
            let continuation = Continuation::begin(&mut self.kv, &write, steps_max);
            self.kv.unfinished =
                Some(Box::new(Unfinished { continuation, watched, digest, change_count, stats, database }));
        }
        let (Keys { unfinished, kv }, place) = (&mut self.kv, (at.slot, self.key_clock.moment(at.time)));
        unfinished.as_mut().is_none_or(|it| it.continuation.advance(kv, place, &write, budget))
    }

    /// Gives up the entry in hand. The state is then wrong for good.
    pub(crate) fn abandon_entry(&mut self) {
        self.kv.unfinished = None;
    }

    /// Ends the entry in hand, which `command` must be that of.
    #[cold]
    #[inline(never)]
    pub(super) fn end_entry(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let Some(unfinished) = self.kv.unfinished.take() else { return };
        assert_eq!(self.kv.history().current(), at.id.index, "another entry is in hand");
        let (Unfinished { mut continuation, watched, .. }, mut unlimited) = (*unfinished, Budget::UNLIMITED);
        let (place, write) = ((at.slot, self.key_clock.moment(at.time)), command.executed());
        while !continuation.advance(&mut self.kv, place, &write, &mut unlimited) {}
        if let Some(position) = Position::of(command) {
            position.record_in(&mut self.requests.answered, at);
        }
        if let Some(id) = Carried::request_of(command) {
            let attempt = Attempt { at, turn: self.turn_in(at.slot), first: self.kv.slots().first, id, write };
            let mut given = Vec::new();
            continuation.answer(&write, &mut AnswerSink::into(&mut given));
            answer.whole(&given);
            self.requests.record(&attempt, &given);
        } else {
            continuation.answer(&write, answer);
        }
        for message in logged_messages(&write) {
            Publication::push(&mut self.publications, at.id.index, message.into());
        }
        if let Some(watched) = watched {
            watched.invalidate_changed(self);
        }
    }
}

#[cfg(test)]
mod tests;
