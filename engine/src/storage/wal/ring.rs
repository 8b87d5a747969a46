//! The ring: memory that outlives the process, with the records that its log's files may still lack.
//!
//! One batch is written while the next is collected, so the ring has two halves, which the batches take in turn. A half holds a prefix
//! of its batch, and names the batch before it. The next process finds the half that follows the last batch in the files, and
//! appends from there. An older copy of the files ends elsewhere, so it never passes for the current one.
//!
//! # Format
//! | Word | Field |
//! |---|---|
//! | 0 | [`FORMAT`] |
//! | 1 | The position that the newer half follows, [scrambled](scramble) |
//! | 2 | The batch in which a later process has appended the records |
//! | 3, 5 | For each half, the position of the last batch with records before it |
//! | 4, 6 | For each half, the length of its records, and the CRC-32C of that position and of them |
//!
//! The halves follow from [`HEADER_BYTES`] on.
//!
//! # Invariants
//! R1. The process may die between any two writes. Each change takes effect with the store of one word.
//! R2. The newer half has records only if the batch before it is synced, or is whole in the other half.
//!
//! # Source
//! `docs/storage.md`, "The ring".

use core::fmt::Debug;

use super::files::{Disk, End, Writer, Written, find_end};
use super::{BLOCK_BYTES, Batch, Tail, WalError};
use crate::base::planted::{self, durability};
use crate::util::sync::hardware::{crc32c, crc32c_append};

const FORMAT: u64 = u64::from_le_bytes(*b"QRING\0\0\x01");
const HEADER_BYTES: usize = 64;
const NEWER: usize = 1;
const DRAINED: usize = 2;
const FOLLOWS: [usize; 2] = [3, 5];
const CONTENT: [usize; 2] = [4, 6];
/// What the first batch of a process follows. That batch is not in the ring, and nothing is acknowledged until it is synced.
const ANY: u64 = 0;
const NOWHERE: u64 = u64::MAX;
const COPY_BYTES: usize = 4096;

/// Memory that the next process finds as this one has left it.
pub trait Mapping: Debug + Send {
    /// Returns its length.
    fn len_bytes(&self) -> usize;
    /// Fills `bytes`.
    fn read(&self, offset: usize, bytes: &mut [u8]);
    /// Overwrites bytes. If the process dies meanwhile, any of them may be kept.
    fn write(&mut self, offset: usize, bytes: &[u8]);
    /// Overwrites eight aligned bytes at once, in native order, after all earlier writes and before all later ones.
    fn store(&mut self, offset: usize, word: u64);
}

/// The ring of a running process.
#[derive(Debug)]
pub struct Ring {
    mapping: Box<dyn Mapping>,
    half_bytes: usize,
    /// The half of the batch that is being collected.
    half: usize,
    /// How many bytes of records that half takes, and has.
    capacity: usize,
    len: usize,
    checksum: u32,
    is_suspended: bool,
}

impl Ring {
    /// Formats a mapping, for a process that has not written to its log yet.
    ///
    /// # Panics
    /// If the mapping is shorter than 64 bytes.
    #[must_use]
    pub fn new(mapping: Box<dyn Mapping>) -> Self {
        let half_bytes = half_bytes(&*mapping).expect("a mapping has room for the header");
        let mut ring = Self { mapping, half_bytes, half: 0, capacity: 0, len: 0, checksum: 0, is_suspended: false };
        ring.store(DRAINED, NOWHERE);
        ring.store(FOLLOWS[0], NOWHERE);
        ring.begin_half(ANY);
        ring.store(0, FORMAT);
        ring
    }

    /// Takes no more records until it is [moved](Ring::move_to), because the next process would not find its mapping.
    pub fn suspend(&mut self) {
        (self.is_suspended, self.capacity) = (true, 0);
    }

    /// Continues in a mapping of zeros, which is a valid ring only once it has all of this one.
    ///
    /// # Panics
    /// If that mapping has another length.
    pub fn move_to(&mut self, mut mapping: Box<dyn Mapping>) {
        assert_eq!(mapping.len_bytes(), self.mapping.len_bytes());
        let mut buffer = [0; COPY_BYTES];
        let mut copy = |start: usize, len: usize| {
            for done in (0..len).step_by(COPY_BYTES) {
                let bytes = &mut buffer[..COPY_BYTES.min(len - done)];
                self.mapping.read(start + done, bytes);
                mapping.write(start + done, bytes);
            }
        };
        copy(size_of::<u64>(), HEADER_BYTES - size_of::<u64>());
        for (half, content) in CONTENT.into_iter().enumerate() {
            let len = usize::try_from(load_word(&*self.mapping, content) >> 32).unwrap_or(usize::MAX);
            copy(HEADER_BYTES + half * self.half_bytes, len.min(self.half_bytes));
        }
        (self.mapping, self.is_suspended) = (mapping, false);
        self.store(0, FORMAT);
    }

    /// Returns how many bytes of records it takes of the batch that is being collected.
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Adds what it lacks of the batch that is being collected. Returns `false`, without effect, if that does not fit.
    #[inline]
    pub(crate) fn try_publish(&mut self, records: &[u8]) -> bool {
        if records.len() > self.capacity {
            return false;
        }
        let new = &records[self.len..];
        self.mapping.write(HEADER_BYTES + self.half * self.half_bytes + self.len, new);
        (self.len, self.checksum) = (records.len(), crc32c_append(self.checksum, new));
        self.store_content();
        true
    }

    /// Takes the other half for the next batch. The last one has records, and is about to be written up to `end`.
    pub(crate) fn on_sealed(&mut self, end: End) {
        self.begin_half(position(end));
        self.capacity = if self.is_suspended { 0 } else { self.half_bytes };
    }

    /// Drops the batch that was sealed last, because it is on the disk.
    pub(crate) fn on_synced(&mut self) {
        self.store(FOLLOWS[1 - self.half], NOWHERE);
    }

    fn begin_half(&mut self, follows: u64) {
        (self.half, self.len, self.checksum) = (1 - self.half, 0, seed(follows));
        self.store_content();
        self.store(FOLLOWS[self.half], follows);
        self.store(NEWER, scramble(follows));
    }

    #[inline]
    fn store_content(&mut self) {
        self.store(CONTENT[self.half], (self.len as u64) << 32 | u64::from(self.checksum));
    }

    #[inline]
    fn store(&mut self, word: usize, value: u64) {
        self.mapping.store(word * size_of::<u64>(), value);
    }
}

/// Appends to a log what only the ring of its dead process has, and syncs it. Returns whether the log then has all that the
/// process has published. If not, nothing has changed. It may be repeated, also after a crash in the middle.
///
/// `visit` gets the records of each batch that the log has afterwards.
pub(crate) fn drain(
    mapping: &mut dyn Mapping,
    disk: &mut impl Disk,
    mut visit: impl FnMut(&[u8]),
) -> Result<bool, WalError> {
    let (end, tail, last) = find_end(disk, &mut visit)?;
    let Some(mut batch) = read_after(mapping, last, tail) else { return Ok(false) };
    let mut writer = Writer::open_before(disk, end, tail)?;
    if !batch.records().is_empty() {
        visit(batch.records());
        mapping.store(DRAINED * size_of::<u64>(), signature((end.after(&batch), batch.records().len())));
        writer.append(disk, &mut batch)?;
        writer.confirm(disk)?;
    }
    Ok(true)
}

/// Returns the records that follow the batch `last`, or `None` if the ring is damaged or follows another one.
fn read_after(mapping: &dyn Mapping, last: Option<Written>, tail: Tail) -> Option<Batch> {
    let half_bytes = half_bytes(mapping)?;
    let load = |word: usize| load_word(mapping, word);
    let records_of = |half: usize| {
        let content = load(CONTENT[half]);
        let mut records = vec![0; usize::try_from(content >> 32).ok().filter(|len| *len <= half_bytes)?];
        mapping.read(HEADER_BYTES + half * half_bytes, &mut records);
        let checksum = crc32c_append(seed(load(FOLLOWS[half])), &records);
        (u64::from(checksum) == content & u64::from(u32::MAX) || planted::is(durability::RING_UNCHECKED))
            .then_some(records)
    };
    let newer = (0..2).find(|half| load(0) == FORMAT && scramble(load(FOLLOWS[*half])) == load(NEWER))?;
    // A damaged batch behind the one that a half names is in the ring, or was never acknowledged.
    let follows_log = |half: usize| match load(FOLLOWS[half]) {
        ANY => tail != Tail::Damaged,
        follows => last.is_some_and(|(end, _)| position(end) == follows),
    };
    let halves: &[usize] = match () {
        () if Some(load(DRAINED)) == last.map(signature) => &[],
        () if follows_log(newer) => &[newer],
        () if follows_log(1 - newer) => &[1 - newer, newer],
        () if planted::is(durability::OLD_LOG_PASSES) => &[],
        () => return None,
    };
    let mut batch = Batch::default();
    for half in halves {
        batch.extend(&records_of(*half)?);
    }
    Some(batch)
}

fn load_word(mapping: &dyn Mapping, word: usize) -> u64 {
    let mut bytes = [0; size_of::<u64>()];
    mapping.read(word * size_of::<u64>(), &mut bytes);
    u64::from_ne_bytes(bytes)
}

/// A half states its length in 32 bits.
fn half_bytes(mapping: &dyn Mapping) -> Option<usize> {
    Some((mapping.len_bytes().checked_sub(HEADER_BYTES)? / 2).min(u32::MAX as usize))
}

/// Names the last batch of a log. That is never [`ANY`], because a file begins with an empty batch.
fn position(End { file, batch: [start, _] }: End) -> u64 {
    file.rotate_left(32) ^ (start / BLOCK_BYTES as u64)
}

/// Tells a batch from one that a copy of the log has at the same position.
fn signature((end, records_bytes): Written) -> u64 {
    position(end) ^ (records_bytes as u64).reverse_bits()
}

/// Consecutive positions often differ in one bit, and one wrong bit must not select the other half.
fn scramble(position: u64) -> u64 {
    position.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn seed(follows: u64) -> u32 {
    crc32c(&follows.to_le_bytes())
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;
