//! Subcommands that inspect or change a running cluster.

pub(crate) mod core;
pub(crate) mod drain;
pub mod events;
pub(super) mod partition;
pub(super) mod safe_to_stop;
pub mod status;
pub(super) mod stop;
pub(super) mod top;
pub(super) mod upgrade;
