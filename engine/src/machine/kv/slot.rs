//! The keys of one slot: a hash table while they are few, an ordered tree otherwise.
//!
//! Snapshots, the scrub and database copies resume after a key, so they need a slot's keys in order. A small table is
//! sorted on demand. The limit on its size also bounds the pause for a resize, and what a client gains by choosing keys
//! that collide, so the hash needs no secret seed and every run is reproducible. Evenly spread keys stay in hash tables up
//! to about 15 million; only a crowded hash tag needs the tree before that.

use core::ops::Bound;
use std::collections::BTreeMap;

use hashbrown::HashTable;

use super::{Item, digest_of_key};
use crate::machine::key::Key;
use crate::sync::hardware::touch_bucket;

pub(super) const HASHED_LEN_MAX: usize = 1024;

/// Methods take the [`digest_of_key`] as `hash`.
#[derive(Debug)]
pub(crate) enum SlotKeys {
    Hashed(HashTable<Item>),
    Sorted(BTreeMap<Key, Item>),
}

impl Default for SlotKeys {
    fn default() -> Self {
        Self::Hashed(HashTable::new())
    }
}

fn hash_of(item: &Item) -> u64 {
    digest_of_key(item.key())
}

#[inline(never)]
fn get_sorted_mut<'a>(tree: &'a mut BTreeMap<Key, Item>, key: &[u8]) -> Option<&'a mut Item> {
    tree.get_mut(key)
}

impl SlotKeys {
    #[inline]
    pub(super) fn get(&self, hash: u64, key: &[u8]) -> Option<&Item> {
        match self {
            Self::Hashed(table) => table.find(hash, |item| item.key() == key),
            Self::Sorted(tree) => tree.get(key),
        }
    }

    #[inline(always)]
    pub(super) fn get_mut(&mut self, hash: u64, key: &[u8]) -> Option<&mut Item> {
        match self {
            Self::Hashed(table) => table.find_mut(hash, |item| item.key() == key),
            Self::Sorted(tree) => get_sorted_mut(tree, key),
        }
    }

    /// Loads the bucket at which a look-up of `hash` starts.
    #[inline]
    pub(super) fn prefetch_bucket(&self, hash: u64) {
        if let Self::Hashed(table) = self {
            touch_bucket(table, hash);
        }
    }

    /// Returns the item that a look-up of `hash` compares first, without reading it.
    #[inline]
    pub(super) fn candidate(&self, hash: u64) -> Option<&Item> {
        match self {
            Self::Hashed(table) => table.find(hash, |_| true),
            Self::Sorted(_) => None,
        }
    }

    /// Inserts an item whose key is not there.
    pub(super) fn insert(&mut self, hash: u64, item: Item) {
        debug_assert!(self.get(hash, item.key()).is_none(), "I1: {} was there already", item.key().escape_ascii());
        let keyed = |item: Item| (Key::new(item.key()), item);
        match self {
            Self::Hashed(table) if table.len() < HASHED_LEN_MAX => {
                table.insert_unique(hash, item, hash_of);
            }
            Self::Hashed(table) => *self = Self::Sorted(table.drain().chain([item]).map(keyed).collect()),
            Self::Sorted(tree) => tree.extend([keyed(item)]),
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
            Self::Sorted(tree) => {
                let item = tree.remove(key)?;
                if tree.len() < HASHED_LEN_MAX / 2 {
                    let items = core::mem::take(tree).into_values();
                    *self = Self::default();
                    items.for_each(|item| self.insert(hash_of(&item), item));
                }
                Some(item)
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Hashed(table) => table.len(),
            Self::Sorted(tree) => tree.len(),
        }
    }

    /// Iterates in an order that may differ between replicas.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Item> {
        let (table, tree) = match self {
            Self::Hashed(table) => (Some(table.iter()), None),
            Self::Sorted(tree) => (None, Some(tree.values())),
        };
        table.into_iter().flatten().chain(tree.into_iter().flatten())
    }

    /// Iterates in key order over the items after a key, or over all.
    ///
    /// Cost: sorting at most [`HASHED_LEN_MAX`] keys.
    pub(crate) fn sorted_after<'a>(&'a self, after: Option<&[u8]>) -> impl Iterator<Item = &'a Item> + use<'a> {
        let (mut sorted, tree) = match self {
            Self::Hashed(table) => {
                let keyed = table.iter().map(|item| (item.key(), item));
                (keyed.filter(|(key, _)| after.is_none_or(|after| *key > after)).collect(), None)
            }
            Self::Sorted(tree) => (
                Vec::new(),
                Some(tree.range::<[u8], _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))),
            ),
        };
        sorted.sort_unstable_by_key(|(key, _)| *key);
        sorted.into_iter().map(|(_, item)| item).chain(tree.into_iter().flatten().map(|(_, item)| item))
    }
}
