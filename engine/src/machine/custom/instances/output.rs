//! The outboxes of all instances of a group.

use core::ops::Bound;
use std::sync::Arc;

use itertools::Itertools;

use super::{Instance, Instances, Name, Standing};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::collections::output;
use crate::machine::command::Command;
use crate::machine::custom::catalog::Definition;
use crate::machine::custom::command::Versioned;
use crate::machine::custom::emitter::{Emit, Obstacle};
use crate::machine::custom::outbox::{Outbox, OutputStream};
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::Kv;
use crate::machine::module::Context;

/// In a slot with more instances, finding the only writer of a stream takes too long.
const SEARCHED_LEN_MAX: usize = 64;

/// The instance that a call is for. It may not exist yet.
#[derive(Clone, Copy)]
pub(crate) struct Callee<'a> {
    pub(crate) slot: Slot,
    pub(crate) key: &'a [u8],
    instance: Option<&'a Instance>,
}

impl<'a> Callee<'a> {
    pub(crate) fn exists(self) -> bool {
        self.instance.is_some()
    }

    pub(super) fn has_journal(self) -> bool {
        self.instance.is_some_and(|instance| instance.journal_stream().is_some())
    }

    pub(super) fn has_written_to(self, stream: &[u8]) -> bool {
        self.outbox().is_some_and(|outbox| outbox.knows(stream))
    }

    /// Returns the streams that a call may append to, with the journal last. Allocates only for a journal, or before the instance
    /// has run that version.
    pub(crate) fn streams(self, machine: &Definition, version: u32) -> Arc<[OutputStream]> {
        let Self { key, instance, .. } = self;
        let cached = instance.and_then(|instance| instance.cached_streams(machine.name, version));
        let declared = cached.unwrap_or_else(|| machine.output_streams(version, key));
        let Some(journal) = instance.and_then(Instance::journal_stream) else { return declared };
        declared.iter().chain([journal]).cloned().collect()
    }

    pub(crate) fn pending_bytes(self) -> usize {
        self.outbox().map_or(0, Outbox::used_bytes)
    }

    pub(in crate::machine::custom) fn outbox(self) -> Option<&'a Outbox> {
        self.instance.map(Instance::outbox)
    }
}

impl Instances {
    pub(crate) fn callee<'a>(&'a self, slot: Slot, key: &'a [u8]) -> Callee<'a> {
        Callee { slot, key, instance: self.get(slot, key) }
    }

    /// Whether a slot has too many instances to look at each for a write.
    pub(in crate::machine) fn is_crowded(&self, slot: Slot) -> bool {
        self.slots.get(&slot).is_some_and(|instances| instances.len() > SEARCHED_LEN_MAX)
    }

    /// Whether a stream is an output stream or the journal of an instance, or has been one.
    pub(in crate::machine) fn writes_to(&self, slot: Slot, stream: &[u8]) -> bool {
        let Some(instances) = self.slots.get(&slot) else { return false };
        // Most streams have the key of their instance and a suffix, so the search begins just before the stream's key.
        let before = instances.range::<[u8], _>((Bound::Unbounded, Bound::Included(stream))).rev();
        let after = instances.range::<[u8], _>((Bound::Excluded(stream), Bound::Unbounded));
        before.chain(after).any(|(key, instance)| {
            instance.outbox().knows(stream)
                || instance.journal_stream().is_some_and(|journal| journal.key == stream)
                || instance.declares(key.as_bytes(), stream)
        })
    }

    /// Whether some outbox may have events for `stream`.
    pub(in crate::machine) fn has_events_for(&self, slot: Slot, stream: &[u8]) -> bool {
        let outboxes = self.outboxes_from(Bound::Included((slot, Key::new(b""))));
        outboxes.take_while(|(of, ..)| *of == slot).any(|(.., outbox)| outbox.knows(stream))
    }

    /// Returns the key and outbox of the only instance that has had events for `stream`, unless its state is in doubt.
    pub(in crate::machine::custom) fn only_writer(&self, slot: Slot, stream: &[u8]) -> Option<(&[u8], &Outbox)> {
        let instances = self.slots.get(&slot).filter(|_| !self.is_crowded(slot))?;
        let writers = instances.iter().filter(|(_, instance)| instance.outbox().knows(stream));
        let (key, instance) = Itertools::exactly_one(writers).ok()?;
        let is_sound = matches!(instance.standing(), Standing::Running { .. }) && !instance.is_disputed();
        is_sound.then_some((key.as_bytes(), instance.outbox()))
    }

    /// Iterates over the streams for which an instance may have pending events.
    pub(crate) fn pending_streams<'a>(&'a self, slot: Slot, key: &[u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.outbox(slot, key).filter(|outbox| !outbox.is_empty()).into_iter().flat_map(Outbox::streams)
    }

    #[cfg(feature = "testing")]
    pub(crate) fn pending_bytes(&self, slot: Slot, key: &[u8]) -> usize {
        self.callee(slot, key).pending_bytes()
    }

    pub(in crate::machine::custom) fn outbox(&self, slot: Slot, key: &[u8]) -> Option<&Outbox> {
        self.get(slot, key).map(Instance::outbox)
    }

    /// Iterates in order over the outboxes that have events, with the slot and key of each.
    pub(in crate::machine::custom) fn outboxes_from(
        &self,
        start: Bound<Name>,
    ) -> impl Iterator<Item = (Slot, &[u8], &Outbox)> {
        let names = self.index.with_events.range((start, Bound::Unbounded));
        names.map(|(slot, key)| (*slot, key.as_bytes(), self.slots[slot][key].outbox()))
    }

    /// Answers a call that the leader has blocked. Only the name in the error depends on this replica.
    #[cold]
    pub(super) fn answer_blocked(
        &self,
        keys: &Kv,
        (slot, key): (Slot, &[u8]),
        call: Versioned<'_>,
        answer: &mut AnswerSink<'_>,
    ) {
        let streams =
            self.machines.get(call.machine).map(|machine| self.callee(slot, key).streams(machine, call.version));
        let declared = streams.as_deref().unwrap_or_default().iter().map(|stream| &stream.key[..]);
        let pending = self.outbox(slot, key).and_then(|outbox| outbox.events().next()).map(|event| event.stream);
        let mut candidates = declared.chain(pending).filter(|stream| slot_of(stream) == slot);
        let stream = candidates.find(|stream| output::last_id(keys, slot, stream).is_none());
        answer.error_with(|| Obstacle::WrongType(stream.unwrap_or_default().to_vec()).to_string());
    }

    /// Applies an emit entry. Leases do not fence it, as they have fenced the inputs.
    pub(super) fn emit(&mut self, context: &mut Context<'_>, command: &Command<'_>, emit: Emit) {
        let slot = context.at.slot;
        output::apply_all(context.kv, context.at, command);
        let before = self.begin_change(slot, command.key);
        self.change(slot, command.key, |instance, _| instance.on_emitted(emit, output::last_added_ids(command)));
        self.report_change((slot, command.key), context.at.time, before);
    }
}
