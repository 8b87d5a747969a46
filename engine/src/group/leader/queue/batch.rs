//! Ends the run of a queue when the budget is spent, and keeps its drafts for the next turn.
//!
//! Without its draft, a busy slot would wait for a commit after every turn's worth of requests.
//!
//! # Invariants
//! I1. Kept drafts are used again only if the log has no new entry, like [that of a suspended request](super::suspension).

use core::panic::AssertUnwindSafe;

use super::Queue;
use crate::base::ids::LogIndex;
use crate::machine::extension::evaluation::{Drafts, Evaluated};
use crate::machine::keys::kv::Garbage;
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

/// The state of one group's queue within one turn.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(in crate::group) drafts: Drafts,
    /// The result of the first request, while the log has no room for it.
    pub(in crate::group) evaluated: Option<Evaluated>,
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
    pub(in crate::group) fn has_sliced(&self) -> bool {
        self.has_sliced
    }

    /// Discards what one group has left. Returns whether a long request has run a slice.
    pub(crate) fn end_group(&mut self, garbage: &mut Garbage) -> bool {
        self.drafts.recycle(garbage);
        self.evaluated = None;
        core::mem::take(&mut self.has_sliced)
    }
}

impl Queue {
    /// Goes on with the drafts of the last batch, if it has paused and the log still ends at `last` (I1).
    #[inline]
    pub(in crate::group) fn restore_drafts(&mut self, last: LogIndex, batch: &mut Batch) {
        if let Some(kept) = self.requests.front_mut().and_then(|queued| queued.kept.take()) {
            batch.drafts.restore(kept.drafts.0, kept.last == last && batch.evaluated.is_none());
        }
    }

    /// Leaves the queued requests to the next turn. The last one to run has left the queue at `position`.
    pub(in crate::group) fn pause(
        &mut self,
        replica: &Replica,
        pool: &Pool,
        batch: &mut Batch,
        downtime_ns: u64,
        position: usize,
    ) {
        let last = replica.log.last();
        (self.awaited, self.is_passable) = (Some(LogIndex(0)), position > 0);
        if !batch.drafts.is_empty() && last > replica.applied.index {
            self.scan(replica, pool, batch, downtime_ns);
            if let Some(first) = self.requests.front_mut() {
                first.kept = Some(Box::new(Kept { drafts: AssertUnwindSafe(batch.drafts.keep()), last }));
            }
        }
    }
}
