//! The cluster's N, R and W.

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;
use crate::base::limits::MEMBERS_MAX;

/// Replicas per group (N), the default read quorum (R) and the write quorum (W).
///
/// # Invariants
/// 1 ≤ R, W ≤ N ≤ [`MEMBERS_MAX`], and R + W > N unless stale reads are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "[u8; 4]", into = "[u8; 4]")]
pub struct QuorumConfig {
    replicas: usize,
    read: usize,
    write: usize,
    allows_stale: bool,
}

impl QuorumConfig {
    /// Creates a configuration whose reads are linearizable.
    ///
    /// # Errors
    /// A number is out of range, or R + W ≤ N.
    pub fn new(replicas: usize, read: usize, write: usize) -> Result<Self, QuorumError> {
        let config = Self { allows_stale: false, ..Self::with_stale_reads(replicas, read, write)? };
        if read + write > replicas { Ok(config) } else { Err(QuorumError::NonIntersecting { replicas }) }
    }

    /// Creates a configuration in which a read with R + W ≤ N may return an old value instead of being refused.
    ///
    /// # Errors
    /// A number is out of range.
    pub fn with_stale_reads(replicas: usize, read: usize, write: usize) -> Result<Self, QuorumError> {
        if !(1..=MEMBERS_MAX).contains(&replicas) {
            return Err(QuorumError::Replicas);
        }
        Ok(Self {
            replicas,
            read: check_read(read, replicas)?,
            write: check_write(write, replicas)?,
            allows_stale: true,
        })
    }

    /// Returns the configuration of a new cluster: R is N − W + 1. Numbers out of range are clamped.
    #[must_use]
    pub fn initial(replicas: usize, write: usize) -> Self {
        let replicas = replicas.clamp(1, MEMBERS_MAX);
        let write = write.clamp(1, replicas);
        Self { replicas, read: replicas - write + 1, write, allows_stale: false }
    }

    /// Returns N.
    #[must_use]
    pub fn replicas(self) -> usize {
        self.replicas
    }

    /// Returns R.
    #[must_use]
    pub fn read_quorum(self) -> usize {
        self.read
    }

    /// Returns W.
    #[must_use]
    pub fn write_quorum(self) -> usize {
        self.write
    }

    /// Whether reads with R + W ≤ N are served without the `STALE` option.
    #[must_use]
    pub fn allows_stale(self) -> bool {
        self.allows_stale
    }

    pub(crate) fn majority(self) -> usize {
        self.replicas / 2 + 1
    }

    /// Decodes the form used in commands and in the consistent core.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        <[u8; 4]>::try_from(bytes).ok()?.try_into().ok()
    }
}

impl From<QuorumConfig> for [u8; 4] {
    fn from(config: QuorumConfig) -> Self {
        [config.replicas, config.read, config.write, config.allows_stale.into()]
            .map(|number| u8::try_from(number).expect("at most MEMBERS_MAX"))
    }
}

impl TryFrom<[u8; 4]> for QuorumConfig {
    type Error = QuorumError;

    fn try_from(bytes: [u8; 4]) -> Result<Self, QuorumError> {
        match bytes.map(usize::from) {
            [replicas, read, write, 0] => Self::new(replicas, read, write),
            [replicas, read, write, _] => Self::with_stale_reads(replicas, read, write),
        }
    }
}

pub(crate) fn check_read(read: usize, replicas: usize) -> Result<usize, QuorumError> {
    if (1..=replicas).contains(&read) { Ok(read) } else { Err(QuorumError::Read { replicas }) }
}

pub(crate) fn check_write(write: usize, replicas: usize) -> Result<usize, QuorumError> {
    if (1..=replicas).contains(&write) { Ok(write) } else { Err(QuorumError::Write { replicas }) }
}

/// Why a quorum request or configuration was refused. It had no effect. The text is the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum QuorumError {
    /// N is out of range.
    #[error("ERR N is out of range; use 1 to {MEMBERS_MAX}")]
    Replicas,
    /// R is out of range.
    #[error("ERR R is out of range; use 1 to {replicas}")]
    Read {
        /// N.
        replicas: usize,
    },
    /// W is out of range.
    #[error("ERR W is out of range; use 1 to {replicas}")]
    Write {
        /// N.
        replicas: usize,
    },
    /// R + W ≤ N, and stale reads were not allowed.
    #[error("NONINTERSECTING need r+w>{replicas}")]
    NonIntersecting {
        /// N.
        replicas: usize,
    },
    /// Fewer than N nodes can hold replicas.
    #[error("UNAVAILABLE N is {need} but only {have} nodes are up and can hold replicas; start more nodes or lower N")]
    TooFewNodes {
        /// Nodes that are up, and neither draining nor caches.
        have: usize,
        /// N.
        need: usize,
    },
    /// `LOCAL` or `EACH` was requested, and a replica has no zone.
    #[error("ERR node {node} has no zone; set node.zone on every node to use W LOCAL or W EACH")]
    NoZone {
        /// The node of that replica.
        node: NodeId,
    },
}

/// How many replicas a read involves. `Majority` and `All` refer to the configured N.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadQuorum {
    /// The configured R.
    #[default]
    Default,
    /// This many, 1 to N.
    Count(u8),
    /// More than half.
    Majority,
    /// All N.
    All,
}

/// How many replicas must hold a write before the reply. `Majority` and `All` refer to the configured N.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteQuorum {
    /// The group's W: the reply follows the commit.
    #[default]
    Default,
    /// This many, 1 to N. Fewer than W is not a commit.
    Count(u8),
    /// More than half.
    Majority,
    /// All N.
    All,
    /// A majority of the replicas in the leader's zone. This is not a commit.
    Local,
    /// A commit, and a majority of the replicas in every zone.
    Each,
}

/// The options of a quorum read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadOptions {
    /// R.
    pub quorum: ReadQuorum,
    /// Whether R + W ≤ N returns a possibly old value instead of an error.
    pub allows_stale: bool,
}

impl ReadOptions {
    /// Creates the options of a read that is linearizable or refused, unless the cluster allows stale reads.
    #[must_use]
    pub fn new(quorum: ReadQuorum) -> Self {
        Self { quorum, allows_stale: false }
    }

    /// Creates the options of a read that may be stale if R + W ≤ N.
    #[must_use]
    pub fn stale(quorum: ReadQuorum) -> Self {
        Self { quorum, allows_stale: true }
    }
}

/// How a read is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadPlan {
    /// The leader answers once this many members, itself included, have confirmed it.
    Confirm(usize),
    /// Any node returns the newest value among this many members.
    Poll(usize),
}
