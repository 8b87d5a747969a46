//! A simulated node and its input queue.
//!
//! Each turn handles some queued inputs at the node's local time and dispatches the outputs.

use core::time::Duration;
use std::collections::VecDeque;

use super::client::{Client, Request};
use super::control::Told;
use super::judge::History;
use super::meter::Meter;
use super::network::{Links, Parcel};
use super::plan::Route;
use super::routing::{self, Connections, Origin};
use super::swarm::Feature;
use super::workloads::versions;
use super::workloads::wal::Wal;
use super::{End, Event, LossGen, Sim};
use crate::base::feature::UpgradeStage;
use crate::base::ids::{EntryId, Epoch, GroupId, Incarnation, LogIndex, NodeId, ReplicaId};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::config::{GroupConfig, Placement};
use crate::control::record::Ask;
use crate::control::update::GroupUpdate;
use crate::engine::{Engine, Input};
use crate::group::output::{Event as Notice, Outcome, Output, Token};
use crate::group::replication::fanout::NO_LEASE;
use crate::group::{self, Level};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::proposed;
use crate::machine::read_through::is_read_through_error;
use crate::protocol::message::Message;
use crate::protocol::topology::Topology;
use crate::shard::router::{Barrier, Task};
use crate::shard::sink::{Settled, Wanted};
use crate::shard::versions::Versions;
use crate::shard::{Code, Failed, KeyRules, Response, Shard};
use crate::storage::wal::Batch;
use crate::util::flat::FlatMap;
use crate::util::sync::lines::leased::LeasedReader;

/// The incarnation of every node of a cluster without a core.
const ONLY_INCARNATION: Incarnation = Incarnation(1);
/// With slices this short, every entry that can be applied in slices is.
const SHORT_SLICE_LOG2_MAX: u32 = 2;

pub(super) struct Node {
    pub(super) incarnation: Incarnation,
    /// The nonce that its process registered with.
    pub(super) nonce: u64,
    /// `None` while the node is down.
    pub(super) shard: Option<Shard<Origin>>,
    pub(super) inbox: VecDeque<Inbound>,
    /// When its next turn is, if one is due.
    pub(super) turn_at: Option<u64>,
    pub(super) paused_until: u64,
    /// The last one that its shard was sent.
    pub(super) topology: Topology,
    heard: FlatMap<GroupId, Heard>,
    deciding: Deciding,
    /// Reads forwarded by caches, by token.
    passed_on: FlatMap<Token, Request>,
    /// Readers of published values, used by its other threads.
    lines: FlatMap<GroupId, LeasedReader>,
    pub(super) connections: Connections,
    pub(super) wal: Option<Wal>,
    meter: Meter,
}

/// The clients that wait for the database in database-first seeds.
#[derive(Debug, Default)]
struct Deciding {
    /// Each with the entry that proposed its write.
    clients: Barrier<(EntryId, Token)>,
    /// Proposed writes, by the number of the request that settles each.
    settles: FlatMap<u64, (GroupId, EntryId)>,
    last: u64,
    /// The group to which each client has sent its last request.
    groups: FlatMap<Token, GroupId>,
}

impl Node {
    pub(super) fn reported(&self) -> &super::workloads::relays::Reported {
        &self.connections.reported
    }

    pub(super) fn down() -> Self {
        Self {
            incarnation: Incarnation(0),
            nonce: 0,
            shard: None,
            inbox: VecDeque::new(),
            turn_at: None,
            paused_until: 0,
            topology: Topology::default(),
            heard: FlatMap::new(),
            deciding: Deciding::default(),
            passed_on: FlatMap::new(),
            lines: FlatMap::new(),
            connections: Connections::default(),
            wal: None,
            meter: Meter::default(),
        }
    }

    pub(super) fn engine(&self) -> Option<&Engine> {
        self.shard.as_ref().map(Shard::engine)
    }

    pub(super) fn engine_mut(&mut self) -> Option<&mut Engine> {
        self.shard.as_mut().map(Shard::engine_mut)
    }
}

/// A group's loss generations, as of the node's latest configuration update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Heard {
    /// The version of the update.
    version: u64,
    /// The active loss generation, included in every reply.
    active: LossGen,
    /// The pending loss generation, in which appended entries may still take effect.
    pending: LossGen,
}

pub(super) enum Inbound {
    Message(Parcel),
    Connected(ReplicaId),
    Lost(ReplicaId),
    Busy(ReplicaId),
    Ready(ReplicaId),
    Exited(ReplicaId, Vec<(GroupId, Epoch)>),
    Request(Request),
    /// The reply to a read that this cache forwarded.
    Answered(Request, End),
    ConfigUpdate(Told),
    Topology(Topology),
    /// The database has decided on a write.
    Settled(Settled),
    /// An encoded write whose reply nobody awaits.
    Unanswered(GroupId, Vec<u8>),
    /// A burst of one pipeline.
    Operations(Vec<routing::Operation>),
    Frame(ReplicaId, routing::Frame),
    /// A request for the version vectors, and how often it counts as forwarded.
    Versioned(versions::Asked, Vec<u8>, u8),
    /// A message of another node's version vectors.
    Versions(Parcel),
}

impl Sim {
    pub(super) fn turn(&mut self, id: NodeId) {
        let clock = self.clock(id);
        let mut rng = self.rng.fork();
        self.spread_machine_version(id);
        self.announce_long_turns(id);
        let has_receipts = self.core.as_ref().is_none_or(|core| !core.has_any_loss());
        let outage_min = has_receipts.then(|| self.plan.outage_min());
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        if node.turn_at != Some(self.now) {
            return;
        }
        node.turn_at = None;
        let replica = ReplicaId { node: id, incarnation: node.incarnation };
        let Some(shard) = &mut node.shard else { return };
        if node.paused_until > self.now {
            let at = node.paused_until;
            return self.want_turn(id, at);
        }
        let count = rng.usize(..=node.inbox.len()).max(self.plan.turn_inputs_min).min(node.inbox.len());
        let roster = || self.core.iter().flat_map(|core| core.state.incarnations()).map(|replica| replica.node);
        shard.engine_mut().advance_upgrade(self.upgrade.known_at(id, self.now));
        shard.scheduler().begin_turn(clock, self.plan.draw_limits(&mut rng));
        let (mut sent, mut notices) = (Vec::new(), Vec::new());
        let mut performer = Performer {
            links: &mut self.links,
            clients: &self.clients,
            heard: &mut node.heard,
            deciding: &mut node.deciding,
            passed_on: &mut node.passed_on,
            is_decided: self.plan.has(Feature::DatabaseFirst),
            route: self.plan.route,
            upgrade: shard.engine().upgrade(),
            outage_min,
            now: self.now,
            from: replica,
            sent: &mut sent,
            notices: &mut notices,
            connections: &mut node.connections,
            clock,
        };
        for inbound in node.inbox.drain(..count) {
            performer.handle(shard, &self.placement, &inbound);
            let needs_review = matches!(inbound, Inbound::ConfigUpdate(_) | Inbound::Connected(_) | Inbound::Lost(_));
            if needs_review && self.versions.is_some() {
                shard.review_nodes(roster());
            }
        }
        let (unrecorded_len, batch) = performer.end_turn(shard, count == 0, rng.bool());
        if node.wal.as_ref().is_some_and(Wal::has_died) {
            sent.truncate(unrecorded_len);
            return self.end_mid_write(id, sent);
        }
        node.meter.record_turn(shard.engine_mut(), clock, Duration::ZERO);
        let wants_turn = !node.inbox.is_empty() || shard.has_work();
        let wake_at = earlier(shard.wake_at(), node.connections.wake_at(clock));
        self.observe_turn(replica, &notices, &sent);
        if let Some(batch) = batch {
            self.begin_sync(id, batch);
        }
        self.trace(1, u64::from(id.0) << 32 | count as u64, clock.0);
        sent.into_iter().for_each(|sent| self.dispatch(sent));
        notices.iter().for_each(|notice| self.note_notice(replica, notice));
        if wants_turn {
            self.want_turn(id, self.now + 1_000);
        } else if let Some(at) = wake_at {
            let at = self.true_time(id, at).max(self.now + 1_000);
            self.want_turn(id, at);
        }
    }

    fn observe_turn(&mut self, replica: ReplicaId, notices: &[Notice], sent: &[Sent]) {
        let id = replica.node;
        self.note_engine(id);
        self.judge_turn(replica, notices);
        self.watch(id);
        self.observe_versions(id);
        self.observe_relays(id);
        self.observe_messages(id);
        self.note_relayed(id, sent);
    }

    fn note_engine(&mut self, id: NodeId) {
        let Some(engine) = self.nodes[&id].engine() else { return };
        let (has_hedged, has_suspended) = (engine.hedge_count() > 0, engine.has_suspended_request());
        let mid_entry: Vec<_> = engine.groups().iter().filter(|it| it.is_mid_entry()).map(|it| it.leads()).collect();
        if engine.has_delayed_notice() {
            self.note("a stream of commits delayed a notice");
        }
        for leads in mid_entry {
            self.note(if leads {
                "a leader was in the middle of an entry"
            } else {
                "a follower was in the middle of an entry"
            });
        }
        if has_hedged {
            self.note("a late acknowledgement was hedged");
        }
        if has_suspended {
            self.note("a script was suspended");
        }
    }

    fn judge_turn(&mut self, replica: ReplicaId, notices: &[Notice]) {
        for notice in notices {
            if let Notice::Forgotten { group, .. } = notice {
                self.judge.forget(replica, *group);
            }
        }
        let core = self.core.as_ref();
        let is_damaged = self.damaged.is_some_and(|(damaged, _)| damaged == replica.node);
        let history_of = |group, epoch| {
            core.map_or(History::default(), |core| History {
                loss_gen: core.loss_gen(group, epoch),
                stamp: core.has_lost(group).then_some(epoch),
            })
        };
        let may_release = |group| core.is_some_and(|core| core.may_release(replica, group));
        let engine = self.nodes[&replica.node].engine().expect("it has had a turn");
        self.judge.look(replica, engine, history_of, may_release, is_damaged);
        for session in self.clients.iter_mut().filter_map(|client| client.session.as_mut()) {
            session.observe(self.now, replica.node, engine);
        }
        if engine.has_emptied_replica() {
            self.note(super::stale::EMPTIED);
        }
    }

    pub(super) fn dispatch(&mut self, sent: Sent) {
        match sent {
            Sent::Lost => self.note("a message was lost"),
            Sent::Parcel { parcel, arrivals } => {
                if let Message::Fetch { .. } = parcel.envelope().message {
                    self.note("a candidate asked for entries");
                }
                if let Message::WantsLease { asked: NO_LEASE } = parcel.envelope().message {
                    self.note("a follower reported its subscribers");
                }
                for at in arrivals {
                    self.schedule(at, Event::Arrive(parcel.clone()));
                }
            }
            Sent::Frame(at, carried) => self.schedule(at, Event::Frame(carried)),
            Sent::Note(what) => self.note(what),
            Sent::Versions(from, output) => _ = self.perform_versioned(from, output),
            Sent::Versioned(asked, outcome) => self.hear_versioned(asked, &outcome),
            Sent::Changed(group) if self.plan.has(Feature::Relays) => {
                self.meetings.record(self.now, group, Feature::Relays)
            }
            Sent::Changed(_) => {}
            Sent::Outcome { client, sequence, outcome } => self.end_pipelined(client, sequence, outcome),
            Sent::Ask { from, group, ask } => self.ask(from, group, ask),
            Sent::Proposed(client, entry) => self.note_proposed(client, entry),
            Sent::PassedOn(request) => self.pass_on(request),
            Sent::Answered(request, end) => {
                let at = self.now + self.links.delay() * self.plan.answer_slowdown;
                self.schedule(at, Event::Answered { request, end });
            }
            Sent::Reply { token, end, read_by } => {
                read_by.into_iter().for_each(|who| self.note(who));
                self.send_reply(token, end);
            }
        }
    }

    fn end_pipelined(&mut self, client: usize, sequence: u64, mut outcome: routing::Outcome) {
        let is_worker = client >= super::workloads::workers::FIRST_WORKER;
        if !is_worker && matches!(&outcome, routing::Outcome::Done(_, answer) if is_read_through_error(answer)) {
            outcome = routing::Outcome::Failed(Failed::refused(Code::Unavailable, "not loaded"));
        }
        if let routing::Outcome::Done(at, _) = outcome
            && at.id != EntryId::START
        {
            self.meetings.record(self.now, at.group, if is_worker { Feature::Collections } else { Feature::Pipelines });
            if !is_worker && self.pipelines.is_read(client, sequence) && self.may_be_stale(at.group, at.id) {
                outcome = routing::Outcome::Failed(Failed::refused(Code::NotLeader, "not judged"));
            }
        }
        if is_worker {
            return self.workers.receive(client, sequence, &outcome).into_iter().for_each(|what| self.note(what));
        }
        let is_served = matches!(outcome, routing::Outcome::Done(..) | routing::Outcome::Accepted(_));
        assert!(is_served || !self.plan.has(Feature::NoFaults), "a move alone caused {outcome:?} at {}", self.now);
        if self.pipelines.receive(client, sequence, outcome) {
            self.note("a read saw a write that was in flight when it was sent");
        }
    }

    fn send_reply(&mut self, token: Token, end: End) {
        let (client, group) = (client_of(token), self.clients[client_of(token)].group_of(token));
        let end = self.without_load_failure(end);
        let end = self.without_memory_abort(end);
        let mut end = self.without_quorum(group, end);
        if let (End::Done(id, answer, loss_gen), Some(group)) = (&end, group) {
            self.judge.answer_client(token, *loss_gen);
            // A forwarded answer may be overtaken, and after a cutover the client may have named another group.
            if self.plan.route != Route::Anywhere && !self.plan.has(Feature::Cutovers) {
                self.judge.answer(group, *loss_gen);
            }
            self.check_agreed(client, answer);
            self.note_confirmed_read(client);
            let client = &self.clients[client];
            self.meetings.record(self.now, group, client.workload());
            if self.plan.has(Feature::LocalReads) && client.is_reading() && !client.is_guest() {
                self.meetings.record(self.now, group, Feature::LocalReads);
            }
            if client.is_guest() && client.is_reading() && self.may_be_stale(group, *id) {
                end = End::Gone { is_sent: false };
            }
        }
        let at = self.now + self.links.delay();
        self.schedule(at, Event::Reply { client, token, end });
    }

    /// Tries to answer a read from a published value on arrival, as another thread would: ahead of queued inputs, and
    /// even while the owning thread is paused.
    pub(super) fn read_line(&self, id: NodeId, request: &Request) -> Option<Sent> {
        let key = request.read_anywhere().filter(|_| request.via.is_none())?.key;
        let (node, group, mut answer) = (&self.nodes[&id], self.placement.slots().group_of(slot_of(key)), Vec::new());
        let entry = node.lines.get(&group)?.read(key, &mut answer, || self.clock(id))?;
        let end = End::Done(entry, answer, node.heard.get(&group)?.active);
        Some(Sent::Reply { token: request.token, end, read_by: Some("another thread answered a read") })
    }

    pub(super) fn arrive(&mut self, parcel: Parcel) {
        let id = parcel.to();
        let receiver = ReplicaId { node: id, incarnation: self.nodes[&id].incarnation };
        if self.links.reaches(&parcel, receiver) {
            self.deliver(id, Inbound::Message(parcel));
        }
    }

    pub(super) fn deliver(&mut self, id: NodeId, inbound: Inbound) {
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        if node.shard.is_none() {
            return;
        }
        if let Inbound::Lost(peer) = &inbound {
            node.connections.begin_close(peer.node);
        }
        let inbound = match &mut self.wall_clocks {
            Some(clocks) => clocks.admit(id, inbound),
            None => Some(inbound),
        };
        node.inbox.extend(inbound);
        let at = self.now + self.rng.u64(..5_000);
        self.want_turn(id, at);
    }

    pub(super) fn want_turn(&mut self, id: NodeId, at: u64) {
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        if node.turn_at.is_none_or(|turn_at| at < turn_at) {
            node.turn_at = Some(at);
            self.schedule(at, Event::Turn(id));
        }
    }

    pub(super) fn restart(&mut self, id: NodeId) {
        let number = self.next_incarnation;
        self.next_incarnation += 1;
        if self.plan.has(Feature::Consensus) {
            return self.start_host(id, number);
        }
        let alone = ReplicaId { node: id, incarnation: ONLY_INCARNATION };
        let resumed = self.register_saved(id, number);
        let me = resumed.or_else(|| self.register(id, number)).unwrap_or(alone);
        self.start_shard(me, number);
    }

    /// Starts the shard of a registered process. `number` numbers the process.
    pub(super) fn start_shard(&mut self, me: ReplicaId, number: u64) {
        let id = me.node;
        self.trace(3, u64::from(id.0), me.incarnation.0);
        let slots = self.placement.slots();
        let groups = self.partitions().map(|group| match &self.core {
            None => self.placement.group(group).with_incarnation(ONLY_INCARNATION),
            Some(_) => GroupConfig::undecided(group, slots.slots_of(group)),
        });
        let settings = self.plan.settings();
        let mut engine = Engine::new(settings, me, groups.collect());
        engine.set_containing(false);
        if self.plan.slice_log2_max <= SHORT_SLICE_LOG2_MAX {
            engine.slice_applying(0);
        }
        if self.plan.has(Feature::Database) {
            engine.keep_entries_whole();
        }
        self.forget_memory_reports(id);
        engine.advance_upgrade(self.upgrade.known_at(id, self.now));
        crate::testing::collections::suspend_scripts(&mut engine, self.plan.script_pause_count);
        let lines = self.plan.lines_len.into_iter().flat_map(|len| engine.begin_offers(len)).collect();
        let rules = KeyRules {
            read_anywhere: self.plan.pipelines_read_anywhere().then(Wanted::all),
            cached: (self.plan.config.cache_bytes > 0).then(Wanted::all),
            ..KeyRules::default()
        };
        let mut shard = Shard::new(engine, Versions::new("simulated"), slots, rules);
        if let Some(workload) = &self.read_through {
            shard.enable_read_through(workload.keys());
            workload.configure(shard.engine_mut());
        }
        let loaded = self.resume(me, &mut shard, number);
        self.plan.enable_eviction(
            id,
            &mut shard,
            self.read_through.as_ref().map(super::workloads::read_through::Workload::keys),
        );
        if self.plan.has(Feature::Relays) {
            shard.follow_changes(true);
            shard.follow_messages(Instant(0), true);
        }
        let nonce = self.upgrade.build_of(id).nonce(number);

        self.nodes.insert(id, Node { incarnation: me.incarnation, nonce, shard: Some(shard), lines, ..Node::down() });
        self.start_wall_clock(id, number);
        self.spread_quorum_policy();
        for other in self.other_nodes(id) {
            self.schedule_connect(id, other);
        }
        self.want_turn(id, self.now);
        self.begin_sink(me);
        self.start_versions(me);
        self.open_wal(id, loaded);
    }

    pub(super) fn other_nodes(&self, id: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }
}

/// An output of a node's turn.
pub(super) enum Sent {
    Lost,
    Parcel {
        parcel: Parcel,
        arrivals: Vec<u64>,
    },
    /// `read_by`: the coverage point to record if the node answered locally.
    Reply {
        token: Token,
        end: End,
        read_by: Option<&'static str>,
    },
    /// The write that a client waits for has been proposed by this entry.
    Proposed(usize, (GroupId, EntryId)),
    /// A cache miss, to be forwarded to the leader.
    PassedOn(Request),
    /// A frame of the router, and when it arrives.
    Frame(u64, Box<routing::Carried>),
    /// A request of a pipeline has ended.
    Outcome {
        client: usize,
        sequence: u64,
        outcome: routing::Outcome,
    },
    /// A coverage point was reached.
    Note(&'static str),
    Versions(ReplicaId, crate::shard::versions::Output),
    /// A request for the version vectors has ended.
    Versioned(versions::Asked, routing::Outcome),
    /// The node has reported a change of this group.
    Changed(GroupId),
    /// The leader's reply to a forwarded read.
    Answered(Request, End),
    Ask {
        from: ReplicaId,
        group: GroupId,
        ask: Ask,
    },
}

/// Hands inputs to a shard and performs its outputs.
pub(super) struct Performer<'a> {
    pub(super) links: &'a mut Links,
    clients: &'a [Client],
    heard: &'a mut FlatMap<GroupId, Heard>,
    deciding: &'a mut Deciding,
    passed_on: &'a mut FlatMap<Token, Request>,
    /// Whether clients' writes wait for the database.
    is_decided: bool,
    route: Route,
    pub(super) upgrade: UpgradeStage,
    pub(super) outage_min: Option<Duration>,
    pub(super) now: u64,
    pub(super) from: ReplicaId,
    pub(super) sent: &'a mut Vec<Sent>,
    notices: &'a mut Vec<Notice>,
    pub(super) connections: &'a mut Connections,
    /// The node's own clock.
    pub(super) clock: Instant,
}

impl Performer<'_> {
    /// Returns how many outputs have left before the log recorded the turn, and the batch that is due.
    fn end_turn(
        &mut self,
        shard: &mut Shard<Origin>,
        is_idle: bool,
        acknowledges_early: bool,
    ) -> (usize, Option<Batch>) {
        self.serve_all(shard);
        if acknowledges_early {
            shard.acknowledge_early(self);
        }
        shard.end_turn(self, is_idle);
        shard.handle_panics(self);
        self.review_caches(shard);
        if shard.engine().is_receiving_value() {
            self.sent.push(Sent::Note(super::workloads::transactions::PRECOPIED));
        }
        (self.sent.len(), shard.flush(self))
    }

    fn handle(&mut self, shard: &mut Shard<Origin>, placement: &Placement, inbound: &Inbound) {
        let input = match inbound {
            Inbound::Message(parcel) => Input::Message(parcel.envelope()),
            Inbound::Operations(operations) => return self.receive_operations(shard, operations),
            Inbound::Frame(from, frame) => return self.receive_frame(shard, *from, frame),
            Inbound::Versioned(asked, bytes, hops) => {
                return self.submit(shard, Origin::Versioned(*asked), bytes, *hops);
            }
            Inbound::Versions(parcel) => {
                let envelope = parcel.envelope();
                return shard.receive_versions(self, (envelope.from, envelope.group), &versions::unwrapped(&envelope));
            }
            Inbound::Connected(peer) => {
                self.connections.open(*peer);
                Input::PeerConnected(*peer)
            }
            Inbound::Lost(peer) => {
                self.connections.close(peer.node);
                Input::PeerLost(*peer)
            }
            Inbound::Busy(peer) => {
                self.links.unclog(self.from.node, peer.node);
                Input::PeerBusy(*peer)
            }
            Inbound::Exited(peer, led) => return shard.engine_mut().record_exit(self.clock, *peer, led),
            Inbound::Ready(peer) => Input::PeerReady(*peer),
            Inbound::ConfigUpdate((group, update)) => return self.reconfigure(shard, *group, update),
            Inbound::Topology(topology) => {
                shard.set_topology(topology);
                return shard.retry_parked(self);
            }
            Inbound::Answered(request, end) => {
                let Request { token, key, .. } = request;
                if let (End::Done(id, answer, _), Some(command)) = (end, request.read_anywhere()) {
                    shard.engine_mut().keep(placement.slots().group_of(slot_of(key.as_bytes())), &command, *id, answer);
                }
                return self.sent.push(Sent::Reply { token: *token, end: end.clone(), read_by: None });
            }
            Inbound::Request(request) => return self.receive_request(shard, placement, request),
            Inbound::Unanswered(group, command) => {
                let slot = slot_of(Command::decode(command).expect("it was encoded here").routing_key());
                let (token, level, after) = (Token(SETTLES), Level::Commit, LogIndex(0));
                Input::Request(group::Request { token, group: *group, slot, command, level, after })
            }
            Inbound::Settled(Settled { group, slot, id, command }) => {
                self.deciding.last += 1;
                self.deciding.settles.insert(self.deciding.last, (*group, *id));
                let (token, level) = (Token(SETTLES | self.deciding.last), Level::Coherent);
                let (group, slot) = (*group, *slot);
                Input::Request(group::Request { token, group, slot, command, level, after: LogIndex(0) })
            }
        };
        shard.handle(self, input);
    }

    fn receive_request(&mut self, shard: &mut Shard<Origin>, placement: &Placement, request: &Request) {
        let Request { token, level, after, via, ref key, ref command } = *request;
        if let Some(refusal) = self.refuse_before_upgrade(command) {
            return self.respond_single(token, &refusal);
        }
        let (slot, local_read) = (slot_of(key.as_bytes()), request.read_anywhere());
        let is_routed = self.route == Route::Anywhere || (self.route == Route::Leader && local_read.is_none());
        let group = if is_routed {
            shard.table().group_of(slot)
        } else {
            shard.engine().group_of(slot).unwrap_or_else(|| placement.slots().group_of(slot))
        };
        let is_write = Command::decode(command).is_ok_and(|command| proposed::is_apt(&command));
        let is_decided = self.is_decided && is_write && self.clients[client_of(token)].waits_for_database();
        let level = if is_decided { Level::Decided } else { level };
        self.deciding.groups.retain(|other, _| client_of(*other) != client_of(token));
        self.deciding.groups.insert(token, group);
        if is_routed {
            // Only the leader learns what the database decides.
            let hops = u8::from(self.route == Route::Leader || is_decided);
            let task = Task { level, after, hops, ..Task::new(group, slot, command) };
            return shard.submit(self, Origin::Single(token), &task);
        } else if via.is_some() {
            self.passed_on.insert(token, request.clone());
        } else if let Some(command) = local_read {
            let (engine, mut answer) = (shard.engine_mut(), Vec::new());
            let read = engine.read(self.clock, group, (slot, &command, after), &mut AnswerSink::into(&mut answer));
            engine.offer(self.clock, group, command.key);
            let is_cache = engine.caches(group);
            if let Some(id) = read {
                let end = End::Done(id, answer, self.heard(token).active);
                let who = if is_cache { "a cache answered a read" } else { "a follower answered a read" };
                return self.sent.push(Sent::Reply { token, end, read_by: Some(who) });
            } else if is_cache {
                return self.sent.push(Sent::PassedOn(Request { via: Some(self.from.node), ..request.clone() }));
            }
        }
        let token = Token(token.0 | DIRECT);
        shard.handle(self, Input::Request(group::Request { token, group, slot, command, level, after }));
    }

    fn submit(&mut self, shard: &mut Shard<Origin>, origin: Origin, bytes: &[u8], hops: u8) {
        let slot = slot_of(Command::decode(bytes).expect("a command").routing_key());
        let task = Task { hops, ..Task::new(shard.table().group_of(slot), slot, bytes) };
        shard.submit(self, origin, &task);
    }

    /// Passes the shard's response to a client with one request at a time.
    pub(super) fn respond_single(&mut self, token: Token, response: &Response<'_>) {
        let end = match response {
            Response::Done(at, answer) if self.asker(token, &Outcome::Done { id: at.id, answer }).is_none() => return,
            Response::Done(at, answer) => End::Done(at.id, answer.to_vec(), at.loss_gen),
            Response::Accepted(at) => End::Accepted(at.id, LossGen::MAX),
            Response::Failed(Failed { may_have_run: true, text, .. }) => {
                // A write that waits for the database may take effect later than at its entry.
                let entry = unknown_entry(text).filter(|_| !self.is_decided);
                entry.map_or(End::Gone { is_sent: true }, |id| End::Unknown(id, LossGen::MAX))
            }
            Response::Failed(Failed { code, .. }) => {
                let points = [
                    (Code::NoQuorum, "a request found no quorum"),
                    (Code::Overload, "a request found the log, the group or the waiting list full"),
                    (Code::OutOfMemory, "a request found the memory full"),
                ];
                self.sent.extend(points.into_iter().filter(|(of, _)| of == code).map(|(_, what)| Sent::Note(what)));
                End::Gone { is_sent: false }
            }
        };
        self.sent.push(Sent::Reply { token, end, read_by: None });
    }

    fn reconfigure(&mut self, shard: &mut Shard<Origin>, group: GroupId, update: &GroupUpdate) {
        let config = &update.config;
        let active = config.active.loss_gen;
        let pending = config.pending.as_ref().map_or(active, |change| change.config.loss_gen);
        let heard = self.heard.entry(group).or_default();
        *heard = (*heard).max(Heard { version: config.version, active, pending });
        shard.update_route(self.clock, group, update.clone());
        shard.reconfigure(self, group);
        shard.retry_parked(self);
    }

    pub(super) fn perform_output(&mut self, output: Output<'_>) {
        match output {
            Output::Send { to, group, epoch, message } => {
                let sent = self.links.send(self.now, self.from, to, (group, epoch), &message);
                self.sent.push(sent.map_or(Sent::Lost, |(parcel, arrivals)| Sent::Parcel { parcel, arrivals }));
            }
            Output::Reply { token, outcome } => {
                assert!(token.0 & (DIRECT | SETTLES) != 0, "Single reply: {token:?} has ended before {outcome:?}");
                let Some(token) = self.asker(Token(token.0 & !DIRECT), &outcome) else { return };
                let heard = self.heard(token);
                let end = match outcome {
                    Outcome::Done { id, answer } => End::Done(id, answer.to_vec(), heard.active),
                    Outcome::Accepted { id } => End::Accepted(id, heard.pending),
                    Outcome::Refused(refusal) => End::Refused(refusal),
                    Outcome::Unknown { id } => End::Unknown(id, heard.pending),
                };

                self.sent.push(match self.passed_on.remove(&token) {
                    Some(request) => Sent::Answered(request, end),
                    None => Sent::Reply { token, end, read_by: None },
                });
            }
            Output::Ask { group, ask } => self.sent.push(Sent::Ask { from: self.from, group, ask }),
            Output::Publish { channel, .. } => {
                assert_ne!(channel, b"counted", "only this node has the message of a script");
            }
            Output::Notify(notice) => self.notices.push(notice),
        }
    }

    /// Returns the request to answer now. A client that proposed a write gets the reply of the entry that settles it.
    fn asker(&mut self, token: Token, outcome: &Outcome<'_>) -> Option<Token> {
        if token.0 & SETTLES != 0 {
            let (group, id) = self.deciding.settles.remove(&(token.0 & !SETTLES))?;
            let mut release = || self.deciding.clients.release(group, id.index..=id.index, |(of, _)| *of == id).pop();
            return match outcome {
                // The settlement is retried.
                Outcome::Refused(_) => None,
                // The outcome is unknown, and the client times out.
                Outcome::Unknown { .. } => release().and(None),
                Outcome::Done { .. } | Outcome::Accepted { .. } => release().map(|(_, token)| token),
            };
        }
        match outcome {
            Outcome::Done { id, answer } if self.is_decided && proposed::is_queued(answer) => {
                let group = *self.deciding.groups.get(&token)?;
                self.deciding.clients.hold((group, id.index, token), Instant(u64::MAX), (*id, token));
                self.sent.push(Sent::Proposed(client_of(token), (group, *id)));
                None
            }
            // It may take effect later than at that entry.
            Outcome::Unknown { .. } if self.is_decided => None,
            Outcome::Done { .. } | Outcome::Accepted { .. } | Outcome::Unknown { .. } | Outcome::Refused(_) => {
                Some(token)
            }
        }
    }

    /// Returns the loss generations that the node knows for a request's group.
    fn heard(&self, token: Token) -> Heard {
        let group =
            self.deciding.groups.get(&token).copied().or_else(|| self.clients[client_of(token)].group_of(token));
        group.and_then(|group| self.heard.get(&group)).copied().unwrap_or_default()
    }
}

/// Returns the entry that an unknown outcome names, as a client would read it from the error.
fn unknown_entry(text: &str) -> Option<EntryId> {
    let mut numbers = text.strip_prefix("UNKNOWN entry ")?.split(|letter: char| !letter.is_ascii_digit());
    Some(EntryId { epoch: Epoch(numbers.next()?.parse().ok()?), index: LogIndex(numbers.next()?.parse().ok()?) })
}

/// The Unix time at which a run begins.
pub(super) const WALL_START_NS: u64 = 1 << 60;
/// Marks the numbers of requests that settle writes.
const SETTLES: u64 = 1 << 63;
/// Marks the requests of clients that choose a leader themselves and go straight to its engine.
const DIRECT: u64 = 1 << 62;

/// Returns which client has sent a request.
pub(super) fn client_of(token: Token) -> usize {
    usize::try_from(token.0 >> 32).expect("a small number") - 1
}
