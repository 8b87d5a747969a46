//! Releases the watches that leaders have registered for this CPU's connections.
//!
//! # Invariants
//! I1. The watches of an `EXEC` are released only after its response, even if its connection has closed.
//!
//! # Bounds
//! One item for each `WATCH` or `EXEC` in flight, and the ended watches, which a background job releases.

use std::collections::{BTreeMap, HashMap, VecDeque};

use quorate_engine::machine::watches::{WatchList, registered_at};
use quorate_engine::scheduler::Backlog;
use quorate_engine::serving::Response;

use crate::io::transport::ConnId;

/// With so many lists, releasing them gets its largest share of a busy thread.
const BACKLOG_LEN_MAX: usize = 1024;

/// The watches that their connections no longer hold.
#[derive(Debug, Default)]
pub(crate) struct EndedWatches {
    /// By the connection and sequence number of their `EXEC` (I1).
    executing: BTreeMap<(ConnId, u64), Vec<WatchList>>,
    /// The keys of the `WATCH` that was the only request in flight when a connection closed.
    abandoned: HashMap<ConnId, Vec<Box<[u8]>>>,
    due: VecDeque<WatchList>,
}

impl EndedWatches {
    #[inline]
    pub(crate) fn release(&mut self, lists: Vec<WatchList>) {
        if !lists.is_empty() {
            self.due.extend(lists);
        }
    }

    pub(crate) fn release_after(&mut self, conn: ConnId, sequence: u64, lists: Vec<WatchList>) {
        if !lists.is_empty() {
            self.executing.insert((conn, sequence), lists);
        }
    }

    pub(crate) fn abandon(&mut self, conn: ConnId, keys: Vec<Box<[u8]>>) {
        if !keys.is_empty() {
            self.abandoned.insert(conn, keys);
        }
    }

    #[inline]
    pub(crate) fn on_response(&mut self, conn: ConnId, sequence: u64) {
        if !self.executing.is_empty() {
            self.due.extend(self.executing.remove(&(conn, sequence)).into_iter().flatten());
        }
    }

    #[cold]
    pub(crate) fn on_response_after_close(&mut self, conn: ConnId, response: &Response<'_>) {
        if let Some(keys) = self.abandoned.remove(&conn)
            && let Response::Done(_, answer) = response
            && let Some(seen) = registered_at(answer)
        {
            self.due.push_back(WatchList::default().with(keys.iter().map(|key| &**key), seen));
        }
    }

    #[inline]
    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(crate) fn pop_due(&mut self) -> Option<WatchList> {
        self.due.pop_front()
    }

    pub(crate) fn backlog(&self) -> Backlog {
        Backlog::of(self.due.len(), BACKLOG_LEN_MAX)
    }
}
