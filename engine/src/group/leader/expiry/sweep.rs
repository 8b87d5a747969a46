//! Appends the ends of keys, leases and pending requests that are due, and clock ticks.
//!
//! A few at a time are part of the leader's alarm, so timers and leases are prompt. If there are more, the group is *behind*, and
//! the [background job](crate::engine) takes over until it has caught up. [No request](super) sees the difference.
//!
//! While it is behind, each new deadline adds one end to its next slice, so that writes do not outrun the sweep.
//!
//! # Time and units
//! Keys, leases and pending requests expire by log time.

use std::collections::VecDeque;

use super::Expiry;
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::scheduler::Scheduler;
use crate::base::time::{Instant, earlier};
use crate::group::leader::borrows::Appender;
use crate::group::leader::outages::LogClock;
use crate::group::leader::replication::Replication;
use crate::group::waiting::RETRY_AFTER;
use crate::machine::command::{Command, Op};
use crate::machine::custom::TimerBacklog;
use crate::machine::state::SweepTime;
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;

/// A group with this many ends due at once is behind. All groups of a CPU may append as many in one turn.
const PROMPT_LEN: usize = 4;
/// Finding an end, appending it and sending it.
const STEPS_PER_END: usize = 2;

/// Who sweeps a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    /// Its alarm.
    #[default]
    Prompt,
    /// The background job, for which its next alarm queues it.
    Behind,
    /// The same, while it is in that queue.
    Queued,
}

/// How far the sweep of a group has come.
#[derive(Debug, Default, Hash)]
pub(super) struct Sweep {
    stage: Stage,
    /// The last end that it has appended. It pauses until that entry is applied.
    last: LogIndex,
    /// How many deadlines were set while it was behind, since its last slice.
    debt: usize,
    /// When it resumes after the log was full.
    resumes_at: Instant,
}

impl Sweep {
    /// Notes that a write has set `count` deadlines.
    #[inline]
    pub(super) fn record_deadlines(&mut self, count: usize) {
        if self.stage != Stage::Prompt {
            self.debt += count;
        }
    }
}

impl Expiry {
    /// Sweeps a queued group for as long as the budget lasts.
    pub(in crate::group) fn sweep(&mut self, log: &mut Appender<'_>, scheduler: &mut Scheduler) -> Result<(), LogFull> {
        self.sweep.stage = Stage::Behind;
        let len_max = scheduler.budget().steps_left().div_ceil(STEPS_PER_END) + self.sweep.debt;
        self.end_due(log, scheduler, len_max)
    }

    pub(in crate::group) fn sweep_debt(&self) -> usize {
        self.sweep.debt
    }

    /// Whether the background job sweeps the group.
    pub(in crate::group) fn is_behind(&self) -> bool {
        self.sweep.stage != Stage::Prompt
    }

    /// Whether it has swept something after `applied`.
    pub(in crate::group) fn is_sweep_in_flight(&self, applied: LogIndex) -> bool {
        self.sweep.last > applied
    }

    /// Returns when the alarm must sweep the group, or queue it.
    #[inline(always)]
    pub(in crate::group) fn next_sweep(
        &self,
        clock: &LogClock,
        replication: &Replication,
        replica: &Replica,
    ) -> Option<Instant> {
        let due = replica.state.next_deadline().and_then(|at| clock.instant_of(at));
        let at = earlier(due, clock.next_tick(replica))?;
        let is_held = self.sweep.last > replica.applied.index
            || self.sweep.stage == Stage::Queued
            || replication.is_closing()
            || replica.state.is_mid_entry()
            || replication.is_taking_over(replica.applied.index);
        (!is_held).then(|| at.max(self.sweep.resumes_at))
    }

    /// Sweeps what is due when the alarm rings, or adds a group that is behind to the `sweeps` of the background job.
    pub(in crate::group) fn sweep_or_queue(
        &mut self,
        log: &mut Appender<'_>,
        scheduler: &mut Scheduler,
        sweeps: &mut VecDeque<(GroupId, Instant)>,
    ) -> Result<(), LogFull> {
        if self.sweep.stage == Stage::Prompt {
            return self.end_due(log, scheduler, PROMPT_LEN);
        }
        if let Some(due_at) = self.next_sweep(log.clock(), log.replication, log.replica()).filter(|at| *at <= log.now) {
            self.sweep.stage = Stage::Queued;
            sweeps.push_back((log.config.group, due_at));
        }
        Ok(())
    }

    /// Appends the ends of up to `len_max` due keys, and as many of each other kind. If there are none and log time is stale,
    /// appends a tick.
    ///
    /// # Errors
    /// The log has no room for one of them.
    pub(in crate::group) fn end_due(
        &mut self,
        log: &mut Appender<'_>,
        scheduler: &mut Scheduler,
        len_max: usize,
    ) -> Result<(), LogFull> {
        let time = log.time();
        if log.replication.is_closing() || log.state().is_mid_entry() || log.replication.is_taking_over(log.applied()) {
            return Ok(());
        }
        let is_in_flight = self.sweep.last > log.applied();
        let is_silent = log.clock().next_tick(log.replica()).is_some_and(|at| at <= log.now);
        let has_due = log.state().next_deadline().is_some_and(|at| at <= time);
        if is_in_flight || !(is_silent || has_due) || log.queue.is_suspended() {
            return Ok(());
        }
        self.append_ends(log, scheduler, len_max).inspect_err(|_| {
            // Back off, in case no log space can be freed.
            self.sweep.resumes_at = log.now.saturating_add(RETRY_AFTER);
            log.record_refusal(log.now.saturating_add(4 * RETRY_AFTER));
        })
    }

    fn append_ends(
        &mut self,
        log: &mut Appender<'_>,
        scheduler: &mut Scheduler,
        len_max: usize,
    ) -> Result<(), LogFull> {
        let is_silent = log.clock().next_tick(log.replica()).is_some_and(|at| at <= log.now);
        log.log_outage()?;
        let at = SweepTime { time: log.time(), lease_time: log.lease_time() };
        let mut commands = Vec::new();
        log.visit_due(at, len_max, |slot, command| {
            let mut bytes = Vec::new();
            command.encode_into(&mut bytes);
            commands.push((slot, bytes));
        });
        let is_behind = commands.len() >= len_max;
        if !is_behind {
            self.sweep.debt = 0;
        }
        if is_behind && self.sweep.stage == Stage::Behind {
            scheduler.budget().exhaust();
        } else {
            scheduler.budget().spend(commands.len() * STEPS_PER_END);
        }
        if self.sweep.stage != Stage::Queued {
            self.sweep.stage = if is_behind { Stage::Behind } else { Stage::Prompt };
        }
        if commands.is_empty() && is_silent {
            let mut bytes = Vec::new();
            Command::new(Op::Tick, b"").encode_into(&mut bytes);
            commands.push((log.config.slots.first, bytes));
        } else if commands.is_empty() && at.lease_time < at.time {
            // A lease that waits for the queue stays due, so the alarm would ring again at once.
            self.sweep.resumes_at = log.now.saturating_add(RETRY_AFTER);
        }
        for end in commands {
            let index = self.append_due(log, end)?;
            self.sweep.last = self.sweep.last.max(index);
            self.sweep.debt = self.sweep.debt.saturating_sub(1);
        }
        Ok(())
    }

    /// Appends the next step of a backlog, and returns the entry to wait for. It also appends whatever else is due, in place of
    /// the alarm, which would advance logged time.
    pub(in crate::group) fn fire_timers(
        &mut self,
        log: &mut Appender<'_>,
        scheduler: &mut Scheduler,
        slot: Slot,
        backlog: TimerBacklog<'_>,
    ) -> Result<LogIndex, LogFull> {
        if self.sweep.last <= log.applied() {
            // Without a host that sets limits, the foreground's budget has no end.
            let len_max = scheduler.budget().steps_left().min(crate::config::EXPIRIES_PER_TURN);
            self.end_due(log, scheduler, len_max)?;
            let index = self.append_due(log, (slot, backlog.wake().as_bytes().to_vec()))?;
            self.sweep.last = self.sweep.last.max(index);
        }
        Ok(self.sweep.last)
    }
}
