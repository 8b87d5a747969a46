//! Clients that run one operation at a time on a few keys and record their history.
//!
//! Keys are strings (`t0`, `t1`, …: set, append, delete, read) or counters (`n0`, …: increment, delete, read). Every
//! written string is unique, so a read identifies the write that it saw.

use fastrand::Rng;

use super::LossGen;
use super::key::{Asked, KeyHistory, KeyOp, Seen};
use super::names::Names;
use super::plan::Plan;
use super::swarm::Feature;
use super::workloads::events::Producer;
use super::workloads::eviction::CacheClient;
use super::workloads::flushes::Flusher;
use super::workloads::leases::{Guest, GuestBook};
use super::workloads::machines::Caller;
use super::workloads::machines::trader::Trader;
use super::workloads::sessions::SessionHolder;
use super::workloads::tenants::{self, Tenant};
use super::workloads::transactions::{Commits, Transactor};
use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::group::Level;
use crate::group::output::{Outcome, Token};
use crate::machine::answer::Answer;
use crate::machine::command::{Command, Op};
use crate::testing::history::Operation;
use crate::util::flat::FlatMap;

/// One client.
#[derive(Debug)]
pub(super) struct Client {
    rng: Rng,
    number: u32,
    keys: u32,
    names: Names,
    operations: u32,
    /// Whether it only reads, if it runs the key workload.
    is_read_only: bool,
    in_flight: Option<InFlight>,
    /// The consistency level of its requests.
    level: Level,
    /// The node that last answered for each group.
    leaders: FlatMap<GroupId, NodeId>,
    /// Set if the client runs the lease workload instead of the key workload.
    guest: Option<Guest>,
    transactor: Option<Transactor>,
    producer: Option<Producer>,
    caller: Option<Caller>,
    trader: Option<Trader>,
    cache: Option<CacheClient>,
    flusher: Option<Flusher>,
    tenant: Option<Tenant>,
    pub(super) session: Option<SessionHolder>,
}

#[derive(Debug)]
struct InFlight {
    token: Token,
    key: String,
    asked: Asked,
    called: u64,
    is_read: bool,
    /// The node it was sent to, and for which group.
    node: NodeId,
    group: GroupId,
}

/// A request, ready to be sent.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) token: Token,
    pub(super) key: String,
    pub(super) command: Vec<u8>,
    pub(super) level: Level,
    pub(super) after: LogIndex,
    /// The cache that forwarded it to the leader, if any.
    pub(super) via: Option<NodeId>,
}

impl Request {
    /// Returns the command, if any node may answer it.
    pub(super) fn read_anywhere(&self) -> Option<Command<'_>> {
        let command = Command::decode(&self.command).expect("it was encoded here");
        (self.level == Level::Coherent && command.op.reads_keys()).then_some(command)
    }
}

/// What all clients saw, by key.
pub(super) type Histories = FlatMap<String, KeyHistory>;

impl Client {
    /// Creates the clients of a plan, numbered from 1.
    pub(super) fn all(plan: &Plan, seed: u64, rng: &mut Rng) -> Vec<Self> {
        let (mut all, names) = (Vec::new(), plan.names);
        let next = |all: &[Self]| u32::try_from(all.len() + 1).expect("few clients");
        for _ in 0..plan.clients {
            all.push(Self::new(next(&all), plan, rng.fork()));
        }
        for (guest, number) in Guest::all(plan).into_iter().zip(0..) {
            all.push(Self { guest: Some(guest), ..Self::new(next(&all), plan, Rng::with_seed(seed ^ number)) });
        }
        for _ in 0..plan.transactors {
            let (number, mut rng) = (next(&all), rng.fork());
            all.push(Self {
                transactor: Some(Transactor::new(number, plan, rng.fork())),
                ..Self::new(number, plan, rng)
            });
        }
        let own_rng = |number: u32| Rng::with_seed(seed << 8 | u64::from(number));
        for _ in 0..plan.producers {
            let (number, mut rng) = (next(&all), own_rng(next(&all)));
            all.push(Self { producer: Some(Producer::new(number, names, rng.fork())), ..Self::new(number, plan, rng) });
        }
        for _ in 0..plan.callers {
            let (number, mut rng) = (next(&all), own_rng(next(&all)));
            all.push(Self { caller: Caller::new(number, plan, rng.fork()), ..Self::new(number, plan, rng) });
        }
        for _ in 0..plan.eviction.map_or(0, |eviction| eviction.clients) {
            let (number, mut rng) = (next(&all), own_rng(next(&all)));
            all.push(Self { cache: Some(CacheClient::new(number, names, rng.fork())), ..Self::new(number, plan, rng) });
        }
        for position in 0..2 * usize::from(plan.has(Feature::Flushes)) {
            let (number, mut rng) = (next(&all), own_rng(next(&all)));
            let flusher = Some(Flusher::new(number, position, plan.has(Feature::ReadThrough), rng.fork()));
            all.push(Self { flusher, ..Self::new(number, plan, rng) });
        }
        for position in 0..plan.traders {
            let (number, mut rng) = (next(&all), own_rng(next(&all)));
            let trader = Some(Trader::new(position, plan, names, rng.fork()));
            all.push(Self { trader, ..Self::new(number, plan, rng) });
        }
        if plan.has(Feature::Sessions) {
            let (number, mut rng) = (next(&all), own_rng(next(&all)));
            all.push(Self { session: Some(SessionHolder::new(plan, rng.fork())), ..Self::new(number, plan, rng) });
        }
        for feature in tenants::FEATURES.into_iter().filter(|feature| plan.has(*feature)) {
            let (number, mut rng) = (next(&all), own_rng(next(&all)));
            all.push(Self { tenant: Some(Tenant::new(feature, names, rng.fork())), ..Self::new(number, plan, rng) });
        }
        all
    }

    pub(super) fn new(number: u32, plan: &Plan, rng: Rng) -> Self {
        Self {
            rng,
            number,
            keys: plan.keys,
            names: plan.names,
            operations: 0,
            is_read_only: plan.has(Feature::LeaseRaces) && number.is_multiple_of(2),
            in_flight: None,
            level: plan.level(),
            leaders: FlatMap::new(),
            guest: None,
            transactor: None,
            producer: None,
            caller: None,
            trader: None,
            cache: None,
            flusher: None,
            tenant: None,
            session: None,
        }
    }

    /// Switches to new keys, if it models them. Returns whether that abandoned a request.
    pub(super) fn begin_era(&mut self, plan: &Plan, names: Names) -> bool {
        match (&mut self.transactor, &mut self.producer, &mut self.caller) {
            (Some(transactor), ..) => transactor.begin_era(names),
            (_, Some(producer), _) => *producer = Producer::new(self.number, names, self.rng.fork()),
            (.., Some(caller)) => caller.begin_era(self.number, names),
            (None, None, None) if let Some(cache) = &mut self.cache => {
                *cache = CacheClient::new(self.number, names, self.rng.fork());
            }
            (None, None, None) if let Some(flusher) = &mut self.flusher => flusher.begin_era(),
            (None, None, None) if let Some(trader) = &mut self.trader => trader.begin_era(plan, names),
            (None, None, None) if let Some(tenant) = &mut self.tenant => tenant.begin_era(names, self.rng.fork()),
            (None, None, None) => return false,
        }
        self.in_flight.take().is_some()
    }

    pub(super) fn workload(&self) -> Feature {
        match (&self.guest, &self.transactor, &self.producer, &self.caller) {
            (Some(_), ..) => Feature::Leases,
            (_, Some(_), ..) => Feature::Transactions,
            (.., Some(_), _) => Feature::Events,
            (.., Some(_)) => Feature::Machines,
            (None, None, None, None) if self.flusher.is_some() => Feature::Transactions,
            (None, None, None, None) if self.trader.is_some() => Feature::Machines,
            (None, None, None, None) if self.session.is_some() => Feature::Leases,
            (None, None, None, None) if let Some(tenant) = &self.tenant => tenant.workload(),
            (None, None, None, None) => Feature::Strings,
        }
    }

    /// Whether the request in flight is a read.
    pub(super) fn is_reading(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|in_flight| in_flight.is_read)
    }

    /// Passes an outcome to a client that checks its own replies, unless it is a guest; returns the coverage point that it reaches.
    /// `at`: the true time, and the machine's version then.
    pub(super) fn check_answer(
        &mut self,
        outcome: &Outcome<'_>,
        at: (u64, u32),
        commits: &mut Commits,
    ) -> Option<&'static str> {
        let Outcome::Done { id, answer } = outcome else { return None };
        if let Some(producer) = &mut self.producer {
            return producer.hear(*id, answer);
        }
        if let Some(cache) = &mut self.cache {
            return cache.hear(answer);
        }
        if let Some(caller) = &mut self.caller {
            return caller.hear(at, answer);
        }
        if let Some(flusher) = &mut self.flusher {
            return flusher.hear(answer);
        }
        if let Some(trader) = &mut self.trader {
            return trader.hear(at.0, *id, answer);
        }
        if let Some(session) = &mut self.session {
            return session.hear(at.0, *id, answer);
        }
        if let Some(tenant) = &mut self.tenant {
            return tenant.hear(*id, answer);
        }
        self.transactor.as_mut()?.hear(at.0, *id, answer, commits)
    }

    /// Whether its writes wait for the database in database-first seeds.
    pub(super) fn waits_for_database(&self) -> bool {
        self.guest.is_none() && self.session.is_none() && self.tenant.is_none()
    }

    /// Whether it checks its own answers, instead of recording a history.
    pub(super) fn is_guest(&self) -> bool {
        self.guest.is_some()
            || self.transactor.is_some()
            || self.producer.is_some()
            || self.caller.is_some()
            || self.trader.is_some()
            || self.cache.is_some()
            || self.flusher.is_some()
            || self.session.is_some()
            || self.tenant.is_some()
    }

    pub(super) fn writes_strings(&self) -> bool {
        !self.is_guest() && !self.is_read_only
    }

    pub(super) fn is_waiting_for(&self, token: Token) -> bool {
        self.in_flight.as_ref().is_some_and(|in_flight| in_flight.token == token)
    }

    /// Begins an operation at `called`.
    pub(super) fn begin(&mut self, called: u64) -> Request {
        let number = self.rng.u32(..self.keys);
        let is_counter = number % 3 == 2;
        let key = self.names.key(&format!("{}{number}", if is_counter { 'n' } else { 't' }));
        let text = || format!("{}.{};", self.number, self.operations).into_bytes();
        let asked = match self.rng.u8(..10) {
            _ if self.is_read_only => Asked::Get,
            0..4 => Asked::Get,
            4 => Asked::Delete,
            _ if is_counter => Asked::Increment,
            5..8 => Asked::Set(text()),
            _ => Asked::Append(text()),
        };
        let is_waiting = self.rng.u8(..10) > 0;
        let is_waiting = is_waiting || asked == Asked::Get;
        let request = self.ask(called, key, asked);
        Request { level: if is_waiting { self.level } else { Level::Accepted }, ..request }
    }

    /// Begins the next request of a client that checks its own replies, at true time `now`.
    pub(super) fn visit(&mut self, now: u64, is_upgrading: bool, book: &mut GuestBook) -> Request {
        assert!(self.in_flight.is_none(), "one operation after another");
        self.operations += 1;
        let token = Token(u64::from(self.number) << 32 | u64::from(self.operations));
        let (key, command) = match (&self.transactor, &self.producer) {
            (Some(transactor), _) => transactor.next(),
            (None, Some(producer)) => producer.next(),
            (None, None) if let Some(caller) = &self.caller => caller.next(),
            (None, None) if let Some(trader) = &self.trader => trader.next(),
            (None, None) if let Some(cache) = &mut self.cache => cache.begin(),
            (None, None) if let Some(flusher) = &self.flusher => flusher.next(),
            (None, None) if let Some(session) = &mut self.session => session.next(now),
            (None, None) if let Some(tenant) = &mut self.tenant => tenant.next(is_upgrading),
            (None, None) => self.guest.as_mut().expect("only guests visit").next(&mut self.rng, self.number, now, book),
        };
        // Recorded as a read, so that it leaves no trace in the key histories.
        let (asked, node, group) = (Asked::Get, NodeId(0), GroupId(0));
        let is_read = !Command::decode(&command).expect("it was encoded here").op.is_write();
        self.in_flight = Some(InFlight { token, key: key.clone(), asked, called: 0, is_read, node, group });
        let level = if self.flusher.is_some() { self.level } else { Level::Commit };
        Request { token, key, command, level, after: LogIndex(0), via: None }
    }

    /// See [`Guest::put_off_renewal`].
    pub(super) fn put_off_renewal(&mut self, delay: u64) -> Option<u64> {
        self.guest.as_mut()?.put_off_renewal(&mut self.rng, delay)
    }

    /// Completes the request of a client that checks its own replies. After an unknown outcome it may retry.
    pub(super) fn end_visit(&mut self, now: u64, outcome: &Outcome<'_>, book: &mut GuestBook) {
        let Some(InFlight { node, group, .. }) = self.in_flight.take() else { return };
        let Outcome::Done { id, answer } = outcome else { return };
        self.leaders.insert(group, node);
        if let Some(guest) = &mut self.guest {
            guest.hear(self.number, *id, answer, now, book);
        }
    }

    /// Begins an operation on `key`.
    pub(super) fn ask(&mut self, called: u64, key: String, asked: Asked) -> Request {
        assert!(self.in_flight.is_none(), "one operation after another");
        self.operations += 1;
        let token = Token(u64::from(self.number) << 32 | u64::from(self.operations));
        let mut packed = Vec::new();
        let command = match &asked {
            Asked::Get => Command::new(Op::Get, key.as_bytes()),
            Asked::Set(text) => Command { value: text, ..Command::new(Op::Set, key.as_bytes()) },
            Asked::Append(text) => Command { value: text, ..Command::new(Op::Append, key.as_bytes()) },
            Asked::Increment => Command { number: 1, ..Command::new(Op::Increment, key.as_bytes()) },
            Asked::Delete => {
                crate::machine::command::push_item(&mut packed, key.as_bytes());
                Command { value: &packed, ..Command::new(Op::Delete, b"") }
            }
        };
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        let (is_read, node, group) = (asked == Asked::Get, NodeId(0), GroupId(0));
        self.in_flight = Some(InFlight { token, key: key.clone(), asked, called, is_read, node, group });
        Request { token, key, command: bytes, level: self.level, after: LogIndex(0), via: None }
    }

    /// Completes the operation in flight with a reply from loss generation `loss_gen`. Returns whether it is known to
    /// have taken effect.
    pub(super) fn end(
        &mut self,
        returned: u64,
        outcome: &Outcome<'_>,
        loss_gen: LossGen,
        histories: &mut Histories,
    ) -> bool {
        let (index, seen) = match outcome {
            Outcome::Done { id, answer } => (id.index, seen(answer)),
            // A refused operation has no effect.
            Outcome::Refused(_) => {
                self.in_flight = None;
                return false;
            }
            Outcome::Accepted { id } | Outcome::Unknown { id } => {
                self.lose(loss_gen, Some(id.index), histories);
                return false;
            }
        };
        let InFlight { key, asked, called, node, group, .. } =
            self.in_flight.take().expect("an operation is under way");
        // The node that answers a read at this level need not lead.
        if asked != Asked::Get || self.level != Level::Coherent {
            self.leaders.insert(group, node);
        }
        let op = KeyOp { asked, seen: Some(seen) };
        histories.entry(key).or_default().answer(loss_gen, index, Operation { op, called, returned: Some(returned) });
        true
    }

    /// Records that the operation in flight gets no reply. It takes effect, if at all, no later than loss generation
    /// `latest`, and at `index` if that is known.
    pub(super) fn lose(&mut self, latest: LossGen, index: Option<LogIndex>, histories: &mut Histories) {
        let Some(InFlight { key, asked, called, .. }) = self.in_flight.take() else { return };
        if asked != Asked::Get {
            let op = KeyOp { asked, seen: None };
            histories.entry(key).or_default().leave_open(latest, index, Operation { op, called, returned: None });
        }
    }

    /// Drops the operation in flight, which was never sent.
    pub(super) fn give_up(&mut self) {
        self.in_flight = None;
    }

    /// Records that the operation in flight was sent to `node`. The leader of `group` is unknown until the reply.
    pub(super) fn sent_to(&mut self, node: NodeId, group: GroupId) {
        if let Some(in_flight) = &mut self.in_flight {
            (in_flight.node, in_flight.group) = (node, group);
        }
        self.leaders.remove(&group);
    }

    /// Returns the node that answered the last operation on `group`.
    pub(super) fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.get(&group).copied()
    }

    /// Returns the token of the operation in flight if it was sent to `node`.
    pub(super) fn token_at(&self, node: NodeId) -> Option<Token> {
        self.in_flight.as_ref().filter(|in_flight| in_flight.node == node).map(|in_flight| in_flight.token)
    }

    /// Returns the group of an operation, if it is the one in flight.
    pub(super) fn group_of(&self, token: Token) -> Option<GroupId> {
        self.in_flight.as_ref().filter(|in_flight| in_flight.token == token).map(|in_flight| in_flight.group)
    }

    /// Returns the key and call time of the operation in flight.
    pub(super) fn call(&self) -> Option<(&str, u64)> {
        self.in_flight.as_ref().map(|in_flight| (in_flight.key.as_str(), in_flight.called))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }
}

fn seen(answer: &[u8]) -> Seen {
    match Answer::read(answer).expect("the engine writes whole answers").0 {
        Answer::Ok => Seen::Ok,
        Answer::Nil => Seen::Nil,
        Answer::Int(number) => Seen::Number(number),
        Answer::Bulk(text) => Seen::Text(text.to_vec()),
        other @ (Answer::Word(_) | Answer::Error(_) | Answer::Array { .. } | Answer::Map { .. }) => {
            panic!("an answer to something else: {other:?}")
        }
    }
}
