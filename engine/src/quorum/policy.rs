//! Resolves the R or W of a request against the cluster's configuration.

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;
use crate::config::GroupConfig;
use crate::protocol::quorum_config::{
    QuorumConfig, QuorumError, ReadOptions, ReadPlan, ReadQuorum, WriteQuorum, check_read, check_write,
};
use crate::util::flat::FlatMap;

/// What the consistent core knows about quorums: the configuration and the zone of each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumPolicy {
    config: QuorumConfig,
    zones: FlatMap<NodeId, String>,
}

/// What the reply to a write waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Goal {
    pub(crate) copies: Copies,
    pub(crate) needs_commit: bool,
}

/// Which replicas must hold a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Copies {
    Any(usize),
    LocalMajority,
    EachMajority,
}

impl QuorumPolicy {
    /// Creates a policy without zones.
    #[must_use]
    pub fn new(config: QuorumConfig) -> Self {
        Self { config, zones: FlatMap::new() }
    }

    /// Sets the zone of each node.
    #[must_use]
    pub fn with_zones(self, zones: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        Self { zones: zones.into_iter().collect(), ..self }
    }

    /// Returns N, R and W.
    #[must_use]
    pub fn config(&self) -> QuorumConfig {
        self.config
    }

    /// Returns the zone that `node` has registered.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> Option<&str> {
        self.zones.get(&node).map(String::as_str)
    }
}

impl QuorumConfig {
    /// Decides how a read of `group` is served.
    ///
    /// # Errors
    /// R is out of range, or R + W ≤ N and stale reads are not allowed.
    pub fn plan_read(self, group: &GroupConfig, options: ReadOptions) -> Result<ReadPlan, QuorumError> {
        let replicas = self.replicas();
        // A group that has yet to reach the configured W or N must not turn a valid read into an error or a stale one.
        let write = self.write_quorum().max(group.write_quorum);
        let (read, available) = match options.quorum {
            ReadQuorum::Default => (self.read_quorum(), group.members.len()),
            ReadQuorum::Count(count) => (check_read(count.into(), replicas)?, replicas),
            ReadQuorum::Majority => (self.majority(), replicas),
            ReadQuorum::All => (replicas, replicas),
        };
        if read + write > replicas {
            Ok(ReadPlan::Confirm(read.min(available).max(group.write_quorum)))
        } else if options.allows_stale || self.allows_stale() {
            Ok(ReadPlan::Poll(read.min(available)))
        } else {
            Err(QuorumError::NonIntersecting { replicas })
        }
    }

    /// Decides what the reply to a write of `group` waits for.
    pub(crate) fn plan_write(self, group: &GroupConfig, quorum: WriteQuorum) -> Result<Goal, QuorumError> {
        let any = |count| Goal { copies: Copies::Any(count), needs_commit: count >= group.write_quorum };
        Ok(match quorum {
            WriteQuorum::Default => Goal::COMMIT,
            WriteQuorum::Count(count) => any(check_write(count.into(), self.replicas())?),
            WriteQuorum::Majority => any(self.majority()),
            // A group that is still shrinking can have a W above N.
            WriteQuorum::All => Goal { needs_commit: true, ..any(self.replicas()) },
            WriteQuorum::Local => Goal { copies: Copies::LocalMajority, needs_commit: false },
            WriteQuorum::Each => Goal { copies: Copies::EachMajority, needs_commit: true },
        })
    }
}

impl Goal {
    /// The commit and nothing more.
    pub(crate) const COMMIT: Self = Self { copies: Copies::Any(1), needs_commit: true };
}
