//! Routing: where a request runs, when it waits, and when it may be sent again.
//!
//! A shard drives it, and names requesters by the type `O`. This module is not a stable API.
//!
//! ```text
//!  connection ─▶ Session ─┬──────────────▶ Router::route ─┬▶ the local engine
//!                order    └▶ ReadQueue ─┬──▲              ├▶ the leader, one hop ── NOTLEADER, or a lost read ─┐
//!                                       ▼                 └▶ parked until there is a leader ◀──────────────────┘
//!                            this replica, by read index
//! ```
//!
//! # Invariants
//! R1. A request ends exactly once. R2. A write is sent again only after a refusal or a verdict proves that it was not executed.
//! R3. A resent write never runs after a later request of its connection for the same group.
//!
//! # Time and units
//! The node's monotonic clock.

mod barrier;
mod claims;
mod cutover;
mod doubts;
mod gather;
mod lanes;
pub mod leaders;
mod message;
mod numbers;
mod parked;
mod read_index;
mod reads;
mod requests;
mod session;
mod table;
mod task;
#[cfg(all(test, feature = "testing"))]
mod tests;
mod written;

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::planted;
use crate::base::slots::SlotMap;
use crate::base::time::Instant;
use crate::group::output::Token;
use crate::group::replication::distances::Distances;
use crate::machine::command::Op;
use crate::util::flat::{FlatMap, FlatSet};
use parked::{Parked, ParkedTask, Resend};
use read_index::ReadIndexes;
use requests::Requests;
use task::short_loss_gen;

pub use crate::protocol::serial::Serial;
pub use barrier::Barrier;
pub use cutover::Admission;
pub(super) use doubts::Inquiry;
pub use gather::Gather;
pub use lanes::Connection;
pub use message::{Message, ReadRound};
pub use reads::{Read, ReadQueue};
pub use requests::{Executor, InFlight};
pub use session::{Floor, Session};
pub use table::{GroupUpdate, Route, RoutingTable};
pub use task::{Effect, StoredTask, Task};

/// How much longer than the leader a node waits before it gives up on a forwarded request.
pub const EXECUTOR_GRACE: Duration = Duration::from_secs(1);
/// How soon a node that refused a request as not being the leader is tried again.
const RESEND_AFTER: Duration = Duration::from_millis(5);
/// The same while another node is taking over. The new leader is tried as soon as it is known.
const RESEND_WHILE_MOVING: Duration = Duration::from_millis(100);

/// More requests would evict each other from the cache before they are completed.
const PREFETCHED_MAX: usize = 512;

const NEVER: Instant = Instant(u64::MAX);

/// Routes the requests of one CPU.
#[derive(Debug)]
pub struct Router<O> {
    node: NodeId,
    request_timeout: Duration,
    /// That of the last request that was routed. Each gets a later one, so deadlines tell the order of arrival.
    last_deadline: Instant,
    table: RoutingTable,
    requests: Requests<O>,
    parked: Parked<O>,
    /// Requests that wait for the end of a cutover: see [`Router::admit`].
    held: Parked<O>,
    /// Groups whose requests all go to the leader, because the database may have rows that they lack.
    loading: FlatSet<GroupId>,
    /// Retired groups that requests may still be in flight or parked for.
    draining: Vec<GroupId>,
    /// Until when a partition, keyed by its first group, waits for its successors' configurations.
    successors_due: FlatMap<GroupId, Instant>,
    /// The writes in doubt that no inquiry is in flight for, and when the next is due.
    inquiries: BTreeSet<(Instant, Token)>,
    /// Whether a group has changed its leader since they were last looked at, which makes all of them due.
    has_new_leader: bool,
    read_indexes: ReadIndexes,
    distances: Arc<Distances>,
}

/// What the host must do with a request. `L` names its link to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action<L> {
    /// Submit it to the local engine.
    Execute,
    /// Send it to the leader under this token.
    Forward(L, Token),
    /// Begin again with [`Router::admit`]: its group has been replaced.
    Reroute,
    /// End it.
    Fail(Failure),
}

/// How a host reaches the leader of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path<L> {
    /// Its own engine leads.
    Local,
    /// Over this link.
    Remote(L),
}

/// Why the router ends a request. Only after `Unanswered` and `Unfinished` may it have had an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The group has no leader that can be reached.
    Unreachable,
    /// It was forwarded here, but this other node leads.
    NotLeader(NodeId),
    /// Too many requests are in flight.
    Full,
    /// Resending it would reorder it (R3).
    Overtaken,
    /// A former leader refused it, and it is not resent: pass the refusal on.
    Refused,
    /// This former leader refused it, and no successor appeared in time.
    NoSuccessor(NodeId),
    /// It may block, and this node is stopping.
    Stopping,
    /// Its executor did not answer.
    Unanswered(Executor),
    /// Its leader did not answer, and it could not be sent again. An accepted loss may bring the first attempt back.
    Unfinished,
}

/// Whether the router resends a request that a former leader refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// No: its requester retries, or is gone.
    Never,
    /// Unless a later request of its connection may have run.
    InOrder,
    /// In any case: its connection has nothing else in flight.
    Always,
}

impl<O: Copy> Router<O> {
    /// Creates the router of a CPU of `node`, with room for `requests_max` requests in flight.
    #[must_use]
    pub fn new(node: NodeId, slots: SlotMap, request_timeout: Duration, requests_max: usize) -> Self {
        Self {
            node,
            request_timeout,
            last_deadline: Instant(0),
            table: RoutingTable::new(slots),
            requests: Requests::new(requests_max, slots.partition_count()),
            parked: Parked::new(),
            held: Parked::new(),
            loading: FlatSet::new(),
            draining: Vec::new(),
            successors_due: FlatMap::new(),
            inquiries: BTreeSet::new(),
            has_new_leader: false,
            read_indexes: ReadIndexes::new(slots.group_count()),
            distances: Arc::default(),
        }
    }

    /// Sets [`Config::resend_bytes`](crate::config::Config::resend_bytes).
    pub(crate) fn with_resend_bytes(mut self, bytes: usize) -> Self {
        self.requests.limit_copies(bytes);
        self.parked.limit_small(bytes);
        self.held.limit_small(bytes);
        self
    }

    /// Requests for a leader whose link is down are parked from now on, although its connection may look open.
    pub(crate) fn set_distances(&mut self, distances: Arc<Distances>) {
        self.distances = distances;
    }

    /// Returns the routing table.
    #[inline]
    #[must_use]
    pub fn table(&self) -> &RoutingTable {
        &self.table
    }

    /// Updates the routing table; [`Router::unpark`] should follow. `own` is this incarnation, once it is registered.
    /// Returns the groups that are retired from now on.
    pub fn update(
        &mut self,
        now: Instant,
        group: GroupId,
        update: GroupUpdate,
        own: Option<ReplicaId>,
    ) -> Vec<GroupId> {
        let retired = update.map.as_ref().map(|map| self.cut_over(now, map)).unwrap_or_default();
        let before = self.table.active(group).map(|config| config.leader);
        self.table.update(group, update, own, self.node);
        if let Some((before, active)) = before.zip(self.table.active(group))
            && active.leader != before
        {
            self.has_new_leader = true;
            // A former leader that is still a member was healthy when it stepped down, and will answer. Otherwise its successor
            // can tell what it has executed.
            let grace = EXECUTOR_GRACE + self.distances.round_trip(before);
            let late = if active.has_node(before) { now.saturating_add(grace) } else { now };
            self.requests.shorten_deadlines(Executor::Node(before), group, late);
        }
        retired
    }

    /// Routes a request to the leader of its group; `None` if it is parked. `path_to` tells how a node that leads the group
    /// can be reached now.
    #[inline]
    pub fn route<L>(
        &mut self,
        now: Instant,
        origin: O,
        task: &Task<'_>,
        path_to: impl FnOnce(NodeId) -> Option<Path<L>>,
    ) -> Option<Action<L>> {
        let Some(leader) = self.table.leader(task.group) else {
            // A node that has just started refuses as a former leader does, so that the sender tries again.
            let goes_back = task.hops > 0 && self.table.route(task.group) == Route::Unformed;
            return Some(Action::Fail(if goes_back { Failure::Refused } else { Failure::Unreachable }));
        };
        if task.hops > 0 {
            // It goes back and waits at the node that forwarded it. That node may have heard of a takeover before the new leader
            // has; refusing its first requests then would let the later ones overtake them.
            let is_here = matches!(path_to(self.node), Some(Path::Local));
            return Some(if is_here { Action::Execute } else { Action::Fail(Failure::NotLeader(leader)) });
        }
        let (deadline, is_next) = (self.take_deadline(now), self.is_next(task.group, leader, now));
        match path_to(leader).filter(|_| is_next) {
            Some(path) => Some(self.dispatch((now, deadline), origin, task, (leader, path))),
            None => {
                let parked = ParkedTask { origin, task: StoredTask::of(task), deadline, resend: None };
                let failure = if self.table.is_closing(task.group) { Failure::Full } else { Failure::Unreachable };
                (!self.parked.insert(task.group, parked)).then_some(Action::Fail(failure))
            }
        }
    }

    /// Names a plain write for the local engine, or a read that it answers like one; `None` unless a write may run here at once.
    #[inline]
    pub(crate) fn begin_plain(&mut self, now: Instant, origin: O, group: GroupId) -> Option<Token> {
        let is_led_here = self.table.leader(group) == Some(self.node) && !self.table.is_closing(group);
        if !is_led_here || self.is_held_up(group) || !self.requests.lanes().is_idle(group) {
            return None;
        }
        let token = self.begin(now, InFlight { origin, executor: Executor::Here, effect: Effect::Write, group })?;
        let deadline = self.take_deadline(now);
        self.requests.record_arrival(token, deadline, true);
        Some(token)
    }

    pub(crate) fn set_loading(&mut self, groups: FlatSet<GroupId>) {
        self.loading = groups;
    }

    /// Whether requests for a group wait for its leader, for the end of a cutover, or for the database.
    #[inline(always)]
    pub(crate) fn is_held_up(&self, group: GroupId) -> bool {
        self.parked.first(group).is_some()
            || self.is_between_groups(group)
            || (!self.loading.is_empty() && self.loading.contains(&group))
    }

    /// Returns the deadline of a request that arrives now.
    #[inline]
    fn take_deadline(&mut self, now: Instant) -> Instant {
        let after_last = Instant(self.last_deadline.0.saturating_add(1));
        self.last_deadline = now.saturating_add(self.request_timeout).max(after_last);
        self.last_deadline
    }

    /// Whether a new request for `leader` would overtake no other.
    #[inline]
    fn is_next(&self, group: GroupId, leader: NodeId, now: Instant) -> bool {
        self.parked.first(group).is_none() && self.is_open(group, leader, now)
    }

    #[inline]
    fn is_open(&self, group: GroupId, leader: NodeId, now: Instant) -> bool {
        self.requests.lanes().is_open(group, leader, now)
            && !self.table.is_closing(group)
            && !self.distances.is_down(leader)
    }

    #[inline]
    fn dispatch<L>(
        &mut self,
        (now, deadline): (Instant, Instant),
        origin: O,
        task: &Task<'_>,
        (leader, path): (NodeId, Path<L>),
    ) -> Action<L> {
        if task.resent_in.is_some_and(|loss_gen| loss_gen != short_loss_gen(self.table.loss_gen(task.group))) {
            return Action::Fail(Failure::Unfinished);
        }
        let Path::Remote(link) = path else { return Action::Execute };
        let Some(token) = self.begin_task(now, origin, Executor::Node(leader), task) else {
            return Action::Fail(Failure::Full);
        };
        // The time that it was parked counts, or its client might time out first and send it again.
        if deadline.since(now) + EXECUTOR_GRACE / 4 < self.request_timeout && patience(task).is_zero() {
            self.requests.shorten_deadline(token, deadline.max(now).saturating_add(EXECUTOR_GRACE));
        }
        let epoch = self.table.short_epoch(task.group);
        self.requests.keep(token, (leader, epoch), task, deadline.saturating_add(patience(task)));
        Action::Forward(link, token)
    }

    /// Returns the parked requests that can go on or have waited too long, in the order in which to act on them.
    pub fn unpark<L: Copy>(
        &mut self,
        now: Instant,
        path_to: impl Fn(NodeId, GroupId) -> Option<Path<L>>,
    ) -> Vec<(O, StoredTask, Action<L>)> {
        let mut unparked = Vec::new();
        self.successors_due.retain(|_, due| now < *due);
        if !self.has_parked() && self.draining.is_empty() {
            return unparked;
        }
        let (retired, live): (Vec<_>, _) =
            self.parked.groups().into_iter().partition(|group| self.table.is_retired(*group));
        self.unpark_retired(now, &retired, &mut unparked);
        for group in live {
            let leader = self.table.leader(group);
            // A request at its deadline skips the backoff for one last attempt.
            let at = if self.parked.first(group).is_some_and(|first| first.deadline <= now) { NEVER } else { now };
            let open = leader.filter(|leader| self.is_open(group, *leader, at));
            let route = open.and_then(|leader| Some((leader, path_to(leader, group)?)));
            let executed = self.requests.lanes().unawaited(group);
            let until = if route.is_some() || leader.is_none() { NEVER } else { now };
            while let Some(parked) = self.parked.pop_until(group, until) {
                let action = match route {
                    None => Action::Fail(Failure::Unreachable),
                    Some(_) if parked.is_overtaken(executed, self.requests.lanes().overtakers(group)) => {
                        Action::Fail(Failure::Overtaken)
                    }
                    Some(route) => self.dispatch((now, parked.deadline), parked.origin, &parked.task.task(), route),
                };
                unparked.push((parked.origin, parked.task, action));
            }
            if route.is_some() {
                self.requests.forget_connections(group);
            }
        }
        self.release_held(now, &mut unparked);
        unparked
    }

    /// Names a request that the host sends to `executor` itself, once; `None` if too many are in flight.
    #[inline]
    pub fn begin(&mut self, now: Instant, request: InFlight<O>) -> Option<Token> {
        self.requests.add(request, now.saturating_add(self.request_timeout + EXECUTOR_GRACE))
    }

    /// As [`Router::begin`], with more time for a blocking command.
    #[inline]
    pub fn begin_task(&mut self, now: Instant, origin: O, executor: Executor, task: &Task<'_>) -> Option<Token> {
        let request = InFlight { origin, executor, effect: task.effect(), group: task.group };
        let deadline = now.saturating_add(self.request_timeout);
        if executor != Executor::Here {
            return match patience(task) {
                Duration::ZERO => self.begin(now, request),
                wait => self.requests.add_blocking(request, deadline.saturating_add(EXECUTOR_GRACE + wait)),
            };
        }
        let token = self.begin(now, request)?;
        // If this node stops leading while the request waits for something else than its entry, it goes to the next leader.
        if task.hops == 0 && (request.effect == Effect::None || matches!(task.command.op, Op::Lease | Op::LeaseRenew)) {
            self.requests.keep_copy(token, task, deadline.saturating_add(patience(task)));
        }
        Some(token)
    }

    /// Loads what [`Router::complete`] needs for these requests, so that their cache misses overlap.
    #[inline]
    pub(crate) fn prefetch(&self, tokens: impl Iterator<Item = Token>) {
        tokens.take(PREFETCHED_MAX).for_each(|token| self.requests.prefetch(token));
    }

    /// Takes a request that has its answer; `None` if it has ended before (R1).
    #[inline(always)]
    pub fn complete(&mut self, token: Token) -> Option<InFlight<O>> {
        self.requests.take_answered(token)
    }

    /// As [`Router::complete`]. `overtaken` returns the connection whose earlier writes it may have overtaken, if there is one.
    #[inline]
    pub(crate) fn complete_for(
        &mut self,
        token: Token,
        overtaken: impl FnOnce(O) -> Option<Connection>,
    ) -> Option<InFlight<O>> {
        self.requests.take_for(token, overtaken)
    }

    /// Handles the refusal of a node, possibly this one, that it does not lead the group. The request is parked, or returned to be ended.
    pub fn handle_not_leader(
        &mut self,
        now: Instant,
        token: Token,
        connection: Connection,
        retry_of: impl FnOnce(O) -> Retry,
    ) -> Option<(InFlight<O>, Failure)> {
        let group = self.requests.get(token)?.group;
        let backoff = if self.table.is_moving(group) { RESEND_WHILE_MOVING } else { RESEND_AFTER };
        self.requeue((now, now.saturating_add(backoff)), (token, connection), None, retry_of)
    }

    /// Whether a request that its leader has refused for lack of `need` replicas should be sent again: it has time left, and this
    /// node reaches that many other members.
    #[cold]
    pub(crate) fn may_await_successor(
        &self,
        now: Instant,
        token: Token,
        need: u64,
        is_connected: impl Fn(NodeId, GroupId) -> bool,
    ) -> bool {
        let Some(&InFlight { executor: Executor::Node(leader), group, .. }) = self.requests.get(token) else {
            return false;
        };
        let members = self.table.active(group).into_iter().flat_map(|active| &active.members);
        let is_reached = |node| node == self.node || (is_connected(node, group) && !self.distances.is_down(node));
        let have = members.filter(|member| member.node != leader && is_reached(member.node)).count();
        have as u64 >= need && self.requests.kept_until(token).is_some_and(|until| now < until)
    }

    /// Parks a request that was not executed in its old place, or returns it to be ended. Its lane stays closed to the same node
    /// until `retry_at`. `unexecuted_in`: the loss generation of the verdict, if it was in doubt.
    fn requeue(
        &mut self,
        (now, retry_at): (Instant, Instant),
        (token, connection): (Token, Connection),
        unexecuted_in: Option<u64>,
        retry_of: impl FnOnce(O) -> Retry,
    ) -> Option<(InFlight<O>, Failure)> {
        let sequence = self.requests.record_refused(token, retry_at);
        let (mut kept, request) = (self.requests.take_kept(token), self.requests.take(token)?);
        let (group, retry, was_in_doubt) = (request.group, retry_of(request.origin), unexecuted_in.is_some());
        if let (Some((task, _)), Some(loss_gen)) = (&mut kept, unexecuted_in) {
            task.record_unexecuted(loss_gen);
        }
        let is_resent = kept.as_ref().map_or(was_in_doubt, |(task, _)| task.task().resent_in.is_some());
        let failure = match (kept.filter(|_| retry != Retry::Never), request.executor) {
            (Some((task, until)), _) if until > now => {
                // Later requests overtake a blocked one in any case, and a renewal may be repeated at any time.
                let commutes = !patience(&task.task()).is_zero() || task.task().command.op == Op::LeaseRenew;
                let is_ordered = request.effect == Effect::Write && retry == Retry::InOrder && !commutes;
                let (task, deadline) = self.for_resending(now, task, until);
                let resend = sequence.map(|sequence| Resend { sequence, is_ordered, was_in_doubt, connection });
                if self.parked.insert(group, ParkedTask { origin: request.origin, task, deadline, resend }) {
                    return None;
                }
                Failure::Refused
            }
            // A blocking command outlasts the request timeout without anything being wrong with the group.
            (Some((task, _)), Executor::Node(node)) if task.task().command.patience_ns() == 0 => {
                Failure::NoSuccessor(node)
            }
            _ => Failure::Refused,
        };
        Some((request, if is_resent { Failure::Unfinished } else { failure }))
    }

    /// Gives up on the requests whose executor is late. Returns those to end.
    pub fn expire(&mut self, now: Instant) -> Vec<(InFlight<O>, Failure)> {
        let mut failed = Vec::new();
        while let Some(token) = self.requests.next_late(now) {
            failed.extend(self.give_up(now, token));
        }
        failed
    }

    /// Gives up on the requests at a node whose connection is lost. Returns those to end.
    pub fn handle_lost(&mut self, now: Instant, node: NodeId) -> Vec<(InFlight<O>, Failure)> {
        self.requests.tokens_of(Executor::Node(node)).into_iter().filter_map(|token| self.give_up(now, token)).collect()
    }

    /// Takes the requests that a group's replica on this CPU has not answered, except those in `kept`.
    pub(crate) fn take_local(&mut self, group: GroupId, kept: &BTreeSet<Token>) -> Vec<(Token, InFlight<O>)> {
        let mut tokens = self.requests.tokens_of(Executor::Here);
        let is_kept = |token: &Token| kept.contains(token) && !planted::is(planted::common::VERSIONED_ANSWERED_TWICE);
        tokens.retain(|token| !is_kept(token) && self.requests.get(*token).is_some_and(|it| it.group == group));
        tokens.retain(|token| self.requests.doubted_until(*token).is_none());
        tokens.into_iter().filter_map(|token| Some((token, self.requests.take(token)?))).collect()
    }

    /// Gives up on the blocking requests that are remote or parked, which would delay a shutdown. Returns them to be ended.
    ///
    /// Those that a stopping leader has refused are parked too, and would otherwise be sent to it again and again.
    pub fn cancel_blocking(&mut self) -> Vec<(InFlight<O>, Failure)> {
        let remote = self.requests.take_blocking().into_iter();
        let remote = remote.map(|request| (request, Failure::Unanswered(request.executor)));
        let parked = self.parked.take_blocking().into_iter().chain(self.held.take_blocking()).map(|parked| {
            let task = parked.task.task();
            let request =
                InFlight { origin: parked.origin, executor: Executor::Here, effect: task.effect(), group: task.group };
            (request, if task.resent_in.is_some() { Failure::Unfinished } else { Failure::Stopping })
        });
        remote.chain(parked).collect()
    }

    /// A forwarded read waits for the next leader. A write may have been appended, so it is in doubt or ends (R2).
    fn give_up(&mut self, now: Instant, token: Token) -> Option<(InFlight<O>, Failure)> {
        let is_blind = planted::is(planted::router::WRITE_RESENT);
        if (!is_blind && self.try_doubt(now, token)) || self.requests.try_extend(now, token) {
            return None;
        }
        let mut sequence = None;
        if self.requests.get(token)?.effect == Effect::Write {
            self.requests.record_unanswered(token, None);
        } else {
            // It stays behind the writes in doubt that it must see.
            sequence = self.requests.record_refused(token, now);
        }
        let (kept, request) = (self.requests.take_kept(token), self.requests.take(token)?);
        let is_safe = request.effect == Effect::None || is_blind;
        let Some((task, deadline)) = kept.filter(|(_, deadline)| is_safe && *deadline > now) else {
            return Some((request, Failure::Unanswered(request.executor)));
        };
        let (task, deadline) = self.for_resending(now, task, deadline);
        let resend =
            sequence.map(|sequence| Resend { sequence, is_ordered: false, was_in_doubt: true, connection: None });
        let parked = ParkedTask { origin: request.origin, task, deadline, resend };
        (!self.parked.insert(request.group, parked)).then_some((request, Failure::Unreachable))
    }

    /// Returns a copy that may be sent `until` some time, and how long it may be parked. A blocking command keeps the wait that it has left.
    fn for_resending(&self, now: Instant, mut task: StoredTask, until: Instant) -> (StoredTask, Instant) {
        if !patience(&task.task()).is_zero() {
            task.set_patience(until.since(now).saturating_sub(self.request_timeout));
        }
        (task, until.min(now.saturating_add(self.request_timeout).max(self.last_deadline)))
    }

    /// Returns a forwarded request or a local read, if its copy was kept.
    #[must_use]
    pub fn forwarded(&self, token: Token) -> Option<Task<'_>> {
        self.requests.kept(token).map(StoredTask::task)
    }

    /// Returns when [`Router::expire`] is due.
    pub fn next_deadline(&mut self) -> Option<Instant> {
        self.requests.next_deadline()
    }

    /// Whether requests are parked. Then [`Router::unpark`] is due about every millisecond.
    #[must_use]
    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty() || !self.held.is_empty() || !self.inquiries.is_empty()
    }

    /// Whether requests wait for the end of a cutover.
    #[cfg(feature = "testing")]
    pub(crate) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns how many requests are in flight.
    #[must_use]
    pub fn in_flight_len(&self) -> usize {
        self.requests.len()
    }

    /// Returns how many of them load other nodes and CPUs.
    #[inline]
    #[must_use]
    pub fn remote_len(&self) -> usize {
        self.requests.remote_len()
    }
}

/// Returns how long a command may block.
#[inline]
fn patience(task: &Task<'_>) -> Duration {
    Duration::from_nanos(task.command.patience_ns())
}
