//! Counts the instructions per request through RESP and three shards. The clock is simulated and there is no I/O, so a
//! change of one percent shows on a busy machine.
//!
//! ```text
//! cargo bench -p quorate-bench --bench instructions              # needs valgrind
//! cargo bench -p quorate-bench --bench instructions -- incr      # some workloads only
//! callgrind_annotate target/tmp/callgrind.incr                   # by function
//! ```
//!
//! Counted: parsing, planning, routing, the leader, both followers, the frames between them, and rendering. The requests
//! enter at the node that leads all groups. Not counted: the scrub, and the daemon's connections, sessions and read queues.
//! Instructions say nothing about cache misses, and a prefetch counts as a cost.

use std::io::{self, Write as _};
use std::ops::Range;
use std::sync::Arc;
use std::{env, fs, mem, process};

use quorate::resp::plan::{Context, Parts, Plan, Scope, plan};
use quorate::resp::render::{QueuedReply, Shape, write_exec, write_many};
use quorate::resp::{Args, Encoder, Limits, Parsed, Parser, Protocol, Trust, table};
use quorate::wire::{self, About, BodyLimits, Stage};
use quorate_engine::config::{Config, GroupConfig, Placement};
use quorate_engine::control::record::News;
use quorate_engine::engine::{Engine, Input};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::output::{Output, Token};
use quorate_engine::router::{Effect, GroupNews, Retry, Task};
use quorate_engine::serving::{Changed, Host, KeyRules, Response, Shard, Source};
use quorate_engine::slots::SlotMap;
use quorate_engine::time::Instant;
use quorate_engine::versions::{self, Versions};

/// A name, and the commands of its nth request.
type Workload = (&'static str, fn(usize) -> Vec<String>);

const WORKLOADS: [Workload; 5] = [
    ("set", set),
    ("get", |n| vec![format!("GET key:{n:012}")]),
    ("incr", |n| vec![format!("INCR counter:{n:08}")]),
    ("mget", |n| vec![(0..10).fold("MGET".into(), |line, i| format!("{line} key:{:012}", (10 * n + i) % REQUESTS))]),
    ("multi", |n| {
        let set = |name| format!("SET {{{n:08}}}{name} {VALUE}");
        vec!["MULTI".into(), set('a'), set('b'), "EXEC".into()]
    }),
];

const VALUE: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// Requests in a pass, each with a key of its own.
const REQUESTS: usize = 16_384;
/// Requests in flight, as from 8 connections with pipelines of 64.
const WINDOW: usize = 512;
const GROUPS: u32 = 64;
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TURN_NS: u64 = 50_000;
/// More than founding the groups or answering a window takes.
const TURNS_MAX: usize = 100;
/// Names the workload in the process that valgrind runs.
const CHILD: &str = "QUORATE_BENCH_WORKLOAD";

fn set(n: usize) -> Vec<String> {
    vec![format!("SET key:{n:012} {VALUE}")]
}

/// Returns the bytes of a pass, by window.
fn encode(request: fn(usize) -> Vec<String>) -> Vec<Vec<u8>> {
    let mut windows = vec![Vec::new(); REQUESTS / WINDOW];
    for n in 0..REQUESTS {
        let mut out = Encoder::new(&mut windows[n / WINDOW], Protocol::V2);
        for line in request(n) {
            out.array(line.split(' ').count());
            line.split(' ').for_each(|word| out.bulk(word.as_bytes()));
        }
    }
    windows
}

fn replica(node: NodeId) -> ReplicaId {
    ReplicaId { node, incarnation: Incarnation(1) }
}

/// The host of one shard. A requester is the number of a part within its window.
struct Buffers {
    now: Instant,
    /// Frames, by receiver.
    sent: [Vec<u8>; 3],
    answers: Vec<Vec<u8>>,
    answer_count: usize,
}

impl Host<usize> for Buffers {
    type Link = NodeId;

    fn perform(&mut self, output: Output<'_>) {
        if let Output::Send { to, group, epoch, message } = output {
            wire::encode_message(&mut self.sent[usize::from(to.node.0 - 1)], About { group, epoch }, &message);
        }
    }
    fn respond(&mut self, part: usize, _: Effect, response: &Response<'_>) {
        let Response::Done(_, answer) = *response else { panic!("{response:?}") };
        answer.clone_into(&mut self.answers[part]);
        self.answer_count += 1;
    }
    fn now(&self) -> Instant {
        self.now
    }
    fn wall_clock_ns(&self) -> u64 {
        self.now.0
    }
    fn answer_bytes_max(&self) -> usize {
        1 << 20
    }
    fn link_to(&self, node: NodeId, _: GroupId) -> Option<NodeId> {
        Some(node)
    }
    fn is_congested(&self, _: NodeId) -> bool {
        false
    }
    fn forward(&mut self, _: NodeId, _: Token, _: &Task<'_>) -> bool {
        unreachable!("requests enter at their leader")
    }
    fn retry_policy(&self, _: usize) -> Retry {
        Retry::Never
    }
    fn has_left(&self, _: usize, _: bool) -> bool {
        false
    }
    fn send_query(&mut self, _: NodeId, _: &Command<'_>) {}
    fn retry_reads(&mut self) {}
    fn perform_versions(&mut self, _: versions::Output) {}
    fn changed(&mut self, _: &Changed<'_>) {}
    fn count(&mut self, _: Source) {}
}

type Node = (Shard<usize>, Buffers);

fn start(node: NodeId, map: SlotMap) -> Node {
    let placement = Placement::new(map, NODES.into(), 3, 2).expect("a majority of three");
    let groups = (0..GROUPS).map(|group| GroupConfig { leader: NODES[0], ..placement.group(GroupId(group)) });
    let settings = Config { scrub_keys: 0, ..Config::default() }.build().expect("the defaults are valid");
    let mut engine = Engine::new(settings, replica(node), groups.clone().collect());
    engine.advance_feature_version(FeatureVersion::LATEST);
    let mut shard = Shard::new(engine, Versions::new(""), map, KeyRules::default());
    let mut host =
        Buffers { now: Instant(1_000_000_000), sent: Default::default(), answers: Vec::new(), answer_count: 0 };
    for active in groups {
        let (group, news) = (active.group, Arc::new(News { version: 1, active, pending: None, learners: Vec::new() }));
        shard.update_route(host.now, group, GroupNews { news, missing: Arc::new([]), is_closing: false, map: None });
    }
    for peer in NODES.into_iter().filter(|peer| *peer != node) {
        shard.handle(&mut host, Input::PeerConnected(replica(peer)));
    }
    (shard, host)
}

/// A reply that waits for its turn.
enum Reply {
    Word(&'static str),
    Parts(Shape, Range<usize>),
    Exec(Arc<[QueuedReply]>, usize),
}

/// Three nodes, and a connection to the first.
struct Cluster {
    nodes: [Node; 3],
    context: Context,
    parts: Parts,
    transaction: Option<(Scope, Transaction, Vec<QueuedReply>)>,
    replies: Vec<Reply>,
    part_count: usize,
    joined: Vec<u8>,
    out: Vec<u8>,
}

impl Cluster {
    fn new() -> Self {
        let map = SlotMap::new(GROUPS).expect("in range");
        let mut cluster = Self {
            nodes: NODES.map(|node| start(node, map)),
            context: Context { map, wall_now_ns: 0, random: 0 },
            parts: Parts::for_version(FeatureVersion::LATEST),
            transaction: None,
            replies: Vec::new(),
            part_count: 0,
            joined: Vec::new(),
            out: Vec::new(),
        };
        (0..TURNS_MAX).for_each(|_| cluster.turn());
        cluster
    }

    /// Has each node receive its frames and end a turn.
    fn turn(&mut self) {
        for to in 0..NODES.len() {
            self.nodes[to].1.now.0 += TURN_NS;
            for (from, sender) in NODES.into_iter().enumerate() {
                let mut bytes = mem::take(&mut self.nodes[from].1.sent[to]);
                let ((shard, host), mut rest) = (&mut self.nodes[to], &bytes[..]);
                while !rest.is_empty() {
                    let (frame, len) = wire::decode(rest, Stage::Peer, &BodyLimits::DEFAULT).expect("a whole frame");
                    shard.handle(host, Input::Message(frame.envelope(replica(sender)).expect("a message")));
                    rest = &rest[len..];
                }
                bytes.clear();
                self.nodes[from].1.sent[to] = bytes;
            }
            let (shard, host) = &mut self.nodes[to];
            shard.end_turn(host, false);
        }
    }

    fn handle(&mut self, args: Args<'_>) -> Reply {
        if &args[0] == b"MULTI" {
            self.transaction = Some(Default::default());
            return Reply::Word("OK");
        }
        if let Some((scope, transaction, replies)) = self.transaction.take_if(|_| &args[0] == b"EXEC") {
            scope.plan(&transaction, replies, &mut self.parts).expect("a valid transaction");
            let part = self.submit().start;
            return Reply::Exec(Arc::clone(self.parts.queued().expect("planned as EXEC")), part);
        }
        let spec = table::resolve(args).expect("a known command");
        let planned = plan(spec, args, &self.context, &mut self.parts).expect("a valid command");
        if let Some((scope, transaction, replies)) = &mut self.transaction {
            let (command, shape) = scope.add(spec.name, planned, &self.parts).expect("one slot");
            transaction.push(&command);
            replies.push(QueuedReply::Answer(shape, Box::default()));
            return Reply::Word("QUEUED");
        }
        let Plan::Parts { shape, .. } = planned else { panic!("{planned:?}") };
        Reply::Parts(shape, self.submit())
    }

    /// Submits the planned parts, and returns their numbers.
    fn submit(&mut self) -> Range<usize> {
        let ((shard, host), numbers) = (&mut self.nodes[0], self.part_count..self.part_count + self.parts.len());
        host.answers.resize_with(numbers.end.max(host.answers.len()), Vec::new);
        for (number, part) in numbers.clone().zip(self.parts.iter()) {
            let task = Task::new(shard.table().group_of(part.slot), part.slot, part.command);
            shard.submit(host, number, &task);
        }
        self.part_count = numbers.end;
        numbers
    }

    fn render(&mut self) {
        let answers = &self.nodes[0].1.answers;
        self.out.clear();
        for reply in self.replies.drain(..) {
            let (start, out) = (self.out.len(), &mut Encoder::new(&mut self.out, Protocol::V2));
            match reply {
                Reply::Word(word) => out.simple(word),
                Reply::Exec(queued, part) => write_exec(&queued, &answers[part], 0, out),
                Reply::Parts(shape, parts) => {
                    self.joined.clear();
                    answers[parts.clone()].iter().for_each(|answer| self.joined.extend_from_slice(answer));
                    write_many(shape, &self.joined, parts.len(), b"", 0, out);
                }
            }
            assert_ne!(self.out[start], b'-', "{}", self.out[start..].escape_ascii());
        }
    }

    fn run(&mut self, windows: &[Vec<u8>]) {
        let mut parser = Parser::new(Limits::default());
        for window in windows {
            let mut rest = &window[..];
            while !rest.is_empty() {
                let Parsed::Complete { consumed } = parser.parse(rest, Trust::Authenticated) else {
                    panic!("a whole request was expected")
                };
                let reply = self.handle(parser.args(rest));
                self.replies.push(reply);
                rest = &rest[consumed..];
            }
            let is_answered = (0..TURNS_MAX).any(|_| {
                self.turn();
                self.nodes[0].1.answer_count == self.part_count
            });
            assert!(is_answered, "a request is stuck");
            self.render();
            (self.nodes[0].1.answer_count, self.part_count) = (0, 0);
        }
    }
}

/// Callgrind counts within the functions of this name.
#[inline(never)]
fn counted_pass(cluster: &mut Cluster, windows: &[Vec<u8>]) {
    cluster.run(windows);
    // Keeps the call above from becoming a jump.
    std::hint::black_box(cluster);
}

/// Runs a workload under callgrind, and returns the instructions of its counted pass.
fn count(name: &str) -> io::Result<usize> {
    let profile = format!("{}/callgrind.{name}", env!("CARGO_TARGET_TMPDIR"));
    let status = process::Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind", "--toggle-collect=*counted_pass*"])
        .arg(format!("--callgrind-out-file={profile}"))
        .arg(env::current_exe()?)
        .env(CHILD, name)
        .status()
        .map_err(|error| io::Error::other(format!("cannot run valgrind: {error}")))?;
    if !status.success() {
        return Err(io::Error::other(format!("{name} failed under valgrind: {status}")));
    }
    let total = fs::read_to_string(&profile)?.lines().find_map(|line| line.strip_prefix("totals: ")?.parse().ok());
    total.filter(|total| *total > 0).ok_or_else(|| io::Error::other(format!("{profile} has no count")))
}

fn main() -> io::Result<()> {
    if let Some((_, request)) = WORKLOADS.into_iter().find(|(name, _)| env::var(CHILD).is_ok_and(|it| it == *name)) {
        let (mut cluster, windows) = (Cluster::new(), encode(request));
        // Creates the keys, and grows the buffers.
        cluster.run(&encode(set));
        cluster.run(&windows);
        counted_pass(&mut cluster, &windows);
        return Ok(());
    }
    let wanted: Vec<String> = env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    for (name, _) in WORKLOADS {
        if wanted.is_empty() || wanted.iter().any(|it| it == name) {
            writeln!(io::stdout(), "{name:<6}{:>8} instructions per request", count(name)? / REQUESTS)?;
        }
    }
    Ok(())
}
