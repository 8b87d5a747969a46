//! How a node creates, restores or rejoins its cluster.

pub(super) mod resuming;

pub use super::local_core::bootstrap;
