//! What a [blocking command](crate::shard) waits for, and how its result is given back.
//!
//! A command itself never blocks: it answers that there is nothing. Its *conditions* are blocking reads, each of which answers how
//! many waiters one key can serve. A condition that names its [`Holder`] also reserves the key for these waiters.
//!
//! `XREAD` takes nothing, so it reserves nothing, and the next write may remove what has woken it. Its
//! conditions are therefore [next reads](next_reads), which the leader answers with the entries as soon as they are added.

use core::time::Duration;
use std::collections::BTreeSet;

use super::args::{Args, End, SYNTAX};
use super::moves::Pop;
use super::spec::Spec;
use super::streams::records::Stream;
use super::streams::{self, FIRST_READ, StreamId};
use super::{Outcome, Source, build, collection_of, following, is_delivery, spec_of};
use crate::base::ids::{CpuId, NodeId};
use crate::machine::answer::typed::{Token, Tokens};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Change, Command, count_items};
use crate::machine::database;
use crate::machine::extension::{Encoded, evaluation};
use crate::machine::keys::kv::{Collection, Kind, Kv};

pub(super) const SPECS: &[Spec] = &[CONDITION, following::SPEC, NEXT_READ];

/// Takes the name of a type, or else `after` and an id, or `group` and its name. A [`Holder`] may follow, with its [`Listed`] waiters.
const CONDITION: Spec = {
    let mut spec = Spec::read(READY, ready).internal();
    spec.descriptor.blocks = true;
    spec
};
const READY: &str = "ready";
/// Takes [`NEXT_TOPIC`], an id and a count. Answers as `XREAD` does, but 0 if there is nothing.
const NEXT_READ: Spec = {
    let mut spec = Spec::read(NEXT, next).internal();
    spec.descriptor.blocks = true;
    spec.descriptor.is_valid =
        Some(|read| count_items(read.arguments()) == Some(3) && Args::of(read).peek() == Some(NEXT_TOPIC));
    spec
};
const NEXT: &str = "xread-next";
/// What the topic of a [next read](next_reads) begins with.
pub(crate) const NEXT_TOPIC: &[u8] = b"next";
pub(super) const BLOCKED: &str = "blocked";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blocking {
    Pop,
    Move,
    Read,
    GroupRead,
}

/// Reads seconds; 0 is for ever.
pub(super) fn parse_timeout(text: &[u8]) -> Outcome<Duration> {
    let seconds = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok()).filter(|it| !it.is_nan());
    match seconds.ok_or("ERR timeout is not a float or out of range")? {
        ..0.0 => Err("ERR timeout is negative".into()),
        0.0 => Ok(Duration::MAX),
        seconds if seconds < 9e15 => Ok(Duration::from_secs_f64(seconds)),
        _ => Err("ERR timeout is out of range".into()),
    }
}

/// The arguments of `XREAD` and `XREADGROUP`.
pub(super) struct StreamRead<'a> {
    /// With the consumer.
    pub(super) group: Option<[&'a [u8]; 2]>,
    pub(super) count: usize,
    pub(super) is_acknowledged: bool,
    pub(super) timeout: Option<Duration>,
    keys_and_ids: Vec<&'a [u8]>,
}

impl<'a> StreamRead<'a> {
    /// Must find the same keys as [`Layout::Streams`](crate::machine::descriptor::Layout).
    pub(super) fn parse(command: &Command<'a>, name: &str) -> Outcome<Self> {
        let (mut args, has_group) = (Args::of(command), name == "xreadgroup");
        let only_with_group =
            |word| format!("ERR The {word} option is only supported by XREADGROUP. You called XREAD instead.");
        let mut read =
            Self { group: None, count: usize::MAX, is_acknowledged: false, timeout: None, keys_and_ids: Vec::new() };
        while !args.option("streams") {
            if args.option("block") {
                let ms = args.integer_or("ERR timeout is not an integer or out of range")?;
                let ms = u64::try_from(ms).map_err(|_| "ERR timeout is negative")?;
                read.timeout = Some(if ms == 0 { Duration::MAX } else { Duration::from_millis(ms) });
            } else if args.option("count") {
                read.count = usize::try_from(args.integer()?).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
            } else if args.clone().nth(2).is_some() && args.flag("group") {
                read.group =
                    Some(has_group.then_some([args.value()?, args.value()?]).ok_or_else(|| only_with_group("GROUP"))?);
            } else if args.flag("noack") {
                read.is_acknowledged = has_group.then_some(true).ok_or_else(|| only_with_group("NOACK"))?;
            } else {
                return Err(SYNTAX.into());
            }
        }
        read.keys_and_ids = args.collect();
        if read.keys_and_ids.len().is_multiple_of(2) {
            return Ok(read);
        }
        let symbol = if has_group { '>' } else { '$' };
        Err(format!(
            "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' must be specified."
        )
        .into())
    }

    pub(super) fn streams(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let (keys, ids) = self.keys_and_ids.split_at(self.keys_and_ids.len() / 2);
        keys.iter().copied().zip(ids.iter().copied())
    }
}

fn blocking_of(command: &Command<'_>) -> Option<Blocking> {
    spec_of(command)?.blocking
}

/// Returns how long a well-formed blocking command may wait; [`Duration::MAX`] is for ever.
#[must_use]
pub fn timeout_of(command: &Command<'_>) -> Option<Duration> {
    match blocking_of(command)? {
        Blocking::Pop => Pop::parse(command).ok()?.timeout,
        Blocking::Move => parse_timeout(Args::of(command).last()?).ok(),
        Blocking::Read => StreamRead::parse(command, "xread").ok()?.timeout,
        Blocking::GroupRead => StreamRead::parse(command, "xreadgroup").ok()?.timeout,
    }
}

/// Returns the conditions of a blocking command, without a time to wait.
pub(crate) fn conditions(command: &Command<'_>) -> Vec<Encoded> {
    let of_type = |key: &[u8], kind: Kind| build(READY, [key, kind.name().as_bytes()]);
    let of_streams = |read: StreamRead<'_>| {
        let condition = |(key, id): (&[u8], &[u8])| match read.group {
            Some([group, _]) => build(READY, [key, b"group", group]),
            None => build(READY, [key, b"after", id]),
        };
        read.streams().map(condition).collect()
    };
    let conditions = match blocking_of(command) {
        None => Ok(Vec::new()),
        Some(Blocking::Pop) => {
            Pop::parse(command).map(|pop| pop.keys.iter().map(|key| of_type(key, pop.kind)).collect())
        }
        Some(Blocking::Move) => Ok(vec![of_type(command.key, Kind::List)]),
        Some(Blocking::Read) => StreamRead::parse(command, "xread").map(of_streams),
        Some(Blocking::GroupRead) => StreamRead::parse(command, "xreadgroup").map(of_streams),
    };
    conditions.unwrap_or_default()
}

/// Returns the conditions of an `XREAD` that answer with the entries of their streams.
pub(crate) fn next_reads(command: &Command<'_>) -> Option<Vec<Encoded>> {
    blocking_of(command).filter(|blocking| *blocking == Blocking::Read)?;
    let (read, mut keys) = (StreamRead::parse(command, "xread").ok()?, BTreeSet::new());
    // A stream that is named twice is listed twice, which only another attempt does.
    read.streams().all(|(key, _)| keys.insert(key)).then_some(())?;
    let count = i64::try_from(read.count).unwrap_or(0).to_string();
    Some(read.streams().map(|(key, id)| build(NEXT, [key, NEXT_TOPIC, id, count.as_bytes()])).collect())
}

pub(crate) fn is_next_read(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.name == NEXT)
}

/// Whether the answer to an `XREAD` or a next read has entries.
pub(crate) fn has_entries(answer: &[u8]) -> bool {
    Tokens::of(answer).and_then(|mut tokens| tokens.next()).is_some_and(|first| !matches!(first, Token::NullArray))
}

/// The waiters of one CPU for one condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Holder {
    pub(crate) node: NodeId,
    pub(crate) cpu: CpuId,
    pub(crate) queue: u64,
}

impl Holder {
    /// Returns a condition that names the holder and its first waiters, unless they take nothing.
    pub(crate) fn reserve(self, condition: &Command<'_>, waiters: impl Iterator<Item = Listed>) -> Option<Encoded> {
        let words =
            [u64::from(self.node.0), u64::from(self.cpu.0), self.queue].into_iter().chain(waiters.map(Listed::pack));
        let name: Vec<[u8; 8]> = words.map(u64::to_le_bytes).collect();
        let args = [condition.key].into_iter().chain(Args::of(condition)).chain([name.as_flattened()]);
        (!matches!(Args::of(condition).peek()?, b"after" | NEXT_TOPIC)).then(|| build(READY, args))
    }

    /// Returns the holder that a command names, if it is such a condition.
    #[inline]
    pub(crate) fn of(command: &Command<'_>) -> Option<Self> {
        spec_of(command).filter(|spec| spec.descriptor.blocks)?;
        let (&[node, cpu, queue, ..], []) = Args::of(command).nth(topic_len(command))?.as_chunks::<8>() else {
            return None;
        };
        let [node, cpu, queue] = [node, cpu, queue].map(u64::from_le_bytes);
        Some(Self { node: NodeId(node.try_into().ok()?), cpu: CpuId(cpu.try_into().ok()?), queue })
    }
}

/// One of the waiters of a [`Holder`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listed {
    pub(crate) waited: Duration,
    /// See [`wanted_by`].
    pub(crate) wanted: u16,
}

impl Listed {
    /// Returns how many waiters a condition may list, if an argument may have `value_bytes_max`.
    pub(crate) fn count_max(value_bytes_max: usize) -> usize {
        (value_bytes_max / 16).saturating_sub(3).min(64)
    }

    /// Iterates over the waiters that a condition lists.
    pub(crate) fn all_of(condition: &Command<'_>) -> impl Iterator<Item = Self> {
        let (words, _) = Args::of(condition).nth(topic_len(condition)).unwrap_or_default().as_chunks::<8>();
        words.iter().skip(3).map(|word| Self {
            waited: Duration::from_micros(u64::from_le_bytes(*word) >> 16),
            wanted: u16::from_le_bytes([word[0], word[1]]),
        })
    }

    /// Returns 48 bits of microseconds above 16 bits of elements.
    fn pack(self) -> u64 {
        let micros = u64::try_from(self.waited.as_micros()).unwrap_or(u64::MAX).min(u64::MAX >> 16);
        (micros << 16) | u64::from(self.wanted)
    }
}

/// Returns how many elements a blocking command takes at most, saturating.
pub(crate) fn wanted_by(command: &Command<'_>) -> u16 {
    let count = match blocking_of(command) {
        Some(Blocking::Pop) => Pop::parse(command).ok().and_then(|pop| pop.count),
        Some(Blocking::GroupRead) => StreamRead::parse(command, "xreadgroup").ok().map(|read| read.count),
        Some(Blocking::Move | Blocking::Read) | None => None,
    };
    u16::try_from(count.unwrap_or(1)).unwrap_or(u16::MAX)
}

/// Returns what a condition waits for.
pub(crate) fn topic_of(condition: &Command<'_>) -> Vec<u8> {
    Args::of(condition).take(topic_len(condition)).collect::<Vec<_>>().join(&b' ')
}

/// Returns how many arguments of a condition say what it waits for.
fn topic_len(condition: &Command<'_>) -> usize {
    match Args::of(condition).peek() {
        Some(b"list" | b"zset") => 1,
        Some(NEXT_TOPIC) => 3,
        _ => 2,
    }
}

/// Returns the topic of a consumer group, if a command changes nothing of its streams but that group.
fn group_topic(leaf: &Command<'_>) -> Option<Vec<u8>> {
    let spec = spec_of(leaf)?;
    let group = if spec.blocking == Some(Blocking::GroupRead) {
        StreamRead::parse(leaf, spec.name).ok()?.group?[0]
    } else if spec.name == "xack" || spec.name.starts_with("xgroup|") || is_delivery(leaf) {
        Args::of(leaf).peek()?
    } else {
        return None;
    };
    Some([&b"group "[..], group].concat())
}

/// Calls `visit` for what a logged write may change, and for the topic whose condition that may meet; `None` is any topic.
pub(crate) fn visit_changed<'a>(write: &Command<'a>, mut visit: impl FnMut(Change<'a>, Option<&[u8]>)) {
    write.executed().for_each_leaf(&mut |leaf| {
        let topic = group_topic(leaf);
        leaf.changes(|change| visit(change, topic.as_deref()));
    });
}

/// Calls `visit` for each key from which a request may take what others wait for, and the topic that it takes from. `None` is any
/// key of its slot, or any topic.
pub(crate) fn visit_taken<'a>(request: &Command<'a>, mut visit: impl FnMut(Option<&'a [u8]>, Option<&[u8]>)) {
    const TAKE_NOTHING: [&str; 8] = ["lpush", "rpush", "lpushx", "rpushx", "zadd", "zincrby", "xadd", "xack"];
    request.executed().for_each_leaf(&mut |leaf| {
        if !TAKE_NOTHING.contains(&leaf.descriptor().name) {
            let topic = group_topic(leaf);
            leaf.changes(|change| match change {
                Change::Key(key) => visit(Some(key), topic.as_deref()),
                Change::Slot if evaluation::is_script(leaf) || database::is_flush(leaf) => visit(None, None),
                Change::Slot | Change::Group => {}
            });
        }
    });
}

/// What a claim tells the leader, in its `time`. That is not logged, and may differ between its copies.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hints {
    /// A condition has held for its waiter, which therefore goes first.
    pub(crate) is_woken: bool,
    /// No other copy is in flight, and it writes only if it has a result. Without one, it needs no receipt.
    pub(crate) is_only_copy: bool,
}

impl Hints {
    /// Builds the claim of a write.
    pub(crate) fn claim(self, write: &Command<'_>) -> Encoded {
        let is_pop = matches!(blocking_of(write), Some(Blocking::Pop | Blocking::Move));
        evaluation::claim(write).with_time(i64::from(self.is_woken) | i64::from(self.is_only_copy && is_pop) << 1)
    }

    pub(crate) fn of(request: &Command<'_>) -> Self {
        let command = request.executed();
        let bits = if evaluation::is_claim(&command) { command.time } else { 0 };
        Self { is_woken: bits & 1 != 0, is_only_copy: bits & 2 != 0 }
    }
}

/// Returns the form in which a blocking command is tried first.
pub(crate) fn first_attempt(command: &Command<'_>) -> Encoded {
    if blocking_of(command) == Some(Blocking::Read) {
        build(FIRST_READ, Args::of(command))
    } else {
        Encoded::of(command)
    }
}

/// What an attempt has found.
pub(crate) enum Attempt {
    Result,
    Nothing,
    /// Nothing, and this is the command to try from now on.
    Resolved(Encoded),
}

impl Attempt {
    pub(crate) fn of(answer: &[u8]) -> Self {
        match (Answer::read(answer), Tokens::of(answer).and_then(|mut tokens| tokens.next())) {
            (Some((Answer::Nil, _)), _) | (_, Some(Token::NullArray)) => Self::Nothing,
            (Some((Answer::Array { count: 2, rest }, _)), None)
                if let Some((Answer::Word(_), rest)) = Answer::read(rest)
                    && let Some((Answer::Bulk(bytes), _)) = Answer::read(rest)
                    && let Ok(command) = Command::check(bytes) =>
            {
                Self::Resolved(Encoded::of(&command))
            }
            _ => Self::Result,
        }
    }
}

/// Returns the write that puts back what a pop has answered. What was moved or delivered to a group is still stored.
pub(crate) fn give_back(command: &Command<'_>, answer: &[u8]) -> Option<Encoded> {
    let Pop { kind, end, .. } = Pop::parse(command).ok().filter(|_| blocking_of(command) == Some(Blocking::Pop))?;
    let text =
        |token| if let Token::Plain(Answer::Bulk(text)) | Token::Double(text) = token { Some(text) } else { None };
    let texts: Vec<&[u8]> = Tokens::of(answer)?.filter_map(text).collect();
    let (key, popped) = texts.split_first()?;
    // In reverse, elements regain their order and a score precedes its member.
    let popped = popped.iter().rev().copied();
    Some(match (kind, end) {
        (Kind::List, End::First) => build("lpush", [*key].into_iter().chain(popped)),
        (Kind::List, End::Last) => build("rpush", [*key].into_iter().chain(popped)),
        _ => build("zadd", [*key, b"NX"].into_iter().chain(popped)),
    })
}

/// Whether a request is the claim of a write from [`give_back`].
pub(crate) fn is_give_back(request: &Command<'_>) -> bool {
    let claim = request.executed();
    evaluation::is_claim(&claim) && claim.nested().all(|write| blocking_of(&write).is_none())
}

/// Returns what a condition waits for, if it does not hold now.
pub(in crate::machine) fn blocks_on(keys: &Kv, command: &Command<'_>) -> Option<Vec<u8>> {
    spec_of(command).filter(|spec| spec.descriptor.blocks)?;
    let source = Source { keys, command };
    let must_wait = if following::is_request(command) {
        source.get(Kind::Stream).is_ok_and(|stream| following::must_wait(stream, command))
    } else {
        ready_count(source) == Ok(0)
    };
    must_wait.then(|| topic_of(command))
}

fn ready(source: Source<'_>, _: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    ready_count(source).map(|count| answer.count(count))
}

fn next(source: Source<'_>, _: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    read_next(source, source.get(Kind::Stream).unwrap_or(Collection::Missing(Kind::Stream)), answer)
}

/// Answers a next read from `stream`.
pub(super) fn read_next(source: Source<'_>, stream: Collection<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let mut args = Args::of(source.command);
    let (_, id, count) = (args.value()?, args.value()?, args.value()?);
    if Stream::of(stream).entries_after(StreamId::parse(id)?).is_empty() {
        answer.count(0);
        return Ok(());
    }
    let read = build("xread", [&b"count"[..], count, b"streams", source.command.key, id]);
    streams::read_from(Source { keys: source.keys, command: &read.command() }, |_| Ok(stream), answer)
}

/// As in Redis, a key of another type keeps clients waiting, but the readers of a group learn that it is gone.
fn ready_count(Source { keys, command }: Source<'_>) -> Outcome<usize> {
    let (mut args, of) = (Args::of(command), |kind| collection_of(keys, command.key, kind).ok());
    Ok(match args.value()? {
        b"list" => of(Kind::List).map_or(0, |list| list.len()),
        b"zset" => of(Kind::SortedSet).map_or(0, |set| set.len()),
        b"after" | NEXT_TOPIC => {
            let after = StreamId::parse(args.value()?)?;
            if of(Kind::Stream).is_some_and(|it| !Stream::of(it).entries_after(after).is_empty()) {
                usize::MAX
            } else {
                0
            }
        }
        _ => {
            let name = args.value()?;
            let undelivered = |stream: Stream<'_>| Some(stream.entries_after(stream.group(name)?.delivered).len());
            of(Kind::Stream).map(Stream::of).and_then(undelivered).unwrap_or(usize::MAX)
        }
    })
}
