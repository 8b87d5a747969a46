//! Keeps the messages of a replica's recent entries, so that any later leader can send a node those that it lacks.
//!
//! # Invariants
//! I1. It has the messages of every entry after `lost_through` that this replica has applied to a whole state.
//!
//! # Bounds
//! The outboxes of a CPU share one budget; see `group::outboxes`.

use std::collections::VecDeque;

use crate::base::ids::LogIndex;
use crate::machine::publication::Publication;
use crate::util::lazy_box::Empty;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// Ascending.
    publications: VecDeque<Publication>,
    /// The last entry whose messages were discarded.
    lost_through: LogIndex,
    /// What the budget does not count yet.
    new_bytes: usize,
}

impl Empty for Outbox {
    const EMPTY: &'static Self = &Self { publications: VecDeque::new(), lost_through: LogIndex(0), new_bytes: 0 };
}

impl Outbox {
    #[cold]
    pub(super) fn append(&mut self, publications: &mut Vec<Publication>) {
        self.new_bytes += publications.iter().map(Publication::used_bytes).sum::<usize>();
        self.publications.extend(publications.drain(..));
    }

    /// Returns the memory that was added since the last call.
    pub(crate) fn take_new_bytes(&mut self) -> usize {
        core::mem::take(&mut self.new_bytes)
    }

    pub(crate) fn discard_through(&mut self, last: LogIndex) {
        while let Some(oldest) = self.publications.pop_front_if(|oldest| oldest.index() <= last) {
            self.lost_through = oldest.index();
        }
        if self.publications.capacity() > 4 * self.publications.len() + 16 {
            self.publications.shrink_to(2 * self.publications.len());
        }
    }

    /// See I1.
    pub(crate) fn lost_through(&self) -> LogIndex {
        self.lost_through
    }

    /// Returns the last entry whose messages it holds.
    #[inline]
    pub(crate) fn last(&self) -> Option<LogIndex> {
        self.publications.back().map(Publication::index)
    }

    pub(crate) fn after(&self, index: LogIndex) -> impl Iterator<Item = &Publication> {
        self.publications.range(self.publications.partition_point(|it| it.index() <= index)..)
    }
}
