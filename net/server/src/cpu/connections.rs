//! The connections of one CPU: admits them, and moves bytes between them and the transport.

mod admission;
pub(super) mod backlog;
mod budget;
pub(super) mod clients;
pub(super) mod intake;
pub(super) mod native;
pub(super) mod permissions;
mod renderings;
pub(super) mod resp;
pub(super) mod scope;
pub(super) mod table;
pub(super) mod timing;
pub(super) mod view;
mod watches;

use std::sync::Arc;

use quorate_client::wire::{self, About, FrameReader, Role, Stage};
use quorate_engine::ids::{CpuId, GroupId, NodeId, ReplicaId};
use quorate_engine::message::Message;
use quorate_engine::partition::first_group;
use quorate_engine::serving::Response;
use quorate_engine::time::Instant;
use quorate_resp::session::{ClientRecord, Session};
use quorate_resp::{Encoder, Protocol};

use super::env::Env;
use super::frames;
use super::peers::forwarding::Forwarding;
use super::peers::lanes::{Lanes, Run, SMALL_BYTES_MAX};
use crate::context::cluster_time;
use crate::context::greeting::{self, ListenerKind};
use crate::context::input_pool::InputPool;
use crate::io::transport::{Close, ConnId, ListenerId, Outbox, PeerAddr, TransportSettings};
use admission::Admission;
use backlog::Backlog;
use budget::{Budget, Progress, Usage};
use clients::LastCommands;
use intake::{Intake, Observed};
use native::{Native, Party};
use renderings::Renderings;
use resp::corks::Corks;
use resp::output::{AfterReply, Immediate};
use resp::plain::Short;
use resp::rendering::Rendering;
use resp::replies::Parts;
use resp::{Moment, Resp, Setup, Topology};
use scope::Scope;
use table::{Conn, Conns};
use timing::{Stamp, Timings};
use watches::EndedWatches;

#[derive(Debug)]
pub(crate) struct Connections {
    pub(super) table: Conns,
    pub(super) outbox: Outbox,
    pub(super) lanes: Lanes,
    pub(super) forwarding: Forwarding,
    /// RESP connections that may go on with what they have received.
    pub(super) backlog: Backlog<ConnId>,
    pub(super) budget: Budget,
    pub(super) ended_watches: EndedWatches,
    pub(super) renderings: Renderings,
    pub(super) last_commands: LastCommands,
    intake: Intake<ConnId>,
    progress: Progress<ConnId>,
    admission: Admission,
    corks: Corks<ConnId>,
    timings: Timings,
    /// Congested peers that have not been reported to the shard yet.
    congested_peers: Vec<ConnId>,
}

impl Connections {
    pub(super) fn new(transport: &TransportSettings, pool: Arc<InputPool>, buffer_divisor: usize) -> Self {
        Self {
            table: Conns::default(),
            outbox: Outbox::new(transport),
            lanes: Lanes::new(transport),
            forwarding: Forwarding::new(transport, buffer_divisor),
            backlog: Backlog::new(),
            budget: Budget::new(transport),
            intake: Intake::new(pool),
            progress: Progress::new(),
            admission: Admission::new(transport.connections_max as usize),
            ended_watches: EndedWatches::default(),
            renderings: Renderings::default(),
            last_commands: LastCommands::default(),
            corks: Corks::new(),
            timings: Timings::new(),
            congested_peers: Vec::new(),
        }
    }

    pub(super) fn add_listener(&mut self, listener: ListenerId, kind: ListenerKind, scope: Scope) {
        self.admission.add_listener(listener, kind, scope);
    }

    pub(super) fn accept(
        &mut self,
        env: &Env,
        (listener, conn, peer): (ListenerId, ConnId, PeerAddr),
        start_session: impl FnOnce(ClientRecord) -> Session,
    ) {
        match self.admission.accept(env, &mut self.outbox, (listener, conn, peer)) {
            None => {}
            Some((ListenerKind::Resp, scope)) => {
                let session = start_session(clients::register(env, (conn, peer), scope));
                let settings = &env.facts.settings;
                let setup = Setup {
                    scope,
                    is_cluster_client: scope == Scope::Shard && peer != PeerAddr::Unix,
                    is_ordered: settings.are_clients_ordered(),
                    topology: Topology::Unknown(env.handovers.count()),
                    request_limits: env.facts.resp_limits(),
                    pipeline_len_max: settings.limits().pipeline_len_max,
                    log_bytes: env.facts.engine.log_bytes,
                    held_bytes_max: self.budget.high_water(),
                    held_counter: self.budget.held_counter(),
                    wall_clock: cluster_time::now_ns,
                };
                let resp = Resp::new(env.now, session.with_error_codes(settings.error_codes()), setup);
                self.table.insert(conn, Conn::Resp(Box::new(resp)));
            }
            Some((listener, scope)) => {
                self.add_native(env, (conn, scope), Stage::Greeting, Party::Unidentified { listener })
            }
        }
    }

    /// Opens a connection to a CPU of another node.
    pub(super) fn dial(&mut self, env: &Env, node: NodeId, cpu: CpuId) -> Option<ConnId> {
        let address = env.members.peer_address(&env.facts, node, Some(cpu))?;
        let conn = match address.shared_path().filter(|path| env.facts.settings.has_shared_memory() && path.exists()) {
            Some(path) => self.outbox.connect_shared(path).ok()?,
            None => self.outbox.connect(address).ok()?,
        };
        self.add_native(env, (conn, Scope::Shard), Stage::Answering, Party::Dialled { node });
        Some(conn)
    }

    /// Starts the handshake on an outbound connection.
    pub(super) fn greet(&mut self, env: &Env, conn: ConnId) {
        if let Some(Party::Dialled { node }) = self.table.native_mut(conn).map(|native| native.party) {
            self.admission.begin_handshake(env.now, &mut self.outbox, conn, env.shared.security.dial(node));
        }
        self.send_frame(conn, |out| {
            greeting::hello((&env.facts, &env.shared), Role::Peer, env.own, env.id).encode(out)
        });
    }

    pub(super) fn remove(&mut self, env: &Env, conn: ConnId) -> Option<Conn> {
        self.admission.release(env, conn);
        if let Some(resp) = self.table.resp_mut(conn) {
            self.backlog.forget(conn);
            self.renderings.forget(conn);
            self.ended_watches.abandon(conn, resp.transaction.cancel_watch());
            resp.transaction.reset();
            self.ended_watches.release(resp.transaction.take_ended_watches());
            self.budget.read_ahead(&mut resp.input.read_ahead_bytes, 0);
            env.shared.clients.remove(&env.client_id(conn));
            env.shared.client_users.remove(&env.client_id(conn));
            env.shared.client_databases.remove(&env.client_id(conn));
            env.shared.client_commands.remove(&env.client_id(conn));
        }
        self.intake.forget(conn);
        self.lanes.forget(conn);
        self.forwarding.forget(conn);
        self.table.remove(conn)
    }

    /// Resumes a connection whose output has drained. Returns the peer at its other end, if it is one.
    pub(super) fn on_drained(&mut self, conn: ConnId) -> Option<ReplicaId> {
        match self.table.get_mut(conn)? {
            Conn::Resp(resp) => {
                resp.on_drained();
                resp.schedule_reads(conn, &mut self.backlog);
                self.backlog.push(conn);
                None
            }
            Conn::Native(native) => {
                native.is_congested = false;
                let peer = native.peer();
                self.outbox.resume_reading(conn);
                if native.party == Party::Client {
                    self.throttle_native(conn);
                }
                peer
            }
        }
    }

    /// Appends to a connection's output if there is room. Returns whether there was.
    #[inline]
    #[must_use]
    pub(super) fn try_send(&mut self, conn: ConnId, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.outbox.buffer(conn).map(|buffer| encode(buffer.as_vec())).is_ok()
    }

    /// As [`Connections::try_send`], for a request that goes to its leader.
    #[inline]
    pub(super) fn try_forward(&mut self, conn: ConnId, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.forwarding.try_send(&mut self.outbox, conn, encode)
    }

    /// Appends a frame that must not be lost. A connection that does not read is closed when its buffer is full.
    pub(super) fn send_frame(&mut self, conn: ConnId, encode: impl FnOnce(&mut Vec<u8>)) {
        if !self.try_send(conn, encode) {
            self.outbox.close(conn, Close::Now);
        }
        // Stop reading from a client that does not keep up. Two congested peers would deadlock if both did that.
        if let Some(native) = self.newly_congested(conn).filter(|native| native.peer().is_none()) {
            native.is_congested = true;
            self.outbox.pause_reading(conn);
        }
    }

    /// Sends a replication message. A full buffer drops it: the protocol repeats what matters.
    #[inline]
    pub(super) fn send_message(&mut self, conn: ConnId, about: About, message: &Message<'_>) {
        let Ok(buffer) = self.outbox.buffer(conn) else { return };
        let out = buffer.as_vec();
        let start = out.len();
        wire::encode_message(out, about, message);
        let bytes = out.len() - start;
        if self.is_congested(conn) {
            self.outbox.exempt(conn, bytes);
            if let Some(native) = self.newly_congested(conn) {
                native.is_congested = true;
                self.congested_peers.push(conn);
            }
        }
    }

    /// Whether a frame about a group, with a tail of `len` bytes, must wait in a lane.
    #[inline]
    pub(super) fn needs_lane(&self, env: &Env, conn: ConnId, (group, len): (GroupId, usize)) -> bool {
        if len <= SMALL_BYTES_MAX {
            return self.lanes.is_active()
                && self.lanes.has_lane(conn, first_group(env.facts.placement.slots(), group));
        }
        matches!(self.table.get(conn), Some(Conn::Native(native)) if native.peer().is_some())
    }

    /// As [`Connections::try_send`], for such a frame.
    #[cold]
    pub(super) fn try_send_in_lane(
        &mut self,
        env: &Env,
        conn: ConnId,
        (group, len): (GroupId, usize),
        encode: impl FnOnce(&mut Run),
    ) -> bool {
        let partition = first_group(env.facts.placement.slots(), group);
        let is_queued = self.outbox.is_open(conn) && self.lanes.try_push((conn, partition), len, encode);
        if self.lanes.is_congested(conn)
            && let Some(native) = self.table.native_mut(conn).filter(|native| !native.is_congested)
        {
            native.is_congested = true;
            self.congested_peers.push(conn);
        }
        is_queued
    }

    /// Sends a message that a RESP client has subscribed to, or disconnects a client that would miss it.
    pub(super) fn push(&mut self, conn: ConnId, protocol: Protocol, write: impl FnOnce(&mut Encoder<'_, Vec<u8>>)) {
        match self.outbox.buffer(conn) {
            Ok(buffer) => write(&mut Encoder::new(buffer.as_vec(), protocol)),
            Err(crate::io::transport::Refused::Full { queued, limit }) => {
                tracing::warn!(
                    queued,
                    limit,
                    "disconnected a slow subscriber: output buffer full; see limits.output_max"
                );
                let why =
                    b"-DROPPED output buffer full: messages were lost and unanswered requests may have taken effect; \
                            reconnect and reload cached keys, or use XREAD\r\n";
                self.outbox.dismiss(conn, why);
            }
            Err(_) => {}
        }
    }

    /// Returns a peer that has become congested, and still is.
    #[inline]
    pub(super) fn pop_congested_peer(&mut self) -> Option<ReplicaId> {
        let mut conns = core::iter::from_fn(|| self.congested_peers.pop());
        conns.find_map(|conn| self.table.native_mut(conn).filter(|native| native.is_congested)?.peer())
    }

    pub(super) fn reply_native(
        &mut self,
        env: &Env,
        (conn, number, stamp): (ConnId, u64, Stamp),
        response: &Response<'_>,
    ) {
        if let Some(native) = self.table.native_mut(conn) {
            if let Some(index) = native.large_requests.iter().position(|large| *large == number) {
                native.large_requests.remove(index);
            }
            self.table.record_native_reply(conn);
            if let Some((effect, started)) = stamp.started() {
                self.timings.push((env, &self.admission), conn, effect, &started);
                if matches!(response, Response::Failed(_)) {
                    env.count(|counters| &counters.failures);
                }
            }
            let encode = |out: &mut Vec<u8>| frames::encode_response(out, number, response);
            match frames::size_of_response(response).filter(|size| self.needs_lane(env, conn, *size)) {
                None => self.send_frame(conn, encode),
                Some(size) if self.try_send_in_lane(env, conn, size, |run| encode(&mut run.bytes)) => {}
                Some(_) => self.outbox.close(conn, Close::Now),
            }
        }
    }

    /// Answers the RESP request that is being handled, now or as soon as those before it are answered.
    /// [`Connections::end_input`] must follow.
    pub(super) fn reply_now(&mut self, conn: ConnId, write: impl FnOnce(&mut Encoder<'_, Vec<u8>>)) {
        let Some(resp) = self.table.resp_mut(conn) else { return };
        let buffer = match resp.route_immediate() {
            Immediate::Muted => return,
            Immediate::Held => return resp.hold_immediate(write),
            Immediate::Corked => self.outbox.corked_buffer(conn),
            Immediate::Flushed => self.outbox.buffer(conn),
        };
        match buffer {
            Ok(buffer) => write(&mut resp.format().encoder(buffer.as_vec())),
            Err(_) => self.outbox.close(conn, Close::Now),
        }
    }

    /// As [`Connections::reply_now`].
    #[inline]
    pub(super) fn reply_short(&mut self, conn: ConnId, reply: Short) {
        let replies = &mut self.table.client(conn).replies;
        if replies.is_muted || replies.is_empty() {
            self.reply_now(conn, |out| reply.write(out));
        } else {
            replies.add_short(reply);
        }
    }

    /// Decides when the replies to the RESP input that was just handled leave.
    #[inline]
    pub(super) fn end_input(&mut self, now: Instant, conn: ConnId) {
        let Some(resp) = self.table.resp_mut(conn) else { return };
        if resp.end_batch(|| self.outbox.queued_bytes(conn), |cork, new| self.corks.hold(now, conn, cork, new)) {
            self.outbox.uncork(conn);
        }
    }

    /// Writes the reply to a RESP request whose answers are all there, or which waits no longer for them. A large one is only
    /// begun.
    pub(super) fn reply(
        &mut self,
        env: &Env,
        conn: ConnId,
        sequence: u64,
        response: &Response<'_>,
    ) -> Option<&mut Resp> {
        let resp = self.table.resp_mut(conn)?;
        if let Some(rendering) = Rendering::begin(resp, sequence, response) {
            self.renderings.push(conn, rendering);
            return None;
        }
        let waiting = resp.replies.waiting(sequence)?;
        if let Some(started) = &waiting.started {
            self.timings.push((env, &self.admission), conn, waiting.effect, started);
            if matches!(response, Response::Failed(_)) || matches!(waiting.parts, Parts::Many { error: Some(_), .. }) {
                env.count(|counters| &counters.failures);
            }
        }
        if sequence != resp.replies.first() {
            resp.hold_reply(sequence, response);
        } else if let Ok(buffer) = self.outbox.corked_buffer(conn) {
            let (unsent, out) = (buffer.len(), buffer.as_vec());
            if resp.write_replies(response, unsent, out, |cork, new| self.corks.hold(env.now, conn, cork, new)) {
                self.outbox.uncork(conn);
            }
        } else {
            self.outbox.close(conn, Close::Now);
            return None;
        }
        end_reply(conn, resp, &mut self.backlog, &mut self.outbox);
        Some(resp)
    }

    /// Records the response to a plain request and writes its reply. Returns `false`, without effect, for any other request, and
    /// for one that has failed.
    pub(super) fn try_reply_plain(&mut self, env: &Env, conn: ConnId, sequence: u64, response: &Response<'_>) -> bool {
        let &Response::Done(_, answers) = response else { return false };
        let Some(resp) = self.table.resp_mut(conn).filter(|resp| !resp.is_tracking) else { return false };
        let Some(plain) = resp.replies.plain(sequence) else { return false };
        let (form, effect) = (plain.form, plain.effect);
        self.timings.push((env, &self.admission), conn, effect, &plain.started);
        if plain.is_lookup {
            env.counters().keyspace.record_lookup(answers);
        }
        response.record(resp.replies.session_mut(), sequence, effect);
        if sequence != resp.replies.first() {
            resp.hold_plain(sequence, form, answers);
        } else if let Ok(buffer) = self.outbox.corked_buffer(conn) {
            let (unsent, out) = (buffer.len(), buffer.as_vec());
            if resp.write_plain((form, answers), unsent, out, |cork, new| self.corks.hold(env.now, conn, cork, new)) {
                self.outbox.uncork(conn);
            }
        } else {
            self.outbox.close(conn, Close::Now);
            return true;
        }
        end_reply(conn, resp, &mut self.backlog, &mut self.outbox);
        true
    }

    /// Stops reading from a stalled connection, unless it reads ahead and the budget allows that, and from one whose large request
    /// has to wait. Returns whether all input up to the end of its stream is now handled.
    pub(super) fn throttle(&mut self, conn: ConnId) -> bool {
        let is_congested = self.is_congested(conn);
        let Some(resp) = self.table.resp_mut(conn) else { return false };
        let is_held = resp.input.is_stalled();
        let reads_ahead = is_held && resp.reads_ahead(is_congested);
        // What is read ahead waits for its client, so other clients must not wait for it.
        let bytes = if reads_ahead { 0 } else { resp.unsubmitted_bytes() };
        let is_admitted = !self.intake.concerns(bytes)
            || self.intake.admit(conn, Observed { bytes, is_held, reply: resp.replies.next_sequence() });
        let Some(buffered) = resp.input.stalled_bytes() else { return false };
        let has_room = self.budget.read_ahead(&mut resp.input.read_ahead_bytes, buffered);
        if !is_admitted || (is_held && !(reads_ahead && has_room)) {
            self.outbox.pause_reading(conn);
        } else {
            self.outbox.resume_reading(conn);
        }
        resp.input.take_end()
    }

    /// Stops reading from a native client whose large request has to wait.
    #[inline]
    pub(super) fn throttle_native(&mut self, conn: ConnId) {
        let Some(native) = self.table.native_mut(conn) else { return };
        let bytes = native.reader.as_ref().map_or(0, FrameReader::remainder_bytes);
        if self.intake.concerns(bytes) {
            let reply = native.large_requests.last().copied().unwrap_or(u64::MAX);
            if !self.intake.admit(conn, Observed { bytes, is_held: native.is_congested, reply }) {
                self.outbox.pause_reading(conn);
            }
        }
    }

    /// Gives the reservations of answered requests and of stalled clients to those that wait.
    fn review_intake(&mut self, env: &Env) {
        self.intake.release_answered(|conn, reply| match self.table.get(conn) {
            Some(Conn::Resp(resp)) => resp.replies.first() >= reply,
            Some(Conn::Native(native)) => !native.large_requests.contains(&reply),
            None => true,
        });
        let stalled = self.intake.take_stalled(env.now);
        if self.disconnect(stalled.into_iter()) {
            env.shared.memory.record_closed(env.now);
        }
        while let Some(conn) = self.intake.pop_admitted() {
            match self.table.get(conn) {
                Some(Conn::Resp(_)) => self.backlog.push(conn),
                Some(Conn::Native(native)) if !native.is_congested => self.outbox.resume_reading(conn),
                Some(Conn::Native(_)) | None => {}
            }
        }
    }

    /// Closes the clients that exceed the budget. Returns whether there were any. Cost: one pass over the connections.
    pub(super) fn close_largest(&mut self, now: Instant) -> bool {
        let clients = self.table.iter().filter_map(|(conn, state)| {
            let (bytes, idle_time, is_subscriber) = match state {
                Conn::Resp(resp) => {
                    (resp.buffered_bytes(), resp.parting.idle_time(now), !resp.subscriptions.is_empty())
                }
                Conn::Native(native) if native.party == Party::Client => {
                    let bytes = native.reader.as_ref().map_or(0, FrameReader::remainder_bytes);
                    (bytes, now.since(native.active_at), false)
                }
                Conn::Native(_) => return None,
            };
            let bytes = bytes.saturating_sub(self.intake.reserved_bytes(conn)) + self.outbox.backlog_bytes(conn);
            if bytes == 0 {
                return None;
            }
            let is_stalled = self.progress.observe(now, conn, self.outbox.sent_bytes(conn), idle_time);
            Some(Usage { bytes, is_passive: is_subscriber || (is_stalled && !self.intake.is_waiting(conn)), conn })
        });
        let victims = self.budget.victims(clients);
        self.progress.end_pass();
        self.disconnect(victims.iter().map(|client| (client.conn, client.bytes)))
    }

    /// Closes clients to free their buffers, whose sizes are given. Returns whether there were any.
    fn disconnect(&mut self, clients: impl ExactSizeIterator<Item = (ConnId, usize)>) -> bool {
        let (count, mut bytes) = (clients.len(), 0);
        if count == 0 {
            return false;
        }
        for (conn, own_bytes) in clients {
            // No last message: it would wait behind the output that is to be freed.
            self.outbox.close(conn, Close::Now);
            bytes += own_bytes;
        }
        tracing::warn!(count, bytes, "disconnected the clients with the largest buffers; see node.resident_max");
        true
    }

    pub(super) fn record_timings(&mut self, env: &Env) {
        self.timings.record(env, &self.admission);
    }

    #[inline]
    pub(super) fn end_turn(&mut self, env: &Env) {
        self.record_timings(env);
        while let Some(conn) = self.corks.pop_due(env.now) {
            if self.table.resp_mut(conn).is_some_and(|resp| resp.expire_cork(env.now)) {
                self.outbox.uncork(conn);
            }
        }
    }

    pub(super) fn maintain(&mut self, env: &Env) {
        self.backlog.retry_reads();
        self.backlog.lift_pace(env.now);
        self.review_intake(env);
        self.last_commands.publish_due(env, &mut self.table, env.now);
        self.admission.close_late(env.now, &mut self.outbox, &mut self.table);
        if self.backlog.has_paused() && !env.shared.pause_holds(true, cluster_time::now_ns() / 1000) {
            self.backlog.unpause();
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !self.outbox.is_idle() || !self.backlog.is_empty() || self.backlog.has_due_reads()
    }

    pub(super) fn wake_at(&self, maintenance_at: Instant) -> Option<Instant> {
        let is_polling = self.backlog.has_reads()
            || self.backlog.has_paused()
            || self.backlog.has_paced()
            || self.admission.has_refused()
            || self.intake.needs_polling();
        let [handshake_at, publish_at] = [self.admission.next_deadline(), self.last_commands.next_deadline()]
            .map(|at| at.map(|at| at.max(maintenance_at)));
        let poll_at = is_polling.then_some(maintenance_at);
        // Other CPUs may need the memory that its clients hold.
        let holds_memory = self.intake.has_arriving() || self.budget.overrun_bytes() > 0;
        let check_at = holds_memory.then(|| maintenance_at.saturating_add(intake::CHECK_EVERY));
        [poll_at, check_at, handshake_at, publish_at, self.corks.next_deadline()].into_iter().flatten().min()
    }

    /// Whether all output is sent, and no client is likely to have requests in transit.
    pub(super) fn is_drained(&self, now: Instant) -> bool {
        let is_busy = |conn: &Conn| match conn {
            Conn::Native(native) => native.is_busy_client(now),
            Conn::Resp(resp) => resp.has_sliced(),
        };
        !self.backlog.has_reads()
            && !self.lanes.is_active()
            && self.table.iter().all(|(id, conn)| !is_busy(conn) && self.outbox.queued_bytes(id) == 0)
    }

    /// Whether a connection has more output queued than its high-water mark.
    #[inline]
    pub(super) fn is_congested(&self, conn: ConnId) -> bool {
        self.outbox.queued_bytes(conn) > self.budget.high_water()
    }

    /// Whether a large answer would be refused on a connection that holds back no reply.
    #[inline]
    pub(super) fn is_crowded(&self, conn: ConnId) -> bool {
        self.budget.is_crowded(self.outbox.queued_bytes(conn), self.outbox.queued_bytes_total())
    }

    /// Whether a connection to a peer is nearly congested, or the log waits for it to drain.
    pub(super) fn is_backed_up(&self, conn: ConnId) -> bool {
        self.outbox.queued_bytes(conn) > self.budget.high_water() / 4 * 3
            || matches!(self.table.get(conn), Some(Conn::Native(native)) if native.is_congested)
    }

    #[inline]
    pub(super) fn resp(&self, conn: ConnId) -> Option<&Resp> {
        if let Conn::Resp(resp) = self.table.get(conn)? { Some(resp) } else { None }
    }

    #[inline]
    pub(super) fn resp_mut(&mut self, conn: ConnId) -> Option<&mut Resp> {
        self.table.resp_mut(conn)
    }

    fn add_native(&mut self, env: &Env, (conn, scope): (ConnId, Scope), stage: Stage, party: Party) {
        let reader = FrameReader::new(stage, env.facts.body_limits());
        self.table.insert(conn, Conn::Native(Box::new(Native::new(reader, party, scope))));
    }

    #[inline]
    fn newly_congested(&mut self, conn: ConnId) -> Option<&mut Native> {
        self.is_congested(conn).then(|| self.table.native_mut(conn))?.filter(|native| !native.is_congested)
    }
}

/// Schedules what has waited for a reply.
#[inline(always)]
fn end_reply(conn: ConnId, resp: &mut Resp, backlog: &mut Backlog<ConnId>, outbox: &mut Outbox) {
    resp.schedule_reads(conn, backlog);
    match resp.end_reply() {
        AfterReply::Nothing => {}
        AfterReply::Resume => backlog.push(conn),
        AfterReply::Close => outbox.close(conn, Close::AfterFlush),
    }
}

impl From<&Env> for Moment {
    #[inline]
    fn from(&Env { now, stage, stage_since, is_stopping, .. }: &Env) -> Self {
        Self { now, stage, stage_since: stage_since.unwrap_or(now), is_stopping }
    }
}
