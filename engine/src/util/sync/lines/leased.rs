//! Published answers that other threads may serve while a lease holds.
//!
//! Unlike the tables of [`super`], this is a fixed-size, direct-mapped cache: a miss says nothing about a key, and a
//! new key evicts the one in its line. A withdrawn line stands for both *Pending* and *Invalid*; either way the reader
//! must ask the owner.
//!
//! ```text
//!  owner:  withdraw what may change · end of the lease · acknowledge
//!  reader: end of the lease · copy the line · clock: before that end, or ask the owner
//! ```
//!
//! # Time and units
//! The host's monotonic clock, the same for all threads. The end is exclusive.
//!
//! # Bounds
//! A fixed number of lines of 128 bytes, for key and value of [`LINE_BYTES`] together. A reader tries once, and never waits.
//!
//! # Threads
//! One writer, any number of readers.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads".

use std::fmt;
use std::sync::Arc;

use crossbeam_utils::CachePadded;

use super::{LINE_WORDS, Line, Read, Shape, hash_of, words_for, words_of};
use crate::base::ids::EntryId;
use crate::base::planted::{self, coherence};
use crate::base::time::Instant;
use crate::util::sync::atomic::{AtomicU64, Ordering};

/// Most bytes of key and value together, each rounded up to a multiple of 8.
pub const LINE_BYTES: usize = LINE_WORDS * 8;

/// Publishes one group's answers and the end of their lease.
#[derive(Debug)]
pub struct LeasedWriter {
    table: Arc<Table>,
    /// One bit per line, set if it holds a value.
    valid: Box<[u64]>,
    valid_count: usize,
    until: Instant,
}

/// Reads one group's published answers.
#[derive(Clone, Debug)]
pub struct LeasedReader(Arc<Table>);

struct Table {
    lines: Box<[Line]>,
    until: CachePadded<AtomicU64>,
}

impl LeasedWriter {
    /// Creates an empty table without a lease. `len` is rounded up to a power of two.
    #[must_use]
    pub fn new(len: usize) -> Self {
        let len = len.next_power_of_two();
        let table = Table { lines: (0..len).map(|_| Line::default()).collect(), until: CachePadded::default() };
        table.lines.iter().for_each(blank);
        Self { table: Arc::new(table), valid: vec![0; len.div_ceil(64)].into(), valid_count: 0, until: Instant(0) }
    }

    /// Returns a reader.
    #[must_use]
    pub fn reader(&self) -> LeasedReader {
        LeasedReader(Arc::clone(&self.table))
    }

    /// Publishes a key's value as of entry `id`, or withdraws the key if they do not fit in a line.
    pub fn put(&mut self, id: EntryId, key: &[u8], value: &[u8]) {
        if words_for(key) + words_for(value) > LINE_WORDS {
            return self.withdraw(key);
        }
        let place = self.table.place(key);
        self.table.lines[place].store(&words_of(id, key, Ok(Some(value))));
        self.valid_count += usize::from(!self.is_valid(place));
        self.valid[place / 64] |= 1 << (place % 64);
    }

    /// Invalidates a key.
    pub fn withdraw(&mut self, key: &[u8]) {
        if words_for(key) > LINE_WORDS {
            return;
        }
        let place = self.table.place(key);
        let line = &self.table.lines[place];
        if self.is_valid(place) && line.is_of(Shape(line.word(2)), key) {
            self.withdraw_at(place);
        }
    }

    /// Invalidates all keys.
    ///
    /// Cost: O(lines / 64), plus a store for each valid line.
    pub fn withdraw_all(&mut self) {
        for word in 0..self.valid.len() {
            while self.valid[word] != 0 {
                self.withdraw_at(word * 64 + self.valid[word].trailing_zeros() as usize);
            }
        }
    }

    /// Sets the end of the lease, which may move in either direction.
    pub fn lease(&mut self, until: Instant) {
        // Each store takes the word out of the caches of all readers.
        if core::mem::replace(&mut self.until, until) != until {
            // Relaxed: this store follows the fence of every earlier withdrawal (`Line::store`), and its load precedes
            // the reader's fence (`Line::try_read`). A reader under this lease thus sees the new sequence of a
            // withdrawn line.
            self.table.until.store(until.0, Ordering::Relaxed);
        }
    }

    /// Returns when the lease ends.
    #[must_use]
    pub fn until(&self) -> Instant {
        self.until
    }

    /// Whether no value is published.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.valid_count == 0
    }

    fn is_valid(&self, place: usize) -> bool {
        self.valid[place / 64] & 1 << (place % 64) != 0
    }

    fn withdraw_at(&mut self, place: usize) {
        blank(&self.table.lines[place]);
        self.valid[place / 64] &= !(1 << (place % 64));
        self.valid_count -= 1;
    }
}

impl LeasedReader {
    /// Reads a key into `value`, and returns the entry as of which it was published. On `None`, ignore `value` and ask
    /// the owner. `clock` reads the owner's clock.
    ///
    /// Cost: a hash, a copy of two cache lines and one reading of the clock.
    #[inline]
    pub fn read(&self, key: &[u8], value: &mut Vec<u8>, clock: impl FnOnce() -> Instant) -> Option<EntryId> {
        if words_for(key) > LINE_WORDS {
            return None;
        }
        // Relaxed: see `lease`.
        let end = || Instant(self.0.until.load(Ordering::Relaxed));
        // Load before the copy: a later lease does not cover values withdrawn in between.
        let until = end();
        let Read::Value(id) = self.0.lines[self.0.place(key)].try_read(key, value)?? else { return None };
        let now = clock();
        (now < if planted::is(coherence::END_FIRST) { end() } else { until }).then_some(id)
    }
}

impl Table {
    fn place(&self, key: &[u8]) -> usize {
        usize::try_from(hash_of(key) >> 1).unwrap_or_default() & (self.lines.len() - 1)
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("len", &self.lines.len()).finish_non_exhaustive()
    }
}

fn blank(line: &Line) {
    line.store(&words_of(EntryId::START, b"", Err(())));
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn look(writer: &LeasedWriter, key: &[u8], now: u64) -> Option<Vec<u8>> {
        let mut value = Vec::new();
        writer.reader().read(key, &mut value, || Instant(now)).map(|_| value)
    }

    #[test]
    fn a_line_counts_until_its_lease_ends_or_another_key_takes_its_place() {
        let mut writer = LeasedWriter::new(1);
        writer.lease(Instant(10));
        assert_eq!(look(&writer, b"", 0), None, "a new line is not that of the empty key");
        writer.put(EntryId::START, b"a", b"1");
        writer.withdraw(b"b");
        assert_eq!([9, 10].map(|now| look(&writer, b"a", now)), [Some(b"1".to_vec()), None]);
        writer.put(EntryId::START, b"b", b"2");
        assert_eq!([b"a", b"b"].map(|key| look(&writer, key, 0)), [None, Some(b"2".to_vec())]);
        writer.put(EntryId::START, b"b", &[0; LINE_BYTES]);
        writer.put(EntryId::START, &[0; LINE_BYTES + 1], b"");
        assert_eq!((look(&writer, b"b", 0), look(&writer, &[0; LINE_BYTES + 1], 0)), (None, None));
        assert!(writer.is_empty());
    }

    #[test]
    fn all_lines_can_be_withdrawn() {
        let mut writer = LeasedWriter::new(200);
        writer.lease(Instant(1));
        let keys = || (0..1000_u32).map(u32::to_le_bytes);
        keys().for_each(|key| writer.put(EntryId::START, &key, b"1"));
        assert!(keys().filter_map(|key| look(&writer, &key, 0)).count() > 200);
        writer.withdraw_all();
        assert!(writer.is_empty() && keys().all(|key| look(&writer, &key, 0).is_none()));
    }
}
