//! Spreads the copy of a long backlog of entries over turns. After a slow sync, that may be all of the log's memory.
//!
//! # Bounds
//! A turn copies one slice, and twice what has been appended since the last. So the copy ends.

use super::Track;
use crate::engine::Engine;
use crate::shard::wal::Batch;
use crate::util::flat::FlatSet;

/// The entries that a due batch still lacks.
#[derive(Debug)]
pub(super) struct EntryBacklog {
    slice_bytes: usize,
    /// What the last slice has left, until the batch is sealed.
    left_bytes: Option<usize>,
}

impl EntryBacklog {
    pub(super) fn new(slice_bytes: usize) -> Self {
        Self { slice_bytes, left_bytes: None }
    }

    /// Forgets the last slice, because the entries that arrive until the next one are not those of a turn.
    pub(super) fn pause(&mut self) {
        self.left_bytes = None;
    }

    /// Adds a slice of the entries of the `changed` groups to a batch, unless all fit this turn. Returns whether they do.
    pub(super) fn advance(
        &mut self,
        engine: &mut Engine,
        tracks: &[Track],
        changed: &FlatSet<usize>,
        batch: &mut Batch,
    ) -> bool {
        let bytes_of = |position: &usize| {
            let (group, shared) = engine.group_mut(*position);
            tracks[*position].divisible_bytes(group, shared)
        };
        let backlog_bytes: usize = changed.iter().map(bytes_of).sum();
        let earlier_bytes = self.left_bytes.take();
        let slice_bytes = self.slice_bytes + 2 * earlier_bytes.map_or(0, |left| backlog_bytes.saturating_sub(left));
        if backlog_bytes <= slice_bytes {
            return true;
        }
        if earlier_bytes.is_none() {
            // Growing would copy the buffer. It is resident only as far as it is used.
            batch.reserve(2 * (backlog_bytes + self.slice_bytes));
        }
        let mut copied_bytes = 0;
        for &position in changed.iter() {
            let (group, shared) = engine.group_mut(position);
            if copied_bytes < slice_bytes && tracks[position].divisible_bytes(group, shared) > 0 {
                copied_bytes += group.record_entries(&shared.pool, slice_bytes - copied_bytes, batch);
            }
        }
        self.left_bytes = Some(backlog_bytes - copied_bytes);
        // A single large entry may have been all of it.
        self.left_bytes.take_if(|left| *left == 0).is_some()
    }
}
