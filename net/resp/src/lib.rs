//! The Redis protocol (RESP2 and RESP3). Only Quorate's own crates use this one, and it has no stable API.
//!
//! [`parse`] splits bytes into a request's arguments, and [`table`] finds the row of its command and checks its arity. A
//! [`Session`] answers the commands that need no data. For the rest, [`plan`] builds engine commands and [`render`]
//! turns their answers into a reply, which [`encode`] writes in the connection's protocol version. Dispatch, ACLs,
//! `COMMAND` and the reference page all use the same table, so they stay consistent.
//!
//! ```text
//! received ─▶ Parser ─▶ Args ─▶ Session::dispatch ─▶ plan ─▶ groups ─▶ render ─▶ Encoder ─▶ send buffer
//!               │                  │ table::resolve    │                            ▲
//!               │                  │                   └─ PlanError (syntax, ..) ───┤
//!               │                  └─ Reject, NOAUTH, or an answer without data ────┤
//!               └─ ProtocolError ───────────────────────────────────────────────────┘
//! ```

#![doc(hidden)]

mod atomic;
pub mod catalog;
pub mod database;
pub mod docs;
pub mod encode;
pub mod error_codes;
pub mod error_counts;
pub mod glob;
mod name_map;
pub mod parse;
pub mod plan;
pub mod render;
pub mod script_cache;
pub mod session;
pub mod table;

pub use encode::{Encoder, Protocol, ReplyBuffer};
pub use parse::{Args, Limits, Parsed, Parser, ProtocolError, Refusal, Trust};
pub use session::{Outcome, ServerView, Session};
pub use table::Reject;
