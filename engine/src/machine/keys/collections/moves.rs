//! Evaluated commands that move, copy or choose between keys.
//!
//! A move adds before it removes, so a full destination loses nothing. A removal cannot fail unless the whole request is aborted.

use super::algebra::{MEMBER_NS, STORES};
use super::args::{Args, End, NO_SUCH_KEY, SYNTAX, arity};
use super::room::PopLimit;
use super::sharing::{self, Original};
use super::sorted_sets::{Selection, write_scored};
use super::spec::Spec;
use super::waiting::{Blocking, parse_timeout};
use super::{
    ELEMENTS_MAX, NO_WORKING_MEMORY, Outcome, Source, Steps, Target, build, collection_of, lists, sets, sorted_sets,
};
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op, push_item};
use crate::machine::descriptor::{Descriptor, Keys, Layout, NamedKeys, Right};
use crate::machine::keys::kv::{
    Item, KEY_OVERHEAD_BYTES, Kind, OwnedCollection, OwnedValue, RECORD_BYTES, Records, Value, push_record,
};

const MOVES: [Right; 2] = [Right::Both, Right::Write];
const POPS: [Right; 2] = [Right::Both; 2];

pub(super) const SPECS: &[Spec] = &[
    Spec::write("restore", restore).grows(restored_bytes).records(emit_restored).internal(),
    Spec::evaluated("rename", MOVES, rename).keys(Layout::Two).costs(copy_cost),
    Spec::evaluated("renamenx", MOVES, rename).keys(Layout::Two).costs(copy_cost),
    Spec::evaluated("copy", [Right::Read, Right::Write], copy).keys(Layout::Two).costs(copy_cost),
    SET_IF_ABSENT,
    Spec::evaluated("smove", MOVES, move_member).keys(Layout::Two),
    Spec::evaluated("zrangestore", STORES, store_range).keys(Layout::Two).costs(range_cost),
    Spec::evaluated("lmove", MOVES, move_element).keys(Layout::Two),
    Spec::evaluated("rpoplpush", MOVES, move_element).keys(Layout::Two),
    Spec::evaluated("blmove", MOVES, move_element).keys(Layout::Two).blocks(Blocking::Move),
    Spec::evaluated("brpoplpush", MOVES, move_element).keys(Layout::Two).blocks(Blocking::Move),
    pops_from_any("lmpop", Layout::Counted(0)),
    pops_from_any("zmpop", Layout::Counted(0)),
    pops_from_any("blmpop", Layout::Counted(1)).blocks(Blocking::Pop),
    pops_from_any("bzmpop", Layout::Counted(1)).blocks(Blocking::Pop),
    pops_from_any("blpop", Layout::AllButLast).blocks(Blocking::Pop),
    pops_from_any("brpop", Layout::AllButLast).blocks(Blocking::Pop),
    pops_from_any("bzpopmin", Layout::AllButLast).blocks(Blocking::Pop),
    pops_from_any("bzpopmax", Layout::AllButLast).blocks(Blocking::Pop),
    super::key_events::LABEL,
    sharing::SHARE,
];

const fn pops_from_any(name: &'static str, layout: Layout) -> Spec {
    Spec::evaluated(name, POPS, pop).keys(layout).names_keys(NamedKeys::First)
}

const SET_IF_ABSENT: Spec = {
    let mut spec = Spec::evaluated("msetnx", [Right::Write; 2], set_if_absent);
    spec.descriptor = Descriptor { keys: Keys::Pairs, ..spec.descriptor };
    spec
};

/// The most elements that one command stores as a whole. The leader, and then every replica, builds the key in one turn.
const STORED_MAX: usize = 1 << 20;
const TOO_MANY: &str = "ERR the destination would have more than 1048576 elements; copy them in parts";
const TOO_LARGE: &str = "ERR the value does not fit one log entry (64 MiB); copy it in parts";
/// The most elements of a blocking pop. One command must be able to give them back, with their scores.
const BLOCKING_POP_MAX: usize = 65_000;

/// Replaces a key by an encoded collection.
fn restore(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let collection = OwnedCollection::decode(args.value()?).ok_or(SYNTAX)?;
    target.keys.remove(target.command.key);
    target.keys.insert(target.command.key, OwnedValue::Collection(collection));
    answer.ok();
    Ok(())
}

fn restored<'a>(restore: &Command<'a>) -> Option<(Kind, &'a [u8])> {
    let (kind, records) = Args::of(restore).next()?.split_first()?;
    Some((Kind::decode(*kind)?, records))
}

fn restored_bytes(restore: &Command<'_>) -> usize {
    let bytes =
        |(kind, records): (Kind, &[u8])| kind.copies() * (records.len() + RECORD_BYTES * Records::new(records).count());
    KEY_OVERHEAD_BYTES + restore.key.len() + restored(restore).map_or(0, bytes)
}

fn emit_restored<'a>(restore: &Command<'a>, emit: &mut crate::machine::descriptor::Emit<'a, '_>) {
    emit(
        Some(restore.key),
        restored(restore).map(|(kind, _)| ("type", kind.name().as_bytes().into())).into_iter().collect(),
    );
}

pub(super) fn check_stored(element_count: usize) -> Outcome {
    if element_count > STORED_MAX { Err(TOO_MANY.into()) } else { Ok(()) }
}

/// Estimates the memory that it takes to build a collection. A small one counts as nothing, so that it is never refused for it.
pub(super) fn building_bytes(element_count: usize) -> usize {
    const SMALL_MAX: usize = 32_768;
    const ELEMENT_BYTES: usize = 120;
    if element_count > SMALL_MAX { element_count.min(STORED_MAX) * ELEMENT_BYTES } else { 0 }
}

/// Checks that elements of at least `len_bytes` in all can be stored, before they are copied.
pub(super) fn check_room(steps: &dyn Steps, element_count: usize, len_bytes: usize) -> Outcome {
    check_stored(element_count)?;
    if len_bytes > steps.room_bytes() {
        return Err(TOO_LARGE.into());
    }
    if steps.affords(len_bytes, building_bytes(element_count)) { Ok(()) } else { Err(NO_WORKING_MEMORY.into()) }
}

/// Replaces a key by an encoded collection, or deletes it if that has no records.
pub(super) fn store(steps: &mut dyn Steps, key: &[u8], encoded: &[u8]) -> Outcome {
    match encoded.len() {
        0..=1 => delete(steps, key),
        len if len > steps.room_bytes() => Err(TOO_LARGE.into()),
        _ => steps.write(&build("restore", [key, encoded]).command()).map(drop),
    }
}

fn delete(steps: &mut dyn Steps, key: &[u8]) -> Outcome {
    let mut keys = Vec::new();
    push_item(&mut keys, key);
    steps.write(&Command { value: &keys, ..Command::new(Op::Delete, b"") }).map(drop)
}

fn element_count(item: &Item) -> usize {
    match item.value() {
        Value::Text(_) => 1,
        Value::Hash(fields) => fields.len(),
        Value::Collection(collection) => collection.len(),
    }
}

fn copy_cost(source: Source<'_>) -> usize {
    let from = source.command.descriptor().keys.of(source.command).next();
    let Some(item) = from.and_then(|key| source.keys.item(key)) else { return 0 };
    // The next write to a shared hash copies its list of pages.
    let pages_ns = if matches!(item.value(), Value::Hash(_)) { item.value().len_bytes() / 32 } else { 0 };
    let count = element_count(item);
    // A larger value is shared.
    if count > sharing::LOGGED_FIELDS_MAX { pages_ns } else { pages_ns.max(count * MEMBER_NS) }
}

/// Gives `to` the value and the deadline of `from`, which exists.
fn copy_key(steps: &mut dyn Steps, from: &[u8], to: &[u8], original: Original) -> Outcome {
    let item = steps.keys().item(from).ok_or(NO_SUCH_KEY)?;
    let expire = item.deadline().map(|deadline| {
        let (time, number) = (steps.remaining_ns(deadline), steps.keys().deadline_name(slot_of(from), from, deadline));
        Command { flags: Flags::TTL, time, number, ..Command::new(Op::Expire, to) }
    });
    if sharing::is_large(item, steps.room_bytes()) {
        let step = sharing::step(item, to, original);
        steps.write(&step.command())?;
        return expire.map_or(Ok(()), |expire| steps.write(&expire).map(drop));
    }
    let len_bytes = match item.value() {
        Value::Text(text) => text.len(),
        Value::Hash(fields) => fields.size().name_bytes + fields.size().value_bytes,
        Value::Collection(collection) => collection.records().totals().bytes,
    };
    check_room(&*steps, element_count(item), len_bytes)?;
    let mut value = Vec::with_capacity(len_bytes + 1);
    match item.value() {
        Value::Text(text) => {
            value.extend_from_slice(text);
            steps.write(&Command { value: &value, ..Command::new(Op::Set, to) })?;
        }
        Value::Hash(fields) => {
            fields.iter().flat_map(<[_; 2]>::from).for_each(|item| push_item(&mut value, item));
            delete(steps, to)?;
            steps.write(&Command { value: &value, ..Command::new(Op::HashSet, to) })?;
        }
        Value::Collection(collection) => {
            collection.encode(&mut value);
            store(steps, to, &value)?;
        }
    }
    expire.map_or(Ok(()), |expire| steps.write(&expire).map(drop))
}

fn rename(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (mut args, replaces) = (Args::of(command), command.descriptor().name == "rename");
    let (from, to) = (args.value()?, args.value()?);
    steps.keys().item(from).ok_or(NO_SUCH_KEY)?;
    let is_moved = from != to && (replaces || steps.keys().item(to).is_none());
    if is_moved {
        copy_key(steps, from, to, Original::Deleted)?;
        delete(steps, from)?;
    }
    if replaces {
        answer.ok()
    } else {
        answer.int(is_moved.into())
    }
    Ok(())
}

fn copy(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let mut args = Args::of(command);
    let (from, to, mut replaces) = (args.value()?, args.value()?, false);
    while !args.is_empty() {
        if args.flag("replace") {
            replaces = true;
        } else if !args.option("db") {
            return Err(SYNTAX.into());
        } else if args.integer()? != 0 {
            return Err("ERR DB index is out of range".into());
        }
    }
    if from == to {
        return Err("ERR source and destination objects are the same".into());
    }
    let is_copied = steps.keys().item(from).is_some() && (replaces || steps.keys().item(to).is_none());
    if is_copied {
        copy_key(steps, from, to, Original::Kept)?;
    }
    answer.int(is_copied.into());
    Ok(())
}

fn set_if_absent(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    if !Args::of(command).len().is_multiple_of(2) {
        return Err(arity("msetnx"));
    }
    let are_absent = Args::of(command).step_by(2).all(|key| steps.keys().item(key).is_none());
    if are_absent {
        steps.write(&Command { value: command.arguments(), ..Command::new(Op::SetMany, b"") })?;
    }
    answer.int(are_absent.into());
    Ok(())
}

fn move_member(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let mut args = Args::of(command);
    let (from, to, member) = (args.value()?, args.value()?, args.value()?);
    let source = collection_of(steps.keys(), from, Kind::Set)?;
    let is_member =
        source.len() > 0 && collection_of(steps.keys(), to, Kind::Set).map(|_| sets::contains(source, member))?;
    if is_member && from != to {
        steps.write(&build("sadd", [to, member]).command())?;
        steps.write(&build("srem", [from, member]).command())?;
    }
    answer.int(is_member.into());
    Ok(())
}

fn selected<'a>(source: Source<'a>) -> Outcome<(crate::machine::keys::kv::Sorted<'a>, core::ops::Range<usize>)> {
    let mut args = Args::of(source.command);
    let (_, from) = (args.value()?, args.value()?);
    let selection = Some(Selection::parse(args, None)?).filter(|selection| !selection.has_scores).ok_or(SYNTAX)?;
    let records = collection_of(source.keys, from, Kind::SortedSet)?.records();
    let ranks = selection.ranks(records);
    check_stored(ranks.len())?;
    Ok((records, ranks))
}

fn range_cost(source: Source<'_>) -> usize {
    selected(source).map_or(0, |(_, ranks)| ranks.len() * MEMBER_NS)
}

fn store_range(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let ((records, ranks), mut encoded) =
        (selected(Source { keys: steps.keys(), command })?, vec![Kind::SortedSet as u8]);
    check_room(&*steps, ranks.len(), records.range(ranks.clone()).map(|(name, _)| name.len()).sum())?;
    records.range(ranks.clone()).for_each(|record| push_record(&mut encoded, record));
    store(steps, command.key, &encoded)?;
    answer.count(ranks.len());
    Ok(())
}

fn move_element(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (name, mut args) = (command.descriptor().name, Args::of(command));
    let (from, to) = (args.value()?, args.value()?);
    let (taken, given) = if name.ends_with("lmove") {
        (args.choice(&End::SIDES)?, args.choice(&End::SIDES)?)
    } else {
        (End::Last, End::First)
    };
    args.next().map(parse_timeout).transpose()?;
    let source = collection_of(steps.keys(), from, Kind::List)?;
    let Some(element) = lists::outermost(source, taken, 1, PopLimit::bytes(0)).pop().map(<[u8]>::to_vec) else {
        answer.nil();
        return Ok(());
    };
    steps.write(&build(given.pick("lpush", "rpush"), [to, &element]).command())?;
    steps.write(&build(taken.pick("lpop", "rpop"), [from]).command())?;
    answer.bulk(&element);
    Ok(())
}

/// The arguments of a pop from the first of several keys that is not empty.
pub(super) struct Pop<'a> {
    pub(super) kind: Kind,
    pub(super) end: End,
    pub(super) keys: Vec<&'a [u8]>,
    /// `None` if the reply has one element rather than a list.
    pub(super) count: Option<usize>,
    pub(super) timeout: Option<core::time::Duration>,
}

impl<'a> Pop<'a> {
    pub(super) fn parse(command: &Command<'a>) -> Outcome<Self> {
        let (name, mut args) = (command.descriptor().name, Args::of(command));
        let kind = if name.contains('z') { Kind::SortedSet } else { Kind::List };
        if !name.ends_with("mpop") {
            let end = if matches!(name, "blpop" | "bzpopmin") { End::First } else { End::Last };
            let keys = args.list(args.len().saturating_sub(1))?;
            return Ok(Self { kind, end, keys, count: None, timeout: Some(parse_timeout(args.value()?)?) });
        }
        let timeout = name.starts_with('b').then(|| args.value()).transpose()?;
        let key_count = args.at_least(1, "ERR numkeys should be greater than 0")?;
        let (keys, end) =
            (args.list(key_count)?, args.choice(if kind == Kind::List { &End::SIDES } else { &End::EXTREMES })?);
        let count = if args.option("count") { args.at_least(1, "ERR count should be greater than 0")? } else { 1 };
        args.end()?;
        Ok(Self { kind, end, keys, count: Some(count), timeout: timeout.map(parse_timeout).transpose()? })
    }
}

fn pop(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let Pop { kind, end, keys, count, timeout } = Pop::parse(command)?;
    let mut collections = keys.into_iter().map(|key| Ok((key, collection_of(steps.keys(), key, kind)?)));
    let found: Option<Outcome<_>> = collections.find(|found| !found.as_ref().is_ok_and(|(_, it)| it.len() == 0));
    let Some((key, collection)) = found.transpose()? else {
        answer.null_array();
        return Ok(());
    };
    let wanted = count.unwrap_or(1).min(if timeout.is_some() { BLOCKING_POP_MAX } else { usize::MAX });
    let limit = PopLimit::bytes(steps.popped_bytes_max(answer));
    let (name, len) = answer.typed(|answer| {
        answer.array(if kind == Kind::SortedSet && count.is_none() { 3 } else { 2 });
        answer.bulk(key);
        if kind == Kind::List {
            let elements = lists::outermost(collection, end, wanted, limit);
            count.inspect(|_| answer.array(elements.len()));
            elements.iter().for_each(|element| answer.bulk(element));
            return (end.pick("lpop", "rpop"), elements.len());
        }
        let members = sorted_sets::outermost(collection, end, wanted, limit);
        count.inspect(|_| answer.array(members.len()));
        for member in &members {
            count.inspect(|_| answer.array(2));
            write_scored(*member, answer);
        }
        (end.pick("zpopmin", "zpopmax"), members.len())
    });
    // A step has no reply limit, and so takes a bounded number of elements.
    for start in (0..len).step_by(ELEMENTS_MAX) {
        let _ = steps.write(&build(name, [key, (len - start).min(ELEMENTS_MAX).to_string().as_bytes()]).command());
    }
    Ok(())
}
