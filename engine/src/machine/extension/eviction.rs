//! The entries that drop a cached key. Unlike `DEL`, they say nothing about the key's row in a database.
//!
//! They are unconditional: how a key was used, and what the database has, is known only to the leader.

use super::Encoded;
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Module, Opcode};
use crate::machine::descriptor::{Access, Descriptor, INTERNAL, Keys, Run};
use crate::machine::keys::kv::{Kv, Moment};

const EVICT: u8 = 0;
const CACHE_EVICT: u8 = 1;

/// Builds the entry with which a leader makes room.
pub(crate) fn evict(key: &[u8]) -> Encoded {
    Encoded::new((Module::Eviction, EVICT), key, b"", None)
}

/// Builds a client's request to drop a key. It answers 1, or 0 if there is no such key.
#[must_use]
pub fn cache_evict(key: &[u8]) -> Encoded {
    Encoded::new((Module::Eviction, CACHE_EVICT), key, b"", None)
}

/// Whether an executed command is one of the two.
#[inline]
#[must_use]
pub fn is_eviction(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Eviction, _))
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    match command.subcommand() {
        EVICT => Some(&OF_LEADER),
        CACHE_EVICT => Some(&OF_CLIENT),
        _ => None,
    }
}

const OF_CLIENT: Descriptor = Descriptor {
    event: Some(|_| "evicted"),
    is_transactional: false,
    run: Some(Run::Write(apply)),
    ..Descriptor::write("cache.evict", Keys::One, |_| 0)
};
/// It is fenced like a client's write, so a lease that was granted just before it keeps the key.
const OF_LEADER: Descriptor = Descriptor { name: INTERNAL, access: Access::Internal, ..OF_CLIENT };

fn apply(kv: &mut Kv, _: (Slot, Moment), command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    answer.int(i64::from(kv.evict(command.key)));
}
