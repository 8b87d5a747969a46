//! One group's part of [`Versions`](super::Versions): its state, and the order of work in a turn.

use core::ops::ControlFlow;
use std::collections::{BTreeMap, BTreeSet};

use super::message::Message;
use super::pacing::ENTRY_BYTES_MAX;
use super::pending::{Pending, Queue};
use super::proposals::Proposals;
use super::retirement::Retirement;
use super::{Node, Versions};
use crate::base::ids::{EntryId, GroupId, LogIndex, ReplicaId, Slot};
use crate::base::planted;
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::engine::Engine;
pub(super) use crate::group::Site;
use crate::machine::versions::clock::Actor;
use crate::machine::versions::store::Store;
use crate::protocol::entry::BODY_BYTES_MAX;

/// The envelope and the actor around the writes of a log entry, at most.
const ENTRY_HEAD_BYTES: usize = 80;

impl Site<'_> {
    /// Iterates over members, future members and learners, with repetitions. A takeover demotes a member that is cut
    /// off, so learners count as replicas here.
    pub(super) fn named(&self) -> impl Iterator<Item = ReplicaId> {
        let next = self.update.pending.iter().flat_map(|change| &change.config.members);
        let members = self.update.active.members.iter().chain(next).filter_map(|member| member.replica());
        members.chain(self.update.learners.iter().copied())
    }

    pub(super) fn is_named(&self, replica: ReplicaId) -> bool {
        self.named().any(|named| named == replica)
    }

    /// Iterates over the other replicas that are connected.
    pub(super) fn peers(&self) -> impl Iterator<Item = ReplicaId> {
        self.connected.iter().copied().filter(|peer| self.is_named(*peer))
    }

    /// Whether another replica is connected over a link that is up.
    pub(super) fn reaches_peer(&self) -> bool {
        self.peers().any(|peer| !self.distances.is_down(peer.node))
    }

    pub(super) fn leader(&self) -> Option<ReplicaId> {
        self.update.active.leader_replica()
    }

    pub(super) fn actor(&self) -> Actor {
        Actor::new(self.me, self.update.active.loss_gen)
    }

    /// Returns how many bytes of writes this node puts into one log entry.
    pub(super) fn entry_bytes_max(&self) -> usize {
        self.peer_write_bytes_max().min(self.settings.command_bytes_max().saturating_sub(ENTRY_HEAD_BYTES))
    }

    /// Returns the longest write that it takes from a node with higher limits on keys and values.
    pub(super) fn peer_write_bytes_max(&self) -> usize {
        self.settings.uncommitted_bytes_max().min(BODY_BYTES_MAX).saturating_sub(ENTRY_HEAD_BYTES).min(ENTRY_BYTES_MAX)
    }

    /// Returns how much memory pending writes may take on this CPU.
    pub(super) fn pending_bytes_max(&self) -> usize {
        self.settings.memory_bytes_max / 4
    }

    /// Returns how much of that is for clients and followers. The rest is for what leaders take in to append.
    pub(super) fn backlog_bytes_max(&self) -> usize {
        self.pending_bytes_max() / 4 * 3
    }
}

#[derive(Debug)]
pub(super) struct Group {
    pub(super) id: GroupId,
    pub(super) pending: Pending,
    pub(super) counters: Counters,
    /// Whether this incarnation has been a member, and a member or learner ever since: it has copied the group.
    has_copied: bool,
    is_paused: bool,
    /// Whether it may have got work from a source since the last review.
    has_inherited: bool,
    /// The last entry that was searched for pending writes.
    searched: LogIndex,
    /// Streams with something to send.
    pub(super) unsent: Queue,
    /// Streams with something to append, if this replica leads; and when to try that next.
    pub(super) unlogged: Queue,
    pub(super) append_at: Instant,
    pub(super) proposals: Proposals,
    pub(super) retirement: Retirement,
}

/// How often this node's current actor has written each slot. Unlike the replica's state, they are never reset.
#[derive(Debug, Default)]
pub(super) struct Counters {
    loss_gen: u64,
    slots: BTreeMap<Slot, u64>,
}

impl Counters {
    pub(super) fn get(&self, actor: Actor, slot: Slot) -> u64 {
        self.slots.get(&slot).copied().filter(|_| actor.loss_gen == self.loss_gen).unwrap_or(0)
    }

    /// Iterates over slot, loss generation and count.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Slot, u64, u64)> {
        self.slots.iter().map(|(slot, count)| (*slot, self.loss_gen, *count))
    }

    /// Sets a count, unless it is of an earlier loss generation than the others.
    pub(super) fn raise(&mut self, slot: Slot, loss_gen: u64, count: u64) {
        if self.loss_gen < loss_gen {
            *self = Self { loss_gen, slots: BTreeMap::new() };
        }
        self.slots.extend((self.loss_gen == loss_gen).then_some((slot, count)));
    }

    fn inherit(&mut self, source: &mut Self, slots: SlotRange) {
        for (slot, count) in source.slots.extract_if(slots.first..=slots.last, |_, _| true) {
            self.raise(slot, source.loss_gen, count);
        }
    }

    pub(super) fn increment(&mut self, actor: Actor, slot: Slot) {
        if actor.loss_gen != self.loss_gen {
            *self = Self { loss_gen: actor.loss_gen, slots: BTreeMap::new() };
        }
        *self.slots.entry(slot).or_default() += 1;
    }
}

impl Group {
    pub(super) fn new(id: GroupId) -> Self {
        Self {
            id,
            pending: Pending::default(),
            counters: Counters::default(),
            has_copied: false,
            is_paused: false,
            has_inherited: false,
            searched: LogIndex(0),
            unsent: Queue::default(),
            unlogged: Queue::default(),
            append_at: Instant(0),
            proposals: Proposals::default(),
            retirement: Retirement::default(),
        }
    }

    /// Follows a change of members or leaders. Returns whether that gives it work.
    pub(super) fn review(&mut self, node: &Node, site: &Site<'_>, now: Instant) -> bool {
        self.has_copied = site.update.active.counts(site.me) || (self.has_copied && site.is_named(site.me));
        // A drained node must hand over its writes.
        let resumes = self.is_paused && !site.is_named(site.me);
        self.set_paused(self.is_paused && !resumes);
        // Writes that were loaded from the disk get no turn until the group has a configuration.
        let has_pending = self.pending.next_due().is_some() && !planted::is(planted::common::LOADED_VERSIONS_UNSENT);
        self.retirement.review(node, site, now) || has_pending || resumes || core::mem::take(&mut self.has_inherited)
    }

    /// Takes the pending writes, counters and waiting requests of its slots from a retired group.
    pub(super) fn inherit(&mut self, source: &mut Self, slots: SlotRange) {
        for id in self.pending.inherit(&mut source.pending, slots) {
            self.unsent.push(id);
            self.unlogged.push(id);
            self.is_paused |= source.is_paused;
        }
        self.counters.inherit(&mut source.counters, slots);
        self.proposals.inherit(&mut source.proposals, slots);
        self.has_inherited = true;
    }

    /// Returns the logged state if this replica may serve clients from it.
    pub(super) fn usable_store<'a>(&self, node: &Node, site: &Site<'a>) -> Option<&'a Store> {
        site.store.filter(|_| self.has_copied && !node.is_replaced(site.me))
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        if core::mem::replace(&mut self.is_paused, is_paused) && !is_paused {
            for id in self.pending.ids() {
                self.unsent.push(id);
                self.unlogged.push(id);
            }
        }
    }

    pub(super) fn receive(
        &mut self,
        node: &mut Node,
        engine: &mut Engine,
        now: Instant,
        from: ReplicaId,
        message: Message,
    ) {
        let Some(site) = engine.site(self.id) else { return };
        match message {
            Message::Writes(batches) => self.handle_writes(node, &site, now, from, batches),
            Message::Acks { bytes, acks } => {
                node.pacing.record_acked(from.node, bytes, now);
                self.handle_acks(node, &site, now, from, &acks);
            }
            Message::Propose { id, key, operation } => {
                if self.proposals.is_new(from, id, &key, &operation) {
                    let entry = self.retirement.append(engine, now, (self.id, &key), &operation).ok();
                    let entry = entry.map(|entry| (entry.epoch, entry.index));
                    node.send(from, self.id, &Message::Appended { id, entry });
                }
            }
            Message::Appended { id, entry } => {
                self.proposals.handle_appended(now, id, entry.map(|(epoch, index)| EntryId { epoch, index }));
            }
            Message::Retire(floor) => {
                node.note_incarnation(ReplicaId { node: floor.node, incarnation: floor.incarnation });
                if super::retirement::is_drained(&self.pending, &site, floor) {
                    node.send(from, self.id, &Message::Drained(floor));
                }
            }
            Message::Drained(floor) => self.retirement.handle_drained(now, from.node, floor),
        }
    }

    /// Does the work of a turn. Returns when the next one is needed; `None` if the group is idle.
    pub(super) fn end_turn(&mut self, node: &mut Node, engine: &mut Engine, now: Instant) -> Option<Instant> {
        let site = engine.site(self.id)?;
        self.follow_log(node, engine, &site, now);
        self.resend_due(node, &site, now);
        let send_at = self.send_writes(node, &site, now);
        self.append_writes(node, engine, now);
        let times = [
            self.proposals.advance(node, engine, (self.id, &self.pending), &mut self.retirement, now),
            self.retirement.advance(node, engine, (self.id, &self.pending), now),
            self.pending.next_due(),
            send_at,
            (!self.unlogged.is_empty()).then_some(self.append_at),
        ];
        times.into_iter().flatten().min()
    }

    /// Settles the slots that newly applied entries have written. What this misses, such as the effect of a snapshot,
    /// is settled when the slot is next used or sent again.
    fn follow_log(&mut self, node: &mut Node, engine: &Engine, site: &Site<'_>, now: Instant) {
        let searched = core::mem::replace(&mut self.searched, site.applied.index);
        if searched >= site.applied.index || self.pending.next_due().is_none() {
            return;
        }
        let mut slots = BTreeSet::new();
        let _ = engine.read_log(self.id, searched.next(), |entry| {
            if entry.id().index > site.applied.index {
                return ControlFlow::Break(());
            }
            slots.extend(Versions::takes(entry.body()).then(|| entry.slot()));
            ControlFlow::Continue(())
        });
        slots.into_iter().for_each(|slot| self.pending.settle_slot(node, site, now, slot));
    }

    /// Skips the entries that were applied while nothing was pending.
    pub(super) fn skip_log_if_idle(&mut self, site: &Site<'_>) {
        if self.pending.next_due().is_none() {
            self.searched = site.applied.index;
        }
    }
}
