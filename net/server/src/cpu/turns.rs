//! Times the turns of a CPU, and chooses those that include maintenance.

use std::ops::Range;
use std::time::Duration;

use quorate_engine::time::Instant;

/// How often a CPU that is awake dials peers, and closes or resumes clients.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(1);
/// An idle turn that takes longer has done background work.
const POLL_NS_MAX: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Turns {
    began: Option<Instant>,
    last: Range<Instant>,
    maintenance_at: Instant,
    is_postponed: bool,
}

impl Turns {
    /// Starts timing the turn, unless that was done. Returns whether it has begun now.
    #[inline]
    pub(super) fn begin(&mut self, now: Instant) -> bool {
        let is_first = self.began.is_none();
        self.began = self.began.or(Some(now));
        is_first
    }

    #[inline]
    pub(super) fn has_begun(&self) -> bool {
        self.began.is_some()
    }

    #[inline]
    pub(super) fn last(&self) -> Range<Instant> {
        self.last.clone()
    }

    /// Returns the length of the turn in microseconds, unless it has only polled.
    #[inline]
    pub(super) fn end(&mut self, now: Instant, has_worked: bool) -> Option<u64> {
        self.last = self.began.take()?..now;
        let length_ns = now.0.saturating_sub(self.last.start.0);
        (has_worked || length_ns > POLL_NS_MAX).then(|| length_ns.div_ceil(1_000))
    }

    /// Returns whether to run maintenance now. After work it waits for one turn, so that the output is sent first.
    #[inline]
    pub(super) fn take_maintenance(&mut self, now: Instant, has_worked: bool) -> bool {
        if now < self.maintenance_at {
            return false;
        }
        self.is_postponed = has_worked && !self.is_postponed;
        if !self.is_postponed {
            self.maintenance_at = now.saturating_add(MAINTENANCE_INTERVAL);
        }
        !self.is_postponed
    }

    pub(super) fn maintenance_at(&self) -> Instant {
        self.maintenance_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_postpones_maintenance_by_only_one_turn() {
        let mut turns = Turns::default();
        assert_eq!([1, 2, 3].map(|now| turns.take_maintenance(Instant(now), true)), [false, true, false]);
        assert!(turns.take_maintenance(turns.maintenance_at(), false));
    }

    #[test]
    fn a_turn_counts_from_its_first_input_unless_it_only_polls() {
        let mut turns = Turns::default();
        for (end, has_worked, length_us) in [(2_000, true, Some(2)), (2_000, false, None), (9_000, false, Some(9))] {
            turns.begin(Instant(0));
            turns.begin(Instant(1_500));
            assert_eq!(turns.end(Instant(end), has_worked), length_us);
        }
    }
}
