//! Builds the commands of collections for scenarios and the simulator, and runs their two scripts.

use core::time::Duration;

use crate::base::ids::{CpuId, NodeId};
use crate::base::scheduler::Budget;
use crate::machine::answer::typed::{Token, Tokens};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::application::{ApplicationId, Contents};
use crate::machine::carried::Carried;
use crate::machine::collections::waiting::{Hints, Holder, Listed};
use crate::machine::collections::{self, waiting};
use crate::machine::command::{Command, Op};
use crate::machine::extension::Encoded;
use crate::machine::extension::evaluation::{self, Abort, Calls, Evaluator, Invocation, Script, Slice, Suspended};

/// Encodes a command such as `rpush key a b`.
///
/// # Panics
/// If there is no such command.
#[must_use]
pub fn command(line: &str) -> Encoded {
    let mut words = line.split(' ');
    let id = words.next().and_then(collections::find).expect("a command of collections");
    id.encode(words.map(str::as_bytes), 0)
}

/// What a script does with the counter under a key, which it does not declare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Counting {
    /// Returns it.
    Read,
    /// Reads it, writes the next number, publishes that on `counted` and returns it.
    Add,
    /// Adds a million, and then is aborted.
    Abort,
}

impl Counting {
    /// Encodes the script.
    #[must_use]
    pub fn of(self, key: &str) -> Encoded {
        let script = Script { sha: b"", source: &[self as u8], caller: b"", is_read_only: false };
        script.encode(None, key.as_bytes(), [b"0", key.as_bytes()].into_iter())
    }
}

/// Runs [`Counting`].
#[derive(Debug)]
pub(super) struct Scripts {
    /// How often each is suspended between its read and its write.
    pause_count: u32,
}

/// The time that each slice claims to take.
const SLICE_TIME: Duration = Duration::from_millis(1);

/// Has an engine suspend each script `pause_count` times between its read and its write.
pub fn suspend_scripts(engine: &mut crate::engine::Engine, pause_count: u32) {
    engine.set_evaluator(std::sync::Arc::new(Scripts { pause_count }), Duration::from_millis(20));
}

impl Scripts {
    pub(super) fn install(engine: &mut crate::engine::Engine) {
        suspend_scripts(engine, 0);
    }

    fn read(&self, invocation: &Invocation<'_>, calls: &mut dyn Calls) -> Result<Counter, Abort> {
        let (key, mut value) = (invocation.args[0], Vec::new());
        calls.call(&Command::new(Op::Get, key), &mut value)?;
        let old = texts(&value).first().map_or(0, |text| text.parse().expect("a counter"));
        Ok(Counter { kind: invocation.script.source[0], key: key.to_vec(), old, pause_count: self.pause_count })
    }
}

/// A script that has read its counter.
#[derive(Debug)]
struct Counter {
    kind: u8,
    key: Vec<u8>,
    old: i64,
    /// How often it is still to be suspended.
    pause_count: u32,
}

impl Suspended for Counter {
    fn resume(mut self: Box<Self>, calls: &mut dyn Calls, answer: &mut AnswerSink<'_>, budget: &mut Budget) -> Slice {
        budget.exhaust();
        if self.pause_count == 0 {
            return (SLICE_TIME, self.write(calls).map(|count| answer.int(count)).map(|()| None));
        }
        self.pause_count -= 1;
        let script: Box<dyn Suspended> = self;
        (SLICE_TIME, Ok(Some(script)))
    }
}

impl Counter {
    fn write(&self, calls: &mut dyn Calls) -> Result<i64, Abort> {
        let (key, old, mut value) = (&self.key[..], self.old, Vec::new());
        let step = match self.kind {
            kind if kind == Counting::Read as u8 => return Ok(old),
            kind if kind == Counting::Add as u8 => 1,
            _ => 1_000_000,
        };
        let new = (old + step).to_string();
        calls.call(&Command { value: new.as_bytes(), ..Command::new(Op::Set, key) }, &mut value)?;
        calls.call(&evaluation::publish(b"counted", new.as_bytes()).command(), &mut value)?;
        if step == 1 { Ok(old + 1) } else { Err(Abort("ERR aborted".into())) }
    }
}

impl Evaluator for Scripts {
    fn run(
        &self,
        invocation: &Invocation<'_>,
        calls: &mut dyn Calls,
        answer: &mut AnswerSink<'_>,
    ) -> (Duration, Result<(), Abort>) {
        let count = self.read(invocation, calls).and_then(|counter| counter.write(calls));
        (SLICE_TIME, count.map(|count| answer.int(count)))
    }

    /// So few that transactions are suspended too.
    fn first_slice_steps(&self) -> Option<usize> {
        (self.pause_count > 0).then_some(self.pause_count as usize)
    }

    fn start(
        &self,
        invocation: &Invocation<'_>,
        calls: &mut dyn Calls,
        answer: &mut AnswerSink<'_>,
        budget: &mut Budget,
    ) -> Slice {
        match self.read(invocation, calls) {
            Ok(counter) if self.pause_count == 0 => {
                (SLICE_TIME, counter.write(calls).map(|count| answer.int(count)).map(|()| None))
            }
            Ok(counter) => Box::new(counter).resume(calls, answer, budget),
            Err(abort) => (SLICE_TIME, Err(abort)),
        }
    }

    fn subscriber_count(&self, _: &[u8]) -> usize {
        0
    }
}

/// Encodes a write with a request id.
#[must_use]
pub fn with_id(write: &Encoded, id: &str) -> Vec<u8> {
    carried(write, id, Contents::default())
}

/// Encodes a blocking command as the claim with this number, always of the same lane.
#[must_use]
pub fn claim(write: &Encoded, number: u64) -> Vec<u8> {
    carried(&evaluation::claim(&write.command()), "lane", Contents::numbered(number))
}

/// As [`claim`], for a waiter that has been woken.
#[must_use]
pub fn woken_claim(write: &Encoded, number: u64) -> Vec<u8> {
    carried(&Hints { is_woken: true, is_only_copy: false }.claim(&write.command()), "lane", Contents::numbered(number))
}

fn carried(write: &Encoded, id: &str, contents: Contents) -> Vec<u8> {
    let (id, mut bytes) =
        (ApplicationId::encode(write.command().key, id.as_bytes(), contents, Duration::from_secs(3600)), Vec::new());
    Carried { fence: None, request: id.as_deref() }.around(write.as_bytes()).encode_into(&mut bytes);
    bytes
}

/// Encodes the read that waits up to a minute for the first key of a blocking command.
#[must_use]
pub fn wait_for(blocking: &Encoded) -> Vec<u8> {
    let mut bytes = Vec::new();
    Command { time: 60_000_000_000, ..waiting::conditions(&blocking.command())[0].command() }.encode_into(&mut bytes);
    bytes
}

/// As [`wait_for`], and reserves the key for clients of `node` that have waited so long. With none, it releases the key.
///
/// # Panics
/// If the command takes nothing.
#[must_use]
pub fn reserve(blocking: &Encoded, node: NodeId, waited: &[Duration]) -> Vec<u8> {
    let (holder, wanted) = (Holder { node, cpu: CpuId(0), queue: 1 }, waiting::wanted_by(&blocking.command()));
    let (conditions, mut bytes) = (waiting::conditions(&blocking.command()), Vec::new());
    let read = holder.reserve(&conditions[0].command(), waited.iter().map(|&waited| Listed { waited, wanted }));
    let (read, time) = (read.expect("the command takes elements"), if waited.is_empty() { 0 } else { 60_000_000_000 });
    Command { time, ..read.command() }.encode_into(&mut bytes);
    bytes
}

/// Returns the strings and scores in an answer, front to back.
#[must_use]
pub fn texts(answer: &[u8]) -> Vec<String> {
    byte_strings(answer).into_iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect()
}

/// As [`texts`], for any bytes.
pub(super) fn byte_strings(answer: &[u8]) -> Vec<&[u8]> {
    let plain = core::iter::successors(Answer::read(answer), |(_, rest)| Answer::read(rest));
    let tokens: Vec<_> =
        Tokens::of(answer).map_or_else(|| plain.map(|(it, _)| Token::Plain(it)).collect(), Iterator::collect);
    let text =
        |token| if let Token::Plain(Answer::Bulk(text)) | Token::Double(text) = token { Some(text) } else { None };
    tokens.into_iter().filter_map(text).collect()
}
