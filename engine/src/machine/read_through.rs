//! The records and entries of read-through keys, whose truth is in a database.
//!
//! An absent read-through key is unknown, unless a [`Pin`] says otherwise. Only leaders know which keys are read-through, and
//! decide everything: a replica just keeps the pins, inserts loaded rows, and postpones the expiry of pinned keys.
//!
//! No entry here is a change for sinks, feeds, caches or keyspace events, as none names a write. No pin depends on a key, so
//! a replica that is installing a snapshot has the right ones. Their [write sets](WriteSet) come again at the end of their slot.

mod write_set;
mod writes;

use core::ops::Bound;

use super::answer::{Answer, AnswerSink};
use super::collections;
use super::command::{Change, Command, Flags, Module, Op, Opcode, count_items, items, push_item};
use super::descriptor::{Descriptor, Keys, UNKNOWN};
use super::extension::Encoded;
use super::extension::eviction::is_eviction;
use super::keys::commands::text_bytes;
use super::keys::kv::FIELD_OVERHEAD_BYTES;
use super::keys::stored::StoredValue;
use super::module::{Context, ModuleState};
use super::registry::{Target, family_of};
use super::table::{Divisible, Record, Table, Totals};
use crate::base::ids::{LogIndex, Slot};
use crate::base::planted;
use crate::base::time::LogTime;

use write_set::Part;
pub use write_set::{Unstored, WriteSet};
pub(super) use writes::Writes;
pub(crate) use writes::record_lost;

const PIN: u8 = 0;
const UNPIN: u8 = 1;
const LOAD_TEXT: u8 = 2;
const LOAD_HASH: u8 = 3;
const TRACK: u8 = 4;
const REPIN: u8 = 5;

/// A flag in the byte of a pin.
const STALE: u8 = 0x80;
/// Another such flag.
const EXPIRES_ROW: u8 = 0x40;

/// The code of the error for a request that needed the database in vain. It has had no effect.
pub(crate) const LOAD_FAILED: &str = "LOADFAILED";
/// A leader of the previous release answers this just after it starts.
const NEEDS_UPGRADE: &str =
    "ERR keys that match sink.read_through need feature version 4; run `quorate upgrade finalize`";

const COLLECTION: &str =
    "ERR the database stores only strings and hashes, so a key that matches sink.read_through holds no collection";
const ALREADY_EXPIRED: &str = "ERR a key that matches sink.read_through takes no expiry in the past; use CACHE.EVICT to drop \
    its copy, or DEL to delete its row";

/// By subcommand.
const COMMANDS: &[Descriptor] = &[
    PINS,
    SILENT,
    Descriptor { growth: text_bytes, ..SILENT },
    Descriptor {
        is_valid: Some(|load| count_items(load.arguments()).is_some_and(|count| count > 0 && count.is_multiple_of(2))),
        growth: |load| text_bytes(load) + FIELD_OVERHEAD_BYTES * (items(load.arguments()).count() / 2),
        ..SILENT
    },
    PINS,
    Descriptor { is_valid: Some(|pin| Pinned::decode(pin.arguments()).is_some()), ..SILENT },
];

const PINS: Descriptor = Descriptor { is_valid: Some(|pin| Pin::decode(pin.arguments()).is_some()), ..SILENT };
const SILENT: Descriptor = Descriptor { records: |_, _| {}, ..Descriptor::internal(Keys::Name) };

pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    COMMANDS.get(usize::from(command.subcommand()))
}

/// Why the database is not asked about a key, and what its absence means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pin {
    /// It has no row. Nothing was written.
    Missing = 0,
    /// It may have been written without a load. If it is absent, that write has not run, and the key is unknown.
    Blind = 1,
    /// It may have been written. If it is absent, its row is to be deleted.
    Known = 2,
    /// It had no row, and may have been written. If it is absent, no write has created it, and no row is to be deleted.
    Vacant = 3,
}

impl Pin {
    fn decode(bytes: &[u8]) -> Option<Self> {
        [Self::Missing, Self::Blind, Self::Known, Self::Vacant].into_iter().find(|pin| bytes == [*pin as u8])
    }
}

#[derive(Debug)]
struct Pinned {
    pin: Pin,
    /// Whether the unwritten parts of the copy may differ from the row. The leader then drops the copy with the pin.
    is_stale: bool,
    /// Whether the row has the deadline of the key. A change of that is then a write, and an expiry need not wait for the sink.
    expires_row: bool,
    /// Without one, the whole value is stored.
    write_set: Option<WriteSet>,
}

impl Pinned {
    /// Returns the write set of a key that `entry` pins. Under an `earlier` pin without one, anything may have been written.
    fn write_set_after(earlier: Option<Self>, entry: LogIndex) -> WriteSet {
        let mut new = WriteSet::new(entry);
        if earlier.is_some() {
            new.record(Part::Whole, entry);
        }
        earlier.and_then(|earlier| earlier.write_set).unwrap_or(new)
    }
}

impl Record for Pinned {
    const KIND: u8 = 46;

    fn encode(&self, out: &mut Vec<u8>) {
        out.push(
            self.pin as u8 | if self.is_stale { STALE } else { 0 } | if self.expires_row { EXPIRES_ROW } else { 0 },
        );
        self.write_set.iter().for_each(|set| set.encode(out));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (pin, rest) = bytes.split_first()?;
        let write_set = if rest.is_empty() { None } else { Some(WriteSet::decode(rest)?) };
        Some(Self {
            pin: Pin::decode(&[pin & !(STALE | EXPIRES_ROW)])?,
            is_stale: pin & STALE != 0,
            expires_row: pin & EXPIRES_ROW != 0,
            write_set,
        })
    }

    fn due(&self) -> Option<LogTime> {
        None
    }
}

/// The pins of one group, by key.
#[derive(Debug, Default)]
pub(crate) struct PinTable(Table<Pinned>);

impl PinTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, slot: Slot, key: &[u8]) -> Option<Pin> {
        self.0.get(slot, key).map(|pinned| pinned.pin)
    }

    /// Whether a key is pinned for a write.
    pub(crate) fn is_written(&self, slot: Slot, key: &[u8]) -> bool {
        self.get(slot, key).is_some_and(|pin| pin != Pin::Missing)
    }

    pub(crate) fn is_stale(&self, slot: Slot, key: &[u8]) -> bool {
        self.0.get(slot, key).is_some_and(|pinned| pinned.is_stale)
    }

    pub(crate) fn expires_row(&self, slot: Slot, key: &[u8]) -> bool {
        self.0.get(slot, key).is_some_and(|pinned| pinned.expires_row)
    }

    /// Whether a key must outlive its deadline. Under [`Pin::Blind`], its absence would bring back the row that it has replaced.
    pub(super) fn postpones_expiry(&self, slot: Slot, key: &[u8]) -> bool {
        self.0.get(slot, key).is_some_and(|pinned| !pinned.expires_row || pinned.pin == Pin::Blind)
    }

    pub(crate) fn write_set(&self, slot: Slot, key: &[u8]) -> Option<&WriteSet> {
        self.0.get(slot, key)?.write_set.as_ref()
    }

    pub(crate) fn write_sets(&self) -> impl Iterator<Item = &WriteSet> {
        self.0.iter().filter_map(|(_, _, pinned)| pinned.write_set.as_ref())
    }

    /// Adds to the write set of a key, if it has one.
    pub(super) fn record(&mut self, slot: Slot, key: &[u8], parts: &[Part<'_>], entry: LogIndex) {
        self.0.change(slot, key, |pinned| {
            if let Some(Pinned { write_set: Some(set), .. }) = pinned {
                parts.iter().for_each(|part| set.record(*part, entry));
            }
        });
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Pin)> {
        self.0.iter().map(|(_, key, pinned)| (key, pinned.pin))
    }

    /// Returns up to `max` keys of a slot that may have been written, in order, from the first one behind `after` on.
    pub(crate) fn written_behind(&self, slot: Slot, after: Option<&[u8]>, max: usize) -> Vec<Box<[u8]>> {
        let pins = self.0.range(slot, (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        pins.filter(|(_, pinned)| pinned.pin != Pin::Missing).take(max).map(|(key, _)| Box::from(key)).collect()
    }
}

impl ModuleState for PinTable {
    fn table(&self) -> &dyn Divisible {
        &self.0
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        &mut self.0
    }

    fn totals(&self) -> Totals {
        Totals { has_pins: !self.is_empty(), ..self.0.totals() }
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let (slot, key, value) = (context.at.slot, command.key, command.arguments());
        let had_flag = self.expires_row(slot, key);
        match command.subcommand() {
            PIN => self.0.change(slot, key, |pinned| {
                let is_stale = pinned.as_ref().is_some_and(|earlier| earlier.is_stale);
                *pinned =
                    Pin::decode(value).map(|pin| Pinned { pin, is_stale, expires_row: had_flag, write_set: None });
            }),
            TRACK | REPIN => self.0.change(slot, key, |pinned| {
                let earlier = pinned.take().filter(|earlier| earlier.pin != Pin::Missing);
                let was_stale = earlier.as_ref().is_some_and(|earlier| earlier.is_stale);
                let mut write_set = Pinned::write_set_after(earlier, context.at.id.index);
                *pinned = Pinned::decode(value).map(|Pinned { pin, is_stale, expires_row, write_set: lost }| {
                    if let Some(lost) = lost {
                        write_set.record_all(&lost, context.at.id.index);
                    }
                    Pinned {
                        pin,
                        is_stale: is_stale || was_stale,
                        expires_row: expires_row || had_flag,
                        write_set: Some(write_set),
                    }
                });
            }),
            UNPIN => self.0.change(slot, key, |pin| *pin = None),
            load if context.kv.item(key).is_none() || planted::is(planted::STALE_LOAD) => {
                let write =
                    Command { value, ..Command::new(if load == LOAD_TEXT { Op::Set } else { Op::HashSet }, key) };
                let moment = context.clock.moment(context.at.time);
                context.kv.apply_in(slot, moment, &write, &mut AnswerSink::discard());
                if command.time > 0 {
                    let expire = Command { time: command.time, ..Command::new(Op::Expire, key) };
                    context.kv.apply_in(slot, moment, &expire, &mut AnswerSink::discard());
                }
            }
            _ => {}
        }
        answer.ok();
    }

    fn read(&self, _time: LogTime, _command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        answer.error(UNKNOWN);
    }
}

/// Builds the entry that pins a key with a write set. A key that is pinned for a write keeps the one that it has.
pub(crate) fn tracking(key: &[u8], pin: Pin) -> Encoded {
    Encoded::new((Module::ReadThrough, TRACK), key, &[pin as u8], None)
}

/// As [`tracking`], for a key whose row expires with it.
pub(crate) fn tracking_expiry(key: &[u8], pin: Pin) -> Encoded {
    Encoded::new((Module::ReadThrough, REPIN), key, &[pin as u8 | EXPIRES_ROW], None)
}

/// As [`tracking`], and counts the parts that the database has `lost` as written again.
pub(crate) fn repinning(key: &[u8], pin: Pin, lost: &WriteSet) -> Encoded {
    let mut arguments = vec![pin as u8];
    lost.encode(&mut arguments);
    Encoded::new((Module::ReadThrough, REPIN), key, &arguments, None)
}

/// As [`tracking`], and flags the copy as stale until the key is unpinned.
pub(crate) fn pinning_stale(key: &[u8], pin: Pin) -> Encoded {
    Encoded::new((Module::ReadThrough, REPIN), key, &[pin as u8 | STALE], None)
}

/// Builds the entry that pins a key without a write set, or removes its pin.
pub(crate) fn pinning(key: &[u8], pin: Option<Pin>) -> Encoded {
    match pin {
        Some(pin) => Encoded::new((Module::ReadThrough, PIN), key, &[pin as u8], None),
        None => Encoded::new((Module::ReadThrough, UNPIN), key, b"", None),
    }
}

/// Builds the entry that inserts a row. `None` for a hash without fields, which no key can hold, and for a row that has expired.
pub(crate) fn loading(key: &[u8], row: &StoredValue, ttl_ns: Option<i64>) -> Option<Encoded> {
    let entry = match row {
        _ if ttl_ns.is_some_and(|ttl| ttl <= 0) => None,
        StoredValue::Text(text) => Some(Encoded::new((Module::ReadThrough, LOAD_TEXT), key, text, None)),
        StoredValue::Hash(fields) if fields.is_empty() => None,
        StoredValue::Hash(fields) => {
            let mut list = Vec::new();
            for (field, value) in fields {
                push_item(&mut list, field);
                push_item(&mut list, value);
            }
            Some(Encoded::new((Module::ReadThrough, LOAD_HASH), key, &list, None))
        }
    };
    entry.map(|entry| entry.with_time(ttl_ns.unwrap_or(0)))
}

/// An entry of this module.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Internal {
    Pin(Option<Pin>),
    Load,
}

impl Internal {
    pub(crate) fn of(command: &Command<'_>) -> Option<Self> {
        let Opcode::Extension(Module::ReadThrough, subcommand) = command.opcode() else { return None };
        Some(match subcommand {
            LOAD_TEXT | LOAD_HASH => Self::Load,
            _ => Self::Pin(Pinned::decode(command.arguments()).map(|pinned| pinned.pin)),
        })
    }
}

/// What a command needs of a key before it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Nothing: it replaces whatever is there.
    Nothing,
    /// Its value, or the knowledge that it has none.
    Value,
    /// That the database has it, because the command drops the copy.
    Stored,
}

/// Calls `visit` for each key whose value an [executed](Command::executed) command accesses. A watched key needs nothing:
/// a change to it is noticed whether it is in memory or not.
pub(crate) fn visit_needs<'a>(command: &Command<'a>, visit: &mut dyn FnMut(&'a [u8], Need)) {
    if command.is_leaf() {
        let keys = command.descriptor().keys;
        if keys.are_values() && matches!(family_of(command).target, Target::Keys) {
            let need = need_of(command);
            keys.of(command).for_each(|key| visit(key, need));
        }
    } else if let Opcode::Extension(Module::Conditional, _) = command.opcode() {
        visit(command.key, Need::Value);
    } else {
        command.nested().for_each(|nested| visit_needs(&nested, visit));
    }
}

fn need_of(leaf: &Command<'_>) -> Need {
    let depends = Flags::IF_ABSENT.with(Flags::IF_PRESENT).with(Flags::GET);
    if matches!(leaf.op, Op::Set | Op::SetMany) && leaf.flags.0 & depends.0 == 0 {
        Need::Nothing
    } else if is_eviction(leaf) {
        Need::Stored
    } else {
        Need::Value
    }
}

/// Whether an executed command is a `DEL`, or a transaction of nothing else.
pub(crate) fn only_deletes(command: &Command<'_>) -> bool {
    if command.is_leaf() {
        command.op == Op::Delete
    } else {
        !matches!(command.opcode(), Opcode::Extension(Module::Conditional, _))
            && command.nested().all(|nested| only_deletes(&nested))
    }
}

/// Returns why a leaf may not write a read-through key.
pub(crate) fn refusal(leaf: &Command<'_>) -> Option<&'static str> {
    if collections::writes_collection(leaf) {
        return Some(COLLECTION);
    }
    expires_at_once(leaf).then_some(ALREADY_EXPIRED)
}

/// Whether a leaf gives a time to live that has run out, and so removes its key as a `DEL` does.
pub(crate) fn expires_at_once(leaf: &Command<'_>) -> bool {
    (leaf.descriptor().ttl)(leaf).is_some_and(|ttl| ttl <= 0)
}

/// Whether an executed command removes keys that it does not name.
pub(crate) fn is_flush(command: &Command<'_>) -> bool {
    let mut changes_many = false;
    if command.op.is_write() && command.descriptor().keys == Keys::All {
        command.changes(|change| changes_many |= !matches!(change, Change::Key(_)));
    }
    changes_many
}

/// Whether an executed command changes only how long a copy stays in memory, and no row.
pub(crate) fn changes_only_copy(command: &Command<'_>) -> bool {
    matches!(command.op, Op::Expire | Op::Persist | Op::GetExpire) || drops_copy(command)
}

/// Whether an executed command changes a row only if that expires with its key.
pub(crate) fn is_about_expiry(command: &Command<'_>) -> bool {
    changes_only_copy(command) && !is_eviction(command)
}

/// Whether an executed command removes the key that it names from memory only.
pub(crate) fn drops_copy(command: &Command<'_>) -> bool {
    command.op == Op::Expired || is_eviction(command)
}

/// Whether an encoded answer is a [`LOAD_FAILED`] or [`NEEDS_UPGRADE`] error, which says nothing about the keys.
pub(crate) fn is_read_through_error(answer: &[u8]) -> bool {
    let is_it = |text: &[u8]| text.starts_with(LOAD_FAILED.as_bytes()) || text == NEEDS_UPGRADE.as_bytes();
    matches!(Answer::read(answer), Some((Answer::Error(text), _)) if is_it(text))
}
