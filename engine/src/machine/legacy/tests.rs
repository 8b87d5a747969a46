//! Replays entries that earlier releases have logged, and compares the replies and the digest with those of that release.
//!
//! `cases.txt` explains its own format. A difference is a bug in this build: never change the expected values.

use core::time::Duration;

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::slots::{SlotMap, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::custom::{Context, Machine, Machines, RestoreError};
use crate::machine::state::State;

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

    fn run(&self) -> Outcome {
        let (slots, machines) = (SlotMap::new(1).unwrap().slots_of(GroupId(0)), Machines::default().with::<Alarms>());
        let mut state = State::new(slots).with_machines(&machines);
        let mut replies = Vec::new();
        for (index, (time, bytes)) in (1..).zip(&self.steps) {
            let (command, mut reply) = (Command::check(bytes).expect(self.name), Vec::new());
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
fn an_entry_without_a_mark_applies_as_in_its_release() {
    for case in cases() {
        assert_eq!(case.run(), case.expected, "{}", case.name);
    }
}

#[test]
fn each_mark_changes_the_outcome_of_its_case() {
    for mut case in cases() {
        let Some((at, mark)) = case.mark.take() else { continue };
        case.steps[case.entry].1[at..at + mark.len()].copy_from_slice(&mark);
        assert_ne!(case.run(), case.expected, "{}", case.name);
    }
}
