//! The indexes and sums of a [table](super), whose invariants they keep. They are compiled once for all kinds of record.

use core::ops::{Bound, RangeBounds};
use std::collections::{BTreeMap, BTreeSet};

use super::{Changed, Totals};
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::keys::key::Key;
use crate::util::id_map::IdMap;

/// Row numbers by slot and name, by due time and by owner.
#[derive(Debug)]
pub(super) struct Index {
    rows: IdMap<Slot, Rows>,
    /// The keys of `rows`, in order.
    slots: BTreeSet<Slot>,
    due: BTreeSet<(LogTime, u32)>,
    /// Keyed by a hash of the owner, which is smaller than the name.
    owned: BTreeSet<(u32, u32)>,
    digest: u64,
    used_bytes: usize,
    running: usize,
    /// Where the scrub is.
    scrubbed: Option<(Slot, Key)>,
}

/// The records of one slot.
#[derive(Debug, Default)]
struct Rows {
    names: BTreeMap<Key, u32>,
    /// Bytes of names and records, without what is counted for each beside them.
    bytes: usize,
}

/// What the index needs to know of a row.
pub(super) struct Summary {
    pub(super) slot: Slot,
    pub(super) digest: u64,
    /// Of the name and the record.
    pub(super) bytes: usize,
    pub(super) used_bytes: usize,
    pub(super) is_running: bool,
    /// The time under which it is listed (I2).
    pub(super) due: Option<LogTime>,
    /// The hash of the owner.
    pub(super) owner: Option<u32>,
}

/// Verifies the row with this name and number.
type Verify<'a> = dyn FnMut(&Key, u32) -> Result<(), Changed> + 'a;

impl Index {
    pub(super) const fn new() -> Self {
        Self {
            rows: IdMap::new(),
            slots: BTreeSet::new(),
            due: BTreeSet::new(),
            owned: BTreeSet::new(),
            digest: 0,
            used_bytes: 0,
            running: 0,
            scrubbed: None,
        }
    }

    #[inline]
    pub(super) fn totals(&self) -> Totals {
        let Self { digest, used_bytes, running, .. } = *self;
        Totals { digest, used_bytes, running, next_due: self.next_due(), ..Totals::default() }
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    pub(super) fn running(&self) -> usize {
        self.running
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn len_of(&self, slot: Slot) -> usize {
        self.rows.get(&slot).map_or(0, |rows| rows.names.len())
    }

    pub(super) fn bytes_of(&self, slot: Slot) -> usize {
        self.rows.get(&slot).map_or(0, |rows| rows.bytes)
    }

    #[inline]
    pub(super) fn get(&self, slot: Slot, name: &[u8]) -> Option<u32> {
        let names = &self.rows.get(&slot)?.names;
        Key::inline(name).map_or_else(|| names.get(name), |key| names.get(&key)).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u32> {
        self.rows_in(..).flat_map(|(_, rows)| rows.names.values()).copied()
    }

    fn rows_in(&self, slots: impl RangeBounds<Slot>) -> impl Iterator<Item = (&Slot, &Rows)> {
        self.slots.range(slots).map(|slot| (slot, &self.rows[slot]))
    }

    pub(super) fn slots(&self, range: impl RangeBounds<Slot>) -> impl DoubleEndedIterator<Item = Slot> {
        self.slots.range(range).copied()
    }

    pub(super) fn range<'a>(
        &'a self,
        slot: Slot,
        names: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a u32)> + use<'a> {
        self.rows.get(&slot).map(|rows| rows.names.range::<[u8], _>(names)).unwrap_or_default()
    }

    pub(super) fn names(&self, slots: impl RangeBounds<Slot>) -> Vec<(Slot, Key)> {
        self.rows_in(slots).flat_map(|(slot, rows)| rows.names.keys().map(|name| (*slot, name.clone()))).collect()
    }

    pub(super) fn owned_by(&self, owner: u32) -> impl Iterator<Item = u32> {
        self.owned.range((owner, 0)..=(owner, u32::MAX)).map(|(_, number)| *number)
    }

    #[inline]
    pub(super) fn next_due(&self) -> Option<LogTime> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(super) fn due(&self, time: LogTime) -> impl Iterator<Item = &(LogTime, u32)> {
        self.due.range(..=(time, u32::MAX))
    }

    pub(super) fn postpone(&mut self, number: u32, from: LogTime, to: LogTime) {
        self.due.remove(&(from, number));
        self.due.insert((to, number));
    }

    /// Returns the row that has had this name, which must then be [forgotten](Index::forget).
    #[must_use]
    pub(super) fn insert(&mut self, name: Key, row: &Summary, number: u32) -> Option<u32> {
        self.add(row, number);
        let rows = self.rows.entry(row.slot).or_insert_with(|| {
            self.slots.insert(row.slot);
            Rows::default()
        });
        rows.bytes += row.bytes;
        rows.names.insert(name, number)
    }

    /// Subtracts a row whose name belongs to another now.
    pub(super) fn forget(&mut self, row: &Summary, number: u32) {
        self.rows.get_mut(&row.slot).expect("I3").bytes -= row.bytes;
        self.subtract(row, number);
    }

    /// Accounts for a row whose record was replaced.
    #[inline(always)]
    pub(super) fn update(&mut self, number: u32, before: &Summary, after: &Summary) {
        if before.bytes != after.bytes {
            let rows = self.rows.get_mut(&after.slot).expect("I3");
            rows.bytes = rows.bytes + after.bytes - before.bytes;
        }
        if (before.due, before.owner) == (after.due, after.owner) {
            self.digest = self.digest.wrapping_sub(before.digest).wrapping_add(after.digest);
            self.used_bytes = self.used_bytes + after.used_bytes - before.used_bytes;
            self.running = self.running + usize::from(after.is_running) - usize::from(before.is_running);
        } else {
            self.subtract(before, number);
            self.add(after, number);
        }
    }

    /// Removes a name, if it is there, and has `take` remove its row. The slot stays until it is [pruned](Index::prune).
    pub(super) fn remove(&mut self, slot: Slot, name: &[u8], take: impl FnOnce(u32) -> Summary) {
        let Some(rows) = self.rows.get_mut(&slot) else { return };
        let Some(number) = rows.names.remove(name) else { return };
        let row = take(number);
        rows.bytes -= row.bytes;
        self.subtract(&row, number);
    }

    fn add(&mut self, row: &Summary, number: u32) {
        self.digest = self.digest.wrapping_add(row.digest);
        self.used_bytes += row.used_bytes;
        self.running += usize::from(row.is_running);
        self.due.extend(row.due.map(|due| (due, number)));
        self.owned.extend(row.owner.map(|owner| (owner, number)));
    }

    fn subtract(&mut self, row: &Summary, number: u32) {
        self.digest = self.digest.wrapping_sub(row.digest);
        self.used_bytes -= row.used_bytes;
        self.running -= usize::from(row.is_running);
        if let Some(owner) = row.owner {
            self.owned.remove(&(owner, number));
        }
        if let Some(due) = row.due {
            self.due.remove(&(due, number));
        }
    }

    /// Removes a slot if it is empty (I3).
    pub(super) fn prune(&mut self, slot: Slot) {
        if self.rows.get(&slot).is_some_and(|rows| rows.names.is_empty()) {
            self.rows.remove(&slot);
            self.slots.remove(&slot);
        }
    }

    /// See [`AnyTable::scrub`](super::AnyTable::scrub).
    pub(super) fn scrub(&mut self, budget: &mut i64, verify: &mut Verify<'_>) -> Result<bool, Changed> {
        let from = self.scrubbed.take();
        let first = from.as_ref().map_or(Slot(0), |(slot, _)| *slot);
        let mut last: Option<(Slot, &Key)> = None;
        for slot in self.slots.range(first..) {
            let names = &self.rows[slot].names;
            let after = match &from {
                Some((at, name)) if at == slot => Bound::Excluded(name.as_bytes()),
                Some(_) | None => Bound::Unbounded,
            };
            for (name, number) in names.range::<[u8], _>((after, Bound::Unbounded)) {
                if *budget <= 0 {
                    self.scrubbed = last.map(|(slot, name)| (slot, name.clone())).or(from);
                    return Ok(false);
                }
                *budget -= 1;
                verify(name, *number)?;
                last = Some((*slot, name));
            }
        }
        Ok(true)
    }

    /// See [`AnyTable::check`](super::AnyTable::check).
    pub(super) fn check(&self, row_count: usize, summarize: &dyn Fn(&Key, u32) -> Summary) {
        let (mut digest, mut used_bytes, mut due, mut owned, mut running) = (0_u64, 0, 0, 0, 0);
        assert_eq!(self.rows.len(), self.slots.len(), "I3");
        for (slot, rows) in self.rows_in(..) {
            assert!(!rows.names.is_empty(), "I3: {slot:?}");
            let mut bytes = 0;
            for (name, &number) in &rows.names {
                let row = summarize(name, number);
                assert_eq!(row.slot, *slot, "I3: {name:?}");
                digest = digest.wrapping_add(row.digest);
                bytes += row.bytes;
                used_bytes += row.used_bytes;
                running += usize::from(row.is_running);
                if let Some(at) = row.due {
                    assert!(self.due.contains(&(at, number)), "I2: {name:?}");
                    due += 1;
                }
                if let Some(owner) = row.owner {
                    assert!(self.owned.contains(&(owner, number)), "I5: {name:?}");
                    owned += 1;
                }
            }
            assert_eq!(bytes, rows.bytes, "I3: {slot:?}");
        }
        assert_eq!((digest, used_bytes, due), (self.digest, self.used_bytes, self.due.len()), "I1, I2");
        assert_eq!((running, owned), (self.running, self.owned.len()), "I4, I5");
        assert_eq!(self.iter().count(), row_count, "I3");
    }
}
