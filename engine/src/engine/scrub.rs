//! Paces the [scan for memory corruption](crate::machine::keys::scrub) over the groups of one CPU.
//!
//! A *step* grants a budget of keys, which is spent in slices of the scheduler. A slice waits for a turn in which no group has
//! work, but for at most one period. A quiet engine takes several steps at once, preferably when its host is awake anyway.

use super::Engine;
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::config::Settings;
use crate::machine::keys::scrub::Scrubbed;

/// Later steps of a pass are smaller. Such a large state is in no cache, so scanning it is slow and evicts what requests need.
const QUICK_STEPS: u32 = 100;
/// A later step is an eighth of a quick one, or up to a half to reach this many keys.
const SLOW_KEYS_MIN: usize = 64;
/// The scheduler is asked after so many keys, and after each group.
const RUN_KEYS: i64 = 16;
/// Empty slots take time but none of the step's keys.
const STEPS_PER_GROUP: usize = 16;
/// How many steps a quiet engine takes at once.
const QUIET_STEPS: u32 = 10;
/// For how many periods they wait for another reason to wake.
const QUIET_SLACK: u32 = 6;

/// The schedule and position of the scrub.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// When the current or next step is due; `None` while there is no key.
    at: Option<Instant>,
    /// The same, with the slack of a quiet engine.
    wake_at: Option<Instant>,
    /// Until when the current step gives way to other work.
    yields_until: Instant,
    /// The group.
    position: usize,
    /// What is left of this step; negative after an overrun.
    budget: i64,
    pass_began: Instant,
    /// How many steps this pass has taken.
    steps: u32,
    /// How many steps the budget was granted for.
    joined: u32,
    is_quiet: bool,
}

impl Scrub {
    #[inline]
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.is_quiet
    }

    fn schedule(&mut self, settings: &Settings, at: Instant) {
        let slack = settings.scrub_period * if self.is_quiet { QUIET_SLACK } else { 0 };
        (self.at, self.wake_at) = (Some(at), Some(at.saturating_add(slack)));
    }

    fn begin_step(&mut self, settings: &Settings, now: Instant) {
        self.joined = if self.is_quiet { QUIET_STEPS } else { 1 };
        let quick = settings.scrub_keys;
        let keys = if self.steps < QUICK_STEPS { quick } else { SLOW_KEYS_MIN.clamp(quick / 8, quick.div_ceil(2)) };
        self.budget += i64::try_from(keys).expect("at most 2^20") * i64::from(self.joined);
        self.steps = self.steps.saturating_add(self.joined);
        (self.wake_at, self.yields_until) = (Some(now), now.saturating_add(settings.scrub_period));
    }

    fn end_pass(&mut self, settings: &Settings, now: Instant) {
        let earliest = now.saturating_add(settings.scrub_period);
        self.pass_began = self.pass_began.saturating_add(settings.scrub_pass).max(earliest);
        (self.steps, self.budget) = (0, 0);
        self.schedule(settings, self.pass_began);
    }
}

impl Engine {
    /// Sets whether the host has next to no load. The scrub and the probes of peers then need fewer wakeups.
    pub fn set_quiet(&mut self, is_quiet: bool) {
        self.scrub.is_quiet = is_quiet;
    }

    /// Checks a slice of keys if that is due.
    #[inline]
    pub(super) fn scrub(&mut self, now: Instant) {
        let (shared, scrub) = (&self.shared, &mut self.scrub);
        match scrub.at {
            _ if shared.used_bytes <= shared.eviction.metadata_bytes || shared.settings.scrub_keys == 0 => {
                (scrub.at, scrub.wake_at) = (None, None);
            }
            None => scrub.schedule(&shared.settings, now.saturating_add(shared.settings.scrub_period)),
            Some(at) if at <= now => self.scrub_slice(now, at),
            Some(_) => {}
        }
    }

    /// Continues the step that was due `at`.
    #[inline(never)]
    fn scrub_slice(&mut self, now: Instant, at: Instant) {
        if self.scrub.budget <= 0 {
            self.scrub.begin_step(&self.shared.settings, now);
        }
        if self.scrub.budget > 0 && !self.dirty.is_empty() && now < self.scrub.yields_until {
            return;
        }
        if self.scrub.budget > 0 {
            let Some(slice) = self.shared.scheduler.try_enter(Job::Scrub, Backlog::NONE) else { return };
            let is_pass_over = self.scrub_groups();
            self.shared.scheduler.leave(slice);
            if is_pass_over {
                return self.scrub.end_pass(&self.shared.settings, now);
            }
        }
        if self.scrub.budget <= 0 {
            // From when it was due, so that late steps do not make a pass longer.
            let next = at.saturating_add(self.shared.settings.scrub_period * self.scrub.joined).max(now);
            self.scrub.schedule(&self.shared.settings, next);
        }
    }

    /// Scrubs until the step or the slice ends. Returns whether the pass has.
    fn scrub_groups(&mut self) -> bool {
        while self.scrub.budget > 0 {
            let (position, granted) = (self.scrub.position, self.scrub.budget.min(RUN_KEYS));
            let mut left = granted;
            let scrubbed = self.guard_routine(position, |group, shared| group.scrub(shared, &mut left));
            self.scrub.budget -= granted - left;
            let mut steps = usize::try_from(granted - left).unwrap_or(0).max(1);
            if scrubbed != Some(Scrubbed::Partly) {
                if scrubbed != Some(Scrubbed::Whole) {
                    self.mark_dirty(position);
                }
                steps += STEPS_PER_GROUP;
                self.scrub.position = (position + 1) % self.groups.len();
                if self.scrub.position == 0 {
                    return true;
                }
            }
            if !self.shared.scheduler.budget().spend(steps) {
                break;
            }
        }
        false
    }
}
