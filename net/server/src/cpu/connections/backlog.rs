//! Schedules RESP connections with unprocessed input, within the foreground's budget.
//!
//! A connection's requests are handled until the turn's time is up. It then waits behind the other *interrupted* connections, so
//! that each gets a slice in turn. They are bulk input, like the transport's long reads: admitting a request is the cheap part, so
//! they wait while turns are filled with the acknowledgements and replies of earlier ones, and they let a lone request leave first.
//!
//! A lone write also waits for all that is ahead of it on the links to the followers. So while there are lone requests, a pipeline
//! is *paced*: beyond [`PACED_PIPELINE_MAX`] it gets one slice per maintenance. A fixed window would starve it on distant links.
//!
//! Forwarded requests share connections with appends and acknowledgements, and a leader is replaced if its followers take longer
//! than a read lease to answer. So their number is limited too.
//!
//! # Bounds
//! Each connection is queued at most once. Bulk input waits for at most [`BULK_WAITS_MAX`] turns in a row. While
//! [`ELSEWHERE_MAX`] requests are in flight to other nodes and CPUs, each connection is limited to [`CROWDED_PIPELINE_MAX`].
//! Native clients are bounded only by their windows.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_engine::scheduler::Budget;
use quorate_engine::time::Instant;

use crate::io::transport::BULK_WAITS_MAX;

/// The steps that a read from a socket, or a pass over the queue, may take without any budget. A short pipeline is never split.
const CREDIT_STEPS: usize = 16;
/// Lone requests make bulk input wait for this many turns in a row at most.
const LONE_WAITS_MAX: u8 = 2;
/// About a millisecond of work for a leader and its followers together.
const PACED_PIPELINE_MAX: usize = 512;
/// For how long a lone request makes pipelines paced.
const PACED_FOR: Duration = Duration::from_millis(20);
const STEPS_PER_MICROSECOND: u128 = 2;
/// Building this much of a large reply takes about a step.
const REPLY_BYTES_PER_STEP: usize = 512;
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

/// The connections that wait to be resumed. `C` identifies a connection.
#[derive(Debug)]
pub(crate) struct Backlog<C> {
    /// Those that may be able to pass their gate.
    line: VecDeque<C>,
    /// How many of them the current pass may still resume. One that queues itself again must not take another's place.
    line_left: usize,
    /// Those that have run out of time.
    interrupted: VecDeque<C>,
    /// Those of both.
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
    /// What is left of [`CREDIT_STEPS`].
    credit: usize,
    /// Steps of the last request that the budget has yet to be told of.
    debt: usize,
    /// Whether this turn has had a lone request, and whether it has interrupted a connection.
    has_lone: bool,
    has_interrupted: bool,
    /// Whether the last turn has used up its budget.
    was_spent: bool,
    /// The turns in a row that have postponed bulk input.
    bulk_waits: u8,
    /// Connections that wait for their next slice, unless their own replies resume them sooner.
    paced: BTreeSet<C>,
    /// `None` unless there are lone requests.
    paced_until: Option<Instant>,
    /// Whether paced connections are due a slice.
    is_pace_lifted: bool,
    /// The large replies of this turn.
    reply_bytes: usize,
}

impl<C: Copy + Ord> Backlog<C> {
    pub(crate) fn new() -> Self {
        Self {
            line: VecDeque::new(),
            line_left: 0,
            interrupted: VecDeque::new(),
            in_line: BTreeSet::new(),
            crowded_out: BTreeSet::new(),
            paused: Vec::new(),
            reading: VecDeque::new(),
            has_due_reads: false,
            were_reads_interrupted: false,
            credit: 0,
            debt: 0,
            has_lone: false,
            has_interrupted: false,
            was_spent: false,
            bulk_waits: 0,
            paced: BTreeSet::new(),
            paced_until: None,
            is_pace_lifted: false,
            reply_bytes: 0,
        }
    }

    /// Whether no connection is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.in_line.is_empty()
    }

    /// Queues a connection, unless it is queued already.
    pub(crate) fn push(&mut self, conn: C) {
        if self.in_line.insert(conn) {
            self.line.push_back(conn);
        }
    }

    /// Prepares for a read from a socket.
    #[inline]
    pub(crate) fn begin_input(&mut self) {
        (self.credit, self.debt) = (CREDIT_STEPS, 0);
    }

    /// Notes a short request of a client, which should leave before bulk input is handled.
    #[inline]
    pub(crate) fn record_lone(&mut self, now: Instant) {
        (self.has_lone, self.paced_until) = (true, Some(now.saturating_add(PACED_FOR)));
    }

    /// Whether bulk input waits for a later turn.
    #[inline]
    pub(crate) fn postpones_bulk(&self) -> bool {
        (self.was_spent && self.bulk_waits < BULK_WAITS_MAX) || (self.has_lone && self.bulk_waits < LONE_WAITS_MAX)
    }

    /// Whether the last turn has used up its budget.
    pub(crate) fn was_spent(&self) -> bool {
        self.was_spent
    }

    /// Whether it is time for bulk input, and no connection has had a slice of this turn.
    pub(crate) fn is_owed_slice(&self) -> bool {
        !self.postpones_bulk() && !self.has_interrupted
    }

    /// Starts a pass over the queued connections. Returns how many it may resume: one that stalls again waits for the next pass.
    pub(crate) fn begin_pass(&mut self) -> usize {
        self.begin_input();
        self.line_left = self.line.len();
        self.in_line.len()
    }

    /// Returns the next connection to resume, if there is time. It is admitted at least one request.
    pub(crate) fn pop(&mut self, budget: &mut Budget) -> Option<C> {
        if !self.spend(budget) {
            return None;
        }
        self.credit = self.credit.max(1);
        // A connection that is interrupted has had its slice.
        let may_go_on = self.is_owed_slice();
        let conn = if self.line_left > 0 {
            self.line_left -= 1;
            self.line.pop_front()
        } else {
            self.interrupted.pop_front_if(|_| may_go_on)
        }?;
        self.in_line.remove(&conn);
        Some(conn)
    }

    /// Whether a connection with `owed` outstanding replies may start another request, given the CPU's requests in
    /// flight `elsewhere`. If not, [`Backlog::pop`] returns the connection when it should retry.
    #[inline]
    pub(crate) fn admit(&mut self, conn: C, owed: usize, elsewhere: usize, budget: &mut Budget) -> bool {
        if owed >= CROWDED_PIPELINE_MAX && elsewhere >= ELSEWHERE_MAX {
            self.crowded_out.insert(conn);
            return false;
        }
        if owed >= PACED_PIPELINE_MAX && self.paced_until.is_some() && !self.is_pace_lifted {
            self.paced.insert(conn);
            return false;
        }
        self.spend(budget) || self.interrupt(conn)
    }

    /// Returns `false`.
    #[cold]
    fn interrupt(&mut self, conn: C) -> bool {
        (self.has_interrupted, self.is_pace_lifted) = (true, false);
        if self.in_line.insert(conn) {
            self.interrupted.push_back(conn);
        }
        false
    }

    /// Takes a step from the budget, or else from the credit. Returns whether either had one.
    #[inline]
    fn spend(&mut self, budget: &mut Budget) -> bool {
        let steps = 1 + core::mem::take(&mut self.debt);
        budget.spend(steps) || {
            let has_credit = steps <= self.credit;
            self.credit = self.credit.saturating_sub(steps);
            has_credit
        }
    }

    /// Charges a large reply to this turn. Returns whether it counts as progress for the failure detector.
    pub(crate) fn charge_reply(&mut self, bytes: usize) -> bool {
        self.debt += bytes / REPLY_BYTES_PER_STEP;
        self.reply_bytes += bytes;
        self.reply_bytes <= REPLY_BYTES_PER_TURN_MAX
    }

    /// Charges the parts of a read that was answered at once. Two take about as long as a request.
    #[inline]
    pub(crate) fn charge_parts(&mut self, count: u8) {
        self.debt += usize::from(count / 2);
    }

    /// Charges work that was timed to this turn.
    pub(crate) fn charge_time(&mut self, time: Duration) {
        self.debt += usize::from(u16::try_from(time.as_micros() * STEPS_PER_MICROSECOND).unwrap_or(u16::MAX));
    }

    pub(crate) fn pause(&mut self, conn: C) {
        if self.paused.last() != Some(&conn) {
            self.paused.push(conn);
        }
    }

    pub(crate) fn has_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    pub(crate) fn has_paced(&self) -> bool {
        !self.paced.is_empty()
    }

    /// Gives the paced connections a slice.
    pub(crate) fn lift_pace(&mut self, now: Instant) {
        self.paced_until.take_if(|until| *until <= now);
        while let Some(conn) = self.paced.pop_first() {
            self.is_pace_lifted = true;
            self.push(conn);
        }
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

    /// Ends a turn, and requeues crowded-out connections if few enough requests are in flight `elsewhere`.
    #[inline]
    pub(crate) fn end_turn(&mut self, elsewhere: usize, budget: &Budget) {
        self.bulk_waits = if self.postpones_bulk() { self.bulk_waits + 1 } else { 0 };
        self.was_spent = budget.is_spent();
        self.is_pace_lifted &= !self.is_empty();
        (self.has_lone, self.has_interrupted, self.debt, self.reply_bytes) = (false, false, 0, 0);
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

    /// Returns how many requests of `conn` are admitted before it is interrupted.
    fn drain(backlog: &mut Backlog<char>, conn: char, budget: &mut Budget) -> usize {
        (0..).take_while(|_| backlog.admit(conn, 0, 0, budget)).count()
    }

    /// Runs a turn in which queued connections never run dry. Returns those that were resumed.
    fn turn(backlog: &mut Backlog<char>, steps: usize) -> String {
        let (mut resumed, budget) = (String::new(), &mut Budget::of_steps(steps));
        for _ in 0..backlog.begin_pass() {
            let Some(conn) = backlog.pop(budget) else { break };
            assert!(drain(backlog, conn, budget) > 0);
            resumed.push(conn);
        }
        backlog.end_turn(0, budget);
        resumed
    }

    #[test]
    fn connections_that_never_run_dry_take_turns_however_often_they_are_named() {
        for steps in [2, 17, 500] {
            let mut backlog = Backlog::new();
            "aaabac".chars().for_each(|conn| backlog.push(conn));
            let resumed: String = (0..20).map(|_| turn(&mut backlog, steps)).collect();
            assert!(resumed.starts_with("abcabc"), "{resumed}");
        }
    }

    #[test]
    fn a_request_that_is_submitted_in_slices_does_not_starve_a_pipeline() {
        let (mut backlog, budget) = (Backlog::new(), &mut Budget::of_steps(500));
        backlog.interrupt('b');
        backlog.end_turn(0, budget);
        backlog.push('a');
        assert_eq!((backlog.begin_pass(), backlog.pop(budget)), (2, Some('a')));
        backlog.push('a');
        assert_eq!(backlog.pop(budget), Some('b'));
    }

    #[test]
    fn a_short_pipeline_is_admitted_without_any_budget() {
        let mut backlog = Backlog::new();
        backlog.begin_input();
        assert_eq!(drain(&mut backlog, 'a', &mut Budget::of_steps(0)), CREDIT_STEPS);
    }

    #[test]
    fn bulk_input_waits_for_full_turns_and_lone_requests_but_not_for_ever() {
        for (steps, has_lone, expected) in [(0, false, BULK_WAITS_MAX), (9, true, LONE_WAITS_MAX), (9, false, 0)] {
            let (mut backlog, budget) = (Backlog::new(), &mut Budget::of_steps(steps));
            backlog.interrupt('a');
            backlog.end_turn(0, budget);
            let waits = (0..100).take_while(|_| {
                has_lone.then(|| backlog.record_lone(Instant(0)));
                backlog.begin_pass();
                let is_refused = backlog.pop(&mut Budget::of_steps(steps)).is_none();
                backlog.end_turn(0, budget);
                is_refused
            });
            assert_eq!(waits.count(), usize::from(expected));
        }
    }

    #[test]
    fn beside_lone_requests_a_long_pipeline_gets_one_slice_per_maintenance() {
        let (mut backlog, now) = (Backlog::new(), Instant(0));
        let admitted = |backlog: &mut Backlog<char>| {
            let budget = &mut Budget::of_steps(100);
            (0..).take_while(|_| backlog.admit('a', PACED_PIPELINE_MAX, 0, budget)).count()
        };
        assert_eq!(admitted(&mut backlog), 99);
        backlog.record_lone(now);
        assert!(admitted(&mut backlog) == 0 && backlog.has_paced());
        backlog.lift_pace(now);
        assert_eq!([admitted(&mut backlog), admitted(&mut backlog)], [99, 0]);
        backlog.lift_pace(now.saturating_add(PACED_FOR));
        assert_eq!([admitted(&mut backlog), admitted(&mut backlog)], [99, 99]);
    }

    #[test]
    fn a_large_reply_ends_the_turn_and_counts_as_progress_up_to_a_limit() {
        let (mut backlog, budget) = (Backlog::new(), &mut Budget::of_steps(500));
        backlog.begin_input();
        assert!(backlog.charge_reply(8 << 10) && backlog.admit('a', 0, 0, budget));
        backlog.end_turn(0, budget);
        assert_eq!((0..20).filter(|_| backlog.charge_reply(32 << 20)).count(), 8);
        assert!(!backlog.admit('a', 0, 0, budget));
        assert_eq!(backlog.pop(budget), None);
        backlog.end_turn(0, budget);
        assert_eq!([turn(&mut backlog, 500), turn(&mut backlog, 500)], ["", "a"]);
        assert!(backlog.charge_reply(32 << 20));
    }

    #[test]
    fn who_was_crowded_out_goes_on_without_a_reply_when_the_crowd_has_cleared() {
        let (mut backlog, budget) = (Backlog::new(), &mut Budget::of_steps(500));
        assert!(backlog.admit('a', CROWDED_PIPELINE_MAX - 1, ELSEWHERE_MAX, budget));
        assert!(!"ab".chars().any(|conn| backlog.admit(conn, CROWDED_PIPELINE_MAX, ELSEWHERE_MAX, budget)));
        backlog.forget('b');
        backlog.end_turn(ELSEWHERE_MAX, budget);
        assert!(backlog.is_empty(), "the CPU may sleep");
        backlog.end_turn(ELSEWHERE_MAX - 1, budget);
        backlog.begin_pass();
        assert_eq!([backlog.pop(budget), backlog.pop(budget)], [Some('a'), None]);
    }
}
