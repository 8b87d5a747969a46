//! Why the core refuses an operation. The outcome of a node's last operation is stored, so these are part of the state.

use serde::{Deserialize, Serialize};

use super::keyspace::{KeyspaceError, VALUE_BYTES_MAX};
use super::order::OrderError;
use super::roster::RosterError;
use super::voters::VoterError;
use crate::base::ids::{GroupId, NodeId};
use crate::quorum::QuorumError;

/// The most users. All of them are sent to every node on each change.
pub const USERS_MAX: usize = 256;
pub(super) const NAME_BYTES_MAX: usize = 128;

/// Why an operation was refused. The text begins with the code that users see.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// There is no loss to accept, or it cannot be yet.
    #[error(transparent)]
    NotLost(#[from] NotLost),
    /// No group of the cluster is lost.
    #[error("ERR no group is lost: each has a healthy leader or enough replicas to fail over; nothing was changed")]
    NothingLost,
    /// The records have changed meanwhile.
    #[error("CONFLICT the groups changed concurrently; check `quorate status` and retry")]
    Overtaken,
    /// The write to the core's keys was rejected.
    #[error(transparent)]
    Keyspace(#[from] KeyspaceError),
    /// There is no store to replace, or none to take its place.
    #[error(transparent)]
    Replace(#[from] ReplaceError),
    /// The node is unknown, or cannot be drained or removed.
    #[error(transparent)]
    Roster(#[from] RosterError),
    /// The cluster cannot have this N, R and W.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// The placement order was rejected.
    #[error(transparent)]
    Order(#[from] OrderError),
    /// The user cannot have these rules.
    #[error(transparent)]
    User(#[from] UserError),
    /// The core cannot have these voters.
    #[error(transparent)]
    Voters(#[from] VoterError),
    /// A state machine cannot have this version.
    #[error(transparent)]
    Machine(#[from] MachineError),
}

/// Why a loss cannot be accepted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NotLost {
    /// There is no such group.
    #[error("ERR there is no group {group}; `quorate status` lists them")]
    Unknown {
        /// The requested group.
        group: GroupId,
    },
    /// The group can recover without a loss.
    #[error("ERR group {group} is not lost: its leader or enough of its members are up; nothing was changed")]
    Led {
        /// The group.
        group: GroupId,
    },
    /// Too few nodes are up to form a write quorum.
    #[error(
        "UNAVAILABLE group {group} needs {need} nodes for a write quorum but has {have} up; start more nodes first; \
         nothing was changed"
    )]
    TooFew {
        /// The group.
        group: GroupId,
        /// Nodes that are up.
        have: usize,
        /// The write quorum.
        need: usize,
    },
}

/// Why a store was not replaced. The text begins with the code that users see.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReplaceError {
    /// The node is not a core node.
    #[error(
        "ERR node {node} is not a core node; the core nodes are {}",
        .nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoCoreNode {
        /// The requested node.
        node: NodeId,
        /// The core nodes.
        nodes: Vec<NodeId>,
    },
    /// The node has not announced a new store.
    #[error(
        "ERR node {node} has no new core store, so there is nothing to replace; if it lost its disk, start it with \
         an empty node.data_dir and without --create, then retry"
    )]
    NothingToReplace {
        /// The node.
        node: NodeId,
    },
}

/// Why a user was not changed. No text quotes a password.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UserError {
    /// The name cannot be a word of `ACL LIST`.
    #[error("ERR Usernames must be 1 to {NAME_BYTES_MAX} bytes of UTF-8 without spaces or control characters")]
    Name,
    /// A rule is malformed.
    #[error("ERR Error in ACL SETUSER: Syntax error")]
    Syntax,
    /// A rule removes a password that the user does not have.
    #[error("ERR Error in ACL SETUSER: The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    /// The rules do not fit a key of the core.
    #[error("ERR the rules of a user may take {VALUE_BYTES_MAX} bytes; use categories and wider patterns")]
    TooLong,
    /// There are [`USERS_MAX`] users.
    #[error("ERR the cluster is at its limit of {USERS_MAX} users; remove one with ACL DELUSER")]
    TooMany,
}

/// Why a version cannot be activated or retired.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MachineError {
    /// It has never been active, or no node has it.
    #[error("NOMACHINE the cluster has no such state machine; see MACHINE STATUS")]
    Unknown,
    /// Some data nodes lack it.
    #[error(
        "ERR version {version} is missing on nodes {nodes:?}; start them with a program that has it, or remove them"
    )]
    Unsupported {
        /// The version.
        version: u32,
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// It is lower than the last active one.
    #[error("ERR version {active} has been active, and instances cannot go back to an earlier one")]
    Downgrade {
        /// The last active one.
        active: u32,
    },
}
