//! The commands of [per-request quorums](crate::quorum).
//!
//! A read or write wraps a plain `GET` or `SET` and executes like it; only the leader looks at the quorum. The other
//! commands are for the daemon, which intercepts them before they reach a group.

use super::{Access, Encoded, Extension, Wrapper};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::keys::kv::{Kv, Moment};
use crate::protocol::quorum_config::{QuorumConfig, ReadOptions, ReadQuorum, WriteQuorum};

pub(super) const MODULE: u8 = 6;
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
                Encoded::around([MODULE, GET], &[kind, count, options.allows_stale.into()], &Command::new(Op::Get, key))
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
                Encoded::around([MODULE, SET], &arguments, &Command { value, ..Command::new(Op::Set, key) })
            }
            Self::Status => Encoded::new([MODULE, STATUS], b"", b"", b""),
            Self::Configure(config) => Encoded::new([MODULE, CONFIGURE], b"", &<[u8; 4]>::from(config), b""),
            Self::Advise => Encoded::new([MODULE, ADVISE], b"", b"", b""),
        }
    }

    /// Decodes a command; `None` for any other.
    #[inline]
    #[must_use]
    pub fn of(command: &Command<'a>) -> Option<Self> {
        Self::decode(&Extension::of(command).filter(|extension| extension.module == MODULE)?)
    }

    /// As [`QuorumCommand::of`], for encoded bytes. Costs one comparison for a command that is no extension.
    #[inline]
    #[must_use]
    pub fn of_bytes(bytes: &'a [u8]) -> Option<Self> {
        bytes.get(1).filter(|flags| **flags == super::ENVELOPE.0)?;
        Self::of(&Command::decode(bytes).ok()?)
    }

    fn decode(extension: &Extension<'a>) -> Option<Self> {
        let nested = |op| extension.only_command().filter(|command| command.op == op && command.flags == Flags(0));
        match (extension.subcommand, extension.arguments()) {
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
            _ if extension.commands().next().is_some() => None,
            (STATUS, []) => Some(Self::Status),
            (CONFIGURE, config) => QuorumConfig::decode(config).map(Self::Configure),
            (ADVISE, []) => Some(Self::Advise),
            _ => None,
        }
    }
}

pub(super) struct Quorums;

impl Wrapper for Quorums {
    fn access(&self, subcommand: u8) -> Option<Access> {
        match subcommand {
            GET | STATUS | ADVISE => Some(Access::Read),
            SET | CONFIGURE => Some(Access::Write),
            _ => None,
        }
    }

    fn is_valid(&self, extension: &Extension<'_>) -> bool {
        QuorumCommand::decode(extension).is_some()
    }

    fn apply(
        &self,
        kv: &mut Kv,
        (slot, moment): (Slot, Moment),
        extension: &Extension<'_>,
        answer: &mut AnswerSink<'_>,
    ) {
        match extension.only_command() {
            Some(set) => kv.apply_in(slot, moment, &set, answer),
            None => answer.error(NEEDS_DAEMON),
        }
    }

    fn read(&self, kv: &Kv, moment: Moment, extension: &Extension<'_>, answer: &mut AnswerSink<'_>) {
        match extension.only_command() {
            Some(get) => kv.read(moment, &get, answer),
            None => answer.error(NEEDS_DAEMON),
        }
    }

    /// Leaves out W, so that a retry may wait for other replicas.
    fn request_digest(&self, extension: &Extension<'_>) -> u64 {
        extension.digest_with(&[])
    }
}
