//! Handles [bundles](crate::group::replication::bundle) and their replies, and upholds invariant W2 of the
//! [witness](crate::group::replication::witness).

use super::{Engine, Upcoming};
use crate::base::ids::{NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::group::replication::bundle::{Kind, Record};
use crate::protocol::message::{Envelope, Message, StreamId};

impl Engine {
    /// Lets leaders that batch send bundles to a connected node, until it is lost. It must be at feature version 2, and hold the group
    /// of partition `n` on CPU `n % cpu_count`.
    #[doc(hidden)]
    pub fn allow_bundles(&mut self, node: NodeId, cpu_count: u16) {
        if self.shared.batching.is_enabled() && self.may_witness() {
            self.shared.bundles.allow(node, cpu_count);
        }
    }

    /// A write-ahead log would miss what a witness holds. A node that has one expects that of its peers too.
    fn may_witness(&self) -> bool {
        self.turned.is_none()
    }

    /// `position`: that of the group in the envelope, which only selects the connection. Without that group the bundle counts as lost.
    #[inline(never)]
    pub(super) fn handle_bundle(&mut self, now: Instant, position: usize, envelope: &Envelope<'_>) {
        let (from, Message::Chunk(chunk)) = (envelope.from, &envelope.message) else { return };
        match Kind::of(chunk) {
            Some(Kind::Entries) => self.witness_all(from, position, chunk.body),
            Some(Kind::Reply) => self.handle_replies(now, from, chunk.body),
            Some(Kind::Refusal) => {
                self.shared.bundles.record_refusal(from.node);
                self.handle_replies(now, from, chunk.body);
            }
            None => {}
        }
    }

    fn witness_all(&mut self, from: ReplicaId, position: usize, body: &[u8]) {
        let kind = if self.may_witness() { Kind::Reply } else { Kind::Refusal };
        if kind == Kind::Reply && !self.witness.begin_bundle(self.groups.len()) {
            self.drain_witness();
        }
        let Self { witness, positions, shared, .. } = self;
        Record::all_in(body).filter_map(|record| positions.get(record.group)).for_each(|at| witness.prefetch(at));
        kind.send(&mut shared.outputs, (from, position), |out| {
            for record in Record::all_in(body) {
                let is_held = positions
                    .get(record.group)
                    .is_some_and(|at| record.is_intact() && witness.try_hold(at, from, &record));
                record.reply(is_held).write(out);
            }
        });
    }

    fn handle_replies(&mut self, now: Instant, from: ReplicaId, body: &[u8]) {
        self.shared.links.hear(from.node, None, now);
        let mut ahead = Record::all_in(body).map(|reply| Upcoming::witnessed(reply.group, reply.last.index));
        for (number, reply) in Record::all_in(body).enumerate() {
            if number % Self::PREFETCH_LEN == 0 {
                let mut upcoming = [Upcoming::default(); Self::PREFETCH_LEN];
                let len = upcoming.iter_mut().zip(&mut ahead).map(|(slot, input)| *slot = input).count();
                self.prefetch(&upcoming[..len]);
            }
            let Some(position) = self.position(reply.group) else { continue };
            if self.try_confirm(now, position, from, &reply) {
                continue;
            }
            self.queue_turn(position);
            self.groups[position].handle_witnessed(&mut self.shared, now, from, &reply);
            self.review_offers_of(now, position);
        }
    }

    /// To be called before a group handles a message.
    #[inline]
    pub(super) fn drain_for(&mut self, position: usize, envelope: &Envelope<'_>) {
        let Some(held) = self.witness.held(position) else { return };
        let is_live = matches!(&envelope.message, Message::Append(append) if append.stream == StreamId::LIVE);
        if !is_live || (envelope.from, envelope.epoch) != (held.leader, held.last.epoch) {
            self.drain_witness();
        }
    }

    /// To be called after a group has handled a message.
    #[inline]
    pub(super) fn review_tail(&mut self, position: usize) {
        if !self.witness.is_used() {
            return;
        }
        match (self.witness.held(position), self.groups[position].tail(&self.shared.pool)) {
            (_, None) => self.close_tail(position),
            (Some(held), Some(tail)) if tail.last.index < held.last.index => {}
            (_, tail) => self.witness.set_tail(position, tail),
        }
    }

    /// Moves what is held or buffered for a group into its log, and takes no more for it until its next message or turn.
    #[inline]
    pub(super) fn close_tail(&mut self, position: usize) {
        self.drain_buffer(position);
        if self.witness.held(position).is_some() {
            self.drain_witness();
        }
        self.witness.set_tail(position, None);
    }

    /// To be called before the logs are written to disk.
    pub(super) fn end_bundles(&mut self) {
        self.drain_witness();
        self.drain_all_buffers();
        (self.witness, self.shared.bundles) = Default::default();
    }

    /// Serves all groups at once: finding the records of one takes as long, and a failover concerns many.
    #[cold]
    fn drain_witness(&mut self) {
        let Self { witness, positions, groups, shared, .. } = self;
        witness.drain(
            |group| positions.get(group),
            |position, from, record| groups[position].append_witnessed(shared, from, record),
        );
    }
}
