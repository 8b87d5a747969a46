//! The keys of a crowded slot, in name order: one tree, or one per scan bucket once a pass over all would take too long.

use core::ops::Bound::{Excluded, Unbounded};
use std::collections::BTreeMap;

use itertools::Itertools;

use super::scan::{BUCKETS, Buckets, bucket_of};
use super::{Item, digest_of_key};
use crate::machine::keys::key::Key;

pub(super) const ONE_TREE_LEN_MAX: usize = 16 << 10;

type Tree = BTreeMap<Key, Item>;

/// Methods take the [`digest_of_key`] as `hash`.
#[derive(Debug)]
pub(crate) struct SortedKeys {
    /// One, or [`BUCKETS`].
    trees: Vec<Tree>,
    len: usize,
}

impl FromIterator<Item> for SortedKeys {
    fn from_iter<I: IntoIterator<Item = Item>>(items: I) -> Self {
        let tree: Tree = items.into_iter().map(|item| (Key::new(item.key()), item)).collect();
        Self { len: tree.len(), trees: vec![tree] }
    }
}

impl SortedKeys {
    fn index_of(&self, bucket: u8) -> usize {
        usize::from(bucket).min(self.trees.len() - 1)
    }

    #[inline(never)]
    pub(super) fn get(&self, hash: u64, key: &[u8]) -> Option<&Item> {
        self.trees[self.index_of(bucket_of(hash))].get(key)
    }

    #[inline(never)]
    pub(super) fn get_mut(&mut self, hash: u64, key: &[u8]) -> Option<&mut Item> {
        self.tree_mut(hash).get_mut(key)
    }

    fn tree_mut(&mut self, hash: u64) -> &mut Tree {
        let index = self.index_of(bucket_of(hash));
        &mut self.trees[index]
    }

    /// Inserts an item whose key is not there.
    pub(super) fn insert(&mut self, hash: u64, item: Item) {
        if self.len == ONE_TREE_LEN_MAX && self.trees.len() == 1 {
            for (key, item) in core::mem::replace(&mut self.trees, vec![Tree::new(); BUCKETS]).into_iter().flatten() {
                self.tree_mut(digest_of_key(key.as_bytes())).insert(key, item);
            }
        }
        self.tree_mut(hash).insert(Key::new(item.key()), item);
        self.len += 1;
    }

    pub(super) fn remove(&mut self, hash: u64, key: &[u8]) -> Option<Item> {
        let item = self.tree_mut(hash).remove(key)?;
        self.len -= 1;
        Some(item)
    }

    /// Removes any item. The rest can only be discarded too.
    pub(super) fn discard_one(&mut self) -> Option<Item> {
        while self.trees.pop_if(|tree| tree.is_empty()).is_some() {}
        let (_, item) = self.trees.last_mut()?.pop_last()?;
        self.len -= 1;
        Some(item)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Iterates over all items but the first `skipped`, passing whole trees at once.
    pub(super) fn iter_from(&self, mut skipped: usize) -> impl Iterator<Item = &Item> {
        let mut trees = self.trees.as_slice();
        while let [first, rest @ ..] = trees
            && skipped >= first.len()
        {
            (trees, skipped) = (rest, skipped - first.len());
        }
        trees.iter().flat_map(Tree::values).skip(skipped)
    }

    /// Iterates over the keys in `buckets`, and perhaps others.
    pub(super) fn iter_buckets(&self, buckets: &Buckets) -> impl Iterator<Item = (&[u8], &Item)> + use<'_> {
        let trees = &self.trees[self.index_of(*buckets.start())..=self.index_of(*buckets.end())];
        trees.iter().flatten().map(|(key, item)| (key.as_bytes(), item))
    }

    /// Iterates in key order over the items after a key, or over all.
    pub(super) fn sorted_after<'a>(&'a self, after: Option<&[u8]>) -> impl Iterator<Item = &'a Item> + use<'a> {
        let bounds = (after.map_or(Unbounded, Excluded), Unbounded);
        let ranges: Vec<_> = self.trees.iter().map(|tree| tree.range::<[u8], _>(bounds)).collect();
        ranges.into_iter().kmerge_by(|(first, _), (second, _)| first < second).map(|(_, item)| item)
    }
}
