//! Flushed keys and removed large collections, which are freed a slice at a time. Freeing millions in one turn would keep a leader
//! from answering for longer than its lease.

use core::fmt;
use core::panic::{RefUnwindSafe, UnwindSafe};

use super::{Deadlines, Item, SlotKeys};
use crate::base::scheduler::{Backlog, Budget};
use crate::util::lazy_box::{Empty, LazyBox};

/// So many items are freed in the time of one step.
const ITEMS_PER_STEP: usize = 8;
/// With so many items, freeing gets its largest share of a busy thread. If they still grow, slices get a [`Floor`].
const BACKLOG_LEN_MAX: usize = 1 << 20;
/// The floor is reviewed after so many slices. The groups of one flush arrive within fewer.
const SLICES_PER_REVIEW: usize = 256;
/// The first floor, in items.
const FLOOR_LEN_MIN: usize = 512;
/// The floor is at most this fraction of all items.
const FLOOR_DIVISOR: usize = 512;
/// More collections than this are freed at once, which bounds the garbage of a store without a collector.
const COLLECTIONS_MAX: usize = 256;
/// A value with no more pages is freed at once.
const PAGES_AT_ONCE: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Garbage {
    tables: LazyBox<Vec<SlotKeys>>,
    deadlines: LazyBox<Vec<Deadlines>>,
    collections: LazyBox<Vec<Discarded>>,
    /// Keys, deadlines and elements of collections.
    len: usize,
    floor: LazyBox<Floor>,
}

/// How many items a slice frees whatever its budget. It doubles while a large backlog grows, so one flush has none.
#[derive(Debug, Default)]
struct Floor {
    len: usize,
    slice_count: usize,
    /// The backlog at the last review.
    reviewed_len: Option<usize>,
}

impl Garbage {
    /// Takes the tables and deadlines of a group. A few keys are freed at once.
    pub(super) fn of(tables: &mut [SlotKeys], deadlines: Deadlines) -> Self {
        let tables: Vec<SlotKeys> = tables.iter_mut().map(core::mem::take).filter(|table| table.len() > 0).collect();
        let len = deadlines.len() + tables.iter().map(SlotKeys::len).sum::<usize>();
        let mut garbage = Self { len, ..Self::default() };
        *garbage.tables = tables;
        garbage.deadlines.push(deadlines);
        if len < 64 {
            // One of them may be a large collection.
            garbage.free(&mut Budget::of_steps(len / ITEMS_PER_STEP + 1));
        }
        garbage
    }

    /// Takes the fields of an item that is removed or overwritten, if they are too many to free at once.
    #[inline]
    pub(super) fn take_fields(&mut self, item: &mut Item) {
        if self.collections.len() < COLLECTIONS_MAX {
            self.take_pages_over(item, PAGES_AT_ONCE);
        }
    }

    #[inline]
    fn take_pages_over(&mut self, item: &mut Item, count: usize) {
        if let Some(pages) = item.take_pages_over(count).filter(|pages| pages.0.len() > 0) {
            self.len += pages.0.len();
            self.collections.push(pages);
        }
    }

    /// Takes a collection, unless it is small enough to free at once.
    pub(crate) fn push(&mut self, collection: Discarded) {
        if collection.0.len() > PAGES_AT_ONCE && self.collections.len() < COLLECTIONS_MAX {
            self.len += collection.0.len();
            self.collections.push(collection);
        }
    }

    #[inline]
    pub(crate) fn append(&mut self, other: &mut Self) {
        if other.is_empty() {
            return;
        }
        self.tables.append(&mut other.tables);
        self.deadlines.append(&mut other.deadlines);
        self.collections.append(&mut other.collections);
        self.len += core::mem::take(&mut other.len);
    }

    /// Frees items for as long as the budget lasts, and at least the floor.
    #[cold]
    pub(crate) fn free(&mut self, budget: &mut Budget) {
        if self.len > BACKLOG_LEN_MAX {
            budget.guarantee(self.floor.advance(self.len) / ITEMS_PER_STEP);
        }
        let mut freed = 0;
        while !self.is_empty() {
            let len = self.free_next();
            self.len -= len;
            freed += len;
            if freed >= ITEMS_PER_STEP && !budget.spend(core::mem::take(&mut freed) / ITEMS_PER_STEP) {
                break;
            }
        }
        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// Frees one small table, or one element of a tree. Returns how many elements that were.
    fn free_next(&mut self) -> usize {
        if let Some(collection) = self.collections.last_mut() {
            let freed = collection.0.next().is_some();
            self.collections.pop_if(|collection| collection.0.len() == 0);
            return usize::from(freed);
        }
        match (self.tables.last_mut(), self.deadlines.last_mut()) {
            (Some(SlotKeys::Sorted(sorted)), _) if sorted.len() > 0 => {
                sorted.discard_one().into_iter().for_each(|mut item| self.take_pages_over(&mut item, 1));
                1
            }
            (Some(_), _) => match self.tables.pop() {
                Some(SlotKeys::Hashed(table)) => {
                    let len = table.len();
                    table.into_iter().for_each(|mut item| self.take_pages_over(&mut item, 1));
                    len
                }
                Some(SlotKeys::Sorted(_)) | None => 0,
            },
            (None, Some(deadlines)) if deadlines.len() > 0 => usize::from(deadlines.discard_one()),
            (None, _) => self.deadlines.pop().map_or(self.len, |_| 0),
        }
    }

    pub(crate) fn backlog(&self) -> Backlog {
        let is_crowded = self.collections.len() > COLLECTIONS_MAX / 2;
        if is_crowded { Backlog::FULL } else { Backlog::of(self.len, BACKLOG_LEN_MAX) }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }
}

impl Floor {
    /// Counts a slice that finds `backlog_len` items, and returns its floor.
    fn advance(&mut self, backlog_len: usize) -> usize {
        self.slice_count = (self.slice_count + 1) % SLICES_PER_REVIEW;
        if self.slice_count == 0 && self.reviewed_len.replace(backlog_len).is_some_and(|len| len < backlog_len) {
            self.len = FLOOR_LEN_MIN.max(2 * self.len);
        }
        self.len = self.len.min(backlog_len / FLOOR_DIVISOR);
        self.len
    }
}

impl Empty for Floor {
    const EMPTY: &'static Self = &Self { len: 0, slice_count: 0, reviewed_len: None };
}

/// A removed collection, whose elements are freed one by one.
pub(crate) struct Discarded(Box<dyn ExactSizeIterator<Item = ()> + Send + Sync + UnwindSafe + RefUnwindSafe>);

impl Discarded {
    pub(crate) fn new<C>(collection: C) -> Self
    where
        C: IntoIterator<IntoIter: ExactSizeIterator + Send + Sync + UnwindSafe + RefUnwindSafe> + 'static,
    {
        Self(Box::new(collection.into_iter().map(drop)))
    }
}

impl fmt::Debug for Discarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Discarded").field(&self.0.len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_backlog_that_grows_is_freed_beyond_the_budget() {
        let mut garbage = Garbage::default();
        garbage.push(Discarded::new(0..2 * BACKLOG_LEN_MAX));
        (0..1024).for_each(|_| garbage.free(&mut Budget::of_steps(1)));
        let len_before = garbage.len;
        assert_eq!(len_before, 2 * BACKLOG_LEN_MAX - 1024 * ITEMS_PER_STEP);
        for _ in 0..40 {
            garbage.push(Discarded::new(0..64 * 768_usize));
            (0..64).for_each(|_| garbage.free(&mut Budget::of_steps(1)));
        }
        assert!(garbage.len < len_before, "{} items", garbage.len);
    }
}
