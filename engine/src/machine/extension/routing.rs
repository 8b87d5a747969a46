//! Commands that the [router](crate::shard::router) answers. They never reach a log or a state machine.

use super::{ENVELOPE, open};
use crate::machine::command::{Command, Module, Op};
use crate::machine::descriptor::{Descriptor, INTERNAL, Keys};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Follower to leader: a list of groups. `time` is the round.
    ReadIndexQuery,
    /// Leader to follower: their read indexes. `time` is the round.
    ReadIndexReply,
    /// Client to node: which CPU of which node leads each group? `time` is the version that the client has.
    Leaders,
    /// Between nodes: a watch of groups, or their changes.
    Relay,
    /// Between nodes: a query that the host answers. `time` is its kind.
    HostQuery,
    /// Client to node: a read of the feed.
    Feed,
    /// Between nodes: a request without the [sources](super::evaluation::Sources) that were sent before.
    Abridged,
    /// Between nodes: the use of cached keys, or victims for their leader.
    Eviction,
}

const KINDS: [Kind; 8] = [
    Kind::ReadIndexQuery,
    Kind::ReadIndexReply,
    Kind::Leaders,
    Kind::Relay,
    Kind::HostQuery,
    Kind::Feed,
    Kind::Abridged,
    Kind::Eviction,
];

impl Kind {
    /// Returns the kind and the arguments of a routing command.
    #[inline]
    pub(crate) fn of<'a>(command: &Command<'a>) -> Option<(Self, &'a [u8])> {
        let (subcommand, arguments) = open(command, Module::Routing)?;
        Some((*KINDS.get(usize::from(subcommand))?, arguments))
    }

    /// Returns the command. `value` is one item, the arguments.
    pub(crate) fn command(self, time: i64, value: &[u8]) -> Command<'_> {
        let number = Module::Routing.number(self as u8);
        Command { op: Op::MachineInfo, flags: ENVELOPE, number, time, key: b"", value }
    }
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const FEED: Descriptor = Descriptor { name: "feed.read", ..QUERY };
    Kind::of(command).map(|(kind, _)| if kind == Kind::Feed { &FEED } else { &QUERY })
}

const QUERY: Descriptor = Descriptor {
    is_valid: Some(|envelope| envelope.nested().next().is_none()),
    ..Descriptor::read(INTERNAL, Keys::None)
};
