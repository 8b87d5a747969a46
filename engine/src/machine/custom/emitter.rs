//! Emit entries, which move events from the [outbox](super::outbox) of an instance to its streams.
//!
//! An emit entry holds one `XADD` per event, so feeds, caches and watches learn of them as of any write. Every replica applies
//! them, whatever its own outbox holds (I1).
//!
//! # Invariants
//! *Emitted once*: a leader emits only after it has applied the entries of all earlier leaders, and skips the events that its
//! unapplied entries hold.
//!
//! *Newcomers last*: an instance's first event for a stream follows the pending events of those that have emitted to it.
//!
//! *Foreseen ids*: every leader gives the events of [`EmitScope::foresee`] the next ids of their stream. No obstacle stops them,
//! a later write to the stream is ordered behind them, and any other instance is a newcomer.

use core::ops::Bound;
use std::collections::BTreeMap;

use super::instances::{Callee, Instances};
use super::load::LoadError;
use super::outbox::{Event, Outbox, OutputStream};
use crate::base::ids::{LogIndex, Slot};
use crate::base::planted;
use crate::machine::collections::Foreseen;
use crate::machine::collections::output::{Adds, added_id, last_added_ids, last_id};
use crate::machine::command::{Command, Module, Opcode};
use crate::machine::descriptor::{Descriptor, Keys};
use crate::machine::extension::{open, push_envelope};
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::Kv;
use crate::machine::keys::precopy::push_item_with;
use crate::machine::table::numbers;

pub(super) const EMIT: u8 = 11;
pub(super) const DESCRIPTOR: Descriptor = Descriptor {
    is_valid: Some(|emit| Emit::of(emit).is_some() && emit.nested().all(|add| added_id(&add).is_some())),
    ..Descriptor::internal(Keys::Name)
};

/// An entry takes no further event beyond this, because applying it delays other requests.
const ENTRY_BYTES: usize = 32 << 10;
/// Bounds the heads, lengths and numbers around the keys and fields of an entry with one event.
const FRAMING_BYTES: usize = 192;
/// Every read of an outbox walks all of it.
const FORESEEN_BYTES_MAX: usize = 128 << 10;

/// The arguments of an emit entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Emit {
    /// The number of the event after its last.
    pub(super) end: u64,
    pub(super) digest: u64,
}

impl Emit {
    #[inline]
    pub(super) fn of(command: &Command<'_>) -> Option<Self> {
        let (EMIT, arguments) = open(command, Module::Instances)? else { return None };
        numbers(arguments).map(|([end, digest], _)| Self { end, digest })
    }
}

pub(crate) fn is_emit(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Instances, EMIT))
}

/// Whether applying a command may add events to an outbox.
pub(crate) fn may_add_events(command: &Command<'_>) -> bool {
    matches!(command.executed().opcode(), Opcode::Extension(Module::Instances, subcommand) if subcommand != EMIT)
}

/// The applied state, and what the leader may append.
#[derive(Clone, Copy)]
pub(crate) struct EmitScope<'a> {
    pub(crate) instances: &'a Instances,
    pub(crate) keys: &'a Kv,
    pub(crate) entry_bytes_max: usize,
}

/// Why an instance cannot run, mostly because a stream cannot take its events.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("CROSSSLOT output stream {} is not in the slot of the instance; give both one hash tag", .0.escape_ascii())]
    OtherSlot(Vec<u8>),
    #[error("WRONGTYPE output stream {} holds another type or has no ids left; delete or rename it", .0.escape_ascii())]
    WrongType(Vec<u8>),
    #[error("ERR output stream {} is a read-through key; use another key", .0.escape_ascii())]
    ReadThrough(Vec<u8>),
    #[error("ERR output stream {} is the key of a journal; end that with MACHINE.JOURNAL ... OFF", .0.escape_ascii())]
    OutputIsJournal(Vec<u8>),
    #[error("ERR {} is an output stream of an instance; give the journal a key of its own", .0.escape_ascii())]
    JournalIsOutput(Vec<u8>),
    #[error("ERR {} holds the journal of another instance; give this one a key of its own", .0.escape_ascii())]
    OtherJournal(Vec<u8>),
    #[error("ERR {} has entries that are no journal records; delete it, or use another key", .0.escape_ascii())]
    OtherEntries(Vec<u8>),
    #[error("{}", LoadError::NotFrozen)]
    NotFrozen,
    #[error("ERR an event of the instance needs a log entry of {0} bytes; raise limits.value_max")]
    LongEvent(usize),
}

impl<'a> EmitScope<'a> {
    /// Returns the pending events of a stream, if their ids are certain (*Foreseen ids*) and none trims another.
    /// `is_contested` tells whether an unapplied write may change a stream.
    pub(crate) fn foresee(
        &self,
        slot: Slot,
        stream: &[u8],
        is_contested: impl Fn(&[u8]) -> bool,
    ) -> Option<Foreseen<'a>> {
        let (key, outbox) = self.instances.only_writer(slot, stream)?;
        // An event that waits for another stream would hold up those behind it.
        let is_open = |it: &[u8]| outbox.has_emitted_to(it) && self.check_stream(slot, it).is_ok() && !is_contested(it);
        if outbox.used_bytes() > FORESEEN_BYTES_MAX || !outbox.streams().all(is_open) {
            return None;
        }
        let mut events = Vec::new();
        for event in outbox.events() {
            let is_own = event.stream == stream;
            if entry_bytes(key, &event) > self.entry_bytes_max || (is_own && events.len() as u64 >= event.length_max) {
                return None;
            }
            events.extend(is_own.then_some(event.items));
        }
        Some(Foreseen { last_id: outbox.last_id(stream)?, events })
    }

    pub(crate) fn check_stream(&self, slot: Slot, stream: &[u8]) -> Result<(), Obstacle> {
        last_id(self.keys, slot, stream).map(|_| ()).ok_or_else(|| Obstacle::WrongType(stream.to_vec()))
    }

    /// Checks that all pending events of an instance can be emitted.
    pub(crate) fn check_pending(&self, slot: Slot, key: &[u8]) -> Result<(), Obstacle> {
        let Some(outbox) = self.instances.outbox(slot, key) else { return Ok(()) };
        outbox.events().try_for_each(|event| {
            self.check_length(key, event)?;
            self.check_stream(slot, event.stream)
        })
    }

    /// Checks that the oldest pending event of an instance can be emitted. The `open` streams are known to take events.
    pub(crate) fn check_oldest(&self, callee: Callee<'_>, open: &[OutputStream]) -> Result<(), Obstacle> {
        let Some(event) = callee.outbox().and_then(|outbox| outbox.events().next()) else { return Ok(()) };
        self.check_length(callee.key, event)?;
        let is_open = open.iter().any(|stream| stream.key == event.stream);
        if is_open { Ok(()) } else { self.check_stream(callee.slot, event.stream) }
    }

    fn check_length(&self, key: &[u8], event: Event<'_>) -> Result<(), Obstacle> {
        let bytes = entry_bytes(key, &self.fitted(key, event));
        if bytes > self.entry_bytes_max { Err(Obstacle::LongEvent(bytes)) } else { Ok(()) }
    }

    /// Returns what is logged of an event. A record that fits no entry leaves a gap in the journal, or it would block the instance.
    fn fitted<'e>(&self, key: &[u8], event: Event<'e>) -> Event<'e> {
        if entry_bytes(key, &event) <= self.entry_bytes_max { event } else { event.shortened().unwrap_or(event) }
    }
}

fn entry_bytes(key: &[u8], event: &Event<'_>) -> usize {
    FRAMING_BYTES + key.len() + event.stream.len() + event.items.len()
}

/// Builds the emit entries of one leader, and knows what its unapplied entries do to streams.
#[derive(Debug, Default, Hash)]
pub(crate) struct Emitter {
    applied: LogIndex,
    /// By instance: its last emit entry, and the `end` of that.
    ends: BTreeMap<Key, (LogIndex, u64)>,
    /// By stream: its last emit entry, and the last id in that.
    ids: BTreeMap<Key, (LogIndex, u64)>,
    /// By stream: the last call that may have events for it, and the applied index at which that call found it able to take them.
    calls: BTreeMap<Key, (LogIndex, Option<LogIndex>)>,
    /// The instances before this one have nothing to emit until another entry is applied.
    cursor: Option<(Slot, Key)>,
    /// Whether the cursor is in its second pass, in which an instance may emit its first event to a stream.
    admits_newcomers: bool,
}

impl Emitter {
    pub(crate) const EMPTY: Self = Self {
        applied: LogIndex(0),
        ends: BTreeMap::new(),
        ids: BTreeMap::new(),
        calls: BTreeMap::new(),
        cursor: None,
        admits_newcomers: false,
    };

    /// Forgets the entries through `applied`.
    pub(crate) fn advance(&mut self, applied: LogIndex) {
        if core::mem::replace(&mut self.applied, applied) != applied {
            self.ends.retain(|_, (index, _)| *index > applied && !planted::is(planted::machines::EVENTS_EMITTED_TWICE));
            self.ids.retain(|_, (index, _)| *index > applied);
            self.calls.retain(|_, (index, _)| *index > applied);
            (self.cursor, self.admits_newcomers) = (None, false);
        }
    }

    /// `open_at` is the applied index at which the stream has passed [`EmitScope::check_stream`], if it has.
    pub(crate) fn record_call(&mut self, index: LogIndex, stream: &[u8], open_at: Option<LogIndex>) {
        match self.calls.get_mut(stream) {
            Some(call) => *call = (index, open_at),
            None => _ = self.calls.insert(Key::new(stream), (index, open_at)),
        }
    }

    /// Records that the result of [`Emitter::next_entry`] is in the log.
    pub(crate) fn record_entry(&mut self, index: LogIndex, entry: &Command<'_>) {
        self.ends.extend(Emit::of(entry).map(|emit| (Key::new(entry.key), (index, emit.end))));
        self.ids.extend(last_added_ids(entry).map(|(stream, id)| (Key::new(stream), (index, id))));
    }

    /// Replaces `out` with the next emit entry, if there is one, and returns its slot.
    pub(crate) fn next_entry(&mut self, scope: EmitScope<'_>, out: &mut Vec<u8>) -> Option<Slot> {
        let mut pending = scope.instances.outboxes_from(self.cursor.clone().map_or(Bound::Unbounded, Bound::Included));
        let found = pending.find(|&(slot, key, outbox)| {
            let is_done = self.admits_newcomers && outbox.streams().all(|stream| outbox.has_emitted_to(stream));
            !is_done && self.encode(scope, (slot, key), outbox, out)
        });
        if found.is_none() && !self.admits_newcomers {
            (self.admits_newcomers, self.cursor) = (true, None);
            return self.next_entry(scope, out);
        }
        let (slot, key, _) = found?;
        self.cursor = Some((slot, Key::new(key)));
        Some(slot)
    }

    pub(crate) fn last_call(&self, stream: &[u8]) -> LogIndex {
        self.calls.get(stream).map(|(index, _)| *index).unwrap_or_default()
    }

    /// Whether a stream is known to take events at `applied`. Only applying changes keys, so a pipeline of calls checks it once.
    pub(crate) fn is_open(&self, stream: &[u8], applied: LogIndex) -> bool {
        self.calls.get(stream).is_some_and(|(_, open_at)| *open_at == Some(applied))
    }

    /// Encodes the next events of one instance, up to the first that has an [`Obstacle`]. Returns whether there are any.
    fn encode(&self, scope: EmitScope<'_>, (slot, key): (Slot, &[u8]), outbox: &Outbox, out: &mut Vec<u8>) -> bool {
        let start = self.ends.get(key).map_or(outbox.start(), |(_, end)| *end);
        let (mut emit, mut streams) = (Emit { end: start, digest: 0 }, Vec::<Adds<'_>>::new());
        out.clear();
        push_envelope(out, (Module::Instances, EMIT), key, |out| {
            push_item_with(out, |arguments| arguments.extend([0_u8; 16]));
            let adds_at = out.len();
            for (number, event) in outbox.events_from(start) {
                let logged = scope.fitted(key, event);
                let (Event { stream, length_max, items: fields, .. }, bytes) = (logged, out.len() - adds_at);
                if bytes > ENTRY_BYTES || bytes + entry_bytes(key, &logged) > scope.entry_bytes_max {
                    break;
                }
                let adds_after = |last_id| Adds::new(stream, length_max, last_id);
                let adds = match streams.iter().position(|adds| adds.stream() == stream) {
                    Some(at) => &mut streams[at],
                    None => match self.last_id(scope, (slot, stream), outbox) {
                        Some(last_id) => streams.push_mut(adds_after(last_id)),
                        None => break,
                    },
                };
                if adds.length_max() != length_max {
                    *adds = adds_after(adds.last_id());
                }
                push_item_with(out, |add| adds.push(fields, add));
                emit = Emit { end: number + 1, digest: event.digest(emit.digest) };
            }
            out[adds_at - 16..adds_at].copy_from_slice([emit.end, emit.digest].map(u64::to_le_bytes).as_flattened());
        });
        emit.end > start
    }

    fn last_id(&self, scope: EmitScope<'_>, (slot, stream): (Slot, &[u8]), outbox: &Outbox) -> Option<u64> {
        let stored =
            last_id(scope.keys, slot, stream).filter(|_| self.admits_newcomers || outbox.has_emitted_to(stream))?;
        Some(stored).max(outbox.last_id(stream)).max(self.ids.get(stream).map(|(_, id)| *id))
    }
}

#[cfg(test)]
mod tests;
