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
use super::{Batch, Queue, SharedEvaluations};
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::time::Instant;
use crate::group::leader::replication::Replication;
use crate::group::waiting::Limit;
use crate::machine::extension::evaluation::{Draft, Evaluated};
use crate::storage::replica::Replica;

/// Each may hold an interpreter with all its memory.
const SUSPENDED_MAX: usize = 4;
/// A first slice is so many times as long if its work would be lost for lack of room.
const CROWDED_FACTOR: usize = 3;
/// How far the first request of a queue has come.
#[derive(Debug, Default)]
pub(in crate::group) struct Slicing {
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
    pub(in crate::group) fn began(&self) -> Instant {
        self.began
    }

    pub(in crate::group) fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    /// Returns the result so far, which is empty unless the request is `resumed`.
    pub(in crate::group) fn begin_slice(
        &mut self,
        now: Instant,
        resumed: Option<Evaluated>,
        buffers: &mut Buffers,
    ) -> Evaluated {
        if resumed.is_none() {
            self.began = now;
        }
        resumed.unwrap_or_else(|| Evaluated::with_buffers([buffers.take(), buffers.take()]))
    }

    /// Whether it would only be discarded again after its first slice.
    pub(in crate::group) fn lacks_room(&self, shared: &SharedEvaluations) -> bool {
        self.is_long && shared.suspended_count() >= SUSPENDED_MAX
    }

    /// Puts the draft of a suspended request into the batch and returns its result so far, if it may go on (I1).
    #[inline]
    pub(in crate::group) fn resume(
        &mut self,
        replica: &Replica,
        replication: &Replication,
        slot: Slot,
        batch: &mut Batch,
    ) -> Option<Evaluated> {
        let Suspension { draft, partial, last, .. } = *self.suspension.take()?;
        if last != replica.log.last() || !replication.may_read(replica.commit) {
            batch.drafts.retire(draft);
            return None;
        }
        batch.drafts.insert(slot, draft);
        batch.has_sliced = true;
        Some(partial.0)
    }

    /// Keeps an unfinished request for the next turn, if there is room. The log ends at `last`.
    pub(in crate::group) fn suspend(
        &mut self,
        cpu: &SharedEvaluations,
        last: LogIndex,
        slot: Slot,
        batch: &mut Batch,
        partial: Evaluated,
    ) {
        let draft = batch.drafts.remove(slot).expect("the slice has run on it");
        (self.is_long, batch.has_sliced) = (true, true);
        if self.lacks_room(cpu) {
            batch.drafts.retire(draft);
        } else {
            let suspension =
                Suspension { draft, partial: AssertUnwindSafe(partial), last, _permit: Arc::clone(&cpu.permits) };
            self.suspension = Some(Box::new(suspension));
        }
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

    pub(in crate::group) fn first_slice_steps(&self) -> usize {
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

impl Queue {
    /// Whether the first request has outlasted a slice.
    pub(in crate::group) fn is_long(&self) -> bool {
        self.requests.front().is_some_and(|queued| queued.slicing.is_long)
    }

    #[inline]
    pub(in crate::group) fn is_suspended(&self) -> bool {
        self.requests.front().is_some_and(|queued| queued.slicing.is_suspended())
    }

    /// Whether the claim of a woken waiter has queued behind the running request, which was suspended then. If that starts again,
    /// it must not yield to the waiter: each would wait for the other.
    pub(in crate::group) fn is_woken_next(&self) -> bool {
        self.requests.front().is_some_and(|queued| queued.is_woken)
    }

    /// Returns the share of the CPU's waiters that this queue may fill.
    pub(super) fn limit(&self) -> Limit {
        if self.is_long() { Limit::Half } else { Limit::All }
    }

    /// Returns the moment of the suspended request (I2), if it is consistent with a log that ends at `last`.
    pub(in crate::group) fn suspended_at(&self, last: LogIndex) -> Option<Instant> {
        let slicing = &self.requests.front()?.slicing;
        slicing.suspension.as_ref().is_some_and(|suspension| suspension.last == last).then_some(slicing.began)
    }

    /// Records that the suspended request cannot see the entry at `index`, which is the only one since.
    pub(in crate::group) fn record_harmless(&mut self, index: LogIndex) {
        if let Some(suspension) = self.requests.front_mut().and_then(|first| first.slicing.suspension.as_mut()) {
            suspension.last = index;
        }
    }
}
