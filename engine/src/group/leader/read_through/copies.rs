//! The read-through keys that a leader finds in memory without a pin. It drops none until its sink has checked them.
//!
//! They are copies of their rows, except in two cases. Keys from before their pattern was set may never have been stored: the
//! database then has no mark, and the full copy stores them. After a loss or a restore they may be older than their rows: the
//! database then refuses the claim, and they are dropped before it is claimed again.
//!
//! # Bounds
//! A turn looks at [`KEYS_PER_TURN`] keys, and appends no more than unpinning may.

use std::collections::BTreeSet;

use crate::base::feature::FeatureVersion;
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::leader::NewEntry;
use crate::group::{Leading, Shared};
use crate::machine::extension::eviction;
use crate::machine::keys::kv::Value;
use crate::machine::read_through::{Pin, pinning, pinning_stale};
use crate::storage::log::LogFull;

const KEYS_PER_TURN: usize = 4096;

/// What a sink knows about the unpinned keys of a group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Copies<'a> {
    Unknown,
    /// The full copy is not over. The database may lack these, and gets no mark until they are pinned without a write set.
    Refused(&'a BTreeSet<Box<[u8]>>),
    /// The database has them.
    Stored,
    /// They may differ from their rows.
    Stale,
}

#[derive(Debug, Default)]
pub(super) struct Check {
    pub(super) is_done: bool,
    /// The slot in which stale copies are dropped next, and its last key that is done.
    slot: u16,
    after: Option<Box<[u8]>>,
    /// The entry that has dropped or flagged the last one.
    dropped: LogIndex,
    /// The last entry that has removed the write set of a pin.
    repinned: LogIndex,
}

impl Check {
    pub(super) const fn new() -> Self {
        Self { is_done: false, slot: 0, after: None, dropped: LogIndex(0), repinned: LogIndex(0) }
    }
}

impl Leading<'_> {
    /// Goes on with the check, unless it is done. The pins are adopted.
    pub(super) fn check_copies(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        copies: Copies<'_>,
    ) -> Result<(), LogFull> {
        if self.leader.read_through.check.is_done {
            return Ok(());
        }
        let is_done = match copies {
            Copies::Unknown => false,
            Copies::Refused(keys) => {
                self.pin_refused(shared, now, keys)?;
                false
            }
            Copies::Stored => true,
            Copies::Stale => self.drop_copies(shared, now)?,
        };
        self.leader.read_through.check.is_done = is_done;
        shared.read_through.is_sink_stalled &= !is_done;
        Ok(())
    }

    /// Whether a key holds what a row can hold. A collection may be from before its pattern.
    pub(super) fn is_storable(&self, key: &[u8]) -> bool {
        self.replica.state.keys().item(key).is_some_and(|item| !matches!(item.value(), Value::Collection(_)))
    }

    fn is_unpinned_copy(&self, shared: &Shared, key: &[u8]) -> bool {
        shared.read_through.has(key) && self.leader.read_through.pins.get(key).is_none() && self.is_storable(key)
    }

    pub(super) fn may_append_check(&self, shared: &Shared) -> bool {
        shared.feature_version >= FeatureVersion::V4 && self.may_unpin(shared)
    }

    /// Pins keys in order, until one has to wait.
    fn pin_refused(&mut self, shared: &mut Shared, now: Instant, keys: &BTreeSet<Box<[u8]>>) -> Result<(), LogFull> {
        if keys.is_empty() || self.leader.read_through.check.repinned > self.replica.applied.index {
            return Ok(());
        }
        let unapplied = self.replica.unapplied_writes(&shared.pool);
        for key in keys {
            if let Some(pin) = self.leader.read_through.pins.get(key)
                && self.replica.state.pins().write_set(slot_of(key), key).is_some()
                && self.may_append_check(shared)
            {
                self.append_pin(shared, now, key, Some(pin))?;
                self.leader.read_through.check.repinned = self.replica.log.last();
            }
            if !self.is_unpinned_copy(shared, key) {
                continue;
            } else if !self.may_append_check(shared) || unapplied.may_change(slot_of(key), key) {
                break;
            }
            self.repin(shared, now, key, Pin::Blind, None)?;
        }
        Ok(())
    }

    fn drop_copy(&mut self, shared: &mut Shared, now: Instant, key: &[u8]) -> Result<(), LogFull> {
        let entry = eviction::evict(key);
        let id = self.append(shared, now, &NewEntry::command(slot_of(key), &[entry.as_bytes()], 0))?;
        self.leader.read_through.check.dropped = id.index;
        Ok(())
    }

    /// Drops a stale copy, or flags its pin if it has writes to store first.
    pub(super) fn invalidate(&mut self, shared: &mut Shared, now: Instant, key: &[u8]) -> Result<(), LogFull> {
        match self.leader.read_through.pins.get(key) {
            None if self.is_unpinned_copy(shared, key) => self.drop_copy(shared, now, key),
            None | Some(Pin::Missing) => Ok(()),
            Some(pin) => self.pin_stale(shared, now, key, pin),
        }
    }

    /// Drops the copy of a key that is about to be unpinned, if it is stale. The flag outlasts the copy, so a failover between
    /// these entries is harmless. The pin becomes blind first, or the absent key would count as deleted.
    pub(super) fn drop_if_stale(&mut self, shared: &mut Shared, now: Instant, key: &[u8]) -> Result<(), LogFull> {
        if self.leader.read_through.pins.is_stale(key) && shared.read_through.has(key) && self.is_storable(key) {
            self.pin_stale(shared, now, key, Pin::Blind)?;
            self.drop_copy(shared, now, key)?;
        }
        Ok(())
    }

    fn pin_stale(&mut self, shared: &mut Shared, now: Instant, key: &[u8], pin: Pin) -> Result<(), LogFull> {
        let is_logged = shared.feature_version >= FeatureVersion::V5;
        let entry = if is_logged { pinning_stale(key, pin) } else { pinning(key, Some(pin)) };
        let id = self.append(shared, now, &NewEntry::command(slot_of(key), &[entry.as_bytes()], 0))?;
        self.leader.read_through.check.dropped = id.index;
        self.leader.read_through.pins.record_stale(key, pin);
        Ok(())
    }

    /// Returns whether all are gone or flagged in the applied state, so that no later leader trusts one.
    fn drop_copies(&mut self, shared: &mut Shared, now: Instant) -> Result<bool, LogFull> {
        let mut left = KEYS_PER_TURN;
        loop {
            let check = &self.leader.read_through.check;
            let slot = Slot(check.slot.max(self.config.slots.first.0));
            if slot.0 > self.config.slots.last.0 {
                return Ok(check.dropped <= self.replica.applied.index);
            }
            let keys = self.replica.state.names_behind(slot, check.after.as_deref(), left);
            left -= keys.len();
            for key in keys {
                if self.is_unpinned_copy(shared, &key) || self.leader.read_through.pins.is_written(&key) {
                    if !self.may_append_check(shared) {
                        return Ok(false);
                    }
                    self.invalidate(shared, now, &key)?;
                }
                self.leader.read_through.check.after = Some(key);
            }
            if left == 0 {
                return Ok(false);
            }
            let check = &mut self.leader.read_through.check;
            (check.slot, check.after) = (slot.0 + 1, None);
        }
    }
}
