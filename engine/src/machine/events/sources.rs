//! The sources of a stream: their sequence numbers, gaps and idleness, and the watermark that follows from them.
//!
//! A source's mark advances only over the gapless prefix of its sequence. What arrives behind a gap leaves an *early*
//! record with the mark it promises, which takes effect when the gap is filled or skipped.

use super::event::Gap;
use super::ledger::{AnyLedger, Fields, Item, Ledger, join, push_numbers, split};
use super::valve::{Input, Valve};
use super::{SEQUENCE_MAX, TIMESTAMP_MAX};
use crate::base::time::LogTime;
use crate::machine::table::numbers;

/// The map entry of an early record or a skipped range.
pub(super) const RECORD_BYTES: usize = 96;

#[derive(Debug, Default)]
pub(super) struct Sources {
    valve: Valve,
    states: Vec<Source>,
    /// By source, then twice the sequence number, plus one for a heartbeat.
    early: Ledger<Early>,
    /// Skipped ranges that may still arrive, by source and last sequence number.
    skipped: Ledger<Skipped>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Source {
    heard: LogTime,
    /// Every sequence number through this one has arrived or was skipped.
    through: u64,
    /// The end of the last skipped range that was evicted.
    forgotten: u64,
    /// When it took the place of a retired source, or 0.
    since: LogTime,
}

#[derive(Debug)]
struct Early {
    arrived: LogTime,
    mark: u64,
}

#[derive(Debug)]
struct Skipped {
    first: u64,
}

/// A source and a sequence number, which is 0 if the message has none.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) source: u8,
    pub(super) sequence: u64,
}

/// What is known of a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    No,
    Yes,
    /// It may or may not have arrived.
    Forgotten,
}

fn keys_of(source: u8) -> core::ops::RangeInclusive<u128> {
    join(source.into(), 0)..=join(source.into(), u64::MAX)
}

impl Origin {
    fn event_key(self) -> u128 {
        join(self.source.into(), 2 * self.sequence)
    }
}

impl Sources {
    // ---- inputs ----

    /// Adds the sources of `names` that are new. An empty name is the place of a retired source.
    pub(super) fn declare(&mut self, names: &[Vec<u8>], now: LogTime) {
        self.valve.grow_to(names.len());
        self.states.resize(names.len(), Source::default());
        for (source, name) in (0..).zip(names) {
            if !name.is_empty() && self.valve.reuse(source) {
                self.states[usize::from(source)] = Source { since: now, ..Source::default() };
            }
        }
    }

    /// Forgets a source that has no [early records](Self::has_early).
    pub(super) fn retire(&mut self, source: u8) {
        let skipped: Vec<u128> = self.skipped.range(keys_of(source)).map(|(key, _)| key).collect();
        for key in skipped {
            self.skipped.remove(key);
        }
        self.states[usize::from(source)] = Source::default();
        self.valve.retire(source);
    }

    /// Records activity. If all sources were idle, all become active, or this one would run ahead of the others.
    pub(super) fn hear(&mut self, source: u8, now: LogTime) {
        if self.valve.is_idle() {
            self.valve.restart();
            self.states.iter_mut().for_each(|state| state.heard = now);
        }
        self.valve.set_active(source, true);
        self.states[usize::from(source)].heard = now;
    }

    /// Records an event that was not [seen](Self::seen) before.
    pub(super) fn record_event(&mut self, origin: Origin, mark: u64, now: LogTime) {
        let Origin { source, sequence } = origin;
        let through = &mut self.states[usize::from(source)].through;
        if sequence == 0 {
            return self.record_promise(origin, mark, now);
        } else if sequence > *through + 1 {
            return self.early.insert(origin.event_key(), Early { arrived: now, mark });
        } else if sequence > *through {
            *through = sequence;
        } else if let Some((key, first)) = self.skipped_range(origin) {
            self.skipped.remove(key);
            for (first, last) in [(first, sequence - 1), (sequence + 1, split(key).1)] {
                if first <= last {
                    self.skipped.insert(join(source.into(), last), Skipped { first });
                }
            }
        }
        self.valve.raise(source, mark);
    }

    /// Raises the mark once every event through `origin` has arrived; without a sequence number, every known one.
    pub(super) fn record_promise(&mut self, origin: Origin, mark: u64, now: LogTime) {
        let Some(key) = self.promise_key(origin) else { return self.valve.raise(origin.source, mark) };
        let (arrived, known) = self.early.get(key).map_or((now, 0), |early| (early.arrived, early.mark));
        self.early.insert(key, Early { arrived, mark: mark.max(known) });
    }

    /// Applies one early record that no gap precedes any more; returns whether there was one.
    pub(super) fn advance(&mut self) -> bool {
        let Some((source, key)) = self.next_ready() else { return false };
        let through = &mut self.states[usize::from(source)].through;
        *through = (split(key).1 / 2).max(*through);
        if let Some(early) = self.early.remove(key) {
            self.valve.raise(source, early.mark);
        }
        true
    }

    /// Stops waiting for a gap.
    pub(super) fn skip(&mut self, gap: Gap) {
        self.states[usize::from(gap.source)].through = gap.last;
        self.skipped.insert(join(gap.source.into(), gap.last), Skipped { first: gap.first });
    }

    /// Evicts the oldest skipped ranges until they fit `bytes_max`, those of `source` first.
    pub(super) fn trim(&mut self, source: u8, bytes_max: usize) {
        while self.skipped.bytes() > bytes_max {
            let oldest = self.skipped.range(keys_of(source)).next().or_else(|| self.skipped.first());
            let Some((key, _)) = oldest else { return };
            self.skipped.remove(key);
            let (source, last) = split(key);
            if let Some(state) = usize::try_from(source).ok().and_then(|source| self.states.get_mut(source)) {
                state.forgotten = state.forgotten.max(last);
            }
        }
    }

    pub(super) fn set_idle(&mut self, source: u8) {
        self.valve.set_active(source, false);
    }

    pub(super) fn force_watermark(&mut self, watermark: u64) {
        self.valve.force(watermark);
    }

    // ---- queries ----

    pub(super) fn watermark(&self) -> u64 {
        self.valve.watermark()
    }

    /// Whether any source holds the watermark back.
    pub(super) fn is_any_counting(&self) -> bool {
        self.valve.counting().next().is_some()
    }

    /// Whether anything of a source waits behind a gap.
    pub(super) fn has_early(&self, source: u8) -> bool {
        self.early.range(keys_of(source)).next().is_some()
    }

    /// Whether the index `source` has belonged to the same source since `time`.
    pub(super) fn is_same_since(&self, source: u8, time: LogTime) -> bool {
        self.states.get(usize::from(source)).is_some_and(|state| state.since <= time)
    }

    pub(super) fn seen(&self, origin: Origin) -> Seen {
        let state = &self.states[usize::from(origin.source)];
        if origin.sequence > state.through {
            if self.early.get(origin.event_key()).is_some() { Seen::Yes } else { Seen::No }
        } else if origin.sequence == 0 || self.skipped_range(origin).is_some() {
            Seen::No
        } else if origin.sequence <= state.forgotten {
            Seen::Forgotten
        } else {
            Seen::Yes
        }
    }

    /// Returns the memory that [`Self::record_event`] adds to the held share.
    pub(super) fn event_bytes(&self, origin: Origin) -> usize {
        let is_early = origin.sequence > self.states[usize::from(origin.source)].through + 1;
        if origin.sequence == 0 { self.promise_bytes(origin) } else { RECORD_BYTES * usize::from(is_early) }
    }

    /// The same for [`Self::record_promise`].
    pub(super) fn promise_bytes(&self, origin: Origin) -> usize {
        self.promise_key(origin).filter(|key| self.early.get(*key).is_none()).map_or(0, |_| RECORD_BYTES)
    }

    /// Whether accepting an event can let the buffer drain: it is the next one of a source that has a gap or is the slowest.
    pub(super) fn is_urgent(&self, origin: Origin) -> bool {
        let fills_gap = self.gap(origin.source).is_some_and(|(gap, _)| gap.first == origin.sequence);
        fills_gap || (self.event_bytes(origin) == 0 && self.slowest().any(|source| source == origin.source))
    }

    /// Whether the watermark cannot rise while `source` is active, unless that advances.
    pub(super) fn is_at_watermark(&self, source: u8) -> bool {
        self.valve.inputs()[usize::from(source)].mark == self.watermark()
    }

    /// Returns the first open gap of a source, and when the record behind it arrived.
    pub(super) fn gap(&self, source: u8) -> Option<(Gap, LogTime)> {
        let (key, early) = self.early.range(keys_of(source)).next()?;
        // An event needs all before it; a heartbeat also the one that it names.
        let (first, last) = (self.states[usize::from(source)].through + 1, split(key).1.saturating_sub(1) / 2);
        (first <= last).then_some((Gap { source, first, last }, early.arrived))
    }

    /// Returns a gap that holds the watermark back.
    pub(super) fn blocking_gap(&self) -> Option<Gap> {
        self.slowest().find_map(|source| self.gap(source)).map(|(gap, _)| gap)
    }

    /// Iterates over the active sources, each with its open gap and when that began, or else when it was last heard.
    pub(super) fn awaited(&self) -> impl Iterator<Item = (u8, Option<Gap>, LogTime)> {
        let sources = (0..).zip(self.states.iter().zip(self.valve.inputs()));
        sources.filter(|(_, (_, input))| input.is_active).map(|(source, (state, _))| match self.gap(source) {
            Some((gap, since)) => (source, Some(gap), since),
            None => (source, None, state.heard),
        })
    }

    pub(super) fn can_advance(&self) -> bool {
        self.next_ready().is_some()
    }

    pub(super) fn early_bytes(&self) -> usize {
        self.early.bytes()
    }

    pub(super) fn skipped_bytes(&self) -> usize {
        self.skipped.bytes()
    }

    fn slowest(&self) -> impl Iterator<Item = u8> {
        self.valve.counting().filter(|(_, mark)| *mark == self.watermark()).map(|(source, _)| source)
    }

    fn next_ready(&self) -> Option<(u8, u128)> {
        let sources = if self.early.is_empty() { 0 } else { self.states.len() };
        let mut firsts =
            (0..).take(sources).filter_map(|source| Some((source, self.early.range(keys_of(source)).next()?.0)));
        firsts.find(|(source, _)| self.gap(*source).is_none())
    }

    /// Returns the key of the early record that a promise needs, if it cannot take effect now.
    fn promise_key(&self, Origin { source, sequence }: Origin) -> Option<u128> {
        if sequence == 0 {
            return self.early.range(keys_of(source)).next_back().map(|(key, _)| key | 1);
        }
        (sequence > self.states[usize::from(source)].through).then(|| Origin { source, sequence }.event_key() | 1)
    }

    /// Returns the key and the first number of the skipped range that contains `origin`.
    fn skipped_range(&self, Origin { source, sequence }: Origin) -> Option<(u128, u64)> {
        let (key, range) = self.skipped.range(join(source.into(), sequence)..=*keys_of(source).end()).next()?;
        (range.first <= sequence).then_some((key, range.first))
    }

    // ---- snapshots ----

    pub(super) fn ledgers(&self) -> [&dyn AnyLedger; 2] {
        [&self.early, &self.skipped]
    }

    pub(super) fn ledgers_mut(&mut self) -> [&mut dyn AnyLedger; 2] {
        [&mut self.early, &mut self.skipped]
    }

    pub(super) fn encode_head(&self, out: &mut Vec<u8>) {
        push_numbers(out, &[self.watermark()]);
        for (state, input) in self.states.iter().zip(self.valve.inputs()) {
            let packed = state.since.0 << 2 | u64::from(input.is_retired) << 1 | u64::from(input.is_active);
            push_numbers(out, &[state.heard.0, state.through, state.forgotten, input.mark, packed]);
        }
    }

    /// Writes or removes an item of the ledger with this index. `None` if it is malformed.
    pub(super) fn install_item(&mut self, ledger: u8, key: u128, fields: Option<Fields<'_>>) -> Option<()> {
        match ledger {
            0 if split(key).1 / 2 > SEQUENCE_MAX => None,
            0 => self.early.install(key, fields),
            _ => self.skipped.install(key, fields),
        }
    }

    /// Completes the installed items with the head of `len` sources; returns the rest of `head` too.
    pub(super) fn with_head(self, len: usize, head: &[u8]) -> Option<(Self, &[u8])> {
        let ([watermark], mut rest) = numbers(head)?;
        let (mut states, mut inputs) = (Vec::new(), Vec::new());
        for _ in 0..len {
            let ([heard, through, forgotten, mark, packed], behind) = numbers(rest)?;
            states.push(Source { heard: LogTime(heard), through, forgotten, since: LogTime(packed >> 2) });
            inputs.push(Input { mark, is_active: packed & 1 != 0, is_retired: packed & 2 != 0 });
            rest = behind;
        }
        let Self { early, skipped, .. } = self;
        let is_valid = watermark <= TIMESTAMP_MAX + 1 && states.iter().all(|state| state.through <= SEQUENCE_MAX);
        is_valid.then(|| (Self { valve: Valve::new(watermark, inputs), states, early, skipped }, rest))
    }
}

impl Item for Early {
    fn fields(&self) -> Fields<'_> {
        Fields { numbers: [self.arrived.0, self.mark, 0, 0, 0, 0, 0], ..Fields::default() }
    }

    fn from_fields(fields: Fields<'_>) -> Option<Self> {
        Some(Self { arrived: LogTime(fields.numbers[0]), mark: fields.numbers[1] })
    }

    fn size(&self) -> usize {
        RECORD_BYTES
    }
}

impl Item for Skipped {
    fn fields(&self) -> Fields<'_> {
        Fields { numbers: [self.first, 0, 0, 0, 0, 0, 0], ..Fields::default() }
    }

    fn from_fields(fields: Fields<'_>) -> Option<Self> {
        Some(Self { first: fields.numbers[0] })
    }

    fn size(&self) -> usize {
        RECORD_BYTES
    }
}
