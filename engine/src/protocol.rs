//! What replicas exchange: log entries, messages, partition maps and load reports, and the arithmetic of quorums.

pub mod comparison;
pub mod entry;
pub(crate) mod load;
pub mod memory;
pub mod message;
pub mod partition;
pub mod quorum;
pub(crate) mod quorum_config;
pub(crate) mod serial;
#[doc(hidden)]
pub mod topology;
pub mod wall_clock;
