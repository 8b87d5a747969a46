//! The leader's sends: entries and probes at the end of a turn, and the steps of [copies](crate::group::replication::pace).
//!
//! # Source
//! `docs/replication.md`, "Leaders", and `docs/snapshots.md`.

use core::convert::Infallible;

use super::comparison::OwnFault;
use super::{Network, Replicator, Status};
use crate::base::ids::{EntryId, LogIndex, NodeId, ReplicaId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::output::{AppendFrame, ChunkHead};
use crate::group::replication::pace::{Claim, ExtraChunk, Need, Step};
use crate::group::replication::progress::{DividedChunk, Peer, Progress};
use crate::machine::snapshot::{Damaged, Pieces};
use crate::protocol::message::StreamId;

/// The host copies and sends entries after the slice has ended, so the clock does not show their cost.
const ENTRY_BYTES_PER_STEP: usize = 128;

impl Replicator<'_> {
    /// Sends each peer what it can take.
    #[inline(always)]
    pub(in crate::group) fn send_appends(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        position: usize,
        wants_lease: bool,
    ) {
        (0..self.own.peers.len()).for_each(|peer| self.send_to(net, now, position, peer, wants_lease));
    }

    /// Whether a peer that replicates does not know the commit index.
    #[inline(always)]
    pub(in crate::group) fn has_uninformed_peer(&self) -> bool {
        let is_behind =
            |peer: &Peer| matches!(peer.progress, Progress::Replicate { .. }) && peer.sent_commit < self.replica.commit;
        self.own.peers.iter().any(is_behind)
    }

    /// Sends one node what it can take, if it is a peer.
    pub(in crate::group) fn send_to_node(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        position: usize,
        node: NodeId,
    ) {
        if let Some(peer) = self.own.peers.iter().position(|peer| peer.node == node) {
            self.send_to(net, now, position, peer, false);
        }
    }

    /// Sends one peer what it can take.
    pub(super) fn send_to(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        position: usize,
        peer: usize,
        wants_lease: bool,
    ) {
        if self.receiver(net, peer).is_none() {
            return;
        }
        match &self.own.peers[peer].progress {
            Progress::Lost | Progress::Snapshot(_) => {}
            Progress::Probe { next, is_sent } => {
                let (next, is_sent) = (*next, *is_sent);
                if !is_sent {
                    self.send_probe(net, now, position, peer, next);
                }
            }
            Progress::Replicate { next } => {
                let next = *next;
                if self.own.peers[peer].is_catching_up && self.claim_entries(net, peer, next) {
                    return self.keep_level(net, now, position, peer, next);
                }
                if self.send_entries(net, now, position, peer, (next, usize::MAX)) == 0 && wants_lease {
                    self.send_empty(net, now, position, peer);
                }
            }
        }
        // It may have begun just now: nothing else may happen in this group that would send it.
        if let Progress::Snapshot(_) = self.own.peers[peer].progress
            && let Some(step) = self.prepare_chunk(net, now, position, peer)
        {
            self.claim(net, step);
        }
    }

    /// Sends one append to each peer that is catching up, and one chunk to each that gets a snapshot, if they may leave.
    pub(in crate::group) fn advance_copies(&mut self, net: &mut impl Network, now: Instant, position: usize) {
        for index in 0..self.own.peers.len() {
            let Some(to) = self.receiver(net, index) else { continue };
            let peer = &self.own.peers[index];
            if let (Progress::Replicate { next }, true) = (&peer.progress, peer.is_catching_up) {
                let bytes = self.send_entries(net, now, position, index, (*next, 1));
                net.scheduler().charge_later_steps(bytes / ENTRY_BYTES_PER_STEP);
                let peer = &mut self.own.peers[index];
                peer.is_catching_up =
                    matches!(peer.progress, Progress::Replicate { next } if next <= self.replica.commit);
            } else if let Some(step) = self.prepare_chunk(net, now, position, index)
                && (step == Step::Chunk || net.pace().allows_extra(net.settings()))
                && !self.send_piece(net, now, position, index, to)
            {
                self.send_chunk(net, now, position, index, to);
            }
        }
    }

    /// Returns the replica of a peer, if anything may be sent to it.
    #[inline(always)]
    fn receiver(&self, net: &impl Network, peer: usize) -> Option<ReplicaId> {
        self.own.peers[peer].replica().filter(|to| !net.is_busy(to.node) && self.own.synced.is_some())
    }

    /// Leaves the entries from `next` on to the background job, if they are committed and the window has room. Returns whether it did.
    #[cold]
    fn claim_entries(&mut self, net: &mut impl Network, peer: usize, next: LogIndex) -> bool {
        let peer = &mut self.own.peers[peer];
        peer.is_catching_up = next <= self.replica.commit;
        let is_claimed = peer.is_catching_up && peer.window_left(net.settings().window_bytes) > 0;
        if is_claimed {
            self.claim(net, Step::Entries);
        }
        is_claimed
    }

    /// Sends a peer that is catching up as many bytes as were appended, so that no rate of writes outruns the background job.
    #[cold]
    fn keep_level(&mut self, net: &mut impl Network, now: Instant, position: usize, peer: usize, next: LogIndex) {
        let bytes = self.replica.log.bytes_after(net.pool(), self.own.peers[peer].level_at);
        // An append of old entries is this long, however little is wanted.
        if bytes >= net.settings().append_bytes_max.min(net.settings().segment_bytes) {
            self.own.peers[peer].level_at = self.replica.log.last();
            self.send_entries(net, now, position, peer, (next, bytes));
        }
    }

    #[cold]
    fn claim(&self, net: &mut impl Network, step: Step) {
        let can_acknowledge = |peer: &&Peer| {
            peer.is_voter_present() && !peer.is_catching_up && matches!(peer.progress, Progress::Replicate { .. })
        };
        let has_quorum = 1 + self.own.peers.iter().filter(can_acknowledge).count() >= self.config.write_quorum;
        let need = if has_quorum { Need::Redundancy } else { Need::Quorum };
        net.pace_mut().claim(Claim { step, need, group: self.config.group });
    }

    #[cold]
    fn send_probe(&mut self, net: &mut impl Network, now: Instant, position: usize, peer: usize, next: LogIndex) {
        let prev = next.previous();
        let Some(epoch) = self.replica.log.epoch_at(net.pool(), prev) else {
            // What it would have to be asked about has left the log.
            return self.begin_snapshot(net, peer, now);
        };
        let (message_epoch, sent) = (self.epoch(), self.wanted_lease(net, now).encode(now));
        let peer = &mut self.own.peers[peer];
        let Some(to) = peer.replica() else { return };
        let prev = EntryId { epoch, index: prev };
        // The commit index counts as far as the logs match, which the receiver finds out. It must be here: a follower whose
        // log is full has room again only once it may apply.
        let frame = AppendFrame { prev, commit: self.replica.commit, sent, last: prev.index };
        net.outputs().append(to, position, message_epoch, StreamId::LIVE, frame);
        peer.progress = Progress::Probe { next, is_sent: true };
        peer.heard = now;
    }

    /// Sends an append without entries: it carries the commit index and renews the lease.
    fn send_empty(&mut self, net: &mut impl Network, now: Instant, position: usize, peer: usize) {
        let (message_epoch, sent) = (self.epoch(), self.wanted_lease(net, now).encode(now));
        let peer = &mut self.own.peers[peer];
        let (Some(to), Progress::Replicate { next }) = (peer.replica(), &peer.progress) else { return };
        let prev = next.previous();
        let Some(epoch) = self.replica.log.epoch_at(net.pool(), prev) else { return };
        let prev = EntryId { epoch, index: prev };
        let frame = AppendFrame { prev, commit: self.replica.commit, sent, last: prev.index };
        net.outputs().append(to, position, message_epoch, StreamId::LIVE, frame);
        net.fanout_mut().record_sent(to.node, now);
        peer.sent_commit = self.replica.commit;
    }

    /// Sends the entries from `next` on that fit into the window, until it has sent `wanted_bytes`; returns how many bytes.
    fn send_entries(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        position: usize,
        peer: usize,
        (next, wanted_bytes): (LogIndex, usize),
    ) -> usize {
        let stream = match &self.own.peers[peer].progress {
            Progress::Snapshot(send) => send.stream,
            Progress::Lost | Progress::Probe { .. } | Progress::Replicate { .. } => StreamId::LIVE,
        };
        let (message_epoch, commit) = (self.epoch(), self.replica.commit);
        let sent = self.wanted_lease(net, now).encode(now);
        let (mut next, mut sent_bytes) = (next, 0);
        let last = self.replica.log.last();
        while next <= last && sent_bytes < wanted_bytes {
            let Some(epoch) = self.replica.log.epoch_at(net.pool(), next.previous()) else {
                // It is behind the start of the log.
                self.begin_snapshot(net, peer, now);
                return sent_bytes;
            };
            let peer = &mut self.own.peers[peer];
            let window = peer.window_left(net.settings().window_bytes).min(net.settings().append_bytes_max);
            let (Some(to), true) = (peer.replica(), window > 0) else { break };
            let (through, bytes) = self.replica.log.piece(net.pool(), next..=last, window);
            let prev = EntryId { epoch, index: next.previous() };
            let frame = AppendFrame { prev, commit, sent, last: through };
            net.outputs().append(to, position, message_epoch, stream, frame);
            if stream == StreamId::LIVE {
                net.fanout_mut().record_sent(to.node, now);
            }
            peer.sent_commit = commit;
            peer.on_sent(through, bytes, now);
            sent_bytes += bytes;
            next = through.next();
            match &mut peer.progress {
                Progress::Replicate { next: position } => *position = next,
                Progress::Snapshot(send) => send.next = next,
                Progress::Lost | Progress::Probe { .. } => {}
            }
        }
        sent_bytes
    }

    /// Sends the entries that precede the next chunk of a snapshot. Returns the step that can follow, if any.
    #[inline(never)]
    fn prepare_chunk(&mut self, net: &mut impl Network, now: Instant, position: usize, peer: usize) -> Option<Step> {
        let Progress::Snapshot(send) = &self.own.peers[peer].progress else { return None };
        if self.own.stuck().is_some() {
            // A copy of a possibly corrupt state would add a vote for it.
            return None;
        }
        if let Status::Adopted { .. } = self.own.status {
            // The alarm reports the transfer to the core.
            self.own.ask_at.get_or_insert(now.saturating_add(net.settings().ask_again));
        }
        let (next, in_flight) = (send.next, net.settings().chunks_in_flight);
        if send.divided.is_some() {
            // Pieces are not paced, because the whole chunk was.
            return (send.sent - send.acked < in_flight).then_some(Step::Chunk);
        }
        // The first chunk starts the log at the other end: entries can only follow it.
        if send.sent > 0 {
            self.send_entries(net, now, position, peer, (next, usize::MAX));
        }
        let applied = self.replica.applied;
        let Progress::Snapshot(send) = &mut self.own.peers[peer].progress else { return None };
        if send.sent == 0 {
            // The log at the other end starts behind what is applied now, not when the snapshot was decided on.
            (send.base, send.next) = (applied, applied.index.next());
            if planted::is(planted::common::GAP_AFTER_SNAPSHOT) && self.replica.log.last() > applied.index {
                let late = applied.index.next();
                let epoch = self.replica.log.epoch_at(net.pool(), late).expect("it is behind what is applied");
                (send.base, send.next) = (EntryId { epoch, index: late }, late.next());
            }
        }
        let is_ready = send.next > applied.index && !self.replica.state.is_mid_entry();
        if !is_ready || send.is_complete || send.sent - send.acked >= in_flight {
            None
        } else if now >= send.next_at {
            Some(Step::Chunk)
        } else {
            net.settings().has_adaptive_copy_rate.then_some(Step::ExtraChunk)
        }
    }

    /// Sends the next piece of a divided chunk. Returns whether there was one.
    fn send_piece(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        position: usize,
        peer: usize,
        to: ReplicaId,
    ) -> bool {
        let message_epoch = self.epoch();
        let Progress::Snapshot(send) = &mut self.own.peers[peer].progress else { return false };
        let Some(mut divided) = send.divided.take() else { return false };
        let Ok(()) = net.outputs().chunk::<Infallible>(to, position, message_epoch, |out| {
            let is_whole = divided.pieces.push_next(out);
            let (sequence, is_last) = (send.sent, is_whole && divided.is_last);
            let (at, time) = (divided.at, divided.time);
            send.on_chunk_sent(is_last, now);
            send.divided = (!is_whole).then_some(divided);
            Ok(ChunkHead { stream: send.stream, sequence, is_last, base: send.base, at, time })
        });
        true
    }

    /// Sends the next chunk, or its first piece.
    fn send_chunk(&mut self, net: &mut impl Network, now: Instant, position: usize, peer: usize, to: ReplicaId) {
        let chunk_bytes = net.settings().chunk_bytes;
        let (message_epoch, applied, time) = (self.epoch(), self.replica.applied, self.replica.time);
        let peer = &mut self.own.peers[peer];
        let owes_since = peer.owes_since();
        let Progress::Snapshot(send) = &mut peer.progress else { return };
        let state = &mut self.replica.state;
        let mut bytes = 0;
        let chunk = net.outputs().chunk(to, position, message_epoch, |out| {
            let start = out.len();
            let taken = send.cursor.take(state, chunk_bytes, out)?;
            bytes = taken.paced_bytes;
            let at = applied.max(if planted::is(planted::common::GAP_AFTER_SNAPSHOT) { send.base } else { applied });
            let pieces = Pieces::divide(out, start, chunk_bytes);
            send.divided = pieces.map(|pieces| DividedChunk { pieces, at, time, is_last: taken.is_last });
            let (sequence, is_last) = (send.sent, taken.is_last && send.divided.is_none());
            send.on_chunk_sent(is_last, now);
            Ok(ChunkHead { stream: send.stream, sequence, is_last, base: send.base, at, time })
        });
        if let Err(Damaged) = chunk {
            self.own.own_fault = Some(Box::new(OwnFault::Damaged));
            return;
        }
        peer.heard = owes_since.unwrap_or(now);
        // An oversized chunk delays the next one.
        let (group, bytes) = (self.config.group, bytes.max(chunk_bytes));
        net.scheduler().budget().spend_bytes(bytes);
        if now < send.next_at {
            let (stream, sequence) = (send.stream, send.sent - 1);
            net.pace_mut().record_extra(ExtraChunk { group, stream, sequence, bytes, sent_at: now });
        } else {
            send.next_at = net.schedule_chunk(group, bytes, now);
        }
    }
}
