//! The entries that a leader holds back from its spare followers: see [`batching`](crate::replication::batching).
//!
//! A follower is spare if the latest commit came without it. Whenever all followers are sent an entry together, the quickest ones
//! take over.
//!
//! # Bounds
//! A batch is at most a quarter of a log segment, and lies in the last page of the log. That page stays at the leader until the batch
//! is sent, and at the other followers until it is applied.

use core::hash::{Hash, Hasher};
use core::time::Duration;

use super::divergence::Dispute;
use super::hearing::Hearing;
use super::{Group, Leading, Role, Shared, Timer};
use crate::ids::LogIndex;
use crate::replication::progress::{Peer, Progress};
use crate::time::{Instant, nanos};
use crate::wheel::TimerId;

/// A batch of this age leaves with the group's next turn.
const RIPE_AFTER: Duration = Duration::from_millis(30);
/// It gets a turn within this time, at a multiple of [`DUE_STEP`] so that the groups of a CPU share one.
const DUE_WITHIN: Duration = Duration::from_millis(40);
const DUE_STEP: Duration = Duration::from_millis(2);
/// A batch leaves once writes have been in flight for this long without a break, rounded up to a tick of the timers. The followers
/// that were sent them may have stopped answering.
const HEDGE_AFTER: Duration = Duration::from_millis(2);

fn due_after(began: Instant) -> Instant {
    let Instant(latest) = began.saturating_add(DUE_WITHIN);
    Instant(latest - latest % nanos(DUE_STEP))
}

/// The entries that the spare followers have not been sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch {
    began: Instant,
    /// The entry before its first one.
    after: LogIndex,
    bytes: usize,
    hedge: Option<TimerId>,
}

/// A timer does what the time says.
impl Hash for Batch {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.began, self.after).hash(state);
    }
}

impl Batch {
    pub(super) fn due(&self) -> Instant {
        due_after(self.began)
    }

    /// Counts an entry that was appended.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }
}

impl Group {
    pub(crate) fn batch(&self) -> Option<&Batch> {
        if let Role::Leader(leader) = &self.role { leader.batch.as_ref() } else { None }
    }

    /// Ends the turn in place of [`Group::end_turn`], if the group is steady. Returns whether it did; its alarm then stands.
    #[inline]
    pub(crate) fn try_end_steady_turn(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let position = self.position;
        self.is_steady =
            self.is_steady && self.leading().is_some_and(|mut it| it.end_steady_turn(shared, now, position));
        self.is_dirty &= !self.is_steady;
        self.is_steady
    }

    /// Returns the last entry that may leave the log.
    pub(super) fn releasable(&self) -> LogIndex {
        self.replica.releasable().min(self.batch().map_or(LogIndex(u64::MAX), |batch| batch.after))
    }
}

impl Peer {
    /// Returns the last entry sent, if this is a voter that is sent entries as they come.
    #[inline]
    fn streamed(&self) -> Option<LogIndex> {
        let Progress::Replicate { next } = self.progress else { return None };
        (self.is_member && self.is_voter_present()).then(|| next.previous())
    }

    /// Whether it is sent nothing while its leader has a batch.
    #[inline]
    pub(super) fn is_batched(&self) -> bool {
        self.is_spare && self.streamed().is_some()
    }
}

impl Leading<'_> {
    /// Records which followers were not needed for the entries that have just been committed.
    #[inline]
    pub(super) fn mark_spare_followers(&mut self, shared: &Shared) {
        if shared.batching.is_enabled() {
            self.leader.peers.iter_mut().for_each(|peer| peer.is_spare = peer.voted < self.replica.commit);
        }
    }

    /// Returns the commit index for an append. It stands still during a batch, so that all followers apply its entries together.
    #[inline]
    pub(super) fn commit_to_tell(&self) -> LogIndex {
        self.leader.batch.map_or(self.replica.commit, |batch| batch.after.min(self.replica.commit))
    }

    /// Begins, keeps or ends the batch, before the appends of a turn are sent. Returns whether there is one.
    #[inline]
    pub(super) fn review_batch(&mut self, shared: &mut Shared, now: Instant, is_urgent: bool) -> bool {
        let may_batch = shared.batching.is_active(now) && !is_urgent;
        (may_batch || self.leader.batch.is_some()) && self.renew_batch(shared, now, may_batch)
    }

    #[inline(never)]
    fn renew_batch(&mut self, shared: &mut Shared, now: Instant, may_batch: bool) -> bool {
        let (began, hedge) = self.leader.batch.map_or((now, None), |batch| (batch.began, batch.hedge));
        let may_batch = may_batch && now.since(began) < RIPE_AFTER && self.needs_only_a_quorum(shared);
        let extent = may_batch.then(|| self.batch_extent(shared)).flatten();
        let is_hedged = extent.is_some() && self.replica.commit < self.replica.log.last();
        let hedge = self.review_hedge(shared, now, hedge, is_hedged);
        self.leader.batch = extent.map(|(after, bytes)| Batch { began, after, bytes, hedge });
        extent.is_some()
    }

    #[inline(always)]
    fn review_hedge(
        &self,
        shared: &mut Shared,
        now: Instant,
        hedge: Option<TimerId>,
        is_wanted: bool,
    ) -> Option<TimerId> {
        if is_wanted {
            let timer = Timer::Hedge(self.config.group);
            return hedge.or_else(|| Some(shared.timers.arm(now.saturating_add(HEDGE_AFTER), timer)));
        }
        if let Some(timer) = hedge {
            shared.timers.cancel(timer);
        }
        None
    }

    /// Whether the group is *steady* after a whole turn: it has a batch, and nothing is under way. As long as only plain `SET`s and
    /// acknowledgements follow, nothing is due before the batch or its hedge, and [`Leading::end_steady_turn`] is all that a turn needs.
    #[inline]
    pub(super) fn is_steady(&self) -> bool {
        let leader = &*self.leader;
        leader.batch.is_some()
            && self.replica.commit == self.replica.log.last()
            && leader.notice_due.is_some()
            && leader.peers.iter().all(|peer| peer.streamed().is_some())
            && !leader.waiting.has_reads()
            && leader.lines.is_idle()
            && self.replica.state.renewals().last() == 0
    }

    /// Ends the turn of a steady group, if its batch goes on. Returns whether it did.
    #[inline]
    pub(super) fn end_steady_turn(&mut self, shared: &mut Shared, now: Instant, position: usize) -> bool {
        let goes_on = |batch: &Batch| {
            now.since(batch.began) < RIPE_AFTER
                // A late acknowledgement, or a host that sends early, may have moved a spare follower on.
                && self.batch_extent(shared) == Some((batch.after, batch.bytes))
                && !self.leader.wants_lease
                && matches!(self.leader.dispute, Dispute::None)
                && shared.batching.is_active(now)
                && shared.busy.is_empty()
                && !shared.quorums.timer.is_active(now)
        };
        let Some(batch) = self.leader.batch.filter(goes_on) else { return false };
        debug_assert!(self.needs_only_a_quorum(shared), "a steady group stays so");
        let last = self.replica.log.last();
        let is_waiting = self.replica.commit < last;
        self.leader.batch = Some(Batch { hedge: self.review_hedge(shared, now, batch.hedge, is_waiting), ..batch });
        self.leader.record_waiting(now, is_waiting);
        if is_waiting {
            for peer in 0..self.leader.peers.len() {
                if !self.leader.peers[peer].is_spare {
                    self.send_to(shared, now, position, peer, false);
                }
            }
        }
        true
    }

    /// Returns when to announce a commit index that no append has carried. The next batch may, if the group is likely to have one.
    #[inline]
    pub(super) fn schedule_notice(&self, shared: &mut Shared, now: Instant, has_readers: bool) -> Instant {
        let untold_fits = || {
            let told = self.leader.peers.iter().map(|peer| peer.told_commit).min();
            told.is_some_and(|told| self.batch_bytes(shared, told).is_some())
        };
        let may_batch = shared.batching.is_active(now) && !has_readers && self.needs_only_a_quorum(shared);
        if may_batch && untold_fits() { due_after(now) } else { shared.notices.schedule(now) }
    }

    /// Whether nothing waits for the spare followers, and the others can commit.
    fn needs_only_a_quorum(&self, shared: &Shared) -> bool {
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

    /// Returns the last entry that all spare followers were sent and the bytes that follow it, if those make one batch.
    fn batch_extent(&self, shared: &Shared) -> Option<(LogIndex, usize)> {
        let after = self.leader.peers.iter().filter(|peer| peer.is_spare).filter_map(Peer::streamed).min()?;
        Some((after, self.batch_bytes(shared, after)?))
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
        (bytes <= shared.pool.size().segment_bytes as usize / 4).then_some(bytes)
    }
}
