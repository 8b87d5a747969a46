//! The cluster's feature version, as this node knows it.

use std::sync::atomic::{AtomicU8, Ordering};

use quorate_engine::control::upgrade::{OLDEST, UpgradeStatus};
use quorate_engine::feature::FeatureVersion;

use super::newest::Newest;

/// The newest upgrade status this node has received. Written by the control thread, read by any.
#[derive(Debug)]
pub(crate) struct UpgradeView {
    /// A copy for the data path. Relaxed: it only grows and guards no other memory.
    version: AtomicU8,
    status: Newest<UpgradeStatus>,
}

impl UpgradeView {
    pub(crate) fn new() -> Self {
        Self { version: AtomicU8::new(FeatureVersion::V1.number()), status: Newest::default() }
    }

    pub(crate) fn record(&self, index: u64, status: UpgradeStatus) {
        let version = status.version.number();
        if self.version.fetch_max(version, Ordering::Relaxed) < version && status.version >= OLDEST {
            tracing::info!(version, "cluster feature version is active");
        }
        self.status.record(index, status, |_| {});
    }

    /// Returns the version at which this node serves. It serves in no cluster below [`OLDEST`].
    pub(crate) fn version(&self) -> FeatureVersion {
        self.reported().max(OLDEST)
    }

    /// Returns the highest version that a voter has reported, or 1.
    pub(crate) fn reported(&self) -> FeatureVersion {
        FeatureVersion::new(self.version.load(Ordering::Relaxed))
    }

    /// Whether the cluster is known to have a version at which this node serves. A new one has none until its founders have registered.
    pub(crate) fn is_supported(&self) -> bool {
        self.reported() >= OLDEST
    }

    /// Returns `None` until a core node has reported.
    pub(crate) fn status(&self) -> Option<UpgradeStatus> {
        self.status.read(Clone::clone)
    }
}
