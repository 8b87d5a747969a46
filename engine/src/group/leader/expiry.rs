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

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::NewEntry;
use super::outages::LogClock;
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::{Instant, LogTime};
use crate::group::output::{Bottleneck, Refusal};
use crate::group::waiting::RETRY_AFTER;
use crate::group::{Leading, Shared};
use crate::machine::command::Command;
use crate::machine::custom::{Call, mark_due};
use crate::machine::extension::{Extension, revise_collections, set_value_limit};
use crate::machine::keys::kv::digest_of_key;
use crate::machine::state::{State, SweepTime, key_end};
use crate::storage::log::LogFull;
use crate::util::lazy_box::Empty;

/// A key's digest, its deadline, and the entry that sets it. A collision only costs an entry without effect.
type Deadline = (u64, LogTime, LogIndex);
/// An encoded command that ends something, and its slot.
pub(in crate::group) type End = (Slot, Vec<u8>);

/// What the unapplied entries of the leader's log say about expiry.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Expiry {
    /// A short time to live can run out before its entry is applied.
    deadlines_in_order: VecDeque<Deadline>,
    /// Those with no earlier deadline behind them, so the front is the earliest.
    minima: VecDeque<Deadline>,
    /// The first `indexed` of them, by key. Filled only once one is overdue, which is rare.
    deadlines: BTreeSet<Deadline>,
    indexed: usize,
    ends: BTreeMap<End, LogIndex>,
    ends_in_order: VecDeque<(LogIndex, End)>,
}

impl Empty for Expiry {
    const EMPTY: &'static Self = &Self {
        deadlines_in_order: VecDeque::new(),
        minima: VecDeque::new(),
        deadlines: BTreeSet::new(),
        indexed: 0,
        ends: BTreeMap::new(),
        ends_in_order: VecDeque::new(),
    };
}

impl Expiry {
    /// Records the deadlines that the write at `index` may set. Returns their number.
    pub(in crate::group) fn record_write(
        &mut self,
        clock: &LogClock,
        state: &State,
        index: LogIndex,
        at: (Slot, LogTime),
        write: &Command<'_>,
    ) -> usize {
        let len_before = self.deadlines_in_order.len();
        let at = (at.0, clock.key_clock(state).key_time(at.1));
        state.visit_deadlines(at, &write.executed(), |key, deadline| {
            let deadline = (digest_of_key(key), deadline, index);
            while self.minima.pop_back_if(|last| last.1 >= deadline.1).is_some() {}
            self.minima.push_back(deadline);
            self.deadlines_in_order.push_back(deadline);
        });
        self.deadlines_in_order.len() - len_before
    }

    /// Forgets the entries through `applied`.
    #[inline]
    pub(in crate::group) fn advance(&mut self, applied: LogIndex) {
        while let Some(deadline) = self.deadlines_in_order.pop_front_if(|(.., index)| *index <= applied) {
            self.minima.pop_front_if(|first| *first == deadline);
            self.deadlines.remove(&deadline);
            self.indexed = self.indexed.saturating_sub(1);
        }
        while let Some((_, end)) = self.ends_in_order.pop_front_if(|(index, _)| *index <= applied) {
            self.ends.remove(&end);
        }
    }

    pub(in crate::group) fn earliest(&self) -> Option<LogTime> {
        self.minima.front().map(|(_, deadline, _)| *deadline)
    }

    fn has_overdue(&self, time: LogTime) -> bool {
        self.earliest().is_some_and(|earliest| earliest <= time)
    }

    /// Prepares for [`Expiry::overdue_key`] at `time`.
    fn index_overdue(&mut self, time: LogTime) {
        if self.has_overdue(time) {
            self.deadlines.extend(self.deadlines_in_order.range(self.indexed..));
            self.indexed = self.deadlines_in_order.len();
        }
    }

    /// Returns the latest deadline at or before `time` that an unapplied entry may give to `key`.
    fn overdue_key(&self, key: &[u8], time: LogTime) -> Option<LogTime> {
        let digest = digest_of_key(key);
        let mut overdue = self.deadlines.range((digest, LogTime(0), LogIndex(0))..=(digest, time, LogIndex(u64::MAX)));
        overdue.next_back().map(|(_, deadline, _)| *deadline)
    }
}

impl Leading<'_> {
    /// Whether anything in the group may be overdue.
    #[inline(always)]
    pub(in crate::group) fn may_have_overdue(&self, now: Instant) -> bool {
        let state = &self.replica.state;
        let is_overdue = |key_time: LogTime| {
            key_time <= self.leader.clock.key_clock(&self.replica.state).key_time(self.leader.clock.log_time(now))
        };
        self.leader.expiry.earliest().is_some_and(is_overdue)
            || state.next_deadline().is_some_and(|due| is_overdue(state.key_clock().key_time(due)))
    }

    /// Appends the end of everything overdue that `command` names. Returns the index that a read must wait for, or
    /// `None` if the log is full.
    #[inline(never)]
    pub(in crate::group) fn end_overdue(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (slot, command): (Slot, &Command<'_>),
    ) -> Result<Option<LogIndex>, Refusal> {
        let mut last = LogIndex(0);
        for end in self.overdue_ends(now, slot, command) {
            self.check_quorum(shared)?;
            if self.room(shared).exceeds_share(end.1.len()) {
                return Err(Refusal::Overload { what: Bottleneck::Uncommitted, retry_after: RETRY_AFTER });
            }
            let Ok(index) = self.append_end(shared, now, end) else { return Ok(None) };
            last = last.max(index);
        }
        Ok(Some(last))
    }

    /// Appends a command that is due. One of a module may write a key, and then gets the care that a client's write gets.
    pub(in crate::group) fn append_due(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (slot, mut bytes): End,
    ) -> Result<LogIndex, LogFull> {
        set_value_limit(&mut bytes, shared.settings.value_bytes_max);
        revise_collections(&mut bytes, shared.feature_version);
        mark_due(&mut bytes, shared.feature_version, shared.runs_chores);
        let command = Command::decode(&bytes).expect("encoded by the state");
        if Extension::of(&command).is_none_or(|extension| extension.commands().next().is_none()) {
            return self.append_end(shared, now, (slot, bytes));
        }
        if self.may_have_overdue(now) {
            for end in self.overdue_ends(now, slot, &command) {
                self.append_end(shared, now, end)?;
            }
        }
        let body = [&bytes[..]];
        let entry = NewEntry::command(slot, &body, 0);
        let index = self.appender(shared, now).append(&entry)?.index;
        let at = (slot, self.leader.clock.log_time(now));
        self.leader.expiry.record_write(&self.leader.clock, &self.replica.state, index, at, &command);
        shared.eviction.uses.record_command(&command);
        Ok(index)
    }

    /// Returns the ends of everything overdue that `command` names.
    pub(super) fn overdue_ends(&mut self, now: Instant, slot: Slot, command: &Command<'_>) -> Vec<End> {
        let (state, time, command) = (&self.replica.state, self.leader.clock.log_time(now), command.executed());
        let key_time = self.leader.clock.key_clock(&self.replica.state).key_time(time);
        // The state does not know of the downtime until the VIEW is applied.
        let aged = state.key_clock().log_time(key_time);
        self.leader.expiry.index_overdue(key_time);
        let mut ends = Vec::new();
        let mut end = |slot, command: &Command<'_>| {
            let mut bytes = Vec::new();
            command.encode_into(&mut bytes);
            ends.push((slot, bytes));
        };
        let has_overdue = state.has_overdue_keys(aged);
        // Often only a lease or a timer is due, and a command may have hundreds of keys.
        if has_overdue || self.leader.expiry.has_overdue(key_time) {
            state.visit_keys(slot, &command, |key| {
                let applied = if has_overdue { state.overdue_key(key, aged) } else { None };
                if let Some(due) = applied.max(self.leader.expiry.overdue_key(key, key_time)) {
                    end(slot, &key_end(key, due));
                }
            });
        }
        // Like the sweep, a leader ends no lease before its epoch is active. A machine's query only fires timers.
        let is_query = !command.op.is_write() && Call::arguments_of(&command).is_some();
        if is_query || !self.leader.replication.is_adopted() {
            // An outage delays no absolute timer.
            let time = if Call::arguments_of(&command).is_some() { time } else { self.leader.clock.holder_time(now) };
            let at = SweepTime { time, lease_time: self.leader.lease_time(now) };
            state.end_overdue_records((slot, at), &command, end);
        }
        ends
    }

    /// Appends an end unless the same one is in flight; returns its index.
    fn append_end(&mut self, shared: &mut Shared, now: Instant, end: End) -> Result<LogIndex, LogFull> {
        if let Some(index) = self.leader.expiry.ends.get(&end) {
            return Ok(*index);
        }
        let body = [&end.1[..]];
        let entry = NewEntry::command(end.0, &body, 0);
        let index = self.appender(shared, now).append(&entry)?.index;
        self.leader.expiry.ends.insert(end.clone(), index);
        self.leader.expiry.ends_in_order.push_back((index, end));
        Ok(index)
    }
}
