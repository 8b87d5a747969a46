//! Sends the directory to members that are not connected to the core's leader, since all voters that they know may have left.

use std::time::Duration;

use quorate_client::wire::{Body, BodyLimits, FrameReader, Stage};
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{NodeId, ReplicaId};
use quorate_engine::time::Instant;

use super::ClusterMap;
use crate::context::greeting;
use crate::context::members::Members;
use crate::control::env::Env;
use crate::control::messages::ToCore;
use crate::control::network::Network;
use crate::io::transport::{Close, ConnId};

const REMIND_EVERY: Duration = Duration::from_secs(1);

/// The connections of one round. They last until the next.
#[derive(Default)]
pub(in crate::control) struct Reminders {
    calls: FlatMap<ConnId, NodeId>,
    round_at: Instant,
}

impl Reminders {
    /// `members` is `None` unless this node is to remind them.
    pub(in crate::control) fn tick(&mut self, env: &Env, net: &mut Network, members: Option<&Members>) {
        if env.now < self.round_at {
            return;
        }
        self.round_at = env.now.saturating_add(REMIND_EVERY);
        std::mem::take(&mut self.calls).into_keys().for_each(|conn| net.outbox().close(conn, Close::Now));
        let Some(members) = members else { return };
        for (node, _) in members.nodes().filter(|(node, _)| !members.voters().contains(node)) {
            // A member that does not know that this node votes may be connected for beacons alone.
            if !net.peers().any(|peer| peer.node == Some(node) && (peer.next_event.is_some() || peer.is_ignored))
                && let Some(address) = members.peer_address(&env.facts, node, None)
            {
                self.calls.extend(net.outbox().connect(address).map(|conn| (conn, node)));
            }
        }
    }

    /// Sends the reminder, if `conn` is for one.
    pub(in crate::control) fn handle_connected(
        &self,
        env: &Env,
        net: &mut Network,
        (conn, own): (ConnId, Option<ReplicaId>),
        cluster: impl FnOnce() -> Option<ClusterMap>,
    ) {
        let Some((node, cluster)) = self.calls.get(&conn).and_then(|node| Some((*node, cluster()?))) else { return };
        if let Some(layer) = env.shared.security.dial_control(node) {
            net.outbox().add_layer(conn, layer);
        }
        if let Ok(buffer) = net.outbox().buffer(conn) {
            greeting::write_control_hello((&env.facts, &env.shared), own, node, buffer.as_vec());
        }
        net.send(conn, &ToCore::Directory(Box::new(cluster)));
    }

    /// A member that does not know this node yet asks for the password, which the next round proves. Other input is ignored.
    pub(in crate::control) fn handle_reply(&self, env: &Env, conn: ConnId, bytes: &[u8]) {
        let Some(node) = self.calls.get(&conn) else { return };
        let mut reader = FrameReader::new(Stage::Answering, BodyLimits::DEFAULT);
        let mut frames = reader.frames(bytes);
        if let Some(Ok(Body::Reject(reject))) = frames.next().map(|frame| frame.map(|frame| frame.body)) {
            env.shared.security.record_rejection(*node, reject.code);
        }
    }
}
