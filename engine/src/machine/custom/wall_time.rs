//! The wall time of one instance, and its timers at absolute times.
//!
//! The source is the group's [key clock](crate::machine::keys::key_clock). That steps back when a new leader's clock is
//! behind, so an instance remembers the latest time that it has seen. One that never asks stores nothing.
//!
//! # Time and units
//! Nanoseconds since the Unix epoch. `clock_ns` is what the key clock shows.

use core::sync::atomic::{AtomicU64, Ordering};

use super::timers::Timers;

#[derive(Debug, Default)]
pub(super) struct WallTime {
    /// Atomic only because a machine reads the time through a shared reference. It orders nothing, so accesses are relaxed.
    seen_ns: AtomicU64,
    pub(super) timers: Timers,
}

impl WallTime {
    pub(super) fn new(seen_ns: u64, timers: Timers) -> Self {
        Self { seen_ns: AtomicU64::new(seen_ns), timers }
    }

    /// Returns the time. No later entry gets an earlier one.
    pub(super) fn read(&self, clock_ns: u64) -> u64 {
        let now_ns = self.peek(clock_ns);
        self.seen_ns.store(now_ns, Ordering::Relaxed);
        now_ns
    }

    /// Begins an entry. Once the machine has used the time, it does not matter in which entries it reads it.
    pub(super) fn advance(&mut self, clock_ns: u64) {
        if self.seen_ns() > 0 || self.timers.len() > 0 {
            self.read(clock_ns);
        }
    }

    pub(super) fn peek(&self, clock_ns: u64) -> u64 {
        self.seen_ns().max(clock_ns)
    }

    pub(super) fn seen_ns(&self) -> u64 {
        self.seen_ns.load(Ordering::Relaxed)
    }

    /// Returns what the key clock must show for the next timer to be due.
    pub(super) fn due(&self) -> Option<u64> {
        self.timers.next_deadline().map(|deadline| if deadline <= self.seen_ns() { 0 } else { deadline })
    }
}

impl PartialEq for WallTime {
    fn eq(&self, other: &Self) -> bool {
        self.seen_ns() == other.seen_ns() && self.timers == other.timers
    }
}
