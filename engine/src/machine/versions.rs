//! The logged half of [version vectors](crate::shard::versions): what replicas agree on once writes have reached the log.
//!
//! Arguments and records are encoded with postcard, so the order of fields and variants is part of the log format.

pub(crate) mod clock;
pub(crate) mod codec;
pub(crate) mod key;
pub(crate) mod rule;
pub(crate) mod store;
pub(crate) mod vector;
pub(crate) mod write;

use serde::Serialize;

use super::command::{Command, Module};
use super::descriptor::{Access, Descriptor, INTERNAL, Keys};
use super::extension::{Encoded, open};
use super::table::RECORD_OVERHEAD_BYTES;
use crate::base::slots::slot_of;

use write::Operation;

/// What an envelope of this module carries. The numbers are part of the log and wire formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A client request without effect.
    Read = 0,
    /// Any other client request.
    Write = 1,
    /// A log entry: an [`Operation`].
    Operation = 2,
    /// A message between replicas.
    Message = 3,
}

impl Kind {
    /// Returns the kind and the arguments of a command of this module.
    pub(crate) fn of<'a>(command: &Command<'a>) -> Option<(Self, &'a [u8])> {
        let (subcommand, arguments) = open(command, Module::Versions)?;
        let kinds = [Self::Read, Self::Write, Self::Operation, Self::Message];
        Some((*kinds.get(usize::from(subcommand))?, arguments))
    }

    pub(crate) fn encode(self, key: &[u8], arguments: &impl Serialize) -> Encoded {
        Encoded::new((Module::Versions, self as u8), key, &codec::encode(arguments), None)
    }
}

/// A request begins with the variant indexes of its verb and its edit; decoding all of it would copy the value.
pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const READ: Descriptor = Descriptor { is_valid: Some(is_valid), ..Descriptor::read(INTERNAL, Keys::Name) };
    const WRITE: Descriptor =
        Descriptor { is_valid: Some(is_valid), ..Descriptor::write(INTERNAL, Keys::Name, growth) };
    Some(match Kind::of(command)? {
        (Kind::Read, [0, ..]) => &Descriptor { name: "vv.get", ..READ },
        (Kind::Write, [1, 0, ..]) => &Descriptor { name: "vv.put", ..WRITE },
        (Kind::Write, [1, 1, ..]) => &Descriptor { name: "vv.del", ..WRITE },
        (Kind::Write, [1, 2, ..]) => &Descriptor { name: "vv.delta", ..WRITE },
        (Kind::Read, [2, ..]) => &Descriptor { name: "vv.policy", ..READ },
        (Kind::Write, [3, ..]) => &Descriptor { name: "vv.policy", ..WRITE },
        (Kind::Read, [4, ..]) => &Descriptor { name: "vv|conflicts", keys: Keys::All, ..READ },
        (Kind::Read, [5, ..]) => &Descriptor { name: "vv|sync", keys: Keys::None, ..READ },
        // A pause holds up the versioned writes of all keys.
        (Kind::Write, [6, ..]) => &Descriptor { name: "vv|sync", also_needs: Some("vv.put"), keys: Keys::All, ..WRITE },
        (Kind::Read | Kind::Message, _) => &READ,
        (Kind::Write, _) => &WRITE,
        (Kind::Operation, _) => &Descriptor { access: Access::Internal, ..WRITE },
    })
}

/// Requests and messages are checked when a replica decodes them, so that a client gets an error reply.
fn is_valid(command: &Command<'_>) -> bool {
    command.nested().next().is_none()
        && (command.subcommand() != Kind::Operation as u8
            || Operation::of(command).is_some_and(|operation| operation.is_valid(slot_of(command.key))))
}

/// Writes were acknowledged before they reach the log, so only the replica that accepts one may refuse it.
fn growth(command: &Command<'_>) -> usize {
    let is_rule = Operation::sets_rule(command.arguments());
    if is_rule { RECORD_OVERHEAD_BYTES + command.key.len() + command.value.len() } else { 0 }
}
