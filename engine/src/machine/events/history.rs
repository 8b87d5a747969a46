//! What a stream remembers of finished events: the applied list, the side list and their ids. All three evict.

use std::collections::BTreeMap;

use super::List;
use super::event::{Event, INDEX_OVERHEAD_BYTES};
use super::ledger::{AnyLedger, Fields, Item, Ledger, push_numbers, split};
use crate::base::ids::Epoch;
use crate::base::time::LogTime;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::Discarded;
use crate::machine::table::numbers;

/// Longest text kept of a write's answer.
const RESULT_BYTES_MAX: usize = 64;
/// Counted for any result: it can differ on a replica that is installing a snapshot, and must not affect eviction.
const RESULT_SIZE: usize = RESULT_BYTES_MAX + 16;

#[derive(Debug, Default)]
pub(super) struct History {
    applied: Window,
    side: Window,
    /// Least recently used first.
    ids: Ledger<KnownId>,
    last_use: u64,
    /// Every event whose id was evicted has a lower timestamp. `None` until [`History::track_forgotten`].
    forgotten_below: Option<u64>,
    /// The key of each id in `ids`. Derived.
    index: BTreeMap<Key, u64>,
}

/// The newest entries of a list that is numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Window {
    entries: Ledger<Box<Finished>>,
    last: u64,
    /// Of the last entry evicted.
    evicted_epoch: Epoch,
}

#[derive(Debug)]
pub(super) struct Finished {
    pub(super) event: Event,
    pub(super) at: LogTime,
    /// Of the entry that finished it. After an accepted loss, a position is reused in another epoch.
    pub(super) epoch: Epoch,
    /// The encoded answer of its write; empty without one.
    pub(super) result: Box<[u8]>,
}

#[derive(Debug)]
struct KnownId {
    id: Key,
    list: List,
    position: u64,
    /// The event's timestamp, or 0 if `forgotten_below` was not kept yet.
    ts: u64,
}

impl History {
    /// Appends to a list and remembers the id.
    pub(super) fn push(&mut self, list: List, finished: Finished) {
        let window = match list {
            List::Applied => &mut self.applied,
            List::Side => &mut self.side,
        };
        window.last += 1;
        let (position, id) = (window.last, finished.event.id().map(Key::new));
        let ts = self.forgotten_below.map_or(0, |_| finished.event.ts);
        window.entries.insert(position.into(), Box::new(finished));
        if let Some(id) = id {
            self.remember(KnownId { id, list, position, ts });
        }
    }

    /// Keeps [`History::forgotten_below`] from now on. All events that have finished so far have timestamps below `ts`.
    pub(super) fn track_forgotten(&mut self, ts: u64) {
        self.forgotten_below.get_or_insert(ts);
    }

    /// Returns a timestamp from which on no id has been forgotten; 0 if none has.
    pub(super) fn forgotten_below(&self) -> u64 {
        self.forgotten_below.unwrap_or(0)
    }

    /// Marks an id as recently used; returns its list if it is known.
    pub(super) fn touch(&mut self, id: &[u8]) -> Option<List> {
        let known = self.ids.remove((*self.index.get(id)?).into())?;
        let list = known.list;
        self.remember(known);
        Some(list)
    }

    fn remember(&mut self, known: KnownId) {
        self.last_use += 1;
        self.index.insert(known.id.clone(), self.last_use);
        self.ids.insert(self.last_use.into(), known);
    }

    /// Evicts the oldest entries until the applied list, the side list and the ids fit these sizes.
    pub(super) fn trim(&mut self, [applied, side, ids]: [usize; 3]) {
        self.applied.trim(applied);
        self.side.trim(side);
        while self.ids.bytes() > ids
            && let Some((_, known)) = self.ids.pop_first()
        {
            self.index.remove(&known.id);
            self.forgotten_below = self.forgotten_below.map(|ts| ts.max(known.ts.saturating_add(1)));
        }
    }

    pub(super) fn list(&self, list: List) -> &Window {
        match list {
            List::Applied => &self.applied,
            List::Side => &self.side,
        }
    }

    /// Returns where the event with this id went. The list may have evicted it since.
    pub(super) fn find(&self, id: &[u8]) -> Option<(List, u64)> {
        self.ids.get((*self.index.get(id)?).into()).map(|known| (known.list, known.position))
    }

    pub(super) fn bytes(&self) -> usize {
        self.applied.entries.bytes() + self.side.entries.bytes() + self.ids.bytes()
    }

    pub(super) fn ledgers(&self) -> [&dyn AnyLedger; 3] {
        [&self.applied.entries, &self.side.entries, &self.ids]
    }

    pub(super) fn ledgers_mut(&mut self) -> [&mut dyn AnyLedger; 3] {
        [&mut self.applied.entries, &mut self.side.entries, &mut self.ids]
    }

    pub(super) fn encode_head(&self, out: &mut Vec<u8>) {
        let Self { applied, side, last_use, .. } = self;
        push_numbers(out, &[applied.last, applied.evicted_epoch.0, side.last, side.evicted_epoch.0, *last_use]);
    }

    /// Writes or removes an item of the ledger with this index. `None` if it is malformed.
    pub(super) fn install_item(&mut self, ledger: u8, key: u128, fields: Option<Fields<'_>>) -> Option<()> {
        match ledger {
            0 => self.applied.entries.install(key, fields),
            1 => self.side.entries.install(key, fields),
            _ => {
                // The id may have arrived under a later key already.
                let last_use = split(key).1;
                if let Some(old) = self.ids.remove(key).filter(|old| self.index.get(&old.id) == Some(&last_use)) {
                    self.index.remove(&old.id);
                }
                self.ids.install(key, fields)?;
                self.index.extend(self.ids.get(key).map(|known| (known.id.clone(), last_use)));
                Some(())
            }
        }
    }

    /// Takes the result of an applied event's write from `fields`; returns whether it had another one.
    pub(super) fn correct_result(&mut self, key: u128, fields: Fields<'_>) -> bool {
        let (entries, [_, result]) = (&mut self.applied.entries, fields.bytes);
        let differs = entries.get(key).is_some_and(|finished| *finished.result != *result);
        if differs && let Some(mut finished) = entries.remove(key) {
            finished.result = result_of(result);
            entries.insert(key, finished);
        }
        differs
    }

    /// Completes the installed items with the head; returns the rest of `head` too.
    pub(super) fn with_head(self, head: &[u8]) -> Option<(Self, &[u8])> {
        let ([applied_last, applied_epoch, side_last, side_epoch, last_use], rest) = numbers(head)?;
        let window = |Window { entries, .. }, last: u64, epoch| {
            let is_valid = (entries.len() as u64..1 << 62).contains(&last);
            is_valid.then_some(Window { entries, last, evicted_epoch: Epoch(epoch) })
        };
        let applied = window(self.applied, applied_last, applied_epoch)?;
        let side = window(self.side, side_last, side_epoch)?;
        (last_use < 1 << 62).then_some((Self { applied, side, last_use, ..self }, rest))
    }

    pub(super) fn discard_index(self) -> Discarded {
        Discarded::new(self.index)
    }
}

impl Window {
    fn trim(&mut self, bytes_max: usize) {
        while self.entries.bytes() > bytes_max
            && let Some((_, evicted)) = self.entries.pop_first()
        {
            self.evicted_epoch = evicted.epoch;
        }
    }

    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Returns the position just before the oldest entry kept.
    pub(super) fn evicted(&self) -> u64 {
        self.last - self.entries.len() as u64
    }

    /// Returns the epoch of a position from which a reader can resume without missing an entry.
    pub(super) fn epoch_at(&self, position: u64) -> Option<Epoch> {
        if position == self.evicted() { Some(self.evicted_epoch) } else { self.get(position).map(|entry| entry.epoch) }
    }

    pub(super) fn get(&self, position: u64) -> Option<&Finished> {
        self.entries.get(position.into()).map(|finished| &**finished)
    }

    pub(super) fn after(&self, position: u64) -> impl Iterator<Item = (u64, &Finished)> {
        self.entries.range(u128::from(position) + 1..).map(|(position, finished)| (split(position).1, &**finished))
    }
}

/// Shortens the answer of a write. An error becomes text, because clients treat a nested error as a failed read.
pub(super) fn result_of(answer: &[u8]) -> Box<[u8]> {
    let mut result = Vec::new();
    let sink = &mut AnswerSink::into(&mut result);
    match Answer::read(answer).map(|(answer, _)| answer) {
        Some(Answer::Ok) => sink.ok(),
        Some(Answer::Int(number)) => sink.int(number),
        Some(Answer::Bulk(text) | Answer::Word(text) | Answer::Error(text)) => {
            sink.bulk(&text[..text.len().min(RESULT_BYTES_MAX)]);
        }
        Some(Answer::Nil | Answer::Array { .. } | Answer::Map { .. }) | None => {}
    }
    result.into()
}

impl Item for Box<Finished> {
    fn fields(&self) -> Fields<'_> {
        let mut fields = self.event.to_fields();
        (fields.numbers[5], fields.numbers[6], fields.bytes[1]) = (self.at.0, self.epoch.0, &self.result);
        fields
    }

    fn from_fields(fields: Fields<'_>) -> Option<Self> {
        let Fields { numbers: [.., at, epoch], bytes: [_, result] } = fields;
        let event = Event::parse(fields)?;
        Some(Box::new(Finished { event, at: LogTime(at), epoch: Epoch(epoch), result: result_of(result) }))
    }

    fn size(&self) -> usize {
        self.event.own_size() + self.event.write().map_or(0, |_| RESULT_SIZE)
    }
}

impl Item for KnownId {
    fn fields(&self) -> Fields<'_> {
        let is_side = u64::from(self.list == List::Side);
        Fields { numbers: [is_side, self.position, self.ts, 0, 0, 0, 0], bytes: [self.id.as_bytes(), &[]] }
    }

    fn from_fields(fields: Fields<'_>) -> Option<Self> {
        let Fields { numbers: [is_side, position, ts, ..], bytes: [id, _] } = fields;
        Some(Self { id: Key::new(id), list: if is_side == 1 { List::Side } else { List::Applied }, position, ts })
    }

    fn size(&self) -> usize {
        2 * (INDEX_OVERHEAD_BYTES + self.id.as_bytes().len())
    }
}
