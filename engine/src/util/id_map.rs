//! A hash map for ids that this process assigns, and for slots. It compiles to a fraction of a B-tree.
//!
//! It has no iteration, so its order cannot reach an output.
//!
//! # Bounds
//!
//! The hash is not seeded: use a B-tree for keys that clients choose freely. Growing moves all entries at once.

use core::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};
use core::ops::Index;
use std::hash::DefaultHasher;

use hashbrown::hash_map::{Entry, HashMap};

/// An empty map keeps room for at most this many entries.
const IDLE_CAPACITY_MAX: usize = 32;

#[derive(Clone, Debug)]
pub(crate) struct IdMap<K, V>(HashMap<K, V, BuildHasherDefault<IdHasher>>);

impl<K, V> IdMap<K, V> {
    pub(crate) const fn new() -> Self {
        Self(HashMap::with_hasher(BuildHasherDefault::new()))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Frees the memory too.
    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }
}

impl<K: Hash + Eq, V> IdMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0.insert(key, value)
    }

    pub(crate) fn entry(&mut self, key: K) -> Entry<'_, K, V, BuildHasherDefault<IdHasher>> {
        self.0.entry(key)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.0.remove(key);
        if self.is_empty() && self.0.capacity() > IDLE_CAPACITY_MAX {
            self.clear();
        }
        value
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut(key)
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Hash + Eq, V: PartialEq> PartialEq for IdMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<K: Hash + Eq, V: Eq> Eq for IdMap<K, V> {}

/// Independent of the order of the entries.
impl<K: Hash, V: Hash> Hash for IdMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        self.0.iter().map(|entry| hasher.hash_one(entry)).fold(0, u64::wrapping_add).hash(state);
    }
}

impl<K: Hash + Eq, V> Index<&K> for IdMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

/// Fibonacci hashing.
#[derive(Debug, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    #[inline]
    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    /// The low bits choose the bucket, but the high ones are better mixed.
    #[inline]
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_a_burst_is_freed() {
        let mut map = IdMap::new();
        (0..1000_u64).for_each(|id| assert_eq!(map.insert(id, !id), None));
        (0..1000).for_each(|id| assert_eq!(map.remove(&id), Some(!id)));
        assert_eq!(map.0.capacity(), 0);
    }
}
