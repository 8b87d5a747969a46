//! The held events of a stream, and the order in which they get their positions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::event::Event;
use super::ledger::{AnyLedger, Fields, Item, Ledger, join, push_numbers, split};
use super::sources::Origin;
use crate::base::ids::LogIndex;
use crate::base::time::LogTime;
use crate::machine::command::{items, push_item};
use crate::machine::growth::growth_max;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::Discarded;
use crate::machine::table::numbers;

#[derive(Debug, Default)]
pub(super) struct Buffer {
    /// Waiting for the watermark, by [`sort_key`].
    queue: Ledger<Box<Event>>,
    /// Below the watermark and waiting for a dependency, by [`sort_key`].
    aside: Ledger<Box<Event>>,
    /// Waiting for their own or an earlier write, by position.
    ready: Ledger<Box<Event>>,
    last_position: u64,
    /// Events with a lower sort key leave the queue even at the watermark, as one of them has waited for `IDLE`.
    waited_below: u128,
    /// The id that got the last position, while events still await it.
    resolving: Option<Key>,
    index: Index,
}

/// Derived from the ledgers: neither digested nor sent.
#[derive(Debug, Default)]
struct Index {
    ids: BTreeMap<Key, Place>,
    /// Each unmet dependency with the sort key of its dependent.
    awaited: BTreeSet<(Key, u128)>,
    aside_by_arrival: BTreeSet<(LogTime, u128)>,
    /// Arrival and halves of the sort key of each queued event that exceeded all earlier keys, so both ascend.
    peaks: VecDeque<(LogTime, (u64, u64))>,
    /// What the held writes may add to the keys.
    reserved_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// In the queue or aside, under the halves of this sort key.
    Waiting(u64, u64),
    Ready(u64),
}

/// Where the lower half of a sort key has the source.
const SOURCE_SHIFT: u32 = 58;

/// Orders events by timestamp, source and sequence number; those without one come first, in log order.
pub(super) fn sort_key(ts: u64, origin: Option<Origin>, index: LogIndex) -> u128 {
    const SEQUENCED: u64 = 1 << (SOURCE_SHIFT - 1);
    let Origin { source, sequence } = origin.unwrap_or(Origin { source: 0, sequence: 0 });
    let tie = if sequence == 0 { index.0 % SEQUENCED } else { SEQUENCED | sequence };
    join(ts, u64::from(source) << SOURCE_SHIFT | tie)
}

impl Buffer {
    // ---- inputs ----

    pub(super) fn hold(&mut self, key: u128, event: Box<Event>) {
        self.index.add_waiting(key, &event);
        self.index.add_peak(event.arrived, split(key));
        self.queue.insert(key, event);
    }

    /// Lets the events with a sort key below `key` leave the queue, whatever the watermark.
    pub(super) fn release_below(&mut self, key: u128) {
        self.waited_below = self.waited_below.max(key);
    }

    /// Moves one event on; returns whether there was one.
    pub(super) fn advance(&mut self, watermark: u64) -> bool {
        if let Some(id) = self.resolving.take() {
            self.resolve_one(id);
            return true;
        }
        if !self.can_advance(watermark) {
            return false;
        }
        let Some((key, event)) = self.queue.pop_first() else { return false };
        if event.is_blocked() {
            self.index.aside_by_arrival.insert((event.arrived, key));
            self.aside.insert(key, event);
        } else {
            self.assign_position(event);
        }
        true
    }

    /// Tells one dependent of `id` that it has a position.
    fn resolve_one(&mut self, id: Key) {
        let Some(key) = self.index.first_dependent(&id) else { return };
        self.index.awaited.remove(&(id.clone(), key));
        if let Some(mut event) = self.queue.remove(key) {
            event.meet(id.as_bytes());
            self.queue.insert(key, event);
        } else if let Some(mut event) = self.aside.remove(key) {
            event.meet(id.as_bytes());
            if event.is_blocked() {
                self.aside.insert(key, event);
            } else {
                self.index.aside_by_arrival.remove(&(event.arrived, key));
                self.queue.insert(key, event);
            }
        }
        self.resolving = Some(id);
    }

    /// Gives an event the next position.
    pub(super) fn assign_position(&mut self, event: Box<Event>) {
        self.last_position += 1;
        if let Some(id) = event.id().map(Key::new) {
            self.resolving = self.index.first_dependent(&id).map(|_| id.clone());
            self.index.ids.insert(id, Place::Ready(self.last_position));
        }
        self.ready.insert(self.last_position.into(), event);
    }

    /// Ends the wait of the event that has been aside longest. Pass it to [`Self::assign_position`] or [`Self::forget`].
    pub(super) fn take_oldest_aside(&mut self) -> Option<Box<Event>> {
        let (_, key) = self.index.aside_by_arrival.pop_first()?;
        let mut event = self.aside.remove(key)?;
        for (_, id) in event.unmet() {
            self.index.awaited.remove(&(Key::new(id), key));
        }
        event.give_up();
        Some(event)
    }

    pub(super) fn take_ready(&mut self) -> Option<Box<Event>> {
        let (_, event) = self.ready.pop_first()?;
        self.forget(&event);
        Some(event)
    }

    /// Removes an event that has left the ledgers from the index.
    pub(super) fn forget(&mut self, event: &Event) {
        event.id().map(|id| self.index.ids.remove(id));
        self.index.reserved_bytes -= reserved_by(event);
    }

    /// Drops the peaks that need wait no longer.
    pub(super) fn pass(&mut self, watermark: u64) {
        let bound = split(self.bound(watermark));
        let peaks = &mut self.index.peaks;
        while peaks.pop_front_if(|(_, key)| *key < bound).is_some() {}
        if peaks.capacity() > 4 * peaks.len().max(16) {
            peaks.shrink_to(2 * peaks.len());
        }
    }

    // ---- queries ----

    pub(super) fn can_advance(&self, watermark: u64) -> bool {
        self.resolving.is_some() || self.queue.first().is_some_and(|(key, _)| key < self.bound(watermark))
    }

    /// Returns the least sort key that must stay in the queue.
    fn bound(&self, watermark: u64) -> u128 {
        join(watermark, 0).max(self.waited_below)
    }

    pub(super) fn waited_below(&self) -> u128 {
        self.waited_below
    }

    /// Whether an event of `source` has no position yet.
    ///
    /// Cost: linear in the held events.
    pub(super) fn has_waiting_of(&self, source: u8) -> bool {
        let mut keys = self.queue.range(..).chain(self.aside.range(..)).map(|(key, _)| split(key).1);
        keys.any(|tie| tie >> SOURCE_SHIFT == u64::from(source))
    }

    /// Returns a held event, with its position if it has one.
    pub(super) fn find(&self, id: &[u8]) -> Option<(Option<u64>, &Event)> {
        let (position, event) = match *self.index.ids.get(id)? {
            Place::Waiting(ts, tie) => (None, self.queue.get(join(ts, tie)).or_else(|| self.aside.get(join(ts, tie)))),
            Place::Ready(position) => (Some(position), self.ready.get(position.into())),
        };
        Some((position, event?))
    }

    pub(super) fn is_awaited(&self, id: &[u8]) -> bool {
        self.index.first_dependent(&Key::new(id)).is_some()
    }

    /// Iterates over the events that have a position.
    pub(super) fn ready(&self) -> impl Iterator<Item = (u64, &Event)> {
        self.ready.range(..).map(|(position, event)| (split(position).1, &**event))
    }

    /// Returns the `count` held events with the least timestamps among the next ones to leave each stage.
    pub(super) fn earliest(&self, count: usize) -> Vec<(Option<u64>, &Event)> {
        let waiting = [&self.aside, &self.queue].into_iter().flat_map(|ledger| ledger.range(..).take(count));
        let ready = self.ready().take(count).map(|(position, event)| (Some(position), event));
        let mut events: Vec<_> = ready.chain(waiting.map(|(_, event)| (None, &**event))).collect();
        events.sort_by_key(|(_, event)| event.ts);
        events.truncate(count);
        events
    }

    /// Returns when the oldest event that must stay in the queue arrived.
    pub(super) fn oldest_queued(&self) -> Option<LogTime> {
        self.index.peaks.front().map(|(arrived, _)| *arrived)
    }

    /// Returns the greatest sort key among those of them that arrived at or before `time`.
    pub(super) fn peak_at(&self, time: LogTime) -> Option<u128> {
        let count = self.index.peaks.partition_point(|(arrived, _)| *arrived <= time);
        self.index.peaks.get(count.checked_sub(1)?).map(|(_, (ts, tie))| join(*ts, *tie))
    }

    pub(super) fn oldest_aside(&self) -> Option<LogTime> {
        self.index.aside_by_arrival.first().map(|(arrived, _)| *arrived)
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len() + self.aside.len() + self.ready.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.queue.bytes() + self.aside.bytes() + self.ready.bytes()
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.index.reserved_bytes
    }

    // ---- snapshots ----

    pub(super) fn ledgers(&self) -> [&dyn AnyLedger; 3] {
        [&self.queue, &self.aside, &self.ready]
    }

    pub(super) fn ledgers_mut(&mut self) -> [&mut dyn AnyLedger; 3] {
        [&mut self.queue, &mut self.aside, &mut self.ready]
    }

    pub(super) fn encode_head(&self, out: &mut Vec<u8>) {
        push_numbers(out, &[self.last_position]);
        push_item(out, self.resolving.as_ref().map_or(&[], Key::as_bytes));
    }

    /// Writes or removes an item of the ledger with this index. `None` if it is malformed.
    pub(super) fn install_item(&mut self, ledger: u8, key: u128, fields: Option<Fields<'_>>) -> Option<()> {
        let Self { queue, aside, ready, index, .. } = self;
        let event = if let Some(fields) = fields { Some(<Box<Event>>::from_fields(fields)?) } else { None };
        let (own, other) = match ledger {
            0 => (queue, aside),
            1 => (aside, queue),
            _ => {
                let place = Place::Ready(split(key).1);
                ready.remove(key).inspect(|old| index.remove(place, old));
                if let Some(event) = event {
                    index.add(place, &event);
                    ready.insert(key, event);
                }
                return Some(());
            }
        };
        own.remove(key).inspect(|old| index.remove_waiting(key, old));
        let Some(event) = event else { return Some(()) };
        // It has moved between the two, which share their index entries. Its removal may come later.
        other.remove(key).inspect(|old| index.remove_waiting(key, old));
        index.add_waiting(key, &event);
        if ledger == 0 {
            index.insert_peak(event.arrived, split(key));
        } else {
            index.aside_by_arrival.insert((event.arrived, key));
        }
        own.insert(key, event);
        Some(())
    }

    /// Completes the installed items with the head; returns the rest of `head` too.
    pub(super) fn with_head(self, head: &[u8]) -> Option<(Self, &[u8])> {
        let ([last_position], rest) = numbers(head)?;
        let id = items(rest).next().filter(|_| last_position < 1 << 62)?;
        let resolving = (!id.is_empty()).then(|| Key::new(id));
        Some((Self { last_position, resolving, ..self }, &rest[4 + id.len()..]))
    }

    pub(super) fn discard_indexes(self) -> [Discarded; 3] {
        let Index { ids, awaited, aside_by_arrival, .. } = self.index;
        [Discarded::new(ids), Discarded::new(awaited), Discarded::new(aside_by_arrival)]
    }
}

impl Index {
    fn add(&mut self, place: Place, event: &Event) {
        self.ids.extend(event.id().map(|id| (Key::new(id), place)));
        self.reserved_bytes += reserved_by(event);
    }

    fn add_waiting(&mut self, key: u128, event: &Event) {
        let (ts, tie) = split(key);
        self.add(Place::Waiting(ts, tie), event);
        self.awaited.extend(event.unmet().map(|(_, id)| (Key::new(id), key)));
    }

    fn add_peak(&mut self, arrived: LogTime, key: (u64, u64)) {
        if self.peaks.back().is_none_or(|(_, peak)| key > *peak) {
            self.peaks.push_back((arrived, key));
        }
    }

    /// As [`Index::add_peak`], in any order. An event leaves the queue below the bound, so its peak needs no removal.
    fn insert_peak(&mut self, arrived: LogTime, key: (u64, u64)) {
        let start = self.peaks.partition_point(|(other, _)| *other <= arrived);
        if start == 0 || self.peaks[start - 1].1 < key {
            self.peaks.drain(start..self.peaks.partition_point(|(_, peak)| *peak <= key));
            self.peaks.insert(start, (arrived, key));
        }
    }

    /// Forgets an installed event. Its id may have arrived at a later place already.
    fn remove(&mut self, place: Place, event: &Event) {
        if let Some(id) = event.id().filter(|id| self.ids.get(*id) == Some(&place)) {
            self.ids.remove(id);
        }
        self.reserved_bytes -= reserved_by(event);
    }

    fn remove_waiting(&mut self, key: u128, event: &Event) {
        let (ts, tie) = split(key);
        self.remove(Place::Waiting(ts, tie), event);
        self.aside_by_arrival.remove(&(event.arrived, key));
        for (_, id) in event.unmet() {
            self.awaited.remove(&(Key::new(id), key));
        }
    }

    fn first_dependent(&self, id: &Key) -> Option<u128> {
        self.awaited.range((id.clone(), 0)..).next().filter(|(awaited, _)| awaited == id).map(|(_, key)| *key)
    }
}

fn reserved_by(event: &Event) -> usize {
    event.write().map_or(0, |write| growth_max(&write))
}
