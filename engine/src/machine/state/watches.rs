//! Ends the [watches](crate::machine::watches) of the keys that an entry changes.
//!
//! A replica that is installing a snapshot cannot tell what an entry does to a key that it lacks. It ends the watches of that
//! key, and the sender sends again those that remain.
//!
//! # Bounds
//! One look-up for each key that the entry names. A flush looks at all watches.

use std::collections::BTreeMap;

use super::State;
use crate::base::ids::Slot;
use crate::machine::command::{Change, Command, Op};
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::digest_of_key;
use crate::machine::read_through::Internal;
use crate::machine::watches::WatchTable;

/// The watched keys that an entry may change, and whether each existed before it.
#[derive(Debug)]
pub(super) struct WatchedKeys(BTreeMap<(Slot, Key), bool>);

impl WatchedKeys {
    /// Finds them, before `command` is applied.
    pub(super) fn before(state: &mut State, slot: Slot, command: &Command<'_>) -> Self {
        let (watches, executed, mut keys) = (state.watches(), command.executed(), BTreeMap::new());
        let mut add = |slot, key: &[u8]| {
            if watches.is_watched(slot, key) && state.kv.coverage().reaches(slot) {
                keys.insert((slot, Key::new(key)), state.kv.item(key).is_some());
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
        for ((_, key), _) in keys.iter().filter(|(_, existed)| !**existed) {
            state.kv.history_mut().track_missing(digest_of_key(key.as_bytes()));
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
            for ((slot, key), existed) in &self.0 {
                let key = key.as_bytes();
                let is_changed = match kv.item(key) {
                    Some(_) => kv.changed_at(key) == kv.history().current(),
                    None => *existed || !never_created.contains(&digest_of_key(key)) || !kv.covers(key),
                };
                if is_changed { watches.invalidate(*slot, key) } else { watches.resend(*slot, key) }
            }
        });
    }
}
