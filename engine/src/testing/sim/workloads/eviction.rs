//! Clients that keep a cache beside keys that must stay, on nodes that are short of memory.
//!
//! They check that a read returns the last write or one whose outcome is unknown, that an evicted value stays gone, and that
//! only cached keys disappear. The other workloads check the same of their keys, and the readers of changes see each eviction.

use std::sync::Arc;

use fastrand::Rng;

use crate::base::ids::NodeId;
use crate::machine::answer::Answer;
use crate::machine::command::{Command, Op};
use crate::shard::sink::Wanted;
use crate::shard::{Frequencies, Shard};
use crate::testing::sim::names::Names;
use crate::testing::sim::plan::Plan;
use crate::util::flat::FlatSet;

pub(in crate::testing::sim) const EVICTED: &str = "a key was evicted";

const CACHED: &str = "evictable";
const KEY_COUNT: usize = 12;
/// The first keys of a client are not evictable.
const KEPT_COUNT: usize = 2;

/// The eviction of one seed.
#[derive(Clone, Copy, Debug)]
pub(in crate::testing::sim) struct EvictionPlan {
    pub(in crate::testing::sim) clients: u32,
    /// What a node may hold before it evicts, times 1, 2 or 3 depending on the node.
    slack_bytes: usize,
}

impl Plan {
    /// Nodes evict above 31/32 of their limit, and all of that but the slack is reserved. The last 1/32 is the limit that the
    /// seed had, so the other workloads keep their room.
    pub(in crate::testing::sim) fn add_eviction(&mut self, rng: &mut Rng) {
        self.eviction = Some(EvictionPlan { clients: rng.u32(1..=2), slack_bytes: 256 << rng.u8(..7) });
        self.config.memory_bytes_max *= 32;
    }

    /// Has the nodes evict the copies of read-through keys, which take little room.
    pub(in crate::testing::sim) fn evict_copies(&mut self, rng: &mut Rng) {
        self.eviction = Some(EvictionPlan { clients: 0, slack_bytes: 64 << rng.u8(..7) });
    }

    /// `copies`: the read-through keys.
    pub(in crate::testing::sim) fn enable_eviction<O: Copy>(
        &self,
        node: NodeId,
        shard: &mut Shard<O>,
        copies: Option<Wanted>,
    ) {
        let Some(EvictionPlan { slack_bytes, .. }) = self.eviction else { return };
        let slack_bytes = slack_bytes * usize::from(1 + node.0 % 3);
        let reserved_bytes = (self.config.memory_bytes_max / 32 * 31).saturating_sub(slack_bytes);
        let keys = copies.unwrap_or_else(|| Wanted::new(|key| key.ends_with(CACHED.as_bytes())));
        shard.enable_eviction(keys, Arc::new(Frequencies::new(8 << 10)), reserved_bytes);
    }
}

/// A client that never retries.
#[derive(Debug)]
pub(in crate::testing::sim) struct CacheClient {
    number: u32,
    names: Names,
    keys: [Known; KEY_COUNT],
    /// The key of the last request, and the value if it is a write.
    asked: (usize, Option<String>),
    write_count: u32,
    rng: Rng,
}

/// What a key may hold.
#[derive(Debug, Default)]
struct Known {
    /// The last value that was written or read.
    last: Option<String>,
    /// The values of unanswered writes, which may take effect at any time.
    unanswered: FlatSet<String>,
}

impl CacheClient {
    pub(in crate::testing::sim) fn new(number: u32, names: Names, rng: Rng) -> Self {
        Self { number, names, keys: Default::default(), asked: (0, None), write_count: 0, rng }
    }

    /// Returns the key and the command of a new request.
    pub(in crate::testing::sim) fn begin(&mut self) -> (String, Vec<u8>) {
        let index = self.rng.usize(..KEY_COUNT);
        let suffix = if index < KEPT_COUNT { "kept" } else { CACHED };
        let key = self.names.key(&format!("c{}.{index}.{suffix}", self.number));
        self.write_count += 1;
        let padding = ".".repeat(self.rng.usize(..200));
        let value = self.rng.bool().then(|| format!("{}{padding}", self.write_count));
        let command = match &value {
            Some(value) => Command { value: value.as_bytes(), ..Command::new(Op::Set, key.as_bytes()) },
            None => Command::new(Op::Get, key.as_bytes()),
        };
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        self.keys[index].unanswered.extend(value.clone());
        self.asked = (index, value);
        (key, bytes)
    }

    /// Handles the answer to the last request; returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks one of the rules above.
    pub(in crate::testing::sim) fn hear(&mut self, answer: &[u8]) -> Option<&'static str> {
        let (answer, _) = Answer::read(answer).expect("the engine writes whole answers");
        let (index, written) = (self.asked.0, self.asked.1.take());
        let known = &mut self.keys[index];
        match (written, answer) {
            (Some(value), Answer::Ok) => {
                known.unanswered.remove(&value);
                known.last = Some(value);
            }
            (None, Answer::Bulk(text)) => {
                let value = String::from_utf8_lossy(text).into_owned();
                let is_possible = known.last.as_ref() == Some(&value) || known.unanswered.contains(&value);
                assert!(is_possible, "key {index} of client {} holds {value}, and not {known:?}", self.number);
                known.last = Some(value);
            }
            (None, Answer::Nil) => {
                let has_gone = known.last.take().is_some();
                assert!(!has_gone || index >= KEPT_COUNT, "key {index} of client {} was evicted", self.number);
                return has_gone.then_some(EVICTED);
            }
            (written, _) => panic!("the request {written:?} for key {index} was answered {answer:?}"),
        }
        None
    }
}
