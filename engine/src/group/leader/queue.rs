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
mod held_up;
mod lanes;
mod passing;
mod suspension;
mod unapplied;

use core::panic::AssertUnwindSafe;
use core::time::Duration;
use std::collections::VecDeque;
use std::sync::Arc;

use super::admission::LARGE_COMMAND_BYTES_MAX;
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::time::{Instant, earlier};
use crate::config::Settings;
use crate::group::output::{Refusal, Token};
use crate::group::serials::Serials;
use crate::group::waiting::{Limit, OVERLOADED, SharedWaiting, Waiter, WaiterKey, WaitingList, remove_first};
use crate::group::{Request, Submitted};
use crate::machine::collections::waiting::Hints;
use crate::machine::command::Command;
use crate::machine::extension::evaluation::Evaluator;
use crate::storage::replica::{Replica, WatchScan};
use crate::util::lazy_box::Empty;
use crate::util::sync::pool::Pool;
use batch::Kept;
use buffers::Buffers;
use lanes::Lanes;
use passing::{Order, PASSED_MAX};
use suspension::Slicing;
use unapplied::Unapplied;

pub(crate) use batch::Batch;
pub(in crate::group) use held_up::{HeldUp, Resumed};
pub(super) use passing::Passing;

/// How long a transaction holds up later requests while the database decides on a write to a key that it watches.
const DATABASE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Returns why a write within an evaluated request is refused.
pub(crate) type Guard = dyn Fn(&Command<'_>) -> Option<&'static str> + Send + Sync;

/// What the groups of one CPU share for queue.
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
    pub(super) buffers: Buffers,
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
pub(in crate::group) struct Queue {
    requests: VecDeque<Queued>,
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

impl Empty for Queue {
    const EMPTY: &'static Self = &Self {
        requests: VecDeque::new(),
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

/// A request in the queue. The leader takes it out while it runs.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) key: WaiterKey,
    pub(super) slot: Slot,
    pub(super) after: LogIndex,
    /// When it arrived.
    pub(super) since: Instant,
    /// The last entry of the log when it arrived.
    pub(super) last_before: LogIndex,
    pub(super) is_evaluated: bool,
    /// Whether it waits until it can be answered without an entry.
    pub(super) is_read: bool,
    pub(super) is_woken: bool,
    /// The room that it needed when it last ran.
    pub(super) growth: usize,
    pub(super) slicing: Slicing,
    kept: Option<Box<Kept>>,
    pub(super) scan: WatchScan,
}

impl Queued {
    /// Creates a request that arrives when the log ends at `last_before`.
    #[inline(always)]
    pub(super) fn new(
        key: WaiterKey,
        request: &Request<'_>,
        command: &Command<'_>,
        since: Instant,
        last_before: LogIndex,
        needs: Needs,
        scan: WatchScan,
    ) -> Self {
        Self {
            key,
            slot: request.slot,
            after: request.after,
            since,
            last_before,
            is_evaluated: needs.evaluation,
            is_read: !command.op.is_write(),
            is_woken: Hints::of(command).is_woken,
            growth: 0,
            slicing: Slicing::default(),
            kept: None,
            scan,
        }
    }
}

impl core::hash::Hash for Queued {
    fn hash<H: core::hash::Hasher>(&self, state: &mut H) {
        (self.after, self.is_read).hash(state);
    }
}

/// What a queued request needs beside its turn.
#[derive(Clone, Copy)]
pub(super) struct Needs {
    pub(super) evaluation: bool,
    /// The rows of read-through keys.
    pub(super) keys: bool,
    /// A place in the lane of its slot.
    pub(super) lane: bool,
}

/// What became of the first request.
pub(super) enum Step {
    Done,
    /// See [`Queue::awaited`].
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

impl Queue {
    /// Returns how many requests are queued.
    #[inline]
    pub(in crate::group) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Whether no request is queued, or in a lane.
    #[inline]
    pub(in crate::group) fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.lanes.is_empty()
    }

    /// Whether the first request can go on without further input.
    pub(in crate::group) fn is_ready(&self, applied: LogIndex) -> bool {
        !self.requests.is_empty() && self.awaited.is_some_and(|index| index <= applied)
    }

    /// Whether the first request waits for an entry at or before `index`.
    pub(super) fn awaits_through(&self, index: LogIndex) -> bool {
        !self.requests.is_empty() && self.awaited.is_some_and(|awaited| awaited > LogIndex(0) && awaited <= index)
    }

    pub(in crate::group) fn first(&self) -> Option<WaiterKey> {
        self.requests.front().map(|queued| queued.key)
    }

    /// Iterates over the queued requests, first to last.
    pub(in crate::group) fn requests(&self) -> impl Iterator<Item = (Slot, WaiterKey)> {
        self.requests.iter().map(|queued| (queued.slot, queued.key))
    }

    pub(super) fn oldest_arrival(&self) -> Option<Instant> {
        self.requests.iter().take(PASSED_MAX).map(|queued| queued.since).min()
    }

    /// Returns the arrival time of the oldest queued or running request, ignoring woken claims, which skip the queue.
    pub(super) fn backlog_since(&self) -> Option<Instant> {
        let queued = self.requests.iter().find(|queued| !queued.is_woken).map(|queued| queued.since);
        earlier(earlier(self.running_since, queued), self.lanes.renewal_since())
    }

    /// Returns when the first request arrived, if later writes have to wait for it.
    pub(super) fn blocked_since(&self) -> Option<Instant> {
        self.requests.front().filter(|_| !self.is_passable).map(|queued| queued.since)
    }

    /// Checks that one more request may wait.
    #[inline]
    pub(super) fn check_capacity(
        &self,
        settings: &Settings,
        waiting: &SharedWaiting,
        needs: Needs,
    ) -> Result<(), Refusal> {
        waiting.check(if needs.lane { Limit::Half } else { self.limit() })?;
        let bytes = if needs.lane { self.lanes.bytes() } else { self.bytes };
        if bytes > settings.uncommitted_bytes_max() + self.large_bytes() { Err(OVERLOADED) } else { Ok(()) }
    }

    /// Adds a new request that needs no lane.
    #[inline]
    pub(super) fn add(&mut self, settings: &Settings, queued: Queued, command_len: usize) {
        let added = if command_len > settings.regular_bytes_max() { command_len } else { 0 };
        self.large_bytes = (self.large_bytes() + added).min(LARGE_COMMAND_BYTES_MAX);
        self.push(queued, command_len);
    }

    /// Returns the request that runs next.
    #[inline]
    pub(super) fn next(&self, waiting: &WaitingList, serials: &Serials, passing: &mut Passing) -> Option<WaiterKey> {
        let key_at = |position: usize| self.requests.get(position).map(|queued| queued.key);
        key_at(passing.advance(|position| Some(order_of(serials, waiting.get(key_at(position)?)?)))?)
    }

    /// Records the arrival time of the request that is running, if one is.
    #[inline]
    pub(super) fn set_running(&mut self, since: Option<Instant>) {
        self.running_since = since;
    }

    /// Makes a request that has to wait the first again. See [`Queue::awaited`].
    pub(super) fn put_back(&mut self, queued: Queued, command_len: usize, awaited: Option<LogIndex>) {
        (self.bytes, self.awaited, self.is_passable) = (self.bytes + command_len, awaited, false);
        self.requests.push_front(queued);
    }

    /// Returns a request that waits for a load to its position, where others may pass it.
    pub(super) fn put_aside(&mut self, position: usize, queued: Queued, command_len: usize) {
        (self.bytes, self.awaited, self.is_passable) = (self.bytes + command_len, None, true);
        self.requests.insert(position, queued);
    }

    /// Decides whether the running transaction, which has `waited` so long, may go on waiting for the database.
    pub(super) fn await_database(&mut self, waited: Duration) -> Result<(), Refusal> {
        self.is_database_stalled |= waited > DATABASE_WAIT_MAX;
        if self.is_database_stalled && !self.requests.is_empty() { Err(OVERLOADED) } else { Ok(()) }
    }

    pub(super) fn record_settlement(&mut self) {
        self.is_database_stalled = false;
    }

    /// See [`Unapplied::scan`].
    #[inline]
    pub(super) fn scan(&mut self, replica: &Replica, pool: &Pool, batch: &mut Batch, downtime_ns: u64) {
        self.unapplied.scan(replica, pool, &mut batch.drafts, downtime_ns);
    }

    /// See [`Unapplied::record_drafted`].
    #[inline]
    pub(super) fn record_drafted(&mut self, slot: Slot, index: LogIndex) {
        self.unapplied.record_drafted(slot, index);
    }

    /// Returns the last entry that must be applied before a request of this slot is answered without one. The entry of an attached
    /// read may be of any slot. If it is replaced, that read is resent, and would see a later state than a request behind it.
    pub(super) fn last_awaited(&self, waiting: &WaitingList, slot: Slot) -> LogIndex {
        self.unapplied.last_of(slot).max(waiting.attached().last_index())
    }

    /// Iterates over the tokens of the requests that follow the running one of this slot.
    pub(super) fn tokens_behind(&self, waiting: &WaitingList, slot: Slot) -> impl Iterator<Item = Token> {
        self.requests
            .iter()
            .chain(self.lanes.requests_of(slot))
            .filter_map(|queued| Some(waiting.get(queued.key)?.token))
    }

    fn large_bytes(&self) -> usize {
        if self.requests.is_empty() { 0 } else { self.large_bytes }
    }

    /// Adds a request behind those that go before it (I1).
    fn push(&mut self, queued: Queued, command_len: usize) {
        let stays_ahead = |it: &Queued| it.is_woken || it.slicing.is_suspended();
        let at = if queued.is_woken { self.requests.partition_point(stays_ahead) } else { self.requests.len() };
        if at == 0 {
            self.awaited = Some(LogIndex(0));
        }
        self.bytes += command_len;
        self.requests.insert(at, queued);
    }

    /// Removes a request that has left the waiting list.
    pub(super) fn remove(&mut self, key: WaiterKey, waiter: &Waiter) -> Option<Queued> {
        let (position, queued) = remove_first(&mut self.requests, |queued| queued.key == key)?;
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

pub(super) fn order_of(serials: &Serials, waiter: &Waiter) -> Order {
    Order::of(serials.of(waiter.token), &waiter.decoded())
}
