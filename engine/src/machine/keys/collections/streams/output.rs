//! The `XADD` of an event of a [state machine](crate::machine::custom). Its input is already applied, so it must not fail.

use core::fmt::NumBuffer;
use core::iter::Peekable;
use std::sync::LazyLock;

use itertools::Itertools;

use super::records::{self, Appender, Stream};
use super::{Additions, KIND, StreamId, Threshold, check_room};
use crate::base::ids::Slot;
use crate::machine::command::{Command, HEAD_BYTES, Module, items, push_item};
use crate::machine::extension::{collection_marks, envelope};
use crate::machine::keys::collections::args::Args;
use crate::machine::keys::collections::text::Text;
use crate::machine::keys::collections::{check_size, collection_in, consumer_groups, id_of, spec_of};
use crate::machine::keys::history::SideEffect;
use crate::machine::keys::kv::{Kv, OwnedCollection};
use crate::machine::keys::precopy::push_item_with;
use crate::machine::keys::strings::STRING_BYTES_MAX;
use crate::machine::leases::lease::At;
use crate::machine::legacy::Rules;

const NAME: &str = "xadd";
static XADD: LazyLock<(Module, u8)> = LazyLock::new(|| id_of(NAME).expect("a stream command").0);
/// Leaves more ids than a machine can use.
const ID_MAX: u64 = u64::MAX / 2;

/// Encodes the *adds* to one stream: `XADD stream MAXLEN length_max id-0 fields`, with their marks.
pub(in crate::machine) struct Adds<'a> {
    /// One without a value.
    add: Command<'a>,
    length_max: u64,
    /// The digits of `length_max`.
    limit: Text,
    last_id: u64,
}

impl<'a> Adds<'a> {
    pub(in crate::machine) fn new(stream: &'a [u8], length_max: u64, last_id: u64) -> Self {
        let (mut add, mut limit) = (envelope(*XADD, stream, b""), Text::new());
        add.number |= collection_marks(&add).unwrap_or(0);
        limit.push_number(length_max, 1);
        Self { add, length_max, limit, last_id }
    }

    pub(in crate::machine) fn stream(&self) -> &'a [u8] {
        self.add.key
    }

    pub(in crate::machine) fn length_max(&self) -> u64 {
        self.length_max
    }

    pub(in crate::machine) fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Appends the next add. `fields` has names and values, as items.
    #[inline]
    pub(in crate::machine) fn push(&mut self, fields: &[u8], out: &mut Vec<u8>) {
        self.last_id = self.last_id.saturating_add(1);
        let start = out.len();
        self.add.encode_into(out);
        push_item_with(out, |args| {
            push_item(args, b"MAXLEN");
            push_item(args, self.limit.as_bytes());
            push_item_with(args, |id| {
                id.extend_from_slice(self.last_id.format_into(&mut NumBuffer::new()).as_bytes());
                id.extend_from_slice(b"-0");
            });
            args.extend_from_slice(fields);
        });
        let head = Command { value: &out[start + self.add.encoded_len()..], ..self.add }.head();
        out[start..start + HEAD_BYTES].copy_from_slice(&head);
    }
}

/// Returns the id in an [add](Adds).
pub(in crate::machine) fn added_id(add: &Command<'_>) -> Option<u64> {
    spec_of(add).filter(|spec| spec.name == NAME)?;
    Some(StreamId::parse(items(add.arguments()).nth(2)?).ok()?.halves()[0])
}

/// Iterates over the last id of each run of adds to one stream in an emit entry.
pub(in crate::machine) fn last_added_ids<'a>(emit: &Command<'a>) -> impl Iterator<Item = (&'a [u8], u64)> + use<'a> {
    let last_adds = emit.nested().coalesce(|add, next| if add.key == next.key { Ok(next) } else { Err((add, next)) });
    last_adds.filter_map(|add| Some((add.key, added_id(&add)?)))
}

pub(in crate::machine) fn is_of_consumer_group(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| consumer_groups::SPECS.iter().any(|other| other.name == spec.name))
}

pub(in crate::machine) fn is_trim(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.name == "xtrim")
}

/// Whether it is a write that the readers of a stream make: that of a consumer group, or a trim.
pub(in crate::machine) fn is_consumption(command: &Command<'_>) -> bool {
    command.op.is_write() && (is_of_consumer_group(command) || is_trim(command))
}

/// Returns the name of each field of a stream's last entry, or `None` if the key holds no entry.
pub(in crate::machine) fn last_fields<'a>(keys: &'a Kv, slot: Slot, stream: &[u8]) -> Option<Vec<&'a [u8]>> {
    Stream::of(collection_in(keys, (slot, stream), KIND).ok()?).last_fields()
}

pub(crate) fn is_acknowledgement(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.name == "xack")
}

/// Returns the first half of a stream's last id, or `None` if the key can take no events.
pub(in crate::machine) fn last_id(keys: &Kv, slot: Slot, stream: &[u8]) -> Option<u64> {
    let last = Stream::of(collection_in(keys, (slot, stream), KIND).ok()?).counters.last.halves()[0];
    (last < ID_MAX).then_some(last)
}

/// Applies the adds of an emit entry.
pub(in crate::machine) fn apply_all(keys: &mut Kv, at: At, emit: &Command<'_>) {
    let mut adds = emit.nested().enumerate().peekable();
    while let Some((position, add)) = adds.next() {
        if apply(keys, at, &add).is_none() {
            keys.history_mut().record_idle_write(position);
        } else if adds.peek().is_some_and(|(_, next)| next.key == add.key)
            && let Some((length_max, ..)) = split(&add)
        {
            apply_run(keys, (at.slot, add.key), length_max, &mut adds);
        }
    }
}

/// Takes the next adds that only continue a stream. The result is that of [`apply`] for each, but it finds the stream, writes
/// its counters and trims it once.
fn apply_run<'a>(
    keys: &mut Kv,
    (slot, key): (Slot, &[u8]),
    length_max: usize,
    adds: &mut Peekable<impl Iterator<Item = (usize, Command<'a>)>>,
) {
    let lens = keys.edit_collection((slot, key), KIND, |collection| {
        let stream = Stream::of(collection.view());
        let (mut appender, len) = (Appender::new(stream), stream.entries().len());
        let mut lens = len..len;
        while let Some((own_max, id, fields)) =
            adds.peek().filter(|(_, add)| add.key == key).and_then(|it| split(&it.1))
            && own_max == length_max
            && appender.counters.last != StreamId::ZERO
            && appender.counters.last < id
        {
            appender.push(collection, id, fields.tuples());
            adds.next();
            lens.end += 1;
        }
        if !lens.is_empty() {
            appender.finish(collection);
            Additions { threshold: Some(Threshold::Len(length_max)), ..Additions::default() }.trim(collection);
        }
        lens
    });
    for len in lens.unwrap_or_default() {
        keys.history_mut().record_edit((len >= length_max).then_some(SideEffect::Trimmed));
    }
}

/// Returns the length limit, the id and the fields of an add, unless its stream also has a size limit.
fn split<'a>(add: &Command<'a>) -> Option<(usize, StreamId, Args<'a>)> {
    let mut args = Args::of(add);
    args.next().filter(|word| *word == b"MAXLEN" && Rules::of(add).is_unlimited())?;
    let length_max = usize::try_from(args.integer().ok()?).ok()?;
    let id = StreamId::parse(args.next()?).ok()?;
    Some((length_max, id, args))
}

/// Applies an add, and trims a stream that has reached the size limit. The leader has checked the id and the type. Should the
/// log say otherwise, it raises the id or returns `None`.
fn apply(keys: &mut Kv, at: At, add: &Command<'_>) -> Option<()> {
    let (before, mut args) = (keys.counts(), Args::of(add));
    let options = Additions::parse(&mut args).ok()?;
    let wanted = StreamId::parse(args.next()?).ok()?;
    let trimmed_count = keys.edit_collection((at.slot, add.key), KIND, |stream| {
        let mut appender = Appender::new(Stream::of(stream.view()));
        let last = appender.counters.last;
        let id = wanted.max(last.next()?);
        if last == StreamId::ZERO {
            // The ids continue those of a deleted stream. So must the count, from which readers learn what they have missed.
            appender.counters.added = i64::try_from(id.halves()[0].saturating_sub(1)).unwrap_or(0);
            // Only ids that start anew make it another stream.
            if id == StreamId::new(1, 0) && Rules::of(add).is_identifying() {
                let origin = [at.id.epoch.0, at.id.index.0, at.time.0].map(u64::to_le_bytes);
                records::identify(stream, add.key, origin.as_flattened());
            }
        }
        let trimmed_count = make_room(stream, add);
        appender.push(stream, id, args.tuples());
        appender.finish(stream);
        Some(trimmed_count + options.trim(stream))
    })??;
    keys.record_edit(before, (trimmed_count > 0).then_some(SideEffect::Trimmed));
    Some(())
}

/// Returns how many entries it has removed.
fn make_room(stream: &mut OwnedCollection, add: &Command<'_>) -> usize {
    let oldest = Additions { threshold: Some(Threshold::Len(0)), limit: Some(1), needs_stream: false };
    let mut count = 0;
    while check_room(stream, add).is_err()
        && check_size(stream, add.value.len(), STRING_BYTES_MAX + stream.view().pending_bytes()).is_err()
        && oldest.trim(stream) > 0
    {
        count += 1;
    }
    count
}
