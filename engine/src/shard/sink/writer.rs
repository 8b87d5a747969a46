//! Collects the rows of a batch.

use std::collections::BTreeSet;

use super::first_mark::FirstMark;
use super::read_through::{is_deleted_if_absent, pin_of, write_set_of};
use super::rewrites::Rewrites;
use super::set_aside::SetAside;
use super::{LargeValues, Row, Settings};
use crate::base::ids::{GroupId, Slot};
use crate::base::slots::slot_of;
use crate::engine::Engine;
use crate::machine::keys::kv::{Captured, CapturedEffect};
use crate::machine::read_through::Pin;

pub(super) struct Writer<'a> {
    pub(super) settings: &'a Settings,
    pub(super) engine: &'a Engine,
    pub(super) group: GroupId,
    pub(super) rows: Vec<Row>,
    pub(super) large: &'a mut LargeValues,
    pub(super) skipped_count: &'a mut u64,
    pub(super) bytes: usize,
    pub(super) is_damaged: bool,
    /// The unpinned read-through keys among the rows, if a full copy includes those.
    pub(super) copies: Option<BTreeSet<Box<[u8]>>>,
    pub(super) rewrites: &'a mut Rewrites,
    pub(super) first_mark: &'a mut FirstMark,
    pub(super) set_aside: &'a mut SetAside,
}

impl Writer<'_> {
    pub(super) fn has_room(&self) -> bool {
        self.rows.len() < self.settings.batch_rows_max && self.bytes < self.settings.batch_bytes_max
    }

    /// Returns the next `max` keys for the copy of a slot, in order. They include deleted keys that are set aside, because a
    /// sweep does not release those. Read-through ones are found by their pins.
    pub(super) fn keys_after(&self, slot: Slot, after: Option<&[u8]>, max: usize) -> Vec<Box<[u8]>> {
        let mut keys = self.engine.names_behind(self.group, slot, after, max);
        let live_len = keys.len();
        let owed = self.set_aside.keys_after(slot, after).filter(|key| !self.engine.is_read_through(key));
        keys.extend(owed.take(max).map(Box::from));
        if keys.len() > live_len {
            keys.sort();
            keys.dedup();
            keys.truncate(max);
        }
        keys
    }

    /// Whether a key that a full copy finds in memory needs a row in this batch.
    pub(super) fn try_include(&mut self, key: &[u8]) -> bool {
        if !self.engine.is_read_through(key) {
            return true;
        }
        let Some(copies) = &mut self.copies else { return false };
        let is_stale = self.engine.pins(self.group).is_some_and(|pins| pins.is_stale(slot_of(key), key));
        if !is_stale && write_set_of(self.engine, self.group, key).is_some() {
            self.first_mark.record_unanswered(key);
            self.rewrites.record_unstored(key);
        }
        // It may have been pinned after the copy passed the pins of its slot.
        if pin_of(self.engine, self.group, key).is_some() {
            return self.rows.iter().all(|row| row.key != key);
        }
        copies.insert(key.into())
    }

    /// Whether a key is only a copy of its row, which another program may have changed since.
    fn is_copy(&self, key: &[u8]) -> bool {
        if self.engine.is_read_only_key(key) {
            return true;
        }
        self.engine.is_read_through(key)
            && pin_of(self.engine, self.group, key).is_none_or(|pin| pin == Pin::Missing)
            && !self.rewrites.has(key)
            && self.copies.as_ref().is_none_or(|copies| !copies.contains(key))
    }

    pub(super) fn push(&mut self, key: &[u8]) {
        let Some((kv, Ok(value))) = self.engine.whole_keys(self.group).map(|(kv, clock)| (kv, kv.capture(key, clock)))
        else {
            self.is_damaged = true;
            return;
        };
        if !self.needs_row(key, value.as_ref()) {
            self.set_aside.remove(key);
            return self.rewrites.forget(key);
        }
        // A collection is written as a deletion, which removes the row of a string that it has replaced.
        *self.skipped_count += u64::from(value.is_none() && kv.item(key).is_some());
        self.add((key.to_vec(), value));
    }

    /// Adds to the `effects` of a proposed write the set-aside rows of the keys that it leaves unchanged, so that it waits for them.
    pub(super) fn add_owed(&self, keys: &[Box<[u8]>], effects: &mut Vec<CapturedEffect>) {
        if self.set_aside.is_empty() {
            return;
        }
        let Some((kv, clock)) = self.engine.whole_keys(self.group) else { return };
        let mut owed: BTreeSet<&[u8]> = keys.iter().map(|key| &key[..]).filter(|key| self.set_aside.has(key)).collect();
        for (key, _) in effects.iter() {
            owed.remove(key.as_slice());
        }
        for key in owed {
            if let Ok(value) = kv.capture(key, clock)
                && self.needs_row(key, value.as_ref())
            {
                effects.push((key.to_vec(), value));
            }
        }
    }

    fn needs_row(&self, key: &[u8], value: Option<&Captured>) -> bool {
        !self.is_copy(key) && (value.is_some() || is_deleted_if_absent(self.engine, self.group, key))
    }

    /// Adds a row; returns whether there is room for another one.
    pub(super) fn add(&mut self, (key, value): CapturedEffect) -> bool {
        self.bytes += key.len() + value.as_ref().map_or(0, Captured::len_bytes);
        let stored = value.and_then(|value| self.large.take_or_defer(self.rows.len(), value));
        self.rows.push(Row { slot: slot_of(&key), key, stored });
        self.has_room()
    }
}
