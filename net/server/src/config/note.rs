//! Warnings about a configuration that is valid, and their texts.

use std::fmt;
use std::net::SocketAddr;

/// A warning about a valid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// W is below a majority, so writes need fewer replicas and failover needs more.
    FlexibleQuorum {
        /// W.
        write_quorum: u8,
        /// N.
        replicas: u8,
    },
    /// W is above a majority, so writes tolerate fewer failures.
    StrictQuorum {
        /// W.
        write_quorum: u8,
        /// N.
        replicas: u8,
    },
    /// N is even, which tolerates no more failures than N - 1.
    EvenReplicas {
        /// N.
        replicas: u8,
    },
    /// The peer listener is exposed to the network. The password protects only the client listeners.
    PeerListenerOpen {
        /// Its address.
        address: SocketAddr,
    },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FlexibleQuorum { write_quorum, replicas } => write!(
                f,
                "write_quorum {write_quorum} of {replicas}: an acknowledged write is held by {write_quorum}, and \
                 taking over from a lost leader needs {} of {replicas} replicas",
                replicas - write_quorum + 1
            ),
            Self::StrictQuorum { write_quorum, replicas } => write!(
                f,
                "write_quorum {write_quorum} of {replicas}: writes stop when {} of {replicas} replicas cannot be \
                 reached; a majority is {}",
                replicas - write_quorum + 1,
                replicas / 2 + 1
            ),
            Self::EvenReplicas { replicas } => write!(
                f,
                "replicas {replicas}: with a majority write quorum this tolerates no more failed nodes than {}",
                replicas - 1
            ),
            Self::PeerListenerOpen { address } => write!(
                f,
                "listen.peer {address} can be reached from other machines and anyone who reaches it can act as a \
                 node; require [tls] or cluster.secret, or keep this port inside a trusted network"
            ),
        }
    }
}
