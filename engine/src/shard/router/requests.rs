//! The table of requests in flight, and who gets each answer.
//!
//! A request that goes to the local engine, another CPU or another node is named by a token, and is answered under it
//! once. A token repeats only after its row has held 2^32 requests, so a late answer finds nothing and is dropped.
//!
//! # Time and units
//! Deadlines are on this node's monotonic clock. Only remote requests have one: the local engine ends its own.
//!
//! # Bounds
//! `limit` requests; one more is refused. Inquiries may fill as many rows again, since the writes in doubt keep theirs.

use std::collections::{BTreeSet, VecDeque};

use super::lanes::{Connection, Lanes, Ticket};
use super::numbers::Numbers;
use super::task::{Effect, StoredTask, Task};
use crate::base::ids::{CpuId, GroupId, NodeId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::output::Token;
use crate::protocol::serial::Serial;
use crate::util::sync::hardware::{prefetch_all_for_write, touch_all};

/// Who executes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executor {
    /// The engine of this CPU.
    Here,
    /// Another CPU of this node.
    Cpu(CpuId),
    /// Another node.
    Node(NodeId),
    /// The consistent core.
    Core,
}

/// A request in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InFlight<O> {
    /// The host's name for the requester.
    pub origin: O,
    /// Who executes it.
    pub executor: Executor,
    /// Whether it may write.
    pub effect: Effect,
    /// The group it is for.
    pub group: GroupId,
}

#[derive(Debug)]
pub(super) struct Requests<O> {
    rows: Vec<Row<O>>,
    vacant: Vec<u32>,
    deadlines: VecDeque<(Instant, Token)>,
    /// Deadlines that do not come in order: those of blocking commands, and shortened ones.
    unordered: BTreeSet<(Instant, Token)>,
    limit: usize,
    remote_len: usize,
    blocking_len: usize,
    kept_bytes: usize,
    /// No copy is added once they take this much.
    kept_bytes_limit: usize,
    lanes: Lanes,
    numbers: Numbers,
}

#[derive(Debug)]
struct Row<O> {
    generation: u32,
    request: Option<InFlight<O>>,
    /// The copy to resend. Its buffer stays for the next request.
    kept: StoredTask,
    /// Until when it may be resent; `None` if there is no copy.
    kept_until: Option<Instant>,
    is_blocking: bool,
    /// Set if it was forwarded to the leader of its group.
    ticket: Option<Ticket>,
    wait: Wait,
}

/// What else is known of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Ordinary,
    /// The local engine executes it for a client of this node. Deadlines tell the order of arrival.
    Local {
        deadline: Instant,
        is_plain: bool,
    },
    /// Its executor may take until then.
    Extended(Instant),
    /// It is in doubt, until then at most. Once it `is_executed`, only its reply is missing.
    InDoubt {
        until: Instant,
        is_executed: bool,
    },
}

/// The buffer of a longer command is freed, not reused.
const REUSED_BYTES_MAX: usize = 4096;
/// The most bytes of copies on one CPU.
const KEPT_BYTES_MAX: usize = 16 << 20;

impl<O: Copy> Requests<O> {
    pub(super) fn new(limit: usize, partition_count: u32) -> Self {
        Self {
            rows: Vec::new(),
            vacant: Vec::new(),
            deadlines: VecDeque::new(),
            unordered: BTreeSet::new(),
            limit,
            remote_len: 0,
            blocking_len: 0,
            kept_bytes: 0,
            kept_bytes_limit: KEPT_BYTES_MAX,
            lanes: Lanes::new(partition_count),
            numbers: Numbers::new(partition_count),
        }
    }

    pub(super) fn limit_copies(&mut self, bytes: usize) {
        self.kept_bytes_limit = bytes.min(KEPT_BYTES_MAX);
    }

    /// Names a request; `None` if there are too many. `deadline`: when to give up on a remote executor.
    #[inline]
    pub(super) fn add(&mut self, request: InFlight<O>, deadline: Instant) -> Option<Token> {
        self.add_within(self.limit, request, deadline)
    }

    /// As [`Requests::add`], with the rows that only inquiries get.
    pub(super) fn add_inquiry(&mut self, request: InFlight<O>, deadline: Instant) -> Option<Token> {
        self.add_within(self.limit.saturating_mul(2), request, deadline)
    }

    #[inline]
    fn add_within(&mut self, limit: usize, request: InFlight<O>, deadline: Instant) -> Option<Token> {
        if self.len() >= limit {
            return None;
        }
        let index = self.vacant.pop().or_else(|| self.grow())?;
        self.vacant.last().inspect(|next| prefetch_all_for_write(&self.rows[**next as usize]));
        let row = &mut self.rows[index as usize];
        row.request = Some(request);
        let token = Token(u64::from(row.generation) << 32 | u64::from(index));
        if request.executor != Executor::Here {
            self.remote_len += 1;
            // Dropping the answered ones keeps the list about as long as the table.
            while self.deadlines.pop_front_if(|(_, front)| live(&self.rows, *front).is_none()).is_some() {}
            self.deadlines.push_back((deadline, token));
        }
        Some(token)
    }

    #[cold]
    fn grow(&mut self) -> Option<u32> {
        let index = u32::try_from(self.rows.len()).ok()?;
        let (kept, wait) = (StoredTask::EMPTY, Wait::Ordinary);
        self.rows.push(Row {
            generation: 1,
            request: None,
            kept,
            kept_until: None,
            is_blocking: false,
            ticket: None,
            wait,
        });
        Some(index)
    }

    /// As [`Requests::add`], for a blocking command.
    ///
    /// Cost: O(log of their number), and now and then a pass over all of them.
    pub(super) fn add_blocking(&mut self, request: InFlight<O>, deadline: Instant) -> Option<Token> {
        let token = self.add(request, deadline)?;
        if request.executor != Executor::Here {
            self.deadlines.pop_back();
            self.rows[index_of(token)].is_blocking = true;
            self.blocking_len += 1;
            if self.unordered.len() > 2 * self.rows.len() {
                self.unordered.retain(|(_, token)| live(&self.rows, *token).is_some());
            }
            self.unordered.insert((deadline, token));
        }
        Some(token)
    }

    /// Puts a request that is forwarded to the `leader` of an epoch in its group's lane. If there is room, it keeps a copy, and
    /// gives a write its serial.
    #[inline]
    pub(super) fn keep(&mut self, token: Token, (leader, epoch): (NodeId, u32), task: &Task<'_>, until: Instant) {
        let row = &mut self.rows[index_of(token)];
        let is_blocking = row.is_blocking;
        row.ticket = if is_blocking {
            (task.effect() == Effect::Write).then(|| self.lanes.record_blocking_write(task.group))
        } else {
            Some(self.lanes.record_sent(task.group, leader))
        };
        self.keep_copy(token, task, until);
        if task.effect() == Effect::Write {
            self.number(token, epoch, is_blocking);
        }
    }

    /// Gives the copy of a write its serial, if it has a copy.
    #[inline]
    pub(super) fn number(&mut self, token: Token, epoch: u32, is_blocking: bool) -> Serial {
        let row = &mut self.rows[index_of(token)];
        let (Some(request), Some(_)) = (&row.request, row.kept_until) else { return Serial::NONE };
        let serial = self.numbers.issue((request.group, epoch), is_blocking);
        row.kept.replace_serial(serial);
        serial
    }

    #[inline]
    pub(super) fn numbers(&self) -> &Numbers {
        &self.numbers
    }

    pub(super) fn numbers_mut(&mut self) -> &mut Numbers {
        &mut self.numbers
    }

    #[inline]
    pub(super) fn record_arrival(&mut self, token: Token, deadline: Instant, is_plain: bool) {
        self.rows[index_of(token)].wait = Wait::Local { deadline, is_plain };
    }

    /// Returns the deadline of a plain write that the local engine executes.
    pub(super) fn plain_until(&self, token: Token) -> Option<Instant> {
        if let Wait::Local { deadline, is_plain: true } = live(&self.rows, token)?.wait { Some(deadline) } else { None }
    }

    /// Closes a group's lane for the requests that its local replica has, in their order. Cost: one pass over the table.
    pub(super) fn enter_local_in_lane(&mut self, group: GroupId) {
        let arrival = |(index, row): (usize, &Row<O>)| {
            let Wait::Local { deadline, .. } = row.wait else { return None };
            (row.request?.group == group && row.ticket.is_none()).then_some((deadline, index))
        };
        let mut arrivals: Vec<_> = self.rows.iter().enumerate().filter_map(arrival).collect();
        arrivals.sort();
        for (deadline, index) in arrivals {
            let row = &mut self.rows[index];
            row.ticket = Some(self.lanes.close_for(group, None));
            row.kept_until = row.kept_until.map(|until| until.max(deadline));
        }
    }

    /// Has a request not be late before `until`.
    pub(super) fn wait_until(&mut self, token: Token, until: Instant) {
        self.rows[index_of(token)].wait = Wait::Extended(until);
    }

    /// Gives a late request its later deadline, if it has one. Returns whether it did.
    pub(super) fn try_extend(&mut self, now: Instant, token: Token) -> bool {
        let Some(Wait::Extended(until)) = live(&self.rows, token).map(|row| row.wait) else { return false };
        self.unordered.extend((now < until).then_some((until, token)));
        now < until
    }

    /// Puts a write with a serial in doubt, and closes its lane.
    pub(super) fn doubt(&mut self, token: Token, until: Instant) {
        let row = &mut self.rows[index_of(token)];
        let Some(InFlight { group, .. }) = row.request else { return };
        (row.wait, row.kept_until) = (Wait::InDoubt { until, is_executed: false }, row.kept_until.max(Some(until)));
        if planted::is(planted::router::DOUBT_OVERTAKEN) {
            row.ticket.take().into_iter().for_each(|ticket| self.lanes.record_ended(group, ticket));
        } else {
            row.ticket = Some(self.lanes.close_for(group, row.ticket));
        }
    }

    pub(super) fn doubted_until(&self, token: Token) -> Option<Instant> {
        if let Wait::InDoubt { until, .. } = live(&self.rows, token)?.wait { Some(until) } else { None }
    }

    pub(super) fn is_executed(&self, token: Token) -> bool {
        live(&self.rows, token).is_some_and(|row| matches!(row.wait, Wait::InDoubt { is_executed: true, .. }))
    }

    /// Takes a write in doubt out of its lane, now that its place in the log is known.
    pub(super) fn record_executed(&mut self, token: Token, connection: Connection) {
        let Some((&InFlight { group, .. }, until)) = self.get(token).zip(self.doubted_until(token)) else { return };
        self.record_unanswered(token, connection);
        let row = &mut self.rows[index_of(token)];
        row.wait = Wait::InDoubt { until, is_executed: true };
        if let Some(ticket) = row.ticket.take() {
            self.lanes.record_ended(group, ticket);
        }
    }

    /// Notes that a write is about to end although its leader did not answer. A claim may have gone ahead of earlier writes, but
    /// none of those is of its connection.
    pub(super) fn record_unanswered(&mut self, token: Token, connection: Connection) {
        let is_claim = self.kept(token).is_some_and(|kept| kept.task().is_claim());
        let row = live(&self.rows, token).filter(|_| !is_claim);
        if let Some(&Row { request: Some(InFlight { group, .. }), ticket: Some(ticket), .. }) = row {
            self.lanes.record_unanswered(group, ticket, connection);
        }
    }

    pub(super) fn kept_until(&self, token: Token) -> Option<Instant> {
        live(&self.rows, token)?.kept_until
    }

    /// Keeps a copy of a request that may be sent again until `until`, if there is room.
    #[inline]
    pub(super) fn keep_copy(&mut self, token: Token, task: &Task<'_>, until: Instant) {
        let row = &mut self.rows[index_of(token)];
        let total = self.kept_bytes + task.bytes.len();
        // The last copy may exceed the limit, so that a large write can be resent at any node.
        if total <= self.kept_bytes_limit || (self.kept_bytes < self.kept_bytes_limit && total <= KEPT_BYTES_MAX) {
            row.kept.set(task);
            row.kept_until = Some(until);
            self.kept_bytes += task.bytes.len();
        }
    }

    /// Returns the copy of a forwarded request.
    #[inline]
    pub(super) fn kept(&self, token: Token) -> Option<&StoredTask> {
        live(&self.rows, token).filter(|row| row.kept_until.is_some()).map(|row| &row.kept)
    }

    /// Takes the copy of a forwarded request, and until when it may be resent.
    pub(super) fn take_kept(&mut self, token: Token) -> Option<(StoredTask, Instant)> {
        self.kept_bytes -= self.kept(token)?.len_bytes();
        let group = self.get(token)?.group;
        let row = &mut self.rows[index_of(token)];
        self.numbers.release(group, row.kept.replace_serial(Serial::NONE));
        Some(core::mem::replace(&mut row.kept, StoredTask::EMPTY)).zip(row.kept_until.take())
    }

    pub(super) fn get(&self, token: Token) -> Option<&InFlight<O>> {
        live(&self.rows, token)?.request.as_ref()
    }

    /// Records that a forwarded request was refused by a node that does not lead its group. Returns its sequence number.
    pub(super) fn record_refused(&mut self, token: Token, retry_at: Instant) -> Option<u64> {
        let group = self.get(token)?.group;
        let ticket = self.rows[index_of(token)].ticket.take()?;
        self.lanes.record_refused(group, ticket, retry_at);
        Some(ticket.sequence)
    }

    pub(super) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// See [`Lanes::forget_connections`].
    pub(super) fn forget_connections(&mut self, group: GroupId) {
        self.lanes.forget_connections(group);
    }

    pub(super) fn expect_passing(&mut self) {
        self.lanes.expect_passing();
    }

    /// See [`Lanes::retire`].
    pub(super) fn retire(&mut self, group: GroupId) {
        self.lanes.retire(group);
    }

    /// Loads the row of a request that is about to be taken.
    #[inline]
    pub(super) fn prefetch(&self, token: Token) {
        self.rows.get(index_of(token)).inspect(|row| touch_all(*row));
    }

    /// Takes a request that is answered; `None` if it was given up before.
    #[inline]
    pub(super) fn take(&mut self, token: Token) -> Option<InFlight<O>> {
        self.take_for(token, |_| Some(None))
    }

    /// As [`Requests::take`], and cheaper for a request of the local engine that has no copy and is in no lane.
    #[inline(always)]
    pub(super) fn take_answered(&mut self, token: Token) -> Option<InFlight<O>> {
        let row = live(&self.rows, token)?;
        let request = row.request?;
        if request.executor == Executor::Here && row.kept_until.is_none() && row.ticket.is_none() {
            self.vacate(token);
        } else {
            self.take(token);
        }
        Some(request)
    }

    #[inline(always)]
    fn vacate(&mut self, token: Token) {
        let row = &mut self.rows[index_of(token)];
        (row.request, row.wait, row.generation) = (None, Wait::Ordinary, row.generation.wrapping_add(1).max(1));
        self.vacant.push(u32::try_from(index_of(token)).expect("masked"));
    }

    /// As [`Requests::take`]. `overtaken` returns the connection whose earlier writes it may have overtaken, if there is one.
    #[inline]
    pub(super) fn take_for(
        &mut self,
        token: Token,
        overtaken: impl FnOnce(O) -> Option<Connection>,
    ) -> Option<InFlight<O>> {
        let row = self.rows.get_mut(index_of(token)).filter(|row| u64::from(row.generation) == token.0 >> 32)?;
        let request = row.request?;
        if row.kept_until.take().is_some() {
            self.kept_bytes -= row.kept.len_bytes();
            self.numbers.release(request.group, row.kept.serial());
            if row.kept.len_bytes() > REUSED_BYTES_MAX {
                row.kept = StoredTask::EMPTY;
            }
        }
        if let Some(ticket) = row.ticket.take() {
            if let Wait::InDoubt { .. } = row.wait {
                self.lanes.record_unanswered(request.group, ticket, None);
            } else if let Some(connection) = overtaken(request.origin) {
                self.lanes.record_answered(request.group, ticket, request.effect, connection);
            }
            self.lanes.record_ended(request.group, ticket);
        }
        if request.executor != Executor::Here {
            self.remote_len -= 1;
            self.blocking_len -= usize::from(core::mem::take(&mut row.is_blocking));
        }
        self.vacate(token);
        Some(request)
    }

    /// Makes the requests for a group at `executor` late at `deadline`. Cost: one pass over the table.
    pub(super) fn shorten_deadlines(&mut self, executor: Executor, group: GroupId, deadline: Instant) {
        for token in self.tokens_of(executor) {
            if self.get(token).is_some_and(|request| request.group == group) {
                self.shorten_deadline(token, deadline);
            }
        }
    }

    #[cold]
    pub(super) fn shorten_deadline(&mut self, token: Token, deadline: Instant) {
        self.unordered.insert((deadline, token));
    }

    /// Returns a request whose executor has not answered in time; it stays in the table.
    pub(super) fn next_late(&mut self, now: Instant) -> Option<Token> {
        loop {
            let is_late = |(deadline, _): &(Instant, Token)| *deadline <= now;
            let late = self.deadlines.pop_front_if(|first| is_late(first));
            let (_, token) =
                late.or_else(|| self.unordered.first().is_some_and(is_late).then(|| self.unordered.pop_first())?)?;
            if self.get(token).is_some() {
                return Some(token);
            }
        }
    }

    /// Takes the remote requests that block, and those whose deadline was shortened.
    pub(super) fn take_blocking(&mut self) -> Vec<InFlight<O>> {
        core::mem::take(&mut self.unordered).into_iter().filter_map(|(_, token)| self.take(token)).collect()
    }

    /// Returns all requests at `executor`. Cost: one pass over the table.
    pub(super) fn tokens_of(&self, executor: Executor) -> Vec<Token> {
        let rows = (0..).zip(&self.rows).filter(|(_, row)| row.request.is_some_and(|held| held.executor == executor));
        rows.map(|(index, row)| Token(u64::from(row.generation) << 32 | index)).collect()
    }

    /// Returns when the next request has to be given up.
    pub(super) fn next_deadline(&mut self) -> Option<Instant> {
        if self.remote_len == 0 {
            // These belong to requests that were answered.
            self.deadlines.clear();
            self.unordered.clear();
        }
        self.deadlines.front().into_iter().chain(self.unordered.first()).map(|(deadline, _)| *deadline).min()
    }

    /// Returns how many requests load other nodes and CPUs. Blocking commands do not.
    pub(super) fn remote_len(&self) -> usize {
        self.remote_len - self.blocking_len
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len() - self.vacant.len()
    }
}

#[inline]
fn live<O>(rows: &[Row<O>], token: Token) -> Option<&Row<O>> {
    rows.get(index_of(token)).filter(|row| u64::from(row.generation) == token.0 >> 32 && row.request.is_some())
}

#[inline]
fn index_of(token: Token) -> usize {
    usize::try_from(token.0 & u64::from(u32::MAX)).expect("32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::slots::slot_of;
    use crate::machine::command::{Command, Op};

    fn in_flight(executor: Executor) -> InFlight<()> {
        InFlight { origin: (), executor, effect: Effect::Write, group: GroupId(0) }
    }

    #[test]
    fn requests_that_wait_by_themselves_are_no_work_for_others() {
        let (mut requests, there) = (Requests::new(3, 4), in_flight(Executor::Cpu(CpuId(1))));
        requests.add(in_flight(Executor::Here), Instant(0)).expect("room");
        let blocking = requests.add_blocking(there, Instant(0)).expect("room");
        assert_eq!(requests.remote_len(), 0);
        requests.take(blocking);
        let in_its_place = requests.add(there, Instant(0)).expect("room");
        assert_eq!(requests.remote_len(), 1);
        requests.take(in_its_place);
        assert_eq!(requests.remote_len(), 0);
    }

    #[test]
    fn a_request_is_answered_once() {
        let mut requests = Requests::new(2, 4);
        let key = requests.add(in_flight(Executor::Here), Instant(0)).expect("room");
        assert!(requests.take(key).is_some());
        assert_eq!(requests.take(key), None);
        let again = requests.add(in_flight(Executor::Here), Instant(0)).expect("room");
        assert_ne!(key, again);
        assert_eq!(requests.take(key), None);
        assert!(requests.take(again).is_some());
    }

    #[test]
    fn copies_exceed_their_limit_by_at_most_one_request() {
        const LIMIT: usize = 10_000;
        let (mut rng, mut requests) = (fastrand::Rng::with_seed(1), Requests::new(1000, 4));
        requests.limit_copies(LIMIT);
        let (mut tokens, mut refusal_count) = (Vec::new(), 0);
        for _ in 0..1000 {
            tokens.retain(|token| rng.u8(..8) > 0 || requests.take(*token).is_none());
            let (value, mut write) = (vec![7; rng.usize(..2 * LIMIT)], Vec::new());
            Command { value: &value, ..Command::new(Op::Set, b"k") }.encode_into(&mut write);
            let before: usize = tokens.iter().filter_map(|token| Some(requests.kept(*token)?.len_bytes())).sum();
            let token = requests.add(in_flight(Executor::Here), Instant(0)).expect("room");
            requests.keep_copy(token, &Task::new(GroupId(0), slot_of(b"k"), &write), Instant(1));
            assert_eq!(requests.kept(token).is_some(), before < LIMIT, "with {before} bytes");
            refusal_count += usize::from(before >= LIMIT);
            tokens.push(token);
        }
        assert!(refusal_count > 0);
    }

    #[test]
    fn full_is_a_value() {
        let mut requests = Requests::new(1, 4);
        assert!(requests.add(in_flight(Executor::Here), Instant(0)).is_some());
        assert_eq!(requests.add(in_flight(Executor::Here), Instant(0)), None);
    }

    #[test]
    fn only_requests_elsewhere_are_given_up() {
        let mut requests = Requests::new(8, 4);
        let here = requests.add(in_flight(Executor::Here), Instant(1)).expect("room");
        let answered = requests.add(in_flight(Executor::Node(NodeId(2))), Instant(1)).expect("room");
        let late = requests.add(in_flight(Executor::Node(NodeId(2))), Instant(2)).expect("room");
        requests.take(answered);
        assert_eq!(requests.next_deadline(), Some(Instant(1)));
        assert_eq!(requests.next_late(Instant(1)), None);
        assert_eq!(requests.next_late(Instant(2)), Some(late));
        requests.take(late);
        assert_eq!(requests.next_deadline(), None);
        assert!(requests.take(here).is_some());
    }

    #[test]
    fn who_waits_longer_holds_up_nobody() {
        let mut requests = Requests::new(8, 4);
        let blocking = requests.add_blocking(in_flight(Executor::Node(NodeId(2))), Instant(9)).expect("room");
        let other = requests.add(in_flight(Executor::Node(NodeId(2))), Instant(2)).expect("room");
        assert_eq!(requests.next_deadline(), Some(Instant(2)));
        assert_eq!(requests.next_late(Instant(2)), Some(other));
        requests.take(other);
        assert_eq!((requests.next_deadline(), requests.next_late(Instant(8))), (Some(Instant(9)), None));
        // Once its leader has a successor, it is not waited for that long.
        requests.shorten_deadlines(Executor::Node(NodeId(2)), GroupId(1), Instant(3));
        assert_eq!(requests.next_deadline(), Some(Instant(9)), "that was another group");
        requests.shorten_deadlines(Executor::Node(NodeId(2)), GroupId(0), Instant(3));
        assert_eq!(requests.next_late(Instant(3)), Some(blocking));
        requests.take(blocking);
        assert_eq!(requests.next_late(Instant(9)), None);
    }

    #[test]
    fn what_a_lost_node_was_to_execute_is_found() {
        let mut requests = Requests::new(8, 4);
        requests.add(in_flight(Executor::Node(NodeId(3))), Instant(9)).expect("room");
        let lost = requests.add(in_flight(Executor::Node(NodeId(2))), Instant(9)).expect("room");
        assert_eq!(requests.tokens_of(Executor::Node(NodeId(2))), [lost]);
        requests.take(lost);
        assert_eq!(requests.tokens_of(Executor::Node(NodeId(2))), []);
    }
}
