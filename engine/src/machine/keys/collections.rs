//! The commands on sets, sorted sets, lists and streams, on bitmaps and HyperLogLogs, and those on two keys. Not a stable API.
//!
//! Each is an [envelope](crate::machine::extension) that holds the client's arguments as they were sent. They are parsed when the
//! command is executed, because Redis's errors depend on the order in which arguments and keys are looked at.
//!
//! A write to one key is logged as it is. One that names several is *evaluated*: the leader runs it, and logs the single-key
//! writes that it makes through `Steps`.
//!
//! # Format
//! A family's module id and a command's position in its table are part of the log. So are its replies, which request ids store.
//! `time` holds the wall clock of a stream command, or the seed of a random one.
//!
//! # Bounds
//! A collection holds what fits in memory. A command has 131,072 arguments, or four times as many if it has one key.
//! `room` has the rules for long replies.

mod ahead;
mod algebra;
mod args;
mod bitmaps;
mod consumer_groups;
pub mod following;
mod hyperloglogs;
pub mod inspection;
pub(crate) mod key_events;
mod lists;
mod long_write;
mod moves;
mod room;
mod score;
mod sets;
mod sharing;
mod sorted_sets;
mod spec;
mod stream_info;
mod streams;
#[cfg(test)]
mod tests;
mod text;
pub(crate) mod waiting;

use core::time::Duration;
use std::borrow::Cow;
use std::sync::LazyLock;

use hashbrown::HashTable;

use super::history::SideEffect;
use super::kv::{Collection, Kind, Kv, Moment, OwnedCollection, digest_of_key};
use super::strings::{STRING_BYTES_MAX, WRONG_TYPE, change_text, text_of};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Module, Opcode, items};
use crate::machine::descriptor::{Access, Descriptor, Keys, UNKNOWN};
use crate::machine::extension::Encoded;
use crate::machine::legacy::Rules;
use args::Args;
use spec::{Handler, Spec};

pub(crate) use ahead::{Foreseen, Tail, TailRead};
pub(in crate::machine) use algebra::combining_bytes;
pub(in crate::machine) use long_write::{LongWrite, RUN_STEPS, first_part};
pub(crate) use score::Score;
pub(crate) use sharing::shares_value;
pub(in crate::machine) use streams::output;
pub(crate) use streams::output::is_acknowledgement;
pub use waiting::timeout_of;

/// The modules of sets, sorted sets, lists and streams. Bitmaps and HyperLogLogs are strings.
pub(in crate::machine) const MODULES: &[Module] = &[
    Module::Sets,
    Module::SortedSets,
    Module::Lists,
    Module::Streams,
    Module::ConsumerGroups,
    Module::Algebra,
    Module::Moves,
    Module::Waiting,
];
const FIRST_ID: u8 = Module::Sets as u8;
/// By module id, from [`FIRST_ID`] on.
static FAMILIES: [&[Spec]; (Module::HyperLogLogs as u8 - FIRST_ID + 1) as usize] = [
    sets::SPECS,
    sorted_sets::SPECS,
    lists::SPECS,
    streams::SPECS,
    consumer_groups::SPECS,
    algebra::SPECS,
    moves::SPECS,
    waiting::SPECS,
    // The id of evaluated requests.
    &[],
    bitmaps::SPECS,
    hyperloglogs::SPECS,
];

/// Most arguments of a command on several keys, and most elements that one logged command combines.
pub const ELEMENTS_MAX: usize = 1 << 17;
/// Most arguments of a command on one key. The feed can still number its changes.
const ARGUMENTS_MAX: usize = 1 << 19;
pub(in crate::machine) const NO_WORKING_MEMORY: &str = "OOM running the command would take a replica beyond \
    node.resident_max, so nothing was done; do less at a time or add memory";
const TOO_LARGE: &str = "ERR collection exceeds maximum allowed size (64 MiB)";

/// Names a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Id((Module, u8));

fn all() -> impl Iterator<Item = (Id, &'static Spec)> {
    let family = |(module, specs): (u8, &'static [Spec])| {
        (0..).zip(specs).map(move |(at, it)| (Id((Module::of(module), at)), it))
    };
    (FIRST_ID..).zip(FAMILIES).flat_map(family)
}

static BY_NAME: LazyLock<HashTable<Id>> = LazyLock::new(|| {
    let (mut table, hash) = (HashTable::new(), |id: &Id| digest_of_key(id.spec().name.as_bytes()));
    for (id, spec) in all() {
        table.entry(hash(&id), |other: &Id| other.spec().name == spec.name, hash).insert(id);
    }
    table
});

/// Finds a public or internal command.
fn id_of(name: &str) -> Option<Id> {
    BY_NAME.find(digest_of_key(name.as_bytes()), |id| id.spec().name == name).copied()
}

/// Finds one of [`names`].
#[must_use]
pub fn find(name: &str) -> Option<Id> {
    id_of(name).filter(|id| id.spec().is_public())
}

/// Iterates over the lower-case names of the commands, such as `zadd` and `xgroup|create`.
pub fn names() -> impl Iterator<Item = &'static str> {
    all().filter(|(_, spec)| spec.is_public()).map(|(_, spec)| spec.name)
}

impl Id {
    /// Builds the command from all arguments after its name. Scans take a key, a cursor and a count.
    #[must_use]
    pub fn encode<'a>(self, mut args: impl Iterator<Item = &'a [u8]> + Clone, random: u64) -> Encoded {
        let spec = self.spec();
        let key = match spec.descriptor.keys {
            Keys::Listed(layout) => args.clone().nth(layout.first(args.clone())),
            Keys::Pairs => args.clone().next(),
            Keys::One | Keys::Items | Keys::Name | Keys::All | Keys::None => args.next(),
        };
        let encoded = Encoded::of_items(self.0, key.unwrap_or_default(), args);
        if spec.is_random { encoded.with_time(random.cast_signed()) } else { encoded }
    }

    /// Returns how many arguments it may have.
    #[must_use]
    pub fn arguments_max(self) -> usize {
        self.spec().arguments_max()
    }

    fn spec(self) -> &'static Spec {
        let (module, subcommand) = self.0;
        &FAMILIES[usize::from(module as u8 - FIRST_ID)][usize::from(subcommand)]
    }
}

/// Builds a command of this module.
fn build<'a>(name: &str, args: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>) -> Encoded {
    id_of(name).expect("a command of this module").encode(args.into_iter(), 0)
}

#[inline]
fn spec_of(command: &Command<'_>) -> Option<&'static Spec> {
    command.is_extension().then(|| spec_at(command.module_id(), command.subcommand()))?
}

#[inline]
fn spec_at(module: u8, subcommand: u8) -> Option<&'static Spec> {
    FAMILIES.get(usize::from(module.wrapping_sub(FIRST_ID)))?.get(usize::from(subcommand))
}

/// Whether an extension is a write that can be long because its collection is.
#[inline]
pub(in crate::machine) fn may_be_long(module: u8, subcommand: u8) -> bool {
    spec_at(module, subcommand).is_some_and(|spec| spec.plan.is_some())
}

#[inline]
pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    #[cfg(feature = "planted")]
    if crate::base::planted::is(crate::base::planted::collections::KEY_NOT_DESCRIBED)
        && spec_of(command)?.name == "sadd"
    {
        return Some(&const { Descriptor { keys: Keys::None, ..sets::SPECS[0].descriptor } });
    }
    spec_of(command).map(|spec| &spec.descriptor)
}

/// Whether a leader marks it as revised.
#[inline]
pub(in crate::machine) fn has_revision(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.descriptor.has_revision)
}

/// Whether it is a logged write that may add to a collection.
#[inline]
pub(in crate::machine) fn grows(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.grows) && !is_on_string(command)
}

/// Whether it is an `XADD` that has yet to get the wall clock.
#[inline]
pub(crate) fn is_unstamped_addition(command: &Command<'_>) -> bool {
    command.time == 0 && spec_of(command).is_some_and(|spec| spec.name == "xadd")
}

/// Whether it may give a stream its identity.
#[inline]
pub(in crate::machine) fn identifies(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.identifies)
}

/// Whether it changes no entry of a stream. As in Redis, `WATCH` ignores it unless it creates the key.
#[inline]
pub(in crate::machine) fn keeps_watches(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.keeps_watches)
}

/// Returns the name and the arguments with which a client sends a command.
#[must_use]
pub fn client_args<'a>(command: &Command<'a>) -> Option<(&'static str, Vec<&'a [u8]>)> {
    let spec = spec_of(command).filter(|spec| spec.name != key_events::LABEL.name)?;
    let key = (spec.descriptor.keys == Keys::One).then_some(command.key);
    Some((spec.name, key.into_iter().chain(items(command.arguments())).collect()))
}

/// Returns the length of a list or stream, or the number of members of a set.
pub(crate) fn len_of(collection: Collection<'_>) -> usize {
    if collection.kind() == Kind::Stream { streams::entry_count(collection) } else { collection.len() }
}

/// Whether it is a logged write of this module.
pub(crate) fn is_write(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| matches!(spec.handler, Handler::Write(_)))
}

/// Whether it is a logged write to a collection, which a sink cannot store.
pub(crate) fn writes_collection(command: &Command<'_>) -> bool {
    is_write(command) && !is_on_string(command) && !sharing::shares_hash(command)
}

#[inline]
fn is_on_string(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Bitmaps | Module::HyperLogLogs, _))
}

/// Returns the length that `limits.value_max` must allow for a write to a bitmap or HyperLogLog.
#[inline]
pub(crate) fn stated_len(command: &Command<'_>) -> Option<usize> {
    match command.opcode() {
        Opcode::Extension(Module::Bitmaps, _) => bitmaps::stated_len(command),
        // Any write may make it dense.
        Opcode::Extension(Module::HyperLogLogs, _) => is_write(command).then_some(hyperloglogs::DENSE_BYTES),
        Opcode::Basic(_) | Opcode::Extension(..) => None,
    }
}

/// Whether its reply holds what it removes or delivers, and so cannot be put off.
pub(in crate::machine) fn is_pop(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.pops)
}

/// Whether it gives entries of a stream to a consumer of a group.
pub(in crate::machine) fn is_delivery(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| consumer_groups::DELIVERIES.contains(&spec.name))
}

/// Whether its entry states the most bytes that it may answer.
#[inline]
pub(in crate::machine) fn takes_reply_limit(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.takes_reply_limit)
}

/// Whether it is a quick read that depends on nothing but its key.
#[inline]
pub(in crate::machine) fn is_plain_read(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|Spec { descriptor, cost, .. }| {
        (descriptor.access, descriptor.keys) == (Access::Read, Keys::One)
            && cost.is_none()
            && !descriptor.needs_wall_clock
            && !descriptor.blocks
    })
}

/// Estimates the time of a command that depends on the size of its keys rather than on that of its arguments or its reply.
pub(in crate::machine) fn cost_of(keys: &Kv, command: &Command<'_>) -> Duration {
    let cost = spec_of(command).map_or_else(|| inspection::cost_of(command), |spec| spec.cost);
    Duration::from_nanos(cost.map_or(0, |cost| cost(Source { keys, command }) as u64))
}

/// Runs a command on several keys; `None` if it is not one.
pub(in crate::machine) fn evaluate(
    steps: &mut dyn Steps,
    command: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) -> Option<()> {
    let Handler::Evaluated(handler) = spec_of(command)?.handler else { return None };
    handler(steps, command, answer).unwrap_or_else(|fault| answer.error(&fault));
    Some(())
}

fn read(keys: &Kv, _: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some(Handler::Read(handler)) = spec_of(command).map(|spec| spec.handler) else { return answer.error(UNKNOWN) };
    handler(Source { keys, command }, Args::of(command), answer).unwrap_or_else(|fault| answer.error(&fault));
}

fn apply(keys: &mut Kv, (slot, _): (Slot, Moment), command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some(Handler::Write(handler)) = spec_of(command).map(|spec| spec.handler) else { return answer.error(UNKNOWN) };
    let (before, mut target) = (keys.counts(), Target { keys, slot, command, side_effect: None });
    handler(&mut target, Args::of(command), answer).unwrap_or_else(|fault| answer.error(&fault));
    target.keys.record_edit(before, target.side_effect);
}

/// The text of an error reply.
pub(in crate::machine) type Fault = Cow<'static, str>;
/// A handler that fails has answered nothing, and changed nothing.
pub(in crate::machine) type Outcome<T = ()> = Result<T, Fault>;

/// What an evaluated command runs on.
pub(in crate::machine) trait Steps {
    /// Returns a store in which the keys of the command are current.
    fn keys(&self) -> &Kv;

    /// Returns the most bytes that the writes may still have.
    fn room_bytes(&self) -> usize;

    /// Returns how many of those bytes a reply may take if it must be stored, as under a request id.
    fn reply_room_bytes(&self) -> usize {
        self.room_bytes()
    }

    /// Returns the most bytes that a pop may add to `answer`. It leaves room for the rest of the request.
    fn popped_bytes_max(&self, answer: &AnswerSink<'_>) -> usize {
        self.reply_room_bytes().min(answer.room_bytes()) / 2
    }

    /// Whether there is memory to log a further write, and to build its value.
    fn affords(&self, _write_bytes: usize, _building_bytes: usize) -> bool {
        true
    }

    /// Returns the Unix time that its writes get, if it has a clock.
    fn unix_ms(&self) -> Option<i64> {
        None
    }

    /// Whether a lease, or the request's fencing token, would refuse a write.
    fn is_fenced(&self, _write: &Command<'_>) -> bool {
        false
    }

    /// Returns the time to live of a deadline in nanoseconds.
    fn remaining_ns(&self, deadline: crate::base::time::LogTime) -> i64;

    /// Executes a single-key write, and returns its answer unless that is an error.
    fn write(&mut self, write: &Command<'_>) -> Outcome<Vec<u8>>;
}

/// The keys as a read sees them.
#[derive(Clone, Copy)]
struct Source<'a> {
    keys: &'a Kv,
    command: &'a Command<'a>,
}

impl<'a> Source<'a> {
    fn get(self, kind: Kind) -> Outcome<Collection<'a>> {
        collection_of(self.keys, self.command.key, kind)
    }

    fn text(self) -> Outcome<Option<&'a [u8]>> {
        text_in(self.keys, self.command.key)
    }

    /// Returns the bytes of all strings that the command names.
    fn text_bytes(self) -> usize {
        let keys = self.command.descriptor().keys.of(self.command);
        keys.filter_map(|key| text_of(self.keys.item(key)).ok().flatten()).map(<[u8]>::len).sum()
    }

    /// Returns the records of the key, if it is a collection.
    fn len(self) -> usize {
        let value = self.keys.item(self.command.key).map(|item| item.value());
        if let Some(super::kv::Value::Collection(collection)) = value { collection.len() } else { 0 }
    }
}

fn text_in<'a>(keys: &'a Kv, key: &[u8]) -> Outcome<Option<&'a [u8]>> {
    text_of(keys.item(key)).map_err(|()| WRONG_TYPE.into())
}

fn collection_of<'a>(keys: &'a Kv, key: &[u8], kind: Kind) -> Outcome<Collection<'a>> {
    collection_in(keys, (slot_of(key), key), kind)
}

fn collection_in<'a>(keys: &'a Kv, (slot, key): (Slot, &[u8]), kind: Kind) -> Outcome<Collection<'a>> {
    let item = keys.item_in(slot, key);
    item.map_or(Some(Collection::Missing(kind)), |item| item.value().collection(kind)).ok_or(WRONG_TYPE.into())
}

/// The key of a write.
struct Target<'a> {
    keys: &'a mut Kv,
    slot: Slot,
    command: &'a Command<'a>,
    /// Counts only if the write changes the key.
    side_effect: Option<SideEffect>,
}

impl Target<'_> {
    fn get(&self, kind: Kind) -> Outcome<Collection<'_>> {
        collection_in(self.keys, (self.slot, self.command.key), kind)
    }

    fn text(&self) -> Outcome<Option<&[u8]>> {
        text_in(self.keys, self.command.key)
    }

    /// Changes what [`Target::text`] has returned, or an empty string if there is none.
    fn edit_text(&mut self, edit: impl FnOnce(&mut Vec<u8>)) {
        change_text(self.keys, self.command.key, &mut AnswerSink::discard(), edit);
    }

    /// Changes the collection, which is created if need be and removed if it ends up empty.
    fn edit<R>(&mut self, kind: Kind, edit: impl FnOnce(&mut OwnedCollection) -> Outcome<R>) -> Outcome<R> {
        self.keys.edit_collection((self.slot, self.command.key), kind, edit).ok_or(WRONG_TYPE)?
    }

    /// As [`Target::edit`], for a change that adds the command's arguments.
    fn grow<R>(&mut self, kind: Kind, edit: impl FnOnce(&mut OwnedCollection) -> Outcome<R>) -> Outcome<R> {
        let added = self.command.value.len();
        let bytes_max = if Rules::of(self.command).is_unlimited() { usize::MAX } else { STRING_BYTES_MAX };
        self.edit(kind, |collection| check_size(collection, added, bytes_max).and_then(|()| edit(collection)))
    }
}

fn check_size(collection: &OwnedCollection, added: usize, bytes_max: usize) -> Outcome {
    let bytes = collection.view().records().totals().bytes;
    if bytes.saturating_add(added) <= bytes_max { Ok(()) } else { Err(TOO_LARGE.into()) }
}
