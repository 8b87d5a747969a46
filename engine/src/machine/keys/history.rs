//! What a replica remembers about recent changes to its keys. Local: not part of digests or snapshots.
//!
//! A key that exists carries the index of its last change. Deletions are remembered here.
//!
//! # Bounds
//! Deleted keys share [`BUCKETS`] indexes by hash, so a missing key may look more recently changed than it is.

use crate::base::ids::LogIndex;
use crate::util::lazy_box::LazyBox;

/// 8 KiB per group, from its first deletion on.
const BUCKETS: usize = 1024;

/// The entry being applied, and the latest deletions.
#[derive(Debug, Default)]
pub(in crate::machine) struct History {
    current: LogIndex,
    /// Positions of the writes in the current transaction that changed nothing.
    idle_writes: LazyBox<Vec<usize>>,
    deleted: LazyBox<Vec<LogIndex>>,
    flushed: LogIndex,
}

impl History {
    #[inline]
    pub(in crate::machine) fn begin_entry(&mut self, index: LogIndex) {
        self.current = index;
        self.idle_writes.reset();
    }

    pub(in crate::machine) fn current(&self) -> LogIndex {
        self.current
    }

    pub(in crate::machine) fn record_idle_write(&mut self, position: usize) {
        self.idle_writes.push(position);
    }

    pub(in crate::machine) fn idle_writes(&self) -> &[usize] {
        &self.idle_writes
    }

    pub(in crate::machine) fn record_deletion(&mut self, key_digest: u64) {
        self.deleted.resize(BUCKETS, LogIndex(0));
        self.deleted[bucket(key_digest)] = self.current;
    }

    pub(in crate::machine) fn record_flush(&mut self) {
        self.flushed = self.current;
    }

    /// Returns an index at or after the last deletion of a key.
    pub(in crate::machine) fn deleted_at(&self, key_digest: u64) -> LogIndex {
        self.deleted.get(bucket(key_digest)).copied().unwrap_or_default().max(self.flushed)
    }
}

fn bucket(key_digest: u64) -> usize {
    usize::try_from(key_digest % BUCKETS as u64).expect("below BUCKETS")
}
