//! Gives a key the value of another by sharing its pages: the only write whose effect on one key depends on a second.
//!
//! A replica that is installing a snapshot may have the destination but not the source. The destination then becomes a *gap*: it
//! counts as not covered until it is sent again. The sender finds the same gaps by the same rule, from its [`Frontier`]. Both keys
//! are in one slot, so gaps arise only in the slot that is being sent, and are filled before it ends.
//!
//! # Threads
//! A frontier and its store belong to one thread; the mutex only keeps the engine `Send`.

use core::hash::{Hash, Hasher};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::{Kv, OwnedValue};
use crate::base::ids::Slot;
use crate::machine::keys::copy_ledger::{CopyLedger, Stale};
use crate::machine::keys::coverage::Position;
use crate::machine::keys::key::Key;

/// A store's part, as the receiver and as the source of snapshots.
#[derive(Debug, Default)]
pub(super) struct Sharing {
    gaps: BTreeSet<Key>,
    frontiers: Vec<Weak<Mutex<Sent>>>,
    has_shared: bool,
}

/// What the receiver of one snapshot has. Dropping it ends the tracking.
#[derive(Debug, Default)]
pub(in crate::machine) struct Frontier(Arc<Mutex<Sent>>);

#[derive(Debug, Default, Hash)]
struct Sent {
    through: Option<Position>,
    /// The key whose value is incomplete.
    partial: Option<Key>,
    gaps: Stale<Key>,
}

impl Sent {
    fn record_share(&mut self, slot: Slot, [from, to]: [&[u8]; 2]) {
        let Some((last_slot, Some(last))) = &self.through else { return };
        let partial = self.partial.as_ref().map(Key::as_bytes);
        let covers = |key: &[u8]| key <= last.as_bytes() && partial != Some(key) && !self.gaps.contains(key);
        if slot == *last_slot && covers(to) && !covers(from) {
            self.gaps.insert(Key::new(to));
        }
    }
}

impl Frontier {
    /// Records the position after a chunk. From now on `kv` reports gaps.
    pub(in crate::machine) fn advance(&self, kv: &mut Kv, through: Option<Position>, partial: Option<Key>) {
        let mut sent = lock(&self.0);
        (sent.through, sent.partial) = (through, partial);
        if Arc::weak_count(&self.0) == 0 {
            let frontiers = &mut kv.sharing.get_or_insert_default().frontiers;
            frontiers.retain(|other| other.strong_count() > 0);
            frontiers.push(Arc::downgrade(&self.0));
        }
    }

    /// Has its gaps count in `ledger`. Idempotent.
    pub(in crate::machine) fn attach(&self, ledger: &CopyLedger) {
        lock(&self.0).gaps.attach(ledger);
    }

    pub(in crate::machine) fn gap_bytes(&self) -> usize {
        lock(&self.0).gaps.bytes()
    }

    pub(in crate::machine) fn pop_gap(&self) -> Option<Key> {
        lock(&self.0).gaps.pop_first()
    }
}

impl Hash for Frontier {
    fn hash<H: Hasher>(&self, state: &mut H) {
        lock(&self.0).hash(state);
    }
}

impl Kv {
    /// Replaces `to` by the value of `from`, without a deadline. Both are in `slot`.
    ///
    /// Cost: constant.
    pub(in crate::machine) fn share_value(&mut self, slot: Slot, [from, to]: [&[u8]; 2]) {
        let is_gap = self.covers(to) && !self.covers(from);
        let sharing = self.sharing.get_or_insert_default();
        sharing.has_shared = true;
        sharing.gaps.extend(is_gap.then(|| Key::new(to)));
        for sent in sharing.frontiers.iter().filter_map(Weak::upgrade) {
            lock(&sent).record_share(slot, [from, to]);
        }
        let source = self.item_in(slot, from).cloned();
        self.remove(to);
        if let Some(mut item) = source {
            self.insert(to, item.edit(|value| core::mem::replace(value, OwnedValue::Text(Vec::new()))));
        }
    }

    /// Whether it has ever shared a value, so that a snapshot without a [`Frontier`] may have missed a gap.
    pub(crate) fn has_shared(&self) -> bool {
        self.sharing.as_ref().is_some_and(|sharing| sharing.has_shared)
    }

    #[inline(never)]
    pub(super) fn is_gap(&self, key: &[u8]) -> bool {
        self.sharing.as_ref().is_some_and(|sharing| sharing.gaps.contains(key))
    }

    /// Returns whether `key` was a gap.
    pub(in crate::machine) fn close_gap(&mut self, key: &[u8]) -> bool {
        self.sharing.as_mut().is_some_and(|sharing| sharing.gaps.remove(key))
    }
}

fn lock(sent: &Mutex<Sent>) -> MutexGuard<'_, Sent> {
    sent.lock().unwrap_or_else(PoisonError::into_inner)
}
