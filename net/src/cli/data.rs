//! Subcommands that move data into or out of a cluster.

pub(super) mod backup;
pub(super) mod copy;
pub(super) mod export;
pub(super) mod flush_rings;
pub(crate) mod ingest;
pub(super) mod machine;
pub(crate) mod replay;
pub(crate) mod replay_options;
pub(super) mod restore;
pub(super) mod sink;
