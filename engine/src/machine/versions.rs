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

use super::command::Command;
use super::extension::{Encoded, Extension};
use super::module::{Access, Module, ModuleState};
use super::table::RECORD_OVERHEAD_BYTES;
use crate::base::slots::slot_of;

use store::Store;
use write::Operation;

pub(super) const MODULE: u8 = 5;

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
        let extension = Extension::of(command).filter(|extension| extension.module() == MODULE)?;
        let kinds = [Self::Read, Self::Write, Self::Operation, Self::Message];
        Some((*kinds.get(usize::from(extension.subcommand()))?, extension.arguments()))
    }

    pub(crate) fn encode(self, key: &[u8], arguments: &impl Serialize) -> Encoded {
        Encoded::of_module(([MODULE, self as u8], self.access()), key, &codec::encode(arguments), None)
    }

    fn access(self) -> Access {
        match self {
            Self::Read | Self::Message => Access::Read,
            Self::Write => Access::Write,
            Self::Operation => Access::Internal,
        }
    }
}

pub(super) struct VersionVectors;

impl Module for VersionVectors {
    fn classify(&self, command: &Command<'_>) -> Option<Access> {
        Kind::of(command).map(|(kind, _)| kind.access())
    }

    /// Requests and messages are checked when a replica decodes them, so that a client gets an error reply.
    fn is_valid(&self, command: &Command<'_>) -> bool {
        let has_nested = Extension::of(command).is_some_and(|extension| extension.commands().next().is_some());
        !has_nested
            && Kind::of(command).is_some_and(|(kind, _)| {
                kind != Kind::Operation
                    || Operation::of(command).is_some_and(|operation| operation.is_valid(slot_of(command.key)))
            })
    }

    /// Writes were acknowledged before they reach the log, so only the replica that accepts one may refuse it.
    fn growth_max(&self, command: &Command<'_>) -> usize {
        let is_rule = Kind::of(command).is_some_and(|(_, arguments)| Operation::sets_rule(arguments));
        if is_rule { RECORD_OVERHEAD_BYTES + command.key.len() + command.value.len() } else { 0 }
    }

    fn new_state(&self) -> Box<dyn ModuleState> {
        Box::new(Store::default())
    }
}
