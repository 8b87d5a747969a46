//! Published values: a hash table of seqlocks that other threads read without locks, system calls or the writer's help.
//!
//! Each key has a *line*, two cache lines long, with a sequence number, the id of the entry that last changed it, the
//! key, and the value if it fits. A line keeps its key for the life of the table. Every key has a line, so a miss means
//! that the key does not exist. A half-full table is replaced by one twice as large and marked as retired; readers
//! switch over, and the last one frees it.
//!
//! These tables mirror all keys of a replica that never fails over. For reads under a lease, see `leased`.
//!
//! ```text
//!  writer: sequence odd · fence · words · sequence even (release)
//!  reader: sequence (acquire) · words · fence · sequence again: equal and even, or once more · not retired, or the next table
//! ```
//!
//! # Invariants
//! - L1. While the sequence is odd, only the writer may rely on the words.
//! - L2. A hash is written once, after the words and sequence of its line.
//! - L3. A retired table never changes.
//!
//! # Bounds
//! `lines_max` lines of 128 bytes. Further keys and oversized ones read as [`Read::Elsewhere`]. A reader may retry once
//! for each concurrent write of its key.
//!
//! # Threads
//! One writer, any number of readers. A reader that knows of a write never sees an older value:
//!
//! 1. The line's store happens before the write is announced, so the reader sees that sequence or a later one.
//! 2. If the write went to the next table, this one was retired earlier, and the reader sees that.
//!
//! # Source
//! Seqlocks as in Boehm, Can Seqlocks Get Along With Programming Language Memory Models?, 2012, figure 6: the data are relaxed atomics.

#[doc(hidden)]
pub mod leased;

use std::fmt;
use std::sync::Arc;

use rapidhash::v3::rapidhash_v3;

use super::atomic::{ArcSwap, AtomicU64, Ordering, fence};
use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::base::planted::{self, ordering};

/// Words of a line behind its hash and its sequence: the entry (2), the lengths, and key and value, each in whole words.
#[cfg(not(loom))]
const WORDS: usize = 14;
#[cfg(loom)]
const WORDS: usize = 5;
/// Words of key and value together that a line has room for.
const LINE_WORDS: usize = WORDS - 3;
/// Lines of the first table.
#[cfg(not(loom))]
const LINES_MIN: usize = 1024;
#[cfg(loom)]
const LINES_MIN: usize = 2;

/// One key, in two cache lines that processors fetch together.
#[derive(Default)]
#[repr(C, align(128))]
struct Line {
    /// Of its key; 0: it has none yet.
    hash: AtomicU64,
    /// Odd while the words are being changed.
    sequence: AtomicU64,
    words: [AtomicU64; WORDS],
}

struct Table {
    lines: Box<[Line]>,
    /// 0: current. 1: replaced. 2: the writer was dropped.
    retired: AtomicU64,
    /// Whether keys are missing, as there are too many.
    is_partial: AtomicU64,
}

/// Points to the current table.
type Shared = ArcSwap<Table>;

/// Publishes the values of one group. After it is dropped, reads return `Read::Elsewhere`.
#[doc(hidden)]
pub struct LineWriter {
    shared: Arc<Shared>,
    table: Arc<Table>,
    used: usize,
    /// Those of `used` whose keys are not there any more.
    absent: usize,
    lines_max: usize,
}

/// Reads the published values of one group. Clones are independent.
#[derive(Clone)]
#[doc(hidden)]
pub struct LineReader {
    shared: Arc<Shared>,
    table: Arc<Table>,
}

/// The result of reading a published value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// The value, which this entry or an earlier one of its turn has written.
    Value(EntryId),
    /// There is no such key.
    Absent,
    /// Ask the owning thread: the value is not a short string, the table is full, or the writer is gone.
    Elsewhere,
}

/// The lengths of value and key in bytes, and the same in words, a byte each; and in the upper bits what the line says of its key.
#[derive(Clone, Copy)]
struct Shape(u64);

const ABSENT: u64 = 1 << 62;
const ELSEWHERE: u64 = 1 << 63;

impl Shape {
    fn key_words(self) -> usize {
        usize::from(self.0.to_le_bytes()[3])
    }

    fn value_words(self) -> usize {
        usize::from(self.0.to_le_bytes()[2])
    }

    fn key_len(self) -> usize {
        usize::from(self.0.to_le_bytes()[1])
    }

    fn value_len(self) -> usize {
        usize::from(self.0.to_le_bytes()[0])
    }
}

impl Table {
    fn new(len: usize) -> Arc<Self> {
        let lines = (0..len.next_power_of_two()).map(|_| Line::default()).collect();
        Arc::new(Self { lines, retired: AtomicU64::new(0), is_partial: AtomicU64::new(0) })
    }

    /// Returns the line in which a key with this hash may be, after so many others.
    fn line(&self, hash: u64, step: usize) -> &Line {
        let first = usize::try_from(hash >> 1).unwrap_or_default();
        &self.lines[(first + step) & (self.lines.len() - 1)]
    }

    /// Returns the probe sequence of a hash.
    fn places(&self, hash: u64) -> impl Iterator<Item = &Line> {
        (0..self.lines.len()).map(move |step| self.line(hash, step))
    }
}

impl Line {
    /// Reads what the key holds at one moment; `None` if the line is that of another key.
    fn read(&self, key: &[u8], value: &mut Vec<u8>) -> Option<Read> {
        loop {
            if let Some(found) = self.try_read(key, value) {
                return found;
            }
            #[cfg(loom)]
            loom::thread::yield_now();
            #[cfg(not(loom))]
            core::hint::spin_loop();
        }
    }

    /// Makes one attempt at `read`. The outer `None` means that a write interfered.
    ///
    /// Words go straight to where they are wanted: a copy in between would be read in other sizes than it is written, which stalls.
    /// Always inlined, as is what compares the key: the two calls took 6 % of a read.
    #[inline(always)]
    fn try_read(&self, key: &[u8], value: &mut Vec<u8>) -> Option<Option<Read>> {
        // Acquire: the words read below are those of this sequence or later ones. Pairs with the release store in `store`.
        let before = self.sequence.load(ordered(Ordering::Acquire, ordering::SEQUENCE_ACQUIRED));
        if !before.is_multiple_of(2) {
            return None;
        }
        let shape = Shape(self.word(2));
        let found = self.is_of(shape, key).then(|| self.copy(shape, value));
        // Acquire fence: if any word is of a later write, the sequence read behind it is too. Pairs with the fence in `store`.
        if !planted::is(ordering::READER_FENCE) {
            fence(Ordering::Acquire);
        }
        (self.sequence.load(Ordering::Relaxed) == before || planted::is(planted::common::TORN_VALUE_READ))
            .then_some(found)
    }

    /// Relaxed, as below: the words may change meanwhile, which is found out in `read`.
    fn word(&self, at: usize) -> u64 {
        self.words[at].load(Ordering::Relaxed)
    }

    #[inline(always)]
    fn is_of(&self, shape: Shape, key: &[u8]) -> bool {
        let (whole, rest) = key.as_chunks::<8>();
        let (words, last) = self.words[3..].split_at(whole.len());
        let is_equal =
            |(word, bytes): (&AtomicU64, &[u8; 8])| word.load(Ordering::Relaxed) == u64::from_le_bytes(*bytes);
        shape.key_len() == key.len()
            && words.iter().zip(whole).all(is_equal)
            && (rest.is_empty() || last[0].load(Ordering::Relaxed) == last_word(key, rest))
    }

    /// Puts the value, if there is one, in the place of what `value` holds.
    fn copy(&self, shape: Shape, value: &mut Vec<u8>) -> Read {
        if shape.0 & ELSEWHERE != 0 {
            return Read::Elsewhere;
        }
        if shape.0 & ABSENT != 0 {
            return Read::Absent;
        }
        value.clear();
        value.reserve(LINE_WORDS * 8);
        let words = self.words[3 + shape.key_words()..].iter().take(shape.value_words());
        for (bytes, word) in value.spare_capacity_mut().as_chunks_mut::<8>().0.iter_mut().zip(words) {
            bytes.write_copy_of_slice(&word.load(Ordering::Relaxed).to_le_bytes());
        }
        // SAFETY: 1. there is room for a whole line. 2. the value's words were written above, and it ends inside them: all lengths of a line
        // are one word, so they fit together even while it is being changed.
        unsafe { value.set_len(shape.value_len()) };
        Read::Value(EntryId { epoch: Epoch(self.word(0)), index: LogIndex(self.word(1)) })
    }

    fn store(&self, words: &[u64; WORDS]) {
        // Relaxed: only this thread writes it.
        let before = self.sequence.load(Ordering::Relaxed);
        self.sequence.store(before.wrapping_add(1), Ordering::Relaxed);
        // Release fence: a reader that sees any new word also sees the odd sequence or a later one. Pairs with the
        // fence in `try_read`.
        if !planted::is(ordering::WRITER_FENCE) {
            fence(Ordering::Release);
        }
        for (place, word) in self.words.iter().zip(words) {
            place.store(*word, Ordering::Relaxed);
        }
        // Release: publishes the words. Pairs with the acquire load in `try_read`.
        self.sequence.store(before.wrapping_add(2), ordered(Ordering::Release, ordering::SEQUENCE_RELEASED));
    }
}

/// Returns `needed`, unless a planted bug weakens it.
#[inline(always)]
fn ordered(needed: Ordering, rule: u32) -> Ordering {
    if planted::is(rule) { Ordering::Relaxed } else { needed }
}

/// Returns a number that is not 0.
fn hash_of(key: &[u8]) -> u64 {
    rapidhash_v3(key) | 1
}

/// Returns bytes as words; the last one is filled up with zeros.
fn packed(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let (whole, rest) = bytes.as_chunks::<8>();
    let rest = (!rest.is_empty()).then(|| last_word(bytes, rest));
    whole.iter().map(|bytes| u64::from_le_bytes(*bytes)).chain(rest)
}

/// Returns the bytes behind the last whole word. One by one they would take as long as all the rest of a read.
fn last_word(bytes: &[u8], rest: &[u8]) -> u64 {
    if let Some(last) = bytes.last_chunk::<8>() {
        // With those before it, which are shifted out.
        return u64::from_le_bytes(*last) >> (64 - 8 * rest.len());
    }
    let half = |bytes: &[u8; 4]| u64::from(u32::from_le_bytes(*bytes));
    match (rest.first_chunk::<4>(), rest.last_chunk::<4>()) {
        (Some(first), Some(last)) => half(first) | half(last) << (8 * (rest.len() - 4)),
        _ => rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

fn words_for(bytes: &[u8]) -> usize {
    bytes.len().div_ceil(8)
}

/// Encodes a line. `value` is `Ok(None)` for a missing key, and `Err` if readers must ask the owner.
fn words_of(id: EntryId, key: &[u8], value: Result<Option<&[u8]>, ()>) -> [u64; WORDS] {
    let (state, value) = match value {
        Ok(None) => (ABSENT, &b""[..]),
        Ok(Some(value)) if words_for(key) + words_for(value) <= LINE_WORDS => (0, value),
        Ok(Some(_)) | Err(()) => (ELSEWHERE, &b""[..]),
    };
    let mut words = [0; WORDS];
    (words[0], words[1]) = (id.epoch.0, id.index.0);
    let lengths = [words_for(key), words_for(value), key.len(), value.len()];
    words[2] = lengths.into_iter().fold(0, |shape, len| shape << 8 | len as u64) | state;
    words[3..].iter_mut().zip(packed(key).chain(packed(value))).for_each(|(place, word)| *place = word);
    words
}

impl LineWriter {
    /// Creates an empty table for up to `lines_max` keys.
    #[must_use]
    pub fn new(lines_max: usize) -> Self {
        let table = Table::new(LINES_MIN);
        let shared = Arc::new(Shared::new(Arc::clone(&table)));
        Self { shared, table, used: 0, absent: 0, lines_max }
    }

    /// Returns a reader.
    #[must_use]
    pub fn reader(&self) -> LineReader {
        LineReader { shared: Arc::clone(&self.shared), table: Arc::clone(&self.table) }
    }

    /// Publishes a key's value as of entry `id`: a string, `Ok(None)` if it is missing, or `Err` for another type.
    ///
    /// Cost: a hash, and some 20 stores; now and then a pass over all lines.
    pub fn put(&mut self, id: EntryId, key: &[u8], value: Result<Option<&[u8]>, ()>) {
        if words_for(key) > LINE_WORDS {
            // Readers look elsewhere for such a key by themselves.
            return;
        }
        let (hash, words) = (hash_of(key), words_of(id, key, value));
        // Relaxed: only this thread writes them.
        let taken = self.table.places(hash).take_while(|line| line.hash.load(Ordering::Relaxed) != 0);
        let own = taken
            .filter(|line| line.hash.load(Ordering::Relaxed) == hash)
            .find(|line| line.is_of(Shape(line.word(2)), key));
        if let Some(line) = own {
            self.absent -= usize::from(line.word(2) & ABSENT != 0);
            self.absent += usize::from(value == Ok(None));
            return line.store(&words);
        }
        if value == Ok(None) {
            // A key without a line is not there.
            return;
        }
        // Reclaim the lines of deleted keys in bulk, because it takes a full pass.
        if self.used >= self.lines_max && self.absent * 8 > self.lines_max {
            self.grow();
        }
        if self.used >= self.lines_max {
            // Relaxed: announcing the write to a reader synchronizes with it.
            return self.table.is_partial.store(1, Ordering::Relaxed);
        }
        if 2 * (self.used + 1) > self.table.lines.len() {
            self.grow();
        }
        add(&self.table, hash, &words);
        self.used += 1;
    }

    /// Atomically replaces all published values with those that `fill` writes.
    pub fn renew(&mut self, fill: impl FnOnce(&mut Self)) {
        let mut next = Self::new(self.lines_max);
        fill(&mut next);
        (self.used, self.absent) = (next.used, next.absent);
        // Swap in a dummy, so that dropping `next` does not retire the new table.
        let table = core::mem::replace(&mut next.table, Table::new(1));
        self.replace(table);
    }

    /// Puts a larger table in the place of this one, without the keys that are not there any more.
    fn grow(&mut self) {
        let held = |line: &&Line| line.hash.load(Ordering::Relaxed) != 0 && line.word(2) & ABSENT == 0;
        let held: Vec<&Line> = self.table.lines.iter().filter(held).collect();
        let next = Table::new((4 * held.len()).max(LINES_MIN));
        next.is_partial.store(self.table.is_partial.load(Ordering::Relaxed), Ordering::Relaxed);
        for line in &held {
            add(&next, line.hash.load(Ordering::Relaxed), &core::array::from_fn(|at| line.word(at)));
        }
        (self.used, self.absent) = (held.len(), 0);
        self.replace(next);
    }

    fn replace(&mut self, next: Arc<Table>) {
        self.shared.store(Arc::clone(&next));
        let before = core::mem::replace(&mut self.table, next);
        // Relaxed: as in `put`. A reader that sees the flag before the new table retries.
        before.retired.store(1, Ordering::Relaxed);
    }
}

/// Gives a key the first free line of its places.
fn add(table: &Table, hash: u64, words: &[u64; WORDS]) {
    let free = table.places(hash).find(|line| line.hash.load(Ordering::Relaxed) == 0);
    let line = free.expect("half of a table is free");
    line.store(words);
    // Relaxed: this store follows the fence in `Line::store`, which pairs with the one in `Line::try_read`. A reader
    // that sees the hash thus sees a non-zero sequence on its second load, and retries if the first was stale.
    line.hash.store(hash, Ordering::Relaxed);
}

impl Drop for LineWriter {
    fn drop(&mut self) {
        // Relaxed: as in `replace`.
        self.table.retired.store(2, Ordering::Relaxed);
    }
}

impl LineReader {
    /// Reads a key into `value`, whose contents are meaningful only if the result is [`Read::Value`].
    ///
    /// Cost: a hash and a copy of two cache lines, without a concurrent write.
    pub fn read(&mut self, key: &[u8], value: &mut Vec<u8>) -> Read {
        if words_for(key) > LINE_WORDS {
            return Read::Elsewhere;
        }
        let hash = hash_of(key);
        // Fast path: the first probe hits and no write interferes. Relaxed, here and below: see the matching stores.
        let first = self.table.line(hash, 0);
        if first.hash.load(Ordering::Relaxed) == hash
            && let Some(Some(found)) = first.try_read(key, value)
            && self.table.retired.load(Ordering::Relaxed) == 0
        {
            return found;
        }
        self.read_anywhere(hash, key, value)
    }

    #[inline(never)]
    fn read_anywhere(&mut self, hash: u64, key: &[u8], value: &mut Vec<u8>) -> Read {
        loop {
            let found = self.find(hash, key, value);
            // Relaxed: see the cases in the module's documentation.
            match self.table.retired.load(Ordering::Relaxed) {
                0 => return found,
                1 => {}
                _ => return Read::Elsewhere,
            }
            self.table = self.shared.load_full();
        }
    }

    fn find(&self, hash: u64, key: &[u8], value: &mut Vec<u8>) -> Read {
        for line in self.table.places(hash) {
            // Relaxed: as where it is stored.
            match line.hash.load(Ordering::Relaxed) {
                0 => break,
                other if other != hash => continue,
                _ => {}
            }
            if let Some(found) = line.read(key, value) {
                return found;
            }
        }
        // Relaxed: as where there was no room.
        if self.table.is_partial.load(Ordering::Relaxed) == 0 { Read::Absent } else { Read::Elsewhere }
    }
}

impl fmt::Debug for LineWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LineWriter").field("used", &self.used).finish_non_exhaustive()
    }
}

impl fmt::Debug for LineReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LineReader").finish_non_exhaustive()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn id(index: u64) -> EntryId {
        EntryId { epoch: Epoch(1), index: LogIndex(index) }
    }

    fn look(reader: &mut LineReader, key: &[u8]) -> (Read, Vec<u8>) {
        let mut value = Vec::new();
        (reader.read(key, &mut value), value)
    }

    #[test]
    fn every_key_is_found_while_the_table_grows_and_none_that_is_not_there() {
        let mut writer = LineWriter::new(1 << 20);
        let mut reader = writer.reader();
        let key = |number: u64| format!("px:{number}").into_bytes();
        for number in 0..5_000_u64 {
            writer.put(id(number + 1), &key(number), Ok(Some(&number.to_le_bytes())));
            let look_at = number / 2;
            assert_eq!(
                look(&mut reader, &key(look_at)),
                (Read::Value(id(look_at + 1)), look_at.to_le_bytes().to_vec())
            );
            assert_eq!(look(&mut reader, &key(number + 1)).0, Read::Absent);
        }
        for number in (0..5_000).step_by(2) {
            writer.put(id(9_000), &key(number), Ok(None));
        }
        for number in 0..5_000 {
            let is_there = look(&mut reader, &key(number)).0 != Read::Absent;
            assert_eq!(is_there, number % 2 == 1, "{number}");
        }
        writer.renew(|next| next.put(id(9_001), b"new", Ok(Some(b"1"))));
        assert_eq!(look(&mut reader, &key(1)).0, Read::Absent);
        assert_eq!(look(&mut reader, b"new").0, Read::Value(id(9_001)));
        writer.put(id(9_002), b"new", Ok(Some(b"2")));
        assert_eq!(look(&mut reader, b"new").0, Read::Value(id(9_002)));
    }

    #[test]
    fn bytes_are_packed_in_their_order_whatever_their_number() {
        let bytes: Vec<u8> = (1..=40).collect();
        for len in 0..=bytes.len() {
            let packed: Vec<u8> = packed(&bytes[..len]).flat_map(u64::to_le_bytes).collect();
            let mut expected = bytes[..len].to_vec();
            expected.resize(len.next_multiple_of(8), 0);
            assert_eq!(packed, expected, "{len}");
        }
    }

    #[test]
    fn keys_that_come_and_go_use_up_nothing() {
        let mut writer = LineWriter::new(16);
        let mut reader = writer.reader();
        for index in 1..10_000 {
            let key = index.to_string();
            writer.put(id(index), key.as_bytes(), Ok(Some(b"here")));
            assert_eq!(look(&mut reader, key.as_bytes()), (Read::Value(id(index)), b"here".to_vec()), "{key}");
            writer.put(id(index), key.as_bytes(), Ok(None));
            assert_eq!(look(&mut reader, key.as_bytes()).0, Read::Absent);
        }
    }

    #[test]
    fn what_does_not_fit_is_elsewhere() {
        let mut writer = LineWriter::new(2);
        let mut reader = writer.reader();
        let long = [7; LINE_WORDS * 8];
        writer.put(id(1), b"a", Ok(Some(&long[8..])));
        assert_eq!(look(&mut reader, b"a"), (Read::Value(id(1)), long[8..].to_vec()));
        writer.put(id(2), b"a", Ok(Some(&long)));
        assert_eq!(look(&mut reader, b"a").0, Read::Elsewhere);
        writer.put(id(3), b"b", Err(()));
        assert_eq!((look(&mut reader, b"b").0, look(&mut reader, b"c").0), (Read::Elsewhere, Read::Absent));
        writer.put(id(4), b"c", Ok(Some(b"1")));
        assert_eq!(look(&mut reader, b"c").0, Read::Elsewhere, "there are too many keys");
        let longest = [1; LINE_WORDS * 8 + 1];
        writer.put(id(5), &longest, Ok(None));
        assert_eq!(look(&mut reader, &longest).0, Read::Elsewhere);
        drop(writer);
        assert_eq!(look(&mut reader, b"a").0, Read::Elsewhere);
    }
}
