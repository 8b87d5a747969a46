//! What a replica remembers about recent changes to its keys. Local: not part of digests or snapshots.
//!
//! A key that exists carries the index of its last change. Deletions are remembered here, and so are the changes of other
//! records under the name of a key, such as a state machine.
//!
//! # Bounds
//! Deleted keys share [`BUCKETS`] indexes by hash, so a missing key may look more recently changed than it is. Only
//! watches that are not [registered](crate::machine::watches) depend on them.

use std::collections::BTreeSet;

use crate::base::ids::LogIndex;
use crate::util::lazy_box::{Empty, LazyBox};

/// 8 KiB per group, from its first deletion on.
const BUCKETS: usize = 1024;
/// The capacity that each list of [`Details`] keeps for the next entry: 40 KiB together.
const KEPT_LEN_MAX: usize = 1024;

/// The entry being applied, and the latest deletions.
#[derive(Debug, Default)]
pub(in crate::machine) struct History {
    current: LogIndex,
    details: LazyBox<Details>,
    edit_count: usize,
    deleted: LazyBox<Vec<LogIndex>>,
    /// As `deleted`, for the records that have changed under the name of an existing key.
    namesakes: LazyBox<Vec<LogIndex>>,
    flushed: LogIndex,
    /// The digests of the missing, watched keys that the entry names and has not created so far.
    missing: BTreeSet<u64>,
}

/// What change feeds and key events need to know about an entry, and cannot read in it.
#[derive(Debug, Default)]
pub(crate) struct Details {
    /// Positions of the writes in a transaction that changed nothing.
    pub(crate) idle_writes: Vec<usize>,
    /// By edit. The *edits* of an entry are the keys of its `DEL`, `HDEL` and collection writes that changed something, from 0.
    pub(crate) side_effects: Vec<(usize, SideEffect)>,
    /// The ids that its `XADD`s have generated, in order, each as milliseconds and sequence number.
    pub(crate) generated_ids: Vec<[u64; 2]>,
}

impl Details {
    pub(crate) fn is_empty(&self) -> bool {
        self.idle_writes.is_empty() && self.side_effects.is_empty() && self.generated_ids.is_empty()
    }
}

impl Empty for Details {
    const EMPTY: &'static Self = &Self { idle_writes: Vec::new(), side_effects: Vec::new(), generated_ids: Vec::new() };
}

/// What a write has done to a key, depending on what that held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SideEffect {
    /// It removed the last element or field, and so the key.
    Emptied,
    /// `XADD` removed old entries.
    Trimmed,
    /// A delivery or claim created its consumer.
    NewConsumer,
    /// `DEL` did not find this key.
    Missing,
}

impl History {
    #[inline]
    pub(in crate::machine) fn begin_entry(&mut self, index: LogIndex) {
        self.current = index;
        self.edit_count = 0;
        if let Some(Details { idle_writes, side_effects, generated_ids }) = self.details.existing_mut() {
            idle_writes.clear();
            idle_writes.shrink_to(KEPT_LEN_MAX);
            side_effects.clear();
            side_effects.shrink_to(KEPT_LEN_MAX);
            generated_ids.clear();
            generated_ids.shrink_to(KEPT_LEN_MAX);
        }
    }

    pub(in crate::machine) fn current(&self) -> LogIndex {
        self.current
    }

    pub(in crate::machine) fn record_idle_write(&mut self, position: usize) {
        self.details.idle_writes.push(position);
    }

    pub(in crate::machine) fn record_edit(&mut self, side_effect: Option<SideEffect>) {
        if let Some(side_effect) = side_effect {
            self.details.side_effects.push((self.edit_count, side_effect));
        }
        self.edit_count += 1;
    }

    pub(in crate::machine) fn record_generated_id(&mut self, id: [u64; 2]) {
        self.details.generated_ids.push(id);
    }

    pub(in crate::machine) fn record_missing(&mut self, key_count: usize) {
        (0..key_count).for_each(|_| self.record_edit(Some(SideEffect::Missing)));
    }

    pub(in crate::machine) fn details(&self) -> &Details {
        &self.details
    }

    pub(in crate::machine) fn track_missing(&mut self, key_digest: u64) {
        self.missing.insert(key_digest);
    }

    pub(in crate::machine) fn take_missing(&mut self) -> BTreeSet<u64> {
        core::mem::take(&mut self.missing)
    }

    #[inline]
    pub(in crate::machine) fn record_creation(&mut self, key_digest: u64) {
        if !self.missing.is_empty() {
            self.missing.remove(&key_digest);
        }
    }

    pub(in crate::machine) fn record_deletion(&mut self, key_digest: u64) {
        self.deleted.resize(BUCKETS, LogIndex(0));
        self.deleted[bucket(key_digest)] = self.current;
    }

    /// Records a change of a record whose name is that of an existing key.
    pub(in crate::machine) fn record_namesake(&mut self, key_digest: u64) {
        self.namesakes.resize(BUCKETS, LogIndex(0));
        self.namesakes[bucket(key_digest)] = self.current;
    }

    /// Returns an index at or after the last such change.
    pub(in crate::machine) fn namesake_changed_at(&self, key_digest: u64) -> LogIndex {
        self.namesakes.get(bucket(key_digest)).copied().unwrap_or_default()
    }

    pub(in crate::machine) fn record_flush(&mut self) {
        self.flushed = self.current;
    }

    /// Returns an index at or after the last deletion of a key.
    pub(in crate::machine) fn deleted_at(&self, key_digest: u64) -> LogIndex {
        self.deleted.get(bucket(key_digest)).copied().unwrap_or_default().max(self.flushed)
    }
}

pub(crate) fn bucket(key_digest: u64) -> usize {
    usize::try_from(key_digest % BUCKETS as u64).expect("below BUCKETS")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_of_a_large_entry_is_freed_at_the_next() {
        let mut history = History::default();
        history.record_missing(8 * KEPT_LEN_MAX);
        history.begin_entry(LogIndex(2));
        assert_eq!(history.details().side_effects.capacity(), KEPT_LEN_MAX);
    }
}
