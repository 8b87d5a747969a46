//! Keeps the chunks of a snapshot until the background job installs them.
//!
//! A chunk is acknowledged once it is installed, so its sender follows the speed of the job. Entries still join the snapshot's log
//! at once, but are not applied past a chunk that waits.
//!
//! # Bounds
//! A chunk that does not fit [`LEN_MAX`] and [`BYTES_MAX`] is installed at once, after those before it.

use std::collections::VecDeque;

use super::{Follower, Install};
use crate::base::ids::{Epoch, ReplicaId};
use crate::base::time::Instant;
use crate::group::output::SmallMessage;
use crate::group::replication::pace::{Claim, Need, Step};
use crate::group::{Group, Role, Shared};
use crate::protocol::message::{Chunk, ChunkAck, ChunkProgress};

/// More than a sender's window.
const LEN_MAX: usize = 1024;
const BYTES_MAX: usize = 8 << 20;

/// The chunks that have arrived and are not installed, oldest first.
#[derive(Debug, Default, Hash)]
pub(super) struct Inbox {
    chunks: VecDeque<Queued>,
    bytes: usize,
}

#[derive(Debug, Hash)]
struct Queued {
    from: ReplicaId,
    /// The leader and the promise of this replica when it accepted the chunk.
    accepted: (Option<ReplicaId>, Epoch),
    head: Chunk<'static>,
    body: Vec<u8>,
}

impl Inbox {
    fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns whether there was room.
    fn try_push(&mut self, from: ReplicaId, accepted: (Option<ReplicaId>, Epoch), chunk: &Chunk<'_>) -> bool {
        let Chunk { stream, sequence, is_last, base, at, time, body } = *chunk;
        let has_room = self.chunks.len() < LEN_MAX && self.bytes + body.len() <= BYTES_MAX;
        if has_room {
            let head = Chunk { stream, sequence, is_last, base, at, time, body: &[] };
            self.chunks.push_back(Queued { from, accepted, head, body: body.to_vec() });
            self.bytes += body.len();
        }
        has_room
    }

    fn pop(&mut self) -> Option<Queued> {
        self.chunks.pop_front().inspect(|queued| self.bytes -= queued.body.len())
    }
}

impl Follower {
    /// Applies the committed entries of a snapshot, unless a chunk waits.
    pub(super) fn apply_to_copy(&mut self, shared: &mut Shared) {
        if let Install::UnderWay(copy) = &mut self.install
            && copy.inbox.is_empty()
        {
            shared.apply_committed(&mut copy.replica);
        }
    }

    fn inbox(&mut self) -> Option<&mut Inbox> {
        match &mut self.install {
            Install::UnderWay(copy) => Some(&mut copy.inbox),
            Install::None | Install::Finished(_) => None,
        }
    }
}

impl Group {
    /// Takes one step of each snapshot that this replica installs or sends, and of each follower that it catches up.
    pub(crate) fn advance_copies(&mut self, shared: &mut Shared, now: Instant) {
        let position = self.position;
        if let Some(mut leading) = self.leading() {
            leading.replicator().advance_copies(shared, now, position);
            self.follow_own_fault(shared);
        } else if self.install_next(shared, now) {
            self.claim_install(shared);
        }
    }

    #[cold]
    pub(super) fn handle_chunk(&mut self, shared: &mut Shared, now: Instant, from: ReplicaId, chunk: &Chunk<'_>) {
        self.begin_install(shared, chunk);
        let accepted = (self.follower_mut().leader, self.promise);
        if self.follower_mut().inbox().is_some_and(|inbox| inbox.try_push(from, accepted, chunk)) {
            return self.claim_install(shared);
        }
        self.drain_inbox(shared, now);
        let progress = self.install_chunk(shared, chunk);
        self.answer_chunk(shared, now, from, ChunkAck { stream: chunk.stream, progress });
    }

    /// Installs all chunks that wait.
    #[cold]
    pub(super) fn drain_inbox(&mut self, shared: &mut Shared, now: Instant) {
        while self.install_next(shared, now) {}
    }

    /// Installs the oldest chunk. Returns whether there was one.
    fn install_next(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let Role::Follower(follower) = &mut self.role else { return false };
        let Some(Queued { from, accepted, head, body }) = follower.inbox().and_then(Inbox::pop) else { return false };
        // The last chunk replaces the log, which a seal may have reported since. The others change only the copy.
        let is_late = head.is_last && accepted != (follower.leader, self.promise);
        let progress =
            if is_late { ChunkProgress::Broken } else { self.install_chunk(shared, &Chunk { body: &body, ..head }) };
        self.answer_chunk(shared, now, from, ChunkAck { stream: head.stream, progress });
        shared.scheduler.budget().spend_bytes(body.len());
        true
    }

    fn answer_chunk(&mut self, shared: &mut Shared, now: Instant, to: ReplicaId, ack: ChunkAck) {
        match ack.progress {
            ChunkProgress::Received { .. } if !self.try_make_room(shared, now) => return,
            ChunkProgress::Broken => self.follower_mut().drop_install(shared),
            ChunkProgress::Received { .. } | ChunkProgress::Installed { .. } => {}
        }
        shared.outputs.small(to, self.config.group, self.promise, SmallMessage::ChunkAck(ack));
    }

    fn claim_install(&mut self, shared: &mut Shared) {
        if self.follower_mut().inbox().is_some_and(|inbox| !inbox.is_empty()) {
            let others = self.config.members.iter().filter(|member| shared.connected(member.node).is_some());
            let need = if others.count() < self.config.write_quorum { Need::Quorum } else { Need::Redundancy };
            shared.pace.claim(Claim { step: Step::Install, need, group: self.config.group });
        }
    }
}
