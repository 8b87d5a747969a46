//! The simulator's [`Host`]: it serves [pipelines](super::workloads::pipelines) at any node, as the daemon serves RESP
//! connections, and carries forwarded requests over the simulated connections.

use core::time::Duration;
use std::collections::VecDeque;

use super::caches::Caches;
use super::node::{Performer, Sent};
use super::workloads::pipelines::CHAIN_REFUSED;
use super::workloads::pipelines::failovers::{ANSWERED_BY_RECEIPT, RESENT};
use super::workloads::versions::Asked;
use super::workloads::workers::FIRST_WORKER;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::group::Level;
use crate::group::output::{Output, Token};
use crate::machine::collections;
use crate::machine::command::Command;
use crate::shard::router::{Effect, Message, ReadQueue, Retry, Session, StoredTask, Task};
use crate::shard::{
    Arrival, BrokenChains, Chain, Changed, Failed, Host, Order, Position, Published, Response, Shard, Source, versions,
};
use crate::testing::sim::Sim;
use crate::testing::sim::node::Inbound;
use crate::util::flat::FlatMap;

/// How often a node polls waiting requests.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A request of a pipeline.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) client: usize,
    pub(super) sequence: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) level: Level,
    pub(super) chain: Chain,
    /// Whether the client caches the answer.
    pub(super) is_tracked: bool,
    /// Whether its connection has set `CLIENT ORDERED ON`: it begins when all earlier requests have been answered.
    pub(super) is_ordered: bool,
    /// Of a blocking command: its parts for other slots, and when its client leaves.
    pub(super) later_parts: Vec<Vec<u8>>,
    pub(super) leaves_after_ns: Option<u64>,
}

/// An owned [`Response`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done(Position, Vec<u8>),
    Accepted(Position),
    Failed(Failed),
}

/// What shards send each other.
#[derive(Clone, Debug)]
pub(super) enum Frame {
    Request(Token, StoredTask, Chain),
    Reply(Token, Outcome),
    Message(Vec<u8>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Client(usize, u64),
    /// A client with one request at a time.
    Single(Token),
    Versioned(Asked),
    /// With the number of its connection: a process that resumes uses its tokens again.
    Peer((ReplicaId, u64), Token, Chain),
}

/// The connections of one node.
#[derive(Default)]
pub(super) struct Connections {
    clients: FlatMap<usize, Connection>,
    peers: FlatMap<NodeId, (ReplicaId, u64)>,
    opened: u64,
    /// The peers whose connection has ended, which the node has yet to handle.
    closing: Vec<NodeId>,
    caches: Caches,
    pub(super) reported: super::workloads::relays::Reported,
    pub(super) subscriber: super::workloads::messages::Subscriber,
}

#[derive(Default)]
struct Connection {
    session: Session,
    reads: ReadQueue<Origin>,
    input: VecDeque<Operation>,
    /// Each with the time at which it began, and its chain.
    in_flight: FlatMap<u64, (Effect, Instant, Chain)>,
    leaves_at: Option<u64>,
}

impl Connections {
    pub(super) fn open(&mut self, peer: ReplicaId) {
        self.opened += 1;
        self.peers.insert(peer.node, (peer, self.opened));
    }

    /// Keeps the replies to what has arrived so far off the next connection.
    pub(super) fn begin_close(&mut self, peer: NodeId) {
        self.closing.push(peer);
    }

    pub(super) fn close(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
        if let Some(at) = self.closing.iter().position(|it| *it == peer) {
            self.closing.swap_remove(at);
        }
    }

    fn is_open(&self, connection: (ReplicaId, u64)) -> bool {
        self.peers.get(&connection.0.node) == Some(&connection) && !self.closing.contains(&connection.0.node)
    }

    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let may_go_on =
            |it: &Connection| it.in_flight.is_empty() && it.input.front().is_some_and(|next| next.is_ordered);
        if self.clients.values().any(may_go_on) {
            return Some(now);
        }
        let is_waiting = self.clients.values().any(|it| it.in_flight.len() + it.input.len() > 0);
        earlier(is_waiting.then(|| now.saturating_add(POLL_INTERVAL)), self.caches.wake_at())
    }

    fn client(&mut self, client: usize) -> &mut Connection {
        self.clients.entry(client).or_default()
    }
}

impl Outcome {
    fn of(response: &Response<'_>) -> Self {
        match response.clone() {
            Response::Done(at, answer) => Self::Done(at, answer.to_vec()),
            Response::Accepted(at) => Self::Accepted(at),
            Response::Failed(failed) => Self::Failed(failed),
        }
    }

    pub(super) fn response(&self) -> Response<'_> {
        match self {
            Self::Done(at, answer) => Response::Done(*at, answer),
            Self::Accepted(at) => Response::Accepted(*at),
            Self::Failed(failed) => failed.clone().into(),
        }
    }
}

impl Performer<'_> {
    pub(super) fn receive_operations(&mut self, shard: &mut Shard<Origin>, operations: &[Operation]) {
        let client = operations[0].client;
        for operation in operations {
            if let Some(refusal) = self.refuse_before_upgrade(&operation.bytes) {
                self.sent.push(Sent::Outcome { client, sequence: operation.sequence, outcome: Outcome::of(&refusal) });
            } else {
                self.connections.client(client).input.push_back(operation.clone());
            }
        }
        self.serve(shard, client);
    }

    pub(super) fn receive_frame(&mut self, shard: &mut Shard<Origin>, from: ReplicaId, frame: &Frame) {
        match frame {
            Frame::Request(token, stored, chain) => {
                let connection = self.connections.peers[&from.node];
                shard.engine_mut().prefer_follower(from.node);
                shard.submit(self, Origin::Peer(connection, *token, *chain), &stored.task());
            }
            Frame::Reply(token, outcome) => {
                let had_parked = shard.router().has_parked();
                shard.handle_response(self, *token, &outcome.response());
                if !had_parked && shard.router().has_parked() {
                    self.note("a refused request was parked");
                }
            }
            Frame::Message(bytes) => {
                let command = Command::check(bytes).expect("shards send valid commands");
                match Message::decode(&command).expect("it was sent as a message") {
                    Message::ReadIndexQuery(query) => {
                        let reply = shard.answer_read_index(self, from.node, query);
                        self.send_query(from, &reply);
                    }
                    Message::ReadIndexReply(reply) => shard.receive_read_index(reply),
                    Message::Relay(bytes) => shard.receive_relay(self, from.node, bytes),
                    Message::Eviction(bytes) => shard.receive_eviction(self.clock, bytes),
                    other @ (Message::Leaders { .. }
                    | Message::HostQuery { .. }
                    | Message::Feed(_)
                    | Message::Abridged) => {
                        panic!("only a host or a client sends {other:?}")
                    }
                }
            }
        }
    }

    /// Continues all pipelines.
    pub(super) fn serve_all(&mut self, shard: &mut Shard<Origin>) {
        for client in self.connections.clients.keys().copied().collect::<Vec<_>>() {
            self.serve(shard, client);
        }
        if shard.router().has_held() {
            self.note(super::workloads::cutovers::HELD);
        }
    }

    /// Invalidates the clients' caches at the end of a turn, and checks them.
    pub(super) fn review_caches(&mut self, shard: &Shard<Origin>) {
        if shard.is_following() {
            let followed = shard.table().groups().filter(|group| shard.receives_changes(self, *group)).collect();
            if self.connections.caches.end_turn(self.clock, shard, followed) {
                self.note("a client's cache was invalidated");
            }
        }
    }

    fn serve(&mut self, shard: &mut Shard<Origin>, client: usize) {
        while self.read_now(shard, client).is_some()
            || self.begin_next(shard, client).is_some()
            || self.answer_reads(shard, client)
        {}
    }

    /// Answers a connection's next request at once, if it is a plain read at its leader and no reply is owed.
    fn read_now(&mut self, shard: &mut Shard<Origin>, client: usize) -> Option<()> {
        let Connection { session, input, in_flight, .. } = self.connections.clients.get(&client)?;
        let read = input.front().filter(|read| read.level == Level::Commit && !read.is_tracked)?;
        if in_flight.keys().next().is_some() || !shard.may_read_now(session) {
            return None;
        }
        let (sequence, origin) = (read.sequence, Origin::Client(client, read.sequence));
        let slot = slot_of(Command::decode(&read.bytes).expect("a command").routing_key());
        let part = (shard.own_group(slot, &read.bytes)?, slot, &read.bytes[..]);
        let response = shard.read_now(&*self, origin, core::iter::once(part))?;
        let Connection { session, input, in_flight, .. } = self.connections.client(client);
        input.pop_front();
        session.begin(Effect::None);
        in_flight.insert(sequence, (Effect::None, self.clock, Chain::NONE));
        self.respond(origin, Effect::None, &response);
        self.note("a leader answered a read at once");
        Some(())
    }

    /// Begins a connection's next request, unless it has to wait.
    fn begin_next(&mut self, shard: &mut Shard<Origin>, client: usize) -> Option<()> {
        let Connection { session, reads, input, in_flight, leaves_at } = self.connections.client(client);
        let Operation { sequence, bytes, level, chain, is_tracked, later_parts, leaves_after_ns, .. } =
            input.front().filter(|next| !next.is_ordered || in_flight.is_empty())?.clone();
        let slot = slot_of(Command::decode(&bytes).expect("a command").routing_key());
        let task = Task { level, ..Task::new(shard.table().group_of(slot), slot, &bytes) };
        let oldest = in_flight.keys().next().map_or(sequence, |oldest| *oldest);
        let arrival = Arrival {
            sequence,
            oldest,
            is_pipelined: input.len() > 1,
            is_direct: is_tracked,
            may_log: !is_tracked && client < FIRST_WORKER,
            ..Arrival::default()
        };
        let order = shard.order((session, reads), &arrival, &task, [(slot, &bytes[..])].into_iter())?;
        input.pop_front();
        session.begin(task.effect());
        in_flight.insert(sequence, (task.effect(), self.clock, chain));
        let origin = Origin::Client(client, sequence);
        match order {
            Order::Queue => shard.queue_read(self.clock, reads, (origin, sequence), (slot, &bytes), true),
            Order::Log => shard.submit_logged(self, origin, &task),
            Order::Submit(_) if let Some(timeout) = collections::timeout_of(&task.command) => {
                *leaves_at = leaves_after_ns.map(|ns| self.now + ns);
                let later = later_parts.iter().map(|bytes| Task::new(task.group, task.slot, bytes));
                shard.block(self, origin, &[task].into_iter().chain(later).collect::<Vec<_>>(), timeout);
            }
            Order::Submit(floor) => {
                let task = Task { after: session.read_after(floor, shard.table(), task.group), ..task };
                if is_tracked {
                    self.connections.caches.begin_read(shard, (client, sequence), task.command.key);
                }
                shard.submit(self, origin, &task);
            }
        }
        Some(())
    }

    /// Makes a pass over a connection's queued reads. Returns whether it took any.
    fn answer_reads(&mut self, shard: &mut Shard<Origin>, client: usize) -> bool {
        shard.begin_reads();
        let has_answered = self.answer_read(shard, client);
        while has_answered && self.answer_read(shard, client) {}
        has_answered
    }

    fn answer_read(&mut self, shard: &mut Shard<Origin>, client: usize) -> bool {
        let Connection { session, reads, .. } = self.connections.client(client);
        let (may_submit, mut reads) = (session.has_read_window(reads.len()), core::mem::take(reads));
        let answered = shard.answer_read(self, &mut reads, may_submit);
        self.connections.client(client).reads = reads;
        if let (Some(1..), Some(Sent::Outcome { outcome: Outcome::Done(at, _), .. })) = (answered, self.sent.last())
            && !shard.engine().leads(at.group)
        {
            self.note("a follower answered by read index");
        }
        answered.is_some()
    }

    fn send_frame(&mut self, to: ReplicaId, frame: Frame) {
        let from = self.from;
        let group = match &frame {
            Frame::Request(_, task, _) => Some(task.task().group),
            Frame::Reply(_, Outcome::Done(at, _) | Outcome::Accepted(at)) => Some(at.group),
            Frame::Reply(_, Outcome::Failed(_)) | Frame::Message(_) => None,
        };
        self.sent.push(self.links.carry(self.now, (from, to), group).map_or(Sent::Lost, |(connection, arrivals)| {
            Sent::Frame(arrivals[0], Box::new(Carried { from, to, connection, frame }))
        }));
    }

    fn note(&mut self, what: &'static str) {
        self.sent.push(Sent::Note(what));
    }
}

impl Host<Origin> for Performer<'_> {
    type Link = ReplicaId;

    fn now(&self) -> Instant {
        self.clock
    }

    fn wall_clock_ns(&self) -> u64 {
        self.now
    }

    fn answer_bytes_max(&self) -> usize {
        usize::MAX
    }

    fn link_to(&self, node: NodeId, _: GroupId) -> Option<ReplicaId> {
        self.connections.peers.get(&node).map(|(peer, _)| *peer)
    }

    fn is_congested(&self, _: ReplicaId) -> bool {
        false
    }

    fn forward(&mut self, to: ReplicaId, token: Token, task: &Task<'_>) -> bool {
        self.forward_chained(to, token, task, Chain::NONE)
    }

    fn forward_chained(&mut self, to: ReplicaId, token: Token, task: &Task<'_>, chain: Chain) -> bool {
        self.send_frame(to, Frame::Request(token, StoredTask::of(&Task { hops: task.hops + 1, ..*task }), chain));
        true
    }

    fn send_query(&mut self, to: ReplicaId, query: &Command<'_>) {
        let mut bytes = Vec::new();
        query.encode_into(&mut bytes);
        self.send_frame(to, Frame::Message(bytes));
    }

    // They are retried in every turn.
    fn retry_reads(&mut self) {}

    fn perform(&mut self, output: Output<'_>) {
        self.perform_output(output);
    }

    fn perform_versions(&mut self, output: versions::Output) {
        self.sent.push(Sent::Versions(self.from, output));
    }

    fn respond(&mut self, origin: Origin, _: Effect, response: &Response<'_>) {
        let outcome = Outcome::of(response);
        let (client, sequence) = match origin {
            Origin::Single(token) => return self.respond_single(token, response),
            Origin::Versioned(asked) => return self.sent.push(Sent::Versioned(asked, outcome)),
            Origin::Peer(connection, ..) if !self.connections.is_open(connection) => return,
            Origin::Peer((to, _), token, _) => return self.send_frame(to, Frame::Reply(token, outcome)),
            Origin::Client(client, sequence) => (client, sequence),
        };
        let Connection { session, in_flight, .. } = self.connections.client(client);
        let (effect, began, _) = in_flight.remove(&sequence).expect("a request ends once");
        session.end(effect);
        response.record(session, sequence, effect);
        self.connections.caches.end_read(self.clock, (client, sequence), response);
        if let Response::Failed(Failed { code: crate::shard::Code::LeaderLost, text, .. }) = response {
            let is_early = self.outage_min.is_some_and(|min| self.clock.since(began) < min);
            assert!(!(is_early && text.contains("did not answer")), "{text}, after {:?}", self.clock.since(began));
            self.note("a forwarded write was not answered");
        } else if outcome == Outcome::Failed(BrokenChains::refusal()) {
            self.note(CHAIN_REFUSED);
        }
        self.sent.push(Sent::Outcome { client, sequence, outcome });
    }

    fn retry_policy(&self, origin: Origin) -> Retry {
        match origin {
            Origin::Client(client, _) if self.connections.clients[&client].in_flight.len() == 1 => Retry::Always,
            Origin::Single(_) | Origin::Versioned(_) => Retry::Always,
            Origin::Client(..) | Origin::Peer(..) => Retry::InOrder,
        }
    }

    fn connection_of(&self, origin: Origin) -> crate::shard::router::Connection {
        let Origin::Client(client, _) = origin else { return None };
        u32::try_from(client + 1).ok()?.try_into().ok()
    }

    fn chain_of(&self, origin: Origin) -> Chain {
        match origin {
            Origin::Client(client, sequence) => self.connections.clients[&client].in_flight[&sequence].2,
            Origin::Peer(.., chain) => chain,
            Origin::Single(_) | Origin::Versioned(_) => Chain::NONE,
        }
    }

    fn is_forwarded(&self, origin: Origin) -> bool {
        matches!(origin, Origin::Peer(..))
    }

    // Pipelines never use the leases that they ask for.
    fn has_left(&self, origin: Origin, _: bool) -> bool {
        let leaves_at = |client| self.connections.clients[&client].leaves_at;
        matches!(origin, Origin::Client(client, _) if client < FIRST_WORKER || leaves_at(client).is_some_and(|at| at <= self.now))
    }

    fn changed(&mut self, changed: &Changed<'_>) {
        self.connections.caches.record_change(self.clock, changed);
        self.connections.reported.record(changed);
        self.sent.extend(changed.key.map(|_| Sent::Changed(changed.at.0)));
    }

    fn deliver_message(&mut self, message: &Published<'_>) {
        self.connections.subscriber.record_message(message);
    }

    fn miss_messages(&mut self, group: GroupId) {
        self.connections.subscriber.record_gap(group);
    }

    // Their reads make the shard publish values, which other threads then read.
    fn is_other_cpu(&self, origin: Origin) -> bool {
        matches!(origin, Origin::Single(_))
    }

    fn count_resent(&mut self, was_executed: bool) {
        self.note(if was_executed { ANSWERED_BY_RECEIPT } else { RESENT });
    }

    fn count(&mut self, source: Source) {
        if source == Source::Follower {
            self.note("a follower answered a read");
        }
    }
}

/// A frame in flight.
pub(super) struct Carried {
    from: ReplicaId,
    to: ReplicaId,
    connection: u64,
    frame: Frame,
}

impl Carried {
    /// Returns it as its receiver's input, whatever becomes of its connection.
    pub(super) fn to_inbound(&self) -> Inbound {
        Inbound::Frame(self.from, self.frame.clone())
    }
}

impl Sim {
    pub(super) fn arrive_frame(&mut self, Carried { from, to, connection, frame }: Carried) {
        if let Frame::Request(_, stored, _) = &frame {
            self.upgrade.check_understood(stored.task().bytes);
        }
        if self.nodes[&to.node].incarnation == to.incarnation && self.links.delivers(from.node, to.node, connection) {
            self.deliver(to.node, Inbound::Frame(from, frame));
        }
    }
}
