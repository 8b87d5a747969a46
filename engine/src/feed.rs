//! One feed of the changes of all groups, behind one [`Cursor`].
//!
//! Each group has its own log, which any of its replicas can serve. A cursor holds a position in each. One read of the feed sends
//! queries to replicas, collects the events of their pages and moves the cursor. The host carries queries and pages.
//!
//! # Invariants
//! - I1. Every change after a cursor is delivered, or covered by a `reset` event.
//! - I2. The changes of one key are delivered in order. So a successor is read only after the retired groups of its partition.
//! - I3. An event's `value` is that of its change or a later one. While a key exists, its values never go back.
//! - I4. A snapshot reads each key at or after the cursor's position, so replaying the later changes leads to the current state.
//! - I5. Only a replica that is current ends a read as caught up, and a `reset` means that no member that is up can continue.
//!
//! # Bounds
//! A read returns at most [`COUNT_MAX`](crate::changes::COUNT_MAX) events and about 1 MiB, plus one event per group unless it is capped.

mod cursor;
mod page;
mod quiet;
mod read;
mod replica;
mod request;
mod route;
mod shared;
mod values;

pub use cursor::Cursor;
pub use page::Event;
pub use read::Start;
#[doc(hidden)]
pub use {
    page::{Page, Query},
    quiet::Quiet,
    read::{Batch, Options, Read, Step},
    replica::answer,
    request::Request,
    route::{Contacts, Finding, Hop, Route},
    shared::{Delivery, RESCAN_EVERY, SharedReads, Work},
};

/// The largest value that an event carries, in bytes.
pub const VALUE_BYTES_MAX: usize = 4096;
