//! The framing of a saved dump or journal.
//!
//! A line that names the kind is followed by frames, of which only the last is empty. A frame is an item, and then the CRC-32C
//! of the contents of all frames so far.

use core::fmt;

use crate::machine::command::push_item;
use crate::machine::keys::precopy::split_item;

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
    /// Leaves out empty frames.
    pub(super) fn write<'a>(self, frames: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
        let (mut file, mut checksum) = (self.header().into_bytes(), 0);
        for frame in frames.filter(|frame| !frame.is_empty()).chain([&b""[..]]) {
            checksum = crc32c::crc32c_append(checksum, frame);
            push_item(&mut file, frame);
            file.extend(checksum.to_le_bytes());
        }
        file
    }

    pub(super) fn read(self, file: &[u8]) -> Result<Vec<&[u8]>, FileError> {
        let mut rest = file.strip_prefix(self.header().as_bytes()).ok_or(FileError::Header(self))?;
        let (mut frames, mut checksum) = (Vec::new(), 0);
        loop {
            let damaged = FileError::Damaged(self, file.len() - rest.len());
            let (frame, tail) = split_item(rest).ok_or(damaged)?;
            checksum = crc32c::crc32c_append(checksum, frame);
            rest = tail.strip_prefix(&checksum.to_le_bytes()).ok_or(damaged)?;
            if frame.is_empty() {
                return if rest.is_empty() { Ok(frames) } else { Err(damaged) };
            }
            frames.push(frame);
        }
    }

    fn header(self) -> String {
        format!("quorate machine {self} 1\n")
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
