//! The logged records of one group: slot clocks, keys and rules.
//!
//! # Invariants
//! Every dot in a key's `ahead` has a marker record, so that the tombstone goes when the log reaches that dot.

use core::ops::Bound;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::clock::{Actor, Dot, SlotClock};
use super::codec;
use super::key::KeyState;
use super::rule::Rule;
use super::write::{Operation, Write};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::module::{Context, ModuleState};
use crate::machine::table::{self, AnyTable as _, Divisible, Table, Totals};

/// The pub/sub channel that gets `key stored-vector write-vector` for each conflict.
const CONFLICT_CHANNEL: &[u8] = b"vv:conflict";

/// The answer to a client request that has reached the log: hosts serve those before routing, unless they are wrapped.
const WRAPPED: &str = "ERR VV commands take no request id or lease token, and need a daemon; nothing was done";

/// The first byte of a record's name. Keys and rules continue with the key, markers with a dot and the key.
const CLOCK: u8 = 0;
const KEY: u8 = 1;
const RULE: u8 = 2;
const MARKER: u8 = 3;

/// The owner under which the table indexes keys with several siblings.
const CONFLICTED: &[u8] = b"conflicted";

#[derive(Debug, Default)]
pub(crate) struct Store {
    table: Table<Record>,
    /// Conflicts in the entries that this replica has applied. Not part of the replicated state.
    conflicts: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum Record {
    Clock(SlotClock),
    Key(Box<KeyState>),
    Rule(Rule),
    Marker,
}

impl Store {
    pub(crate) fn clock(&self, slot: Slot) -> &SlotClock {
        if let Some(Record::Clock(clock)) = self.table.get(slot, &[CLOCK]) { clock } else { SlotClock::EMPTY }
    }

    pub(crate) fn key(&self, slot: Slot, key: &[u8]) -> Option<&KeyState> {
        if let Some(Record::Key(state)) = self.table.get(slot, &name(KEY, key)) { Some(state) } else { None }
    }

    pub(crate) fn has_value(&self, slot: Slot, key: &[u8]) -> bool {
        self.key(slot, key).is_some_and(has_value)
    }

    pub(crate) fn rule(&self, slot: Slot, key: &[u8]) -> &Rule {
        if let Some(Record::Rule(rule)) = self.table.get(slot, &name(RULE, key)) { rule } else { &Rule::Siblings }
    }

    /// Iterates over the keys that have several siblings.
    pub(crate) fn conflicted(&self) -> impl Iterator<Item = (Slot, &[u8])> {
        self.table.owned_by(CONFLICTED).filter_map(|(slot, name, _)| Some((slot, name.strip_prefix(&[KEY])?)))
    }

    /// Iterates over the keys of a slot that have a value, in order, from `start` on.
    pub(in crate::machine) fn keys_from<'a>(
        &'a self,
        slot: Slot,
        start: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyState)> + use<'a> {
        let start = start.map(|key| name(KEY, key));
        let records = self.table.range(slot, (start.as_ref().map(Vec::as_slice), Bound::Excluded(&[KEY + 1])));
        records.filter_map(|(name, record)| {
            let Record::Key(state) = record else { return None };
            has_value(state).then_some((name.get(1..)?, &**state))
        })
    }

    /// Answers the row of a key in a listing.
    pub(in crate::machine) fn answer_summary(&self, state: &KeyState, key: &[u8], answer: &mut AnswerSink<'_>) {
        answer.map(4);
        answer.word("name");
        answer.bulk(key);
        answer.word("siblings");
        answer.count(state.siblings().len());
        answer.word("conflicts");
        answer.int(i64::try_from(state.conflicts()).unwrap_or(i64::MAX));
        answer.word("policy");
        answer.bulk(self.rule(slot_of(key), key).to_string().as_bytes());
    }

    /// Whether retiring the actors that precede `floor` would free anything in `slot`.
    pub(crate) fn has_before(&self, slot: Slot, floor: Actor) -> bool {
        self.clock(slot).clock().dots().any(|dot| dot.actor.precedes(floor))
            || self.markers(slot, Actor::first_of(floor.node), Dot { actor: floor, n: 0 }).next().is_some()
    }

    pub(crate) fn has_slot(&self, slot: Slot) -> bool {
        self.table.has(slot)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    pub(crate) fn is_full(&self, slot: Slot) -> bool {
        self.table.is_full(slot)
    }

    pub(crate) fn conflict_count(&self) -> u64 {
        self.conflicts
    }

    /// Edits each key once, as an edit costs as much as the key's siblings are long.
    fn apply_writes(&mut self, context: &mut Context<'_>, actor: Actor, writes: &[Write]) {
        let slot = context.at.slot;
        let before = self.clock(slot).clone();
        let (mut logged, mut by_key) = (before.clone(), BTreeMap::<&[u8], Vec<(Dot, &Write)>>::new());
        for write in writes {
            let dot = Dot { actor, n: write.n };
            if !logged.covers(dot) {
                logged.advance(dot);
                by_key.entry(&write.key).or_default().push((dot, write));
            }
        }
        for (key, writes) in by_key {
            self.conflicts += self.edit(slot, key, &logged, |state| {
                let (mut reached, mut conflicts) = (before.clone(), 0);
                for (dot, write) in writes {
                    reached.advance(dot);
                    let stored = state.counts().clone();
                    if state.apply(dot, write, &reached) {
                        conflicts += 1;
                        let vectors =
                            format!(" {} {}", stored.aligned_with(&write.counts), write.counts.aligned_with(&stored));
                        context.publish(CONFLICT_CHANNEL.to_vec(), [key, vectors.as_bytes()].concat());
                    }
                    state.compact(&reached);
                }
                conflicts
            });
        }
        let end = Dot { actor, n: logged.clock().get(actor).saturating_add(1) };
        self.commit(slot, logged, actor, end);
    }

    /// Stores a slot clock, and drops the tombstones for the dots from `first` up to `end`, which it now covers.
    fn commit(&mut self, slot: Slot, logged: SlotClock, first: Actor, end: Dot) {
        for marker in self.markers(slot, first, end).map(<[u8]>::to_vec).collect::<Vec<_>>() {
            self.table.change(slot, &marker, |record| *record = None);
            self.edit(slot, marker.get(MARKER_PREFIX_BYTES..).unwrap_or_default(), &logged, |_| ());
        }
        self.table.change(slot, &[CLOCK], |record| *record = Some(Record::Clock(logged)));
    }

    fn edit<T>(&mut self, slot: Slot, key: &[u8], logged: &SlotClock, edit: impl FnOnce(&mut KeyState) -> T) -> T {
        let mut ahead = Vec::new();
        let result = self.table.change(slot, &name(KEY, key), |record| {
            let mut state = if let Some(Record::Key(state)) = record.take() { state } else { Box::default() };
            let result = edit(&mut state);
            if state.compact(logged) {
                ahead.extend(state.ahead().dots());
                *record = Some(Record::Key(state));
            }
            result
        });
        for dot in ahead {
            self.table.change(slot, &marker(dot, key), |record| *record = Some(Record::Marker));
        }
        result
    }

    fn markers(&self, slot: Slot, first: Actor, end: Dot) -> impl Iterator<Item = &[u8]> {
        let (start, end) = (marker(Dot { actor: first, n: 0 }, b""), marker(end, b""));
        self.table.range(slot, (Bound::Included(&start), Bound::Excluded(&end))).map(|(name, _)| name)
    }
}

fn has_value(state: &KeyState) -> bool {
    !state.siblings().is_empty() || state.total().is_some()
}

impl ModuleState for Store {
    fn table(&self) -> &dyn Divisible {
        &self.table
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        &mut self.table
    }

    fn totals(&self) -> Totals {
        self.table.totals()
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let Some(operation) = Operation::of(command) else { return answer.error(WRAPPED) };
        let slot = context.at.slot;
        match operation {
            Operation::Writes { actor, writes } => self.apply_writes(context, actor, &writes),
            Operation::SetRule(rule) => {
                let stored = (rule != Rule::Siblings).then_some(Record::Rule(rule));
                self.table.change(slot, &name(RULE, command.key), |record| *record = stored);
            }
            Operation::Retire(floor) => {
                let mut logged = self.clock(slot).clone();
                logged.retire(floor);
                self.commit(slot, logged, Actor::first_of(floor.node), Dot { actor: floor, n: 0 });
            }
            Operation::Reset(seen) => {
                let logged = self.clock(slot).clone();
                self.edit(slot, command.key, &logged, |state| state.reset(&seen, &logged));
            }
            Operation::Barrier => {}
        }
        answer.ok();
    }

    fn read(&self, _time: LogTime, _command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        answer.error(WRAPPED);
    }
}

impl table::Record for Record {
    const KIND: u8 = 24;

    fn encode(&self, out: &mut Vec<u8>) {
        codec::encode_into(self, out);
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes)
    }

    fn due(&self) -> Option<LogTime> {
        None
    }

    fn owner(&self) -> Option<&[u8]> {
        matches!(self, Self::Key(state) if state.siblings().len() > 1).then_some(CONFLICTED)
    }

    /// Encoded numbers are much shorter than those in memory.
    fn reserved_bytes(&self) -> usize {
        match self {
            Self::Key(state) => size_of::<KeyState>() + 2 * size_of_val(state.siblings()) + 64,
            Self::Clock(logged) => 2 * size_of::<Dot>() * logged.clock().dots().len(),
            Self::Rule(_) | Self::Marker => 0,
        }
    }
}

fn name(prefix: u8, key: &[u8]) -> Vec<u8> {
    [&[prefix], key].concat()
}

const MARKER_PREFIX_BYTES: usize = 1 + 2 + 3 * 8;

/// Big-endian, so that markers sort like their dots.
fn marker(Dot { actor, n }: Dot, key: &[u8]) -> Vec<u8> {
    let numbers = [actor.incarnation.0, actor.loss_gen, n].map(u64::to_be_bytes);
    [&[MARKER], &actor.node.0.to_be_bytes()[..], numbers.as_flattened(), key].concat()
}
