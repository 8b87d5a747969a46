//! Decides when committed entries are applied, if not at once: in an idle turn, or by the background job.
//!
//! No client waits for a follower to apply, but every write waits for its acknowledgement, which leaves only when the host's
//! turn ends. So a follower *defers* applying. Reads never depend on this: they apply what they need or go to the leader, and a
//! follower that holds a reader lease defers nothing.
//!
//! The job takes over where an [allowance](crate::group::Allowance) ends, on leaders too.
//!
//! # Bounds
//! A group is deferred once, for at most [`DELAY_MAX`]. The job has its full share once it has been behind for as long.
//! Followers acknowledge before they apply, so nothing slows their leaders: beyond [`UNAPPLIED_LEN_MAX`] entries, the job exceeds its share.

use core::time::Duration;
use std::collections::VecDeque;

use super::Engine;
use crate::base::ids::GroupId;
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::group::{Allowance, Group, Request};

const DELAY_MAX: Duration = Duration::from_millis(2);
/// For all groups of a CPU together.
const UNAPPLIED_LEN_MAX: u64 = 1 << 14;
/// A slice applies this fraction of the excess. It thus grows until it matches the arrivals, and a burst is spread over many turns.
const EXCESS_DIVISOR: u64 = 16;
/// More than a few turns can receive. It keeps a jump of the commit index from being applied at once.
const EXCESS_STEPS_MAX: u64 = 1 << 13;
/// The steps of [`Allowance::Few`].
const FEW_STEPS: usize = 32;
/// What the end of a group's turn takes.
const STEPS_PER_GROUP: usize = 3;

/// Groups are named by position.
#[derive(Debug, Hash)]
pub(super) struct Deferred {
    queue: VecDeque<(Instant, usize)>,
    is_queued: Vec<bool>,
}

impl Deferred {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Makes room for `len` groups.
    pub(super) fn grow(&mut self, len: usize) {
        self.is_queued.resize(len, false);
    }

    #[inline]
    fn push(&mut self, now: Instant, position: usize) {
        if !core::mem::replace(&mut self.is_queued[position], true) {
            self.queue.push_back((now.saturating_add(DELAY_MAX), position));
        }
    }

    #[inline]
    fn pop_due(&mut self, by: Instant) -> Option<usize> {
        let (_, position) = self.queue.pop_front_if(|(due, _)| *due <= by)?;
        self.is_queued[position] = false;
        Some(position)
    }
}

impl Engine {
    /// Lets replicas apply in slices, and followers in a later turn than they acknowledge. With many groups followers do not wait, as
    /// they would be evicted from the processor's cache in between.
    pub(super) fn defer_applying(&mut self) {
        let len = self.groups.len();
        let deferred = Deferred { queue: VecDeque::with_capacity(len), is_queued: vec![false; len] };
        self.deferred = (!self.has_many_groups()).then_some(deferred);
        self.slice_applying(FEW_STEPS);
    }

    /// Lets replicas apply in slices. A turn applies `few_steps` without the job.
    pub(crate) fn slice_applying(&mut self, few_steps: usize) {
        self.shared.applying.enable_slices(few_steps);
    }

    /// Has each entry applied in one piece, for a host that reads keys at any time.
    pub(crate) fn keep_entries_whole(&mut self) {
        self.shared.applying.keep_entries_whole();
    }

    /// Says whether the turn that is about to end had no input.
    #[inline]
    pub fn set_idle(&mut self, is_idle: bool) {
        self.shared.scheduler.set_idle(is_idle);
    }

    /// Whether a later turn has committed entries to apply.
    #[inline]
    pub(crate) fn is_behind(&self) -> bool {
        self.shared.applying.behind_since().is_some() || self.deferred.as_ref().is_some_and(|due| !due.is_empty())
    }

    /// Whether the keys of a group cannot be read, because an entry is half applied.
    pub(crate) fn is_mid_entry(&self, group: GroupId) -> bool {
        self.position(group).is_some_and(|position| self.groups[position].is_mid_entry())
    }

    /// Applies the rest of that entry, for a reader that cannot wait.
    pub(crate) fn finish_entry(&mut self, group: GroupId) {
        if let Some(position) = self.position(group) {
            self.guard(position, |_, _| ());
        }
    }

    /// Returns the allowance of a follower at the end of its turn.
    #[inline]
    pub(super) fn follower_allowance(&self) -> Allowance {
        if self.deferred.is_some() { Allowance::Few } else { Allowance::Turn }
    }

    /// Takes the followers that can wait off the list of dirty groups. Those that have waited go back on it if they have few
    /// entries, and otherwise to the job.
    #[inline]
    pub(super) fn reschedule_applying(&mut self, now: Instant) {
        let mut steps_left = self.shared.applying.begin_end_of_turn(now);
        let Self { groups, shared, dirty, deferred: Some(deferred), may_be_stuck, needs_review, turned, .. } = self
        else {
            return;
        };
        dirty.retain(|&position| {
            let is_deferred = groups[position].try_defer(shared, now);
            if is_deferred {
                may_be_stuck[position] = false;
                needs_review[position] = true;
                deferred.push(now, position);
                turned.iter_mut().for_each(|turned| turned.push(position));
            }
            !is_deferred
        });
        let by = if shared.scheduler.is_idle() { Instant(u64::MAX) } else { now };
        while let Some(position) = deferred.pop_due(by) {
            let group = &mut groups[position];
            let steps = usize::try_from(group.unapplied_len()).unwrap_or(usize::MAX).saturating_add(STEPS_PER_GROUP);
            if steps > steps_left {
                shared.applying.push(group.id());
            } else if group.mark_dirty() {
                steps_left -= steps;
                dirty.push(position);
            }
        }
    }

    /// Gives all groups that have deferred a turn.
    pub(super) fn resume_deferred(&mut self) {
        while let Some(position) = self.deferred.as_mut().and_then(|deferred| deferred.pop_due(Instant(u64::MAX))) {
            self.mark_dirty(position);
        }
    }

    /// Has followers apply their oldest page of the full log, the oldest first, until one can be freed.
    #[cold]
    pub(super) fn apply_for_room(&mut self) {
        let owners = self.shared.pool.oldest_owners().map(|owner| owner as usize);
        let behind: Vec<usize> = owners.filter(|position| self.groups[*position].may_apply_for_room()).collect();
        for position in behind {
            self.mark_dirty(position);
            self.guard_routine(position, Group::apply_for_room);
            if self.groups[position].can_release() {
                return;
            }
        }
    }

    /// Runs the job, which has had work `since`.
    #[inline(never)]
    pub(super) fn apply_backlog(&mut self, now: Instant, since: Instant) {
        let backlog = Backlog::of_delay(now.since(since), DELAY_MAX);
        let Some(slice) = self.shared.scheduler.try_enter(Job::Apply, backlog) else { return };
        let queued = self.shared.applying.queued().filter_map(|group| self.position(group));
        let unapplied_len: u64 = queued.map(|position| self.groups[position].unapplied_len()).sum();
        let excess = (unapplied_len.saturating_sub(UNAPPLIED_LEN_MAX) / EXCESS_DIVISOR).min(EXCESS_STEPS_MAX);
        self.shared.scheduler.budget().guarantee(usize::try_from(excess).unwrap_or(usize::MAX));
        while let Some(group) = self.shared.applying.pop() {
            let mut is_held_up = false;
            if let Some(position) = self.position(group) {
                self.mark_dirty(position);
                self.prefetch_backlog(position);
                self.guard_routine(position, |group, shared| group.resume_applying(shared, now));
                while self.submit_held_up(now, position) && self.shared.scheduler.budget().spend(2) {}
                is_held_up = self.groups[position].is_held_up();
            }
            self.shared.applying.set_held_up(group, is_held_up);
            if is_held_up {
                self.shared.applying.push_held_up(group);
            }
            if !self.shared.scheduler.budget().spend(STEPS_PER_GROUP) {
                break;
            }
        }
        self.shared.applying.end_slice();
        self.shared.scheduler.leave(slice);
    }

    /// Handles a request to a group that is held up. If it cannot wait, nothing before it does any longer.
    #[cold]
    #[inline(never)]
    pub(super) fn hold_up(&mut self, now: Instant, position: usize, request: &Request<'_>) {
        self.mark_dirty(position);
        match self.guard_routine(position, |group, shared| group.try_hold_up(shared, now, request)) {
            // Two leave for each that comes, so the queue ends however many do.
            Some(true) => _ = self.submit_held_up(now, position) && self.submit_held_up(now, position),
            Some(false) => {
                self.guard(position, |_, _| ());
                while self.submit_held_up(now, position) {}
                self.handle_request(now, request);
            }
            None => {}
        }
    }

    /// Submits the first request that was held up, if it may run. Returns whether there was one.
    #[inline(never)]
    fn submit_held_up(&mut self, now: Instant, position: usize) -> bool {
        let resumed = self.groups[position].take_held_up(&mut self.shared);
        resumed.inspect(|resumed| self.submit_request(now, position, &resumed.request())).is_some()
    }
}

#[cfg(test)]
mod tests;
