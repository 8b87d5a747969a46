//! Sends published messages to the other nodes, and holds publishers back while a node or CPU lags.
//!
//! Only clients are held. A node that passes messages on keeps reading them, because their connection carries the log too. If its
//! own queue overflows, it reports a gap.
//!
//! # Bounds
//! A held request stays in its connection's input. Held connections take turns.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_client::wire::Publish;
use quorate_engine::feature::UpgradeStage;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::time::Instant;
use quorate_engine::topology::Relays;

use super::destination::{Destination, INTRODUCTION, Path};
use super::gaps::{Gap, Process};
use crate::context::stage::{STARTING_MAX, Stage};
use crate::cpu::connections::Connections;
use crate::cpu::env::Env;
use crate::cpu::frames;
use crate::cpu::origin::Shard;
use crate::cpu::peers::Peers;
use crate::cpu::peers::mailboxes::Mailboxes;
use crate::io::transport::ConnId;

const REVIEW_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct FanOut {
    destinations: FlatMap<NodeId, Destination>,
    held: BTreeSet<ConnId>,
    /// The last publisher that was released.
    released: Option<ConnId>,
    started_at: Option<Instant>,
    is_connected: bool,
    introductions: Introductions,
    review_at: Instant,
}

/// The introductions that the connections from before the upgrade was finalized are owed.
#[derive(Debug, Default)]
struct Introductions {
    /// `None` until it is finalized.
    owed: Option<Vec<ConnId>>,
}

/// The parts of a CPU that messages leave through.
pub(crate) struct Outlets<'a> {
    pub(crate) env: &'a Env,
    pub(crate) conns: &'a mut Connections,
    pub(crate) mailboxes: &'a mut Mailboxes,
    pub(crate) peers: &'a Peers,
    pub(crate) relays: &'a Relays,
}

impl FanOut {
    pub(crate) fn on_connected(&mut self, peer: ReplicaId) {
        self.destination(peer.node).on_connected(peer.incarnation);
    }

    /// Tells the other end of a connection which process this is. Returns whether that was possible.
    pub(crate) fn introduce(env: &Env, conns: &mut Connections, conn: ConnId) -> bool {
        let own = Process::own(env).filter(|_| env.shared.upgrade_stage() == UpgradeStage::Finalized);
        let Some(own) = own else { return false };
        conns.try_send(conn, |out| {
            frames::encode_message(out, GroupId(0), &Shard::query(INTRODUCTION, &own.encode(), &mut Vec::new()));
        })
    }

    pub(crate) fn handle_introduction(&mut self, env: &Env, bytes: &[u8]) {
        match Process::decode(bytes) {
            Some(process) if env.members.contains(process.replica.node) => {
                self.destination(process.replica.node).on_introduced(process);
            }
            Some(_) => {}
            None => tracing::warn!("another node sent a malformed introduction"),
        }
    }

    pub(crate) fn send(&mut self, outlets: &mut Outlets<'_>, publish: &Publish<'_>) {
        for (node, _) in outlets.peers.one_each() {
            let path = outlets.path_to(node);
            self.destination(node).send(outlets.env, outlets.conns, path, publish);
        }
    }

    /// Passes another node's message on, over this node's own link.
    pub(crate) fn relay(&mut self, outlets: &mut Outlets<'_>, node: NodeId, publish: &Publish<'_>) {
        if outlets.env.members.contains(node) {
            let path = outlets.peers.one_to(node).map(Path::Direct);
            self.destination(node).send(outlets.env, outlets.conns, path, publish);
        }
    }

    pub(crate) fn relay_gap(&mut self, gap: &Gap) {
        if let Some(destination) = self.destinations.get_mut(&gap.to.node) {
            destination.relay_gap(gap);
        }
    }

    /// Whether a client may publish now. If not, [`FanOut::release`] returns it later.
    pub(crate) fn admit(&mut self, outlets: &mut Outlets<'_>, conn: ConnId) -> bool {
        let is_admitted = (self.held.is_empty() || self.released == Some(conn)) && !self.holds(outlets);
        if !is_admitted {
            self.held.insert(conn);
        }
        is_admitted
    }

    /// Returns the next held publisher, if there is room for it.
    pub(crate) fn release(&mut self, outlets: &mut Outlets<'_>) -> Option<ConnId> {
        let later = self.released.and_then(|last| self.held.range((Bound::Excluded(last), Bound::Unbounded)).next());
        let conn = later.or(self.held.first()).copied().filter(|_| !self.holds(outlets))?;
        self.released = self.held.take(&conn);
        self.released
    }

    pub(crate) fn maintain(&mut self, outlets: &mut Outlets<'_>) {
        let (env, peers) = (outlets.env, outlets.peers);
        if !self.introductions.are_sent() && env.shared.upgrade_stage() == UpgradeStage::Finalized {
            let established: Vec<ConnId> = peers.conns().collect();
            self.introductions.send(&established, |conn| Self::introduce(env, outlets.conns, conn));
        }
        if !self.is_connected
            && (env.now.since(*self.started_at.get_or_insert(env.now)) >= STARTING_MAX || outlets.reach_all())
        {
            self.is_connected = true;
            env.shared.connected_cpus.fetch_add(1, Ordering::Relaxed);
        }
        if env.now >= self.review_at {
            self.review_at = env.now.saturating_add(REVIEW_EVERY);
            self.destinations.retain(|node, _| env.members.contains(*node));
            for (node, destination) in &mut self.destinations {
                let path = outlets.path_to(*node);
                destination.review(env, outlets.conns, path);
            }
        }
    }

    /// Whether the other nodes have connected to every CPU since this one started, or have had their time.
    pub(crate) fn is_ready(env: &Env) -> bool {
        env.shared.connected_cpus.load(Ordering::Relaxed) == usize::from(env.facts.cpu_count)
    }

    /// Whether it waits for something that may cause no turn.
    pub(crate) fn is_polling(&self) -> bool {
        !self.is_connected || !self.held.is_empty()
    }

    pub(crate) fn held_len(&self) -> usize {
        self.held.len()
    }

    /// Asks every queue, so that stopped receivers time out together.
    fn holds(&mut self, Outlets { env, conns, mailboxes, .. }: &mut Outlets<'_>) -> bool {
        self.destinations.values_mut().fold(mailboxes.holds(env.now), |holds, it| it.holds(env.now, conns) | holds)
    }

    fn destination(&mut self, node: NodeId) -> &mut Destination {
        self.destinations.entry(node).or_insert_with(|| Destination::new(node))
    }
}

impl Introductions {
    fn are_sent(&self) -> bool {
        self.owed.as_ref().is_some_and(Vec::is_empty)
    }

    /// Tries each connection that is still owed one. Those established after the first call got theirs with the handshake.
    fn send(&mut self, established: &[ConnId], mut try_send: impl FnMut(ConnId) -> bool) {
        let owed = self.owed.get_or_insert_with(|| established.to_vec());
        owed.retain(|conn| established.contains(conn) && !try_send(*conn));
    }
}

impl Outlets<'_> {
    /// Whether every node is connected, or known to be down.
    fn reach_all(&self) -> bool {
        let is_down = |node: NodeId| self.env.shared.exchange.nodes().get(&node).is_some_and(|known| !known.is_up);
        self.env.stage != Stage::Starting && self.peers.states().all(|(node, _, is_up)| is_up || is_down(node))
    }

    fn path_to(&self, node: NodeId) -> Option<Path> {
        let conn_to = |node| self.peers.one_to(node);
        let relay = self.relays.choose(node, |other| conn_to(other).is_some());
        relay.and_then(conn_to).map(Path::Relayed).or_else(|| conn_to(node).map(Path::Direct))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::transport::{Address, Outbox, TransportSettings};

    #[test]
    fn a_full_connection_neither_delays_nor_repeats_the_introductions_of_others() {
        let mut outbox = Outbox::new(&TransportSettings::default());
        let conns = [(); 4].map(|()| outbox.connect(Address::Tcp("127.0.0.1:1".parse().unwrap())).unwrap());
        let [first, full, closing, last] = conns;
        let mut introductions = Introductions::default();
        let mut pass = |established: &[ConnId], refusing: &[ConnId]| {
            let mut sent = Vec::new();
            introductions.send(established, |conn| {
                let has_room = !refusing.contains(&conn);
                sent.extend(has_room.then_some(conn));
                has_room
            });
            (sent, introductions.are_sent())
        };
        assert_eq!(pass(&conns, &[full, closing]), (vec![first, last], false));
        assert_eq!(pass(&conns, &[full, closing]), (vec![], false));
        assert_eq!(pass(&[first, full, last], &[closing]), (vec![full], true));
    }
}
