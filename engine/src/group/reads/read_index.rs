//! Linearizable reads from any replica, by read index.
//!
//! A leader that holds its read lease names its commit index. A read that began before that may be answered from any
//! state that has applied this index: it holds every write acknowledged earlier, and nothing uncommitted. Unlike a reader
//! lease, this never makes a write wait for a follower.
//!
//! # Source
//! Ongaro, "Consensus: Bridging Theory and Practice", section 6.4, with the lease of 6.4.1 in place of a heartbeat round.

use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::planted;
use crate::base::time::{Instant, LogTime};
use crate::group::{Allowance, Group, Role, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;

/// What a leader vouches for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadIndex {
    pub(crate) epoch: Epoch,
    pub(crate) commit: LogIndex,
    /// Decides which keys have expired.
    pub(crate) time: LogTime,
}

impl Group {
    /// Returns the read index if this replica leads and may answer reads now. Renews the lease as a read does.
    #[inline]
    pub(crate) fn read_index(&mut self, shared: &Shared, now: Instant) -> Option<ReadIndex> {
        self.refuse_if_stuck().ok().filter(|()| !self.is_held_up())?;
        let mut leading = self.leading()?;
        let (is_leased, commit) = (leading.check_lease(shared, now, now), leading.replica.commit);
        // Reads that were put off to the next turn came first.
        let may_read = is_leased && leading.leader.replication.may_read(commit) && !leading.leader.has_ready_reads;
        // No single time suits the states before and after a tick that adds downtime.
        let may_read = may_read && leading.leader.clock.unapplied_downtime_ns(&leading.replica.state) == 0;
        may_read.then(|| ReadIndex {
            epoch: leading.leader.replication.epoch(leading.config),
            commit,
            time: leading.leader.clock.log_time(now),
        })
    }

    /// Whether the end of the turn has a lease to renew, or a renewal to schedule.
    #[inline]
    pub(crate) fn wants_lease(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.replication.wants_lease() || leader.replication.has_unarmed_renewal())
    }

    /// Applies the log through a read index as far as the turn allows, if this follower shares that much with the leader. Returns
    /// whether it had to.
    #[inline]
    pub(crate) fn catch_up(&mut self, shared: &mut Shared, index: ReadIndex) -> bool {
        let is_behind = self.replica.applied.index < index.commit && self.shares(index);
        if is_behind && !planted::is(planted::router::READ_INDEX_IGNORED) {
            self.replica.advance_commit(index.commit);
            self.apply_within(shared, Allowance::Turn);
        }
        is_behind
    }

    /// Whether this replica follows the leader that gave `index`, and what it has applied or has to apply is in that log.
    #[inline]
    fn shares(&self, index: ReadIndex) -> bool {
        let Role::Follower(follower) = &self.role else { return false };
        self.promise == index.epoch
            && follower.matched() >= index.commit.max(self.replica.applied.index)
            && self.diverged.is_none()
            && self.knows_epoch()
    }

    /// Answers a read of keys that began before `index` was given, after [`Group::catch_up`]. `None`: the leader has to.
    #[inline]
    pub(crate) fn read_at(
        &self,
        index: ReadIndex,
        (slot, command): (Slot, &Command<'_>),
        answer: &mut AnswerSink<'_>,
    ) -> Option<EntryId> {
        let is_behind = self.replica.applied.index < index.commit
            && (self.leads() || !planted::is(planted::router::READ_INDEX_IGNORED));
        if is_behind || self.is_mid_entry() {
            return None;
        }
        let is_own = self.leads() && self.promise <= index.epoch;
        let (state, time) = (&self.replica.state, index.time.max(self.replica.time));
        // The leader logs the end of an expired key before it answers.
        let is_expired =
            || state.has_overdue_keys(time) && command.read_keys().any(|key| state.overdue_key(key, time).is_some());
        ((is_own || self.shares(index)) && !is_expired() && !state.misses_events(slot, command)).then(|| {
            state.read_in(slot, time, command, answer);
            self.replica.applied
        })
    }
}
