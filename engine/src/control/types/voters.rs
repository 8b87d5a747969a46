//! Requests that change which nodes vote in the consistent core.
//!
//! ```text
//! 1  The core's leader invites each new voter, which creates a store on disk and offers its number.
//! 2  The leader proposes the stores of the next configuration, if a majority of them is up.
//! 3  The decision ends the configuration. Each voter writes the whole final state to its store before it votes in the next.
//! ```
//!
//! The two sets of voters need not overlap, because no log continues; see [`CoreConfig`](crate::control::consensus::CoreConfig). A voter that is
//! demoted records the next configuration too, since it may be the only one to know of it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;

/// The most voters that a core may have.
pub const VOTERS_MAX: usize = 5;

/// A change of the core's voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoterChange {
    /// Adds these nodes.
    Promote(Vec<NodeId>),
    /// Takes out one node. A cluster's identity relies on there being at most one per configuration.
    Demote(NodeId),
    /// Adds these nodes, and gives each group three replicas, unless an operator has chosen N.
    Grow(Vec<NodeId>),
}

/// A change as it is logged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextVoters {
    /// The voters of the configuration that ends.
    pub before: Vec<NodeId>,
    /// The stores of the next one.
    pub stores: BTreeMap<NodeId, u64>,
    /// See [`VoterChange::Grow`].
    pub grows: bool,
}

/// Why the voters were not changed. The text begins with the code that users see.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum VoterError {
    /// The request cannot be decoded, or a release that is still running has refused it.
    #[error("ERR the core cannot make this change now; retry, or finish the upgrade; nothing was changed")]
    NeedsUpgrade,
    /// A new voter is down.
    #[error("UNAVAILABLE node {0} is down; start it, or promote another node; nothing was changed")]
    Down(NodeId),
    /// A new voter has offered no store.
    #[error("UNAVAILABLE node {0} has not created its core store; see its log; nothing was changed")]
    NoStore(NodeId),
    /// A new voter is a cache.
    #[error("ERR node {0} is a cache and cannot vote; promote another node; nothing was changed")]
    Cache(NodeId),
    /// There would be too many voters.
    #[error("ERR the core would have {0} voters and may have {VOTERS_MAX}; demote one first; nothing was changed")]
    TooMany(usize),
    /// There would be none.
    #[error("ERR node {0} is the only voter; promote another node first; nothing was changed")]
    Last(NodeId),
    /// Too few of the next voters are up.
    #[error(
        "NOQUORUM {up}/{need} the core would lose its majority; start or demote the voters that are down first; \
         nothing was changed"
    )]
    NoMajority {
        /// The next voters that are up.
        up: usize,
        /// A majority of the next voters.
        need: usize,
    },
}
