//! The deterministic state machine that each replica of a group runs over the committed log.
//!
//! Same commands in the same order give the same state, the same answers and the same digest on every replica: the
//! modules here see no clock but the logged time of the entry they apply.

pub mod answer;
pub mod automaton;
#[doc(hidden)]
pub mod caller;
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
pub mod listing;
pub mod pending;
pub mod proposed;
pub(crate) mod publication;
pub(crate) mod read_through;
pub(crate) mod receipts;
pub mod snapshot;

pub(crate) mod module;
mod registry;
pub mod state;
mod table;
pub(crate) mod versions;
#[doc(hidden)]
pub mod watches;

pub(crate) use descriptor::growth;
pub use idempotency::{application, request, source};
#[doc(hidden)]
pub use idempotency::{floor, order, scope};
#[doc(hidden)]
pub use keys::collections;
pub use keys::{kv, scrub, stats, stored, strings};
pub use leases::{lease, renewals, staged};
