//! The commands that start and stop a journal, and that take a dump for a replay.

use crate::base::slots::slot_of;
use crate::machine::command::{Command, Module};
use crate::machine::custom::OutputStream;
use crate::machine::extension::{Encoded, open};
use crate::machine::table::numbers;

pub(in crate::machine::custom) const SWITCH: u8 = 21;
pub(in crate::machine::custom) const DUMP: u8 = 22;
pub(in crate::machine::custom) const DUMP_PART: u8 = 24;

/// The longest key of a journal.
pub const STREAM_BYTES_MAX: usize = 1024;

/// The arguments of `MACHINE.JOURNAL`.
#[derive(Clone, Copy, Debug)]
pub struct Switch<'a> {
    /// It must be in the slot of the instance, and the caller needs permission to write it.
    pub stream: &'a [u8],
    /// How many records the stream keeps; 0 stops the journal.
    pub length_max: u64,
}

impl<'a> Switch<'a> {
    /// Builds the command for the instance under `key`.
    #[must_use]
    pub fn encode(self, key: &[u8]) -> Encoded {
        let arguments = [&self.length_max.to_le_bytes()[..], self.stream].concat();
        Encoded::new((Module::Instances, SWITCH), key, &arguments, None)
    }

    /// Returns the arguments, if the command is this one and valid.
    #[inline]
    #[must_use]
    pub fn of(command: &Command<'a>) -> Option<Self> {
        let (SWITCH, arguments) = open(command, Module::Instances)? else { return None };
        let ([length_max], stream) = numbers(arguments)?;
        let is_valid = stream.len() <= STREAM_BYTES_MAX && slot_of(stream) == slot_of(command.key);
        is_valid.then_some(Self { stream, length_max })
    }

    /// Returns the stream, unless it stops the journal.
    pub(crate) fn started(self) -> Option<OutputStream> {
        (self.length_max > 0).then(|| OutputStream::new(self.stream, self.length_max))
    }
}

/// Builds `MACHINE.DUMP key REPLAY`.
#[must_use]
pub fn dump(key: &[u8]) -> Encoded {
    Encoded::new((Module::Instances, DUMP), key, b"", None)
}

/// Builds `MACHINE.DUMP key PART cursor`.
#[must_use]
pub fn dump_part(key: &[u8], cursor: u64) -> Encoded {
    Encoded::new((Module::Instances, DUMP_PART), key, &cursor.to_le_bytes(), None)
}
