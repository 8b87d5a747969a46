//! The loads that wait for a locked table, apart from the connection.
//!
//! # Bounds
//! A load waits no longer than its request. The engine limits the loads of a group, so under a lasting lock these get only half.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::GroupId;
use quorate_engine::time::Instant;

use crate::context::load_queue::QueuedLoad;
use crate::sink::postgres::LOCK_POLL_EVERY;

const PER_GROUP_MAX: usize = 64;
/// A shorter lock fails no load.
const LASTING_AFTER: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Blocked {
    /// With the time of the last attempt, in that order.
    loads: VecDeque<(Instant, QueuedLoad)>,
    counts: FlatMap<GroupId, usize>,
}

impl Blocked {
    pub(super) fn has_room(&self, now: Instant, group: GroupId) -> bool {
        self.counts.get(&group).is_none_or(|count| *count < PER_GROUP_MAX)
            || self.loads.iter().all(|(_, queued)| now.since(queued.since) < LASTING_AFTER)
    }

    pub(super) fn push(&mut self, now: Instant, queued: QueuedLoad) {
        *self.counts.entry(queued.load.group).or_default() += 1;
        self.loads.push_back((now, queued));
    }

    /// Returns how long it is until the next attempt.
    pub(super) fn due_in(&self, now: Instant) -> Option<Duration> {
        self.loads.front().map(|(tried_at, _)| LOCK_POLL_EVERY.saturating_sub(now.since(*tried_at)))
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<QueuedLoad> {
        self.due_in(now).filter(Duration::is_zero).and_then(|_| self.pop())
    }

    pub(super) fn pop(&mut self) -> Option<QueuedLoad> {
        let (_, queued) = self.loads.pop_front()?;
        *self.counts.entry(queued.load.group).or_default() -= 1;
        Some(queued)
    }
}
