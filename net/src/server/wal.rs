//! The node's side of the [write-ahead logs](quorate_engine::wal): their directory, their files and the threads that write them.
//!
//! ```text
//!  start:  find the manifest ─▶ CPUs read their logs ─▶ the core decides ─▶ manifest updated ─▶ CPUs resume and talk to peers
//!  stop:   CPUs fall silent ─▶ they finish their logs, or write them in memory mode ─▶ manifest updated
//! ```

pub(crate) mod dir;
pub(crate) mod disk;
pub(crate) mod manifest;
pub(crate) mod thread;

use quorate_engine::wal::Heir;

/// What the CPUs do with their logs once the process is registered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    /// `None` if the node starts empty.
    pub(crate) heir: Option<Heir>,
    /// That of the logs to be continued.
    pub(crate) stamp: u64,
}
