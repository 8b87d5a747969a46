//! How much longer a job may run.
//!
//! # Time and units
//! A *step* is about as much work as writing one small key, or copying a KiB. The clock is the host's monotonic one.

use core::time::Duration;

use crate::base::time::{Instant, nanos};

/// About how long a step takes.
pub const STEP_TIME: Duration = Duration::from_nanos(STEP_NS);
const STEP_NS: u64 = 500;
pub(crate) const STEP_BYTES: usize = 1 << 10;
/// Reading the clock costs less than a hundredth of this many steps.
const STEPS_PER_CHECK: usize = 16;

/// What a budget asks its host.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Reads the monotonic clock.
    pub now: fn() -> Instant,
    /// Whether input waits to be handled. It must be about as cheap as `now`.
    pub has_input: fn() -> bool,
}

/// The steps or the time that is left. A job takes a step and then asks, so it advances even without any.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Steps until the next check; 0 once the budget is spent.
    credit: usize,
    /// Steps after those.
    reserve: usize,
    timer: Option<Timer>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    clock: Clock,
    /// From when input ends the budget.
    yields_at: Instant,
    ends_at: Instant,
}

impl Budget {
    /// For work that must finish now.
    pub const UNLIMITED: Self = Self::of_steps(usize::MAX);

    /// Returns a budget that needs no clock.
    #[must_use]
    pub const fn of_steps(count: usize) -> Self {
        Self { credit: count, reserve: 0, timer: None }
    }

    /// Returns a budget that lasts for `least`, and then until input is ready, but no longer than `most`.
    #[inline]
    pub(super) fn of_time(clock: Clock, now: Instant, least: Duration, most: Duration) -> Self {
        let timer = Timer { clock, yields_at: now.saturating_add(least), ends_at: now.saturating_add(most) };
        // Few real steps are this short. The limit ends the budget on a simulated clock.
        let reserve = usize::try_from(nanos(most) / (STEP_NS / 4)).unwrap_or(usize::MAX);
        Self { credit: STEPS_PER_CHECK, reserve, timer: Some(timer) }
    }

    /// Records `steps` that were taken. Returns whether the job may go on.
    #[inline]
    pub fn spend(&mut self, steps: usize) -> bool {
        if steps < self.credit {
            self.credit -= steps;
            return true;
        }
        self.check(steps)
    }

    /// As [`Budget::spend`], for one step that has also copied or hashed `bytes`.
    #[inline]
    pub fn spend_bytes(&mut self, bytes: usize) -> bool {
        self.spend(1 + bytes / STEP_BYTES)
    }

    /// Looks at the clock at once, after work of unknown length. Returns whether the job may go on.
    pub fn spend_unknown(&mut self) -> bool {
        self.spend(STEPS_PER_CHECK)
    }

    /// Lets a job that has fallen too far behind take at least `steps`, however long they take.
    pub(crate) fn guarantee(&mut self, steps: usize) {
        self.credit = self.credit.max(steps);
    }

    /// Ends the budget.
    pub fn exhaust(&mut self) {
        *self = Self::of_steps(0);
    }

    /// Whether the last call has told the job to stop.
    #[inline]
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.credit == 0
    }

    /// Estimates how many steps are left, for work whose size is chosen in advance. At least 1.
    #[must_use]
    pub fn steps_left(&self) -> usize {
        let of_time = |timer: Timer| nanos(timer.ends_at.since((timer.clock.now)())) / STEP_NS;
        let of_time = self.timer.and_then(|timer| usize::try_from(of_time(timer)).ok());
        self.credit.saturating_add(self.reserve).min(of_time.unwrap_or(usize::MAX)).max(1)
    }

    /// Looks at the clock. Returns whether any of the budget is left.
    pub(super) fn recheck(&mut self) -> bool {
        self.check(0)
    }

    #[inline(never)]
    fn check(&mut self, steps: usize) -> bool {
        let left = self.credit.saturating_add(self.reserve).saturating_sub(steps);
        if left == 0 || self.timer.is_some_and(Timer::is_over) {
            self.exhaust();
            return false;
        }
        self.credit = left.min(STEPS_PER_CHECK);
        self.reserve = left - self.credit;
        true
    }
}

impl Timer {
    fn is_over(self) -> bool {
        let now = (self.clock.now)();
        now >= self.ends_at || (now >= self.yields_at && (self.clock.has_input)())
    }
}

/// Returns the steps of work that has taken `time`, rounded up.
#[must_use]
pub fn steps_of(time: Duration) -> usize {
    usize::try_from(nanos(time).div_ceil(STEP_NS)).unwrap_or(usize::MAX)
}
