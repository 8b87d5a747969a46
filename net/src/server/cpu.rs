//! One CPU of a node: a thread with its groups, connections and transport.
//!
//! ```text
//!   clients ─┐                        ┌─ engine: the groups that live here
//!   nodes ───┼─▶ transport ─▶ Cpu ────┤
//!   CPUs ────┘   (links)              └─ front: connections, the router, output buffers
//! ```
//!
//! A request is decoded into an engine command and passed to the CPU that owns its group. There the
//! [router](quorate_engine::router) decides whether it is executed, forwarded to the leader or parked; `dispatch` carries that
//! out and `completion` delivers the outcome. [`Engine`] and [`Front`] are separate so that outputs can be performed while the
//! engine is borrowed.
//!
//! # Time and units
//! The clock is read once after each batch of input from the kernel, and again at the end of the turn.
//!
//! # Threads
//! Single owner. Other CPUs reach it through its links and its bell only, and read its [`lines`].

pub(crate) mod commands;
mod connections;
mod front;
mod introspection;
mod peers;
mod requests;
mod saving;
mod sink;
mod subscriptions;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_engine::control::record::Ask;
use quorate_engine::engine::{Engine, Input};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{CpuId, GroupId, Incarnation, ReplicaId};
use quorate_engine::message::Message;
use quorate_engine::output::{Outcome, Output, Refusal, Token};
use quorate_engine::partition::first_group;
use quorate_engine::quorum::QuorumPolicy;
use quorate_engine::router::Task;
use quorate_engine::slots::slot_of;
use quorate_engine::time::Instant;
use quorate_engine::versions::Versions;

use crate::io::clock;
use crate::io::transport::{
    Address, Close, CloseReason, ConnId, Handler, ListenerId, Outbox, PeerAddr, TransportSettings,
};
use crate::protocol::resp::plan::Parts;
use crate::protocol::wire::{self, About, Audience, Publish, RequestHead};
use crate::server::context::Shared;
use crate::server::context::facts::Facts;
use crate::server::context::greeting::ListenerKind;
use crate::server::context::members::Members;

use connections::table::Conn;
use front::Front;
use introspection::load::BusyTime;
use peers::Change;
use peers::links::RecordKind;
use requests::origin::Origin;
use requests::outcome::Ending;
use sink::Outflow;

pub(crate) use peers::links::Link;
use peers::mailboxes;
use peers::published;

/// How often a CPU dials peers, times out requests, and closes or resumes clients.
const CHORES_EVERY: std::time::Duration = std::time::Duration::from_millis(1);

/// The state of one event loop: its engine, connections and requests in flight.
pub(crate) struct Cpu {
    engine: Engine,
    versions: Versions,
    front: Front,
    /// The database sink, if one is configured.
    outflow: Option<Outflow>,
    /// Commands that must be changed before they are appended.
    scratch: Vec<u8>,
    /// Engine commands of the request that is being handled.
    parts: Parts,
    /// Records taken from other CPUs, and buffers to take the next ones into.
    records: Vec<(RecordKind, Vec<u8>)>,
    spare: Vec<Vec<u8>>,
    /// When periodic maintenance is next due.
    chores_at: Instant,
    busy_time: BusyTime,
    has_answered_query: bool,
    wal: saving::Wal,
}

impl Cpu {
    pub(crate) fn new(
        id: CpuId,
        facts: Arc<Facts>,
        shared: Arc<Shared>,
        links: Vec<Link>,
        transport: &TransportSettings,
    ) -> Self {
        // The core assigns the incarnation at registration.
        let me = ReplicaId { node: facts.node, incarnation: Incarnation(0) };
        let mut engine = Engine::new(facts.engine.clone(), me, facts.groups_on(id));
        engine.set_quorum_policy(QuorumPolicy::new(facts.initial_quorums()));
        engine.defer_applying();
        engine.follow(facts.settings.sink().is_some());
        if facts.settings.sink().is_some() {
            engine.defer_handovers();
        }
        if facts.cpu_count > 1 {
            published::share(&mut engine, &shared);
        }
        let outflow = facts.settings.sink().map(Outflow::new);
        let versions = Versions::new(&facts.settings.cluster().id);
        let front = Front::new(id, facts, shared, links, transport);
        Self {
            engine,
            versions,
            outflow,
            front,
            scratch: Vec::new(),
            parts: Parts::default(),
            records: Vec::new(),
            spare: Vec::new(),
            chores_at: Instant(0),
            busy_time: BusyTime::default(),
            has_answered_query: false,
            wal: saving::Wal::None,
        }
    }

    /// Records what a listener is for.
    pub(crate) fn add_door(&mut self, listener: ListenerId, door: ListenerKind, address: &Address) {
        let scope = self.front.listener_scope(address);
        self.front.admission.add_listener(listener, door, scope);
    }

    /// Finishes a turn after the transport's part: handles messages from other CPUs, the engine's batched sends, peer
    /// dialling and timeouts. Returns whether there was any work.
    pub(crate) fn end_turn(&mut self, has_received: bool) -> bool {
        self.front.count_turn();
        self.front.backlog.end_receiving();
        self.front.follow_users();
        self.engine.advance_feature_version(self.front.shared.feature_version());
        let mut has_worked = self.receive_records() || has_received;
        has_worked |= !self.front.backlog.is_empty() && self.resume_clients();
        self.front.now = clock::now();
        if self.front.is_stopping {
            // Reject blocked requests so that they do not delay shutdown. Clients can retry on another node.
            self.engine.refuse_lines();
            let blocking = self.front.router.cancel_blocking();
            self.front.fail_all(blocking);
        }
        if self.front.shared.exchange.has_mail(self.front.id) {
            has_worked = true;
            self.receive_mail();
        }
        let now = self.front.now;
        has_worked |= self.receive_synced();
        has_worked |= self.front.listings.is_due() && self.continue_listing();
        has_worked |= self.front.backlog.has_due_reads() && self.answer_queued_reads();
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        let (alarm_at, wake_at) = self.engine.wakes_at();
        let has_work = self.engine.has_work() || is_due(alarm_at);
        if has_work || is_due(wake_at) {
            self.engine.set_idle(!has_worked);
            has_worked |= has_work;
            for output in self.engine.end_turn(now) {
                self.front.perform(output);
            }
        }
        self.end_versions_turn();
        let is_tracked = self.front.shared.trackers.load(Ordering::Relaxed) > 0 || self.front.trackers.is_following();
        if is_tracked || self.outflow.is_some() {
            self.follow_log(is_tracked);
        }
        if !self.front.questions.is_empty() {
            self.answer_long_polls();
        }
        has_worked |= self.front.gathers.has_due() && self.continue_gathers();
        has_worked |= self.front.readers.has_due() && self.resume_readers();
        // What was answered just now may let a connection go on.
        has_worked |= !self.front.backlog.is_empty() && self.resume_clients();
        has_worked |= !self.front.orphans.granted.is_empty() && self.release_orphans();
        if !self.front.newly_busy.is_empty() {
            self.note_busy(now);
        }
        if now >= self.chores_at {
            self.chores_at = now.saturating_add(CHORES_EVERY);
            self.do_chores(now);
        }
        self.end_wal_turn();
        self.front.send_read_index_queries();
        self.front.end_turn();
        has_worked
    }

    /// Ends the engine's turn early, while the groups that it has to look at are cached.
    #[inline]
    fn end_full_batch(&mut self) {
        if self.engine.is_batch_full() {
            for output in self.engine.end_turn(self.front.now) {
                self.front.perform(output);
            }
        }
    }

    /// Whether only a request or two wait for other replicas. With more, other processes have work for the processor.
    pub(crate) fn awaits_lone_ack(&self) -> bool {
        (1..=2).contains(&self.engine.waiter_count())
    }

    /// Whether a read index query was answered since the last call.
    pub(crate) fn take_has_answered_query(&mut self) -> bool {
        core::mem::take(&mut self.has_answered_query)
    }

    /// Returns when the last turn ended.
    pub(crate) fn now(&self) -> Instant {
        self.front.now
    }

    /// Returns when the next turn must come, if nothing happens; `None` if something is waiting already.
    pub(crate) fn park_until(&mut self) -> Option<Option<Instant>> {
        let has_mail = self.front.shared.exchange.has_mail(self.front.id);
        if has_mail
            || self.engine.has_work()
            || !self.front.outbox.is_idle()
            || !self.front.backlog.is_empty()
            || self.front.backlog.has_due_reads()
            || self.front.mailboxes.has_records()
            || self.front.readers.has_due()
            || self.front.listings.is_due()
            || self.front.gathers.has_due()
        {
            return None;
        }
        let next = [
            self.engine.wake_at(),
            self.versions.wake_at(),
            self.wal.wake_at(&self.versions),
            self.front.router.next_deadline(),
            (self.front.router.has_parked() || self.front.backlog.has_reads() || self.front.admission.has_refused())
                .then_some(self.chores_at),
            self.front.admission.next_deadline().map(|at| at.max(self.chores_at)),
            self.front.watchers.has_events_left().then_some(self.chores_at),
            self.front.run.and_then(|_| self.front.peers.next_dial(&self.front.facts, self.front.id)),
            self.outflow.as_ref().and_then(Outflow::wakes_at),
            self.front.awaiting.next_deadline(),
            self.front.corks.next_deadline(),
            self.front.readers.next_deadline(),
            self.front.questions.next_deadline(),
            self.front.trackers.wakes_at(),
        ];
        Some(next.into_iter().flatten().min())
    }

    /// Whether nothing is in flight, so that the thread may exit.
    pub(crate) fn is_finished(&mut self) -> bool {
        let is_waiting = self.engine.has_waiters() || !self.front.awaiting.is_empty() || self.has_unwritten();
        let is_idle = self.front.router.in_flight_len() == 0
            && !self.front.router.has_parked()
            && !self.front.backlog.has_reads()
            && !self.front.listings.is_due()
            && !self.front.gathers.has_due()
            && !self.front.conns.has_busy_native_client(self.front.now)
            && !is_waiting;
        // Followers must get the final commit index before this node exits.
        is_idle && self.versions.is_idle() && !self.engine.owes_notices() && self.front.all_flushed()
    }

    /// Refuses new work from now on.
    pub(crate) fn stop_accepting(&mut self) {
        self.front.is_stopping = true;
    }

    pub(crate) fn facts(&self) -> &Arc<Facts> {
        &self.front.facts
    }

    #[inline(never)]
    fn do_chores(&mut self, now: Instant) {
        self.read_wall_clock();
        if self.front.run.is_some() {
            for (node, cpu) in self.front.peers.to_dial(&self.front.facts, self.front.id, now) {
                self.front.dial(node, cpu, now);
            }
        }
        if self.front.watchers.has_events_left() {
            self.front.push_events();
        }
        self.retry_parked();
        self.front.end_late_readers(now);
        let late = self.front.router.expire(now);
        self.front.fail_all(late);
        self.front.backlog.retry_reads();
        if self.front.publish_counters(&self.engine, now) {
            let unled = self.engine.unled(now).collect();
            self.front.shared.exchange.set_unled(self.front.id, unled);
            self.follow_leaders();
            self.report_quorums();
            if self.front.shared.feature_version() > FeatureVersion::V1 {
                self.front.peers.cpu_counts().for_each(|(node, count)| self.engine.allow_bundles(node, count));
            }
            // One more connection to a node that is connected is no change by itself.
            self.front.review_change_feeds(&self.engine, &self.front.home_groups());
        }
        self.sample_load(now);
        self.front.obey_kills();
        self.front.close_late_handshakes(now);
        self.front.close_refused(now);
        if self.front.backlog.has_paused() && !self.front.shared.pause_holds(true, clock::wall_clock_ns() / 1000) {
            self.front.backlog.unpause();
        }
        self.front.shared.huge_pages.allow_again(now);
    }

    fn read_wall_clock(&mut self) {
        let (now, unix_ns) = clock::now_and_wall_clock_ns();
        self.engine.set_wall_clock(now, unix_ns);
    }

    /// Reports newly congested peers to the engine.
    #[cold]
    fn note_busy(&mut self, now: Instant) {
        for (peer, conn) in core::mem::take(&mut self.front.newly_busy) {
            // The connection may have drained since, which the engine then already knows.
            if !self.front.conns.native_mut(conn).is_some_and(|native| native.is_congested) {
                continue;
            }
            for output in self.engine.handle(now, Input::PeerBusy(peer)) {
                self.front.perform(output);
            }
        }
    }

    /// Applies updates from the consistent core.
    #[cold]
    fn receive_mail(&mut self) {
        let mail = self.front.shared.exchange.take_mail(self.front.id);
        // A read lease must be checked against a time after the request arrived.
        self.front.now = clock::now();
        self.read_wall_clock();
        let is_news = !mail.groups.is_empty() || mail.members.is_some() || mail.run.is_some();
        let mut groups: Vec<GroupId> = mail.groups.keys().copied().collect();
        for (group, news) in mail.groups {
            let retired = self.front.router.update(self.front.now, group, news, self.front.run);
            self.front.review_change_feeds(&self.engine, &retired);
            self.front.review_change_feeds(&self.engine, &[group]);
        }
        if let Some(policy) = mail.quorum_policy {
            self.set_quorum_policy(policy);
        }
        if let Some(members) = mail.members {
            self.follow_members(members);
        }
        if let Some(run) = mail.run {
            self.front.run = Some(run);
            self.engine.register(run);
            self.resume();
            // Updates that arrived before registration are applied now.
            groups = self.front.home_groups();
        }
        if self.front.run.is_some() {
            groups.retain(|group| self.front.facts.home_of(*group) == self.front.id);
            for group in groups {
                let Some(update) = self.front.router.table().get(group).cloned() else { continue };
                if !update.news.learners.is_empty() {
                    self.front.shared.huge_pages.avoid(self.front.now);
                }
                for output in self.engine.handle_group_news(self.front.now, group, &update) {
                    self.front.perform(output);
                }
                if update.map.is_some() {
                    // The engine did not have a new successor when the table got it.
                    self.front.review_change_feeds(&self.engine, &[group]);
                }
            }
        }
        if is_news {
            // At once: a replica that was freed must not be written to the sink.
            self.follow_leaders();
            self.review_versions();
        }
        if !mail.database.is_empty() {
            self.hear_database(mail.database);
        }
        if mail.has_events {
            self.front.push_events();
        }
        for (key, outcome) in &mail.outcomes {
            self.front.hear_outcome(*key, outcome);
        }
        mail.calls.into_iter().for_each(|call| self.handle_call(call));
        for asked in mail.census {
            // The requester may have timed out.
            let _ = asked.send(self.census());
        }
        self.retry_parked();
    }

    /// Applies a change of cluster membership.
    fn follow_members(&mut self, members: Arc<Members>) {
        let (lost, over) = self.front.peers.follow(&self.front.facts, &members);
        self.front.members = members;
        lost.into_iter().for_each(|lost| self.on_change(Change::Lost(lost)));
        over.into_iter().for_each(|conn| self.front.outbox.close(conn, Close::Now));
    }

    /// Passes newly committed changes to tracking clients and the database sink.
    #[inline(never)]
    fn follow_log(&mut self, is_tracked: bool) {
        if is_tracked {
            self.follow_changes();
        }
        let followed = self.engine.take_followed();
        if is_tracked {
            self.notify_changes(&followed);
        }
        self.write_out(&followed);
    }

    // ---- other CPUs ----

    fn receive_records(&mut self) -> bool {
        let mut records = core::mem::take(&mut self.records);
        self.front.mailboxes.receive(&mut records, &mut self.spare);
        let has_any = !records.is_empty();
        if has_any {
            // After they were received: a lease must not be held against a time before the request was here.
            self.front.now = clock::now();
            // Must precede any read for a tracking client.
            self.follow_changes();
        }
        for (kind, bytes) in records.drain(..) {
            self.handle_record(kind, &bytes);
            if self.spare.len() < SPARE_MAX && bytes.capacity() <= SPARE_BYTES_MAX {
                self.spare.push(bytes);
            }
        }
        self.records = records;
        has_any
    }

    #[inline(never)]
    fn handle_record(&mut self, kind: RecordKind, bytes: &[u8]) {
        let (cpu, bytes) = mailboxes::sender(bytes);
        let limits = self.front.facts.body_limits();
        let (frame, _) =
            wire::decode(bytes, wire::Stage::Peer, &limits).expect("CPUs of one process send whole frames");
        match (kind, frame.body) {
            (RecordKind::Frame, wire::Body::Reply(reply)) => {
                let ending = Ending::from_reply(frame.about, &reply);
                self.front.complete(Token(reply.head.number), &ending);
            }
            (RecordKind::Frame, wire::Body::Refusal(refusal)) => {
                self.front.complete(Token(refusal.number), &Ending::from_refusal(&refusal));
            }
            (RecordKind::Frame, wire::Body::Publish(publish)) => self.front.deliver(&publish),
            (RecordKind::Changed, wire::Body::Publish(publish)) => self.front.handle_remote_change(&publish),
            (RecordKind::Frame, wire::Body::Request(request)) => {
                let origin = Origin::Cpu { cpu, key: request.head.number };
                self.execute(origin, &task_of(&self.front.facts, frame.about.group, &request));
            }
            (RecordKind::Log, wire::Body::Request(request)) => {
                let origin = Origin::Cpu { cpu, key: request.head.number };
                self.read_log(origin, &task_of(&self.front.facts, frame.about.group, &request));
            }
            (RecordKind::Changes, wire::Body::Request(request)) => {
                let origin = Origin::Cpu { cpu, key: request.head.number };
                self.read_changes(origin, &task_of(&self.front.facts, frame.about.group, &request));
            }
            (RecordKind::Status, wire::Body::Request(request)) => {
                // `CLIENT KILL` relies on this: see `finish_kills`.
                self.front.obey_kills();
                self.report(Origin::Cpu { cpu, key: request.head.number });
            }
            (RecordKind::Stats, wire::Body::Request(request)) => {
                self.report_stats(Origin::Cpu { cpu, key: request.head.number });
            }
            (kind, body) => unreachable!("CPUs send no {kind:?} with {body:?}"),
        }
    }

    // ---- peers ----

    fn on_change(&mut self, change: Change) {
        let now = self.front.now;
        let (lost, connected) = match change {
            Change::None => return,
            Change::Connected(connected) => (None, Some(connected)),
            Change::Lost(lost) => (Some(lost), None),
            Change::Replaced { lost, connected } => (Some(lost), Some(connected)),
        };
        if let Some(lost) = lost {
            tracing::info!(cpu = self.front.id.0, node = lost.node.0, "connection to node lost");
            for output in self.engine.handle(now, Input::PeerLost(lost)) {
                self.front.perform(output);
            }
            let failed = self.front.router.handle_lost(now, lost.node);
            self.front.fail_all(failed);
        }
        if let Some(connected) = connected {
            tracing::info!(
                cpu = self.front.id.0,
                node = connected.node.0,
                incarnation = connected.incarnation.0,
                "connected to node"
            );
            for output in self.engine.handle(now, Input::PeerConnected(connected)) {
                self.front.perform(output);
            }
            self.review_versions();
        }
        self.front.review_change_feeds(&self.engine, &self.front.home_groups());
    }

    /// Handles a message of a replica.
    fn on_message(&mut self, conn: ConnId, envelope: quorate_engine::message::Envelope<'_>) {
        let is_bundle = envelope.message.is_bundle();
        let is_chunk = matches!(envelope.message, Message::Chunk(_)) && !is_bundle;
        if is_chunk || matches!(envelope.message, Message::ChunkAck(_)) {
            self.front.shared.huge_pages.avoid(self.front.now);
        }
        for output in self.engine.handle(self.front.now, Input::Message(envelope)) {
            if (is_bundle || matches!(envelope.message, Message::Ack(_))) && matches!(output, Output::Reply { .. }) {
                // This follower completed a quorum, so its next append should not wait behind the send to a slower one.
                self.front.outbox.flush_first(conn);
            }
            self.front.perform(output);
        }
        if is_bundle {
            self.end_full_batch();
        } else if is_chunk {
            // A snapshot transfer can wait: another process may need this processor to serve a client.
            std::thread::yield_now();
        }
    }
}

/// Buffers kept for records of other CPUs, and the largest one worth keeping.
const SPARE_MAX: usize = 256;
const SPARE_BYTES_MAX: usize = 16 << 10;

/// Returns what a request frame asks for.
fn task_of<'a>(facts: &Facts, group: GroupId, request: &wire::Request<'a>) -> Task<'a> {
    let RequestHead { level, hops, read_after, .. } = request.head;
    let slots = facts.placement.slots();
    // A command without keys is about its whole group, and stands at the first slot of its partition.
    let slot = if request.command.op.is_keyless() {
        slots.slots_of(first_group(slots, group)).first
    } else {
        slot_of(request.command.routing_key())
    };
    Task { group, slot, bytes: request.encoded, command: request.command, level: level.into(), after: read_after, hops }
}

impl Handler for Cpu {
    fn fetched(&mut self) {
        self.front.now = clock::now();
    }

    fn turns_again(&self) -> bool {
        true
    }

    fn accepted(&mut self, listener: ListenerId, conn: ConnId, peer: PeerAddr) {
        self.front.accept(listener, conn, peer);
    }

    fn connected(&mut self, conn: ConnId) {
        self.front.greet(conn);
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8]) {
        self.front.follow_users();
        match self.front.conns.get(conn) {
            _ if !self.front.outbox.is_open(conn) => {}
            Some(Conn::Resp(_)) => self.resp_received(conn, bytes),
            Some(Conn::Native(_)) => self.native_received(conn, bytes),
            None => {}
        }
    }

    fn drained(&mut self, conn: ConnId) {
        match self.front.conns.get_mut(conn) {
            Some(Conn::Resp(resp)) => {
                resp.is_congested = false;
                resp.schedule_reads(conn, &mut self.front.backlog);
                self.front.backlog.push(conn);
            }
            Some(Conn::Native(native)) => {
                native.is_congested = false;
                if let Some(peer) = native.peer() {
                    self.front.outbox.resume_reading(conn);
                    for output in self.engine.handle(self.front.now, Input::PeerReady(peer)) {
                        self.front.perform(output);
                    }
                } else {
                    self.front.outbox.resume_reading(conn);
                }
            }
            None => {}
        }
    }

    fn ended(&mut self, conn: ConnId) {
        self.front.on_ended(conn);
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason) {
        let change = self.front.on_closed(conn, reason);
        self.on_change(change);
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.front.outbox
    }
}

impl Front {
    /// Performs one output of the engine.
    fn perform(&mut self, output: Output<'_>) {
        match output {
            Output::Send { to, group, epoch, message } => self.send_to_peer(to, About { group, epoch }, &message),
            Output::Reply { token, outcome: Outcome::Refused(refusal @ Refusal::NotLeader { .. }) }
                if self.router.forwarded(token).is_some() =>
            {
                self.awaiting.take(token);
                self.retry(token, &Ending::Failed((&refusal).into()));
            }
            Output::Reply { token, outcome } => {
                if let Some(in_flight) = self.router.complete(token) {
                    self.shared.counters(self.id).engine_replies.fetch_add(1, Ordering::Relaxed);
                    let loss_gen = self.router.table().loss_gen(in_flight.group);
                    let ending = Ending::of(&outcome, in_flight.group, loss_gen);
                    match self.awaiting.take(token) {
                        None => self.finish_request(&in_flight, &ending),
                        Some(until) => self.hold_back(token, until, in_flight, &ending),
                    }
                }
            }
            Output::Ask { group, ask } => {
                if let Ask::Activate { .. } = ask {
                    self.on_takeover(group, |takeover, now| {
                        takeover.asked_at.get_or_insert(now);
                    });
                }
                if !self.hold_activation(group, ask) {
                    self.shared.exchange.ask(group, ask);
                }
            }
            Output::Publish { channel, message } => {
                let publish = Publish { audience: Audience::Channel, channel, payload: message };
                self.deliver(&publish);
                self.spread(&publish, true);
            }
            Output::Notify(event) => self.note_event(&event),
        }
    }
}
