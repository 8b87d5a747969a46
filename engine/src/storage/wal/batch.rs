//! A batch: the records that are written and synced together.
//!
//! # Format
//! | Bytes | Field |
//! |---|---|
//! | 4 | CRC-32C of the place of the batch, and then of all its other bytes |
//! | 4 | `QWAL` |
//! | 2 | format |
//! | 1 | 1 if the log continues in the next file, else 0 |
//! | 1 | 1 if no sector before the padding is blank; a hint that readers may ignore and writers may omit |
//! | 8 | length of the records |
//! | 8 | length of the file, as far as it was synced |
//!
//! Then come the records, and zeros up to a whole block, so that no later write tears it. Numbers are little-endian. The place is
//! the log's stamp, the file's number and the offset, so a batch that was copied from elsewhere is not valid.

use super::record::Head;
use super::tail::{SECTOR_BYTES, Tail, has_blank_sector};
use super::{FORMAT, WalError};
use crate::util::sync::hardware::{crc32c, crc32c_append};

/// Batches begin at multiples of it.
pub const BLOCK_BYTES: usize = 4096;

const MAGIC: [u8; 4] = *b"QWAL";
const HEADER_BYTES: usize = 28;
/// The bits of the header from the magic through the length of the records.
pub(super) const LAYOUT_BITS: core::ops::Range<usize> = 32..160;

/// A buffer of records that are written and synced together.
#[derive(Debug)]
pub struct Batch {
    /// From `start` on, room for the header, and the records.
    bytes: Vec<u8>,
    start: usize,
    /// Whether it is the first of a new file.
    pub(crate) begins_file: bool,
    /// Whether its file needs no earlier one from now on.
    pub(crate) ends_checkpoint: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) stamp: u64,
    pub(super) file: u64,
    pub(super) offset: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) is_last: bool,
    records_bytes: usize,
    pub(super) file_bytes: u64,
}

impl Default for Batch {
    fn default() -> Self {
        Self { bytes: vec![0; HEADER_BYTES], start: 0, begins_file: false, ends_checkpoint: false }
    }
}

impl Batch {
    /// Returns an empty batch whose memory is aligned to a block until it outgrows `capacity`. Direct I/O needs that.
    fn aligned(capacity: usize) -> Self {
        let mut bytes: Vec<u8> = Vec::with_capacity(capacity);
        let start = bytes.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        bytes.resize(start + HEADER_BYTES, 0);
        Self { bytes, start, begins_file: false, ends_checkpoint: false }
    }

    /// Adds a record whose body `write` appends to the buffer it is given.
    pub(crate) fn push<T>(&mut self, head: &Head, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        head.encode(&mut self.bytes, write)
    }

    /// Adds records that are encoded already.
    pub fn extend(&mut self, records: &[u8]) {
        self.bytes.extend_from_slice(records);
    }

    /// Returns its records.
    #[must_use]
    pub fn records(&self) -> &[u8] {
        &self.bytes[self.start + HEADER_BYTES..]
    }

    /// Makes room for so many more bytes. Unlike `realloc`, it copies only the records, not all the capacity.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        if self.bytes.capacity() - self.bytes.len() < bytes {
            let mut grown = Self::aligned(BLOCK_BYTES + self.bytes.len() + bytes);
            grown.extend(self.records());
            (self.bytes, self.start) = (grown.bytes, grown.start);
        }
    }

    /// Takes back the records that follow the first `records_bytes`.
    pub(crate) fn truncate(&mut self, records_bytes: usize) {
        self.bytes.truncate(self.start + HEADER_BYTES + records_bytes);
    }

    /// Returns how many bytes it takes in a file.
    pub(crate) fn padded_len(&self) -> u64 {
        (self.bytes.len() - self.start).next_multiple_of(BLOCK_BYTES) as u64
    }

    /// Empties it, and keeps at most `bytes_max` of its memory.
    pub(crate) fn clear(&mut self, bytes_max: usize) {
        self.truncate(0);
        if self.bytes.capacity() > bytes_max / 16 && self.bytes.capacity() != bytes_max {
            // Growing or shrinking it would copy megabytes in one turn. A new buffer is resident only as far as it is used.
            *self = Self::aligned(bytes_max);
        }
        (self.begins_file, self.ends_checkpoint) = (false, false);
    }

    /// Returns the bytes to write. It takes no record afterwards.
    pub(super) fn seal(&mut self, place: Place, is_last: bool, file_bytes: u64) -> &[u8] {
        let is_dense = !self.bytes.get(self.start + SECTOR_BYTES..).is_some_and(has_blank_sector);
        let (flags, len) = ([is_last, is_dense].map(u8::from), self.records().len() as u64);
        let fields: [&[u8]; 5] = [&MAGIC, &FORMAT.to_le_bytes(), &flags, &len.to_le_bytes(), &file_bytes.to_le_bytes()];
        self.bytes.resize(self.start + (self.bytes.len() - self.start).next_multiple_of(BLOCK_BYTES), 0);
        let bytes = &mut self.bytes[self.start..];
        bytes[4..HEADER_BYTES].iter_mut().zip(fields.into_iter().flatten()).for_each(|(to, from)| *to = *from);
        let checksum = place.checksum(bytes);
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }
}

impl Place {
    fn checksum(self, batch: &[u8]) -> u32 {
        crc32c_append(crc32c([self.stamp, self.file, self.offset].map(u64::to_le_bytes).as_flattened()), &batch[4..])
    }
}

impl Header {
    /// Returns what a block says of itself, if it may begin a batch of at most `room` bytes.
    pub(super) fn parse(block: &[u8], room: u64) -> Option<Self> {
        let number = |at: usize| Some(u64::from_le_bytes(*block.get(at..)?.first_chunk()?));
        let records_bytes = usize::try_from(number(12).filter(|len| *len < room)?).ok()?;
        let header = Self { is_last: block[10] == 1, records_bytes, file_bytes: number(20)? };
        (block[4..8] == MAGIC && header.padded_len() as u64 <= room).then_some(header)
    }

    pub(super) fn padded_len(self) -> usize {
        (HEADER_BYTES + self.records_bytes).next_multiple_of(BLOCK_BYTES)
    }

    /// Whether these are the bytes of its batch.
    pub(super) fn verify(batch: &[u8], place: Place) -> Result<bool, WalError> {
        match u16::from_le_bytes([batch[8], batch[9]]) {
            _ if batch[..4] != place.checksum(batch).to_le_bytes() => Ok(false),
            FORMAT => Ok(true),
            format => Err(WalError::Newer(format)),
        }
    }

    /// Classifies its batch, which has failed [`Header::verify`] and is the last of the log.
    pub(super) fn classify(self, batch: &[u8], place: Place) -> Tail {
        if !self.has_records() {
            return Tail::Torn;
        }
        let syndrome = u32::from_le_bytes([batch[0], batch[1], batch[2], batch[3]]) ^ place.checksum(batch);
        Tail::of_batch(&batch[..HEADER_BYTES + self.records_bytes], batch[11] == 1, (syndrome, batch.len()))
    }

    pub(super) fn has_records(self) -> bool {
        self.records_bytes > 0
    }

    pub(super) fn records(self, batch: &[u8]) -> &[u8] {
        &batch[HEADER_BYTES..][..self.records_bytes]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_buffer_is_aligned_and_seals_the_same_bytes() {
        let (place, records) = (Place { stamp: 1, file: 2, offset: 0 }, [7; 5000]);
        let [mut plain, mut reserved, mut reused] = [(); 3].map(|()| Batch::default());
        plain.extend(&records);
        reserved.extend(&records[..100]);
        reserved.reserve(1 << 16);
        reserved.extend(&records[100..]);
        reused.extend(&records);
        reused.clear(1 << 16);
        reused.extend(&records);
        let expected = plain.seal(place, false, 0);
        for mut batch in [reserved, reused] {
            assert_eq!((batch.records(), batch.padded_len()), (&records[..], expected.len() as u64));
            let sealed = batch.seal(place, false, 0);
            assert_eq!((sealed.as_ptr().addr() % BLOCK_BYTES, sealed), (0, expected));
        }
    }
}
