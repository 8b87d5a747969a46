//! The commit rule: an entry is committed once W members hold it and the first entry of the leader's epoch.
//!
//! The leader's commit index passes such an entry only as it is applied. To all others, a leader that applies in slices is one whose
//! acknowledgements are late.

use super::{Status, Synced};
use crate::base::ids::LogIndex;
use crate::base::planted::{self, rule};
use crate::base::time::Instant;
use crate::group::output::Event;
use crate::group::replication::founding::view_quorum;
use crate::group::{Allowance, Leading, Shared};
use crate::protocol::quorum::nth_largest;

impl Leading<'_> {
    /// Returns how far `quorum` members of the epoch that is led hold the log.
    pub(in crate::group) fn held(&self, quorum: usize) -> LogIndex {
        // What follows the first entry of a change belongs to that epoch.
        let own = self.leader.change.as_ref().map_or(self.replica.log.last(), |change| change.first_view.previous());
        let members = self.leader.peers.iter().filter(|peer| peer.is_member || planted::is(rule::MEMBERS_COUNT));
        let held = LogIndex(nth_largest(members.map(|peer| peer.voted.0).chain([own.0]), quorum));
        // A takeover trusts the log of the leader alone, so its disk must be among them.
        held.min(self.leader.synced.unwrap_or_default().last)
    }

    pub(in crate::group) fn on_synced(&mut self, shared: &mut Shared, now: Instant, synced: Synced) {
        if !planted::is(planted::durability::LEADER_NOT_SYNCED) {
            self.leader.synced = Some(synced);
        }
        self.advance_commit(shared, now);
        if !matches!(self.leader.status, Status::Serving { .. }) || self.leader.change.is_some() {
            self.ask_core(shared, now);
        }
    }

    /// Commits what W replicas hold, applies it and answers its waiters. What the turn has no time for is left to the job.
    #[inline]
    pub(in crate::group) fn advance_commit(&mut self, shared: &mut Shared, now: Instant) {
        self.commit_within(shared, now, Allowance::Turn);
    }

    /// Takes the leader's part of the job's slice.
    pub(in crate::group) fn resume_applying(&mut self, shared: &mut Shared, now: Instant) {
        // A member that held the entry in hand may have been lost since.
        if self.replica.state.is_mid_entry() && !self.apply(shared, now, self.replica.commit.next(), Allowance::Job) {
            return;
        }
        self.commit_within(shared, now, Allowance::Job);
    }

    fn commit_within(&mut self, shared: &mut Shared, now: Instant, allowance: Allowance) {
        let write_quorum = self.config.write_quorum;
        // Entries of older epochs commit only through this epoch's VIEW, its first entry.
        let (view, quorum) = match self.leader.status {
            Status::Adopted { view, .. } if planted::is(rule::ACTIVE_BEFORE_ACK) => (view, write_quorum),
            Status::Founding(_) | Status::Adopted { .. } => return,
            Status::Proposing { view, .. } => (view, view_quorum(self.config.members.len(), write_quorum)),
            Status::Serving { view } if planted::is(planted::common::QUORUM_TOO_SMALL) => {
                (view, write_quorum.saturating_sub(1).max(1))
            }
            Status::Serving { view } => (view, write_quorum),
        };
        let (before, held) = (self.replica.commit, self.held(quorum));
        if held <= before || held < view {
            return;
        }
        // An epoch begins and ends with all that is held.
        let is_steady = before >= view && self.leader.change.is_none() && !self.leader.is_closing;
        let allowance = if is_steady { allowance } else { Allowance::Whole };
        if !shared.applying.limits(allowance) {
            self.replica.advance_commit(held);
        }
        if let Status::Proposing { .. } = self.leader.status {
            self.leader.status = Status::Serving { view };
        }
        if before < view {
            let (group, epoch) = (self.config.group, self.config.epoch);
            shared.outputs.notify(Event::Serving { group, epoch });
            shared.read_through.add_group(group);
        }
        self.apply_in_order(shared, now, held, allowance);
        if self.replica.commit < held {
            shared.applying.push_urgent(self.config.group);
        }
    }
}
