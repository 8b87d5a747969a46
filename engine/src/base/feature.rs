//! The cluster feature version: which log entries, messages and stored formats nodes may produce.
//!
//! Old and new builds share a cluster during a rolling upgrade, so a new build produces nothing new until the upgrade is
//! finalized (see [`upgrade`](crate::control::upgrade)). The version gates proposing and sending, never decoding or
//! applying: nodes learn of a new version at different times.

use core::fmt;

use serde::{Deserialize, Serialize};

/// A feature version. A cluster's version never decreases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FeatureVersion(u8);

impl FeatureVersion {
    /// The first release, which does not advertise a version.
    pub const V1: Self = Self(1);
    /// Adds extension commands, such as transactions, and core store format 4.
    pub const V2: Self = Self(2);
    /// Adds core store format 5.
    pub const V3: Self = Self(3);
    /// Adds core store format 6.
    pub const V4: Self = Self(4);
    /// Adds core store format 8.
    pub const V6: Self = Self(6);
    /// Adds core store format 9, and the entries and messages that `docs/changelog.md` lists.
    pub const V7: Self = Self(7);
    /// The newest version this build supports.
    pub const LATEST: Self = Self::V7;

    /// Returns the version with this number, which may be newer than [`Self::LATEST`].
    #[must_use]
    pub const fn new(number: u8) -> Self {
        Self(number)
    }

    /// Returns the version number.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Returns a registration nonce that advertises this version: a 24-bit marker, 4 bits of version, 36 random bits.
    ///
    /// The nonce carries the version because version 1 nodes store it unchanged in the core's log and snapshots, while
    /// they would drop a new field.
    #[must_use]
    pub const fn nonce(self, random: u64) -> u64 {
        (NONCE_MARKER << 4 | self.0 as u64 & 0xF) << RANDOM_BITS | random & ((1 << RANDOM_BITS) - 1)
    }

    /// Returns the version that a nonce advertises. A version 1 nonce is 64 random bits, so one in 2^24 is misread.
    #[must_use]
    pub fn of_nonce(nonce: u64) -> Self {
        let tag = nonce >> RANDOM_BITS;
        if tag >> 4 == NONCE_MARKER { Self((tag & 0xF) as u8).max(Self::V1) } else { Self::V1 }
    }

    pub(crate) fn is_v1(&self) -> bool {
        *self == Self::V1
    }
}

/// An absent version means 1.
impl Default for FeatureVersion {
    fn default() -> Self {
        Self::V1
    }
}

impl fmt::Display for FeatureVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// All that the data path knows of versions: whether it may produce what the previous release cannot read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UpgradeStage {
    /// Some nodes may run the previous release, or go back to it.
    #[default]
    Pending,
    /// Every node runs this release or a later one.
    Finalized,
}

impl From<FeatureVersion> for UpgradeStage {
    #[inline]
    fn from(version: FeatureVersion) -> Self {
        if version >= FeatureVersion::LATEST { Self::Finalized } else { Self::Pending }
    }
}

/// `QFV` in ASCII.
const NONCE_MARKER: u64 = 0x51_46_56;
const RANDOM_BITS: u32 = 36;
