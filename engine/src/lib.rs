//! The replication protocol and state machine of Quorate, without I/O.
//!
//! An [`Engine`](engine::Engine) holds the replicas of one CPU. It has no clock, socket, file, thread or randomness: its
//! host passes in each input with the current time, and performs the outputs. The daemon, the embedded cluster and the
//! simulator are three such hosts.
//!
//! Most programs need no host of their own. Use the `quorate` crate for a client or a networked node, or the `embed`
//! module for a cluster inside one process.
//!
//! # Example
//!
//! Committing a write in a group of one replica:
//!
//! ```
//! use quorate_engine::config::{Config, Placement};
//! use quorate_engine::engine::{Engine, Input};
//! use quorate_engine::ids::{GroupId, Incarnation, LogIndex, NodeId, ReplicaId};
//! use quorate_engine::machine::command::{Command, Op};
//! use quorate_engine::output::{Outcome, Output, Token};
//! use quorate_engine::slots::{SlotMap, slot_of};
//! use quorate_engine::{Level, Request, time::Instant};
//!
//! let (node, group, now) = (NodeId(1), GroupId(0), Instant(0));
//! let placement = Placement::new(SlotMap::new(1).unwrap(), vec![node], 1, 1).unwrap();
//! let replica = ReplicaId { node, incarnation: Incarnation(1) };
//! let first = placement.group(group).with_incarnation(replica.incarnation);
//! let mut engine = Engine::new(Config::default().build().unwrap(), replica, vec![first]);
//! engine.end_turn(now).for_each(drop);
//!
//! let mut set = Vec::new();
//! Command { value: b"100.25", ..Command::new(Op::Set, b"px") }.encode_into(&mut set);
//! let (slot, level, after) = (slot_of(b"px"), Level::Commit, LogIndex(0));
//! let request = Request { token: Token(7), group, slot, command: &set, level, after };
//! engine.handle(now, Input::Request(request)).for_each(drop);
//!
//! // With more replicas, this turn would return messages to send, and a later one the reply.
//! let mut outputs = engine.end_turn(now);
//! assert!(outputs.any(|output| matches!(output, Output::Reply { token: Token(7), outcome: Outcome::Done { .. } })));
//! ```
//!
//! # Modules
//!
//! | Purpose | Modules |
//! |---|---|
//! | Drive an engine | [`engine`], [`output`], [`message`], [`config`] |
//! | Build commands, read replies, or add a state machine | [`machine`] |
//! | Choose leaders and members | [`control`] |
//! | Other consistency levels | [`quorum`], [`versions`], [`cache`] |
//! | Follow committed writes | [`feed`], [`changes`], [`sink`] |
//! | Basic types | [`ids`], [`slots`], [`time`], [`feature`](mod@feature) |
//! | Building blocks | [`log`], [`entry`], [`replication`], [`waiting`], [`wheel`], [`sync`] |
//!
//! # Feature flags
//!
//! - `embed`: three replicas on two threads of the calling process.
//! - `testing`: the simulator, the model checker's model and the linearizability checker.
//! - `history`: the linearizability checker alone. Unlike `testing`, it adds no commands or faults to the engine.

#![warn(clippy::wildcard_enum_match_arm)]

mod base;
pub mod config;
pub mod control;
#[cfg(feature = "embed")]
pub mod embed;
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
pub mod testing {
    pub mod history;
}
mod util;

#[cfg(feature = "testing")]
pub use base::poison;
#[doc(hidden)]
pub use base::scheduler;
pub use base::{feature, ids, planted, slots, time};
pub use group::{GroupState, GroupStatus, Level, MemberStatus, Request, Standing};
pub use group::{cache, changes, output, replication, waiting};
pub use protocol::{entry, message};
#[doc(hidden)]
pub use protocol::{memory, partition, topology, wall_clock};
#[doc(hidden)]
pub use shard::router;
#[doc(hidden)]
pub use shard::wal;
pub use shard::{sink, versions};

/// The request path that the daemon and the simulator share. Not a stable API.
#[doc(hidden)]
pub mod serving {
    pub use crate::shard::{
        Arrival, BrokenChains, Chain, Changed, Code, Failed, Frequencies, Host, Intact, Invalidation, Joined, KeyRules,
        LARGE_REQUEST_BYTES_MAX, NO_DATABASE, Order, OwnWrite, Position, Published, REQUEST_BYTES_MAX, Response, Shard,
        SinkMode, Source, Tracker, Unwritable, incarnation_names, is_panic,
    };
}

#[doc(hidden)]
pub use storage::archive;
pub use storage::log;
#[doc(hidden)]
pub use util::id_map::IdHasher;
#[doc(hidden)]
pub use util::unaligned::Unaligned;
#[doc(hidden)]
pub use util::{cold, flat};
pub use util::{sync, wheel};
