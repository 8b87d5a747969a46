//! The harness for scenario tests: a single-threaded cluster of engines, with ordered links that can be cut.
//!
//! The test delivers every message, advances the clock and ends turns. Nodes are numbered from 1, and each has one CPU.

mod chores;
mod control;
mod cutovers;
mod effects;
mod quorums;
mod stops;
mod wal;
mod words;

use std::collections::VecDeque;

use crate::base::feature::{FeatureVersion, UpgradeStage};
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId, ReplicaId};
use crate::base::slots::{SlotMap, slot_of};
use crate::base::time::Instant;
use crate::config::{Config, GroupConfig, Settings};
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
pub use wal::Killed;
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
    /// The consistent core. Its messages take no time.
    core: State,
    slots: SlotMap,
    /// Whether learners that have caught up stay learners.
    keeps_learners: bool,
    /// Nodes that the core cannot reach.
    untold: FlatSet<NodeId>,
    config: Config,
    upgrade: UpgradeStage,
    machines: Machines,
    /// The running processes.
    nodes: FlatMap<NodeId, (ReplicaId, Engine)>,
    /// The logs of those that have one.
    wals: FlatMap<NodeId, wal::Wal>,
    stage: Stage,
    cut: FlatSet<(NodeId, NodeId)>,
    paused: FlatSet<NodeId>,
    now: Instant,
    stopped_clock: Option<(NodeId, Instant)>,
    next_token: u64,
}

impl Cluster {
    /// Starts `node_count` nodes with `partitions` groups of `replicas` members each, all connected. The core acts only on
    /// requests from replicas and from the test.
    ///
    /// # Panics
    /// If the numbers do not fit together.
    #[must_use]
    pub fn start(node_count: u16, partitions: u32, replicas: usize, write_quorum: usize, config: Config) -> Self {
        Self::stopped(node_count, partitions, replicas, write_quorum, config).start_nodes(node_count)
    }

    /// Starts three nodes with one group, which run the application's state machines.
    #[must_use]
    pub fn start_with_machines(config: Config, machines: Machines) -> Self {
        Self::start_at(config, machines, UpgradeStage::Finalized)
    }

    /// Starts three nodes with one group, whose engines are at this stage of an upgrade.
    #[must_use]
    pub fn start_at(config: Config, machines: Machines, upgrade: UpgradeStage) -> Self {
        Self { machines, upgrade, ..Self::stopped(3, 1, 3, 2, config) }.start_nodes(3)
    }

    /// Starts one group on three nodes, each with its own configuration.
    #[must_use]
    pub fn start_mixed(configs: [Config; 3]) -> Self {
        let mut cluster = Self::stopped(3, 1, 3, 2, Config::default());
        for (node, config) in (1..).zip(configs) {
            cluster.set_config(config);
            cluster.restart(NodeId(node));
        }
        cluster
    }

    fn stopped(node_count: u16, partitions: u32, replicas: usize, write_quorum: usize, config: Config) -> Self {
        assert!((1..=replicas).contains(&write_quorum) && replicas <= node_count.into(), "a valid placement");
        let slots = SlotMap::new(partitions).expect("1 to 16384 partitions");
        let nodes = (1..=node_count).map(NodeId).collect();
        Self {
            core: State::new(Birth { slots, nodes, replicas, write_quorum }),
            slots,
            keeps_learners: false,
            untold: FlatSet::new(),
            config,
            upgrade: UpgradeStage::Finalized,
            machines: Machines::default(),
            nodes: FlatMap::new(),
            wals: FlatMap::new(),
            stage: Stage::default(),
            cut: FlatSet::new(),
            paused: FlatSet::new(),
            now: Instant(1_000_000_000),
            stopped_clock: None,
            next_token: 1,
        }
    }

    fn start_nodes(mut self, node_count: u16) -> Self {
        (1..=node_count).for_each(|node| self.restart(NodeId(node)));
        self
    }

    // ---- actions ----

    /// Stops a node: its memory and its connections are gone.
    pub fn crash(&mut self, node: NodeId) {
        let Some((gone, _)) = self.nodes.remove(&node) else { return };
        self.wals.remove(&node);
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
            if other != node && !self.cut.contains(&(node, other)) {
                self.connect(node, other);
            }
        }
        self.end_turn(node);
    }

    /// Has one process connect to another one, if it knows of no connection to that node.
    ///
    /// # Panics
    /// If one of them is down.
    pub fn dial(&mut self, from: NodeId, to: NodeId) {
        if !self.stage.facing.contains_key(&(from, to)) {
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
        let leader = self.record(group).active().leader;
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
        self.stage.perform((node, *me), engine.give_up_superseded());
        self.end_wal_turn(node);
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

    /// Delivers messages and ends turns until none is in flight and all committed entries are applied. Time does not advance.
    ///
    /// # Panics
    /// If that does not happen within 100,000 messages.
    pub fn settle(&mut self) {
        assert!((0..100_000).any(|_| !self.step()), "messages without end");
    }

    /// Ends all turns and delivers one message per link, or else has the core answer. Returns whether anything happened.
    pub fn step(&mut self) -> bool {
        let mut is_behind = false;
        for node in self.node_ids() {
            // A daemon has idle turns too, in which its followers apply what they have deferred.
            self.engine_mut(node).set_idle(true);
            self.end_turn(node);
            self.engine_mut(node).set_idle(false);
            is_behind |= self.engine(node).is_behind() && !self.paused.contains(&node);
            is_behind |= self.take_wal_work(node);
        }
        let links: Vec<(NodeId, NodeId)> = self.stage.links.keys().copied().collect();
        let delivered = links.into_iter().filter(|(from, to)| self.deliver(*from, *to)).count();
        delivered > 0 || is_behind || self.handle_control_requests()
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
        let group = self.slots.group_of(slot_of(key));
        self.engine_mut(node).keep(group, &Command::new(Op::Get, key), id, &answer);
    }

    /// Returns the operator events, in order, each with its node.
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

    fn replica(&self, place: NodeId) -> ReplicaId {
        self.nodes.get(&place).expect("the node is up").0
    }

    /// Starts a process without memory, as a new incarnation.
    fn run(&mut self, node: NodeId) {
        self.next_token += 1;
        let register = Register { node, nonce: FeatureVersion::LATEST.nonce(self.next_token), is_cache: false };
        let me = self.core.apply_and_refill(&register).registered.expect("a registration");
        let mut engine = self.new_engine(me);
        super::collections::Scripts::install(&mut engine);
        self.nodes.insert(node, (me, engine));
        self.stage.places.insert(me, node);
        self.tell();
    }

    fn settings(&self) -> Settings {
        self.config.clone().build().expect("valid settings").with_machines(self.machines.clone())
    }

    /// Creates the engine of a process. A panic in it fails the test.
    fn new_engine(&self, me: ReplicaId) -> Engine {
        let groups = (0..self.slots.group_count()).map(GroupId);
        let groups = groups.map(|group| GroupConfig::undecided(group, self.slots.slots_of(group)));
        let mut engine = Engine::new(self.settings(), me, groups.collect());
        engine.advance_upgrade(self.upgrade);
        engine.set_containing(false);
        engine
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
