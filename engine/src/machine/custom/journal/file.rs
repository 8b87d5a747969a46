//! The framing of a saved dump or journal.
//!
//! A line that names the kind and the format is followed by frames, of which only the last is empty. A frame is an item, and then
//! the CRC-32C of the contents of all frames so far. A dump has format 1 if it was taken at once, and 2 if it was taken in parts.

use core::fmt;
use std::io::{self, Read, Write};

use super::{BLOCK_BYTES, ReplayError};

/// What a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// An instance, in pieces.
    Dump,
    /// One record in each frame.
    Journal,
}

/// Why a file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// It does not begin as its kind does.
    #[error("the {0} has an unknown header at byte 0; save it with the subcommand `machine {0}`")]
    Header(FileKind),
    /// The frame at this offset is incomplete or has a wrong checksum.
    #[error("the {0} is damaged or truncated in the block at byte {1}; use another copy")]
    Damaged(FileKind, usize),
}

impl FileKind {
    /// Returns a file of format 1. Leaves out empty frames.
    pub(super) fn write<'a>(self, frames: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
        let (mut file, mut checksum) = (self.header(1).into_bytes(), 0);
        let mut frames = frames.filter(|frame| !frame.is_empty()).chain([&b""[..]]);
        frames.try_for_each(|frame| write_frame(&mut file, &mut checksum, frame)).expect("it is in memory");
        file
    }

    fn header(self, format: u8) -> String {
        format!("quorate machine {self} {format}\n")
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dump => "dump",
            Self::Journal => "journal",
        })
    }
}

/// Writes the parts of a dump to a file.
#[derive(Debug)]
pub struct DumpWriter<W> {
    file: W,
    checksum: u32,
}

impl<W: Write> DumpWriter<W> {
    /// Writes the header.
    pub fn new(mut file: W) -> io::Result<Self> {
        file.write_all(FileKind::Dump.header(2).as_bytes())?;
        Ok(Self { file, checksum: 0 })
    }

    /// Writes the next part.
    pub fn push(&mut self, part: &[u8]) -> io::Result<()> {
        part.chunks(BLOCK_BYTES).try_for_each(|frame| write_frame(&mut self.file, &mut self.checksum, frame))
    }

    /// Ends the file, and flushes it.
    pub fn finish(mut self) -> io::Result<()> {
        write_frame(&mut self.file, &mut self.checksum, b"")?;
        self.file.flush()
    }
}

fn write_frame(file: &mut dyn Write, checksum: &mut u32, frame: &[u8]) -> io::Result<()> {
    *checksum = crc32c::crc32c_append(*checksum, frame);
    let len = u32::try_from(frame.len()).map_err(io::Error::other)?;
    [&len.to_le_bytes(), frame, &checksum.to_le_bytes()].into_iter().try_for_each(|bytes| file.write_all(bytes))
}

/// Reads a file frame by frame.
pub(super) struct Frames<'a> {
    file: &'a mut dyn Read,
    kind: FileKind,
    format: u8,
    offset: usize,
    checksum: u32,
}

impl<'a> Frames<'a> {
    pub(super) fn open(kind: FileKind, file: &'a mut dyn Read) -> Result<Self, ReplayError> {
        let mut frames = Self { file, kind, format: 0, offset: 0, checksum: 0 };
        let mut header = Vec::new();
        frames.read(kind.header(1).len(), &mut header)?;
        let mut formats = 1..=if kind == FileKind::Dump { 2 } else { 1 };
        frames.format = formats.find(|it| header == kind.header(*it).as_bytes()).ok_or(FileError::Header(kind))?;
        Ok(frames)
    }

    pub(super) fn is_in_parts(&self) -> bool {
        self.format == 2
    }

    /// Appends the contents of the next frame. Returns `false` at the end of the file.
    pub(super) fn next(&mut self, out: &mut Vec<u8>) -> Result<bool, ReplayError> {
        let (damaged, start) = (FileError::Damaged(self.kind, self.offset), out.len());
        let len = self.read_number()?.ok_or(damaged)? as usize;
        self.read(len, out)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &out[start..]);
        let is_intact = self.read_number()? == Some(self.checksum) && (len > 0 || self.read(1, &mut Vec::new())? == 0);
        if is_intact { Ok(len > 0) } else { Err(damaged.into()) }
    }

    fn read_number(&mut self) -> Result<Option<u32>, ReplayError> {
        let mut bytes = Vec::new();
        self.read(size_of::<u32>(), &mut bytes)?;
        Ok(bytes.try_into().ok().map(u32::from_le_bytes))
    }

    /// Appends up to `len` bytes, and takes memory only for those that exist.
    fn read(&mut self, len: usize, out: &mut Vec<u8>) -> Result<usize, ReplayError> {
        let count = self.file.take(len as u64).read_to_end(out).map_err(|error| ReplayError::Read(self.kind, error))?;
        self.offset += count;
        Ok(count)
    }
}
