//! The keys whose rows the database has set aside. The mark passes them, but the replies to their writes wait.
//!
//! # Bounds
//! [`BYTES_MAX`] of keys per group. The writes to further ones are answered as refused.

use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet};

use super::{Refused, Row};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;

/// Begins the reason for a committed row that the database has listed for retries.
pub const SET_ASIDE: &str = "set aside for a retry: ";
/// Begins the reason for a refusal that is not the row's fault.
pub const BLOCKED: &str = "the row or its table is unavailable: ";

/// How many keys the answer to a claim lists. If there are this many, the group is rewritten to find the others.
pub const LISTED_MAX: usize = 16 << 10;

const BYTES_MAX: usize = 16 << 20;
const KEY_OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct SetAside {
    /// No set is empty.
    keys: BTreeMap<Slot, BTreeSet<Box<[u8]>>>,
    bytes: usize,
    /// Those in the last batch, and whether a proposed write has put each there.
    sent: Vec<(Box<[u8]>, bool)>,
}

impl SetAside {
    /// Records a batch, whose first `proposed_len` rows are of proposed writes.
    pub(super) fn on_sent(&mut self, rows: &[Row], proposed_len: usize) {
        let own = rows.iter().enumerate().filter(|(_, row)| self.has(&row.key));
        self.sent = own.map(|(place, row)| (row.key[..].into(), place < proposed_len)).collect();
    }

    pub(super) fn on_written(&mut self, refused: &[Refused]) {
        let refused_keys: BTreeSet<&[u8]> = refused.iter().map(|row| &row.key[..]).collect();
        for (key, is_proposed) in core::mem::take(&mut self.sent) {
            let is_unchanged = is_proposed && refused_keys.contains(&*key);
            if !is_unchanged {
                self.remove(&key);
            }
        }
        for row in refused.iter().filter(|row| row.why.starts_with(SET_ASIDE)) {
            self.insert(&row.key);
        }
    }

    pub(super) fn insert(&mut self, key: &[u8]) {
        if self.bytes < BYTES_MAX && self.keys.entry(slot_of(key)).or_default().insert(key.into()) {
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let slot = slot_of(key);
        let Some(keys) = self.keys.get_mut(&slot) else { return };
        if keys.remove(key) {
            self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }
        if keys.is_empty() {
            self.keys.remove(&slot);
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.values().flatten().map(|key| &key[..])
    }

    /// Returns the keys of a slot that follow `after`, in order.
    pub(super) fn keys_after(&self, slot: Slot, after: Option<&[u8]>) -> impl Iterator<Item = &[u8]> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let keys = self.keys.get(&slot).map(|keys| keys.range::<[u8], _>(range));
        keys.unwrap_or_default().map(|key| &key[..])
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        !self.is_empty() && self.keys.get(&slot_of(key)).is_some_and(|keys| keys.contains(key))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}

/// Whether a row will be tried again.
pub(super) fn is_temporary(row: &Refused) -> bool {
    row.why.starts_with(SET_ASIDE) || row.why.starts_with(BLOCKED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_stays_until_its_committed_row_is_stored_or_refused() {
        let (mut it, rows) = (SetAside::default(), [Row { slot: Slot(0), key: b"k".to_vec(), stored: None }]);
        for (proposed_len, why, stays) in [
            (0, Some(SET_ASIDE), true),
            (1, Some("invalid"), true),
            (0, Some("invalid"), false),
            (0, Some(SET_ASIDE), true),
            (0, None, false),
        ] {
            it.on_sent(&rows, proposed_len);
            it.on_written(why.map(|why| Refused { key: b"k".to_vec(), why: why.to_owned() }).as_slice());
            assert_eq!((it.has(b"k"), it.bytes > 0), (stays, stays));
        }
    }
}
