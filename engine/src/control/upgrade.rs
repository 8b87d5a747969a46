//! Raises the cluster's [`FeatureVersion`] once every node supports it.
//!
//! Each step is a write to a reserved key of the core, so the log has no entry that an older build cannot read.
//!
//! 1. An operator requests the new version ([`UpgradeStatus::request`]).
//! 2. Once every registered incarnation supports it, each core node marks its store so that older builds refuse to open it
//!    ([`CoreStore::require`](crate::control::consensus::CoreStore::require)), and then confirms with the store's number.
//! 3. Once every store of the core is confirmed, a core node logs the finalization. It is void if an older build has
//!    registered meanwhile, and is proposed again when that node has been upgraded.
//!
//! A new cluster starts at the newest version that all its nodes support.
//!
//! # An outdated cluster
//! This build serves only from [`OLDEST`] on. Below that it registers no process and plans nothing. Once the nodes have been restarted
//! with it ([`Startup`]), the core's leader logs [`Command::Raise`](crate::control::state::Command::Raise), which needs only a
//! majority of the voters. The incarnations stay, and their nonces are [renewed](renew).
//!
//! # Invariants
//! - U1. Every process that takes part supports the cluster's version.
//! - U2. Only step 3 is applied differently by an older build, and no older build can vote or apply by then.
//! - U3. No older build votes for a raise, because it cannot decode one, and a store is marked before it holds one. So once a raise is
//!   decided, older builds have no majority.

mod startup;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::feature::FeatureVersion;
use crate::base::ids::NodeId;
use crate::control::types::operation::Operation;

pub use self::startup::{Stage, Startup, Step, TooOld};

/// The lowest feature version at which this build serves.
pub const OLDEST: FeatureVersion = FeatureVersion::V6;

/// The progress of an upgrade, as the core has recorded it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UpgradeStatus {
    /// The version in force.
    pub version: FeatureVersion,
    /// Greater than `version` while a finalization is in progress.
    pub target: FeatureVersion,
    /// The newest version that each registered node supports.
    pub nodes: BTreeMap<NodeId, FeatureVersion>,
}

impl UpgradeStatus {
    /// Returns the operation that starts finalizing [`FeatureVersion::LATEST`].
    ///
    /// # Errors
    /// The nodes that do not support it.
    pub fn request(&self) -> Result<Operation, Vec<NodeId>> {
        let outdated: Vec<NodeId> = self.nodes_below(FeatureVersion::LATEST).collect();
        if outdated.is_empty() { Ok(Operation::request_version(FeatureVersion::LATEST)) } else { Err(outdated) }
    }

    /// Returns the version that a starting process must support.
    #[must_use]
    pub fn required(&self) -> FeatureVersion {
        if self.nodes_below(self.target).next().is_none() { self.target } else { self.version }
    }

    /// Whether the cluster is below [`OLDEST`], and is not one that builds which support that version are founding.
    fn is_outdated(&self) -> bool {
        self.version < OLDEST && (self.version > FeatureVersion::V1 || self.nodes_below(OLDEST).next().is_some())
    }

    fn nodes_below(&self, version: FeatureVersion) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, supported)| **supported < version).map(|(node, _)| *node)
    }
}

/// Returns the nonce that stands for `nonce` in a cluster at `version`. One that an older build has drawn keeps its random bits.
#[must_use]
pub fn renew(nonce: u64, version: FeatureVersion) -> u64 {
    if FeatureVersion::of_nonce(nonce) < version { version.nonce(nonce) } else { nonce }
}
