//! The index of the keys that have a deadline, earliest first.

use std::collections::BTreeMap;

use super::{Kv, digest_of_name};
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::keys::key::Key;

/// Deadlines of keys in their order, with their names; 0 for none.
pub(in crate::machine) type Deadlines = BTreeMap<(LogTime, Slot, Key), i64>;

impl Kv {
    /// Returns the earliest deadline of any key.
    #[must_use]
    pub fn next_deadline(&self) -> Option<LogTime> {
        self.deadlines.first_key_value().map(|(&(deadline, ..), _)| deadline)
    }

    /// Calls `expire` for up to `max` keys whose deadline is at or before `time`, earliest first.
    pub fn due(&self, time: LogTime, max: usize, mut expire: impl FnMut(&[u8], LogTime)) {
        for (deadline, _, key) in self.deadlines.keys().take(max).take_while(|(deadline, ..)| *deadline <= time) {
            expire(key.as_bytes(), *deadline);
        }
    }

    /// Updates the index of deadlines. `name` is that of `after`; see [`NewText::name`](super::NewText::name).
    pub(super) fn move_deadline(
        &mut self,
        (slot, key): (Slot, &[u8]),
        before: Option<LogTime>,
        after: Option<LogTime>,
        name: Option<i64>,
    ) {
        if before == after && name.is_none() {
            return;
        }
        if let Some(before) = before {
            self.deadline_sum_ns = self.deadline_sum_ns.saturating_sub(before.0.into());
            let name = self.deadlines.remove(&(before, slot, Key::new(key))).unwrap_or(0);
            self.add_to_digest(self.position(slot), key, digest_of_name(key, name).wrapping_neg());
        }
        if let Some(after) = after {
            self.deadline_sum_ns += u128::from(after.0);
            let name = name.unwrap_or(0);
            self.deadlines.insert((after, slot, Key::new(key)), name);
            self.add_to_digest(self.position(slot), key, digest_of_name(key, name));
        }
    }

    /// Returns the name of a deadline of `key`; 0 if it has none.
    pub(crate) fn deadline_name(&self, slot: Slot, key: &[u8], deadline: LogTime) -> i64 {
        self.deadlines.get(&(deadline, slot, Key::new(key))).copied().unwrap_or(0)
    }
}
