//! Commits entries that earlier releases have left in an uncommitted tail, and compares the replies and the digest with those of
//! that release.
//!
//! `cases.txt` explains its own format. A difference is a bug in this build: never change the expected values.

use core::time::Duration;

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::scheduler::Budget;
use crate::base::slots::{SlotMap, slot_of};
use crate::base::time::{Instant, LogTime};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::custom::{Context, Machine, Machines, RestoreError};
use crate::protocol::entry::{EntryHeader, EntryKind, HEADER_BYTES, LARGE_BODY_BYTES_MAX, padded_len};
use crate::protocol::message::{Append, StreamId};
use crate::storage::log::EntryStamp;
use crate::storage::replica::{Extended, Replica, Stint, Stop, apply};
use crate::util::sync::pool::{Pool, PoolSize};

/// The steps of a slice. As in a daemon, an entry of more steps is itself sliced.
const SLICE_STEPS: usize = 256;

/// Counts the timers that have fired. The input `arm` sets 1,100 of them, due in one second.
struct Alarms(u64);

impl Machine for Alarms {
    const NAME: &'static str = "alarms";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        if input == b"arm" {
            (0..1100).for_each(|id| context.set_timer(id, Duration::from_secs(1)));
        }
        self.query(input, reply);
    }

    fn on_timer(&mut self, _context: &mut Context<'_>, _id: u64) {
        self.0 += 1;
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    replies: Vec<Vec<u8>>,
    digest: u64,
    due: Option<String>,
}

#[derive(Default)]
struct Case<'a> {
    name: &'a str,
    steps: Vec<(LogTime, Vec<u8>)>,
    /// The position of the entry under test among the steps.
    entry: usize,
    /// The bytes that a later leader puts into that entry, with their offset.
    mark: Option<(usize, Vec<u8>)>,
    expected: Outcome,
}

impl<'a> Case<'a> {
    fn parse(text: &'a str) -> Self {
        let mut case = Self::default();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
            let numbered = || rest.split_once(' ').map(|(number, hex)| (number.parse::<u64>().unwrap(), bytes(hex)));
            match word {
                "case" => case.name = rest,
                "release" => {}
                "setup" | "entry" | "probe" => {
                    if word == "entry" {
                        case.entry = case.steps.len();
                    }
                    case.steps.extend(numbered().map(|(ms, command)| (LogTime(ms * 1_000_000), command)));
                }
                "mark" => case.mark = numbered().map(|(at, mark)| (usize::try_from(at).unwrap(), mark)),
                "reply" => case.expected.replies.push(bytes(rest)),
                "digest" => case.expected.digest = u64::from_str_radix(rest, 16).unwrap(),
                "due" => case.expected.due = Some(rest.into()),
                _ => panic!("unknown line: {line}"),
            }
        }
        case
    }

    /// Returns how many steps, from the first on, a log can hold.
    fn tail_len(&self) -> usize {
        let is_loggable =
            |body: &[u8]| body.len() <= LARGE_BODY_BYTES_MAX && Command::check(body).expect(self.name).op.is_write();
        self.steps.iter().take_while(|(_, body)| is_loggable(body)).count()
    }

    fn run(&self, entry_steps_max: Option<usize>) -> Outcome {
        let (slots, machines) = (SlotMap::new(1).unwrap().slots_of(GroupId(0)), Machines::default().with::<Alarms>());
        let mut replica = Replica::new(0, slots, &machines);
        let mut pool = Pool::with_large_runs(PoolSize::of_bytes(4 << 20), 1 << 20);
        let (tail, rest) = self.steps.split_at(self.tail_len());
        for (time, body) in tail {
            follow(&mut replica, &mut pool, *time, body);
        }
        let mut replies = take_over(&mut replica, &mut pool, entry_steps_max);
        assert_eq!(replies.len(), tail.len(), "{}", self.name);
        let state = &mut replica.state;
        for (index, (time, body)) in (1..).zip(&self.steps).skip(tail.len()) {
            assert_eq!(rest.len(), 1, "{}: only the last step may bypass the log", self.name);
            let (command, mut reply) = (Command::check(body).expect(self.name), Vec::new());
            if command.op.is_write() {
                let id = EntryId { epoch: Epoch(1), index: LogIndex(index) };
                state.apply(id, slot_of(command.routing_key()), *time, &command, &mut AnswerSink::into(&mut reply));
            } else {
                state.read(*time, &command, &mut AnswerSink::into(&mut reply));
            }
            replies.push(reply);
        }
        let due = state.next_deadline().map_or("none".into(), |due| due.0.to_string());
        let due = self.expected.due.is_some().then_some(due);
        Outcome { replies: replies.split_off(self.entry), digest: state.digest(), due }
    }
}

/// Receives an entry from the leader of epoch 1, which commits nothing.
fn follow(replica: &mut Replica, pool: &mut Pool, time: LogTime, body: &[u8]) {
    let prev = replica.log.last_id();
    let id = EntryId { epoch: Epoch(1), index: prev.index.next() };
    let (slot, body_len) = (slot_of(Command::check(body).unwrap().routing_key()), u32::try_from(body.len()).unwrap());
    let header = EntryHeader { crc32c: 0, body_len, id, time, kind: EntryKind::Command, slot };
    let mut entry = vec![0; padded_len(body.len())];
    entry[..HEADER_BYTES].copy_from_slice(&header.sealed(&[body]).to_bytes());
    entry[HEADER_BYTES..][..body.len()].copy_from_slice(body);
    let append = Append { stream: StreamId::LIVE, prev, commit: LogIndex(0), sent: Instant(0), entries: &entry };
    assert_eq!(replica.extend(pool, &append), Ok(Extended::Through(id.index)));
}

/// Commits the tail with the first entry of epoch 2, in the steps of `Leading::apply`. Returns the reply to each command.
fn take_over(replica: &mut Replica, pool: &mut Pool, entry_steps_max: Option<usize>) -> Vec<Vec<u8>> {
    assert_eq!((replica.commit, replica.applied), (LogIndex(0), EntryId::START));
    let time = replica.log.entry(pool, replica.log.last()).map_or(LogTime(0), |entry| entry.time());
    let stamp = EntryStamp { epoch: Epoch(2), time, kind: EntryKind::View, slot: replica.slots.first };
    let view = replica.log.append(pool, stamp, &[]).unwrap();
    let (mut replies, mut stop) = (Vec::new(), Stop::Spent);
    while stop != Stop::Done {
        let mut budget = Budget::of_steps(SLICE_STEPS);
        if stop == Stop::LongEntry && !replica.advance_entry(pool, Stint { budget: &mut budget, entry_steps_max }) {
            continue;
        }
        stop =
            replica.apply_through(pool, view.index, Stint { budget: &mut budget, entry_steps_max }, |state, entry| {
                let mut reply = Vec::new();
                apply(state, entry, &mut AnswerSink::into(&mut reply));
                if entry.kind() == EntryKind::Command {
                    replies.push(reply);
                }
            });
    }
    assert_eq!((replica.commit, replica.applied), (view.index, view));
    replies
}

fn bytes(hex: &str) -> Vec<u8> {
    let decode = |word: &str| {
        let (digits, count) = word.split_once('*').unwrap_or((word, "1"));
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        (0..digits.len()).step_by(2).map(byte).collect::<Vec<u8>>().repeat(count.parse().unwrap())
    };
    hex.split_whitespace().map(decode).collect::<Vec<_>>().concat()
}

fn cases() -> impl Iterator<Item = Case<'static>> {
    include_str!("cases.txt").split("\n\n").skip(1).map(Case::parse)
}

#[test]
fn an_uncommitted_entry_without_a_mark_applies_as_in_its_release() {
    for case in cases() {
        for entry_steps_max in [Some(SLICE_STEPS), None] {
            assert_eq!(case.run(entry_steps_max), case.expected, "{}, {entry_steps_max:?}", case.name);
        }
    }
}

/// These reach the limit of a collection with one command, which is longer than any entry.
#[test]
fn only_two_entries_bypass_the_log() {
    let names: Vec<_> = cases().filter(|case| case.tail_len() <= case.entry).map(|case| case.name).collect();
    assert_eq!(names, ["list_beyond_the_limit", "stream_beyond_the_limit"]);
}

#[test]
fn each_mark_changes_the_outcome_of_its_case() {
    for mut case in cases() {
        let Some((at, mark)) = case.mark.take() else { continue };
        case.steps[case.entry].1[at..at + mark.len()].copy_from_slice(&mark);
        assert_ne!(case.run(Some(SLICE_STEPS)), case.expected, "{}", case.name);
    }
}
