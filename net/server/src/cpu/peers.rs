//! The connections of one CPU to the other nodes.
//!
//! The node with the lower id dials, so there is one connection per pair of CPUs that share a group. A CPU first dials
//! the peer's CPU of the same number. The handshake gives the peer's CPU count, and thus the connections needed. The
//! engine sees a peer as connected only while all of them are up: partial reachability is not worth the special cases.
//!
//! [`drops`] closes a connection whose packets are dropped. The kernel closes an idle one after
//! [`NODE_SILENCE`](crate::io::transport::NODE_SILENCE) without a response. Both apply at both ends, since the dialling
//! end would otherwise never reconnect.
//!
//! # Time and units
//! Reconnects back off from 20 ms, doubling up to 1 s, counted from the last failure on this node's monotonic clock. A
//! connection that lasts under a second counts as a failure. Otherwise two processes with the same node id would
//! displace each other's connections in a tight loop. A new incarnation that the core makes a learner is dialled at once.
//! If a node answers that it is starting, the back-off begins only after twice the suspicion time.

pub(super) mod drops;
pub(super) mod forwarding;
pub(super) mod lanes;
pub(super) mod links;
pub(super) mod mailboxes;
pub(super) mod pressure;
mod rejections;

use std::time::Duration;

use quorate_engine::ids::{CpuId, GroupId, Incarnation, NodeId, ReplicaId};
use quorate_engine::partition::first_group;
use quorate_engine::slots::SlotMap;
use quorate_engine::time::Instant;

use self::rejections::Rejections;
use crate::context::facts::Facts;
use crate::context::members::Members;
use crate::io::transport::ConnId;

const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The connection and reconnect state of every peer.
#[derive(Debug)]
pub(crate) struct Peers {
    nodes: Vec<PeerNode>,
    partitions: SlotMap,
}

/// One other node.
#[derive(Debug)]
struct PeerNode {
    node: NodeId,
    /// Whether this node dials it.
    is_dialled: bool,
    /// Its incarnation and CPU count, from the last handshake.
    known: Option<(Incarnation, u16)>,
    /// Its latest incarnation that the core has made a learner.
    learner: Option<Incarnation>,
    links: Vec<PeerLink>,
    dialling: Vec<(CpuId, ConnId)>,
    /// Whether it was reported to the engine as connected.
    is_up: bool,
    /// Whether a connection to it was ever given up because its packets were dropped.
    has_dropped: bool,
    /// When the last handshake completed.
    greeted_at: Instant,
    retry_at: Instant,
    retry_after: Duration,
    rejections: Rejections,
}

/// An established connection.
#[derive(Clone, Copy, Debug)]
struct PeerLink {
    cpu: CpuId,
    conn: ConnId,
    needs_test: bool,
}

/// A connection that has completed its handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Greeted {
    pub(crate) peer: ReplicaId,
    /// The CPU at the other end.
    pub(crate) cpu: CpuId,
    pub(crate) cpu_count: u16,
    pub(crate) conn: ConnId,
    pub(crate) at: Instant,
}

/// What a change of connections means to the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Nothing.
    None,
    /// The node is connected.
    Connected(ReplicaId),
    /// The node is lost.
    Lost(ReplicaId),
    /// A new incarnation of the node has replaced the previous one.
    Replaced {
        /// The previous incarnation.
        lost: ReplicaId,
        /// The new incarnation.
        connected: ReplicaId,
    },
}

impl Peers {
    pub(crate) fn new(facts: &Facts, members: &Members) -> Self {
        let mut peers = Self { nodes: Vec::new(), partitions: facts.placement.slots() };
        peers.follow(facts, members);
        peers
    }

    /// Applies the cluster membership. Returns the incarnations lost with removed nodes, and their connections.
    pub(crate) fn follow(&mut self, facts: &Facts, members: &Members) -> (Vec<ReplicaId>, Vec<ConnId>) {
        let mut lost = Vec::new();
        let mut over = Vec::new();
        for mut gone in self.nodes.extract_if(.., |peer| !members.contains(peer.node)) {
            lost.extend(gone.mark_down());
            over.extend(gone.links.iter().map(|link| link.conn).chain(gone.dialling.iter().map(|(_, conn)| *conn)));
        }
        for (node, _) in members.nodes().filter(|(node, _)| *node != facts.node) {
            if self.find(node).is_none() {
                self.nodes.push(PeerNode::new(node, facts.node < node));
            }
        }
        self.nodes.sort_by_key(|peer| peer.node);
        (lost, over)
    }

    /// Returns the endpoints to dial now.
    pub(crate) fn to_dial(&self, facts: &Facts, own: CpuId, now: Instant) -> Vec<(NodeId, CpuId)> {
        let nodes = self.nodes.iter().filter(|node| node.is_dialled && node.retry_at <= now);
        nodes.flat_map(|node| node.missing(facts, own).into_iter().map(|cpu| (node.node, cpu))).collect()
    }

    /// Returns when the next dial is due.
    pub(crate) fn next_dial(&self, facts: &Facts, own: CpuId) -> Option<Instant> {
        let nodes = self.nodes.iter().filter(|node| node.is_dialled && !node.missing(facts, own).is_empty());
        nodes.map(|node| node.retry_at).min()
    }

    pub(crate) fn on_dialling(&mut self, node: NodeId, cpu: CpuId, conn: ConnId) {
        if let Some(node) = self.find(node) {
            node.dialling.push((cpu, conn));
        }
    }

    /// Restarts the back-off, once per incarnation: a node that has become a learner is running again. It may still refuse the
    /// first dial, if it has not heard of its registration.
    pub(crate) fn on_learner(&mut self, learner: ReplicaId) {
        if let Some(node) = self.find(learner.node).filter(|node| node.learner < Some(learner.incarnation)) {
            (node.learner, node.retry_at, node.retry_after) = (Some(learner.incarnation), Instant(0), RETRY_FIRST);
        }
    }

    /// Records that a node has rejected a handshake as it does while it starts. Returns whether that is now worth a warning.
    pub(crate) fn on_too_early(&mut self, facts: &Facts, node: NodeId, now: Instant) -> bool {
        let suspicion = facts.settings.replication().suspicion;
        let Some(node) = self.find(node) else { return false };
        let is_fault = node.rejections.record(now, suspicion);
        if node.rejections.are_brief(suspicion) {
            node.retry_after = RETRY_FIRST;
        }
        is_fault
    }

    /// Notes an attempt that failed.
    pub(crate) fn on_failed(&mut self, node: NodeId, conn: ConnId, now: Instant) {
        if let Some(peer) = self.find(node) {
            peer.dialling.retain(|(_, dialled)| *dialled != conn);
        }
        self.on_not_dialled(node, now);
    }

    /// Notes that a connection is given up because the network drops its packets. If it was being dialled, the wait for an answer
    /// has taken the place of the back-off. Returns the node at its other end.
    fn on_dropped(&mut self, conn: ConnId) -> Option<NodeId> {
        for node in &mut self.nodes {
            if node.dialling.iter().any(|(_, dialled)| *dialled == conn) {
                node.retry_after = RETRY_FIRST;
            } else if node.links.iter().all(|link| link.conn != conn) {
                continue;
            }
            node.has_dropped = true;
            return Some(node.node);
        }
        None
    }

    /// Returns each connection once that was established after a drop of one to the same node.
    fn take_untested(&mut self) -> impl Iterator<Item = ConnId> {
        let links = self.nodes.iter_mut().flat_map(|node| &mut node.links);
        links.filter_map(|link| core::mem::take(&mut link.needs_test).then_some(link.conn))
    }

    /// Notes that a node cannot be dialled now.
    pub(crate) fn on_not_dialled(&mut self, node: NodeId, now: Instant) {
        if let Some(node) = self.find(node) {
            node.retry_at = now.saturating_add(node.retry_after);
            node.retry_after = (node.retry_after * 2).min(RETRY_MAX);
            // Perhaps it has other CPUs now.
            node.known = node.known.filter(|_| node.is_up);
        }
    }

    /// Records a completed handshake. Returns the change for the engine, and the connections to close.
    pub(crate) fn on_greeted(&mut self, facts: &Facts, own: CpuId, greeted: Greeted) -> (Change, Vec<ConnId>) {
        let Greeted { peer, cpu, cpu_count, conn, at } = greeted;
        let Some(node) = self.find(peer.node) else { return (Change::None, vec![conn]) };
        node.dialling.retain(|(_, dialled)| *dialled != conn);
        (node.greeted_at, node.retry_at, node.rejections) = (at, Instant(0), Rejections::default());
        let mut replaced = Vec::new();
        let mut lost = None;
        if node.known.is_some_and(|(incarnation, _)| incarnation != peer.incarnation) {
            // A new incarnation makes all earlier connections obsolete.
            lost = node.mark_down();
            replaced.extend(node.links.drain(..).map(|link| link.conn));
        }
        node.known = Some((peer.incarnation, cpu_count));
        replaced.extend(node.links.extract_if(.., |link| link.cpu == cpu).map(|link| link.conn));
        if !replaced.is_empty() && lost.is_none() {
            lost = node.mark_down();
        }
        if facts.are_connected(own, cpu, cpu_count) {
            node.links.push(PeerLink { cpu, conn, needs_test: node.has_dropped });
        } else {
            // It was dialled only to learn the CPU count.
            replaced.push(conn);
        }
        let is_whole = node.missing(facts, own).is_empty();
        let connected = (is_whole && !node.is_up && !node.links.is_empty()).then(|| {
            node.is_up = true;
            peer
        });
        let change = match (lost, connected) {
            (Some(lost), Some(connected)) => Change::Replaced { lost, connected },
            (None, Some(connected)) => Change::Connected(connected),
            (Some(lost), None) => Change::Lost(lost),
            (None, None) => Change::None,
        };
        (change, replaced)
    }

    /// Notes that a connection is gone.
    pub(crate) fn on_closed(&mut self, node: NodeId, conn: ConnId, now: Instant) -> Change {
        let Some(peer) = self.find(node) else { return Change::None };
        let count = peer.links.len();
        peer.links.retain(|link| link.conn != conn);
        if peer.links.len() == count {
            return Change::None;
        }
        let change = peer.mark_down().map_or(Change::None, Change::Lost);
        if now.since(peer.greeted_at) >= RETRY_MAX {
            (peer.retry_at, peer.retry_after) = (now, RETRY_FIRST);
        } else {
            self.on_not_dialled(node, now);
        }
        change
    }

    /// Returns the connection over which to talk to a node about a group.
    pub(crate) fn conn_for(&self, node: NodeId, group: GroupId) -> Option<ConnId> {
        self.nodes.iter().find(|peer| peer.node == node)?.conn_for(first_group(self.partitions, group))
    }

    /// As [`Peers::conn_for`], but only if this incarnation is connected. Its messages must not reach a later one.
    #[inline]
    pub(crate) fn conn_to(&self, peer: ReplicaId, group: GroupId) -> Option<ConnId> {
        let node = self.nodes.iter().find(|known| known.node == peer.node)?;
        node.known.filter(|(incarnation, _)| *incarnation == peer.incarnation)?;
        node.conn_for(first_group(self.partitions, group))
    }

    /// Returns each node with its oldest connection, which carries published messages.
    pub(crate) fn one_each(&self) -> impl Iterator<Item = (NodeId, Option<ConnId>)> {
        self.nodes.iter().map(|node| (node.node, node.links.first().map(|link| link.conn)))
    }

    /// As [`Peers::one_each`], for one node.
    pub(crate) fn one_to(&self, node: NodeId) -> Option<ConnId> {
        self.one_each().find(|(known, _)| *known == node)?.1
    }

    /// Returns all established connections.
    pub(crate) fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.nodes.iter().flat_map(|node| &node.links).map(|link| link.conn)
    }

    fn dialling(&self) -> impl Iterator<Item = ConnId> {
        self.nodes.iter().flat_map(|node| &node.dialling).map(|(_, conn)| *conn)
    }

    /// Returns each peer's id and incarnation, and whether it is connected.
    pub(crate) fn states(&self) -> impl Iterator<Item = (NodeId, Option<Incarnation>, bool)> {
        self.nodes.iter().map(|node| (node.node, node.known.map(|(incarnation, _)| incarnation), node.is_up))
    }

    /// Returns how many CPUs each connected node has.
    pub(crate) fn cpu_counts(&self) -> impl Iterator<Item = (NodeId, u16)> {
        self.nodes.iter().filter(|node| node.is_up).filter_map(|node| node.known.map(|(_, count)| (node.node, count)))
    }

    fn find(&mut self, node: NodeId) -> Option<&mut PeerNode> {
        self.nodes.iter_mut().find(|peer| peer.node == node)
    }
}

impl PeerNode {
    fn new(node: NodeId, is_dialled: bool) -> Self {
        Self {
            node,
            is_dialled,
            known: None,
            learner: None,
            links: Vec::new(),
            dialling: Vec::new(),
            is_up: false,
            has_dropped: false,
            greeted_at: Instant(0),
            retry_at: Instant(0),
            retry_after: RETRY_FIRST,
            rejections: Rejections::default(),
        }
    }

    /// Returns the peer's CPUs that are needed but neither connected nor being dialled.
    fn missing(&self, facts: &Facts, own: CpuId) -> Vec<CpuId> {
        let is_under_way = |cpu: CpuId| {
            self.links.iter().any(|link| link.cpu == cpu) || self.dialling.iter().any(|(dialled, _)| *dialled == cpu)
        };
        match self.known {
            // Try the CPU of the same number, then CPU 0 in case the peer has fewer.
            None if !self.dialling.is_empty() => Vec::new(),
            None if self.retry_after > RETRY_FIRST && own != CpuId(0) => vec![CpuId(0)],
            None => vec![own],
            Some((_, count)) => (0..count)
                .map(CpuId)
                .filter(|cpu| !is_under_way(*cpu) && facts.are_connected(own, *cpu, count))
                .collect(),
        }
    }

    fn conn_for(&self, group: GroupId) -> Option<ConnId> {
        let (_, cpu_count) = self.known?;
        let cpu = Facts::cpu_of(group, cpu_count);
        self.links.iter().find(|link| link.cpu == cpu).map(|link| link.conn)
    }

    fn mark_down(&mut self) -> Option<ReplicaId> {
        let was_up = core::mem::replace(&mut self.is_up, false);
        let (incarnation, _) = self.known.filter(|_| was_up)?;
        Some(ReplicaId { node: self.node, incarnation })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use quorate_engine::control::roster::ListenerAddresses;

    use super::*;
    use crate::config::Config;
    use crate::io::transport::{Address, Outbox, TransportSettings};

    const CPU: CpuId = CpuId(0);
    const GROUP: GroupId = GroupId(0);

    fn replica(incarnation: u64) -> ReplicaId {
        ReplicaId { node: NodeId(2), incarnation: Incarnation(incarnation) }
    }

    /// Node 1 of three, and names for its connections.
    fn node_1() -> (Facts, Peers, impl FnMut() -> ConnId) {
        let peers = "[[peers]]\nid = 2\npeer = '127.0.0.1:7620'\n[[peers]]\nid = 3\npeer = '127.0.0.1:7640'\n";
        let config = Config::from_text("node.toml", &format!("[node]\nid = 1\ndata_dir = '/nonexistent'\n{peers}"));
        let settings = config.build().expect("a correct file");
        let facts = Facts::new(settings, Instant(0)).expect("they fit together");
        let peers = Peers::new(&facts, &Members::configured(&facts));
        let mut outbox = Outbox::new(&TransportSettings::default());
        let address = Address::Tcp("127.0.0.1:1".parse().expect("an address"));
        (facts, peers, move || outbox.connect(address.clone()).expect("there is room"))
    }

    fn greeted(incarnation: u64, conn: ConnId, at: Instant) -> Greeted {
        Greeted { peer: replica(incarnation), cpu: CPU, cpu_count: 1, conn, at }
    }

    #[test]
    fn cpus_are_connected_if_they_share_a_group() {
        for (partitions, own_count, their_count) in [(64, 4, 4), (64, 4, 6), (64, 7, 16), (5, 3, 4), (2, 1, 2)] {
            let text =
                format!("[cluster]\nreplicas = 1\npartitions = {partitions}\n[node]\nid = 1\ncpus = {own_count}\n");
            let facts = Facts::new(Config::from_text("node.toml", &text).build().unwrap(), Instant(0)).unwrap();
            for ours in 0..own_count {
                for theirs in 0..their_count {
                    let shares =
                        (0..partitions).any(|group: u16| (group % own_count, group % their_count) == (ours, theirs));
                    assert_eq!(facts.are_connected(CpuId(ours), CpuId(theirs), their_count), shares, "{text}");
                }
            }
        }
    }

    #[test]
    fn what_is_meant_for_one_incarnation_is_not_sent_to_another() {
        let (facts, mut peers, mut conn) = node_1();
        let (first, second) = (conn(), conn());
        peers.on_greeted(&facts, CPU, greeted(10, first, Instant(0)));
        assert_eq!(peers.conn_to(replica(10), GROUP), Some(first));
        let change = peers.on_greeted(&facts, CPU, greeted(11, second, Instant(0)));
        assert_eq!(change, (Change::Replaced { lost: replica(10), connected: replica(11) }, vec![first]));
        assert_eq!(peers.conn_to(replica(10), GROUP), None);
        assert_eq!(peers.conn_to(replica(11), GROUP), Some(second));
        assert_eq!(peers.conn_for(NodeId(2), GROUP), Some(second));
    }

    #[test]
    fn a_node_that_was_taken_out_is_lost_and_one_that_has_joined_is_dialled() {
        let (facts, mut peers, mut conn) = node_1();
        let (stands, dialled) = (conn(), conn());
        peers.on_greeted(&facts, CPU, greeted(10, stands, Instant(0)));
        peers.on_dialling(NodeId(3), CPU, dialled);
        let listeners = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let joined = ListenerAddresses { resp: listeners(1), native: listeners(2), peer: listeners(3) };
        let members = Members::from_roster(&facts, &[(NodeId(4), joined)].into(), &[NodeId(2), NodeId(3)]);
        assert_eq!(peers.follow(&facts, &members), (vec![replica(10)], vec![stands, dialled]));
        assert_eq!(peers.to_dial(&facts, CPU, Instant(0)), [(NodeId(4), CPU)]);
        assert_eq!(peers.on_closed(NodeId(2), stands, Instant(0)), Change::None);
        assert_eq!(peers.follow(&facts, &members), (vec![], vec![]));
    }

    #[test]
    fn a_new_learner_is_dialled_at_once_but_only_once() {
        let (facts, mut peers, _) = node_1();
        for (incarnation, is_dialled) in [(10, true), (10, false), (9, false), (11, true)] {
            peers.on_not_dialled(NodeId(2), Instant(0));
            peers.on_learner(replica(incarnation));
            assert_eq!(peers.to_dial(&facts, CPU, Instant(0)).contains(&(NodeId(2), CPU)), is_dialled);
        }
        peers.on_not_dialled(NodeId(2), Instant(0));
        assert!(peers.to_dial(&facts, CPU, Instant(0).saturating_add(RETRY_FIRST)).contains(&(NodeId(2), CPU)));
    }

    #[test]
    fn only_a_connection_that_follows_a_drop_is_tested() {
        let (facts, mut peers, mut conn) = node_1();
        let (first, second) = (conn(), conn());
        peers.on_greeted(&facts, CPU, greeted(10, first, Instant(0)));
        assert_eq!(peers.take_untested().count(), 0);
        assert_eq!(peers.on_dropped(first), Some(NodeId(2)));
        peers.on_greeted(&facts, CPU, greeted(10, second, Instant(0)));
        assert_eq!(peers.take_untested().collect::<Vec<_>>(), [second]);
        assert_eq!(peers.take_untested().count(), 0);
    }

    #[test]
    fn an_unanswered_dial_is_repeated_without_backing_off() {
        let (facts, mut peers, mut conn) = node_1();
        for _ in 0..8 {
            let dialled = conn();
            peers.on_dialling(NodeId(2), CPU, dialled);
            peers.on_dropped(dialled);
            peers.on_failed(NodeId(2), dialled, Instant(0));
            assert!(peers.to_dial(&facts, CPU, Instant(0).saturating_add(RETRY_FIRST)).contains(&(NodeId(2), CPU)));
        }
    }

    #[test]
    fn a_starting_node_is_dialled_without_backing_off_until_that_takes_too_long() {
        let (facts, mut peers, _) = node_1();
        for ms in (0..600).step_by(100) {
            let now = Instant(ms * 1_000_000);
            peers.on_too_early(&facts, NodeId(2), now);
            peers.on_not_dialled(NodeId(2), now);
            let is_dialled = peers.to_dial(&facts, CPU, now.saturating_add(RETRY_FIRST)).contains(&(NodeId(2), CPU));
            assert_eq!(is_dialled, ms <= 300, "after {ms} ms");
        }
    }

    #[test]
    fn a_connection_that_does_not_last_is_dialled_again_ever_later() {
        let (facts, mut peers, mut conn) = node_1();
        let mut now = Instant(1_000_000_000);
        let mut wait_after = |lasting: Duration, now: &mut Instant| {
            let conn = conn();
            peers.on_greeted(&facts, CPU, greeted(10, conn, *now));
            *now = now.saturating_add(lasting);
            assert_eq!(peers.on_closed(NodeId(2), conn, *now), Change::Lost(replica(10)));
            let mut waited = Duration::ZERO;
            while !peers.to_dial(&facts, CPU, now.saturating_add(waited)).contains(&(NodeId(2), CPU)) {
                waited += Duration::from_millis(10);
            }
            waited.as_millis()
        };
        let waits: Vec<u128> = (0..7).map(|_| wait_after(Duration::from_micros(100), &mut now)).collect();
        assert_eq!(waits, [20, 40, 80, 160, 320, 640, 1_000]);
        assert_eq!(wait_after(Duration::from_secs(5), &mut now), 0);
        assert_eq!(wait_after(Duration::from_micros(100), &mut now), 20);
    }
}
