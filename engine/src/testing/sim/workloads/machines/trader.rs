//! The swarm's `machine streams`: a client that calls its own [book](super::book) as several users, holds the lease that the book
//! watches, and reads its output and its journal. It retries each request until it gets a reply.
//!
//! Each input must be applied once, with its user and its events, and a read after its reply must see those events. The position of a
//! query is the number of events that its reply counts.

use core::time::Duration;

use fastrand::Rng;

use super::archivist::Archivist;
use super::book::{Book, Order, Totals};
use super::consumer::{self, Consumer};
use super::deadlines::Deadlines;
use super::loader::{self, Loader};
use super::replayer::Replayer;
use super::session::{LeaseRequest, Session};
use crate::base::feature::UpgradeStage;
use crate::base::ids::EntryId;
use crate::machine::answer::Answer;
use crate::machine::caller::attribute;
use crate::machine::custom::{Call, Machine};
use crate::testing::collections::byte_strings;
use crate::testing::sim::Sim;
use crate::testing::sim::names::Names;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;

#[derive(Debug)]
pub(in crate::testing::sim) struct Trader {
    position: u32,
    key: String,
    rng: Rng,
    request: Request,
    /// The book's last reply.
    known: Totals,
    consumer: Consumer,
    /// The entry of the last order, if that had events.
    filled_at: Option<EntryId>,
    deadlines: Deadlines,
    session: Session,
    replayer: Replayer,
    /// Takes the place of the replayer.
    archivist: Option<Box<Archivist>>,
    has_journal: bool,
    has_upgrade: bool,
    may_deviate: bool,
}

#[derive(Debug)]
enum Request {
    /// With its user.
    Order(Order, Option<&'static str>),
    Query,
    QueryWithPosition,
    Load(Loader),
    Events,
    Journal,
    Lease(LeaseRequest),
}

impl Trader {
    pub(in crate::testing::sim) fn new(position: u32, plan: &Plan, names: Names, mut rng: Rng) -> Self {
        let key = key_of(position, names);
        let lease = format!("{key}:session");
        let may_deviate = position == 0 && plan.has(Feature::DeviatingInstances);
        Self {
            position,
            key,
            request: Request::draw_order(&lease, &mut rng),
            has_journal: rng.bool() && !may_deviate,
            archivist: (rng.u8(..4) > 0).then(|| Box::new(Archivist::new(rng.fork()))),
            rng,
            known: Totals::default(),
            consumer: if position > 0 { Consumer::following() } else { Consumer::default() },
            filled_at: None,
            deadlines: Deadlines::new(plan),
            session: Session::new(lease),
            replayer: Replayer::Start,
            has_upgrade: plan.has(Feature::Upgrade),
            may_deviate,
        }
    }

    /// Switches to a new instance.
    pub(in crate::testing::sim) fn begin_era(&mut self, plan: &Plan, names: Names) {
        *self = Self::new(self.position, plan, names, self.rng.fork());
    }

    /// Returns the routing key and the command of the current request.
    pub(in crate::testing::sim) fn next(&self) -> (String, Vec<u8>) {
        let command = match &self.request {
            Request::Order(order, user) => return (self.key.clone(), self.encode_call(order, *user)),
            Request::Lease(request) => return (self.session.name().to_owned(), self.session.encode(*request)),
            Request::Query => Call::query(self.key.as_bytes(), Book::NAME, b"").encode(),
            Request::QueryWithPosition => Call::query(self.key.as_bytes(), Book::NAME, b"").with_positions().encode(),
            Request::Load(loader) => return (self.key.clone(), loader.encode(&self.key)),
            Request::Journal if let Some(archivist) = &self.archivist => archivist.encode(&self.key),
            Request::Events => self.consumer.read(&self.key),
            Request::Journal => self.replayer.encode(&self.key),
        };
        (self.key.clone(), command.as_bytes().to_vec())
    }

    /// Handles the answer of entry `id` at true time `now`, and returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks a rule.
    pub(in crate::testing::sim) fn hear(&mut self, now: u64, id: EntryId, answer: &[u8]) -> Option<&'static str> {
        if self.must_retry(answer) {
            return None;
        }
        if let Request::Load(loader) = &mut self.request {
            return loader.hear(answer).then(|| self.request = self.draw()).map(|()| loader::LOADED);
        }
        let reached = match &self.request {
            Request::Order(order, user) => {
                let new = totals_of(answer);
                assert_eq!(new.user.as_deref(), *user, "{} saw another user", self.key);
                self.filled_at = (order.event_count > 0).then_some(id);
                let fired = self.deadlines.check_input(now, order, &new);
                (self.known.inputs, self.known.events) = (self.known.inputs + 1, self.known.events + order.event_count);
                self.advance(new).or(fired)
            }
            Request::Query => {
                let new = totals_of(answer);
                self.deadlines.check_query(&new);
                self.advance(new)
            }
            Request::QueryWithPosition => {
                let [reply, _, position] = byte_strings(answer)[..] else { panic!("{}", answer.escape_ascii()) };
                let new: Totals = postcard::from_bytes(reply).expect("a book replies with its totals");
                assert_eq!(position, format!("{}-0", new.events).as_bytes(), "a wrong position for {new:?}");
                self.deadlines.check_query(&new);
                self.advance(new)
            }
            Request::Load(_) => None,
            Request::Journal if let Some(archivist) = &mut self.archivist => archivist.hear(answer, self.known.inputs),
            Request::Events => {
                let reached = self.consumer.hear(answer);
                // A new leader lacks events if its own instance has a fault.
                if !self.may_deviate {
                    assert!(!self.consumer.is_behind(&self.known), "a read missed answered events: {self:?}");
                }
                reached.map(|point| if self.filled_at == Some(id) { consumer::AHEAD } else { point })
            }
            Request::Journal => self.replayer.hear(answer, if self.may_deviate { 0 } else { self.known.inputs }),
            Request::Lease(request) => {
                self.session.hear(*request, (id, answer), &self.known);
                None
            }
        };
        self.request = self.draw();
        reached
    }

    /// Checks the book's reply against the last one, to which the input has been added.
    fn advance(&mut self, new: Totals) -> Option<&'static str> {
        let ordered = |it: &Totals| (it.inputs, it.events - it.fired - it.lease_ends);
        assert_eq!(ordered(&new), ordered(&self.known), "an input of {} was lost or applied twice", self.key);
        assert!(new.wall_ns >= self.known.wall_ns, "the wall time went back: {new:?}, {self:?}");
        assert!(!self.consumer.is_ahead(&new), "the stream has events that the state lacks: {new:?}, {self:?}");
        let known = core::mem::replace(&mut self.known, new);
        self.session.check(&known, &self.known)
    }

    fn must_retry(&self, answer: &[u8]) -> bool {
        let Some((Answer::Error(text), _)) = Answer::read(answer) else { return false };
        self.may_deviate && (text.starts_with(b"MACHINEFAULT") || text.starts_with(b"FROZEN"))
    }

    fn draw(&mut self) -> Request {
        match self.rng.u8(..16) {
            6 if !self.may_deviate => Request::QueryWithPosition,
            // A load would leave a gap in the journal.
            11 if !self.may_deviate && !self.has_journal && self.rng.u8(..3) == 0 => {
                Request::Load(Loader::new(self.rng.u64(..)))
            }
            0..6 => Request::draw_order(self.session.name(), &mut self.rng),
            6..8 => Request::Query,
            8..11 => Request::Lease(self.session.draw(&mut self.rng)),
            11..13 if self.has_journal => Request::Journal,
            _ => Request::Events,
        }
    }

    fn encode_call(&self, order: &Order, user: Option<&str>) -> Vec<u8> {
        let (input, mut buffer, mut bytes) = (postcard::to_vec(order).expect("plain data"), Vec::new(), Vec::new());
        // Keys with one hash tag share their request ids.
        let id = format!("{}.{}", self.key, self.known.inputs);
        let call = Call::new(self.key.as_bytes(), Book::NAME, &input).with_id(id.as_bytes(), Duration::from_secs(3600));
        let command = call.expect("the id is short").command(&mut buffer);
        command.encode_into(&mut bytes);
        let upgrade = if self.has_upgrade { UpgradeStage::Pending } else { UpgradeStage::Finalized };
        attribute(&command, user, upgrade).unwrap_or(bytes)
    }
}

impl Request {
    fn draw_order(lease: &str, rng: &mut Rng) -> Self {
        // The events of a burst take more than one log entry, but its record in the journal fits one.
        let (event_count, padding_bytes) = if rng.u8(..100) == 0 { (120, 60) } else { (rng.u64(..4), rng.usize(..20)) };
        let timer = rng.bool().then(|| (rng.u64(..8), (MS / 4) << rng.u8(..11)));
        let order = Order { event_count, padding_bytes, timer, lease: rng.bool().then(|| lease.to_owned()) };
        Self::Order(order, [None, Some("ann"), Some("bob")][rng.usize(..3)])
    }
}

impl Sim {
    /// Whether every event has reached its stream, though no client reads any more.
    pub(super) fn are_events_emitted(&self) -> bool {
        let keys = (0..self.plan.traders).map(|position| key_of(position, self.era));
        keys.filter(|key| !self.deviant.is_frozen(key)).all(|key| {
            let answer = self.peek_at_leader(&key, &Call::query(key.as_bytes(), Book::NAME, b"").encode());
            if let Some((Answer::Error(text), _)) = Answer::read(&answer)
                && String::from_utf8_lossy(text).contains(loader::FROZEN)
            {
                return true;
            }
            let is_absent = matches!(Answer::read(&answer), Some((Answer::Nil, _)));
            let totals = if is_absent { Totals::default() } else { totals_of(&answer) };
            let mut consumer = Consumer::default();
            let events = self.peek_at_leader(&key, &consumer.read(&key));
            consumer.hear(&events);
            assert!(!consumer.is_ahead(&totals), "the stream of {key} is ahead of {totals:?}: {consumer:?}");
            !consumer.is_behind(&totals)
        })
    }
}

pub(super) fn key_of(position: u32, names: Names) -> String {
    names.key(&format!("book{position}"))
}

fn totals_of(answer: &[u8]) -> Totals {
    let Some((Answer::Bulk(reply), _)) = Answer::read(answer) else { panic!("a book got {}", answer.escape_ascii()) };
    postcard::from_bytes(reply).expect("a book replies with its totals")
}
