//! Shared definitions: one transition table for many machines, which hold only its name.
//!
//! Machines spread over all groups, so every group holds a copy. A copy lies in the slot of the entry that wrote it, normally
//! the group's first, and serves that slot and the later ones. A write thus depends on a slot other than its own, which is
//! safe for two reasons:
//!
//! 1. Snapshots are installed in slot order. A replica that applies a slot's entries has the records of all earlier slots.
//! 2. After a split, the upper half gets a copy in its first slot.
//!
//! # Bounds
//! `DEFINITIONS_MAX` definitions, with names of up to [`TEXT_BYTES_MAX`] bytes.

use core::any::Any;
use core::ops::Bound::Unbounded;
use std::collections::BTreeSet;

use super::{Chart, Occurrence, TEXT_BYTES_MAX};
use crate::base::ids::Slot;
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Module, Opcode, items, push_item};
use crate::machine::descriptor::{Descriptor, Keys};
use crate::machine::extension::{Encoded, open};
use crate::machine::growth::record_bytes;
use crate::machine::keys::kv::digest_of_record;
use crate::machine::leases::lease::shown;
use crate::machine::module::{Context, ModuleState};
use crate::machine::table::{AnyTable as _, Changed, Divisible, Record, Table, Totals};
use crate::machine::versions::codec::key_in;

const CREATE: u8 = 0;
const REPLACE: u8 = 1;
const DELETE: u8 = 2;
const READ: u8 = 3;

const DEFINITIONS_MAX: usize = 1024;

/// What to do if a definition of the same name has other rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IfDifferent {
    /// Answer `CONFLICT`.
    Refuse,
    /// Replace it, unless the new rules lack one of its states, or it is from a later replacement.
    Replace {
        /// The sender's Unix time in nanoseconds. Concurrent replacements reach groups in any order, and the latest wins in all.
        wall_ns: i64,
    },
}

/// Builds the command that stores a definition in the partition with these slots. Send one to each partition, without a request
/// id or fencing token. Repeating it is harmless.
#[must_use]
pub fn share(partition: SlotRange, name: &[u8], chart: &Chart<'_>, if_different: IfDifferent) -> Encoded {
    let mut bytes = Vec::new();
    chart.encode(&mut bytes);
    let (verb, wall_ns) = match if_different {
        IfDifferent::Refuse => (CREATE, 0),
        IfDifferent::Replace { wall_ns } => (REPLACE, wall_ns),
    };
    Encoded::new((Module::Definitions, verb), key_in(partition.first), &pair(name, &bytes), None).with_time(wall_ns)
}

/// Builds the command that deletes a definition from one partition; see [`share`].
#[must_use]
pub fn unshare(partition: SlotRange, name: &[u8]) -> Encoded {
    Encoded::new((Module::Definitions, DELETE), key_in(partition.first), &pair(name, b""), None)
}

/// Builds the read of a definition as TOML, or without a name, of the names of all definitions. It goes to slot 0.
#[must_use]
pub fn read(name: Option<&[u8]>) -> Encoded {
    Encoded::new((Module::Definitions, READ), key_in(Slot(0)), name.unwrap_or_default(), None)
}

/// Builds the command that applies an event to `machine` under a shared definition, and creates the machine if needed.
/// `received_ns` replaces the time of the event; unlike that, it may differ between the retries of one request.
#[must_use]
pub fn apply_using(machine: &[u8], event: &Occurrence<'_>, definition: &[u8], received_ns: Option<i64>) -> Encoded {
    let mut bytes = Vec::new();
    event.encode(&mut bytes);
    Encoded::new((Module::Automata, 0), machine, &pair(definition, &bytes), None).with_time(received_ns.unwrap_or(0))
}

/// Returns a write of this module as the words of a client command.
#[must_use]
pub fn describe_entry(command: &Command<'_>) -> Option<Vec<Vec<u8>>> {
    let words = |words: &[&[u8]]| words.iter().map(|word| word.to_vec()).collect::<Vec<_>>();
    if let Some((name, event)) = using(command).map(|(name, _)| name).zip(Occurrence::of(command)) {
        let mut args = words(&[b"SM.APPLY", command.key, event.event]);
        args.extend(event.value.iter().flat_map(|value| words(&[b"VALUE", value.to_string().as_bytes()])));
        args.extend(words(&[b"AT", event.at_ns.to_string().as_bytes(), b"USING", name]));
        return Some(args);
    }
    let (verb, arguments) = open(command, Module::Definitions)?;
    let (name, chart) = split(arguments)?;
    if verb == DELETE {
        return Some(words(&[b"SM", b"UNSHARE", name]));
    }
    let mut args = words(&[b"SM", b"SHARE", name, Chart::read(chart)?.to_toml().as_bytes()]);
    args.extend((verb == REPLACE).then(|| b"REPLACE".to_vec()));
    Some(args)
}

/// Returns the definition that a command of [`apply_using`] names, and its encoded event.
pub(super) fn using<'a>(command: &Command<'a>) -> Option<(&'a [u8], &'a [u8])> {
    split(open(command, Module::Automata)?.1)
}

/// Whether a command must reach every group of its partition.
pub(crate) fn is_group_wide(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Definitions, verb) if verb != READ)
}

fn pair(name: &[u8], content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    push_item(&mut bytes, name);
    bytes.extend_from_slice(content);
    bytes
}

/// Undoes [`pair`], if the name is valid.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let name = items(bytes).next().filter(|name| (1..=TEXT_BYTES_MAX).contains(&name.len()))?;
    Some((name, &bytes[4 + name.len()..]))
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const SHARE: Descriptor =
        Descriptor { is_valid: Some(is_valid), ..Descriptor::write("sm|share", Keys::All, record_bytes) };
    match open(command, Module::Definitions)?.0 {
        CREATE | REPLACE => Some(&SHARE),
        DELETE => Some(&Descriptor { name: "sm|unshare", growth: |_| 0, ..SHARE }),
        READ => Some(&const { Descriptor { is_valid: Some(is_valid), ..Descriptor::read("sm|shared", Keys::All) } }),
        _ => None,
    }
}

fn is_valid(command: &Command<'_>) -> bool {
    let content = || split(command.arguments()).map(|(_, content)| content);
    command.nested().next().is_none()
        && match command.subcommand() {
            READ => true,
            DELETE => content() == Some(&[]),
            _ => content().and_then(Chart::read).is_some_and(|chart| chart.fault().is_none()),
        }
}

/// The shared definitions of one group.
#[derive(Debug, Default)]
pub(in crate::machine) struct Definitions(Table<Definition>);

/// One copy of a definition.
#[derive(Clone, Debug)]
pub(super) struct Definition {
    chart: Box<[u8]>,
    digest: u64,
    /// Of the latest replacement, or 0.
    wall_ns: i64,
}

impl Definition {
    fn new(chart: &[u8], wall_ns: i64) -> Option<Self> {
        Chart::read(chart).map(|_| Self {
            chart: chart.into(),
            digest: digest_of_record(Self::KIND, b"", chart),
            wall_ns,
        })
    }

    pub(super) fn chart(&self) -> Chart<'_> {
        Chart::read(&self.chart).expect("read before it was kept")
    }

    /// Returns a number that changes with the rules.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }
}

impl Record for Definition {
    const KIND: u8 = 32;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.wall_ns.to_le_bytes());
        out.extend_from_slice(&self.chart);
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (wall_ns, chart) = bytes.split_first_chunk()?;
        Self::new(chart, i64::from_le_bytes(*wall_ns))
    }

    fn due(&self) -> Option<LogTime> {
        None
    }
}

impl Definitions {
    /// Returns the copy that serves `slot`.
    pub(super) fn get(&self, slot: Slot, name: &[u8]) -> Option<&Definition> {
        self.0.slots(..=slot).rev().find_map(|slot| self.0.get(slot, name))
    }

    /// Returns the names of the definitions that serve `slot`.
    fn names(&self, slot: Slot) -> BTreeSet<&[u8]> {
        let copies = self.0.slots(..=slot).flat_map(|slot| self.0.range(slot, (Unbounded, Unbounded)));
        copies.map(|(name, _)| name).collect()
    }

    /// Returns why `new` cannot be stored, if it cannot. That depends on no later slot.
    fn refuse(&self, (slot, name): (Slot, &[u8]), new: &Definition, verb: u8) -> Option<String> {
        let Some(old) = self.get(slot, name) else {
            let is_full = self.0.len_of(slot) >= DEFINITIONS_MAX || self.0.is_full(slot);
            return is_full.then(|| "ERR there are too many shared definitions; delete one with SM UNSHARE".to_owned());
        };
        let name = shown(name);
        if verb == CREATE && old.chart != new.chart {
            return Some(format!("CONFLICT the shared definition {name} has other rules; add REPLACE to change them"));
        } else if new.wall_ns < old.wall_ns {
            return Some(format!("CONFLICT {name} was replaced at a later time; retry, and compare the nodes' clocks"));
        }
        let state = shown(old.chart().states().find(|state| !new.chart().has(state))?);
        Some(format!("CONFLICT the new rules lack state {state} of {name}; keep that state, or use another name"))
    }
}

impl ModuleState for Definitions {
    fn table(&self) -> &dyn Divisible {
        &self.0
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        &mut self.0
    }

    fn totals(&self) -> Totals {
        self.0.totals()
    }

    fn inherit(&mut self, source: &mut dyn Any, slots: SlotRange, _delay_ns: u64) -> Result<(), Changed> {
        let source: &Self = source.downcast_ref().expect("the same module");
        // Storing digests a record anew, which would hide damage.
        source.0.slots(..slots.first).try_for_each(|slot| source.0.take(slot, &mut |_, _, _| {}))?;
        for name in source.names(slots.first).into_iter().filter(|name| source.0.get(slots.first, name).is_none()) {
            self.0.change(slots.first, name, |copy| *copy = source.get(slots.first, name).cloned());
        }
        Ok(())
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let (slot, verb) = (context.at.slot, command.subcommand());
        let Some((name, chart)) = split(command.arguments()) else { return answer.error("ERR malformed definition") };
        let unchanged = self.get(slot, name).filter(|old| *old.chart == *chart);
        let new = Definition::new(chart, unchanged.map_or(command.time, |old| old.wall_ns.max(command.time)));
        if let Some(refusal) = new.as_ref().and_then(|new| self.refuse((slot, name), new, verb)) {
            return answer.error(&refusal);
        }
        // A merged group has a copy from each of its sources.
        for later in self.0.slots(slot..).collect::<Vec<_>>() {
            self.0.change(later, name, |copy| *copy = None);
        }
        self.0.change(slot, name, |copy| *copy = new);
        answer.ok();
    }

    fn read(&self, _time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let (slot, name) = (slot_of(command.key), command.arguments());
        if name.is_empty() {
            let names = self.names(slot);
            answer.array(names.len());
            names.into_iter().for_each(|name| answer.bulk(name));
        } else if let Some(definition) = self.get(slot, name) {
            answer.bulk(definition.chart().to_toml().as_bytes());
        } else {
            answer.nil();
        }
    }
}
