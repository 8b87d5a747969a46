//! Loads the items of many keys into the processor's cache at once.
//!
//! A look-up in a large store misses four times in a row: the slot's table, the bucket, the item's head and its rest.
//! Taking each step for a whole batch before the next lets the misses of different keys overlap.

use super::{Deadlines, Item, Kv, OwnedCollection, SlotKeys, digest_of_key};
use crate::base::ids::Slot;
use crate::util::sync::hardware::prefetch;

/// A few more than the misses that a processor can have in flight.
pub(super) const BATCH_LEN: usize = 32;

impl Kv {
    /// Starts loading the table of a slot. Even a small store's tables are evicted by the log that streams through the cache.
    #[inline]
    pub(crate) fn prefetch_table(&self, slot: Slot) {
        prefetch(self.tables.as_ptr().wrapping_add(self.unchecked_position(slot)));
    }

    /// Starts loading the sums of a slot, which every write changes.
    #[inline]
    pub(crate) fn prefetch_sums(&self, slot: Slot) {
        self.slot_sums.prefetch(self.unchecked_position(slot));
    }

    /// Loading a wrong address is harmless, so the slot may be of another group.
    #[inline(always)]
    fn unchecked_position(&self, slot: Slot) -> usize {
        slot.0.wrapping_sub(self.slots.first.0).into()
    }

    /// Loads one key, and waits for it.
    #[cfg(feature = "embed")]
    #[inline]
    pub(crate) fn load_key(&self, slot: Slot, key: &[u8]) {
        self.table(slot).get(digest_of_key(key), key).inspect(|item| item.prefetch_rest());
    }
}

/// Collects keys, which may belong to different groups. Call [`KeyPrefetcher::flush`] after the last.
pub(crate) struct KeyPrefetcher<'a> {
    batch: [Option<(&'a SlotKeys, u64)>; BATCH_LEN],
    len: usize,
    /// For the keys of `batch` that get a deadline, if any does.
    deadlines: Option<[Option<(&'a Deadlines, Slot)>; BATCH_LEN]>,
}

impl<'a> KeyPrefetcher<'a> {
    #[inline]
    pub(crate) fn new() -> Self {
        Self { batch: [None; BATCH_LEN], len: 0, deadlines: None }
    }

    /// Announces that the next key gets a deadline in a slot of `kv`.
    #[inline]
    pub(crate) fn expect_deadline(&mut self, kv: &'a Kv, slot: Slot) {
        self.deadlines.get_or_insert_default()[self.len] = Some((&kv.deadlines, slot));
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, kv: &'a Kv, slot: Slot, key: &[u8]) {
        let table = kv.table(slot);
        prefetch(table);
        self.batch[self.len] = Some((table, digest_of_key(key)));
        self.len += 1;
        if self.len == BATCH_LEN {
            self.flush();
        }
    }

    #[inline]
    pub(crate) fn flush(&mut self) {
        // A single key has nothing to overlap with.
        if self.len > 1 {
            self.load();
        }
        self.len = 0;
        self.deadlines = None;
    }

    fn load(&self) {
        let batch = &self.batch[..self.len];
        batch.iter().flatten().for_each(|(table, hash)| table.prefetch_bucket(*hash));
        let mut items: [Option<&Item>; BATCH_LEN] = [None; BATCH_LEN];
        for (item, (table, hash)) in items.iter_mut().zip(batch.iter().flatten()) {
            *item = table.candidate(*hash);
        }
        let found = items[..batch.len()].iter().flatten();
        found.clone().for_each(|item| item.prefetch_head());
        found.clone().for_each(|item| item.prefetch_rest());
        if let Some(deadlines) = &self.deadlines {
            Deadlines::prefetch(deadlines.iter().zip(&items).filter_map(|(index, item)| Some(((*index)?, *item))));
        }
        let collections = found.filter_map(|item| item.owned_collection());
        if collections.clone().next().is_some() {
            OwnedCollection::prefetch(collections);
        }
    }
}
