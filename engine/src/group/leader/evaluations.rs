//! The leader's queue of [evaluated requests](crate::machine::extension::evaluation), and of the requests behind them.
//!
//! A request is evaluated once every entry that affects its slot is applied, or is in the slot's [`Draft`]. The requests of one
//! turn share drafts, so a busy slot runs one batch per commit. Commands whose time grows with their keys take the same way, for
//! the sake of its budget. So do a transaction that watches a key with a write in flight, and a call behind a backlog of timers,
//! which first waits in one of the [`lanes`].
//!
//! # Invariants
//! I1. Writes are appended in the order of their arrival. So is a read that must see them answered. Only the claim of a woken
//! waiter, whose connection has nothing else in flight, goes ahead: others may wait for its reservation. Entries of version
//! vectors, which no evaluation can see, neither wait for one nor make it wait. While a write waits for a load, those of
//! other connections may [pass](passing) it. A request counts as arrived when it leaves its lane.
//! I2. A queued request has had no effect, and can be refused.
//! I3. A result leaves only when its entry is applied, or if it rests on nothing but applied entries and a read lease covers
//! the arrival of its request.
//!
//! # Bounds
//! Queued requests count as waiters, and have as many bytes as the group's uncommitted entries may have, plus a large entry.
//! A [`batch`] ends with the budget. A long request runs in slices: see [`suspension`].

mod batch;
mod buffers;
mod lanes;
mod passing;
mod suspension;
mod unapplied;

use core::cell::LazyCell;
use core::panic::AssertUnwindSafe;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::admission::{LARGE_COMMAND_BYTES_MAX, broken_limit, is_versioned_write};
use super::borrows::Parts;
use super::emissions::has_machines_or_events;
use super::read_through::loads_first;
use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::planted::{self, collections as bugs};
use crate::base::scheduler::Budget;
use crate::base::time::{Instant, earlier};
use crate::group::output::{Ended, Refusal, Token};
use crate::group::waiting::{Kind, Limit, OVERLOADED, Waiter, WaiterKey, remove_first};
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::answer::Answer;
use crate::machine::classified::{Classified, RequestKind};
use crate::machine::collections::stated_len;
use crate::machine::collections::waiting::{Attempt, Hints, Holder, is_give_back};
use crate::machine::command::{Command, Op, items};
use crate::machine::extension::evaluation::{Draft, Evaluated, Evaluator, Limits, Scope};
use crate::machine::extension::revise_collections;
use crate::machine::extension::transaction::{self, Verdict};
use crate::storage::replica::{Awaited, WatchScan};
use crate::util::lazy_box::Empty;
use batch::Kept;
use buffers::Buffers;
use lanes::Lanes;
use passing::{Order, PASSED_MAX, Passing};
use suspension::Slicing;
use unapplied::Unapplied;

pub(crate) use batch::Batch;

/// How long a transaction holds up later requests while the database decides on a write to a key that it watches.
const DATABASE_WAIT_MAX: Duration = Duration::from_secs(1);
/// A command that is estimated to take longer is evaluated.
const COSTLY: Duration = Duration::from_micros(50);
/// A longer reply without effects is not logged, but waits until it can be answered as a read.
const LOGGED_READ_BYTES_MAX: usize = 64 << 10;

/// Returns why a write within an evaluated request is refused.
pub(crate) type Guard = dyn Fn(&Command<'_>) -> Option<&'static str> + Send + Sync;

/// What the groups of one CPU share for evaluations.
pub(crate) struct SharedEvaluations {
    pub(crate) evaluator: AssertUnwindSafe<Option<Arc<dyn Evaluator>>>,
    pub(crate) guard: AssertUnwindSafe<Option<Box<Guard>>>,
    /// The budget of one request.
    pub(crate) time: Duration,
    /// The groups that may have queued requests, in the order of their next batch.
    pub(crate) groups: VecDeque<GroupId>,
    /// The same for those that are left to the background job.
    pub(crate) background: VecDeque<GroupId>,
    /// Each suspended request holds a clone, however it ends.
    permits: Arc<()>,
    /// Empty between turns, and kept for its memory.
    pub(crate) batch: AssertUnwindSafe<Batch>,
    buffers: Buffers,
}

impl Default for SharedEvaluations {
    fn default() -> Self {
        let (evaluator, guard, groups, background, permits, batch, buffers) = Default::default();
        Self { evaluator, guard, time: Duration::from_millis(20), groups, background, permits, batch, buffers }
    }
}

impl core::fmt::Debug for SharedEvaluations {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("SharedEvaluations").field("groups", &self.groups).finish_non_exhaustive()
    }
}

#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Evaluations {
    queue: VecDeque<Queued>,
    lanes: Lanes,
    /// Of the queue.
    bytes: usize,
    /// Of the large requests since the queue was last empty. It may hold so much more, so that they crowd out no others.
    large_bytes: usize,
    /// The entry that the first request waits for; `None` if it waits for the read lease, a reservation or memory.
    awaited: Option<LogIndex>,
    /// Whether a transaction has waited for [`DATABASE_WAIT_MAX`] since the last settlement. No other holds up the queue then.
    is_database_stalled: bool,
    /// Whether the first request waits for a load, and so holds up no other connection.
    is_passable: bool,
    /// The arrival time of the request that has left the queue and is running.
    running_since: Option<Instant>,
    unapplied: Unapplied,
}

impl Empty for Evaluations {
    const EMPTY: &'static Self = &Self {
        queue: VecDeque::new(),
        lanes: Lanes::EMPTY,
        bytes: 0,
        large_bytes: 0,
        awaited: None,
        is_database_stalled: false,
        is_passable: false,
        running_since: None,
        unapplied: Unapplied::EMPTY,
    };
}

#[derive(Debug)]
pub(super) struct Queued {
    key: WaiterKey,
    slot: Slot,
    after: LogIndex,
    /// When it arrived.
    pub(super) since: Instant,
    /// The last entry of the log when it arrived.
    last_before: LogIndex,
    pub(super) is_evaluated: bool,
    /// Whether it waits until it can be answered without an entry.
    is_read: bool,
    is_woken: bool,
    /// The room that it needed when it last ran.
    growth: usize,
    slicing: Slicing,
    kept: Option<Box<Kept>>,
    scan: WatchScan,
}

impl core::hash::Hash for Queued {
    fn hash<H: core::hash::Hasher>(&self, state: &mut H) {
        (self.after, self.is_read).hash(state);
    }
}

/// What a queued request needs beside its turn.
#[derive(Clone, Copy)]
pub(super) struct Needs {
    evaluation: bool,
    /// The rows of read-through keys.
    keys: bool,
    /// A place in the lane of its slot.
    lane: bool,
}

/// What became of the first request.
pub(super) enum Step {
    Done,
    /// See [`Evaluations::awaited`].
    Wait(Option<LogIndex>),
    /// It waits for a row, and others may pass it.
    AwaitLoad,
    LogFull,
}

impl From<Submitted> for Step {
    fn from(submitted: Submitted) -> Self {
        if let Submitted::Taken = submitted { Self::Done } else { Self::LogFull }
    }
}

impl Evaluations {
    /// Returns how many requests are queued.
    #[inline]
    pub(in crate::group) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Whether no request is queued, or in a lane.
    #[inline]
    pub(in crate::group) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.lanes.is_empty()
    }

    /// Whether the first request can go on without further input.
    pub(in crate::group) fn is_ready(&self, applied: LogIndex) -> bool {
        !self.queue.is_empty() && self.awaited.is_some_and(|index| index <= applied)
    }

    /// Whether the first request waits for an entry at or before `index`.
    pub(super) fn awaits_through(&self, index: LogIndex) -> bool {
        !self.queue.is_empty() && self.awaited.is_some_and(|awaited| awaited > LogIndex(0) && awaited <= index)
    }

    pub(in crate::group) fn first(&self) -> Option<WaiterKey> {
        self.queue.front().map(|queued| queued.key)
    }

    /// Iterates over the queued requests, first to last.
    pub(in crate::group) fn requests(&self) -> impl Iterator<Item = (Slot, WaiterKey)> {
        self.queue.iter().map(|queued| (queued.slot, queued.key))
    }

    pub(super) fn oldest_arrival(&self) -> Option<Instant> {
        self.queue.iter().take(PASSED_MAX).map(|queued| queued.since).min()
    }

    /// Returns the arrival time of the oldest queued or running request, ignoring woken claims, which skip the queue.
    pub(super) fn backlog_since(&self) -> Option<Instant> {
        let queued = self.queue.iter().find(|queued| !queued.is_woken).map(|queued| queued.since);
        earlier(earlier(self.running_since, queued), self.lanes.renewal_since())
    }

    /// Returns when the first request arrived, if later writes have to wait for it.
    pub(super) fn blocked_since(&self) -> Option<Instant> {
        self.queue.front().filter(|_| !self.is_passable).map(|queued| queued.since)
    }

    /// Adds a request behind those that go before it (I1).
    fn push(&mut self, queued: Queued, command_len: usize) {
        let stays_ahead = |it: &Queued| it.is_woken || it.slicing.is_suspended();
        let at = if queued.is_woken { self.queue.partition_point(stays_ahead) } else { self.queue.len() };
        if at == 0 {
            self.awaited = Some(LogIndex(0));
        }
        self.bytes += command_len;
        self.queue.insert(at, queued);
    }

    /// Removes a request that has left the waiting list.
    fn remove(&mut self, key: WaiterKey, waiter: &Waiter) -> Option<Queued> {
        let (position, queued) = remove_first(&mut self.queue, |queued| queued.key == key)?;
        self.bytes -= waiter.command.len();
        if position == 0 {
            self.awaited = Some(LogIndex(0));
        }
        Some(queued)
    }

    /// Discards a request whose wait has failed (I2).
    pub(super) fn forget(&mut self, key: WaiterKey, waiter: &Waiter) {
        if self.remove(key, waiter).is_none() {
            self.lanes.remove(key);
        }
    }
}

impl Leading<'_> {
    /// Returns what a request needs if it is evaluated or may take from a reserved key, or must follow such a one (I1).
    #[inline]
    pub(super) fn must_queue(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        classified: &Classified<'_>,
        scan: &mut WatchScan,
    ) -> Option<Needs> {
        let command = classified.command;
        if is_versioned_write(command) && !planted::is(planted::versions::OPERATION_QUEUED) {
            return None;
        } else if let Some(holder) = Holder::of(command) {
            self.record_reservation(shared, now, request.slot, holder, command);
            return None;
        }
        let needs_draft =
            || self.replica.state.cost_of(command) > COSTLY || self.room(shared).check_plain_fit(command).is_err();
        let is_extension = classified.inner().is_extension();
        if is_extension && classified.kind == RequestKind::Call {
            return self.must_queue_call(shared, now, request, classified);
        }
        // A logged write to a collection holds no other commands, watches no keys, and calls no machine.
        let is_complex = is_extension && classified.kind != RequestKind::Amended;
        let is_evaluated = (is_complex && command.is_evaluated())
            || (is_extension && request.level != Level::Decided && needs_draft());
        let lane = self.needs_lane(shared, now, request, classified, is_complex);
        let is_held_back = lane || self.is_held_back(shared, now, request, command);
        let needs_keys = (is_evaluated || loads_first(command)) && shared.read_through.concerns(command);
        let waits = is_evaluated
            || needs_keys
            || is_held_back
            || self.await_events(shared, now, request.slot, request.after, command).is_some()
            || (is_complex && self.depends_on_entry(shared, request.slot, classified, scan))
            || self.leader.wait_queues.reservations().concern(request.slot, command);
        waits.then_some(Needs { evaluation: is_evaluated, keys: needs_keys, lane })
    }

    /// As [`Leading::must_queue`], for a call or upgrade. That is never evaluated, and accesses and watches no keys.
    #[inline(never)]
    fn must_queue_call(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        call: &Classified<'_>,
    ) -> Option<Needs> {
        let (command, inner) = (call.command, call.inner());
        let lane = self.needs_lane(shared, now, request, call, true);
        let is_held_back = lane || self.is_held_back(shared, now, request, command);
        let needs_keys = shared.read_through.concerns(command);
        let waits = needs_keys
            || is_held_back
            || (has_machines_or_events(&shared.settings, &self.replica.state)
                && self.leader.emissions.follows_switch(self.replica, inner))
            || self.timers().awaited_clock(inner).is_some()
            || self.leader.wait_queues.reservations().concern(request.slot, command);
        waits.then_some(Needs { evaluation: false, keys: needs_keys, lane })
    }

    /// Queues a request that [must wait](Leading::must_queue).
    pub(super) fn enqueue(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        needs: Needs,
        scan: WatchScan,
    ) -> Result<(), Refusal> {
        self.check_quorum(shared)?;
        let concerned = needs.keys.then_some(command);
        let (evaluations, Request { token, slot, level, after, .. }) = (&*self.leader.evaluations, *request);
        shared.waiting.check(if needs.lane { Limit::Half } else { evaluations.limit() })?;
        let large_bytes = if evaluations.queue.is_empty() { 0 } else { evaluations.large_bytes };
        let bytes = if needs.lane { evaluations.lanes.bytes() } else { evaluations.bytes };
        if bytes > shared.settings.uncommitted_bytes_max() + large_bytes {
            return Err(OVERLOADED);
        } else if evaluations.queue.is_empty() && !needs.lane {
            shared.evaluations.groups.push_back(self.config.group);
        }
        let (deadline, is_read) = (shared.deadline(now), !command.op.is_write());
        let (is_woken, mut command) = (Hints::of(command).is_woken, shared.evaluations.buffers.take());
        command.extend_from_slice(request.command);
        revise_collections(&mut command, shared.feature_version);
        let (command_len, slicing) = (command.len(), Slicing::default());
        let key = self.admit(shared, Waiter::new(Kind::Queued, token, deadline).with_command(command, level));
        self.leader.clock.record_delay(&self.replica.state, now, key, request);
        let last_before = self.replica.log.last();
        let queued = Queued {
            key,
            slot,
            after,
            since: now,
            last_before,
            is_evaluated: needs.evaluation,
            is_read,
            is_woken,
            growth: 0,
            slicing,
            kept: None,
            scan,
        };
        if needs.lane {
            self.join_lane(shared, now, queued);
        } else {
            self.leader.evaluations.push(queued, command_len);
            let added = if command_len > shared.settings.regular_bytes_max() { command_len } else { 0 };
            self.leader.evaluations.large_bytes = (large_bytes + added).min(LARGE_COMMAND_BYTES_MAX);
        }
        if let Some(command) = concerned {
            self.loader(shared, now).request_keys(command);
        }
        Ok(())
    }

    /// Whether a request must wait, whatever it needs itself: behind queued ones (I1), or for memory.
    #[inline]
    fn is_held_back(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> bool {
        // The first request may be waiting for this very settlement.
        if command.op == Op::Settle && !self.leader.evaluations.is_suspended() {
            self.leader.evaluations.is_database_stalled = false;
            return false;
        }
        let overtakes = planted::is(bugs::QUEUE_OVERTAKEN)
            || (planted::is(bugs::WRITTEN_BETWEEN_SLICES) && self.leader.evaluations.is_suspended());
        let follows = self.leader.evaluations.len() > 0
            && (command.op.is_write()
                || request.after > self.replica.log.last()
                || self.disturbs_suspended(shared, now, request.slot, command))
            && !overtakes;
        follows || self.room(shared).missing(command, request.level).is_some()
    }

    /// Whether [`Leading::await_entry`] would have a new extension command wait.
    #[inline]
    fn depends_on_entry(&self, shared: &Shared, slot: Slot, request: &Classified<'_>, scan: &mut WatchScan) -> bool {
        self.replica.awaited_by_watches(&shared.pool, slot, request.command, scan).is_some()
            || self.timers().awaited_clock(request.inner()).is_some()
            || self.awaited_by_resume(shared, slot, request.command).is_some()
    }

    /// Has the first request wait for the writes in flight to the keys that it watches, or for the due timers of its instance.
    fn await_entry(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Classified<'_>,
        queued: &mut Queued,
    ) -> Result<Option<Step>, Refusal> {
        let (command, inner) = (request.command, request.inner());
        if let Some(step) = self.await_events(shared, now, queued.slot, queued.after, command) {
            return Ok(Some(step));
        }
        let waited = now.since(queued.since);
        match self.replica.awaited_by_watches(&shared.pool, queued.slot, command, &mut queued.scan) {
            Some(Awaited::Entry(index)) => Ok(Some(Step::Wait(Some(index)))),
            Some(Awaited::Database) => {
                self.leader.evaluations.is_database_stalled |= waited > DATABASE_WAIT_MAX;
                if self.leader.evaluations.is_database_stalled && self.leader.evaluations.len() > 0 {
                    return Err(OVERLOADED);
                }
                self.leader.replication.keep_lease(shared, self.config, now);
                Ok(Some(Step::Wait(None)))
            }
            None => {
                // A slow group logs one step after another. A later step matters only if, without it, the wall time of
                // the applied state is before the request's arrival.
                if let Some(last) = self.timers().awaited_clock(inner) {
                    let is_behind =
                        Duration::from_nanos(self.leader.clock.unapplied_downtime_ns(&self.replica.state)) > waited;
                    let awaited = if is_behind { last } else { queued.last_before };
                    if awaited > self.replica.applied.index {
                        return Ok(Some(Step::Wait(Some(awaited))));
                    }
                }
                if let Some(index) = self.awaited_by_resume(shared, queued.slot, command) {
                    return Ok(Some(Step::Wait(Some(index))));
                }
                let at = self.timers().call_time(now, queued.since, queued.slot, inner);
                let backlog = self.timers().backlog(at, queued.slot, inner);
                let Some(backlog) = backlog else { return Ok(None) };
                let Parts { mut log, expiry, scheduler, .. } = self.split(shared, at);
                let fired = expiry.fire_timers(&mut log, scheduler, queued.slot, backlog);
                Ok(Some(fired.map_or(Step::LogFull, |index| Step::Wait(Some(index)))))
            }
        }
    }

    /// Runs queued requests until one has to wait, or the budget is spent. After [`Submitted::LogFull`], call it again with the
    /// same batch.
    pub(in crate::group) fn run_queued(&mut self, shared: &mut Shared, now: Instant, batch: &mut Batch) -> Submitted {
        let mut passing = Passing::default();
        self.restore_drafts(batch);
        while let Some(key) = self.next_queued(shared, &mut passing)
            && let Some(waiter) = self.take_waiter(shared, key)
            && let Some(mut queued) = self.leader.evaluations.remove(key, &waiter)
        {
            let has_begun = batch.evaluated.is_some() || queued.slicing.is_suspended();
            let missing = if has_begun { None } else { self.room(shared).awaited_by(&waiter, queued.growth) };
            self.leader.evaluations.running_since = Some(queued.since);
            let step = match missing {
                Some(growth) => Ok(self.await_room(shared, now, growth)),
                None => self.run(shared, now, &waiter, &mut queued, batch),
            };
            self.leader.evaluations.running_since = None;
            let (awaited, submitted) = match step {
                Ok(Step::Done) => {
                    shared.evaluations.buffers.recycle([waiter.command]);
                    if self.try_pause(shared, now, batch, passing.position()) {
                        break;
                    }
                    continue;
                }
                Ok(Step::AwaitLoad) => {
                    let (position, command_len) = (passing.position(), waiter.command.len());
                    passing.record_waiting(order_of(shared, &waiter));
                    queued.key = self.admit(shared, waiter);
                    let evaluations = &mut *self.leader.evaluations;
                    (evaluations.bytes, evaluations.awaited) = (evaluations.bytes + command_len, None);
                    evaluations.is_passable = true;
                    evaluations.queue.insert(position, queued);
                    continue;
                }
                Ok(Step::Wait(awaited)) => (awaited, Submitted::Taken),
                Ok(Step::LogFull) => (Some(LogIndex(0)), Submitted::LogFull),
                Err(refusal) => {
                    batch.drafts.discard(queued.slot);
                    shared.outputs.reply(waiter.token, Ended::Refused(refusal));
                    if self.try_pause(shared, now, batch, passing.position()) {
                        break;
                    }
                    continue;
                }
            };
            let evaluations = &mut *self.leader.evaluations;
            (evaluations.bytes, evaluations.awaited) = (evaluations.bytes + waiter.command.len(), awaited);
            evaluations.is_passable = false;
            queued.key = self.admit(shared, waiter);
            self.leader.evaluations.queue.push_front(queued);
            return submitted;
        }
        Submitted::Taken
    }

    #[inline]
    fn next_queued(&self, shared: &Shared, passing: &mut Passing) -> Option<WaiterKey> {
        let key_at = |position: usize| self.leader.evaluations.queue.get(position).map(|queued| queued.key);
        key_at(passing.advance(|position| Some(order_of(shared, self.leader.waiting.get(key_at(position)?)?)))?)
    }

    fn run(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        waiter: &Waiter,
        queued: &mut Queued,
        batch: &mut Batch,
    ) -> Result<Step, Refusal> {
        let (&Waiter { token, level, .. }, &Queued { slot, after, since, .. }) = (waiter, &*queued);
        let resumed = self.resume(&mut queued.slicing, slot, batch);
        let is_fresh = resumed.is_none() && batch.evaluated.is_none();
        let command = waiter.decoded();
        let classified = &Classified::of(&command);
        if is_fresh && let Some(step) = self.await_entry(shared, now, classified, queued)? {
            return Ok(step);
        }
        let request = Request { token, group: self.config.group, slot, command: &waiter.command, level, after };
        let may_overtake = !queued.is_woken
            && !self.leader.evaluations.is_woken_next()
            && !self.leader.replication.is_closing()
            && self.leader.wait_queues.reservations().concern(slot, &command);
        // A read needs the lease of the present.
        let at =
            if command.op.is_write() { self.timers().call_time(now, since, slot, classified.inner()) } else { now };
        if is_fresh && let Some(step) = self.await_keys(shared, now, &request, &command, queued)? {
            return Ok(step);
        } else if !queued.is_evaluated && !may_overtake {
            return self.submit_now(shared, at, &request, classified, &mut queued.scan).map(Step::from);
        } else if let Some(evaluated) = batch.evaluated.take() {
            return self.append_effects(shared, queued.slicing.began(), (&request, &command), evaluated, batch);
        } else if resumed.is_some() {
            // It has passed the checks below before its first slice.
        } else if queued.slicing.lacks_room(&shared.evaluations) {
            return Ok(self.continue_later(shared, now));
        } else if let Some(step) = self.prepare(shared, now, (&request, &command), (queued.is_read, since), batch)? {
            return Ok(step);
        } else if may_overtake && let Some(step) = self.yield_to_waiters(shared, now, (slot, &command), batch) {
            return Ok(step);
        } else if !queued.is_evaluated
            || (transaction::within(&command).is_some()
                && self.replica.check_watches(&shared.pool, slot, &command, &mut queued.scan) == Verdict::Abort)
        {
            return self.submit_now(shared, at, &request, classified, &mut queued.scan).map(Step::from);
        }
        let partial = queued.slicing.begin_slice(now, resumed, &mut shared.evaluations.buffers);
        let (draft, began) = (batch.drafts.open(slot), queued.slicing.began());
        let mut evaluated = self.run_slice(shared, began, draft, (&command, partial));
        if evaluated.is_unfinished() {
            self.suspend(shared, &mut queued.slicing, (slot, batch), evaluated);
            return Ok(self.continue_later(shared, now));
        }
        evaluated.take_undeclared_keys(&command, |key| shared.eviction.uses.record(key));
        if evaluated.is_out_of_memory {
            self.room(shared).check_plain_fit(&command)?;
        }
        queued.growth = self.room(shared).growth_to_await(&evaluated);
        if self.room(shared).lacks(queued.growth) {
            batch.drafts.discard(slot);
            return Ok(self.await_room(shared, now, queued.growth));
        }
        let is_empty_claim =
            Hints::of(&command).is_only_copy && matches!(Attempt::of(&evaluated.reply), Attempt::Nothing);
        if evaluated.spoils_draft || is_empty_claim {
            batch.drafts.discard(slot);
        }
        let is_settled = self.last_awaited(slot) <= self.replica.applied.index;
        let is_read = evaluated.is_read() || is_empty_claim;
        let is_long = evaluated.reply.len() > LOGGED_READ_BYTES_MAX.min(shared.settings.value_bytes_max);
        let may_answer = is_read && (is_empty_claim || is_long || !self.needs_receipt(shared, (token, slot), &command));
        if may_answer && ((is_settled && self.check_lease(shared, now, since)) || planted::is(bugs::ANSWERED_EARLY)) {
            self.answer_evaluated(shared, &request, &command, evaluated);
        } else if is_empty_claim || (is_read && is_long) {
            queued.is_read = true;
            return Ok(Step::Wait(Some(LogIndex(0))));
        } else {
            return self.append_effects(shared, began, (&request, &command), evaluated, batch);
        }
        Ok(Step::Done)
    }

    /// Returns the last entry that must be applied before a request of this slot is answered without one. The entry of an attached
    /// read may be of any slot. If it is replaced, that read is resent, and would see a later state than a request behind it.
    fn last_awaited(&self, slot: Slot) -> LogIndex {
        self.leader.evaluations.unapplied.last_of(slot).max(self.leader.waiting.attached().last_index())
    }

    /// Whether a write without effect must be logged. If its reply were lost, it could not run again behind a later one of its
    /// connection.
    fn needs_receipt(&self, shared: &Shared, (token, slot): (Token, Slot), command: &Command<'_>) -> bool {
        let token_of = |queued: &Queued| Some(self.leader.waiting.get(queued.key)?.token);
        let Evaluations { queue, lanes, .. } = &*self.leader.evaluations;
        let later = queue.iter().chain(lanes.requests_of(slot)).filter_map(token_of);
        command.op.is_write() && shared.serials.is_followed(token, shared.me.node, later)
    }

    /// Has a prepared request wait if blocked clients can be served from a key that it may take from.
    fn yield_to_waiters(
        &mut self,
        shared: &Shared,
        now: Instant,
        (slot, command): (Slot, &Command<'_>),
        batch: &mut Batch,
    ) -> Option<Step> {
        let (draft, mut has_expired) = (batch.drafts.open(slot), false);
        let must_wait = self.must_yield(shared, now, (slot, command), |leading, condition| {
            let evaluated =
                leading.evaluate(shared, now, draft, (condition, Evaluated::default()), &mut { Budget::UNLIMITED });
            has_expired |= !evaluated.is_read();
            matches!(Answer::read(&evaluated.reply), Some((Answer::Int(1..), _)))
        });
        if has_expired {
            // The draft has removed an overdue key, and the log has not.
            batch.drafts.discard(slot);
            return Some(Step::Wait(Some(LogIndex(0))));
        }
        must_wait.then_some(Step::Wait(None))
    }

    /// Returns what keeps a request from being evaluated now.
    fn prepare(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        (is_read, since): (bool, Instant),
        batch: &mut Batch,
    ) -> Result<Option<Step>, Refusal> {
        let applied = self.replica.applied.index;
        let is_early =
            planted::is(bugs::EVALUATED_BEFORE_VIEW) && !self.leader.replication.may_read(self.replica.commit);
        if !self.leader.replication.may_read(self.replica.commit) {
            let step = Step::Wait(Some(applied.next()).filter(|next| *next <= self.replica.log.last()));
            return Ok((!is_early).then_some(step));
        } else if self.may_have_overdue(now) && self.end_overdue(shared, now, request.slot, command)?.is_none() {
            return Ok(Some(Step::LogFull));
        }
        let downtime_ns = self.leader.clock.unapplied_downtime_ns(&self.replica.state);
        self.leader.evaluations.unapplied.scan(self.replica, shared, &mut batch.drafts, downtime_ns);
        let last = self.last_awaited(request.slot);
        let is_drafted = !is_read && batch.drafts.get_mut(request.slot).is_some_and(|draft| !draft.has_id_of(command));
        if last > applied && !is_drafted && !planted::is(bugs::SLOT_NOT_DRAINED) {
            return Ok(Some(Step::Wait(Some(last))));
        } else if is_read && !self.check_lease(shared, now, since) {
            self.leader.replication.ask(&shared.settings, now);
            return Ok(Some(Step::Wait(None)));
        }
        Ok(None)
    }

    fn evaluate(
        &self,
        shared: &Shared,
        now: Instant,
        draft: &mut Draft,
        (command, partial): (&Command<'_>, Evaluated),
        budget: &mut Budget,
    ) -> Evaluated {
        let (settings, evaluations) = (&shared.settings, &shared.evaluations);
        let time = self.leader.clock.log_time(now).after(self.leader.clock.unapplied_downtime_ns(&self.replica.state));
        let regular_max = settings.regular_bytes_max();
        // The key, the id and the heads around them.
        let framing_bytes = command.routing_key().len() + 256;
        let (used, draining) =
            (shared.used_bytes + shared.reserved_bytes, shared.draining_limit(self.leader.replication.peers()));
        // A refusal would lose what was popped.
        let memory_limit = if is_give_back(command) { draining } else { self.room(shared).memory_limit() };
        let limits = Limits {
            time: evaluations.time,
            entry_bytes: LARGE_COMMAND_BYTES_MAX.saturating_sub(framing_bytes),
            reply_bytes: regular_max.saturating_sub(framing_bytes),
            growth_bytes: memory_limit.saturating_sub(used).max(self.room(shared).obtainable_bytes()),
            draining_bytes: draining.saturating_sub(used),
            trimming_bytes: shared.trimming_limit(self.leader.replication.peers()).saturating_sub(used),
            working_bytes: shared.working_bytes(self.leader.replication.peers()),
            answer_bytes: settings.answer_bytes_max,
            value_bytes: settings.value_bytes_max,
        };
        let refusal = |write: &Command<'_>| {
            // An internal step holds a whole collection, except that of `PFMERGE`.
            let is_limited = |_: &Refusal| !write.is_internal() || stated_len(write).is_some();
            let too_large = broken_limit(settings, write).filter(is_limited).map(|it| it.to_string());
            let guarded = || evaluations.guard.as_ref()?(write);
            let refused = || shared.read_through.refusal(write).or_else(guarded);
            too_large.or_else(|| refused().map(str::to_owned))
        };
        let declared = LazyCell::new(|| {
            shared.read_through.needs(command).into_iter().map(|(key, _)| key).collect::<BTreeSet<_>>()
        });
        let may_be_unloaded = |key: &[u8]| shared.read_through.has(key) && !declared.contains(key);
        let scope = Scope {
            state: &self.replica.state,
            id: EntryId { epoch: self.epoch(), index: self.replica.log.last().next() },
            time,
            wall_clock_ns: shared.wall_clock.map_or(time.0.cast_signed(), |clock| clock.unix_ns(now)),
            version: shared.feature_version,
            limits,
            evaluator: evaluations.evaluator.as_deref(),
            refusal: &refusal,
            may_be_unloaded: &may_be_unloaded,
            counts_uses: shared.eviction.uses.is_enabled(),
        };
        draft.evaluate(&scope, command, partial, budget)
    }

    fn answer_evaluated(
        &mut self,
        shared: &mut Shared,
        request: &Request<'_>,
        command: &Command<'_>,
        evaluated: Evaluated,
    ) {
        if request.level == Level::Coherent
            && self.leader.coherence.is_ahead(self.readers, self.replica, &shared.pool, command)
        {
            let applied = self.replica.applied;
            return self.waiters(shared).hold_read(request.token, applied, evaluated.reply);
        }
        shared.outputs.done(request.token, |out| {
            out.extend_from_slice(&evaluated.reply);
            self.replica.applied
        });
        shared.evaluations.buffers.recycle(evaluated.into_buffers());
    }

    fn append_effects(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        evaluated: Evaluated,
        batch: &mut Batch,
    ) -> Result<Step, Refusal> {
        let bytes = evaluated.encode(command, shared.feature_version, shared.evaluations.buffers.take());
        let effects = Command::decode(&bytes).expect("encoded just now");
        let (logged, growth) = (Request { command: &bytes, ..*request }, evaluated.growth_of(&effects));
        if let Submitted::LogFull = self.submit_measured(shared, now, &logged, effects, Some(growth))? {
            batch.evaluated = Some(evaluated);
            return Ok(Step::LogFull);
        }
        self.leader.evaluations.unapplied.record_drafted(request.slot, self.replica.log.last());
        if planted::is(bugs::PUBLISHED_EARLY) {
            for (channel, message) in itertools::Itertools::tuples(items(&evaluated.messages)) {
                shared.outputs.publish(&[channel], message);
            }
        }
        shared.evaluations.buffers.recycle([bytes]);
        shared.evaluations.buffers.recycle(evaluated.into_buffers());
        Ok(Step::Done)
    }

    /// Emits the events that a request must follow, or returns what it has to wait for.
    #[inline]
    fn await_events(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        slot: Slot,
        after: LogIndex,
        command: &Command<'_>,
    ) -> Option<Step> {
        // The first queued request may be waiting for this very settlement.
        if !has_machines_or_events(&shared.settings, &self.replica.state) || command.op == Op::Settle {
            return None;
        }
        let Parts { mut log, emissions, expiry, .. } = self.split(shared, now);
        emissions.await_events(&mut log, expiry, slot, after, command)
    }

    /// Has a request wait until eviction has made room for `growth` bytes.
    #[cold]
    fn await_room(&mut self, shared: &mut Shared, now: Instant, growth: usize) -> Step {
        let limit = self.room(shared).memory_limit();
        shared.eviction.ask_for_room(limit, growth);
        self.leader.replication.keep_lease(shared, self.config, now);
        Step::Wait(None)
    }
}

fn order_of(shared: &Shared, waiter: &Waiter) -> Order {
    Order::of(shared.serials.of(waiter.token), &waiter.decoded())
}
