//! How the leader handles a peer's connection and its responses: acknowledgements, mismatches and refusals.

use super::{Network, Replication, Replicator};
use crate::base::ids::ReplicaId;
use crate::base::planted;
use crate::base::time::Instant;
use crate::config::{LeaseLength, Settings};
use crate::group::output::Event;
use crate::group::replication::fanout::NO_LEASE;
use crate::group::replication::progress::{Progress, SnapshotSend, Tally};
use crate::machine::custom::Instances;
use crate::machine::snapshot::SnapshotSender;
use crate::protocol::message::{Ack, ChunkAck, ChunkProgress, Envelope, Message, Mismatch, Refused, StreamId};
use crate::storage::replica::Replica;

/// What a response leaves to the rest of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Outcome {
    Nothing,
    /// The peer holds more entries, or has granted a longer lease.
    Acknowledged,
    /// It has installed a snapshot.
    Installed,
    /// It knows more renewals.
    Renewed,
    /// It asks for a reader lease, at this time of its own clock.
    WantsLease {
        asked: Instant,
    },
}

/// A response that is recorded. Pass it to [`Replication::end_response`] after acting on its outcome.
pub(in crate::group) struct Response {
    pub(in crate::group) outcome: Outcome,
    position: usize,
    was_replicating: bool,
    /// The send time of the live append that it echoes.
    sent: Option<Instant>,
}

impl Replication {
    /// Whether a response may lead to a request to the core.
    #[inline(always)]
    pub(in crate::group) fn may_ask_after(&self, response: &Response) -> bool {
        matches!(response.outcome, Outcome::Acknowledged | Outcome::Installed | Outcome::Renewed)
            && (self.awaits_activation() || !self.peers[response.position].is_voter_present())
    }

    /// Decides what the peer needs next, now that the commit index reflects its response.
    #[inline(always)]
    pub(in crate::group) fn end_response(
        &mut self,
        settings: &Settings,
        replica: &Replica,
        now: Instant,
        response: &Response,
    ) {
        let Response { position, was_replicating, sent, .. } = *response;
        if !was_replicating {
            let peer = &mut self.peers[position];
            peer.is_catching_up = matches!(peer.progress, Progress::Replicate { next } if next <= replica.commit);
            peer.level_at = replica.log.last();
        }
        // Probe again if this response did not answer the quorum probe.
        let peer = &self.peers[position];
        if self.is_still_asked(peer) {
            // Responses to appends from before the probe need no pacing on a short link, where they are few.
            let is_earlier = sent.is_some_and(|sent| sent <= peer.echo_of(peer.voter));
            if !was_replicating || (is_earlier && !settings.has_distant_peer()) {
                self.wants_lease = true;
            } else {
                self.renew_again(settings, now);
            }
        }
    }
}

impl Replicator<'_> {
    pub(in crate::group) fn on_peer_connected(&mut self, net: &mut impl Network, now: Instant, replica: ReplicaId) {
        let last = self.replica.log.last();
        let Some(position) = self.own.peers.iter().position(|peer| peer.node == replica.node) else { return };
        self.own.peers[position].on_connected(replica.incarnation, last, now);
        self.judge_again(net);
        if self.own.peers[position].is_learner_present() {
            net.outputs().notify(Event::Learner { group: self.config.group, replica });
        }
    }

    /// Handles what a peer answers. Answers from a replica that is not the one at the other end of the connection, and
    /// to messages of another epoch, are dropped.
    #[inline(always)]
    pub(in crate::group) fn handle_response(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        envelope: &Envelope<'_>,
    ) -> Option<Response> {
        let position = self.own.peers.iter().position(|peer| peer.replica() == Some(envelope.from))?;
        if let Message::WantsLease { asked: NO_LEASE } = envelope.message {
            net.fanout_mut().record_reader(envelope.from.node, now);
            return None;
        }
        let ack = if let Message::Ack(ack) = envelope.message { Some(ack) } else { None };
        let ack = ack.map(|ack| decode_echo(&ack, net.settings()).0);
        let sent = ack.filter(|ack| ack.stream == StreamId::LIVE && ack.sent <= now).map(|ack| ack.sent);
        net.links_mut().record_reply(envelope.from.node, sent, now);
        if let Some(sent) = sent {
            net.fanout_mut().record_ack(envelope.from.node, sent, now);
        }
        let tally = match &self.own.change {
            None if envelope.epoch == self.config.epoch => Tally::Current,
            Some(_) if envelope.epoch == self.config.epoch => Tally::Before,
            Some(change) if envelope.epoch == change.config.epoch => Tally::Next,
            Some(_) | None => return None,
        };
        let was_replicating = matches!(self.own.peers[position].progress, Progress::Replicate { .. });
        let outcome = match envelope.message {
            // The change's epoch sends its own probe.
            Message::Mismatch(_) | Message::WantsLease { .. } | Message::Diverged(_) if tally == Tally::Before => {
                Outcome::Nothing
            }
            Message::Ack(ack) => self.handle_ack(net, now, position, tally, ack),
            Message::ChunkAck(ack) => self.handle_chunk_ack(net, now, position, tally, ack),
            Message::Renewed { through } => self.handle_renewed(net, position, tally, through),
            Message::WantsLease { asked } => Outcome::WantsLease { asked },
            Message::Mismatch(mismatch) => {
                self.handle_mismatch(net, now, position, mismatch);
                Outcome::Nothing
            }
            Message::Refused(refused) => {
                self.handle_refused(net, now, refused);
                Outcome::Nothing
            }
            Message::Diverged(_) => {
                self.handle_peer_diverged(net, now, position);
                Outcome::Nothing
            }
            Message::Append(_)
            | Message::Chunk(_)
            | Message::Renewals(_)
            | Message::Coherent(_)
            | Message::Seen(_)
            | Message::Touched(_)
            | Message::Seal
            | Message::Sealed(_)
            | Message::Fetch { .. }
            | Message::Fetched(_)
            | Message::Unfetchable => Outcome::Nothing,
        };
        Some(Response { outcome, position, was_replicating, sent })
    }

    #[inline(always)]
    fn handle_ack(&mut self, net: &mut impl Network, now: Instant, position: usize, tally: Tally, ack: Ack) -> Outcome {
        let (ack, length) = decode_echo(&ack, net.settings());
        let last = self.replica.log.last();
        let peer = &mut self.own.peers[position];
        if ack.matched > last || ack.sent > now {
            let from = peer.replica().expect("found by it");
            let what = "an acknowledgement of entries that were never sent";
            net.outputs().notify(Event::Malformed { group: self.config.group, from, what });
            return Outcome::Nothing;
        }
        if ack.stream != StreamId::LIVE {
            peer.on_snapshot_ack(&ack, now);
            return Outcome::Nothing;
        }
        if !self.compare(net, position, &ack) {
            // The peer may have been repaired since, but can report that only once it has the missing entries.
            if tally != Tally::Before {
                self.own.peers[position].go_on(ack.matched, now);
            }
            return Outcome::Nothing;
        }
        let peer = &mut self.own.peers[position];
        peer.on_ack(tally, ack.matched, lease_start(&ack, now), now);
        peer.record_grant(length.held_until(lease_start(&ack, now), net.settings()));
        Outcome::Acknowledged
    }

    #[cold]
    fn handle_mismatch(&mut self, net: &mut impl Network, now: Instant, position: usize, mismatch: Mismatch) {
        let last = self.replica.log.last();
        let peer = &mut self.own.peers[position];
        if let Progress::Snapshot(send) = &peer.progress
            && send.stream != mismatch.stream
            && (send.is_asked_for || mismatch.hint != Mismatch::COPY)
        {
            // It answers an earlier append. Each new start would cause more such answers.
            return;
        }
        if mismatch.hint != Mismatch::COPY && net.pace().pauses_resends() {
            peer.record_gap(mismatch.hint, now, net.settings().probe_after);
        }
        if mismatch.stream != StreamId::LIVE {
            return peer.begin_probe(last.next(), now);
        }
        if mismatch.hint == Mismatch::COPY {
            self.begin_snapshot(net, position, now);
            if let Progress::Snapshot(send) = &mut self.own.peers[position].progress {
                send.is_asked_for = true;
            }
            return;
        }
        // An acknowledged prefix never has to be looked for again, except at a learner that was removed and has freed it.
        if !peer.is_voter_present() && peer.next_voter.is_none() {
            peer.matched = peer.matched.min(mismatch.hint);
        }
        let hint = mismatch.hint.max(peer.matched).min(last);
        // An empty peer may lack the version of a state machine with which the log begins.
        let is_upgraded =
            hint.0 == 0 && self.replica.state.module::<Instances>().versions().any(|(_, version)| version > 1);
        if hint < self.replica.log.base().index || is_upgraded {
            self.begin_snapshot(net, position, now);
        } else {
            peer.begin_probe(hint.next(), now);
        }
    }

    /// Begins to send a peer the state as it is now, because what it needs has left the log.
    #[cold]
    pub(super) fn begin_snapshot(&mut self, net: &mut impl Network, peer: usize, now: Instant) {
        let base = self.replica.applied;
        *self.snapshot_count += 1;
        let stream = StreamId(*self.snapshot_count);
        let peer = &mut self.own.peers[peer];
        if let Some(to) = peer.replica() {
            net.outputs().notify(Event::SnapshotStarted { group: self.config.group, to });
        }
        peer.clear_window();
        peer.heard = now;
        peer.progress = Progress::Snapshot(Box::new(SnapshotSend {
            stream,
            base,
            next: base.index.next(),
            cursor: SnapshotSender::start(),
            divided: None,
            sent: 0,
            acked: 0,
            is_complete: false,
            is_asked_for: false,
            next_at: net.schedule_chunk(self.config.group, net.settings().chunk_bytes, now),
            chunk_sent_at: now,
            progressed_at: now,
        }));
    }

    #[cold]
    fn handle_chunk_ack(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        position: usize,
        tally: Tally,
        ack: ChunkAck,
    ) -> Outcome {
        let last = self.replica.log.last();
        let peer = &mut self.own.peers[position];
        let Progress::Snapshot(send) = &mut peer.progress else { return Outcome::Nothing };
        if send.stream != ack.stream {
            return Outcome::Nothing;
        }
        (peer.heard, send.progressed_at) = (now, now);
        match ack.progress {
            ChunkProgress::Received { sequence } => {
                net.pace_mut().record_ack((self.config.group, ack.stream), sequence, now);
                send.acked = send.acked.max(sequence.saturating_add(1)).min(send.sent)
            }
            ChunkProgress::Installed { matched } if send.is_complete && matched <= last => {
                let next = send.next;
                match tally {
                    Tally::Current | Tally::Next => peer.progress = Progress::Replicate { next },
                    Tally::Before => peer.begin_probe(last.next(), now),
                }
                // The snapshot has replaced the state that was compared.
                peer.compared.forget();
                // Not an answer to an append: it echoes nothing.
                peer.on_ack(tally, matched, Instant(0), now);
                let to = peer.replica().expect("it has just answered");
                net.outputs().notify(Event::SnapshotInstalled { group: self.config.group, to });
                return Outcome::Installed;
            }
            ChunkProgress::Installed { .. } | ChunkProgress::Broken => peer.begin_probe(last.next(), now),
        }
        Outcome::Nothing
    }

    #[cold]
    fn handle_refused(&mut self, net: &mut impl Network, now: Instant, refused: Refused) {
        if refused.promise > self.epoch() {
            if !core::mem::replace(&mut self.own.is_refused, true) {
                self.own.ask_at = None;
            }
            self.ask_core(net, now);
        }
    }
}

/// Returns an acknowledgement with its plain send time, and the lease that it grants.
#[inline]
pub(super) fn decode_echo(ack: &Ack, settings: &Settings) -> (Ack, LeaseLength) {
    let (sent, length) = LeaseLength::decode(ack.sent, settings);
    (Ack { sent, ..*ack }, if planted::is(planted::read_lease::HELD_IN_FULL) { LeaseLength::FULL } else { length })
}

/// Returns the time from which an acknowledgement grants the read lease.
#[inline]
pub(super) fn lease_start(ack: &Ack, now: Instant) -> Instant {
    if planted::is(planted::common::LEASE_FROM_RECEIPT) { now } else { ack.sent }
}
