//! The messages that travel in request frames, in the form of commands. They never reach a log or a state machine.
//!
//! A host decodes each request once, where it enters, and passes a message to its handler.

use crate::machine::command::Command;
use crate::machine::extension::routing::Kind;

/// A message from another node or a native client. Its bytes are not checked yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// A follower asks for the read indexes of some groups.
    ReadIndexQuery(ReadRound<'a>),
    /// Their leader replies.
    ReadIndexReply(ReadRound<'a>),
    /// A client asks for the [leader map](super::leaders).
    Leaders {
        /// The version of the map that it has.
        known_version: u64,
    },
    /// A node watches the changes or the pub/sub messages of groups, or sends them.
    Relay(&'a [u8]),
    /// Another node asks the host.
    HostQuery {
        /// The host defines it.
        kind: u8,
        /// The content.
        query: &'a [u8],
    },
    /// A client reads the feed.
    Feed(&'a [u8]),
    /// A node forwards a request without the script sources that it has sent before.
    Abridged,
    /// A node reports the use of cached keys, or names victims to their leader.
    Eviction(&'a [u8]),
}

/// A read index query or its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRound<'a> {
    pub(super) number: i64,
    /// One element for each group.
    pub(super) elements: &'a [u8],
}

impl<'a> Message<'a> {
    /// Returns the message that a command carries, or `None` if it is an ordinary request.
    #[inline]
    #[must_use]
    pub fn decode(command: &Command<'a>) -> Option<Self> {
        let (kind, bytes) = Kind::of(command)?;
        Some(match kind {
            Kind::ReadIndexQuery => Self::ReadIndexQuery(ReadRound { number: command.time, elements: bytes }),
            Kind::ReadIndexReply => Self::ReadIndexReply(ReadRound { number: command.time, elements: bytes }),
            Kind::Leaders => Self::Leaders { known_version: command.time.cast_unsigned() },
            Kind::Relay => Self::Relay(bytes),
            Kind::HostQuery => Self::HostQuery { kind: u8::try_from(command.time).ok()?, query: bytes },
            Kind::Feed => Self::Feed(bytes),
            Kind::Abridged => Self::Abridged,
            Kind::Eviction => Self::Eviction(bytes),
        })
    }
}
