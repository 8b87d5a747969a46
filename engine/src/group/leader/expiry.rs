//! Expiry on access: no request sees a key, lease or pending request after its deadline.
//!
//! The periodic sweep ends a bounded number of them per turn and may fall far behind. So before the leader accepts a
//! request, it appends the end of everything overdue that the request names. A write follows those entries in the log;
//! a read waits until they are applied. Merely hiding the key would not do: the next leader's clock may be behind, and
//! caches are invalidated by entries only. These are the entries that the sweep appends, so every build applies them.
//!
//! # Time and units
//! Logged time, but [key time](crate::machine::keys::key_clock) for the deadlines of keys. A deadline is inclusive.
//!
//! # Bounds
//! One item per unapplied deadline and per unapplied end; both are limited by the uncommitted bytes of the group.

mod sweep;
mod unapplied;

use super::NewEntry;
use super::borrows::Appender;
use super::outages::LogClock;
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::{Instant, LogTime};
use crate::group::output::{Bottleneck, Refusal};
use crate::group::waiting::RETRY_AFTER;
use crate::machine::command::Command;
use crate::machine::custom::{Call, mark_due};
use crate::machine::extension::{revise_collections, set_value_limit};
use crate::machine::state::{State, SweepTime, key_end};
use crate::storage::log::LogFull;
use crate::util::lazy_box::LazyBox;
use sweep::Sweep;
use unapplied::Unapplied;

/// An encoded command that ends something, and its slot.
pub(in crate::group) type End = (Slot, Vec<u8>);

/// What a leader keeps to end keys, leases and pending requests on time.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Expiry {
    unapplied: LazyBox<Unapplied>,
    sweep: Sweep,
}

impl Expiry {
    /// Records the deadlines that the write at `index`, of this slot and logged time, may set.
    pub(in crate::group) fn record_write(
        &mut self,
        clock: &LogClock,
        state: &State,
        index: LogIndex,
        at: (Slot, LogTime),
        write: &Command<'_>,
    ) {
        self.sweep.record_deadlines(self.unapplied.record_write(clock, state, index, at, write));
    }

    /// Forgets the entries through `applied`.
    #[inline]
    pub(super) fn advance(&mut self, applied: LogIndex) {
        if let Some(unapplied) = self.unapplied.existing_mut() {
            unapplied.advance(applied);
        }
    }

    /// Returns the earliest deadline that an unapplied entry may set.
    pub(super) fn earliest(&self) -> Option<LogTime> {
        self.unapplied.earliest()
    }

    /// Whether anything in the group may be overdue.
    #[inline(always)]
    pub(super) fn may_have_overdue(&self, clock: &LogClock, state: &State, now: Instant) -> bool {
        let is_overdue = |key_time: LogTime| key_time <= clock.key_clock(state).key_time(clock.log_time(now));
        self.unapplied.earliest().is_some_and(is_overdue)
            || state.next_deadline().is_some_and(|due| is_overdue(state.key_clock().key_time(due)))
    }

    /// Whether `command` names anything that is overdue.
    #[inline(always)]
    pub(super) fn names_overdue(&mut self, log: &mut Appender<'_>, slot: Slot, command: &Command<'_>) -> bool {
        self.may_have_overdue(log.clock(), log.state(), log.now)
            && !self.overdue_ends(&log.at(log.now), slot, command).is_empty()
    }

    /// Appends the end of everything overdue that `command` names. Returns the index that a read must wait for, or
    /// `None` if the log is full.
    pub(in crate::group) fn end_overdue(
        &mut self,
        log: &mut Appender<'_>,
        slot: Slot,
        command: &Command<'_>,
    ) -> Result<Option<LogIndex>, Refusal> {
        let mut last = LogIndex(0);
        for end in self.overdue_ends(log, slot, command) {
            log.check_quorum()?;
            if log.exceeds_share(end.1.len()) {
                return Err(Refusal::Overload { what: Bottleneck::Uncommitted, retry_after: RETRY_AFTER });
            }
            let Ok(index) = self.append_end(log, end) else { return Ok(None) };
            last = last.max(index);
        }
        Ok(Some(last))
    }

    /// Appends a command that is due. One of a module may write a key, and then gets the care that a client's write gets.
    pub(in crate::group) fn append_due(
        &mut self,
        log: &mut Appender<'_>,
        (slot, mut bytes): End,
    ) -> Result<LogIndex, LogFull> {
        set_value_limit(&mut bytes, log.settings.value_bytes_max);
        revise_collections(&mut bytes);
        mark_due(&mut bytes, log.runs_chores);
        let command = Command::decode(&bytes).expect("encoded by the state");
        if command.nested().next().is_none() {
            return self.append_end(log, (slot, bytes));
        }
        if self.may_have_overdue(log.clock(), log.state(), log.now) {
            for end in self.overdue_ends(log, slot, &command) {
                self.append_end(log, end)?;
            }
        }
        let body = [&bytes[..]];
        let entry = NewEntry::command(slot, &body, 0);
        let index = log.append(&entry)?.index;
        let at = (slot, log.time());
        self.unapplied.record_write(log.clock(), log.state(), index, at, &command);
        log.record_uses(&command);
        Ok(index)
    }

    /// Returns the ends of everything overdue that `command` names.
    pub(super) fn overdue_ends(&mut self, log: &Appender<'_>, slot: Slot, command: &Command<'_>) -> Vec<End> {
        let (state, time, command) = (log.state(), log.time(), command.executed());
        let key_time = log.key_clock().key_time(time);
        // The state does not know of the downtime until the VIEW is applied.
        let aged = state.key_clock().log_time(key_time);
        self.unapplied.index_overdue(key_time);
        let mut ends = Vec::new();
        let mut end = |slot, command: &Command<'_>| {
            let mut bytes = Vec::new();
            command.encode_into(&mut bytes);
            ends.push((slot, bytes));
        };
        let has_overdue = state.has_overdue_keys(aged);
        // Often only a lease or a timer is due, and a command may have hundreds of keys.
        if has_overdue || self.unapplied.has_overdue(key_time) {
            state.visit_keys(slot, &command, |key| {
                let applied = if has_overdue { state.overdue_key(key, aged) } else { None };
                if let Some(due) = applied.max(self.unapplied.overdue_key(key, key_time)) {
                    end(slot, &key_end(key, due));
                }
            });
        }
        // Like the sweep, a leader ends no lease while it takes over. A machine's query only fires timers.
        let is_query = !command.op.is_write() && Call::arguments_of(&command).is_some();
        if is_query || !log.replication.is_taking_over(log.applied()) {
            // An outage delays no absolute timer.
            let time = if Call::arguments_of(&command).is_some() { time } else { log.clock().holder_time(log.now) };
            let at = SweepTime { time, lease_time: log.lease_time() };
            state.end_overdue_records((slot, at), &command, end);
        }
        ends
    }

    /// Appends an end unless the same one is in flight; returns its index.
    fn append_end(&mut self, log: &mut Appender<'_>, end: End) -> Result<LogIndex, LogFull> {
        if let Some(index) = self.unapplied.index_of(&end) {
            return Ok(index);
        }
        let body = [&end.1[..]];
        let entry = NewEntry::command(end.0, &body, 0);
        let index = log.append(&entry)?.index;
        self.unapplied.record_end(index, end);
        Ok(index)
    }
}
