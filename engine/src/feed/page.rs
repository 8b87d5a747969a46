//! What a read of the feed asks a replica, and what it gets. Both travel between nodes as postcard.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::cursor::{Place, Position};
use crate::base::ids::{GroupId, LogIndex};
use crate::base::slots::SlotRange;
use crate::machine::keys::kv::WalkPosition;

/// A request for the next events of one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Query {
    pub(super) prefix: ByteBuf,
    pub(super) position: Position,
    /// Asks for keys from here on instead of changes.
    pub(super) snapshot: Option<WalkPosition>,
    /// With 0, the position only moves over changes that do not match.
    pub(super) count: usize,
    pub(super) bytes: usize,
    /// How many groups share the limits on scanning.
    pub(super) groups: usize,
    pub(super) is_raw: bool,
    /// Whether the reader knows that the group has successors.
    pub(super) is_retired: bool,
    pub(super) prefers_leader: bool,
}

/// A replica's answer to a [`Query`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    pub(super) events: Vec<Event>,
    pub(super) outcome: Outcome,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// There may be more changes.
    More(Position),
    CaughtUp(Position),
    /// The log of a retired group has been read to its end.
    Finished(Position, Vec<GroupId>),
    /// This replica lacks the next changes. The feed can continue at the position.
    Gap(Position, SlotRange),
    /// The leader has never had the changes that the reader has seen: they are lost, or belong to another cluster.
    Diverged(Position, SlotRange),
    /// The group is retired, and this node cannot serve its log.
    Gone,
    /// Keys as of `applied`. The snapshot continues at `next`, unless it is finished.
    Keys {
        applied: LogIndex,
        next: Option<WalkPosition>,
    },
}

/// Named fields, of which the first is `event`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event(Vec<(String, ByteBuf)>);

impl Query {
    /// Whether the leader should answer, so that the page has every acknowledged write.
    #[must_use]
    pub fn prefers_leader(&self) -> bool {
        self.prefers_leader
    }

    /// Encodes it for another CPU or node.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector has room")
    }

    /// Decodes untrusted bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

impl Page {
    /// Whether no other replica can do better. Otherwise the page would lead to a `reset`.
    #[must_use]
    pub fn is_final(&self) -> bool {
        !matches!(self.outcome, Outcome::Gap(..) | Outcome::Gone)
    }

    /// Withdraws the claim that there are no more changes, for a replica that is not current. `None` if nothing else is left.
    #[must_use]
    pub fn unconfirmed(self, query: &Query) -> Option<Self> {
        let Outcome::CaughtUp(position) = self.outcome else { return Some(self) };
        let has_moved = query.position.place != Place::Now && query.position.place != position.place;
        has_moved.then_some(Self { events: self.events, outcome: Outcome::More(position) })
    }

    /// Encodes it for another CPU or node.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector has room")
    }

    /// Decodes untrusted bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

impl Event {
    pub(super) fn new(name: &str) -> Self {
        Self(vec![("event".to_owned(), ByteBuf::from(name))])
    }

    pub(super) fn push(&mut self, name: &str, value: impl Into<Vec<u8>>) {
        self.0.push((name.to_owned(), ByteBuf::from(value)));
    }

    pub(super) fn push_slots(&mut self, slots: SlotRange) {
        self.push("slots", format!("{}-{}", slots.first.0, slots.last.0));
    }

    /// Iterates over its names and values.
    pub fn fields(&self) -> impl ExactSizeIterator<Item = (&str, &[u8])> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_slice()))
    }

    /// Returns the value of a field.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&[u8]> {
        self.fields().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.fields().map(|(name, value)| name.len() + value.len()).sum()
    }
}
