//! Appends the ends of keys, leases and pending requests that are due, and clock ticks.
//!
//! A few at a time are part of the leader's alarm, so timers and leases are prompt. If there are more, the group is *behind*, and
//! the [background job](crate::engine) takes over until it has caught up. [No request](super::expiry) sees the difference.
//!
//! While it is behind, each new deadline adds one end to its next slice, so that writes do not outrun the sweep.
//!
//! # Time and units
//! Keys, leases and pending requests expire by log time.

use super::Leader;
use crate::base::time::{Instant, earlier};
use crate::group::waiting::RETRY_AFTER;
use crate::group::{Group, Leading, Role, Shared};
use crate::machine::command::{Command, Op};
use crate::machine::state::SweepTime;
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;

/// A group with this many ends due at once is behind. All groups of a CPU may append as many in one turn.
const PROMPT_LEN: usize = 4;
/// Finding an end, appending it and sending it.
const STEPS_PER_END: usize = 2;

/// Who sweeps a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::group) enum Sweep {
    /// Its alarm.
    #[default]
    Prompt,
    /// The background job, for which its next alarm queues it.
    Behind,
    /// The same, while it is in that queue.
    Queued,
}

impl Group {
    /// Sweeps a queued group for as long as the budget lasts.
    pub(crate) fn sweep(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Some(mut leading) = self.leading() else { return Ok(()) };
        leading.leader.sweep = Sweep::Behind;
        let len_max = shared.scheduler.budget().steps_left().div_ceil(STEPS_PER_END) + leading.leader.sweep_debt;
        leading.end_due(shared, now, len_max)
    }

    /// Returns how many deadlines it has set while it was behind, since its last slice.
    pub(crate) fn sweep_debt(&self) -> usize {
        if let Role::Leader(leader) = &self.role { leader.sweep_debt } else { 0 }
    }

    /// Whether it leads, and has swept something that is not applied.
    pub(crate) fn is_sweep_in_flight(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.expiring > self.replica.applied.index)
    }
}

impl Leader {
    /// Notes that a write has set `count` deadlines.
    #[inline]
    pub(super) fn record_deadlines(&mut self, count: usize) {
        if self.sweep != Sweep::Prompt {
            self.sweep_debt += count;
        }
    }

    /// Returns when the alarm must sweep the group, or queue it.
    #[inline(always)]
    pub(super) fn next_sweep(&self, replica: &Replica) -> Option<Instant> {
        let due = replica.state.next_deadline().and_then(|at| self.clock.instant_of(at));
        let at = earlier(due, self.clock.next_tick(replica))?;
        let is_held = self.expiring > replica.applied.index
            || self.sweep == Sweep::Queued
            || self.replication.is_closing()
            || replica.state.is_mid_entry()
            || self.replication.is_adopted();
        (!is_held).then(|| at.max(self.expire_from))
    }
}

impl Leading<'_> {
    /// The alarm's part.
    pub(super) fn sweep_or_queue(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if self.leader.sweep == Sweep::Prompt {
            return self.end_due(shared, now, PROMPT_LEN);
        }
        if let Some(due_at) = self.leader.next_sweep(self.replica).filter(|at| *at <= now) {
            self.leader.sweep = Sweep::Queued;
            shared.sweeps.push_back((self.config.group, due_at));
        }
        Ok(())
    }

    /// Appends the ends of up to `len_max` due keys, and as many of each other kind. If there are none and log time is stale,
    /// appends a tick.
    ///
    /// # Errors
    /// The log has no room for one of them.
    pub(super) fn end_due(&mut self, shared: &mut Shared, now: Instant, len_max: usize) -> Result<(), LogFull> {
        let time = self.leader.clock.log_time(now);
        if self.leader.replication.is_closing()
            || self.replica.state.is_mid_entry()
            || self.leader.replication.is_adopted()
        {
            return Ok(());
        }
        let is_in_flight = self.leader.expiring > self.replica.applied.index;
        let is_silent = self.leader.clock.next_tick(self.replica).is_some_and(|at| at <= now);
        let has_due = self.replica.state.next_deadline().is_some_and(|at| at <= time);
        if is_in_flight || !(is_silent || has_due) || self.leader.evaluations.is_suspended() {
            return Ok(());
        }
        self.append_ends(shared, now, len_max).inspect_err(|_| {
            // Back off, in case no log space can be freed.
            self.leader.expire_from = now.saturating_add(RETRY_AFTER);
            self.leader.clock.record_refusal(now.saturating_add(4 * RETRY_AFTER));
        })
    }

    fn append_ends(&mut self, shared: &mut Shared, now: Instant, len_max: usize) -> Result<(), LogFull> {
        let is_silent = self.leader.clock.next_tick(self.replica).is_some_and(|at| at <= now);
        self.appender(shared, now).log_outage()?;
        let at = SweepTime { time: self.leader.clock.log_time(now), lease_time: self.leader.lease_time(now) };
        let mut commands = Vec::new();
        self.replica.state.ends_due_at(at, len_max, |slot, command| {
            let mut bytes = Vec::new();
            command.encode_into(&mut bytes);
            commands.push((slot, bytes));
        });
        let is_behind = commands.len() >= len_max;
        if !is_behind {
            self.leader.sweep_debt = 0;
        }
        if is_behind && self.leader.sweep == Sweep::Behind {
            shared.scheduler.budget().exhaust();
        } else {
            shared.scheduler.budget().spend(commands.len() * STEPS_PER_END);
        }
        if self.leader.sweep != Sweep::Queued {
            self.leader.sweep = if is_behind { Sweep::Behind } else { Sweep::Prompt };
        }
        if commands.is_empty() && is_silent {
            let mut bytes = Vec::new();
            Command::new(Op::Tick, b"").encode_into(&mut bytes);
            commands.push((self.config.slots.first, bytes));
        } else if commands.is_empty() && at.lease_time < at.time {
            // A lease that waits for the queue stays due, so the alarm would ring again at once.
            self.leader.expire_from = now.saturating_add(RETRY_AFTER);
        }
        for end in commands {
            let index = self.append_due(shared, now, end)?;
            self.leader.expiring = self.leader.expiring.max(index);
            self.leader.sweep_debt = self.leader.sweep_debt.saturating_sub(1);
        }
        Ok(())
    }
}
