//! The parts of a command's description: its keys, its section and its syntax.

use std::fmt;

use super::argument::Argument;
use super::bits::KeyFlags;
use crate::Args;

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
    /// Sets.
    Set,
    /// Sorted sets.
    SortedSet,
    /// Lists.
    List,
    /// Bitmaps.
    Bitmap,
    /// HyperLogLogs.
    Hyperloglog,
    /// Scripts.
    Scripting,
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
            Self::Set => "set",
            Self::SortedSet => "sorted-set",
            Self::List => "list",
            Self::Bitmap => "bitmap",
            Self::Hyperloglog => "hyperloglog",
            Self::Scripting => "scripting",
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
