//! The leader's event loop, driven one turn at a time by the host or by a [`Cluster`]'s thread.
//!
//! ```text
//! submit: append                             ──▶ appends to each follower, if they are idle or a batch is full
//! turn: what was submitted                   ──▶ appends to each follower
//!       is there anything? read the clock
//!       acknowledgements of each follower    ──▶ commit, apply, complete
//!       requests of each port                ──▶ append
//!       end of the turn                      ──▶ one append to each follower, completions, wake who sleeps
//! ```
//!
//! [`Cluster`]: super::Cluster
//!
//! # Time and units
//! The clock is read once per turn, at the first submission or when work is found. Input that arrives during the turn
//! is handled with that time. In a networked cluster this could let a paused leader serve a read under an expired
//! lease. It is safe here because the replicas pause together and there is no failover.
//!
//! # Bounds
//! A turn takes at most [`BATCHES_PER_TURN`] request batches from each port. It polls each follower at most twice, for
//! up to [`ANSWERS_PER_TURN`] messages.

use core::time::Duration;
use std::sync::Arc;
use std::time;

use super::clock;
use super::codec;
use super::connect::{Connector, connect};
use super::control::{Inbox, NodeStatus, Query, Worker};
use super::followers;
use super::handle::Handle;
use super::idle::Bed;
use super::link::{Inlet, Outlet};
use super::multicast::Multicast;
use super::pipeline::{
    Answered, Completion, Pipeline, RequestError, SubmitError, slot_for, time_left, with_resolved_time,
};
use super::port::{Incoming, Port, Taken, read_requests};
use super::reader::Reader;
use crate::base::ids::{NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::engine::{Engine, Input};
use crate::group::output::{Outcome, Output, Outputs, Token};
use crate::group::{GroupState, Level, Request};
use crate::machine::command::Command;
use crate::protocol::entry::padded_len;

/// Batches of requests of one port that a turn takes.
const BATCHES_PER_TURN: usize = 2;
/// Messages of one follower that a turn takes.
const ANSWERS_PER_TURN: usize = 256;
/// Submitted writes that are sent together, so that the followers store one batch while the leader appends the next.
const WRITES_PER_BATCH: u32 = 64;
/// Turns between checks of the inbox and for dropped clients.
const TURNS_PER_INBOX_CHECK: u32 = 64;
/// Idle turns between clock reads.
const TURNS_PER_CLOCK: u32 = 16;
/// How long a cluster that stops waits for its followers to apply everything.
const FOLLOWER_APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A control request to the leader's thread.
#[derive(Debug)]
pub(super) enum Ask {
    Attach(Box<Port>),
    Query(Query),
    Stop,
}

impl From<Query> for Ask {
    fn from(query: Query) -> Self {
        Self::Query(query)
    }
}

/// The leader of an embedded cluster, driven by the host's own thread.
///
/// The followers have their thread as always. The host calls [`Driver::turn`] in its loop. What it submits with
/// [`Driver::submit`] is in the leader's log when that returns, without a hop between threads; other threads submit
/// through a [`Driver::pipeline`] or a [`Driver::handle`].
///
/// ```
/// # use quorate_engine::embed::Cluster;
/// # use quorate_engine::machine::command::{Command, Op};
/// let mut driver = Cluster::builder().build_driven()?;
/// driver.submit(7, Command { value: b"100.25", ..Command::new(Op::Set, b"px:ACME") })?;
/// let mut is_done = false;
/// while !is_done {
///     if !driver.turn(|completion| is_done = completion.tag == 7 && completion.result.is_ok()) {
///         std::thread::yield_now();
///     }
/// }
/// assert!(driver.stop().digests_agree());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Driver {
    engine: Engine,
    reader: Reader,
    me: NodeId,
    peers: Vec<Peer>,
    /// Where polling starts, so that a turn that ends early starves no peer.
    first_peer: usize,
    outlet: Multicast,
    /// Indexed by the port number in a token.
    ports: Vec<Option<Port>>,
    host: Host,
    followers: Worker<followers::Ask, Vec<NodeStatus>>,
    followers_bed: Arc<Bed>,
    inbox: Arc<Inbox<Ask>>,
    bed: Arc<Bed>,
    connector: Connector,
    turns: u32,
    empty_turns: u32,
    is_stopping: bool,
    has_stopped: bool,
}

/// What the driving thread has submitted itself.
#[derive(Debug, Default)]
struct Host {
    /// Requests that were not completed.
    taken: Taken,
    /// The clock at the first submission since the last turn.
    now: Option<Instant>,
    /// Writes that were submitted since the followers were last sent any.
    unsent: u32,
    /// The command that is being submitted, encoded.
    command: Vec<u8>,
}

/// What a [`Driver`] is made of.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) engine: Engine,
    pub(super) reader: Reader,
    pub(super) me: NodeId,
    pub(super) peers: Vec<Peer>,
    pub(super) outlet: Outlet,
    pub(super) followers: Worker<followers::Ask, Vec<NodeStatus>>,
    pub(super) followers_bed: Arc<Bed>,
    pub(super) inbox: Arc<Inbox<Ask>>,
    pub(super) bed: Arc<Bed>,
    pub(super) connector: Connector,
}

/// One follower as the leader reaches it.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) replica: ReplicaId,
    pub(super) inlet: Inlet,
}

/// The final state of a stopped cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stopped {
    /// The final status of each replica, leader first. Its digests include the instances of state machines.
    pub nodes: Vec<NodeStatus>,
}

impl Stopped {
    /// Whether all replicas had applied the same entries and had come to the same state.
    #[must_use]
    pub fn digests_agree(&self) -> bool {
        let Some((leader, followers)) = self.nodes.split_first() else { return false };
        let is_equal = |follower: &NodeStatus| {
            let pairs = leader.groups.iter().zip(&follower.groups);
            pairs.fold(leader.groups.len() == follower.groups.len(), |is_equal, (one, two)| {
                is_equal && (one.group, one.applied, one.digest) == (two.group, two.applied, two.digest)
            })
        };
        followers.iter().all(is_equal)
    }
}

impl Driver {
    pub(super) fn new(parts: Parts) -> Self {
        let Parts { engine, reader, me, peers, outlet, followers, followers_bed, inbox, bed, connector } = parts;
        let mut driver = Self {
            engine,
            reader,
            me,
            outlet: Multicast::new(outlet, peers.iter().map(|peer| peer.replica).collect()),
            peers,
            first_peer: 0,
            ports: Vec::new(),
            host: Host::default(),
            followers,
            followers_bed,
            inbox,
            bed,
            connector,
            turns: 0,
            empty_turns: 0,
            is_stopping: false,
            has_stopped: false,
        };
        let now = clock::now();
        for peer in &driver.peers {
            // The outputs stay queued until the end of the first turn.
            let _ = driver.engine.handle(now, Input::PeerConnected(peer.replica));
        }
        // Each group serves once its first entry is committed. The followers are already running.
        while !driver.is_serving() {
            if !driver.turn(|_| {}) {
                std::thread::yield_now();
            }
        }
        driver
    }

    // ---- the host's side ----

    /// Submits a command: a write is appended at once, and leaves for the followers by the next [`Driver::turn`]. Its
    /// completion is handed to a later turn, and carries `tag`, which need not be unique.
    ///
    /// Commands submitted here to one group are executed in their order; a read sees the writes before it.
    ///
    /// Cost: copies a plain `SET` once and any other command twice, and reads the clock if it is the first since the
    /// last turn. No allocation in the long run.
    ///
    /// # Errors
    /// `Busy` if [`Builder::in_flight_max`](super::Builder::in_flight_max) is reached: run a turn and retry.
    /// `Malformed` if the command is invalid. Nothing is submitted on error.
    #[inline]
    pub fn submit(&mut self, tag: u32, command: Command<'_>) -> Result<(), SubmitError> {
        let command = with_resolved_time(command);
        let Self { engine, host, connector, .. } = self;
        if host.taken.all as usize >= connector.in_flight_max {
            return Err(SubmitError::Busy);
        }
        let slot = slot_for(&command)?;
        let is_write = command.op.is_write();
        let (token, group) = (token(HOST, is_write, tag), connector.map.group_of(slot));
        let now = *host.now.get_or_insert_with(clock::now);
        if engine.try_append_set(now, (token, group, slot), &command).is_none() {
            host.command.clear();
            command.encode_into(&mut host.command);
            let after = host.taken.read_after(is_write);
            let request = Request { token, group, slot, command: &host.command, level: Level::Commit, after };
            // The outputs stay queued until the end of the turn.
            let _ = engine.handle(now, Input::Request(request));
        }
        host.taken.add(is_write);
        host.unsent += u32::from(is_write);
        if is_write && (host.taken.all == 1 || host.unsent >= WRITES_PER_BATCH) {
            host.unsent = 0;
            self.perform(now, |engine| engine.send_appended(now), |_| unreachable!("sending completes no request"));
        } else if is_write {
            self.outlet.announce(padded_len(command.encoded_len()));
        }
        Ok(())
    }

    /// Runs one turn without blocking, and calls `complete` for each finished request that was submitted to this
    /// driver.
    ///
    /// Returns whether it did work that may lead to more. A turn that completes the last request in flight may leave
    /// its remaining work to the next turn.
    ///
    /// Cost: one load per port and follower when idle; otherwise one clock read for the whole turn.
    pub fn turn(&mut self, mut complete: impl FnMut(Completion<'_>)) -> bool {
        self.turns = self.turns.wrapping_add(1);
        if self.turns.is_multiple_of(TURNS_PER_INBOX_CHECK) {
            self.run_housekeeping();
        }
        if self.outlet.take_drained() {
            let now = self.host.now.unwrap_or_else(clock::now);
            for peer in &self.peers {
                let _ = self.engine.handle(now, Input::PeerReady(peer.replica));
            }
        }
        if let Some(now) = self.host.now.take() {
            if self.engine.wakes_at().0.is_some_and(|alarm_at| alarm_at <= now) {
                // The host may have slept. A follower whose answer is queued must not be found overdue.
                (0..self.peers.len()).for_each(|peer| _ = self.take_answers(now, peer));
            }
            // The followers start on what was submitted while the leader looks at its inputs.
            self.host.unsent = 0;
            self.end_turn(now, &mut complete);
            if self.has_input() {
                self.take_inputs(now, complete);
            }
            return true;
        }
        let has_input = self.has_input();
        if !has_input {
            self.empty_turns = self.empty_turns.wrapping_add(1);
            if !self.empty_turns.is_multiple_of(TURNS_PER_CLOCK) && !self.engine.has_work() {
                return false;
            }
        }
        let now = clock::now();
        let mut has_work = has_input || self.engine.has_work();
        if !has_work {
            let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
            let (alarm_at, wake_at) = self.engine.wakes_at();
            if !is_due(wake_at) {
                return false;
            }
            has_work = is_due(alarm_at);
        }
        self.take_inputs(now, complete);
        has_work || self.engine.has_work()
    }

    /// Returns how many requests that were submitted here are not completed.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.host.taken.all as usize
    }

    /// Returns a pipeline, for another thread.
    #[must_use]
    pub fn pipeline(&mut self) -> Pipeline {
        let (port, pipeline) = connect(&self.connector);
        self.attach(port);
        pipeline
    }

    /// Returns a handle, for another thread.
    #[must_use]
    pub fn handle(&mut self) -> Handle {
        let (port, handle) = self.connector.desk();
        self.attach(port);
        handle
    }

    /// Returns a reader, for any thread: see [`Cluster::reader`](super::Cluster::reader).
    #[must_use]
    pub fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// Returns the status of each replica, leader first.
    ///
    /// Cost: allocates, and waits for the followers' thread.
    #[must_use]
    pub fn status(&self) -> Vec<NodeStatus> {
        let mut nodes = vec![NodeStatus { node: self.me, groups: self.engine.status() }];
        nodes.extend(self.followers.inbox.request_status().recv().unwrap_or_default());
        nodes
    }

    /// Completes all accepted requests, waits for the followers to apply everything, and joins their thread.
    ///
    /// Requests that were not yet accepted fail with [`RequestError::Stopped`]. Outstanding completions of
    /// [`Driver::submit`] are discarded; to receive them, first run turns until nothing is in flight.
    #[must_use = "it says whether the replicas agree"]
    pub fn stop(mut self) -> Stopped {
        self.end_requests();
        self.await_followers();
        let mut nodes = vec![NodeStatus::last(self.me, &self.engine)];
        nodes.extend(self.followers.stop().unwrap_or_default());
        Stopped { nodes }
    }

    /// Completes all accepted requests and closes the ports.
    fn end_requests(&mut self) {
        self.inbox.close();
        self.is_stopping = false;
        let now = self.host.now.take().unwrap_or_else(clock::now);
        self.take_requests(now);
        self.end_turn(now, |_| {});
        // Accept no more requests. Those already accepted complete or time out.
        self.is_stopping = true;
        while self.engine.has_waiters() || self.engine.has_work() {
            self.engine.refuse_lines();
            // Deliver the refusals now: without waiters there may be no other turn before the ports close.
            self.end_turn(clock::now(), |_| {});
            self.turn_or_yield();
        }
        self.ports.drain(..).flatten().for_each(Port::close);
        self.has_stopped = true;
    }

    // ---- the thread of a cluster ----

    /// Returns the inbox of the followers' thread.
    pub(super) fn followers(&self) -> &Arc<Inbox<followers::Ask>> {
        &self.followers.inbox
    }

    /// Drives until it is asked to stop.
    pub(super) fn run(mut self) -> Stopped {
        let mut empty_turns = 0;
        while !self.is_stopping {
            if self.turn(|_| {}) {
                empty_turns = 0;
                continue;
            }
            empty_turns += 1;
            if self.rest(empty_turns) {
                self.run_housekeeping();
            }
        }
        self.stop()
    }

    fn rest(&self, empty_turns: u32) -> bool {
        let timeout = || {
            let now = clock::now();
            self.engine.wake_at().map(|at| at.since(now))
        };
        let has_work = || {
            let is_owing = |port: &Port| port.is_owing() || port.requests.is_abandoned();
            // Stay awake while the link is full, because draining it triggers no wake-up.
            self.has_input()
                || self.outlet.is_busy()
                || !self.inbox.is_empty()
                || self.ports.iter().flatten().any(is_owing)
        };
        self.bed.rest(empty_turns, timeout, has_work)
    }

    // ---- turns ----

    #[inline]
    fn has_input(&self) -> bool {
        self.peers.iter().any(|peer| !peer.inlet.is_empty())
            || (!self.is_stopping && self.ports.iter().flatten().any(Port::has_request))
    }

    #[inline]
    fn take_inputs(&mut self, now: Instant, mut complete: impl FnMut(Completion<'_>)) {
        let (first, was_waiting) = (self.first_peer, self.in_flight() > 0);
        for peer in (first..self.peers.len()).chain(0..first) {
            if self.take_answers(now, peer) {
                // One acknowledgement commits a write: its completion need not wait for the rest of the turn.
                self.perform(now, |engine| Some(engine.flush()), &mut complete);
                if was_waiting && self.in_flight() == 0 && self.ports.iter().all(Option::is_none) {
                    // The only client can submit now. The next turn does the rest while the followers store that.
                    self.first_peer = peer + 1;
                    return;
                }
            }
        }
        self.take_requests(now);
        self.end_turn(now, complete);
    }

    /// Returns whether the peer had any.
    fn take_answers(&mut self, now: Instant, peer: usize) -> bool {
        let (engine, Peer { replica, inlet }) = (&mut self.engine, &mut self.peers[peer]);
        let count = inlet.poll(ANSWERS_PER_TURN, |record| {
            let (_, envelope) = codec::read(record, *replica).expect("links carry what the codec wrote");
            // Here and below: the outputs stay queued until they are performed.
            let _ = engine.handle(now, Input::Message(envelope));
        });
        count > 0
    }

    fn take_requests(&mut self, now: Instant) {
        if self.is_stopping {
            return;
        }
        let Self { engine, ports, .. } = self;
        for (number, port) in ports.iter_mut().enumerate() {
            let Some(port) = port.as_mut().filter(|port| port.is_served()) else { continue };
            let Port { requests, taken, .. } = port;
            let mut handle = |incoming: Incoming<'_>| {
                let after = taken.read_after(incoming.is_write);
                taken.add(incoming.is_write);
                let request = Request {
                    token: token(number, incoming.is_write, incoming.tag),
                    group: incoming.group,
                    slot: incoming.slot,
                    command: incoming.command,
                    level: Level::Commit,
                    after,
                };
                let _ = engine.handle(now, Input::Request(request));
            };
            requests.poll(BATCHES_PER_TURN, |record| read_requests(record, &mut handle));
        }
    }

    #[inline]
    fn end_turn(&mut self, now: Instant, complete: impl FnMut(Completion<'_>)) {
        self.perform(now, |engine| Some(engine.end_turn(now)), complete);
        self.ports.iter_mut().flatten().for_each(Port::end_turn);
    }

    #[inline]
    fn perform(
        &mut self,
        now: Instant,
        outputs: impl FnOnce(&mut Engine) -> Option<Outputs<'_>>,
        mut complete: impl FnMut(Completion<'_>),
    ) {
        let Self { engine, peers, outlet, ports, host, followers_bed, .. } = self;
        let mut sent = None;
        let Some(mut outputs) = outputs(engine) else { return };
        while let Some((token, id, answer)) = outputs.take_answer() {
            deliver((host, ports), token, &Outcome::Done { id, answer }, &mut complete);
        }
        let mut batch = outlet.batch();
        for output in outputs {
            match output {
                Output::Send { to, group, epoch, message } => {
                    sent = Some(group);
                    batch.send(to, (group, epoch), message);
                }
                Output::Reply { token, outcome } => deliver((host, ports), token, &outcome, &mut complete),
                // An embedded cluster has no consistent core or subscribers, and reports its state through `status`.
                Output::Notify(_) | Output::Ask { .. } | Output::Publish { .. } => {}
            }
        }
        let has_lost = batch.finish();
        if let Some(group) = sent {
            followers_bed.wake();
            engine.prefetch_next_entries(group);
        }
        if has_lost {
            for peer in peers {
                let _ = engine.handle(now, Input::PeerBusy(peer.replica));
            }
        }
    }

    // ---- rarely ----

    /// Handles control requests and removes the ports of dropped clients.
    #[cold]
    fn run_housekeeping(&mut self) {
        while let Some(ask) = self.inbox.take() {
            match ask {
                Ask::Attach(port) => self.attach(*port),
                Ask::Query(query) => query.answer(core::iter::once((self.me, &self.engine))),
                Ask::Stop => self.is_stopping = true,
            }
        }
        for place in &mut self.ports {
            if let Some(port) = place {
                port.end_turn();
                if port.is_over() {
                    *place = None;
                }
            }
        }
    }

    fn attach(&mut self, port: Port) {
        match self.ports.iter().position(Option::is_none) {
            Some(free) => self.ports[free] = Some(port),
            None => self.ports.push(Some(port)),
        }
    }

    fn is_serving(&self) -> bool {
        self.engine.status().iter().all(|group| group.state == GroupState::Serving)
    }

    fn turn_or_yield(&mut self) {
        if !self.turn(|_| {}) {
            std::thread::yield_now();
        }
    }

    /// Runs turns until the followers have applied everything or the timeout expires.
    #[expect(clippy::disallowed_methods, reason = "only how long a stop may take is measured by it")]
    fn await_followers(&mut self) {
        let deadline = time::Instant::now() + FOLLOWER_APPLY_TIMEOUT;
        let applied = |groups: &NodeStatus| groups.groups.iter().map(|group| group.applied).collect::<Vec<_>>();
        while time_left(deadline).is_some() {
            let nodes = self.status();
            if nodes.len() <= self.peers.len() || nodes.iter().all(|node| applied(node) == applied(&nodes[0])) {
                return;
            }
            for _ in 0..TURNS_PER_INBOX_CHECK {
                self.turn_or_yield();
            }
        }
    }
}

/// Completes outstanding requests even if the host never called `stop`.
impl Drop for Driver {
    fn drop(&mut self) {
        if !self.has_stopped && !std::thread::panicking() {
            self.end_requests();
        }
    }
}

/// Passes an outcome to the port that its request came from, or to the host.
#[inline(always)]
fn deliver(
    (host, ports): (&mut Host, &mut [Option<Port>]),
    token: Token,
    outcome: &Outcome<'_>,
    complete: &mut impl FnMut(Completion<'_>),
) {
    let (number, is_write, tag) = parts_of(token);
    if number == HOST {
        host.taken.remove(is_write);
        return complete(Completion { tag, result: result_of(outcome) });
    }
    ports[number].as_mut().expect("a port stays until its requests are completed").complete(tag, is_write, outcome);
}

const TAG_BITS: u32 = 32;
/// Stands for the number of a port in tokens of what the driving thread has submitted.
const HOST: usize = (1 << (u64::BITS - TAG_BITS - 1)) - 1;

/// Returns the token of a request: the number of its port, whether it is a write, its tag.
#[inline]
fn token(port: usize, is_write: bool, tag: u32) -> Token {
    Token((port as u64) << (TAG_BITS + 1) | u64::from(is_write) << TAG_BITS | u64::from(tag))
}

#[inline]
#[expect(clippy::cast_possible_truncation, reason = "the parts that `token` put together")]
const fn parts_of(token: Token) -> (usize, bool, u32) {
    ((token.0 >> (TAG_BITS + 1)) as usize, token.0 >> TAG_BITS & 1 != 0, token.0 as u32)
}

#[inline]
fn result_of<'a>(outcome: &Outcome<'a>) -> Result<Answered<'a>, RequestError> {
    match *outcome {
        Outcome::Done { id, answer } => Ok(Answered { id, bytes: answer }),
        Outcome::Accepted { id } => Ok(Answered { id, bytes: &[] }),
        Outcome::Unknown { id } => Err(RequestError::Unknown { id }),
        Outcome::Refused(refusal) => Err(RequestError::Refused(refusal)),
    }
}
