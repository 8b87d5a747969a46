//! The write-ahead log of one CPU. This module is not a stable API.
//!
//! ```text
//!  engine ──▶ Recorder ── batch ──▶ Writer ──▶ Disk ──▶ Recovery ──▶ engine
//!              │ ▲──────── synced ────┘         ▲
//!              └──▶ Ring ───── after a crash ───┘
//! ```
//!
//! A batch holds all that has changed since the last one, so the disk always has a state that the process once had. Checkpoints are
//! records of the same log. A clean stop in memory mode writes a log that has only a checkpoint.
//!
//! # Source
//! `docs/storage.md`, "The write-ahead log".

pub mod backup;
mod recorder;
mod recovery;
pub mod salvage;

pub use crate::storage::wal::{
    BLOCK_BYTES, Batch, Disk, End, FORMAT, Heir, Mapping, Mode, Ring, Tail, WalError, Writer,
};
pub use recorder::{Incomplete, Limits, Recorder};
pub use recovery::{Log, Recovery, Survey, drain_ring};
