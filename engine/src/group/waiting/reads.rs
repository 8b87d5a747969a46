//! The order of the reads that wait for the read lease, or for an earlier write of their connection.

use core::hash::{Hash, Hasher};
use std::collections::VecDeque;

use super::{WaiterKey, remove_first};
use crate::base::ids::LogIndex;
use crate::base::time::{Instant, LogTime};

/// The most buffers kept for reuse, and the largest one worth keeping.
const SPARE_MAX: usize = 64;
const SPARE_BYTES_MAX: usize = 4096;

/// In arrival order.
#[derive(Debug, Default)]
pub(crate) struct WaitingReads {
    reads: VecDeque<WaitingRead>,
    /// The command buffers of answered reads.
    spare: Vec<Vec<u8>>,
}

#[derive(Debug, Hash)]
pub(crate) struct WaitingRead {
    pub(crate) key: WaiterKey,
    /// The entry that must be applied first.
    pub(crate) after: LogIndex,
    /// When it arrived.
    pub(crate) since: Instant,
    /// The logged time at its arrival.
    pub(crate) time: LogTime,
    /// Whether it stays behind the earlier reads of its slot that wait for a database.
    pub(crate) follows_misses: bool,
}

impl WaitingReads {
    pub(super) const fn new() -> Self {
        Self { reads: VecDeque::new(), spare: Vec::new() }
    }

    pub(crate) fn push(&mut self, read: WaitingRead) {
        self.reads.push_back(read);
    }

    /// Takes a read that may be answered now that `applied` is reached, if it arrived before `lease_end`.
    pub(crate) fn take_ready(&mut self, applied: LogIndex, lease_end: Instant) -> Option<WaitingRead> {
        let mut covered = self.reads.iter().take_while(|read| read.since < lease_end);
        let position = covered.position(|read| read.after <= applied)?;
        self.reads.remove(position)
    }

    pub(crate) fn forget(&mut self, key: WaiterKey) {
        remove_first(&mut self.reads, |read| read.key == key);
    }

    /// Copies a command into a spare buffer.
    pub(crate) fn copy(&mut self, command: &[u8]) -> Vec<u8> {
        let mut buffer = self.spare.pop().unwrap_or_default();
        buffer.clear();
        buffer.extend_from_slice(command);
        buffer
    }

    /// Keeps the buffer of an answered read for reuse.
    pub(crate) fn recycle(&mut self, buffer: Vec<u8>) {
        if self.spare.len() < SPARE_MAX && buffer.capacity() <= SPARE_BYTES_MAX {
            self.spare.push(buffer);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Whether the oldest read needs no entry after `applied`.
    pub(crate) fn is_first_ready(&self, applied: LogIndex) -> bool {
        self.reads.front().is_some_and(|read| read.after <= applied)
    }

    /// Returns the index awaited by the first read that needs more than `applied`.
    pub(crate) fn next_after(&self, applied: LogIndex) -> Option<LogIndex> {
        self.reads.iter().map(|read| read.after).find(|after| *after > applied)
    }
}

/// Omits the spare buffers, which do not affect behaviour.
impl Hash for WaitingReads {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.reads.hash(state);
    }
}
