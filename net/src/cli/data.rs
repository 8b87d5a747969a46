//! Subcommands that move data into or out of a cluster.

pub(super) mod backup;
pub(super) mod copy;
pub(super) mod export;
pub mod ingest;
pub(super) mod machine;
pub mod replay;
pub mod replay_options;
pub(super) mod restore;
pub(super) mod sink;
