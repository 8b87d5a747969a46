//! The write-ahead log of one CPU. This module is not a stable API.
//!
//! ```text
//!  engine ──▶ Recorder ── batch ──▶ Writer ──▶ Disk ──▶ Recovery ──▶ engine
//!                ▲──────── synced ────┘
//! ```
//!
//! A batch holds all that has changed since the last one, so the disk always has a state that the process once had. Checkpoints are
//! records of the same log. A clean stop in memory mode writes a log that has only a checkpoint.
//!
//! # Source
//! `docs/replication.md`, "The write-ahead log".

pub mod backup;
mod batch;
pub(crate) mod files;
pub(crate) mod record;
mod recovery;
pub(crate) mod replay;
pub mod salvage;
pub(crate) mod tail;

use std::io;

pub use crate::engine::recorder::{Limits, Recorder};
pub use batch::{BLOCK_BYTES, Batch};
pub use files::{Disk, End, Writer};
pub use recovery::{Heir, Log, Recovery};
pub use tail::Tail;

/// The format that this release writes.
pub const FORMAT: u16 = 1;

/// When a log is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Soon after a change.
    Async,
    /// Before the change is acknowledged.
    Sync,
}

/// Why a log cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// A file cannot be read.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Its bytes are not those that were written.
    #[error("the file is damaged: {0}")]
    Damaged(&'static str),
    /// A later release has written it.
    #[error("the file has format {0}, and this release reads format {FORMAT}")]
    Newer(u16),
    /// The entries that are not applied yet do not fit the log.
    #[error("the saved log entries do not fit node.log_memory")]
    LogTooSmall,
}
