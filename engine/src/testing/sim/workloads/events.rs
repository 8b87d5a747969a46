//! A client that feeds a stream of the delay buffer from eight sources, and reads what it releases.
//!
//! An *orderly* producer shuffles events and heartbeats within `LAG` and sends some twice. It checks that they come out
//! once, in exactly the order of (timestamp, source, sequence), and that none is late.
//!
//! An *unruly* one has short timeouts and a small buffer. Its sources fall silent, skip sequence numbers, and send late or
//! far-future events, with dependencies that are later, absent or cyclic. It checks that
//! - the watermark never falls, never passes what was sent, and gets past a silent source in time;
//! - an event is released after its dependencies, and in timestamp order unless it says why not;
//! - the copy of an admitted event is never taken for another event with its sequence number;
//! - a reader misses no position without `reset`, and every admitted event is accounted for.
//!
//! Both check that each event's `INCR` runs once. The judge compares the replicas' digests meanwhile (Agreement).

pub(in crate::testing::sim) mod feeder;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fastrand::Rng;

use crate::base::ids::{EntryId, Epoch};
use crate::machine::answer::Answer;
use crate::machine::command::{Command, Op};
use crate::machine::events::reply::{Admission, EventInfo, Page, Pending, WriteResult};
use crate::machine::events::{self, Heartbeat, LatePolicy, List, MissingPolicy, NewEvent, StreamOptions};
use crate::testing::sim::names::Names;

const SOURCES: [&[u8]; 8] = [b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h"];
/// The event time that one round of events spans.
const ROUND_NS: u64 = 20;
/// `IDLE`, `GAP` and `HOLD` of an unruly stream.
const TIMEOUT: Duration = Duration::from_millis(20);
const WALL_NS: i64 = 1 << 40;

/// The coverage points of this workload.
pub(in crate::testing::sim) const SOMETIMES: [&str; 6] = [ORDERED, FULL, LATE, MISSING, RESET, DRAINED];
const ORDERED: &str = "shuffled events were released in order";
const FULL: &str = "a delay buffer was full";
const LATE: &str = "an event was late";
const MISSING: &str = "an event was released without its dependency";
const RESET: &str = "a reader of events was reset";
const DRAINED: &str = "a delay buffer drained past silent sources";

/// A client that retries each step until it gets a reply.
#[derive(Debug)]
pub(in crate::testing::sim) struct Producer {
    stream: String,
    is_orderly: bool,
    rng: Rng,
    steps: VecDeque<Step>,
    /// Where the next round's timestamps start.
    base: u64,
    sequences: [u64; SOURCES.len()],
    sent: Sent,
    reader: Reader,
    watermark: u64,
    stall: Option<Stall>,
}

#[derive(Clone, Debug)]
enum Step {
    Configure(StreamOptions),
    Add(Planned),
    Heartbeat {
        source: usize,
        ts: u64,
        sequence: u64,
    },
    Read,
    /// Repeats with a heartbeat of the first source until nothing is held.
    Drain,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Planned {
    ts: u64,
    source: usize,
    sequence: u64,
    id: String,
    after: Vec<String>,
    has_write: bool,
}

#[derive(Debug, Default)]
struct Sent {
    events: BTreeMap<Vec<u8>, Planned>,
    /// The ids of the events that the stream is known to have admitted.
    kept: BTreeSet<String>,
    admitted: u64,
    /// What an orderly stream must release next.
    expected: VecDeque<String>,
}

#[derive(Debug, Default)]
struct Reader {
    /// The next cursor and the last position read.
    cursor: Option<(String, u64)>,
    has_missed: bool,
    released: BTreeSet<String>,
    ts: u64,
    counter: Option<i64>,
}

/// How long the same event has been first in the buffer within one epoch.
#[derive(Debug)]
struct Stall {
    of: (Epoch, Option<Vec<u8>>),
    /// Set by the second poll. The first may precede the stream's first entry in the epoch, which extends `IDLE` and `GAP`.
    since: Option<Duration>,
    overdue_polls: u32,
}

impl Producer {
    pub(in crate::testing::sim) fn new(number: u32, names: Names, mut rng: Rng) -> Self {
        let is_orderly = rng.bool();
        let timeout = Some(if is_orderly { Duration::from_secs(3600) } else { TIMEOUT });
        let options = StreamOptions {
            sources: Some(SOURCES.map(<[u8]>::to_vec).into()),
            lag: Some(Duration::from_nanos(if is_orderly { ROUND_NS } else { ROUND_NS / 4 })),
            idle: timeout,
            gap: timeout,
            hold: timeout,
            memory: Some(if is_orderly { 1 << 16 } else { 1 << rng.u32(13..=15) }),
            late: rng.choice([LatePolicy::Reject, LatePolicy::Apply, LatePolicy::Side]),
            missing: rng.choice([MissingPolicy::Side, MissingPolicy::Apply]),
            ..StreamOptions::default()
        };
        let (stream, steps, (sent, reader)) =
            (names.key(&format!("s{number}")), [Step::Configure(options)].into(), Default::default());
        Self { stream, is_orderly, rng, steps, base: 100, sequences: [0; 8], sent, reader, watermark: 0, stall: None }
    }

    /// Returns the routing key and the command of the current step.
    pub(in crate::testing::sim) fn next(&self) -> (String, Vec<u8>) {
        let (stream, is_tagged) = (self.stream.as_bytes(), self.stream.starts_with('{'));
        let counter = if is_tagged { format!("{}count", self.stream) } else { format!("{{{}}}count", self.stream) };
        let command = match &self.steps[0] {
            Step::Configure(options) => options.build(stream),
            Step::Add(planned) => {
                let mut event = NewEvent::new(b"payload").at(planned.ts).id(planned.id.as_bytes());
                event = event.source(SOURCES[planned.source], Some(planned.sequence));
                event.dependencies = planned.after.iter().map(String::as_bytes).collect();
                event.write =
                    planned.has_write.then(|| Command { number: 1, ..Command::new(Op::Increment, counter.as_bytes()) });
                event.build(stream)
            }
            Step::Heartbeat { source, ts, sequence } => {
                Heartbeat::at(*ts).source(SOURCES[*source], Some(*sequence)).build(stream)
            }
            Step::Read => {
                let cursor = self.reader.cursor.as_ref().map_or("0", |(cursor, _)| cursor);
                events::read(stream, (List::Applied, cursor), 6, Duration::from_millis(5))
            }
            Step::Drain => events::pending(stream, 1),
        };
        let (command, mut bytes) = (command.expect("valid arguments"), Vec::new());
        command.command().encode_into(&mut bytes);
        crate::machine::command::resolve_absolute(&mut bytes, WALL_NS);
        (self.stream.clone(), bytes)
    }

    /// Handles the reply to the current step; returns which of [`SOMETIMES`] it reaches.
    ///
    /// # Panics
    /// If the answer breaks one of the rules above.
    pub(in crate::testing::sim) fn hear(&mut self, id: EntryId, answer: &[u8]) -> Option<&'static str> {
        let head = Answer::read(answer).expect("the engine writes whole answers").0;
        let reached = match (self.steps.pop_front().expect("a step is under way"), head) {
            (Step::Configure(_), Answer::Ok) => None,
            (Step::Add(planned), _) => self.hear_admission(&planned, answer, head),
            (Step::Heartbeat { .. }, Answer::Int(watermark)) => {
                let watermark = watermark.unsigned_abs();
                assert!(
                    (self.watermark..=self.base + ROUND_NS).contains(&watermark),
                    "the watermark jumps to {watermark}"
                );
                self.watermark = watermark;
                None
            }
            (Step::Read, Answer::Map { .. }) => self.hear_page(&Page::parse(answer).expect("a page")),
            (Step::Drain, Answer::Map { .. }) => {
                self.hear_pending(id.epoch, &Pending::parse(answer).expect("counters"))
            }
            (step, _) => panic!("{step:?} was answered {head:?} at {id}"),
        };
        if self.steps.is_empty() {
            self.plan_round();
        }
        reached
    }

    fn hear_admission(&mut self, planned: &Planned, answer: &[u8], head: Answer<'_>) -> Option<&'static str> {
        let is_error = |code: &[u8]| matches!(head, Answer::Error(text) if text.starts_with(code));
        let admission = Admission::parse(answer);
        self.sent.admitted += u64::from(admission.is_some_and(|admission| admission != Admission::Duplicate));
        self.sent.kept.extend(admission.filter(|it| *it != Admission::Duplicate).map(|_| planned.id.clone()));
        assert_eq!(is_error(b"TOOEARLY"), planned.ts > 2 * WALL_NS.unsigned_abs(), "{planned:?}: {head:?}");
        match admission {
            Some(Admission::Accepted | Admission::Duplicate) => None,
            _ if self.is_orderly => panic!("{planned:?} was answered {head:?}"),
            Some(Admission::Late | Admission::Side) => Some(LATE),
            None if is_error(b"TOOLATE") => Some(LATE),
            // From feature version 7, for the copy of an event that was rejected as late.
            None if is_error(b"DUPLICATE") => {
                let is_known = self.sent.kept.contains(&planned.id);
                assert!(!is_known, "a retry was taken for another event: {planned:?}");
                None
            }
            None if is_error(b"OVERLOAD") => Some(FULL),
            None if is_error(b"TOOEARLY") || is_error(b"FORGOTTEN") => None,
            None => panic!("{planned:?} was answered {head:?}"),
        }
    }

    fn hear_page(&mut self, page: &Page) -> Option<&'static str> {
        let reader = &mut self.reader;
        let mut position = reader.cursor.take().map(|(_, position)| position).filter(|_| !page.is_reset);
        let first = page.events.first().and_then(|event| event.position);
        if page.is_reset || (position.is_none() && first != Some(1) && first.is_some()) {
            assert!(!self.is_orderly, "events were evicted: {page:?}");
            (reader.has_missed, reader.counter) = (true, None);
        }
        let mut reached = page.is_reset.then_some(RESET);
        for event in &page.events {
            assert!(
                position.is_none_or(|position| event.position == Some(position + 1)),
                "a gap after {position:?}: {page:?}"
            );
            position = event.position;
            let planned = &self.sent.events[event.id.as_ref().expect("each has an id")];
            reached = reader.check(planned, event).or(reached);
            if self.is_orderly {
                assert_eq!(self.sent.expected.pop_front().as_ref(), Some(&planned.id), "{event:?}");
                reached = self.sent.expected.is_empty().then_some(ORDERED);
            }
        }
        reader.cursor = position.map(|position| (page.next.clone(), position));
        if !self.sent.expected.is_empty() {
            self.steps.push_front(Step::Read);
        }
        reached
    }

    fn hear_pending(&mut self, epoch: Epoch, Pending { counts, events }: &Pending) -> Option<&'static str> {
        let kept = counts.applied + counts.side + counts.held;
        assert!(
            (self.sent.admitted..=self.sent.events.len() as u64).contains(&kept),
            "{counts:?} of {}",
            self.sent.admitted
        );
        let Some(first) = events.first() else { return Some(DRAINED) };
        let (of, held) = ((epoch, first.id.clone()), first.held.unwrap_or_default());
        if let Some(stall) = self.stall.as_mut().filter(|stall| stall.of == of) {
            // Each poll follows a committed heartbeat, so the leader has had its chances to append a tick.
            stall.overdue_polls += u32::from(held > *stall.since.get_or_insert(held) + 4 * TIMEOUT);
            assert!(stall.overdue_polls < 10, "the buffer does not drain: {first:?}");
        } else {
            self.stall = Some(Stall { of, since: None, overdue_polls: 0 });
        }
        self.steps.push_front(Step::Drain);
        self.steps.push_front(Step::Heartbeat { source: 0, ts: self.base + ROUND_NS, sequence: self.sequences[0] });
        None
    }

    fn plan_round(&mut self) {
        self.base += ROUND_NS;
        let (first, len) = (self.sent.events.len(), self.rng.usize(1..=24));
        let sources = if self.is_orderly { SOURCES.len() } else { self.rng.usize(1..=SOURCES.len()) };
        let mut events: Vec<Planned> = (first..first + len).map(|number| self.plan_event(number, sources)).collect();
        let mut steps: Vec<Step> = events.iter().cloned().map(Step::Add).collect();
        steps.extend(events.iter().filter(|_| self.rng.u8(..3) == 0).cloned().map(Step::Add));
        if self.is_orderly {
            let heartbeat = |(source, sequence)| Step::Heartbeat { source, ts: self.base + ROUND_NS, sequence };
            steps.extend(self.sequences.into_iter().enumerate().map(heartbeat));
            events.sort();
            self.sent.expected.extend(events.iter().map(|event| event.id.clone()));
        }
        self.rng.shuffle(&mut steps);
        self.sent.events.extend(events.into_iter().map(|event| (event.id.clone().into_bytes(), event)));
        self.steps.extend(steps);
        self.steps.extend((!self.is_orderly && self.rng.bool()).then_some(Step::Drain));
        self.steps.extend(vec![Step::Read; if self.is_orderly { 1 } else { self.rng.usize(..4) }]);
    }

    fn plan_event(&mut self, number: usize, sources: usize) -> Planned {
        let (source, mut ts, mut after) = (self.rng.usize(..sources), self.base + self.rng.u64(..ROUND_NS), Vec::new());
        self.sequences[source] += 1;
        if !self.is_orderly {
            match self.rng.u8(..16) {
                0 => self.sequences[source] += self.rng.u64(1..4),
                1 => ts -= 3 * ROUND_NS,
                2 => ts = 7_258_118_400_000_000_000,
                3..8 => after.extend([0; 2].map(|_| self.rng.usize(number.saturating_sub(40)..number + 8))),
                _ => {}
            }
        }
        let after = after.into_iter().filter(|other| *other != number).map(|other| format!("e{other}")).collect();
        Planned {
            ts,
            source,
            sequence: self.sequences[source],
            id: format!("e{number}"),
            after,
            has_write: self.rng.bool(),
        }
    }
}

impl Reader {
    fn check(&mut self, planned: &Planned, event: &EventInfo) -> Option<&'static str> {
        let reason = event.reason.as_deref().unwrap_or_default();
        let is_missing = reason.starts_with("missing");
        let is_met = |id| self.released.contains(id);
        assert!(
            is_missing || self.has_missed || planned.after.iter().all(is_met),
            "before its dependencies: {event:?}"
        );
        assert!(self.released.insert(planned.id.clone()), "released twice: {event:?}");
        if reason == "watermark" || reason.starts_with("gap") {
            assert!(core::mem::replace(&mut self.ts, planned.ts) <= planned.ts, "out of order: {event:?}");
        }
        if planned.has_write {
            let Some(WriteResult::Int(count)) = event.result else { panic!("no result: {event:?}") };
            let before = self.counter.replace(count).or((!self.has_missed).then_some(0));
            assert!(before.is_none_or(|before| count == before + 1), "a write ran twice or never: {event:?}");
        }
        is_missing.then_some(MISSING)
    }
}
