//! The files of a log: how [batches](super::batch) are appended to them, and read back.
//!
//! # Invariants
//! W1. A batch is written only when all earlier ones are synced. So a bad batch is a torn tail only if no valid one follows it.
//! W2. A file is allocated before it is written, and each batch states its length. So a file that was cut off is noticed.
//! W3. A file begins with an empty batch, which is synced before the previous file refers to it. So a missing file is noticed.
//! W4. After a failed write or sync nothing is written: the kernel may have dropped the pages, and would report a retry as a success.
//! W5. Only zeros follow a log that is open, and perhaps one empty batch. So a torn write leaves zeros: see [`Tail`].
//!
//! # Source
//! Rebello et al., "Can applications recover from fsync failures?", USENIX ATC 2020.

use std::io;

use serde::{Deserialize, Serialize};

use super::WalError;
use super::batch::{BLOCK_BYTES, Batch, Header, LAYOUT_BITS, Place};
use super::tail::{SECTOR_BYTES, Tail, is_blank};
use crate::base::planted::{self, durability};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// What a reader keeps of its buffer. The first batch of a checkpoint can hold a whole log.
const BUFFER_BYTES_MAX: usize = 12 << 20;
pub(crate) const WRONG_CHECKSUM: WalError = WalError::Damaged("a checksum is wrong");

/// The numbered files of one log. All changes but [`Disk::write`] are durable when they return.
pub trait Disk {
    /// A random number that no other log has.
    fn stamp(&self) -> u64;
    /// By how many bytes a file grows at a time; a multiple of [`BLOCK_BYTES`].
    fn step_bytes(&self) -> u64;
    /// Lists the files, in any order.
    fn files(&mut self) -> io::Result<Vec<u64>>;
    /// Returns the length of a file.
    fn len(&mut self, file: u64) -> io::Result<u64>;
    /// Fills `bytes`.
    fn read(&mut self, file: u64, offset: u64, bytes: &mut [u8]) -> io::Result<()>;
    /// Creates a file, or empties it.
    fn create(&mut self, file: u64) -> io::Result<()>;
    /// Extends a file with zeros, and reserves its space.
    fn allocate(&mut self, file: u64, len: u64) -> io::Result<()>;
    /// Overwrites bytes. A power cut before the next sync keeps any of their sectors.
    fn write(&mut self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the writes to a file durable.
    fn sync(&mut self, file: u64) -> io::Result<()>;
    /// Removes a file.
    fn remove(&mut self, file: u64) -> io::Result<()>;
}

/// Where a log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub(crate) file: u64,
    /// Where the last batch begins and ends.
    pub(crate) batch: [u64; 2],
}

impl End {
    /// That of a log which [`Writer::create`] has left.
    pub(crate) const EMPTY: Self = Self { file: 0, batch: [0, BLOCK] };

    /// Returns how many bytes of its file are in use.
    #[must_use]
    pub fn offset(self) -> u64 {
        self.batch[1]
    }

    /// Returns where the log ends once a [`Writer`] has appended `batch`.
    pub(crate) fn after(self, batch: &Batch) -> Self {
        let Self { file, batch: [_, start] } =
            if batch.begins_file { Self { file: self.file + 1, ..Self::EMPTY } } else { self };
        Self { file, batch: [start, start + batch.padded_len()] }
    }
}

/// Appends to a log. Each call blocks until its work is durable.
#[derive(Debug)]
pub struct Writer {
    end: End,
    /// The length of the last file.
    file_bytes: u64,
    has_failed: bool,
    /// Reused by [`Writer::confirm`].
    empty: Batch,
}

impl Writer {
    /// Begins a log.
    pub fn create(disk: &mut impl Disk) -> io::Result<Self> {
        let (end, file_bytes) = Self::create_file(disk, 0)?;
        Ok(Self { end, file_bytes, has_failed: false, empty: Batch::default() })
    }

    /// Continues a log where it was read to. Its last batch is written again, as it may have come from the page cache only.
    /// Its `tail` is erased. A clean one has megabytes of zeros, which are not read again; any other is searched to its end.
    pub fn open_before(disk: &mut impl Disk, end: End, tail: Tail) -> io::Result<Self> {
        let End { file, batch: [start, offset] } = end;
        // Even a clean tail may begin with the reference to a file without records.
        Self::erase_tail(disk, end, if tail == Tail::Clean { offset + BLOCK } else { u64::MAX })?;
        if !planted::is(durability::PAGE_CACHE_TRUSTED) {
            let mut batch = vec![0; usize::try_from(offset - start).map_err(io::Error::other)?];
            disk.read(file, start, &mut batch)?;
            disk.write(file, start, &batch)?;
            disk.sync(file)?;
        }
        Ok(Self { file_bytes: disk.len(file)?, end, has_failed: false, empty: Batch::default() })
    }

    /// Writes and syncs a batch. Once that has failed, it always does.
    pub fn append(&mut self, disk: &mut impl Disk, batch: &mut Batch) -> io::Result<()> {
        if core::mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("an earlier write to the log has failed"));
        }
        if batch.begins_file {
            let next = Self::create_file(disk, self.end.file + 1)?;
            self.write(disk, &mut Batch::default(), true)?;
            (self.end, self.file_bytes) = next;
        }
        self.write(disk, batch, false)?;
        if batch.ends_checkpoint {
            let mut earlier = disk.files()?;
            earlier.retain(|file| *file < self.end.file);
            earlier.sort();
            earlier.into_iter().try_for_each(|file| disk.remove(file))?;
        }
        self.has_failed = false;
        Ok(())
    }

    /// Marks the last batch as synced, before it is acknowledged, with an empty batch behind it (W1). That one is not synced, and the
    /// next batch overwrites it, so it costs no I/O; it survives a crash of the process, but perhaps no power cut.
    pub fn confirm(&mut self, disk: &mut impl Disk) -> io::Result<()> {
        assert!(!self.has_failed, "W4: the last batch is not synced");
        let place = Place { stamp: disk.stamp(), file: self.end.file, offset: self.end.offset() };
        self.empty.clear(BLOCK_BYTES);
        let header = &self.empty.seal(place, false, self.file_bytes)[..SECTOR_BYTES];
        disk.write(place.file, place.offset, header).inspect_err(|_| self.has_failed = true)
    }

    /// Returns where the log ends.
    pub fn end(&self) -> End {
        self.end
    }

    fn erase_tail(disk: &mut impl Disk, end: End, blank_from: u64) -> io::Result<()> {
        let mut block = [0; BLOCK_BYTES];
        for offset in (end.offset()..blank_from.min(disk.len(end.file)? / BLOCK * BLOCK)).step_by(BLOCK_BYTES) {
            disk.read(end.file, offset, &mut block)?;
            if !is_blank(&block) {
                disk.write(end.file, offset, &[0; BLOCK_BYTES])?;
            }
        }
        Ok(())
    }

    fn create_file(disk: &mut impl Disk, file: u64) -> io::Result<(End, u64)> {
        let (place, len) = (Place { stamp: disk.stamp(), file, offset: 0 }, disk.step_bytes());
        disk.create(file)?;
        disk.allocate(file, len)?;
        disk.write(file, 0, Batch::default().seal(place, false, len))?;
        disk.sync(file)?;
        Ok((End { file, ..End::EMPTY }, len))
    }

    fn write(&mut self, disk: &mut impl Disk, batch: &mut Batch, is_last: bool) -> io::Result<()> {
        let (file, offset) = (self.end.file, self.end.offset());
        let end = offset + batch.padded_len();
        if end >= self.file_bytes {
            self.file_bytes = grown_len(disk, end);
            disk.allocate(file, self.file_bytes)?;
        }
        let place = Place { stamp: disk.stamp(), file, offset };
        disk.write(file, offset, batch.seal(place, is_last, self.file_bytes))?;
        match disk.sync(file) {
            Err(_) if planted::is(durability::FSYNC_RETRIED) => disk.sync(file)?,
            synced => synced?,
        }
        self.end.batch = [offset, end];
        Ok(())
    }
}

/// Returns the length to which a file grows for a batch that ends at `end`.
fn grown_len(disk: &impl Disk, end: u64) -> u64 {
    (end + BLOCK).next_multiple_of(disk.step_bytes())
}

/// Calls `visit` with the records of each batch. Returns where the log ends, whether it has more than one file, and
/// what follows it.
pub(crate) fn read_batches(
    disk: &mut impl Disk,
    mut visit: impl FnMut(&[u8]) -> Result<(), WalError>,
) -> Result<(End, bool, Tail), WalError> {
    let mut start = start_of(disk)?;
    read_batches_from(disk, &mut start, |_, records| visit(records))
}

/// A batch in a log, with the length of its records.
pub(crate) type Written = (End, usize);

/// Returns where a log ends, what follows it, and its last batch with records. Calls `visit` with the records of each batch.
pub(crate) fn find_end(
    disk: &mut impl Disk,
    mut visit: impl FnMut(&[u8]),
) -> Result<(End, Tail, Option<Written>), WalError> {
    let (mut start, mut last) = (start_of(disk)?, None);
    let (end, _, tail) = read_batches_from(disk, &mut start, |batch, records| {
        last = if records.is_empty() { last } else { Some((batch, records.len())) };
        visit(records);
        Ok(())
    })?;
    Ok((end, tail, last))
}

fn start_of(disk: &mut impl Disk) -> io::Result<End> {
    Ok(End { file: disk.files()?.into_iter().min().unwrap_or(0), batch: [0; 2] })
}

/// As [`read_batches`], from the start of the file of `at`, and with the place of each batch. After an error, `at` is the last batch before the problem.
pub(crate) fn read_batches_from(
    disk: &mut impl Disk,
    at: &mut End,
    mut visit: impl FnMut(End, &[u8]) -> Result<(), WalError>,
) -> Result<(End, bool, Tail), WalError> {
    let (files, first) = (disk.files()?, at.file);
    let mut reader = FileReader::open(disk, first)?;
    let mut previous = None;
    let (end, tail) = loop {
        let is_continued = reader.read_all(at, &mut visit)?;
        let end = *at;
        if !is_continued {
            let tail = reader.read_tail(end.offset())?;
            // The reference to a file without records may have come from the page cache only, so it is overwritten.
            break (previous.filter(|_| end.batch == End::EMPTY.batch && tail != Tail::Damaged).unwrap_or(end), tail);
        }
        *at = End { file: end.file + 1, batch: [0; 2] };
        (reader, previous) = (FileReader::open(reader.disk, end.file + 1)?, Some(end));
    };
    // A crash can leave a file that nothing refers to yet.
    for file in files.into_iter().filter(|file| *file > end.file) {
        if FileReader::open(disk, file)?.has_batch_from(BLOCK)? {
            disk.len(end.file)?;
            return Err(WalError::Damaged("it ends before the next file begins"));
        }
    }
    // The disk names the file that was used last.
    disk.len(end.file)?;
    Ok((end, end.file > first, tail))
}

/// Whether a file was written with another stamp or number: it begins as every file does (W3), but no checksum in it is right.
pub(crate) fn is_of_another_log(disk: &mut impl Disk, file: u64) -> bool {
    let (place, mut first) = (Place { stamp: disk.stamp(), file, offset: 0 }, Batch::default());
    let (expected, mut found) = (first.seal(place, false, disk.step_bytes()), [0; BLOCK_BYTES]);
    let after_checksum = size_of::<u32>();
    disk.len(file).is_ok_and(|len| len >= BLOCK)
        && disk.read(file, 0, &mut found).is_ok()
        && found[after_checksum..] == expected[after_checksum..]
        && FileReader::open(disk, file).is_ok_and(|mut reader| matches!(reader.has_batch_from(0), Ok(false)))
}

struct FileReader<'a, D> {
    disk: &'a mut D,
    file: u64,
    len: u64,
    /// It begins with what was read last. Cutting it to that length would mean zeroing it again for each batch.
    buffer: Vec<u8>,
    filled_bytes: usize,
}

impl<'a, D: Disk> FileReader<'a, D> {
    fn open(disk: &'a mut D, file: u64) -> io::Result<Self> {
        Ok(Self { len: disk.len(file)?, disk, file, buffer: Vec::new(), filled_bytes: 0 })
    }

    /// Returns the batch that was read last, or its first block if that has no header.
    fn batch(&self) -> &[u8] {
        &self.buffer[..self.filled_bytes]
    }

    /// Sets `end` to its last batch before any reference to the next file. Returns whether there is one.
    fn read_all(
        &mut self,
        end: &mut End,
        visit: &mut impl FnMut(End, &[u8]) -> Result<(), WalError>,
    ) -> Result<bool, WalError> {
        *end = End { file: self.file, batch: [0; 2] };
        while let Some(header) = self.read(end.offset())? {
            if header.file_bytes > self.len {
                return Err(WalError::Damaged("it ends early"));
            }
            if header.is_last && end.offset() > 0 {
                return Ok(true);
            }
            let next = End { batch: [end.offset(), end.offset() + header.padded_len() as u64], ..*end };
            visit(next, header.records(self.batch()))?;
            *end = next;
        }
        if end.offset() == 0 {
            return Err(if self.len < BLOCK { WalError::Damaged("it ends early") } else { WRONG_CHECKSUM });
        }
        Ok(false)
    }

    /// Classifies the rest of the file, which begins with no valid batch.
    fn read_tail(&mut self, start: u64) -> Result<Tail, WalError> {
        if planted::is(durability::DAMAGE_IS_A_TAIL) {
            return Ok(Tail::Torn);
        }
        let (mut is_confirmed, mut is_clean) = (false, true);
        for offset in (start..self.len / BLOCK * BLOCK).step_by(BLOCK_BYTES) {
            match self.read(offset)? {
                Some(header) if header.has_records() || header.is_last => return Err(WRONG_CHECKSUM),
                Some(_) => is_confirmed = true,
                None => is_clean &= is_blank(self.batch()),
            }
        }
        if is_confirmed || is_clean {
            return Ok(if is_confirmed { Tail::Damaged } else { Tail::Clean });
        }
        // A wrong bit in the header would mislead the classification.
        for bit in LAYOUT_BITS {
            if let Some(header) = self.read_patched(start, |block| block[bit / 8] ^= 1 << (bit % 8))? {
                return Ok(if header.has_records() { Tail::Damaged } else { Tail::Torn });
            }
        }
        self.read(start)?;
        // W2. Only this batch states the length if it has made the file grow. A writer may have done that since `open`.
        if let Some(header) = Header::parse(self.batch(), u64::from(u32::MAX))
            && header.file_bytes == grown_len(self.disk, start + header.padded_len() as u64)
            && header.file_bytes > self.disk.len(self.file)?
        {
            return Err(WalError::Damaged("it ends early"));
        }
        let header = Header::parse(self.batch(), self.len - start);
        Ok(header.map_or(Tail::Torn, |header| header.classify(self.batch(), self.place(start))))
    }

    fn place(&self, offset: u64) -> Place {
        Place { stamp: self.disk.stamp(), file: self.file, offset }
    }

    fn has_batch_from(&mut self, offset: u64) -> Result<bool, WalError> {
        for offset in (offset..self.len).step_by(BLOCK_BYTES) {
            if self.read(offset)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the batch at an offset, if a valid one begins there.
    fn read(&mut self, offset: u64) -> Result<Option<Header>, WalError> {
        self.read_patched(offset, |_| ())
    }

    /// As [`FileReader::read`], with `patch` applied to the first block.
    fn read_patched(&mut self, offset: u64, patch: impl FnOnce(&mut [u8])) -> Result<Option<Header>, WalError> {
        if offset + BLOCK > self.len {
            return Ok(None);
        }
        if self.buffer.len() > BUFFER_BYTES_MAX {
            self.buffer = Vec::new();
        }
        self.fill(offset, 0..BLOCK_BYTES)?;
        patch(&mut self.buffer[..BLOCK_BYTES]);
        let Some(header) = Header::parse(self.batch(), self.len - offset) else { return Ok(None) };
        self.fill(offset, BLOCK_BYTES..header.padded_len())?;
        Ok(Header::verify(self.batch(), self.place(offset))?.then_some(header))
    }

    /// Reads a part of the batch at `offset`.
    fn fill(&mut self, offset: u64, part: core::ops::Range<usize>) -> io::Result<()> {
        self.buffer.resize(self.buffer.len().max(part.end), 0);
        self.filled_bytes = part.end;
        self.disk.read(self.file, offset + part.start as u64, &mut self.buffer[part])
    }
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;
