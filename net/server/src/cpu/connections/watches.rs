//! Releases the watches that leaders have registered for this CPU's connections.
//!
//! # Invariants
//! I1. The watches of an `EXEC` are released only after its response, even if its connection has closed.
//!
//! # Bounds
//! One item for each `WATCH` or `EXEC` in flight, and the ended watches, which a background job releases. Those beyond
//! [`BACKLOG_LEN_MAX`] do not wait for it.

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

    #[inline]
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

    /// Returns how many lists this turn must release whatever its budget. Each took a request, and a turn admits fewer than the most.
    pub(crate) fn excess_len(&self) -> usize {
        self.due.len().saturating_sub(BACKLOG_LEN_MAX).min(BACKLOG_LEN_MAX)
    }

    pub(crate) fn backlog(&self) -> Backlog {
        Backlog::of(self.due.len(), BACKLOG_LEN_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lists_beyond_the_backlog_do_not_wait_for_a_budget() {
        let mut ended = EndedWatches::default();
        let excess = [BACKLOG_LEN_MAX, 3, 2 * BACKLOG_LEN_MAX].map(|len| {
            ended.release((0..len).map(|_| WatchList::default()).collect());
            ended.excess_len()
        });
        assert_eq!(excess, [0, 3, BACKLOG_LEN_MAX]);
    }
}
