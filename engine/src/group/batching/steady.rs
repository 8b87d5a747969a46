//! The short turn of a *steady* group, which touches only the [first cache lines](crate::group::prefetch) of its state.
//!
//! A whole turn leaves a group steady if nothing but plain replication is under way in it. It stays so through these inputs, and any
//! other ends it:
//!
//! - at a leader that [batches](super::batch): plain `SET`s and acknowledgements;
//! - at a follower: appends that commit nothing.
//!
//! A short turn sets no alarm. That of the last whole turn stands, and the batch's timers cause a whole turn before anything later can be
//! overdue: the hedge for writes in flight, and the flush for all that a follower is owed or owes.

use super::batch::Batch;
use crate::base::time::Instant;
use crate::group::divergence::Dispute;
use crate::group::follower::Follower;
use crate::group::takeover::release::Tenure;
use crate::group::{Group, Leading, Role, Shared};
use crate::protocol::message::{Envelope, Message, StreamId};

impl Group {
    #[inline]
    pub(in crate::group) fn is_steady(&self, now: Instant) -> bool {
        now < self.steady_until
    }

    /// Makes the next turn a whole one.
    #[inline]
    pub(crate) fn end_steady(&mut self) {
        self.steady_until = Instant(0);
    }

    /// Records whether a request only appended a plain `SET`.
    #[inline(always)]
    pub(in crate::group) fn record_request(&mut self, shared: &Shared, is_plain: bool) {
        self.was_request_plain = is_plain && shared.batching.is_enabled();
        if !self.was_request_plain {
            self.end_steady();
        }
    }

    /// Whether a steady group stays so after this message.
    #[inline]
    pub(in crate::group) fn is_plain(&self, envelope: &Envelope<'_>) -> bool {
        let Message::Append(append) = &envelope.message else { return matches!(envelope.message, Message::Ack(_)) };
        append.commit <= self.replica.commit && append.stream == StreamId::LIVE && envelope.epoch == self.promise
    }

    /// Decides, after a whole turn, whether the group is steady.
    #[inline]
    pub(in crate::group) fn review_steady(&mut self, shared: &Shared, now: Instant) {
        let until = match &self.role {
            // Other requests would find less of the group prefetched.
            Role::Leader(_) if self.was_request_plain && !self.is_closing => {
                self.leading().and_then(|leading| leading.steady_until(shared, now))
            }
            Role::Follower(follower) => self.is_sound_follower(follower).then_some(Instant(u64::MAX)),
            Role::Leader(_) | Role::Candidate(_) => None,
        };
        self.steady_until = until.unwrap_or_default();
    }

    /// Whether this follower is a member whose state is neither wrong nor being replaced.
    #[inline]
    pub(in crate::group) fn is_sound_follower(&self, follower: &Follower) -> bool {
        let is_member = self.tenure == Tenure::Holds || self.news.get().is_none();
        is_member && self.diverged.is_none() && follower.installing().is_none()
    }

    /// Ends the turn in place of [`Group::end_turn`], if the group is steady. Returns whether it did.
    #[inline]
    pub(crate) fn try_end_steady_turn(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let position = self.position;
        let is_ended = self.is_steady(now)
            && if let Some(mut leading) = self.leading() {
                leading.try_end_steady_turn(shared, now, position)
            } else {
                debug_assert_eq!(self.replica.applied.index, self.replica.commit, "a steady follower applies nothing");
                self.flush_acks(shared, true);
                true
            };
        self.is_dirty &= !is_ended;
        is_ended
    }
}

impl Leading<'_> {
    /// Returns until when the group is steady. No key is overdue before that, nor any answer to what is sent from now on.
    #[inline(never)]
    fn steady_until(&self, shared: &Shared, now: Instant) -> Option<Instant> {
        let (leader, replica) = (&*self.leader, &*self.replica);
        let is_steady = shared.batching.is_active(now)
            && replica.commit == replica.log.last()
            && self.needs_only_a_quorum(shared)
            && leader.peers.iter().all(|peer| peer.streamed().is_some())
            && !self.has_readers(shared)
            && !leader.waiting.has_reads()
            && leader.lines.is_idle()
            && replica.state.renewals().last() == 0;
        let probe_at = is_steady.then(|| now.saturating_add(shared.settings.probe_after))?;
        let Some(deadline) = replica.state.next_deadline() else { return Some(probe_at) };
        leader.instant_of(deadline).filter(|_| leader.log_time(now) < deadline).map(|at| at.min(probe_at))
    }

    /// Returns whether the turn is ended. If not, it may have sent appends, and a whole turn follows.
    #[inline]
    fn try_end_steady_turn(&mut self, shared: &mut Shared, now: Instant, position: usize) -> bool {
        let is_undisturbed = !self.leader.wants_lease
            && matches!(self.leader.dispute, Dispute::None)
            // Followers should not wait for the flush to apply more than that.
            && self.leader.uncommitted.bytes <= Batch::bytes_max(shared)
            && shared.batching.is_active(now)
            && shared.busy.is_empty()
            && !shared.quorums.timer.is_active(now);
        if !is_undisturbed {
            return false;
        }
        let is_waiting = self.replica.commit < self.replica.log.last();
        if !self.is_batch_open(shared, now) {
            let is_behind = self.send_appends(shared, now, position, (false, false));
            let has_stopped_streaming = self.leader.peers.iter().any(|peer| peer.streamed().is_none());
            if has_stopped_streaming || (is_behind && !self.untold_fits(shared)) {
                return false;
            }
            let holds_back = is_behind || self.leader.batch.is_some();
            shared.batching.set_flush(&mut self.leader.batch_timers, position, now, holds_back);
        } else if is_waiting {
            debug_assert!(self.needs_only_a_quorum(shared), "a steady group stays so");
            self.send_within_batch(shared, now, position);
        }
        shared.batching.set_hedge(&mut self.leader.batch_timers, position, now, is_waiting);
        self.leader.record_waiting(now, is_waiting);
        true
    }
}
