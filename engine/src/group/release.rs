//! Frees a replica that was moved to another node.
//!
//! A replica is freed when the core's news no longer name it, unless it has promised a later epoch than the active one: then the
//! news are late, and it may be a voter again. The promise and the granted leases stay. Until it is named again it ignores
//! leaders, which could only be deposed ones. If it returns as a learner, a leader that has missed the removal believes it when it
//! reports an empty log.

use super::{Group, Role, Shared};
use crate::ids::LogIndex;
use crate::planted::{self, moves};
use crate::replica::Replica;
use crate::time::Instant;

impl Group {
    /// Has the news looked at again later, if a leader sends a copy to a node that they do not name. They may be late; but if the
    /// move was cancelled, no others will come.
    #[inline]
    pub(super) fn recheck_unnamed_copy(&mut self, shared: &Shared, now: Instant) {
        let is_unnamed = || self.news.get().is_some_and(|news| !news.names_node(shared.me.node));
        if self.tenure == Tenure::Never && !self.has_news && is_unnamed() {
            (self.has_news, self.news_retry_at) = (true, Some(now.saturating_add(shared.settings.request_timeout)));
        }
    }

    /// Frees the replica if it is not needed. Its keys are left as garbage, for the engine to free in slices.
    pub(super) fn release_if_removed(&mut self, shared: &mut Shared) {
        let Some(news) = self.news.get() else { return };
        let is_leaving = || news.pending.as_ref().is_some_and(|change| !change.config.counts(shared.me));
        if self.is_named(shared.me) && !(planted::is(moves::RELEASED_EARLY) && is_leaving()) {
            self.tenure = Tenure::Holds;
            return;
        }
        if self.tenure == Tenure::Inherited && news.names_node(shared.me.node) {
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        // The news that named it may have been lost, and then only its log tells.
        let has_held =
            self.tenure == Tenure::Holds || self.replica.log.last() > LogIndex(0) || follower.installing().is_some();
        if !has_held || self.promise > news.active.epoch || planted::is(moves::NEVER_RELEASED) {
            return;
        }
        (self.tenure, self.seeded_at) = (Tenure::Released, None);
        follower.drop_install(shared);
        follower.follow(follower.leader());
        self.left.end_all(shared);
        let empty = Replica::new(self.replica.log.owner(), self.config.slots, shared.settings.machine.as_ref());
        let mut old = core::mem::replace(&mut self.replica, empty);
        self.replica.keep_renewals(&mut old);
        shared.used_bytes = shared.used_bytes.saturating_sub(old.state.used_bytes());
        old.log.clear(&mut shared.pool);
        self.replica.state.garbage_mut().append(&mut old.state.into_garbage());
        (self.diverged, self.repaired, self.scrubbed) = Default::default();
    }
}

/// Whether this incarnation is meant to hold the group, by the news that it has heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Tenure {
    Never,
    /// It has resumed from a log. News from before its registration may still name an earlier incarnation.
    Inherited,
    Holds,
    Released,
    /// Successors have replaced the group. The log stays for those who read changes, if it is complete.
    Retired {
        is_complete: bool,
    },
}
