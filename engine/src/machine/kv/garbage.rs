//! Keys that a flush has removed and that are freed a slice at a time. Freeing millions in one turn would keep a leader
//! from answering for longer than its lease.

use super::{Deadlines, SlotKeys};

/// A slice is at least so many items, or this fraction of all: freeing outpaces any rate of writes and flushes.
const SLICE_LEN_MIN: usize = 1024;
const SLICES: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Garbage {
    tables: Vec<SlotKeys>,
    deadlines: Vec<Deadlines>,
    /// Keys and deadlines.
    len: usize,
}

impl Garbage {
    /// Takes the tables and deadlines of a group. A few keys are freed at once.
    pub(super) fn of(tables: &mut [SlotKeys], deadlines: Deadlines) -> Self {
        let tables: Vec<SlotKeys> = tables.iter_mut().map(core::mem::take).filter(|table| table.len() > 0).collect();
        let len = deadlines.len() + tables.iter().map(SlotKeys::len).sum::<usize>();
        if len < 64 { Self::default() } else { Self { tables, deadlines: vec![deadlines], len } }
    }

    pub(crate) fn append(&mut self, other: &mut Self) {
        self.tables.append(&mut other.tables);
        self.deadlines.append(&mut other.deadlines);
        self.len += core::mem::take(&mut other.len);
    }

    #[cold]
    pub(crate) fn free_slice(&mut self) {
        let goal = self.len.saturating_sub(SLICE_LEN_MIN.max(self.len / SLICES));
        while self.len > goal {
            self.len -= match (self.tables.last_mut(), self.deadlines.last_mut()) {
                (Some(SlotKeys::Sorted(tree)), _) if !tree.is_empty() => usize::from(tree.pop_last().is_some()),
                (Some(_), _) => self.tables.pop().map_or(0, |table| table.len()),
                (None, Some(deadlines)) if !deadlines.is_empty() => usize::from(deadlines.pop_last().is_some()),
                (None, _) => self.deadlines.pop().map_or(self.len, |_| 0),
            };
        }
        if self.is_empty() {
            *self = Self::default();
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }
}
