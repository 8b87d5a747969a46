//! Gives the groups with [evaluated requests](crate::machine::extension::evaluation) their turns.

use core::time::Duration;
use std::sync::Arc;

use super::{Engine, LOG_RETRY_AFTER};
use crate::base::time::Instant;
use crate::group::Trigger;
use crate::group::output::{Bottleneck, Refusal};
use crate::group::{Batch, Guard, Submitted};
use crate::machine::extension::evaluation::Evaluator;

/// The most keys that a turn loads ahead of its evaluations.
const PREFETCHED_KEYS_MAX: usize = 128;

impl Engine {
    /// Sets what runs scripts, and the time that one evaluated request may take.
    #[doc(hidden)]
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
        positions.any(|position| self.groups[position].has_ready_evaluation())
    }

    /// Runs a batch of each group for which the turn has time. The others come first in the next turn.
    #[inline(never)]
    pub(super) fn run_evaluations(&mut self, now: Instant) {
        // The writes that still wait for room ask again.
        self.shared.eviction.ceiling_bytes = None;
        let positions = self.shared.evaluations.groups.iter().filter_map(|group| self.position(*group));
        self.prefetch_copied(
            positions.flat_map(|position| self.groups[position].queued_keys()).take(PREFETCHED_KEYS_MAX),
        );
        let mut batch = core::mem::take(&mut *self.shared.evaluations.batch);
        batch.begin_turn();
        for _ in 0..self.shared.evaluations.groups.len() {
            let group = self.shared.evaluations.groups.pop_front();
            if let Some(position) = group.and_then(|group| self.position(group)) {
                self.run_batch(now, position, &mut batch);
            }
            if !batch.end_group() {
                break;
            }
        }
        *self.shared.evaluations.batch = batch;
    }

    fn run_batch(&mut self, now: Instant, position: usize, batch: &mut Batch) {
        self.mark_dirty(position);
        while let Some(Submitted::LogFull) =
            self.guard_for(Trigger::Request, position, |group, shared| group.run_queued(shared, now, batch))
        {
            if !self.release_oldest() {
                let refusal = Refusal::Overload { what: Bottleneck::Log, retry_after: LOG_RETRY_AFTER };
                self.groups[position].refuse_first_queued(&mut self.shared, refusal);
                break;
            }
        }
        if self.groups[position].has_queued() {
            self.shared.evaluations.groups.push_back(self.groups[position].id());
        }
    }
}
