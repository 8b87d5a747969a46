//! The replication protocol and state machine of Quorate, without I/O.
//!
//! Use this crate to build commands and read their answers, to write a state machine, or to run a cluster inside one
//! process. Use the `quorate` crate for a client or a networked node.
//!
//! The engine itself has no clock, socket, file, thread or randomness: its host passes in each input with the current
//! time, and performs the outputs. The daemon, the in-process cluster and the simulator are three such hosts. What only
//! they use is hidden from these pages, and is not a stable API.
//!
//! # Example
//!
//! Building a transaction, which a client or a handle then submits like any other command:
//!
//! ```
//! use quorate_engine::machine::command::{Command, Op};
//! use quorate_engine::machine::extension::transaction::Transaction;
//!
//! let mut transaction = Transaction::default();
//! transaction.push(&Command { value: b"100.25", ..Command::new(Op::Set, b"{ACME}:px") });
//! transaction.push(&Command { number: 1, ..Command::new(Op::Increment, b"{ACME}:ticks") });
//! let encoded = transaction.build();
//! assert!(encoded.command().is_transaction());
//! ```
//!
//! # Modules
//!
//! | Purpose | Modules |
//! |---|---|
//! | Run a cluster inside one process | `embed`, with [`config`] for its limits, [`output`] for its refusals and [`sync::lines`] for its readers |
//! | Build commands and read their answers | [`machine::command`], [`machine::answer`], [`machine::extension`] |
//! | Write and test a state machine | [`machine::custom`], `testing::machine` |
//! | Use the delay buffer | [`machine::events`] |
//! | Other consistency levels | [`quorum`], [`versions`] |
//! | Follow committed writes | [`feed`], [`changes`] |
//! | Basic types | [`ids`], [`slots`], [`time`] |
//!
//! # Feature flags
//!
//! - `embed`: three replicas on two threads of the calling process.
//! - `testing`: the check of state machines, the simulator, the model checker's model and the linearizability checker.
//! - `history`: the linearizability checker alone. Unlike `testing`, it adds no commands or faults to the engine.

#![warn(clippy::wildcard_enum_match_arm)]

mod base;
pub mod config;
#[doc(hidden)]
pub mod control;
#[cfg(feature = "embed")]
pub mod embed;
#[doc(hidden)]
pub mod engine;
pub mod feed;
mod group;
pub mod machine;
mod protocol;
pub mod quorum;
mod shard;
mod storage;
#[cfg(feature = "testing")]
pub mod testing;
/// The part of `testing` that needs no hooks in the engine.
#[cfg(all(feature = "history", not(feature = "testing")))]
#[doc(hidden)]
pub mod testing {
    pub mod history;
}
mod util;

#[cfg(feature = "testing")]
#[doc(hidden)]
pub use base::poison;
pub use base::{ids, slots, time};
pub use group::{GroupState, GroupStatus, MemberStatus, Standing, changes, output};
pub use shard::versions;
pub use util::sync;
#[doc(hidden)]
pub use {
    base::{feature, planted, scheduler},
    group::{Level, Request, cache, replication, waiting},
    protocol::{entry, memory, message, partition, topology, wall_clock},
    shard::{router, sink, wal},
    storage::{archive, log},
    util::{flat, id_map::IdHasher, unaligned::Unaligned, wheel},
};

/// The request path that the daemon and the simulator share. Not a stable API.
#[doc(hidden)]
pub mod serving {
    pub use crate::shard::{
        Arrival, BrokenChains, Chain, Changed, Code, Failed, Frequencies, Host, Intact, Invalidation, Joined, KeyRules,
        LARGE_REQUEST_BYTES_MAX, NO_DATABASE, Order, OwnWrite, Position, Published, REQUEST_BYTES_MAX, Response, Shard,
        SinkMode, Source, Tracker, Unwritable, incarnation_names, is_panic,
    };
}
