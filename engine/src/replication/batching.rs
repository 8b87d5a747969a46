//! When the leaders of a CPU send entries in batches to their *spare* followers: those that a write quorum does not need.
//!
//! Where writes are spread over many groups, hardly any two in flight share an append. Each follower then costs every write two
//! messages, and two visits to group state that is not cached. So a busy CPU with many groups sends each write at once only to as
//! many followers as commit it. This decides when messages leave, never what is acknowledged or read.
//!
//! # Source
//! The "thrifty" optimisation of Moraru et al., "There is more consensus in Egalitarian parliaments", section 6.2.

use core::time::Duration;

use crate::time::Instant;

/// With so many requests waiting, a CPU is busy for [`BUSY_FOR`].
pub(crate) const BUSY_WAITERS: usize = 32;
const BUSY_FOR: Duration = Duration::from_millis(5);
/// A follower that reads by read index needs every committed entry.
const PAUSE_AFTER_READ: Duration = Duration::from_millis(500);

/// Whether the leaders of one CPU batch now.
#[derive(Debug, Default)]
pub(crate) struct Batching {
    /// `None` if it is off.
    busy_waiters: Option<usize>,
    busy_until: Instant,
    paused_until: Instant,
}

impl Batching {
    /// Returns the batching of a CPU that is busy while `busy_waiters` requests wait.
    pub(crate) fn with_threshold(busy_waiters: usize) -> Self {
        Self { busy_waiters: Some(busy_waiters), ..Self::default() }
    }

    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        self.busy_waiters.is_some()
    }

    #[inline]
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        now < self.busy_until && now >= self.paused_until
    }

    /// Records how many requests wait at the end of a turn.
    #[inline]
    pub(crate) fn record_waiters(&mut self, now: Instant, waiter_count: usize) {
        if self.busy_waiters.is_some_and(|busy| waiter_count >= busy) {
            self.busy_until = now.saturating_add(BUSY_FOR);
        }
    }

    /// Records that a follower has asked for read indexes.
    pub(crate) fn record_follower_read(&mut self, now: Instant) {
        self.paused_until = now.saturating_add(PAUSE_AFTER_READ);
    }
}
