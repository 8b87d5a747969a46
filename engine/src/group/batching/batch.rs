//! The entries that a leader holds back from its spare followers: see [`batching`](crate::group::replication::batching).
//!
//! A follower is spare if the latest commit came without it. Whenever all followers are sent an entry together, the quickest ones
//! take over.
//!
//! # Bounds
//! A batch is at most a quarter of a log segment, and lies in the last page of the log. That page stays at the leader until the batch
//! is sent, and at the other followers until it is applied.

use core::time::Duration;

use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::divergence::Dispute;
use crate::group::leader::quorum_check::Hearing;
use crate::group::replication::progress::{Peer, Progress};
use crate::group::{Group, Leading, Role, Shared};

/// A batch of this age leaves with the group's next turn, which saves it a turn of its own.
const RIPE_AFTER: Duration = Duration::from_millis(30);

/// The entries that the spare followers have not been sent.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Batch {
    began: Instant,
    /// The entry before its first one.
    after: LogIndex,
    /// The last entry that the other followers were sent.
    sent: LogIndex,
    bytes: usize,
}

impl Batch {
    pub(in crate::group) fn bytes_max(shared: &Shared) -> usize {
        shared.pool.size().segment_bytes as usize / 4
    }

    /// Returns an empty batch behind an entry.
    pub(in crate::group) fn behind(last: LogIndex, began: Instant) -> Self {
        Self { began, after: last, sent: last, bytes: 0 }
    }

    /// Returns how many more bytes it takes.
    pub(in crate::group) fn room(&self, shared: &Shared) -> usize {
        Self::bytes_max(shared).saturating_sub(self.bytes)
    }

    /// Whether a peer that was `streamed` so far needs nothing before the entry after `last`, or before the end of the batch.
    pub(in crate::group) fn goes_on_from(&self, peer: &Peer, streamed: LogIndex, last: LogIndex) -> bool {
        let bundled = if self.bytes > 0 { self.sent } else { LogIndex(0) };
        if peer.is_spare { streamed == self.after } else { streamed.max(bundled) == last }
    }

    /// Counts an entry that was appended.
    #[inline]
    pub(in crate::group) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Records that the followers that are not spare are sent the entries through `last`. Returns how far they were before.
    #[inline]
    pub(in crate::group) fn record_sent(&mut self, last: LogIndex) -> LogIndex {
        core::mem::replace(&mut self.sent, last)
    }

    #[inline]
    pub(in crate::group) fn is_ripe(&self, now: Instant) -> bool {
        now.since(self.began) >= RIPE_AFTER
    }
}

impl Group {
    pub(crate) fn batch(&self) -> Option<&Batch> {
        if let Role::Leader(leader) = &self.role { leader.batch.as_ref() } else { None }
    }

    /// Has the end of the turn send every follower all that it lacks.
    pub(crate) fn on_batch_due(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.wants_lease = true;
        }
    }

    /// Returns the last entry that may leave the log.
    pub(in crate::group) fn releasable(&self) -> LogIndex {
        self.replica.releasable().min(self.batch().map_or(LogIndex(u64::MAX), |batch| batch.after))
    }
}

impl Peer {
    /// Returns the last entry sent, if this is a voter that is sent entries as they come.
    #[inline]
    pub(in crate::group) fn streamed(&self) -> Option<LogIndex> {
        let Progress::Replicate { next } = self.progress else { return None };
        (self.is_member && self.is_voter_present()).then(|| next.previous())
    }

    /// Whether it is sent nothing while its leader has a batch.
    #[inline]
    pub(in crate::group) fn is_batched(&self) -> bool {
        self.is_spare && self.streamed().is_some()
    }
}

impl Leading<'_> {
    /// Records which followers were not needed for the entries that have just been committed.
    #[inline]
    pub(in crate::group) fn mark_spare_followers(&mut self, shared: &Shared) {
        if !shared.batching.is_enabled() {
            return;
        }
        let mut has_changed = false;
        for peer in &mut self.leader.peers {
            let is_spare = peer.voted < self.replica.commit;
            has_changed |= core::mem::replace(&mut peer.is_spare, is_spare) != is_spare;
        }
        // A follower that takes over has none of the bundles.
        if has_changed && let Some(batch) = &mut self.leader.batch {
            batch.sent = LogIndex(0);
        }
    }

    /// Returns the commit index for an append. It stands still during a batch, so that all followers apply its entries together.
    #[inline]
    pub(in crate::group) fn commit_to_send(&self) -> LogIndex {
        self.leader.batch.map_or(self.replica.commit, |batch| batch.after.min(self.replica.commit))
    }

    /// Begins, keeps or ends the batch, before the appends of a turn are sent. Returns whether there is one.
    #[inline]
    pub(in crate::group) fn review_batch(&mut self, shared: &Shared, now: Instant, is_urgent: bool) -> bool {
        let may_batch = shared.batching.is_active(now) && !is_urgent;
        self.leader.batch = if may_batch { self.next_batch(shared, now) } else { None };
        self.leader.batch.is_some()
    }

    #[inline(never)]
    fn next_batch(&self, shared: &Shared, now: Instant) -> Option<Batch> {
        let new = Batch::behind(LogIndex(0), now);
        let batch = Some(self.leader.batch.unwrap_or(new)).filter(|batch| !batch.is_ripe(now))?;
        let after = self.leader.peers.iter().filter(|peer| peer.is_spare).filter_map(Peer::streamed).min()?;
        let bytes = self.batch_bytes(shared, after)?;
        self.needs_only_a_quorum(shared).then_some(Batch { after, bytes, ..batch })
    }

    /// A quick test for a leader that [needs only a quorum](Leading::needs_only_a_quorum): whether its batch goes on unchanged.
    #[inline]
    pub(in crate::group) fn is_batch_open(&self, shared: &Shared, now: Instant) -> bool {
        self.leader.batch.is_some_and(|batch @ Batch { after, .. }| {
            // A late acknowledgement, or a host that sends early, may have moved a spare follower on.
            let waits = |peer: &Peer| !peer.is_spare | (peer.streamed() == Some(after));
            !batch.is_ripe(now) && self.leader.peers.iter().all(waits) && self.batch_bytes(shared, after).is_some()
        })
    }

    /// Sets the timers of the batch after a whole turn. Returns whether the notice of the commit index may wait for them.
    #[inline(never)]
    pub(in crate::group) fn review_batch_timers(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        position: usize,
        (is_behind, has_readers): (bool, bool),
    ) -> bool {
        // The next batch carries it, if the group is likely to have one.
        let is_deferred = is_behind
            && !has_readers
            && self.leader.notice_due.is_none()
            && shared.batching.is_active(now)
            && self.needs_only_a_quorum(shared)
            && self.untold_fits(shared);
        let (has_batch, is_waiting) = (self.leader.batch.is_some(), self.replica.commit < self.replica.log.last());
        // A notice that was deferred before keeps its deadline.
        if has_batch || is_deferred || !is_behind {
            shared.batching.set_flush(&mut self.leader.batch_timers, position, now, has_batch || is_deferred);
        }
        shared.batching.set_hedge(&mut self.leader.batch_timers, position, now, has_batch && is_waiting);
        is_deferred
    }

    /// Whether the entries that some follower does not know to be committed would make one batch.
    #[inline]
    pub(in crate::group) fn untold_fits(&self, shared: &Shared) -> bool {
        let told = self.leader.peers.iter().map(|peer| peer.sent_commit).min();
        told.is_some_and(|told| self.batch_bytes(shared, told).is_some())
    }

    /// Whether nothing waits for the spare followers, and the others can commit.
    pub(in crate::group) fn needs_only_a_quorum(&self, shared: &Shared) -> bool {
        let (leader, write_quorum) = (&*self.leader, self.config.write_quorum);
        // Which follower is spare differs from group to group, so a branch on it would be mispredicted.
        let commits = |peer: &&Peer| (peer.streamed().is_some() && !shared.busy.contains(&peer.node)) & !peer.is_spare;
        // With a quorum of one, a batch would be the only copy of acknowledged writes. A disk takes longer than the hedge.
        (2..self.config.members.len()).contains(&write_quorum)
            && !shared.is_sync
            && 1 + leader.peers.iter().filter(commits).count() >= write_quorum
            && leader.is_serving(self.replica.commit)
            && leader.change.is_none()
            && !leader.is_closing
            && leader.hearing == Hearing::Heard
            && matches!(leader.dispute, Dispute::None)
            && !leader.waiting.has_acks()
            && leader.quorums.len() == 0
            && shared.quorums.timer.sent_by(self.config.group).is_none()
    }

    /// Returns the bytes of the entries after this one, if there are any and all of them make one batch.
    #[inline]
    fn batch_bytes(&self, shared: &Shared, after: LogIndex) -> Option<usize> {
        let log = &self.replica.log;
        if !log.is_in_last_page(after.next()) {
            return None;
        }
        let measure = || log.piece(&shared.pool, after.next()..=log.last(), usize::MAX).1;
        let bytes = self.leader.batch.filter(|batch| batch.after == after).map_or_else(measure, |batch| batch.bytes);
        debug_assert_eq!(bytes, measure(), "a batch counts every entry");
        (bytes <= Batch::bytes_max(shared)).then_some(bytes)
    }
}
