//! The leader's sends at the end of a turn: entries, probes and snapshot chunks.
//!
//! # Source
//! `docs/replication.md`, "Leaders" and "Snapshots".

use core::convert::Infallible;

use crate::base::ids::{EntryId, GroupId, LogIndex, ReplicaId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::output::{AppendFrame, ChunkHead};
use crate::group::replication::pace::ExtraChunk;
use crate::group::replication::progress::{DividedChunk, Peer, Progress};
use crate::machine::snapshot::{Damaged, Pieces};
use crate::protocol::message::StreamId;

use super::Status;
use crate::group::divergence::OwnFault;
use crate::group::waiting::Timer;
use crate::group::{Leading, Shared};

#[cfg(feature = "embed")]
impl crate::group::Group {
    /// Sends each peer what it can take, if this replica leads.
    #[inline]
    pub(crate) fn send_appended(&mut self, shared: &mut Shared, now: Instant) {
        let position = self.position;
        let Some(mut leading) = self.leading() else { return };
        (0..leading.leader.peers.len()).for_each(|peer| leading.send_to(shared, now, position, peer, false));
    }
}

impl Leading<'_> {
    /// Sends each peer what it can take. Returns whether one does not know the commit index then.
    #[inline(always)]
    pub(in crate::group) fn send_appends(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        position: usize,
        wants_lease: bool,
    ) -> bool {
        (0..self.leader.peers.len()).for_each(|peer| self.send_to(shared, now, position, peer, wants_lease));
        let is_behind =
            |peer: &Peer| matches!(peer.progress, Progress::Replicate { .. }) && peer.sent_commit < self.replica.commit;
        self.leader.peers.iter().any(is_behind)
    }

    /// Sends one peer what it can take.
    pub(super) fn send_to(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        position: usize,
        peer: usize,
        wants_lease: bool,
    ) {
        let Some(to) = self.leader.peers[peer].replica() else { return };
        if shared.busy.contains(&to.node) || self.leader.synced.is_none() {
            return;
        }
        match &self.leader.peers[peer].progress {
            Progress::Lost | Progress::Snapshot(_) => {}
            Progress::Probe { next, is_sent } => {
                let (next, is_sent) = (*next, *is_sent);
                if !is_sent {
                    self.send_probe(shared, now, position, peer, next);
                }
            }
            Progress::Replicate { next } => {
                let next = *next;
                if self.send_entries(shared, now, position, peer, next) == 0 && wants_lease {
                    self.send_empty(shared, now, position, peer);
                }
            }
        }
        // It may have begun just now: nothing else may happen in this group that would send it.
        if let Progress::Snapshot(_) = self.leader.peers[peer].progress {
            self.send_snapshot(shared, now, position, peer, to);
        }
    }

    #[cold]
    fn send_probe(&mut self, shared: &mut Shared, now: Instant, position: usize, peer: usize, next: LogIndex) {
        let prev = next.previous();
        let Some(epoch) = self.replica.log.epoch_at(&shared.pool, prev) else {
            // What it would have to be asked about has left the log.
            return self.begin_snapshot(shared, peer, now);
        };
        let (message_epoch, sent) = (self.epoch(), self.wanted_lease(shared, now).encode(now));
        let peer = &mut self.leader.peers[peer];
        let Some(to) = peer.replica() else { return };
        let prev = EntryId { epoch, index: prev };
        // The commit index counts as far as the logs match, which the receiver finds out. It must be here: a follower whose
        // log is full has room again only once it may apply.
        let frame = AppendFrame { prev, commit: self.replica.commit, sent, last: prev.index };
        shared.outputs.append(to, position, message_epoch, StreamId::LIVE, frame);
        peer.progress = Progress::Probe { next, is_sent: true };
        peer.heard = now;
    }

    /// Sends an append without entries: it carries the commit index and renews the lease.
    fn send_empty(&mut self, shared: &mut Shared, now: Instant, position: usize, peer: usize) {
        let (message_epoch, sent) = (self.epoch(), self.wanted_lease(shared, now).encode(now));
        let peer = &mut self.leader.peers[peer];
        let (Some(to), Progress::Replicate { next }) = (peer.replica(), &peer.progress) else { return };
        let prev = next.previous();
        let Some(epoch) = self.replica.log.epoch_at(&shared.pool, prev) else { return };
        let prev = EntryId { epoch, index: prev };
        let frame = AppendFrame { prev, commit: self.replica.commit, sent, last: prev.index };
        shared.outputs.append(to, position, message_epoch, StreamId::LIVE, frame);
        shared.fanout.record_sent(to.node, now);
        peer.sent_commit = self.replica.commit;
    }

    /// Sends the entries from `next` on that fit into the window; returns how many bytes.
    fn send_entries(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        position: usize,
        peer: usize,
        next: LogIndex,
    ) -> usize {
        let stream = match &self.leader.peers[peer].progress {
            Progress::Snapshot(send) => send.stream,
            Progress::Lost | Progress::Probe { .. } | Progress::Replicate { .. } => StreamId::LIVE,
        };
        let (message_epoch, commit) = (self.epoch(), self.replica.commit);
        let sent = self.wanted_lease(shared, now).encode(now);
        let (mut next, mut sent_bytes) = (next, 0);
        let last = self.replica.log.last();
        while next <= last {
            let Some(epoch) = self.replica.log.epoch_at(&shared.pool, next.previous()) else {
                // It is behind the start of the log.
                self.begin_snapshot(shared, peer, now);
                return sent_bytes;
            };
            let peer = &mut self.leader.peers[peer];
            let window = peer.window_left(shared.settings.window_bytes).min(shared.settings.append_bytes_max);
            let (Some(to), true) = (peer.replica(), window > 0) else { break };
            let (through, bytes) = self.replica.log.piece(&shared.pool, next..=last, window);
            let prev = EntryId { epoch, index: next.previous() };
            let frame = AppendFrame { prev, commit, sent, last: through };
            shared.outputs.append(to, position, message_epoch, stream, frame);
            if stream == StreamId::LIVE {
                shared.fanout.record_sent(to.node, now);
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

    /// Sends entries, and once all are out, the next chunks.
    #[inline(never)]
    fn send_snapshot(&mut self, shared: &mut Shared, now: Instant, position: usize, peer: usize, to: ReplicaId) {
        let Progress::Snapshot(send) = &self.leader.peers[peer].progress else { return };
        if self.leader.stuck().is_some() {
            // A copy of a possibly corrupt state would add a vote for it.
            return;
        }
        if let Status::Adopted { .. } = self.leader.status {
            // The alarm reports the transfer to the core.
            self.leader.ask_at.get_or_insert(now.saturating_add(shared.settings.ask_again));
        }
        let (stream, next, sent) = (send.stream, send.next, send.sent);
        if !self.send_pieces(shared, now, position, peer, to) {
            return;
        }
        // The first chunk starts the log at the other end: entries can only follow it.
        if sent > 0 {
            self.send_entries(shared, now, position, peer, next);
        }
        let applied = self.replica.applied;
        let Progress::Snapshot(send) = &mut self.leader.peers[peer].progress else { return };
        if send.sent == 0 {
            // The log at the other end starts behind what is applied now, not when the snapshot was decided on.
            (send.base, send.next) = (applied, applied.index.next());
            if planted::is(planted::common::GAP_AFTER_SNAPSHOT) && self.replica.log.last() > applied.index {
                let late = applied.index.next();
                let epoch = self.replica.log.epoch_at(&shared.pool, late).expect("it is behind what is applied");
                (send.base, send.next) = (EntryId { epoch, index: late }, late.next());
            }
        }
        if send.stream != stream || send.next <= applied.index {
            return;
        }
        while self.send_chunk(shared, now, position, peer, to) && self.send_pieces(shared, now, position, peer, to) {}
    }

    /// Sends as many pieces of a divided chunk as the window allows. They are not paced, because the whole chunk was.
    /// Returns whether no piece is left.
    fn send_pieces(&mut self, shared: &mut Shared, now: Instant, position: usize, peer: usize, to: ReplicaId) -> bool {
        let message_epoch = self.epoch();
        let Progress::Snapshot(send) = &mut self.leader.peers[peer].progress else { return true };
        while send.sent - send.acked < shared.settings.chunks_in_flight
            && let Some(mut divided) = send.divided.take()
        {
            let Ok(()) = shared.outputs.chunk::<Infallible>(to, position, message_epoch, |out| {
                let is_whole = divided.pieces.push_next(out);
                let (sequence, is_last) = (send.sent, is_whole && divided.is_last);
                let head = ChunkHead {
                    stream: send.stream,
                    sequence,
                    is_last,
                    base: send.base,
                    at: divided.at,
                    time: divided.time,
                };
                send.on_chunk_sent(is_last, now);
                send.divided = (!is_whole).then_some(divided);
                Ok(head)
            });
        }
        send.divided.is_none()
    }

    /// Sends the next chunk, or its first piece, if it may leave now. Returns whether it did.
    fn send_chunk(&mut self, shared: &mut Shared, now: Instant, position: usize, peer: usize, to: ReplicaId) -> bool {
        let (chunk_bytes, in_flight) = (shared.settings.chunk_bytes, shared.settings.chunks_in_flight);
        let (message_epoch, applied, time) = (self.epoch(), self.replica.applied, self.replica.time);
        let peer = &mut self.leader.peers[peer];
        let owes_since = peer.owes_since();
        let Progress::Snapshot(send) = &mut peer.progress else { return false };
        let is_extra = now < send.next_at;
        let must_wait = is_extra && !shared.pace.allows_extra(&shared.settings);
        if send.is_complete || send.sent - send.acked >= in_flight || must_wait {
            return false;
        }
        let state = &mut self.replica.state;
        let mut bytes = 0;
        let chunk = shared.outputs.chunk(to, position, message_epoch, |out| {
            let (start, wanted) = (out.len(), (chunk_bytes, shared.feature_version));
            let taken = send.cursor.take(state, wanted, out)?;
            bytes = taken.paced_bytes;
            let at = applied.max(if planted::is(planted::common::GAP_AFTER_SNAPSHOT) { send.base } else { applied });
            let pieces = Pieces::divide(out, start, wanted);
            send.divided = pieces.map(|pieces| DividedChunk { pieces, at, time, is_last: taken.is_last });
            let (sequence, is_last) = (send.sent, taken.is_last && send.divided.is_none());
            send.on_chunk_sent(is_last, now);
            Ok(ChunkHead { stream: send.stream, sequence, is_last, base: send.base, at, time })
        });
        if let Err(Damaged) = chunk {
            self.leader.own_fault = Some(Box::new(OwnFault::Damaged));
            return false;
        }
        peer.heard = owes_since.unwrap_or(now);
        // An oversized chunk delays the next one.
        let (group, bytes) = (self.config.group, bytes.max(chunk_bytes));
        if is_extra {
            shared.pace.record_extra(ExtraChunk { group, stream: send.stream, sequence: send.sent - 1, bytes });
        } else {
            send.next_at = next_chunk_at(shared, group, bytes, now);
        }
        true
    }
}

/// Returns when the next chunk of a group may leave. The group has a turn then.
pub(in crate::group) fn next_chunk_at(shared: &mut Shared, group: GroupId, bytes: usize, now: Instant) -> Instant {
    let at = shared.pace.reserve(&shared.settings, bytes, now);
    if at > now {
        shared.waiting.timers.arm(at, Timer::Chunk(group));
    }
    at
}
