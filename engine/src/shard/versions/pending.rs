//! The pending writes of one group: by stream for replication, and by key for reads.
//!
//! # Invariants
//! Each write is in one stream, in one overlay and in `arrivals`. Each stream has one entry in `resends`.

use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet};

use super::overlay::{Overlay, View};
use super::stream::{Held, Logged, Stream, StreamId};
use super::{Node, RESEND_EVERY, Site, Stats};
use crate::base::ids::{NodeId, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::Instant;
use crate::group::output::Token;
use crate::machine::versions::clock::{Actor, Clock, Dot};
use crate::machine::versions::codec::Bytes;
use crate::machine::versions::store::Store;
use crate::machine::versions::write::Write;

/// The memory of a write, an overlay and a stream, beyond keys, values and clocks: queues and trees are half empty.
const WRITE_BYTES: usize = 2 * size_of::<Held>() + 64;
const OVERLAY_BYTES: usize = 2 * size_of::<Overlay>() + 256;
const STREAM_BYTES: usize = 2 * size_of::<Stream>() + 768;

#[derive(Debug, Default)]
pub(super) struct Pending {
    streams: BTreeMap<StreamId, (Instant, Stream)>,
    /// When each stream is next sent again.
    resends: BTreeSet<(Instant, StreamId)>,
    overlays: BTreeMap<Bytes, Overlay>,
    arrivals: BTreeSet<u64>,
    last_arrival: u64,
}

impl Pending {
    /// Returns the most memory that adding `write` can take.
    pub(super) fn growth_max(write: &Write) -> usize {
        footprint(write) + OVERLAY_BYTES + STREAM_BYTES
    }

    /// Adds the next write of a stream.
    pub(super) fn add(&mut self, stats: &mut Stats, store: &Store, now: Instant, id: StreamId, write: Write) {
        stats.arrivals += 1;
        self.last_arrival = stats.arrivals;
        self.arrivals.insert(self.last_arrival);
        stats.pending_writes += 1;
        stats.pending_bytes += footprint(&write);
        let overlay = self.overlays.entry(write.key.clone()).or_insert_with(|| {
            stats.pending_bytes += OVERLAY_BYTES;
            Overlay::default()
        });
        overlay.add(self.last_arrival, Dot { actor: id.actor, n: write.n }, &write, store.key(id.slot, &write.key));
        let (_, stream) = self.streams.entry(id).or_insert_with(|| {
            let resend_at = resend_time(stats, now);
            stats.streams += 1;
            stats.pending_bytes += STREAM_BYTES;
            self.resends.insert((resend_at, id));
            (resend_at, Stream::new())
        });
        stream.push(self.last_arrival, write);
    }

    /// Takes the writes of some slots from a retired group; returns their streams.
    pub(super) fn inherit(&mut self, source: &mut Self, slots: SlotRange) -> Vec<StreamId> {
        self.last_arrival = self.last_arrival.max(source.last_arrival);
        self.overlays.extend(source.overlays.extract_if(.., |key, _| slots.contains(slot_of(key))));
        let take = |(id, (resend_at, stream)): (StreamId, (Instant, Stream))| {
            self.arrivals.extend(stream.held().map(|held| held.arrival));
            self.resends.insert((resend_at, id));
            self.streams.insert(id, (resend_at, stream));
            id
        };
        source.streams.extract_if(.., |id, _| slots.contains(id.slot)).map(take).collect()
    }

    /// Drops the writes of a slot that the local log covers. Views are right only after this.
    pub(super) fn settle_slot(&mut self, node: &mut Node, site: &Site<'_>, now: Instant, slot: Slot) {
        let Some(store) = site.store else { return };
        // Every request comes here, and settling visits all waiters of a stream.
        let streams = self.of_slot(slot).map(|(id, stream)| (id, stream, Logged::of(store.clock(slot), id.actor)));
        let covered = streams.filter_map(|(id, stream, logged)| stream.is_overtaken(logged).then_some((id, logged)));
        for (id, logged) in covered.collect::<Vec<_>>() {
            self.settle(node, site, now, id, logged);
        }
    }

    /// Drops the logged writes of a stream, and answers the clients whose wait is over.
    pub(super) fn settle(&mut self, node: &mut Node, site: &Site<'_>, now: Instant, id: StreamId, logged: Logged) {
        let Some((resend_at, stream)) = self.streams.get_mut(&id) else { return };
        while let Some(Held { arrival, write, .. }) = stream.pop(logged) {
            self.arrivals.remove(&arrival);
            node.stats.pending_writes -= 1;
            node.stats.pending_bytes -= footprint(&write);
            let overlay = self.overlays.get_mut(&write.key).expect("every pending write is in an overlay");
            if overlay.remove(arrival, Dot { actor: id.actor, n: write.n }, &write) {
                self.overlays.remove(&write.key);
                node.stats.pending_bytes -= OVERLAY_BYTES;
            }
        }
        stream.take_decided(logged, site, now, |token, result| node.reply(token, site.applied, result));
        if stream.is_finished() {
            self.resends.remove(&(*resend_at, id));
            self.streams.remove(&id);
            node.stats.streams -= 1;
            node.stats.pending_bytes -= STREAM_BYTES;
        }
    }

    /// Returns a stream that is due to be sent again, and schedules the next time.
    pub(super) fn take_due(&mut self, stats: &Stats, now: Instant) -> Option<StreamId> {
        let (_, id) = self.resends.first().copied().filter(|(at, _)| *at <= now)?;
        self.resends.pop_first();
        let (resend_at, _) = self.streams.get_mut(&id)?;
        *resend_at = resend_time(stats, now);
        self.resends.insert((*resend_at, id));
        Some(id)
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.resends.first().map(|(at, _)| *at)
    }

    pub(super) fn stream(&self, id: StreamId) -> Option<&Stream> {
        self.streams.get(&id).map(|(_, stream)| stream)
    }

    pub(super) fn stream_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.streams.get_mut(&id).map(|(_, stream)| stream)
    }

    pub(super) fn by_arrival(&self) -> Vec<(StreamId, &Write)> {
        let held = self
            .streams
            .iter()
            .flat_map(|(id, (_, stream))| stream.held().map(|held| (held.arrival, (*id, &held.write))));
        let mut held: Vec<_> = held.collect();
        held.sort_by_key(|(arrival, _)| *arrival);
        held.into_iter().map(|(_, write)| write).collect()
    }

    /// Iterates over the clients that wait for their writes.
    pub(super) fn tokens(&self) -> impl Iterator<Item = Token> {
        self.streams.values().flat_map(|(_, stream)| stream.tokens())
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = StreamId> {
        self.streams.keys().copied()
    }

    /// Returns the last write of a stream that this replica has, pending or logged.
    pub(super) fn held(&self, store: &Store, id: StreamId) -> u64 {
        let pending = self.stream(id).and_then(Stream::span).map_or(0, |(_, last)| last);
        pending.max(store.clock(id.slot).clock().get(id.actor))
    }

    /// Whether the pending writes of a slot continue the logged ones. If not, a context would cover unseen writes.
    pub(super) fn continues_log(&self, store: &Store, slot: Slot) -> bool {
        let logged = store.clock(slot).clock();
        self.of_slot(slot).all(|(id, stream)| stream.span().is_none_or(|(first, _)| first - 1 <= logged.get(id.actor)))
    }

    /// Returns all that this replica has seen of a slot.
    pub(super) fn clock(&self, store: &Store, slot: Slot) -> Clock {
        let mut clock = store.clock(slot).clock().clone();
        clock.extend(self.of_slot(slot).filter_map(|(id, stream)| Some(Dot { actor: id.actor, n: stream.span()?.1 })));
        clock
    }

    pub(super) fn view(&self, store: &Store, slot: Slot, key: &Bytes) -> View {
        View::of(store.key(slot, key), self.overlays.get(key))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.overlays.keys()
    }

    /// Whether a write of such an actor is pending.
    pub(super) fn has_actor(&self, is_wanted: impl Fn(Actor) -> bool) -> bool {
        self.streams.iter().any(|(id, (_, stream))| is_wanted(id.actor) && stream.span().is_some())
    }

    pub(super) fn last_arrival(&self) -> u64 {
        self.last_arrival
    }

    /// Whether all writes up to this arrival are logged.
    pub(super) fn is_logged_through(&self, arrival: u64) -> bool {
        self.arrivals.first().is_none_or(|oldest| *oldest > arrival)
    }

    fn of_slot(&self, slot: Slot) -> impl Iterator<Item = (StreamId, &Stream)> {
        let streams = self.streams.range(StreamId { slot, actor: Actor::first_of(NodeId(0)) }..);
        streams.map(|(id, (_, stream))| (*id, stream)).take_while(move |(id, _)| id.slot == slot)
    }
}

/// The period stretches up to tenfold with the backlog, so that probing does not keep it from draining.
fn resend_time(stats: &Stats, now: Instant) -> Instant {
    let periods = u32::try_from(1 + stats.streams / 1024).map_or(10, |periods| periods.min(10));
    now.saturating_add(RESEND_EVERY * periods)
}

fn footprint(write: &Write) -> usize {
    let clocks =
        size_of::<Dot>() * write.context.dots().len() + size_of::<(NodeId, u64)>() * write.counts.nodes().len();
    WRITE_BYTES + write.key.len() + write.value_len() + 2 * clocks
}

/// A set of streams that take turns, so that none starves when a turn cannot serve them all.
#[derive(Debug, Default)]
pub(super) struct Queue {
    ids: BTreeSet<StreamId>,
    last: Option<StreamId>,
}

impl Queue {
    pub(super) fn push(&mut self, id: StreamId) {
        self.ids.insert(id);
    }

    pub(super) fn pop(&mut self) -> Option<StreamId> {
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let id = *self.ids.range((after, Bound::Unbounded)).next().or(self.ids.first())?;
        self.last = Some(id);
        self.ids.take(&id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.ids.clear();
    }
}
