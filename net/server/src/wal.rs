//! The node's side of the [write-ahead logs](quorate_engine::wal): their directory, their files and the threads that write them.
//!
//! ```text
//!  start:  find the manifest ─▶ drain the rings ─▶ CPUs read their logs ─▶ the core decides ─▶ manifest updated ─▶ CPUs resume and talk to peers
//!  stop:   CPUs fall silent ─▶ they finish their logs, or write them in memory mode ─▶ manifest updated
//! ```

pub mod dir;
mod direct;
pub mod disk;
pub mod manifest;
mod mapping;
mod ring_keeper;
pub(crate) mod rings;
pub(crate) mod thread;

use crate::context::facts::Facts;

/// Returns why a node that holds groups would not save them.
pub(crate) fn obstacle(facts: &Facts) -> Option<&'static str> {
    if facts.settings.wal_mode().is_some() {
        None
    } else if !facts.settings.saves_on_stop() {
        Some("node.save_on_stop is false")
    } else {
        None
    }
}
