//! Keeps the index of deadlines, the items and the digest in step.

mod chunks;
mod heaps;
mod index;

pub(in crate::machine) use heaps::Deadlines;
pub(super) use index::Handle;

use super::{Kv, digest_of_key, digest_of_name};
use crate::base::ids::Slot;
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
            let name = self.deadlines.heap(database).and_then(|heap| heap.name(handle, (deadline, slot, key)));
            found = name.map(|_| handle);
            self.deadline_sum_ns = self.deadline_sum_ns.saturating_sub(deadline.0.into());
            self.shares.update(key, |it| it.deadline_sum_ns = it.deadline_sum_ns.saturating_sub(deadline.0.into()));
            self.add_to_digest(position, key, digest_of_name(key, name.unwrap_or(0)).wrapping_neg());
        }
        if let Some(after) = after {
            self.deadline_sum_ns += u128::from(after.0);
            self.shares.update(key, |it| it.deadline_sum_ns += u128::from(after.0));
            self.add_to_digest(position, key, digest_of_name(key, name));
        }
        match (found, after) {
            (Some(handle), Some(after)) => self.deadlines.heap_mut(database).update(handle, after, name),
            (Some(handle), None) => {
                self.deadlines.heap_mut(database).remove(handle);
                self.link_deadline(database, handle);
            }
            (None, Some(after)) => {
                let handle = self.deadlines.insert(after, slot, Key::new(key), name);
                self.link_deadline(database, handle);
            }
            (None, None) => {}
        }
    }

    /// Stores `handle` in the item of the key that now has it in the heap of `database`, if any.
    pub(super) fn link_deadline(&mut self, database: Option<Database>, handle: Handle) {
        let Some((slot, key)) = self.deadlines.heap(database).and_then(|heap| heap.key(handle)) else { return };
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
