//! What the keys of each slot add to the sums of their group. With these, a split visits no key.

use super::{Kv, digest_of_name, size_of_item};
use crate::util::sync::hardware::prefetch;

/// By the position of the slot. They lie apart from the tables, which reads need in the cache.
#[derive(Debug)]
pub(super) struct SlotSums(Vec<(u64, usize)>);

impl SlotSums {
    pub(super) fn new(slot_count: usize) -> Self {
        Self(vec![(0, 0); slot_count])
    }

    #[inline]
    pub(super) fn prefetch(&self, position: usize) {
        prefetch(self.0.as_ptr().wrapping_add(position));
    }

    #[inline]
    pub(super) fn add_to_digest(&mut self, position: usize, change: u64) {
        let (digest, _) = &mut self.0[position];
        *digest = digest.wrapping_add(change);
    }

    /// A damaged key may claim more than was counted for it, so the subtraction saturates.
    #[inline]
    pub(super) fn resize(&mut self, position: usize, before: usize, after: usize) {
        let (_, used_bytes) = &mut self.0[position];
        *used_bytes = used_bytes.saturating_sub(before) + after;
    }

    /// Moves the sums of a slot here from a position in `source`. Returns its digest and its bytes.
    pub(super) fn inherit(&mut self, position: usize, (source, from): (&mut Self, usize)) -> (u64, usize) {
        self.0[position] = core::mem::take(&mut source.0[from]);
        self.0[position]
    }

    pub(super) fn used_bytes(&self, position: usize) -> usize {
        self.0[position].1
    }

    pub(super) fn clear(&mut self) {
        self.0.fill((0, 0));
    }
}

impl Kv {
    /// Recomputes the sums of the slots and compares (I1).
    pub(super) fn check_slot_sums(&self) {
        for ((slot, table), kept) in self.slots_and_tables().zip(&self.slot_sums.0) {
            let sums = table.iter().fold((0_u64, 0), |(digest, used_bytes), item| {
                let name = digest_of_name(item.key(), self.deadlines.name_of(slot, item).unwrap_or(0));
                (digest.wrapping_add(item.digest()).wrapping_add(name), used_bytes + size_of_item(item))
            });
            assert_eq!(sums, *kept, "I1: {slot:?}");
        }
    }
}
