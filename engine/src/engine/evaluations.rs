//! Gives the groups with [evaluated requests](crate::machine::extension::evaluation) their turns.
//!
//! A queue runs in the foreground. One that could go on when its batch ends, because a request is long or the budget is spent, is
//! left to a background job until it is empty or has to wait.

use core::time::Duration;
use std::sync::Arc;

use super::{Engine, LOG_RETRY_AFTER};
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::group::Trigger;
use crate::group::output::{Bottleneck, Refusal};
use crate::group::{Batch, Guard, Submitted};
use crate::machine::extension::evaluation::Evaluator;

/// The most keys that a turn loads ahead of its evaluations.
const PREFETCHED_KEYS_MAX: usize = 128;

impl Engine {
    /// Sets what runs scripts, and the time that one evaluated request may take.
    pub fn set_evaluator(&mut self, evaluator: Arc<dyn Evaluator>, script_time: Duration) {
        (*self.shared.evaluations.evaluator, self.shared.evaluations.time) = (Some(evaluator), script_time);
    }

    pub(crate) fn guard_evaluations(&mut self, guard: Box<Guard>) {
        *self.shared.evaluations.guard = Some(guard);
    }

    pub(crate) fn script_time(&self) -> Duration {
        self.shared.evaluations.time
    }

    pub(crate) fn suspended_count(&self) -> usize {
        self.shared.evaluations.suspended_count()
    }

    #[cfg(feature = "testing")]
    pub(crate) fn has_suspended_request(&self) -> bool {
        self.shared.evaluations.suspended_count() > 0
    }

    #[inline]
    pub(super) fn has_ready_evaluations(&self) -> bool {
        let mut positions = self.shared.evaluations.groups.iter().filter_map(|group| self.position(*group));
        !self.shared.evaluations.background.is_empty()
            || positions.any(|position| self.groups[position].has_ready_evaluation())
    }

    #[inline(never)]
    pub(super) fn run_evaluations(&mut self, now: Instant) {
        // The writes that still wait for room ask again.
        self.shared.eviction.ceiling_bytes = None;
        let positions = self.shared.evaluations.groups.iter().filter_map(|group| self.position(*group));
        self.prefetch_copied(
            positions.flat_map(|position| self.groups[position].queued_keys()).take(PREFETCHED_KEYS_MAX),
        );
        let mut batch = core::mem::take(&mut *self.shared.evaluations.batch);
        let has_sliced = !self.shared.evaluations.groups.is_empty() && self.run_first_batches(now, &mut batch);
        // Later writes of these groups wait, so the job has the largest share.
        if !has_sliced
            && !self.shared.evaluations.background.is_empty()
            && let Some(slice) = self.shared.scheduler.try_enter(Job::Scripts, Backlog::FULL)
        {
            self.run_later_batches(now, &mut batch);
            self.shared.scheduler.leave(slice);
        }
        *self.shared.evaluations.batch = batch;
    }

    /// Runs the foreground's groups, or leaves them to the background. Returns whether a request has turned out to be long.
    fn run_first_batches(&mut self, now: Instant, batch: &mut Batch) -> bool {
        let (slice, mut has_sliced) = (self.shared.scheduler.enter(Job::Scripts), false);
        for _ in 0..self.shared.evaluations.groups.len() {
            let group = self.shared.evaluations.groups.pop_front();
            let Some(position) = group.and_then(|group| self.position(group)) else { continue };
            let (group, is_spent) = (&self.groups[position], has_sliced || self.shared.scheduler.budget().is_spent());
            if (is_spent || group.has_long_evaluation()) && group.has_ready_evaluation() {
                self.shared.evaluations.background.push_back(group.id());
            } else {
                has_sliced |= self.run_batch(now, position, batch);
            }
        }
        self.shared.scheduler.leave(slice);
        has_sliced
    }

    /// Runs the background's groups for as long as the budget lasts. The others come first in the next turn.
    fn run_later_batches(&mut self, now: Instant, batch: &mut Batch) {
        for _ in 0..self.shared.evaluations.background.len() {
            let group = self.shared.evaluations.background.pop_front();
            let Some(position) = group.and_then(|group| self.position(group)) else { continue };
            if self.run_batch(now, position, batch) || self.shared.scheduler.budget().is_spent() {
                break;
            }
        }
    }

    /// Returns whether a long request has run a slice.
    fn run_batch(&mut self, now: Instant, position: usize, batch: &mut Batch) -> bool {
        self.mark_dirty(position);
        while !self.groups[position].is_mid_entry()
            && let Some(Submitted::LogFull) =
                self.guard_for(Trigger::Request, position, |group, shared| group.run_queued(shared, now, batch))
        {
            if !self.release_oldest() {
                let refusal = Refusal::Overload { what: Bottleneck::Log, retry_after: LOG_RETRY_AFTER };
                self.groups[position].refuse_first_queued(&mut self.shared, refusal);
                break;
            }
        }
        let (group, evaluations) = (&self.groups[position], &mut self.shared.evaluations);
        if group.has_ready_evaluation() {
            evaluations.background.push_back(group.id());
        } else if group.has_queued() {
            evaluations.groups.push_back(group.id());
        }
        batch.end_group(&mut self.shared.garbage)
    }
}
