//! Opens and ends the connections between nodes. Each end learns of a change at its own time.

use super::node::Inbound;
use super::plan::MS;
use super::{Event, Sim};
use crate::base::ids::{NodeId, ReplicaId};

impl Sim {
    pub(super) fn schedule_connect(&mut self, one: NodeId, two: NodeId) {
        let at = self.now + self.rng.u64(..20 * MS);
        self.schedule(at, Event::Connect(one, two));
    }

    pub(super) fn connect(&mut self, one: NodeId, two: NodeId) {
        if self.nodes[&one].shard.is_none() || self.nodes[&two].shard.is_none() {
            return;
        }
        if !self.links.is_free(one, two, self.now) {
            // A node that has not noticed the disconnect reconnects when it does; a cut link is retried after a delay.
            if self.links.peer(one, two).is_none() && self.links.peer(two, one).is_none() {
                self.schedule_connect(one, two);
            }
            return;
        }
        let replica = |id: NodeId| ReplicaId { node: id, incarnation: self.nodes[&id].incarnation };
        let peers = [(one, replica(two)), (two, replica(one))];
        let (connection, told) = self.links.connect(one, two, self.now);
        for ((node, peer), at) in peers.into_iter().zip(told) {
            self.schedule(at, Event::Connected { node, peer, connection });
        }
    }

    pub(super) fn end_connection(&mut self, one: NodeId, two: NodeId) {
        let Some((connection, told)) = self.links.end(one, two, self.now) else { return };
        for ((node, peer), at) in [(one, two), (two, one)].into_iter().zip(told) {
            self.schedule(at, Event::Lost { node, peer, connection });
        }
    }

    pub(super) fn lose(&mut self, node: NodeId, peer: NodeId, connection: u64) {
        self.trace(4, u64::from(node.0), connection);
        if let Some(replica) = self.links.unlearn(node, peer, connection) {
            self.deliver(node, Inbound::Lost(replica));
        }
        self.schedule_connect(node, peer);
    }
}
