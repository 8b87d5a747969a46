//! The keyspace: strings, counters, hashes and collections, with expiry.

pub mod collections;
pub(super) mod commands;
pub(crate) mod copy_ledger;
pub(super) mod coverage;
pub(super) mod hash;
pub(crate) mod history;
pub(super) mod key;
pub(crate) mod key_clock;
pub mod kv;
pub(super) mod precopy;
pub mod scrub;
pub mod stats;
pub mod stored;
pub mod strings;
