//! A table of records of one kind, such as leases, staged writes, pending requests or stored replies.
//!
//! Each record has a slot, a name and one canonical encoding. [`Record::encode`] provides the bytes for snapshots,
//! digests and memory accounting, so a new kind of record gets those, scrubbing and expiry by implementing one trait.
//!
//! Rows live in a slab, and the indexes hold only row numbers, because rows are large and B-tree nodes are a third
//! empty. Row numbers differ between replicas, so replicated behaviour must not depend on them.
//!
//! # Invariants
//! - I1. `digest` is the wrapping sum of all records' digests, and `used_bytes` the sum of their sizes.
//! - I2. A record is listed in `due` iff it has a due time, under that time less its row's `lag_ns`. Only [`Table::update`]
//!   leaves a lag. Lags differ between replicas, so an entry [corrects](Table::correct_due) them before it asks what is due.
//! - I3. `slots` has no empty slot, and indexes every row by name. A slot's `bytes` counts its names and records.
//! - I4. `running` counts the records for which `is_running` holds.
//! - I5. A record is in `owned` iff it has an owner, under that owner.
//! - I6. `lagging_count` counts the rows with a lag, and is at most [`LAGGING_MAX`].
//!
//! # Time and units
//! Log time. The table does nothing when a record is due; the leader appends a command.

mod index;
mod parts;
mod recent;

use core::hash::{Hash, Hasher};
use core::ops::{Bound, RangeBounds};
use std::hash::DefaultHasher;

use self::index::{Index, Summary};
use self::recent::RecentRows;
use super::keys::key::Key;
use super::keys::kv::{digest_of_bytes, digest_of_named_record, digest_of_record};
use super::keys::precopy::Trackers;
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::util::lazy_box::{Empty, LazyBox};
use crate::util::slab::Slab;

pub(super) use super::keys::precopy::Changed;
pub(super) use parts::{Divisible, Part, SlotRecords};

/// Bytes counted for each record beside the bytes of its name and its own: its share of the table.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 128;

/// Bytes of records in one slot beyond which commands that can be refused add none.
pub(super) const SLOT_BYTES_MAX: usize = 96 << 20;

/// How many rows may have a lag. One entry may have to correct them all, because a leader that has other lags, or none, cannot
/// tell how many precede its bound. Correcting this many takes about as long as forgetting a full batch of replies.
const LAGGING_MAX: usize = 4_000;

/// What a table holds.
pub(super) trait Record: Sized {
    /// Tells this kind from others in snapshots and digests.
    const KIND: u8;

    /// Appends the canonical encoding: equal records have equal bytes.
    fn encode(&self, out: &mut Vec<u8>);

    /// Reads what [`Record::encode`] has written; `None` for anything else.
    fn decode(bytes: &[u8]) -> Option<Self>;

    /// Whether a record of a snapshot may have this name.
    fn is_name(_name: &[u8]) -> bool {
        true
    }

    /// Returns the part of an encoding that replicas must agree on.
    fn digested(bytes: &[u8]) -> &[u8] {
        bytes
    }

    /// When the leader has to do something about it.
    fn due(&self) -> Option<LogTime>;

    /// Changes the due time without changing the encoding. Needed only for records that can be postponed.
    fn postpone(&mut self, _due: LogTime) {}

    /// Moves its times `ns` later, because the clock of its group jumps ahead by that much.
    fn delay(&mut self, _ns: u64) {}

    /// Whether a client relies on the due time, so that it must stay accurate across a failover.
    fn is_running(&self) -> bool {
        false
    }

    /// The owner under which the record is indexed, if any.
    fn owner(&self) -> Option<&[u8]> {
        None
    }

    /// Bytes that it will need elsewhere: they count against the limit on memory from now on.
    fn reserved_bytes(&self) -> usize {
        0
    }
}

/// Takes kind, name and bytes of a record.
pub(super) type Push<'a> = dyn FnMut(u8, &[u8], &[u8]) + 'a;

/// A table of any kind.
pub(super) trait AnyTable {
    /// Whether it holds records of this [`Record::KIND`].
    fn has_kind(&self, kind: u8) -> bool;

    /// Whether a slot has records.
    fn has(&self, slot: Slot) -> bool;

    /// Calls `push` with kind, name and bytes of each record of a slot.
    ///
    /// # Errors
    /// A record does not have the digest that was kept of it: memory is damaged.
    fn take(&self, slot: Slot, push: &mut Push<'_>) -> Result<(), Changed>;

    /// Installs a record of a snapshot; returns whether it is one, and new.
    fn install(&mut self, slot: Slot, kind: u8, name: &[u8], bytes: &[u8]) -> bool;

    /// Forgets all records of a slot.
    fn clear(&mut self, slot: Slot);

    /// See [`Record::delay`].
    fn delay(&mut self, ns: u64);

    /// Goes through records until `budget`, counted in records, is spent; returns whether it has come to the end.
    ///
    /// # Errors
    /// As [`AnyTable::take`].
    fn scrub(&mut self, budget: &mut i64) -> Result<bool, Changed>;

    /// Computes anew what is kept of all records, and compares (I1 to I6).
    ///
    /// # Panics
    /// If something does not hold.
    fn check(&self);
}

/// What the state needs to know of a table after each entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) digest: u64,
    pub(super) used_bytes: usize,
    /// How many records are [running](Record::is_running).
    pub(super) running: usize,
    pub(super) next_due: Option<LogTime>,
    /// Whether any read-through key is pinned.
    pub(super) has_pins: bool,
    pub(super) has_watches: bool,
    /// Whether any instance of a machine has pending events.
    pub(super) has_events: bool,
}

impl Totals {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            digest: self.digest.wrapping_add(other.digest),
            used_bytes: self.used_bytes + other.used_bytes,
            running: self.running + other.running,
            next_due: self.next_due.into_iter().chain(other.next_due).min(),
            has_pins: self.has_pins || other.has_pins,
            has_watches: self.has_watches || other.has_watches,
            has_events: self.has_events || other.has_events,
        }
    }
}

/// Reads the numbers that records begin with, little-endian; returns what is behind them too.
pub(super) fn numbers<const N: usize>(bytes: &[u8]) -> Option<([u64; N], &[u8])> {
    let (numbers, rest) = bytes.split_at_checked(8 * N)?;
    let (numbers, _) = numbers.as_chunks::<8>();
    Some((core::array::from_fn(|n| u64::from_le_bytes(numbers[n])), rest))
}

/// Records of one kind, indexed by slot and name, by due time and by owner.
#[derive(Debug)]
pub(super) struct Table<R> {
    rows: Slab<Row<R>>,
    index: Index,
    recent: RecentRows,
    lagging_count: usize,
    scratch: Vec<u8>,
    trackers: Trackers<Part, Slot>,
}

#[derive(Debug)]
struct Row<R> {
    slot: Slot,
    name: Key,
    record: R,
    digest: u64,
    /// Of the name and the record.
    bytes: u32,
    /// How long before its due time it is listed (I2).
    lag_ns: u64,
}

impl<R> Row<R> {
    fn parts(&self) -> (Slot, &[u8], &R) {
        (self.slot, self.name.as_bytes(), &self.record)
    }
}

impl<R: Record> Row<R> {
    /// Writes the record to `bytes`, which are emptied before. `name` is the one it is found by.
    ///
    /// # Errors
    /// They do not have the digest that was kept of them.
    fn checked(&self, name: &Key, bytes: &mut Vec<u8>) -> Result<(), Changed> {
        bytes.clear();
        self.record.encode(bytes);
        let digest = digest_of_record(R::KIND, name.as_bytes(), R::digested(bytes));
        if digest == self.digest && *name == self.name { Ok(()) } else { Err(Changed) }
    }

    /// Returns the time under which it is listed (I2).
    fn listed(&self) -> Option<LogTime> {
        self.record.due().map(|due| LogTime(due.0 - self.lag_ns))
    }

    fn summary(&self) -> Summary {
        Summary {
            slot: self.slot,
            digest: self.digest,
            bytes: self.bytes as usize,
            used_bytes: RECORD_OVERHEAD_BYTES + self.bytes as usize + self.record.reserved_bytes(),
            is_running: self.record.is_running(),
            due: self.listed(),
            owner: self.record.owner().map(hash_of),
        }
    }
}

impl<R> Default for Table<R> {
    fn default() -> Self {
        Self::new()
    }
}

impl<R: 'static> Empty for Table<R> {
    const EMPTY: &'static Self = &Self::new();
}

impl<R> Table<R> {
    const fn new() -> Self {
        Self {
            rows: Slab::new(),
            index: Index::new(),
            recent: RecentRows::new(),
            lagging_count: 0,
            scratch: Vec::new(),
            trackers: Trackers::new(),
        }
    }
}

impl<R: Record> Table<R> {
    pub(super) fn totals(&self) -> Totals {
        self.index.totals()
    }

    pub(super) fn digest(&self) -> u64 {
        self.index.digest()
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.index.used_bytes()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Returns how many of the records run.
    pub(super) fn running(&self) -> usize {
        self.index.running()
    }

    /// Whether a slot has so many records that more have to wait.
    pub(super) fn is_full(&self, slot: Slot) -> bool {
        !self.has_room(slot, 0)
    }

    /// Whether a slot would not be full with `bytes` more.
    #[inline]
    pub(super) fn has_room(&self, slot: Slot, bytes: usize) -> bool {
        // Most tables are smaller than one slot may be, which spares the look-up.
        self.used_bytes() + bytes < SLOT_BYTES_MAX || self.index.bytes_of(slot) + bytes < SLOT_BYTES_MAX
    }

    /// Returns how many records a slot has.
    pub(super) fn len_of(&self, slot: Slot) -> usize {
        self.index.len_of(slot)
    }

    pub(super) fn get(&self, slot: Slot, name: &[u8]) -> Option<&R> {
        if !self.recent.is_empty()
            && let Some((_, row)) = self.recent_row(slot, (name, digest_of_bytes(name)))
        {
            return Some(&row.record);
        }
        Some(&self.row(self.index.get(slot, name)?).record)
    }

    #[inline(always)]
    fn recent_row(&self, slot: Slot, (name, name_digest): (&[u8], u64)) -> Option<(u32, &Row<R>)> {
        let number = self.recent.guess(slot, name_digest)?;
        let row = self.rows.get(number).filter(|row| row.slot == slot && row.name.as_bytes() == name)?;
        Some((number, row))
    }

    fn row(&self, number: u32) -> &Row<R> {
        self.rows.get(number).expect("I2, I3, I5: it is there until it is in none of them")
    }

    /// Iterates over all records, in the order of slot and name.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Slot, &[u8], &R)> {
        self.index.iter().map(|number| self.row(number).parts())
    }

    /// Iterates over the slots in a range that have records.
    pub(super) fn slots(&self, range: impl RangeBounds<Slot>) -> impl DoubleEndedIterator<Item = Slot> {
        self.index.slots(range)
    }

    /// Iterates over the records of a slot whose names are in a range.
    pub(super) fn range<'a>(
        &'a self,
        slot: Slot,
        names: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = (&'a [u8], &'a R)> + use<'a, R> {
        self.index.range(slot, names).map(|(name, number)| (name.as_bytes(), &self.row(*number).record))
    }

    /// Iterates over what is `owner`'s, in any order.
    pub(super) fn owned_by(&self, owner: &[u8]) -> impl Iterator<Item = (Slot, &[u8], &R)> {
        let rows = self.index.owned_by(hash_of(owner)).map(|number| self.row(number));
        rows.filter(move |row| row.record.owner() == Some(owner)).map(Row::parts)
    }

    /// Returns whose a record is.
    pub(super) fn owner_of(&self, slot: Slot, name: &[u8]) -> Option<Vec<u8>> {
        self.get(slot, name).and_then(Record::owner).map(<[u8]>::to_vec)
    }

    /// Has a record be due at another time.
    pub(super) fn postpone(&mut self, slot: Slot, name: &[u8], due: LogTime) {
        let Some(number) = self.index.get(slot, name) else { return };
        let row = self.rows.get_mut(number).expect("I3");
        if let Some(before) = row.listed() {
            row.record.postpone(due);
            self.lagging_count -= usize::from(row.lag_ns > 0);
            row.lag_ns = 0;
            self.index.postpone(number, before, due);
        }
    }

    /// Returns when the next record is due, or an earlier time if it has a lag (I2).
    pub(super) fn next_due(&self) -> Option<LogTime> {
        self.index.next_due()
    }

    /// Iterates over what is due at or before `time`, earliest first. On the order of what is due at one time replicas do not agree.
    ///
    /// A record with a lag appears under the time of its listing, until that is [corrected](Table::correct_due).
    pub(super) fn due(&self, time: LogTime) -> impl Iterator<Item = (LogTime, Slot, &[u8])> {
        self.index.due(time).map(|(at, number)| {
            let (slot, name, _) = self.row(*number).parts();
            (*at, slot, name)
        })
    }

    /// Returns a bound, in the order of time, slot and name, on the first `max` records that are listed at or before `time`.
    /// If there are no others, it covers all that is due by then. Its time is never after `time`.
    pub(super) fn due_bound(&self, time: LogTime, max: usize) -> Option<(LogTime, Slot, &[u8])> {
        let is_all = self.index.due(time).nth(max).is_none();
        let bounds = self.index.due(time).take(max).map(|&(listed, number)| {
            let row = self.row(number);
            let due = listed.after(row.lag_ns);
            (if is_all && due <= time { due } else { listed }, row.slot, row.name.as_bytes())
        });
        bounds.max()
    }

    /// Moves the records that are listed at or before `time` to their due times, so that [`Table::due`] is exact up to it.
    ///
    /// Cost: a look at each of them, and at most [`LAGGING_MAX`] moves.
    pub(super) fn correct_due(&mut self, time: LogTime) {
        let lagging: Vec<(LogTime, u32)> =
            self.index.due(time).copied().filter(|(_, number)| self.row(*number).lag_ns > 0).collect();
        self.lagging_count -= lagging.len();
        for (listed, number) in lagging {
            let lag_ns = core::mem::take(&mut self.rows.get_mut(number).expect("I2").lag_ns);
            self.index.postpone(number, listed, listed.after(lag_ns));
        }
    }

    /// Lets `change` insert, update or remove the record with this name.
    ///
    /// Cost: two look-ups, and the digest of the record.
    pub(super) fn change<T>(&mut self, slot: Slot, name: &[u8], change: impl FnOnce(&mut Option<R>) -> T) -> T {
        let mut record = self.remove(slot, name);
        let result = change(&mut record);
        match record {
            Some(record) => self.put(slot, name, record),
            None => self.index.prune(slot),
        }
        result
    }

    /// Stores the record that `make` derives from the present one, if any; `None` changes nothing. A record that is now due
    /// later may get a lag (I2).
    ///
    /// Cost: at most one look-up if the name is there, and the digest of the record.
    pub(super) fn update(&mut self, slot: Slot, name: &[u8], now: LogTime, make: impl FnOnce(Option<&R>) -> Option<R>) {
        let name_digest = digest_of_bytes(name);
        let (number, row) = if let Some(recent) = self.recent_row(slot, (name, name_digest)) {
            recent
        } else if let Some(number) = self.index.get(slot, name) {
            self.recent.insert((slot, name_digest), number, self.rows.len());
            (number, self.row(number))
        } else {
            return make(None).map_or((), |record| self.put(slot, name, record));
        };
        let Some(record) = make(Some(&row.record)) else { return };
        let (digest, bytes) = self.record_change(slot, (name, name_digest), &record);
        let row = self.rows.get_mut(number).expect("I3");
        let before = row.summary();
        let other_count = self.lagging_count - usize::from(row.lag_ns > 0);
        let lag_ns = before.due.zip(record.due()).map_or(0, |times| lag_of(times, now));
        row.lag_ns = if other_count < LAGGING_MAX { lag_ns } else { 0 };
        self.lagging_count = other_count + usize::from(row.lag_ns > 0);
        (row.record, row.digest, row.bytes) = (record, digest, bytes);
        self.index.update(number, &before, &row.summary());
    }

    /// Stores a record, in place of any with this name.
    ///
    /// Cost: one look-up, and the digest of the record.
    pub(super) fn put(&mut self, slot: Slot, name: &[u8], record: R) {
        let (digest, bytes) = self.record_change(slot, (name, digest_of_bytes(name)), &record);
        let row = Row { slot, name: Key::new(name), record, digest, bytes, lag_ns: 0 };
        let (key, summary) = (row.name.clone(), row.summary());
        if let Some(replaced) = self.index.insert(key, &summary, self.rows.insert(row)) {
            let old = self.rows.remove(replaced).expect("I3");
            self.lagging_count -= usize::from(old.lag_ns > 0);
            self.index.forget(&old.summary(), replaced);
        }
    }

    /// Has the copies in progress send a record again, or its absence.
    pub(super) fn resend(&mut self, slot: Slot, name: &[u8]) {
        self.trackers.record_row(slot, R::KIND, name, 0);
    }

    /// Removes all records. Copies in progress are not told, as their receivers apply the same entry.
    pub(super) fn flush(&mut self) {
        *self = Self { trackers: core::mem::take(&mut self.trackers), ..Self::new() };
    }

    /// Takes a record out, and leaves its slot (I3).
    fn remove(&mut self, slot: Slot, name: &[u8]) -> Option<R> {
        let mut removed: Option<Row<R>> = None;
        self.index.remove(slot, name, |number| removed.insert(self.rows.remove(number).expect("I3")).summary());
        let row = removed?;
        self.lagging_count -= usize::from(row.lag_ns > 0);
        self.resend(slot, name);
        Some(row.record)
    }

    /// Tells the copies in progress of a new record. Returns its digest, and its length with the name.
    #[inline]
    fn record_change(&mut self, slot: Slot, (name, name_digest): (&[u8], u64), record: &R) -> (u64, u32) {
        self.scratch.clear();
        record.encode(&mut self.scratch);
        let len = self.scratch.len();
        self.trackers.record_row(slot, R::KIND, name, len);
        let bytes = u32::try_from(name.len() + len).expect("commands are far below 4 GiB");
        (digest_of_named_record(R::KIND, name_digest, R::digested(&self.scratch)), bytes)
    }
}

impl<R: Record + 'static> AnyTable for LazyBox<Table<R>> {
    fn has_kind(&self, kind: u8) -> bool {
        kind == R::KIND
    }

    fn has(&self, slot: Slot) -> bool {
        Table::has(self, slot)
    }

    fn take(&self, slot: Slot, push: &mut Push<'_>) -> Result<(), Changed> {
        Table::take(self, slot, push)
    }

    fn install(&mut self, slot: Slot, kind: u8, name: &[u8], bytes: &[u8]) -> bool {
        Table::install(self, slot, kind, name, bytes)
    }

    fn clear(&mut self, slot: Slot) {
        self.existing_mut().into_iter().for_each(|table| table.clear(slot));
    }

    fn delay(&mut self, ns: u64) {
        self.existing_mut().into_iter().for_each(|table| table.delay(ns));
    }

    fn scrub(&mut self, budget: &mut i64) -> Result<bool, Changed> {
        self.existing_mut().map_or(Ok(true), |table| table.scrub(budget))
    }

    fn check(&self) {
        Table::check(self);
    }
}

impl<R: Record> AnyTable for Table<R> {
    fn has_kind(&self, kind: u8) -> bool {
        kind == R::KIND
    }

    fn has(&self, slot: Slot) -> bool {
        self.index.len_of(slot) > 0
    }

    fn take(&self, slot: Slot, push: &mut Push<'_>) -> Result<(), Changed> {
        let mut bytes = Vec::new();
        for (name, number) in self.index.range(slot, (Bound::Unbounded, Bound::Unbounded)) {
            self.row(*number).checked(name, &mut bytes)?;
            push(R::KIND, name.as_bytes(), &bytes);
        }
        Ok(())
    }

    fn install(&mut self, slot: Slot, _kind: u8, name: &[u8], bytes: &[u8]) -> bool {
        let Some(record) = R::decode(bytes).filter(|_| R::is_name(name)) else { return false };
        let is_new = self.get(slot, name).is_none();
        if is_new {
            self.put(slot, name, record);
        }
        is_new
    }

    fn clear(&mut self, slot: Slot) {
        for (slot, name) in self.index.names(slot..=slot) {
            self.remove(slot, name.as_bytes());
        }
        self.index.prune(slot);
    }

    fn delay(&mut self, ns: u64) {
        for (slot, name) in self.index.names(..) {
            self.change(slot, name.as_bytes(), |record| record.iter_mut().for_each(|record| record.delay(ns)));
        }
    }

    fn scrub(&mut self, budget: &mut i64) -> Result<bool, Changed> {
        self.index
            .scrub(budget, &mut |name, number| self.rows.get(number).expect("I3").checked(name, &mut self.scratch))
    }

    fn check(&self) {
        self.index.check(self.rows.len(), &|name, number| {
            let (row, mut bytes) = (self.row(number), Vec::new());
            assert!(row.checked(name, &mut bytes).is_ok(), "I1: {name:?}");
            assert!(R::decode(&bytes).is_some(), "a record is what it writes: {name:?}");
            row.summary()
        });
        let lagging_count = self.index.iter().filter(|number| self.row(*number).lag_ns > 0).count();
        assert_eq!(lagging_count, self.lagging_count, "I6");
        assert!(lagging_count <= LAGGING_MAX, "I6: {lagging_count}");
    }
}

/// Returns the lag with which a record keeps its listing, or 0 to list it anew.
///
/// The listing stays while it lies in the later half of the time that the record has left. A record that is replaced often
/// thus moves twice in a lifetime, and its listing never comes due.
fn lag_of((listed, due): (LogTime, LogTime), now: LogTime) -> u64 {
    due.0.checked_sub(listed.0).filter(|lag_ns| *lag_ns <= listed.0.saturating_sub(now.0)).unwrap_or(0)
}

/// Returns a number under which an owner is found; nothing else depends on which it is.
fn hash_of(owner: &[u8]) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(owner);
    u32::try_from(hasher.finish() >> 32).expect("the upper half")
}

/// The digest stands for all records, as it does between replicas.
impl<R> Hash for Table<R> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.index.digest(), self.index.used_bytes()).hash(state);
    }
}

#[cfg(test)]
mod tests;
