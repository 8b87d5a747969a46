//! The events of an instance that are not in their streams yet.
//!
//! No key may depend on what a machine does on one replica (I1). So events wait here, as part of the instance, until the leader
//! logs its own copy of them in an [emit entry](super::emitter).
//!
//! # Bounds
//! The leader refuses inputs long before [`PENDING_BYTES_MAX`]. Timers cannot be refused, so reaching that is a fault.

use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize, Serializer};

use super::{DIGEST_KIND, EVENT_BYTES_MAX};
use crate::base::slots::slot_of;
use crate::machine::command::{items, push_item};
use crate::machine::keys::kv::digest_of_record;
use crate::machine::keys::precopy::{push_item_with, split_item};
use crate::machine::table::numbers;

const PENDING_BYTES_MAX: usize = 32 << 20;
/// The capacity that an empty outbox keeps.
const KEPT_BYTES_MAX: usize = 1024;
pub(super) const STREAMS_MAX: usize = 16;
/// Versions and journals may name other streams over time.
const KNOWN_STREAMS_MAX: usize = 4 * STREAMS_MAX;
/// Set in the length limit of an event that is a record of the journal.
const RECORD: u64 = 1 << 63;

/// A stream that a machine appends events to. See [`Machine::output_streams`](super::Machine::output_streams).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputStream {
    pub(crate) key: Vec<u8>,
    pub(super) length_max: u64,
}

impl OutputStream {
    /// Describes the stream under `key`. It keeps the newest `length_max` events, and at least one.
    #[must_use]
    pub fn new(key: impl Into<Vec<u8>>, length_max: u64) -> Self {
        Self { key: key.into(), length_max: length_max.clamp(1, u32::MAX.into()) }
    }
}

/// The streams that one version of a machine declares for an instance.
#[derive(Debug)]
pub(super) struct Declared {
    pub(super) version: u32,
    pub(super) streams: Arc<[OutputStream]>,
    /// Which of them are in the slot of the instance, so that no event has to hash their keys.
    is_in_slot: [bool; STREAMS_MAX],
}

impl Declared {
    /// `key` is that of the instance. There are at most [`STREAMS_MAX`] streams.
    pub(super) fn new(key: &[u8], version: u32, streams: Arc<[OutputStream]>) -> Self {
        let slot = slot_of(key);
        let is_in_slot = core::array::from_fn(|index| streams.get(index).is_some_and(|it| slot_of(&it.key) == slot));
        Self { version, streams, is_in_slot }
    }
}

/// Events are numbered from 0, across all streams of the instance.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Outbox {
    /// The number of the first event here.
    start: u64,
    /// One item per event: its stream as an item, that stream's length limit, and its fields.
    events: ByteQueue,
    /// The streams that it has had events for, each with the last id emitted. Ids thus outlast a deleted stream.
    streams: Vec<(Vec<u8>, u64)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Event<'a> {
    pub(super) stream: &'a [u8],
    pub(super) length_max: u64,
    /// Names and values, as items.
    pub(super) items: &'a [u8],
    is_record: bool,
}

impl<'a> Event<'a> {
    pub(super) fn fields(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        itertools::Itertools::tuples(items(self.items))
    }

    /// Extends the digest of the events before it.
    pub(super) fn digest(&self, earlier: u64) -> u64 {
        digest_of_record(DIGEST_KIND, self.stream, self.items).wrapping_add(earlier.wrapping_mul(31))
    }

    /// Returns a record of the journal with only its entry and time. Any other event has to stay whole.
    pub(super) fn shortened(self) -> Option<Self> {
        let len: usize = items(self.items).take(4).map(|item| size_of::<u32>() + item.len()).sum();
        self.is_record.then_some(Self { items: &self.items[..len], ..self })
    }

    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (stream, rest) = split_item(bytes)?;
        let ([limit], items) = numbers(rest)?;
        Some(Self { stream, length_max: limit & !RECORD, items, is_record: limit & RECORD != 0 })
    }
}

impl Outbox {
    pub(super) fn push(&mut self, stream: &OutputStream, fields: &[(&[u8], &[u8])]) {
        self.push_marked(stream, 0, fields);
    }

    pub(super) fn push_record(&mut self, stream: &OutputStream, fields: &[(&[u8], &[u8])]) {
        self.push_marked(stream, RECORD, fields);
    }

    fn push_marked(&mut self, stream: &OutputStream, mark: u64, fields: &[(&[u8], &[u8])]) {
        if !self.knows(&stream.key) {
            self.streams.push((stream.key.clone(), 0));
        }
        push_item_with(&mut self.events.bytes, |event| {
            push_item(event, &stream.key);
            event.extend_from_slice(&(stream.length_max | mark).to_le_bytes());
            for (name, value) in fields {
                push_item(event, name);
                push_item(event, value);
            }
        });
    }

    /// Removes the events before number `end`, and returns their digest.
    pub(super) fn drain(&mut self, end: u64) -> u64 {
        let (mut digest, mut bytes) = (0, 0);
        for (_, item) in (self.start..end).zip(items(self.events.pending())) {
            digest = Event::decode(item).map_or(digest, |event| event.digest(digest));
            bytes += size_of::<u32>() + item.len();
        }
        if end < self.start {
            self.events.bookmark = Mutex::default();
        }
        self.start = end;
        self.events.consume(bytes);
        if self.is_empty() {
            self.clear();
        }
        digest
    }

    pub(super) fn clear(&mut self) {
        self.events.consume(self.used_bytes());
        self.events.bytes.shrink_to(KEPT_BYTES_MAX);
        self.streams.drain(..self.streams.len().saturating_sub(KNOWN_STREAMS_MAX));
    }

    pub(super) fn record_id(&mut self, stream: &[u8], id: u64) {
        match self.streams.iter_mut().find(|(key, _)| key == stream) {
            Some((_, last)) => *last = id,
            None => self.streams.push((stream.to_vec(), id)),
        }
    }

    pub(super) fn last_id(&self, stream: &[u8]) -> Option<u64> {
        self.streams.iter().find(|(key, _)| key == stream).map(|(_, id)| *id)
    }

    pub(super) fn has_emitted_to(&self, stream: &[u8]) -> bool {
        self.last_id(stream).is_some_and(|id| id > 0)
    }

    /// Whether any event may be for this stream.
    pub(super) fn knows(&self, stream: &[u8]) -> bool {
        self.last_id(stream).is_some()
    }

    /// Iterates over the streams that it [knows](Outbox::knows).
    pub(super) fn streams(&self) -> impl Iterator<Item = &[u8]> {
        self.streams.iter().map(|(key, _)| &key[..])
    }

    pub(super) fn start(&self) -> u64 {
        self.start
    }

    pub(super) fn events(&self) -> impl Iterator<Item = Event<'_>> {
        self.events_after(0)
    }

    /// Iterates over the events from number `first` on, each with its number. It skips only those since the last call's `first`.
    pub(super) fn events_from(&self, first: u64) -> impl Iterator<Item = (u64, Event<'_>)> {
        let mut bookmark = self.events.bookmark.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut number, mut offset) = bookmark.filter(|(number, _)| *number <= first).unwrap_or((self.start, 0));
        for (_, item) in (number..first).zip(items(&self.events.pending()[offset..])) {
            (number, offset) = (number + 1, offset + size_of::<u32>() + item.len());
        }
        *bookmark = Some((number, offset));
        (number..u64::MAX).zip(self.events_after(offset))
    }

    /// Iterates over the events that were pushed since [`Outbox::used_bytes`] returned `bytes`.
    pub(super) fn events_after(&self, bytes: usize) -> impl Iterator<Item = Event<'_>> {
        items(&self.events.pending()[bytes..]).map_while(Event::decode)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.pending().is_empty()
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.events.pending().len()
    }
}

/// Consuming a long backlog in small steps takes linear time. Only the pending bytes are compared and stored.
#[derive(Debug, Default, Deserialize)]
struct ByteQueue {
    bytes: Vec<u8>,
    #[serde(skip)]
    consumed: usize,
    /// The number of an event, and where it begins among the pending bytes. The mutex only keeps the state `Sync`.
    #[serde(skip)]
    bookmark: Mutex<Option<(u64, usize)>>,
}

impl ByteQueue {
    fn consume(&mut self, len: usize) {
        let bookmark = self.bookmark.get_mut().unwrap_or_else(PoisonError::into_inner);
        *bookmark = bookmark.filter(|(_, offset)| *offset > len).map(|(number, offset)| (number, offset - len));
        self.consumed += len;
        if self.consumed >= self.pending().len() {
            self.bytes.drain(..core::mem::take(&mut self.consumed));
        }
    }

    fn pending(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }
}

impl PartialEq for ByteQueue {
    fn eq(&self, other: &Self) -> bool {
        self.pending() == other.pending()
    }
}

impl Serialize for ByteQueue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.pending())
    }
}

/// A machine's access to its outbox during one entry.
#[derive(Debug)]
pub(super) struct Output<'a> {
    outbox: &'a mut Outbox,
    declared: &'a Declared,
    /// The bytes of the outbox before the running callback.
    settled_bytes: usize,
    misuse: Option<Misuse>,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Misuse {
    #[error("it appended to stream {0}, which is not among the first {STREAMS_MAX} that output_streams declares")]
    Undeclared(usize),
    #[error("it appended to stream {0}, which is in another slot")]
    OtherSlot(usize),
    #[error("it appended an event of {0} bytes; an event needs a field, and has at most {EVENT_BYTES_MAX} bytes")]
    Size(usize),
    #[error("more than {PENDING_BYTES_MAX} bytes of its events are not in their streams yet")]
    Backlog,
}

impl<'a> Output<'a> {
    pub(super) fn new(outbox: &'a mut Outbox, declared: &'a Declared) -> Self {
        Self { settled_bytes: outbox.used_bytes(), outbox, declared, misuse: None }
    }

    pub(super) fn append(&mut self, index: usize, fields: &[(&[u8], &[u8])]) {
        let bytes: usize = fields.iter().map(|(name, value)| 2 * size_of::<u32>() + name.len() + value.len()).sum();
        let misuse = match self.declared.streams.get(index) {
            None => Misuse::Undeclared(index),
            Some(_) if !self.declared.is_in_slot[index] => Misuse::OtherSlot(index),
            Some(_) if !(1..=EVENT_BYTES_MAX).contains(&bytes) => Misuse::Size(bytes),
            Some(_) if self.outbox.used_bytes() > PENDING_BYTES_MAX => Misuse::Backlog,
            Some(stream) => return self.outbox.push(stream, fields),
        };
        self.misuse.get_or_insert(misuse);
    }

    /// Ends a callback. It keeps all of its events, or has a fault and keeps none.
    #[inline]
    pub(super) fn settle(&mut self, result: Result<(), String>) -> Result<(), String> {
        let result = self.misuse.take().map_or(result, |misuse| Err(misuse.to_string()));
        if result.is_err() {
            self.outbox.events.bytes.truncate(self.outbox.events.consumed + self.settled_bytes);
        }
        self.settled_bytes = self.outbox.used_bytes();
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_declared_stream_in_the_slot_of_the_instance_takes_events() {
        let streams = [OutputStream::new("{b}fills", 1), OutputStream::new("{a}fills", 1)];
        let (declared, mut outbox) = (Declared::new(b"a", 1, streams.into()), Outbox::default());
        let mut output = Output::new(&mut outbox, &declared);
        let are_taken = [0, 1, 2, STREAMS_MAX].map(|index| {
            output.append(index, &[(b"name", b"value")]);
            output.settle(Ok(())).is_ok()
        });
        assert_eq!(are_taken, [false, true, false, false]);
        assert_eq!(outbox.events().count(), 1);
    }

    #[test]
    fn events_keep_their_numbers_wherever_the_last_search_has_ended() {
        let (mut rng, mut outbox, mut end) = (fastrand::Rng::with_seed(1), Outbox::default(), 0_u64);
        for _ in 0..2_000 {
            for _ in 0..rng.u8(..4) {
                outbox.push(&OutputStream::new("fills", 1), &[(end.to_string().as_bytes(), b"")]);
                end += 1;
            }
            let first = rng.u64(outbox.start()..end + 2);
            let name = |event: Event<'_>| event.fields().next().unwrap().0.escape_ascii().to_string();
            let found = outbox.events_from(first).map(|(number, event)| (number, name(event)));
            assert!(found.eq((first..end).map(|number| (number, number.to_string()))));
            assert_eq!(outbox.events.bookmark.get_mut().unwrap().unwrap().0, first.min(end));
            if rng.u8(..8) == 0 {
                outbox.drain(rng.u64(outbox.start()..=end));
            }
        }
    }
}
