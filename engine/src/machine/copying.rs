//! Incremental passes over the state: snapshots and the scrub.

pub mod snapshot;

pub(crate) use super::keys::scrub;
