//! Measures how long commits wait for the leader's disk alone.
//!
//! It follows one entry at a time, from the turn that appends it. The entry's *lag* begins when W followers have acknowledged it, and
//! ends with the leader's own sync. With equal disks, the followers take at least one sync and the leader at most two, so the lag
//! stays below the followers' time however slow the disks are.
//!
//! # Time and units
//! The host's monotonic clock.

use core::time::Duration;

use crate::base::ids::{Epoch, GroupId, LogIndex};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::Group;

/// An entry is late if its lag exceeds both this multiple of the followers' time and [`LATE_MIN`].
const LATE_FACTOR: u32 = 8;
const LATE_MIN: Duration = Duration::from_millis(25);
/// The disk is slow once consecutive late entries have lagged for so long in total.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a lagging entry is checked. At most twice that counts, so a pause of this thread is not blamed on the disk.
const CHECK_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct LagMeter {
    sample: Option<Sample>,
    /// The lag of the late entries since the last timely one.
    total: Duration,
}

#[derive(Debug)]
struct Sample {
    position: usize,
    leader: (GroupId, Option<Epoch>),
    index: LogIndex,
    /// When it was appended or, once it lags, last checked.
    at: Instant,
    /// The lag that makes it late; `None` until the followers have it.
    lag_max: Option<Duration>,
    lag: Duration,
}

impl LagMeter {
    /// Offers the last entry of a group, which must have been appended in this turn unless the disk is full.
    pub(super) fn offer(&mut self, now: Instant, position: usize, group: &Group) {
        if self.sample.is_none()
            && group.serves().is_some()
            && let Some(index) = group.last_unsynced()
        {
            let leader = (group.id(), group.serves());
            self.sample = Some(Sample { position, leader, index, at: now, lag_max: None, lag: Duration::ZERO });
        }
    }

    /// Checks the sampled entry, and tells the engine if its disk is slow. A full disk gets no patience.
    pub(super) fn advance(&mut self, now: Instant, engine: &mut Engine) {
        if self.sample.is_none() && engine.shared_mut().disk.is_full() {
            // Every client may be waiting already, so that no new entry is offered.
            engine.groups().iter().enumerate().for_each(|(position, group)| self.offer(now, position, group));
        }
        let Some(sample) = &mut self.sample else { return };
        let (group, shared) = engine.group_mut(sample.position);
        if (group.id(), group.serves()) != sample.leader {
            *self = Self::default();
            return;
        }
        let elapsed = now.since(sample.at);
        if sample.lag_max.is_some() {
            sample.lag += elapsed.min(2 * CHECK_EVERY);
        } else if group.is_held_by_followers(sample.index) {
            sample.lag_max = Some(elapsed.saturating_mul(LATE_FACTOR).max(LATE_MIN));
        }
        let is_late = sample.lag_max.is_some_and(|max| sample.lag > max);
        let total = if is_late { self.total + sample.lag } else { Duration::ZERO };
        if let Some(lag_max) = sample.lag_max {
            sample.at = now;
            if total >= PATIENCE || shared.disk.is_full() {
                // An entry may wait for two syncs.
                shared.disk.record_slow(now, lag_max / 2);
            }
        }
        if !group.awaits_own_disk(sample.index) {
            *self = Self { sample: None, total };
        }
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.sample.as_ref().filter(|it| it.lag_max.is_some()).map(|it| it.at.saturating_add(CHECK_EVERY))
    }
}
