//! Commands that the [router](crate::shard::router) answers. They never reach a log or a state machine.

use super::{Access, ENVELOPE, Extension, UNKNOWN, Wrapper};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::machine::keys::kv::{Kv, Moment};

pub(super) const MODULE: u8 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Follower to leader: a list of groups. `time` is the round.
    ReadIndexQuery,
    /// Leader to follower: their read indexes. `time` is the round.
    ReadIndexReply,
    /// Client to node: which CPU of which node leads each group? `time` is the version that the client has.
    Leaders,
}

const KINDS: [Kind; 3] = [Kind::ReadIndexQuery, Kind::ReadIndexReply, Kind::Leaders];

impl Kind {
    /// Returns the kind and the arguments of a routing command.
    #[inline]
    pub(crate) fn of<'a>(command: &Command<'a>) -> Option<(Self, &'a [u8])> {
        let extension = Extension::of(command).filter(|extension| extension.module == MODULE)?;
        Some((*KINDS.get(usize::from(extension.subcommand))?, extension.arguments()))
    }

    /// Returns the command. `value` is one item, the arguments.
    pub(crate) fn command(self, time: i64, value: &[u8]) -> Command<'_> {
        let number = i64::from(u16::from_be_bytes([MODULE, self as u8]));
        Command { op: Op::MachineInfo, flags: ENVELOPE, number, time, key: b"", value }
    }
}

pub(super) struct Routing;

impl Wrapper for Routing {
    fn access(&self, subcommand: u8) -> Option<Access> {
        (usize::from(subcommand) < KINDS.len()).then_some(Access::Read)
    }

    fn is_valid(&self, extension: &Extension<'_>) -> bool {
        extension.commands().next().is_none()
    }

    fn apply(&self, _: &mut Kv, _: (Slot, Moment), _: &Extension<'_>, answer: &mut AnswerSink<'_>) {
        answer.error(UNKNOWN);
    }
}
