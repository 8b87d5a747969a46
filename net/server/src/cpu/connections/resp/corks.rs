//! Holds back the first replies of a pipeline, so that they share a `send` with those that follow.
//!
//! Reads and `QUEUED` are answered sooner than writes, and the groups that this node leads sooner than the others. Sending such
//! replies alone costs as much as handling a dozen requests, and wakes a client that is still waiting for the rest.
//!
//! A *batch* is a transaction or several requests that arrive together on a connection that is owed no reply. Their replies leave
//! together. Outside a batch the client may have a sliding window, so only a small share of what it is owed is held.
//!
//! # Bounds
//! A reply is held for at most [`HOLD_MAX`] and one turn; mio rounds that up to the next millisecond. At most
//! [`DEADLINES_MAX`] connections are corked.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use quorate_engine::time::Instant;

const HOLD_MAX: Duration = Duration::from_millis(1);
/// Fewer requests often arrive together by chance, from callers that share a connection and each wait for one reply.
const BATCH_LEN_MIN: u64 = 4;
/// A longer pipeline is no batch: its client can work on the first replies while the node works on the rest.
const BATCH_LEN_MAX: u64 = 128;
/// Outside a batch, replies are held only while this many times as many are owed, so a client with a sliding window keeps most of it in flight.
const OWED_PER_HELD: u64 = 8;
const HELD_BYTES_MAX: usize = 16 << 10;
const DEADLINES_MAX: usize = 1024;

/// The state of one connection.
#[derive(Debug, Default)]
pub(crate) struct Cork {
    held: u64,
    /// `None` unless it is corked.
    until: Option<Instant>,
    /// The sequence number after its latest batch.
    batch_end: u64,
    /// While the input of a batch is handled: the replies that are in the output already.
    deferred: Option<Deferred>,
}

#[derive(Debug, Default)]
struct Deferred {
    answered: u64,
    /// Whether there are also replies to the commands of an open transaction. They have no sequence numbers, and count as one.
    has_transaction: bool,
}

/// Replies that were just appended to a connection's output.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Appended {
    pub(crate) count: u64,
    /// Whether the output was empty before.
    pub(crate) is_first: bool,
    pub(crate) output_bytes: usize,
    /// How many replies are still to come.
    pub(crate) owed: u64,
    /// The sequence number of the next of them.
    pub(crate) next: u64,
}

/// The deadlines of the corked connections of one CPU; `C` names a connection.
#[derive(Debug)]
pub(crate) struct Corks<C> {
    /// In order. An entry stays when its connection is flushed early.
    deadlines: VecDeque<(Instant, C)>,
}

impl<C: Copy> Corks<C> {
    pub(crate) fn new() -> Self {
        Self { deadlines: VecDeque::with_capacity(DEADLINES_MAX) }
    }

    /// Whether the output of `conn` may wait. If so, [`Corks::pop_due`] returns the connection in time.
    #[inline]
    pub(crate) fn hold(&mut self, now: Instant, conn: C, cork: &mut Cork, appended: Appended) -> bool {
        cork.held = appended.count + if appended.is_first { 0 } else { cork.held };
        let expects_more = cork.is_in_batch(appended.next) || cork.held * OWED_PER_HELD <= appended.owed;
        if !expects_more || appended.output_bytes > HELD_BYTES_MAX {
            cork.until = None;
        } else if appended.is_first {
            cork.until = (self.deadlines.len() < DEADLINES_MAX).then(|| now.saturating_add(HOLD_MAX));
            self.deadlines.extend(cork.until.map(|until| (until, conn)));
        }
        cork.until.is_some()
    }

    /// Returns a connection whose cork may have expired.
    #[inline]
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<C> {
        self.deadlines.pop_front_if(|(until, _)| *until <= now).map(|(_, conn)| conn)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.front().map(|(until, _)| *until)
    }
}

impl Cork {
    /// Notes that input is about to be handled. `is_batch`: it may begin a batch, or is the rest of one.
    #[inline]
    pub(crate) fn begin_input(&mut self, is_batch: bool) {
        self.deferred = is_batch.then(Deferred::default);
    }

    /// Defers `count` replies to [`Cork::end_input`], if the length of their batch is not known yet. Returns whether it did.
    #[inline]
    pub(crate) fn try_defer(&mut self, count: u64) -> bool {
        self.deferred.as_mut().map(|deferred| deferred.answered += count).is_some()
    }

    /// As [`Cork::try_defer`], for the reply to `MULTI` or to a queued command.
    #[inline]
    pub(crate) fn try_defer_queued(&mut self) -> bool {
        self.deferred.as_mut().map(|deferred| deferred.has_transaction = true).is_some()
    }

    /// Ends the input, after which the replies with the `owed` sequence numbers are to come. Returns how many were deferred.
    #[inline]
    pub(crate) fn end_input(&mut self, owed: Range<u64>) -> u64 {
        let Some(Deferred { answered, has_transaction }) = self.deferred.take() else { return 0 };
        let first = owed.start - answered;
        self.set_batch(first, owed.end - first, has_transaction);
        answered + u64::from(has_transaction)
    }

    /// Makes a batch of the `len` requests from sequence number `first` on, unless they are too few or too many.
    #[inline]
    fn set_batch(&mut self, first: u64, len: u64, has_transaction: bool) {
        let is_pipeline = len >= BATCH_LEN_MIN || has_transaction || self.is_in_batch(first);
        self.batch_end = if is_pipeline && len <= BATCH_LEN_MAX { first + len } else { first };
    }

    /// Whether the oldest request without a reply, which has this sequence number, belongs to a batch.
    #[inline]
    pub(crate) fn is_in_batch(&self, sequence: u64) -> bool {
        sequence < self.batch_end
    }

    /// Whether replies are held. Further ones share their deadline.
    #[inline]
    pub(crate) fn is_corked(&self) -> bool {
        self.until.is_some()
    }

    /// Removes the cork if its time is up. Returns whether it did.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.until.take_if(|until| *until <= now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant(0);
    const FIRST: Appended = Appended { count: 1, is_first: true, output_bytes: 5, owed: 63, next: 1 };
    const NEXT: Appended = Appended { is_first: false, ..FIRST };

    #[test]
    fn only_a_small_share_of_a_pipeline_is_held() {
        for (pipeline_len, expected) in [(1, 0), (8, 0), (9, 1), (64, 7)] {
            let (mut corks, mut cork) = (Corks::new(), Cork::default());
            let replies = (1..=pipeline_len).map(|n| Appended { is_first: n == 1, owed: pipeline_len - n, ..FIRST });
            assert_eq!(replies.filter(|reply| corks.hold(START, 'a', &mut cork, *reply)).count(), expected);
        }
    }

    #[test]
    fn the_replies_of_a_batch_wait_for_each_other_but_not_for_later_requests() {
        for (batch_len, later_len, expected) in
            [(1, 0, 0), (3, 0, 0), (4, 0, 3), (16, 0, 15), (16, 4, 15), (129, 0, 14)]
        {
            let (mut corks, mut cork) = (Corks::new(), Cork::default());
            cork.set_batch(0, batch_len, false);
            let len = batch_len + later_len;
            let replies = (1..=len).map(|next| Appended { is_first: next == 1, owed: len - next, next, ..FIRST });
            let held = replies.filter(|reply| corks.hold(START, 'a', &mut cork, *reply));
            assert_eq!(held.count(), expected, "a batch of {batch_len}, then {later_len}");
        }
    }

    #[test]
    fn requests_that_are_answered_while_their_input_is_handled_belong_to_its_batch() {
        for (answered, owed, is_held) in [(3, 1, true), (2, 1, false), (16, 0, false), (100, 29, false)] {
            let (mut corks, mut cork) = (Corks::new(), Cork::default());
            cork.begin_input(true);
            assert!(cork.try_defer(1) && cork.try_defer(answered - 1));
            let next = 7 + answered;
            assert_eq!(cork.end_input(next..next + owed), answered);
            assert_eq!(corks.hold(START, 'a', &mut cork, Appended { count: answered, owed, next, ..FIRST }), is_held);
            assert!(!cork.try_defer(1));
        }
    }

    #[test]
    fn a_transaction_and_the_rest_of_a_batch_need_no_least_length() {
        let mut cork = Cork::default();
        cork.begin_input(true);
        assert!(cork.try_defer_queued() && cork.try_defer_queued());
        assert_eq!(cork.end_input(0..1), 1);
        assert!(!cork.try_defer_queued());
        assert!(cork.is_in_batch(0) && !cork.is_in_batch(1));
        cork.set_batch(0, 2, false);
        assert!(cork.is_in_batch(1));
        cork.set_batch(2, 2, false);
        assert!(!cork.is_in_batch(2));
    }

    #[test]
    fn large_replies_and_those_behind_uncorked_output_are_not_held() {
        let (mut corks, mut cork) = (Corks::new(), Cork::default());
        assert!(!corks.hold(START, 'a', &mut cork, Appended { output_bytes: HELD_BYTES_MAX + 1, ..FIRST }));
        assert!(!corks.hold(START, 'a', &mut cork, NEXT));
        assert_eq!(corks.next_deadline(), None);
    }

    #[test]
    fn a_cork_expires_by_its_first_reply_whatever_came_before_or_after() {
        let (mut corks, mut cork) = (Corks::new(), Cork::default());
        let at = |halves: u32| START.saturating_add(HOLD_MAX / 2 * halves);
        assert!(corks.hold(at(0), 'a', &mut cork, FIRST));
        assert!(!corks.hold(at(0), 'a', &mut cork, Appended { owed: 0, ..NEXT }));
        assert!(corks.hold(at(1), 'a', &mut cork, FIRST));
        assert!(corks.hold(at(2), 'a', &mut cork, NEXT));
        assert_eq!((corks.pop_due(at(2)), cork.expire(at(2))), (Some('a'), false));
        assert_eq!((corks.pop_due(at(2)), corks.next_deadline()), (None, Some(at(3))));
        assert_eq!((corks.pop_due(at(3)), cork.expire(at(3))), (Some('a'), true));
    }

    #[test]
    fn nothing_is_held_without_room_for_its_deadline() {
        let mut corks = Corks::new();
        let held = (0..2 * DEADLINES_MAX).filter(|conn| corks.hold(START, *conn, &mut Cork::default(), FIRST));
        assert_eq!(held.count(), DEADLINES_MAX);
    }
}
