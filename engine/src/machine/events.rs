//! The delay buffer: replicated streams that release events in event-time order, after their dependencies.
//!
//! ```text
//!            ts < watermark          write executed
//!  add ─▶ queue ───────────▶ ready ────────────────▶ applied list
//!           │  ▲ last dependency has a position
//!           ▼  │
//!          aside ── HOLD runs out ─▶ side list, or ready
//! ```
//!
//! Everything is decided when an entry is applied, so all replicas release one order. The leader only appends the
//! entries that are due: a *tick* evaluates timeouts, and a *release* executes the write of the next ready event.
//! `docs/delay-buffer.md` gives the rules. The functions here build the commands, and [`reply`] reads their answers;
//! both work with the embedded cluster and the native client.
//!
//! ```
//! use quorate_engine::machine::command::{Command, Op};
//! use quorate_engine::machine::events::NewEvent;
//!
//! let charge = Command { number: 100, ..Command::new(Op::Increment, b"{shop}:bill") };
//! let order = NewEvent::new(b"buy").at(1001).id(b"order").after(b"promo").write(charge).build(b"shop")?;
//! assert!(order.command().validate().is_ok());
//! # Ok::<(), quorate_engine::machine::events::InvalidEvent>(())
//! ```
//!
//! # Invariants
//! Agreement: all replicas give events the same positions. I11. Per stream, in = applied + side + rejected + held.
//!
//! # Time and units
//! Event time is nanoseconds since the Unix epoch, by the producer's clock. Timeouts use logged time.
//!
//! # Bounds
//! A stream stays within its `memory` option. One entry takes at most `STEPS_PER_ENTRY` steps and leaves the rest due.

mod answers;
mod buffer;
mod command;
mod event;
mod history;
mod ledger;
mod options;
pub mod reply;
mod sources;
mod stream;
mod streams;
mod valve;

pub use command::{Heartbeat, InvalidEvent, List, NewEvent, drop_stream, options, pending, read, watermark, why};
#[doc(hidden)]
pub use command::{Logged, name_of};
pub(super) use command::{describe, has_second_revision};
pub use options::{LatePolicy, MissingPolicy, StreamOptions};
pub use streams::EventCounts;
pub(crate) use streams::Streams;

/// Most sources of one stream.
pub const SOURCES_MAX: usize = 64;
/// Most dependencies of one event.
pub const DEPENDENCIES_MAX: usize = 16;
/// Longest event id or source name, in bytes.
pub const ID_BYTES_MAX: usize = 128;
/// Most bytes of an event's payload and write together.
pub const EVENT_BYTES_MAX: usize = 64 << 10;
/// Most events in one reply.
pub const PAGE_LEN_MAX: usize = 10_000;
/// The greatest event time: a watermark above it still fits a signed 64-bit reply.
pub const TIMESTAMP_MAX: u64 = i64::MAX.cast_unsigned() - 1;
/// The greatest sequence number; it shares 64 bits of the sort key with the source.
pub const SEQUENCE_MAX: u64 = 1 << 56;

/// Most events that one entry moves, and that the leader looks through for releases.
const STEPS_PER_ENTRY: usize = 256;
