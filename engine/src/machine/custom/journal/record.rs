//! One record of a journal: a digest of the rest, the fields in the order of their declaration, and then the input.

use serde::{Deserialize, Serialize};

use super::outcome::Outcome;
use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::machine::custom::DIGEST_KIND;
use crate::machine::keys::kv::digest_of_record;
use crate::machine::table::numbers;

/// A point in the history of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The entry of the last record, or the one that started the journal.
    pub(crate) entry: (Epoch, LogIndex),
    /// It depends on all records so far.
    pub(crate) digest: u64,
}

impl Position {
    pub(super) fn entry(self) -> EntryId {
        EntryId { epoch: self.entry.0, index: self.entry.1 }
    }
}

/// All that a machine could learn in one entry, and what came of it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record<'a> {
    #[serde(with = "serde_bytes")]
    pub(crate) key: &'a [u8],
    pub(crate) previous: Position,
    pub(crate) entry: (Epoch, LogIndex),
    pub(crate) age_ns: u64,
    pub(crate) wall_ns: u64,
    pub(crate) version: u32,
    /// With the two times, this decides which timers fire.
    pub(crate) timers_max: usize,
    #[serde(borrow)]
    pub(crate) user: Option<&'a str>,
    pub(crate) ended_leases: Vec<Vec<u8>>,
    /// Those that the machine began to watch.
    pub(crate) held_leases: Vec<Vec<u8>>,
    #[serde(borrow)]
    pub(crate) outcome: Outcome<'a>,
    pub(crate) has_input: bool,
    #[serde(skip)]
    pub(crate) input: &'a [u8],
}

impl<'a> Record<'a> {
    pub(crate) fn entry(&self) -> EntryId {
        EntryId { epoch: self.entry.0, index: self.entry.1 }
    }

    /// Returns the bytes before the input, and the position after the record.
    pub(super) fn encode(&self) -> (Vec<u8>, Position) {
        let mut bytes = Vec::with_capacity(512);
        bytes.resize(size_of::<u64>(), 0);
        postcard::to_extend(self, &mut bytes).expect("plain data");
        let (head, fields) = bytes.split_at_mut(size_of::<u64>());
        let digest = digest_of_record(DIGEST_KIND, fields, self.input);
        head.copy_from_slice(&digest.to_le_bytes());
        (bytes, Position { entry: self.entry, digest })
    }

    /// Returns the record and the position after it, unless it is damaged. Its input is `separate`, or else ends `bytes`.
    pub(super) fn decode(bytes: &'a [u8], separate: Option<&'a [u8]>) -> Option<(Self, Position)> {
        let ([digest], rest) = numbers(bytes)?;
        let (record, joined) = postcard::take_from_bytes::<Self>(rest).ok()?;
        let (position, input) = (Position { entry: record.entry, digest }, separate.unwrap_or(joined));
        let is_intact = digest == digest_of_record(DIGEST_KIND, &rest[..rest.len() - joined.len()], input);
        is_intact.then_some((Self { input, ..record }, position))
    }
}
