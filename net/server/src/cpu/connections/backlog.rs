//! Schedules RESP connections with unprocessed input, and limits the work per turn.
//!
//! Replies are sent in order, so one answer can unblock thousands of requests on every connection at once. A CPU that
//! handled them all in one turn would ignore its peers for long enough to be declared failed. Forwarded requests also
//! share connections with appends and acknowledgements, and a leader is replaced if its followers take longer than a
//! read lease to answer.
//!
//! # Bounds
//! Each connection is queued at most once. A turn handles [`REQUESTS_PER_TURN`] requests, or up to half as many again
//! if connections are queued. While [`ELSEWHERE_MAX`] requests are in flight to other nodes and CPUs, each connection
//! is limited to [`CROWDED_PIPELINE_MAX`]. A submitted request counts once however many groups it spans, and a large
//! reply counts by its length. Native clients are bounded only by their windows.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// A few milliseconds of work, and more than a turn of the transport brings of all but the shortest requests.
const REQUESTS_PER_TURN: u32 = 2048;
const MICROSECONDS_PER_REQUEST: u128 = 2;
/// Building this much of a large reply takes about as long as a request.
const REPLY_BYTES_PER_REQUEST: usize = 512;
/// A turn with more large replies than this takes about a second. Further ones do not count as progress by themselves.
const REPLY_BYTES_PER_TURN_MAX: usize = 256 << 20;
/// Forwarded requests at which a CPU is crowded. Half as many were no faster; sixteen times as many caused failovers.
const ELSEWHERE_MAX: usize = 8192;
/// Outstanding replies that a connection is always allowed, so that light clients do not wait for heavy ones.
const CROWDED_PIPELINE_MAX: usize = 16;
/// A pass over queued reads begins no further connection after this many, so that clients work on their replies while the next pass
/// answers the others. Otherwise all connections move in lockstep, and node and clients wait for each other.
const READS_PER_FLUSH: usize = 512;

/// The limits of one pass over the connections with queued reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadPass {
    pub(crate) conn_count: usize,
    pub(crate) flush_after: usize,
}

/// The connections that wait to be resumed, and the turn's remaining budget. `C` identifies a connection.
#[derive(Debug)]
pub(crate) struct Backlog<C> {
    line: VecDeque<C>,
    in_line: BTreeSet<C>,
    /// Connections that wait for fewer forwarded requests. One of their own replies also resumes them, but may never
    /// come.
    crowded_out: BTreeSet<C>,
    /// Held back by `CLIENT PAUSE`.
    paused: Vec<C>,
    /// Connections whose queued reads wait for a read index or for their turn, and whether some may go on.
    reading: VecDeque<C>,
    has_due_reads: bool,
    were_reads_interrupted: bool,
    requests_left: u32,
    /// The large replies of this turn.
    reply_bytes: usize,
}

impl<C: Copy + Ord> Backlog<C> {
    pub(crate) fn new() -> Self {
        Self {
            line: VecDeque::new(),
            in_line: BTreeSet::new(),
            crowded_out: BTreeSet::new(),
            paused: Vec::new(),
            reading: VecDeque::new(),
            has_due_reads: false,
            were_reads_interrupted: false,
            requests_left: REQUESTS_PER_TURN,
            reply_bytes: 0,
        }
    }

    /// Whether no connection is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.line.is_empty()
    }

    /// Returns the number of queued connections.
    pub(crate) fn len(&self) -> usize {
        self.line.len()
    }

    /// Queues a connection, unless it is queued already.
    pub(crate) fn push(&mut self, conn: C) {
        if self.in_line.insert(conn) {
            self.line.push_back(conn);
        }
    }

    /// Returns the next connection to resume, if the turn has budget left.
    pub(crate) fn pop(&mut self) -> Option<C> {
        let conn = self.line.pop_front_if(|_| self.requests_left > 0)?;
        self.in_line.remove(&conn);
        Some(conn)
    }

    /// Whether a connection with `owed` outstanding replies may start another request, given the CPU's requests in
    /// flight `elsewhere`. If not, [`Backlog::pop`] returns the connection when it should retry.
    #[inline]
    pub(crate) fn admit(&mut self, conn: C, owed: usize, elsewhere: usize) -> bool {
        if owed >= CROWDED_PIPELINE_MAX && elsewhere >= ELSEWHERE_MAX {
            self.crowded_out.insert(conn);
            return false;
        }
        if self.requests_left == 0 {
            self.push(conn);
            return false;
        }
        self.requests_left -= 1;
        true
    }

    /// Charges a large reply to this turn. Returns whether it counts as progress for the failure detector.
    pub(crate) fn charge_reply(&mut self, bytes: usize) -> bool {
        let requests = u32::try_from(bytes / REPLY_BYTES_PER_REQUEST).unwrap_or(u32::MAX);
        self.requests_left = self.requests_left.saturating_sub(requests);
        self.reply_bytes += bytes;
        self.reply_bytes <= REPLY_BYTES_PER_TURN_MAX
    }

    /// Charges the parts of a read that was answered at once. Two take about as long as a request.
    #[inline]
    pub(crate) fn charge_parts(&mut self, count: u8) {
        self.requests_left = self.requests_left.saturating_sub(u32::from(count / 2));
    }

    /// Charges work that was timed to this turn.
    pub(crate) fn charge_time(&mut self, time: Duration) {
        let requests = u32::try_from(time.as_micros() / MICROSECONDS_PER_REQUEST).unwrap_or(u32::MAX);
        self.requests_left = self.requests_left.saturating_sub(requests);
    }

    pub(crate) fn pause(&mut self, conn: C) {
        if self.paused.last() != Some(&conn) {
            self.paused.push(conn);
        }
    }

    pub(crate) fn has_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    pub(crate) fn unpause(&mut self) {
        core::mem::take(&mut self.paused).into_iter().for_each(|conn| self.push(conn));
    }

    /// Lists a connection with queued reads, which is not listed yet.
    pub(crate) fn push_reading(&mut self, conn: C) {
        self.reading.push_back(conn);
    }

    pub(crate) fn pop_reading(&mut self) -> Option<C> {
        self.reading.pop_front()
    }

    /// Records that some queued reads may be able to go on.
    pub(crate) fn retry_reads(&mut self) {
        self.has_due_reads = self.has_reads();
    }

    /// Starts a pass over the connections with queued reads. One that follows an interrupted pass does not flush early, so reads keep up
    /// when other work makes turns long.
    pub(crate) fn begin_reads(&mut self) -> ReadPass {
        self.has_due_reads = false;
        let flush_after = if core::mem::take(&mut self.were_reads_interrupted) { usize::MAX } else { READS_PER_FLUSH };
        ReadPass { conn_count: self.reading.len(), flush_after }
    }

    /// Leaves the remaining connections of a pass to the next turn.
    pub(crate) fn interrupt_reads(&mut self) {
        self.retry_reads();
        self.were_reads_interrupted = self.has_due_reads;
    }

    pub(crate) fn has_reads(&self) -> bool {
        !self.reading.is_empty()
    }

    pub(crate) fn has_due_reads(&self) -> bool {
        self.has_due_reads
    }

    /// The connection is closed.
    pub(crate) fn forget(&mut self, conn: C) {
        self.crowded_out.remove(&conn);
    }

    /// Ends the transport's part of the turn, leaving at least half a budget for queued connections.
    pub(crate) fn end_receiving(&mut self) {
        self.requests_left = self.requests_left.max(REQUESTS_PER_TURN / 2);
    }

    /// Resets the budget, and requeues crowded-out connections if few enough requests are in flight `elsewhere`.
    pub(crate) fn end_turn(&mut self, elsewhere: usize) {
        (self.requests_left, self.reply_bytes) = (REQUESTS_PER_TURN, 0);
        if !self.crowded_out.is_empty() && elsewhere < ELSEWHERE_MAX {
            core::mem::take(&mut self.crowded_out).into_iter().for_each(|conn| self.push(conn));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_flush_delays_reads_by_one_turn_only() {
        let mut backlog = Backlog::new();
        backlog.push_reading('a');
        assert_eq!(backlog.begin_reads().flush_after, READS_PER_FLUSH);
        backlog.interrupt_reads();
        assert!(backlog.has_due_reads());
        assert_eq!(backlog.begin_reads().flush_after, usize::MAX);
        assert_eq!(backlog.begin_reads().flush_after, READS_PER_FLUSH);
    }

    #[test]
    fn connections_that_never_run_dry_take_turns_however_often_they_are_named() {
        let mut backlog = Backlog::new();
        "aaabac".chars().for_each(|conn| backlog.push(conn));
        for expected in "abcabc".chars() {
            assert_eq!(backlog.pop(), Some(expected));
            assert!((0..REQUESTS_PER_TURN).all(|_| backlog.admit(expected, 0, 0)));
            assert!(!backlog.admit(expected, 0, 0));
            assert_eq!((backlog.pop(), backlog.len()), (None, 3));
            backlog.end_turn(0);
        }
    }

    #[test]
    fn the_line_moves_though_new_requests_take_just_all_of_a_turn() {
        let mut backlog = Backlog::new();
        backlog.push('a');
        assert!((0..REQUESTS_PER_TURN).all(|_| backlog.admit('b', 0, 0)));
        backlog.end_receiving();
        assert_eq!(backlog.pop(), Some('a'));
        assert!(backlog.admit('a', 0, 0));
    }

    #[test]
    fn a_large_reply_ends_the_turn_and_counts_as_progress_up_to_a_limit() {
        let mut backlog = Backlog::new();
        assert!(backlog.charge_reply(8 << 10) && backlog.admit('a', 0, 0));
        backlog.end_turn(0);
        assert_eq!((0..20).filter(|_| backlog.charge_reply(32 << 20)).count(), 8);
        assert!(!backlog.admit('a', 0, 0));
        assert_eq!(backlog.pop(), None);
        backlog.end_turn(0);
        assert_eq!(backlog.pop(), Some('a'));
        assert!(backlog.charge_reply(32 << 20));
    }

    #[test]
    fn who_was_crowded_out_goes_on_without_a_reply_when_the_crowd_has_cleared() {
        let mut backlog = Backlog::new();
        assert!(backlog.admit('a', CROWDED_PIPELINE_MAX - 1, ELSEWHERE_MAX));
        assert!(!"ab".chars().any(|conn| backlog.admit(conn, CROWDED_PIPELINE_MAX, ELSEWHERE_MAX)));
        backlog.forget('b');
        backlog.end_turn(ELSEWHERE_MAX);
        assert!(backlog.is_empty(), "the CPU may sleep");
        backlog.end_turn(ELSEWHERE_MAX - 1);
        assert_eq!([backlog.pop(), backlog.pop()], [Some('a'), None]);
    }
}
