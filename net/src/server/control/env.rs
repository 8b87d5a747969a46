//! The read-only environment of the control thread's components.

use std::sync::Arc;

use quorate_engine::time::Instant;

use crate::program::Exit;
use crate::server::context::Shared;
use crate::server::context::facts::Facts;

pub(super) struct Env {
    pub(super) facts: Arc<Facts>,
    pub(super) shared: Arc<Shared>,
    /// When this turn began, or its input arrived.
    pub(super) now: Instant,
}

/// Logs an error after which the node must send nothing more, and ends the process.
macro_rules! fatal {
    ($($event:tt)+) => {{
        tracing::error!($($event)+);
        $crate::server::control::env::exit()
    }};
}
pub(super) use fatal;

pub(super) fn exit() -> ! {
    std::process::exit(Exit::Failed.code().into())
}
