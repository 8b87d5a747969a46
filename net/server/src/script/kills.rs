//! Tells the suspended scripts of a node whether `SCRIPT KILL` has ended them.
//!
//! # Threads
//! All CPUs share it. Only scripts that outlast their first slice take the lock.

use std::collections::HashSet;

use parking_lot::Mutex;

/// The numbers of the scripts that have been suspended, and have neither ended nor been killed.
#[derive(Debug, Default)]
pub(crate) struct Killable(Mutex<HashSet<u64>>);

impl Killable {
    pub(crate) fn insert(&self, number: u64) {
        self.0.lock().insert(number);
    }

    pub(crate) fn is_killed(&self, number: u64) -> bool {
        !self.0.lock().contains(&number)
    }

    /// Returns `false` if the script was killed first. Its result must then be discarded.
    pub(crate) fn remove(&self, number: u64) -> bool {
        self.0.lock().remove(&number)
    }

    /// Returns how many scripts it has killed.
    pub(crate) fn kill_all(&self) -> usize {
        core::mem::take(&mut *self.0.lock()).len()
    }
}
