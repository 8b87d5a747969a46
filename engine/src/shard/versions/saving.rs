//! The part of the [write-ahead log](crate::shard::wal) that is in no group's log: pending writes, and the counters that keep dots unique.
//!
//! Each change takes an arrival number. No output leaves and no write is appended before all earlier changes are in the ring
//! or synced: a dot that others have seen must not be given again after a crash.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::group::Group;
use super::stream::{Logged, StreamId};
use super::{Node, Versions};
use crate::base::ids::{GroupId, ReplicaId, Slot};
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::machine::versions::clock::Actor;
use crate::machine::versions::codec;
use crate::machine::versions::store::Store;
use crate::machine::versions::write::Write;
use crate::storage::wal::record::Head;
use crate::storage::wal::{Batch, Heir, WalError};
use crate::util::flat::FlatMap;

/// The order of the variants and of their fields is part of the format.
#[derive(Serialize, Deserialize)]
enum Change<W> {
    /// The writes of the stream before `first` had been logged.
    Write { id: StreamId, first: u64, write: W },
    /// This node has given so many dots.
    Counted(StreamId, u64),
    /// Earlier incarnations of that node are replaced.
    Incarnation(ReplicaId),
}

/// The changes that are not synced yet.
#[derive(Debug, Default)]
pub(super) struct Journal {
    records: Vec<u8>,
    /// The streams whose writes wait for the disk before they are appended, by arrival.
    waiting: VecDeque<(u64, StreamId)>,
    /// The last arrival in the batch that is in flight, and the last one that is synced.
    in_flight: u64,
    synced: u64,
}

/// What was read of one log.
#[derive(Debug, Default)]
pub(crate) struct SavedVersions {
    /// With the order of their arrival.
    writes: BTreeMap<StreamId, VecDeque<(u64, Write)>>,
    arrivals: u64,
    counters: BTreeMap<StreamId, u64>,
    incarnations: Vec<ReplicaId>,
}

/// The groups of an engine, by slot.
struct Owners(FlatMap<Slot, (GroupId, SlotRange)>);

impl Change<&Write> {
    fn encode(&self, out: &mut Vec<u8>) {
        Head::Versions.encode(out, |out| out.extend_from_slice(&codec::encode(self)));
    }
}

impl Node {
    /// Returns the last arrival that may be seen outside this node.
    pub(super) fn visible_through(&self) -> u64 {
        self.journal.as_ref().map_or(u64::MAX, |journal| journal.synced)
    }

    pub(super) fn record_incarnation(&mut self, replica: ReplicaId) {
        if let Some(journal) = &mut self.journal {
            self.stats.arrivals += 1;
            Change::Incarnation(replica).encode(&mut journal.records);
        }
    }
}

impl Group {
    /// Adds the next pending write of a stream.
    pub(super) fn hold(&mut self, node: &mut Node, store: &Store, now: Instant, id: StreamId, write: Write) {
        if let Some(journal) = &mut node.journal {
            let span = self.pending.stream(id).and_then(super::stream::Stream::span);
            Change::Write { id, first: span.map_or(write.n, |(first, _)| first), write: &write }
                .encode(&mut journal.records);
            journal.waiting.push_back((node.stats.arrivals + 1, id));
        }
        self.pending.add(&mut node.stats, store, now, id, write);
        self.unlogged.push(id);
    }
}

impl Versions {
    pub(crate) fn begin_recording(&mut self) {
        let synced = self.node.stats.arrivals;
        self.node.journal = Some(Journal { in_flight: synced, synced, ..Journal::default() });
    }

    pub(crate) fn has_unrecorded(&self) -> bool {
        self.node.journal.as_ref().is_some_and(|journal| !journal.records.is_empty())
    }

    /// Whether nothing waits for the disk.
    pub(crate) fn is_synced(&self) -> bool {
        self.node.visible_through() >= self.node.stats.arrivals
    }

    /// Adds the changes to the batch that is written next.
    pub(crate) fn record(&mut self, batch: &mut Batch) {
        let Some(journal) = &mut self.node.journal else { return };
        batch.extend(&core::mem::take(&mut journal.records));
        journal.in_flight = self.node.stats.arrivals;
    }

    /// Records everything again, so that earlier files are not needed.
    ///
    /// Cost: O(pending writes + slots that this node has written).
    pub(crate) fn record_all(&self, engine: &Engine, batch: &mut Batch) {
        let (me, mut out) = (engine.me(), Vec::new());
        for (&node, &incarnation) in &self.node.latest {
            Change::Incarnation(ReplicaId { node, incarnation }).encode(&mut out);
        }
        for group in self.groups.values() {
            for (slot, loss_gen, count) in group.counters.iter() {
                Change::Counted(StreamId { slot, actor: Actor::new(me, loss_gen) }, count).encode(&mut out);
            }
            for (id, write) in group.pending.by_arrival() {
                Change::Write { id, first: 0, write }.encode(&mut out);
            }
        }
        batch.extend(&out);
    }

    pub(crate) fn on_synced(&mut self, engine: &Engine) {
        let Some(journal) = self.node.journal.as_mut().filter(|journal| journal.synced < journal.in_flight) else {
            return;
        };
        journal.synced = journal.in_flight;
        let len = journal.waiting.partition_point(|(arrival, _)| *arrival <= journal.synced);
        let owner_of = |id: StreamId| engine.group_slots().find(|(_, slots)| slots.contains(id.slot));
        let ready: Vec<_> = journal.waiting.drain(..len).filter_map(|(_, id)| Some((owner_of(id)?.0, id))).collect();
        for (group, id) in ready {
            self.activate(group).0.unlogged.push(id);
        }
        self.wake_at = Some(Instant(0));
    }

    pub(crate) fn resume_saved(&mut self, engine: &Engine, now: Instant, saved: Vec<SavedVersions>, heir: Heir) {
        self.node.last_proposal = u64::from(heir.start) << 32;
        let (me, owners) = (engine.me(), Owners::of(engine));
        for SavedVersions { writes, counters, incarnations, .. } in saved {
            incarnations.into_iter().for_each(|replica| self.node.note_incarnation(replica));
            for (id, count) in counters.into_iter().filter(|(id, _)| id.actor == Actor::new(me, id.actor.loss_gen)) {
                let group = owners
                    .get(id.slot)
                    .map(|group| self.groups.entry(group).or_insert_with(|| Box::new(Group::new(group))));
                group.into_iter().for_each(|group| group.counters.raise(id.slot, id.actor.loss_gen, count));
            }
            let writes = writes
                .into_iter()
                .flat_map(|(id, writes)| writes.into_iter().map(move |(at, write)| (at, (id, write))));
            let mut writes: Vec<_> = writes.collect();
            writes.sort_by_key(|(arrival, _)| *arrival);
            for (_, (id, write)) in writes {
                let Some(owner) = owners.get(id.slot) else { continue };
                let is_pending = |store: &&Store| write.n > Logged::of(store.clock(id.slot), id.actor).last();
                if let Some(store) = engine.versions_store(owner).filter(is_pending) {
                    let (group, node) = self.activate(owner);
                    group.pending.add(&mut node.stats, store, now, id, write);
                }
            }
        }
        self.review();
    }
}

impl SavedVersions {
    pub(crate) fn read(&mut self, body: &[u8]) -> Result<(), WalError> {
        let (id, count) = match codec::decode::<Change<Write>>(body) {
            Some(Change::Write { id, first, write }) if write.is_valid(id.slot) => {
                let (stream, count) = (self.writes.entry(id).or_default(), write.n);
                while stream.pop_front_if(|(_, earlier)| earlier.n < first).is_some() {}
                // After an accepted loss, a write that was logged can become pending again.
                if first == write.n {
                    stream.clear();
                }
                if stream.back().is_none_or(|(_, last)| last.n < write.n) {
                    self.arrivals += 1;
                    stream.push_back((self.arrivals, write));
                }
                (id, count)
            }
            Some(Change::Counted(id, count)) => (id, count),
            Some(Change::Incarnation(replica)) => {
                self.incarnations.push(replica);
                return Ok(());
            }
            Some(Change::Write { .. }) | None => return Err(WalError::Damaged("a pending write is malformed")),
        };
        let known = self.counters.entry(id).or_default();
        *known = count.max(*known);
        Ok(())
    }
}

impl Owners {
    fn of(engine: &Engine) -> Self {
        Self(engine.group_slots().map(|(group, slots)| (slots.last, (group, slots))).collect())
    }

    fn get(&self, slot: Slot) -> Option<GroupId> {
        let (_, (group, slots)) = self.0.range(slot..).next()?;
        slots.contains(slot).then_some(*group)
    }
}
