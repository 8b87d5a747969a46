//! The deterministic core of Quorate: replicated logs, write quorums, the waiting list and the state machine.
//!
//! Everything that decides lives in this crate, and nothing in it acts: no clock, socket, file, thread or randomness.
//! The host passes inputs with the time at which they were received, and performs the outputs. Such a host is in this
//! crate too, behind the feature `embed`: three replicas on two threads of one process, with a clock.

#![warn(clippy::wildcard_enum_match_arm)]

mod base;
pub mod config;
pub mod control;
#[cfg(feature = "embed")]
pub mod embed;
pub mod engine;
mod group;
pub mod machine;
mod protocol;
pub mod quorum;
mod shard;
mod storage;
#[cfg(feature = "testing")]
pub mod testing;
mod util;

pub use base::feature;
pub use base::ids;
pub use base::planted;
pub use base::slots;
pub use base::time;
pub use group::cache;
pub use group::changes;
pub use group::output;
pub use group::replication;
pub use group::waiting;
pub use group::{GroupState, GroupStatus, Level, MemberStatus, Request, Standing};
pub use protocol::entry;
pub use protocol::message;
#[doc(hidden)]
pub use protocol::partition;
#[doc(hidden)]
pub use shard::router;
pub use shard::sink;
pub use shard::versions;
pub use storage::log;
#[doc(hidden)]
pub use storage::wal;
pub use util::sync;
pub use util::wheel;

/// The example in `docs/embedding.md` is compiled and run with the others.
#[cfg(all(doctest, feature = "embed"))]
#[doc = include_str!("../../docs/embedding.md")]
mod embedding_page {}
