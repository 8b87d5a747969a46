//! Frees a replica that was moved to another node.
//!
//! A replica is freed when a configuration update no longer lists it, unless it has promised a later epoch than the
//! active one: then the update is stale, and it may be a voter again. Its promise and granted leases remain. Until it
//! is listed again it ignores leaders, which can only be deposed ones. If it returns as a learner, a leader that missed
//! the removal accepts its report of an empty log.

use crate::base::ids::LogIndex;
use crate::base::planted::{self, moves};
use crate::base::time::Instant;
use crate::group::{Group, Role, Shared};
use crate::storage::replica::Replica;

impl Group {
    /// Schedules a recheck when a leader replicates to a node that the configuration does not list. The update may be
    /// late, but if the move was cancelled, none will come.
    #[inline]
    pub(in crate::group) fn recheck_unnamed_copy(&mut self, shared: &Shared, now: Instant) {
        let is_unnamed = || self.update.get().is_some_and(|update| !update.names_node(shared.me.node));
        if self.tenure == Tenure::Never && !self.is_update_pending && is_unnamed() {
            (self.is_update_pending, self.update_retry_at) =
                (true, Some(now.saturating_add(shared.settings.request_timeout)));
        }
    }

    /// Frees the replica if it is not needed.
    pub(in crate::group) fn release_if_removed(&mut self, shared: &mut Shared) {
        let Some(update) = self.update.get() else { return };
        let is_leaving = || update.pending.as_ref().is_some_and(|change| !change.config.counts(shared.me));
        if self.is_named(shared.me) && !(planted::is(moves::RELEASED_EARLY) && is_leaving()) {
            if self.tenure != Tenure::Emptied || update.active.counts(shared.me) {
                self.tenure = Tenure::Holds;
            }
            return;
        }
        if self.tenure == Tenure::Inherited && update.names_node(shared.me.node) {
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        // The update that listed it may have been lost, so check its log too.
        let has_held = matches!(self.tenure, Tenure::Holds | Tenure::Emptied)
            || self.replica.log.last() > LogIndex(0)
            || follower.installing().is_some();
        // No leader would repair it.
        let has_held = has_held || self.diverged.is_some();
        if !has_held || self.promise > update.active.epoch || planted::is(moves::NEVER_RELEASED) {
            return;
        }
        follower.drop_install(shared);
        follower.follow(follower.leader());
        self.free_replica(shared, Tenure::Released);
    }

    /// Empties a replica that no quorum counts. Its keys are left as garbage, for the engine to free in slices.
    pub(in crate::group) fn free_replica(&mut self, shared: &mut Shared, tenure: Tenure) {
        (self.tenure, self.seeded_at) = (tenure, None);
        self.left.end_all(shared);
        let empty = Replica::new(self.replica.log.owner(), self.config.slots, shared.settings.machines());
        let mut old = core::mem::replace(&mut self.replica, empty);
        self.replica.keep_renewals(&mut old);
        shared.used_bytes = shared.used_bytes.saturating_sub(old.state.used_bytes());
        old.log.clear(&mut shared.pool);
        self.replica.state.garbage_mut().append(&mut old.state.into_garbage());
        (self.diverged, self.repaired, self.scrubbed) = Default::default();
    }

    #[cfg(feature = "testing")]
    pub(crate) fn is_emptied(&self) -> bool {
        self.tenure == Tenure::Emptied
    }
}

/// Whether this incarnation should hold the group, according to the updates received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::group) enum Tenure {
    Never,
    /// It has resumed from a log. Updates from before its registration may still list an earlier incarnation.
    Inherited,
    Holds,
    /// A learner has freed its replica to make room for a snapshot. Its state is not used until it is a member.
    Emptied,
    Released,
    /// Successors have replaced the group. The log stays for those who read changes, if it is complete.
    Retired {
        is_complete: bool,
    },
}
