//! When a leader announces a commit index that no append has carried.
//!
//! A notice costs as many messages as a write. Writes that are spread over many groups would each cause one, so there the notices
//! of a CPU leave together. This decides only how soon followers apply, never what is acknowledged or read.
//!
//! In a long stream of commits, a notice that no reader needs waits longer still. The group's next write then usually replaces it.

use core::time::Duration;

use crate::base::time::{Instant, nanos};

/// With fewer groups, the next write is likely to carry the commit index.
const PACED_GROUPS_MIN: usize = 16;
/// The least time between two batches of notices, in units of the configured delay.
const BATCH_FACTOR: u64 = 20;
/// A turn with this many groups delays their notices, up to [`BUSY_FACTOR_MAX`] times.
const BUSY_GROUPS_MIN: usize = 8;
const BUSY_FACTOR_MAX: u64 = 200;
/// Commits are a stream once they have come for this long, without a longer gap than that. The unit is the same.
const STREAM_FACTOR_MIN: u64 = 1_000;
const GAP_FACTOR_MAX: u64 = 100;

/// How soon a follower needs a notice.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// No reader, subscriber or request is known to depend on it.
    Low,
    Normal,
}

#[derive(Debug)]
pub(crate) struct Notices {
    /// At most a second.
    configured_ns: u64,
    /// The delay in this turn.
    delay_ns: u64,
    /// `None`: every notice has its own time.
    batch_at: Option<Instant>,
    /// The latest batch of a stream's notices of low urgency.
    slow_batch_at: Instant,
    /// The first and the last commit since a gap.
    first_at: Instant,
    last_at: Instant,
}

impl Notices {
    pub(crate) fn new(configured: Duration, group_count: usize) -> Self {
        Self {
            configured_ns: nanos(configured),
            delay_ns: nanos(configured),
            batch_at: (group_count >= PACED_GROUPS_MIN).then_some(Instant(0)),
            slow_batch_at: Instant(0),
            first_at: Instant(0),
            last_at: Instant(0),
        }
    }

    /// Begins a turn whose inputs concerned `group_count` groups.
    #[inline]
    pub(crate) fn begin_turn(&mut self, group_count: usize) {
        let factor = if group_count < BUSY_GROUPS_MIN { 1 } else { BUSY_GROUPS_MIN * group_count };
        self.delay_ns = self.configured_ns * (factor as u64).min(BUSY_FACTOR_MAX);
    }

    /// Whether the notices of all groups leave together.
    #[inline]
    pub(crate) fn is_paced(&self) -> bool {
        self.batch_at.is_some()
    }

    /// Whether a stream of commits has ever delayed a notice.
    #[cfg(feature = "testing")]
    pub(crate) fn has_delayed(&self) -> bool {
        self.slow_batch_at > Instant(0)
    }

    /// Returns when to announce an index that has just been committed.
    #[inline]
    pub(crate) fn schedule(&mut self, now: Instant, urgency: Urgency) -> Instant {
        let mut earliest = Instant(now.0.saturating_add(self.delay_ns));
        let Some(mut batch_at) = self.batch_at.as_mut() else { return earliest };
        let after = |at: Instant, factor: u64| Instant(at.0.saturating_add(self.configured_ns * factor));
        if after(core::mem::replace(&mut self.last_at, now), GAP_FACTOR_MAX) < now {
            self.first_at = now;
        }
        if urgency == Urgency::Low && after(self.first_at, STREAM_FACTOR_MIN) <= now {
            (batch_at, earliest) = (&mut self.slow_batch_at, after(now, BUSY_FACTOR_MAX));
        }
        if *batch_at < earliest {
            *batch_at = earliest.max(after(*batch_at, BATCH_FACTOR));
        }
        *batch_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_commit_is_announced_soon_and_a_stream_of_them_in_batches() {
        let due = |group_count| {
            let mut notices = Notices::new(Duration::from_micros(100), group_count);
            [10_000, 10_050, 11_000, 12_050, 20_000]
                .map(|us| notices.schedule(Instant(us * 1000), Urgency::Low).0 / 1000)
        };
        assert_eq!(due(1), [10_100, 10_150, 11_100, 12_150, 20_100]);
        assert_eq!(due(64), [10_100, 12_100, 12_100, 14_100, 20_100]);
    }

    #[test]
    fn a_long_stream_delays_only_notices_of_low_urgency_and_ends_with_a_gap() {
        let mut notices = Notices::new(Duration::from_micros(100), 64);
        let mut delay_us = |ms: u64, urgency| notices.schedule(Instant(ms * 1_000_000), urgency).0 / 1000 - ms * 1000;
        assert!((100..200).step_by(5).all(|ms| delay_us(ms, Urgency::Low) == 100));
        assert_eq!(delay_us(200, Urgency::Low), 20_000);
        assert_eq!(delay_us(201, Urgency::Normal), 100);
        assert_eq!(delay_us(212, Urgency::Low), 100);
    }
}
