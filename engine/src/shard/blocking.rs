//! Blocking pops and stream reads, at the client's CPU: wait with a read, then pop with a write.
//!
//! ```text
//!            nothing                    a condition holds
//!  attempt ───────────▶ waiting ───────────────────────────▶ attempt ──▶ reply, or give back if the client has left
//! ```
//!
//! The waiters for one [condition](waiting) share one blocking read, and are served in the order of their arrival. An attempt
//! that writes is a *claim*. The router finds out what became of one that is not answered, so an attempt is repeated here only if
//! it has had no effect. A request that was in hand at a panic is never repeated.
//!
//! The read also reserves its key: the leader lets no other request take from it until the queue has read
//! again, or has released it. The read lists the first waiters, and the leader wakes those of all CPUs in the order of their arrival.
//! A pop that spans many slots *probes* them with concurrent reads, and skips the empty ones.
//!
//! The read of an `XREAD` answers with the entries that have unblocked it, which a later attempt might not
//! find. A waiter for one stream needs no attempt then. A waiter for several falls back on those entries.
//!
//! At a node that is cut off, an attempt may stay unanswered for long. Its client then gets an error at its deadline, and the waiter
//! goes on as if the client had left.
//!
//! # Invariants
//! I1. A waiter has at most one attempt, and ends only when that has ended.
//! I2. A queue with a waiting member has a read in flight or due, or an attempt that it has caused.
//!
//! # Time and units
//! This node's monotonic clock. A client that has left is noticed within [`RENEWAL`].
//!
//! # Bounds
//! As many waiters as the CPU allows requests to wait. An attempt that is refused is repeated for [`RETRY_FOR`] at most.

pub(super) mod long_polls;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::failures::{is_panic, stopping};
use super::router::{Effect, Task};
use super::{Code, Failed, Host, Position, Response};
use crate::base::ids::{LogIndex, NodeId, Slot};
use crate::base::planted::{self, collections as bugs};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier, nanos};
use crate::config::Settings;
use crate::group::Level;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::carried::Carried;
use crate::machine::collections::waiting::{self, Attempt, Hints, Holder, Listed};
use crate::machine::command::{Command, Op, push_item};
use crate::machine::extension::Encoded;
use crate::util::id_map::IdMap;

const RENEWAL: Duration = Duration::from_secs(3);
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// How often a node that is cut off looks for clients whose time is up, and how long past it an attempt may take.
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// How many parts of a waiter are probed at a time.
const PROBES_MAX: usize = 128;

/// Names a request of this module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Errand {
    /// That of the waiter with this number.
    Attempt(u64),
    /// That of the queue with this number.
    Read(u64),
    /// That of a waiter, and of one of its parts.
    Probe(u64, usize),
    /// The next of [`Blocking::releases`].
    Release,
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
    queues: IdMap<u64, Queue>,
    /// The numbers of the queues, by encoded condition.
    numbers: BTreeMap<Vec<u8>, u64>,
    last_number: u64,
    deadlines: BTreeSet<(Instant, u64)>,
    retries: BTreeSet<(Instant, Errand)>,
    due: VecDeque<Errand>,
    /// The reservations of queues that have ended.
    releases: VecDeque<Encoded>,
    /// Set while this node is cut off.
    sweep_at: Option<Instant>,
    /// How many waiters a read lists at most.
    listed_max: usize,
}

#[derive(Debug)]
struct Waiter<O> {
    /// `None` once it is answered, while its result is given back.
    origin: Option<O>,
    /// Whether it was answered before its attempt or probes had ended.
    is_abandoned: bool,
    /// One for each run of keys of a slot.
    parts: Vec<Part>,
    level: Level,
    since: Instant,
    deadline: Instant,
    /// How many elements it takes at most. Set when it begins to wait.
    wanted: u16,
    /// The queues that it is in, each with the part that it is for.
    queues: BTreeMap<u64, usize>,
    attempt: Option<Pending>,
    /// In flight. Meanwhile it has no attempt, and is in no queue.
    probe_count: usize,
    /// The answer with entries that has caused its attempt.
    woken_by: Option<(Position, Arc<[u8]>)>,
}

#[derive(Debug)]
struct Part {
    command: Encoded,
    fence: Option<crate::base::ids::EntryId>,
    after: LogIndex,
    first_step: FirstStep,
    /// Where its last attempt has found nothing.
    empty_at: Option<Position>,
}

/// What is still to do with a part before its waiter begins to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FirstStep {
    Probe,
    Attempt,
    Done,
}

/// An attempt under way.
#[derive(Clone, Copy, Debug)]
struct Pending {
    part: usize,
    /// The queue that has caused it; `None` while the parts are tried for the first time.
    queue: Option<u64>,
    until: Instant,
}

#[derive(Debug)]
struct Queue {
    condition: Encoded,
    members: BTreeSet<u64>,
    attempt_count: usize,
    has_read: bool,
    /// The condition with its holder, while the leader may have it.
    reservation: Option<Encoded>,
}

impl<O: Copy> Blocking<O> {
    pub(super) fn new(settings: &Settings) -> Self {
        let (waiters, queues, numbers, deadlines, retries, due, releases) = Default::default();
        Self {
            waiters,
            queues,
            numbers,
            last_number: 0,
            deadlines,
            retries,
            due,
            releases,
            sweep_at: None,
            listed_max: Listed::count_max(settings.value_bytes_max),
        }
    }

    pub(super) fn set_cut_off(&mut self, is_cut_off: bool) {
        self.sweep_at = is_cut_off.then_some(Instant(0));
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
        if self.waiters.is_empty() && self.retries.is_empty() {
            return None;
        }
        let next = earlier(self.deadlines.first().map(|(at, _)| *at), self.retries.first().map(|(at, _)| *at));
        earlier(next, self.sweep_at)
    }

    /// Adds a waiter, whose first attempt is due before all else.
    pub(super) fn add(&mut self, now: Instant, origin: O, tasks: &[Task<'_>], timeout: Duration) {
        let part = |task: &Task<'_>| {
            let carried = (task.command.op == Op::Carry).then(|| Carried::read(&task.command)).flatten();
            let fence = carried.and_then(|(carried, _)| carried.fence);
            let first_step = if tasks.len() > 2 { FirstStep::Probe } else { FirstStep::Attempt };
            let command = waiting::first_attempt(&task.command.executed());
            Part { command, fence, after: task.after, first_step, empty_at: None }
        };
        self.last_number += 1;
        let (number, deadline) = (self.last_number, now.saturating_add(timeout));
        let (parts, level) = (tasks.iter().map(part).collect(), tasks.first().map_or(Level::Commit, |task| task.level));
        self.waiters.insert(number, Waiter::new(now, Some(origin), (parts, level), deadline));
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
        if self.sweep_at.is_some_and(|at| at <= host.now()) {
            self.sweep_at = Some(host.now().saturating_add(SWEEP_EVERY));
            self.waiters.values_mut().for_each(|waiter| waiter.abandon_if_late(host));
        }
    }

    /// Lets the chosen waiters time out, unless they have an attempt. Returns those without a timeout, which get no answer.
    pub(super) fn unblock(&mut self, host: &mut impl Host<O>, is_chosen: impl Fn(O) -> bool) -> Vec<(O, Slot)> {
        let numbers = self.deadlines.iter().map(|(_, number)| *number);
        let chosen: Vec<u64> = numbers.filter(|number| self.waiters[number].origin.is_some_and(&is_chosen)).collect();
        let mut endless = Vec::new();
        for number in chosen {
            if let Some(waiter) = self.waiters.get_mut(&number).filter(|waiter| waiter.deadline == Instant(u64::MAX))
                && let Some(origin) = waiter.origin.take()
            {
                host.set_blocked(origin, false);
                endless.push((origin, slot_of(waiter.parts[0].command.command().key)));
            }
            self.time_out(host, number);
        }
        endless
    }

    /// Ends the first chosen waiter that has no attempt, without an answer.
    pub(super) fn interrupt(&mut self, host: &mut impl Host<O>, is_chosen: impl Fn(O) -> bool) -> Option<O> {
        let mut numbers = self.deadlines.iter().map(|(_, number)| *number);
        let number = numbers.find(|number| self.waiters[number].origin.is_some_and(&is_chosen))?;
        let origin = self.waiters.get_mut(&number)?.origin.take()?;
        host.set_blocked(origin, false);
        self.time_out(host, number);
        Some(origin)
    }

    /// Refuses the waiters without an attempt.
    pub(super) fn stop(&mut self, host: &mut impl Host<O>) {
        while let Some(&(_, number)) = self.deadlines.first() {
            self.finish(host, number, &stopping().into());
        }
    }

    pub(super) fn take_due(&mut self, host: &impl Host<O>, node: NodeId) -> Option<Due> {
        loop {
            let due = match self.due.pop_front()? {
                Errand::Attempt(number) => self.attempt_of(number),
                Errand::Read(queue) => self.read_of(host.now(), Holder { node, cpu: host.cpu_id(), queue }),
                Errand::Probe(number, part) => {
                    Some(self.waiters[&number].parts[part].probe(Errand::Probe(number, part)))
                }
                Errand::Release => self.releases.pop_front().map(|it| Due::read(Errand::Release, &it.command())),
            };
            if due.is_some() {
                return due;
            }
        }
    }

    fn attempt_of(&mut self, number: u64) -> Option<Due> {
        let Waiter { parts, level, attempt, .. } = self.waiters.get_mut(&number)?;
        let attempt = attempt.as_ref()?;
        let part = &mut parts[attempt.part];
        let (slot, after) = (slot_of(part.command.command().key), core::mem::take(&mut part.after));
        let command =
            if part.is_write() { part.claim(attempt.queue.is_some()) } else { part.command.as_bytes().to_vec() };
        Some(Due { errand: Errand::Attempt(number), slot, command, level: *level, after })
    }

    fn read_of(&mut self, now: Instant, holder: Holder) -> Option<Due> {
        let number = holder.queue;
        let queue = self.queues.get_mut(&number)?;
        let Some(last) = queue.members.last().map(|last| &self.waiters[last]) else {
            queue.has_read = false;
            self.review(number);
            return None;
        };
        let patience = last.deadline.since(now).clamp(RETRY_AFTER, RENEWAL);
        let idle = queue.members.iter().map(|member| &self.waiters[member]).filter(|waiter| waiter.attempt.is_none());
        let listed = idle.take(self.listed_max).map(|it| Listed { waited: now.since(it.since), wanted: it.wanted });
        queue.reservation = holder.reserve(&queue.condition.command(), listed);
        let condition = queue.reservation.as_ref().unwrap_or(&queue.condition).command();
        Some(Due::read(Errand::Read(number), &Command { time: nanos(patience).cast_signed(), ..condition }))
    }

    pub(super) fn record(&mut self, host: &mut impl Host<O>, errand: Errand, response: &Response<'_>) {
        match errand {
            Errand::Attempt(number) => self.record_attempt(host, number, response),
            Errand::Read(number) => self.record_read(host, number, response),
            Errand::Probe(number, part) => self.record_probe(host, (number, part), response),
            // A reservation also ends by itself.
            Errand::Release => {}
        }
    }

    fn record_probe(&mut self, host: &mut impl Host<O>, (number, part): (u64, usize), response: &Response<'_>) {
        let waiter = self.waiters.get_mut(&number).expect("a waiter outlives its probes");
        let answer = if let Response::Done(_, answer) = response { Answer::read(answer) } else { None };
        let is_empty = matches!(answer, Some((Answer::Int(0), _)));
        waiter.parts[part].first_step = if is_empty { FirstStep::Done } else { FirstStep::Attempt };
        waiter.probe_count -= 1;
        if waiter.probe_count == 0 {
            self.proceed(host, number);
        }
    }

    fn record_read(&mut self, host: &mut impl Host<O>, number: u64, response: &Response<'_>) {
        let answer = if let Response::Done(_, answer) = response { Answer::read(answer) } else { None };
        let ready_count = match answer {
            Some((Answer::Int(count), _)) => usize::try_from(count).ok(),
            Some(_) if waiting::is_next_read(&self.queues[&number].condition.command()) => Some(usize::MAX),
            _ => None,
        };
        let entries = match *response {
            Response::Done(at, answer) if waiting::has_entries(answer) => Some((at, answer)),
            Response::Done(..) | Response::Accepted(_) | Response::Failed(_) => None,
        };
        let mut shared_entries: Option<Arc<[u8]>> = None;
        let (mut left, mut next) = (ready_count.unwrap_or(0), 0);
        // If there is nothing to serve, all members are checked for clients that have left.
        let visits_all = left == 0;
        while let Some(&member) = self.queues[&number].members.range(next..).next().filter(|_| visits_all || left > 0) {
            next = member + 1;
            let waiter = self.waiters.get_mut(&member).expect("members wait");
            let fresh = entries.filter(|(at, _)| waiter.parts[waiter.queues[&number]].was_empty_before(*at));
            if waiter.attempt.is_some() && !planted::is(bugs::TWO_CLAIMS) {
                continue;
            } else if waiter.origin.is_some_and(|origin| host.has_left(origin, true)) && waiter.attempt.is_none() {
                self.time_out(host, member);
            } else if matches!(response, Response::Failed(failed) if is_panic(&failed.text))
                || (fresh.is_some() && waiter.queues.len() == 1)
            {
                self.finish(host, member, response);
            } else if left > 0 {
                left -= 1;
                waiter.woken_by =
                    fresh.map(|(at, answer)| (at, Arc::clone(shared_entries.get_or_insert_with(|| answer.into()))));
                waiter.attempt = Some(Pending::new(host.now(), waiter.queues[&number], Some(number)));
                self.deadlines.remove(&(waiter.deadline, member));
                self.queues.entry(number).and_modify(|queue| queue.attempt_count += 1);
                self.due.push_back(Errand::Attempt(member));
            }
        }
        if ready_count.is_none() {
            self.queues.entry(number).and_modify(|queue| queue.reservation = None);
            self.retries.insert((host.now().saturating_add(10 * RETRY_AFTER), Errand::Read(number)));
            return;
        }
        self.queues.entry(number).and_modify(|queue| queue.has_read = false);
        self.review(number);
    }

    /// Keeps I2 for a queue, or removes it if it is empty.
    fn review(&mut self, number: u64) {
        let Some(queue) = self.queues.get_mut(&number).filter(|queue| !queue.has_read && queue.attempt_count == 0)
        else {
            return;
        };
        if queue.members.is_empty() {
            self.numbers.remove(queue.condition.as_bytes());
            self.due.extend(queue.reservation.is_some().then_some(Errand::Release));
            self.releases.extend(queue.reservation.take());
            self.queues.remove(&number);
        } else if queue.members.iter().any(|member| self.waiters[member].attempt.is_none()) {
            queue.has_read = true;
            self.due.push_back(Errand::Read(number));
        }
    }

    fn record_attempt(&mut self, host: &mut impl Host<O>, number: u64, response: &Response<'_>) {
        let (now, Some(waiter)) = (host.now(), self.waiters.get_mut(&number)) else { return };
        let Some(attempt) = waiter.attempt else { return };
        let has_left = waiter.is_abandoned || waiter.origin.is_some_and(|origin| host.has_left(origin, true));
        if let Response::Failed(failed) = response {
            if failed.may_have_run && waiter.parts[attempt.part].is_write() {
                let text =
                    format!("UNKNOWN an element may have been popped; the last attempt failed with: {}", failed.text);
                return self.finish(host, number, &Failed::unknown(Code::Timeout, text).into());
            }
            let is_passing =
                !matches!(failed.code, Code::OutOfMemory | Code::TooLarge | Code::CrossSlot | Code::NotBuilt);
            let is_giving_back = waiter.origin.is_none() && !waiter.is_abandoned;
            let is_wanted = is_giving_back || (is_passing && now < waiter.deadline && !has_left);
            if is_wanted && now < attempt.until && !is_panic(&failed.text) {
                self.retries.insert((now.saturating_add(RETRY_AFTER), Errand::Attempt(number)));
                return;
            }
        }
        let (Pending { part, .. }, Response::Done(at, answer)) = (attempt, response) else {
            return self.finish(host, number, response);
        };
        if let Some((woken_at, entries)) = waiter.woken_by.take().filter(|_| !has_left && !waiting::has_entries(answer))
        {
            return self.finish(host, number, &Response::Done(woken_at, &entries));
        }
        match Attempt::of(answer) {
            Attempt::Result if has_left => return self.give_back(host, number, part, answer),
            Attempt::Result => return self.finish(host, number, response),
            Attempt::Resolved(command) => waiter.parts[part].command = command,
            Attempt::Nothing => {}
        }
        waiter.parts[part].first_step = FirstStep::Done;
        waiter.parts[part].empty_at = Some(*at);
        self.end_attempt(number);
        self.proceed(host, number);
    }

    /// Has a waiter that has found nothing so far try its next part, wait or time out.
    fn proceed(&mut self, host: &mut impl Host<O>, number: u64) {
        let waiter = self.waiters.get_mut(&number).expect("the caller has looked it up");
        match waiter.parts.iter().position(|part| part.first_step != FirstStep::Done) {
            _ if waiter.is_abandoned => self.time_out(host, number),
            _ if waiter.origin.is_some_and(|origin| host.has_left(origin, true)) => self.time_out(host, number),
            None if waiter.deadline <= host.now() => self.time_out(host, number),
            None => self.wait(host, number),
            Some(next) if waiter.parts[next].first_step == FirstStep::Attempt => {
                waiter.attempt = Some(Pending::new(host.now(), next, None));
                self.due.push_back(Errand::Attempt(number));
            }
            Some(next) => {
                let parts = next..waiter.parts.len().min(next + PROBES_MAX);
                waiter.probe_count = parts.len();
                self.due.extend(parts.map(|part| Errand::Probe(number, part)));
            }
        }
    }

    fn end_attempt(&mut self, number: u64) {
        let waiter = self.waiters.get_mut(&number).expect("the caller has looked it up");
        let Some(Pending { queue, .. }) = waiter.attempt.take() else { return };
        queue.map(|queue| self.queues.entry(queue).and_modify(|queue| queue.attempt_count -= 1));
    }

    /// Has a waiter without an attempt wait for the conditions of all its parts.
    fn wait(&mut self, host: &mut impl Host<O>, number: u64) {
        let waiter = self.waiters.get_mut(&number).expect("the caller has looked it up");
        waiter.wanted = waiting::wanted_by(&waiter.parts[0].command.command());
        let parts = waiter.parts.iter().enumerate();
        // The leader holds back the answer to a coherent read, and this read is shared.
        let wants_entries = waiter.level != Level::Coherent;
        let conditions_of = |command: Command<'_>| {
            let next_reads = wants_entries.then(|| waiting::next_reads(&command)).flatten();
            next_reads.unwrap_or_else(|| waiting::conditions(&command))
        };
        let conditions =
            parts.flat_map(|(at, part)| conditions_of(part.command.command()).into_iter().map(move |it| (at, it)));
        let conditions: Vec<_> = if waiter.queues.is_empty() { conditions.collect() } else { Vec::new() };
        waiter.origin.filter(|_| !conditions.is_empty()).inspect(|origin| host.set_blocked(*origin, true));
        for (part, condition) in conditions {
            let queue = *self.numbers.entry(condition.as_bytes().to_vec()).or_insert_with(|| {
                self.last_number += 1;
                let queue =
                    Queue { condition, members: BTreeSet::new(), attempt_count: 0, has_read: false, reservation: None };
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
            let parts =
                vec![Part { command, fence, after: LogIndex(0), first_step: FirstStep::Attempt, empty_at: None }];
            self.waiters.insert(self.last_number, Waiter::new(host.now(), None, (parts, level), Instant(0)));
            self.due.push_back(Errand::Attempt(self.last_number));
        }
    }

    fn time_out(&mut self, host: &mut impl Host<O>, number: u64) {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).null_array();
        self.finish(host, number, &Response::of_node(&answer));
    }

    fn finish(&mut self, host: &mut impl Host<O>, number: u64, response: &Response<'_>) {
        self.end_attempt(number);
        let waiter = self.waiters.remove(&number).expect("the caller has looked it up");
        self.deadlines.remove(&(waiter.deadline, number));
        for queue in waiter.queues.keys() {
            self.queues.entry(*queue).and_modify(|queue| _ = queue.members.remove(&number));
            self.review(*queue);
        }
        waiter.respond(host, response);
    }
}

impl<O: Copy> Waiter<O> {
    /// Creates one that attempts its first part.
    fn new(now: Instant, origin: Option<O>, (parts, level): (Vec<Part>, Level), deadline: Instant) -> Self {
        let attempt = Some(Pending::new(now, 0, None));
        Self {
            origin,
            is_abandoned: false,
            parts,
            level,
            since: now,
            deadline,
            wanted: 1,
            queues: BTreeMap::new(),
            attempt,
            probe_count: 0,
            woken_by: None,
        }
    }

    fn respond(&self, host: &mut impl Host<O>, response: &Response<'_>) {
        let Some(origin) = self.origin else { return };
        let effect = if self.parts[0].is_write() { Effect::Write } else { Effect::None };
        if !self.queues.is_empty() {
            host.set_blocked(origin, false);
        }
        host.respond(origin, effect, response);
    }

    /// Answers a client whose attempt or probes have outlasted its timeout. What the attempt still pops is given back.
    fn abandon_if_late(&mut self, host: &mut impl Host<O>) {
        let is_busy = self.attempt.is_some() || self.probe_count > 0;
        if self.origin.is_none() || !is_busy || host.now().since(self.deadline) < SWEEP_EVERY {
            return;
        }
        // A claim that is only due is still sent.
        let failed = if self.attempt.is_some_and(|attempt| self.parts[attempt.part].is_write()) {
            let text =
                "UNKNOWN an element may have been popped: this node cannot reach most others; connect to another node";
            Failed::unknown(Code::Timeout, text)
        } else {
            Failed::refused(
                Code::Unavailable,
                "UNAVAILABLE this node cannot reach most others; connect to another node",
            )
        };
        self.respond(host, &failed.into());
        (self.origin, self.is_abandoned) = (None, true);
    }
}

impl Part {
    fn is_write(&self) -> bool {
        self.command.command().op.is_write()
    }

    /// Encodes its write as a claim. `is_woken`: a condition has held for its waiter.
    fn claim(&self, is_woken: bool) -> Vec<u8> {
        let claim = Hints { is_woken, is_only_copy: true }.claim(&self.command.command());
        if self.fence.is_none() {
            return claim.as_bytes().to_vec();
        }
        let mut bytes = Vec::new();
        Carried { fence: self.fence, request: None }.around(claim.as_bytes()).encode_into(&mut bytes);
        bytes
    }

    /// Whether an attempt has found nothing before `at`. A shared read can be older than a waiter, and must not answer it then.
    fn was_empty_before(&self, at: Position) -> bool {
        self.empty_at.is_some_and(|empty| (empty.group, empty.loss_gen) == (at.group, at.loss_gen) && empty.id < at.id)
    }

    /// Returns the read that counts how many of its keys exist.
    fn probe(&self, errand: Errand) -> Due {
        let (command, mut keys) = (self.command.command(), Vec::new());
        command.descriptor().keys.of(&command).for_each(|key| push_item(&mut keys, key));
        Due { after: self.after, ..Due::read(errand, &Command { value: &keys, ..Command::new(Op::Exists, b"") }) }
    }
}

impl Due {
    fn read(errand: Errand, read: &Command<'_>) -> Self {
        let mut command = Vec::new();
        read.encode_into(&mut command);
        Self { errand, slot: slot_of(read.routing_key()), command, level: Level::Commit, after: LogIndex(0) }
    }
}

impl Pending {
    fn new(now: Instant, part: usize, queue: Option<u64>) -> Self {
        Self { part, queue, until: now.saturating_add(RETRY_FOR) }
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;
    use crate::base::ids::GroupId;
    use crate::config::Config;
    use crate::group::output::{Output, Token};
    use crate::shard::router::Retry;
    use crate::shard::{Changed, Source, versions};
    use crate::testing::cluster::{Cluster, End};
    use crate::testing::collections::command;

    /// One client of a node without connections.
    #[derive(Default)]
    struct Client {
        now: Instant,
        /// Each error; `None` for another reply.
        replies: Vec<Option<Failed>>,
    }

    impl Host<()> for Client {
        type Link = ();

        fn now(&self) -> Instant {
            self.now
        }
        fn wall_clock_ns(&self) -> u64 {
            1
        }
        fn answer_bytes_max(&self) -> usize {
            usize::MAX
        }
        fn link_to(&self, _: NodeId, _: GroupId) -> Option<()> {
            None
        }
        fn is_congested(&self, (): ()) -> bool {
            false
        }
        fn forward(&mut self, (): (), _: Token, _: &Task<'_>) -> bool {
            false
        }
        fn send_query(&mut self, (): (), _: &Command<'_>) {}
        fn retry_reads(&mut self) {}
        fn perform(&mut self, _: Output<'_>) {}
        fn perform_versions(&mut self, _: versions::Output) {}
        fn respond(&mut self, (): (), _: Effect, response: &Response<'_>) {
            self.replies.push(if let Response::Failed(failed) = response { Some(failed.clone()) } else { None });
        }
        fn retry_policy(&self, (): ()) -> Retry {
            Retry::Never
        }
        fn has_left(&self, (): (), _: bool) -> bool {
            false
        }
        fn changed(&mut self, _: &Changed<'_>) {}
        fn count(&mut self, _: Source) {}
    }

    fn execute(cluster: &mut Cluster, bytes: &[u8]) -> Vec<u8> {
        let token = cluster.submit(Command::decode(bytes).expect("a valid command"));
        cluster.run_for(2);
        let Some(End::Done(_, answer)) = cluster.end(token) else { panic!("{}", cluster.told(token)) };
        answer.clone()
    }

    #[test]
    fn a_shared_read_answers_only_a_waiter_that_has_found_nothing_before_it() {
        let mut cluster = Cluster::start(3, 1, 3, 2, Config::default());
        cluster.run_for(5);
        let (read, blocked) = (command("xread streams s 0-0"), command("xread block 1000 streams s 0-0"));
        let nothing = execute(&mut cluster, read.as_bytes());
        execute(&mut cluster, command("xadd s 1-1 f v").as_bytes());
        let entries = execute(&mut cluster, read.as_bytes());
        for (read_at, reply_count) in [(9, 0), (10, 0), (11, 1)] {
            let (mut client, mut blocking) = (Client::default(), Blocking::new(cluster.engine(NodeId(1)).settings()));
            let task = Task::new(GroupId(0), slot_of(b"s"), blocked.as_bytes());
            blocking.add(client.now, (), &[task], Duration::from_secs(1));
            for (index, answer) in [(10, &nothing), (read_at, &entries)] {
                let id = crate::base::ids::EntryId { epoch: crate::base::ids::Epoch(1), index: LogIndex(index) };
                let errand = blocking.take_due(&client, NodeId(2)).unwrap().errand;
                let at = Position { group: GroupId(0), loss_gen: 0, id };
                blocking.record(&mut client, errand, &Response::Done(at, answer));
            }
            assert_eq!(client.replies.len(), reply_count, "{read_at}");
        }
    }

    #[test]
    fn a_pop_keeps_its_timeout_at_a_node_that_is_cut_off_and_its_late_result_is_given_back() {
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
        let mut cluster = Cluster::start(3, 1, 3, 2, config);
        cluster.run_for(5);
        execute(&mut cluster, command("rpush q first last").as_bytes());
        let (pop, list) = (command("brpop q 1"), command("lrange q 0 -1"));
        let before = execute(&mut cluster, list.as_bytes());

        let (mut client, mut blocking) = (Client::default(), Blocking::<()>::new(cluster.engine(NodeId(1)).settings()));
        let task = Task::new(GroupId(0), slot_of(b"q"), pop.as_bytes());
        blocking.add(client.now, (), &[task], Duration::from_secs(1));
        let claim = blocking.take_due(&client, NodeId(2)).unwrap();
        let popped = execute(&mut cluster, &claim.command);
        assert_ne!(execute(&mut cluster, list.as_bytes()), before);

        blocking.set_cut_off(true);
        while client.replies.is_empty() {
            client.now = blocking.wake_at().unwrap();
            blocking.advance(&mut client);
        }
        assert_eq!(client.now, Instant(1_100_000_000));

        blocking.record(&mut client, claim.errand, &Response::of_node(&popped));
        let push = blocking.take_due(&client, NodeId(2)).unwrap();
        let pushed = execute(&mut cluster, &push.command);
        blocking.record(&mut client, push.errand, &Response::of_node(&pushed));
        assert_eq!((execute(&mut cluster, list.as_bytes()), blocking.len()), (before, 0));
        assert!(matches!(client.replies[..], [Some(Failed { may_have_run: true, .. })]));
    }
}
