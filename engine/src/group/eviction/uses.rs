//! Buffers the key accesses that only a leader sees, until the shard counts them for eviction.
//!
//! The keys that a request names are counted where it enters the cluster. That leaves the streams of machines, the undeclared
//! keys of scripts, and the writes that run long after their request: staged ones, and those of the delay buffer.
//!
//! # Bounds
//! The shard takes them in each turn. Accesses beyond [`BYTES_MAX`] are dropped, which only skews an estimate.

use crate::base::ids::Slot;
use crate::machine::command::{Command, items, push_item};
use crate::machine::state::State;

const BYTES_MAX: usize = 1 << 20;
const KEPT_BYTES_MAX: usize = 4 << 10;

/// The uses of all groups of one CPU.
#[derive(Debug, Default)]
pub(crate) struct Uses {
    /// One item for each use. `None` without eviction.
    keys: Option<Vec<u8>>,
}

impl Uses {
    pub(crate) fn enable(&mut self) {
        self.keys = Some(Vec::new());
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.keys.is_some()
    }

    pub(crate) fn record(&mut self, key: &[u8]) {
        if let Some(keys) = self.keys.as_mut().filter(|keys| keys.len() < BYTES_MAX) {
            push_item(keys, key);
        }
    }

    /// Records the keys of an entry that no client has sent.
    pub(crate) fn record_command(&mut self, command: &Command<'_>) {
        if self.is_enabled() {
            command.visit_used_keys(|key| self.record(key));
        }
    }

    /// Records the keys of the staged writes that `release` applies.
    pub(crate) fn record_staged(&mut self, state: &State, slot: Slot, release: &Command<'_>) {
        if self.is_enabled() {
            state.visit_keys(slot, &release.executed(), |key| self.record(key));
        }
    }

    /// Calls `visit` for each use since the last call.
    pub(crate) fn drain(&mut self, visit: impl FnMut(&[u8])) {
        if let Some(keys) = self.keys.as_mut().filter(|keys| !keys.is_empty()) {
            items(keys).for_each(visit);
            keys.clear();
            keys.shrink_to(KEPT_BYTES_MAX);
        }
    }
}
