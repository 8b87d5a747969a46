//! The swarm's `leased machines`: a [tenant](crate::testing::sim::workloads::tenants) with a [book](super::book), and a state machine
//! for its market. It checks that
//! - an input or a transition aborts a bet that watches its name, and an event without a transition does not;
//! - two users with the same request id each get their input applied once, and their own reply on a retry;
//! - a consumer group gets and acknowledges each event of the book without the token, which an input and a trim need.

use core::time::Duration;
use std::collections::VecDeque;

use fastrand::Rng;

use super::book::{Book, Order, Totals, stream_of};
use crate::base::feature::UpgradeStage;
use crate::base::ids::EntryId;
use crate::machine::answer::Answer;
use crate::machine::application::{ApplicationId, Contents};
use crate::machine::automaton::{Chart, MachineVerb, Occurrence, Rule};
use crate::machine::caller::attribute;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::custom::{Call, Machine};
use crate::machine::extension::transaction::Transaction;
use crate::machine::watches::{self, WatchList};
use crate::testing::collections::{command, texts};
use crate::testing::sim::workloads::tenure::{Proof, Tenure};

pub(in crate::testing::sim) const SOMETIMES: [&str; 5] = [TRANSITION_SEEN, INPUT_SEEN, TAKEN, ID_SHARED, CONSUMED];
const TRANSITION_SEEN: &str = "a transition aborted a transaction";
const INPUT_SEEN: &str = "an input aborted a transaction";
const TAKEN: &str = "a transaction that watched a machine committed";
const ID_SHARED: &str = "two users had the same request id";
const CONSUMED: &str = "a consumer group read a leased machine's stream";

const USERS: [Option<&str>; 3] = [None, Some("ann"), Some("bob")];
const EVENTS_PER_ORDER: u64 = 2;

#[derive(Debug)]
pub(in crate::testing::sim::workloads) struct Bettor {
    rng: Rng,
    steps: VecDeque<Step>,
    /// Names the request ids, except those of orders.
    steps_done: u32,
    /// The request id of all orders of a round.
    round: u32,
    input_count: u64,
    /// The number of the last event that the group has acknowledged.
    acknowledged: u64,
    watch: Option<Watch>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Define,
    CreateGroup,
    Watch(Watched),
    Transition,
    /// An event for which the market has no rule.
    Noise,
    /// `number` counts the inputs. A retry repeats the step.
    Order {
        user: Option<&'static str>,
        number: u64,
    },
    Bet,
    Unwatch,
    Consume,
    Acknowledge,
    /// Without the token.
    StrayOrder,
    StrayTrim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Watched {
    Market,
    Book,
}

#[derive(Clone, Copy, Debug)]
struct Watch {
    of: Watched,
    seen: EntryId,
    is_registered: bool,
    is_changed: bool,
}

impl Watched {
    fn key(self, tenure: &Tenure) -> String {
        tenure.key(if self == Self::Market { "market" } else { "book" })
    }
}

impl Bettor {
    pub(in crate::testing::sim::workloads) fn new(rng: Rng) -> Self {
        let steps = [Step::Define, Step::Order { user: None, number: 1 }, Step::CreateGroup].into();
        Self { rng, steps, steps_done: 0, round: 0, input_count: 0, acknowledged: 0, watch: None }
    }

    /// Whether its market and its book exist. A node refuses the first order until it knows feature version 7.
    pub(in crate::testing::sim::workloads) fn is_set_up(&self) -> bool {
        self.input_count > 0
    }

    /// Returns the command of the current step.
    pub(in crate::testing::sim::workloads) fn next(&self, tenure: &Tenure) -> Vec<u8> {
        let [market, book] = [Watched::Market, Watched::Book].map(|it| it.key(tenure));
        let (stream, id) = (stream_of(&book), request_id(&book, &format!("step{}", self.steps_done)));
        let on_market = |verb: MachineVerb, value: &[u8]| {
            let write = Command { flags: Flags(verb as u8), value, ..Command::new(Op::Machine, market.as_bytes()) };
            tenure.encode(Proof::Current, Some(&id), write)
        };
        let without_token = |line: String| tenure.encode(Proof::Absent, Some(&id), command(&line).command());
        let watched = || self.watch.map(|watch| (watch.of.key(tenure), watch.seen)).expect("it watches");
        match self.steps[0] {
            Step::Define => on_market(MachineVerb::Define, &chart()),
            Step::Transition => on_market(MachineVerb::Apply, &occurrence(b"toggle")),
            Step::Noise => on_market(MachineVerb::Apply, &occurrence(b"noise")),
            Step::Order { user, .. } => {
                let sent = order(tenure, Proof::Current, &request_id(&book, &format!("order{}", self.round)));
                let sent = Command::decode(&sent).expect("encoded just now");
                attribute(&sent, user, UpgradeStage::Finalized).expect("its id gets a scope")
            }
            Step::StrayOrder => order(tenure, Proof::Absent, &id),
            Step::Watch(of) => watches::request([of.key(tenure).as_bytes()]).as_bytes().to_vec(),
            Step::Bet => {
                let (mut transaction, (name, seen), bet) = (Transaction::default(), watched(), tenure.key("bet"));
                transaction.watch(name.as_bytes(), seen);
                transaction.push(&Command { value: b"1", ..Command::new(Op::Set, bet.as_bytes()) });
                tenure.encode(Proof::Current, Some(&id), transaction.build().command())
            }
            Step::Unwatch => {
                let (name, seen) = watched();
                WatchList::default().with([name.as_bytes()], seen).release().as_bytes().to_vec()
            }
            Step::CreateGroup => without_token(format!("xgroup|create {stream} g 0")),
            Step::Consume => without_token(format!("xreadgroup GROUP g c STREAMS {stream} >")),
            Step::Acknowledge => without_token(format!("xack {stream} g {}", self.unacknowledged().join(" "))),
            Step::StrayTrim => without_token(format!("xtrim {stream} MAXLEN 0")),
        }
    }

    /// Handles the answer of entry `id`; returns which of [`SOMETIMES`] it reaches.
    ///
    /// # Panics
    /// If it breaks one of the rules above.
    pub(in crate::testing::sim::workloads) fn hear(&mut self, id: EntryId, answer: &[u8]) -> Option<&'static str> {
        let head = Answer::read(answer).expect("the engine writes whole answers").0;
        let (mut reached, is_error) = (None, matches!(head, Answer::Error(_)));
        match (self.steps.pop_front().expect("a step is under way"), head) {
            (Step::StrayOrder | Step::StrayTrim, _) if Proof::Absent.is_refused_by(head) => {}
            (Step::Noise, _) | (Step::CreateGroup | Step::Unwatch, Answer::Ok) => {}
            (Step::Define, _) if !is_error => {}
            (Step::Transition, _) if !is_error => self.record_change(Watched::Market),
            (Step::Watch(of), _) if !is_error => {
                let registered = watches::registered_at(answer);
                let (seen, is_registered) = (registered.unwrap_or(id), registered.is_some());
                self.watch = Some(Watch { of, seen, is_registered, is_changed: false });
            }
            (Step::Order { user, number }, Answer::Bulk(reply)) => {
                let totals: Totals = postcard::from_bytes(reply).expect("a book replies with its totals");
                assert_eq!((totals.user.as_deref(), totals.inputs), (user, number), "the reply to another order");
                reached = (number < self.input_count).then_some(ID_SHARED);
                if number > self.input_count {
                    self.input_count = number;
                    self.record_change(Watched::Book);
                }
            }
            (Step::Bet, Answer::Nil) => reached = self.check_abort(id),
            (Step::Bet, Answer::Array { .. }) => {
                assert!(self.watch.is_some_and(|watch| !watch.is_changed), "{id} missed a change: {self:?}");
                reached = Some(TAKEN);
            }
            (Step::Consume, _) if !is_error => {
                // The name of the stream comes first. Each event has its id, its number and its padding.
                let ids: Vec<String> = texts(answer).into_iter().skip(1).step_by(3).collect();
                assert_eq!(ids, self.unacknowledged(), "the group lost or repeated events at {id}");
            }
            (Step::Acknowledge, Answer::Int(count)) => {
                self.acknowledged += count.unsigned_abs();
                assert!(self.unacknowledged().is_empty(), "only {count} events were pending: {self:?}");
                reached = Some(CONSUMED);
            }
            (step, _) => panic!("{step:?} got {} at {id}: {self:?}", answer.escape_ascii()),
        }
        self.steps_done += 1;
        if self.steps.is_empty() {
            self.plan_round();
        }
        reached
    }

    fn record_change(&mut self, of: Watched) {
        self.watch.iter_mut().for_each(|watch| watch.is_changed |= watch.of == of);
    }

    /// A book also changes by its deferred steps, and a watch without a record may abort for other reasons.
    fn check_abort(&self, id: EntryId) -> Option<&'static str> {
        let Watch { of, is_registered, is_changed, .. } = self.watch?;
        assert!(is_changed || !is_registered || of == Watched::Book, "{id} aborted for nothing: {self:?}");
        is_changed.then_some(if of == Watched::Market { TRANSITION_SEEN } else { INPUT_SEEN })
    }

    fn unacknowledged(&self) -> Vec<String> {
        (self.acknowledged + 1..=self.input_count * EVENTS_PER_ORDER).map(|number| format!("{number}-0")).collect()
    }

    fn plan_round(&mut self) {
        self.round += 1;
        let (rng, steps, mut users) = (&mut self.rng, &mut self.steps, USERS);
        steps.push_back(Step::Watch(if rng.bool() { Watched::Market } else { Watched::Book }));
        let others = [Step::Transition, Step::Transition, Step::Noise, Step::StrayOrder, Step::StrayTrim];
        steps.extend((0..rng.u8(..3)).map(|_| others[rng.usize(..others.len())]));
        if rng.bool() {
            rng.shuffle(&mut users);
            let [first, second] =
                [0, 1].map(|at| Step::Order { user: users[at], number: self.input_count + 1 + at as u64 });
            steps.extend([first, second, first, Step::Consume, Step::Acknowledge]);
        }
        steps.extend([Step::Bet, Step::Unwatch]);
    }
}

fn request_id(key: &str, id: &str) -> Vec<u8> {
    let id = ApplicationId::encode(key.as_bytes(), id.as_bytes(), Contents::default(), Duration::from_secs(3600));
    id.expect("the id is short")
}

fn order(tenure: &Tenure, proof: Proof, id: &[u8]) -> Vec<u8> {
    let order = Order { event_count: EVENTS_PER_ORDER, padding_bytes: 0, timer: None, lease: None };
    let (key, input) = (Watched::Book.key(tenure), postcard::to_vec(&order).expect("plain data"));
    tenure.encode(proof, Some(id), Call::new(key.as_bytes(), Book::NAME, &input).encode().command())
}

/// Encodes the definition of a market that `toggle` suspends and opens.
fn chart() -> Vec<u8> {
    let (mut rules, mut chart) = (Vec::new(), Vec::new());
    for (from, to) in [(&b"open"[..], &b"shut"[..]), (b"shut", b"open")] {
        Rule { from, event: b"toggle", to, action: b"", above: None, below: None, count: 0 }.push_into(&mut rules);
    }
    Chart::new(b"open", &rules).encode(&mut chart);
    chart
}

fn occurrence(event: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Occurrence { event, value: None, at_ns: 7 }.encode(&mut bytes);
    bytes
}
