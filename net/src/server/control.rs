//! The control thread of a node: its part in the consistent core, and its connections to it.
//!
//! ```text
//!   other nodes ──▶ visitors ─┐                              ┌──▶ CPUs: which run this is, who leads and holds what
//!                             ├─▶ Core (nodes of the core) ──┤
//!   CPUs ──▶ asks, heartbeat ─┤                              └──▶ visitors: the same
//!                             └─▶ links ──▶ other nodes of the core, and back
//! ```
//!
//! Every node has one. It registers the incarnation, sends heartbeats, forwards the engines' requests, and delivers the
//! core's decisions to the CPUs. On a core node it also runs [`Core`] and its store. It has its own transport on the
//! base peer port, so a busy CPU delays no heartbeat and a slow disk delays no CPU. *Links* are outbound connections
//! and *visitors* are inbound ones.
//!
//! # Time and units
//! The node's monotonic clock.
//!
//! - A heartbeat follows the previous one after a quarter of the suspicion timeout. A core node also sends one at once
//!   when a node goes silent or returns.
//! - Registration is retried every `REGISTER_EVERY`, and links are redialled after `RETRY_EVERY`.
//! - An operation is retried every `OPERATE_EVERY` until it times out.
//! - Events are sent at once, then at most every `LEADER_TELLS_EVERY` by the core's leader and every
//!   `OTHERS_TELL_EVERY` by its followers.
//!
//! # Order
//! Messages from one core node to another use one connection, and a new connection invalidates earlier ones. Consensus
//! relies on this, and on both ends learning when messages may have been lost.
//!
//! Heartbeats go first. Their connections are read in every turn, ahead of configuration updates and events, and they
//! are sent and read between any two messages of the core's log.
//!
//! # Bounds
//! Inbound connections beyond `INBOUND_MAX` are closed. So is any connection whose send buffer fills; the full state
//! is sent again after it reconnects.
//!
//! # Threads
//! One, named `control`. It communicates with the CPUs only through the exchange.

mod balance;
mod dispatch;
mod groups;
mod local_core;
pub(in crate::server::control) mod membership;
mod messages;
mod operations;
mod probes;
mod quorums;
mod registration;
pub(crate) mod startup;
pub mod store;
mod suspension;
mod updates;
mod upgrade;
mod users;

use std::sync::Arc;

use quorate_engine::control::core::{Core, CoreInput};
use quorate_engine::control::retries::Retries;
use quorate_engine::control::state::Resumption;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{CpuId, NodeId, ReplicaId};
use quorate_engine::time::Instant;
use serde::Serialize;

use crate::config::Door;
use crate::io::clock;
use crate::io::transport::{
    AnyTransport, Close, CloseReason, ConnId, Handler, ListenerId, Outbox, PeerAddr, TransportSettings, Wait,
};
use crate::protocol::wire::{BodyLimits, FrameReader, Role, Stage};
use crate::server::context::Shared;
use crate::server::context::facts::Facts;
use crate::server::context::greeting;
use crate::server::context::members::Members;
use crate::server::wal::dir::Found;
use crate::server::wal::manifest::Manifest;

use self::dispatch::inbound::{INBOUND_MAX, Visitor};
use self::dispatch::links::{Link, LinkState};
use self::groups::Known;
pub(crate) use self::local_core::Part;
pub(crate) use self::membership::FOUNDING_DELAY;
use self::membership::Identity;
use self::messages::{FromCore, LogStanding, ToCore, encode};
use self::operations::Wish;
use self::probes::Probe;
use self::registration::REGISTER_EVERY;
use self::upgrade::Upgrade;
use self::users::SentUsers;
use crate::server::context::exchange::{CoreLog, CoreView, Said};
pub use local_core::bootstrap as meeting;
use registration::backup_keys;

/// The state of the control thread.
pub(crate) struct Control {
    facts: Arc<Facts>,
    shared: Arc<Shared>,
    part: Part,
    outbox: Outbox,
    now: Instant,
    /// Drawn at the start of this process.
    nonce: u64,
    /// What the previous process has left, until this one is admitted.
    resuming: Option<(Resumption, Found)>,
    /// What the core has said of that, if it has accepted it.
    log_standing: Option<LogStanding>,
    /// Whether there has been news of a group.
    is_formed: bool,
    /// What this process leaves, once it is admitted.
    manifest: Option<Manifest>,
    backup_keys: backup_keys::BackupKeys,
    run: Option<ReplicaId>,
    identity: Identity,
    known: Known,
    retries: Retries,
    links: Vec<Link>,
    visitors: Vec<Visitor>,
    probes: Vec<Probe>,
    register_at: Instant,
    beat_at: Instant,
    /// Whom the last heartbeat called silent.
    said_silent: Vec<NodeId>,
    /// This node's core operation in flight.
    wish: Option<Wish>,
    wish_count: u64,
    /// Whether the core was told, or is being told, where this node is reached.
    is_announced: bool,
    /// Who belongs to the cluster, and the version of the roster that it is from; 0 before the first.
    members: Arc<Members>,
    roster_version: u64,
    /// The first event of the core here that this node has not copied.
    next_event: u64,
    /// When visitors were told of events last.
    events_sent_at: Instant,
    said: Said,
    upgrade: Upgrade,
    sent_users: SentUsers,
    register_zone_at: Instant,
    report_load_at: Instant,
}

/// What becomes of a connection after a frame.
enum Next {
    Stay,
    Enter,
    Close,
}

impl Control {
    pub(crate) fn new(
        facts: Arc<Facts>,
        shared: Arc<Shared>,
        part: Part,
        (nonce, resuming): (u64, Option<(Resumption, Found)>),
        transport: &TransportSettings,
    ) -> Self {
        let others = facts.settings.core_nodes().iter().filter(|node| **node != facts.node);
        let link = |node: &NodeId| Link {
            node: *node,
            state: LinkState::Down,
            retry_at: Instant(0),
            is_refusal_logged: false,
            unknown_store_logged: None,
            is_occupied_logged: false,
            is_foreign: false,
        };
        let mut control = Self {
            members: Arc::new(Members::configured(&facts)),
            links: others.map(link).collect(),
            known: Known::new(facts.placement.slots()),
            identity: Identity::new(resuming.as_ref().and_then(|(_, found)| found.manifest().founding.clone())),
            upgrade: Upgrade::new(&part),
            facts,
            shared,
            part,
            outbox: Outbox::new(transport),
            now: clock::now(),
            nonce: resuming.as_ref().map_or(FeatureVersion::LATEST.nonce(nonce), |(resumption, _)| resumption.new),
            resuming,
            log_standing: None,
            is_formed: false,
            manifest: None,
            backup_keys: backup_keys::BackupKeys::default(),
            run: None,
            retries: Retries::default(),
            visitors: Vec::new(),
            probes: Vec::new(),
            register_at: Instant(0),
            beat_at: Instant(0),
            said_silent: Vec::new(),
            wish: None,
            wish_count: 0,
            is_announced: false,
            roster_version: 0,
            next_event: 1,
            events_sent_at: Instant(0),
            said: Said::default(),
            sent_users: SentUsers::default(),
            register_zone_at: Instant(0),
            report_load_at: Instant(0),
        };
        // A core of one has nobody to wait for.
        control.end_meeting();
        control.advance_restoration();
        control
    }

    /// Runs until the node has ended. Returns the manifest of its data, if it was registered.
    pub(crate) fn run(mut self, mut transport: AnyTransport) -> Option<Manifest> {
        while !self.shared.exchange.is_over() {
            self.now = clock::now();
            self.do_what_is_due();
            let mut wait = Wait::Until(Some(self.wake_at()));
            if self.core().is_some_and(Core::has_backlog) {
                wait = Wait::No;
                transport.turn(&mut self, wait);
                if let Part::Core(core, _) = &mut self.part {
                    core.handle_backlog(clock::now());
                }
                self.perform();
            }
            transport.turn(&mut self, wait);
        }
        self.manifest
    }

    fn wake_at(&self) -> Instant {
        let dial_at = self.links.iter().filter(|link| matches!(link.state, LinkState::Down)).map(|link| link.retry_at);
        let register_at = self.is_registering().then_some(self.register_at);
        let core_at = self.core().map(Core::wake_at);
        let resume_at = if let Part::Suspended { retry_at } = self.part { Some(retry_at) } else { None };
        let wish_at = self.wish.as_ref().map(|wish| wish.say_at);
        [self.beat_due()]
            .into_iter()
            .chain(wish_at)
            .chain(self.sent_users.deadline())
            .chain(dial_at)
            .chain(register_at)
            .chain(core_at)
            .chain(resume_at)
            .chain(self.probe_deadline())
            .chain(self.events_due())
            .min()
            .expect("there is one")
    }

    /// Returns when the next heartbeat is due. It is aligned with imminent core traffic, so that peers wake once for
    /// both.
    fn beat_due(&self) -> Instant {
        let latest = self.beat_at.saturating_add(self.facts.settings.replication().suspicion / 15);
        let core_at = self.core().map(Core::next_round);
        core_at.filter(|at| (self.beat_at..=latest).contains(at)).unwrap_or(self.beat_at)
    }

    fn do_what_is_due(&mut self) {
        let now = self.now;
        self.try_resume();
        self.stop_if_halted();
        for index in 0..self.links.len() {
            if matches!(self.links[index].state, LinkState::Down) && self.links[index].retry_at <= now {
                self.dial(index);
            }
        }
        if self.is_registering() && self.register_at <= now {
            self.register_at = now.saturating_add(REGISTER_EVERY);
            let (nonce, is_cache) = (self.nonce, !self.facts.settings.node().cache.is_empty());
            let resumption = self.resuming.as_ref().map(|(resumption, _)| *resumption);
            self.say_to_core(&ToCore::Register { nonce, is_cache, resumption });
            self.register(self.facts.node, (nonce, is_cache), resumption);
        }
        // Others wait for this word: a node is suspected when enough say that it is silent.
        let has_news = self.core().is_some_and(|core| core.silent(now) != self.said_silent);
        if has_news || self.shared.exchange.declines.is_unsent() || self.beat_due() <= now {
            self.beat_at = now.saturating_add(self.facts.settings.replication().suspicion / 4);
            self.beat();
            self.read_clocks();
            self.close_late_handshakes();
        }
        self.report_load();
        self.expire_probes();
        self.pass_on_asks();
        self.submit_operations();
        if let Part::Core(core, _) = &mut self.part
            && core.wake_at() <= now
        {
            core.set_wall_clock(now, clock::wall_clock_ns() / 1_000_000);
            core.on_alarm(now);
        }
        self.perform();
        let leader = self.core().and_then(Core::leader);
        let log = self.core().map(|core| CoreLog {
            round: core.round(),
            applied: core.applied() as u64,
            hears_majority: core.hears_majority(now),
        });
        let reaches_majority = self.reaches_majority();
        self.shared.exchange.set_core(CoreView {
            part: self.part.shown(),
            reaches_majority,
            leader,
            log,
            said: self.said,
        });
    }

    fn input(&mut self, input: CoreInput) {
        if let Part::Core(core, _) = &mut self.part {
            core.enqueue(self.now, input);
            self.suspend_if_store_failed();
        }
    }

    // ---- ways out ----

    /// Sends a message to all other connected core nodes.
    fn say_to_core(&mut self, words: &ToCore) {
        let conns: Vec<ConnId> = self.links.iter().filter_map(Link::up).collect();
        conns.into_iter().for_each(|conn| self.send(conn, words));
    }

    /// Sends a message to one core node, if it is connected.
    fn say_to(&mut self, node: NodeId, words: &ToCore) {
        if let Some(conn) = self.links.iter().find(|link| link.node == node).and_then(Link::up) {
            self.send(conn, words);
        }
    }

    /// Sends a message on a node's inbound connection, if there is one.
    fn send_to_node(&mut self, node: NodeId, words: &FromCore) {
        let conns = self.visitors.iter().filter(|visitor| visitor.node == Some(node)).map(|visitor| visitor.conn);
        let conns: Vec<ConnId> = conns.collect();
        self.said.news += conns.len() as u64;
        conns.into_iter().for_each(|conn| self.send(conn, words));
    }

    fn send(&mut self, conn: ConnId, words: &impl Serialize) {
        match self.outbox.buffer(conn) {
            Ok(buffer) => encode(words, buffer.as_vec()),
            Err(_) => self.outbox.close(conn, Close::Now),
        }
    }

    fn send_frame(&mut self, conn: ConnId, frame: &[u8]) {
        if self.outbox.send(conn, frame).is_err() {
            self.outbox.close(conn, Close::Now);
        }
    }
}

impl Handler for Control {
    fn fetched(&mut self) {
        self.now = clock::now();
    }

    fn accepted(&mut self, _listener: ListenerId, conn: ConnId, peer: PeerAddr) {
        if self.visitors.len() >= INBOUND_MAX {
            return self.outbox.close(conn, Close::Now);
        }
        if let Some(layer) = self.shared.security.accept(Door::Peer, peer) {
            self.outbox.add_layer(conn, layer);
        }
        let reader = FrameReader::new(Stage::Greeting, BodyLimits::DEFAULT);
        self.visitors.push(Visitor {
            conn,
            came_at: self.now,
            pinged_at: self.now,
            node: None,
            next_event: None,
            run: None,
            shown: None,
            founding: None,
            was_registered: false,
            is_rival: false,
            is_over: false,
            reader,
        });
    }

    fn connected(&mut self, conn: ConnId) {
        if self.is_probe(conn) {
            return;
        }
        let link = self.links.iter().find(|link| link.conn() == Some(conn));
        if let Some(layer) = link.and_then(|link| self.shared.security.dial(link.node)) {
            self.outbox.add_layer(conn, layer);
        }
        let facts = Arc::clone(&self.facts);
        if let Ok(buffer) = self.outbox.buffer(conn) {
            greeting::hello(&facts, Role::Control, self.run, CpuId(0)).encode(buffer.as_vec());
        }
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8]) {
        if let Some(index) = self.links.iter().position(|link| link.conn() == Some(conn)) {
            self.link_received(index, bytes);
        } else if let Some(index) = self.visitors.iter().position(|visitor| visitor.conn == conn) {
            self.visitor_received(index, bytes);
        }
        self.perform();
    }

    fn drained(&mut self, _conn: ConnId) {}

    fn closed(&mut self, conn: ConnId, reason: CloseReason) {
        if let Some(link) = self.links.iter_mut().find(|link| link.conn() == Some(conn)) {
            tracing::debug!(node = link.node.0, %reason, "no connection to a node of the core");
            link.state = LinkState::Down;
            let node = link.node;
            self.forget_while_restoring(node);
            if let Part::Meeting(_, meeting) = &mut self.part {
                // Another process of it may come, with another store.
                meeting.forget(node);
            }
        }
        self.end_probe(conn, reason);
        if let Some(index) = self.visitors.iter().position(|visitor| visitor.conn == conn) {
            let visitor = self.visitors.remove(index);
            self.probe(visitor.run, reason);
        }
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }
}

/// Name of the file in which a node of the core keeps what was agreed on.
const STORE_FILE: &str = "core.redb";

/// Returns where a node of the core has its store, and whose it must be.
pub(crate) fn store_of(facts: &Facts) -> (std::path::PathBuf, store::Identity) {
    (store_path(&facts.settings), store::Identity { cluster: facts.settings.cluster().id.clone(), node: facts.node })
}

pub(crate) fn store_path(settings: &crate::config::Settings) -> std::path::PathBuf {
    settings.node().data_dir.join(STORE_FILE)
}
