//! Divides the time of one thread between requests and background jobs. This module is not a stable API.
//!
//! A turn has one budget in two parts. The *foreground* part limits requests and what they wait for. The *background* part is
//! shared by all other jobs, which take it in rotation:
//!
//! ```text
//! if let Some(slice) = scheduler.try_enter(Job::Freeing, backlog) {
//!     while free_one() && scheduler.budget().spend(1) {}
//!     scheduler.leave(slice);
//! }
//! ```
//!
//! In a turn without input, the background runs for 50 µs or until input is ready. Otherwise it gets a share of the time
//! that the turn has taken so far, which grows with the job's [`Backlog`].
//!
//! # Invariants
//! I1. A job that asks in every turn runs within as many turns as there are jobs.
//!
//! # Time and units
//! Only a host with a [`Clock`] has budgets of time. Those of the simulator are numbers of steps, and so are the default ones.

mod budget;
mod job;

use core::time::Duration;

pub(crate) use budget::STEP_BYTES;
pub use budget::{Budget, Clock, STEP_TIME, steps_of};
pub use job::Job;

use super::time::Instant;

/// Shorter turns would cost throughput, since each ends with a send to every busy connection.
const FOREGROUND_SLICE: Duration = Duration::from_micros(250);
/// About as long as a quorum write takes, for transports that cannot tell when input is ready.
const IDLE_SLICE: Duration = Duration::from_micros(50);
const BACKGROUND_SLICE_MAX: Duration = Duration::from_micros(200);
/// The background ends a turn by then, unless that leaves it less than half of its longest slice.
const TURN_AIM: Duration = Duration::from_micros(400);
/// The background's time in a turn with input, in percent of the foreground's: without a backlog, and with a full one.
const SHARE_PERCENT: (u32, u32) = (12, 200);
/// The background steps of a turn, if the host sets no limits.
pub(crate) const DEFAULT_STEPS: usize = 128;

/// The budget of a thread's current turn, and how its jobs have used it.
#[derive(Debug)]
pub struct Scheduler {
    foreground: Budget,
    /// Opened by the first job that asks, and extended by one with a larger backlog. Its time passes only within their slices.
    background: Option<Budget>,
    /// The largest backlog of those jobs.
    backlog: Backlog,
    /// When the last of their slices began, and how long the earlier ones took.
    slice_began: Instant,
    background_time: Duration,
    /// What the host will take for their work after the turn.
    later_time: Duration,
    running: Running,
    /// `None` until a host begins a turn.
    limits: Option<Limits>,
    began: Instant,
    is_idle: bool,
    /// The jobs that have used up a turn's background in this rotation (I1).
    served: u32,
    /// Whether a job that is not among them was refused in this turn.
    has_starved: bool,
    /// Whether any job was refused in this turn, or told to stop.
    is_behind: bool,
    /// The jobs that were entered in this turn, and for how long each has run.
    entered: u32,
    times: [Duration; Job::COUNT],
    switched_at: Instant,
}

/// What ends the budgets of a turn.
#[derive(Clone, Copy, Debug)]
pub enum Limits {
    /// Time.
    Time(Clock),
    /// Numbers of steps.
    Steps {
        /// Of the foreground.
        foreground: usize,
        /// Of the background.
        background: usize,
    },
}

/// How far a background job has fallen behind, from not at all to as far as is tolerable.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    percent: u32,
}

/// Shows that a job is running. It must be passed to [`Scheduler::leave`].
#[derive(Debug)]
#[must_use]
pub struct Slice {
    outer: Running,
}

#[derive(Clone, Copy, Debug)]
struct Running {
    job: Job,
    is_background: bool,
}

impl Default for Scheduler {
    fn default() -> Self {
        Self {
            foreground: Budget::UNLIMITED,
            background: None,
            backlog: Backlog::NONE,
            slice_began: Instant(0),
            background_time: Duration::ZERO,
            later_time: Duration::ZERO,
            running: Running::REQUESTS,
            limits: None,
            began: Instant(0),
            is_idle: false,
            served: 0,
            has_starved: false,
            is_behind: false,
            entered: 0,
            times: [Duration::ZERO; Job::COUNT],
            switched_at: Instant(0),
        }
    }
}

impl Scheduler {
    /// Renews the budget. A host that calls this once must do so before each turn's first input.
    #[inline]
    pub fn begin_turn(&mut self, now: Instant, limits: Limits) {
        self.foreground = match limits {
            Limits::Time(clock) => Budget::of_time(clock, now, FOREGROUND_SLICE, FOREGROUND_SLICE),
            Limits::Steps { foreground, .. } => Budget::of_steps(foreground),
        };
        (self.limits, self.began, self.is_idle) = (Some(limits), now, false);
        self.rotate();
    }

    /// Renews the budget, unless the host does.
    #[inline]
    pub(crate) fn begin_default_turn(&mut self) {
        if self.limits.is_none() {
            self.foreground = Budget::UNLIMITED;
            self.rotate();
        }
    }

    /// Says whether the turn has had no input so far.
    #[inline]
    pub fn set_idle(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
    }

    /// Names the work that follows. It spends the foreground's budget, or the background's if it is part of such a job.
    #[inline]
    pub fn enter(&mut self, job: Job) -> Slice {
        Slice { outer: self.switch_to(Running { job, ..self.running }) }
    }

    /// Gives a background job the rest of the turn's background budget, unless that is spent or it is another job's turn. The job
    /// must then ask again in the next turn.
    pub fn try_enter(&mut self, job: Job, backlog: Backlog) -> Option<Slice> {
        let is_served = self.served & job.bit() != 0;
        if is_served || self.is_background_spent() {
            self.has_starved |= !is_served;
            self.is_behind = true;
            return None;
        }
        let outer = self.switch_to(Running { job, is_background: true });
        if self.background.is_none() {
            (self.backlog, self.background_time, self.later_time) = (backlog, Duration::ZERO, Duration::ZERO);
        }
        let has_grown = backlog.percent > self.backlog.percent;
        let is_reopened = match self.limits {
            Some(Limits::Time(_)) => !outer.is_background,
            Some(Limits::Steps { .. }) => has_grown,
            None => false,
        };
        if is_reopened || self.background.is_none() {
            self.backlog.percent = self.backlog.percent.max(backlog.percent);
            self.slice_began = self.switched_at;
            self.background = Some(self.open_background());
        }
        Some(Slice { outer })
    }

    /// Ends a job's slice.
    pub fn leave(&mut self, slice: Slice) {
        let Running { job, is_background } = self.switch_to(slice.outer);
        self.is_behind |= is_background && self.is_background_spent();
        if is_background && !slice.outer.is_background {
            self.background_time += self.switched_at.since(self.slice_began);
            // Slices of fewer steps than lie between two checks may together outlast the budget.
            if self.background.as_mut().is_some_and(|it| !it.recheck()) {
                self.served |= job.bit();
            }
        }
    }

    /// Charges a background job for `steps` that the host takes after its slice, and that the clock therefore does not show.
    pub(crate) fn charge_later_steps(&mut self, steps: usize) {
        if steps >= self.budget().steps_left() {
            self.budget().exhaust();
        }
        self.budget().spend(steps);
        self.later_time += STEP_TIME.saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX));
    }

    /// Returns the budget of the job that is running.
    #[inline]
    pub fn budget(&mut self) -> &mut Budget {
        match &mut self.background {
            Some(background) if self.running.is_background => background,
            Some(_) | None => &mut self.foreground,
        }
    }

    /// Whether the turn has had no input so far.
    #[inline]
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Whether the background has used up its part of this turn.
    #[inline]
    #[must_use]
    pub fn is_background_spent(&self) -> bool {
        self.background.is_some_and(|budget| budget.is_spent())
    }

    /// Whether a background job may have been refused or cut short in this turn, so that another one must follow.
    #[inline]
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Returns for how long each job has run in a turn that has taken `length`. Without a clock, all of it counts for requests.
    pub fn times(&self, length: Duration) -> impl Iterator<Item = (Job, Duration)> {
        let mut entered = self.entered & !Job::Requests.bit();
        let others = core::iter::from_fn(move || {
            let index = entered.trailing_zeros() as usize;
            entered &= entered.wrapping_sub(1);
            Some((*Job::ALL.get(index)?, self.times[index]))
        });
        let of_requests = length.saturating_sub(others.clone().map(|(_, time)| time).sum());
        others.chain([(Job::Requests, of_requests)])
    }

    #[inline]
    fn rotate(&mut self) {
        if !core::mem::take(&mut self.has_starved) {
            self.served = 0;
        }
        // A contained panic leaves its job running.
        (self.background, self.running, self.entered, self.is_behind) = (None, Running::REQUESTS, 0, false);
    }

    fn open_background(&self) -> Budget {
        let (now, backlog, used) = (self.slice_began, self.backlog, self.background_time);
        match self.limits {
            None => Budget::of_steps(DEFAULT_STEPS),
            Some(Limits::Steps { background, .. }) => {
                Budget::of_steps(background.saturating_mul((backlog.share_percent() / SHARE_PERCENT.0) as usize).max(1))
            }
            Some(Limits::Time(clock)) => {
                let taken = now.since(self.began).saturating_sub(used);
                let room = TURN_AIM.saturating_sub(taken).clamp(BACKGROUND_SLICE_MAX / 2, BACKGROUND_SLICE_MAX);
                let share = (taken * backlog.share_percent() / 100).min(room);
                let most = if self.is_idle { share.max(IDLE_SLICE) } else { share };
                let used = used + self.later_time;
                Budget::of_time(clock, now, share.saturating_sub(used), most.saturating_sub(used))
            }
        }
    }

    /// Charges the time since the last switch to the job that was running, and returns that.
    #[inline(never)]
    fn switch_to(&mut self, next: Running) -> Running {
        if let Some(Limits::Time(clock)) = self.limits {
            let now = (clock.now)();
            let time = now.since(core::mem::replace(&mut self.switched_at, now));
            if self.running.job != Job::Requests {
                self.times[self.running.job as usize] += time;
            }
            if self.entered & next.job.bit() == 0 {
                self.entered |= next.job.bit();
                self.times[next.job as usize] = Duration::ZERO;
            }
        }
        core::mem::replace(&mut self.running, next)
    }
}

impl Backlog {
    /// Of a job that can wait for any length of time.
    pub const NONE: Self = Self { percent: 0 };
    /// Of a job that must keep up with the requests.
    pub const FULL: Self = Self { percent: 100 };

    /// Returns the backlog of a job that has `pending` units left, if `limit` of them are tolerable.
    #[must_use]
    pub fn of(pending: usize, limit: usize) -> Self {
        let percent = pending.min(limit).saturating_mul(100) / limit.max(1);
        Self { percent: u32::try_from(percent).unwrap_or(100) }
    }

    /// The same for a job that is `late`.
    #[must_use]
    pub fn of_delay(late: Duration, limit: Duration) -> Self {
        let micros = |duration: Duration| usize::try_from(duration.as_micros()).unwrap_or(usize::MAX);
        Self::of(micros(late), micros(limit))
    }

    fn share_percent(self) -> u32 {
        SHARE_PERCENT.0 + (SHARE_PERCENT.1 - SHARE_PERCENT.0) * self.percent / 100
    }
}

impl Running {
    const REQUESTS: Self = Self { job: Job::Requests, is_background: false };
}

#[cfg(test)]
mod tests;
