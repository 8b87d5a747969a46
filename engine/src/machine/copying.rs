//! Incremental passes over the state: snapshots and the scrub.

pub(super) mod precopy;
pub mod scrub;
pub mod snapshot;
