//! Each kind of write that adds data is sent with random sizes until memory is full. No replica exceeds the limit, and a refused
//! write has no effect.

use std::iter::repeat_with;
use std::time::Duration;

use fastrand::Rng;
use quorate_engine::config::Config;
use quorate_engine::ids::Slot;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::automaton::shared::{self, IfDifferent};
use quorate_engine::machine::automaton::{Chart, MachineVerb, Occurrence, Rule};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op, resolve_absolute};
use quorate_engine::machine::custom::{Call, Machine as _, Machines};
use quorate_engine::machine::events::{NewEvent, StreamOptions};
use quorate_engine::machine::extension::Encoded;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::machine::pending::{PendingVerb, Terms};
use quorate_engine::machine::watches;
use quorate_engine::output::{Refusal, Token};
use quorate_engine::slots::SlotRange;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::testing::collections::{Counting, command, with_id};
use quorate_engine::testing::versions::VersionedCluster;
use quorate_engine::versions::{Acknowledge, Error, Request};

use crate::machines::{List, SOUND};
use crate::support::{A, B, C, G, config, encoded, grant, increment, items, lease, ns, set};

const MEMORY_MAX: usize = 64 << 10;
/// What a client needs to empty a full node may exceed the limit by this much.
const OVERDRAFT_BYTES: usize = 4 << 20;
const SEEDS: [u64; 2] = [1, 2];
/// A run ends after so many refusals of a write that was sent alone.
const REFUSALS: usize = 8;
/// No write expires during a run.
const HOUR_MS: u64 = 3_600_000;
const WALL_NS: i64 = 1 << 50;
const BUFFER: &[u8] = b"buffer";
const DEFINITION: &[u8] = b"definition";

/// Draws an encoded command.
type Write = fn(&mut Draw) -> Vec<u8>;
/// Draws a write to a versioned key.
type VersionedWrite = fn(&[u8], &mut Draw) -> Encoded;

/// The keys that every run starts with. See [`Draw::line`] for the placeholders.
const SOURCES: &[&str] = &[
    "rpush {t}list pivot $texts",
    "sadd {t}set $texts",
    "zadd {t}zset $number $text $number $text",
    "pfadd {t}sketch $texts",
    "xadd {t}stream 1-0 field value",
    "xgroup|create {t}stream group 0",
];

const COLLECTIONS: &[&str] = &[
    "lpush $key $texts",
    "rpush $key $texts",
    "lpushx {t}list $texts",
    "rpushx {t}list $texts",
    "linsert {t}list AFTER pivot $text",
    "sadd $key $texts",
    "zadd $key $number $text $number $text",
    "zincrby $key $number $text",
    "xadd $key * $text $text",
    "xgroup|create $key $new $ MKSTREAM",
    "xgroup|createconsumer {t}stream group $new",
    "setbit $key $number 1",
    "bitfield $key SET u8 $number 1",
    "pfadd $key $texts",
    // The leader evaluates these.
    "msetnx $tagged $text $tagged $text",
    "copy {t}list $tagged",
    "sunionstore $tagged {t}set",
    "sinterstore $tagged {t}set",
    "sdiffstore $tagged {t}set",
    "zunionstore $tagged 1 {t}zset",
    "zinterstore $tagged 1 {t}zset",
    "zdiffstore $tagged 1 {t}zset",
    "zrangestore $tagged {t}zset 0 -1",
    "bitop NOT $tagged {t}sketch",
    "pfmerge $tagged {t}sketch",
];

const STRINGS_AND_HASHES: &[(&str, Write)] = &[
    ("set", |draw| plain(Op::Set, &draw.key(), draw.text(1024), 0)),
    ("empty set", |draw| plain(Op::Set, &draw.new_key(), "", 0)),
    ("set with an expiry", |draw| {
        let (key, value) = (draw.key(), draw.text(1024));
        encoded(Command { flags: Flags::TTL, time: ns(HOUR_MS), ..set(key.as_bytes(), value.as_bytes()) })
    }),
    ("set many", |draw| {
        let pairs = draw.several(20, |draw| [draw.tagged_key(), draw.text(64)]);
        plain(Op::SetMany, "", items(pairs.concat()), 0)
    }),
    ("append", |draw| plain(Op::Append, &draw.key(), draw.text(1024), 0)),
    ("set range", |draw| plain(Op::SetRange, &draw.key(), draw.text(64), draw.rng.i64(0..2048))),
    // These have the longest results.
    ("increment", |draw| plain(Op::Increment, &draw.new_key(), "", i64::MIN)),
    ("increment float", |draw| plain(Op::IncrementFloat, &draw.new_key(), "-2.2250738585072011e-308", 0)),
    ("hash increment", |draw| plain(Op::HashIncrement, &draw.key(), draw.new_key(), i64::MIN)),
    ("hash increment float", |draw| {
        plain(Op::HashIncrementFloat, &draw.key(), items([draw.new_key().as_str(), "1e308"]), 0)
    }),
    ("hash set", |draw| {
        let pairs = draw.several(20, |draw| [draw.text(64), draw.text(256)]);
        plain(Op::HashSet, &draw.key(), items(pairs.concat()), 0)
    }),
];

const RECORDS: &[(&str, Write)] = &[
    // Only their records grow.
    ("request id", |draw| with_id(&command("sadd {t}set member"), &draw.new_key())),
    ("source", |draw| {
        let (id, write) = (format!("s{}#1", draw.new_key()), encoded(increment(b"count")));
        encoded(Carried { fence: None, request: Some(id.as_bytes()) }.around(&write))
    }),
    ("lease", |draw| encoded(grant(draw.new_key().as_bytes(), draw.text(128).as_bytes(), HOUR_MS))),
    ("protection", |draw| encoded(lease(LeaseVerb::Protect, draw.new_key().as_bytes()))),
    ("waiting list", waiting_request),
    ("delay buffer", |draw| delay_buffer(draw.new_key().as_bytes())),
    ("held event", |draw| {
        let (payload, ts) = (draw.text(1024), draw.next_serial());
        NewEvent::new(payload.as_bytes()).at(ts).source(b"a", None).build(BUFFER).expect("it is valid").into_bytes()
    }),
    ("machine with rules", |draw| {
        let (key, mut chart) = (draw.new_key(), Vec::new());
        Chart::new(b"a", &rules(draw.text(256).as_bytes())).encode(&mut chart);
        let flags = Flags(MachineVerb::Define as u8);
        encoded(Command { flags, value: &chart, ..Command::new(Op::Machine, key.as_bytes()) })
    }),
    ("machine with a shared definition", |draw| {
        let event = Occurrence { event: b"go", value: None, at_ns: 7 };
        shared::apply_using(draw.key().as_bytes(), &event, DEFINITION, None).into_bytes()
    }),
    ("application's machine", |draw| {
        Call::new(draw.key().as_bytes(), List::<SOUND>::NAME, draw.text(1024).as_bytes()).encode().into_bytes()
    }),
];

const COMPOUNDS: &[(&str, Write)] = &[
    ("transaction", |draw| transaction(draw, &["rpush {t}list $text", "sadd $tagged $texts"])),
    ("evaluated transaction", |draw| transaction(draw, &["sadd $tagged $text", "copy {t}zset $tagged"])),
    ("script", |draw| Counting::Add.of(&draw.new_key()).into_bytes()),
];

/// A worker needs these to take jobs from a full node.
const DRAINING: &[(&str, Write)] = &[
    ("delivery", |draw| {
        let consumer = draw.new_key() + "c".repeat(draw.rng.usize(512..1024)).as_str();
        draw.line(&format!("xclaim {{t}}stream group {consumer} 0 1-0 FORCE"))
    }),
    ("watch", |draw| {
        let keys = draw.several(64, Draw::tagged_key);
        watches::request(keys.iter().map(String::as_bytes)).into_bytes()
    }),
];

#[test]
fn memory_is_limited_whatever_is_written() {
    for seed in SEEDS {
        for template in COLLECTIONS {
            Run::start(template, seed, MEMORY_MAX).fill(|draw| draw.line(template));
        }
        for &(kind, write) in [STRINGS_AND_HASHES, RECORDS, COMPOUNDS].into_iter().flatten() {
            Run::start(kind, seed, MEMORY_MAX).fill(write);
        }
    }
}

#[test]
fn deliveries_and_watches_exceed_the_limit_by_at_most_the_overdraft() {
    for &(kind, write) in DRAINING {
        Run::start(kind, SEEDS[0], MEMORY_MAX + OVERDRAFT_BYTES).fill(write);
    }
}

#[test]
fn memory_is_limited_for_versioned_keys() {
    let writes: [VersionedWrite; 2] = [
        |key, draw| Request::put(key, draw.text(1024).as_bytes(), None, Acknowledge::Commit),
        |key, draw| Request::delta(key, draw.rng.i64(1..1 << 40), Acknowledge::Commit),
    ];
    for (write, seed) in writes.into_iter().zip(SEEDS) {
        let mut nodes = VersionedCluster::start(3, 1, Config { memory_bytes_max: MEMORY_MAX, ..config() });
        let (mut draw, mut refused) = (Draw::new(seed), Vec::new());
        let is_full = (0..2_000).any(|_| {
            let key = draw.new_key();
            if let Err(error) = nodes.call(B, &write(key.as_bytes(), &mut draw)) {
                assert!(matches!(error, Error::Limit(Refusal::OutOfMemory { .. })), "seed {seed}: {error:?}");
                refused.push(key);
            }
            let used = [A, B, C].map(|node| nodes.cluster().engine(node).used_bytes());
            assert!(used.iter().all(|bytes| *bytes <= MEMORY_MAX), "seed {seed}: {used:?} bytes are used");
            refused.len() == REFUSALS
        });
        assert!(is_full && nodes.cluster().engine(B).used_bytes() > MEMORY_MAX / 4, "seed {seed}");
        nodes.run_for(10);
        for key in refused {
            assert_eq!(nodes.read(B, key.as_bytes()).value(), None, "seed {seed}: {key}");
        }
        nodes.cluster().check();
    }
}

/// Three nodes that one kind of write fills.
struct Run {
    /// The kind and the seed.
    label: String,
    used_bytes_max: usize,
    cluster: Cluster,
    draw: Draw,
}

impl Run {
    fn start(kind: &str, seed: u64, used_bytes_max: usize) -> Self {
        let config = Config { memory_bytes_max: MEMORY_MAX, ..config() };
        let mut cluster = Cluster::start_with_machines(config, Machines::default().with::<List<SOUND>>());
        for node in [A, B, C] {
            cluster.engine_mut(node).set_machine_versions([(List::<SOUND>::NAME.to_owned(), 1)].into());
        }
        cluster.run_for(5);
        let mut run = Self { label: format!("{kind}, seed {seed}"), used_bytes_max, cluster, draw: Draw::new(seed) };
        let slots = SlotRange { first: Slot(0), last: Slot(16_383) };
        let share = shared::share(slots, DEFINITION, &Chart::new(b"a", &rules(b"page")), IfDifferent::Refuse);
        let mut setup = vec![share.into_bytes(), delay_buffer(BUFFER)];
        setup.extend(SOURCES.iter().map(|template| run.draw.line(template)));
        for write in setup {
            assert_eq!(run.send(vec![write]), 0, "{}: the setup fits", run.label);
        }
        run
    }

    /// Alternates between pipelines, which must fit together, and single writes, whose effect can be told.
    fn fill(mut self, write: impl Fn(&mut Draw) -> Vec<u8>) {
        let mut refused_count = 0;
        let is_full = (0..1_000).any(|_| {
            let pipeline = self.draw.several(64, &write);
            self.send(pipeline);
            self.cluster.run_for(1);
            let (before, single) = (self.state(), write(&mut self.draw));
            if self.send(vec![single]) == 1 {
                assert_eq!(self.state(), before, "{}: a refused write has an effect", self.label);
                refused_count += 1;
            }
            refused_count == REFUSALS
        });
        assert!(is_full, "{}: {refused_count} single writes are refused", self.label);
        self.cluster.run_for(5);
        self.assert_within_limit();
        let used = self.cluster.engine(A).used_bytes();
        assert!(used > MEMORY_MAX / 4, "{}: {used} bytes are used, and more are refused", self.label);
        self.cluster.check();
    }

    /// Submits all writes before the first is applied, and waits for their replies. Returns how many are refused.
    fn send(&mut self, writes: Vec<Vec<u8>>) -> usize {
        let mut tokens = Vec::new();
        for mut write in writes {
            resolve_absolute(&mut write, WALL_NS);
            tokens.push(self.cluster.submit(Command::decode(&write).expect("it was encoded here")));
        }
        self.cluster.settle();
        for _ in 0..1_000 {
            self.assert_within_limit();
            if tokens.iter().all(|token| self.cluster.end(*token).is_some()) {
                break;
            }
            self.cluster.run_for(1);
        }
        tokens.into_iter().filter(|token| self.is_refused(*token)).count()
    }

    /// Whether a write has found memory full. Any other failure is a mistake in its row.
    fn is_refused(&self, token: Token) -> bool {
        match self.cluster.end(token) {
            Some(End::Refused(Refusal::OutOfMemory { .. })) => true,
            Some(End::Done(_, answer)) => {
                let Some((Answer::Error(text), _)) = Answer::read(answer) else { return false };
                assert!(text.starts_with(b"OOM"), "{}: {}", self.label, text.escape_ascii());
                true
            }
            end => panic!("{}: a write has ended as {end:?}", self.label),
        }
    }

    fn assert_within_limit(&self) {
        let used = [A, B, C].map(|node| self.cluster.engine(node).used_bytes());
        assert!(used.iter().all(|bytes| *bytes <= self.used_bytes_max), "{}: {used:?} bytes are used", self.label);
    }

    /// Returns the leader's digest and size. The digest leaves watches out.
    fn state(&self) -> (u64, usize) {
        let status = self.cluster.status(A, G);
        (status.digest, status.used_bytes)
    }
}

/// Draws the arguments of writes.
struct Draw {
    rng: Rng,
    serial: u64,
}

impl Draw {
    fn new(seed: u64) -> Self {
        Self { rng: Rng::with_seed(seed), serial: 0 }
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Returns 1 to `len_max` letters. Short texts are frequent, because their overhead is the easiest to underestimate.
    fn text(&mut self, len_max: usize) -> String {
        let bits = self.rng.u32(..=len_max.ilog2());
        let len = self.rng.usize(1..=1 << bits);
        repeat_with(|| self.rng.lowercase()).take(len).collect()
    }

    fn new_key(&mut self) -> String {
        format!("{}{}", self.next_serial(), self.text(32))
    }

    /// Returns a new key in the slot of [`SOURCES`].
    fn tagged_key(&mut self) -> String {
        format!("{{t}}{}", self.new_key())
    }

    /// Returns a new key, or one of a few that keep growing.
    fn key(&mut self) -> String {
        if self.rng.bool() { self.new_key() } else { format!("old{}", self.rng.u8(..3)) }
    }

    fn several<T>(&mut self, count_max: usize, one: impl Fn(&mut Self) -> T) -> Vec<T> {
        let count = self.rng.usize(1..=count_max);
        repeat_with(|| one(self)).take(count).collect()
    }

    /// Encodes a command of collections, with its placeholders replaced.
    fn line(&mut self, template: &str) -> Vec<u8> {
        let words = template.split(' ').map(|word| match word {
            "$key" => self.key(),
            "$new" => self.new_key(),
            "$tagged" => self.tagged_key(),
            "$number" => self.rng.u32(..8192).to_string(),
            "$text" => self.text(1024),
            "$texts" => self.several(8, |draw| draw.text(256)).join(" "),
            _ => word.to_owned(),
        });
        command(&words.collect::<Vec<_>>().join(" ")).into_bytes()
    }
}

fn plain(op: Op, key: &str, value: impl AsRef<[u8]>, number: i64) -> Vec<u8> {
    encoded(super::command(op, key.as_bytes(), value.as_ref(), number))
}

fn transaction(draw: &mut Draw, templates: &[&str]) -> Vec<u8> {
    let mut transaction = Transaction::default();
    for template in templates {
        let write = draw.line(template);
        transaction.push(&Command::decode(&write).expect("it was encoded here"));
    }
    transaction.build().into_bytes()
}

fn waiting_request(draw: &mut Draw) -> Vec<u8> {
    let (key, id, payload, mut value) = (draw.key(), draw.new_key(), draw.text(1024), Vec::new());
    let (id, payload) = (id.as_bytes(), payload.as_bytes());
    Terms { id, payload, need: 1, keep: 1_000_000_000, parties: b"", must: b"", matching: b"", fields: b"" }
        .encode(&mut value);
    let flags = Flags(PendingVerb::Submit as u8);
    encoded(Command { flags, time: ns(600_000), value: &value, ..Command::new(Op::Pending, key.as_bytes()) })
}

/// Creates a delay buffer that holds all events of source `a`, because `b` stays silent.
fn delay_buffer(name: &[u8]) -> Vec<u8> {
    let mut options = StreamOptions::default();
    (options.sources, options.idle) = (Some(vec![b"a".to_vec(), b"b".to_vec()]), Some(Duration::from_millis(HOUR_MS)));
    options.build(name).expect("they are valid").into_bytes()
}

/// Encodes the rules of a machine that each `go` moves between two states.
fn rules(action: &[u8]) -> Vec<u8> {
    let mut rules = Vec::new();
    for (from, to) in [(b"a", b"b"), (b"b", b"a")] {
        Rule { from, event: b"go", to, action, above: None, below: None, count: 0 }.push_into(&mut rules);
    }
    rules
}
