//! Simulated connections: messages in flight, their delays, and disconnects.
//!
//! Connections are numbered. Each end learns of a connect or disconnect through its own event, possibly long after the
//! other end. A message is delivered only if its receiver still considers that connection open.
//!
//! Any message about a partition may count as large. All others then overtake it, except the later ones of that partition.

mod narrow;

use core::time::Duration;

use fastrand::Rng;

use super::plan::{MS, Network};
use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::base::slots::SlotMap;
use crate::protocol::message::{Envelope, Message};
use crate::protocol::partition::first_group;
use crate::protocol::topology::data_path::Interval;
use crate::testing::parcel::OwnedMessage;
use crate::util::flat::{FlatMap, FlatSet};
use narrow::Narrow;

/// A message in flight.
#[derive(Clone, Debug)]
pub(super) struct Parcel {
    pub(super) from: ReplicaId,
    to: ReplicaId,
    connection: u64,
    group: GroupId,
    epoch: Epoch,
    message: OwnedMessage,
}

impl Parcel {
    /// Returns the message as its receiver reads it.
    pub(super) fn envelope(&self) -> Envelope<'_> {
        Envelope { from: self.from, group: self.group, epoch: self.epoch, message: self.message.get() }
    }

    pub(super) fn to(&self) -> NodeId {
        self.to.node
    }
}

/// The round trip between each two nodes in nanoseconds, on top of the delay that each message draws.
#[derive(Clone, Debug, Default)]
pub(super) struct Distances(FlatMap<(NodeId, NodeId), u64>);

impl Distances {
    pub(super) fn new(node_count: u16, mut round_trip: impl FnMut(NodeId, NodeId) -> u64) -> Self {
        let pairs = (1..=node_count).flat_map(|two| (1..two).map(move |one| (NodeId(one), NodeId(two))));
        Self(pairs.map(|(one, two)| ((one, two), round_trip(one, two))).collect())
    }

    pub(super) fn round_trip(&self, one: NodeId, two: NodeId) -> u64 {
        self.0.get(&pair(one, two)).copied().unwrap_or(0)
    }

    pub(super) fn shortest(&self) -> u64 {
        self.0.values().copied().min().unwrap_or(0)
    }

    pub(super) fn longest(&self) -> u64 {
        self.0.values().copied().max().unwrap_or(0)
    }
}

/// All connections.
#[derive(Debug)]
pub(super) struct Links {
    network: Network,
    distances: Distances,
    rng: Rng,
    next_connection: u64,
    /// The open connection of each pair of nodes, lower id first.
    standing: FlatMap<(NodeId, NodeId), u64>,
    /// Each node's view of its connection and the replica at the other end, by node and peer.
    views: FlatMap<(NodeId, NodeId), (u64, ReplicaId)>,
    /// Closed connections whose messages in flight are lost.
    swallowed: FlatSet<u64>,
    /// Directed links that drop everything until the given time.
    cuts: FlatMap<(NodeId, NodeId), u64>,
    /// The same for the directions of a partial partition, which shorter cuts must not end.
    partial: FlatMap<(NodeId, NodeId), u64>,
    /// Directed links that delay everything until the given time.
    stalls: FlatMap<(NodeId, NodeId), u64>,
    /// Directed links that add a delay to each message until the given time: that time, and the delay.
    lags: FlatMap<(NodeId, NodeId), (u64, u64)>,
    /// Directed links whose buffers are full.
    clogs: FlatSet<(NodeId, NodeId)>,
    narrow: Narrow,
    /// The arrival time of the last message on each ordered link.
    arrivals: FlatMap<(NodeId, NodeId), u64>,
    /// The same for the messages of a partition, once one has been large.
    lanes: FlatMap<(NodeId, NodeId, GroupId), u64>,
    partitions: SlotMap,
}

/// Orders two nodes by id.
pub(super) fn pair(one: NodeId, two: NodeId) -> (NodeId, NodeId) {
    (one.min(two), one.max(two))
}

impl Links {
    pub(super) fn new(network: Network, distances: Distances, partitions: SlotMap, rng: Rng) -> Self {
        Self {
            network,
            distances,
            rng,
            next_connection: 1,
            standing: FlatMap::new(),
            views: FlatMap::new(),
            swallowed: FlatSet::new(),
            cuts: FlatMap::new(),
            partial: FlatMap::new(),
            stalls: FlatMap::new(),
            lags: FlatMap::new(),
            clogs: FlatSet::new(),
            narrow: Narrow::default(),
            arrivals: FlatMap::new(),
            lanes: FlatMap::new(),
            partitions,
        }
    }

    /// Draws a message delay.
    pub(super) fn delay(&mut self) -> u64 {
        let most = self.network.delay_ns;
        let is_slow = self.rng.u32(..1000) < self.network.slow_permille;
        self.rng.u64(most / self.network.spread..=most) * if is_slow { self.rng.u64(2..100) } else { 1 }
    }

    /// Returns when a message that is sent now arrives, apart from the [delay](Self::delay) that it draws.
    pub(super) fn earliest_arrival(&self, from: NodeId, to: NodeId, now: u64) -> u64 {
        let lag = self.lags.get(&(from, to)).filter(|(until, _)| *until > now).map_or(0, |(_, delay)| *delay);
        self.stalls.get(&(from, to)).copied().unwrap_or_default().max(now + lag)
            + self.distances.round_trip(from, to) / 2
    }

    fn is_cut(&self, from: NodeId, to: NodeId, now: u64) -> bool {
        [&self.cuts, &self.partial].into_iter().any(|cuts| cuts.get(&(from, to)).is_some_and(|until| *until > now))
    }

    /// Whether neither direction of a link is cut.
    pub(super) fn is_passable(&self, one: NodeId, two: NodeId, now: u64) -> bool {
        !self.is_cut(one, two, now) && !self.is_cut(two, one, now)
    }

    // ---- connections ----

    /// Whether two nodes can connect: their link is not cut, no connection is open, and neither end still has an old
    /// one.
    pub(super) fn is_free(&self, one: NodeId, two: NodeId, now: u64) -> bool {
        !self.standing.contains_key(&pair(one, two))
            && !self.views.contains_key(&(one, two))
            && !self.views.contains_key(&(two, one))
            && self.is_passable(one, two, now)
    }

    /// Makes a connection; returns its number and when each end learns of it.
    pub(super) fn connect(&mut self, one: NodeId, two: NodeId, now: u64) -> (u64, [u64; 2]) {
        let connection = self.next_connection;
        self.next_connection += 1;
        self.standing.insert(pair(one, two), connection);
        let opened = now + self.distances.round_trip(one, two);
        let told = [opened + self.delay(), opened + self.delay()];
        // Nothing arrives before its receiver knows of the connection.
        self.arrivals.insert((two, one), told[0]);
        self.arrivals.insert((one, two), told[1]);
        (connection, told)
    }

    /// Ends the connection between two nodes; returns when each end learns of it, `None` if there was none.
    pub(super) fn end(&mut self, one: NodeId, two: NodeId, now: u64) -> Option<(u64, [u64; 2])> {
        let connection = self.standing.remove(&pair(one, two))?;
        if self.rng.bool() {
            self.swallowed.insert(connection);
        }
        let closed = now + self.distances.round_trip(one, two) / 2;
        let mut told = || closed + self.delay() + if self.rng.u8(..4) == 0 { self.rng.u64(..300 * MS) } else { 0 };
        Some((connection, [told(), told()]))
    }

    /// Notifies a node of a new connection; returns whether it is still open.
    pub(super) fn learn(&mut self, node: NodeId, peer: ReplicaId, connection: u64) -> bool {
        let stands = self.standing.get(&pair(node, peer.node)) == Some(&connection);
        if stands {
            self.views.insert((node, peer.node), (connection, peer));
        }
        stands
    }

    /// Notifies a node of a disconnect; returns the peer, if the node considered the connection open.
    pub(super) fn unlearn(&mut self, node: NodeId, peer: NodeId, connection: u64) -> Option<ReplicaId> {
        let (_, replica) = *self.views.get(&(node, peer)).filter(|(number, _)| *number == connection)?;
        self.views.remove(&(node, peer));
        Some(replica)
    }

    /// Forgets the connection state of a crashed node.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.clogs.retain(|(from, _)| *from != node);
        self.views.retain(|(owner, _), _| *owner != node);
    }

    /// Returns the replica to which a node believes it is connected.
    pub(super) fn peer(&self, node: NodeId, peer: NodeId) -> Option<ReplicaId> {
        self.views.get(&(node, peer)).map(|(_, replica)| *replica)
    }

    /// Returns all pairs with an open connection.
    pub(super) fn pairs(&self) -> Vec<(NodeId, NodeId)> {
        self.standing.keys().copied().collect()
    }

    /// Drops all messages from one node to another until `until`.
    pub(super) fn cut(&mut self, from: NodeId, to: NodeId, until: u64) {
        self.cuts.insert((from, to), until);
    }

    /// Drops all messages in these directions of one link until `until`.
    pub(super) fn cut_partially(&mut self, directions: &[(NodeId, NodeId)], until: u64) {
        self.partial = directions.iter().map(|direction| (*direction, until)).collect();
    }

    /// Returns the ends of the partial partition, while it lasts.
    pub(super) fn partial(&self, now: u64) -> Option<[NodeId; 2]> {
        self.partial.iter().find(|(_, until)| **until > now).map(|((from, to), _)| [*from, *to])
    }

    /// Delays all messages from one node to another until `until`.
    pub(super) fn stall(&mut self, from: NodeId, to: NodeId, until: u64) {
        self.stalls.insert((from, to), until);
    }

    /// Adds `delay` to each message that one node sends to another before `until`.
    pub(super) fn lag(&mut self, (from, to): (NodeId, NodeId), until: u64, delay: u64) {
        self.lags.insert((from, to), (until, delay));
    }

    /// Drops all messages from one node to another until the link is unclogged.
    pub(super) fn clog(&mut self, from: NodeId, to: NodeId) {
        self.clogs.insert((from, to));
    }

    pub(super) fn unclog(&mut self, from: NodeId, to: NodeId) {
        self.clogs.remove(&(from, to));
    }

    /// Drops the large packets of one link until the network heals. The plan must hand out topologies.
    /// Call it at most once, or a stalled connection would deliver again after a gap.
    pub(super) fn drop_large_packets(&mut self, one: NodeId, two: NodeId, packet_bytes_max: usize) {
        self.narrow = Narrow::between(pair(one, two), packet_bytes_max);
    }

    /// Returns the ends of the link that drops large packets, or did.
    pub(super) fn narrow_ends(&self) -> Option<(NodeId, NodeId)> {
        self.narrow.ends()
    }

    /// Lets `length` pass on a link that drops large packets. Returns its ends if they close their connection.
    pub(super) fn review_narrow(&mut self, now: u64, length: Duration) -> Option<(NodeId, NodeId)> {
        let (one, two) = self.narrow.ends()?;
        let round_trip = Duration::from_nanos(self.distances.round_trip(one, two));
        let interval = Interval { length, round_trip, is_heard: self.is_passable(one, two, now) };
        self.narrow.review(self.standing.get(&(one, two)).copied(), interval).then_some((one, two))
    }

    /// Whether the ends of a link would report it as up.
    pub(super) fn is_up(&self, one: NodeId, two: NodeId, now: u64) -> bool {
        self.is_passable(one, two, now) && !self.narrow.is_blocked(pair(one, two))
    }

    pub(super) fn remove_distances(&mut self) {
        self.distances = Distances::default();
    }

    /// Ends the network faults: open connections deliver everything, once and in order.
    pub(super) fn heal(&mut self) {
        self.cuts.clear();
        self.partial.clear();
        self.stalls.clear();
        self.lags.clear();
        self.narrow.heal();
        let delay_ns = self.network.delay_ns;
        self.network = Network {
            delay_ns,
            spread: 4,
            slow_permille: 0,
            is_ordered: true,
            loss_permille: 0,
            duplicate_permille: 0,
        };
    }

    // ---- messages ----

    /// Sends a message; returns it with the arrival time of each copy.
    pub(super) fn send(
        &mut self,
        now: u64,
        from: ReplicaId,
        to: ReplicaId,
        (group, epoch): (GroupId, Epoch),
        message: &Message<'_>,
    ) -> Option<(Parcel, Vec<u64>)> {
        let (connection, arrivals) = self.carry(now, (from, to), Some(group))?;
        let message = OwnedMessage::from(message);
        self.narrow.record_sent(pair(from.node, to.node), connection, message.payload_bytes());
        let parcel = Parcel { from, to, connection, group, epoch, message };
        (!self.narrow.is_stalled(connection)).then_some((parcel, arrivals))
    }

    /// Returns the connection that carries a message between two replicas, and the arrival time of each copy.
    pub(super) fn carry(
        &mut self,
        now: u64,
        (from, to): (ReplicaId, ReplicaId),
        group: Option<GroupId>,
    ) -> Option<(u64, Vec<u64>)> {
        // The node may not have handled a disconnect or reconnect yet.
        let (connection, _) = *self.views.get(&(from.node, to.node)).filter(|(_, believed)| *believed == to)?;
        let is_lost = self.rng.u32(..1000) < self.network.loss_permille;
        let is_cut = self.is_cut(from.node, to.node, now) || self.narrow.is_stalled(connection);
        let stands = self.standing.get(&pair(from.node, to.node)) == Some(&connection);
        if is_lost || is_cut || !stands || self.clogs.contains(&(from.node, to.node)) {
            return None;
        }
        let earliest = self.earliest_arrival(from.node, to.node, now);
        let mut arrivals = vec![earliest + self.delay()];
        if self.network.is_ordered {
            let last = self.arrivals.entry((from.node, to.node)).or_default();
            arrivals[0] = arrivals[0].max(*last + 1);
            *last = arrivals[0];
            if let Some(group) = group {
                arrivals[0] = self.hold((from.node, to.node, first_group(self.partitions, group)), arrivals[0]);
            }
        } else {
            while arrivals.len() < 4 && self.rng.u32(..1000) < self.network.duplicate_permille {
                arrivals.push(earliest + self.delay());
            }
        }
        Some((connection, arrivals))
    }

    /// Returns when a message of a lane arrives that would otherwise do so at `arrival`.
    fn hold(&mut self, lane: (NodeId, NodeId, GroupId), arrival: u64) -> u64 {
        let is_large = self.network.slow_permille > 0 && self.rng.u32(..2000) < self.network.slow_permille;
        let transfer = if is_large { self.network.delay_ns * self.rng.u64(2..50) } else { 0 };
        let last = self.lanes.entry(lane).or_default();
        *last = (arrival + transfer).max(*last + 1);
        *last
    }

    /// Whether a message that has arrived reaches its receiver.
    pub(super) fn reaches(&self, parcel: &Parcel, receiver: ReplicaId) -> bool {
        parcel.to == receiver && self.delivers(parcel.from.node, receiver.node, parcel.connection)
    }

    /// Whether `to` still accepts messages from a connection.
    pub(super) fn delivers(&self, from: NodeId, to: NodeId, connection: u64) -> bool {
        let is_believed = self.views.get(&(to, from)).is_some_and(|(believed, _)| *believed == connection);
        is_believed && !self.swallowed.contains(&connection)
    }
}
