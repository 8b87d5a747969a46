//! Tracks the keys that must be written to the database, individually or as whole slots.

use std::collections::BTreeSet;

use hashlink::LinkedHashSet;

use super::Settings;
use crate::base::ids::{GroupId, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::engine::Engine;
use crate::machine::command::Command;
use crate::machine::keys::key_clock::KeyClock;
use crate::protocol::entry::{Entry, EntryKind};

/// Approximate memory overhead per key.
const NAME_OVERHEAD_BYTES: usize = 80;
/// The most deadlines visited in one turn. A group with that many is copied whole.
const DEADLINES_MAX: usize = 16_384;

/// A set of dirty keys and slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Changed {
    /// In insertion order, because sorting would dominate the cost.
    keys: LinkedHashSet<Box<[u8]>>,
    /// No key of them is in `keys`.
    slots: BTreeSet<Slot>,
    bytes: usize,
}

impl Changed {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.slots.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len() + self.slots.len()
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.keys.contains(key) || (!self.slots.is_empty() && self.slots.contains(&slot_of(key)))
    }

    pub(super) fn has_slots(&self) -> bool {
        !self.slots.is_empty()
    }

    /// Adds a key. If the keys exceed their memory limit, all are replaced by their slots.
    pub(super) fn add_key(&mut self, settings: &Settings, key: &[u8]) {
        if !self.keys.contains(key) {
            self.add_name(settings, key.into());
        }
    }

    /// The same for a key that is not there yet.
    pub(super) fn add_name(&mut self, settings: &Settings, key: Box<[u8]>) {
        if !self.slots.is_empty() && self.slots.contains(&slot_of(&key)) {
            return;
        }
        self.bytes += key.len() + NAME_OVERHEAD_BYTES;
        self.keys.insert(key);
        if self.bytes > settings.changed_bytes_max {
            self.slots.extend(core::mem::take(&mut self.keys).iter().map(|key| slot_of(key)));
            self.bytes = 0;
        }
    }

    /// If `entry` first sets the key clock, adds the keys whose deadlines had no Unix time before, and so may be missing from
    /// their rows. A read-through row that can expire needs no repair: the leader sets the clock before it pins the key.
    pub(super) fn add_undated(&mut self, settings: &Settings, engine: &Engine, group: GroupId, entry: &Entry<'_>) {
        if !starts_key_clock(entry) {
            return;
        }
        let Some((kv, _)) = engine.whole_keys(group) else { return };
        let mut count = 0;
        kv.due(LogTime(u64::MAX), DEADLINES_MAX, |key, deadline| {
            count += 1;
            let is_undated = kv.deadline_name(slot_of(key), key, deadline) == 0;
            if is_undated && settings.wanted.has(key) && !engine.is_read_through(key) {
                self.add_key(settings, key);
            }
        });
        if let Some(slots) = engine.slots(group).filter(|_| count == DEADLINES_MAX) {
            self.add_range(slots);
        }
    }

    pub(super) fn add_slot(&mut self, slot: Slot) {
        self.add_slots([slot].into_iter());
    }

    pub(super) fn add_range(&mut self, slots: SlotRange) {
        self.add_slots(slots.slots());
    }

    fn add_slots(&mut self, slots: impl Iterator<Item = Slot>) {
        let before = self.slots.len();
        self.slots.extend(slots);
        if self.slots.len() == before {
            return;
        }
        let Self { keys, slots, bytes } = self;
        keys.retain(|key| !slots.contains(&slot_of(key)));
        *bytes = keys.iter().map(|key| key.len() + NAME_OVERHEAD_BYTES).sum();
    }

    pub(super) fn add_all(&mut self, settings: &Settings, other: Self) {
        self.add_slots(other.slots.into_iter());
        other.keys.iter().for_each(|key| self.add_key(settings, key));
    }

    pub(super) fn take_key(&mut self) -> Option<Box<[u8]>> {
        let key = self.keys.pop_front()?;
        self.bytes -= key.len() + NAME_OVERHEAD_BYTES;
        Some(key)
    }

    pub(super) fn first_slot(&self) -> Option<Slot> {
        self.slots.first().copied()
    }

    pub(super) fn take_slot(&mut self) {
        self.slots.pop_first();
    }
}

fn starts_key_clock(entry: &Entry<'_>) -> bool {
    entry.kind() == EntryKind::Command
        && Command::decode(entry.body()).is_ok_and(|tick| {
            KeyClock::of_tick(&tick).is_some()
                && KeyClock::decode(tick.value).is_some_and(|(earlier, _)| !earlier.is_set())
        })
}
