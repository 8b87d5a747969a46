//! Clients that run transactions and let many keys expire together.
//!
//! They check that
//! - a transaction is atomic: a group of counters that is always written together is always read equal;
//! - no update is lost: no two transactions that watched the counters commit the same next value;
//! - a watch of a missing key aborts exactly if that key was written;
//! - a retry with the same request id is not executed again;
//! - an expired key is gone: once one key of a batch has expired, every other one has too, for reads and writes;
//! - a counter that was started on an expired key is not swept away;
//! - a key ages with true time, although wall clocks are wrong.
//!
//! The judge compares digests meanwhile, which covers replicas that apply all this during a snapshot. For that they also
//! write, delete and expire hashes that take many chunks. Some commits are padded so that they need a large entry.

mod aging;
mod probe;

use fastrand::Rng;

use super::leases::carried;
use crate::base::ids::EntryId;
use crate::config::EXPIRIES_PER_TURN;
use crate::machine::answer::Answer;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op, push_item};
use crate::machine::extension::conditional::Condition;
use crate::machine::extension::transaction::Transaction;
use crate::machine::watches;
use crate::testing::sim::names::Names;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;
use crate::util::flat::FlatMap;
use aging::Aging;
use probe::{Probe, SURVIVED};

/// The last one is watched: a snapshot reaches it after the others.
const COUNTERS: [&str; 3] = ["{x}a", "{x}m", "{x}z"];
/// Keys that expire together; the sweep needs three turns for them.
const BATCH_LEN: usize = 2 * EXPIRIES_PER_TURN + 8;

/// The coverage points of this workload.
pub(in crate::testing::sim) const SOMETIMES: [&str; 6] = [COMMITTED, ABORTED, SURVIVED, RESTARTED, PRECOPIED, LARGE];
pub(in crate::testing::sim) const PRECOPIED: &str = "a hash was copied in steps";
const COMMITTED: &str = "a transaction committed";
const LARGE: &str = "a large transaction committed";
const ABORTED: &str = "a transaction was aborted by a watched key";
const RESTARTED: &str = "a counter outlived a mass expiry";

/// A client that retries each step until it gets a reply.
#[derive(Debug)]
pub(in crate::testing::sim) struct Transactor {
    number: u32,
    names: Names,
    step: Step,
    steps_done: u32,
    /// Where the leader has registered the watch of the next commit.
    registered: Option<EntryId>,
    /// The padding that makes an entry large.
    large_bytes: usize,
    probe: Probe,
    /// Present if wall clocks are wrong.
    aging: Option<Aging>,
    /// The true time of the last answer.
    answered_at: u64,
    rng: Rng,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Probe,
    Age,
    Watch,
    Read,
    Commit {
        value: i64,
        seen: EntryId,
    },
    WriteHash {
        seed: u64,
    },
    Fill {
        ttl_ns: u64,
    },
    /// Polls the key that the sweep removes first.
    AwaitExpiry,
    ReadExpired,
    IncrementExpired,
    ReadIncremented,
}

/// The transaction that committed each value of the counters.
#[derive(Debug, Default)]
pub(in crate::testing::sim) struct Commits(FlatMap<i64, EntryId>);

impl Transactor {
    pub(in crate::testing::sim) fn new(number: u32, plan: &Plan, rng: Rng) -> Self {
        let (names, settings) = (plan.names, plan.config.clone().build().expect("a plan has valid limits"));
        let large_bytes = settings.regular_bytes_max() + 2 * settings.segment_bytes;
        let probe = Probe::new(probe_key(number, names));
        let aging = plan.has(Feature::WrongWallClocks).then(|| Aging::new(aging_key(number, names)));
        Self {
            number,
            names,
            step: Step::Read,
            steps_done: 0,
            registered: None,
            large_bytes,
            probe,
            aging,
            answered_at: 0,
            rng,
        }
    }

    /// Switches to new keys.
    pub(in crate::testing::sim) fn begin_era(&mut self, names: Names) {
        (self.names, self.step, self.steps_done) = (names, Step::Read, self.steps_done + 1);
        self.registered = None;
        self.probe = Probe::new(probe_key(self.number, names));
        self.aging.iter_mut().for_each(|aging| *aging = Aging::new(aging_key(self.number, names)));
    }

    /// Returns the padding of the current commit, which is the same for its retries.
    fn padding_bytes(&self) -> Option<usize> {
        (self.steps_done % 7 == 3).then_some(self.large_bytes)
    }

    fn batch_key(&self, position: usize) -> String {
        self.names.key(&format!("{{e{}}}{position:03}", self.number))
    }

    /// Returns the routing key and the command of the current step.
    pub(in crate::testing::sim) fn next(&self) -> (String, Vec<u8>) {
        let increment = |key| Command { number: 1, ..Command::new(Op::Increment, key) };
        let [first, late, last] = [0, BATCH_LEN - 2, BATCH_LEN - 1].map(|position| self.batch_key(position));
        let (counters, mut transaction) = (COUNTERS.map(|name| self.names.key(name)), Transaction::default());
        let counters = counters.each_ref().map(String::as_bytes);
        match self.step {
            Step::Probe => return self.encode(self.probe.next().command()),
            Step::Age => return self.encode(self.aging.as_ref().expect("it has this step").next()),
            Step::Watch => return self.encode(watches::request([counters[2]]).command()),
            Step::Read => counters.iter().for_each(|key| transaction.push(&Command::new(Op::Get, key))),
            Step::Commit { value, seen } => {
                transaction.watch(counters[2], seen);
                let next = (value + 1).to_string();
                let set = Command { value: next.as_bytes(), ..Command::new(Op::Set, counters[1]) };
                transaction.push(&increment(counters[0]));
                transaction.push(&set);
                // Never takes effect, so readers of changes must not see it.
                let never = [&b"never"[..], &b".".repeat(self.padding_bytes().unwrap_or(0))[..]].concat();
                transaction.push(&Condition::Equal(&never).delete(counters[1]).command());
                transaction.push(&increment(counters[2]));
            }
            Step::Fill { ttl_ns } => {
                for key in (0..BATCH_LEN).map(|position| self.batch_key(position)) {
                    let set = Command { value: b"5", ..Command::new(Op::Set, key.as_bytes()) };
                    transaction.push(&Command { flags: Flags::TTL, time: ttl_ns.cast_signed(), ..set });
                }
            }
            Step::WriteHash { seed } => write_hash(&mut transaction, self.names, &mut Rng::with_seed(seed)),
            Step::AwaitExpiry => return self.encode(Command::new(Op::Get, first.as_bytes())),
            Step::ReadExpired => return self.encode(Command::new(Op::Get, late.as_bytes())),
            Step::IncrementExpired => return self.encode(increment(last.as_bytes())),
            Step::ReadIncremented => return self.encode(Command::new(Op::Get, last.as_bytes())),
        }
        self.encode(transaction.build().command())
    }

    fn encode(&self, command: Command<'_>) -> (String, Vec<u8>) {
        let id = format!("0-{}.{}", self.number, self.steps_done);
        let request = (command.op.is_write() && !watches::is_bookkeeping(&command)).then_some(id.as_bytes());
        (String::from_utf8_lossy(command.key).into_owned(), carried(Carried { fence: None, request }, command))
    }

    /// Handles the reply to the current step at true time `now`; returns which of [`SOMETIMES`] it reaches.
    ///
    /// # Panics
    /// If the answer breaks one of the rules above.
    pub(in crate::testing::sim) fn hear(
        &mut self,
        now: u64,
        id: EntryId,
        bytes: &[u8],
        commits: &mut Commits,
    ) -> Option<&'static str> {
        let (answer, rest) = Answer::read(bytes).expect("the engine writes whole answers");
        let members = core::iter::successors(Answer::read(rest), |(_, rest)| Answer::read(rest));
        let members: Vec<Answer<'_>> = members.map(|(member, _)| member).collect();
        let (next, reached) = match (self.step, answer) {
            (Step::Probe, Answer::Array { .. } | Answer::Bulk(_) | Answer::Nil | Answer::Ok) => {
                let reached = self.probe.hear(id, bytes, &mut self.rng);
                (if self.probe.is_watching() { Step::Probe } else { Step::Read }, reached)
            }
            (Step::Age, _) => {
                self.aging.iter_mut().for_each(|aging| aging.hear(self.answered_at..=now, answer));
                (Step::Read, None)
            }
            (Step::Watch, Answer::Array { .. } | Answer::Bulk(_)) => {
                self.registered = watches::registered_at(bytes);
                (Step::Read, None)
            }
            (Step::Read, Answer::Array { count: 3, .. }) if members.iter().all(|member| *member == members[0]) => {
                let text = if let Answer::Bulk(text) = members[0] { text } else { b"0" };
                let seen = self.registered.take().unwrap_or(id);
                (Step::Commit { value: String::from_utf8_lossy(text).parse().expect("a counter"), seen }, None)
            }
            (Step::Commit { .. }, Answer::Nil) => (Step::WriteHash { seed: self.rng.u64(..) }, Some(ABORTED)),
            (Step::WriteHash { .. }, Answer::Array { .. }) => (Step::Watch, None),
            (Step::Commit { value, .. }, Answer::Array { .. }) => {
                let next = Answer::Int(value + 1);
                assert_eq!(members, [next, Answer::Ok, Answer::Int(0), next], "a watched key changed before {id}");
                assert_eq!(commits.0.insert(value, id), None, "{id} commits {next:?} again");
                let fill = Step::Fill { ttl_ns: self.rng.u64(1..20 * MS) };
                let next = match self.rng.u8(..16) {
                    0 => fill,
                    1..4 => Step::Probe,
                    4..10 => Step::Watch,
                    10..14 if self.aging.is_some() => Step::Age,
                    _ => Step::Read,
                };
                (next, Some(if self.padding_bytes().is_some() { LARGE } else { COMMITTED }))
            }
            (Step::Fill { .. }, Answer::Array { .. }) | (Step::AwaitExpiry, Answer::Bulk(b"5")) => {
                (Step::AwaitExpiry, None)
            }
            (Step::AwaitExpiry, Answer::Nil) if self.rng.bool() => (Step::ReadExpired, None),
            (Step::AwaitExpiry | Step::ReadExpired, Answer::Nil) => (Step::IncrementExpired, None),
            (Step::IncrementExpired, Answer::Int(1)) => (Step::ReadIncremented, None),
            (Step::ReadIncremented, Answer::Bulk(b"1")) if self.rng.bool() => (Step::ReadIncremented, None),
            (Step::ReadIncremented, Answer::Bulk(b"1")) => (Step::Read, Some(RESTARTED)),
            (step, _) => panic!("{step:?} was answered {answer:?} {members:?} at {id}"),
        };
        (self.step, self.steps_done, self.answered_at) = (next, self.steps_done + 1, now);
        reached
    }
}

fn aging_key(number: u32, names: Names) -> String {
    names.key(&format!("{{e{number}}}aging"))
}

fn probe_key(number: u32, names: Names) -> String {
    names.key(&format!("{{x}}w{number}"))
}

/// Adds random writes to a hash that lies between the counters.
fn write_hash(transaction: &mut Transaction, names: Names, rng: &mut Rng) {
    let key = names.key(if rng.bool() { "{x}g" } else { "{x}h" });
    let key = key.as_bytes();
    for _ in 0..rng.u8(1..=2) {
        let (first, mut value) = (rng.u8(..30), Vec::new());
        let mut push = |item: &[u8]| push_item(&mut value, item);
        let command = match rng.u8(..16) {
            0 => {
                push(key);
                Command::new(Op::Delete, b"")
            }
            1 => Command { time: rng.u64(1..50 * MS).cast_signed(), ..Command::new(Op::Expire, key) },
            2..5 => {
                (first..first + rng.u8(1..40)).for_each(|field| push(&[field]));
                Command::new(Op::HashDelete, key)
            }
            5..10 => {
                (first..first + rng.u8(1..40)).flat_map(|field| [field, b'1']).for_each(|byte| push(&[byte]));
                Command::new(Op::HashSet, key)
            }
            _ => {
                value.push(first);
                Command { number: 1, ..Command::new(Op::HashIncrement, key) }
            }
        };
        transaction.push(&Command { value: &value, ..command });
    }
}
