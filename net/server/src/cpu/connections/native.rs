//! The state of one native protocol connection, of a client or a peer.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::wire::FrameReader;
use quorate_engine::ids::{NodeId, ReplicaId};
use quorate_engine::machine::extension::evaluation::Sources;
use quorate_engine::serving::Chain;
use quorate_engine::time::Instant;

use super::scope::Scope;
use crate::access::User;
use crate::context::greeting::ListenerKind;

/// A stopping node keeps a client's connection open for this long after the last request that it accepted. A busy client then gets
/// a refusal and leaves. If the connection closed first, the outcome of its writes in transit would be unknown.
const LINGER: Duration = Duration::from_millis(250);
/// A client waits at least this long for a reply before it fails over.
const CLIENT_PATIENCE: Duration = Duration::from_millis(50);

/// One connection.
#[derive(Debug)]
pub(crate) struct Native {
    /// `None` while its frames are being handled.
    pub(crate) reader: Option<FrameReader>,
    pub(crate) party: Party,
    pub(crate) scope: Scope,
    /// `None` for `default` and for nodes.
    pub(crate) user: Option<Arc<User>>,
    /// Whether it takes no more bytes for now.
    pub(crate) is_congested: bool,
    /// When bytes last arrived, before the node began to stop.
    pub(crate) active_at: Instant,
    /// Of the scripts that were forwarded to a peer.
    pub(crate) sent_sources: Sources,
    /// Of those that the peer has forwarded.
    pub(crate) received_sources: Sources,
    /// The request number and the chain of the last write that the peer has announced.
    pub(crate) announced_chain: (u64, Chain),
    /// The numbers of a client's unanswered requests that may have a reservation, in their order of arrival.
    pub(crate) large_requests: Vec<u64>,
}

/// Who is at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Party {
    /// An inbound connection before its handshake.
    Unidentified {
        /// The listener that accepted it.
        listener: ListenerKind,
    },
    /// A node that this one has dialled and that has not answered.
    Dialled {
        /// Which one it should be.
        node: NodeId,
    },
    /// A client.
    Client,
    /// Another node.
    Peer {
        /// Its node and incarnation.
        replica: ReplicaId,
    },
}

impl Native {
    pub(crate) fn new(reader: FrameReader, party: Party, scope: Scope) -> Self {
        let (sent_sources, received_sources) = Default::default();
        Self {
            reader: Some(reader),
            party,
            scope,
            user: None,
            is_congested: false,
            active_at: Instant(0),
            sent_sources,
            received_sources,
            announced_chain: (0, Chain::NONE),
            large_requests: Vec::new(),
        }
    }

    /// Returns the chain of a peer's request.
    pub(crate) fn chain_of(&self, number: u64) -> Chain {
        let (announced, chain) = self.announced_chain;
        if announced == number { chain } else { Chain::NONE }
    }

    /// Whether this is a client that probably has requests in transit.
    pub(crate) fn is_busy_client(&self, now: Instant) -> bool {
        self.party == Party::Client && now.since(self.active_at) < LINGER
    }

    /// Whether this is a client whose input may have waited until it failed over. Those writes would undo its later ones.
    pub(crate) fn may_have_left(&self, now: Instant) -> bool {
        self.party == Party::Client && now.since(self.active_at) >= CLIENT_PATIENCE
    }

    /// Returns the replica at the other end, if it is a node.
    pub(crate) fn peer(&self) -> Option<ReplicaId> {
        match self.party {
            Party::Peer { replica } => Some(replica),
            Party::Unidentified { .. } | Party::Dialled { .. } | Party::Client => None,
        }
    }
}

/// Joins a host and a port.
pub(crate) fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
