//! Handles the frames of native clients, in-process handles and peers.

use std::time::Duration;

use quorate_client::wire::fragments::Part;
use quorate_client::wire::{self, About, Body, DecodeError, Frame, FrameReader, Request, Stage, StatusReply};
use quorate_engine::engine::{Engine, Input, Upcoming};
use quorate_engine::feed;
use quorate_engine::ids::{Epoch, GroupId, ReplicaId};
use quorate_engine::machine::caller;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::evaluation::Sources;
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::message::Envelope;
use quorate_engine::router::{Message, leaders};
use quorate_engine::serving::{Chain, Code, Failed, Response};
use quorate_engine::versions::Versions;
use quorate_resp::plan::PlanError;

use super::handshake;
use crate::access::User;
use crate::context::exchange::calls::CallId;
use crate::cpu::connections::intake::LARGE_BYTES;
use crate::cpu::connections::native::Party;
use crate::cpu::connections::permissions;
use crate::cpu::connections::timing::Stamp;
use crate::cpu::env::STOPPING;
use crate::cpu::frames::Unwrapped;
use crate::cpu::front::{CLIENT_LOAD, Front};
use crate::cpu::introspection::{cluster, status};
use crate::cpu::origin::{Origin, Shard};
use crate::cpu::subscriptions::feeds::NATIVE_READS_MAX;
use crate::cpu::{frames, queries, sources};
use crate::io::clock;
use crate::io::transport::{BULK_BYTES_MIN, Close, ConnId};

/// The requests of handles that a turn takes even without any budget.
const CALLS_MIN: usize = 16;
/// The longest that a read of the feed waits for a change.
const FEED_BLOCK_MAX: Duration = Duration::from_secs(60);

/// Handles the input of one connection.
struct Handler<'a> {
    shard: &'a mut Shard,
    front: &'a mut Front,
    conn: ConnId,
    /// Whether the input has come in fragments. It then holds no others, which could nest without end.
    is_reassembled: bool,
}

pub(crate) fn receive(shard: &mut Shard, front: &mut Front, conn: ConnId, bytes: &[u8]) {
    let Some(mut reader) = front.conns.table.native_mut(conn).and_then(|native| native.reader.take()) else {
        return;
    };
    if (Handler { shard, front, conn, is_reassembled: false }).handle_all(&mut reader, bytes).is_none() {
        front.conns.outbox.close(conn, Close::AfterFlush);
    }
    if let Some(native) = front.conns.table.native_mut(conn) {
        if native.party == Party::Client && bytes.len() < BULK_BYTES_MIN {
            front.conns.backlog.record_lone(front.env.now);
        }
        native.reader = Some(reader);
        if !front.env.is_leaving() {
            native.active_at = front.env.now;
        }
        if native.party == Party::Client {
            front.conns.throttle_native(conn);
        }
    }
}

/// Serves the queued requests of in-process handles. `frame` is scratch space.
#[inline(never)]
pub(crate) fn receive_calls(shard: &mut Shard, front: &mut Front, frame: &mut Vec<u8>) {
    for count in 1.. {
        let Some(id) = front.env.shared.exchange.calls.take(front.env.id, frame) else { return };
        // A read lease must be checked against a time after the request arrived.
        front.env.now = clock::now();
        handle_call(shard, front, id, frame);
        if !shard.scheduler().budget().spend_bytes(frame.len()) && count >= CALLS_MIN {
            return;
        }
    }
}

fn handle_call(shard: &mut Shard, front: &mut Front, id: CallId, frame: &[u8]) {
    let origin = Origin::Handle(id);
    match wire::decode(frame, Stage::Client, &front.env.facts.body_limits()) {
        Ok((Frame { about, body: Body::Request(request), .. }, _)) => {
            serve_client(shard, front, (origin, None), (about.group, &Unwrapped::of(&request)))
        }
        Ok((frame, _)) => unreachable!("a handle sends only requests, not {frame:?}"),
        Err(error) => {
            let code = if let DecodeError::TooLong { .. } = error { Code::TooLarge } else { Code::NotBuilt };
            front.deliver(origin, &Failed::refused(code, format!("ERR {error}")).into());
        }
    }
}

impl Handler<'_> {
    /// Returns `None` if the connection is to be closed.
    fn handle_all(&mut self, reader: &mut FrameReader, bytes: &[u8]) -> Option<()> {
        let mut frames = reader.frames(bytes);
        let (mut announced, mut ahead) = (0, 0..0);
        let mut upcoming = [Upcoming::default(); Engine::PREFETCH_LEN];
        loop {
            if announced == 0 {
                let (frames_len, len) = frames.peek(&mut upcoming);
                self.shard.engine_mut().prefetch(&upcoming[..len]);
                ahead = Engine::LOG_PREFETCH_LEAD..len;
                // A frame that began in the previous read is not announced.
                announced = frames_len.max(1);
            }
            announced -= 1;
            ahead.next().inspect(|at| self.shard.engine_mut().prefetch_log(upcoming[*at]));
            // By reference: a frame that is moved so soon after it was written stalls the processor.
            let stage = match &frames.next() {
                None => return Some(()),
                Some(Ok(frame)) if self.handle(frame).is_some() => continue,
                Some(Ok(frame)) => handshake::handle(self.shard, self.front, self.conn, frame)?,
                Some(Err(error)) => {
                    handshake::reject_malformed(&self.front.env, &mut self.front.conns, self.conn, error);
                    return None;
                }
            };
            frames.enter(stage);
        }
    }

    /// Returns `None` if the frame belongs to the handshake.
    #[inline]
    fn handle(&mut self, frame: &Frame<'_>) -> Option<()> {
        let (About { group, epoch }, conn, front) = (frame.about, self.conn, &mut *self.front);
        let native = front.conns.table.native_mut(conn)?;
        let (party, user) = (native.party, native.user.clone());
        if user
            .as_deref()
            .is_some_and(|user| permissions::deny_frame(&front.env, &mut front.conns, (conn, user), frame))
        {
            return Some(());
        }
        match (&frame.body, party) {
            (Body::Message(message), Party::Peer { replica }) if let Some(part) = Part::of(group, message) => {
                return if self.is_reassembled { None } else { self.handle_part(replica, &part) };
            }
            (Body::Message(message), Party::Peer { replica }) => {
                self.handle_message(Envelope { from: replica, group, epoch, message: *message })
            }
            (Body::Request(request), Party::Peer { replica }) => {
                let chain = front.conns.table.native_mut(conn)?.chain_of(request.head.number);
                self.handle_peer_request(replica, (frame.about, chain), request)
            }
            (Body::Publish(publish), Party::Peer { .. }) if let Some(node) = frame.relay_to() => {
                front.fan_out(|fan_out, outlets| fan_out.relay(outlets, node, publish));
            }
            (Body::Publish(publish), Party::Peer { .. }) => front.publish_locally(publish),
            (Body::Refusal(refusal), Party::Peer { .. }) if frames::is_probe(refusal) => {}
            (Body::Refusal(refusal), Party::Peer { .. }) if let Some(announced) = frames::decode_chain(refusal) => {
                front.conns.table.native_mut(conn)?.announced_chain = announced;
            }
            (_, Party::Peer { .. }) => {
                let (token, response) = frames::decode_response(frame)?;
                self.shard.handle_response(front, token, &response);
            }
            (Body::Request(request), Party::Client) => {
                let unwrapped = Unwrapped::of(request);
                let (number, stamp) = (request.head.number, Stamp::of(unwrapped.inner(), front.env.now));
                // The frame is a little longer than its command.
                if request.encoded.len() > LARGE_BYTES / 2 {
                    front.conns.table.native_mut(conn)?.large_requests.push(number);
                }
                let origin = Origin::Native { conn, number, stamp, chain: Chain::from_epoch(epoch) };
                serve_client(self.shard, front, (origin, user.as_deref()), (group, &unwrapped));
            }
            (Body::Status(request), Party::Client) => {
                let json = &status::report(front.view(self.shard));
                front.conns.send_frame(conn, |out| StatusReply { number: request.number, json }.encode(out));
            }
            _ => return None,
        }
        Some(())
    }

    #[inline]
    fn handle_message(&mut self, envelope: Envelope<'_>) {
        self.front.subscriptions.contacts.record_message(envelope.from.node, self.front.env.now);
        let waiters_len = self.shard.engine().waiter_count();
        self.shard.handle(self.front, Input::Message(envelope));
        if self.shard.engine().waiter_count() < waiters_len {
            // This follower completed a quorum, so its next append should not wait behind the send to a slower one.
            self.front.conns.outbox.flush_first(self.conn);
        }
    }

    /// Handles a fragment, and the frames that it completes. Returns `None` if the connection is to be closed.
    #[inline(never)]
    fn handle_part(&mut self, peer: ReplicaId, part: &Part<'_>) -> Option<()> {
        let (shard, front, conn) = (&mut *self.shard, &mut *self.front, self.conn);
        shard.engine_mut().record_transfer(front.env.now, peer.node);
        front.subscriptions.contacts.record_message(peer.node, front.env.now);
        let limits = front.env.facts.body_limits();
        match front.conns.lanes.receive(conn, part, &limits) {
            Ok(None) => Some(()),
            Ok(Some(run)) => {
                let mut reader = FrameReader::new(Stage::Peer, limits);
                Handler { shard, front, conn, is_reassembled: true }.handle_all(&mut reader, &run)?;
                (reader.remainder_bytes() == 0).then_some(())
            }
            Err(error) => {
                handshake::reject_malformed(&front.env, &mut front.conns, conn, &error);
                None
            }
        }
    }

    #[inline]
    fn handle_peer_request(&mut self, peer: ReplicaId, (about, chain): (About, Chain), request: &Request<'_>) {
        let (front, conn, group) = (&mut *self.front, self.conn, about.group);
        if Versions::is_message(&request.command) {
            return self.shard.receive_versions(front, (peer, group), &request.command);
        }
        match Message::decode(&request.command) {
            Some(Message::Relay(bytes)) => {
                self.shard.receive_relay(front, peer.node, bytes);
                front.load += 1;
            }
            Some(Message::Eviction(bytes)) => {
                self.shard.receive_eviction(front.env.now, bytes);
                front.load += 1;
            }
            Some(Message::Abridged) => self.handle_abridged(peer, (about, chain), request),
            Some(Message::HostQuery { kind, query }) => {
                let origin = Origin::native(conn, request.head.number);
                queries::answer_node(self.shard, front, origin, group, (kind, query));
            }
            Some(Message::ReadIndexQuery(query)) => {
                let reply = self.shard.answer_read_index(front, peer.node, query);
                // Four bytes for each group, so a quarter of a client.
                front.load += request.command.value.len();
                // Without the reply, the peer forwards its reads.
                _ = front.conns.try_send(conn, |out| frames::encode_message(out, group, &reply));
            }
            Some(Message::ReadIndexReply(reply)) => {
                self.shard.receive_read_index(reply);
                front.conns.backlog.retry_reads();
            }
            Some(Message::Leaders { .. } | Message::Feed(_)) | None => {
                self.shard.engine_mut().prefer_follower(peer.node);
                // The peer has checked the feature version, and may hear of a new one before this node does.
                let origin = Origin::Native { conn, number: request.head.number, stamp: Stamp::NONE, chain };
                serve(self.shard, front, origin, (about, &Unwrapped::of(request)));
            }
        }
    }

    /// If the request cannot be restored, closes the connection, after which both ends start without sources.
    #[inline(never)]
    fn handle_abridged(&mut self, peer: ReplicaId, about: (About, Chain), abridged: &Request<'_>) {
        let encoded = sources::restore(&mut self.front.conns, self.conn, &abridged.command).unwrap_or_default();
        // The decoder refuses internal commands, but has not seen this one.
        match Command::check(&encoded).ok().filter(|command| !Sources::is_abridged(command) && !command.is_internal()) {
            Some(command) => {
                self.handle_peer_request(peer, about, &Request { head: abridged.head, command, encoded: &encoded })
            }
            None => self.front.conns.outbox.close(self.conn, Close::Now),
        }
    }
}

fn serve_client(
    shard: &mut Shard,
    front: &mut Front,
    (origin, user): (Origin, Option<&User>),
    (group, unwrapped): (GroupId, &Unwrapped<'_>),
) {
    let (request, upgrade) = (unwrapped.request, front.env.shared.upgrade_stage());
    let failed = if let Some(known) = leaders::known_version(&request.command) {
        return front.deliver(origin, &Response::of_node(&cluster::leader_map(front.view(shard), known)));
    } else if request.command.needs_upgrade(upgrade) {
        match front.env.check_started() {
            Ok(()) => Failed::refused(Code::NotBuilt, PlanError::NeedsUpgrade.to_string()),
            Err(starting) => Failed::refused(Code::Unavailable, starting.to_string()),
        }
    } else if let Some(request) = feed::Request::of(&request.command) {
        let Err(failed) = read_feed(shard, front, origin, request) else { return };
        failed
    } else if shard.table().is_unknown(group) {
        Failed::refused(Code::NotLeader, "NOTLEADER there is no such group; refresh the slot map")
    } else if caller::is_stated(&request.command) {
        Failed::refused(Code::NotBuilt, "NOPERM a request cannot state its user; log in as that user")
    } else if let Some(encoded) = caller::attribute(&request.command, user.map(User::name), upgrade) {
        let command = Command::decode(&encoded).expect("encoded just now");
        let request = Request { head: request.head, command, encoded: &encoded };
        return serve(shard, front, origin, (About { group, epoch: Epoch(0) }, &Unwrapped::of(&request)));
    } else {
        return serve(shard, front, origin, (About { group, epoch: Epoch(0) }, unwrapped));
    };
    front.deliver(origin, &failed.into());
}

#[inline(never)]
fn read_feed(shard: &Shard, front: &mut Front, origin: Origin, request: feed::Request) -> Result<(), Failed> {
    let Origin::Native { conn, number, .. } = origin else {
        return Err(Failed::refused(Code::NotBuilt, "ERR a handle cannot read the feed; use a client"));
    };
    if front.env.is_leaving() || front.env.own.is_none() {
        return Err(Failed::refused(Code::Stopping, "UNAVAILABLE this node is starting or stopping"));
    }
    let (options, until) = (request.options(), front.env.now.saturating_add(request.block.min(FEED_BLOCK_MAX)));
    let read = feed::Read::new(request.start, options, shard.table());
    front.subscriptions.feeds.add_native(front.env.now, (conn, number), read, until).then_some(()).ok_or_else(|| {
        let text = format!("ERR a connection may read at most {NATIVE_READS_MAX} feeds at once; use another client");
        Failed::refused(Code::NotBuilt, text)
    })
}

fn serve(shard: &mut Shard, front: &mut Front, origin: Origin, (about, unwrapped): (About, &Unwrapped<'_>)) {
    front.load += CLIENT_LOAD;
    let (task, command) = (frames::decode_task(&front.env.facts, about, unwrapped), &unwrapped.request.command);
    debug_assert!(!command.is_internal(), "the decoder refuses these");
    let (code, text) =
        if front.env.facts.placement.slots().group_of(task.slot) != shard.table().first_group(about.group) {
            // Within a partition, the router finds the group.
            (Code::NotLeader, "NOTLEADER the key belongs to another group; refresh the slot map")
        } else if !command.op.is_keyless() && !unwrapped.inner().is_together() {
            (Code::CrossSlot, "CROSSSLOT Keys in request don't hash to the same slot")
        } else if front.env.is_leaving() {
            (Code::Stopping, STOPPING)
        } else if let Some(command) = QuorumCommand::of(command)
            && !matches!(command, QuorumCommand::Get { .. } | QuorumCommand::Set { .. })
        {
            if let Err(starting) = front.env.check_started() {
                return front.deliver(origin, &Failed::refused(Code::Unavailable, starting.to_string()).into());
            }
            return queries::administer_quorums(shard, front, origin, command);
        } else {
            return shard.submit(front, origin, &task);
        };
    front.deliver(origin, &Failed::refused(code, text).into());
}
