//! Clients that each fill, count, list and flush a numbered [`Database`] of their own, and model it exactly.
//!
//! They check that
//! - a flush removes all keys of its database, for reads at any node too, and no other key of the slot;
//! - a flush that is retried with its request id does not remove later writes;
//! - a transaction sees its own flush, and the writes around it. With read-through it is refused, and has no effect.
//!
//! The judge, the feed reader, the watchers and the sink compare their copies meanwhile.

use fastrand::Rng;

use super::leases::carried;
use crate::machine::answer::Answer;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::database::Database;
use crate::machine::extension::transaction::Transaction;
use crate::testing::sim::plan::MS;
use crate::util::flat::FlatMap;

pub(in crate::testing::sim) const REFILLED: &str = "a transaction flushed a filled database";

/// By client and era. The two of one era share a group unless there are many partitions.
const DATABASES: [[i64; 7]; 2] = [[0, 1, 2, 3, 10, 11, 8], [4, 5, 6, 7, 14, 15, 9]];
const KEYS: u8 = 12;
/// Each fill also writes so many keys that expire, and that are not modelled.
const EXPIRING_LEN: usize = 3;

/// A client that retries each step until it gets a reply.
#[derive(Debug)]
pub(in crate::testing::sim) struct Flusher {
    number: u32,
    databases: [i64; 7],
    era: usize,
    step: Step,
    steps_done: u32,
    /// The step that wrote each key.
    written: FlatMap<u8, u32>,
    may_have_expiring: bool,
    has_neighbour: bool,
    has_read_through: bool,
    rng: Rng,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Flush,
    /// Writes the keys from `first` on.
    Fill {
        first: u8,
        ttl_ns: u64,
    },
    /// Writes one key before a flush and `kept` after it, in one transaction.
    Refill {
        kept: u8,
    },
    Get(u8),
    GetNeighbour,
    Count,
}

impl Flusher {
    /// `position` is 0 or 1.
    pub(in crate::testing::sim) fn new(number: u32, position: usize, has_read_through: bool, rng: Rng) -> Self {
        Self {
            number,
            databases: DATABASES[position],
            era: 0,
            step: Step::Flush,
            steps_done: 0,
            written: FlatMap::new(),
            may_have_expiring: false,
            has_neighbour: false,
            has_read_through,
            rng,
        }
    }

    /// Switches to another database.
    pub(in crate::testing::sim) fn begin_era(&mut self) {
        (self.era, self.step, self.steps_done) = (self.era + 1, Step::Flush, self.steps_done + 1);
        self.has_neighbour = false;
    }

    /// Returns the routing key and the command of the current step.
    pub(in crate::testing::sim) fn next(&self) -> (String, Vec<u8>) {
        let database = Database::new(self.databases[self.era % self.databases.len()]).expect("in range");
        let (prefix, value) = (String::from_utf8_lossy(database.prefix()), self.steps_done.to_string());
        let (key, neighbour) = (|key: u8| format!("{prefix}{key}"), format!("~{prefix}"));
        let (mut transaction, flush) = (Transaction::default(), database.flush());
        let set = |transaction: &mut Transaction, key: &str, ttl_ns: u64| {
            let (flags, time) = (if ttl_ns > 0 { Flags::TTL } else { Flags::default() }, ttl_ns.cast_signed());
            transaction.push(&Command {
                flags,
                time,
                value: value.as_bytes(),
                ..Command::new(Op::Set, key.as_bytes())
            });
        };
        match self.step {
            Step::Flush => return self.encode(flush.command()),
            Step::Get(number) => return self.encode(Command::new(Op::Get, key(number).as_bytes())),
            Step::GetNeighbour => return self.encode(Command::new(Op::Get, neighbour.as_bytes())),
            Step::Fill { first, ttl_ns } => {
                (first..KEYS).for_each(|number| set(&mut transaction, &key(number), 0));
                (KEYS..u8::MAX).take(EXPIRING_LEN).for_each(|number| set(&mut transaction, &key(number), ttl_ns));
                if !self.has_neighbour {
                    set(&mut transaction, &neighbour, 0);
                }
            }
            Step::Refill { kept } => {
                set(&mut transaction, &key(0), 0);
                transaction.push(&flush.command());
                set(&mut transaction, &key(kept), 0);
                transaction.push(&database.count());
                transaction.push(&Command::new(Op::RandomKey, database.prefix()));
            }
            Step::Count => transaction.push(&database.count()),
        }
        self.encode(transaction.build().command())
    }

    fn encode(&self, command: Command<'_>) -> (String, Vec<u8>) {
        let id = format!("0-{}.{}", self.number, self.steps_done);
        let request = command.op.is_write().then_some(id.as_bytes());
        (String::from_utf8_lossy(command.key).into_owned(), carried(Carried { fence: None, request }, command))
    }

    /// Handles the reply to the current step; returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If the answer differs from the model.
    pub(in crate::testing::sim) fn hear(&mut self, answer: &[u8]) -> Option<&'static str> {
        let nodes = core::iter::successors(Answer::read(answer), |(_, rest)| Answer::read(rest));
        let nodes: Vec<Answer<'_>> = nodes.map(|(node, _)| node).collect();
        // Once the databases are used again, a write that an earlier era abandoned may still come.
        let is_modelled = self.era < self.databases.len();
        assert!(!is_modelled || self.expects(&nodes), "{self:?} was answered {nodes:?}");
        let has_refilled = matches!(self.step, Step::Refill { .. }) && !self.has_read_through;
        let reached = (has_refilled && self.written.len() > 1).then_some(REFILLED);
        match self.step {
            Step::Refill { .. } if self.has_read_through => {}
            Step::Flush => (self.written, self.may_have_expiring) = (FlatMap::new(), false),
            Step::Refill { kept } => (self.written, self.may_have_expiring) = ([(kept, self.steps_done)].into(), false),
            Step::Fill { first, .. } => {
                self.written.extend((first..KEYS).map(|key| (key, self.steps_done)));
                (self.may_have_expiring, self.has_neighbour) = (true, true);
            }
            Step::Get(_) | Step::GetNeighbour | Step::Count => {}
        }
        self.steps_done += 1;
        self.step = match self.rng.u8(..16) {
            0 => Step::Flush,
            1 => Step::Refill { kept: self.rng.u8(..KEYS) },
            2..5 => Step::Fill { first: self.rng.u8(..KEYS), ttl_ns: self.rng.u64(1..20 * MS) },
            5..7 => Step::Count,
            7 if self.has_neighbour => Step::GetNeighbour,
            // Few keys, so that caches have them.
            _ => Step::Get(KEYS - self.rng.u8(1..=3)),
        };
        reached
    }

    fn expects(&self, nodes: &[Answer<'_>]) -> bool {
        match (self.step, nodes) {
            (Step::Flush, [Answer::Ok]) | (Step::GetNeighbour, [Answer::Bulk(_)]) => true,
            (Step::Fill { .. }, [Answer::Array { .. }, rest @ ..]) => rest.iter().all(|it| *it == Answer::Ok),
            (Step::Refill { .. }, _) if self.has_read_through => {
                matches!(nodes, [Answer::Error(text)] if text.starts_with(b"ERR with sink.read_through"))
            }
            (Step::Refill { kept }, [_, Answer::Ok, Answer::Ok, Answer::Ok, Answer::Int(1), Answer::Bulk(key)]) => {
                Database::split(key).is_some_and(|(_, name)| name == kept.to_string().as_bytes())
            }
            (Step::Get(key), [Answer::Nil]) => !self.written.contains_key(&key),
            (Step::Get(key), [Answer::Bulk(value)]) => {
                self.written.get(&key).is_some_and(|step| step.to_string().as_bytes() == *value)
            }
            (Step::Count, [_, Answer::Int(count)]) => {
                let (min, more) = (self.written.len(), usize::from(self.may_have_expiring) * EXPIRING_LEN);
                usize::try_from(*count).is_ok_and(|count| (min..=min + more).contains(&count))
            }
            _ => false,
        }
    }
}
