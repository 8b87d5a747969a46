//! Ends the run of a queue when the budget is spent, and keeps its drafts for the next turn.
//!
//! Without its draft, a busy slot would wait for a commit after every turn's worth of requests.
//!
//! # Invariants
//! I1. Kept drafts are used again only if the log has no new entry, like [that of a suspended request](super::suspension).

use core::panic::AssertUnwindSafe;

use crate::base::ids::LogIndex;
use crate::base::scheduler::DEFAULT_STEPS;
use crate::base::time::Instant;
use crate::group::leader::borrows::Parts;
use crate::group::{Leading, Shared};
use crate::machine::extension::evaluation::{Drafts, Evaluated};
use crate::machine::keys::kv::Garbage;

/// The state of one group's queue within one turn.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(super) drafts: Drafts,
    /// The result of the first request, while the log has no room for it.
    pub(super) evaluated: Option<Evaluated>,
    /// Whether a long request has run a slice.
    pub(super) has_sliced: bool,
}

/// The drafts of a batch that has paused. The first request of the queue owns them.
#[derive(Debug)]
pub(super) struct Kept {
    drafts: AssertUnwindSafe<Drafts>,
    /// The last entry that they show (I1).
    last: LogIndex,
}

impl Batch {
    /// Discards what one group has left. Returns whether a long request has run a slice.
    pub(crate) fn end_group(&mut self, garbage: &mut Garbage) -> bool {
        self.drafts.recycle(garbage);
        self.evaluated = None;
        core::mem::take(&mut self.has_sliced)
    }
}

impl Leading<'_> {
    /// Goes on with the drafts of the last batch, if it has paused (I1).
    #[inline]
    pub(super) fn restore_drafts(&mut self, batch: &mut Batch) {
        if let Some(kept) = self.leader.evaluations.queue.front_mut().and_then(|queued| queued.kept.take()) {
            let is_current = kept.last == self.replica.log.last() && batch.evaluated.is_none();
            batch.drafts.restore(kept.drafts.0, is_current);
        }
    }

    /// Accounts for a request that has left the queue at `position`. Returns whether the others wait for the next turn.
    ///
    /// They do after a long request, which has held up the leader's own writes.
    #[inline]
    pub(super) fn try_pause(&mut self, shared: &mut Shared, now: Instant, batch: &mut Batch, position: usize) -> bool {
        let is_over = !shared.scheduler.budget().spend(1) || batch.has_sliced;
        if is_over && self.leader.evaluations.len() > 0 {
            self.pause(shared, now, batch);
            self.leader.evaluations.is_passable = position > 0;
        }
        is_over
    }

    #[cold]
    fn pause(&mut self, shared: &mut Shared, now: Instant, batch: &mut Batch) {
        if batch.has_sliced && self.leader.expiry.is_behind() {
            // The next request may be suspended before the sweep's job has a turn. If the log is full, the sweep backs off.
            let Parts { mut log, expiry, scheduler, .. } = self.split(shared, now);
            _ = expiry.end_due(&mut log, scheduler, DEFAULT_STEPS);
        }
        let (downtime_ns, last) =
            (self.leader.clock.unapplied_downtime_ns(&self.replica.state), self.replica.log.last());
        let evaluations = &mut *self.leader.evaluations;
        evaluations.awaited = Some(LogIndex(0));
        if !batch.drafts.is_empty() && last > self.replica.applied.index {
            evaluations.unapplied.scan(self.replica, shared, &mut batch.drafts, downtime_ns);
            if let Some(first) = evaluations.queue.front_mut() {
                first.kept = Some(Box::new(Kept { drafts: AssertUnwindSafe(batch.drafts.keep()), last }));
            }
        }
    }
}
