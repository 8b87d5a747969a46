//! Workloads on sorted sets, lists, streams and scripts, and the memory that an element takes.
//!
//! They have servers of their own, so that their data does not weigh on the other workloads. Numbers that depend on the
//! interleaving of clients or on the server's clock are matched by `?`; all else in a reply is compared exactly.

use std::fmt::Arguments;
use std::io::Write as _;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use super::generator::{Batch, Generator, Shape};
use super::target::Target;
use crate::clients::resp::encode;

use Kind::{List, Set, SortedSet, Stream};
use Operation::{HotLimit, Limit, Queue, Rank, TopTen, Xadd, Zadd};

#[derive(Clone, Copy)]
pub(super) struct Workload {
    pub(super) name: &'static str,
    operation: Operation,
    pub(super) shape: Shape,
}

impl Workload {
    pub(super) fn section(&self) -> &'static str {
        if matches!(self.operation, Rank { .. }) { RANK } else { COLLECTIONS }
    }

    /// Writes the workload's data, scaled by `--keys`, and returns its endless requests.
    pub(super) fn prepare(&self, target: &Target, scale: u32, seed: u64) -> Result<Requests> {
        let of = |kind, len: u32| Data { kind, name: self.name, key_count: (scale / len).max(1), len };
        let data = match self.operation {
            Zadd | TopTen => of(SortedSet, BOARD_LEN),
            Rank { percent } => Data { key_count: 1, ..of(SortedSet, scale / 100 * percent) },
            Queue => of(List, BACKLOG_LEN),
            Xadd => of(Stream, STREAM_LEN),
            Limit => return rate_limit(target, scale / 20, seed),
            HotLimit => return rate_limit(target, 1, seed),
        };
        data.load(target, if self.operation == Queue { job } else { member })?;
        let random = Rng::with_seed(seed);
        Ok(match self.operation {
            Zadd => data.new_scores(random),
            TopTen => data.top_tens(random),
            Rank { .. } => data.rank_queries(random),
            Queue => data.pushes_and_pops(),
            _ => data.appends(random),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Zadd,
    TopTen,
    Queue,
    Xadd,
    Limit,
    HotLimit,
    /// In one sorted set, whose size is this share of `--keys`.
    Rank {
        percent: u32,
    },
}

/// Appends a request and its reply.
pub(super) type Requests = Box<dyn FnMut(&mut Batch)>;

/// Collections of one type and length, whose memory is measured.
pub(super) struct Footprint {
    pub(super) name: &'static str,
    kind: Kind,
    len: u32,
}

impl Footprint {
    /// Writes about `count` elements, and returns their exact number.
    pub(super) fn load(&self, target: &Target, count: u32) -> Result<u32> {
        let Self { name, kind, len } = *self;
        let data = Data { kind, name, key_count: count.div_ceil(len), len };
        data.load(target, member)?;
        Ok(data.key_count * len)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Set,
    SortedSet,
    List,
    Stream,
}

/// Keys of one type with `len` elements each.
#[derive(Clone, Copy)]
struct Data {
    kind: Kind,
    name: &'static str,
    key_count: u32,
    len: u32,
}

impl Data {
    /// Grows all keys in turn, a few elements at a time. `element` maps the numbers of a key and an element to its text.
    fn load(self, target: &Target, element: fn(u32, u32) -> String) -> Result<()> {
        let (ranks, step) = (self.ranks(), if self.kind == Stream { 1 } else { LOAD_STEP });
        let starts = (0..self.len).step_by(step as usize);
        let mut writes = starts.flat_map(|start| (0..self.key_count).map(move |number| (number, start)));
        let mut append = |batch: &mut Batch| {
            let Some((number, start)) = writes.next() else { return false };
            let (key, indexes) = (format!("{}:{number:08}", self.name), start..self.len.min(start + step));
            let added = format!(":{}\r\n", indexes.len());
            let elements = indexes.clone().map(|index| element(number, index));
            let (command, arguments, reply): (_, Vec<_>, &str) = match self.kind {
                Set => ("SADD", elements.collect(), &added),
                List => ("LPUSH", elements.collect(), COUNT_REPLY),
                SortedSet => {
                    let scores = indexes.map(|index| self.score(ranks[index as usize]).to_string());
                    ("ZADD", scores.zip(elements).flat_map(<[_; 2]>::from).collect(), &added)
                }
                Stream => {
                    let score = self.score(ranks[start as usize]).to_string();
                    ("XADD", vec!["*".into(), "user".into(), element(number, start), "score".into(), score], ID_REPLY)
                }
            };
            let words: Vec<_> = [command, &key].into_iter().chain(arguments.iter().map(String::as_str)).collect();
            batch.requests.extend(encode(&words));
            batch.replies.extend(reply.as_bytes());
            true
        };
        let shape = Shape::unrouted(4, 128 / step);
        Generator::connect(target, shape)?.run(&mut append, Duration::MAX).map(drop)
    }

    /// Returns the rank of each member. It is shuffled, so that members do not arrive in the order of their scores.
    fn ranks(self) -> Vec<u32> {
        let mut ranks: Vec<u32> = (0..self.len).collect();
        Rng::with_seed(self.len.into()).shuffle(&mut ranks);
        ranks
    }

    /// Spreads the ranks evenly over the scores of eight digits.
    fn score(self, rank: u32) -> u32 {
        SCORES.start + rank * ((SCORES.end - SCORES.start) / self.len)
    }

    /// Appends the head of a request with `argument_count` arguments behind its key.
    fn begin(self, out: &mut Vec<u8>, command: &str, number: u32, argument_count: usize) {
        let (name, lens) = (self.name, [2 + argument_count, command.len(), self.name.len() + 9]);
        put(out, format_args!("*{}\r\n${}\r\n{command}\r\n${}\r\n{name}:{number:08}\r\n", lens[0], lens[1], lens[2]));
    }

    /// Gives a member a new score, which moves it to a random rank.
    fn new_scores(self, mut random: Rng) -> Requests {
        Box::new(move |batch| {
            self.begin(&mut batch.requests, "ZADD", random.u32(..self.key_count), 2);
            let (score, index) = (random.u32(SCORES), random.u32(..self.len));
            put(&mut batch.requests, format_args!("$8\r\n{score}\r\n$15\r\nplayer:{index:08}\r\n"));
            batch.replies.extend(b":0\r\n");
        })
    }

    fn top_tens(self, mut random: Rng) -> Requests {
        let mut board: Vec<(u32, u32)> = self.ranks().into_iter().zip(0..).collect();
        board.sort_unstable();
        let top = board.iter().rev().take(10);
        let top: Vec<_> = top.flat_map(|&(rank, index)| [member(0, index), self.score(rank).to_string()]).collect();
        let reply = encode(&top.iter().map(String::as_str).collect::<Vec<_>>());
        Box::new(move |batch| {
            self.begin(&mut batch.requests, "ZRANGE", random.u32(..self.key_count), 4);
            batch.requests.extend(b"$1\r\n0\r\n$1\r\n9\r\n$3\r\nREV\r\n$10\r\nWITHSCORES\r\n");
            batch.replies.extend(&reply);
        })
    }

    fn rank_queries(self, mut random: Rng) -> Requests {
        let ranks = self.ranks();
        Box::new(move |batch| {
            let index = random.u32(..self.len);
            self.begin(&mut batch.requests, "ZRANK", 0, 1);
            put(&mut batch.requests, format_args!("$15\r\nplayer:{index:08}\r\n"));
            put(&mut batch.replies, format_args!(":{}\r\n", ranks[index as usize]));
        })
    }

    /// Pushes to each queue in turn, and pops half a turn later, so that the backlog stays as it is.
    fn pushes_and_pops(self) -> Requests {
        let jobs: Vec<_> = (0..self.key_count).map(|number| format!("$64\r\n{}\r\n", job(number, 0))).collect();
        let mut step = 0_u32;
        Box::new(move |batch| {
            if step.is_multiple_of(2) {
                self.begin(&mut batch.requests, "LPUSH", step / 2, 1);
                batch.requests.extend(jobs[step as usize / 2].as_bytes());
                batch.replies.extend(COUNT_REPLY.as_bytes());
            } else {
                let number = (step / 2 + self.key_count / 2) % self.key_count;
                self.begin(&mut batch.requests, "RPOP", number, 0);
                batch.replies.extend(jobs[number as usize].as_bytes());
            }
            step = (step + 1) % (2 * self.key_count);
        })
    }

    /// Appends to full streams, so that trimming is part of the cost.
    fn appends(self, mut random: Rng) -> Requests {
        let len = self.len.to_string();
        let options = format!("$6\r\nMAXLEN\r\n$1\r\n~\r\n${}\r\n{len}\r\n$1\r\n*\r\n$4\r\nuser\r\n", len.len());
        Box::new(move |batch| {
            self.begin(&mut batch.requests, "XADD", random.u32(..self.key_count), 8);
            let (index, score) = (random.u32(..self.len), random.u32(SCORES));
            batch.requests.extend(options.as_bytes());
            put(&mut batch.requests, format_args!("$15\r\nplayer:{index:08}\r\n$5\r\nscore\r\n$8\r\n{score}\r\n"));
            batch.replies.extend(ID_REPLY.as_bytes());
        })
    }
}

/// Loads the script, and returns its calls for that many users.
fn rate_limit(target: &Target, user_count: u32, seed: u64) -> Result<Requests> {
    let sha = target.connect()?.ask_text(&[b"SCRIPT", b"LOAD", RATE_LIMIT.as_bytes()])?;
    let head = format!("*6\r\n$7\r\nEVALSHA\r\n${}\r\n{sha}\r\n$1\r\n1\r\n", sha.len());
    let mut random = Rng::with_seed(seed);
    Ok(Box::new(move |batch| {
        let user = random.u32(..user_count);
        put(&mut batch.requests, format_args!("{head}$14\r\nlimit:{user:08}\r\n$2\r\n60\r\n$1\r\n1\r\n"));
        batch.replies.extend(COUNT_REPLY.as_bytes());
    }))
}

fn member(_key: u32, index: u32) -> String {
    format!("player:{index:08}")
}

/// A job names its queue, so that a pop's reply is known.
fn job(queue: u32, _index: u32) -> String {
    format!("{queue:08}{:v<56}", "")
}

fn put(out: &mut Vec<u8>, text: Arguments<'_>) {
    out.write_fmt(text).expect("a vector grows");
}

const fn row(name: &'static str, operation: Operation, (clients, pipeline): (u32, u32)) -> Workload {
    Workload { name, operation, shape: Shape::unrouted(clients, pipeline) }
}

pub(super) const COLLECTIONS: &str = "collections";
pub(super) const RANK: &str = "rank";
/// The section that measures bytes per element.
pub(super) const ELEMENTS: &str = "elements";

pub(super) const WORKLOADS: &[Workload] = &[
    row("zadd", Zadd, (8, 64)),
    row("zrange", TopTen, (8, 16)),
    row("lpush-rpop", Queue, (8, 64)),
    row("xadd", Xadd, (8, 64)),
    row("zadd-50x1", Zadd, (50, 1)),
    row("lpush-rpop-50x1", Queue, (50, 1)),
    row("script-50x1", Limit, (50, 1)),
    row("script-one-key-50x1", HotLimit, (50, 1)),
    row("zrank-10k", Rank { percent: 5 }, (8, 64)),
    row("zrank-100k", Rank { percent: 50 }, (8, 64)),
    row("zrank-500k", Rank { percent: 250 }, (8, 64)),
];

/// Valkey packs the short ones into a single allocation.
pub(super) const FOOTPRINTS: &[Footprint] = &[
    Footprint { name: "set-of-20", kind: Set, len: 20 },
    Footprint { name: "set-of-1000", kind: Set, len: 1000 },
    Footprint { name: "zset-of-20", kind: SortedSet, len: 20 },
    Footprint { name: "zset-of-1000", kind: SortedSet, len: 1000 },
    Footprint { name: "list-of-20", kind: List, len: 20 },
    Footprint { name: "list-of-1000", kind: List, len: 1000 },
    Footprint { name: "stream-of-20", kind: Stream, len: 20 },
    Footprint { name: "stream-of-1000", kind: Stream, len: 1000 },
];

/// A fixed window, as rate-limiting libraries send it. The arguments are its length in seconds and the request's cost.
const RATE_LIMIT: &str = "\
local count = redis.call('incrby', KEYS[1], ARGV[2])
if count == tonumber(ARGV[2]) then redis.call('expire', KEYS[1], ARGV[1]) end
return count";

const COUNT_REPLY: &str = ":?\r\n";
const ID_REPLY: &str = "$?\r\n?-?\r\n";
const SCORES: std::ops::Range<u32> = 10_000_000..100_000_000;
const BOARD_LEN: u32 = 1000;
/// More than the pops that can overtake their pushes, so that no queue runs empty.
const BACKLOG_LEN: u32 = 200;
const STREAM_LEN: u32 = 1000;
/// Elements per command while loading.
const LOAD_STEP: u32 = 10;
