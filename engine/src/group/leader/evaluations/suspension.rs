//! Keeps a long request between its slices, so that the CPU serves its other groups meanwhile.
//!
//! The request stays first in its queue and owns its draft. Whatever ends a queued request, such as a new leader, a panic or its
//! deadline, therefore discards its writes. Reads are answered from the applied state, which has none of them.
//!
//! # Invariants
//! I1. A request is resumed only while its group's log has no new entry that it could see. Otherwise it starts again. To keep
//! that rare, later writes and reads of overdue keys queue behind it, and the sweep pauses.
//! I2. Its entry has the logged time of its first slice, so replicas apply its writes as they ran on the draft. Entries of version
//! vectors, which must not wait, get that time too.
//!
//! # Bounds
//! A first slice has a length of its own, and a later one the budget of its turn. A turn runs one slice of a long request.
//! A CPU keeps [`SUSPENDED_MAX`] requests; a further one starts again when there is room. The queues
//! behind long requests leave half of `waiters_max` to the CPU's other groups.

use core::panic::AssertUnwindSafe;
use std::sync::Arc;

use super::buffers::Buffers;
use super::{Batch, Evaluations, SharedEvaluations, Step};
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::scheduler::Budget;
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::waiting::Limit;
use crate::group::{Leading, Request, Shared, Submitted};
use crate::machine::classified::Classified;
use crate::machine::command::Command;
use crate::machine::extension::evaluation::{Draft, Evaluated};
use crate::machine::watches;
use crate::storage::replica::WatchScan;

/// Each may hold an interpreter with all its memory.
const SUSPENDED_MAX: usize = 4;
/// A first slice is so many times as long if its work would be lost for lack of room.
const CROWDED_FACTOR: usize = 3;
/// What even the shortest evaluation costs.
const SETUP_STEPS: usize = 4;

/// How far the first request of a queue has come.
#[derive(Debug, Default)]
pub(super) struct Slicing {
    /// When its first slice ran.
    began: Instant,
    suspension: Option<Box<Suspension>>,
    /// Whether it has outlasted a slice before.
    is_long: bool,
}

#[derive(Debug)]
struct Suspension {
    draft: Box<Draft>,
    partial: AssertUnwindSafe<Evaluated>,
    /// The last entry that it is known to be consistent with (I1).
    last: LogIndex,
    /// See [`SharedEvaluations::suspended_count`].
    _permit: Arc<()>,
}

impl Slicing {
    /// Returns the moment at which the request is evaluated and logged (I2).
    pub(super) fn began(&self) -> Instant {
        self.began
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    /// Returns the result so far, which is empty unless the request is `resumed`.
    pub(super) fn begin_slice(&mut self, now: Instant, resumed: Option<Evaluated>, buffers: &mut Buffers) -> Evaluated {
        if resumed.is_none() {
            self.began = now;
        }
        resumed.unwrap_or_else(|| Evaluated::with_buffers([buffers.take(), buffers.take()]))
    }

    /// Whether it would only be discarded again after its first slice.
    pub(super) fn lacks_room(&self, shared: &SharedEvaluations) -> bool {
        self.is_long && shared.suspended_count() >= SUSPENDED_MAX
    }
}

impl SharedEvaluations {
    pub(crate) fn suspended_count(&self) -> usize {
        Arc::strong_count(&self.permits) - 1
    }

    /// Whether any group may have queued requests.
    #[inline]
    pub(crate) fn has_groups(&self) -> bool {
        !self.groups.is_empty() || !self.background.is_empty()
    }

    fn first_slice_steps(&self) -> usize {
        let steps = self.evaluator.as_deref().and_then(|evaluator| evaluator.first_slice_steps()).unwrap_or(usize::MAX);
        if self.suspended_count() < SUSPENDED_MAX { steps } else { steps.saturating_mul(CROWDED_FACTOR) }
    }

    /// Gives a group the next turns, unless it has them.
    pub(in crate::group) fn add_group(&mut self, group: GroupId) {
        if !self.groups.contains(&group) && !self.background.contains(&group) {
            self.groups.push_back(group);
        }
    }
}

impl Evaluations {
    /// Whether the first request has outlasted a slice.
    pub(in crate::group) fn is_long(&self) -> bool {
        self.queue.front().is_some_and(|queued| queued.slicing.is_long)
    }

    #[inline]
    pub(in crate::group) fn is_suspended(&self) -> bool {
        self.queue.front().is_some_and(|queued| queued.slicing.is_suspended())
    }

    /// Whether the claim of a woken waiter has queued behind the running request, which was suspended then. If that starts again,
    /// it must not yield to the waiter: each would wait for the other.
    pub(super) fn is_woken_next(&self) -> bool {
        self.queue.front().is_some_and(|queued| queued.is_woken)
    }

    /// Returns the share of the CPU's waiters that this queue may fill.
    pub(super) fn limit(&self) -> Limit {
        if self.is_long() { Limit::Half } else { Limit::All }
    }
}

impl Leading<'_> {
    /// Puts the draft of a suspended request into the batch and returns its result so far, if it may go on (I1).
    pub(super) fn resume(&self, slicing: &mut Slicing, slot: Slot, batch: &mut Batch) -> Option<Evaluated> {
        let Suspension { draft, partial, last, .. } = *slicing.suspension.take()?;
        if last != self.replica.log.last() || !self.leader.replication.may_read(self.replica.commit) {
            batch.drafts.retire(draft);
            return None;
        }
        batch.drafts.insert(slot, draft);
        batch.has_sliced = true;
        Some(partial.0)
    }

    /// Evaluates a request for one slice. The first does not depend on what the turn has left, or short requests would be suspended.
    #[inline]
    pub(super) fn run_slice(
        &self,
        shared: &mut Shared,
        began: Instant,
        draft: &mut Draft,
        (command, partial): (&Command<'_>, Evaluated),
    ) -> Evaluated {
        let first_steps = (!partial.is_unfinished()).then(|| shared.evaluations.first_slice_steps());
        let mut budget = first_steps.map_or(*shared.scheduler.budget(), Budget::of_steps);
        let evaluated = self.evaluate(shared, began, draft, (command, partial), &mut budget);
        let of_turn = shared.scheduler.budget();
        match first_steps {
            Some(steps) => _ = of_turn.spend(steps.saturating_sub(budget.steps_left()).saturating_add(SETUP_STEPS)),
            None => *of_turn = budget,
        }
        if !evaluated.is_unfinished() {
            of_turn.spend_bytes(evaluated.reply.len());
        }
        evaluated
    }

    /// Keeps an unfinished request for the next turn, if there is room.
    pub(super) fn suspend(&self, shared: &Shared, slicing: &mut Slicing, at: (Slot, &mut Batch), partial: Evaluated) {
        let (slot, batch) = at;
        let draft = batch.drafts.remove(slot).expect("the slice has run on it");
        (slicing.is_long, batch.has_sliced) = (true, true);
        if slicing.lacks_room(&shared.evaluations) {
            batch.drafts.retire(draft);
        } else {
            let (last, permit) = (self.replica.log.last(), Arc::clone(&shared.evaluations.permits));
            let suspension = Suspension { draft, partial: AssertUnwindSafe(partial), last, _permit: permit };
            slicing.suspension = Some(Box::new(suspension));
        }
    }

    /// Has a long request go on in the next turn.
    pub(super) fn continue_later(&mut self, shared: &Shared, now: Instant) -> Step {
        self.leader.replication.keep_lease(shared, self.config, now);
        Step::Wait(Some(LogIndex(0)))
    }

    /// Whether a read would append a watch or the end of something overdue, and so make a suspended request start again (I1).
    pub(super) fn disturbs_suspended(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        slot: Slot,
        read: &Command<'_>,
    ) -> bool {
        self.leader.evaluations.is_suspended()
            && (watches::is_request(read) || self.names_overdue(shared, now, slot, read))
    }

    /// Submits a request that does not queue behind the suspended one: a read, or an operation on a version vector (I2).
    #[cold]
    pub(in crate::group) fn submit_beside_suspended(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        classified: &Classified<'_>,
    ) -> Result<Submitted, Refusal> {
        let before = self.replica.log.last();
        let slicing = self.leader.evaluations.queue.front().map(|queued| &queued.slicing);
        let current = slicing.filter(|slicing| slicing.suspension.as_ref().is_some_and(|it| it.last == before));
        let Some(began) = current.map(Slicing::began).filter(|_| classified.command.op.is_write()) else {
            return self.submit_now(shared, now, request, classified, &mut WatchScan::default());
        };
        let submitted = self.submit_now(shared, began, request, classified, &mut WatchScan::default())?;
        if matches!(submitted, Submitted::Taken)
            && self.replica.log.last() == before.next()
            && let Some(first) = self.leader.evaluations.queue.front_mut()
            && let Some(suspension) = &mut first.slicing.suspension
        {
            suspension.last = before.next();
        }
        Ok(submitted)
    }
}
