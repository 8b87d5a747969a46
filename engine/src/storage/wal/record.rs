//! The records of a [batch](super::batch).
//!
//! # Format
//! A record is its [`Head`] in postcard, the length of its body in 8 little-endian bytes, and the body.

use serde::{Deserialize, Serialize};

use super::WalError;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::slots::SlotRange;

/// The order of the variants and of their fields is part of the format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Head {
    /// Another process continues the log. Unfinished checkpoints and unlisted groups are void.
    Start,
    /// The groups of the CPU. Each has a checkpoint, and together they have each of its slots once.
    Groups(Vec<GroupId>),
    /// A checkpoint begins. The body has its log so far.
    Begin(GroupId, Beginning),
    /// The body is a part of the state, as of the entry `at`.
    Chunk { group: GroupId, at: LogIndex },
    /// The checkpoint is complete and replaces the replica. A state that is corrupt has no digest.
    End { group: GroupId, digest: Option<u64> },
    /// The body replaces the entries behind `after`, of the replica and of a checkpoint in progress.
    Entries { group: GroupId, after: LogIndex, commit: LogIndex },
    /// The body is JSON: the promise, and what the core has said.
    Description(GroupId),
    /// The body has renewals of leases: all that are known, or new ones.
    Renewals { group: GroupId, is_all: bool },
    /// The body is a change of the pending versioned writes.
    Versions,
}

/// The replica at the beginning of a checkpoint.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Beginning {
    pub(crate) slots: SlotRange,
    /// The entry before the log.
    pub(crate) base: (Epoch, LogIndex),
    pub(crate) applied: (Epoch, LogIndex),
    pub(crate) time: u64,
    pub(crate) commit: LogIndex,
    /// Whether it continues the recorded replica, unlike a received snapshot. If not, the entries that follow are only its own.
    pub(crate) is_continuation: bool,
}

impl Head {
    pub(crate) fn encode<T>(&self, out: &mut Vec<u8>, write_body: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        postcard::to_extend(self, out).expect("plain data");
        out.extend_from_slice(&[0; 8]);
        let start = out.len();
        let result = write_body(out);
        let len = (out.len() - start) as u64;
        out[start - 8..start].copy_from_slice(&len.to_le_bytes());
        result
    }
}

/// Calls `visit` with the head and the body of each record.
pub(crate) fn visit_records(
    mut records: &[u8],
    mut visit: impl FnMut(Head, &[u8]) -> Result<(), WalError>,
) -> Result<(), WalError> {
    fn split(records: &[u8]) -> Option<(Head, [&[u8]; 2])> {
        let (head, rest) = postcard::take_from_bytes(records).ok()?;
        let (len, rest) = rest.split_first_chunk()?;
        Some((head, rest.split_at_checked(usize::try_from(u64::from_le_bytes(*len)).ok()?)?.into()))
    }
    while !records.is_empty() {
        let (head, [body, rest]) = split(records).ok_or(WalError::Damaged("a record is malformed"))?;
        visit(head, body)?;
        records = rest;
    }
    Ok(())
}

pub(crate) fn entry_id((epoch, index): (Epoch, LogIndex)) -> EntryId {
    EntryId { epoch, index }
}
