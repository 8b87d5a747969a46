//! Wait queues for blocking lease requests and for blocking reads.
//!
//! The queues are not replicated. When a lease may be free, the leader *calls* the first waiter by appending its
//! request. If the lease turns out to be taken when that entry is applied, the waiter returns to its old position.
//! Waiters thus get a lease in arrival order, and it runs from the grant. On a leader change, queued requests are
//! refused without effect, and are retried at the new leader.
//!
//! # Invariants
//! *Single reply*: a waiter completes exactly once: it is queued, called or gone.
//!
//! # Time and units
//! The leader's monotonic clock. Each waiter has its own timeout and timer.
//!
//! # Bounds
//! Half of `waiters_max` over all groups. Further requests are refused with `OVERLOAD`.

mod reservations;
mod shares;

use core::hash::{Hash, Hasher};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{LogIndex, Slot};
use crate::base::planted;
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::group::output::{Bottleneck, Ended, Refusal, Token};
use crate::group::waiting::ReadWaiter;
use crate::machine::answer::AnswerSink;
use crate::machine::carried::Carried;
use crate::machine::collections::waiting::Holder;
use crate::machine::command::{Change, Command, Op, changes_of};
use crate::machine::growth::growth_max;
use crate::machine::leases::lease::{LeaseChange, LeaseNews, LeaseVerb};
use crate::machine::module::Notice;
use crate::storage::log::LogFull;
use crate::util::id_map::IdMap;
use crate::util::lazy_box::Empty;
use crate::util::wheel::TimerId;

use super::NewEntry;
use super::admission::RETRY_AFTER;
use super::applying::ANSWER_BYTES_PER_TURN;
use crate::group::{Leading, Level, Request, Shared, Submitted, Timer};
use reservations::Reservations;

/// What is waited for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum What {
    /// That a resource is free.
    Lease(Slot, Vec<u8>),
    /// That a module wakes a topic: key and topic.
    Topic(Slot, Vec<u8>, Vec<u8>),
}

/// The wait queues of one group's leader.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct WaitQueues {
    queues: BTreeMap<What, WaitQueue>,
    /// By number, in the order in which they came.
    waiters: BTreeMap<u64, Waiter>,
    /// Called waiters, by the index of their entry.
    called: IdMap<LogIndex, (u64, Waiter)>,
    /// Resources that may have become free.
    freed: Vec<What>,
    /// When to retry `freed` after the log was full.
    retry_at: Option<Instant>,
    /// The log had no room for the last one that was called.
    full: Option<LogFull>,
    next: u64,
    pub(super) reservations: Reservations,
}

/// The queue for one resource or topic. Removed when it is empty.
#[derive(Debug, Default, Hash)]
struct WaitQueue {
    waiting: BTreeSet<u64>,
    /// Called waiters whose entries are not applied yet: one, plus any repeated requests of the holder.
    called: usize,
}

#[derive(Debug)]
struct Waiter {
    what: What,
    token: Token,
    deadline: Instant,
    /// Set while it is queued.
    timer: Option<TimerId>,
    command: Vec<u8>,
    level: Level,
}

/// Omits the timer id: the deadline determines behaviour.
impl Hash for Waiter {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { what, token, deadline, timer: _, command, level } = self;
        (what, token, deadline, command, *level as u8).hash(state);
    }
}

impl Waiter {
    fn command(&self) -> Command<'_> {
        Command::decode(&self.command).expect("checked before it waited")
    }
}

impl What {
    fn slot(&self) -> Slot {
        match self {
            Self::Lease(slot, _) | Self::Topic(slot, ..) => *slot,
        }
    }
}

impl Empty for WaitQueues {
    const EMPTY: &'static Self = &Self {
        queues: BTreeMap::new(),
        waiters: BTreeMap::new(),
        called: IdMap::new(),
        freed: Vec::new(),
        retry_at: None,
        full: None,
        next: 0,
        reservations: Reservations::EMPTY,
    };
}

impl WaitQueues {
    /// Returns how many wait, those who were called not included: they wait for their entries as all writes do.
    pub(in crate::group) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(in crate::group) fn next_alarm(&self) -> Option<Instant> {
        earlier(self.retry_at, self.reservations.next_alarm())
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn add(&mut self, number: u64, waiter: Waiter) {
        self.queues.entry(waiter.what.clone()).or_default().waiting.insert(number);
        self.waiters.insert(number, waiter);
    }

    /// Removes a waiter from its queue.
    fn take(&mut self, number: u64) -> Option<Waiter> {
        let waiter = self.waiters.remove(&number)?;
        self.queues.get_mut(&waiter.what).expect("a waiter has a queue").waiting.remove(&number);
        self.tidy(&waiter.what);
        Some(waiter)
    }

    fn tidy(&mut self, what: &What) {
        if self.queues.get(what).is_some_and(|queue| queue.waiting.is_empty() && queue.called == 0) {
            self.queues.remove(what);
        }
    }

    fn first(&self, what: &What) -> Option<u64> {
        self.queues.get(what)?.waiting.first().copied()
    }

    fn on_called(&mut self, index: LogIndex, number: u64, waiter: Waiter) {
        self.queues.entry(waiter.what.clone()).or_default().called += 1;
        self.called.insert(index, (number, waiter));
    }

    /// Takes the called waiter of the entry being applied.
    pub(in crate::group) fn take_called(&mut self, index: LogIndex) -> Option<Called> {
        if self.called.is_empty() {
            return None;
        }
        let (number, waiter) = self.called.remove(&index)?;
        self.queues.get_mut(&waiter.what).expect("a called waiter has a queue").called -= 1;
        self.tidy(&waiter.what);
        Some(Called { number, waiter })
    }

    /// Returns a waiter that did not get the lease to its old position.
    pub(in crate::group) fn put_back(&mut self, called: Called, arm: impl FnOnce(Instant, u64) -> TimerId) {
        let Called { number, mut waiter } = called;
        waiter.timer = Some(arm(waiter.deadline, number));
        self.add(number, waiter);
    }

    /// Takes all queued waiters.
    pub(in crate::group) fn drain(&mut self) -> impl Iterator<Item = (Token, Option<TimerId>)> {
        let Self { waiters, .. } = core::mem::take(self);
        waiters.into_values().map(|waiter| (waiter.token, waiter.timer))
    }
}

/// A waiter whose lease request has been appended.
pub(in crate::group) struct Called {
    number: u64,
    waiter: Waiter,
}

impl Called {
    pub(in crate::group) fn is(&self, token: Token) -> bool {
        self.waiter.token == token
    }

    pub(in crate::group) fn command(&self) -> Command<'_> {
        self.waiter.command()
    }
}

/// Whether a command gives up a lease if its token is right.
pub(in crate::group) fn gives_up_lease(command: &Command<'_>) -> bool {
    let gives_up = |command: &Command<'_>| {
        command.op == Op::Lease && matches!(LeaseVerb::of(command), Some(LeaseVerb::Release | LeaseVerb::Discard))
    };
    command.op == Op::Carry && Carried::read(command).is_some_and(|(_, inner)| gives_up(&inner))
}

/// Refuses if the wait queues are full.
fn check_queue_capacity(shared: &Shared) -> Result<(), Refusal> {
    let has_room = shared.parked_count < shared.settings.waiters_max.div_ceil(2);
    let refusal = Refusal::Overload { what: Bottleneck::Waiters, retry_after: RETRY_AFTER };
    if has_room { Ok(()) } else { Err(refusal) }
}

impl Leading<'_> {
    /// Takes a request for a lease that waits until it is free; the log has room for it.
    #[cold]
    pub(in crate::group) fn submit_blocking(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let what = What::Lease(request.slot, command.key.to_vec());
        // The holder may have lost its token, and must not queue for its own lease.
        let has_to_wait = match self.replica.state.is_leased_to_requester(request.slot, command) {
            Some(is_his) => !is_his,
            None => self.leader.wait_queues.queues.contains_key(&what),
        };
        let deadline = now.saturating_add(Duration::from_nanos(command.patience_ns()));
        let Request { token, command, level, .. } = *request;
        let waiter = Waiter { what, token, deadline, timer: None, command: command.to_vec(), level };
        let number = self.leader.wait_queues.number();
        if has_to_wait {
            check_queue_capacity(shared)?;
            self.park(shared, number, waiter);
        } else if self.call(shared, now, number, waiter).is_err() {
            return Ok(Submitted::LogFull);
        }
        Ok(Submitted::Taken)
    }

    fn park(&mut self, shared: &mut Shared, number: u64, mut waiter: Waiter) {
        waiter.timer = Some(shared.timers.arm(waiter.deadline, Timer::WaitQueue(self.config.group, number)));
        self.leader.wait_queues.add(number, waiter);
        shared.parked_count += 1;
    }

    /// Appends a waiter's lease request.
    fn call(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        number: u64,
        waiter: Waiter,
    ) -> Result<(), (Waiter, LogFull)> {
        let (slot, body) = (waiter.what.slot(), [&waiter.command[..]]);
        let growth = growth_max(&waiter.command());
        let entry = NewEntry::command(slot, &body, growth);
        let id = match self.append_for(shared, now, waiter.token, &entry) {
            Ok(id) => id,
            Err(full) => return Err((waiter, full)),
        };
        let deadline = now.saturating_add(shared.settings.request_timeout);
        self.leader.waiting.add_write(id.index, waiter.token, deadline);
        self.leader.wait_queues.on_called(id.index, number, waiter);
        shared.waiter_count += 1;
        Ok(())
    }

    /// Calls the first waiter for a resource whose lease the last appended entry ends.
    pub(in crate::group) fn call_next(&mut self, shared: &mut Shared, now: Instant, slot: Slot, resource: &[u8]) {
        if !self.leader.wait_queues.queues.is_empty() {
            self.call_first(shared, now, What::Lease(slot, resource.to_vec()));
        }
    }

    fn call_first(&mut self, shared: &mut Shared, now: Instant, what: What) {
        let (group, queues) = (self.config.group, &mut self.leader.wait_queues);
        // Their senders have been told that they were not executed.
        while let Some(number) = queues.first(&what)
            && shared.serials.is_fenced(group, queues.waiters[&number].token)
            && let Some(waiter) = queues.take(number)
        {
            shared.parked_count -= 1;
            waiter.timer.map(|timer| shared.timers.cancel(timer));
            shared.outputs.reply(waiter.token, Ended::Refused(Refusal::NotLeader { group, leader: shared.me.node }));
        }
        if queues.queues.get(&what).is_none_or(|queue| queue.called > 0) {
            return;
        }
        let Some((number, mut waiter)) = queues.first(&what).and_then(|number| Some((number, queues.take(number)?)))
        else {
            return;
        };
        shared.parked_count -= 1;
        if let Some(timer) = waiter.timer.take() {
            shared.timers.cancel(timer);
        }
        if let Err((waiter, full)) = self.call(shared, now, number, waiter) {
            self.park(shared, number, waiter);
            self.leader.wait_queues.freed.push(what);
            self.leader.wait_queues.retry_at = Some(now.saturating_add(RETRY_AFTER));
            self.leader.wait_queues.full = Some(full);
        }
    }

    /// Wakes the requests that the entries applied last have unblocked.
    pub(in crate::group) fn wake_notified(&mut self, shared: &mut Shared, now: Instant) {
        for LeaseNews { slot, resource, what } in self.replica.state.take_notifications() {
            let (is_freed, lease) = (
                matches!(what, LeaseChange::Released { .. } | LeaseChange::Expired { .. }),
                What::Lease(slot, resource),
            );
            if is_freed && self.leader.wait_queues.queues.contains_key(&lease) {
                self.leader.wait_queues.freed.push(lease);
            }
        }
        for notice in self.replica.state.take_notices() {
            if let Notice::Wake { key, topic } = notice {
                self.wake(shared, now, key, topic);
            }
        }
    }

    /// Answers the reads that wait for a key, if the applied entries from `first` on have brought what they wait for.
    #[inline]
    pub(in crate::group) fn wake_changed(&mut self, shared: &mut Shared, now: Instant, first: LogIndex) {
        let WaitQueues { queues, waiters, .. } = &*self.leader.wait_queues;
        if !matches!(queues.last_key_value(), Some((What::Topic(..), _))) {
            return;
        }
        let (replica, mut changed) = (&*self.replica, BTreeSet::new());
        replica.visit_until(&shared.pool, first, replica.applied.index, |entry| {
            let is_effects = Command::decode(entry.body()).is_ok_and(|command| command.is_internal());
            if is_effects && planted::is(planted::collections::EFFECTS_WAKE_NO_ONE) {
                return;
            }
            changes_of(entry, |change| {
                let (slot, key) = match change {
                    Change::Key(key) => (Some(entry.slot()), Some(key)),
                    Change::Slot => (Some(entry.slot()), None),
                    Change::Group => (None, None),
                };
                let start = What::Topic(slot.unwrap_or(Slot(0)), key.unwrap_or_default().to_vec(), Vec::new());
                let is_changed = |what: &&What| {
                    matches!(what, What::Topic(own, name, _) if slot.is_none_or(|slot| slot == *own) && key.is_none_or(|key| key == name))
                };
                changed.extend(queues.range(start..).map(|(what, _)| what).take_while(is_changed));
            });
        });
        let is_ready = |what: &&What| {
            let first = queues[*what].waiting.first().map(|number| waiters[number].command());
            first.is_some_and(|read| read.is_leaf() && read.is_extension() && replica.state.blocks_on(&read).is_none())
        };
        for what in changed.into_iter().filter(is_ready).cloned().collect::<Vec<_>>() {
            if let What::Topic(_, key, topic) = what {
                self.wake(shared, now, key, Some(topic));
            }
        }
    }

    /// Answers the reads of `key` that are blocked on `topic`, or on any topic.
    fn wake(&mut self, shared: &mut Shared, now: Instant, key: Vec<u8>, topic: Option<Vec<u8>>) {
        let queues = &self.leader.wait_queues.queues;
        if queues.is_empty() {
            return;
        }
        let first = What::Topic(slot_of(&key), key.clone(), topic.clone().unwrap_or_default());
        let is_woken = |what: &What| matches!(what, What::Topic(_, own, name) if *own == key && topic.as_ref().is_none_or(|topic| topic == name));
        let woken = queues.range(first..).take_while(|(what, _)| is_woken(what));
        for number in woken.flat_map(|(_, queue)| &queue.waiting).copied().collect::<Vec<_>>() {
            let waiter = self.leader.wait_queues.take(number).expect("it is in the line");
            waiter.timer.map(|timer| shared.timers.cancel(timer));
            shared.parked_count -= 1;
            let since = (now, self.leader.log_time(now));
            if shared.outputs.answer_bytes() <= ANSWER_BYTES_PER_TURN {
                self.answer_read(shared, since, waiter.token, &waiter.command(), waiter.level);
                continue;
            }
            // The rest are answered over the next turns, like reads that waited for a lease.
            let (token, is_coherent) = (waiter.token, waiter.level == Level::Coherent);
            let deadline = now.saturating_add(shared.settings.request_timeout);
            self.leader.waiting.add_read(ReadWaiter {
                after: LogIndex(0),
                token,
                since,
                deadline,
                command: waiter.command,
                is_coherent,
                follows_misses: false,
            });
            self.leader.has_ready_reads = true;
            shared.waiter_count += 1;
        }
    }

    /// Blocks a read if its module has no answer yet. Returns whether it did, or has answered or refused it.
    #[inline]
    pub(in crate::group) fn park_read(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        command: &Command<'_>,
    ) -> bool {
        if let Some(holder) = Holder::of(command)
            && self.try_share(shared, now, (token, level), (holder, command))
        {
            return true;
        }
        let timeout = Duration::from_nanos(command.patience_ns());
        let Some(topic) = (!timeout.is_zero()).then(|| self.replica.state.blocks_on(command)).flatten() else {
            return false;
        };
        if let Err(refusal) = check_queue_capacity(shared) {
            shared.outputs.reply(token, Ended::Refused(refusal));
            return true;
        }
        let what = What::Topic(slot_of(command.key), command.key.to_vec(), topic);
        let mut bytes = Vec::new();
        // It waits once.
        Command { time: 0, ..*command }.encode_into(&mut bytes);
        let (number, deadline) = (self.leader.wait_queues.number(), now.saturating_add(timeout));
        self.park(shared, number, Waiter { what, token, deadline, timer: None, command: bytes, level });
        true
    }

    /// Retries the calls that failed because the log was full.
    ///
    /// # Errors
    /// There is none still: the caller makes some and calls again, or leaves it for a moment.
    pub(in crate::group) fn call_again(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if let Some(queues) = self.leader.wait_queues.existing_mut() {
            queues.reservations.on_alarm(now);
        }
        if self.leader.wait_queues.full.is_some() {
            (self.leader.wait_queues.full, self.leader.wait_queues.retry_at) = (None, None);
            self.call_freed(shared, now);
        }
        self.leader.wait_queues.full.map_or(Ok(()), Err)
    }

    /// Calls the first waiter of each resource that may be free.
    pub(in crate::group) fn call_freed(&mut self, shared: &mut Shared, now: Instant) {
        let Some(queues) = self.leader.wait_queues.existing_mut() else { return };
        if queues.freed.is_empty() || queues.retry_at.is_some_and(|at| at > now) {
            return;
        }
        queues.retry_at = None;
        for what in core::mem::take(&mut queues.freed) {
            self.call_first(shared, now, what);
        }
    }

    /// Times out a waiter.
    pub(in crate::group) fn time_out_waiter(&mut self, shared: &mut Shared, now: Instant, number: u64) {
        let Some(waiter) = self.leader.wait_queues.take(number) else { return };
        shared.parked_count -= 1;
        let command = waiter.command();
        if let What::Lease(slot, _) = waiter.what {
            let replica = &*self.replica;
            return shared.outputs.done(waiter.token, |out| {
                replica.state.refuse_lease(slot, &command, &mut AnswerSink::into(out));
                replica.applied
            });
        }
        // Answer with the current state, as an ordinary read.
        let request = Request {
            token: waiter.token,
            group: self.config.group,
            slot: waiter.what.slot(),
            command: &waiter.command,
            level: waiter.level,
            after: LogIndex(0),
        };
        if let Err(refusal) = self.submit_read(shared, now, &request, &command) {
            shared.outputs.reply(waiter.token, Ended::Refused(refusal));
        }
    }
}
