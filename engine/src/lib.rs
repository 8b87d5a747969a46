//! The deterministic core of Quorate: replicated logs, write quorums, the waiting list and the state machine.
//!
//! Everything that decides lives in this crate, and nothing in it acts: no clock, socket, file, thread or randomness.
//! The host passes inputs with the time at which they were received, and performs the outputs. Such a host is in this
//! crate too, behind the feature `embed`: three replicas on two threads of one process, with a clock.

#![warn(clippy::wildcard_enum_match_arm)]

pub mod cache;
pub mod changes;
pub mod config;
pub mod control;
mod delay_queue;
#[cfg(feature = "embed")]
pub mod embed;
pub mod engine;
pub mod entry;
pub mod feature;
mod group;
pub mod ids;
mod inline_queue;
mod lazy_box;
mod links;
pub mod log;
pub mod machine;
pub mod message;
pub mod output;
#[doc(hidden)]
pub mod partition;
pub mod planted;
pub mod quorum;
mod replica;
pub mod replication;
#[doc(hidden)]
pub mod router;
pub mod sink;
mod slab;
pub mod slots;
pub mod sync;
#[cfg(feature = "testing")]
pub mod testing;
pub mod time;
pub mod versions;
pub mod waiting;
#[doc(hidden)]
pub mod wal;
pub mod wheel;

pub use group::{GroupState, GroupStatus, Level, MemberStatus, Request, Standing};

/// The example in `docs/embedding.md` is compiled and run with the others.
#[cfg(all(doctest, feature = "embed"))]
#[doc = include_str!("../../docs/embedding.md")]
mod embedding_page {}
