//! How a node creates, restores or rejoins its cluster.

pub(super) mod backup_keys;
pub mod bootstrap;
pub(super) mod identity;
pub(super) mod restoring;
pub(super) mod resuming;
