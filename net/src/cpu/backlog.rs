//! Whose turn it is among RESP connections that have received more than they could handle, and how much a turn handles.
//!
//! Replies leave in order, so one answer can make room for thousands of requests, on every connection at once. A CPU that handled
//! them all in one turn would hear no other node meanwhile, and be taken for lost.
//!
//! # Bounds
//! Each connection stands in line once. A turn handles [`REQUESTS_PER_TURN`] requests. All connections together have
//! [`ELSEWHERE_MAX`] requests under way at other nodes and CPUs, and each [`CROWDED_PIPELINE_MAX`] more.

use std::collections::{BTreeSet, VecDeque};

/// A few milliseconds of work, and more than a turn of the transport brings of all but the shortest requests.
const REQUESTS_PER_TURN: u32 = 2048;

/// Requests that a CPU has passed on to others before its connections are held to [`CROWDED_PIPELINE_MAX`]. They share their way with
/// appends and acknowledgements, and a leader whose followers answer later than a read lease lasts is succeeded.
const ELSEWHERE_MAX: usize = 8192;
/// So many replies a connection may always be owed: who asks for little does not wait for those who ask for much.
const CROWDED_PIPELINE_MAX: usize = 16;

/// Whether a connection that is `owed` so many replies has to wait for one, while others are to execute so many requests of its CPU.
pub(super) fn is_crowded_out(owed: usize, elsewhere: usize) -> bool {
    owed >= CROWDED_PIPELINE_MAX && elsewhere >= ELSEWHERE_MAX
}

/// See the module; `C` names a connection.
#[derive(Debug)]
pub(super) struct Backlog<C> {
    line: VecDeque<C>,
    in_line: BTreeSet<C>,
    requests_left: u32,
}

impl<C: Copy + Ord> Backlog<C> {
    pub(super) fn new() -> Self {
        Self { line: VecDeque::new(), in_line: BTreeSet::new(), requests_left: REQUESTS_PER_TURN }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.line.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.line.len()
    }

    /// Has a connection go on after those that wait already.
    pub(super) fn push(&mut self, conn: C) {
        if self.in_line.insert(conn) {
            self.line.push_back(conn);
        }
    }

    /// Returns who goes on next, if anybody does in this turn.
    pub(super) fn pop(&mut self) -> Option<C> {
        let conn = self.line.pop_front_if(|_| self.requests_left > 0)?;
        self.in_line.remove(&conn);
        Some(conn)
    }

    /// Whether this turn handles one more request; if not, its connection stands in line.
    #[inline]
    pub(super) fn admit(&mut self, conn: C) -> bool {
        if self.requests_left == 0 {
            self.push(conn);
            return false;
        }
        self.requests_left -= 1;
        true
    }

    pub(super) fn end_turn(&mut self) {
        self.requests_left = REQUESTS_PER_TURN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_never_run_dry_take_turns_however_often_they_are_named() {
        let mut backlog = Backlog::new();
        "aaabac".chars().for_each(|conn| backlog.push(conn));
        for expected in "abcabc".chars() {
            assert_eq!(backlog.pop(), Some(expected));
            assert!((0..REQUESTS_PER_TURN).all(|_| backlog.admit(expected)));
            assert!(!backlog.admit(expected));
            assert_eq!((backlog.pop(), backlog.len()), (None, 3));
            backlog.end_turn();
        }
    }
}
