//! Tells apart two clusters with the same name and settings.
//!
//! Each core store draws a random number when it is created. A cluster's [`ClusterIdentity`] is a digest of the numbers that its core
//! has when it reaches feature version 7: at its bootstrap, or when the upgrade is finalized. Every later core configuration carries
//! it on, even a restored one. A cluster that is created from a backup has new stores, and so a new identity.
//!
//! Until then the stores themselves are compared: a later core configuration drops at most one, or is restored and numbered far ahead.

use core::fmt;
use core::num::NonZeroU64;

use serde::{Deserialize, Serialize};

/// 48 random bits that a cluster keeps for life. Nobody chooses them, and they are no secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity(NonZeroU64);

impl ClusterIdentity {
    /// Returns the identity in the low 48 bits, unless they are all zero.
    #[must_use]
    pub fn from_bits(bits: u64) -> Option<Self> {
        NonZeroU64::new(bits & ((1 << 48) - 1)).map(Self)
    }

    /// Returns its bits, or 0 for none.
    #[must_use]
    pub fn to_bits(identity: Option<Self>) -> u64 {
        identity.map_or(0, |identity| identity.0.get())
    }
}

impl fmt::Display for ClusterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.0)
    }
}

/// What identifies a cluster, as of one core configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    #[serde(rename = "era")]
    core_config: u32,
    stores: Vec<u64>,
    /// `None` below feature version 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    identity: Option<ClusterIdentity>,
}

impl Founding {
    /// Returns the founding of a core configuration with this number and these stores, without an identity.
    pub(in crate::control) fn new(core_config: u32, stores: Vec<u64>) -> Self {
        Self { core_config, stores, identity: None }
    }

    /// Returns the cluster's identity, if it had one at the time.
    #[must_use]
    pub fn identity(&self) -> Option<ClusterIdentity> {
        self.identity
    }

    /// Returns the identity that the cluster has, or gets if it is upgraded in this core configuration. A node that has missed the
    /// end of the upgrade recognizes its cluster by it.
    #[must_use]
    pub fn expected_identity(&self) -> ClusterIdentity {
        let digest = || ClusterIdentity::from_bits(self.stores.iter().fold(0, |digest, store| digest ^ store));
        self.identity.or_else(digest).unwrap_or(ClusterIdentity(NonZeroU64::MIN))
    }

    /// Adds an identity that was learned elsewhere, unless it has one.
    #[must_use]
    pub fn or_identity(self, identity: Option<ClusterIdentity>) -> Self {
        Self { identity: self.identity.or(identity), ..self }
    }

    /// Whether a member of this cluster may follow `core`. Without an identity: it shares a store, or is so much later that all may
    /// have been replaced.
    #[must_use]
    pub fn accepts(&self, core: &Self) -> bool {
        if let Some(identity) = self.identity {
            return identity == core.expected_identity();
        }
        self.shares_store(core) || core.core_config.saturating_sub(self.core_config) as usize >= self.stores.len()
    }

    /// Whether both know one core store, which proves that they are of one cluster.
    #[must_use]
    pub fn shares_store(&self, other: &Self) -> bool {
        self.stores.iter().any(|store| other.stores.contains(store))
    }

    /// Whether it is of an earlier core configuration than `other`.
    #[must_use]
    pub fn is_before(&self, other: &Self) -> bool {
        self.core_config < other.core_config
    }

    /// Whether two cores have the same configuration and no store in common.
    #[must_use]
    pub fn is_rival_of(&self, other: &Self) -> bool {
        self.core_config == other.core_config && !self.accepts(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_stores_keep_the_identity_and_a_second_founding_has_another() {
        let founding = |core_config, stores: [u64; 3]| Founding { core_config, stores: stores.into(), identity: None };
        let history = [founding(1, [1, 2, 3]), founding(2, [4, 2, 3]), founding(3, [4, 5, 3]), founding(4, [4, 5, 6])];
        for (at, known) in history.iter().enumerate() {
            assert!(history[at.saturating_sub(2)..].iter().all(|core| known.accepts(core)), "{known:?}");
            assert!(!known.accepts(&founding(1, [7, 8, 9])), "{known:?}");
        }
    }

    #[test]
    fn an_identity_tells_a_much_later_core_of_another_cluster_from_its_own() {
        let founding = |core_config, store| Founding { core_config, stores: vec![store], identity: None };
        let (first, identity) = (founding(1, 5), ClusterIdentity::from_bits(5));
        assert_eq!(Some(first.expected_identity()), identity);
        let known = first.clone().or_identity(identity);
        assert!(known.accepts(&first) && known.accepts(&founding(9, 6).or_identity(identity)));
        assert!(!known.accepts(&founding(9, 6)));
        assert!(!known.accepts(&founding(9, 5).or_identity(ClusterIdentity::from_bits(6))));
    }
}
