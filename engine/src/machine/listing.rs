//! Lists state machines, instances, delay-buffer streams and versioned keys by name, a page at a time.
//!
//! Each group answers with its first names after the cursor, and [`Listing::merge`] keeps the first of all those. The cursor is
//! a name, so it stays valid across failovers, splits and merges. A name that exists throughout is listed exactly once.
//!
//! # Bounds
//! A page has at most [`COUNT_MAX`] names. The answers of all partitions take about 4 MiB, and at least one name each.

use core::ops::Bound::{self, Excluded, Included, Unbounded};
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::registry::Modules;
use crate::base::ids::Slot;
use crate::base::slots::{SlotRange, slot_of};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::automaton::Automata;
use crate::machine::command::{Command, Module, Opcode};
use crate::machine::custom::Instances;
use crate::machine::descriptor::{Descriptor, Keys, NamedKeys, UNKNOWN};
use crate::machine::events::Streams;
use crate::machine::extension::{Encoded, open};
use crate::machine::versions::codec;
use crate::machine::versions::store::Store;

const MACHINES: u8 = Listed::Machines as u8;
const STREAMS: u8 = Listed::Streams as u8;
const VERSIONED_KEYS: u8 = Listed::VersionedKeys as u8;
const MACHINE_INFO: u8 = 3;
const INSTANCES: u8 = Listed::Instances as u8;

/// Most names in one page.
pub const COUNT_MAX: usize = 1000;
const ALL_BYTES_MAX: usize = 4 << 20;
const GROUP_BYTES_MAX: usize = 256 << 10;

/// What a listing shows. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Listed {
    /// State machines, with their states.
    Machines = 0,
    /// Streams of the delay buffer, with their counters.
    Streams = 1,
    /// Versioned keys that have reached the log.
    VersionedKeys = 2,
    /// Instances of the application's state machines.
    Instances = 4,
}

/// The query for one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing<'a> {
    prefix: &'a [u8],
    #[serde(borrow)]
    after: Option<&'a [u8]>,
    count: usize,
    /// Each partition gets its share of the bytes.
    partition_count: usize,
}

impl<'a> Listing<'a> {
    /// Asks for up to `count` names that begin with `prefix` and follow `after`, in a cluster of so many partitions.
    #[must_use]
    pub fn new(prefix: &'a [u8], after: Option<&'a [u8]>, count: usize, partition_count: usize) -> Self {
        Self { prefix, after, count, partition_count }
    }

    /// Builds the read for the partition with these slots.
    #[must_use]
    pub fn build(&self, listed: Listed, partition: SlotRange) -> Encoded {
        Encoded::new((Module::Listing, listed as u8), codec::key_in(partition.first), &codec::encode(self), None)
    }

    /// Combines the answers of all partitions into a map: up to `count` `items`, and the name to continue after as `next`,
    /// or nil at the end. If one answer is an error, so is the result.
    #[must_use]
    pub fn merge(answers: &[&[u8]], count: usize) -> Vec<u8> {
        let mut rows = Vec::new();
        for answer in answers {
            let Some((Answer::Array { count, mut rest }, _)) = Answer::read(answer) else { return answer.to_vec() };
            rows.extend((0..count).map_while(|_| Row::take(&mut rest)));
        }
        rows.sort_unstable_by_key(|row| row.name);
        // Beyond the last row of a group that has more, names may be missing.
        let cut = rows.iter().position(|row| row.has_more).map(|position| position + 1);
        let page = &rows[..cut.unwrap_or(rows.len()).min(count)];
        let mut out = Vec::new();
        let answer = &mut AnswerSink::into(&mut out);
        answer.map(2);
        answer.word("next");
        match page.last().filter(|_| cut.is_some() || page.len() < rows.len()) {
            Some(last) => answer.bulk(last.name),
            None => answer.nil(),
        }
        answer.word("items");
        answer.array(page.len());
        page.iter().for_each(|row| answer.whole(row.item));
        out
    }

    /// Answers for one group. `names` iterates over the records of a slot in order, from a bound on.
    fn answer<'r, R, I: Iterator<Item = (&'r [u8], R)>>(
        &self,
        (slots, names): (SlotRange, impl Fn(Slot, Bound<&[u8]>) -> I),
        write_item: impl Fn(R, &[u8], &mut AnswerSink<'_>),
        answer: &mut AnswerSink<'_>,
    ) {
        let start = self.after.filter(|after| *after >= self.prefix).map_or(Included(self.prefix), Excluded);
        let count = self.count.clamp(1, COUNT_MAX);
        // One more than a page, to know whether there are more.
        let mut first = BTreeMap::new();
        for slot in slots.slots() {
            for (name, record) in names(slot, start).take_while(|(name, _)| name.starts_with(self.prefix)) {
                first.insert(name, record);
                if first.len() > count + 1 && first.pop_last().is_some_and(|(last, _)| last == name) {
                    break;
                }
            }
        }
        let bytes_max = (ALL_BYTES_MAX / self.partition_count.max(1)).min(GROUP_BYTES_MAX);
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while rows.len() < count
            && bytes <= bytes_max
            && let Some((name, record)) = first.pop_first()
        {
            let mut item = Vec::new();
            write_item(record, name, &mut AnswerSink::into(&mut item));
            bytes += name.len() + item.len();
            rows.push((name, item));
        }
        answer.array(rows.len());
        for (position, (name, item)) in rows.iter().enumerate() {
            Row { name, has_more: position + 1 == rows.len() && !first.is_empty(), item }.write(answer);
        }
    }
}

/// One name in the answer of a group.
struct Row<'a> {
    name: &'a [u8],
    /// Whether the group has left out the names after this one.
    has_more: bool,
    /// An encoded answer.
    item: &'a [u8],
}

impl<'a> Row<'a> {
    fn write(&self, answer: &mut AnswerSink<'_>) {
        answer.array(3);
        answer.bulk(self.name);
        answer.int(self.has_more.into());
        answer.bulk(self.item);
    }

    fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let (Answer::Array { count: 3, rest }, _) = Answer::read(bytes)? else { return None };
        let (Answer::Bulk(name), rest) = Answer::read(rest)? else { return None };
        let (Answer::Int(has_more), rest) = Answer::read(rest)? else { return None };
        let (Answer::Bulk(item), rest) = Answer::read(rest)? else { return None };
        *bytes = rest;
        Some(Self { name, has_more: has_more != 0, item })
    }
}

/// Builds the read of a machine's state and rules.
#[must_use]
pub fn machine_info(machine: &[u8]) -> Encoded {
    Encoded::new((Module::Listing, MACHINE_INFO), machine, b"", None)
}

/// Whether a command must reach every group of its partition.
pub(crate) fn is_group_wide(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Listing, subcommand) if subcommand != MACHINE_INFO)
}

pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const LIST: Descriptor =
        Descriptor { is_valid: Some(|list| list.nested().next().is_none()), ..Descriptor::read("sm|list", Keys::All) };
    Some(match open(command, Module::Listing)?.0 {
        MACHINES => &LIST,
        STREAMS => &Descriptor { name: "event|list", ..LIST },
        VERSIONED_KEYS => &Descriptor { name: "vv|list", ..LIST },
        INSTANCES => &Descriptor { name: "machine|list", ..LIST },
        MACHINE_INFO => &Descriptor { name: "sm.info", keys: Keys::Name, named_keys: NamedKeys::Errors, ..LIST },
        _ => return None,
    })
}

/// Answers a read from the modules of the group with these slots.
pub(super) fn read(modules: &Modules, slots: SlotRange, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let (machines, streams, store) = (modules.get::<Automata>(), modules.get::<Streams>(), modules.get::<Store>());
    match (command.subcommand(), postcard::from_bytes::<Listing<'_>>(command.arguments())) {
        (MACHINE_INFO, _) => {
            let (slot, name) = (slot_of(command.key), command.key);
            let Some(machine) = machines.get(slot, name) else { return answer.nil() };
            machine.answer_info((slot, name), modules.get(), answer);
        }
        (MACHINES, Ok(listing)) => {
            let names = |slot, start: Bound<&[u8]>| machines.range(slot, (start, Unbounded));
            listing.answer((slots, names), |machine, name, answer| machine.answer_summary(name, answer), answer);
        }
        (STREAMS, Ok(listing)) => {
            let names = |slot, start: Bound<&[u8]>| streams.counts_from(slot, start);
            listing.answer((slots, names), |counts, name, answer| counts.answer_summary(name, answer), answer);
        }
        (VERSIONED_KEYS, Ok(listing)) => {
            let names = |slot, start: Bound<&[u8]>| store.keys_from(slot, start);
            listing.answer((slots, names), |key, name, answer| store.answer_summary(key, name, answer), answer);
        }
        (INSTANCES, Ok(listing)) => {
            let names = |slot, start: Bound<&[u8]>| modules.get::<Instances>().range(slot, start);
            listing.answer((slots, names), |instance, key, answer| instance.answer_info(key, answer), answer);
        }
        _ => answer.error(UNKNOWN),
    }
}
