//! What a *steady* leader does without ending a turn of its group: it sends its part of a batch, and records acknowledgements of
//! committed entries. With many groups, each write causes both.
//!
//! A leader is steady if it serves, and only commits depend on its followers. The end of a turn would then find nothing to do.

use super::lazy::is_sound_voter;
use super::quorum_check::QuorumCheck;
use super::responses::{decode_echo, lease_start};
use crate::base::time::Instant;
use crate::group::replication::progress::{Progress, Tally};
use crate::group::{Group, Leading, Shared};
use crate::protocol::message::{Ack, Envelope, StreamId};

impl Group {
    /// Records an acknowledgement that needs no end of turn. `false` has no effect.
    #[inline]
    pub(crate) fn try_record_ack(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        envelope: &Envelope<'_>,
        ack: &Ack,
    ) -> bool {
        ack.matched <= self.replica.commit
            && self.steady(shared, now).is_some_and(|mut leading| leading.try_record_ack(shared, now, envelope, ack))
    }

    /// Returns the leader, if it is steady. Engines without lazy followers always end the turn.
    pub(super) fn steady(&mut self, shared: &Shared, now: Instant) -> Option<Leading<'_>> {
        let is_plain = shared.has_lazy_followers() && !self.is_closing && !shared.read_through.is_enabled();
        self.leading().filter(|leading| is_plain && leading.is_steady(shared, now))
    }
}

impl Leading<'_> {
    fn is_steady(&self, shared: &Shared, now: Instant) -> bool {
        let leader = &*self.leader;
        !self.needs_all()
            && !self.has_readers(shared)
            && leader.quorum_check == QuorumCheck::Passed
            && leader.waits_since.is_some() == (self.replica.commit < self.replica.log.last())
            && leader.own_fault.is_none()
            && !leader.waiting.has_reads()
            && leader.evaluations.is_idle()
            && !leader.evaluations.is_suspended()
            && self.replica.state.renewals().last() == 0
            && !shared.quorums.timer.is_active(now)
    }

    fn try_record_ack(&mut self, shared: &mut Shared, now: Instant, envelope: &Envelope<'_>, ack: &Ack) -> bool {
        let (ack, length) = decode_echo(ack, &shared.settings);
        let leader = &mut *self.leader;
        let Some(peer) = leader.peers.iter_mut().find(|peer| peer.replica() == Some(envelope.from)) else {
            return false;
        };
        let Progress::Replicate { next } = peer.progress else { return false };
        let digest = self.replica.notes.at(ack.state.applied);
        let is_valid = envelope.epoch == self.config.epoch && ack.stream == StreamId::LIVE && ack.sent <= now;
        let is_sound = is_sound_voter(peer) && digest.is_none_or(|own| own == ack.state.digest);
        let awaits_window = next <= self.replica.log.last() && !(peer.is_lazy && leader.backlog.is_queued());
        // Only the end of a turn cancels the peer's timeout, and none is certain to follow.
        let leaves_timer = peer.owes_answer() && leader.notice_due.is_none() && leader.waits_since.is_none();
        if !is_valid || !is_sound || awaits_window || leaves_timer {
            return false;
        }
        shared.links.record_reply(peer.node, Some(ack.sent), now);
        shared.fanout.record_ack(peer.node, ack.sent, now);
        if digest.is_some() {
            peer.compared.note(ack.state.applied, 0);
        }
        peer.on_ack(Tally::Current, ack.matched, lease_start(&ack, now), now);
        peer.record_grant(length.held_until(lease_start(&ack, now), &shared.settings));
        true
    }
}
