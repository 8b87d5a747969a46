//! The control thread's connections: a *link* to each other core node, and *inbound* connections from any node.
//! Nodes outside the core also form a *mesh*.
//!
//! # Order
//! Messages from one core node to another use one connection, and a new connection invalidates earlier ones. Consensus
//! relies on this, and on both ends learning when messages may have been lost.
//!
//! # Bounds
//! Inbound connections beyond `INBOUND_MAX` are closed. So is any connection whose send buffer fills; the full state
//! is sent again after it reconnects.

mod mesh;

use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

use omnipaxos::messages::Message;
use quorate_client::wire::{AddressList, BodyLimits, FrameReader, Hello, Reject, RejectCode, Stage};
use quorate_engine::control::consensus::{CoreConfig, Standing};
use quorate_engine::control::founding::Founding;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{CpuId, Incarnation, NodeId, ReplicaId};
use quorate_engine::time::Instant;
use serde::Serialize;

use super::env::Env;
use super::messages::{FromCore, ToCore, encode};
use super::wills::{Will, Wills};
use crate::context::exchange::SentCounts;
use crate::context::exit_notice::{MAGIC, NOTICE_BYTES};
use crate::context::greeting::{self, Rejection};
use crate::context::members::Members;
use crate::io::security::Proof;
use crate::io::transport::{Address, Close, ConnId, Layer, Outbox, PeerAddr};

const REDIAL_EVERY: Duration = Duration::from_millis(50);
const LOG_FOREIGN_EVERY: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Every node, and some earlier incarnations and applicants.
pub(crate) const INBOUND_MAX: usize = quorate_engine::control::roster::NODES_MAX + 256;

pub(super) struct Network {
    outbox: Outbox,
    links: FlatMap<NodeId, Link>,
    mesh: FlatMap<NodeId, Link>,
    inbound: Vec<Inbound>,
    pub(super) wills: Wills,
    sent: SentCounts,
    /// When a node of another cluster may be logged again. It redials twenty times a second.
    log_foreign_at: Instant,
}

#[derive(Default)]
struct Link {
    connection: Option<(ConnId, FrameReader)>,
    redial_at: Instant,
    /// Where a search has found the node, and until when that is dialled instead of its listed address.
    found: Option<(SocketAddr, Instant)>,
    is_rejection_logged: bool,
    is_occupied_logged: bool,
    /// Whether it leads to another cluster, and is ignored.
    is_foreign: bool,
}

struct Inbound {
    conn: ConnId,
    carries: Carries,
    reader: FrameReader,
    accepted_at: Instant,
    pinged_at: Instant,
    /// Whether the frames that are still to be read must be dropped.
    is_closed: bool,
    /// What a node that is not a member must give.
    proof: Option<Proof>,
    peer: Peer,
}

/// What an inbound connection carries. Its first byte decides.
enum Carries {
    /// With the layer that frames must pass. An exit notice proves itself.
    Unknown(Option<Box<dyn Layer>>),
    Notice(Vec<u8>),
    Frames,
}

/// What to do with the bytes from an inbound connection.
pub(super) enum Arrival {
    Frames,
    /// Deliver them again, through the layer that the connection has now.
    Layered,
    /// They complete the exit notice for this will.
    Exit(Will),
    Nothing,
}

/// What the process at the other end of an inbound connection has reported so far.
#[derive(Default)]
pub(super) struct Peer {
    pub(super) node: Option<NodeId>,
    pub(super) replica: Option<ReplicaId>,
    pub(super) store: Option<Standing>,
    pub(super) founding: Option<Founding>,
    /// The first event that it lacks.
    pub(super) next_event: Option<u64>,
    /// Whether it came with an incarnation, or the saved data of one.
    pub(super) was_registered: bool,
    /// Whether it duplicates a live node or belongs to another cluster.
    pub(super) is_ignored: bool,
    /// The newest feature version of its build. It reports that on a link, but not in the mesh.
    pub(super) supported: Option<FeatureVersion>,
    /// Whether it asks to join. It has no `node` then.
    pub(super) is_applicant: bool,
}

impl Network {
    pub(super) fn new(outbox: Outbox) -> Self {
        Self {
            outbox,
            links: FlatMap::new(),
            mesh: FlatMap::new(),
            inbound: Vec::new(),
            wills: Wills::default(),
            sent: SentCounts::default(),
            log_foreign_at: Instant(0),
        }
    }

    pub(super) fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    pub(super) fn sent(&self) -> SentCounts {
        self.sent
    }

    pub(super) fn send(&mut self, conn: ConnId, message: &impl Serialize) {
        send(&mut self.outbox, conn, &encode(message));
    }

    pub(super) fn close_late_handshakes(&mut self, now: Instant) {
        let is_late = |since| now.since(since) > HANDSHAKE_TIMEOUT;
        for inbound in self.inbound.iter().filter(|it| it.peer.node.is_none() && is_late(it.accepted_at)) {
            self.outbox.close(inbound.conn, Close::Now);
        }
        for conn in
            self.links.values().chain(self.mesh.values()).filter(|link| is_late(link.redial_at)).filter_map(Link::conn)
        {
            if self.outbox.is_handshaking(conn) {
                self.outbox.close(conn, Close::Now);
            }
        }
    }

    /// New connections tell both ends that consensus messages were dropped, and whether this node has a store.
    pub(super) fn reconnect(&mut self) {
        self.close_inbound(|_| true);
        self.links.values().filter_map(Link::conn).for_each(|conn| self.outbox.close(conn, Close::Now));
    }
}

/// Links.
impl Network {
    pub(super) fn other_core_nodes(&self) -> Vec<NodeId> {
        self.links.keys().copied().collect()
    }

    pub(super) fn connected_core_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.links.iter().filter_map(|(node, link)| link.usable().map(|_| *node))
    }

    pub(super) fn is_linked(&self, node: NodeId) -> bool {
        self.links.get(&node).and_then(Link::usable).is_some()
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.links.values().filter(|link| link.conn().is_none()).map(|link| link.redial_at).min()
    }

    /// Keeps a link to each of these nodes, and to no other.
    pub(super) fn follow_voters(&mut self, env: &Env, voters: impl Iterator<Item = NodeId> + Clone) {
        for (_, link) in self.links.extract_if(|node, _| voters.clone().all(|voter| voter != *node)) {
            link.conn().into_iter().for_each(|conn| self.outbox.close(conn, Close::AfterFlush));
        }
        voters.filter(|node| *node != env.facts.node).for_each(|node| _ = self.links.entry(node).or_default());
    }

    pub(super) fn redial(&mut self, env: &Env, members: &Members) {
        for (node, link) in self.links.iter_mut().filter(|(_, it)| it.conn().is_none() && it.redial_at <= env.now) {
            link.redial_at = env.now.saturating_add(REDIAL_EVERY);
            let found = link.found_at(env.now).map(Address::Tcp);
            let address = found.or_else(|| members.peer_address(&env.facts, *node, None));
            let conn = address.and_then(|address| self.outbox.connect(address).ok());
            link.connection = conn.map(|conn| (conn, FrameReader::new(Stage::Answering, BodyLimits::DEFAULT)));
        }
    }

    /// Dials a core node at another address until the given time, unless it is connected.
    pub(super) fn redirect(&mut self, now: Instant, node: NodeId, (address, until): (SocketAddr, Instant)) {
        let Some(link) = self.links.get_mut(&node).filter(|link| link.usable().is_none()) else { return };
        if link.found_at(now) != Some(address) {
            tracing::info!(node = node.0, %address, "found a core node");
            // A dial of the old address may take seconds to time out.
            link.conn().into_iter().for_each(|conn| self.outbox.close(conn, Close::Now));
        }
        link.found = Some((address, until));
    }

    /// Starts the handshake, if `conn` is a link or belongs to the mesh.
    pub(super) fn send_hello(&mut self, env: &Env, conn: ConnId, own: Option<ReplicaId>) {
        let mut dialled = self.links.iter().chain(&self.mesh);
        let Some((node, _)) = dialled.find(|(_, link)| link.conn() == Some(conn)) else { return };
        // Only a link stands for the incarnation, which is probed when the connection closes.
        let own = own.filter(|_| self.links.get(node).and_then(Link::conn) == Some(conn));
        if let Some(layer) = env.shared.security.dial_control(*node) {
            self.outbox.add_layer(conn, layer);
        }
        if let Ok(buffer) = self.outbox.buffer(conn) {
            greeting::write_control_hello((&env.facts, &env.shared), own, *node, buffer.as_vec());
        }
    }

    /// Takes the reader of a link, which counts as down until [`Self::restore_link`].
    pub(super) fn take_link(&mut self, conn: ConnId) -> Option<(NodeId, FrameReader)> {
        let (node, link) = self.links.iter_mut().find(|(_, link)| link.conn() == Some(conn))?;
        Some((*node, link.connection.take()?.1))
    }

    pub(super) fn restore_link(&mut self, node: NodeId, conn: ConnId, reader: FrameReader) {
        self.link(node).connection = Some((conn, reader));
    }

    pub(super) fn handle_welcome(&mut self, node: NodeId) {
        self.link(node).is_rejection_logged = false;
        self.set_foreign(node, false);
    }

    /// Logs the first of a link's consecutive rejections.
    pub(super) fn handle_rejection(&mut self, node: NodeId, text: &str, by: NodeId) {
        if !mem::replace(&mut self.link(node).is_rejection_logged, true) {
            tracing::error!(node = by.0, text, "a core node rejected this node");
        }
    }

    /// Delays redialling a core node that still sees another process of this node.
    pub(super) fn handle_occupied(&mut self, env: &Env, by: NodeId) {
        self.link(by).redial_at = env.now.saturating_add(2 * env.facts.settings.replication().suspicion);
        if !mem::replace(&mut self.link(by).is_occupied_logged, true) {
            tracing::warn!(
                node = env.facts.node.0,
                by = by.0,
                "another process with this node.id is running and this one has an empty node.data_dir; waiting for \
                 the other to exit"
            );
        }
    }

    pub(super) fn set_foreign(&mut self, node: NodeId, is_foreign: bool) {
        self.link(node).is_foreign = is_foreign;
    }

    pub(super) fn is_foreign(&self, node: NodeId) -> bool {
        self.links[&node].is_foreign
    }

    /// Sends a message to all other connected core nodes.
    pub(super) fn send_to_core(&mut self, message: &ToCore) {
        let mut frame = None;
        for conn in self.links.values().filter_map(Link::usable) {
            send(&mut self.outbox, conn, frame.get_or_insert_with(|| encode(message)).as_slice());
        }
    }

    pub(super) fn send_to_core_node(&mut self, node: NodeId, message: &ToCore) {
        if let ToCore::Consensus { message, .. } = message {
            match **message {
                Message::SequencePaxos(_) => self.sent.log += 1,
                Message::BLE(_) => self.sent.election += 1,
            }
        }
        if let Some(conn) = self.links.get(&node).and_then(Link::usable) {
            self.send(conn, message);
        }
    }

    fn link(&mut self, node: NodeId) -> &mut Link {
        self.links.get_mut(&node).expect("the node came from `take_link`")
    }
}

/// Inbound connections. An index is valid until [`Self::remove_inbound`].
impl Network {
    pub(super) fn accept(&mut self, env: &Env, conn: ConnId, address: PeerAddr) {
        if self.inbound.len() >= INBOUND_MAX {
            return self.outbox.close(conn, Close::Now);
        }
        let (layer, proof) = env.shared.security.accept_control(address);
        let (reader, peer) = (inbound_reader(), Peer::default());
        self.inbound.push(Inbound {
            conn,
            carries: Carries::Unknown(layer),
            reader,
            accepted_at: env.now,
            pinged_at: env.now,
            is_closed: false,
            proof,
            peer,
        });
    }

    /// Tells exit notices from frames, and collects the former.
    pub(super) fn classify(&mut self, index: usize, bytes: &[u8]) -> Arrival {
        let Inbound { conn, carries, .. } = &mut self.inbound[index];
        if matches!(carries, Carries::Unknown(_)) && bytes.first() == MAGIC.first() {
            *carries = Carries::Notice(Vec::new());
        }
        match carries {
            Carries::Frames => Arrival::Frames,
            // It would take no layer.
            Carries::Unknown(_) if !self.outbox.is_open(*conn) => Arrival::Nothing,
            Carries::Unknown(layer) => {
                let layer = layer.take();
                *carries = Carries::Frames;
                let Some(layer) = layer else { return Arrival::Frames };
                self.outbox.add_layer(*conn, layer);
                Arrival::Layered
            }
            Carries::Notice(notice) => {
                notice.extend(bytes.iter().take(NOTICE_BYTES - notice.len()));
                if notice.len() < NOTICE_BYTES {
                    return Arrival::Nothing;
                }
                self.outbox.close(*conn, Close::Now);
                self.wills.take(notice).map_or(Arrival::Nothing, Arrival::Exit)
            }
        }
    }

    /// Asks for the password, if a node that is not a member would need it and has proved nothing. Returns whether it did.
    pub(super) fn challenge(&mut self, env: &Env, index: usize) -> bool {
        let Inbound { conn, proof, .. } = &self.inbound[index];
        let is_due = proof.as_ref().is_some_and(|proof| !proof.is_given());
        if is_due && let Ok(buffer) = self.outbox.buffer(*conn) {
            env.shared.security.challenge().encode(buffer.as_vec());
        }
        is_due
    }

    pub(super) fn find_inbound(&self, conn: ConnId) -> Option<usize> {
        self.inbound.iter().position(|inbound| inbound.conn == conn)
    }

    pub(super) fn remove_inbound(&mut self, conn: ConnId) -> Option<Peer> {
        self.find_inbound(conn).map(|index| self.inbound.remove(index).peer)
    }

    pub(super) fn take_reader(&mut self, index: usize) -> (ConnId, FrameReader) {
        (self.inbound[index].conn, mem::replace(&mut self.inbound[index].reader, inbound_reader()))
    }

    pub(super) fn restore_reader(&mut self, index: usize, reader: FrameReader) {
        self.inbound[index].reader = reader;
    }

    pub(super) fn is_closed(&self, index: usize) -> bool {
        self.inbound[index].is_closed
    }

    pub(super) fn peer(&mut self, index: usize) -> &mut Peer {
        &mut self.inbound[index].peer
    }

    pub(super) fn peers(&self) -> impl ExactSizeIterator<Item = &Peer> {
        self.inbound.iter().map(|inbound| &inbound.peer)
    }

    /// Accepts a handshake, and closes the node's earlier connections so that their messages cannot arrive late.
    pub(super) fn welcome(&mut self, env: &Env, index: usize, hello: &Hello<'_>, own: Option<ReplicaId>) {
        let (conn, &Hello { node, incarnation, .. }) = (self.inbound[index].conn, hello);
        if let Ok(buffer) = self.outbox.buffer(conn) {
            greeting::welcome(&env.facts, own, CpuId(0), AddressList::default()).encode(buffer.as_vec());
        }
        self.close_inbound(|peer| peer.node == Some(node));
        let replica = (incarnation != Incarnation(0)).then_some(ReplicaId { node, incarnation });
        *self.peer(index) = Peer { node: Some(node), replica, was_registered: replica.is_some(), ..Peer::default() };
        // It carries heartbeats.
        self.outbox.prefer(conn);
    }

    /// Accepts the handshake of a node that asks to join.
    pub(super) fn welcome_applicant(&mut self, env: &Env, index: usize) {
        self.introduce(env, index);
        self.peer(index).is_applicant = true;
    }

    /// Tells the dialler which node this is, and does not take it for a member.
    pub(super) fn introduce(&mut self, env: &Env, index: usize) {
        if let Ok(buffer) = self.outbox.buffer(self.inbound[index].conn) {
            greeting::welcome(&env.facts, None, CpuId(0), AddressList::default()).encode(buffer.as_vec());
        }
    }

    pub(super) fn reject(&mut self, now: Instant, conn: ConnId, (code, [theirs, ours], text): Rejection) {
        // Every node with an empty directory is rejected once, to learn the cluster's identity.
        let is_logged = match code {
            RejectCode::NotRegistered => false,
            RejectCode::WrongCluster if ours != 0 => theirs != 0 && self.log_foreign_at <= now,
            _ => true,
        };
        if is_logged {
            tracing::warn!(?code, text, "connection to the consistent core refused");
        }
        if is_logged && code == RejectCode::WrongCluster {
            self.log_foreign_at = now.saturating_add(LOG_FOREIGN_EVERY);
        }
        if let Ok(buffer) = self.outbox.buffer(conn) {
            Reject { code, theirs, ours, text: &text }.encode(buffer.as_vec());
        }
    }

    pub(super) fn record_registered(&mut self, replica: ReplicaId) {
        let index = self.peers().position(|peer| peer.node == Some(replica.node) && peer.replica.is_none());
        index.into_iter().for_each(|index| self.peer(index).replica = Some(replica));
    }

    /// Pings the selected peers that have had no ping for `interval`.
    pub(super) fn ping(&mut self, now: Instant, interval: Duration, is_selected: impl Fn(&Peer) -> bool) {
        for inbound in &mut self.inbound {
            if is_selected(&inbound.peer) && now.since(inbound.pinged_at) >= interval {
                inbound.pinged_at = now;
                send(&mut self.outbox, inbound.conn, &encode(&FromCore::Ping { sent_ns: now.0 }));
            }
        }
    }

    pub(super) fn reply(&mut self, index: usize, message: &FromCore) {
        self.send(self.inbound[index].conn, message);
    }

    pub(super) fn send_events(&mut self, index: usize, frames: &[u8]) {
        self.sent.events += 1;
        send(&mut self.outbox, self.inbound[index].conn, frames);
    }

    /// Sends a decision of the core to the peers that `is_recipient` selects by index and report.
    pub(super) fn publish(&mut self, message: &FromCore, is_recipient: impl Fn(usize, &Peer) -> bool) {
        let mut frame = None;
        for (_, inbound) in self.inbound.iter().enumerate().filter(|(index, it)| is_recipient(*index, &it.peer)) {
            self.sent.updates += 1;
            send(&mut self.outbox, inbound.conn, frame.get_or_insert_with(|| encode(message)).as_slice());
        }
    }

    pub(super) fn broadcast(&mut self, message: &FromCore) {
        self.publish(message, |_, peer| peer.node.is_some() && !peer.is_ignored);
    }

    pub(super) fn publish_to_linked(&mut self, message: &FromCore) {
        self.publish(message, |_, peer| peer.supported.is_some() && !peer.is_ignored);
    }

    /// Sends a message that is no decision of the core to the selected nodes, if they have a link to this one.
    pub(super) fn send_to_linked(&mut self, message: &FromCore, is_recipient: impl Fn(NodeId) -> bool) {
        let mut frame = None;
        for Inbound { conn, peer, .. } in &self.inbound {
            if peer.supported.is_some() && !peer.is_ignored && peer.node.is_some_and(&is_recipient) {
                send(&mut self.outbox, *conn, frame.get_or_insert_with(|| encode(message)).as_slice());
            }
        }
    }

    /// Sends a core configuration over whichever connection there is: a node that has just become or ceased to be a voter has one.
    pub(super) fn show_config(&mut self, node: NodeId, core_config: Box<CoreConfig>) {
        match self.links.get(&node).and_then(Link::usable) {
            Some(conn) => self.send(conn, &ToCore::CoreConfig(core_config)),
            None => {
                self.publish(&FromCore::CoreConfig(core_config), |_, peer| peer.node == Some(node) && !peer.is_ignored)
            }
        }
    }

    fn close_inbound(&mut self, is_selected: impl Fn(&Peer) -> bool) {
        for inbound in self.inbound.iter_mut().filter(|inbound| is_selected(&inbound.peer)) {
            inbound.is_closed = true;
            self.outbox.close(inbound.conn, Close::Now);
        }
    }
}

impl Link {
    fn conn(&self) -> Option<ConnId> {
        self.connection.as_ref().map(|(conn, _)| *conn)
    }

    fn found_at(&self, now: Instant) -> Option<SocketAddr> {
        self.found.filter(|(_, until)| now < *until).map(|(address, _)| address)
    }

    fn usable(&self) -> Option<ConnId> {
        let (conn, reader) = self.connection.as_ref()?;
        (reader.stage() == Stage::Core && !self.is_foreign).then_some(*conn)
    }
}

fn inbound_reader() -> FrameReader {
    FrameReader::new(Stage::Greeting, BodyLimits::DEFAULT)
}

/// Closes a connection that has no room. Handshakes need no such check, since they find the buffer empty.
fn send(outbox: &mut Outbox, conn: ConnId, frames: &[u8]) {
    if outbox.send(conn, frames).is_err() {
        outbox.close(conn, Close::Now);
    }
}
