//! Releases the watches that leaders have registered for this CPU's connections.
//!
//! # Invariants
//! I1. The watches of an `EXEC` are released only after its response, even if its connection has closed.
//!
//! # Bounds
//! One item for each `WATCH` or `EXEC` in flight, and the ended watches, of which a turn releases [`RELEASES_PER_TURN`] lists.

use std::collections::{BTreeMap, HashMap, VecDeque};

use quorate_engine::machine::watches::{WatchList, registered_at};
use quorate_engine::serving::Response;

use crate::io::transport::ConnId;

const RELEASES_PER_TURN: usize = 1024;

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

    pub(crate) fn take_due(&mut self) -> Vec<WatchList> {
        self.due.drain(..self.due.len().min(RELEASES_PER_TURN)).collect()
    }
}
