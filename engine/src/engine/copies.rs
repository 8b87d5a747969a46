//! Sends and installs snapshots, and catches followers up from the log, as a background job.
//! [`pace`](crate::group::replication::pace) has the order of its steps.

use super::Engine;
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::group::replication::pace::{Need, Step};

impl Engine {
    /// Returns the next group whose turn must end. The job runs last, because its chunks follow the entries of this turn.
    #[inline(always)]
    pub(super) fn pop_dirty(&mut self, now: Instant) -> Option<usize> {
        self.dirty.pop().or_else(|| if self.shared.pace.has_claims() { self.copy(now) } else { None })
    }

    /// Takes one step, if the scheduler allows. Returns its group, whose turn claims the next one.
    #[inline(never)]
    fn copy(&mut self, now: Instant) -> Option<usize> {
        let Self { shared, groups, positions, .. } = self;
        shared.pace.retain_extra(|chunk| {
            positions.get(chunk.group).is_some_and(|position| groups[position].is_sending_snapshot(chunk.stream))
        });
        while self.dirty.is_empty() {
            let claim = self.shared.pace.next_claim(&self.shared.settings)?;
            // Entries must outpace the writes, or their follower needs a snapshot.
            let is_pressing = claim.need == Need::Quorum || claim.step == Step::Entries;
            let backlog = if is_pressing { Backlog::FULL } else { Backlog::NONE };
            let slice = self.shared.scheduler.try_enter(Job::Copy, backlog)?;
            self.shared.pace.record_served(claim);
            if let Some(position) = self.position(claim.group) {
                self.mark_dirty(position);
                self.guard_routine(position, |group, shared| group.advance_copies(shared, now));
            }
            self.shared.scheduler.budget().spend(1);
            self.shared.scheduler.leave(slice);
        }
        self.dirty.pop()
    }
}
