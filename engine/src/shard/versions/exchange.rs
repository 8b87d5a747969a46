//! Anti-entropy: sending pending writes to the other replicas, and taking theirs.
//!
//! The origin sends a write at the end of the turn. While it stays pending, every holder probes its peers each
//! [`RESEND_EVERY`](super::RESEND_EVERY) and sends what they lack. A slow peer therefore gets no duplicates, and the
//! traffic depends only on the pending writes.

use super::group::Group;
use super::message::{Ack, Batch, Message};
use super::pending::Pending;
use super::stream::{Logged, StreamId};
use super::{Node, Site};
use crate::base::ids::ReplicaId;
use crate::base::time::Instant;
use crate::machine::versions::codec;
use crate::machine::versions::store::Store;

impl Group {
    /// Returns when there is more to send. A congested leader delays all sending; other congested peers are skipped.
    pub(super) fn send_writes(&mut self, node: &mut Node, site: &Site<'_>, now: Instant) -> Option<Instant> {
        if self.is_paused() || self.unsent.is_empty() {
            self.unsent.clear();
            return None;
        }
        if let Some(until) = node.pacing.blocked_until(site.update.active.leader, now) {
            return Some(until);
        }
        let is_open =
            |peer: &ReplicaId| !site.busy.contains(&peer.node) && node.pacing.blocked_until(peer.node, now).is_none();
        let mut outgoing: Vec<_> =
            site.peers().filter(is_open).map(|peer| (peer, node.pacing.bytes(), Vec::new())).collect();
        for _ in 0..node.pacing.streams() {
            let Some(id) = self.unsent.pop() else { break };
            let Some(stream) = self.pending.stream_mut(id) else { continue };
            for (peer, budget, batches) in &mut outgoing {
                batches.extend(stream.next_batch(id, *peer, id.actor.node == site.me.node, budget));
            }
            if outgoing.iter().any(|(_, budget, _)| *budget == 0) {
                self.unsent.push(id);
                break;
            }
        }
        for (peer, _, batches) in outgoing.into_iter().filter(|(.., batches)| !batches.is_empty()) {
            node.pacing.record_sent(peer.node, codec::encoded_len(&batches), now);
            node.send(peer, self.id, &Message::Writes(batches));
        }
        (!self.unsent.is_empty()).then_some(now)
    }

    /// Queues the streams whose time has come again, and ends their clients' overdue waits.
    pub(super) fn resend_due(&mut self, node: &mut Node, site: &Site<'_>, now: Instant) {
        for _ in 0..node.pacing.streams() {
            let Some(id) = self.pending.take_due(&node.stats, now) else { break };
            self.pending.settle(node, site, now, id, logged_here(site, id));
            if let Some(stream) = self.pending.stream_mut(id) {
                stream.probe(site.leader(), |peer| site.is_named(peer));
                self.unsent.push(id);
                self.unlogged.push(id);
            }
        }
    }

    pub(super) fn handle_writes(
        &mut self,
        node: &mut Node,
        site: &Site<'_>,
        now: Instant,
        from: ReplicaId,
        mut batches: Vec<Batch>,
    ) {
        let Some(store) = site.store.filter(|_| site.is_named(site.me)) else { return };
        self.skip_log_if_idle(site);
        let bytes = codec::encoded_len(&batches);
        batches.retain(|batch| site.update.active.slots.contains(batch.stream.slot));
        let mut acks = Vec::new();
        for batch in batches {
            let (stream, answers_probe) = (batch.stream, batch.writes.is_empty());
            let last = batch.writes.last().map_or(batch.after, |write| write.n);
            let logged = logged_here(site, stream);
            self.pending.settle(node, site, now, stream, logged);
            if logged != Logged::Retired {
                self.take_batch(node, (site, store), now, batch);
            }
            let held = self.pending.held(store, stream);
            acks.push(Ack { stream, held, logged, has_gap: held < last, answers_probe });
        }
        node.send(from, self.id, &Message::Acks { bytes, acks });
    }

    pub(super) fn handle_acks(
        &mut self,
        node: &mut Node,
        site: &Site<'_>,
        now: Instant,
        from: ReplicaId,
        acks: &[Ack],
    ) {
        // A replica that serves reads needs a write until its own log has it. Others may never get that log.
        let trusts_peer = self.usable_store(node, site).is_none();
        for ack in acks {
            let Some(stream) = self.pending.stream_mut(ack.stream) else { continue };
            if ack.logged != Logged::Retired && stream.record_ack(from, ack, site.leader() == Some(from)) {
                self.unsent.push(ack.stream);
            }
            let logged = if trusts_peer { ack.logged } else { logged_here(site, ack.stream) };
            self.pending.settle(node, site, now, ack.stream, logged);
        }
    }

    /// Takes the writes that continue a stream, as far as there is room.
    fn take_batch(&mut self, node: &mut Node, (site, store): (&Site<'_>, &Store), now: Instant, batch: Batch) {
        let id = batch.stream;
        let mut held = self.pending.held(store, id);
        // The sender lacks only writes that were logged. If the leader lacks them too, an accepted loss took them.
        let may_skip = site.serving.is_some() && id.actor.loss_gen < site.update.active.loss_gen && batch.after <= held;
        for write in batch.writes {
            if write.n <= held {
                continue;
            }
            let bytes = node.stats.pending_bytes + Pending::growth_max(&write);
            // A leader always takes one write. Otherwise two nodes could be full of writes that only the other can log.
            let has_room = match site.serving {
                Some(_) => bytes <= site.pending_bytes_max() || self.pending.is_logged_through(u64::MAX),
                None => bytes <= site.backlog_bytes_max(),
            };
            let is_valid = write.is_valid(id.slot) && codec::encoded_len(&write) <= site.peer_write_bytes_max();
            if !(has_room && is_valid && (write.n - 1 == held || may_skip)) {
                break;
            }
            held = write.n;
            self.hold(node, store, now, id, write);
        }
    }
}

fn logged_here(site: &Site<'_>, id: StreamId) -> Logged {
    site.store.map_or(Logged::Through(0), |store| Logged::of(store.clock(id.slot), id.actor))
}
