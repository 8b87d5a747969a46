//! One replica of a group: its log, commit and applied indexes, and state.
//!
//! Leaders and followers use the same type. A snapshot is installed into a second replica beside the live one.
//!
//! # Invariants
//! - *Index order*: `applied <= commit <= last`.
//! - *Stable commit*: `commit` falls only after a panic while applying. An entry at or below it is never cut.
//!
//! # Source
//! The rules for appends are in `docs/replication.md`, "Followers": entries are cut only where another stamp stands
//! at the same index.

mod effects;
mod journal;
mod outages;
mod outbox;
mod stopwatch;
mod unapplied;
mod watches;

use core::ops::ControlFlow;

use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::base::scheduler::Budget;
use crate::base::slots::SlotRange;
use crate::base::time::{LogTime, nanos};
use crate::base::{planted, poison};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::machine::custom::Machines;
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::state::State;
use crate::machine::state::continuation::may_hide_work;
use crate::protocol::comparison::{Note, Notes};
use crate::protocol::entry::{Entries, Entry, EntryKind, HEADER_BYTES, StoredEntries};
use crate::protocol::message::Append;
use crate::storage::log::{Log, LogFull};
use crate::util::lazy_box::LazyBox;
use crate::util::sync::pool::Pool;

use effects::Effects;
pub(crate) use journal::Journal;
use outages::LoggedOutages;
pub(crate) use outbox::Outbox;
use stopwatch::Stopwatch;
pub(crate) use unapplied::UnappliedWrites;
pub(crate) use watches::{Awaited, WatchScan};

/// Entries that a read looks at for one that changes what it asks for.
const LOOKED_AT_MAX: u64 = 256;

/// A group with fewer slots is one of so many that nothing stays cached between an append and its commit.
const CACHED_SLOTS_MIN: usize = 128;

/// An entry takes a step, and one more for so many bytes.
const BYTES_PER_STEP: usize = 256;

/// How much may be applied in one go. One entry always may, unless it is long.
pub(crate) struct Stint<'a> {
    pub(crate) budget: &'a mut Budget,
    /// An entry of more steps is long, if it can be applied in slices.
    pub(crate) entry_steps_max: Option<usize>,
}

/// Why applying has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// No entry is left.
    Done,
    Spent,
    /// The next entry is for [`Replica::advance_entry`].
    LongEntry,
}

/// One copy of a group. Appending touches the fields through the start of `notes`, and applying all.
#[derive(Debug, Hash)]
#[repr(C)]
pub(crate) struct Replica {
    /// Those of `state`.
    pub(crate) slots: SlotRange,
    pub(crate) commit: LogIndex,
    pub(crate) applied: EntryId,
    pub(crate) log: Log,
    /// The digests of its state, to be compared with those of others.
    pub(crate) notes: Notes,
    /// Logged time of the last entry applied.
    pub(crate) time: LogTime,
    /// What became of the entries that are in its log.
    pub(crate) effects: Effects,
    /// Set while entries are applied or the state is scrubbed, so that it stays set if that panics.
    pub(crate) is_changing: bool,
    /// How far the write-ahead log has the same entries; `None` if it does not have this replica.
    pub(crate) recorded: Option<LogIndex>,
    pub(crate) state: State,
    pub(crate) stopwatch: LazyBox<Stopwatch>,
    pub(crate) outages: LoggedOutages,
}

/// What became of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extended {
    /// The log equals the sender's up to and with this index.
    Through(LogIndex),
    /// The entry before the first one is not here; the logs may match at or below this index.
    Mismatch(LogIndex),
    /// The entries are not what an honest leader sends; nothing was changed.
    Malformed(&'static str),
}

impl Replica {
    pub(crate) fn new(owner: u32, slots: SlotRange, application: &Machines) -> Self {
        Self {
            slots,
            log: Log::new(owner),
            state: State::new(slots).with_machines(application),
            commit: LogIndex(0),
            applied: EntryId::START,
            time: LogTime(0),
            notes: Notes::default(),
            effects: Effects::default(),
            is_changing: false,
            recorded: None,
            stopwatch: LazyBox::default(),
            outages: LoggedOutages::default(),
        }
    }

    /// Creates the copy that a snapshot behind `base`, an entry of logged time `time`, fills.
    pub(crate) fn behind(owner: u32, slots: SlotRange, application: &Machines, base: EntryId, time: LogTime) -> Self {
        Self {
            slots,
            log: Log::starting_after(owner, base),
            state: State::uncovered(slots).with_machines(application),
            commit: base.index,
            applied: base,
            time,
            notes: Notes::default(),
            effects: Effects::behind(base.index),
            is_changing: false,
            recorded: None,
            stopwatch: LazyBox::default(),
            outages: LoggedOutages::default(),
        }
    }

    /// Creates the replica of a successor, whose log begins behind `base`.
    pub(crate) fn seeded(owner: u32, state: State, base: EntryId, time: LogTime) -> Self {
        let mut notes = Notes::default();
        notes.note(base.index, state.digest());
        let (log, effects) = (Log::starting_after(owner, base), Effects::behind(base.index));
        Self {
            slots: state.slots(),
            log,
            state,
            commit: base.index,
            applied: base,
            time,
            notes,
            effects,
            is_changing: false,
            recorded: None,
            stopwatch: LazyBox::default(),
            outages: LoggedOutages::default(),
        }
    }

    /// Whether this log matches, through `prev`, that of any legitimate leader that holds `prev`.
    pub(crate) fn knows(&self, pool: &Pool, prev: EntryId) -> bool {
        // What lies before the base is committed and so equal in the logs of all leaders that may send.
        prev.index < self.log.base().index || self.log.epoch_at(pool, prev.index) == Some(prev.epoch)
    }

    /// Appends a leader's entries, truncating the log at the first conflict.
    ///
    /// # Errors
    /// The log's memory is full: what fitted is in the log, and the caller tries again after making room.
    pub(crate) fn extend(&mut self, pool: &mut Pool, append: &Append<'_>) -> Result<Extended, LogFull> {
        let prev = append.prev;
        let base = self.log.base();
        if !self.knows(pool, prev) {
            let hint = self.log.last().min(prev.index.previous());
            return Ok(Extended::Mismatch(hint));
        }
        if let Some(what) = self.find_fault(pool, append) {
            return Ok(Extended::Malformed(what));
        }
        let mut last = prev.index;
        let mut entries = StoredEntries::new(append.entries);
        let mut fresh = append.entries;
        // Where something lies in the log already, what is the same stays.
        while last < self.log.last()
            && let Some(entry) = entries.next()
        {
            let id = entry.id();
            if id.index > base.index && self.log.epoch_at(pool, id.index) != Some(id.epoch) {
                assert!(id.index > self.commit, "Stable commit: {id} conflicts below commit {}", self.commit);
                self.log.cut(pool, id.index);
                self.recorded = self.recorded.map(|recorded| recorded.min(id.index.previous()));
                break;
            }
            (last, fresh) = (id.index, entries.rest());
        }
        if !fresh.is_empty() {
            self.log.append_parsed(pool, fresh)?;
            last = self.log.last();
        }
        Ok(Extended::Through(last.max(base.index)))
    }

    /// Returns what only this replica can find wrong with the entries of an append, before any of them is used. That they
    /// are whole, consecutive and hold commands was checked where they entered the node ([`Append::entries`]).
    fn find_fault(&self, pool: &Pool, append: &Append<'_>) -> Option<&'static str> {
        debug_assert!(is_well_formed(append), "unchecked entries: {append:?}");
        let (slots, base) = (self.slots, self.log.base());
        for entry in StoredEntries::new(append.entries) {
            let id = entry.id();
            if id.index > base.index && id.epoch < base.epoch {
                return Some("the epochs of the entries fall behind the snapshot's");
            }
            if !slots.contains(entry.slot()) {
                return Some("an entry belongs to another group");
            }
            if self.contradicts(pool, id) {
                return Some("an entry contradicts a committed one");
            }
            self.prefetch_table(entry.slot());
        }
        None
    }

    /// Starts loading the table that a new entry will be applied to.
    #[inline(always)]
    pub(crate) fn prefetch_table(&self, slot: Slot) {
        if self.slots.len() >= CACHED_SLOTS_MIN {
            self.state.keys_in_progress().prefetch_table(slot);
        }
    }

    /// Whether another entry is committed at the index of this one.
    pub(crate) fn contradicts(&self, pool: &Pool, id: EntryId) -> bool {
        id.index <= self.commit && self.log.epoch_at(pool, id.index).is_some_and(|epoch| epoch != id.epoch)
    }

    /// Returns the last entry that may leave the log.
    pub(crate) fn releasable(&self) -> LogIndex {
        self.recorded.map_or(self.applied.index, |recorded| recorded.min(self.applied.index))
    }

    /// Raises the commit index to `through`, as far as the log goes.
    pub(crate) fn advance_commit(&mut self, through: LogIndex) {
        let through = through.min(self.log.last());
        if through > self.commit {
            self.commit = through;
            self.log.publish(through);
        }
    }

    /// Applies the entries through `through` that are not applied yet, in order: `apply` is given each of them with the state.
    /// A write quorum must hold them, and the commit index follows. An entry that is in hand is finished whatever the budget.
    ///
    /// Cost: nothing for each entry beside `apply` and reading its header.
    pub(crate) fn apply_through(
        &mut self,
        pool: &Pool,
        through: LogIndex,
        stint: Stint<'_>,
        mut apply: impl FnMut(&mut State, &Entry<'_>),
    ) -> Stop {
        let (first, mut stop) = (self.applied.index.next(), Stop::Done);
        if first > through {
            return stop;
        }
        // A list needs an item for each step, or a long one.
        let short_bytes_max = stint.entry_steps_max.map_or(usize::MAX, |steps| HEADER_BYTES + steps * size_of::<u32>());
        self.is_changing = true;
        self.state.clear_notifications();
        let mut change_count = self.state.change_count();
        'slices: for slice in self.log.slices(pool, first..=through, usize::MAX) {
            let mut entries = StoredEntries::new(slice);
            while let Some(entry) = entries.next() {
                if (entry.raw().len() > short_bytes_max || may_hide_work(&entry.raw()[HEADER_BYTES..], || entry.body()))
                    && let Some(steps_max) = stint.entry_steps_max
                    && is_long(&self.state, &entry, steps_max)
                {
                    stop = Stop::LongEntry;
                    break 'slices;
                }
                entries.next_slot().inspect(|slot| self.state.keys_in_progress().prefetch_table(*slot));
                debug_assert_eq!(entry.id().index, self.applied.index.next(), "entries follow each other");
                apply(&mut self.state, &entry);
                let before = core::mem::replace(&mut change_count, self.state.keys_in_progress().change_count());
                if change_count == before {
                    stint.budget.spend(self.state.take_extra_steps());
                    self.effects.note_idle(entry.id().index, self.log.first());
                    self.outages.record(&entry, self.log.first());
                    if let Some(effect) = self.state.take_effect() {
                        self.effects.record(entry.id().index, effect, &self.log);
                    }
                } else if !self.state.entry_details().is_empty() {
                    self.effects.record_details(entry.id().index, self.state.entry_details(), &self.log);
                }
                (self.applied, self.time) = (entry.id(), entry.time());
                self.notes.note(self.applied.index, self.state.digest());
                if !stint.budget.spend(1 + entry.raw().len() / BYTES_PER_STEP) && self.applied.index < through {
                    stop = Stop::Spent;
                    break 'slices;
                }
            }
        }
        if let Some(publications) = self.state.publications_mut() {
            self.effects.record_messages(publications);
        }
        if !self.state.is_whole() {
            // Of keys that the snapshot has not reached yet, they changed none here.
            self.effects.forget_through(self.applied.index);
        }
        self.is_changing = false;
        self.advance_commit(self.applied.index);
        stop
    }

    /// Begins or continues the next entry, which is long. Returns whether [`Replica::apply_through`] can end it quickly, as it then must.
    pub(crate) fn advance_entry(&mut self, pool: &Pool, stint: Stint<'_>) -> bool {
        let entry = self.log.entry(pool, self.applied.index.next()).expect("it is not applied, so it is in the log");
        let command = Command::decode(entry.body()).expect("entries hold checked commands");
        self.is_changing = true;
        let is_ready = self.state.advance(
            (entry.id(), entry.slot(), entry.time()),
            &command,
            stint.entry_steps_max.unwrap_or(0),
            stint.budget,
        );
        self.is_changing = false;
        is_ready
    }

    /// Lowers the commit index to what is applied. The entries stay, and the next leader commits them again.
    pub(crate) fn forget_unapplied_commits(&mut self) {
        self.commit = self.applied.index;
        self.log.unpublish(self.commit);
    }

    /// Whether expired keys are piling up. Caches and other threads cannot check deadlines, so they get no read lease
    /// meanwhile.
    pub(crate) fn is_sweep_behind(&self, read_lease: core::time::Duration) -> bool {
        self.state.has_overdue_keys(LogTime(self.time.0.saturating_sub(nanos(read_lease) / 2)))
    }

    /// Returns what to tell a leader of the state.
    pub(crate) fn digest_to_report(&self) -> Note {
        self.notes.to_report(self.applied.index, self.log.last())
    }

    /// Takes the state of a copy and keeps the log; what the copy has not applied and this replica knows to be committed is
    /// applied from there. Returns the rest of the copy.
    pub(crate) fn take_state(&mut self, mut copy: Self) -> Self {
        assert!(copy.applied.index >= self.log.base().index, "what follows the state has left the log");
        core::mem::swap(&mut self.state, &mut copy.state);
        core::mem::swap(&mut self.notes, &mut copy.notes);
        core::mem::swap(&mut self.effects, &mut copy.effects);
        self.keep_renewals(&mut copy);
        (self.applied, self.time, self.recorded) = (copy.applied, copy.time, None);
        self.advance_commit(copy.commit);
        copy
    }

    /// Takes over the lease renewals of the replica being replaced, which may have acknowledged them.
    pub(crate) fn keep_renewals(&mut self, before: &mut Self) {
        core::mem::swap(self.state.renewals_mut(), before.state.renewals_mut());
    }

    /// Applies the committed entries through `through`, and answers no one.
    pub(crate) fn apply_silently(&mut self, pool: &Pool, through: LogIndex) {
        let (mut budget, through) = (Budget::UNLIMITED, through.min(self.commit));
        let stint = Stint { budget: &mut budget, entry_steps_max: None };
        self.apply_through(pool, through, stint, |state, entry| apply(state, entry, &mut AnswerSink::discard()));
    }

    /// Has the entries that are not committed be born anew.
    #[cfg(feature = "planted")]
    pub(crate) fn restamp(&mut self, pool: &mut Pool, epoch: crate::base::ids::Epoch) {
        let mut entries = Vec::new();
        self.visit_uncommitted(pool, |entry| entries.push((entry.header(), entry.body().to_vec())));
        self.log.cut(pool, self.commit.next());
        for (header, body) in entries {
            let stamp =
                crate::storage::log::EntryStamp { epoch, time: header.time, kind: header.kind, slot: header.slot };
            self.log.append(pool, stamp, &[&body]).expect("they had room before");
        }
    }

    /// Whether an entry in `first..=last` may change keys of a slot. Also true if the range is trimmed or too long to
    /// scan.
    ///
    /// Cost: O([`LOOKED_AT_MAX`]) headers of entries.
    pub(crate) fn changes(&self, pool: &Pool, slot: Slot, first: LogIndex, last: LogIndex) -> bool {
        if first > last {
            return false;
        }
        if first < self.log.first() || last.0 - first.0 >= LOOKED_AT_MAX {
            return true;
        }
        let mut entries = self.log.slices(pool, first..=last, usize::MAX).flat_map(StoredEntries::new);
        entries.any(|entry| {
            let changes_all = || Command::decode(entry.body()).is_ok_and(|command| command.changes_all());
            match entry.kind() {
                EntryKind::Command => entry.slot() == slot || changes_all(),
                // It advances the key clock.
                EntryKind::View => !entry.body().is_empty(),
            }
        })
    }

    /// Calls `visit` for each entry that is not committed, in order.
    pub(crate) fn visit_uncommitted(&self, pool: &Pool, visit: impl FnMut(&Entry<'_>)) {
        self.visit_from(pool, self.commit.next(), visit);
    }

    /// Calls `visit` for each entry from `first` on, in order.
    pub(crate) fn visit_from(&self, pool: &Pool, first: LogIndex, visit: impl FnMut(&Entry<'_>)) {
        self.visit_until(pool, first, self.log.last(), visit);
    }

    /// Calls `visit` for each entry from `first` through `last`, which must be in the log, in order.
    pub(crate) fn visit_until(&self, pool: &Pool, first: LogIndex, last: LogIndex, mut visit: impl FnMut(&Entry<'_>)) {
        if first <= last {
            let slices = self.log.slices(pool, first..=last, usize::MAX);
            slices.flat_map(StoredEntries::new).for_each(|entry| visit(&entry));
        }
    }

    /// Calls `visit` for each committed entry from `first` on, in order, until it breaks off; `first` must not lie before the log.
    pub(crate) fn visit_committed(
        &self,
        pool: &Pool,
        first: LogIndex,
        mut visit: impl FnMut(&Entry<'_>) -> ControlFlow<()>,
    ) {
        let last = self.commit.min(self.log.last());
        if first <= last {
            let mut entries = self.log.slices(pool, first..=last, usize::MAX).flat_map(StoredEntries::new);
            while entries.next().is_some_and(|entry| visit(&entry).is_continue()) {}
        }
    }

    /// Checks the invariants that cost time.
    ///
    /// # Panics
    /// If one does not hold.
    pub(crate) fn check(&self) {
        assert!(self.applied.index <= self.commit, "Index order: applied {} past commit {}", self.applied, self.commit);
        assert!(self.commit <= self.log.last(), "Index order: commit {} past last {}", self.commit, self.log.last());
        assert!(self.log.base().index <= self.applied.index, "unapplied entries were released");
        assert_eq!(self.slots, self.state.slots());
        self.state.check();
    }
}

/// Applies one entry.
pub(crate) fn apply(state: &mut State, entry: &Entry<'_>, answer: &mut AnswerSink<'_>) {
    match entry.kind() {
        EntryKind::View => {
            if let Some(clock) = Command::decode(entry.body()).ok().as_ref().and_then(KeyClock::of_tick) {
                state.set_key_clock(clock);
            }
        }
        EntryKind::Command => {
            // Checked where it entered the cluster, covered by checksums since: if it does not decode, we are wrong.
            let command = Command::decode(entry.body()).expect("entries hold checked commands");
            // Planted bug 28: the replica that answers uses its own clock.
            let time = if planted::is(planted::common::APPLIED_BY_OWN_CLOCK) && answer.is_wanted() {
                entry.time().after(1)
            } else {
                entry.time()
            };
            if entry.has_serial() || command.op == Op::Settle {
                state.apply_with_receipt((entry.id(), entry.slot(), time), entry.serial(), &command, answer);
            } else {
                state.apply(entry.id(), entry.slot(), time, &command, answer);
            }
            poison::check("panic:apply", || command.routing_key());
        }
    }
}

#[inline(never)]
fn is_long(state: &State, entry: &Entry<'_>, steps_max: usize) -> bool {
    let at = (entry.id(), entry.slot(), entry.time());
    !state.is_mid_entry()
        && entry.kind() == EntryKind::Command
        && Command::decode(entry.body()).is_ok_and(|command| state.is_long(at, &command, steps_max))
        // Its command is not executed.
        && !(entry.has_serial() && entry.serial().is_inquiry())
}

/// Whether the entries of an append are what [`Append::entries`] promises, but for their checksums.
fn is_well_formed(append: &Append<'_>) -> bool {
    let mut previous = append.prev;
    Entries::new(append.entries).all(|entry| {
        let Ok(entry) = entry else { return false };
        let id = entry.id();
        let follows = id.index == previous.index.next() && id.epoch >= previous.epoch;
        previous = id;
        follows && (entry.kind() != EntryKind::Command || Command::check(entry.body()).is_ok())
    })
}
