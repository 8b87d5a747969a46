//! Takes the nodes' reports on their memory, and compacts that of this CPU.
//!
//! An allocator returns only empty pages to the system, and a few surviving values keep many pages resident. Compaction copies
//! the values out of some stripes of the address space. The copies fill holes elsewhere, and those stripes become empty. It changes
//! no key and produces no output.

use super::Engine;
use crate::base::ids::NodeId;
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::group::cache::Cache;
use crate::machine::keys::kv::Relocation;
use crate::protocol::memory::Pressure;

/// For each pass of a round, one of how many stripes it empties. The fewer holes are left, the fewer values they can take.
const PASSES: [usize; 4] = [2, 2, 4, 8];

/// The progress of compaction on one CPU.
#[derive(Debug, Default)]
pub struct Compaction {
    /// Passes that are complete, and how many are to be.
    done: usize,
    wanted: usize,
    /// The group.
    position: usize,
    relocation: Relocation,
}

impl Compaction {
    /// Asks for a whole round from now on.
    pub fn begin(&mut self) {
        self.wanted = self.done + PASSES.len();
    }

    /// Whether [`Engine::compact`] has work to do.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.done < self.wanted
    }
}

impl Engine {
    /// Records this CPU's share of a node's latest report, or that there is none any more. The node may be this one.
    pub fn set_memory_pressure(&mut self, node: NodeId, mut pressure: Option<Pressure>) {
        if let Some(pressure) = pressure.as_mut().filter(|_| node != self.shared.me.node) {
            // That node names its own victims. Each of its leaders would free the same bytes again.
            pressure.excess_bytes = 0;
        } else if let Some(own) = pressure {
            let kept_bytes = self.shared.memory.review_large(own, self.shared.pool.large_bytes());
            while self.shared.pool.large_bytes() > kept_bytes && self.release_toward_large() {}
            self.cache.iter_mut().for_each(|cache| cache.set_pressure(own));
        }
        self.shared.memory.record(node, pressure, self.shared.used_bytes);
    }

    /// Whether the cache holds more than this node has room for.
    #[inline]
    pub(super) fn has_cache_excess(&self) -> bool {
        self.cache.as_ref().is_some_and(Cache::has_excess)
    }

    #[cold]
    pub(super) fn shrink_cache(&mut self) {
        let scheduler = &mut self.shared.scheduler;
        if let Some(slice) = scheduler.try_enter(Job::Eviction, Backlog::FULL) {
            self.cache.iter_mut().for_each(|cache| cache.shrink(scheduler.budget()));
            scheduler.leave(slice);
        }
    }

    /// Returns how many bytes the leaders of this CPU should free now.
    #[must_use]
    pub fn bytes_to_free(&self) -> usize {
        self.shared.bytes_to_free()
    }

    /// Whether a replica of this CPU is receiving a snapshot.
    #[must_use]
    pub fn is_installing_snapshot(&self) -> bool {
        self.shared.memory.snapshot_count > 0
    }

    /// Whether a learner has freed its replica to make room for a snapshot.
    #[cfg(feature = "testing")]
    pub(crate) fn has_emptied_replica(&self) -> bool {
        self.groups.iter().any(crate::group::Group::is_emptied)
    }

    /// Takes a slice of compaction, if that is running and the scheduler grants one.
    pub fn compact(&mut self, compaction: &mut Compaction) {
        if !compaction.is_running() {
            return;
        }
        // A node that is short of memory evicts keys or refuses writes until its pages are free.
        let is_urgent = self.shared.is_resident_full() || self.shared.bytes_to_free() > 0;
        let backlog = if is_urgent { Backlog::FULL } else { Backlog::NONE };
        let Some(slice) = self.shared.scheduler.try_enter(Job::Compaction, backlog) else { return };
        let Compaction { done, position, relocation, .. } = compaction;
        relocation.select(PASSES[*done % PASSES.len()], *done + *done / PASSES.len());
        while *position < self.groups.len()
            && self.guard_routine(*position, |group, shared| group.relocate(relocation, shared.scheduler.budget()))
                != Some(false)
        {
            relocation.rewind();
            *position += 1;
        }
        if *position >= self.groups.len() {
            (*done, *position) = (*done + 1, 0);
        }
        self.shared.scheduler.leave(slice);
    }

    /// Frees the receipts of groups that have had no new one for their lifetime. Cost: one pass over the groups.
    pub fn release_idle_receipts(&mut self, now: Instant) {
        self.groups.iter_mut().for_each(|group| group.release_idle_receipts(now));
    }
}
