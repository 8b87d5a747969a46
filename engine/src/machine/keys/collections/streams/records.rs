//! The records of a stream, in the order of their names.
//!
//! ```text
//!  0                       counters: last id | greatest deleted id | entries added | the usual fields
//!  0 | 0                   identity, if the first entry was added at feature version 6 or later
//!  1 | group               last delivered id | entries read
//!  2 | group | consumer    seen | active | pending entries
//!  3 | group | id          delivered | deliveries | consumer
//!  id                      whether it has the usual fields | fields and values
//! ```
//!
//! # Time and units
//! Milliseconds of Unix time, by the wall clock of the leader that logged the command.

use core::ops::Range;

use itertools::Either;

use super::id::{ENTRY, StreamId};
use crate::machine::answer::AnswerSink;
use crate::machine::keys::kv::{
    Collection, Kind, OwnedCollection, PENDING, Record, Records, Sorted, consumer_prefix, digest_of_record,
    push_record, push_record_with,
};

const COUNTERS: &[u8] = &[0];
const IDENTITY: &[u8] = &[0, 0];
const GROUP: u8 = 1;
const CONSUMER: u8 = 2;
const COUNTERS_BYTES: usize = 40;
const USUAL_FIELDS_BYTES_MAX: usize = 256;
/// Entries are collected up to this size, which fills a few pages.
const BATCH_BYTES: usize = 3000;
/// The most that a record adds to the names and values in it, with what is counted for it.
pub(crate) const OVERHEAD_BYTES: usize = 64;
/// The most that an id takes in a reply.
pub(crate) const ID_REPLY_BYTES: usize = 48;

fn take<const N: usize>(bytes: &mut &[u8]) -> [u8; N] {
    let whole = *bytes;
    let Some((taken, rest)) = whole.split_first_chunk::<N>() else { return [0; N] };
    *bytes = rest;
    *taken
}

fn take_id(bytes: &mut &[u8]) -> StreamId {
    StreamId(u128::from_be_bytes(take(bytes)))
}

fn take_number(bytes: &mut &[u8]) -> i64 {
    i64::from_be_bytes(take(bytes))
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) last: StreamId,
    pub(crate) deleted: StreamId,
    pub(crate) added: i64,
}

impl Counters {
    pub(crate) fn save(self, stream: &mut OwnedCollection) {
        Appender { counters: self, ..Appender::new(Stream::of(stream.view())) }.finish(stream);
    }
}

/// Read access to a stream.
#[derive(Clone, Copy)]
pub(crate) struct Stream<'a> {
    pub(crate) records: Sorted<'a>,
    pub(crate) counters: Counters,
    /// The pending entries by consumer, unless they are few.
    index: Option<Sorted<'a>>,
    /// The fields of the first entry, as records without values. Entries with the same fields leave them out.
    usual_fields: &'a [u8],
}

impl<'a> Stream<'a> {
    #[inline]
    pub(crate) fn of(collection: Collection<'a>) -> Self {
        let records = collection.records();
        let mut rest = match records.leading().next() {
            Some((COUNTERS, value)) => value,
            _ => records.get(COUNTERS).unwrap_or_default(),
        };
        let counters =
            Counters { last: take_id(&mut rest), deleted: take_id(&mut rest), added: take_number(&mut rest) };
        Self { records, counters, index: collection.index(), usual_fields: rest }
    }

    pub(crate) fn exists(self) -> bool {
        self.records.len() > 0
    }

    /// Returns the nonzero number that distinguishes it from other streams that have had its key, if it has one.
    pub(crate) fn identity(self) -> Option<u64> {
        self.records.get(IDENTITY).map(|mut value| u64::from_be_bytes(take(&mut value)))
    }

    /// Returns the ranks of all entries.
    pub(crate) fn entries(self) -> Range<usize> {
        entries_of(self.records)
    }

    pub(crate) fn entries_after(self, id: StreamId) -> Range<usize> {
        id.next().map_or(self.records.len(), |next| self.records.rank(&next.name()))..self.records.len()
    }

    pub(crate) fn entries_between(self, first: StreamId, last: StreamId) -> Range<usize> {
        let start = self.records.rank(&first.name());
        start..self.entries_after(last).start.max(start)
    }

    pub(crate) fn entry(self, id: StreamId) -> Option<&'a [u8]> {
        self.records.get(&id.name())
    }

    pub(crate) fn outermost_ids(self) -> Option<[StreamId; 2]> {
        let id_at = |rank: Option<usize>| Some(StreamId::of_name(self.records.at(rank?)?.0));
        Some([id_at(self.entries().next())?, id_at(self.entries().next_back())?])
    }

    /// Returns the name of each field of the last entry.
    pub(crate) fn last_fields(self) -> Option<Vec<&'a [u8]>> {
        let (flag, pairs) = self.records.at(self.entries().next_back()?)?.1.split_first()?;
        Some(Records::new(if *flag == 1 { self.usual_fields } else { pairs }).map(|(field, _)| field).collect())
    }

    pub(crate) fn write_entry(self, id: StreamId, value: &[u8], answer: &mut AnswerSink<'_>) {
        let (has_usual_fields, pairs) = value.split_first().map_or((false, value), |(flag, pairs)| (*flag == 1, pairs));
        let mut usual_fields = Records::new(if has_usual_fields { self.usual_fields } else { b"" });
        answer.array(2);
        id.write(answer);
        answer.array(2 * Records::new(pairs).count());
        for (field, value) in Records::new(pairs) {
            answer.bulk(usual_fields.next().map_or(field, |(usual, _)| usual));
            answer.bulk(value);
        }
    }

    /// Returns the most bytes that an entry takes in a reply. Replicas decide by it, so it must never change.
    pub(crate) fn reply_bytes(self, value: &[u8]) -> usize {
        const HEADS_BYTES: usize = 16;
        let (has_usual_fields, pairs) = value.split_first().map_or((false, value), |(flag, pairs)| (*flag == 1, pairs));
        let fields_bytes = if has_usual_fields { self.usual_fields.len() } else { 0 };
        ID_REPLY_BYTES + fields_bytes + pairs.len() + HEADS_BYTES * (1 + Records::new(pairs).count())
    }

    /// Answers `count` entries.
    pub(crate) fn write_entries(
        self,
        count: usize,
        entries: impl Iterator<Item = Record<'a>>,
        answer: &mut AnswerSink<'_>,
    ) {
        answer.array(count);
        answer.each(entries, |answer, (name, value)| self.write_entry(StreamId::of_name(name), value, answer));
    }

    /// Whether the encoding of an entry no longer depends on those before it.
    pub(crate) fn has_usual_fields(self) -> bool {
        !self.usual_fields.is_empty()
    }

    /// Returns a copy of its identity and its last record, to which an [`Appender`] of this stream can add.
    pub(crate) fn stub(self) -> OwnedCollection {
        let mut stub = OwnedCollection::new(Kind::Stream);
        let identity = self.records.get(IDENTITY).map(|value| (IDENTITY, value));
        for (name, value) in identity.into_iter().chain(self.records.at(self.records.len().saturating_sub(1))) {
            stub.put(name, value);
        }
        stub
    }

    pub(crate) fn group<'n>(self, name: &'n [u8]) -> Option<Group<'n>> {
        self.records.get(&[&[GROUP], name].concat()).map(|value| Group::decode(name, value))
    }

    pub(crate) fn groups(self) -> (usize, impl Iterator<Item = Group<'a>>) {
        let ranks = self.records.ranks_under(&[GROUP]);
        (ranks.len(), self.records.range(ranks).map(|(name, value)| Group::decode(&name[1..], value)))
    }
}

/// Gives a stream the identity that follows from `origin`, which describes the write of its first entry.
pub(crate) fn identify(stream: &mut OwnedCollection, key: &[u8], origin: &[u8]) {
    stream.put(IDENTITY, &digest_of_record(0, key, origin).max(1).to_be_bytes());
}

/// Returns the ranks of all entries.
pub(crate) fn entries_of(records: Sorted<'_>) -> Range<usize> {
    // Without consumer groups, only the counters and the identity come before them.
    let mut rank = 0;
    let mut is_entry = |(name, _): Record<'_>| {
        let is_entry = matches!(name, [ENTRY..=u8::MAX, ..]);
        rank += usize::from(!is_entry);
        is_entry
    };
    let mut leading = records.leading();
    // Trimming often leaves those alone in the first page.
    let is_found = leading.by_ref().take(3).any(&mut is_entry)
        || (leading.rest().is_empty() && records.following().take(1).any(&mut is_entry));
    let first = if is_found { rank } else { records.rank(&[ENTRY]) };
    first..records.len()
}

/// Adds entries to a stream, and writes its counters once for all of them. The stream may lack some until [`Appender::finish`].
pub(crate) struct Appender {
    pub(crate) counters: Counters,
    /// The record of the counters, and from `entries_at` on the entries that the stream does not have yet.
    buffer: Vec<u8>,
    entries_at: usize,
}

impl Appender {
    pub(crate) fn new(stream: Stream<'_>) -> Self {
        let mut buffer = Vec::with_capacity(2 * USUAL_FIELDS_BYTES_MAX);
        buffer.extend_from_slice(&[0; COUNTERS_BYTES]);
        buffer.extend_from_slice(stream.usual_fields);
        Self { counters: stream.counters, entries_at: buffer.len(), buffer }
    }

    /// Adds an entry with an id above all others.
    pub(crate) fn push<'a>(
        &mut self,
        stream: &mut OwnedCollection,
        id: StreamId,
        pairs: impl Iterator<Item = Record<'a>> + Clone,
    ) {
        let buffer = &mut self.buffer;
        let fields_at = buffer.len();
        pairs.clone().for_each(|(field, _)| push_record(buffer, (field, b"")));
        let (usual_fields, fields) = (&buffer[COUNTERS_BYTES..self.entries_at], &buffer[fields_at..]);
        let is_first = usual_fields.is_empty() && fields.len() <= USUAL_FIELDS_BYTES_MAX;
        let is_usual = is_first || usual_fields == fields;
        if is_first {
            let len = fields.len();
            buffer[self.entries_at..].rotate_right(len);
            self.entries_at += len;
        } else {
            buffer.truncate(fields_at);
        }
        push_record_with(buffer, &id.name(), |value| {
            value.push(u8::from(is_usual));
            pairs.for_each(|(field, text)| push_record(value, (if is_usual { b"" } else { field }, text)));
        });
        if self.buffer.len() - self.entries_at >= BATCH_BYTES {
            self.flush(stream);
        }
        self.counters = Counters { last: id, added: self.counters.added.saturating_add(1), ..self.counters };
    }

    pub(crate) fn finish(mut self, stream: &mut OwnedCollection) {
        self.flush(stream);
        let Counters { last, deleted, added } = self.counters;
        self.buffer[..16].copy_from_slice(&last.0.to_be_bytes());
        self.buffer[16..32].copy_from_slice(&deleted.0.to_be_bytes());
        self.buffer[32..COUNTERS_BYTES].copy_from_slice(&added.to_be_bytes());
        stream.put_counters((COUNTERS, &self.buffer));
    }

    #[inline]
    fn flush(&mut self, stream: &mut OwnedCollection) {
        if self.buffer.len() > self.entries_at {
            stream.push_entries(Records::new(&self.buffer[self.entries_at..]));
            self.buffer.truncate(self.entries_at);
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Group<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) delivered: StreamId,
    /// -1 if it is not known.
    pub(crate) read_count: i64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Consumer<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) seen_ms: i64,
    /// -1 until it gets an entry.
    pub(crate) active_ms: i64,
    pub(crate) pending_count: i64,
}

/// An entry that was delivered and is not acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pending<'a> {
    pub(crate) id: StreamId,
    pub(crate) delivered_ms: i64,
    pub(crate) delivery_count: i64,
    pub(crate) consumer: &'a [u8],
}

impl<'a> Pending<'a> {
    pub(crate) fn decode((name, mut value): Record<'a>) -> Self {
        let id = StreamId(name.last_chunk().map_or(0, |id| u128::from_be_bytes(*id)));
        Self { id, delivered_ms: take_number(&mut value), delivery_count: take_number(&mut value), consumer: value }
    }
}

impl<'a> Consumer<'a> {
    fn decode(name: &'a [u8], mut value: &[u8]) -> Self {
        let [seen_ms, active_ms, pending_count] = [(); 3].map(|()| take_number(&mut value));
        Self { name, seen_ms, active_ms, pending_count }
    }
}

impl<'a> Group<'a> {
    fn decode(name: &'a [u8], mut value: &[u8]) -> Self {
        Self { name, delivered: take_id(&mut value), read_count: take_number(&mut value) }
    }

    /// Returns the name of one of its records.
    fn name_of(self, tag: u8, rest: &[u8]) -> Vec<u8> {
        [&[tag][..], &u32::try_from(self.name.len()).unwrap_or(u32::MAX).to_be_bytes(), self.name, rest].concat()
    }

    fn pending_name(self, id: StreamId) -> Vec<u8> {
        self.name_of(PENDING, &id.0.to_be_bytes())
    }

    pub(crate) fn save(self, stream: &mut OwnedCollection) {
        let value = [&self.delivered.0.to_be_bytes()[..], &self.read_count.to_be_bytes()].concat();
        stream.put(&[&[GROUP], self.name].concat(), &value);
    }

    pub(crate) fn destroy(self, stream: &mut OwnedCollection) {
        stream.remove_pending(&self.name_of(PENDING, b""), None);
        stream.remove_range(stream.view().records().ranks_under(&self.name_of(CONSUMER, b"")));
        stream.remove(&[&[GROUP], self.name].concat());
    }

    pub(crate) fn consumer<'n>(self, records: Sorted<'_>, name: &'n [u8]) -> Option<Consumer<'n>> {
        records.get(&self.name_of(CONSUMER, name)).map(|value| Consumer::decode(name, value))
    }

    pub(crate) fn consumers(self, records: Sorted<'_>) -> impl Iterator<Item = Consumer<'_>> + use<'_> {
        let prefix = self.name_of(CONSUMER, b"");
        let consumers = records.range(records.ranks_under(&prefix));
        consumers.map(move |(name, value)| Consumer::decode(&name[prefix.len()..], value))
    }

    /// Changes a consumer, which is created at `now_ms` if need be.
    pub(crate) fn edit_consumer(
        self,
        stream: &mut OwnedCollection,
        (name, now_ms): (&[u8], i64),
        edit: impl FnOnce(&mut Consumer<'_>),
    ) {
        let new = Consumer { name, seen_ms: now_ms, active_ms: -1, pending_count: 0 };
        let mut consumer = self.consumer(stream.view().records(), name).unwrap_or(new);
        edit(&mut consumer);
        let value = [consumer.seen_ms, consumer.active_ms, consumer.pending_count].map(i64::to_be_bytes);
        stream.put(&self.name_of(CONSUMER, name), value.as_flattened());
    }

    /// See [`OwnedCollection::remove_first_pending`].
    pub(crate) fn remove_first_pending(
        self,
        stream: &mut OwnedCollection,
        consumer: Option<&[u8]>,
        len: usize,
    ) -> bool {
        stream.remove_first_pending(&self.name_of(PENDING, b""), consumer, len)
    }

    /// Removes a consumer with its pending entries.
    pub(crate) fn remove_consumer(self, stream: &mut OwnedCollection, name: &[u8]) {
        stream.remove_pending(&self.name_of(PENDING, b""), Some(name));
        stream.remove(&self.name_of(CONSUMER, name));
    }

    pub(crate) fn pending(self, records: Sorted<'_>, id: StreamId) -> Option<Pending<'_>> {
        records.get(&self.pending_name(id)).map(|value| Pending { id, ..Pending::decode((b"", value)) })
    }

    pub(crate) fn pending_between(self, records: Sorted<'_>, first: StreamId, last: StreamId) -> Range<usize> {
        let start = records.rank(&self.pending_name(first));
        start..records.ranks_under(&self.pending_name(last)).end.max(start)
    }

    /// Iterates over the pending entries with ids from `first` through `last`: all, or those of one consumer.
    ///
    /// Cost: does not grow with the entries of other consumers.
    pub(crate) fn pending_of<'s>(
        self,
        stream: Stream<'s>,
        consumer: Option<&'s [u8]>,
        (first, last): (StreamId, StreamId),
    ) -> impl Iterator<Item = Pending<'s>> + use<'s> {
        let Some((index, consumer)) = stream.index.zip(consumer) else {
            let all = stream.records.range(self.pending_between(stream.records, first, last)).map(Pending::decode);
            return Either::Left(all.filter(move |pending| consumer.is_none_or(|name| name == pending.consumer)));
        };
        let prefix = consumer_prefix(&self.name_of(PENDING, b""), consumer);
        let name_of = |id: StreamId| [&prefix[..], &id.0.to_be_bytes()].concat();
        let own = index.range(index.rank(&name_of(first))..index.ranks_under(&name_of(last)).end);
        Either::Right(own.map(move |record| Pending { consumer, ..Pending::decode(record) }))
    }

    /// Makes an entry pending for a consumer, instead of any other.
    pub(crate) fn assign(self, stream: &mut OwnedCollection, pending: Pending<'_>) {
        self.release(stream, pending.id);
        let value = [&pending.delivered_ms.to_be_bytes(), &pending.delivery_count.to_be_bytes(), pending.consumer];
        stream.put(&self.pending_name(pending.id), &value.concat());
        self.edit_consumer(stream, (pending.consumer, pending.delivered_ms), |consumer| {
            consumer.pending_count = consumer.pending_count.saturating_add(1);
        });
    }

    /// Returns whether the entry was pending.
    pub(crate) fn acknowledge(self, stream: &mut OwnedCollection, id: StreamId) -> bool {
        self.release(stream, id) && stream.remove(&self.pending_name(id))
    }

    /// Takes an entry off the count of its consumer. Returns whether it is pending.
    fn release(self, stream: &mut OwnedCollection, id: StreamId) -> bool {
        let Some(consumer) = self.pending(stream.view().records(), id).map(|pending| pending.consumer.to_vec()) else {
            return false;
        };
        self.edit_consumer(stream, (&consumer, 0), |it| it.pending_count = it.pending_count.saturating_sub(1));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_of_entries_is_stored_as_if_each_were_added_alone() {
        let [mut single, mut batched] = [Kind::Stream; 2].map(OwnedCollection::new);
        let (mut run, long) = (Appender::new(Stream::of(batched.view())), [7; 300]);
        for number in 0..300_usize {
            // The first fields are too long to become the usual ones.
            let field = &long[..if number.is_multiple_of(7) { long.len() } else { 3 }];
            let (id, pairs) = (StreamId::new(1, number as u64), core::iter::once((field, &long[..number])));
            let mut alone = Appender::new(Stream::of(single.view()));
            alone.push(&mut single, id, pairs.clone());
            alone.finish(&mut single);
            run.push(&mut batched, id, pairs);
        }
        run.finish(&mut batched);
        assert!(batched.view().records().iter().eq(single.view().records().iter()));
        assert_eq!(batched.view().records().totals(), single.view().records().totals());
        assert_eq!(Stream::of(batched.view()).usual_fields, [3, 0, 7, 7, 7]);
    }
}
