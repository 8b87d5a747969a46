//! Runs the sequencer and the polling client's window against a real state machine, over a network with seeded faults.
//!
//! Each write appends its number to a key, so the key's value is the order in which the writes took effect.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use quorate_engine::ids::{EntryId, Epoch, GroupId, LogIndex};
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::application::{ApplicationId, Contents};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::state::State;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::LogTime;

use super::super::write::WriteOptions;
use super::*;
use crate::blocking::{Value, response_of};
use crate::lanes::{Lane, Link};
use crate::window::Window;
use crate::wire::{self, Body, BodyLimits, RefusalCode, Stage};
use crate::{Backoff, Completion, Outcome, Submission, Token, UnknownCause};

const TIMEOUT: Duration = Duration::from_millis(200);
const STEP: Duration = Duration::from_micros(500);
const WINDOW: usize = 16;
const WRITES: u32 = 150;
/// The first two share a slot, and so an order.
const KEYS: [&[u8]; 3] = [b"{a}", b"{a}other", b"b"];

/// Whether the client may read the clock of a partition, without which a write gets neither an id nor a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Clocks {
    Readable,
    Denied,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Faults {
    None,
    Refusals,
    /// Also lost and late requests, lost replies, outages and callers that leave.
    All,
}

#[derive(Debug, Default)]
struct Record {
    key: &'static [u8],
    has_left: Cell<bool>,
    ended: RefCell<Option<Ended>>,
}

impl Caller for Rc<Record> {
    fn is_waiting(&self) -> bool {
        !self.has_left.get()
    }

    fn finish(self, ended: Ended) {
        assert_eq!(self.ended.replace(Some(ended)), None);
    }
}

struct World {
    random: fastrand::Rng,
    faults: Faults,
    clocks: Clocks,
    now: Instant,
    sequencer: Sequencer<Rc<Record>>,
    window: Window,
    records: Vec<Rc<Record>>,
    /// Requests on their way, with their request numbers.
    in_transit: VecDeque<(u64, Vec<u8>)>,
    in_transit_len_max: usize,
    /// Requests that a stalled node passes on at some time, without a reply.
    stalled: Vec<Vec<u8>>,
    outage_until: Instant,
    group: Group,
}

struct Group {
    state: State,
    last: LogIndex,
    /// The numbers of the writes, in the order in which they took effect.
    effects: Vec<u32>,
}

impl Group {
    fn apply(&mut self, now: Instant, request: &[u8]) -> Vec<u8> {
        let (command, mut answer) = (Command::check(request).unwrap(), Vec::new());
        let (key, time) = (command.routing_key(), LogTime(now.0));
        let before = self.value(key).len();
        self.last = self.last.next();
        let id = EntryId { epoch: Epoch(1), index: self.last };
        self.state.apply(id, slot_of(key), time, &command, &mut AnswerSink::into(&mut answer));
        let added = self.value(key).split_off(before);
        self.effects.extend(added.first_chunk().copied().map(u32::from_le_bytes));
        answer
    }

    fn value(&self, key: &[u8]) -> Vec<u8> {
        let mut answer = Vec::new();
        self.state.read(LogTime(0), &Command::new(Op::Get, key), &mut AnswerSink::into(&mut answer));
        if let Some((Answer::Bulk(value), _)) = Answer::read(&answer) { value.to_vec() } else { Vec::new() }
    }
}

fn slots() -> SlotMap {
    SlotMap::new(1).unwrap()
}

impl World {
    fn run(seed: u64, faults: Faults, clocks: Clocks) -> Self {
        let state = State::new(slots().slots_of(GroupId(0)));
        let mut world = Self {
            random: fastrand::Rng::with_seed(seed),
            faults,
            clocks,
            now: Instant(1),
            sequencer: Sequencer::new(RequestIds::new(slots(), TIMEOUT, [[1; 16], [2; 16]]), WINDOW),
            window: Window::new(WINDOW),
            records: Vec::new(),
            in_transit: VecDeque::new(),
            in_transit_len_max: 0,
            stalled: Vec::new(),
            outage_until: Instant(0),
            group: Group { state, last: LogIndex(0), effects: Vec::new() },
        };
        let mut number = 0;
        while number < WRITES || !world.sequencer.is_empty() {
            assert!(world.now.since(Instant(0)) < 100 * TIMEOUT, "seed {seed}: a write never ends");
            if number < WRITES && world.random.u8(..8) == 0 {
                let end = WRITES.min(number + world.random.u32(1..12));
                (number..end).for_each(|number| world.submit(number));
                number = end;
            }
            world.step();
        }
        std::mem::take(&mut world.stalled).iter().for_each(|request| drop(world.group.apply(world.now, request)));
        world
    }

    /// Submits a write with an id of the client, an id of the application, or none.
    fn submit(&mut self, number: u32) {
        let (key, value, mut bytes) = (KEYS[self.random.usize(..KEYS.len())], number.to_le_bytes(), Vec::new());
        let append = Command { value: &value, number: 1 << 20, ..Command::new(Op::Append, key) };
        append.encode_into(&mut bytes);
        let id = ApplicationId::encode(key, &value, Contents::default(), Duration::from_secs(600));
        let kind = self.random.u8(..4);
        let command = if kind == 0 { Carried { fence: None, request: id.as_deref() }.around(&bytes) } else { append };
        let timeout = if self.faults == Faults::All && self.random.u8(..10) == 0 { TIMEOUT / 20 } else { TIMEOUT };
        let options = WriteOptions { has_ids: kind != 1 && self.clocks == Clocks::Readable, fence: None };
        let write = Write::of(&Submission::new(command), options, self.now.saturating_add(timeout), TIMEOUT).unwrap();
        let record = Rc::new(Record { key, ..Record::default() });
        self.records.push(Rc::clone(&record));
        self.sequencer.push(self.now, Box::new(write), record);
    }

    fn step(&mut self) {
        self.now = self.now.saturating_add(STEP);
        let (now, mut ended) = (self.now, Vec::new());
        let mut completions = |it: Completion<'_>| ended.push((it.ticket, response_of(it.outcome)));
        self.sequencer.advance(now, &mut |attempt| self.window.submit(attempt, attempt.timeout.unwrap()));
        self.window.advance(now, &mut completions);
        while self.window.peek(slots()).is_some() {
            let mut bytes = Vec::new();
            self.window.send(Lane::default(), &mut bytes, slots(), now);
            let (frame, _) = wire::decode(&bytes, Stage::Client, &BodyLimits::DEFAULT).unwrap();
            let Body::Request(request) = frame.body else { panic!("{frame:?}") };
            self.in_transit.push_back((request.head.number, request.encoded.to_vec()));
        }
        self.in_transit_len_max = self.in_transit_len_max.max(self.in_transit.len());
        if self.faults == Faults::All {
            self.disturb(&mut completions);
        }
        for _ in 0..self.random.usize(..=8).min(self.in_transit.len()) {
            self.deliver(&mut completions);
        }
        ended.into_iter().for_each(|(ticket, ended)| self.sequencer.complete(now, ticket, ended));
    }

    fn disturb(&mut self, completions: &mut dyn FnMut(Completion<'_>)) {
        match self.random.u16(..600) {
            0..8 => {
                self.stalled.extend(self.in_transit.drain(..).map(|(_, request)| request));
                self.window.lose_connection(Link::SEED, completions);
            }
            8 => self.outage_until = self.now.saturating_add(TIMEOUT * self.random.u32(1..12) / 8),
            9..20 => self.records.last().into_iter().for_each(|record| record.has_left.set(true)),
            20..120 if !self.stalled.is_empty() => {
                let request = self.stalled.swap_remove(self.random.usize(..self.stalled.len()));
                self.group.apply(self.now, &request);
            }
            _ => {}
        }
    }

    fn deliver(&mut self, completions: &mut dyn FnMut(Completion<'_>)) {
        let (number, request) = self.in_transit.pop_front().unwrap();
        let no_quorum = Outcome::Refused(RefusedBy { code: RefusalCode::NoQuorum, details: [0; 2], text: "NOQUORUM" });
        let unknown = Outcome::Unknown(UnknownCause::Node(RefusalCode::LeaderLost));
        match (self.faults, self.random.u8(..100)) {
            _ if self.clocks == Clocks::Denied && Command::check(&request).unwrap().op == Op::SessionTime => {
                let denied = RefusedBy { code: RefusalCode::NotBuilt, details: [0; 2], text: "DENIED" };
                self.window.complete(number, Outcome::Refused(denied), completions);
            }
            _ if self.now < self.outage_until => self.window.complete(number, no_quorum, completions),
            (Faults::Refusals | Faults::All, 0..6) => {
                let pause = |number, attempt| Backoff::default().pause(Duration::ZERO, number, attempt);
                self.window.pause(number, self.now, pause);
            }
            (Faults::Refusals | Faults::All, 6) => self.window.complete(number, no_quorum, completions),
            (Faults::All, 7) => self.stalled.push(request),
            (Faults::All, 8) => self.window.complete(number, unknown, completions),
            (Faults::All, 9) => {
                self.group.apply(self.now, &request);
                self.window.complete(number, unknown, completions);
            }
            _ => {
                let answer = self.group.apply(self.now, &request);
                let token = Token { group: GroupId(0), epoch: Epoch(1), index: self.group.last, loss_gen: 0 };
                let outcome = Outcome::Done { token, answer: Answer::read(&answer).unwrap().0 };
                self.window.complete(number, outcome, completions);
            }
        }
    }

    /// Whether the writes of each slot took effect in order, and none twice.
    fn is_ordered(&self) -> bool {
        KEYS.iter().all(|key| {
            let is_in_slot = |number: &&u32| slot_of(self.records[**number as usize].key) == slot_of(key);
            self.group.effects.iter().filter(is_in_slot).is_sorted_by(|earlier, later| earlier < later)
        })
    }

    /// Checks each outcome against the state. Returns how many writes were done, refused and unknown.
    fn check_outcomes(&self, seed: u64) -> [u32; 3] {
        let mut counts = [0; 3];
        for (number, record) in (0_u32..).zip(&self.records) {
            let value = self.group.value(record.key);
            let end = value.chunks(4).position(|it| it == number.to_le_bytes()).map(|at| 4 * (at + 1));
            let end = end.map(|end| Value::Int(end.try_into().unwrap()));
            let kind = match record.ended.borrow().as_ref().unwrap() {
                Ok(response) => (response.value == end).then_some(0),
                Err(RequestError::Refused { .. }) => end.is_none().then_some(1),
                Err(RequestError::Unknown(_)) => Some(2),
                Err(_) => None,
            };
            counts[kind.unwrap_or_else(|| panic!("seed {seed}: write {number} is at {end:?}: {record:?}"))] += 1;
        }
        counts
    }
}

#[test]
fn writes_stay_in_order_under_all_faults() {
    let mut totals = [0; 3];
    for seed in 0..200 {
        let world = World::run(seed, Faults::All, Clocks::Readable);
        assert!(world.is_ordered(), "seed {seed}: {:?}", world.group.effects);
        totals.iter_mut().zip(world.check_outcomes(seed)).for_each(|(total, count)| *total += count);
    }
    let [done, refused, unknown] = totals;
    assert!(done > refused + unknown && refused > 0 && unknown > 0, "{totals:?}");
}

#[test]
fn the_same_faults_reorder_writes_that_have_no_positions() {
    assert!((0..20).any(|seed| !World::run(seed, Faults::All, Clocks::Denied).is_ordered()));
}

#[test]
fn refusals_fail_no_write_that_has_a_position() {
    for seed in 0..20 {
        let world = World::run(seed, Faults::Refusals, Clocks::Readable);
        assert!(world.is_ordered(), "seed {seed}");
        assert_eq!(world.check_outcomes(seed), [WRITES, 0, 0], "seed {seed}");
    }
}

#[test]
fn refusals_do_not_reorder_writes_that_have_no_positions() {
    for seed in 0..20 {
        let world = World::run(seed, Faults::Refusals, Clocks::Denied);
        assert!(world.is_ordered(), "seed {seed}");
        let [done, refused, unknown] = world.check_outcomes(seed);
        assert!(done > refused && unknown == 0, "seed {seed}");
    }
}

#[test]
fn writes_are_pipelined_and_take_one_entry_each() {
    let world = World::run(0, Faults::None, Clocks::Readable);
    assert_eq!(world.check_outcomes(0), [WRITES, 0, 0]);
    assert!(world.in_transit_len_max > KEYS.len(), "{}", world.in_transit_len_max);
    // Each slot may read the clock once.
    assert!(world.group.last.0 <= u64::from(WRITES) + 2);
}

#[test]
fn writes_whose_callers_have_left_do_not_pile_up() {
    let mut sequencer = Sequencer::new(RequestIds::new(slots(), TIMEOUT, [[1; 16], [2; 16]]), WINDOW);
    let (options, deadline) = (WriteOptions { has_ids: true, fence: None }, Instant(1).saturating_add(TIMEOUT));
    let mut waiting = Vec::new();
    for number in 0..1_000_u32 {
        let key = number.to_le_bytes();
        let write = Write::of(&Submission::new(Command::new(Op::Set, &key)), options, deadline, TIMEOUT).unwrap();
        let record = Rc::new(Record { has_left: Cell::new(number % 250 != 100), ..Record::default() });
        waiting.extend(record.is_waiting().then(|| Rc::clone(&record)));
        sequencer.push(Instant(1), Box::new(write), record);
        let lengths = [sequencer.len, sequencer.ready.len(), sequencer.timers.len(), sequencer.queues.len()];
        assert!(lengths.iter().all(|len| *len <= 2 * (WINDOW + waiting.len())), "{lengths:?}");
    }
    assert!(waiting.iter().all(|record| record.ended.borrow().is_none()));
}
