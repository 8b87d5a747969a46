//! Which segments of its log a group can give back when the pool is full.

use super::{Group, Role};
use crate::util::sync::pool::Pool;

impl Group {
    /// Whether its oldest segment can go.
    pub(crate) fn can_release(&self) -> bool {
        self.replica.log.can_release_oldest(self.replica.releasable())
            || self.installing().is_some_and(|copy| copy.log.can_release_oldest(copy.applied.index))
    }

    /// Gives up its oldest segment.
    pub(crate) fn release_oldest(&mut self, pool: &mut Pool) {
        if self.replica.log.release_oldest(pool, self.replica.releasable()) > 0 {
            return self.replica.effects.trim(&self.replica.log);
        }
        if let Role::Follower(follower) = &mut self.role {
            follower.release_oldest(pool);
        }
    }

    /// Whether its log is there, and could go as a whole.
    pub(crate) fn is_all_applied(&self) -> bool {
        self.replica.log.len_bytes() > 0 && self.replica.log.last() == self.replica.releasable()
    }

    /// Gives up its log, all of which is applied.
    pub(crate) fn release_all(&mut self, pool: &mut Pool) {
        self.replica.log.release_all(pool);
        self.replica.effects.trim(&self.replica.log);
    }
}
