//! Keeps the calls and queries that wait for a backlog of timers out of the queue, so that the rest of the group goes on.
//!
//! The [sweep](crate::group::leader::expiry) fires the timers meanwhile. A slot has one *lane*. Other requests of that slot join it
//! only if they must keep their [order](Order) with one in it. When the backlog has ended, the lane drains into the queue.
//!
//! A lane moves into the queue at once, where it holds up later writes, if a request must follow all slots, if the group closes,
//! or if its timers keep setting themselves again. Only the queue can stop logged time.
//!
//! # Bounds
//! Half of the CPU's waiters, and as many bytes as the queue. A lane remembers at most 4,095 connections of each node.

use core::hash::{Hash, Hasher};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::passing::Order;
use super::{Queue, Queued, SharedEvaluations, order_of};
use crate::base::ids::{GroupId, Slot};
use crate::base::time::{Instant, LogTime};
use crate::group::Request;
use crate::group::leader::machines::Timers;
use crate::group::serials::Serials;
use crate::group::waiting::{Waiter, WaiterKey, remove_first};
use crate::machine::classified::Classified;
use crate::machine::collections::waiting::Hints;
use crate::machine::command::{Command, Op};
use crate::machine::custom::Instances;
use crate::machine::state::State;
use crate::protocol::serial::Client;
use crate::storage::replica::Replica;

/// A turn releases so many requests beyond those that have joined since the last.
const RELEASED_LEN: usize = 64;
/// A backlog is endless once all its timers have been replaced by later ones this often.
const RENEWALS_MAX: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct Lanes {
    by_slot: BTreeMap<Slot, Lane>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Lane {
    /// With the length of each command.
    queue: VecDeque<(Queued, usize)>,
    /// The instances whose backlog it waits for.
    instances: Vec<Vec<u8>>,
    /// The connections that have had a write in it.
    clients: BTreeSet<Client>,
    has_any_client: bool,
    /// When the first write to a lease joined it.
    renewal_since: Option<Instant>,
    joined_len: usize,
    /// The timers that were due at this time are being fired.
    round: LogTime,
    renewal_count: u8,
}

impl Lanes {
    pub(super) const EMPTY: Self = Self { by_slot: BTreeMap::new(), bytes: 0 };

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_slot.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns since when a write has waited that may renew a lease.
    pub(super) fn renewal_since(&self) -> Option<Instant> {
        self.by_slot.values().filter_map(|lane| lane.renewal_since).min()
    }

    pub(super) fn requests_of(&self, slot: Slot) -> impl Iterator<Item = &Queued> {
        self.by_slot.get(&slot).into_iter().flat_map(|lane| &lane.queue).map(|(queued, _)| queued)
    }

    /// Discards a request whose wait has failed. Mostly that is the first of its lane.
    pub(super) fn remove(&mut self, key: WaiterKey) {
        let is_own = |(queued, _): &(Queued, usize)| queued.key == key;
        let first = self.by_slot.values_mut().find_map(|lane| lane.queue.pop_front_if(|first| is_own(first)));
        let any = || self.by_slot.values_mut().find_map(|lane| Some(remove_first(&mut lane.queue, is_own)?.1));
        if let Some((queued, len)) = first.or_else(any) {
            self.bytes -= len;
            self.drop_if_empty(queued.slot);
        }
    }

    fn drop_if_empty(&mut self, slot: Slot) {
        if self.by_slot.get(&slot).is_some_and(|lane| lane.queue.is_empty()) {
            self.by_slot.remove(&slot);
        }
    }
}

impl Hash for Lanes {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.by_slot.values().for_each(|lane| lane.queue.hash(state));
    }
}

impl Lane {
    /// Returns how many requests may leave. `oldest_due` tells when the backlog of an instance began, if it has one.
    fn advance(&mut self, time: LogTime, oldest_due: impl Fn(&[u8]) -> Option<LogTime>) -> usize {
        let mut is_renewed = true;
        self.instances.retain(|key| oldest_due(key).inspect(|due| is_renewed &= *due > self.round).is_some());
        let joined_len = core::mem::take(&mut self.joined_len);
        if self.instances.is_empty() {
            return RELEASED_LEN + joined_len;
        } else if is_renewed {
            (self.round, self.renewal_count) = (time, self.renewal_count + 1);
        }
        if self.renewal_count > RENEWALS_MAX { usize::MAX } else { 0 }
    }
}

impl Queue {
    #[inline(always)]
    pub(in crate::group) fn has_lanes(&self) -> bool {
        !self.lanes.is_empty()
    }

    /// Adds a request that needs a lane.
    pub(in crate::group::leader) fn join_lane(
        &mut self,
        timers: Timers<'_>,
        serials: &Serials,
        queued: Queued,
        waiter: &Waiter,
    ) {
        let now = queued.since;
        let (order, len, command) = (order_of(serials, waiter), waiter.command.len(), waiter.decoded());
        let classified = Classified::of(&command);
        let callee = timers.backlog(now, queued.slot, classified.inner()).map(|_| classified.inner().key.to_vec());
        let (round, lanes) = (timers.clock.log_time(now), &mut self.lanes);
        let lane = lanes.by_slot.entry(queued.slot).or_insert_with(|| Lane { round, ..Lane::default() });
        lane.instances.extend(callee.filter(|callee| !lane.instances.contains(callee)));
        if classified.inner().op == Op::Lease {
            lane.renewal_since.get_or_insert(queued.since);
        }
        match order {
            Order::Within(client) => _ = lane.clients.insert(client),
            Order::Fixed => lane.has_any_client = true,
            Order::Behind => {}
        }
        lane.queue.push_back((queued, len));
        (lane.joined_len, lanes.bytes) = (lane.joined_len + 1, lanes.bytes + len);
    }

    /// Whether a new request must keep its order with one in the lane of its slot.
    #[inline(never)]
    pub(in crate::group) fn follows_lane(
        &mut self,
        cpu: &mut SharedEvaluations,
        group: GroupId,
        replica: &Replica,
        serials: &Serials,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> bool {
        let serial = serials.of(request.token);
        let is_pipelined = request.after > replica.log.last();
        if serial.is_inquiry() || command.changes_all() || (is_pipelined && command.op.is_keyless()) {
            self.release_from_lanes(cpu, group, &replica.state, None);
        }
        let Some(lane) = self.lanes.by_slot.get(&request.slot) else { return false };
        match Order::of(serial, command) {
            // Neither belongs to a connection's writes in this slot.
            _ if matches!(command.op, Op::Settle | Op::LeaseRenew) => false,
            Order::Within(client) => lane.has_any_client || lane.clients.contains(&client),
            Order::Behind => is_pipelined || (command.op.is_write() && !Hints::of(command).is_woken),
            Order::Fixed => true,
        }
    }

    /// Releases what may go on at `time`, or without one, everything.
    #[inline(never)]
    pub(in crate::group) fn release_from_lanes(
        &mut self,
        cpu: &mut SharedEvaluations,
        group: GroupId,
        state: &State,
        time: Option<LogTime>,
    ) {
        let instances = state.module::<Instances>();
        let (mut lanes, was_empty) = (core::mem::take(&mut self.lanes), self.requests.is_empty());
        lanes.by_slot.retain(|slot, lane| {
            let oldest_due = |time, key: &[u8]| Some(instances.timer_backlog(*slot, key, time)?.oldest());
            let len = time.map_or(usize::MAX, |time| lane.advance(time, |key| oldest_due(time, key)));
            for (queued, command_len) in lane.queue.drain(..len.min(lane.queue.len())) {
                lanes.bytes -= command_len;
                self.push(queued, command_len);
            }
            !lane.queue.is_empty()
        });
        self.lanes = lanes;
        if was_empty && !self.requests.is_empty() {
            cpu.groups.push_back(group);
        }
    }
}
