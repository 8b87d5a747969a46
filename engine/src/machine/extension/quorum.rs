//! The commands of [per-request quorums](crate::quorum).
//!
//! A read or write wraps a plain `GET` or `SET` and executes like it; only the leader looks at the quorum. The other
//! commands are for the daemon, which intercepts them before they reach a group.

use super::{Encoded, digest_with, only_nested, open};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Module, Op};
use crate::machine::descriptor::{Descriptor, Keys, Run};
use crate::machine::keys::kv::{Kv, Moment};
use crate::protocol::quorum_config::{QuorumConfig, ReadOptions, ReadQuorum, WriteQuorum};

const GET: u8 = 0;
const SET: u8 = 1;
const STATUS: u8 = 2;
const CONFIGURE: u8 = 3;
const ADVISE: u8 = 4;

const NEEDS_DAEMON: &str =
    "ERR QUORUM CONFIG and QUORUM ADVISE are served by the daemon; send them to a node, unwrapped";

/// A quorum command. Each variant names its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum QuorumCommand<'a> {
    /// Reads a string: a [`ReadReply`](crate::quorum::ReadReply).
    Get {
        /// The key.
        key: &'a [u8],
        /// R, and whether the value may be stale.
        options: ReadOptions,
    },
    /// Sets a string: a [`WriteReply`](crate::quorum::WriteReply).
    Set {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
        /// What the reply waits for.
        quorum: WriteQuorum,
    },
    /// Returns N, R and W: a [`ConfigStatus`](crate::quorum::ConfigStatus).
    Status,
    /// Changes N, R and W.
    Configure(QuorumConfig),
    /// Compares write quorums: a list of [`Advice`](crate::quorum::Advice).
    Advise,
}

impl<'a> QuorumCommand<'a> {
    /// Builds the command to submit.
    #[must_use]
    pub fn encode(&self) -> Encoded {
        match *self {
            Self::Get { key, options } => {
                let [kind, count] = match options.quorum {
                    ReadQuorum::Default => [0, 0],
                    ReadQuorum::Count(count) => [1, count],
                    ReadQuorum::Majority => [2, 0],
                    ReadQuorum::All => [3, 0],
                };
                Encoded::around(
                    (Module::Quorum, GET),
                    &[kind, count, options.allows_stale.into()],
                    &Command::new(Op::Get, key),
                )
            }
            Self::Set { key, value, quorum } => {
                let arguments = match quorum {
                    WriteQuorum::Default => [0, 0],
                    WriteQuorum::Count(count) => [1, count],
                    WriteQuorum::Majority => [2, 0],
                    WriteQuorum::All => [3, 0],
                    WriteQuorum::Local => [4, 0],
                    WriteQuorum::Each => [5, 0],
                };
                Encoded::around((Module::Quorum, SET), &arguments, &Command { value, ..Command::new(Op::Set, key) })
            }
            Self::Status => Encoded::new((Module::Quorum, STATUS), b"", b"", None),
            Self::Configure(config) => Encoded::new((Module::Quorum, CONFIGURE), b"", &<[u8; 4]>::from(config), None),
            Self::Advise => Encoded::new((Module::Quorum, ADVISE), b"", b"", None),
        }
    }

    /// Decodes a command; `None` for any other.
    #[inline]
    #[must_use]
    pub fn of(command: &Command<'a>) -> Option<Self> {
        open(command, Module::Quorum).and_then(|_| Self::decode(command))
    }

    /// As [`QuorumCommand::of`], for encoded bytes. Costs one comparison for a command that is no extension.
    #[inline]
    #[must_use]
    pub fn of_bytes(bytes: &'a [u8]) -> Option<Self> {
        bytes.get(1).filter(|flags| **flags == super::ENVELOPE.0)?;
        Self::of(&Command::decode(bytes).ok()?)
    }

    fn decode(envelope: &Command<'a>) -> Option<Self> {
        let nested = |op| only_nested(envelope).filter(|command| command.op == op && command.flags == Flags(0));
        match (envelope.subcommand(), envelope.arguments()) {
            (GET, &[kind, count, stale @ (0 | 1)]) => {
                let quorum = match (kind, count) {
                    (0, 0) => ReadQuorum::Default,
                    (1, count) => ReadQuorum::Count(count),
                    (2, 0) => ReadQuorum::Majority,
                    (3, 0) => ReadQuorum::All,
                    _ => return None,
                };
                Some(Self::Get { key: nested(Op::Get)?.key, options: ReadOptions { quorum, allows_stale: stale == 1 } })
            }
            (SET, &[kind, count]) => {
                let quorum = match (kind, count) {
                    (0, 0) => WriteQuorum::Default,
                    (1, count) => WriteQuorum::Count(count),
                    (2, 0) => WriteQuorum::Majority,
                    (3, 0) => WriteQuorum::All,
                    (4, 0) => WriteQuorum::Local,
                    (5, 0) => WriteQuorum::Each,
                    _ => return None,
                };
                nested(Op::Set).map(|Command { key, value, .. }| Self::Set { key, value, quorum })
            }
            _ if envelope.nested().next().is_some() => None,
            (STATUS, []) => Some(Self::Status),
            (CONFIGURE, config) => QuorumConfig::decode(config).map(Self::Configure),
            (ADVISE, []) => Some(Self::Advise),
            _ => None,
        }
    }
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    COMMANDS.get(usize::from(command.subcommand()))
}

/// By subcommand.
const COMMANDS: &[Descriptor] = &[
    row("quorum.get", Keys::Name, Run::Read(read)),
    row("quorum.set", Keys::Name, Run::Write(apply)),
    row("quorum|config", Keys::None, Run::Read(read)),
    row("quorum|config", Keys::None, Run::Write(apply)),
    row("quorum|advise", Keys::None, Run::Read(read)),
];

const fn row(name: &'static str, keys: Keys, run: Run) -> Descriptor {
    Descriptor {
        // Leaves out W, so that a retry may wait for other replicas.
        request_digest: Some(|envelope| digest_with(envelope, &[])),
        ..Descriptor::wrapper(name, keys, |envelope| QuorumCommand::of(envelope).is_some(), run)
    }
}

fn apply(kv: &mut Kv, (slot, moment): (Slot, Moment), envelope: &Command<'_>, answer: &mut AnswerSink<'_>) {
    match only_nested(envelope) {
        Some(set) => kv.apply_in(slot, moment, &set, answer),
        None => answer.error(NEEDS_DAEMON),
    }
}

fn read(kv: &Kv, moment: Moment, envelope: &Command<'_>, answer: &mut AnswerSink<'_>) {
    match only_nested(envelope) {
        Some(get) => kv.read(moment, &get, answer),
        None => answer.error(NEEDS_DAEMON),
    }
}
