//! Exports the contents of keys, for copies outside the cluster.
//!
//! # Time and units
//! Deadlines are reported in Unix time, by the writer's clock.

use super::key_clock::KeyClock;
use super::kv::{Item, Kv, Value};
use super::strings::text_of;
use crate::base::ids::{EntryId, Slot};
use crate::base::slots::slot_of;
use crate::util::sync::lines::LineWriter;

/// An owned copy of a key's value and deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The value.
    pub value: StoredValue,
    /// The deadline in nanoseconds since the Unix epoch, or `None` if there is none or its Unix time was not given.
    pub ends_at_ns: Option<i64>,
}

/// A string or a hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredValue {
    /// A string.
    Text(Vec<u8>),
    /// Fields and their values, sorted by field.
    Hash(Vec<(Vec<u8>, Vec<u8>)>),
}

impl Stored {
    /// Verifies and copies an item. A collection has no such form.
    pub(in crate::machine) fn of(item: &Item, ends_at_ns: Option<i64>) -> Result<Option<Self>, Damaged> {
        let value = match item.value() {
            Value::Collection(_) => return Ok(None),
            Value::Text(_) | Value::Hash(_) if item.checked_digest().is_none() => return Err(Damaged),
            Value::Text(text) => StoredValue::Text(text.to_vec()),
            Value::Hash(fields) => {
                StoredValue::Hash(fields.iter().map(|(field, value)| (field.to_vec(), value.to_vec())).collect())
            }
        };
        Ok(Some(Self { value, ends_at_ns }))
    }
}

impl StoredValue {
    /// Returns how many bytes it has.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Hash(fields) => fields.iter().map(|(field, value)| field.len() + value.len()).sum(),
        }
    }
}

impl Kv {
    /// Returns the Unix time at which a key expires. Native and deferred writes state none, so the key clock decides.
    pub(in crate::machine) fn ends_at_ns(&self, item: &Item, clock: KeyClock) -> Option<i64> {
        let deadline = item.deadline()?;
        let stated = self.deadline_name(slot_of(item.key()), item.key(), deadline);
        if stated == 0 { clock.unix_ns(deadline) } else { Some(stated) }
    }

    /// Calls `look` with the string under a key: `Ok(None)` if there is no such key, `Err` if it holds something else.
    pub(in crate::machine) fn with_text(&self, key: &[u8], look: impl FnOnce(Result<Option<&[u8]>, ()>)) {
        look(text_of(self.item(key)));
    }

    /// Has other threads read what a key holds now.
    pub(in crate::machine) fn publish(&self, id: EntryId, key: &[u8], lines: &mut LineWriter) {
        self.with_text(key, |text| lines.put(id, key, text));
    }

    /// The same for all keys.
    pub(in crate::machine) fn publish_all(&self, id: EntryId, lines: &mut LineWriter) {
        for slot in self.slots().slots() {
            self.table(slot).iter().for_each(|item| lines.put(id, item.key(), text_of(Some(item))));
        }
    }

    /// Returns up to `max` keys of a slot, in their order, from the first one behind `after` on.
    pub(crate) fn names_behind(&self, slot: Slot, after: Option<&[u8]>, max: usize) -> Vec<Box<[u8]>> {
        self.table(slot).sorted_after(after).take(max).map(Item::key).map(Box::from).collect()
    }
}

/// Memory is damaged: the bytes of a key do not have the digest that was kept of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key does not have its digest any more")]
pub struct Damaged;
