//! Values as of one moment, for a database. A large one shares its pages with the live value, so that another thread can
//! verify and copy it while writes go on.

use std::sync::Arc;

use super::{Item, Kv, Paged, SlotKeys, Value, digest_of_key};
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::SlotRange;
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::keys::stored::{Damaged, Stored};

#[derive(Clone, Debug)]
pub(crate) enum Captured {
    Copied(Stored),
    Shared { item: Arc<Item>, ends_at_ns: Option<i64> },
}

/// A key, and what it will hold after a write.
pub(crate) type CapturedEffect = (Vec<u8>, Option<Captured>);

impl Captured {
    /// Returns about how many bytes the value has.
    pub(crate) fn len_bytes(&self) -> usize {
        match self {
            Self::Copied(stored) => stored.value.len_bytes(),
            Self::Shared { item, .. } => item.value().len_bytes(),
        }
    }

    /// Cost: the copy and the digest of a shared value.
    pub(crate) fn into_stored(self) -> Result<Stored, Damaged> {
        match self {
            Self::Copied(stored) => Ok(stored),
            Self::Shared { item, ends_at_ns } => Stored::of(&item, ends_at_ns)?.ok_or(Damaged),
        }
    }
}

impl Kv {
    /// Returns `None` for a collection too.
    ///
    /// Cost: one reference count for a large value, and one per page if it is written meanwhile; the copy and the digest of any other.
    pub(crate) fn capture(&self, key: &[u8], clock: KeyClock) -> Result<Option<Captured>, Damaged> {
        let Some(item) = self.item(key) else { return Ok(None) };
        let ends_at_ns = self.ends_at_ns(item, clock);
        Ok(match large_hash(item) {
            Some(_) => Some(Captured::Shared { item: Arc::new(item.clone()), ends_at_ns }),
            None => Stored::of(item, ends_at_ns)?.map(Captured::Copied),
        })
    }

    /// Whether `key` is known to hold `captured`. Large values are compared by size and digest, and only with each other.
    pub(crate) fn holds(&self, key: &[u8], captured: Option<&Captured>, clock: KeyClock) -> bool {
        let summary = |item: &Item| large_hash(item).map(|value| (value.size(), value.digest()));
        match (self.item(key), captured) {
            (Some(own), Some(Captured::Shared { item, ends_at_ns })) => {
                summary(own) == summary(item) && self.ends_at_ns(own, clock) == *ends_at_ns
            }
            (Some(own), Some(Captured::Copied(stored))) => {
                large_hash(own).is_none()
                    && Stored::of(own, self.ends_at_ns(own, clock)).is_ok_and(|own| own.as_ref() == Some(stored))
            }
            (own, captured) => own.is_none_or(|own| matches!(own.value(), Value::Collection(_))) && captured.is_none(),
        }
    }

    /// Inserts what `source` holds under a key that is not here. Pages are shared.
    pub(in crate::machine) fn copy_key(&mut self, source: &Self, slot: Slot, key: &[u8]) {
        if let Some(item) = source.item_in(slot, key) {
            let name = item.deadline().map(|_| source.deadlines.name_of(slot, item).unwrap_or(0));
            self.insert_in(slot, key, item.clone(), name);
        }
    }

    /// Returns a copy of some keys of a slot.
    pub(in crate::machine) fn copy_keys(&self, slot: Slot, keys: &[&[u8]]) -> Self {
        let mut copy = Kv::new(SlotRange { first: slot, last: slot });
        keys.iter().for_each(|key| copy.copy_key(self, slot, key));
        copy
    }

    /// Empties such a copy for reuse. It keeps its table if that has the smallest size.
    pub(in crate::machine) fn clear_copy(&mut self) {
        match &mut self.tables[0] {
            SlotKeys::Hashed(table) if table.num_buckets() <= 4 => table.clear(),
            table @ (SlotKeys::Hashed(_) | SlotKeys::Sorted(_)) => *table = SlotKeys::default(),
        }
        while self.deadlines.discard_one() {}
        (self.digest, self.key_count, self.used_bytes) = (0, 0, 0);
        self.slot_sums.clear();
        (self.shares, self.garbage, self.unsettled) = Default::default();
        self.history.begin_entry(LogIndex(0));
    }

    /// Takes the keys out of such a copy, which must be cleared next.
    pub(in crate::machine) fn take_copied(&mut self) -> super::Garbage {
        super::Garbage::of(&mut self.tables, core::mem::take(&mut self.deadlines))
    }

    /// Assigns an empty copy to another slot.
    pub(in crate::machine) fn move_to(&mut self, slot: Slot) {
        debug_assert_eq!((self.key_count, self.tables.len()), (0, 1));
        self.slots = SlotRange { first: slot, last: slot };
    }

    /// Returns what such a copy holds under these keys.
    pub(in crate::machine) fn into_captured(mut self, keys: &[&[u8]], clock: KeyClock) -> Vec<CapturedEffect> {
        let effects = keys.iter().filter_map(|key| {
            let value = if self.item(key).and_then(large_hash).is_some() {
                // Moving it out saves a second pass over its pages.
                let item = self.tables[0].remove(digest_of_key(key), key)?;
                Some(Captured::Shared { ends_at_ns: self.ends_at_ns(&item, clock), item: Arc::new(item) })
            } else {
                self.capture(key, clock).ok()?
            };
            Some((key.to_vec(), value))
        });
        effects.collect()
    }
}

fn large_hash(item: &Item) -> Option<&Paged> {
    if let Value::Hash(fields) = item.value() { fields.paged() } else { None }
}
