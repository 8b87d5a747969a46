//! The position of each output stream at the answer to a query: the id of the last event that the answer reflects.
//!
//! Pending events have no id yet. Theirs can be [foreseen](crate::machine::custom::emitter) if nothing else may write to the stream first.

use core::ops::Bound::Unbounded;

use super::{Instance, Instances};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::collections::output::last_id;
use crate::machine::command::Command;
use crate::machine::custom::Call;
use crate::machine::keys::kv::Kv;

impl Instances {
    /// Whether the ids of an instance's pending events are certain. `is_contested` tells whether an unapplied write may change a stream.
    pub(crate) fn knows_positions(&self, keys: &Kv, key: &[u8], is_contested: impl Fn(&[u8]) -> bool) -> bool {
        let slot = slot_of(key);
        let Some(instance) = self.get(slot, key) else { return true };
        let is_shared =
            |stream: &[u8]| self.range(slot, Unbounded).any(|it| it.0 != key && it.1.outbox().knows(stream));
        let is_certain = |stream: &[u8]| {
            instance.outbox().has_emitted_to(stream)
                && last_id(keys, slot, stream).is_some()
                && !is_contested(stream)
                && !is_shared(stream)
        };
        let streams = instance.streams_of(key);
        streams.iter().all(|stream| pending_count(instance, &stream.key) == 0 || is_certain(&stream.key))
    }

    /// Answers a query with its reply and the positions. They are right if [`Instances::knows_positions`].
    pub(in crate::machine) fn answer_with_positions(
        &self,
        keys: &Kv,
        query: &Command<'_>,
        answer: &mut AnswerSink<'_>,
    ) {
        let slot = slot_of(query.key);
        let Some((instance, (machine, input))) = self.get(slot, query.key).zip(Call::arguments_of(query)) else {
            return answer.nil();
        };
        let reply = match instance.query(machine, input) {
            Ok(reply) => reply,
            Err(rejection) => return answer.error_with(|| rejection.to_string()),
        };
        let streams = instance.streams_of(query.key);
        answer.array(2);
        answer.bulk(&reply);
        answer.array(streams.len());
        for stream in streams.iter() {
            answer.array(2);
            answer.bulk(&stream.key);
            answer.bulk(format!("{}-0", position(instance, keys, slot, &stream.key)).as_bytes());
        }
    }
}

fn position(instance: &Instance, keys: &Kv, slot: Slot, stream: &[u8]) -> u64 {
    let stored = (slot_of(stream) == slot).then(|| last_id(keys, slot, stream)).flatten();
    stored.max(instance.outbox().last_id(stream)).unwrap_or(0).saturating_add(pending_count(instance, stream))
}

fn pending_count(instance: &Instance, stream: &[u8]) -> u64 {
    instance.outbox().events().filter(|event| event.stream == stream).count() as u64
}
