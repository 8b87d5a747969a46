//! Sends a relay message to a node, directly or through a third node.
//!
//! The third node keeps no state. A watch recovers from what it drops, and from what a change of path reorders, by its position.

use serde::{Deserialize, Serialize};

use super::Message;
use crate::base::ids::{GroupId, NodeId};
use crate::protocol::topology::Relays;
use crate::shard::Host;

/// How the messages about one group reach a node.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct Path<L> {
    pub(super) link: L,
    /// Set if the link leads to a third node.
    detour: Option<Address>,
}

impl<L: Copy> Path<L> {
    pub(super) fn direct<O>(host: &impl Host<O, Link = L>, address: Address) -> Option<Self> {
        host.link_to(address.to, address.group).map(|link| Self { link, detour: None })
    }

    /// Goes around a link that is cut or missing.
    pub(super) fn choose<O>(host: &impl Host<O, Link = L>, relays: &Relays, address: Address) -> Option<Self> {
        let link_to = |node| host.link_to(node, address.group);
        match relays.choose(address.to, |node| link_to(node).is_some()).and_then(link_to) {
            Some(link) => Some(Self { link, detour: Some(address) }),
            None => Self::direct(host, address),
        }
    }

    /// Whether groups can share a message. Beyond a third node, each group may belong to another CPU.
    pub(super) fn is_direct(&self) -> bool {
        self.detour.is_none()
    }

    pub(super) fn send<O>(self, host: &mut impl Host<O, Link = L>, message: &Message) {
        match self.detour {
            Some(address) => Message::Detour(Detour { address, message: message.encode() }).send(host, self.link),
            None => message.send(host, self.link),
        }
    }
}

/// The two ends of a path. The group selects the CPU at each node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct Address {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) group: GroupId,
}

/// A message on its way through a third node.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::shard) struct Detour {
    pub(super) address: Address,
    #[serde(with = "serde_bytes")]
    message: Vec<u8>,
}

impl Detour {
    /// Passes it on over this node's own link, if that has room.
    pub(super) fn forward<O>(self, host: &mut impl Host<O>) {
        let link = host.link_to(self.address.to, self.address.group);
        if let Some(link) = link.filter(|link| !host.is_nearly_full(*link)) {
            Message::Detour(self).send(host, link);
        }
    }

    pub(super) fn decode(&self) -> Option<Message> {
        Message::decode(&self.message)
    }
}
