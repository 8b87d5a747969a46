//! The rules by which the core applies entries that were logged below feature version 6.
//!
//! A store may hold such entries, and every voter must reach the state that the release which wrote them reached. A new cluster
//! also has version 1 until all its founders have registered. In a cluster that serves, every rule here holds.

use crate::base::feature::FeatureVersion;

/// How an entry is applied, given the state before it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) version: FeatureVersion,
    /// Whether the groups are formed.
    pub(super) is_formed: bool,
}

impl Rules {
    /// Whether the keys of users and of N, R and W are more than plain keys.
    pub(super) fn has_settings(self) -> bool {
        self.version >= FeatureVersion::V2
    }

    /// Whether the key of placement orders is more than a plain key.
    pub(super) fn has_orders(self) -> bool {
        self.version >= FeatureVersion::V2 && self.is_formed
    }

    /// Whether a planned change of leader is recorded as a handover, and not as a failover.
    pub(super) fn records_handovers(self) -> bool {
        self.version >= FeatureVersion::V2
    }

    /// Whether the core remembers the replaced incarnations whose logs may still be of use.
    pub(super) fn remembers_logs(self) -> bool {
        self.version >= FeatureVersion::V2
    }

    /// Whether the keys of node ids, locations and voters are more than plain keys.
    pub(super) fn has_directory(self) -> bool {
        self.version >= FeatureVersion::V3
    }

    /// Whether the activation of a state machine is checked against what the nodes have declared.
    pub(super) fn has_machines(self) -> bool {
        self.version >= FeatureVersion::V3
    }

    /// Whether a cluster that is created from a backup gets the backup's keys in pages, and forms its groups after the last.
    pub(super) fn restores_keys(self) -> bool {
        self.version >= FeatureVersion::V3
    }

    /// Whether a drain finds groups by their ids. Otherwise it takes a group's position for its id, which is wrong after a split.
    pub(super) fn drains_by_id(self) -> bool {
        self.version >= FeatureVersion::V3
    }

    /// Whether an order may record cut links.
    pub(super) fn records_cuts(self) -> bool {
        self.version >= FeatureVersion::V4
    }
}
