//! An ordered map that a node copies in slices while its machine goes on changing it.

mod hasher;
pub(super) mod section;

use core::borrow::Borrow;
use core::fmt;
use core::ops::Bound::Included;
use core::ops::Deref;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::hasher::hash_of;
use self::section::{Changes, Encode, Section};

/// A `BTreeMap` for the large parts of a [`Machine`](super::Machine). List it in [`Machine::maps`](super::Machine::maps).
///
/// It dereferences to a `BTreeMap` for reading, and notes what its own methods change. For a set, use `()` as the value.
///
/// Keys and values are stored with `serde`, in the format of the `postcard` crate. Equal values must give equal bytes, so they
/// must not hold a `HashMap`, and they must not change through a shared reference. Every change hashes its value once or twice,
/// so keep values small: prefer a map from `(price, id)` to an order over one from a price to a queue of orders.
///
/// ```
/// use quorate_engine::machine::custom::Map;
///
/// let mut positions = Map::<String, i64>::new();
/// *positions.entry("ann".to_owned()).or_default() += 5;
/// assert_eq!(positions.get("ann"), Some(&5));
/// ```
///
/// # Panics
/// A method that changes it panics if a key or value fails to serialize.
pub struct Map<K, V> {
    items: BTreeMap<K, V>,
    /// The sum of the hashes of all items but `lent`.
    digest: u64,
    /// The key whose value was lent out last. The next change adds it to the digest again.
    lent: Option<K>,
    changes: Changes,
}

/// A [`Map`] with any types of keys and values.
pub trait AnyMap: Section {}

impl<K: Encode + Ord + Clone, V: Encode> AnyMap for Map<K, V> {}

/// Finds one [`Map`] in a machine's state, as `|book| &mut book.orders` does.
pub type MapField<M> = fn(&mut M) -> &mut dyn AnyMap;

impl<K, V> Map<K, V> {
    /// Creates an empty map.
    #[must_use]
    pub const fn new() -> Self {
        Self { items: BTreeMap::new(), digest: 0, lent: None, changes: Changes::NONE }
    }

    /// Removes all items.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// Returns the digest of a map that has lent nothing.
    pub(super) fn settled_digest(&self) -> u64 {
        debug_assert!(self.lent.is_none());
        self.digest
    }
}

impl<K: Encode + Ord + Clone, V: Encode> Map<K, V> {
    /// Sets the value of a key, and returns its previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.settle();
        let added = Self::record(&mut self.changes, &key, &value);
        let (old, removed) = match self.items.entry(key) {
            Entry::Vacant(vacant) => {
                vacant.insert(value);
                (None, 0)
            }
            Entry::Occupied(mut occupied) => {
                let removed = hash_of(occupied.key(), occupied.get());
                (Some(occupied.insert(value)), removed)
            }
        };
        self.digest = self.digest.wrapping_add(added).wrapping_sub(removed);
        old
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        if self.lent.as_ref().is_some_and(|lent| lent.borrow() == key) {
            // It is not in the digest, and an entry that is tracked now may not have lent it.
            let (key, value) = self.items.remove_entry(self.lent.take()?.borrow())?;
            self.changes.record(&key);
            return Some(value);
        }
        self.remove_with(|items| items.remove_entry(key)).map(|(_, value)| value)
    }

    /// Removes the item with the least key, and returns it.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        self.remove_with(BTreeMap::pop_first)
    }

    /// Removes the item with the greatest key, and returns it.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        self.remove_with(BTreeMap::pop_last)
    }

    /// Lends the value of a key.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.settle();
        let (key, value) = self.items.range_mut::<Q, _>((Included(key), Included(key))).next()?;
        self.digest = self.digest.wrapping_sub(Self::record(&mut self.changes, key, value));
        self.lent = Some(key.clone());
        Some(value)
    }

    /// Lends the place of a key, as `BTreeMap::entry` does.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        self.settle();
        let entry = self.items.entry(key);
        if let Entry::Occupied(occupied) = &entry {
            let removed = Self::record(&mut self.changes, occupied.key(), occupied.get());
            self.digest = self.digest.wrapping_sub(removed);
        } else {
            self.changes.record(entry.key());
        }
        self.lent = Some(entry.key().clone());
        entry
    }

    fn remove_with(&mut self, remove: impl FnOnce(&mut BTreeMap<K, V>) -> Option<(K, V)>) -> Option<(K, V)> {
        self.settle();
        let (key, value) = remove(&mut self.items)?;
        self.digest = self.digest.wrapping_sub(Self::record(&mut self.changes, &key, &value));
        Some((key, value))
    }

    /// Adds the value that was lent out to the digest.
    fn settle(&mut self) {
        if let Some((key, value)) = self.lent.as_ref().and_then(|key| self.items.get_key_value(key)) {
            self.digest = self.digest.wrapping_add(hash_of(key, value));
        }
        self.lent = None;
    }

    /// Notes that an item changes, and returns its hash.
    #[inline]
    fn record(changes: &mut Changes, key: &K, value: &V) -> u64 {
        changes.record(key);
        hash_of(key, value)
    }
}

impl<K: Encode + Ord + Clone, V: Encode> Section for Map<K, V> {
    fn item_count(&self) -> usize {
        self.items.len()
    }

    fn items_digest(&mut self) -> u64 {
        self.settle();
        self.digest
    }

    fn changes(&mut self) -> &mut Changes {
        &mut self.changes
    }

    fn encode_after(&self, after: Option<&[u8]>, bytes: usize, out: &mut Vec<u8>) -> Option<Vec<u8>> {
        section::encode_after(&self.items, after, bytes, out)
    }

    fn encode_item(&self, key: &[u8], out: &mut Vec<u8>) {
        section::encode_item(&self.items, key, out);
    }

    fn install_item(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<()> {
        let key = K::decode(key)?;
        drop(match value {
            Some(value) => self.insert(key, V::decode(value)?),
            None => self.remove(&key),
        });
        Some(())
    }

    fn detach(&mut self) -> section::Detached {
        Box::new(core::mem::take(self))
    }

    fn attach(&mut self, detached: section::Detached) {
        *self = *detached.downcast().expect("it was detached from the same field");
    }

    fn discard(&mut self) -> section::Freeing {
        Box::new(core::mem::take(self).items.into_iter().map(drop))
    }
}

impl<K, V> Default for Map<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> Deref for Map<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &BTreeMap<K, V> {
        &self.items
    }
}

impl<K: Encode + Ord + Clone, V: Encode> FromIterator<(K, V)> for Map<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(items: I) -> Self {
        let mut map = Self::new();
        items.into_iter().for_each(|(key, value)| drop(map.insert(key, value)));
        map
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.items.fmt(f)
    }
}

/// As a `BTreeMap`. A listed map is empty while [`Machine::snapshot`](super::Machine::snapshot) runs.
impl<K: Serialize, V: Serialize> Serialize for Map<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.items.serialize(serializer)
    }
}

impl<'de, K, V> Deserialize<'de> for Map<K, V>
where
    K: Encode + Ord + Clone + Deserialize<'de>,
    V: Encode + Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(deserializer)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_acts_as_a_btree_map_and_its_changes_bring_a_copy_up_to_date() {
        let mut rng = fastrand::Rng::with_seed(1);
        let (mut map, mut copy, mut model) = (Map::<u8, u32>::new(), Map::<u8, u32>::new(), BTreeMap::new());
        for ticket in 1..5_000 {
            map.changes().begin(ticket);
            for _ in 0..rng.u8(..3) {
                let (key, value) = (rng.u8(..12), rng.u32(..1_000));
                match rng.u8(..8) {
                    0 | 1 => assert_eq!(map.insert(key, value), model.insert(key, value)),
                    2 => assert_eq!(map.remove(&key), model.remove(&key)),
                    3 => assert_eq!(map.pop_first(), model.pop_first()),
                    4 => assert_eq!(map.pop_last(), model.pop_last()),
                    5 => assert_eq!(map.get_mut(&key).map(|it| *it = value), model.get_mut(&key).map(|it| *it = value)),
                    6 => [map.entry(key), model.entry(key)].into_iter().for_each(|it| *it.or_default() += value),
                    _ => drop(map.entry(key)),
                }
            }
            let mut items = Vec::new();
            section::keys_in(&map.changes().end(ticket).unwrap()).for_each(|key| map.encode_item(key, &mut items));
            section::install_items(&mut copy, &items).unwrap();
            assert_eq!((&*map, &*copy), (&model, &model));
            if rng.u8(..4) == 0 {
                let digest = model.clone().into_iter().collect::<Map<_, _>>().items_digest();
                assert_eq!([map.items_digest(), copy.items_digest()], [digest; 2]);
            }
        }
    }
}
