//! What a CPU reports about itself and the cluster.

pub(super) mod census;
pub(super) mod cluster;
pub(super) mod coherence;
pub(super) mod core_status;
pub(super) mod engine_events;
pub(super) mod info;
pub(super) mod load;
pub(super) mod log_read;
pub(super) mod status;
