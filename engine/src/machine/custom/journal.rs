//! The journal of an instance, and its offline replay. Not a stable API.
//!
//! Each entry that runs the machine adds one record to a stream, through the outbox like any event. A record names the position
//! after the record before it, and a dump names the position at which it was taken. So whatever breaks this chain shows as a gap.

mod chain;
mod command;
mod file;
pub(super) mod outcome;
pub(super) mod record;
mod replay;

use core::fmt::NumBuffer;

use serde::{Deserialize, Serialize};

pub(super) use self::command::{DUMP, DUMP_PART, SWITCH};
pub use self::command::{STREAM_BYTES_MAX, Switch, dump, dump_part};
pub use self::file::{DumpWriter, FileError, FileKind};
use self::record::{Position, Record};
pub use self::replay::{Replay, ReplayError, Replayer};
use super::outbox::{Outbox, OutputStream};

/// The fields of a stream entry whose values, joined, are a record. The others repeat parts of it as text.
pub const FIELDS: [&str; 2] = ["record", "input"];
/// The first fields of every stream entry, even that of a record which was too long for the log.
pub(super) const LEADING_FIELDS: [&str; 2] = ["entry", "time"];
/// Stands in a file for a record that was too long for the log. Its stream entry lacks the [`FIELDS`].
pub const SHORTENED: &[u8] = b"-";

/// The leader refuses inputs while the stream takes no records, but timers go on. Beyond this they leave a gap.
const PENDING_BYTES_MAX: usize = 16 << 20;
/// Damage to a dump is located to a block of this size.
const BLOCK_BYTES: usize = 4096;

/// Where an instance is journalled, and how far.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Journal {
    pub(super) stream: OutputStream,
    position: Position,
}

impl Journal {
    pub(super) fn new(stream: OutputStream, position: Position) -> Self {
        Self { stream, position }
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// Leaves a gap, because the state has changed without an input.
    pub(super) fn interrupt(&mut self) {
        self.position.digest = self.position.digest.wrapping_add(1);
    }

    pub(super) fn append(&mut self, record: &Record<'_>, outbox: &mut Outbox) {
        let (encoded, position) = record.encode();
        self.position = position;
        if record.has_input || outbox.used_bytes() <= PENDING_BYTES_MAX {
            let (entry, mut time) = (record.entry().to_string(), NumBuffer::new());
            let fields = [
                (LEADING_FIELDS[0], entry.as_bytes()),
                (LEADING_FIELDS[1], (record.wall_ns / 1_000_000).format_into(&mut time).as_bytes()),
                ("user", record.user.unwrap_or_default().as_bytes()),
                (FIELDS[1], record.input),
                (FIELDS[0], encoded.as_slice()),
            ];
            outbox.push_record(&self.stream, &fields.map(|(name, value)| (name.as_bytes(), value)));
        }
    }
}

/// Returns the contents of a journal file.
#[must_use]
pub fn file_of(records: &[Vec<u8>]) -> Vec<u8> {
    FileKind::Journal.write(records.iter().map(Vec::as_slice))
}

/// Returns the contents of a dump file. `image` is the key as an item, and then the instance as in a snapshot.
pub(super) fn dump_file_of(image: &[u8]) -> Vec<u8> {
    FileKind::Dump.write(image.chunks(BLOCK_BYTES))
}
