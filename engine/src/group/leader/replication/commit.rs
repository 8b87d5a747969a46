//! The commit rule: an entry is committed once W members hold it and the first entry of the leader's epoch.
//!
//! The leader's commit index passes such an entry only as it is applied. To all others, a leader that applies in slices is one whose
//! acknowledgements are late. A new leader thus passes its inherited entries one by one, and serves when it has passed them all.

use super::{Replication, Status, Synced};
use crate::base::ids::LogIndex;
use crate::base::planted::{self, rule};
use crate::config::GroupConfig;
use crate::protocol::quorum::nth_largest;
use crate::storage::replica::Replica;

/// How far the log may be committed.
pub(in crate::group) struct Commit {
    /// The first entry of the leader's epoch.
    pub(in crate::group) view: LogIndex,
    /// The last entry that a write quorum holds.
    pub(in crate::group) held: LogIndex,
}

impl Replication {
    /// Returns how far `quorum` members of the epoch that is led hold the log.
    pub(super) fn held(&self, replica: &Replica, quorum: usize) -> LogIndex {
        // What follows the first entry of a change belongs to that epoch.
        let own = self.change.as_ref().map_or(replica.log.last(), |change| change.first_view.previous());
        let members = self.peers.iter().filter(|peer| peer.is_member || planted::is(rule::MEMBERS_COUNT));
        let held = LogIndex(nth_largest(members.map(|peer| peer.voted.0).chain([own.0]), quorum));
        // A takeover trusts the log of the leader alone, so its disk must be among them.
        held.min(self.synced.unwrap_or_default().last)
    }

    /// Returns whether anything may have waited for that. With a ring nothing has, because it has an entry before any follower.
    #[inline]
    pub(in crate::group) fn record_synced(&mut self, synced: Synced, config: &GroupConfig, replica: &Replica) -> bool {
        let before = self.synced;
        if !planted::is(planted::durability::LEADER_NOT_SYNCED) {
            self.synced = Some(synced);
        }
        let is_routine = |before: Synced| {
            before.renewals == synced.renewals
                && config.write_quorum > 1
                && !self.needs_all(replica.commit)
                && self.peers.iter().all(|peer| peer.voted <= before.last)
        };
        !before.is_some_and(is_routine)
    }

    /// Returns how far to commit, if that is beyond the commit index.
    #[inline(always)]
    pub(in crate::group) fn try_commit(&self, config: &GroupConfig, replica: &Replica) -> Option<Commit> {
        let write_quorum = config.write_quorum;
        // Entries of older epochs commit only through this epoch's VIEW, its first entry.
        let (view, quorum) = match self.status {
            Status::Adopted { view, .. } if planted::is(rule::ACTIVE_BEFORE_ACK) => (view, write_quorum),
            Status::Adopted { .. } => return None,
            Status::Serving { view } if planted::is(planted::common::QUORUM_TOO_SMALL) => {
                (view, write_quorum.saturating_sub(1).max(1))
            }
            Status::Serving { view } => (view, write_quorum),
        };
        let held = self.held(replica, quorum).min(self.commit_max);
        if held <= replica.commit || held < view {
            return None;
        }
        Some(Commit { view, held })
    }
}
