//! Estimates how often keys were used lately, including keys that are not stored.
//!
//! The table belongs to a node and not to a replica, so snapshots, splits and changes of leader do not touch it. A key's digest
//! chooses one word and a fingerprint. A new key replaces the entry with the lowest count, so a scan displaces few others.
//!
//! ```text
//!  63       52 51                                                  0
//!  ┌──────────┬─────────────────────────────────────────────────────┐
//!  │   tick   │ 4 × (fingerprint of 9 bits, count of 4 bits)        │
//!  └──────────┴─────────────────────────────────────────────────────┘
//! ```
//!
//! Counts halve with each generation. That is applied when a word is next read, so nothing sweeps the table.
//!
//! The first entry of a word is the one that was counted last, at the word's tick. It ranks high for [`RECENT_TICKS`], so that a
//! new key has time to be used.
//!
//! # Threads
//! All CPUs of a node share it. Relaxed: it guards no other memory, and a lost update only changes an estimate. The word of a
//! key with the highest count is not written.
//!
//! # Source
//! Einziger, Friedman and Manes, "TinyLFU: A Highly Efficient Cache Admission Policy", 2017, with fingerprints in place of
//! the count-min sketch.

use core::fmt;

use crate::util::sync::{AtomicU64, Ordering};

pub(super) const COUNT_MAX: usize = 15;
/// The lowest rank of a key that was used just now. Keys with the highest count stay above it, since their uses leave no trace.
pub(super) const RECENT_RANK: usize = COUNT_MAX - 1;
const ENTRY_COUNT: usize = 4;
const COUNT_BITS: usize = 4;
const COUNT_MASK: u64 = COUNT_MAX as u64;
const ENTRY_BITS: usize = 13;
const FINGERPRINT_MASK: u64 = (1 << (ENTRY_BITS - COUNT_BITS)) - 1;
const TICK_SHIFT: usize = ENTRY_COUNT * ENTRY_BITS;
const TICK_MASK: u64 = u64::MAX >> TICK_SHIFT;
const TICKS_PER_GENERATION: u64 = 32;
const GENERATION_MASK: u64 = TICK_MASK / TICKS_PER_GENERATION;
const RECENT_TICKS: u64 = 2;
const CLOCK_FRACTION_BITS: u32 = 32;
const CLOCK_PER_TICK: u64 = (1 << CLOCK_FRACTION_BITS) / TICKS_PER_GENERATION;
/// The table takes this share of the memory limit: at least one entry for each key of 128 bytes.
const MEMORY_SHARE: usize = 64;
/// A generation lasts so many increments for each cached key. Longer ones gain little on steady loads, and follow a change of
/// the hot keys more slowly than LRU.
const INCREMENTS_PER_KEY: u64 = 6;
const KEY_COUNT_MIN: u64 = 256;

/// The table of one node.
pub struct Frequencies {
    words: Box<[AtomicU64]>,
    /// The generation, as a fixed-point number.
    clock: AtomicU64,
    /// The evictable keys of the CPUs that have been short of memory.
    key_count: AtomicU64,
}

#[derive(Clone, Copy)]
struct Entry {
    fingerprint: u64,
    count: u64,
}

impl Frequencies {
    /// Creates the table for a node with this memory limit.
    #[must_use]
    pub fn new(memory_bytes_max: usize) -> Self {
        let len = (memory_bytes_max / MEMORY_SHARE / size_of::<u64>()).clamp(1, u32::MAX as usize);
        let words = (0..len).map(|_| AtomicU64::new(0)).collect();
        Self { words, clock: AtomicU64::new(0), key_count: AtomicU64::new(0) }
    }

    /// Returns the memory that it takes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.words.len() * size_of::<u64>()
    }

    /// Counts a use of the key with this digest. Returns `false` if its count was at the maximum.
    #[inline]
    pub(super) fn increment(&self, digest: u64) -> bool {
        let (word, tick, fingerprint) = (self.word(digest), self.tick(), digest & FINGERPRINT_MASK);
        let entries = unpack(word.load(Ordering::Relaxed), tick);
        let order = |(_, entry): &(usize, &Entry)| (entry.fingerprint != fingerprint, entry.count);
        let (own_or_lowest, entry) = entries.iter().enumerate().rev().min_by_key(order).expect("a word has entries");
        let count = if entry.fingerprint == fingerprint { entry.count } else { 0 };
        if count == COUNT_MASK {
            return false;
        }
        let reordered = core::array::from_fn(|index| match index {
            0 => Entry { fingerprint, count: count + 1 },
            _ if index <= own_or_lowest => entries[index - 1],
            _ => entries[index],
        });
        word.store(pack(reordered, tick), Ordering::Relaxed);
        true
    }

    /// Returns the count of a key, or more if it was used just now. The lowest ranks are evicted first.
    pub(super) fn rank(&self, digest: u64) -> usize {
        let word = self.word(digest).load(Ordering::Relaxed);
        let is_recent = ((word >> COUNT_BITS) & FINGERPRINT_MASK) == (digest & FINGERPRINT_MASK)
            && (self.tick().wrapping_sub(word >> TICK_SHIFT) & TICK_MASK) < RECENT_TICKS
            && self.key_count.load(Ordering::Relaxed) > 0;
        self.count(digest).max(if is_recent { RECENT_RANK } else { 0 })
    }

    /// Returns the count of a key, up to [`COUNT_MAX`].
    fn count(&self, digest: u64) -> usize {
        let entries = unpack(self.word(digest).load(Ordering::Relaxed), self.tick());
        let own = entries.into_iter().filter(|entry| entry.fingerprint == digest & FINGERPRINT_MASK);
        own.map(|entry| usize::try_from(entry.count).expect("four bits")).max().unwrap_or(0)
    }

    /// Advances the clock for so many increments.
    pub(super) fn age(&self, increments: u32) {
        let key_count = match self.key_count.load(Ordering::Relaxed) {
            0 => (self.words.len() * ENTRY_COUNT) as u64,
            known => known,
        };
        let period = INCREMENTS_PER_KEY.saturating_mul(key_count.max(KEY_COUNT_MIN));
        self.clock.fetch_add((u64::from(increments) << CLOCK_FRACTION_BITS) / period, Ordering::Relaxed);
    }

    /// Adds the wrapping change in one CPU's number of evictable keys.
    pub(super) fn add_keys(&self, change: u64) {
        if self.key_count.fetch_add(change, Ordering::Relaxed) == 0 && change > 0 {
            // The clock was slow while the number was unknown, so most keys would seem recent.
            self.clock.fetch_add(RECENT_TICKS * CLOCK_PER_TICK, Ordering::Relaxed);
        }
    }

    fn word(&self, digest: u64) -> &AtomicU64 {
        let index = ((digest >> 32) * self.words.len() as u64) >> 32;
        &self.words[usize::try_from(index).expect("below the length")]
    }

    fn tick(&self) -> u64 {
        (self.clock.load(Ordering::Relaxed) / CLOCK_PER_TICK) & TICK_MASK
    }
}

impl fmt::Debug for Frequencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frequencies").field("len_bytes", &self.len_bytes()).finish_non_exhaustive()
    }
}

/// Returns the entries of a word, with their counts as of `tick`.
#[inline]
fn unpack(word: u64, tick: u64) -> [Entry; ENTRY_COUNT] {
    let generations = (tick / TICKS_PER_GENERATION).wrapping_sub((word >> TICK_SHIFT) / TICKS_PER_GENERATION);
    let halvings = (generations & GENERATION_MASK).min(COUNT_BITS as u64);
    core::array::from_fn(|index| {
        let bits = word >> (index * ENTRY_BITS);
        Entry { fingerprint: (bits >> COUNT_BITS) & FINGERPRINT_MASK, count: (bits & COUNT_MASK) >> halvings }
    })
}

#[inline]
fn pack(entries: [Entry; ENTRY_COUNT], tick: u64) -> u64 {
    let push = |word: u64, entry: Entry| (word << ENTRY_BITS) | (entry.fingerprint << COUNT_BITS) | entry.count;
    entries.into_iter().rev().fold(tick, push)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_saturate_and_halve_with_each_generation() {
        let table = Frequencies::new(0);
        assert_eq!((0..20).filter(|_| table.increment(7)).count(), COUNT_MAX);
        for expected in [15, 7, 3, 1, 0, 0] {
            assert_eq!(table.count(7), expected);
            table.age(1536);
        }
    }

    #[test]
    fn a_new_key_ranks_high_for_a_while() {
        let table = Frequencies::new(0);
        table.increment(7);
        assert_eq!(table.rank(7), 1);
        table.add_keys(256);
        assert_eq!(table.rank(7), 1, "it is from before the first shortage");
        table.increment(8);
        for expected in [RECENT_RANK, RECENT_RANK, 1] {
            assert_eq!((table.rank(7), table.rank(8)), (1, expected));
            table.age(48);
        }
    }

    #[test]
    fn a_scan_displaces_no_key_that_is_used_again() {
        // One word.
        let table = Frequencies::new(0);
        for digest in [1, 1, 2, 2, 3, 3].into_iter().chain(100..500) {
            table.increment(digest);
        }
        assert_eq!([1, 2, 3, 498, 499].map(|digest| table.count(digest)), [2, 2, 2, 0, 1]);
    }
}
