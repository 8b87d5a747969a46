//! The keys of one slot: one hash table while they are few, otherwise [many and a tree](super::sorted).
//!
//! Snapshots, the scrub and database copies resume after a key, so they need a slot's keys in order. A small table is
//! sorted on demand. The limit on its size also bounds the pause for a resize, and what a client gains by choosing keys
//! that collide, so the hash needs no secret seed and every run is reproducible. Evenly spread keys stay in one table a slot
//! up to about 15 million; only a hash tag is crowded before that.

use hashbrown::HashTable;
use itertools::Either;

use super::scan::{self, Step};
use super::sorted::SortedKeys;
use super::{Item, Kv, digest_of_key};
use crate::util::sync::hardware::touch_bucket;

pub(super) const HASHED_LEN_MAX: usize = 1024;

#[cfg(feature = "testing")]
thread_local! {
    static HASHED_LEN: core::cell::Cell<usize> = const { core::cell::Cell::new(HASHED_LEN_MAX) };
}

/// While it exists, a slot on this thread is crowded from five keys on, so that short simulations meet that layout.
#[cfg(feature = "testing")]
#[derive(Debug)]
pub(crate) struct Crowding(());

#[cfg(feature = "testing")]
impl Crowding {
    pub(crate) fn begin() -> Self {
        HASHED_LEN.set(4);
        Self(())
    }
}

#[cfg(feature = "testing")]
impl Drop for Crowding {
    fn drop(&mut self) {
        HASHED_LEN.set(HASHED_LEN_MAX);
    }
}

#[cfg(feature = "testing")]
fn hashed_len_max() -> usize {
    HASHED_LEN.get()
}

#[cfg(not(feature = "testing"))]
const fn hashed_len_max() -> usize {
    HASHED_LEN_MAX
}

/// Methods take the [`digest_of_key`] as `hash`.
#[derive(Debug)]
pub(crate) enum SlotKeys {
    Hashed(HashTable<Item>),
    Sorted(Box<SortedKeys>),
}

impl Default for SlotKeys {
    fn default() -> Self {
        Self::Hashed(HashTable::new())
    }
}

fn hash_of(item: &Item) -> u64 {
    digest_of_key(item.key())
}

impl Kv {
    /// Makes room for `len` keys in each slot that has any.
    pub(crate) fn grow_tables(&mut self, len: usize) {
        for table in self.hashed_tables().filter(|table| !table.is_empty()) {
            table.reserve(len.min(hashed_len_max()).saturating_sub(table.len()), hash_of);
        }
    }

    /// Frees the room in tables that are mostly empty.
    pub(crate) fn shrink_tables(&mut self) {
        for table in self.hashed_tables().filter(|table| table.num_buckets() > 4 * table.len()) {
            table.shrink_to_fit(hash_of);
        }
    }

    fn hashed_tables(&mut self) -> impl Iterator<Item = &mut HashTable<Item>> {
        self.tables.iter_mut().filter_map(|keys| match keys {
            SlotKeys::Hashed(table) => Some(table),
            SlotKeys::Sorted(_) => None,
        })
    }
}

impl SlotKeys {
    #[inline]
    pub(super) fn get(&self, hash: u64, key: &[u8]) -> Option<&Item> {
        match self {
            Self::Hashed(table) => table.find(hash, |item| item.key() == key),
            Self::Sorted(sorted) => sorted.get(hash, key),
        }
    }

    #[inline(always)]
    pub(super) fn get_mut(&mut self, hash: u64, key: &[u8]) -> Option<&mut Item> {
        match self {
            Self::Hashed(table) => table.find_mut(hash, |item| item.key() == key),
            Self::Sorted(sorted) => sorted.get_mut(hash, key),
        }
    }

    /// Loads the bucket at which a look-up of `hash` starts.
    #[inline]
    pub(super) fn prefetch_bucket(&self, hash: u64) {
        match self {
            Self::Hashed(table) => touch_bucket(table, hash),
            Self::Sorted(sorted) => sorted.prefetch_bucket(hash),
        }
    }

    /// Loads the first keys of one command, if the slot is too large to stay cached.
    #[inline]
    pub(crate) fn prefetch_keys<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        if let Self::Sorted(sorted) = self {
            sorted.prefetch(keys);
        }
    }

    /// Returns the item that a look-up of `hash` compares first, without reading it.
    #[inline]
    pub(super) fn candidate(&self, hash: u64) -> Option<&Item> {
        match self {
            Self::Hashed(table) => table.find(hash, |_| true),
            Self::Sorted(sorted) => sorted.candidate(hash),
        }
    }

    /// Loads every item. In loops of their own, the cache misses overlap.
    pub(crate) fn prefetch_items(&self) {
        self.iter().for_each(Item::prefetch_head);
        self.iter().for_each(Item::prefetch_rest);
    }

    /// Inserts an item whose key is not there.
    pub(super) fn insert(&mut self, hash: u64, item: Item) {
        debug_assert!(self.get(hash, item.key()).is_none(), "I1: {} was there already", item.key().escape_ascii());
        match self {
            Self::Hashed(table) if table.len() < hashed_len_max() => {
                if table.len() == table.capacity() {
                    // Growing hashes every key again. In a loop of their own, the cache misses overlap.
                    table.iter().for_each(Item::prefetch_head);
                }
                table.insert_unique(hash, item, hash_of);
            }
            Self::Hashed(table) => {
                // A hash table doubles when seven eighths of its buckets are full.
                let mut sorted = SortedKeys::new(hashed_len_max() * 7 / 8);
                table.drain().chain([item]).for_each(|item| sorted.insert(hash_of(&item), item));
                *self = Self::Sorted(Box::new(sorted));
            }
            Self::Sorted(sorted) => sorted.insert(hash, item),
        }
    }

    /// Removes a key, and frees what the slot no longer needs.
    pub(super) fn remove(&mut self, hash: u64, key: &[u8]) -> Option<Item> {
        match self {
            Self::Hashed(table) => {
                let (item, _) = table.find_entry(hash, |item| item.key() == key).ok()?.remove();
                if table.num_buckets() > 8 * table.len().max(1) {
                    table.shrink_to(2 * table.len(), hash_of);
                }
                Some(item)
            }
            Self::Sorted(sorted) => {
                let item = sorted.remove(hash, key)?;
                if sorted.len() < hashed_len_max() / 2 {
                    let mut hashed = Self::default();
                    core::iter::from_fn(|| sorted.discard_one()).for_each(|item| hashed.insert(hash_of(&item), item));
                    *self = hashed;
                }
                Some(item)
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Hashed(table) => table.len(),
            Self::Sorted(sorted) => sorted.len(),
        }
    }

    /// Iterates in an order that may differ between replicas.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Item> {
        self.iter_from(0)
    }

    /// As [`SlotKeys::iter`], without the first `skipped` items.
    pub(super) fn iter_from(&self, skipped: usize) -> impl Iterator<Item = &Item> {
        match self {
            Self::Hashed(table) => Either::Left(table.iter().skip(skipped)),
            Self::Sorted(sorted) => Either::Right(sorted.iter_from(skipped)),
        }
    }

    /// Returns one step of a scan.
    pub(super) fn scan(&self, cursor: i64, wanted: usize) -> Step<&Item> {
        match self {
            Self::Sorted(sorted) if sorted.len() > scan::EXACT_LEN_MAX => sorted.scan(cursor, wanted),
            // A step that covers the slot needs no positions.
            Self::Hashed(table) if cursor == 0 && table.len() <= wanted => {
                table.iter().for_each(Item::prefetch_head);
                Step { next: 0, found: table.iter().collect() }
            }
            Self::Hashed(_) | Self::Sorted(_) => {
                scan::step(self.len(), cursor, wanted, |_| self.iter().map(|item| (item.key(), item)))
            }
        }
    }

    /// Iterates in key order over the items whose keys begin with `prefix`.
    pub(crate) fn with_prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Item> {
        let longer = self.sorted_after(Some(prefix)).take_while(move |item| item.key().starts_with(prefix));
        self.get(digest_of_key(prefix), prefix).into_iter().chain(longer)
    }

    /// Iterates in key order over the items after a key, or over all.
    ///
    /// Cost: sorting at most [`HASHED_LEN_MAX`] keys.
    pub(crate) fn sorted_after<'a>(&'a self, after: Option<&[u8]>) -> impl Iterator<Item = &'a Item> + use<'a> {
        match self {
            Self::Hashed(table) => {
                let keyed = table.iter().map(|item| (item.key(), item));
                let mut sorted: Vec<_> = keyed.filter(|(key, _)| after.is_none_or(|after| *key > after)).collect();
                sorted.sort_unstable_by_key(|(key, _)| *key);
                Either::Left(sorted.into_iter().map(|(_, item)| item))
            }
            Self::Sorted(sorted) => Either::Right(sorted.sorted_after(after)),
        }
    }
}
