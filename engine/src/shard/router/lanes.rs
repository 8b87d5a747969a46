//! Keeps forwarded requests in order while the leader of their group changes.
//!
//! A leader that steps down refuses the requests that are still on their way to it. They can be sent again without the
//! client noticing, provided that no later request is executed first. So each group has a lane, which numbers its
//! requests and sends to one node at a time. A refusal or a new leader closes the lane until every request in flight
//! has been answered; the refused ones then go out again, in their original order and ahead of new ones. A write in doubt
//! counts as in flight.
//!
//! # Bounds
//! One lane per group. A lane stays closed no longer than its requests' deadlines.

use core::num::NonZeroU32;
use std::collections::BTreeSet;

use super::task::Effect;
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::protocol::partition::ByGroup;
use crate::util::id_map::IdMap;

/// The lanes of one CPU, indexed by group.
#[derive(Debug)]
pub(super) struct Lanes {
    lanes: ByGroup<Lane>,
    /// At least the sum over all lanes. While it is 0, a leader need not load a lane for its own clients.
    in_flight: usize,
    /// Whether a leader may answer a write while an earlier one of another connection waits for a load.
    expects_passing: bool,
}

#[derive(Clone, Debug, Default)]
struct Lane {
    /// Where the last request went.
    node: Option<NodeId>,
    in_flight: usize,
    /// The sequence number of the last request.
    last: u64,
    /// The latest request that may have been executed.
    executed: u64,
    overtakers: Overtakers,
    /// Blocking writes in flight.
    blocking: BTreeSet<u64>,
    /// Whether a request was refused since the lane was last empty.
    is_draining: bool,
    /// `node` has refused a request and gets no other before this time.
    retry_at: Option<Instant>,
}

/// The client connection of a request; `None` if it may be any. Two connections may share a number.
pub type Connection = Option<NonZeroU32>;

/// The latest requests that may have run ahead of a write which is to be sent again.
#[derive(Clone, Debug, Default)]
pub(super) struct Overtakers {
    /// Writes that their leader did not answer. Only those can have overtaken a write that it did not answer either: the refusal
    /// of that would have come before any other reply that depends on it.
    unanswered: Latest,
    answered: Latest,
}

impl Overtakers {
    /// Returns the latest that counts for a write of this connection, which was in doubt or else refused.
    pub(super) fn latest(&self, connection: Connection, was_in_doubt: bool) -> u64 {
        self.unanswered.of(connection).max(if was_in_doubt { 0 } else { self.answered.of(connection) })
    }
}

#[derive(Clone, Debug, Default)]
struct Latest {
    of_all: u64,
    of_unknown: u64,
    by_connection: IdMap<NonZeroU32, u64>,
}

impl Latest {
    /// Returns the latest that may be of this connection.
    fn of(&self, connection: Connection) -> u64 {
        connection.map_or(self.of_all, |own| self.of_unknown.max(self.by_connection.get(&own).copied().unwrap_or(0)))
    }

    #[inline]
    fn record(&mut self, sequence: u64, connection: Connection) {
        self.of_all = self.of_all.max(sequence);
        let latest = match connection {
            Some(connection) => self.by_connection.entry(connection).or_default(),
            None => &mut self.of_unknown,
        };
        *latest = sequence.max(*latest);
    }

    /// Has all that was recorded count for every connection.
    fn forget_connections(&mut self) {
        self.of_unknown = self.of_all;
        self.by_connection.clear();
    }
}

/// A request's position in its lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    pub(super) sequence: u64,
    is_awaited: bool,
}

impl Lanes {
    pub(super) fn new(partition_count: u32) -> Self {
        Self { lanes: ByGroup::new(partition_count), in_flight: 0, expects_passing: false }
    }

    pub(super) fn expect_passing(&mut self) {
        self.expects_passing = true;
    }

    /// Whether no answer is awaited.
    #[inline]
    pub(super) fn is_idle(&self, group: GroupId) -> bool {
        let in_lane = || self.lanes.get(group).map_or(0, |lane| lane.in_flight);
        debug_assert!(in_lane() <= self.in_flight);
        self.in_flight == 0 || in_lane() == 0
    }

    /// Forgets the idle lane of a retired group, unless a blocking write is still in it.
    pub(super) fn retire(&mut self, group: GroupId) {
        if self.lanes.get(group).is_some_and(|lane| lane.blocking.is_empty()) {
            self.lanes.remove(group);
        }
    }

    /// Whether a request for `group` may go to `leader` now. That may be this node.
    #[inline]
    pub(super) fn is_open(&self, group: GroupId, leader: NodeId, now: Instant) -> bool {
        self.lanes.get(group).is_none_or(|lane| {
            if lane.node == Some(leader) {
                !lane.is_draining && lane.retry_at.is_none_or(|at| at <= now)
            } else {
                lane.in_flight == 0
            }
        })
    }

    /// Returns the latest request that may have been executed, of those that the lane does not wait for.
    pub(super) fn unawaited(&self, group: GroupId) -> u64 {
        self.lanes.get(group).and_then(|lane| lane.blocking.last().copied()).unwrap_or(0)
    }

    pub(super) fn overtakers(&self, group: GroupId) -> Option<&Overtakers> {
        self.lanes.get(group).map(|lane| &lane.overtakers)
    }

    /// Frees what an open lane knows of connections. No write to resend may still be parked.
    pub(super) fn forget_connections(&mut self, group: GroupId) {
        if let Some(lane) = self.lanes.get_mut(group) {
            lane.overtakers.unanswered.by_connection.clear();
            lane.overtakers.answered.forget_connections();
        }
    }

    /// Closes a lane until a request has ended. One without a ticket becomes its last.
    pub(super) fn close_for(&mut self, group: GroupId, ticket: Option<Ticket>) -> Ticket {
        let lane = self.lane(group);
        let Ticket { sequence, is_awaited } = ticket.unwrap_or(Ticket { sequence: lane.last + 1, is_awaited: false });
        lane.blocking.remove(&sequence);
        lane.in_flight += usize::from(!is_awaited);
        (lane.last, lane.is_draining) = (lane.last.max(sequence), true);
        self.in_flight += usize::from(!is_awaited);
        Ticket { sequence, is_awaited: true }
    }

    /// Records that a write which its leader did not answer may have been executed.
    pub(super) fn record_unanswered(&mut self, group: GroupId, ticket: Ticket, connection: Connection) {
        if let Some(lane) = self.lanes.get_mut(group) {
            lane.overtakers.unanswered.record(ticket.sequence, connection);
        }
    }

    /// Records a request that is about to end. Before any refusal, a write counts for every connection, which needs no map, and
    /// a read for none: it is not answered ahead of a write that it must see. A write that may have passed another counts
    /// only for its own connection.
    #[inline]
    pub(super) fn record_answered(&mut self, group: GroupId, ticket: Ticket, effect: Effect, connection: Connection) {
        let expects_passing = self.expects_passing;
        if let Some(lane) = self.lanes.get_mut(group).filter(|lane| lane.is_draining || effect == Effect::Write) {
            let is_by_connection = lane.is_draining || (expects_passing && lane.may_have_passed(ticket));
            lane.overtakers.answered.record(ticket.sequence, connection.filter(|_| is_by_connection));
            if expects_passing && !is_by_connection {
                lane.overtakers.answered.forget_connections();
            }
        }
    }

    pub(super) fn record_sent(&mut self, group: GroupId, node: NodeId) -> Ticket {
        self.in_flight += 1;
        let lane = self.lane(group);
        (lane.node, lane.retry_at) = (Some(node), None);
        lane.in_flight += 1;
        lane.last += 1;
        Ticket { sequence: lane.last, is_awaited: true }
    }

    /// Records a blocking write. The lane cannot wait for it, so it counts as executed unless it is refused.
    pub(super) fn record_blocking_write(&mut self, group: GroupId) -> Ticket {
        let lane = self.lane(group);
        lane.last += 1;
        lane.blocking.insert(lane.last);
        Ticket { sequence: lane.last, is_awaited: false }
    }

    /// Records that a request was answered or given up.
    pub(super) fn record_ended(&mut self, group: GroupId, ticket: Ticket) {
        let Some(lane) = self.lanes.get_mut(group) else { return };
        lane.executed = lane.executed.max(ticket.sequence);
        lane.release(ticket);
        self.in_flight -= usize::from(ticket.is_awaited);
    }

    /// Records that a request was refused by a node that does not lead the group.
    pub(super) fn record_refused(&mut self, group: GroupId, ticket: Ticket, retry_at: Instant) {
        let Some(lane) = self.lanes.get_mut(group) else { return };
        if ticket.is_awaited {
            (lane.is_draining, lane.retry_at) = (true, Some(retry_at));
        }
        lane.release(ticket);
        self.in_flight -= usize::from(ticket.is_awaited);
    }

    fn lane(&mut self, group: GroupId) -> &mut Lane {
        self.lanes.entry(group)
    }
}

impl Lane {
    /// Whether an earlier request may still be in flight.
    fn may_have_passed(&self, ticket: Ticket) -> bool {
        let unanswered = (self.in_flight + self.blocking.len()) as u64;
        self.executed > ticket.sequence || unanswered > self.last - ticket.sequence + 1
    }

    fn release(&mut self, ticket: Ticket) {
        if !ticket.is_awaited {
            self.blocking.remove(&ticket.sequence);
        }
        self.in_flight -= usize::from(ticket.is_awaited);
        self.is_draining &= self.in_flight > 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: GroupId = GroupId(3);
    const OLD: NodeId = NodeId(1);
    const NEW: NodeId = NodeId(2);

    #[test]
    fn a_blocking_write_that_is_refused_has_overtaken_nothing() {
        let mut lanes = Lanes::new(4);
        let (plain, blocking) = (lanes.record_sent(G, OLD), lanes.record_blocking_write(G));
        lanes.record_refused(G, plain, Instant(0));
        assert!(lanes.unawaited(G) > plain.sequence);
        lanes.record_refused(G, blocking, Instant(0));
        assert!(lanes.unawaited(G) < plain.sequence);
    }

    #[test]
    fn the_new_leader_gets_nothing_until_the_old_one_has_answered_everything() {
        let mut lanes = Lanes::new(4);
        let [first, second, third] = [(); 3].map(|()| lanes.record_sent(G, OLD));
        assert!(lanes.is_open(G, OLD, Instant(0)) && !lanes.is_open(G, NEW, Instant(0)));
        lanes.record_refused(G, second, Instant(5));
        lanes.record_refused(G, third, Instant(5));
        assert!(!lanes.is_open(G, OLD, Instant(9)) && !lanes.is_open(G, NEW, Instant(9)));
        lanes.record_answered(G, first, Effect::Write, None);
        lanes.record_ended(G, first);
        assert!(lanes.is_open(G, NEW, Instant(0)));
        assert!(lanes.overtakers(G).unwrap().latest(None, false) < second.sequence);
        assert!(!lanes.is_open(G, OLD, Instant(4)) && lanes.is_open(G, OLD, Instant(5)));
    }

    #[test]
    fn a_write_that_passes_overtakes_only_its_own_connection() {
        let (mut lanes, [own, other]) = (Lanes::new(4), [1, 2].map(NonZeroU32::new));
        lanes.expect_passing();
        let [waiting, second, third] = [(); 3].map(|()| lanes.record_sent(G, OLD));
        for ticket in [third, second] {
            lanes.record_answered(G, ticket, Effect::Write, other);
            lanes.record_ended(G, ticket);
        }
        let is_overtaken = |lanes: &Lanes, it| lanes.overtakers(G).unwrap().latest(it, false) > waiting.sequence;
        assert_eq!([own, other, None].map(|it| is_overtaken(&lanes, it)), [false, true, true]);
        lanes.forget_connections(G);
        assert!(is_overtaken(&lanes, other));
    }

    #[test]
    fn a_refused_request_is_known_to_be_overtaken() {
        let mut lanes = Lanes::new(4);
        let [first, second] = [(); 2].map(|()| lanes.record_sent(G, OLD));
        lanes.record_refused(G, first, Instant(0));
        lanes.record_answered(G, second, Effect::Write, None);
        lanes.record_ended(G, second);
        assert!(lanes.overtakers(G).unwrap().latest(None, false) > first.sequence);
    }
}
