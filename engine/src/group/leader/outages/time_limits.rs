//! The logged times that must not pass while the leader keeps a renewal or a confirmation waiting.
//!
//! A group with a backlog makes progress and yet answers late, so its delay is no [outage](super) by itself. It
//! becomes one when it would harm a client that was in time:
//!
//! - A grant or a logged renewal runs from its entry, and the holder renews again after the reply. So at most half of the
//!   lease may pass before that entry is applied.
//! - A confirmation counts by the time of its entry. So its request's deadline must not pass before it is appended.
//!
//! Until then, all other deadlines run as usual.
//!
//! # Bounds
//! At most one item for each unapplied entry and each waiting request.

use std::collections::VecDeque;

use crate::base::ids::LogIndex;
use crate::base::time::LogTime;
use crate::group::waiting::WaiterKey;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct TimeLimits {
    renewals: Minima<LogIndex>,
    confirmations: Minima<WaiterKey>,
}

impl TimeLimits {
    /// Keeps logged time at or before `limit` until the entry at `index` is applied.
    pub(super) fn add_entry(&mut self, index: LogIndex, limit: LogTime) {
        self.renewals.push(index, limit);
    }

    /// Keeps logged time at or before `limit` while a request waits.
    pub(super) fn add_request(&mut self, key: WaiterKey, limit: LogTime) {
        self.confirmations.push(key, limit);
    }

    /// Forgets the limits that have ended, and returns the earliest of the others.
    pub(super) fn earliest(&mut self, applied: LogIndex, is_waiting: impl Fn(WaiterKey) -> bool) -> Option<LogTime> {
        let limits = [self.renewals.first(|index| index > applied), self.confirmations.first(is_waiting)];
        limits.into_iter().flatten().min()
    }
}

/// Limits that end in the order in which they were added. It keeps those with no earlier one behind them.
#[derive(Clone, Debug, Hash)]
struct Minima<T>(VecDeque<(T, LogTime)>);

impl<T> Default for Minima<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T: Copy> Minima<T> {
    fn push(&mut self, cause: T, limit: LogTime) {
        while self.0.pop_back_if(|(_, last)| *last >= limit).is_some() {}
        self.0.push_back((cause, limit));
    }

    fn first(&mut self, lasts: impl Fn(T) -> bool) -> Option<LogTime> {
        while self.0.pop_front_if(|(cause, _)| !lasts(*cause)).is_some() {}
        self.0.front().map(|(_, limit)| *limit)
    }
}
