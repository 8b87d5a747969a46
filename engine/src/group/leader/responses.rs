//! How the leader handles a peer's connection and its responses: acknowledgements, mismatches and refusals.

use super::Status;
use super::sending::next_chunk_at;
use crate::base::ids::ReplicaId;
use crate::base::planted;
use crate::base::time::Instant;
use crate::config::{LeaseLength, Settings};
use crate::group::output::Event;
use crate::group::replication::fanout::NO_LEASE;
use crate::group::replication::founding::Verdict;
use crate::group::replication::progress::{Progress, SnapshotSend, Tally};
use crate::group::{Leading, Shared};
use crate::machine::custom::Instances;
use crate::machine::snapshot::SnapshotSender;
use crate::protocol::message::{Ack, ChunkAck, ChunkProgress, Envelope, Message, Mismatch, Refused, StreamId};

impl Leading<'_> {
    pub(in crate::group) fn on_peer_connected(&mut self, shared: &mut Shared, now: Instant, replica: ReplicaId) {
        let last = self.replica.log.last();
        self.readers.resend_invalidations(replica.node);
        let Some(peer) = self.leader.peers.iter_mut().find(|peer| peer.node == replica.node) else { return };
        peer.on_connected(replica.incarnation, last, now);
        self.judge_again(shared);
        let Some(peer) = self.leader.peers.iter_mut().find(|peer| peer.node == replica.node) else { return };
        match &mut self.leader.status {
            Status::Founding(founding) => return founding.forget(replica.node),
            Status::Proposing { founding, view } => {
                founding.forget(replica.node);
                // Until the peer has acknowledged the first entry, any incarnation may become the voter.
                if peer.voted < *view {
                    peer.count(replica.incarnation);
                }
            }
            Status::Serving { .. } if !self.config.is_assigned() && peer.voter.is_none() => {
                peer.count(replica.incarnation);
            }
            Status::Adopted { .. } | Status::Serving { .. } => {}
        }
        if peer.is_learner_present() {
            shared.outputs.notify(Event::Learner { group: self.config.group, replica });
        }
    }

    /// Handles what a peer answers. Answers from a replica that is not the one at the other end of the connection, and
    /// to messages of another epoch, are dropped.
    pub(in crate::group) fn handle_answer(&mut self, shared: &mut Shared, now: Instant, envelope: &Envelope<'_>) {
        let Some(position) = self.leader.peers.iter().position(|peer| peer.replica() == Some(envelope.from)) else {
            return;
        };
        if let Message::WantsLease { asked: NO_LEASE } = envelope.message {
            shared.fanout.record_reader(envelope.from.node, now);
            return;
        }
        let ack = if let Message::Ack(ack) = envelope.message { Some(ack) } else { None };
        let ack = ack.map(|ack| decode_echo(&ack, &shared.settings).0);
        let sent = ack.filter(|ack| ack.stream == StreamId::LIVE && ack.sent <= now).map(|ack| ack.sent);
        shared.links.record_reply(envelope.from.node, sent, now);
        if let Some(sent) = sent {
            shared.fanout.record_ack(envelope.from.node, sent, now);
        }
        let tally = match &self.leader.change {
            None if envelope.epoch == self.config.epoch => Tally::Current,
            Some(_) if envelope.epoch == self.config.epoch => Tally::Before,
            Some(change) if envelope.epoch == change.config.epoch => Tally::Next,
            Some(_) | None => return,
        };
        let was_replicating = matches!(self.leader.peers[position].progress, Progress::Replicate { .. });
        match envelope.message {
            // The change's epoch sends its own probe.
            Message::Mismatch(_) if tally == Tally::Before => {}
            Message::Ack(ack) => self.handle_ack(shared, now, position, tally, ack),
            Message::Mismatch(mismatch) => self.handle_mismatch(shared, now, position, mismatch),
            Message::ChunkAck(ack) => self.handle_chunk_ack(shared, now, position, tally, ack),
            Message::Refused(refused) => self.handle_refused(shared, now, position, refused),
            Message::Renewed { through } => self.handle_renewed(shared, now, position, tally, through),
            Message::WantsLease { .. } | Message::Diverged(_) if tally == Tally::Before => {}
            Message::WantsLease { asked } => self.handle_reader(now, envelope.from, asked, None),
            Message::Diverged(_) => self.handle_peer_diverged(shared, now, position),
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
            | Message::Unfetchable => {}
        }
        if !was_replicating {
            let peer = &mut self.leader.peers[position];
            peer.is_catching_up = matches!(peer.progress, Progress::Replicate { next } if next <= self.replica.commit);
            peer.level_at = self.replica.log.last();
        }
        // Probe again if this response did not answer the quorum probe.
        let peer = &self.leader.peers[position];
        if self.leader.is_still_asked(peer) {
            // Responses to appends from before the probe need no pacing on a short link, where they are few.
            let is_earlier = sent.is_some_and(|sent| sent <= peer.echo_of(peer.voter));
            if !was_replicating || (is_earlier && !shared.settings.has_distant_peer()) {
                self.leader.wants_lease = true;
            } else {
                self.leader.renew_again(&shared.settings, now);
            }
        }
    }

    fn handle_ack(&mut self, shared: &mut Shared, now: Instant, position: usize, tally: Tally, ack: Ack) {
        let (ack, length) = decode_echo(&ack, &shared.settings);
        let last = self.replica.log.last();
        let peer = &mut self.leader.peers[position];
        if ack.matched > last || ack.sent > now {
            let from = peer.replica().expect("found by it");
            let what = "an acknowledgement of entries that were never sent";
            return shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
        }
        if ack.stream != StreamId::LIVE {
            return peer.on_snapshot_ack(&ack, now);
        }
        if !self.compare(shared, position, &ack) {
            // The peer may have been repaired since, but can report that only once it has the missing entries.
            if tally != Tally::Before {
                self.leader.peers[position].go_on(ack.matched, now);
            }
            return;
        }
        let peer = &mut self.leader.peers[position];
        peer.on_ack(tally, ack.matched, lease_start(&ack, now), now);
        peer.record_grant(length.held_until(lease_start(&ack, now), &shared.settings));
        if let (Status::Founding(founding), Some(replica)) = (&mut self.leader.status, peer.replica()) {
            founding.record_accepted(replica);
            // If there is no room, the alarm is set.
            let _ = self.try_found(shared, now);
            return;
        }
        self.advance_commit(shared, now);
        if self.is_asking(position) {
            self.ask_core(shared, now);
        }
        if self.leader.waiting.has_reads() {
            self.serve_reads(shared, now);
        }
        if self.leader.waiting.has_acks() {
            self.complete_ack_waits(shared);
        }
    }

    #[cold]
    fn handle_mismatch(&mut self, shared: &mut Shared, now: Instant, position: usize, mismatch: Mismatch) {
        let last = self.replica.log.last();
        let peer = &mut self.leader.peers[position];
        if let Progress::Snapshot(send) = &peer.progress
            && send.stream != mismatch.stream
            && (send.is_asked_for || mismatch.hint != Mismatch::COPY)
        {
            // It answers an earlier append. Each new start would cause more such answers.
            return;
        }
        if mismatch.stream != StreamId::LIVE {
            return peer.begin_probe(last.next(), now);
        }
        if mismatch.hint == Mismatch::COPY {
            self.begin_snapshot(shared, position, now);
            if let Progress::Snapshot(send) = &mut self.leader.peers[position].progress {
                send.is_asked_for = true;
            }
            return;
        }
        // An acknowledged prefix never has to be looked for again, except at a learner that was removed and has freed it.
        if self.config.is_assigned() && !peer.is_voter_present() && peer.next_voter.is_none() {
            peer.matched = peer.matched.min(mismatch.hint);
        }
        let hint = mismatch.hint.max(peer.matched).min(last);
        // An empty peer may lack the version of a state machine with which the log begins.
        let is_upgraded =
            hint.0 == 0 && self.replica.state.module::<Instances>().versions().any(|(_, version)| version > 1);
        if hint < self.replica.log.base().index || is_upgraded {
            self.begin_snapshot(shared, position, now);
        } else {
            peer.begin_probe(hint.next(), now);
        }
    }

    /// Begins to send a peer the state as it is now, because what it needs has left the log.
    #[cold]
    pub(in crate::group) fn begin_snapshot(&mut self, shared: &mut Shared, peer: usize, now: Instant) {
        let base = self.replica.applied;
        *self.snapshot_count += 1;
        let stream = StreamId(*self.snapshot_count);
        let peer = &mut self.leader.peers[peer];
        if let Some(to) = peer.replica() {
            shared.outputs.notify(Event::SnapshotStarted { group: self.config.group, to });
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
            next_at: next_chunk_at(shared, self.config.group, shared.settings.chunk_bytes, now),
            chunk_sent_at: now,
            progressed_at: now,
        }));
    }

    #[cold]
    fn handle_chunk_ack(&mut self, shared: &mut Shared, now: Instant, position: usize, tally: Tally, ack: ChunkAck) {
        let last = self.replica.log.last();
        let peer = &mut self.leader.peers[position];
        let Progress::Snapshot(send) = &mut peer.progress else { return };
        if send.stream != ack.stream {
            return;
        }
        (peer.heard, send.progressed_at) = (now, now);
        match ack.progress {
            ChunkProgress::Received { sequence } => {
                shared.pace.record_ack((self.config.group, ack.stream), sequence, now);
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
                shared.outputs.notify(Event::SnapshotInstalled { group: self.config.group, to });
                self.advance_commit(shared, now);
                if self.is_asking(position) {
                    self.ask_core(shared, now);
                }
            }
            ChunkProgress::Installed { .. } | ChunkProgress::Broken => peer.begin_probe(last.next(), now),
        }
    }

    #[cold]
    fn handle_refused(&mut self, shared: &mut Shared, now: Instant, position: usize, refused: Refused) {
        if self.config.is_assigned() {
            if refused.promise > self.epoch() {
                if !core::mem::replace(&mut self.leader.is_refused, true) {
                    self.leader.ask_at = None;
                }
                self.ask_core(shared, now);
            }
            return;
        }
        let member = self.leader.peers[position].node;
        let Some(earlier) = refused.leader.filter(|leader| leader.node == self.config.leader && *leader != shared.me)
        else {
            return;
        };
        let before = self.leader.verdict(&shared.links, self.config);
        let Some(founding) = self.leader.founding() else { return };
        founding.record_refused(member, earlier.incarnation);
        if let (Verdict::Waiting { .. }, Verdict::Refused { .. }) =
            (before, self.leader.verdict(&shared.links, self.config))
        {
            shared.outputs.notify(Event::Unavailable { group: self.config.group, missing: earlier });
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
