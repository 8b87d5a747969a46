//! A direct-mapped cache of the row numbers of records that are replaced in place, such as those of a client's lanes.
//!
//! Many of them share a slot and a long prefix, so a search by name is slow. A hash index would have to be rehashed, which
//! takes too long in a large table. An entry here is only a hint: the table compares the row's name, so nothing is invalidated.
//!
//! # Bounds
//! Up to 32 bytes per row of the table's peak size, and 64 KiB. A table that is never updated has none.

use crate::base::ids::Slot;

const LEN_MAX: usize = 16 << 10;
const ENTRIES_PER_ROW: usize = 4;

#[derive(Debug)]
pub(super) struct RecentRows {
    /// Its length is 0 or a power of two.
    numbers: Vec<u32>,
}

impl RecentRows {
    pub(super) const fn new() -> Self {
        Self { numbers: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Returns a number that may be that of the row with this slot and digest of its name.
    #[inline]
    pub(super) fn guess(&self, slot: Slot, name_digest: u64) -> Option<u32> {
        self.numbers.get(self.index_of(slot, name_digest)).copied()
    }

    /// Remembers a row of a table that has `row_count` of them.
    pub(super) fn insert(&mut self, (slot, name_digest): (Slot, u64), number: u32, row_count: usize) {
        let len = (ENTRIES_PER_ROW * row_count).next_power_of_two().min(LEN_MAX);
        if self.numbers.len() < len {
            self.numbers = vec![0; len];
        }
        let index = self.index_of(slot, name_digest);
        self.numbers[index] = number;
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "only the low bits are used")]
    fn index_of(&self, slot: Slot, name_digest: u64) -> usize {
        (name_digest as usize ^ usize::from(slot.0)) & self.numbers.len().wrapping_sub(1)
    }
}
