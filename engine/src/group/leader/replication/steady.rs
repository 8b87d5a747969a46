//! What a *steady* leader does without ending a turn of its group: it sends its part of a batch, and records acknowledgements of
//! committed entries. With many groups, each write causes both.
//!
//! A leader is steady if it serves, and only commits depend on its followers. The end of a turn would then find nothing to do.

use super::lazy::is_sound_voter;
use super::quorum_check::QuorumCheck;
use super::responses::{decode_echo, lease_start};
use super::{Network, Replication, Replicator};
use crate::base::time::Instant;
use crate::group::replication::progress::{Progress, Tally};
use crate::protocol::message::{Ack, Envelope, StreamId};
use crate::storage::replica::Replica;

impl Replication {
    /// Whether the leader is steady, as far as replication is concerned.
    #[inline]
    pub(in crate::group) fn is_steady(&self, replica: &Replica) -> bool {
        !self.needs_all(replica.commit)
            && self.quorum_check == QuorumCheck::Passed
            && self.waits_since.is_some() == (replica.commit < replica.log.last())
            && self.own_fault.is_none()
            && replica.state.renewals().last() == 0
    }
}

impl Replicator<'_> {
    /// Records an acknowledgement of committed entries at a steady leader. `false` has no effect.
    #[inline]
    pub(in crate::group) fn try_record_ack(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        envelope: &Envelope<'_>,
        ack: &Ack,
    ) -> bool {
        let (ack, length) = decode_echo(ack, net.settings());
        let leader = &mut *self.own;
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
        net.links_mut().record_reply(peer.node, Some(ack.sent), now);
        net.fanout_mut().record_ack(peer.node, ack.sent, now);
        if digest.is_some() {
            peer.compared.note(ack.state.applied, 0);
        }
        peer.on_ack(Tally::Current, ack.matched, lease_start(&ack, now), now);
        peer.record_grant(length.held_until(lease_start(&ack, now), net.settings()));
        true
    }
}
