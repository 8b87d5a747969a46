//! Indexes the applied ticks that have skipped an outage, so that a reader of the log finds an entry's downtime without
//! a scan.
//!
//! # Bounds
//! One item for each such tick that was in the log when the last one was applied.

use std::collections::VecDeque;

use crate::base::ids::LogIndex;
use crate::machine::command::Command;
use crate::machine::keys::key_clock::KeyClock;
use crate::protocol::entry::Entry;
use crate::util::lazy_box::LazyBox;

/// The index of each tick, and the downtime before it in nanoseconds.
#[derive(Debug, Default, Hash)]
pub(crate) struct LoggedOutages(LazyBox<VecDeque<(LogIndex, u64)>>);

impl LoggedOutages {
    /// Records an applied entry of a log that begins at `first`.
    #[inline]
    pub(super) fn record(&mut self, entry: &Entry<'_>, first: LogIndex) {
        if let Some(before) = Command::decode(entry.body()).ok().as_ref().and_then(KeyClock::before_outage) {
            while self.0.pop_front_if(|(index, _)| *index < first).is_some() {}
            self.0.push_back((entry.id().index, before.since(KeyClock::default())));
        }
    }

    /// Returns the downtime before the first tick that follows `index`.
    pub(crate) fn downtime_ns_at(&self, index: LogIndex) -> Option<u64> {
        self.0.get(self.0.partition_point(|(tick, _)| *tick <= index)).map(|(_, downtime_ns)| *downtime_ns)
    }
}
