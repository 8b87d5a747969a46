//! The state of a CPU apart from its engine: connections, the router, and the outputs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::engine::Engine;
use quorate_engine::ids::{CpuId, GroupId, NodeId, ReplicaId};
use quorate_engine::message::Message;
use quorate_engine::router::Router;
use quorate_engine::time::Instant;

use crate::io::clock;
use crate::io::transport::{Close, CloseReason, ConnId, Outbox, TransportSettings};
use crate::protocol::resp::plan::PlanError;
use crate::protocol::wire::{self, About, FrameReader, Publish, Stage};
use crate::server::access::Users;
use crate::server::context::Shared;
use crate::server::context::facts::Facts;
use crate::server::context::members::Members;

use super::connections::admission::Admission;
use super::connections::backlog::Backlog;
use super::connections::budget::Budget;
use super::connections::corks::Corks;
use super::connections::native::{Native, Party};
use super::connections::resp::Resp;
use super::connections::table::{Conn, Conns};
use super::connections::timing::Timings;
use super::introspection::engine_events::Takeover;
use super::peers::links::Link;
use super::peers::mailboxes::Mailboxes;
use super::peers::{Change, Peers};
use super::requests::gathers::Gathers;
use super::requests::handles::Callers;
use super::requests::listings::Listings;
use super::requests::origin::Origin;
use super::requests::orphans::Orphans;
use super::requests::quorums::Polls;
use super::sink::{Awaiting, Loading};
use super::subscriptions::core_events::Watchers;
use super::subscriptions::long_polls::Questions;
use super::subscriptions::streams::Readers;
use super::subscriptions::tracking::Trackers;
use crate::server::context::pubsub::Subscriptions;

/// The part of a CPU that stays accessible while its engine is borrowed.
#[derive(Debug)]
pub(crate) struct Front {
    pub(crate) id: CpuId,
    pub(crate) facts: Arc<Facts>,
    pub(crate) shared: Arc<Shared>,
    /// This node's incarnation, once the core has registered it.
    pub(crate) run: Option<ReplicaId>,
    /// The latest cluster membership received from the core.
    pub(crate) members: Arc<Members>,
    pub(crate) users: Arc<Users>,
    pub(crate) timings: Timings,
    pub(crate) router: Router<Origin>,
    pub(crate) watchers: Watchers,
    /// Takeovers of this node that are under way.
    pub(crate) takeovers: BTreeMap<GroupId, Takeover>,
    pub(crate) outbox: Outbox,
    pub(crate) conns: Conns,
    pub(crate) peers: Peers,
    pub(crate) subscriptions: Subscriptions,
    /// Whether a client on this CPU subscribes to key events.
    pub(crate) has_key_event_subscribers: bool,
    pub(crate) trackers: Trackers,
    pub(crate) readers: Readers,
    pub(crate) questions: Questions,
    pub(crate) polls: Polls,
    pub(crate) callers: Callers,
    pub(crate) listings: Listings,
    pub(crate) gathers: Gathers,
    pub(crate) awaiting: Awaiting,
    pub(crate) loading: Loading,
    pub(crate) now: Instant,
    /// The wall clock when handling of the current input began, in nanoseconds since the Unix epoch.
    pub(crate) wall_now_ns: u64,
    /// RESP connections that may go on with what they have received.
    pub(crate) backlog: Backlog<ConnId>,
    pub(crate) corks: Corks,
    pub(crate) is_stopping: bool,
    pub(crate) mailboxes: Mailboxes,
    /// Congested peers that have not been reported to the engine yet.
    pub(crate) newly_busy: Vec<(ReplicaId, ConnId)>,
    pub(crate) admission: Admission,
    pub(crate) orphans: Orphans,
    pub(crate) budget: Budget,
    /// Where sessions write.
    pub(crate) reply: Vec<u8>,
    random: u64,
    /// The node's `kill_count` when this CPU last checked it.
    pub(crate) kills_seen: u64,
    /// When the counters for other threads were brought up to date.
    counted_at: Instant,
}

/// How often the counters that others read are brought up to date.
const COUNTERS_EVERY: Duration = Duration::from_millis(20);
/// That visits every group, so it takes one period for this many of them, up to a limit.
const GROUPS_PER_PERIOD: u32 = 256;
const PERIODS_MAX: u32 = 4;

impl Front {
    pub(crate) fn new(
        id: CpuId,
        facts: Arc<Facts>,
        shared: Arc<Shared>,
        links: Vec<Link>,
        transport: &TransportSettings,
    ) -> Self {
        // Requests elsewhere, and those here: the engine has a limit of its own on those that wait.
        let limits = facts.settings.limits();
        let limit = limits.waiters_len_max.saturating_mul(2);
        let members = Arc::new(Members::configured(&facts));
        Self {
            id,
            peers: Peers::new(&facts, &members),
            members,
            users: Arc::default(),
            timings: Timings::new(),
            router: Router::new(facts.node, facts.placement.slots(), limits.request_timeout, limit),
            watchers: Watchers::default(),
            takeovers: BTreeMap::new(),
            run: None,
            callers: Callers::default(),
            listings: Listings::default(),
            gathers: Gathers::default(),
            polls: Polls::new(facts.initial_quorums()),
            facts,
            shared,
            outbox: Outbox::new(transport),
            conns: Conns::default(),
            subscriptions: Subscriptions::default(),
            has_key_event_subscribers: false,
            trackers: Trackers::default(),
            readers: Readers::default(),
            questions: Questions::default(),
            awaiting: Awaiting::default(),
            loading: Loading::default(),
            now: Instant(0),
            wall_now_ns: clock::wall_clock_ns(),
            backlog: Backlog::new(),
            corks: Corks::new(),
            is_stopping: false,
            mailboxes: Mailboxes::new(id, links),
            newly_busy: Vec::new(),
            admission: Admission::new(transport.connections_max as usize),
            orphans: Orphans::default(),
            reply: Vec::new(),
            random: u64::from(id.0) + 1,
            kills_seen: 0,
            budget: Budget::new(transport),
            counted_at: Instant(0),
        }
    }

    // ---- connections ----

    /// Opens a connection to a CPU of another node.
    pub(crate) fn dial(&mut self, node: NodeId, cpu: CpuId, now: Instant) {
        let Some(address) = self.members.peer_door(&self.facts, node, Some(cpu)) else {
            return self.peers.on_not_dialled(node, now);
        };
        match self.outbox.connect(address) {
            Ok(conn) => {
                let reader = FrameReader::new(Stage::Answering, self.facts.body_limits());
                self.conns.insert(conn, Conn::Native(Box::new(Native::new(reader, Party::Dialled { node }))));
                self.peers.on_dialling(node, cpu, conn);
            }
            Err(_) => self.peers.on_not_dialled(node, now),
        }
    }

    pub(crate) fn on_ended(&mut self, conn: ConnId) {
        if self.conns.resp_mut(conn).is_some_and(Resp::defer_end) {
            return;
        }
        // On EOF, cancel blocking reads.
        self.end_readers(conn);
        let has_replies_to_come = self.conns.resp_mut(conn).is_some_and(|resp| {
            resp.has_ended = true;
            !resp.replies.is_empty()
        });
        if !has_replies_to_come {
            self.outbox.close(conn, Close::AfterFlush);
        }
    }

    pub(crate) fn on_closed(&mut self, conn: ConnId, reason: CloseReason) -> Change {
        self.release_slot(conn);
        match self.conns.remove(conn) {
            None => Change::None,
            Some(Conn::Resp(mut resp)) => {
                self.forget_client(conn, &mut resp);
                Change::None
            }
            Some(Conn::Native(native)) => match native.party {
                Party::Dialled { node } => {
                    tracing::debug!(node = node.0, %reason, "cannot reach node");
                    self.peers.on_failed(node, conn, self.now);
                    Change::None
                }
                Party::Peer { replica, .. } => {
                    tracing::debug!(node = replica.node.0, %reason, "connection closed");
                    self.peers.on_closed(replica.node, conn, self.now)
                }
                Party::Stranger { .. } | Party::Client => Change::None,
            },
        }
    }

    // ---- output ----

    pub(crate) fn send_to_peer(&mut self, to: ReplicaId, about: About, message: &Message<'_>) {
        let Some(conn) = self.peers.conn_to(to, about.group) else { return };
        // A full buffer drops the message: the protocol repeats what matters.
        let Ok(buffer) = self.outbox.buffer(conn) else { return };
        wire::encode_message(buffer.as_vec(), about, message);
        if self.is_above_high_water(conn)
            && let Some(native) = self.conns.native_mut(conn)
            && !native.is_congested
        {
            native.is_congested = true;
            self.newly_busy.push((to, conn));
        }
    }

    /// Counts a command of a client.
    pub(crate) fn count_command(&self) {
        let commands = &self.shared.counters(self.id).commands;
        // Only this thread writes it.
        commands.store(commands.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Returns a pseudorandom number that is not cryptographically secure (splitmix64).
    pub(crate) fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut bits = self.random ^ self.now.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    }

    /// Returns the live groups whose requests begin at this CPU.
    pub(crate) fn home_groups(&self) -> Vec<GroupId> {
        self.router.table().groups().filter(|group| self.facts.home_of(*group) == self.id).collect()
    }

    /// Whether this node holds a group, or may come to hold it: the core has not formed it yet.
    pub(crate) fn may_hold(&self, group: GroupId) -> bool {
        self.router.table().news(group).is_none() || self.holds(group)
    }

    /// Whether this node holds a group, or is to, as far as that is decided.
    pub(crate) fn holds(&self, group: GroupId) -> bool {
        let Some(news) = self.router.table().news(group) else { return false };
        let node = self.facts.node;
        let configs = [Some(&news.active), news.pending.as_ref().map(|change| &change.config)];
        configs.into_iter().flatten().any(|config| config.has_node(node))
            || news.learners.iter().any(|learner| learner.node == node)
    }

    /// Returns the connection to the leader of a group, if it can be reached.
    pub(crate) fn conn_to_leader(&self, leader: NodeId, group: GroupId) -> Option<ConnId> {
        self.peers.open_conn(&self.outbox, leader, group)
    }

    /// Checks that every node understands extension commands.
    pub(crate) fn check_extensions(&self) -> Result<(), PlanError> {
        PlanError::check_version(self.shared.feature_version(), self.run.is_none())
    }

    /// Whether a connection has more output queued than its high-water mark.
    #[inline]
    pub(crate) fn is_above_high_water(&self, conn: ConnId) -> bool {
        self.outbox.queued_bytes(conn) > self.budget.high_water()
    }

    /// Appends a frame to what is sent to a connection; one that does not read is closed when its buffer is full.
    pub(crate) fn send_frame(&mut self, conn: ConnId, encode: impl FnOnce(&mut Vec<u8>)) {
        match self.outbox.buffer(conn) {
            Ok(buffer) => encode(buffer.as_vec()),
            Err(_) => self.outbox.close(conn, Close::Now),
        }
        if self.is_above_high_water(conn)
            && let Some(native) = self.conns.native_mut(conn)
            && !native.is_congested
            // Two congested peers would deadlock if both stopped reading.
            && native.peer().is_none()
        {
            // Backpressure: stop reading from a client that does not keep up with its replies.
            native.is_congested = true;
            self.outbox.pause_reading(conn);
        }
    }

    /// Sends a published message to the other CPUs, and to the other nodes unless it comes from one. At most once.
    pub(crate) fn spread(&mut self, publish: &Publish<'_>, to_nodes: bool) {
        let frame = self.mailboxes.try_broadcast(|out| publish.encode(out));
        for conn in self.peers.one_each().filter(|_| to_nodes) {
            let _ = self.outbox.send(conn, frame);
        }
    }

    // ---- the end of a turn ----

    pub(crate) fn end_turn(&mut self) {
        self.record_timings();
        self.expire_corks();
        self.backlog.end_turn(self.router.remote_len());
        self.mailboxes.flush();
    }

    pub(crate) fn all_flushed(&mut self) -> bool {
        let outbox = &self.outbox;
        let ids: Vec<ConnId> = self.conns.iter_mut().map(|(id, _)| id).collect();
        ids.into_iter().all(|id| outbox.queued_bytes(id) == 0)
    }

    /// Counts a turn for the failure detector: a stuck CPU loses its leaderships.
    pub(crate) fn count_turn(&self) {
        let turns = &self.shared.counters(self.id).turns;
        // Only this thread writes it.
        turns.store(turns.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Publishes this CPU's counters to other threads if that is due. Returns whether it was.
    pub(crate) fn publish_counters(&mut self, engine: &Engine, now: Instant) -> bool {
        let factor = (self.facts.placement.slots().group_count() / GROUPS_PER_PERIOD).clamp(1, PERIODS_MAX);
        if now < self.counted_at.saturating_add(COUNTERS_EVERY * factor) {
            return false;
        }
        self.counted_at = now;
        let counters = self.shared.counters(self.id);
        counters.used_bytes.store(engine.used_bytes() as u64, Ordering::Relaxed);
        counters.under_way.store(self.router.in_flight_len() as u64, Ordering::Relaxed);
        let keys: usize = engine.key_count();
        counters.keys.store(keys as u64, Ordering::Relaxed);
        self.publish_key_stats(engine);
        true
    }

    pub(crate) fn publish_key_stats(&self, engine: &Engine) {
        self.shared.counters(self.id).keyspace.publish(engine.key_stats().map(|(_, stats)| stats).sum());
    }

    /// Returns the number of a client, unique within the node.
    pub(crate) fn client_number(&self, conn: ConnId) -> u64 {
        conn.to_u64() * u64::from(self.facts.cpu_count) + u64::from(self.id.0) + 1
    }
}
