//! Followers that have committed entries to apply, and do so when their host is idle.
//!
//! No client waits for a follower to apply, but every write waits for its acknowledgement, which leaves only when the host's
//! turn ends. Reads never depend on this: they apply what they need, and a follower that holds a reader lease defers nothing.
//!
//! # Bounds
//! A group is queued once, for at most [`DELAY_MAX`]. An idle turn applies [`GROUPS_PER_IDLE_TURN`] groups.

use core::time::Duration;
use std::collections::VecDeque;

use super::Engine;
use crate::base::time::Instant;

const DELAY_MAX: Duration = Duration::from_millis(2);
const GROUPS_PER_IDLE_TURN: usize = 8;

/// Groups are named by position.
#[derive(Debug)]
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

    /// Takes the groups that are applied now.
    fn take_due(&mut self, now: Instant, early_len: usize) -> impl Iterator<Item = usize> {
        (0..).map_while(move |taken| {
            let (_, position) = self.queue.pop_front_if(|(due, _)| taken < early_len || *due <= now)?;
            self.is_queued[position] = false;
            Some(position)
        })
    }
}

impl Engine {
    /// Lets followers apply in a later turn than they acknowledge. With many groups they do not, as they would be evicted from the
    /// processor's cache in between.
    #[doc(hidden)]
    pub fn defer_applying(&mut self) {
        let len = self.groups.len();
        let deferred = Deferred { queue: VecDeque::with_capacity(len), is_queued: vec![false; len] };
        self.deferred = (!self.has_many_groups()).then_some(deferred);
    }

    /// Says whether the turn that is about to end had no input.
    #[doc(hidden)]
    #[inline]
    pub fn set_idle(&mut self, is_idle: bool) {
        self.shared.scheduler.set_idle(is_idle);
    }

    /// Takes the followers that can wait off the list of dirty groups, and puts those on it that have waited.
    #[inline]
    pub(super) fn reschedule_applying(&mut self, now: Instant) {
        let Self { groups, shared, dirty, deferred: Some(deferred), may_be_stuck, needs_review, .. } = self else {
            return;
        };
        dirty.retain(|&position| {
            let is_deferred = groups[position].try_defer(shared, now);
            if is_deferred {
                may_be_stuck[position] = false;
                needs_review[position] = true;
                deferred.push(now, position);
            }
            !is_deferred
        });
        self.resume_applying(now);
    }

    /// Makes the groups dirty that are due at `now`.
    pub(super) fn resume_applying(&mut self, now: Instant) {
        let early_len = if self.shared.scheduler.is_idle() { GROUPS_PER_IDLE_TURN } else { 0 };
        let due = self.deferred.iter_mut().flat_map(|deferred| deferred.take_due(now, early_len));
        self.dirty.extend(due.filter(|position| self.groups[*position].mark_dirty()));
    }
}
