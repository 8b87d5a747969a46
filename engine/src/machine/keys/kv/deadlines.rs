//! Keeps the index of deadlines, the items and the digest in step.

mod chunks;
mod forest;
mod heaps;
mod index;

pub(in crate::machine) use heaps::Deadlines;
pub(super) use index::Handle;

use self::forest::block_around;
use self::index::Heap;
use super::{Kv, SlotKeys, digest_of, digest_of_key, digest_of_name};
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::database::Database;
use crate::machine::keys::key::Key;

impl Kv {
    /// Returns the earliest deadline of any key.
    #[must_use]
    #[inline]
    pub fn next_deadline(&self) -> Option<LogTime> {
        self.deadlines.earliest()
    }

    /// Calls `expire` for up to `max` keys whose deadline is at or before `time`, earliest first.
    pub fn due(&self, time: LogTime, max: usize, mut expire: impl FnMut(&[u8], LogTime)) {
        self.deadlines.due(time).take(max).for_each(|(deadline, _, key, _)| expire(key, deadline));
    }

    /// Updates the index after the item of `key` has changed in its table. `before` is what `Item::indexed` returned until
    /// then. `name` is that of `after`; see [`NewText::name`](super::NewText::name).
    pub(super) fn move_deadline(
        &mut self,
        (slot, key): (Slot, &[u8]),
        before: Option<(LogTime, Handle)>,
        after: Option<LogTime>,
        name: Option<i64>,
    ) {
        if before.map(|(deadline, _)| deadline) == after && name.is_none() {
            return;
        }
        let (position, name, database) = (self.position(slot), name.unwrap_or(0), Database::of_key(key));
        let mut found = None;
        if let Some((deadline, handle)) = before {
            let name = self.deadlines.heap(database, slot).and_then(|heap| heap.name(handle, (deadline, slot, key)));
            found = name.map(|_| handle);
            self.add_to_digest(position, key, digest_of_name(key, name.unwrap_or(0)).wrapping_neg());
        }
        if after.is_some() {
            self.add_to_digest(position, key, digest_of_name(key, name));
        }
        match (found, after) {
            (Some(handle), Some(after)) => {
                self.deadlines.forest_mut(database).edit(slot, |heap| heap.update(handle, after, name));
            }
            (Some(handle), None) => {
                self.deadlines.forest_mut(database).edit(slot, |heap| heap.remove(handle));
                self.link_deadline((database, slot), handle);
            }
            (None, Some(after)) => {
                let handle = self.deadlines.insert(after, slot, Key::new(key), name);
                self.link_deadline((database, slot), handle);
            }
            (None, None) => {}
        }
    }

    /// Takes the deadlines of the keys that it has just taken from `source`, and puts them `delay_ns` later.
    ///
    /// Cost: O(slots), and the deadlines of a block of slots that is divided or joined. A delay changes the digest of every key that
    /// has a deadline.
    pub(super) fn inherit_deadlines(&mut self, source: &mut Self, delay_ns: u64) {
        for (database, mut heap) in source.deadlines.take_heaps(self.slots) {
            let Some((_, slot)) = heap.front() else { continue };
            if delay_ns > 0 {
                self.delay_items(&heap, source.history.current(), delay_ns);
            }
            let has_keys_left = |slot| source.slots.contains(slot) && source.table(slot).len() > 0;
            let is_whole = database.is_some() || !block_around(slot).slots().any(has_keys_left);
            if is_whole && self.deadlines.heap(database, slot).and_then(Heap::front).is_none() {
                if delay_ns > 0 {
                    heap.delay(delay_ns);
                }
                self.deadlines.forest_mut(database).edit(slot, |own| *own = heap);
                continue;
            }
            for (before, deadline, slot, key, name) in heap.into_entries() {
                let (heir, delay_ns) =
                    if self.slots.contains(slot) { (&mut *self, delay_ns) } else { (&mut *source, 0) };
                let handle = heir.deadlines.insert(deadline.after(delay_ns), slot, key, name);
                if handle != before {
                    heir.link_deadline((database, slot), handle);
                }
            }
        }
    }

    /// Delays the deadlines in the items of those keys of `heap` that are here. `current` is the last entry of their former group.
    fn delay_items(&mut self, heap: &Heap, current: LogIndex, delay_ns: u64) {
        /// Loading all items in order pays if one in so many is needed.
        const DENSITY: usize = 4;
        let (own, block) = (self.slots, heap.front().into_iter().flat_map(|(_, slot)| block_around(slot).slots()));
        let tables = block.filter(|slot| own.contains(*slot)).map(|slot| self.table(slot));
        let tables: Vec<_> = tables.filter(|table| matches!(table, SlotKeys::Hashed(_))).collect();
        if tables.iter().map(|table| table.len()).sum::<usize>() <= DENSITY * heap.len() {
            tables.into_iter().for_each(SlotKeys::prefetch_items);
        }
        for (slot, key) in heap.keys().map(|key| (slot_of(key), key)).filter(|(slot, _)| own.contains(*slot)) {
            let (position, key_digest) = (self.position(slot), digest_of_key(key));
            let Some(item) = self.tables[position].get_mut(key_digest, key) else { continue };
            let Some(deadline) = item.deadline() else { continue };
            // By difference, so that the scrub still finds a key that was damaged before.
            let before = digest_of(key_digest, item);
            item.set_deadline(Some(deadline.after(delay_ns)));
            let change = digest_of(key_digest, item).wrapping_sub(before);
            item.set_stamp(item.digest().wrapping_add(change), item.changed_at(current));
            self.add_to_digest(position, key, change);
        }
    }

    /// Stores `handle` in the item of the key that now has it in the heap of a database and a slot, if any.
    fn link_deadline(&mut self, (database, slot): (Option<Database>, Slot), handle: Handle) {
        let Some((slot, key)) = self.deadlines.heap(database, slot).and_then(|heap| heap.key(handle)) else { return };
        let position = self.position(slot);
        if let Some(item) = self.tables[position].get_mut(digest_of_key(key), key) {
            item.set_handle(handle);
        }
    }

    /// Returns the name of a deadline of `key`; 0 if it has none.
    pub(crate) fn deadline_name(&self, slot: Slot, key: &[u8], deadline: LogTime) -> i64 {
        let item = self.item_in(slot, key).filter(|item| item.deadline() == Some(deadline));
        item.and_then(|item| self.deadlines.name_of(slot, item)).unwrap_or(0)
    }
}
