//! The simulator's host of the [router](crate::shard::router): it serves [pipelines](super::workloads::pipelines) at any node, as the daemon
//! serves RESP connections, and carries forwarded requests over the simulated connections.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use super::node::{Inbound, Performer, Sent};
use super::plan::Plan;
use super::{End, Sim};
use crate::base::ids::{EntryId, GroupId, LogIndex, NodeId, ReplicaId, Slot};
use crate::base::slots::{SlotMap, slot_of};
use crate::base::time::Instant;
use crate::engine::{Engine, Input};
use crate::group::Level;
use crate::group::output::{Event as Notice, Refusal, Token};
use crate::machine::command::Command;
use crate::shard::router::{
    Action, Admission, Effect, Executor, Failure, InFlight, Path, Read, ReadQueue, Retry, Router, Session, Task,
};

/// Marks the tokens that the router has given to the engine.
pub(super) const ROUTED: u64 = 1 << 62;

/// A request of a pipeline.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) client: usize,
    pub(super) sequence: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) level: Level,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done(EntryId, Vec<u8>),
    Accepted(EntryId),
    NotLeader,
    /// With the reason.
    Refused(String),
    Unknown,
}

/// What routers send each other.
#[derive(Clone, Debug)]
pub(super) enum Frame {
    Request { token: Token, target: (GroupId, Slot), bytes: Vec<u8>, level: Level, after: LogIndex },
    Reply(Token, Outcome),
    Message(Vec<u8>),
}

#[derive(Clone, Copy, Debug)]
enum Origin {
    Client(usize, u64),
    Peer(ReplicaId, Token),
}

#[derive(Default)]
struct Connection {
    session: Session,
    reads: ReadQueue<Origin>,
    input: VecDeque<Operation>,
    in_flight: BTreeMap<u64, (GroupId, Effect)>,
}

pub(super) struct Host {
    router: Router<Origin>,
    connections: BTreeMap<usize, Connection>,
    peers: BTreeMap<NodeId, ReplicaId>,
}

/// One turn of a node that has a [`Host`].
pub(super) struct Turn<'a, 'b> {
    pub(super) host: &'a mut Host,
    pub(super) engine: &'a mut Engine,
    pub(super) now: Instant,
    pub(super) performer: &'a mut Performer<'b>,
    pub(super) notices: &'a mut Vec<Notice>,
}

impl Host {
    pub(super) fn new(node: NodeId, slots: SlotMap, plan: &Plan) -> Self {
        let router = Router::new(node, slots, plan.config.request_timeout, 2 * plan.config.waiters_max);
        Self { router, connections: BTreeMap::new(), peers: BTreeMap::new() }
    }

    /// Returns when it needs a turn. Like the daemon, it looks at what waits every few milliseconds.
    pub(super) fn wake_at(&mut self, now: Instant) -> Option<Instant> {
        let is_waiting =
            self.router.has_parked() || self.connections.values().any(|it| it.in_flight.len() + it.input.len() > 0);
        is_waiting.then(|| now.saturating_add(Duration::from_millis(5))).or_else(|| self.router.next_deadline())
    }
}

fn encoded(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    bytes
}

fn path_to(
    (own, engine): (NodeId, &Engine),
    peers: &BTreeMap<NodeId, ReplicaId>,
    leader: NodeId,
    group: GroupId,
) -> Option<Path<ReplicaId>> {
    if leader == own {
        engine.leads(group).then_some(Path::Local)
    } else {
        peers.get(&leader).copied().map(Path::Remote)
    }
}

impl Turn<'_, '_> {
    /// Handles what has arrived, after the engine has.
    pub(super) fn handle(&mut self, inbound: &Inbound) {
        self.collect_replies();
        match inbound {
            Inbound::Connected(peer) => drop(self.host.peers.insert(peer.node, *peer)),
            Inbound::Lost(peer) => {
                self.host.peers.remove(&peer.node);
                let failed = self.host.router.handle_lost(self.now, peer.node);
                self.fail_all(failed);
            }
            Inbound::News((group, update)) => {
                self.host.router.update(self.now, *group, update.clone(), Some(self.performer.from));
                self.unpark();
            }
            Inbound::Operations(operations) => {
                let client = operations[0].client;
                self.host.connections.entry(client).or_default().input.extend(operations.iter().cloned());
                self.serve(client);
            }
            Inbound::Frame(from, frame) => self.handle_frame(*from, frame),
            Inbound::Message(_)
            | Inbound::Busy(_)
            | Inbound::Ready(_)
            | Inbound::Request(_)
            | Inbound::Answered(..)
            | Inbound::Settled(_) => {}
        }
    }

    /// Does what comes before the end of the engine's turn.
    pub(super) fn end(&mut self) {
        let late = self.host.router.expire(self.now);
        self.fail_all(late);
        self.unpark();
        for client in self.host.connections.keys().copied().collect::<Vec<_>>() {
            self.serve(client);
        }
        let Host { router, peers, .. } = self.host;
        router.send_queries(
            |leader, _| peers.get(&leader).copied(),
            |to, query| self.performer.send_frame(to, Frame::Message(encoded(query))),
        );
    }

    fn handle_frame(&mut self, from: ReplicaId, frame: &Frame) {
        match frame {
            Frame::Request { token, target: (group, slot), bytes, level, after } => {
                let task = Task { level: *level, after: *after, hops: 1, ..Task::new(*group, *slot, bytes) };
                self.route(Origin::Peer(from, *token), &task);
            }
            Frame::Reply(token, outcome) => self.complete(*token, outcome.clone()),
            Frame::Message(bytes) => {
                let message = Command::check(bytes).expect("routers send valid commands");
                if let Some(reply) = self.host.router.receive(self.engine, self.now, &message) {
                    self.performer.send_frame(from, Frame::Message(encoded(&reply)));
                }
            }
        }
    }

    fn serve(&mut self, client: usize) {
        while self.begin_next(client) || self.answer_read(client) {}
    }

    fn connection(&mut self, client: usize) -> &mut Connection {
        self.host.connections.get_mut(&client).expect("connections last as long as their node")
    }

    /// Begins a connection's next request, unless it has to wait.
    fn begin_next(&mut self, client: usize) -> bool {
        let Some(operation) = self.connection(client).input.front().cloned() else { return false };
        let Host { router, connections, .. } = self.host;
        let Connection { session, reads, input, in_flight } = connections.get_mut(&client).expect("looked up above");
        let slot = slot_of(Command::key_in(&operation.bytes).expect("a command"));
        let task = Task { level: operation.level, ..Task::new(router.table().group_of(slot), slot, &operation.bytes) };
        let floor = session.floor(task.effect(), false, !in_flight.is_empty());
        let task = Task { after: session.read_after(floor, router.table(), task.group), ..task };
        let is_batched = input.len() > 1 || !in_flight.is_empty() || router.shares_reads(task.group);
        let is_queued = ReadQueue::<Origin>::takes(&task) && is_batched;
        if !is_queued && (!reads.is_empty() || session.must_wait(task.effect(), false)) {
            return false;
        }
        input.pop_front();
        session.begin(task.effect());
        in_flight.insert(operation.sequence, (task.group, task.effect()));
        let origin = Origin::Client(client, operation.sequence);
        if is_queued {
            router.queue_read(self.now, reads, origin, &task, true);
        } else {
            self.route(origin, &task);
        }
        true
    }

    fn answer_read(&mut self, client: usize) -> bool {
        let Connection { session, reads, .. } = self.connection(client);
        let (may_route, mut reads, mut answer) =
            (session.has_read_window(reads.len()), core::mem::take(reads), Vec::new());
        let read = self.host.router.next_read((self.engine, self.now), &mut reads, may_route, &mut answer);
        let has_read = read.is_some();
        match read {
            Some(Read::Answered(origin, group, id)) => {
                if !self.engine.leads(group) {
                    self.performer.note("a follower answered by read index");
                }
                self.finish(origin, Outcome::Done(id, answer));
            }
            Some(Read::Route(origin, task)) => self.route(origin, &task),
            None => {}
        }
        self.connection(client).reads = reads;
        has_read
    }

    fn route(&mut self, origin: Origin, task: &Task<'_>) {
        let is_split = self.host.router.table().is_split(task.group);
        let task =
            &match if is_split { self.host.router.admit(self.now, origin, task) } else { Admission::Ready(*task) } {
                Admission::Ready(task) => task,
                Admission::Held => return self.performer.note(super::workloads::cutovers::HELD),
                Admission::Fail(failure) => return self.fail(origin, task.effect(), failure),
                Admission::Gather => unreachable!("every request of a pipeline has a key"),
            };
        let path = |leader| path_to((self.performer.from.node, self.engine), &self.host.peers, leader, task.group);
        if let Some(action) = self.host.router.route(self.now, origin, task, path) {
            self.act(origin, task, action);
        }
    }

    fn unpark(&mut self) {
        let path = |leader, group| path_to((self.performer.from.node, self.engine), &self.host.peers, leader, group);
        for (origin, stored, action) in self.host.router.unpark(self.now, path) {
            self.act(origin, &stored.task(), action);
        }
    }

    fn act(&mut self, origin: Origin, task: &Task<'_>, action: Action<ReplicaId>) {
        // After a cutover it goes to another group than it was meant for.
        if let Origin::Client(client, sequence) = origin {
            self.connection(client).in_flight.insert(sequence, (task.group, task.effect()));
        }
        match action {
            Action::Execute => match self.host.router.begin_task(self.now, origin, Executor::Here, task) {
                Some(token) => {
                    let input = Input::Request(task.request(Token(token.0 | ROUTED)));
                    self.performer.perform(self.engine.handle(self.now, input), self.notices);
                    self.collect_replies();
                }
                None => self.fail(origin, task.effect(), Failure::Full),
            },
            Action::Forward(to, token) => {
                let Task { group, slot, level, after, .. } = *task;
                let frame = Frame::Request { token, target: (group, slot), bytes: task.bytes.to_vec(), level, after };
                self.performer.send_frame(to, frame);
            }
            Action::Reroute => self.route(origin, task),
            Action::Fail(failure) => self.fail(origin, task.effect(), failure),
        }
    }

    /// Ends the requests that the engine has answered.
    pub(super) fn collect_replies(&mut self) {
        for (token, end) in core::mem::take(&mut self.performer.routed) {
            let outcome = match end {
                End::Done(id, answer, _) => Outcome::Done(id, answer),
                End::Accepted(id, _) => Outcome::Accepted(id),
                End::Refused(Refusal::NotLeader { .. } | Refusal::NotHere { .. }) => Outcome::NotLeader,
                End::Refused(refusal) => Outcome::Refused(refusal.to_string()),
                End::Unknown(..) | End::Gone { .. } => Outcome::Unknown,
            };
            self.complete(Token(token.0 & !ROUTED), outcome);
        }
    }

    fn retry(&mut self, token: Token) {
        let retry_of = |origin| match origin {
            Origin::Client(client, _) if self.host.connections[&client].in_flight.len() == 1 => Retry::Always,
            Origin::Client(..) => Retry::InOrder,
            Origin::Peer(..) => Retry::Never,
        };
        match self.host.router.handle_not_leader(self.now, token, retry_of) {
            None => self.performer.note("a refused request was parked"),
            Some((request, Failure::Refused)) => self.finish(request.origin, Outcome::NotLeader),
            failed => self.fail_all(failed),
        }
    }

    fn complete(&mut self, token: Token, outcome: Outcome) {
        if matches!(outcome, Outcome::NotLeader) {
            self.retry(token);
        } else if let Some(request) = self.host.router.complete(token) {
            self.finish(request.origin, outcome);
        }
    }

    fn fail_all(&mut self, failed: impl IntoIterator<Item = (InFlight<Origin>, Failure)>) {
        failed.into_iter().for_each(|(request, failure)| self.fail(request.origin, request.effect, failure));
    }

    fn fail(&mut self, origin: Origin, effect: Effect, failure: Failure) {
        let outcome = match failure {
            Failure::Unanswered(_) if effect == Effect::Write => {
                self.performer.note("a forwarded write was not answered");
                Outcome::Unknown
            }
            Failure::NotLeader(_) => Outcome::NotLeader,
            Failure::Unanswered(_)
            | Failure::Unreachable
            | Failure::Full
            | Failure::Overtaken
            | Failure::Refused
            | Failure::NoSuccessor(_) => Outcome::Refused(format!("{failure:?}")),
        };
        self.finish(origin, outcome);
    }

    fn finish(&mut self, origin: Origin, outcome: Outcome) {
        let (client, sequence) = match origin {
            Origin::Peer(to, token) => return self.performer.send_frame(to, Frame::Reply(token, outcome)),
            Origin::Client(client, sequence) => (client, sequence),
        };
        let Connection { session, in_flight, .. } = self.connection(client);
        let (group, effect) = in_flight.remove(&sequence).expect("R1: a request ends once");
        session.end(effect);
        match (&outcome, effect) {
            (Outcome::Done(_, answer), Effect::None) => session.record_read(answer.len()),
            (Outcome::Done(id, _), Effect::Write) => session.record_write(sequence, group, *id, 0, true),
            (Outcome::Accepted(id), _) => session.record_write(sequence, group, *id, 0, false),
            (Outcome::NotLeader | Outcome::Refused(_) | Outcome::Unknown, _) => {}
        }
        self.performer.sent.push(Sent::Outcome { client, sequence, outcome });
    }
}

impl Performer<'_> {
    fn send_frame(&mut self, to: ReplicaId, frame: Frame) {
        let from = self.from;
        self.sent.push(self.links.carry(self.now, from, to).map_or(Sent::Lost, |(connection, arrivals)| {
            Sent::Frame(arrivals[0], Box::new(Carried { from, to, connection, frame }))
        }));
    }

    fn note(&mut self, what: &'static str) {
        self.sent.push(Sent::Note(what));
    }
}

/// A frame on its way.
pub(super) struct Carried {
    from: ReplicaId,
    to: ReplicaId,
    connection: u64,
    frame: Frame,
}

impl Sim {
    pub(super) fn arrive_frame(&mut self, Carried { from, to, connection, frame }: Carried) {
        if self.nodes[&to.node].incarnation == to.incarnation && self.links.delivers(from.node, to.node, connection) {
            self.deliver(to.node, Inbound::Frame(from, frame));
        }
    }
}
