//! Owned messages, which test harnesses can queue.

use crate::protocol::entry::StoredEntries;
use crate::protocol::message::{Append, Chunk, Fetched, Message, Renewals, Sealed, Touched};

/// A message that borrows nothing.
#[derive(Clone, Debug, Hash)]
pub(super) struct OwnedMessage {
    message: Message<'static>,
    /// The message's variable-length payload.
    bytes: Vec<u8>,
}

impl From<&Message<'_>> for OwnedMessage {
    fn from(message: &Message<'_>) -> Self {
        let (message, bytes): (Message<'static>, &[u8]) = match *message {
            Message::Append(append) => (Message::Append(Append { entries: &[], ..append }), append.entries),
            Message::Chunk(chunk) => (Message::Chunk(Chunk { body: &[], ..chunk }), chunk.body),
            Message::Fetched(fetched) => (Message::Fetched(Fetched { entries: &[], ..fetched }), fetched.entries),
            Message::Renewals(heard) => (Message::Renewals(Renewals { told: &[], ..heard }), heard.told),
            Message::Touched(touched) => (Message::Touched(Touched { told: &[], ..touched }), touched.told),
            Message::Ack(ack) => (Message::Ack(ack), &[]),
            Message::Refused(refused) => (Message::Refused(refused), &[]),
            Message::Mismatch(mismatch) => (Message::Mismatch(mismatch), &[]),
            Message::ChunkAck(ack) => (Message::ChunkAck(ack), &[]),
            Message::Renewed { through } => (Message::Renewed { through }, &[]),
            Message::WantsLease { asked } => (Message::WantsLease { asked }, &[]),
            Message::Coherent(told) => (Message::Coherent(told), &[]),
            Message::Seen(seen) => (Message::Seen(seen), &[]),
            Message::Seal => (Message::Seal, &[]),
            Message::Sealed(sealed) => (Message::Sealed(Sealed { renewals: &[], ..sealed }), sealed.renewals),
            Message::Fetch { after } => (Message::Fetch { after }, &[]),
            Message::Unfetchable => (Message::Unfetchable, &[]),
            Message::Diverged(window) => (Message::Diverged(window), &[]),
        };
        Self { message, bytes: bytes.to_vec() }
    }
}

impl OwnedMessage {
    /// Returns the message as its receiver reads it.
    pub(super) fn get(&self) -> Message<'_> {
        match self.message {
            Message::Append(append) => Message::Append(Append { entries: &self.bytes, ..append }),
            Message::Chunk(chunk) => Message::Chunk(Chunk { body: &self.bytes, ..chunk }),
            Message::Fetched(fetched) => Message::Fetched(Fetched { entries: &self.bytes, ..fetched }),
            Message::Renewals(heard) => Message::Renewals(Renewals { told: &self.bytes, ..heard }),
            Message::Sealed(sealed) => Message::Sealed(Sealed { renewals: &self.bytes, ..sealed }),
            Message::Touched(touched) => Message::Touched(Touched { told: &self.bytes, ..touched }),
            message @ (Message::Ack(_)
            | Message::Refused(_)
            | Message::Mismatch(_)
            | Message::ChunkAck(_)
            | Message::Renewed { .. }
            | Message::WantsLease { .. }
            | Message::Coherent(_)
            | Message::Seen(_)
            | Message::Seal
            | Message::Fetch { .. }
            | Message::Unfetchable
            | Message::Diverged(_)) => message,
        }
    }

    pub(super) fn payload_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Describes the message in one line.
    pub(super) fn brief(&self) -> String {
        let ids = |entries| StoredEntries::new(entries).map(|entry| entry.id()).collect::<Vec<_>>();
        let message = self.get();
        if let Message::Append(Append { prev, commit, sent, entries, .. }) = message {
            return format!("append {:?} behind {prev:?}, commit {commit}, sent {sent:?}", ids(entries));
        }
        if let Message::Fetched(Fetched { prev, entries }) = message {
            return format!("fetched {:?} behind {prev:?}", ids(entries));
        }
        format!("{message:?}")
    }
}
