//! Blocking pops and stream reads, at the client's CPU: wait with a read, then pop with a write.
//!
//! ```text
//!            nothing                    a condition holds
//!  attempt ───────────▶ waiting ───────────────────────────▶ attempt ──▶ reply, or give back if the client has left
//! ```
//!
//! The waiters for one [condition](waiting) share one blocking read, and are served in the order of their arrival. An attempt
//! that writes is a *claim*: its request id names this CPU and a lane, and carries a number. The leader keeps the reply, so a claim
//! whose outcome is unknown is sent again until it is known.
//!
//! # Invariants
//! I1. A waiter has at most one attempt, and ends only when that has ended.
//! I2. A lane has at most one claim, and its numbers rise.
//! I3. A queue with a waiting member has a read in flight or due, or an attempt that it has caused.
//!
//! # Time and units
//! This node's monotonic clock. A client that has left is noticed within [`RENEWAL`].
//!
//! # Bounds
//! As many waiters as the CPU allows requests to wait. A claim is repeated for [`RETRY_FOR`], half as long as its receipt lasts.

pub(super) mod long_polls;
mod senders;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::router::{Effect, Task};
use super::{Code, Failed, Host, Response};
use crate::base::ids::{LogIndex, Slot};
use crate::base::planted::{self, collections as bugs};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, nanos};
use crate::group::Level;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::carried::Carried;
use crate::machine::collections::waiting::{self, Attempt};
use crate::machine::command::{Command, Op};
use crate::machine::extension::Encoded;
use senders::{Sender, Ticket};

const RENEWAL: Duration = Duration::from_secs(3);
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// Names a request of this module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Errand {
    /// That of the waiter with this number.
    Attempt(u64),
    /// That of the queue with this number.
    Read(u64),
}

/// A request to submit.
#[derive(Debug)]
pub(super) struct Due {
    pub(super) errand: Errand,
    pub(super) slot: Slot,
    pub(super) command: Vec<u8>,
    pub(super) level: Level,
    pub(super) after: LogIndex,
}

#[derive(Debug)]
pub(super) struct Blocking<O> {
    /// By number, in the order of arrival.
    waiters: BTreeMap<u64, Waiter<O>>,
    queues: BTreeMap<u64, Queue>,
    /// The numbers of the queues, by encoded condition.
    numbers: BTreeMap<Vec<u8>, u64>,
    last_number: u64,
    sender: Sender,
    deadlines: BTreeSet<(Instant, u64)>,
    retries: BTreeSet<(Instant, Errand)>,
    due: VecDeque<Errand>,
}

#[derive(Debug)]
struct Waiter<O> {
    /// `None` once it is answered, while its result is given back.
    origin: Option<O>,
    /// One for each run of keys of a slot.
    parts: Vec<Part>,
    level: Level,
    deadline: Instant,
    /// The queues that it is in, each with the part that it is for.
    queues: BTreeMap<u64, usize>,
    attempt: Option<Pending>,
}

#[derive(Debug)]
struct Part {
    command: Encoded,
    fence: Option<crate::base::ids::EntryId>,
    after: LogIndex,
}

/// An attempt under way.
#[derive(Clone, Copy, Debug)]
struct Pending {
    part: usize,
    /// The queue that has caused it; `None` while the parts are tried for the first time.
    queue: Option<u64>,
    /// Once it is sent as a claim.
    ticket: Option<Ticket>,
    until: Instant,
    is_in_doubt: bool,
}

#[derive(Debug)]
struct Queue {
    condition: Encoded,
    members: BTreeSet<u64>,
    attempt_count: usize,
    has_read: bool,
}

impl<O: Copy> Blocking<O> {
    pub(super) fn new() -> Self {
        let (waiters, queues, numbers, sender, deadlines, retries, due) = Default::default();
        Self { waiters, queues, numbers, last_number: 0, sender, deadlines, retries, due }
    }

    /// Returns how many requests wait.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    #[inline]
    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    #[inline]
    pub(super) fn wake_at(&self) -> Option<Instant> {
        crate::base::time::earlier(self.deadlines.first().map(|(at, _)| *at), self.retries.first().map(|(at, _)| *at))
    }

    /// Adds a waiter, whose first attempt is due before all else.
    pub(super) fn add(&mut self, now: Instant, origin: O, tasks: &[Task<'_>], timeout: Duration) {
        let part = |task: &Task<'_>| {
            let carried = (task.command.op == Op::Carry).then(|| Carried::read(&task.command)).flatten();
            let fence = carried.and_then(|(carried, _)| carried.fence);
            Part { command: waiting::first_attempt(&task.command.executed()), fence, after: task.after }
        };
        self.last_number += 1;
        let (number, deadline) = (self.last_number, now.saturating_add(timeout));
        let (parts, level) = (tasks.iter().map(part).collect(), tasks.first().map_or(Level::Commit, |task| task.level));
        let attempt = Some(Pending::new(now, 0, None));
        self.waiters
            .insert(number, Waiter { origin: Some(origin), parts, level, deadline, queues: BTreeMap::new(), attempt });
        self.due.push_front(Errand::Attempt(number));
    }

    /// Ends the waits and the pauses before retries that are over.
    pub(super) fn advance(&mut self, host: &mut impl Host<O>) {
        while let Some(&(_, number)) = self.deadlines.first().filter(|(at, _)| *at <= host.now()) {
            self.time_out(host, number);
        }
        while let Some(&retry @ (_, errand)) = self.retries.first().filter(|(at, _)| *at <= host.now()) {
            self.retries.remove(&retry);
            self.due.push_back(errand);
        }
    }

    /// Refuses the waiters without an attempt.
    pub(super) fn stop(&mut self, host: &mut impl Host<O>) {
        let failed = Failed::refused(Code::Stopping, "UNAVAILABLE this node is shutting down; connect to another node");
        while let Some(&(_, number)) = self.deadlines.first() {
            self.finish(host, number, &failed.clone().into());
        }
    }

    pub(super) fn take_due(&mut self, host: &impl Host<O>, node: crate::base::ids::NodeId) -> Option<Due> {
        loop {
            let due = match self.due.pop_front()? {
                Errand::Attempt(number) => self.attempt_of(host, node, number),
                Errand::Read(number) => self.read_of(host.now(), number),
            };
            if due.is_some() {
                return due;
            }
        }
    }

    fn attempt_of(&mut self, host: &impl Host<O>, node: crate::base::ids::NodeId, number: u64) -> Option<Due> {
        let Waiter { parts, level, attempt, .. } = self.waiters.get_mut(&number)?;
        let attempt = attempt.as_mut()?;
        let part = &mut parts[attempt.part];
        let (command, after) = (part.command.command(), core::mem::take(&mut part.after));
        let bytes = if command.op.is_write() {
            let old = attempt.ticket.filter(|_| !planted::is(bugs::CLAIM_RENUMBERED));
            let ticket = *attempt.ticket.insert(old.unwrap_or_else(|| self.sender.take_ticket(host, node)));
            self.sender.claim(ticket, part.fence, &command)
        } else {
            part.command.as_bytes().to_vec()
        };
        Some(Due { errand: Errand::Attempt(number), slot: slot_of(command.key), command: bytes, level: *level, after })
    }

    fn read_of(&mut self, now: Instant, number: u64) -> Option<Due> {
        let queue = self.queues.get_mut(&number)?;
        let Some(last) = queue.members.last().map(|last| &self.waiters[last]) else {
            queue.has_read = false;
            self.review(number);
            return None;
        };
        let patience = last.deadline.since(now).clamp(RETRY_AFTER, RENEWAL);
        let (read, mut command) =
            (Command { time: nanos(patience).cast_signed(), ..queue.condition.command() }, Vec::new());
        read.encode_into(&mut command);
        Some(Due {
            errand: Errand::Read(number),
            slot: slot_of(read.key),
            command,
            level: Level::Commit,
            after: LogIndex(0),
        })
    }

    pub(super) fn record(&mut self, host: &mut impl Host<O>, errand: Errand, response: &Response<'_>) {
        match errand {
            Errand::Attempt(number) => self.record_attempt(host, number, response),
            Errand::Read(number) => self.record_read(host, number, response),
        }
    }

    fn record_read(&mut self, host: &mut impl Host<O>, number: u64, response: &Response<'_>) {
        let answer = if let Response::Done(_, answer) = response { Answer::read(answer) } else { None };
        let ready_count = if let Some((Answer::Int(count), _)) = answer { usize::try_from(count).ok() } else { None };
        let (mut left, mut next) = (ready_count.unwrap_or(0), 0);
        // If there is nothing to serve, all members are checked for clients that have left.
        let visits_all = left == 0;
        while let Some(&member) = self.queues[&number].members.range(next..).next().filter(|_| visits_all || left > 0) {
            next = member + 1;
            let waiter = self.waiters.get_mut(&member).expect("members wait");
            if waiter.attempt.is_some() && !planted::is(bugs::TWO_CLAIMS) {
                continue;
            } else if waiter.origin.is_some_and(|origin| host.has_left(origin, true)) && waiter.attempt.is_none() {
                self.time_out(host, member);
            } else if left > 0 {
                left -= 1;
                waiter.attempt = Some(Pending::new(host.now(), waiter.queues[&number], Some(number)));
                self.deadlines.remove(&(waiter.deadline, member));
                self.queues.entry(number).and_modify(|queue| queue.attempt_count += 1);
                self.due.push_back(Errand::Attempt(member));
            }
        }
        if ready_count.is_none() {
            self.retries.insert((host.now().saturating_add(10 * RETRY_AFTER), Errand::Read(number)));
            return;
        }
        self.queues.entry(number).and_modify(|queue| queue.has_read = false);
        self.review(number);
    }

    /// Keeps I3 for a queue, or removes it if it is empty.
    fn review(&mut self, number: u64) {
        let Some(queue) = self.queues.get_mut(&number).filter(|queue| !queue.has_read && queue.attempt_count == 0)
        else {
            return;
        };
        if queue.members.is_empty() {
            self.numbers.remove(queue.condition.as_bytes());
            self.queues.remove(&number);
        } else if queue.members.iter().any(|member| self.waiters[member].attempt.is_none()) {
            queue.has_read = true;
            self.due.push_back(Errand::Read(number));
        }
    }

    fn record_attempt(&mut self, host: &mut impl Host<O>, number: u64, response: &Response<'_>) {
        let (now, Some(waiter)) = (host.now(), self.waiters.get_mut(&number)) else { return };
        let Some(attempt) = &mut waiter.attempt else { return };
        let has_left = waiter.origin.is_some_and(|origin| host.has_left(origin, true));
        if let Response::Failed(failed) = response {
            attempt.is_in_doubt |= failed.may_have_run;
            let is_passing =
                !matches!(failed.code, Code::OutOfMemory | Code::TooLarge | Code::CrossSlot | Code::NotBuilt);
            let must_know = attempt.is_in_doubt || waiter.origin.is_none();
            if now < attempt.until && (must_know || (is_passing && now < waiter.deadline && !has_left)) {
                self.retries.insert((now.saturating_add(RETRY_AFTER), Errand::Attempt(number)));
                return;
            }
            let text =
                format!("UNKNOWN an element may have been popped; the last attempt failed with: {}", failed.text);
            let unknown = attempt.is_in_doubt.then(|| Failed::unknown(Code::Timeout, text).into());
            return self.finish(host, number, unknown.as_ref().unwrap_or(response));
        }
        let (Pending { part, queue, .. }, Response::Done(_, answer)) = (*attempt, response) else {
            return self.finish(host, number, response);
        };
        match Attempt::of(answer) {
            Attempt::Result if has_left => return self.give_back(host, number, part, answer),
            Attempt::Result => return self.finish(host, number, response),
            Attempt::Resolved(command) => waiter.parts[part].command = command,
            Attempt::Nothing => {}
        }
        let (is_last, deadline) = (queue.is_some() || part + 1 == waiter.parts.len(), waiter.deadline);
        if has_left || (is_last && deadline <= now) {
            return self.time_out(host, number);
        }
        self.end_attempt(number, (!is_last).then(|| Pending::new(now, part + 1, None)));
        if is_last {
            self.wait(number);
        }
    }

    /// Ends a waiter's attempt, and begins the `next`.
    fn end_attempt(&mut self, number: u64, next: Option<Pending>) {
        let waiter = self.waiters.get_mut(&number).expect("the caller has looked it up");
        self.due.extend(next.map(|_| Errand::Attempt(number)));
        let Some(Pending { queue, ticket, .. }) = core::mem::replace(&mut waiter.attempt, next) else { return };
        ticket.inspect(|ticket| self.sender.release(*ticket));
        queue.map(|queue| self.queues.entry(queue).and_modify(|queue| queue.attempt_count -= 1));
    }

    /// Has a waiter without an attempt wait for the conditions of all its parts.
    fn wait(&mut self, number: u64) {
        let waiter = self.waiters.get_mut(&number).expect("the caller has looked it up");
        let parts = waiter.parts.iter().enumerate();
        let conditions = parts
            .flat_map(|(at, part)| waiting::conditions(&part.command.command()).into_iter().map(move |it| (at, it)));
        let conditions: Vec<_> = if waiter.queues.is_empty() { conditions.collect() } else { Vec::new() };
        for (part, condition) in conditions {
            let queue = *self.numbers.entry(condition.as_bytes().to_vec()).or_insert_with(|| {
                self.last_number += 1;
                let queue = Queue { condition, members: BTreeSet::new(), attempt_count: 0, has_read: false };
                self.queues.insert(self.last_number, queue);
                self.last_number
            });
            self.queues.entry(queue).and_modify(|queue| _ = queue.members.insert(number));
            waiter.queues.entry(queue).or_insert(part);
        }
        self.deadlines.insert((waiter.deadline, number));
        waiter.queues.keys().copied().collect::<Vec<_>>().into_iter().for_each(|queue| self.review(queue));
    }

    fn give_back(&mut self, host: &mut impl Host<O>, number: u64, part: usize, answer: &[u8]) {
        let Waiter { parts, level, .. } = &self.waiters[&number];
        let (level, fence) = (*level, parts[part].fence);
        let write = waiting::give_back(&parts[part].command.command(), answer);
        self.time_out(host, number);
        let copies =
            if planted::is(bugs::NOT_GIVEN_BACK) { 0 } else { 1 + usize::from(planted::is(bugs::GIVEN_BACK_TWICE)) };
        for command in write.into_iter().flat_map(|write| core::iter::repeat_n(write, copies)) {
            self.last_number += 1;
            let (parts, attempt) =
                (vec![Part { command, fence, after: LogIndex(0) }], Some(Pending::new(host.now(), 0, None)));
            let waiter = Waiter { origin: None, parts, level, deadline: Instant(0), queues: BTreeMap::new(), attempt };
            self.waiters.insert(self.last_number, waiter);
            self.due.push_back(Errand::Attempt(self.last_number));
        }
    }

    fn time_out(&mut self, host: &mut impl Host<O>, number: u64) {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).null_array();
        self.finish(host, number, &Response::of_node(&answer));
    }

    fn finish(&mut self, host: &mut impl Host<O>, number: u64, response: &Response<'_>) {
        self.end_attempt(number, None);
        let waiter = self.waiters.remove(&number).expect("the caller has looked it up");
        self.deadlines.remove(&(waiter.deadline, number));
        for queue in waiter.queues.keys() {
            self.queues.entry(*queue).and_modify(|queue| _ = queue.members.remove(&number));
            self.review(*queue);
        }
        let effect = if waiter.parts[0].command.command().op.is_write() { Effect::Write } else { Effect::None };
        waiter.origin.inspect(|origin| host.respond(*origin, effect, response));
    }
}

impl Pending {
    fn new(now: Instant, part: usize, queue: Option<u64>) -> Self {
        Self { part, queue, ticket: None, until: now.saturating_add(RETRY_FOR), is_in_doubt: false }
    }
}
