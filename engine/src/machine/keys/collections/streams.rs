//! Streams: entries in the order of their ids. [`consumer_groups`](super::consumer_groups) has the rest.
//!
//! An automatic id is the greater of the leader's wall clock and the last id plus one, so ids rise through any failover.

mod id;
pub(in crate::machine) mod output;
pub(super) mod records;

use core::ops::Range;
use std::borrow::Cow;

use super::args::{Args, End, NO_SUCH_KEY, SYNTAX, arity};
use super::spec::{Spec, elements_bytes};
use super::waiting::{BLOCKED, Blocking, StreamRead};
use super::{Outcome, Source, Target, build, check_size, collection_of, room, stream_info};
use crate::base::planted;
use crate::machine::answer::AnswerSink;
use crate::machine::answer::typed::Token;
use crate::machine::command::Command;
use crate::machine::descriptor::{Emit, Layout, NamedKeys};
use crate::machine::keys::history::SideEffect;
use crate::machine::keys::kv::{Collection, Kind, OwnedCollection};
use crate::machine::keys::strings::STRING_BYTES_MAX;
use crate::machine::legacy::Rules;
pub(super) use id::StreamId;
use records::{Appender, OVERHEAD_BYTES, Stream};

pub(super) const KIND: Kind = Kind::Stream;

pub(super) const SPECS: &[Spec] = &[
    // The fields may be stored twice.
    Spec::write("xadd", add)
        .timed()
        .grows(|add| 2 * (elements_bytes(add, 0) + OVERHEAD_BYTES))
        .records(emit_added)
        .identifies()
        .revised(),
    Spec::write("xtrim", trim).records(|trim, emit| emit_trimmed(trim, &Additions::parse(&mut Args::of(trim)), emit)),
    Spec::write("xdel", delete).operands(&["entry"]),
    Spec::write("xsetid", set_id).keeps_watches(),
    Spec::read("xlen", |source, _, answer| source.get(KIND).map(|stream| answer.count(entry_count(stream)))),
    Spec::read("xrange", |source, args, answer| range(source, args, End::First, answer)),
    Spec::read("xrevrange", |source, args, answer| range(source, args, End::Last, answer)),
    Spec::read("xread", read)
        .keys(Layout::Streams)
        .names_keys(NamedKeys::Labels)
        .blocks(Blocking::Read)
        .limits_reply()
        .revised(),
    Spec::read(FIRST_READ, read).keys(Layout::Streams).blocks(Blocking::Read).internal(),
    Spec::read("xinfo|stream", stream_info::stream).costs(stream_info::stream_cost),
    Spec::read("xinfo|groups", stream_info::groups),
    Spec::read("xinfo|consumers", stream_info::consumers).timed().names_keys(NamedKeys::Errors),
];

/// An `XREAD` that, if it finds nothing, answers [`BLOCKED`] and itself with every `$` and `+` resolved.
pub(super) const FIRST_READ: &str = "xread-blocking";

pub(super) fn now_ms(command: &Command<'_>) -> i64 {
    command.time.max(0) / 1_000_000
}

pub(super) fn entry_count(stream: Collection<'_>) -> usize {
    records::entries_of(stream.records()).len()
}

#[derive(Clone, Copy)]
enum Threshold {
    Len(usize),
    Id(StreamId),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct Additions {
    threshold: Option<Threshold>,
    limit: Option<usize>,
    needs_stream: bool,
}

impl Additions {
    fn parse(args: &mut Args<'_>) -> Outcome<Self> {
        let (mut parsed, mut is_approximate) = (Self::default(), false);
        while args.peek().and_then(<[u8]>::first).is_some_and(u8::is_ascii_alphabetic) {
            let is_len = args.option("maxlen");
            if is_len || args.option("minid") {
                if parsed.threshold.is_some() {
                    return Err("ERR syntax error, MAXLEN and MINID options at the same time are not compatible".into());
                }
                is_approximate = args.option("~");
                let _ = is_approximate || args.option("=");
                parsed.threshold = Some(if is_len {
                    Threshold::Len(args.integer()?.try_into().map_err(|_| "ERR The MAXLEN argument must be >= 0.")?)
                } else {
                    Threshold::Id(StreamId::parse(args.value()?)?)
                });
            } else if args.option("limit") {
                parsed.limit = Some(args.integer()?.try_into().map_err(|_| "ERR The LIMIT argument must be >= 0.")?);
            } else if args.flag("nomkstream") {
                parsed.needs_stream = true;
            } else {
                break;
            }
        }
        match (parsed.limit, parsed.threshold) {
            (Some(1..), None) => {
                Err("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy".into())
            }
            (Some(_), _) if !is_approximate => {
                Err("ERR syntax error, LIMIT cannot be used without the special ~ option".into())
            }
            _ => Ok(parsed),
        }
    }

    /// Returns how many entries it has removed. Redis stops at a page boundary for `~`; ours differ between replicas.
    fn trim(&self, collection: &mut OwnedCollection) -> usize {
        let Some(threshold) = self.threshold else { return 0 };
        let entries = records::entries_of(collection.view().records());
        let count = match threshold {
            Threshold::Len(len) => entries.len().saturating_sub(len),
            Threshold::Id(id) => collection.view().records().rank(&id.name()) - entries.start,
        };
        let count = count.min(self.limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX));
        let mut end = entries.start + count;
        if planted::is(planted::collections::TRIM_BY_PAGES) {
            end = collection.view().records().page_start(end).max(entries.start);
        }
        collection.remove_range(entries.start..end);
        count
    }
}

/// Returns the id of a new entry.
fn next_id(wanted: (Option<u64>, Option<StreamId>), last: StreamId, now_ms: i64) -> Outcome<StreamId> {
    let next = last.next().ok_or("ERR The stream has exhausted the last possible ID, unable to add more items")?;
    let now = StreamId::new(now_ms.unsigned_abs(), 0);
    let id = match wanted {
        (_, Some(id)) => Some(id).filter(|id| *id >= next),
        (Some(ms), None) => Some(StreamId::new(ms, 0).max(next)).filter(|id| id.halves()[0] == ms),
        (None, None)
            if planted::is(planted::collections::STREAM_ID_OF_CLOCK) && now.halves()[0] != last.halves()[0] =>
        {
            Some(now)
        }
        (None, None) => Some(now.max(next)),
    };
    id.ok_or("ERR The ID specified in XADD is equal or smaller than the target stream top item".into())
}

fn add(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (options, now_ms) = (Additions::parse(&mut args)?, now_ms(target.command));
    let wanted = match args.next().ok_or_else(|| arity("xadd"))? {
        b"*" => (None, None),
        [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => (Some(StreamId::parse(ms)?.halves()[0]), None),
        id => (None, Some(StreamId::parse(id)?)),
    };
    if args.is_empty() || !args.len().is_multiple_of(2) {
        return Err(arity("xadd"));
    } else if wanted.1 == Some(StreamId::ZERO) {
        return Err("ERR The ID specified in XADD must be greater than 0-0".into());
    }
    let (command, mut generated) = (target.command, None);
    target.side_effect = target.edit(KIND, |collection| {
        check_room(collection, command)?;
        let stream = Stream::of(collection.view());
        if options.needs_stream && !stream.exists() {
            answer.nil();
            return Ok(None);
        }
        let id = next_id(wanted, stream.counters.last, now_ms)?;
        let is_first = stream.counters.added == 0 || stream.counters.last == StreamId::ZERO;
        let mut appender = Appender::new(stream);
        // Without the wall clock, nothing tells this write from an earlier one.
        if is_first && Rules::of(command).is_identifying() && command.time != 0 {
            records::identify(collection, command.key, &[&command.time.to_le_bytes(), command.arguments()].concat());
        }
        appender.push(collection, id, itertools::Itertools::tuples(args));
        appender.finish(collection);
        id.write(answer);
        generated = wanted.1.is_none().then_some(id);
        Ok((options.trim(collection) > 0).then_some(SideEffect::Trimmed))
    })?;
    if let Some(id) = generated {
        target.keys.history_mut().record_generated_id(id.halves());
    }
    Ok(())
}

/// Checks that a stream can take the entry. The revision leaves out the pending entries, which a producer cannot remove.
fn check_room(stream: &OwnedCollection, add: &Command<'_>) -> Outcome {
    if Rules::of(add).is_unlimited() {
        return Ok(());
    }
    check_size(stream, add.value.len(), STRING_BYTES_MAX).or_else(|_| {
        let pending_bytes = if Rules::of(add).is_revised() { stream.view().pending_bytes() } else { 0 };
        check_size(stream, add.value.len(), STRING_BYTES_MAX + pending_bytes)
    })
}

/// Emits each field of the entry. An id that ends in `*` is left for the feed to replace, because the command does not hold it.
fn emit_added<'a>(add: &Command<'a>, emit: &mut Emit<'a, '_>) {
    let mut args = Args::of(add);
    let (_, given) = (Additions::parse(&mut args), args.next().unwrap_or_default());
    let id = StreamId::parse(given).map_or(Cow::from(given), |id| id.to_string().into_bytes().into());
    let (count, text) = (args.len() / 2, |number: usize| Cow::from(number.to_string().into_bytes()));
    for (index, (field, value)) in itertools::Itertools::tuples(args).enumerate() {
        let details = vec![
            ("entry", id.clone()),
            ("field", field.into()),
            ("value", value.into()),
            ("field_index", text(index)),
            ("field_count", text(count)),
        ];
        emit(Some(add.key), details);
    }
}

fn emit_trimmed<'a>(trim: &Command<'a>, options: &Outcome<Additions>, emit: &mut Emit<'a, '_>) {
    let operand = options.as_ref().ok().and_then(|options| options.threshold).map(|threshold| match threshold {
        Threshold::Len(len) => ("maxlen", len.to_string().into_bytes().into()),
        Threshold::Id(id) => ("minid", id.to_string().into_bytes().into()),
    });
    emit(Some(trim.key), operand.into_iter().collect());
}

fn trim(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let options = Additions::parse(&mut args)?;
    if !args.is_empty() || options.needs_stream || options.threshold.is_none() {
        return Err(SYNTAX.into());
    }
    answer.count(target.edit(KIND, |stream| Ok(options.trim(stream)))?);
    Ok(())
}

fn delete(target: &mut Target<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    answer.count(target.edit(KIND, |collection| {
        let stream = Stream::of(collection.view());
        let (mut counters, exists) = (stream.counters, stream.exists());
        let mut ids = args.filter(|_| exists).map(StreamId::parse).collect::<Outcome<Vec<_>>>()?;
        ids.retain(|id| collection.remove(&id.name()));
        if let Some(greatest) = ids.iter().max() {
            counters.deleted = counters.deleted.max(*greatest);
            counters.save(collection);
        }
        Ok(ids.len())
    })?);
    Ok(())
}

fn set_id(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (last, mut added, mut deleted) = (StreamId::parse(args.value()?)?, None, None);
    while !args.is_empty() {
        if args.option("entriesadded") {
            added =
                Some(Some(args.integer()?).filter(|added| *added >= 0).ok_or("ERR entries_added must be positive")?);
        } else if args.option("maxdeletedid") {
            let id = Some(StreamId::parse(args.value()?)?).filter(|id| *id <= last);
            deleted =
                Some(id.ok_or("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")?);
        } else {
            args.end()?;
        }
    }
    target.edit(KIND, |collection| {
        let stream = Some(Stream::of(collection.view())).filter(|stream| stream.exists()).ok_or(NO_SUCH_KEY)?;
        let old = stream.counters;
        if last < old.deleted {
            return Err("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id".into());
        } else if stream.outermost_ids().is_some_and(|[_, top]| last < top) {
            return Err("ERR The ID specified in XSETID is smaller than the target stream top item".into());
        } else if added.is_some_and(|added| added.unsigned_abs() < stream.entries().len() as u64) {
            return Err("ERR The entries_added specified in XSETID is smaller than the target stream length".into());
        }
        let deleted = deleted.filter(|id| *id > StreamId::ZERO).unwrap_or(old.deleted);
        records::Counters { last, deleted, added: added.unwrap_or(old.added) }.save(collection);
        answer.ok();
        Ok(())
    })
}

fn range(source: Source<'_>, mut args: Args<'_>, from: End, answer: &mut AnswerSink<'_>) -> Outcome {
    let (one, other) = (args.value()?, args.value()?);
    let (first, last) = from.pick((one, other), (other, one));
    let (first, last) = (StreamId::parse_bound(first, End::First)?, StreamId::parse_bound(last, End::Last)?);
    let mut count = usize::MAX;
    while args.option("count") {
        count = args.integer()?.try_into().unwrap_or(0);
    }
    args.end()?;
    let stream = Stream::of(source.get(KIND)?);
    if stream.exists() && count == 0 {
        answer.null_array();
        return Ok(());
    }
    let all = stream.entries_between(first, last);
    let ranks = from.ranks(count, all.len());
    let entries = stream.records.directed(all.start + ranks.start..all.start + ranks.end, from == End::Last);
    stream.write_entries(ranks.len(), entries, answer);
    Ok(())
}

/// The entries that `XREAD` returns from one stream.
struct Found<'a> {
    key: &'a [u8],
    stream: Stream<'a>,
    ranks: Range<usize>,
}

/// Answers all entries if they fit, and otherwise the first ones of each stream.
fn write_fitting(source: Source<'_>, mut found: Vec<Found<'_>>, answer: &mut AnswerSink<'_>) {
    // The reply to a logged transaction is part of the state, so only its entry may limit it.
    let bytes_max = match Rules::of(source.command).reply_limit() {
        Some(bytes_max) => bytes_max.min(STRING_BYTES_MAX),
        None if source.keys.is_in_batch() => return write_found(&found, answer),
        None if answer.try_within(usize::MAX, |answer| write_found(&found, answer)) => return,
        None => answer.room_bytes() / 2,
    };
    let sizes = found.iter().map(|Found { stream, ranks, .. }| {
        stream.records.range(ranks.clone()).map(|(_, value)| stream.reply_bytes(value))
    });
    let counts = room::share(sizes, bytes_max);
    found.iter_mut().zip(counts).for_each(|(Found { ranks, .. }, count)| ranks.end = ranks.start + count);
    write_found(&found, answer);
}

fn write_found(found: &[Found<'_>], answer: &mut AnswerSink<'_>) {
    answer.typed(|answer| {
        answer.counted(Token::Named, found.len());
        for Found { key, stream, ranks } in found {
            answer.token(Token::Name);
            answer.bulk(key);
            stream.write_entries(ranks.len(), stream.records.range(ranks.clone()), answer);
        }
    });
}

fn read(source: Source<'_>, _: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    read_from(source, |key| collection_of(source.keys, key, KIND), answer)
}

/// Answers an `XREAD` from the streams that `find` returns.
pub(super) fn read_from<'a>(
    source: Source<'_>,
    find: impl Fn(&[u8]) -> Outcome<Collection<'a>>,
    answer: &mut AnswerSink<'_>,
) -> Outcome {
    let (query, mut positions) = (StreamRead::parse(source.command, "xread")?, Vec::new());
    for (key, id) in query.streams() {
        let stream = Stream::of(find(key)?);
        let after = match id {
            b"$" => stream.counters.last,
            // Within a logged transaction the reply is part of the state, and was an error before the revision.
            b"+" if Rules::of(source.command).is_revised() || !source.keys.is_in_batch() => {
                StreamId(stream.counters.last.0.saturating_sub(1))
            }
            b">" => {
                return Err("ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                    <consumer> option."
                    .into());
            }
            _ => StreamId::parse(id)?,
        };
        positions.push((key, stream, after));
    }
    let found = positions.iter().map(|&(key, stream, after)| {
        let all = stream.entries_after(after);
        Found { key, stream, ranks: all.start..all.start + all.len().min(query.count) }
    });
    let found: Vec<_> = found.filter(|found| !found.ranks.is_empty()).collect();
    if !found.is_empty() {
        write_fitting(source, found, answer);
    } else if source.command.descriptor().is_transactional {
        answer.null_array();
    } else {
        let ids: Vec<String> = positions.iter().map(|(.., after)| after.to_string()).collect();
        let others = Args::of(source.command).take(Args::of(source.command).len() - ids.len());
        answer.array(2);
        answer.word(BLOCKED);
        answer.bulk(build("xread", others.chain(ids.iter().map(String::as_bytes))).as_bytes());
    }
    Ok(())
}
