//! Messages for subscribers at other nodes: at most once, outside the log.
//!
//! The header's group field may name a node. The receiver then only passes the message to that node, with the
//! field cleared.

use quorate_engine::Unaligned;
use quorate_engine::ids::{GroupId, NodeId};
use rkyv::bytecheck::CheckBytes;
use rkyv::{Archive, Portable, Serialize};

use super::header::{push_archived, push_frame};
use super::{About, Frame, Kind};

/// In place of a node: the message is for the receiver. Nodes count from 1.
pub(super) const DIRECT: NodeId = NodeId(0);

/// Which subscribers receive a published message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Portable, CheckBytes)]
#[rkyv(as = Audience)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(u8)]
pub enum Audience {
    /// Subscribers of the channel and of patterns that match it.
    Channel,
    /// Subscribers of the shard channel.
    Shard,
}

/// A message published at one node, for the subscribers of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    /// Which subscribers receive it.
    pub audience: Audience,
    /// The channel.
    pub channel: &'a [u8],
    /// The message.
    pub payload: &'a [u8],
}

/// The archived head of a [`Publish`]; channel and payload are the tail.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct PublishHead {
    #[rkyv(with = Unaligned)]
    pub(super) channel_len: u32,
    #[rkyv(with = Unaligned)]
    pub(super) payload_len: u32,
    pub(super) audience: Audience,
    pub(super) zero: [u8; 7],
}

impl Frame<'_> {
    /// Returns the node to which the receiver of a [`Publish`] frame passes it.
    #[must_use]
    pub fn relay_to(&self) -> Option<NodeId> {
        u16::try_from(self.about.group.0).ok().map(NodeId).filter(|node| *node != DIRECT)
    }
}

impl Publish<'_> {
    /// Appends the frame to `out`.
    ///
    /// # Panics
    /// If the length of the channel or payload does not fit in 32 bits. Callers enforce lower limits.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_for(out, DIRECT);
    }

    /// As [`Publish::encode`], for a relay that passes the message to `node`.
    pub fn encode_for(&self, out: &mut Vec<u8>, node: NodeId) {
        let head = PublishHead {
            channel_len: u32::try_from(self.channel.len()).expect("limits keep channels below 4 GiB"),
            payload_len: u32::try_from(self.payload.len()).expect("limits keep payloads below 4 GiB"),
            audience: self.audience,
            zero: [0; 7],
        };
        push_frame(out, Kind::Publish, About { group: GroupId(node.0.into()), ..About::NOTHING }, |out| {
            push_archived(out, &head);
            out.extend_from_slice(self.channel);
            out.extend_from_slice(self.payload);
        });
    }
}
