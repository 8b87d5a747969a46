//! The harness for scenario tests: a single-threaded cluster of engines, with ordered links that can be cut.
//!
//! The test delivers every message, advances the clock and ends turns. Nodes are numbered from 1, and each has one CPU.
//!
//! A second process started with the same node id is a *twin*, which the harness addresses separately. As in the
//! daemon, a process has one connection per node. When another incarnation connects, the previous connection is closed,
//! which its peer notices after reading the messages already sent.

mod chores;
mod control;
mod cutovers;
mod effects;
mod quorums;
mod stops;
mod words;

use core::time::Duration;
use std::collections::VecDeque;

use crate::base::feature::FeatureVersion;
use crate::base::ids::{EntryId, Epoch, GroupId, Incarnation, LogIndex, NodeId, ReplicaId};
use crate::base::slots::{SlotMap, slot_of};
use crate::base::time::Instant;
use crate::config::{Config, GroupConfig, Placement};
use crate::control::record::Ask;
use crate::control::state::Command::Register;
use crate::control::state::{Birth, State};
use crate::engine::{Engine, Input};
use crate::group::output::{Event, Outcome, Output, Outputs, Refusal, Token};
use crate::group::{GroupStatus, Level, Request};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, Op};
use crate::machine::custom::Machines;
use crate::protocol::message::{Envelope, Message};
use crate::util::id_map::IdMap;

use super::parcel::OwnedMessage;
use crate::util::flat::{FlatMap, FlatSet};
pub(super) use quorums::configuring;
pub use stops::Stopped;
use words::in_words;

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// See [`Outcome::Done`]; the answer as bytes.
    Done(EntryId, Vec<u8>),
    /// See [`Outcome::Accepted`].
    Accepted(EntryId),
    /// See [`Outcome::Refused`].
    Refused(Refusal),
    /// See [`Outcome::Unknown`].
    Unknown(EntryId),
}

/// An item in flight between two processes.
#[derive(Clone, Debug)]
enum Parcel {
    /// A message.
    Message { from: ReplicaId, group: GroupId, epoch: Epoch, message: OwnedMessage },
    /// The close of the connection to this replica.
    Closed(ReplicaId),
}

/// A cluster of engines that a test drives step by step.
#[derive(Debug)]
pub struct Cluster {
    placement: Placement,
    /// The consistent core, if there is one. Its messages take no time.
    core: Option<State>,
    /// Whether learners that have caught up stay learners.
    keeps_learners: bool,
    /// Nodes that the core cannot reach.
    untold: FlatSet<NodeId>,
    config: Config,
    /// Zero unless followers are lazy.
    batch_interval: Duration,
    /// The nodes whose read lease is adaptive.
    adaptive: Vec<NodeId>,
    has_adaptive_copy_rate: bool,
    feature_version: FeatureVersion,
    /// The running processes, by address: the node id, or a twin's own id.
    machines: Machines,
    nodes: FlatMap<NodeId, (ReplicaId, Engine)>,
    stage: Stage,
    cut: FlatSet<(NodeId, NodeId)>,
    paused: FlatSet<NodeId>,
    now: Instant,
    stopped_clock: Option<(NodeId, Instant)>,
    next_token: u64,
}

impl Cluster {
    /// Starts `node_count` nodes with `partitions` groups of `replicas` members each, all connected.
    ///
    /// # Panics
    /// If the numbers do not fit together.
    #[must_use]
    pub fn start(node_count: u16, partitions: u32, replicas: usize, write_quorum: usize, config: Config) -> Self {
        let slots = SlotMap::new(partitions).expect("1 to 16384 partitions");
        let nodes = (1..=node_count).map(NodeId).collect();
        let placement = Placement::new(slots, nodes, replicas, write_quorum).expect("a valid placement");
        let mut cluster = Self::empty(placement, config);
        for node in 1..=node_count {
            cluster.restart(NodeId(node));
        }
        cluster
    }

    fn empty(placement: Placement, config: Config) -> Self {
        Self {
            placement,
            core: None,
            keeps_learners: false,
            untold: FlatSet::new(),
            config,
            batch_interval: Duration::ZERO,
            adaptive: Vec::new(),
            has_adaptive_copy_rate: false,
            feature_version: FeatureVersion::LATEST,
            machines: Machines::default(),
            nodes: FlatMap::new(),
            stage: Stage::default(),
            cut: FlatSet::new(),
            paused: FlatSet::new(),
            now: Instant(1_000_000_000),
            stopped_clock: None,
            next_token: 1,
        }
    }

    /// Starts nodes as [`Cluster::start`] does, with a consistent core. The core acts only on requests from replicas
    /// and from the test.
    ///
    /// # Panics
    /// If the numbers do not fit together.
    #[must_use]
    pub fn start_with_core(
        node_count: u16,
        partitions: u32,
        replicas: usize,
        write_quorum: usize,
        config: Config,
    ) -> Self {
        Self::start_with_lazy_followers((node_count, partitions), (replicas, write_quorum), config, Duration::ZERO)
    }

    /// As [`Cluster::start_with_core`], with [lazy followers](crate::config::Settings::with_lazy_followers).
    ///
    /// # Panics
    /// If the numbers do not fit together.
    #[must_use]
    pub fn start_with_lazy_followers(
        (node_count, partitions): (u16, u32),
        (replicas, write_quorum): (usize, usize),
        config: Config,
        batch_interval: Duration,
    ) -> Self {
        let slots = SlotMap::new(partitions).expect("1 to 16384 partitions");
        let nodes: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
        let placement = Placement::new(slots, nodes.clone(), replicas, write_quorum).expect("a valid placement");
        Self { batch_interval, ..Self::empty(placement, config) }.bootstrap(Birth {
            slots,
            nodes,
            replicas,
            write_quorum,
        })
    }

    /// Starts three nodes with a core and one group, which run the application's state machines.
    #[doc(hidden)]
    #[must_use]
    pub fn start_with_machines(config: Config, machines: Machines) -> Self {
        Self::start_at_version(config, machines, FeatureVersion::LATEST)
    }

    /// As [`Cluster::start_with_machines`], with engines at that feature version.
    #[doc(hidden)]
    #[must_use]
    pub fn start_at_version(config: Config, machines: Machines, feature_version: FeatureVersion) -> Self {
        let (slots, nodes) = (SlotMap::new(1).expect("one partition"), Vec::from([1, 2, 3].map(NodeId)));
        let placement = Placement::new(slots, nodes.clone(), 3, 2).expect("a valid placement");
        Self { machines, feature_version, ..Self::empty(placement, config) }.bootstrap(Birth {
            slots,
            nodes,
            replicas: 3,
            write_quorum: 2,
        })
    }

    /// Starts three nodes with one group and no core, whose snapshots may exceed `copy_rate`.
    #[doc(hidden)]
    #[must_use]
    pub fn start_with_adaptive_copy_rate(config: Config) -> Self {
        let (slots, nodes) = (SlotMap::new(1).expect("one partition"), [1, 2, 3].map(NodeId));
        let placement = Placement::new(slots, nodes.to_vec(), 3, 2).expect("a valid placement");
        let mut cluster = Self { has_adaptive_copy_rate: true, ..Self::empty(placement, config) };
        nodes.into_iter().for_each(|node| cluster.restart(node));
        cluster
    }

    /// Starts three nodes with a core and one group. The listed ones have an adaptive read lease.
    #[doc(hidden)]
    #[must_use]
    pub fn start_with_adaptive_lease(config: Config, adaptive: &[NodeId]) -> Self {
        let (slots, nodes) = (SlotMap::new(1).expect("one partition"), Vec::from([1, 2, 3].map(NodeId)));
        let placement = Placement::new(slots, nodes.clone(), 3, 2).expect("a valid placement");
        let birth = Birth { slots, nodes, replicas: 3, write_quorum: 2 };
        Self { adaptive: adaptive.to_vec(), ..Self::empty(placement, config) }.bootstrap(birth)
    }

    fn bootstrap(mut self, birth: Birth) -> Self {
        let nodes = birth.nodes.clone();
        self.core = Some(State::new(birth));
        nodes.into_iter().for_each(|node| self.restart(node));
        self
    }

    // ---- actions ----

    /// Stops a node: its memory and its connections are gone.
    pub fn crash(&mut self, node: NodeId) {
        let Some((gone, _)) = self.nodes.remove(&node) else { return };
        self.paused.remove(&node);
        self.stage.places.remove(&gone);
        self.stage.links.retain(|(from, to), _| *from != node && *to != node);
        self.stage.facing.retain(|(from, _), _| *from != node);
        for other in self.node_ids() {
            self.lose(other, gone);
        }
    }

    /// Sets the configuration of the nodes that start from now on.
    pub fn set_config(&mut self, config: Config) {
        self.config = config;
    }

    /// Starts a node without memory, as a new incarnation, and connects it.
    ///
    /// # Panics
    /// If the settings are invalid.
    pub fn restart(&mut self, node: NodeId) {
        self.crash(node);
        self.run(node);
        self.connect_to_all(node);
    }

    fn connect_to_all(&mut self, node: NodeId) {
        for other in self.node_ids() {
            if self.node_of(other) != self.node_of(node) && !self.cut.contains(&(node, other)) {
                self.connect(node, other);
            }
        }
        self.end_turn(node);
    }

    /// Starts a second process with the id of `node`, addressed as `twin`. It is connected to no node.
    ///
    /// # Panics
    /// If that address is in use.
    pub fn start_twin(&mut self, node: NodeId, twin: NodeId) {
        assert!(!self.nodes.contains_key(&twin), "{twin} is taken");
        self.stage.twins.insert(twin, node);
        self.run(twin);
    }

    /// Has one process connect to another one, if it knows of no connection to that node.
    ///
    /// # Panics
    /// If one of them is down.
    pub fn dial(&mut self, from: NodeId, to: NodeId) {
        if !self.stage.facing.contains_key(&(from, self.node_of(to))) {
            self.connect(from, to);
        }
    }

    /// Cuts all connections of a node.
    pub fn isolate(&mut self, node: NodeId) {
        for other in self.node_ids() {
            if other != node && self.cut.insert((node, other)) {
                self.cut.insert((other, node));
                self.stage.links.remove(&(node, other));
                self.stage.links.remove(&(other, node));
                let (one, two) = (self.replica(node), self.replica(other));
                self.lose(other, one);
                self.lose(node, two);
            }
        }
    }

    /// Restores all connections.
    pub fn heal(&mut self) {
        for (one, two) in core::mem::take(&mut self.cut) {
            if one < two && self.nodes.contains_key(&one) && self.nodes.contains_key(&two) {
                self.connect(one, two);
            }
        }
    }

    /// Drops the messages in flight from one node to another, as a full queue does.
    pub fn drop_messages(&mut self, from: NodeId, to: NodeId) {
        self.stage.links.remove(&(from, to));
    }

    /// Saves a copy of the first matching message in flight from one node to another; returns whether there was one.
    pub fn keep(&mut self, from: NodeId, to: NodeId, is_like: impl Fn(&Message<'_>) -> bool) -> bool {
        let is_like = |parcel: &&Parcel| matches!(parcel, Parcel::Message { message, .. } if is_like(&message.get()));
        let found = self.stage.links.get(&(from, to)).and_then(|link| link.iter().find(is_like));
        self.stage.kept = found.cloned();
        self.stage.kept.is_some()
    }

    /// Queues the saved copy after the messages in flight from one node to another.
    pub fn repeat_kept(&mut self, from: NodeId, to: NodeId) {
        let kept = self.stage.kept.take();
        self.stage.links.entry((from, to)).or_default().extend(kept);
    }

    /// Signals the start or end of backpressure on a node's connection to a peer.
    pub fn set_busy(&mut self, node: NodeId, peer: NodeId, is_busy: bool) {
        let peer = self.replica(peer);
        self.input(node, if is_busy { Input::PeerBusy(peer) } else { Input::PeerReady(peer) });
    }

    /// Pauses a node; its connections stay open and queue messages.
    pub fn pause(&mut self, node: NodeId) {
        self.paused.insert(node);
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, node: NodeId) {
        self.paused.remove(&node);
        self.end_turn(node);
    }

    /// Sends a command to a node; returns the token of the request.
    pub fn submit_to(&mut self, node: NodeId, command: Command<'_>) -> Token {
        self.send(node, command, Level::Commit, LogIndex(0))
    }

    /// Sends a command to the leader of its key; returns the token of the request.
    pub fn submit(&mut self, command: Command<'_>) -> Token {
        self.submit_at(command, Level::Commit, LogIndex(0))
    }

    /// Sends a command to the leader of its key, to be answered at `level`; a read must see the entry at `after`.
    pub fn submit_at(&mut self, command: Command<'_>, level: Level, after: LogIndex) -> Token {
        let group = self.group_of(slot_of(command.routing_key()));
        let leader = match &self.core {
            Some(_) => self.record(group).active().leader,
            None => self.placement.leader_of(group),
        };
        self.send(leader, command, level, after)
    }

    fn send(&mut self, node: NodeId, command: Command<'_>, level: Level, after: LogIndex) -> Token {
        let token = Token(self.next_token);
        self.next_token += 1;
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        let slot = slot_of(command.routing_key());
        let group = self.group_at(node, slot);
        let request = Request { token, group, slot, command: &bytes, level, after };
        self.input(node, Input::Request(request));
        token
    }

    /// Sets `key` to `value`.
    pub fn set(&mut self, key: &[u8], value: &[u8]) -> Token {
        self.submit(Command { value, ..Command::new(Op::Set, key) })
    }

    /// Reads `key`.
    pub fn get(&mut self, key: &[u8]) -> Token {
        self.submit(Command::new(Op::Get, key))
    }

    /// Ends the turn of a node.
    pub fn end_turn(&mut self, node: NodeId) {
        let now = self.clock(node);
        if self.paused.contains(&node) {
            return;
        }
        let Some((me, engine)) = self.nodes.get_mut(&node) else { return };
        self.stage.perform((node, *me), engine.end_turn(now));
    }

    /// Delivers the next message from one node to another, and ends the receiver's turn. Returns whether there was one.
    pub fn deliver(&mut self, from: NodeId, to: NodeId) -> bool {
        let has_come = self.hand_over(from, to);
        if has_come {
            self.end_turn(to);
        }
        has_come
    }

    /// Delivers all messages from one node to another in one turn of the receiver.
    pub fn deliver_at_once(&mut self, from: NodeId, to: NodeId) {
        while self.hand_over(from, to) {}
        self.end_turn(to);
    }

    /// Delivers the next message from one node to another, if any, without ending the turn.
    fn hand_over(&mut self, from: NodeId, to: NodeId) -> bool {
        if self.paused.contains(&to) {
            return false;
        }
        let parcel = self.stage.links.get_mut(&(from, to)).and_then(VecDeque::pop_front);
        match parcel {
            None => return false,
            Some(Parcel::Closed(peer)) => self.lose(to, peer),
            Some(Parcel::Message { from, group, epoch, message }) => {
                let message = message.get();
                // Drop what arrived on a closed connection.
                if self.stage.facing.get(&(to, from.node)) == Some(&from) {
                    self.input(to, Input::Message(Envelope { from, group, epoch, message }));
                }
            }
        }
        true
    }

    /// Delivers messages and ends turns until none is in flight. Time does not advance.
    ///
    /// # Panics
    /// If that does not happen within 100,000 messages.
    pub fn settle(&mut self) {
        assert!((0..100_000).any(|_| !self.step()), "messages without end");
    }

    /// Ends all turns and delivers one message per link, or else has the core answer. Returns whether anything happened.
    pub fn step(&mut self) -> bool {
        for node in self.node_ids() {
            self.end_turn(node);
        }
        let links: Vec<(NodeId, NodeId)> = self.stage.links.keys().copied().collect();
        let delivered = links.into_iter().filter(|(from, to)| self.deliver(*from, *to)).count();
        delivered > 0 || self.handle_control_requests()
    }

    /// Lets time pass, in steps of a millisecond, delivering everything.
    pub fn run_for(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.now.0 += 1_000_000;
            self.settle();
        }
    }

    /// Lets time pass, and delivers nothing.
    pub fn tick(&mut self, milliseconds: u64) {
        self.now.0 += milliseconds * 1_000_000;
    }

    // ---- queries ----

    /// Returns how a request ended, if it did.
    #[must_use]
    pub fn end(&self, token: Token) -> Option<&End> {
        self.stage.ends.get(&token)
    }

    /// Checks that a request was executed.
    ///
    /// # Panics
    /// If it was not, or ended in another way.
    #[track_caller]
    pub fn assert_done(&self, token: Token) {
        assert!(matches!(self.end(token), Some(End::Done(..))), "{token:?} ended as {:?}", self.end(token));
    }

    /// Returns the answer of a request.
    ///
    /// # Panics
    /// If it has not been executed.
    #[must_use]
    pub fn answer(&self, token: Token) -> Answer<'_> {
        match self.stage.ends.get(&token) {
            Some(End::Done(_, answer)) => Answer::read(answer).expect("the engine writes whole answers").0,
            end => panic!("{token:?} has not been answered: {end:?}"),
        }
    }

    /// Formats how a request ended: the reply as nested lists and maps, or why there is none.
    #[must_use]
    pub fn told(&self, token: Token) -> String {
        match self.end(token) {
            Some(End::Done(_, answer)) => in_words(&mut &answer[..]),
            Some(End::Refused(refusal)) => refusal.to_string(),
            other => format!("{other:?}"),
        }
    }

    /// Returns channel and message of all that was published, in order.
    #[must_use]
    pub fn published(&self) -> &[(String, String)] {
        &self.stage.published
    }

    /// Returns a group as a node sees it.
    ///
    /// # Panics
    /// If the node is down or does not hold the group.
    #[must_use]
    pub fn status(&self, node: NodeId, group: GroupId) -> GroupStatus {
        let status = self.engine(node).status().into_iter().find(|status| status.group == group);
        status.expect("the group lives on the node")
    }

    /// Returns the engine of a node.
    ///
    /// # Panics
    /// If the node is down.
    #[must_use]
    pub fn engine(&self, node: NodeId) -> &Engine {
        &self.nodes.get(&node).expect("the node is up").1
    }

    /// Returns the engine of a node, to be tampered with.
    ///
    /// # Panics
    /// If the node is down.
    pub fn engine_mut(&mut self, node: NodeId) -> &mut Engine {
        &mut self.nodes.get_mut(&node).expect("the node is up").1
    }

    /// Returns the string under `key` as a node has applied it.
    #[must_use]
    pub fn peek(&self, node: NodeId, key: &[u8]) -> Vec<u8> {
        let mut answer = Vec::new();
        let group = self.group_at(node, slot_of(key));
        self.engine(node).peek(group, &Command::new(Op::Get, key), &mut AnswerSink::into(&mut answer));
        match Answer::read(&answer) {
            Some((Answer::Bulk(text), _)) => text.to_vec(),
            _ => Vec::new(),
        }
    }

    /// Returns the time on the shared clock.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.now
    }

    /// Reads `key` at a node that need not lead: `None` if it cannot answer by itself.
    ///
    /// # Panics
    /// If the node is down.
    pub fn read_at(&mut self, node: NodeId, key: &[u8]) -> Option<String> {
        let mut answer = Vec::new();
        let (slot, now) = (slot_of(key), self.now);
        let (group, command) = (self.group_at(node, slot), Command::new(Op::Get, key));
        let read =
            self.engine_mut(node).read(now, group, (slot, &command, LogIndex(0)), &mut AnswerSink::into(&mut answer));
        self.end_turn(node);
        read.map(|_| in_words(&mut &answer[..]))
    }

    /// Reads `key` from the leader at [`Level::Coherent`] and caches the reply at `node`, as a daemon does with a
    /// forwarded read.
    ///
    /// # Panics
    /// If the leader has not answered when everything has settled.
    pub fn read_through(&mut self, node: NodeId, key: &[u8]) -> String {
        let asked = self.submit_at(Command::new(Op::Get, key), Level::Coherent, LogIndex(0));
        self.settle();
        self.keep_answer(node, key, asked);
        self.told(asked)
    }

    /// Caches the reply to a read of `key` at a node.
    ///
    /// # Panics
    /// If it has not been answered.
    pub fn keep_answer(&mut self, node: NodeId, key: &[u8], asked: Token) {
        let Some(End::Done(id, answer)) = self.end(asked).cloned() else { panic!("{asked:?} has not been answered") };
        let group = self.placement.slots().group_of(slot_of(key));
        self.engine_mut(node).keep(group, &Command::new(Op::Get, key), id, &answer);
    }

    /// Returns the operator events, in order, each with the address of its process.
    #[must_use]
    pub fn events(&self) -> &[(NodeId, Event)] {
        &self.stage.events
    }

    /// Returns the unanswered requests to the core, in order, each with its sender.
    #[must_use]
    pub fn asks(&self) -> Vec<(NodeId, Ask)> {
        self.stage.asks.iter().map(|(from, _, ask)| (from.node, *ask)).collect()
    }

    /// Returns the groups that a node should lead but reports that it does not.
    ///
    /// # Panics
    /// If the node is down.
    #[must_use]
    pub fn unled(&self, node: NodeId) -> Vec<GroupId> {
        self.engine(node).unled(self.now).collect()
    }

    /// Checks the invariants of every node, and that committed prefixes are equal (Agreement).
    ///
    /// # Panics
    /// If one does not hold.
    pub fn check(&self) {
        let mut digests: FlatMap<(GroupId, LogIndex), (NodeId, u64)> = FlatMap::new();
        for (node, (_, engine)) in &self.nodes {
            engine.check();
            for status in engine.status() {
                let (other, digest) = *digests.entry((status.group, status.applied)).or_insert((*node, status.digest));
                assert_eq!(
                    status.digest, digest,
                    "Agreement: {node} and {other} differ at {} of {}",
                    status.applied, status.group
                );
            }
        }
    }

    // ---- private ----

    fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the node id of the process at an address.
    fn node_of(&self, place: NodeId) -> NodeId {
        self.stage.twins.get(&place).copied().unwrap_or(place)
    }

    fn replica(&self, place: NodeId) -> ReplicaId {
        self.nodes.get(&place).expect("the node is up").0
    }

    /// Starts a process without memory, as a new incarnation.
    fn run(&mut self, place: NodeId) {
        self.next_token += 1;
        let node = self.node_of(place);
        let slots = self.placement.slots();
        let groups = (0..slots.group_count()).map(GroupId);
        let settings = self.config.clone().build().expect("valid settings").with_lazy_followers(self.batch_interval);
        let settings = settings.with_adaptive_copy_rate(self.has_adaptive_copy_rate);
        let settings = settings.with_machines(self.machines.clone()).with_adaptive_lease(self.adaptive.contains(&node));
        let register = Register { node, nonce: FeatureVersion::LATEST.nonce(self.next_token), is_cache: false };
        let (me, groups) = match &mut self.core {
            Some(core) => {
                let me = core.apply(&register).registered.expect("a registration");
                (me, groups.map(|group| GroupConfig::undecided(group, slots.slots_of(group))).collect())
            }
            None => {
                let me = ReplicaId { node, incarnation: Incarnation(self.next_token) };
                let groups = groups.map(|group| self.placement.group(group));
                (me, groups.filter(|group| group.has_node(node)).collect())
            }
        };
        let mut engine = Engine::new(settings, me, groups);
        engine.advance_feature_version(self.feature_version);
        super::collections::Scripts::install(&mut engine);
        self.nodes.insert(place, (me, engine));
        self.stage.places.insert(me, place);
        self.tell();
    }

    fn connect(&mut self, one: NodeId, two: NodeId) {
        self.stage.links.remove(&(one, two));
        self.stage.links.remove(&(two, one));
        for (place, peer) in [(one, self.replica(two)), (two, self.replica(one))] {
            if let Some(before) = self.stage.facing.get(&(place, peer.node)).copied() {
                self.close(place, before);
            }
            self.stage.facing.insert((place, peer.node), peer);
            self.input(place, Input::PeerConnected(peer));
        }
    }

    /// Has a process end its connection to `peer`, which learns of it later.
    fn close(&mut self, place: NodeId, peer: ReplicaId) {
        let me = self.replica(place);
        self.lose(place, peer);
        if let Some(there) = self.stage.places.get(&peer).copied() {
            self.stage.links.entry((place, there)).or_default().push_back(Parcel::Closed(me));
        }
    }

    /// Tells a process that its connection to `peer` is gone, if it has one.
    fn lose(&mut self, place: NodeId, peer: ReplicaId) {
        if self.stage.facing.get(&(place, peer.node)) == Some(&peer) {
            self.stage.facing.remove(&(place, peer.node));
            self.input(place, Input::PeerLost(peer));
        }
    }

    fn input(&mut self, place: NodeId, input: Input<'_>) {
        let now = self.clock(place);
        let Some((me, engine)) = self.nodes.get_mut(&place) else { return };
        self.stage.perform((place, *me), engine.handle(now, input));
    }
}

/// The links between the processes, and their outputs.
#[derive(Debug, Default)]
struct Stage {
    /// The node id of each twin, by address.
    twins: FlatMap<NodeId, NodeId>,
    /// Messages in flight, by sender and receiver.
    links: FlatMap<(NodeId, NodeId), VecDeque<Parcel>>,
    /// A message saved for redelivery.
    kept: Option<Parcel>,
    /// The incarnation at the other end of a process's connection to a node, as far as the process knows.
    facing: FlatMap<(NodeId, NodeId), ReplicaId>,
    places: FlatMap<ReplicaId, NodeId>,
    ends: IdMap<Token, End>,
    asks: Vec<(ReplicaId, GroupId, Ask)>,
    events: Vec<(NodeId, Event)>,
    /// Channels and messages.
    published: Vec<(String, String)>,
}

impl Stage {
    /// Performs the outputs of the process at an address.
    fn perform(&mut self, (place, me): (NodeId, ReplicaId), outputs: Outputs<'_>) {
        for output in outputs {
            match output {
                Output::Send { to, group, epoch, message } => {
                    let Some(there) = self.places.get(&to).copied() else { continue };
                    if self.facing.get(&(place, to.node)) != Some(&to) {
                        continue;
                    }
                    let parcel = Parcel::Message { from: me, group, epoch, message: OwnedMessage::from(&message) };
                    self.links.entry((place, there)).or_default().push_back(parcel);
                }
                Output::Reply { token, outcome } => {
                    let end = match outcome {
                        Outcome::Done { id, answer } => End::Done(id, answer.to_vec()),
                        Outcome::Accepted { id } => End::Accepted(id),
                        Outcome::Refused(refusal) => End::Refused(refusal),
                        Outcome::Unknown { id } => End::Unknown(id),
                    };
                    let before = self.ends.insert(token, end);
                    assert_eq!(before, None, "Single reply: {token:?} was answered twice");
                }
                Output::Ask { group, ask } => self.asks.push((me, group, ask)),
                Output::Publish { channel, message } => {
                    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                    self.published.push((text(channel), text(message)));
                }
                Output::Notify(event) => self.events.push((place, event)),
            }
        }
    }
}
