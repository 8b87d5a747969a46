//! Ends the [watches](crate::machine::watches) of the keys and records that an entry changes.
//!
//! A replica that is installing a snapshot cannot tell what an entry does to a key that it lacks. It ends the watches of that
//! key, and the sender sends again those that remain.
//!
//! # Bounds
//! One look-up for each key that the entry names. A flush looks at all watches.

use std::collections::{BTreeMap, BTreeSet};

use super::State;
use crate::base::ids::Slot;
use crate::machine::command::{Change, Command, Op};
use crate::machine::descriptor::RecordChange;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::digest_of_key;
use crate::machine::legacy::Rules;
use crate::machine::read_through::Internal;
use crate::machine::watches::{WatchTable, visit_changed_records};

/// The watched keys that an entry may change, and what each was before it.
#[derive(Debug)]
pub(super) struct WatchedKeys(BTreeMap<(Slot, Key), Before>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Missing,
    Present,
    /// Present, and the entry has only unwatched writes to it.
    Unwatched,
}

impl WatchedKeys {
    /// Finds them, before `command` is applied.
    pub(super) fn before(state: &mut State, slot: Slot, command: &Command<'_>) -> Self {
        let (watches, executed, mut keys) = (state.watches(), command.executed(), BTreeMap::new());
        let mut add = |slot, key: &[u8]| {
            if watches.is_watched(slot, key) && state.kv.coverage().reaches(slot) {
                let before = if state.kv.item(key).is_some() { Before::Present } else { Before::Missing };
                keys.insert((slot, Key::new(key)), before);
            }
        };
        let mut is_flush = false;
        command.changes(|change| match change {
            Change::Key(key) => add(slot, key),
            Change::Slot if executed.op == Op::Lease => state.visit_keys(slot, &executed, |key| add(slot, key)),
            Change::Slot | Change::Group => is_flush = true,
        });
        if is_flush {
            watches.keys().for_each(|(slot, key)| add(slot, key));
        } else if let Some(Internal::Load) = Internal::of(command) {
            add(slot, command.key);
        }
        let unwatched = if keys.is_empty() || is_flush { BTreeSet::new() } else { unwatched_keys(&executed) };
        for ((_, key), before) in &mut keys {
            if *before == Before::Missing {
                state.kv.history_mut().track_missing(digest_of_key(key.as_bytes()));
            } else if unwatched.contains(key.as_bytes()) {
                *before = Before::Unwatched;
            }
        }
        Self(keys)
    }

    /// Ends the watches of those that the entry has changed.
    pub(super) fn invalidate_changed(self, State { kv, modules, .. }: &mut State) {
        if self.0.is_empty() {
            return;
        }
        let never_created = kv.history_mut().take_missing();
        modules.edit_one(|watches: &mut WatchTable| {
            for ((slot, key), before) in &self.0 {
                let key = key.as_bytes();
                let is_changed = match kv.item(key) {
                    Some(_) => *before != Before::Unwatched && kv.changed_at(key) == kv.history().current(),
                    None => {
                        *before != Before::Missing || !never_created.contains(&digest_of_key(key)) || !kv.covers(key)
                    }
                };
                if is_changed { watches.invalidate(*slot, key) } else { watches.resend(*slot, key) }
            }
        });
    }
}

/// Returns the digest of all records that have names.
#[inline]
pub(super) fn records_digest(state: &State) -> u64 {
    state.modules.totals().digest.wrapping_add(state.leases.table.digest())
}

/// Ends the watches of the records that a write has changed. `before` is their [digest](records_digest) before it.
pub(super) fn invalidate_records(state: &mut State, slot: Slot, write: &Command<'_>, before: u64) {
    let is_changed = records_digest(state) != before || write.descriptor().record_change == RecordChange::Always;
    // The records of a replica that is installing a snapshot may not be those that the write has met elsewhere.
    let may_be_changed = is_changed || !state.is_whole();
    visit_changed_records(write, |name| {
        if is_changed {
            state.kv.record_change_under(slot, name);
        }
        if state.modules.totals().has_watches && state.watches().is_watched(slot, name) {
            state.modules.edit_one(|watches: &mut WatchTable| {
                if may_be_changed { watches.invalidate(slot, name) } else { watches.resend(slot, name) }
            });
        }
    });
}

/// Returns the keys to which a command has only unwatched writes.
fn unwatched_keys<'a>(command: &Command<'a>) -> BTreeSet<&'a [u8]> {
    let is_unwatched = |leaf: &Command<'_>| Rules::of(leaf).is_unwatched();
    let mut keys = BTreeSet::new();
    command.for_each_leaf(&mut |leaf| keys.extend(is_unwatched(leaf).then_some(leaf.key)));
    if !keys.is_empty() {
        command.for_each_leaf(&mut |leaf| {
            leaf.changes(|change| match change {
                _ if is_unwatched(leaf) => {}
                Change::Key(key) => _ = keys.remove(key),
                Change::Slot | Change::Group => keys.clear(),
            });
        });
    }
    keys
}
