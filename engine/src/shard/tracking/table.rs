//! The readers of each tracked key, within a limit on their memory.
//!
//! A connection that stops tracking leaves its entries behind, since no index leads to them. A *sweep* removes those. Beyond the
//! limit, keys are evicted in rotation. Both take one key at a time.
//!
//! # Bounds
//! A sweep begins once 1/[`SWEEP_DIVISOR`] of the table may be left behind, so the reads that have added that much pay for it.
//! Reads in flight are never evicted, and may exceed the limit.

use core::ops::Bound::{Excluded, Unbounded};
use std::collections::BTreeMap;

use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::Instant;

/// The range of one CPU's limit.
const BYTES_MIN: usize = 256 << 10;
const BYTES_MAX: usize = 128 << 20;
/// Approximate overhead per tracked key.
pub(super) const KEY_OVERHEAD_BYTES: usize = 128;
/// The first node of a slot's tree, and its place among the slots.
const SLOT_OVERHEAD_BYTES: usize = 704;
const SWEEP_DIVISOR: usize = 8;

#[derive(Debug)]
pub(super) struct Table<C> {
    /// Indexed by slot, since bulk changes affect whole slots. No slot is empty.
    slots: BTreeMap<Slot, BTreeMap<Vec<u8>, Vec<Reader<C>>>>,
    bytes: usize,
    bytes_max: usize,
    /// The most that the entries of each connection can take.
    added_bytes: BTreeMap<C, usize>,
    /// The same for all that have stopped tracking since the last sweep began.
    left_bytes: usize,
    is_sweeping: bool,
    swept: Hand,
    evicted: Hand,
    /// How often eviction may yet pass the last key. It gives up then, because only reads in flight are left.
    laps_left: u8,
}

/// The last key that a pass has visited.
type Hand = Option<(Slot, Vec<u8>)>;

/// A client and one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<C> {
    pub(super) conn: C,
    pub(super) in_flight: u32,
    /// The last entry observed by its oldest cached answer, if it has one.
    pub(super) seen: Option<LogIndex>,
    /// When the last reply with the key was written.
    pub(super) read_at: Instant,
    /// The last entry that has changed the key while it was being read.
    pub(super) changed: Option<(GroupId, EntryId)>,
}

impl<C> Default for Table<C> {
    fn default() -> Self {
        Self {
            slots: BTreeMap::new(),
            bytes: 0,
            bytes_max: BYTES_MAX,
            added_bytes: BTreeMap::new(),
            left_bytes: 0,
            is_sweeping: false,
            swept: None,
            evicted: None,
            laps_left: 0,
        }
    }
}

impl<C: Copy + Ord> Table<C> {
    pub(super) fn set_limit(&mut self, bytes: usize) {
        self.bytes_max = bytes.clamp(BYTES_MIN, BYTES_MAX);
        self.renew_laps();
    }

    /// Adds a reader whose first read of the key is in flight.
    pub(super) fn add(&mut self, conn: C, key: &[u8], is_open: impl Fn(C) -> bool) {
        let mut readers = self.take(key);
        if readers.len() == readers.capacity() {
            readers.retain(|reader| is_open(reader.conn));
        }
        // Most keys have one reader, and `push` would allocate four.
        readers.reserve_exact(usize::from(readers.is_empty()));
        readers.push(Reader { conn, in_flight: 1, seen: None, read_at: Instant(0), changed: None });
        self.put(key, readers);
        *self.added_bytes.entry(conn).or_default() +=
            SLOT_OVERHEAD_BYTES + KEY_OVERHEAD_BYTES + key.len() + size_of::<Reader<C>>();
        self.renew_laps();
    }

    /// Records that a connection has stopped tracking.
    pub(super) fn forget(&mut self, conn: C) {
        self.left_bytes += self.added_bytes.remove(&conn).unwrap_or(0);
        self.review_sweep();
    }

    /// Records that all have.
    pub(super) fn forget_all(&mut self) {
        self.added_bytes.clear();
        self.left_bytes = self.bytes;
        self.review_sweep();
    }

    /// Takes a step of the sweep. Returns the bytes that it has looked at.
    pub(super) fn sweep_next(&mut self, is_tracking: impl Fn(C) -> bool) -> usize {
        self.swept = self.next_after(self.swept.as_ref());
        let Some((slot, key)) = &self.swept else {
            // A script that ends after tracking has may have added to them.
            self.added_bytes.retain(|conn, _| is_tracking(*conn));
            self.is_sweeping = false;
            self.review_sweep();
            return 0;
        };
        let readers = &self.slots[slot][key];
        let bytes = bytes_of(key, readers);
        if readers.iter().any(|reader| !is_tracking(reader.conn)) {
            let key = key.clone();
            let mut readers = self.take(&key);
            readers.retain(|reader| is_tracking(reader.conn));
            self.put(&key, readers);
        }
        bytes
    }

    /// Takes a step of eviction. Returns a key, and the readers that must now be told to drop it.
    ///
    /// A reader with a read in flight stays. If it left and then read again, it would miss the changes in between for its first answer.
    pub(super) fn evict_next(&mut self, is_open: impl Fn(C) -> bool) -> Option<(Vec<u8>, Vec<Reader<C>>)> {
        self.evicted = self.next_after(self.evicted.as_ref());
        let Some((_, key)) = self.evicted.clone() else {
            self.laps_left = self.laps_left.saturating_sub(1);
            return None;
        };
        let readers = self.take(&key).into_iter().filter(|reader| is_open(reader.conn));
        let (reading, evicted): (Vec<_>, Vec<_>) = readers.partition(|reader| reader.in_flight > 0);
        self.put(&key, reading);
        Some((key, evicted))
    }

    pub(super) fn remove_reader(&mut self, key: &[u8], conn: C) {
        let mut readers = self.take(key);
        readers.retain(|reader| reader.conn != conn);
        self.put(key, readers);
    }

    pub(super) fn find(&mut self, key: &[u8], conn: C) -> Option<&mut Reader<C>> {
        self.slots.get_mut(&slot_of(key))?.get_mut(key)?.iter_mut().find(|reader| reader.conn == conn)
    }

    pub(super) fn take(&mut self, key: &[u8]) -> Vec<Reader<C>> {
        let slot = slot_of(key);
        let Some(readers) = self.slots.get_mut(&slot).and_then(|keys| keys.remove(key)) else { return Vec::new() };
        if self.slots[&slot].is_empty() {
            self.slots.remove(&slot);
            self.bytes -= SLOT_OVERHEAD_BYTES;
        }
        self.bytes -= bytes_of(key, &readers);
        readers
    }

    /// Puts back what was [taken](Table::take).
    pub(super) fn put(&mut self, key: &[u8], mut readers: Vec<Reader<C>>) {
        if readers.is_empty() {
            return;
        } else if readers.capacity() > 2 * readers.len() + 1 {
            readers.shrink_to(readers.len() + readers.len() / 2);
        }
        let keys = self.slots.entry(slot_of(key)).or_default();
        self.bytes += bytes_of(key, &readers);
        self.bytes += if keys.is_empty() { SLOT_OVERHEAD_BYTES } else { 0 };
        keys.insert(key.to_vec(), readers);
    }

    /// Iterates over the keys of some slots.
    pub(super) fn range(&self, slots: SlotRange) -> impl Iterator<Item = (&Vec<u8>, &Vec<Reader<C>>)> {
        self.slots.range(slots.first..=slots.last).flat_map(|(_, keys)| keys)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub(super) fn is_sweeping(&self) -> bool {
        self.is_sweeping
    }

    /// Whether the table exceeds its limit, and eviction may help.
    #[inline]
    pub(super) fn must_evict(&self) -> bool {
        self.bytes > self.bytes_max && self.laps_left > 0
    }

    /// Lets eviction visit every key, wherever its hand is.
    fn renew_laps(&mut self) {
        self.laps_left = 2;
    }

    fn review_sweep(&mut self) {
        if !self.is_sweeping && self.left_bytes > self.bytes / SWEEP_DIVISOR {
            (self.is_sweeping, self.left_bytes) = (true, 0);
        }
    }

    fn next_after(&self, hand: Option<&(Slot, Vec<u8>)>) -> Hand {
        let in_same_slot = hand.and_then(|(slot, key)| {
            let mut rest = self.slots.get(slot)?.range::<Vec<u8>, _>((Excluded(key), Unbounded));
            Some((*slot, rest.next()?.0.clone()))
        });
        in_same_slot.or_else(|| {
            let start = hand.map_or(Unbounded, |(slot, _)| Excluded(*slot));
            let (slot, keys) = self.slots.range((start, Unbounded)).next()?;
            Some((*slot, keys.keys().next()?.clone()))
        })
    }
}

fn bytes_of<C>(key: &[u8], readers: &Vec<Reader<C>>) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + readers.capacity() * size_of::<Reader<C>>()
}
