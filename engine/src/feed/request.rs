//! A read of the feed in the native protocol.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Batch, Cursor, Event, Options, Start};
use crate::group::changes::COUNT_MAX;
use crate::machine::command::{Command, push_item};
use crate::machine::extension::routing::Kind;
use crate::shard::router::Message;

/// What a native client asks. The answer is a byte string that holds a [`Batch`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// Where it begins.
    pub start: Start,
    /// Only keys that begin with this.
    pub prefix: Vec<u8>,
    /// The most events.
    pub count: u32,
    /// How long it waits for a change.
    pub block: Duration,
}

impl Request {
    /// Returns the command, which borrows `buffer`.
    pub fn command<'a>(&self, buffer: &'a mut Vec<u8>) -> Command<'a> {
        buffer.clear();
        push_item(buffer, &postcard::to_vec(self).expect("plain data"));
        Kind::Feed.command(0, buffer)
    }

    /// Decodes a command; `None` if it is another one.
    #[inline]
    #[must_use]
    pub fn of(command: &Command<'_>) -> Option<Self> {
        if let Message::Feed(bytes) = Message::decode(command)? { Self::decode(bytes) } else { None }
    }

    /// Decodes the untrusted bytes of a [`Message::Feed`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let request: Self = postcard::from_bytes(bytes).ok()?;
        // The same checks as for a cursor that comes as text.
        let Start::At(cursor) = &request.start else { return Some(request) };
        Cursor::parse(cursor.to_string().as_bytes()).map(|_| request)
    }

    /// Returns the options of its read.
    #[must_use]
    pub fn options(&self) -> Options {
        let count = usize::try_from(u64::from(self.count).clamp(1, COUNT_MAX)).expect("a small number");
        Options { prefix: self.prefix.clone(), count, is_blocking: !self.block.is_zero(), ..Options::default() }
    }
}

impl Batch {
    /// Encodes it for a native client.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(&self.next, &self.events, self.has_more)).expect("plain data")
    }

    /// Decodes untrusted bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (next, events, has_more): (Cursor, Vec<Event>, bool) = postcard::from_bytes(bytes).ok()?;
        Some(Self { next, events, has_more })
    }
}
