//! Native protocol connections, of both clients and peers.
//!
//! Each end identifies itself in its first frame. After this handshake, only the frame kinds for its role are accepted.
//! A violation is answered with a `Reject` that gives the remedy, and the connection is closed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::engine::{Engine, Upcoming};
use quorate_engine::ids::{CpuId, GroupId, Incarnation, NodeId, ReplicaId};
use quorate_engine::machine::command::Op;
use quorate_engine::output::Token;
use quorate_engine::router::Router;
use quorate_engine::router::leaders::{self, Leader};
use quorate_engine::time::Instant;
use quorate_engine::versions::Versions;

use crate::io::transport::{Close, ConnId};
use crate::protocol::resp::plan::PlanError;
use crate::protocol::wire::{
    Body, Certainty, DecodeError, Frame, FrameReader, Hello, Refusal, RefusalCode, Reject, RejectCode, Request, Role,
    Stage, StatusReply, WIRE_VERSION, Welcome, push_address,
};
use crate::server::access::User;
use crate::server::context::facts::Facts;
use crate::server::context::greeting::{self, ListenerKind, Objection};

use super::timing::Stamp;
use crate::server::cpu::front::Front;
use crate::server::cpu::peers::Greeted;
use crate::server::cpu::requests::dispatch::encode_message;
use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::requests::outcome::{Ending, Failed};
use crate::server::cpu::{Cpu, Task, task_of};

/// A stopping node keeps a client's connection open for this long after the last request that it accepted. A busy client then gets
/// a refusal and leaves. If the connection closed first, the outcome of its writes in transit would be unknown.
const LINGER: Duration = Duration::from_millis(250);

/// One connection.
#[derive(Debug)]
pub(crate) struct Native {
    /// `None` while its frames are being handled.
    reader: Option<FrameReader>,
    pub(crate) party: Party,
    /// `None` for `default` and for nodes.
    pub(crate) user: Option<Arc<User>>,
    /// Whether it takes no more bytes for now.
    pub(crate) is_congested: bool,
    /// When bytes last arrived, before the node began to stop.
    active_at: Instant,
}

/// Who is at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Party {
    /// An inbound connection before its handshake.
    Stranger {
        /// The listener that accepted it.
        door: ListenerKind,
    },
    /// A node that this one has dialled and that has not answered.
    Dialled {
        /// Which one it should be.
        node: NodeId,
    },
    /// A client.
    Client,
    /// Another node.
    Peer {
        /// Its node and incarnation.
        replica: ReplicaId,
    },
}

/// What becomes of a connection after a frame.
enum Next {
    Stay,
    Enter(Stage),
    Close,
}

impl Native {
    pub(crate) fn new(reader: FrameReader, party: Party) -> Self {
        Self { reader: Some(reader), party, user: None, is_congested: false, active_at: Instant(0) }
    }

    /// Whether this is a client that probably has requests in transit.
    pub(crate) fn is_busy_client(&self, now: Instant) -> bool {
        self.party == Party::Client && now.since(self.active_at) < LINGER
    }

    /// Returns the replica at the other end, if it is a node.
    pub(crate) fn peer(&self) -> Option<ReplicaId> {
        match self.party {
            Party::Peer { replica } => Some(replica),
            Party::Stranger { .. } | Party::Dialled { .. } | Party::Client => None,
        }
    }
}

impl Front {
    /// Starts the handshake on an outbound connection.
    pub(crate) fn greet(&mut self, conn: ConnId) {
        if let Some(Party::Dialled { node }) = self.conns.native_mut(conn).map(|native| native.party) {
            self.begin_handshake(conn, self.shared.security.dial(node));
        }
        let facts = Arc::clone(&self.facts);
        let hello = greeting::hello(&facts, Role::Peer, self.run, self.id);
        self.send_frame(conn, |out| hello.encode(out));
    }

    fn welcome(&mut self, conn: ConnId, role: Role) {
        let facts = Arc::clone(&self.facts);
        let mut addresses = Vec::new();
        if role == Role::Client {
            for (node, at) in self.members.nodes() {
                push_address(&mut addresses, node, &join(&at.host, at.native_port));
            }
        }
        let welcome = greeting::welcome(&facts, self.run, self.id, crate::protocol::wire::AddressList::new(&addresses));
        self.send_frame(conn, |out| welcome.encode(out));
    }

    fn reject(&mut self, conn: ConnId, reject: &Reject<'_>) {
        tracing::warn!(cpu = self.id.0, code = ?reject.code, text = reject.text, "connection refused");
        self.send_frame(conn, |out| reject.encode(out));
        self.outbox.close(conn, Close::AfterFlush);
    }

    /// Returns the reason to reject a handshake, if any.
    fn objection(&self, conn: ConnId, hello: &Hello<'_>, door: ListenerKind) -> Option<Objection> {
        let objection = greeting::objection(&self.facts, &self.members, hello, door)
            .or_else(|| greeting::check_certificate(&self.outbox, conn, hello));
        objection.or_else(|| {
            let text = format!("node {} has not been registered with the consistent core yet", self.facts.node);
            let is_early = hello.role == Role::Peer && self.run.is_none();
            is_early.then_some((RejectCode::NotRegistered, [0; 2], text))
        })
    }
}

/// Joins a host and a port.
pub(crate) fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Cpu {
    pub(crate) fn native_received(&mut self, conn: ConnId, bytes: &[u8]) {
        let Some(mut reader) = self.front.conns.native_mut(conn).and_then(|native| native.reader.take()) else {
            return;
        };
        let mut frames = reader.frames(bytes);
        let (mut announced, mut ahead) = (0, 0..0);
        let mut upcoming = [Upcoming::default(); Engine::PREFETCH_LEN];
        loop {
            if announced == 0 {
                self.end_full_batch();
                let (frames_len, len) = frames.peek(&mut upcoming);
                self.engine.prefetch(&upcoming[..len]);
                ahead = Engine::LOG_PREFETCH_LEAD..len;
                // A frame that began in the previous read is not announced.
                announced = frames_len.max(1);
            }
            announced -= 1;
            ahead.next().inspect(|at| self.engine.prefetch_log(upcoming[*at]));
            // By reference: a frame that is moved so soon after it was written stalls the processor.
            let next = match &frames.next() {
                None => break,
                Some(Ok(frame)) => self.handle_frame(conn, frame),
                Some(Err(error)) => {
                    self.refuse_bytes(conn, error);
                    Next::Close
                }
            };
            match next {
                Next::Stay => {}
                Next::Enter(stage) => frames.enter(stage),
                Next::Close => {
                    self.front.outbox.close(conn, Close::AfterFlush);
                    break;
                }
            }
        }
        drop(frames);
        if let Some(native) = self.front.conns.native_mut(conn) {
            native.reader = Some(reader);
            if !self.front.is_stopping {
                native.active_at = self.front.now;
            }
        }
    }

    fn refuse_bytes(&mut self, conn: ConnId, error: &DecodeError) {
        let (code, theirs, ours) = match error {
            DecodeError::Version { theirs, .. } => {
                (RejectCode::WrongVersion, u64::from(*theirs), u64::from(WIRE_VERSION))
            }
            _ => (RejectCode::Malformed, 0, 0),
        };
        self.front.reject(conn, &Reject { code, theirs, ours, text: &error.to_string() });
    }

    fn handle_frame(&mut self, conn: ConnId, frame: &Frame<'_>) -> Next {
        let Some(native) = self.front.conns.native_mut(conn) else { return Next::Close };
        let (party, user) = (native.party, native.user.clone());
        if user.is_some_and(|user| self.front.deny_frame(conn, &user, frame)) {
            return Next::Stay;
        }
        match (&frame.body, party) {
            (Body::Message(message), Party::Peer { replica }) => {
                let envelope = quorate_engine::message::Envelope {
                    from: replica,
                    group: frame.about.group,
                    epoch: frame.about.epoch,
                    message: *message,
                };
                self.on_message(conn, envelope);
                Next::Stay
            }
            (Body::Request(request), Party::Client) => {
                let stamp = Stamp::of(&request.command, self.front.now);
                let origin = Origin::Native { conn, number: request.head.number, stamp };
                self.handle_client_request(origin, frame.about.group, request);
                Next::Stay
            }
            (Body::Request(request), Party::Peer { replica }) => {
                self.handle_peer_request((conn, replica), frame.about.group, request);
                Next::Stay
            }
            (Body::Reply(reply), Party::Peer { .. }) => {
                let (key, ending) = (Token(reply.head.number), Ending::from_reply(frame.about, reply));
                self.keep_copy(key, &ending);
                self.front.complete(key, &ending);
                Next::Stay
            }
            (Body::Refusal(refusal), Party::Peer { .. }) => {
                // A stopping peer no longer leads. Passing `Stopping` on would suggest that the client's own node is
                // stopping.
                let is_leaving = (refusal.certainty, refusal.code) == (Certainty::Never, RefusalCode::Stopping);
                let code = if is_leaving { RefusalCode::NotLeader } else { refusal.code };
                let refusal = Refusal { code, ..*refusal };
                let (key, ending) = (Token(refusal.number), Ending::from_refusal(&refusal));
                match (refusal.certainty, refusal.code) {
                    (Certainty::Never, RefusalCode::NotLeader) => self.front.retry(key, &ending),
                    (Certainty::Never | Certainty::Unknown, _) => self.front.complete(key, &ending),
                }
                Next::Stay
            }
            (Body::Publish(publish), Party::Peer { .. }) => {
                self.front.deliver(publish);
                self.front.spread(publish, false);
                Next::Stay
            }
            (Body::Status(status), Party::Client) => {
                let json = self.local_status();
                let number = status.number;
                self.front.send_frame(conn, |out| StatusReply { number, json: &json }.encode(out));
                Next::Stay
            }
            (Body::Hello(hello), Party::Stranger { door }) => self.handle_hello(conn, hello, door),
            (Body::Welcome(welcome), Party::Dialled { node }) => self.handle_welcome(conn, welcome, node),
            (Body::Reject(reject), _) => {
                tracing::warn!(cpu = self.front.id.0, code = ?reject.code, text = reject.text, "peer rejected the handshake");
                Next::Close
            }
            // The stage of the reader lets nothing else through.
            (_, _) => Next::Close,
        }
    }

    fn handle_hello(&mut self, conn: ConnId, hello: &Hello<'_>, door: ListenerKind) -> Next {
        match self.front.objection(conn, hello, door).map_or_else(|| self.front.log_in(hello), Err) {
            Ok(user) => self.front.conns.native_mut(conn).into_iter().for_each(|native| native.user.clone_from(&user)),
            Err((code, [theirs, ours], text)) => {
                self.front.reject(conn, &Reject { code, theirs, ours, text: &text });
                return Next::Close;
            }
        }
        self.front.welcome(conn, hello.role);
        match hello.role {
            // Only the control thread's listener accepts this role.
            Role::Control => Next::Close,
            Role::Client => {
                self.set_party(conn, Party::Client);
                Next::Enter(Stage::Client)
            }
            Role::Peer => {
                self.join_peer(conn, hello.node, hello.incarnation, hello.cpu, hello.cpu_count);
                Next::Enter(Stage::Peer)
            }
        }
    }

    fn handle_welcome(&mut self, conn: ConnId, welcome: &Welcome<'_>, node: NodeId) -> Next {
        if !greeting::is_expected(&self.front.facts, welcome, node) {
            tracing::warn!(
                expected = node.0,
                found = welcome.node.0,
                "peer identity or settings do not match; check [[peers]]"
            );
            return Next::Close;
        }
        self.join_peer(conn, node, welcome.incarnation, welcome.cpu, welcome.cpu_count);
        Next::Enter(Stage::Peer)
    }

    fn join_peer(&mut self, conn: ConnId, node: NodeId, incarnation: Incarnation, cpu: CpuId, cpu_count: u16) {
        let replica = ReplicaId { node, incarnation };
        self.set_party(conn, Party::Peer { replica });
        self.front.outbox.prefer(conn);
        let facts = Arc::clone(&self.front.facts);
        let greeted = Greeted { peer: replica, cpu, cpu_count, conn, at: self.front.now };
        let (change, replaced) = self.front.peers.on_greeted(&facts, self.front.id, greeted);
        for old in replaced {
            // A peer that dialled only to learn this node's CPU count must still receive the greeting.
            let close = if old == conn { Close::AfterFlush } else { Close::Now };
            self.front.outbox.close(old, close);
        }
        self.on_change(change);
    }

    fn set_party(&mut self, conn: ConnId, party: Party) {
        if let Some(native) = self.front.conns.native_mut(conn) {
            native.party = party;
        }
    }

    #[inline]
    fn handle_peer_request(&mut self, (conn, peer): (ConnId, ReplicaId), group: GroupId, request: &Request<'_>) {
        if Versions::is_message(&request.command) {
            self.receive_versions(peer, group, &request.command);
        } else if Router::<Origin>::is_message(&request.command) {
            let Front { router, outbox, backlog, now, .. } = &mut self.front;
            match (router.receive(&mut self.engine, *now, &request.command), outbox.buffer(conn)) {
                (Some(reply), Ok(buffer)) => {
                    encode_message(buffer.as_vec(), group, &reply);
                    self.has_answered_query = true;
                }
                _ => backlog.retry_reads(),
            }
        } else {
            // The peer has checked the feature version, and may hear of a new one before this node does.
            let origin = Origin::Native { conn, number: request.head.number, stamp: Stamp::NONE };
            self.handle_request(origin, group, request);
        }
    }

    pub(crate) fn handle_client_request(&mut self, origin: Origin, group: GroupId, request: &Request<'_>) {
        if let Some(known) = leaders::known_version(&request.command) {
            let answer = self.front.leader_map(known);
            return self.front.finish(origin, &Ending::of_node(&answer));
        }
        if self.front.router.table().is_unknown(group) {
            return self.refuse(
                origin,
                RefusalCode::NotLeader,
                "NOTLEADER there is no such group; refresh the slot map",
            );
        }
        if !request.command.needs_upgrade(self.front.shared.feature_version()) {
            return self.handle_request(origin, group, request);
        }
        let is_starting = self.front.run.is_none();
        let code = if is_starting { RefusalCode::Unavailable } else { RefusalCode::NotBuilt };
        self.refuse(origin, code, &PlanError::below_version(request.command.min_version(), is_starting).to_string());
    }

    fn handle_request(&mut self, origin: Origin, group: GroupId, request: &Request<'_>) {
        let task = task_of(&self.front.facts, group, request);
        match objection(&self.front, &task) {
            None if self.front.is_stopping => {
                let text = "UNAVAILABLE this node is shutting down; connect to another node";
                self.refuse(origin, RefusalCode::Stopping, text);
            }
            None => {
                let command = &request.command;
                if let Origin::Native { conn, number, .. } = origin
                    && command.op == Op::Lease
                    && command.patience_ns() > 0
                {
                    self.front.orphans.add(conn, number, command.key.into());
                }
                self.execute(origin, &task);
            }
            Some((code, text)) => self.refuse(origin, code, text),
        }
    }

    fn refuse(&mut self, origin: Origin, code: RefusalCode, text: &str) {
        self.front.finish(origin, &Ending::Failed(Failed::never(code, [0; 2], text)));
    }
}

impl Front {
    /// Answers a client that asks which CPU of which node leads each group.
    fn leader_map(&self, known_version: u64) -> Vec<u8> {
        // A node that answers reads from its own memory is where its clients want to be.
        if !self.facts.settings.reads_any().is_empty() {
            return leaders::encode_none();
        }
        let (table, own) = (self.router.table(), (self.facts.node, self.id));
        let cpu_counts: BTreeMap<NodeId, u16> =
            self.peers.cpu_counts().chain([(own.0, self.facts.cpu_count)]).collect();
        let leader_of = |group| {
            let node = table.leader(group)?;
            let leader = (node, Facts::cpu_of(table.first_group(group), *cpu_counts.get(&node)?));
            Some(if leader == own { Leader::Here } else { Leader::At(leader.0, leader.1) })
        };
        leaders::encode(
            table.version(),
            known_version,
            table.ranges().map(|(group, slots)| (slots.first, leader_of(group))),
        )
    }
}

/// Returns why a command of someone else cannot be executed in `group`: its keys must lie there, together.
fn objection(front: &Front, task: &Task<'_>) -> Option<(RefusalCode, &'static str)> {
    let Task { group, slot, ref command, .. } = *task;
    if command.is_internal() {
        return Some((RefusalCode::NotBuilt, "ERR this command is internal; only the leader may issue it"));
    }
    if command.op.is_keyless() {
        return None;
    }
    // Within a partition, the router finds the group.
    if front.facts.placement.slots().group_of(slot) != front.router.table().first_group(group) {
        return Some((RefusalCode::NotLeader, "NOTLEADER the key belongs to another group; refresh the slot map"));
    }
    (!command.is_together())
        .then_some((RefusalCode::CrossSlot, "CROSSSLOT Keys in request don't hash to the same slot"))
}
