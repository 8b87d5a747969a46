//! One CPU of a node: a thread with its groups, connections and transport.
//!
//! ```text
//!   clients ─┐                                                  ┌─ connections, subscriptions
//!   nodes ───┼─▶ transport ─▶ requests ─▶ Shard ─▶ Front (Host) ┼─ peers
//!   CPUs ────┘                                                  └─ mailboxes of other CPUs
//! ```
//!
//! `requests` decodes input into tasks. The `Shard` decides what becomes of them, and `Front` performs its outputs.
//!
//! # Time and units
//! The clock is read once after each batch of input from the kernel, and again before and after the rest of the turn.
//!
//! # Threads
//! Single owner. Other CPUs reach it only through its mailboxes and its doorbell, and read its published values.

pub mod commands;
mod connections;
mod env;
mod frames;
mod front;
mod handovers;
mod introspection;
mod jobs;
mod listings;
mod log_queries;
mod long_turns;
mod memory;
mod origin;
mod peers;
mod queries;
mod requests;
mod saving;
mod sink;
mod sources;
mod stages;
mod subscriptions;
mod turns;
mod updates;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_engine::engine::{Engine, Input};
use quorate_engine::ids::{CpuId, Incarnation, ReplicaId};
use quorate_engine::quorum::QuorumPolicy;
use quorate_engine::scheduler::{Clock, Job, Limits, Scheduler};
use quorate_engine::serving::{self, KeyRules};
use quorate_engine::sink::Wanted;
use quorate_engine::time::Instant;
use quorate_engine::versions::Versions;
use quorate_engine::wal::End;
use quorate_resp::glob::matches_any;

use crate::config::SinkMode;
use crate::context::facts::Facts;
use crate::context::greeting::ListenerKind;
use crate::context::{Counters, Shared};
use crate::io::clock;
use crate::io::transport::{
    Address, AnyTransport, BULK_BYTES_MIN, CloseReason, ConnId, Handler, ListenerId, Outbox, PeerAddr,
    TransportSettings,
};
use crate::wal::dir::Found;
use crate::wal::dir::LoadError;
use commands::scripts::Interpreter;
use connections::scope::Scope;
use connections::table::Conn;
use connections::view::SessionView;
use env::Env;
use front::Front;
use introspection::load::Meter;
use jobs::Row;
use long_turns::PeerTimeouts;
use origin::Shard;
use peers::drops::Drops;
use requests::inbox::Inbox;
use requests::{native, resp};
use saving::Wal;
use sink::Database;
use turns::Turns;

#[cfg(test)]
pub(crate) use connections::resp::gates::Gate;
pub(crate) use front::CLIENT_LOAD;
pub(crate) use peers::links::Link;
pub(crate) use subscriptions::core_events::flat as flat_event;

/// A turn with less load is light. A full read of 4 KiB values has a fifth of this, and one of 64-byte values more than twice as much.
const LIGHT_LOAD_MAX: usize = 8 * CLIENT_LOAD;
/// Short input of a connection that is owed this many replies is the tail of a pipeline.
const LONE_OWED_MAX: usize = 64;
/// Each CPU of a node with several publishes this many values, or up to twice as many, for the others to read. They take 4 MiB.
/// A low `node.resident_max` allows fewer.
const PUBLISHED_LEN: usize = 32 << 10;

/// The state of one event loop.
pub(crate) struct Cpu {
    shard: Shard,
    front: Front,
    database: Option<Database>,
    wal: Wal,
    buffers: resp::Buffers,
    /// The request of a handle that is being served.
    call_frame: Vec<u8>,
    inbox: Inbox,
    meter: Meter,
    upkeep: memory::Upkeep,
    departures: stages::Departures,
    drops: Drops,
    peer_timeouts: PeerTimeouts,
    turns: Turns,
    /// Ends the budgets of its turns.
    clock: Clock,
    /// Whether changes were followed at the last review of the feeds.
    was_following: bool,
    has_panicked: bool,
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
        let own = ReplicaId { node: facts.node, incarnation: Incarnation(0) };
        let mut engine = Engine::new(facts.engine.clone(), own, facts.groups_on(id));
        engine.set_quorum_policy(QuorumPolicy::new(facts.initial_quorums()));
        if let Some(sink) = facts.settings.sink() {
            engine.set_sink_settings(&crate::sink::mark_settings(sink, facts.settings.read_through()));
            engine.set_load_tables(crate::sink::table_numbers(sink));
            if facts.settings.expires_rows() == Some(true) {
                engine.set_expiring_rows(crate::sink::unmapped_keys(sink));
            }
        }
        let read_only = facts.settings.read_only().to_vec();
        if !read_only.is_empty() {
            engine.set_read_only_keys(move |key| matches_any(&read_only, key));
        }
        engine.set_evaluator(Arc::new(Interpreter::new(&shared, &facts)), facts.settings.script_time());
        if facts.cpu_count > 1 {
            for (group, reader) in engine.begin_offers(PUBLISHED_LEN / facts.settings.buffer_divisor()) {
                shared.lines[group.0 as usize].set(reader).expect("a group lives on one CPU");
            }
        }
        let (versions, rules) = (Versions::new(&facts.settings.cluster().id), key_rules(&facts.settings));
        let database = facts.settings.sink().zip(rules.sink.last());
        let database = database.map(|(settings, (_, keys))| Database::new(&facts.settings, settings, keys.clone()));
        let mut shard = Shard::new(engine, versions, facts.placement.slots(), rules);
        let read_through = facts.settings.read_through().to_vec();
        if !read_through.is_empty() {
            shard.enable_read_through(Wanted::new(move |key| matches_any(&read_through, key)));
        }
        if let Some(frequencies) = &shared.frequencies {
            let patterns = facts.settings.eviction_keys().to_vec();
            let reserved_bytes = frequencies.len_bytes() / usize::from(facts.cpu_count);
            let keys = Wanted::new(move |key| matches_any(&patterns, key));
            shard.enable_eviction(keys, Arc::clone(frequencies), reserved_bytes);
        }
        Self {
            database,
            shard,
            buffers: resp::Buffers::new(Arc::clone(&shared.scripts)),
            front: Front::new(Env::new(id, facts, shared), links, transport),
            wal: Wal::default(),
            call_frame: Vec::new(),
            inbox: Inbox::default(),
            meter: Meter::default(),
            upkeep: memory::Upkeep::default(),
            departures: stages::Departures::default(),
            drops: Drops::default(),
            peer_timeouts: PeerTimeouts::default(),
            turns: Turns::default(),
            clock: Clock { now: clock::now, has_input: || false },
            was_following: false,
            has_panicked: false,
        }
    }

    /// Records what a listener is for.
    pub(crate) fn add_listener(&mut self, listener: ListenerId, kind: ListenerKind, address: &Address) {
        self.front.conns.add_listener(listener, kind, Scope::of_listener(&self.front.env, address));
    }

    /// Reads and verifies its saved groups. Returns how many keys they have.
    pub(crate) fn load_saved(&mut self, found: &Found) -> Result<usize, LoadError> {
        self.wal.load(&self.front.env, &mut self.shard, found)
    }

    /// Notes that its loop has ended in a panic. Nothing but [`Cpu::save`] may follow.
    pub(crate) fn set_panicked(&mut self) {
        self.has_panicked = true;
    }

    /// Finishes its log, or writes one with this stamp. Its transport must be closed, and the node registered. Returns where the log
    /// ends, or `None` if a panic has left it incomplete.
    pub(crate) fn save(&mut self, stamp: u64) -> std::io::Result<Option<End>> {
        if self.has_panicked {
            return self.wal.salvage(&self.front.env, &mut self.shard, stamp);
        }
        if self.front.env.own.is_none() {
            // The registration has come after its last turn.
            self.receive_updates();
        }
        self.wal.finish(&self.front.env, &mut self.shard, stamp).map(Some)
    }

    /// Finishes a turn after the transport's part. Returns whether there was any work.
    pub(crate) fn end_turn(&mut self, has_received: bool) -> bool {
        self.front.env.now = clock::now();
        self.begin_turn();
        let Self { shard, front, .. } = self;
        // For the failure detector: a stuck CPU loses its leaderships.
        front.env.count(|counters| &counters.turns);
        front.env.counters().thread.set_idle(false);
        front.follow_users();
        shard.engine_mut().advance_upgrade(front.env.shared.upgrade_stage());
        let mut has_worked = has_received;
        Row::for_each(
            #[inline(always)]
            |row| has_worked |= row.run(self, has_worked),
        );
        if let Some(length_us) = self.turns.end(clock::now(), has_worked) {
            self.front.env.counters().turn_lengths.record(length_us, 1);
        }
        has_worked
    }

    /// Replaces the clock of its budgets with one that can see input.
    pub(crate) fn set_clock(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// Returns the time from the first input of the last turn to its end.
    pub(crate) fn last_turn(&self) -> Range<Instant> {
        self.turns.last()
    }

    /// Returns its counters, and the scheduler with the record of the last turn.
    pub(crate) fn accounts(&mut self) -> (&Counters, &Scheduler) {
        (self.front.env.counters(), self.shard.scheduler())
    }

    /// Closes the peer connections whose packets are dropped. Cost: one comparison, except ten times a second.
    #[inline]
    pub(crate) fn close_dropped(&mut self, transport: &AnyTransport) {
        if self.drops.is_due(self.front.env.now) {
            let Front { env, conns, peers, .. } = &mut self.front;
            self.drops.review(env, conns, peers, transport);
            self.peer_timeouts.review(env.now, peers.conns().filter_map(|conn| transport.socket(conn)));
        }
    }

    /// Whether only a request or two wait for other replicas. With more, other processes have work for the processor.
    pub(crate) fn awaits_lone_ack(&self) -> bool {
        (1..=2).contains(&self.shard.engine().waiter_count())
    }

    /// Whether the last turn has used up the foreground's budget.
    pub(crate) fn was_turn_full(&self) -> bool {
        self.front.conns.backlog.was_spent()
    }

    /// Returns the load of the requests that have arrived since the last call; see [`CLIENT_LOAD`].
    pub(crate) fn take_load(&mut self) -> usize {
        core::mem::take(&mut self.front.load)
    }

    /// Counts the time from `began` until the end of the last turn as busy.
    pub(crate) fn add_busy_time(&mut self, began: Instant) {
        self.meter.add_busy(self.now().since(began));
    }

    pub(crate) fn id(&self) -> CpuId {
        self.front.env.id
    }

    /// Returns when the last turn ended.
    pub(crate) fn now(&self) -> Instant {
        self.front.env.now
    }

    /// Returns when the next turn must come, if nothing happens; `None` if something is waiting already.
    pub(crate) fn park_until(&mut self) -> Option<Option<Instant>> {
        let mut until = Instant(u64::MAX);
        Row::for_each(
            #[inline(always)]
            |row| until = row.wake_at(self).map_or(until, |at| at.min(until)),
        );
        let front = &self.front;
        let sleeps = until > front.env.now;
        front.env.counters().thread.set_idle(sleeps);
        sleeps.then_some(Some(until.min(front.env.now.saturating_add(front.env.sleep_max))))
    }

    /// Whether nothing is in flight, so that the thread may exit.
    pub(crate) fn is_finished(&self) -> bool {
        self.shard.is_drained() && self.front.is_drained() && !self.has_unwritten()
    }

    /// See [`Database::has_backlog`].
    pub(crate) fn has_sink_backlog(&mut self) -> bool {
        self.database.as_mut().is_some_and(Database::has_backlog) && self.has_unwritten()
    }

    /// Refuses new work from now on.
    pub(crate) fn stop_accepting(&mut self) {
        self.front.env.is_stopping = true;
        self.shard.stop();
    }

    pub(crate) fn facts(&self) -> &Arc<Facts> {
        &self.front.env.facts
    }

    /// Renews the budget, unless the turn has begun.
    #[inline]
    fn begin_turn(&mut self) {
        if self.turns.begin(self.front.env.now) {
            self.shard.scheduler().begin_turn(self.front.env.now, Limits::Time(self.clock));
        }
    }

    /// Runs foreground work under the name of a job.
    fn run_as(&mut self, job: Job, work: fn(&mut Self)) {
        let slice = self.shard.scheduler().enter(job);
        work(self);
        self.shard.scheduler().leave(slice);
    }

    fn has_unwritten(&self) -> bool {
        self.database.as_ref().is_some_and(|database| database.has_unwritten(&self.front.env))
    }

    #[inline(never)]
    fn maintain(&mut self) {
        if !self.front.env.is_stopping {
            self.shard.retry_releases(&mut self.front);
        }
        self.read_wall_clock();
        self.buffers.release_large();
        let Self { shard, front, .. } = self;
        stages::follow(shard, front);
        self.departures.maintain(shard, front);
        front.maintain(shard.scheduler().budget());
        front.env.shared.collect_errors();
        self.upkeep.maintain(shard.engine_mut(), front);
        if self.meter.publish(&front.env, shard) {
            let (traffic, counters) = (front.conns.outbox.take_client_traffic(), front.env.counters());
            counters.received_bytes.fetch_add(traffic.received_bytes, Ordering::Relaxed);
            counters.sent_bytes.fetch_add(traffic.sent_bytes, Ordering::Relaxed);
            self.database.iter_mut().for_each(|database| database.follow_leaders(shard, front));
            // One more connection to a node that is connected is no change by itself.
            if core::mem::replace(&mut self.was_following, shard.is_following()) || shard.is_following() {
                front.review_change_feeds(shard, shard.table().groups());
            } else {
                front.review_broken_feeds(shard);
            }
        }
    }

    fn read_wall_clock(&mut self) {
        let (now, unix_ns) = self.front.env.shared.cluster_time.refresh();
        self.shard.engine_mut().set_wall_clock(now, unix_ns);
    }
}

impl Handler for Cpu {
    fn fetched(&mut self) {
        self.front.env.counters().thread.set_idle(false);
        self.front.env.now = clock::now();
        self.begin_turn();
    }

    fn turns_again(&self) -> bool {
        true
    }

    fn is_turn_light(&self) -> bool {
        (1..LIGHT_LOAD_MAX).contains(&self.front.load)
    }

    fn has_time(&mut self) -> bool {
        !self.turns.has_begun() || self.shard.scheduler().budget().spend_unknown()
    }

    fn postpones_bulk(&self) -> bool {
        self.front.conns.backlog.postpones_bulk()
    }

    fn discards_if_reset(&self, conn: ConnId) -> bool {
        matches!(self.front.conns.table.get(conn), Some(Conn::Native(native)) if native.may_have_left(self.now()))
    }

    fn accepted(&mut self, listener: ListenerId, conn: ConnId, peer: PeerAddr) {
        let Front { env, conns, peers, .. } = &mut self.front;
        conns.accept(env, (listener, conn, peer), |record| commands::session(record, &SessionView::new(env, peers)));
    }

    fn connected(&mut self, conn: ConnId) {
        self.front.conns.greet(&self.front.env, conn);
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8]) {
        let Self { shard, front, .. } = self;
        front.follow_users();
        front.conns.outbox.record_received(conn, bytes.len());
        match front.conns.table.get(conn) {
            _ if !front.conns.outbox.is_open(conn) => {}
            Some(Conn::Resp(client)) => {
                let is_lone = bytes.len() < BULK_BYTES_MIN && client.replies.len() < LONE_OWED_MAX;
                front.conns.backlog.begin_input();
                resp::receive(shard, front, &mut self.buffers, conn, bytes);
                if is_lone {
                    front.conns.backlog.record_lone(front.env.now);
                }
            }
            Some(Conn::Native(_)) => native::receive(shard, front, conn, bytes),
            None => {}
        }
    }

    fn drained(&mut self, conn: ConnId) {
        if let Some(peer) = self.front.conns.on_drained(conn) {
            self.shard.handle(&mut self.front, Input::PeerReady(peer));
        }
    }

    fn ended(&mut self, conn: ConnId) {
        self.front.on_ended(conn);
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason) {
        requests::submit::finish(&mut self.shard, &mut self.front, conn);
        let change = self.front.on_closed(conn, reason);
        self.front.on_peer_change(&mut self.shard, change);
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.front.conns.outbox
    }
}

fn key_rules(settings: &crate::config::Settings) -> KeyRules {
    let matching = |patterns: &[String]| {
        let patterns = patterns.to_vec();
        Wanted::new(move |key| matches_any(&patterns, key))
    };
    let if_any = |patterns: &[String]| (!patterns.is_empty()).then(|| matching(patterns));
    let mode_of = |mode| match mode {
        SinkMode::Behind => serving::SinkMode::Behind,
        SinkMode::Group => serving::SinkMode::Group,
        SinkMode::Sync => serving::SinkMode::Sync,
    };
    let sink = settings.sink().into_iter().flat_map(|sink| {
        let stricter = sink.stricter.iter().map(|(mode, patterns)| (mode_of(*mode), matching(patterns)));
        stricter.chain([(mode_of(sink.mode), sink.keys.as_deref().map_or_else(Wanted::all, matching))])
    });
    let sink = sink.map(|(mode, keys)| match if_any(settings.read_only()) {
        Some(read_only) => (mode, Wanted::new(move |key| keys.has(key) && !read_only.has(key))),
        None => (mode, keys),
    });
    KeyRules {
        read_anywhere: if_any(settings.reads_any()),
        cached: if_any(&settings.node().cache),
        sink: sink.collect(),
        ..KeyRules::default()
    }
}
