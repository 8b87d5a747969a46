//! The files, batches and records of a [write-ahead log](crate::shard::wal).

pub(crate) mod backup;
mod batch;
pub(crate) mod files;
pub(crate) mod record;
pub(crate) mod replay;
pub(crate) mod ring;
pub(crate) mod tail;

use std::io;

pub use batch::{BLOCK_BYTES, Batch};
pub use files::{Disk, End, Writer};
pub use ring::{Mapping, Ring};
pub use tail::Tail;

/// The format that this release writes.
pub const FORMAT: u16 = 1;

/// Where a change is before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// In the [`Ring`]. The files follow soon.
    Async,
    /// In the files, and synced.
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
    /// Its entries need one of the application's state machines.
    #[error("it needs version {version} of state machine {machine}, which this program lacks")]
    #[non_exhaustive]
    MachineMissing {
        /// Its name.
        machine: String,
        /// The version in the entries.
        version: u32,
    },
}

/// The process that a recovery is for.
#[derive(Clone, Copy, Debug)]
pub struct Heir {
    /// Whether it keeps the incarnation that wrote the log. If not, the replicas serve only as a learner's copies.
    pub is_same_incarnation: bool,
    /// Greater than that of any earlier process with this log. It prefixes the numbers that must not repeat.
    pub start: u32,
}
