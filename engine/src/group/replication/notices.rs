//! When a leader announces a commit index that no append has carried.
//!
//! A notice costs as many messages as a write. Writes that are spread over many groups would each cause one, so there the notices
//! of a CPU leave together. This decides only how soon followers apply, never what is acknowledged or read.

use core::time::Duration;

use crate::base::time::Instant;

/// With fewer groups, the next write is likely to carry the commit index.
const PACED_GROUPS_MIN: usize = 16;
/// The least time between two batches of notices, in units of the configured delay.
const BATCH_FACTOR: u32 = 20;
/// A turn with this many groups delays their notices, up to [`BUSY_FACTOR_MAX`] times.
const BUSY_GROUPS_MIN: usize = 8;
const BUSY_FACTOR_MAX: u32 = 200;

#[derive(Debug)]
pub(crate) struct Notices {
    configured: Duration,
    /// The delay in this turn.
    delay: Duration,
    /// `None`: every notice has its own time.
    batch_at: Option<Instant>,
}

impl Notices {
    pub(crate) fn new(configured: Duration, group_count: usize) -> Self {
        Self { configured, delay: configured, batch_at: (group_count >= PACED_GROUPS_MIN).then_some(Instant(0)) }
    }

    /// Begins a turn whose inputs concerned `group_count` groups.
    #[inline]
    pub(crate) fn begin_turn(&mut self, group_count: usize) {
        let factor = if group_count < BUSY_GROUPS_MIN { 1 } else { BUSY_GROUPS_MIN * group_count };
        self.delay = self.configured * u32::try_from(factor).unwrap_or(u32::MAX).min(BUSY_FACTOR_MAX);
    }

    /// Whether the notices of all groups leave together.
    #[inline]
    pub(crate) fn is_paced(&self) -> bool {
        self.batch_at.is_some()
    }

    /// Returns when to announce an index that has just been committed.
    #[inline]
    pub(crate) fn schedule(&mut self, now: Instant) -> Instant {
        let earliest = now.saturating_add(self.delay);
        let Some(batch_at) = &mut self.batch_at else { return earliest };
        if *batch_at < earliest {
            *batch_at = earliest.max(batch_at.saturating_add(self.configured * BATCH_FACTOR));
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
            [10_000, 10_050, 11_000, 12_050, 20_000].map(|us| notices.schedule(Instant(us * 1000)).0 / 1000)
        };
        assert_eq!(due(1), [10_100, 10_150, 11_100, 12_150, 20_100]);
        assert_eq!(due(64), [10_100, 12_100, 12_100, 14_100, 20_100]);
    }
}
