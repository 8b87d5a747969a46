//! The deterministic state machine that each replica of a group runs over the committed log.
//!
//! Same commands in the same order give the same state, the same answers and the same digest on every replica: the
//! modules here see no clock but the logged time of the entry they apply.

pub mod answer;
pub mod automaton;
pub mod carried;
pub mod command;
pub mod events;
pub mod extension;
pub mod hosted;
pub(crate) mod key_clock;
pub mod kv;
pub mod lease;
pub mod pending;
pub mod proposed;
pub mod renewals;
pub mod request;

pub(crate) mod growth;
mod hash;
mod history;
mod key;
pub(crate) mod module;
mod precopy;
pub(crate) mod registry;
pub mod scrub;
pub mod snapshot;
pub mod source;
pub mod staged;
pub mod state;
pub mod stats;
pub mod stored;
pub mod strings;
mod table;
pub(crate) mod versions;
