//! `LOG READ`: a group's state can be rebuilt from its log.
//!
//! Two consumers replay the log: an independent oracle, which must reach the same keys and values, and the engine's
//! state machine, which must reach the same digest.

mod draw;
mod oracle;

use std::collections::{BTreeMap, BTreeSet};

use quorate::resp::plan::{Context, Parts};
use quorate::resp::{Limits, Parser, Trust, table};
use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::kv::{Kv, Moment};
use quorate_engine::slots::SlotMap;
use quorate_engine::time::LogTime;

use super::daemons::{Cluster, Shape, until};
use super::leases::text;
use super::redis_tools::items;
use super::resp::{Reply, Resp, push_request};
use super::stopping::{ask, terminate};
use draw::Draw;
use oracle::{Oracle, Value};

/// An entry as it was read.
#[derive(Debug)]
struct Entry {
    index: i64,
    time_ns: i64,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    View,
    Flush,
    Expired { key: String, ends_at_ns: i64 },
    Command { words: Vec<String>, ttl: Option<Ttl> },
}

#[derive(Clone, Copy, Debug)]
struct Ttl {
    ttl_ns: i64,
    until_ns: i64,
}

impl Entry {
    fn of(entry: &Reply) -> Self {
        let kind = match text(entry.field("kind").expect("each has one")).as_str() {
            // Neither changes anything.
            "view" | "tick" => Kind::View,
            "flush" => Kind::Flush,
            "expired" => Kind::Expired {
                key: text(entry.field("key").expect("it names the key")),
                ends_at_ns: entry.number("ends_at_ns"),
            },
            "command" => {
                let Some(Reply::Array(words)) = entry.field("command") else { panic!("{entry:?}") };
                let ttl = entry
                    .field("ttl_ns")
                    .map(|_| Ttl { ttl_ns: entry.number("ttl_ns"), until_ns: entry.number("until_ns") });
                Kind::Command { words: words.iter().map(text).collect(), ttl }
            }
            other => panic!("a kind that is not documented: {other}"),
        };
        assert!(entry.number("epoch") >= 1);
        Self { index: entry.number("index"), time_ns: entry.number("time_ns"), kind }
    }
}

/// A page: its entries, and the commit index.
fn page(resp: &mut Resp, group: u32, from: i64, count: i64) -> Result<(Vec<Entry>, i64), String> {
    match resp.ask(&["LOG", "READ", &group.to_string(), "FROM", &from.to_string(), "COUNT", &count.to_string()]) {
        Reply::Error(text) => Err(text),
        page => {
            let Some(Reply::Array(entries)) = page.field("entries") else { panic!("{page:?}") };
            let entries: Vec<Entry> = entries.iter().map(Entry::of).collect();
            assert!(entries.iter().map(|entry| entry.index).eq(from..from + entries.len() as i64), "no gaps");
            assert_eq!(page.number("next"), from + entries.len() as i64);
            Ok((entries, page.number("commit")))
        }
    }
}

fn resp3(address: &str) -> Resp {
    let mut resp = Resp::connect(address);
    resp.ask(&["HELLO", "3"]);
    resp
}

/// Index and digest of a replica's state.
fn digest(resp: &mut Resp) -> (i64, String) {
    let Reply::Array(groups) = resp.ask(&["LOG", "DIGEST", "0"]) else { panic!("groups in an array") };
    (groups[0].number("digest_index"), text(groups[0].field("digest").expect("each group has one")))
}

/// The engine's state machine, fed with the logged commands.
struct Machine {
    kv: Kv,
    map: SlotMap,
    parser: Parser,
    parts: Parts,
}

impl Machine {
    fn new() -> Self {
        let map = SlotMap::new(1).expect("in range");
        let parser = Parser::new(Limits::default());
        Self { kv: Kv::new(map.slots_of(GroupId(0))), map, parser, parts: Parts::default() }
    }

    fn apply(&mut self, entry: &Entry) {
        let moment = Moment { time: LogTime(u64::try_from(entry.time_ns).expect("a time")) };
        match &entry.kind {
            Kind::View => {}
            Kind::Flush => self.kv.apply(moment, &Command::new(Op::Flush, b""), &mut AnswerSink::discard()),
            Kind::Expired { key, ends_at_ns } => {
                let command = Command { time: *ends_at_ns, ..Command::new(Op::Expired, key.as_bytes()) };
                self.kv.apply(moment, &command, &mut AnswerSink::discard());
            }
            Kind::Command { words, ttl } => {
                let mut bytes = Vec::new();
                push_request(&mut bytes, &words.iter().map(String::as_str).collect::<Vec<_>>());
                let _ = self.parser.parse(&bytes, Trust::Authenticated);
                let args = self.parser.args(&bytes);
                let spec = table::resolve(args).unwrap_or_else(|_| panic!("{words:?} is no client command"));
                let context = Context { map: self.map, wall_now_ns: 0, random: 0 };
                spec.plan(args, &context, &mut self.parts).unwrap_or_else(|error| panic!("{words:?}: {error}"));
                assert_eq!(self.parts.len(), 1, "{words:?} is one command");
                let planned = Command::check(self.parts.get(0).command).expect("parts are commands");
                // The keys alone cannot run the wrapper of a floating-point increment.
                let mut command = planned.nested().next().unwrap_or(planned);
                if let Some(Ttl { ttl_ns, until_ns }) = ttl {
                    let flags = Flags((command.flags.0 & !Flags::ABSOLUTE.0) | Flags::TTL.0);
                    command = Command { flags, time: *ttl_ns, number: *until_ns, ..command };
                }
                if command.op == Op::Append {
                    // The leader sets the length limit; no string here comes near it.
                    command.number = i64::MAX;
                }
                self.kv.apply(moment, &command, &mut AnswerSink::discard());
            }
        }
    }
}

/// Replays a log from its start into the oracle and the state machine.
struct Replay {
    oracle: Oracle,
    machine: Machine,
    next: i64,
    /// The group's clock at the last entry.
    time_ns: i64,
    kinds: BTreeSet<String>,
}

impl Replay {
    fn new() -> Self {
        Self { oracle: Oracle::default(), machine: Machine::new(), next: 1, time_ns: 0, kinds: BTreeSet::new() }
    }

    /// Reads through `last`, or to the commit index.
    fn read_through(&mut self, resp: &mut Resp, last: Option<i64>) {
        loop {
            let count = last.map_or(PAGE, |last| (last + 1 - self.next).min(PAGE));
            let (entries, commit) = page(resp, 0, self.next, count).expect("the log keeps all of it");
            for entry in &entries {
                self.oracle.apply(entry);
                self.machine.apply(entry);
                self.kinds.insert(match &entry.kind {
                    Kind::Command { words, .. } => words[0].clone(),
                    Kind::View => "view".to_owned(),
                    Kind::Flush => "flush".to_owned(),
                    Kind::Expired { .. } => "expired".to_owned(),
                });
                self.time_ns = entry.time_ns;
            }
            self.next += i64::try_from(entries.len()).expect("a page");
            if self.next > last.unwrap_or(commit) {
                return;
            }
        }
    }

    /// Whether a key expires soon.
    fn has_short_lived(&self) -> bool {
        self.oracle.keys.values().any(|(_, ends_at)| ends_at.is_some_and(|at| at < self.time_ns + HOUR_NS))
    }
}

/// Returns every key of the cluster with its value.
fn all_of(resp: &mut Resp) -> BTreeMap<String, Value> {
    let keys: Vec<String> = items(&resp.ask(&["KEYS", "*"])).iter().map(text).collect();
    let types = resp.pipeline(keys.iter().map(|key| vec!["TYPE", key]));
    let read = |kind| if text(kind) == "hash" { "HGETALL" } else { "GET" };
    let values = resp.pipeline(keys.iter().zip(&types).map(|(key, kind)| vec![read(kind), key]));
    let value = |reply: &Reply| match reply {
        Reply::Map(pairs) => Value::Hash(pairs.iter().map(|(field, value)| (text(field), text(value))).collect()),
        reply => Value::Text(text(reply)),
    };
    keys.into_iter().zip(values.iter().map(value)).collect()
}

#[test]
fn replaying_the_log_gives_the_state_of_every_replica() {
    // The replay rebuilds all keys from one log.
    let cluster = Cluster::start(&Shape::three().partitions(1));
    let mut writing = resp3(&cluster.resp(1));
    let mut reading = resp3(&cluster.resp(2));
    let (mut draw, mut replay) = (Draw(fastrand::Rng::with_seed(7)), Replay::new());
    for batch in 0..COMMANDS / BATCH {
        let requests: Vec<String> = (0..BATCH).map(|_| draw.request()).collect();
        let replies = writing.pipeline(requests.iter().map(|request| request.split(' ').collect()));
        // Commands that fail when applied are logged too.
        let is_refused = |reply: &Reply| matches!(reply, Reply::Error(text) if !REFUSALS.contains(&text.as_str()));
        let refused = replies.iter().zip(&requests).find(|(reply, _)| is_refused(reply));
        assert_eq!(refused, None, "everything is executed");
        if batch == COMMANDS / BATCH / 2 {
            assert_eq!(writing.ask(&["FLUSHALL"]), Reply::ok());
        }
        replay.read_through(&mut reading, None);
    }
    until("the short-lived keys have expired", || {
        replay.read_through(&mut reading, None);
        (!replay.has_short_lived()).then_some(())
    });
    let mut replicas: Vec<Resp> = (1..=3).map(|id| resp3(&cluster.resp(id))).collect();
    let (index, digests) = until("all replicas are at one index", || {
        let states: Vec<(i64, String)> = replicas.iter_mut().map(digest).collect();
        let index = states[0].0;
        let is_even = states.iter().all(|state| state.0 == index);
        is_even.then(|| (index, states.into_iter().map(|state| state.1).collect::<Vec<_>>()))
    });
    replay.read_through(&mut reading, Some(index));
    assert_eq!(replay.next, index + 1);
    let replayed = format!("{:016x}", replay.machine.kv.digest());
    assert_eq!(digests, vec![replayed; 3], "nodes 1, 2 and 3 at entry {index}, and the replay");

    let expected: BTreeMap<&str, &Value> =
        replay.oracle.keys.iter().map(|(key, (value, _))| (key.as_str(), value)).collect();
    let held = all_of(&mut writing);
    assert!(held.len() > 300, "{} keys", held.len());
    assert_eq!(held.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for (key, value) in &held {
        assert_eq!(value, expected[key.as_str()], "{key}");
    }
    let kinds = replay.kinds.iter().map(String::as_str).collect::<Vec<_>>().join(" ");
    assert_eq!(kinds, ALL_KINDS, "every kind of entry was read");
    assert!(usize::try_from(index).is_ok_and(|index| index >= COMMANDS), "{index} entries");
}

#[test]
fn a_replay_gives_the_same_deadlines_across_downtime() {
    // The replay rebuilds all keys from one log.
    let mut cluster = Cluster::start(&Shape::one().partitions(1));
    for key in ["a", "b"] {
        terminate(&mut cluster, &[1]);
        cluster.node_mut(1).start();
        assert_eq!(ask(&cluster, 1, &format!("SET {key} 1 EX 600")), Reply::ok());
    }
    let (mut resp, mut replay) = (resp3(&cluster.resp(1)), Replay::new());
    replay.read_through(&mut resp, None);
    assert_eq!(digest(&mut resp).1, format!("{:016x}", replay.machine.kv.digest()));
}

#[test]
fn reading_a_discarded_entry_names_the_oldest_retained_one() {
    // The writes must go to the log of group 0.
    let small =
        Shape::one().partitions(1).set_text("node", "log_memory", "4 MiB").set_text("limits", "key_max", "1 KiB");
    let cluster = Cluster::start(&small.set_text("limits", "value_max", "16 KiB"));
    let mut resp = resp3(&cluster.resp(1));
    let value = "x".repeat(10_000);
    assert_eq!(page(&mut resp, 0, 1, 1).expect("it is there").0.len(), 1);
    let replies = resp.pipeline((0..2_000).map(|_| vec!["SET", "k", &value]));
    assert!(replies.iter().all(|reply| *reply == Reply::ok()), "20 MB go through 4 MiB");
    let refused = page(&mut resp, 0, 1, 1).expect_err("it is gone");
    let prefix = "ERR entry 1 of group 0 is no longer retained; the oldest is ";
    let first: i64 = refused.strip_prefix(prefix).unwrap_or_else(|| panic!("{refused}")).parse().expect("an index");
    assert!(page(&mut resp, 0, first - 1, 1).is_err());
    let (entries, commit) = page(&mut resp, 0, first, 4096).expect("it is kept");
    assert!((20..40).contains(&entries.len()), "{} entries of 10 kB come to a page", entries.len());
    assert!(commit > 2_000);
    assert_eq!(page(&mut resp, 0, commit + 1, 10).expect("what comes next").0.len(), 0);
    let Reply::Array(groups) = resp.ask(&["LOG", "STATUS", "0"]) else { panic!("groups in an array") };
    assert_eq!(groups[0].number("first"), first);
}

#[test]
fn any_cpu_serves_any_log_and_refuses_bad_arguments() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 2, 2]).partitions(2));
    let mut resp = resp3(&cluster.resp(1));
    (0..20).for_each(|key| assert_eq!(resp.ask(&["SET", &format!("key:{key}"), "v"]), Reply::ok()));
    for group in 0..2 {
        let all: Vec<Vec<String>> = (1..=3)
            .flat_map(|id| (0..2).map(move |cpu| (id, cpu)))
            .map(|(id, cpu)| {
                let mut resp = resp3(&cluster.resp_of_cpu(id, cpu));
                let (entries, _) = until("it is committed there", || {
                    page(&mut resp, group, 1, 100).ok().filter(|(entries, _)| entries.len() >= 5)
                });
                entries.iter().take(5).map(|entry| format!("{entry:?}")).collect()
            })
            .collect();
        assert!(all.iter().all(|entries| *entries == all[0]), "{all:?}");
    }
    for (request, error) in [
        ("LOG READ 2 FROM 1", "ERR there is no such group: they are numbered 0 to 1"),
        ("LOG READ 0 FROM 0", "ERR expected FROM and an index; the first entry of a log is 1"),
        ("LOG READ 0 FROM x", "ERR value is not an integer or out of range"),
        ("LOG READ 0 COUNT 5", "ERR expected FROM and an index; the first entry of a log is 1"),
        ("LOG READ 0 FROM 1 COUNT", "ERR syntax error"),
        ("LOG READ 0 SINCE 1", "ERR syntax error"),
        ("LOG READ 0 FROM 18446744073709551615", "ERR there is no such index"),
    ] {
        assert_eq!(super::redis_tools::ask(&mut resp, request).error(), error, "{request}");
    }
}

const COMMANDS: usize = 20_000;
const BATCH: usize = 2_000;
/// The errors for values of the wrong type.
const REFUSALS: [&str; 4] = [
    "WRONGTYPE Operation against a key holding the wrong kind of value",
    "ERR value is not an integer or out of range",
    "ERR value is not a valid float",
    "ERR hash value is not an integer",
];
const PAGE: i64 = 4096;
/// The command names and other entry kinds that `LOG READ` returns.
const ALL_KINDS: &str = "APPEND DEL GETDEL GETEX HDEL HINCRBY HINCRBYFLOAT HSET HSETNX INCRBY INCRBYFLOAT MSET PERSIST \
                         PEXPIREAT SET SETRANGE expired flush view";
const HOUR_NS: i64 = 3_600_000_000_000;
