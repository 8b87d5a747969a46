//! Requests to the consistent core from operators and from clients of its keys, and their outcomes.
//!
//! ```text
//! a node ── operation, number ──▶ every core node ── the leader decides what it means now ──▶ log ── outcome ──▶ the node
//! ```
//!
//! A node has one operation in flight, and retries it until it receives the outcome. The core stores each incarnation's
//! last outcome, which makes retries idempotent.
//!
//! # Invariants
//! - O1. An operation, identified by incarnation and number, executes at most once.
//! - O2. A read sees every write acknowledged before it began: it waits for an entry proposed after its arrival.

use serde::{Deserialize, Serialize};

use super::journal::Event;
use super::keyspace::Stored;
use super::record::Planned;
use super::roster::ListenerAddresses;
use crate::base::ids::{GroupId, NodeId, ReplicaId};

pub use super::refusal::Refusal;

/// A request to the consistent core.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Operation {
    /// Recovers unavailable groups from their surviving replicas, which may lose acknowledged writes.
    AcceptLoss(Scope),
    /// Sets a key of the core.
    Set {
        /// The key.
        key: String,
        /// The value.
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        /// The required current version, if any; 0 means absent.
        version: Option<u64>,
    },
    /// Deletes a key of the core.
    Delete {
        /// The key.
        key: String,
        /// The required current version, if any; 0 means absent.
        version: Option<u64>,
    },
    /// Reads a key of the core.
    Get {
        /// The key.
        key: String,
    },
    /// Appends a node's events to the event stream.
    Report(Vec<Event>),
    /// Replaces a core node's lost store with the one that it now announces.
    ReplaceStore {
        /// The node.
        node: NodeId,
    },
    /// Publishes the sender's listener addresses.
    Announce(ListenerAddresses),
    /// Starts or ends the drain of a node.
    Drain {
        /// The node.
        node: NodeId,
        /// `true` to start the drain, `false` to end it.
        is_wanted: bool,
    },
    /// Removes a node that holds no replicas from the cluster.
    Remove {
        /// The node.
        node: NodeId,
    },
}

/// The groups that an operation applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// One group.
    Group(GroupId),
    /// All eligible groups.
    All,
}

/// An operation as it is logged, resolved against the leader's state when it was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Starts these recoveries, each independently of the others.
    AcceptLoss(Vec<Planned>),
    /// See [`Operation::Set`].
    Set {
        /// The key.
        key: String,
        /// The value.
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        /// The required current version, if any; 0 means absent.
        version: Option<u64>,
    },
    /// See [`Operation::Delete`].
    Delete {
        /// The key.
        key: String,
        /// The required current version, if any; 0 means absent.
        version: Option<u64>,
    },
    /// See [`Operation::Report`].
    Report(Vec<Event>),
    /// Replaces a core node's store. This ends the current log; see [`CoreConfig`](crate::control::consensus::CoreConfig).
    ReplaceStore {
        /// The node.
        node: NodeId,
        /// The number of the store.
        store: u64,
    },
    /// See [`Operation::Announce`].
    Announce(ListenerAddresses),
    /// See [`Operation::Drain`].
    Drain {
        /// The node.
        node: NodeId,
        /// `true` to start the drain, `false` to end it.
        is_wanted: bool,
    },
    /// See [`Operation::Remove`].
    Remove {
        /// The node.
        node: NodeId,
    },
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// These groups will resume without their missing members once their new leaders are ready.
    LossAccepted(Vec<Loss>),
    /// The value was stored, as this version.
    Stored {
        /// Grows with every value that is stored in the core.
        version: u64,
    },
    /// The key is gone.
    Deleted {
        /// Whether it was there.
        was_there: bool,
    },
    /// The value that was read, if the key exists.
    Value(Option<Stored>),
    /// The events are recorded.
    Reported,
    /// A core node's store was replaced.
    StoreReplaced {
        /// The node.
        node: NodeId,
    },
    /// The node's addresses were recorded.
    Announced,
    /// A drain was started or ended. Repeat the operation to poll its progress.
    Draining(Left),
    /// A node was taken out of the cluster.
    Removed {
        /// The node.
        node: NodeId,
    },
    /// Nothing was changed.
    Refused(Refusal),
}

/// How many groups a node still leads and holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Left {
    /// How many groups it leads.
    pub led: usize,
    /// Of how many it is a member, or will be.
    pub held: usize,
}

/// An accepted loss in one group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Loss {
    /// The group.
    pub group: GroupId,
    /// Its loss generation from then on.
    pub loss_gen: u64,
    /// The members declared dead. Any that are still running will exit.
    pub missing: Vec<ReplicaId>,
}
