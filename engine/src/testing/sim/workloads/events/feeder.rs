//! The swarm's `leased buffers`: a [tenant](crate::testing::sim::workloads::tenants) that feeds a stream from one source. It checks that
//! - every write without the token, or with a stale one, is refused;
//! - the `INCR` of each accepted event runs once and in order, although the lease has changed hands since;
//! - an event is not late if it has the timestamp of one that `IDLE` has released;
//! - a used sequence number with a new id gets an error, and a retry does not;
//! - the source starts its numbers again once it is retired, and only held events prevent that.

use core::time::Duration;
use std::collections::VecDeque;

use fastrand::Rng;

use super::{TIMEOUT, WALL_NS};
use crate::machine::answer::Answer;
use crate::machine::command::{Command, Op, resolve_absolute};
use crate::machine::events::reply::{Admission, Page, WriteResult};
use crate::machine::events::{self, Heartbeat, List, NewEvent, StreamOptions};
use crate::testing::sim::workloads::tenure::{Proof, Tenure, is_error};

pub(in crate::testing::sim) const SOMETIMES: [&str; 6] = [FENCED, OUTLIVED, TIED, REUSED, BUSY, RENUMBERED];
const FENCED: &str = "a lease fenced a write to a delay buffer";
const OUTLIVED: &str = "an event's write ran after its lease had changed hands";
const TIED: &str = "an event had the timestamp of a released one";
const REUSED: &str = "a used sequence number was refused";
const BUSY: &str = "a source with held events was not retired";
const RENUMBERED: &str = "a retired source started its numbers again";

const SOURCE: &[u8] = b"a";
/// The stream forgets old ids and events, but none of the last round.
const MEMORY_BYTES: u64 = 1 << 15;

#[derive(Debug)]
pub(in crate::testing::sim::workloads) struct Feeder {
    rng: Rng,
    steps: VecDeque<Step>,
    /// How often the current step was sent.
    sent_count: u32,
    /// Of the last accepted event, unless a heartbeat has raised it since.
    ts: u64,
    sequence: u64,
    accepted_count: i64,
    /// The accepted events that it has not read.
    unread: VecDeque<Unread>,
    released_ts: Option<u64>,
    cursor: String,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Write(Write, Proof),
    HandOver,
    /// Repeats until it has read every event.
    Read,
}

#[derive(Clone, Copy, Debug)]
enum Write {
    Configure,
    Add,
    /// The last event again.
    Retry,
    /// Another event with the number of the last.
    Reuse,
    Heartbeat,
    /// Repeats while events are held.
    Retire,
    Drop,
}

#[derive(Debug)]
struct Unread {
    /// Its id, and the result of its write.
    number: i64,
    ts: u64,
    holder: u32,
    /// Whether a later holder has found it unreleased.
    has_outlived: bool,
}

impl Feeder {
    pub(in crate::testing::sim::workloads) fn new(rng: Rng) -> Self {
        Self {
            rng,
            steps: [Step::Write(Write::Configure, Proof::Current)].into(),
            sent_count: 0,
            ts: 1,
            sequence: 0,
            accepted_count: 0,
            unread: VecDeque::new(),
            released_ts: None,
            cursor: "0".into(),
        }
    }

    /// Whether its stream is configured.
    pub(in crate::testing::sim::workloads) fn is_set_up(&self) -> bool {
        !matches!(self.steps[0], Step::Write(Write::Configure, Proof::Current))
    }

    /// Returns the command of the current step.
    pub(in crate::testing::sim::workloads) fn next(&mut self, tenure: &Tenure) -> Vec<u8> {
        self.sent_count += 1;
        let (stream, counter) = (tenure.key("events"), tenure.key("count"));
        let stream = stream.as_bytes();
        let Step::Write(write, proof) = self.steps[0] else {
            let read = events::read(stream, (List::Applied, &self.cursor), 6, Duration::from_millis(5));
            return read.expect("valid arguments").as_bytes().to_vec();
        };
        let add = |id: &str, ts, sequence| {
            let event = NewEvent::new(b"").at(ts).id(id.as_bytes()).source(SOURCE, Some(sequence));
            event.write(Command { number: 1, ..Command::new(Op::Increment, counter.as_bytes()) }).build(stream)
        };
        let options = StreamOptions { sources: Some(vec![SOURCE.into()]), ..StreamOptions::default() };
        let command = match write {
            Write::Configure => {
                StreamOptions { idle: Some(TIMEOUT), memory: Some(MEMORY_BYTES), ..options }.build(stream)
            }
            Write::Add => add(&(self.accepted_count + 1).to_string(), self.next_ts(), self.sequence + 1),
            Write::Retry => add(&self.accepted_count.to_string(), self.ts, self.sequence),
            Write::Reuse => add("other", self.ts, self.sequence),
            Write::Heartbeat => Heartbeat::at(self.ts + 1).source(SOURCE, Some(self.sequence)).build(stream),
            Write::Retire => StreamOptions { retire: vec![SOURCE.into()], ..options }.build(stream),
            Write::Drop => events::drop_stream(stream),
        };
        let mut bytes = command.expect("valid arguments").as_bytes().to_vec();
        resolve_absolute(&mut bytes, WALL_NS);
        tenure.encode(proof, None, Command::decode(&bytes).expect("encoded just now"))
    }

    /// Handles the answer to the current step; returns which of [`SOMETIMES`] it reaches.
    ///
    /// # Panics
    /// If it breaks one of the rules above.
    pub(in crate::testing::sim::workloads) fn hear(
        &mut self,
        answer: &[u8],
        tenure: &mut Tenure,
    ) -> Option<&'static str> {
        let head = Answer::read(answer).expect("the engine writes whole answers").0;
        let reached = match self.steps.pop_front().expect("a step is under way") {
            Step::Write(write, Proof::Current) => self.hear_write(write, (answer, head), tenure),
            Step::Write(_, proof) if proof.is_refused_by(head) => Some(FENCED),
            Step::Read if let Some(page) = Page::parse(answer) => self.hear_page(page, tenure),
            step @ (Step::Write(..) | Step::HandOver | Step::Read) => {
                panic!("{step:?} got {}: {self:?}", answer.escape_ascii())
            }
        };
        self.sent_count = 0;
        if self.steps.is_empty() {
            self.plan_round();
        }
        if self.steps.pop_front_if(|step| matches!(step, Step::HandOver)).is_some() {
            tenure.hand_over();
        }
        reached
    }

    fn hear_write(
        &mut self,
        write: Write,
        (answer, head): (&[u8], Answer<'_>),
        tenure: &Tenure,
    ) -> Option<&'static str> {
        match (write, Admission::parse(answer)) {
            (Write::Configure, _) if head == Answer::Ok => None,
            (Write::Add, Some(Admission::Accepted)) => self.accept(tenure),
            (Write::Add, Some(Admission::Duplicate)) if self.sent_count > 1 => self.accept(tenure),
            (Write::Retry, Some(Admission::Duplicate)) => None,
            (Write::Reuse, _) if is_error(head, "DUPLICATE") => Some(REUSED),
            (Write::Heartbeat, _) if head == Answer::Int((self.ts + 1).cast_signed()) => {
                self.ts += 1;
                None
            }
            (Write::Retire, _) if head == Answer::Ok => {
                self.sequence = 0;
                None
            }
            (Write::Retire, _) if is_error(head, "ERR source 'a' has held") && !self.unread.is_empty() => {
                self.steps.push_front(Step::Write(write, Proof::Current));
                self.steps.push_front(Step::Read);
                Some(BUSY)
            }
            _ => panic!("{write:?} got {}: {self:?}", answer.escape_ascii()),
        }
    }

    /// Few events share a timestamp, because one that is as old as a forgotten id counts as a retry.
    fn next_ts(&self) -> u64 {
        self.ts + u64::from(self.accepted_count % 4 == 0)
    }

    fn accept(&mut self, tenure: &Tenure) -> Option<&'static str> {
        (self.ts, self.sequence, self.accepted_count) = (self.next_ts(), self.sequence + 1, self.accepted_count + 1);
        let (number, holder) = (self.accepted_count, tenure.holder());
        self.unread.push_back(Unread { number, ts: self.ts, holder, has_outlived: false });
        if self.sequence == 1 && number > 1 {
            Some(RENUMBERED)
        } else {
            (self.released_ts == Some(self.ts)).then_some(TIED)
        }
    }

    fn hear_page(&mut self, page: Page, tenure: &Tenure) -> Option<&'static str> {
        assert!(!page.is_reset, "events were evicted: {page:?}");
        let mut reached = None;
        for event in &page.events {
            let Some(expected) = self.unread.pop_front() else { panic!("never accepted: {event:?}") };
            assert_eq!(event.id, Some(expected.number.to_string().into_bytes()), "out of order: {event:?}");
            assert_eq!(event.result, Some(WriteResult::Int(expected.number)), "a write ran twice or never: {event:?}");
            self.released_ts = Some(expected.ts);
            reached = reached.or(expected.has_outlived.then_some(OUTLIVED));
        }
        self.unread.iter_mut().for_each(|event| event.has_outlived = event.holder < tenure.holder());
        self.cursor = page.next;
        if !self.unread.is_empty() {
            self.steps.push_front(Step::Read);
        }
        reached
    }

    fn plan_round(&mut self) {
        let (rng, steps) = (&mut self.rng, &mut self.steps);
        let fenced = [Write::Configure, Write::Add, Write::Heartbeat, Write::Retire, Write::Drop];
        let proven = |write| Step::Write(write, Proof::Current);
        for _ in 0..rng.u8(1..=3) {
            steps.push_back(proven(Write::Add));
            steps.push_back(match rng.u8(..4) {
                0 => proven(Write::Retry),
                1 => proven(Write::Reuse),
                2 => Step::Write(fenced[rng.usize(..fenced.len())], Proof::Stale),
                _ => Step::Write(fenced[rng.usize(..fenced.len())], Proof::Absent),
            });
        }
        match rng.u8(..4) {
            0 => steps.push_back(proven(Write::Heartbeat)),
            1 => steps.push_back(Step::HandOver),
            // No delayed event must get to the new source, and no delayed `RETIRE` either.
            2 => steps.extend([Step::HandOver, proven(Write::Retire), Step::HandOver]),
            _ => {}
        }
        steps.push_back(Step::Read);
    }
}
