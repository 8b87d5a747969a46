//! What replicas send each other. Any message may be lost, duplicated or reordered.

use serde::{Deserialize, Serialize};

use super::stream::{Logged, StreamId};
use crate::base::ids::{Epoch, LogIndex};
use crate::machine::command::Command;
use crate::machine::versions::Kind;
use crate::machine::versions::clock::Actor;
use crate::machine::versions::codec::{self, Bytes};
use crate::machine::versions::write::{Change, Operation, Write};

/// The order of variants and fields is part of the wire format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// Pending writes. Answered with [`Message::Acks`].
    Writes(Vec<Batch>),
    /// One per batch, with the encoded size of the batches.
    Acks { bytes: usize, acks: Vec<Ack> },
    /// Asks the leader to append an entry. A sender's ids only grow. Answered with [`Message::Appended`].
    Propose { id: u64, key: Bytes, operation: Operation },
    /// The new entry, or `None` if the proposal was refused.
    Appended { id: u64, entry: Option<(Epoch, LogIndex)> },
    /// The leader wants to retire the actors that precede this one. Answered with [`Message::Drained`], or not yet.
    Retire(Actor),
    /// The sender holds no pending write of those actors, and ignores their processes from now on.
    Drained(Actor),
}

/// Consecutive writes of one stream. Without any it is a probe, which only asks for an [`Ack`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) stream: StreamId,
    /// The write that the sender holds before these, or 0 if all earlier ones were logged.
    pub(super) after: u64,
    pub(super) writes: Vec<Write>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Ack {
    pub(super) stream: StreamId,
    /// The last write that the sender has, pending or logged.
    pub(super) held: u64,
    pub(super) logged: Logged,
    /// Whether the sender lacks something of the batch, or from before it.
    pub(super) has_gap: bool,
    pub(super) answers_probe: bool,
}

impl Message {
    pub(super) fn of(command: &Command<'_>) -> Option<Self> {
        Kind::of(command).filter(|(kind, _)| *kind == Kind::Message).and_then(|(_, bytes)| codec::decode(bytes))
    }
}

/// Describes a log entry of version vectors as the words of a command; `None` for other entries.
#[must_use]
pub fn describe_entry(command: &Command<'_>) -> Option<Vec<Vec<u8>>> {
    let name = |actor: Actor| format!("{}.{}", actor.node, actor.incarnation).into_bytes();
    Some(match Operation::of(command)? {
        Operation::SetRule(rule) => vec![b"VV.POLICY".into(), command.key.into(), rule.to_string().into()],
        Operation::Reset(_) => vec![b"VV.DEL".into(), command.key.into()],
        Operation::Barrier => vec![b"VV".into(), b"SYNC".into()],
        Operation::Retire(floor) => vec![b"VV.RETIRE".into(), b"BEFORE".into(), name(floor)],
        Operation::Writes { actor, writes } => {
            let words = writes.iter().flat_map(|Write { key, change, .. }| match change {
                Change::Put { value, .. } => vec![b"PUT".into(), key.to_vec(), value.to_vec()],
                Change::Delete => vec![b"DEL".into(), key.to_vec()],
                Change::Delta(amount) => vec![b"DELTA".into(), key.to_vec(), amount.to_string().into()],
            });
            [b"VV.WRITES".into(), name(actor)].into_iter().chain(words).collect()
        }
    })
}
