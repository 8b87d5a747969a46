//! The leases whose end a machine has asked to be told of.
//!
//! The entry that ends a lease only queues its name in each instance that watches it. The instance's next entry runs the
//! machine, so a lease never depends on one, and a frozen instance misses nothing.
//!
//! # Bounds
//! [`WATCHES_MAX`] per instance. The end of a lease costs a look-up for each instance that watches it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::outside::HeldLeases;
use crate::base::ids::Slot;
use crate::base::planted;
use crate::base::slots::slot_of;
use crate::machine::keys::key::Key;
use crate::machine::leases::lease::NAME_BYTES_MAX;

/// One entry may have to deliver the ends of them all.
const WATCHES_MAX: usize = 4096;
/// Counted for each watch, beside two copies of its name.
const WATCH_BYTES: usize = 256;

/// The watches of one instance.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LeaseWatches {
    held: BTreeSet<Vec<u8>>,
    /// Those that the machine has yet to be told of, in the order in which they ended.
    ended: Vec<Vec<u8>>,
    /// Of all names in both. It is capped on use, as a damaged snapshot could state any number.
    name_bytes: usize,
    /// Those that the current entry has added.
    #[serde(skip)]
    added: Vec<Vec<u8>>,
}

impl LeaseWatches {
    pub(super) fn watch(&mut self, leases: HeldLeases<'_>, slot: Slot, name: &[u8]) -> Result<(), WatchError> {
        if self.held.contains(name) {
            return Ok(());
        } else if slot_of(name) != slot {
            return Err(WatchError::OtherSlot);
        } else if self.held.len() >= WATCHES_MAX {
            return Err(WatchError::TooMany);
        } else if !leases.contains(slot, name) {
            return Err(WatchError::NotHeld);
        }
        self.held.insert(name.to_vec());
        self.name_bytes = self.name_bytes.saturating_add(name.len());
        self.added.push(name.to_vec());
        Ok(())
    }

    pub(super) fn end(&mut self, name: &[u8]) {
        self.ended.extend(self.held.take(name));
    }

    /// Forgets the first `count` of [`LeaseWatches::ended`].
    pub(super) fn record_delivered(&mut self, count: usize) {
        for name in self.ended.drain(..count) {
            self.name_bytes = self.name_bytes.saturating_sub(name.len());
        }
    }

    pub(super) fn forget_added(&mut self) {
        self.added.clear();
    }

    pub(super) fn added(&self) -> &[Vec<u8>] {
        &self.added
    }

    pub(super) fn ended(&self) -> &[Vec<u8>] {
        &self.ended
    }

    pub(super) fn used_bytes(&self) -> usize {
        (self.held.len() + self.ended.len()) * WATCH_BYTES + 2 * self.name_bytes.min(2 * WATCHES_MAX * NAME_BYTES_MAX)
    }
}

/// Which instances of a group watch which lease: its name, and their key.
#[derive(Debug, Default)]
pub(super) struct Watchers(BTreeSet<(Key, Key)>);

impl Watchers {
    pub(super) fn insert(&mut self, key: &[u8], watches: &LeaseWatches) {
        if !planted::is(planted::machines::LEASE_END_LOST) {
            self.0.extend(watches.held.iter().map(|name| (Key::new(name), Key::new(key))));
        }
    }

    /// Records the watches that an entry has added.
    pub(super) fn update(&mut self, key: &[u8], watches: &mut LeaseWatches) {
        for name in watches.added() {
            self.0.insert((Key::new(name), Key::new(key)));
        }
        watches.forget_added();
    }

    pub(super) fn remove(&mut self, key: &[u8], watches: &LeaseWatches) {
        for name in &watches.held {
            self.0.remove(&(Key::new(name), Key::new(key)));
        }
    }

    /// Removes one watcher of a lease, and returns its key.
    pub(super) fn pop(&mut self, name: &[u8]) -> Option<Key> {
        let next = self.0.range((Key::new(name), Key::new(b""))..).next();
        let pair = next.filter(|(watched, _)| watched.as_bytes() == name)?.clone();
        self.0.take(&pair).map(|(_, key)| key)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Why [`Context::watch_lease`](super::Context::watch_lease) fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The lease is not in the slot of the instance. Grant it with `SESSION`, under a name with the same hash tag.
    #[error("the lease is in another slot than the instance; grant it with SESSION and the same hash tag")]
    OtherSlot,
    /// The lease was never granted, or has ended.
    #[error("nobody holds the lease; acquire it first with LEASE.GRANT")]
    NotHeld,
    /// The instance watches 4,096 leases already.
    #[error("the instance already watches {WATCHES_MAX} leases; release one first")]
    TooMany,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(watches: &mut LeaseWatches, number: usize) -> Result<(), WatchError> {
        let names = [format!("{{k}}{number}").into_bytes()];
        watches.watch(HeldLeases::Listed(&names), slot_of(b"k"), &names[0])
    }

    #[test]
    fn a_watch_beyond_the_limit_is_refused_until_a_lease_ends() {
        let mut watches = LeaseWatches::default();
        (0..WATCHES_MAX).for_each(|number| watch(&mut watches, number).unwrap());
        let used = watches.used_bytes();
        assert_eq!(watch(&mut watches, WATCHES_MAX), Err(WatchError::TooMany));
        assert_eq!(watch(&mut watches, 0), Ok(()));
        assert_eq!(watches.used_bytes(), used);
        watches.end(b"{k}0");
        assert_eq!(watch(&mut watches, WATCHES_MAX), Ok(()));
    }
}
