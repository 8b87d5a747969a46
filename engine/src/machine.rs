//! The deterministic state machine that each replica of a group runs over the committed log.
//!
//! Same commands in the same order give the same state, the same answers and the same digest on every replica: the
//! modules here see no clock but the logged time of the entry they apply.

pub mod answer;
#[doc(hidden)]
pub mod automaton;
#[doc(hidden)]
pub mod caller;
#[doc(hidden)]
pub mod carried;
pub(crate) mod classified;
pub mod command;
pub(crate) mod confirmed_mark;
pub mod custom;
#[doc(hidden)]
pub mod database;
#[doc(hidden)]
pub mod descriptor;
pub mod events;
pub mod extension;
pub(crate) mod idempotency;
pub(crate) mod keys;
pub(crate) mod leases;
mod legacy;
#[doc(hidden)]
pub mod listing;
#[doc(hidden)]
pub mod pending;
#[doc(hidden)]
pub mod proposed;
pub(crate) mod publication;
pub(crate) mod read_through;
pub(crate) mod receipts;
#[doc(hidden)]
pub mod snapshot;

pub(crate) mod module;
mod registry;
#[doc(hidden)]
pub mod state;
mod table;
pub(crate) mod versions;
#[doc(hidden)]
pub mod watches;

pub(crate) use descriptor::growth;
#[doc(hidden)]
pub use idempotency::{application, floor, order, request, scope, source};
#[doc(hidden)]
pub use keys::{collections, kv, scrub, stats, stored, strings};
#[doc(hidden)]
pub use leases::{lease, renewals, staged};
