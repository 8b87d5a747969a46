//! Connections between nodes outside the core, which carry only beacons, notices of long turns, standalone listeners, subscriber
//! counts and wills. The node with the lower id dials.

use quorate_client::wire::{Body, BodyLimits, FrameReader, Stage};
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_engine::topology::Beacon;

use super::{Link, Network};
use crate::context::discovery::Listener;
use crate::context::greeting;
use crate::context::members::Members;
use crate::control::env::Env;
use crate::control::messages::{FromCore, ToCore};
use crate::control::wills::Will;
use crate::io::transport::{Close, ConnId};

impl Network {
    /// Dials the members to which this node has no other connection, and drops the rest.
    pub(in crate::control) fn follow_mesh(&mut self, env: &Env, members: &Members) {
        let (me, voters) = (env.facts.node, members.voters());
        let is_wanted = |node: NodeId| {
            me < node && members.contains(node) && !voters.contains(&me) && !self.links.contains_key(&node)
        };
        for (_, link) in self.mesh.extract_if(|node, _| !is_wanted(*node)) {
            link.conn().into_iter().for_each(|conn| self.outbox.close(conn, Close::Now));
        }
        for (node, _) in members.nodes().filter(|(node, _)| is_wanted(*node)) {
            let link = self.mesh.entry(node).or_default();
            if link.connection.is_none() {
                let address = members.peer_address(&env.facts, node, None);
                let conn = address.and_then(|address| self.outbox.connect(address).ok());
                link.connection = conn.map(|conn| (conn, FrameReader::new(Stage::Answering, BodyLimits::DEFAULT)));
                link.redial_at = env.now;
            }
        }
    }

    /// Returns the node and the beacons that it has sent, if `conn` belongs to the mesh.
    pub(in crate::control) fn read_mesh(
        &mut self,
        env: &Env,
        conn: ConnId,
        bytes: &[u8],
    ) -> Option<(NodeId, Vec<Beacon>)> {
        let (node, link) = self.mesh.iter_mut().find(|(_, link)| link.conn() == Some(conn))?;
        let (mut frames, mut beacons) = (link.connection.as_mut()?.1.frames(bytes), Vec::new());
        while let Some(frame) = frames.next() {
            match frame.map(|frame| frame.body) {
                Ok(Body::Welcome(welcome)) if greeting::is_expected(&env.facts, &welcome, *node) => {}
                Ok(Body::Control(control)) => {
                    // A node that has just become a voter sends other messages too.
                    match serde_json::from_slice(control.json.as_bytes()) {
                        Ok(FromCore::Beacon(beacon)) => beacons.push(beacon),
                        Ok(FromCore::LongTurn) => env.shared.exchange.post_long_turn(*node),
                        Ok(FromCore::Standalone(listener)) => env.shared.record_standalone(*node, listener),
                        Ok(FromCore::Subscribers(report)) => env.shared.remote_subscribers.record(*node, &report),
                        Ok(FromCore::Will(will)) => self.wills.record(*node, will),
                        _ => {}
                    }
                    continue;
                }
                other => {
                    if let Ok(Body::Reject(reject)) = other {
                        env.shared.security.record_rejection(*node, reject.code);
                    }
                    self.outbox.close(conn, Close::Now);
                    break;
                }
            }
            frames.enter(Stage::Core);
        }
        Some((*node, beacons))
    }

    pub(in crate::control) fn forget_mesh(&mut self, conn: ConnId) {
        self.mesh.retain(|_, link| link.conn() != Some(conn));
    }

    /// Sends a beacon over the connection that this node has dialled, or else over the one that `node` has.
    pub(in crate::control) fn send_beacon(&mut self, node: NodeId, beacon: Beacon) {
        if let Some(conn) = self.dialled_to(node) {
            self.send(conn, &ToCore::Beacon(beacon));
        } else if let Some(conn) = self.accepted_from(node) {
            self.send(conn, &FromCore::Beacon(beacon));
        }
    }

    /// Announces this node's standalone listener over the connection that beacons take.
    pub(in crate::control) fn send_standalone(&mut self, node: NodeId, listener: Listener) {
        if let Some(conn) = self.dialled_to(node) {
            self.send(conn, &ToCore::Standalone(listener));
        } else if let Some(conn) = self.accepted_from(node) {
            self.send(conn, &FromCore::Standalone(listener));
        }
    }

    /// Reports this node's subscriptions over the connection that beacons take.
    pub(in crate::control) fn send_subscribers(&mut self, node: NodeId, report: String) {
        if let Some(conn) = self.dialled_to(node) {
            self.send(conn, &ToCore::Subscribers(report));
        } else if let Some(conn) = self.accepted_from(node) {
            self.send(conn, &FromCore::Subscribers(report));
        }
    }

    /// Sends this node's will over the connection that beacons take.
    pub(in crate::control) fn send_will(&mut self, node: NodeId, will: Will) {
        if let Some(conn) = self.dialled_to(node) {
            self.send(conn, &ToCore::Will(will));
        } else if let Some(conn) = self.accepted_from(node) {
            self.send(conn, &FromCore::Will(will));
        }
    }

    /// Tells every connected node, over the connection that beacons take, that a CPU works through a long turn.
    pub(in crate::control) fn announce_long_turn(&mut self) {
        let dialled = self.links.keys().chain(self.mesh.keys()).copied();
        let nodes: FlatSet<NodeId> = dialled.chain(self.peers().filter_map(|peer| peer.node)).collect();
        for node in nodes {
            if let Some(conn) = self.dialled_to(node) {
                self.send(conn, &ToCore::LongTurn);
            } else if let Some(conn) = self.accepted_from(node) {
                self.send(conn, &FromCore::LongTurn);
            }
        }
    }

    /// Returns an established connection to a node.
    pub(in crate::control) fn conn_to(&self, node: NodeId) -> Option<ConnId> {
        self.dialled_to(node).or_else(|| self.accepted_from(node))
    }

    /// Returns all connections to other nodes, established or not.
    pub(in crate::control) fn conns(&self) -> impl Iterator<Item = ConnId> {
        let dialled = self.links.values().chain(self.mesh.values()).filter_map(Link::conn);
        dialled.chain(self.inbound.iter().map(|inbound| inbound.conn))
    }

    fn dialled_to(&self, node: NodeId) -> Option<ConnId> {
        self.links.get(&node).or_else(|| self.mesh.get(&node))?.usable()
    }

    fn accepted_from(&self, node: NodeId) -> Option<ConnId> {
        let inbound = self.inbound.iter().rfind(|it| it.peer.node == Some(node) && !it.is_closed)?;
        (!inbound.peer.is_ignored).then_some(inbound.conn)
    }
}
