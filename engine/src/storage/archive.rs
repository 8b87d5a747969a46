//! A stream of a state machine in the files of a log, each of which is a *segment*. Not a stable API.
//!
//! Such a stream has the ids `1-0`, `2-0` and so on, so a gap shows in the ids. The archive is its own position: the archiver
//! continues after the last entry that it can read back.
//!
//! # Invariants
//! A1. The ids in an archive are consecutive.
//! A2. The stream is trimmed only below [`SegmentWriter::durable`]. So it keeps the last archived entry, which shows if it is replaced.
//!
//! # Format
//! A batch has the format, the stream's key and the first id, and then each entry as a list of names and values, all in `postcard`.

use core::ops::ControlFlow;
use std::io;

use serde_bytes::Bytes;

use super::wal::files::{Disk, End, Writer, is_of_another_log, read_batches_from};
use super::wal::{BLOCK_BYTES, Batch, Tail, WalError};
use crate::machine::keys::kv::digest_of_field;

const FORMAT: u8 = 1;

/// The names and values of an entry.
pub type Fields<'a> = [(&'a [u8], &'a [u8])];

/// Why an archive cannot be read or continued.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The segment with this number does not exist.
    #[error("segment {0} is missing")]
    Missing(u64),
    /// The segment with this number was written under another name.
    #[error("segment {0} is of another archive, or had another number; move it away, or restore its name")]
    Foreign(u64),
    /// A segment is damaged.
    #[error("segment {segment} is unusable at byte {offset}: {cause}")]
    Unreadable {
        /// Its number.
        segment: u64,
        /// Where the first batch begins that is not valid.
        offset: u64,
        /// What is wrong.
        cause: WalError,
    },
    /// It holds the stream with this key.
    #[error("it is the archive of stream \"{}\"; use another directory", .0.escape_ascii())]
    OtherStream(Vec<u8>),
    /// Entries are lost.
    #[error(
        "the archive ends at {last}-0, but the stream continues at {}-{}: it was trimmed past the archiver, or a client has \
         changed it; keep more entries, and begin another archive in a new directory",
        .next.0, .next.1
    )]
    Gap {
        /// The last id in the archive.
        last: u64,
        /// The next id that the stream has or will give.
        next: (u64, u64),
    },
    /// The stream contradicts the archive's last entry, which has this id.
    #[error("the stream was replaced: it has another entry {0}-0 than the archive, or none yet; use a new directory")]
    Replaced(u64),
    /// Nothing more can be written until it is opened again.
    #[error("cannot write: {0}; what is archived stays valid, so free some space and start again")]
    Write(io::Error),
}

/// Collects the entries that continue an archive, each once. It does no I/O, so it can go on while a batch is written.
#[derive(Debug)]
pub struct Archiver {
    stream: Vec<u8>,
    batch: Batch,
    /// The id and digest of the last entry, which may still be in the batch.
    last: Option<(u64, u64)>,
    /// Kept for its memory.
    scratch: Vec<u8>,
}

impl Archiver {
    /// Begins an archive, or continues one. It reads only the last two segments.
    ///
    /// # Errors
    /// A segment is missing or unreadable, or has another stream; or the disk fails.
    pub fn open(
        disk: &mut impl Disk,
        stream: &[u8],
        segment_bytes: u64,
    ) -> Result<(Self, SegmentWriter), ArchiveError> {
        let (mut last, mut other) = (None, None);
        let writer = match segments(disk)? {
            None => Writer::create(disk),
            Some((first, newest)) => {
                let end = scan(disk, first.max(newest.saturating_sub(1)), &mut |key, id, fields| {
                    other = other.take().or_else(|| (key != stream).then(|| key.to_vec()));
                    last = Some((id, digest_of(fields)));
                    ControlFlow::Continue(())
                })?;
                if let Some(other) = other {
                    return Err(ArchiveError::OtherStream(other));
                } else if last.is_none() && first > 0 {
                    return Err(ArchiveError::Missing(first - 1));
                }
                Writer::open_before(disk, end, Tail::Torn)
            }
        };
        let (writer, durable) = (writer.map_err(ArchiveError::Write)?, last.map(|(id, _)| id));
        let archiver = Self { stream: stream.to_vec(), batch: Batch::default(), last, scratch: Vec::new() };
        Ok((archiver, SegmentWriter { writer, segment_bytes, durable }))
    }

    /// Returns the id from which to read the stream, inclusive. That entry is in the archive already.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.last.map_or(0, |(id, _)| id)
    }

    /// Returns how many bytes wait for [`Archiver::take_batch`].
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.batch.records().len()
    }

    /// Takes the next entry that the stream has returned.
    ///
    /// # Errors
    /// It does not continue the archive (A1). The entries before it can still be written.
    pub fn push(&mut self, id: (u64, u64), fields: &Fields<'_>) -> Result<(), ArchiveError> {
        let (digest, last) = (digest_of(fields), self.position());
        match self.last {
            Some((_, own)) if id == (last, 0) && own == digest => return Ok(()),
            Some(_) if id <= (last, 0) => return Err(ArchiveError::Replaced(last)),
            Some(_) if id.0 - last != 1 => return Err(ArchiveError::Gap { last, next: id }),
            _ if id.1 != 0 => return Err(ArchiveError::Gap { last, next: id }),
            Some(_) | None => {}
        }
        let (is_first, bytes) = (self.pending_bytes() == 0, &mut self.scratch);
        if is_first {
            postcard::to_extend(&(FORMAT, Bytes::new(&self.stream), id.0), bytes).expect("plain data");
        }
        postcard::to_extend(&fields.len(), bytes).expect("plain data");
        for (name, value) in fields {
            postcard::to_extend(&(Bytes::new(name), Bytes::new(value)), bytes).expect("plain data");
        }
        self.batch.extend(bytes);
        bytes.clear();
        self.last = Some((id.0, digest));
        Ok(())
    }

    /// Checks the last id that the stream had given before a read that has returned nothing.
    ///
    /// # Errors
    /// The stream has lost later entries, or is another one.
    pub fn check_end(&self, given: (u64, u64)) -> Result<(), ArchiveError> {
        match self.last {
            Some((last, _)) if given < (last, 0) => Err(ArchiveError::Replaced(last)),
            Some((last, _)) if given > (last, 0) => {
                Err(ArchiveError::Gap { last, next: (given.0.saturating_add(1), 0) })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Takes the entries since the last call. Each batch must be appended, in order (A1).
    pub fn take_batch(&mut self) -> PendingBatch {
        PendingBatch { batch: core::mem::take(&mut self.batch), last: self.position() }
    }
}

/// Entries that are not on disk yet.
#[derive(Debug)]
#[must_use]
pub struct PendingBatch {
    batch: Batch,
    last: u64,
}

/// Appends the batches of an [`Archiver`] to its segments.
#[derive(Debug)]
pub struct SegmentWriter {
    writer: Writer,
    segment_bytes: u64,
    durable: Option<u64>,
}

impl SegmentWriter {
    /// Makes a batch durable.
    ///
    /// # Errors
    /// The disk fails or is full.
    pub fn append(&mut self, disk: &mut impl Disk, pending: PendingBatch) -> Result<(), ArchiveError> {
        let PendingBatch { mut batch, last } = pending;
        if !batch.records().is_empty() {
            batch.begins_file = self.writer.end().offset() >= self.segment_bytes.max(2 * BLOCK_BYTES as u64);
            let written = self.writer.append(disk, &mut batch).and_then(|()| self.writer.confirm(disk));
            written.map_err(ArchiveError::Write)?;
            self.durable = Some(last);
        }
        Ok(())
    }

    /// Returns the last id that survives a crash.
    #[must_use]
    pub fn durable(&self) -> Option<u64> {
        self.durable
    }
}

/// Calls `visit` with the id and the fields of each entry, until it breaks off. An archiver may be writing meanwhile.
///
/// # Errors
/// A segment is unreadable, or missing. The oldest ones may have been removed.
pub fn read(
    disk: &mut impl Disk,
    visit: &mut dyn FnMut(u64, &Fields<'_>) -> ControlFlow<()>,
) -> Result<(), ArchiveError> {
    let Some((first, _)) = segments(disk)? else { return Ok(()) };
    let Err(error) = scan(disk, first, &mut |_, id, fields| visit(id, fields)) else { return Ok(()) };
    let ArchiveError::Unreadable { segment, offset, .. } = error else { return Err(error) };
    // A batch that is valid now was being written, so it is later than this call.
    let mut again = End { file: segment, batch: [0; 2] };
    drop(read_batches_from(disk, &mut again, |_, records| visit_batch(records, &mut |_, _, _| Ok(()))));
    let was_written = (again.file, again.offset()) > (segment, offset) && !is_malformed(&error);
    if was_written { Ok(()) } else { Err(error) }
}

/// Returns the number of the oldest segment.
///
/// # Errors
/// One is missing, or the only one is blank. [`read`] takes that for a crash before the archive began.
pub fn first_segment(disk: &mut impl Disk) -> Result<u64, ArchiveError> {
    let blank = ArchiveError::Unreadable { segment: 0, offset: 0, cause: WalError::Damaged("it is empty") };
    segments(disk)?.map(|(first, _)| first).ok_or(blank)
}

const MALFORMED: &str = "it is not an archive of this release, or does not continue the entries before it";

fn is_malformed(error: &ArchiveError) -> bool {
    matches!(error, ArchiveError::Unreadable { cause: WalError::Damaged(MALFORMED) | WalError::Io(_), .. })
}

type Visit<'a, R> = dyn FnMut(&[u8], u64, &Fields<'_>) -> R + 'a;

/// Reads from the start of a segment, and returns where it has stopped.
fn scan(disk: &mut impl Disk, file: u64, visit: &mut Visit<'_, ControlFlow<()>>) -> Result<End, ArchiveError> {
    let (mut at, mut last, mut has_stopped) = (End { file, batch: [0; 2] }, None, false);
    let result = read_batches_from(disk, &mut at, |_, records| {
        visit_batch(records, &mut |key, id, fields| {
            let follows = last.replace(id).is_none_or(|last: u64| last.checked_add(1) == Some(id));
            has_stopped = follows && visit(key, id, fields).is_break();
            if follows && !has_stopped { Ok(()) } else { Err(WalError::Damaged(MALFORMED)) }
        })
    });
    let cause = match result {
        Err(_) if has_stopped => return Ok(at),
        // Inserted bytes move all later batches, which would then pass for the remains of a crash.
        Ok((.., Tail::Torn)) if disk.len(at.file).is_ok_and(|len| len % BLOCK_BYTES as u64 != 0) => {
            WalError::Damaged("its length is wrong")
        }
        // The next segment would overwrite a later file.
        Ok((end, _, Tail::Clean | Tail::Torn)) if is_of_another_log(disk, end.file + 1) => {
            return Err(ArchiveError::Foreign(end.file + 1));
        }
        Ok((end, _, Tail::Clean | Tail::Torn)) => return Ok(end),
        Ok((.., Tail::Damaged)) => WalError::Damaged("a checksum is wrong"),
        Err(WalError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
            return Err(ArchiveError::Missing(at.file));
        }
        Err(_) if at.offset() == 0 && is_of_another_log(disk, at.file) => return Err(ArchiveError::Foreign(at.file)),
        Err(cause) => cause,
    };
    Err(ArchiveError::Unreadable { segment: at.file, offset: at.offset(), cause })
}

fn visit_batch(records: &[u8], visit: &mut Visit<'_, Result<(), WalError>>) -> Result<(), WalError> {
    if records.is_empty() {
        return Ok(());
    }
    let malformed = |_| WalError::Damaged(MALFORMED);
    let ((FORMAT, key, mut id), mut rest) =
        postcard::take_from_bytes::<(u8, &[u8], u64)>(records).map_err(malformed)?
    else {
        return Err(WalError::Damaged(MALFORMED));
    };
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let len: usize;
        (len, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
        fields.clear();
        for _ in 0..len {
            let field;
            (field, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
            fields.push(field);
        }
        visit(key, id, &fields)?;
        id = id.wrapping_add(1);
    }
    Ok(())
}

/// Returns the numbers of the first and the last segment, unless nothing has been written.
fn segments(disk: &mut impl Disk) -> Result<Option<(u64, u64)>, ArchiveError> {
    let unreadable = |error| ArchiveError::Unreadable { segment: 0, offset: 0, cause: WalError::Io(error) };
    let files: std::collections::BTreeSet<u64> = disk.files().map_err(unreadable)?.into_iter().collect();
    let Some((&first, &last)) = files.first().zip(files.last()) else { return Ok(None) };
    if let Some(missing) = (first..last).find(|number| !files.contains(number)) {
        return Err(ArchiveError::Missing(missing));
    }
    let len = if last == 0 { disk.len(0).map_err(unreadable)? } else { u64::MAX };
    // A crash has interrupted the creation of the first segment.
    let mut bytes = vec![0; if len <= disk.step_bytes() { usize::try_from(len).unwrap_or(0) } else { 0 }];
    let is_blank = len <= disk.step_bytes() && disk.read(0, 0, &mut bytes).is_ok() && bytes.iter().all(|it| *it == 0);
    Ok((!is_blank).then_some((first, last)))
}

fn digest_of(fields: &Fields<'_>) -> u64 {
    fields.iter().fold(0, |sum, (name, value)| sum.wrapping_mul(31).wrapping_add(digest_of_field(name, value)))
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;
