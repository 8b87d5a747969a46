//! Consumer groups: who has been given which entries of a stream, and which of those are acknowledged.
//!
//! # Bounds
//! `XREADGROUP` and `XAUTOCLAIM` deliver up to [`DELIVERIES_MAX`] entries of a stream, and stop after the one that exceeds
//! [`DELIVERY_BYTES_MAX`]. So does an `XCLAIM` without a reply limit; any other claims [all or nothing](super::room).
//! A full stream can still be consumed: groups may take it to twice the size of a collection. Pending entries do not
//! count against the size up to which `XADD` is accepted.

mod sliced;

use itertools::Either;

use super::args::{Args, End, SYNTAX, shown};
use super::spec::Spec;
use super::stream_info::{self, idle_ms};
use super::streams::records::{Counters, Group, ID_REPLY_BYTES, OVERHEAD_BYTES, Pending, Stream};
use super::streams::{KIND, StreamId, now_ms};
use super::waiting::{Blocking, StreamRead};
use super::{Fault, Outcome, Steps, TOO_LARGE, Target, build, check_size, collection_of, room};
use crate::machine::answer::AnswerSink;
use crate::machine::answer::typed::Token;
use crate::machine::command::Command;
use crate::machine::descriptor::{Emit, Layout, NamedKeys, Right};
use crate::machine::growth::growth_max;
use crate::machine::keys::history::SideEffect;
use crate::machine::keys::kv::{KEY_OVERHEAD_BYTES, OwnedCollection};
use crate::machine::keys::strings::STRING_BYTES_MAX;
use crate::machine::legacy::Rules;
use sliced::Whose;

pub(super) const SPECS: &[Spec] = &[
    of_group(Spec::write("xgroup|create", create))
        .grows(|create| KEY_OVERHEAD_BYTES + create.key.len() + records_bytes(create, 2))
        .event("xgroup-create")
        .revised(),
    of_group(Spec::write("xgroup|setid", set_id)).event("xgroup-setid"),
    of_group(Spec::write("xgroup|destroy", destroy))
        .sliced(|source, steps_max| sliced::plan_removal(source, Whose::Group, steps_max))
        .event("xgroup-destroy"),
    of_group(Spec::write("xgroup|createconsumer", create_consumer))
        .timed()
        .grows(|create| records_bytes(create, 1))
        .event("xgroup-createconsumer")
        .revised(),
    of_group(Spec::write("xgroup|delconsumer", remove_consumer))
        .costs(stream_info::removal_cost)
        .sliced(|source, steps_max| sliced::plan_removal(source, Whose::Consumer, steps_max))
        .event("xgroup-delconsumer"),
    of_group(Spec::write("xack", acknowledge)),
    of_group(Spec::write("xclaim", claim))
        .timed()
        .pops()
        .limits_reply()
        .grows(|claim| records_bytes(claim, Args::of(claim).len()))
        .revised(),
    of_group(Spec::write("xautoclaim", claim_idle))
        .sliced(sliced::plan_claim)
        .timed()
        .pops()
        .grows(|claim| records_bytes(claim, 1 + IdleClaim::parse(Args::of(claim)).map_or(0, |claim| claim.count)))
        .revised(),
    Spec::read("xpending", stream_info::pending).timed().costs(stream_info::pending_cost).names_keys(NamedKeys::Errors),
    Spec::evaluated("xreadgroup", [Right::Both; 2], read)
        .keys(Layout::Streams)
        .names_keys(NamedKeys::Labels)
        .blocks(Blocking::GroupRead),
    of_group(Spec::write(DELIVER, deliver))
        .timed()
        .grows(|step| records_bytes(step, 1 + Args::of(step).nth(3).and_then(count_in).unwrap_or(0)))
        .event("xreadgroup")
        .internal(),
];

/// The part of `XREADGROUP` for one stream: group, consumer, id or `>`, count, and `NOACK` or nothing.
const DELIVER: &str = "xdeliver";
pub(super) const DELIVERIES: [&str; 3] = [DELIVER, "xclaim", "xautoclaim"];
const DELIVERIES_MAX: usize = 10_000;
const DELIVERY_BYTES_MAX: usize = 1 << 20;
/// For how long a read that blocks or names several streams leaves the consumer's `seen_ms` alone in a stream without new entries.
/// It cannot do so for ever, because applications delete consumers by their idle time.
const SEEN_LAG_MS: i64 = 1000;
const TOO_MANY_PENDING: &str = "ERR the stream and its pending entries have reached 128 MiB; acknowledge entries with \
    XACK, or trim the stream";
const NEEDS_KEY: &str = "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
    MKSTREAM option to create an empty stream automatically.";

const fn of_group(spec: Spec) -> Spec {
    spec.records(emit_group).names_keys(NamedKeys::Errors).keeps_watches()
}

fn emit_group<'a>(command: &Command<'a>, emit: &mut Emit<'a, '_>) {
    emit(Some(command.key), Args::of(command).take(1).map(|name| ("consumer_group", name.into())).collect());
}

/// Bounds the bytes of `count` records that name the group and the consumer.
fn records_bytes(command: &Command<'_>, count: usize) -> usize {
    count.saturating_mul(OVERHEAD_BYTES + Args::of(command).take(2).map(<[u8]>::len).sum::<usize>())
}

fn count_in(text: &[u8]) -> Option<usize> {
    str::from_utf8(text).ok()?.parse().ok()
}

pub(super) fn no_group(key: &[u8], group: &[u8]) -> Fault {
    format!("NOGROUP No such consumer group '{}' for key name '{}'", shown(group), shown(key)).into()
}

pub(super) fn no_key_or_group(key: &[u8], group: &[u8], context: &str) -> Fault {
    format!("NOGROUP No such key '{}' or consumer group '{}'{context}", shown(key), shown(group)).into()
}

/// Changes the stream, if there is room for what the command may add.
fn edit(target: &mut Target<'_>, edit: impl FnOnce(&mut OwnedCollection) -> Outcome) -> Outcome {
    let growth = if Rules::of(target.command).is_unlimited() { 0 } else { growth_max(target.command) };
    let fault = if Rules::of(target.command).is_revised() { TOO_MANY_PENDING } else { TOO_LARGE };
    target.edit(KIND, |stream| {
        if growth > 0 {
            check_size(stream, growth, 2 * STRING_BYTES_MAX).map_err(|_| fault)?;
        }
        edit(stream)
    })
}

/// Finds the group of an `XGROUP` subcommand.
fn named<'a>(target: &Target<'_>, name: &'a [u8]) -> Outcome<Group<'a>> {
    let stream = Some(Stream::of(target.get(KIND)?)).filter(|stream| stream.exists()).ok_or(NEEDS_KEY)?;
    stream.group(name).ok_or_else(|| no_group(target.command.key, name))
}

/// Reads the options after a group's id: its entries read, and whether to create the stream.
fn group_options(mut args: Args<'_>, may_create: bool) -> Outcome<(i64, bool)> {
    let (mut read_count, mut creates) = (-1, false);
    while !args.is_empty() {
        if may_create && args.flag("mkstream") {
            creates = true;
        } else if args.option("entriesread") {
            read_count = Some(args.integer()?)
                .filter(|it| *it >= -1)
                .ok_or("ERR value for ENTRIESREAD must be positive or -1")?;
        } else {
            let verb = if may_create { "CREATE" } else { "SETID" };
            return Err(
                format!("ERR unknown subcommand or wrong number of arguments for '{verb}'. Try XGROUP HELP.").into()
            );
        }
    }
    Ok((read_count, creates))
}

fn create(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (name, id, (read_count, creates)) = (args.value()?, args.value()?, group_options(args, true)?);
    edit(target, |collection| {
        let stream =
            Some(Stream::of(collection.view())).filter(|stream| creates || stream.exists()).ok_or(NEEDS_KEY)?;
        let delivered = if id == b"$" { stream.counters.last } else { StreamId::parse(id)? };
        if stream.group(name).is_some() {
            return Err("BUSYGROUP Consumer Group name already exists".into());
        } else if !stream.exists() {
            Counters::default().save(collection);
        }
        Group { name, delivered, read_count }.save(collection);
        answer.ok();
        Ok(())
    })
}

fn set_id(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (name, id, (read_count, _)) = (args.value()?, args.value()?, group_options(args, false)?);
    named(target, name)?;
    edit(target, |collection| {
        let delivered = match id {
            b"$" => Stream::of(collection.view()).counters.last,
            b"-" | b"+" => StreamId::parse_bound(id, End::First)?,
            _ => StreamId::parse(id)?,
        };
        Group { name, delivered, read_count }.save(collection);
        answer.ok();
        Ok(())
    })
}

fn destroy(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let name = args.value()?;
    edit(target, |collection| {
        let group = Some(Stream::of(collection.view())).filter(|stream| stream.exists()).ok_or(NEEDS_KEY)?.group(name);
        answer.int(group.map(|group| group.destroy(collection)).is_some().into());
        Ok(())
    })
}

fn create_consumer(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (group, name, now_ms) = (named(target, args.value()?)?, args.value()?, now_ms(target.command));
    edit(target, |stream| {
        answer.int(group.consumer(stream.view().records(), name).is_none().into());
        group.edit_consumer(stream, (name, now_ms), |_| {});
        Ok(())
    })
}

fn remove_consumer(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (group, name) = (named(target, args.value()?)?, args.value()?);
    edit(target, |stream| {
        answer.int(group.consumer(stream.view().records(), name).map_or(0, |consumer| consumer.pending_count));
        group.remove_consumer(stream, name);
        Ok(())
    })
}

fn acknowledge(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let name = args.value()?;
    answer.count(target.edit(KIND, |stream| {
        let Some(group) = Stream::of(stream.view()).group(name) else { return Ok(0) };
        let ids = args.map(StreamId::parse).collect::<Outcome<Vec<_>>>()?;
        Ok(ids.into_iter().filter(|id| group.acknowledge(stream, *id)).count())
    })?);
    Ok(())
}

/// The entries that one command gives to a consumer.
struct Delivery<'a> {
    group: Group<'a>,
    consumer: &'a [u8],
    now_ms: i64,
    ids: Vec<StreamId>,
    bytes: usize,
}

impl<'a> Delivery<'a> {
    fn new(target: &mut Target<'_>, args: &mut Args<'a>) -> Outcome<Self> {
        let (name, consumer, stream) = (args.value()?, args.value()?, Stream::of(target.get(KIND)?));
        let group = stream.group(name).ok_or_else(|| no_key_or_group(target.command.key, name, ""))?;
        target.side_effect = group.consumer(stream.records, consumer).is_none().then_some(SideEffect::NewConsumer);
        Ok(Self { group, consumer, now_ms: now_ms(target.command), ids: Vec::new(), bytes: 0 })
    }

    fn has_room(&self) -> bool {
        self.ids.len() < DELIVERIES_MAX && self.bytes < DELIVERY_BYTES_MAX
    }

    /// Adds an entry. With a time and a count of deliveries it becomes pending.
    fn add(&mut self, stream: &mut OwnedCollection, id: StreamId, pending: Option<(i64, i64)>) {
        self.bytes += stream.view().records().get(&id.name()).map_or(0, <[u8]>::len);
        self.ids.push(id);
        if let Some((delivered_ms, delivery_count)) = pending {
            self.group.assign(stream, Pending { id, delivered_ms, delivery_count, consumer: self.consumer });
        }
    }

    /// Records the consumer's activity, and answers the entries or their ids.
    fn finish(self, collection: &mut OwnedCollection, are_ids_enough: bool, answer: &mut AnswerSink<'_>) {
        self.record_activity(collection);
        answer.array(self.ids.len());
        write_entries(Stream::of(collection.view()), &self.ids, are_ids_enough, answer);
    }

    fn record_activity(&self, collection: &mut OwnedCollection) {
        self.group.edit_consumer(collection, (self.consumer, self.now_ms), |consumer| {
            consumer.seen_ms = self.now_ms;
            consumer.active_ms = if self.ids.is_empty() { consumer.active_ms } else { self.now_ms };
        });
    }
}

fn write_entries(stream: Stream<'_>, ids: &[StreamId], are_ids_enough: bool, answer: &mut AnswerSink<'_>) {
    answer.each(ids.iter(), |answer, &id| {
        if are_ids_enough {
            id.write(answer);
        } else if let Some(value) = stream.entry(id) {
            stream.write_entry(id, value, answer);
        } else {
            answer.array(2);
            id.write(answer);
            answer.token(Token::NullArray);
        }
    });
}

fn meaningless(id: &[u8]) -> Fault {
    let id = shown(id);
    format!(
        "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
        specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty result set."
    )
    .into()
}

fn read(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let query = StreamRead::parse(command, "xreadgroup")?;
    let [name, consumer] = query.group.ok_or("ERR Missing GROUP option for XREADGROUP")?;
    let lagging_at = steps.unix_ms().filter(|_| query.timeout.is_some() || query.streams().nth(1).is_some());
    let (mut sizes, mut wanted) = (Vec::new(), Vec::new());
    for (key, id) in query.streams() {
        let stream = Stream::of(collection_of(steps.keys(), key, KIND)?);
        let group = stream.group(name).ok_or_else(|| no_key_or_group(key, name, " in XREADGROUP with GROUP option"))?;
        let entries = match id {
            b">" => Either::Left(stream.records.range(stream.entries_after(group.delivered)).map(|(_, value)| value)),
            b"$" | b"+" => return Err(meaningless(id)),
            _ => {
                let after = StreamId::parse(id)?;
                let own = group.pending_of(stream, Some(consumer), (after, StreamId::MAX));
                let own = own.filter(move |pending| pending.id > after);
                Either::Right(own.map(move |pending| stream.entry(pending.id).unwrap_or_default()))
            }
        };
        let mut own =
            entries.take(query.count.min(DELIVERIES_MAX)).map(move |value| stream.reply_bytes(value)).peekable();
        let is_recent = |now_ms: i64| {
            let seen_ms = group.consumer(stream.records, consumer).map(|consumer| consumer.seen_ms);
            seen_ms.is_some_and(|seen_ms| (0..SEEN_LAG_MS).contains(&now_ms.saturating_sub(seen_ms)))
        };
        // Only its write tells a consumer that it has lost the lease.
        let is_fenced = || steps.is_fenced(&build(DELIVER, [key]).command());
        if id != b">" || own.peek().is_some() || !lagging_at.is_some_and(is_recent) || is_fenced() {
            wanted.push((key, id, own.peek().map_or(0, |size| size + key.len() + OVERHEAD_BYTES)));
            sizes.push(own);
        }
    }
    // The entry holds the reply. Each count also bounds the memory that its step reserves.
    let bytes_max = 2 * steps.popped_bytes_max(answer);
    let counts = room::share(sizes, steps.reply_room_bytes().min(bytes_max) / 2);
    let (mut found, mut bytes, mut names_bytes) = (Vec::new(), 0, 0);
    for ((key, id, first_bytes), count) in wanted.into_iter().zip(counts) {
        // The reply is too long already, which aborts the whole request.
        if bytes > answer.room_bytes() {
            break;
        }
        // Not even one entry of each stream fits. New ones can wait for the next call, whereas a failure would recur.
        if id == b">" && !found.is_empty() && bytes + names_bytes + first_bytes > bytes_max {
            continue;
        }
        let count = count.to_string();
        let args = [key, name, consumer, id, count.as_bytes()]
            .into_iter()
            .chain(query.is_acknowledged.then_some(&b"noack"[..]));
        let entries = match steps.write(&build(DELIVER, args).command()) {
            // A step that fails is not logged.
            Err(fault) if found.is_empty() => {
                return Err(if fault == TOO_LARGE { TOO_MANY_PENDING.into() } else { fault });
            }
            Err(_) => break,
            Ok(entries) => entries,
        };
        let is_empty = matches!(crate::machine::answer::Answer::read(&entries), Some((_, [])));
        if id != b">" || !is_empty {
            bytes += entries.len();
            names_bytes += key.len() + OVERHEAD_BYTES;
            found.push((key, entries));
        }
    }
    write_streams(&found, answer);
    Ok(())
}

/// Answers the keys of streams, each with what [`deliver`] has answered.
fn write_streams(found: &[(&[u8], Vec<u8>)], answer: &mut AnswerSink<'_>) {
    answer.typed(|answer| {
        if found.is_empty() {
            answer.token(Token::NullArray)
        } else {
            answer.counted(Token::Named, found.len())
        }
        for (key, entries) in found {
            answer.token(Token::Name);
            answer.bulk(key);
            answer.whole(entries);
        }
    });
}

/// Answers the inside of a typed answer.
fn deliver(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let mut delivery = Delivery::new(target, &mut args)?;
    let (after, count, is_pending) = (args.value()?, count_in(args.value()?).ok_or(SYNTAX)?, args.is_empty());
    let (group, now_ms) = (delivery.group, delivery.now_ms);
    edit(target, |collection| {
        let stream = Stream::of(collection.view());
        let (ids, added): (Vec<(StreamId, i64)>, _) = match after {
            b">" => {
                let new = stream.records.range(stream.entries_after(group.delivered));
                (new.take(count).map(|(name, _)| (StreamId::of_name(name), 0)).collect(), Some(stream.counters.added))
            }
            _ => {
                let after = StreamId::parse(after)?;
                let own = group.pending_of(stream, Some(delivery.consumer), (after, StreamId::MAX));
                let own = own.filter(|pending| pending.id > after);
                (own.take(count).map(|pending| (pending.id, pending.delivery_count)).collect(), None)
            }
        };
        for (id, delivery_count) in ids {
            if delivery.has_room() {
                let is_counted =
                    if added.is_some() { is_pending } else { collection.view().records().get(&id.name()).is_some() };
                delivery.add(collection, id, is_counted.then_some((now_ms, delivery_count.saturating_add(1))));
            }
        }
        if let Some((added, &delivered)) = added.zip(delivery.ids.last()) {
            let lag = Stream::of(collection.view()).entries_after(delivered).len();
            Group { delivered, read_count: added.saturating_sub_unsigned(lag as u64), ..group }.save(collection);
        }
        delivery.finish(collection, false, answer);
        Ok(())
    })
}

/// The options of `XCLAIM`.
#[derive(Default)]
struct Claim {
    delivered_ms: Option<i64>,
    delivery_count: Option<i64>,
    is_forced: bool,
    are_ids_enough: bool,
    last: StreamId,
}

impl Claim {
    fn parse(mut args: Args<'_>, now_ms: i64) -> Outcome<Self> {
        let mut claim = Self::default();
        while let Some(word) = args.peek() {
            if args.flag("force") {
                claim.is_forced = true;
            } else if args.flag("justid") {
                claim.are_ids_enough = true;
            } else if args.option("idle") {
                let idle_ms = args.integer_or("ERR Invalid IDLE option argument for XCLAIM")?;
                claim.delivered_ms = Some(now_ms.saturating_sub(idle_ms));
            } else if args.option("time") {
                claim.delivered_ms = Some(args.integer_or("ERR Invalid TIME option argument for XCLAIM")?);
            } else if args.option("retrycount") {
                let count = args.integer_or("ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                claim.delivery_count = Some(count).filter(|count| *count >= 0);
            } else if args.option("lastid") {
                claim.last = StreamId::parse(args.value()?)?;
            } else {
                return Err(format!("ERR Unrecognized XCLAIM option '{}'", shown(word)).into());
            }
        }
        Ok(claim)
    }
}

fn claim(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let mut delivery = Delivery::new(target, &mut args)?;
    let (group, now_ms) = (delivery.group, delivery.now_ms);
    let idle_min_ms = args.integer_or("ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<StreamId> = args.clone().map_while(|id| StreamId::parse(id).ok()).collect();
    args.list(ids.len())?;
    let claim = Claim::parse(args, now_ms)?;
    let delivered_ms = claim.delivered_ms.filter(|ms| (0..=now_ms).contains(ms)).unwrap_or(now_ms);
    // Returns how often an entry has been delivered, if it can be claimed.
    let delivery_count = |stream: Stream<'_>, id| match group.pending(stream.records, id) {
        Some(pending) => (idle_ms(pending.delivered_ms, now_ms) >= idle_min_ms).then_some(pending.delivery_count),
        None => claim.is_forced.then_some(1),
    };
    let limit = Rules::of(target.command).reply_limit();
    if let Some(bytes_max) = limit {
        let stream = Stream::of(target.get(KIND)?);
        let claimed = ids.iter().filter_map(|id| delivery_count(stream, *id).and_then(|_| stream.entry(*id)));
        let size = |value| if claim.are_ids_enough { ID_REPLY_BYTES } else { stream.reply_bytes(value) };
        room::check_whole(claimed.map(size), bytes_max)?;
    }
    edit(target, |collection| {
        Group { delivered: group.delivered.max(claim.last), ..group }.save(collection);
        for id in ids {
            let stream = Stream::of(collection.view());
            if stream.entry(id).is_none() {
                group.acknowledge(collection, id);
            } else if let Some(count) = delivery_count(stream, id)
                && (limit.is_some() || delivery.has_room())
            {
                let count = claim.delivery_count.unwrap_or(count.saturating_add((!claim.are_ids_enough).into()));
                delivery.add(collection, id, Some((delivered_ms, count)));
            }
        }
        delivery.finish(collection, claim.are_ids_enough, answer);
        Ok(())
    })
}

/// The arguments of `XAUTOCLAIM`, and how far it has come.
#[derive(Debug, Default)]
struct IdleClaim {
    idle_min_ms: i64,
    /// The first id to look at; zero once there is no more.
    next: StreamId,
    count: usize,
    are_ids_enough: bool,
    attempt_count: usize,
    deleted: Vec<StreamId>,
}

impl IdleClaim {
    fn parse(mut args: Args<'_>) -> Outcome<Self> {
        args.list(2)?;
        let idle_min_ms = args.integer_or("ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
        let next = StreamId::parse_bound(args.value()?, End::First)?;
        let mut claim = Self { idle_min_ms, next, count: 100, ..Self::default() };
        while !args.is_empty() {
            if args.option("count") {
                claim.count = args.at_least(1, "ERR COUNT must be > 0")?.min(DELIVERIES_MAX);
            } else {
                claim.are_ids_enough = args.choice(&[("justid", true)])?;
            }
        }
        Ok(claim)
    }

    /// Looks at up to `len` pending entries. Returns whether the claim is complete.
    fn advance(&mut self, collection: &mut OwnedCollection, delivery: &mut Delivery<'_>, len: usize) -> bool {
        const ATTEMPTS_PER_ENTRY: usize = 10;
        let (group, now_ms, attempts) = (delivery.group, delivery.now_ms, self.count * ATTEMPTS_PER_ENTRY);
        let records = collection.view().records();
        let pending = records.range(group.pending_between(records, self.next, StreamId::MAX)).map(Pending::decode);
        let pending: Vec<_> =
            pending.take(attempts.min(len) + 1).map(|it| (it.id, it.delivered_ms, it.delivery_count)).collect();
        for (position, (id, delivered_ms, count)) in pending.into_iter().enumerate() {
            let is_full = delivery.ids.len() + self.deleted.len() == self.count || !delivery.has_room();
            let is_complete = is_full || self.attempt_count == attempts;
            if is_complete || position == len {
                self.next = id;
                return is_complete;
            } else if collection.view().records().get(&id.name()).is_none() {
                group.acknowledge(collection, id);
                self.deleted.push(id);
            } else if idle_ms(delivered_ms, now_ms) >= self.idle_min_ms {
                delivery.add(collection, id, Some((now_ms, count.saturating_add((!self.are_ids_enough).into()))));
            }
            self.attempt_count += 1;
        }
        self.next = StreamId::ZERO;
        true
    }

    /// Answers the complete claim. `write_claimed` writes the array of its entries.
    fn answer(&self, answer: &mut AnswerSink<'_>, write_claimed: impl FnOnce(&mut AnswerSink<'_>)) {
        answer.typed(|answer| {
            answer.array(3);
            self.next.write(answer);
            write_claimed(answer);
            answer.array(self.deleted.len());
            self.deleted.iter().for_each(|id| id.write(answer));
        });
    }
}

fn claim_idle(target: &mut Target<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (mut claim, mut delivery) = (IdleClaim::parse(args.clone())?, Delivery::new(target, &mut args)?);
    edit(target, |collection| {
        claim.advance(collection, &mut delivery, usize::MAX);
        claim.answer(answer, |answer| delivery.finish(collection, claim.are_ids_enough, answer));
        Ok(())
    })
}
