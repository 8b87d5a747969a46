//! The public description of a command, which is derived from its [row](CommandRow).

use std::fmt;

use super::argument::Argument;
use super::bits::{Categories, Flags, KeyFlags};
use super::ids::CommandId;
use super::row::CommandRow;
use crate::Args;

/// The description of a command or subcommand.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec {
    /// Its identifier.
    pub id: CommandId,
    /// Lower case; of a subcommand with its container, `client|id`.
    pub name: &'static str,
    /// Arguments with the name (for a subcommand: both names). Negative: at least that many.
    pub arity: i16,
    /// What it does and when it may run.
    pub flags: Flags,
    /// Its access categories, those that follow from the flags included.
    pub categories: Categories,
    /// Where its keys are, as far as that is fixed; [`CommandSpec::keys`] finds all of them.
    pub keys: Option<KeySpec>,
    /// Hints for clients that spread a command over nodes.
    pub tips: &'static [&'static str],
    /// Where the reference lists it.
    pub group: Group,
    /// One sentence.
    pub summary: &'static str,
    /// The version of Redis that added it; for our own the version of Quorate.
    pub since: &'static str,
    /// Its cost, as O().
    pub complexity: &'static str,
    /// What to use in its place, and since when.
    pub deprecated: Option<Deprecated>,
    /// What it takes after its name.
    pub arguments: &'static [Argument],
    /// Its subcommands; empty for most.
    pub subcommands: &'static [CommandSpec],
    /// Accepts `ACK level` as its last two arguments, which are then not keys.
    pub has_trailing_ack: bool,
}

/// A deprecation notice.
#[derive(Clone, Copy, Debug)]
pub struct Deprecated {
    /// The version that deprecated the command.
    pub since: &'static str,
    /// The replacement.
    pub replaced_by: &'static str,
}

/// Where the keys are: from `first`, every `step`-th, through `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySpec {
    /// Index of the first key; the name has 0.
    pub first: u8,
    /// The offset of the last key from `first` or, if negative, from the end (-1 is the last argument).
    pub last: i8,
    /// Distance between keys.
    pub step: u8,
    /// What is done with them.
    pub flags: KeyFlags,
}

impl KeySpec {
    /// The index of the last key as `COMMAND` publishes it: absolute, or from the end if negative.
    #[must_use]
    pub fn last_published(self) -> i64 {
        if self.last < 0 { i64::from(self.last) } else { i64::from(self.first) + i64::from(self.last) }
    }
}

/// A section of the reference and of `help @group`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Any type of value.
    Generic,
    /// Strings and counters.
    String,
    /// Hashes.
    Hash,
    /// Streams, and change streams.
    Stream,
    /// Publish and subscribe.
    Pubsub,
    /// The connection.
    Connection,
    /// The server.
    Server,
    /// Cluster topology and routing.
    Cluster,
    /// Leases.
    Lease,
    /// Idempotent requests.
    Request,
    /// State machines that users define.
    Sm,
    /// Business requests that wait for others to confirm them.
    Waitlist,
    /// Other commands specific to Quorate.
    Quorate,
}

impl Group {
    /// Whether Redis has commands of this section too.
    #[must_use]
    pub fn is_public(self) -> bool {
        !matches!(self, Self::Lease | Self::Request | Self::Sm | Self::Waitlist | Self::Quorate)
    }

    /// The published name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Generic => "generic",
            Self::String => "string",
            Self::Hash => "hash",
            Self::Stream => "stream",
            Self::Pubsub => "pubsub",
            Self::Connection => "connection",
            Self::Server => "server",
            Self::Cluster => "cluster",
            Self::Lease => "lease",
            Self::Request => "request",
            Self::Sm => "sm",
            Self::Waitlist => "waitlist",
            Self::Quorate => "quorate",
        }
    }
}

impl CommandSpec {
    /// Describes a row. One without an id, which only the fuzz targets see this way, gets that of the bare `NODE` container.
    ///
    /// Leaks the list of subcommands, so keep the result in a static.
    pub(crate) fn of(row: &CommandRow) -> Self {
        let subcommands = row.subcommands.iter().filter(|row| row.id.is_some()).map(Self::of);
        Self {
            id: row.id.unwrap_or(CommandId::Node),
            name: row.name,
            arity: row.arity,
            flags: row.flags,
            categories: row.categories,
            keys: row.keys,
            tips: row.tips,
            group: row.group,
            summary: row.summary,
            since: row.since,
            complexity: row.complexity,
            deprecated: row.deprecated,
            arguments: row.arguments,
            subcommands: subcommands.collect::<Vec<_>>().leak(),
            has_trailing_ack: row.has_trailing_ack,
        }
    }

    /// Returns a row that reads requests as this does. Its fields are public, so it need not be from the table.
    fn as_row(&self) -> CommandRow {
        let Self { name, arity, group, keys, has_trailing_ack, .. } = *self;
        CommandRow { keys, has_trailing_ack, ..CommandRow::new(name, arity, group) }
    }

    /// Returns the subcommand's name without its container, or the whole name of a top-level command.
    #[must_use]
    pub fn verb(&self) -> &'static str {
        self.as_row().verb()
    }

    /// Whether `count` arguments, the name included, are a legal number.
    #[must_use]
    pub fn accepts(&self, count: usize) -> bool {
        self.as_row().accepts(count)
    }

    /// Iterates over a request's keys with their argument indexes, including arguments that are only routed like keys.
    ///
    /// `args` must have a legal count ([`CommandSpec::accepts`]).
    pub fn keys<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (usize, &'a [u8])> + use<'a> {
        CommandRow { further_keys: self.id.row().further_keys, ..self.as_row() }.keys(args)
    }

    /// The command with its arguments, as help shows it: `SET key value [NX | XX] ..`.
    #[must_use]
    pub fn syntax(&self) -> impl fmt::Display {
        Syntax { name: self.name, arguments: self.arguments }
    }
}

/// Splits `ACK level` off the end of a request with any number of keys: what is left, and the level as it was written.
///
/// Only a known level counts, so keys that happen to be called ACK stay keys, unless a key called like a level is last.
#[must_use]
pub fn split_trailing_ack(args: Args<'_>) -> (Args<'_>, Option<&[u8]>) {
    let Some(option) = args.len().checked_sub(2).filter(|&index| index >= 2) else {
        return (args, None);
    };
    let (Some(word), Some(level)) = (args.get(option), args.get(option + 1)) else {
        return (args, None);
    };
    if word.eq_ignore_ascii_case(b"ACK") && is_ack_level(level) {
        return (args.take(option), Some(level));
    }
    (args, None)
}

pub(super) fn is_ack_level(word: &[u8]) -> bool {
    ACK_LEVELS.iter().any(|known| known.eq_ignore_ascii_case(word))
}

/// A command with its arguments, as help shows it.
#[expect(missing_debug_implementations, reason = "not a public API")]
#[doc(hidden)]
pub struct Syntax {
    pub(crate) name: &'static str,
    pub(crate) arguments: &'static [Argument],
}

impl fmt::Display for Syntax {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for letter in self.name.chars() {
            write!(f, "{}", if letter == '|' { ' ' } else { letter.to_ascii_uppercase() })?;
        }
        for argument in self.arguments {
            write!(f, " {argument}")?;
        }
        Ok(())
    }
}

/// The valid arguments of `ACK`.
const ACK_LEVELS: [&[u8]; 4] = [b"accepted", b"commit", b"coherent", b"sink"];
