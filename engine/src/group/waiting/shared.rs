//! What the waiting lists of one CPU share: the counts, their limit, and the timer wheel.

use core::hash::{Hash, Hasher};
use core::time::Duration;

use super::WaiterKey;
use crate::base::ids::GroupId;
use crate::group::output::{Bottleneck, Refusal};
use crate::util::wheel::Wheel;

/// When a client that was refused for lack of capacity may try again.
pub(crate) const RETRY_AFTER: Duration = Duration::from_micros(500);

/// The refusal of a request that cannot wait because too many others do.
pub(crate) const OVERLOADED: Refusal = Refusal::Overload { what: Bottleneck::Waiters, retry_after: RETRY_AFTER };

/// Only a waiting list can change the counts, which it does as it adds or removes a request.
#[derive(Debug)]
pub(crate) struct SharedWaiting {
    /// Indexed by [`Class`].
    counts: [usize; 2],
    max: usize,
    pub(crate) timers: Wheel<Timer>,
}

impl SharedWaiting {
    pub(crate) fn new(max: usize, timers: Wheel<Timer>) -> Self {
        Self { counts: [0; 2], max, timers }
    }

    /// Checks that one more request may wait. Call it before the request has any effect.
    #[inline(always)]
    pub(crate) fn check(&self, limit: Limit) -> Result<(), Refusal> {
        let (class, max) = match limit {
            Limit::All => (Class::Active, self.max),
            Limit::Half => (Class::Active, self.max.div_ceil(2)),
            Limit::Blocked => (Class::Blocked, self.max.div_ceil(2)),
        };
        if self.counts[class as usize] < max { Ok(()) } else { Err(OVERLOADED) }
    }

    /// Returns how many requests wait.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.counts.iter().sum()
    }

    /// Returns how many of them are not blocked on another client.
    #[inline]
    pub(crate) fn active_count(&self) -> usize {
        self.counts[Class::Active as usize]
    }

    #[inline(always)]
    pub(super) fn enter(&mut self, class: Class) {
        self.counts[class as usize] += 1;
    }

    #[inline(always)]
    pub(super) fn leave(&mut self, class: Class) {
        self.counts[class as usize] -= 1;
    }

    /// Forgets the counts after a panic. Each list must then be [counted again](super::WaitingList::recount).
    pub(crate) fn reset_counts(&mut self) {
        self.counts = [0; 2];
    }
}

/// Omits the timers, which follow from the deadlines.
impl Hash for SharedWaiting {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.counts.hash(state);
    }
}

/// The share of `waiters_max` that a request may use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    All,
    /// Leaves the other half to the CPU's other groups.
    Half,
    /// Half as many, counted apart, so that blocked requests cannot crowd out the writes that unblock them.
    Blocked,
}

/// Which count a request belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) enum Class {
    Active,
    Blocked,
}

/// What a timer is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timer {
    /// A request has timed out.
    Waiter(GroupId, WaiterKey),
    /// The next chunk of a snapshot may be sent.
    Chunk(GroupId),
    /// A backup has not released the commits in time.
    Hold(GroupId),
    /// A backup has stopped reading the log.
    IdleBackup(GroupId),
}
