//! When the leaders of a CPU send entries in batches to their *spare* followers: those that a write quorum does not need.
//!
//! Where writes are spread over many groups, hardly any two in flight share an append. Each follower then costs every write two
//! messages, and two visits to group state that is not cached. So a busy CPU with many groups sends each write at once only to as
//! many followers as commit it, in a [bundle](super::bundle) if it can. This decides when messages leave, never what is acknowledged or read.
//!
//! # Source
//! The "thrifty" optimisation of Moraru et al., "There is more consensus in Egalitarian parliaments", section 6.2.

use core::time::Duration;

use crate::base::time::{Instant, earlier, nanos};
use crate::util::delay_queue::{DelayQueue, Ticket};

/// With so many requests waiting, a CPU is busy for [`BUSY_FOR`].
pub(crate) const BUSY_WAITERS: usize = 32;
const BUSY_FOR: Duration = Duration::from_millis(5);
/// A follower that reads by read index needs every committed entry.
const PAUSE_AFTER_READ: Duration = Duration::from_millis(500);
/// A batch leaves within this time, and so does a commit index that waits for one. Deadlines are multiples of [`FLUSH_STEP`], so that
/// many groups share a turn.
const FLUSH_WITHIN: Duration = Duration::from_millis(40);
const FLUSH_STEP: Duration = Duration::from_millis(2);
/// It leaves early once writes have been in flight without a break for this long, less up to a [`HEDGE_STEP`]. The followers that were
/// sent them may have stopped answering.
const HEDGE_WITHIN: Duration = Duration::from_millis(3);
const HEDGE_STEP: Duration = Duration::from_millis(1);

/// The timers of one leader. When either is due, the leader sends every follower all that it lacks.
#[derive(Debug, Default, Hash)]
pub(crate) struct BatchTimers {
    flush: Ticket,
    hedge: Ticket,
}

/// Whether the leaders of one CPU batch now, and until when. Groups are named by position.
#[derive(Debug, Default)]
pub(crate) struct Batching {
    /// `None` if it is off.
    busy_waiters: Option<usize>,
    busy_until: Instant,
    paused_until: Instant,
    flushes: DelayQueue<usize>,
    hedges: DelayQueue<usize>,
}

impl Batching {
    /// Turns batching on. The CPU is busy while `busy_waiters` requests wait.
    pub(crate) fn enable(&mut self, busy_waiters: usize) {
        self.busy_waiters = Some(busy_waiters);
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

    /// Starts, keeps or stops the timer for what a leader holds back.
    #[inline]
    pub(crate) fn set_flush(&mut self, timers: &mut BatchTimers, position: usize, now: Instant, is_wanted: bool) {
        self.flushes.set(&mut timers.flush, is_wanted.then(|| last_step(now, FLUSH_WITHIN, FLUSH_STEP)), position);
    }

    /// Starts, keeps or stops the timer for a leader's writes in flight.
    #[inline]
    pub(crate) fn set_hedge(&mut self, timers: &mut BatchTimers, position: usize, now: Instant, is_wanted: bool) {
        self.hedges.set(&mut timers.hedge, is_wanted.then(|| last_step(now, HEDGE_WITHIN, HEDGE_STEP)), position);
    }

    /// Returns when [`Batching::take_due`] must be called next.
    #[inline]
    pub(crate) fn next_at(&self) -> Option<Instant> {
        earlier(self.flushes.next_at(), self.hedges.next_at())
    }

    /// Takes a group with a timer that is due.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<usize> {
        self.hedges.take_due(now).or_else(|| self.flushes.take_due(now))
    }

    /// Whether a leader holds back entries or a commit index.
    pub(crate) fn holds_back(&self) -> bool {
        self.flushes.next_at().is_some()
    }
}

/// Returns the last multiple of `step` that is at most `within` after `now`.
#[inline(always)]
fn last_step(now: Instant, within: Duration, step: Duration) -> Instant {
    let Instant(latest) = now.saturating_add(within);
    Instant(latest - latest % nanos(step))
}
