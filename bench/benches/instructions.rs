//! Counts the instructions per request in the event loops of three simulated nodes. The clock is virtual and there are no
//! sockets, so a change of one percent shows on a busy machine.
//!
//! ```text
//! cargo bench -p quorate-bench --bench instructions              # needs valgrind
//! cargo bench -p quorate-bench --bench instructions -- incr      # some workloads only
//! cargo bench -p quorate-bench --bench instructions -- --leader  # without the followers
//! callgrind_annotate target/tmp/callgrind.incr                   # by function
//! ```
//!
//! Counted: all that the daemon does between receiving bytes and queuing its own, at the leader and both followers. The requests
//! enter at the node that leads all groups, except in `fwd`. Not counted: socket I/O, the system's clocks, the control threads and the scrub.
//! Instructions say nothing about cache misses, and a prefetch counts as a cost.

#[path = "instructions/native.rs"]
mod native;

use std::io::{self, Write as _};
use std::{env, fs, process};

use quorate::node::simulation::{Simulation, Socket};
use quorate::resp::{Encoder, Protocol};

/// What runs the turns of each node, beginning with the leader.
type Meter = [fn(&mut dyn FnMut()); 3];

struct Workload {
    name: &'static str,
    /// Returns the commands of the nth request.
    request: fn(usize) -> Vec<String>,
    /// The lines of the replies to one request.
    reply_lines: usize,
}

impl Workload {
    /// Returns its connections, and the requests in flight on each.
    fn shape(&self) -> (usize, usize) {
        if self.name == LONE_SET.name { (1, 1) } else { (CONNECTIONS, PIPELINE) }
    }
}

const SET: Workload = Workload { name: "set", request: |n| vec![format!("SET key:{n:012} {VALUE}")], reply_lines: 1 };
/// With one request in flight, each bears the fixed cost of its turns.
const LONE_SET: Workload = Workload { name: "set-1", ..SET };
const WORKLOADS: [Workload; 11] = [
    SET,
    LONE_SET,
    Workload { name: "get", request: |n| vec![format!("GET key:{n:012}")], reply_lines: 2 },
    Workload { name: "incr", request: |n| vec![format!("INCR counter:{n:08}")], reply_lines: 1 },
    Workload { name: "mget", request: mget, reply_lines: 21 },
    Workload { name: "multi", request: multi, reply_lines: 6 },
    Workload { name: "hset", request: |n| vec![format!("HSET hash:{n:08} field {VALUE}")], reply_lines: 1 },
    Workload { name: "sadd", request: |n| vec![format!("SADD set:{} member:{n}", n % 64)], reply_lines: 1 },
    Workload { name: "zincr", request: |n| vec![format!("ZINCRBY board:{} 1 member:{n}", n % 64)], reply_lines: 2 },
    Workload { name: "lpush", request: |n| vec![format!("LPUSH list:{} {VALUE}", n % 64)], reply_lines: 1 },
    Workload { name: "xadd", request: |n| vec![format!("XADD stream:{} * field {VALUE}", n % 64)], reply_lines: 2 },
];

const VALUE: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// Requests in a pass, each with a key of its own.
const REQUESTS: usize = 16_384;
const CONNECTIONS: usize = 8;
/// Requests in flight on each connection.
const PIPELINE: usize = 64;
/// More steps than answering a pipeline takes, or than lazy followers take to apply it.
const STEPS_MAX: usize = 100;
/// Names the workload in the process that valgrind runs.
const CHILD: &str = "QUORATE_BENCH_WORKLOAD";
/// The flag that leaves out the followers.
const LEADER: &str = "--leader";
const UNCOUNTED: Meter = [ignored_turn, ignored_turn, ignored_turn];

fn mget(n: usize) -> Vec<String> {
    vec![(0..10).fold("MGET".into(), |line, i| format!("{line} key:{:012}", (10 * n + i) % REQUESTS))]
}

fn multi(n: usize) -> Vec<String> {
    let set = |name| format!("SET {{{n:08}}}{name} {VALUE}");
    vec!["MULTI".into(), set('a'), set('b'), "EXEC".into()]
}

/// Returns the bytes of a pass, by pipeline.
fn encode(workload: &Workload) -> Vec<Vec<u8>> {
    let (_, pipeline) = workload.shape();
    let mut pipelines = vec![Vec::new(); REQUESTS / pipeline];
    for n in 0..REQUESTS {
        let mut out = Encoder::new(&mut pipelines[n / pipeline], Protocol::V2);
        for line in (workload.request)(n) {
            out.array(line.split(' ').count());
            line.split(' ').for_each(|word| out.bulk(word.as_bytes()));
        }
    }
    pipelines
}

/// Sends all requests of a workload, and runs the nodes until the followers have applied them.
fn pass(simulation: &mut Simulation, sockets: &mut [Socket], workload: &Workload, meter: Meter) {
    let (connections, pipeline) = workload.shape();
    for pipelines in encode(workload).chunks(connections) {
        sockets.iter_mut().zip(pipelines).for_each(|(socket, bytes)| socket.send(bytes));
        let mut lines = 0;
        let is_answered = (0..STEPS_MAX).any(|_| {
            simulation.step_each(meter);
            for bytes in sockets.iter_mut().filter_map(Socket::receive) {
                let is_bad = |line: &[u8]| matches!(line, [b'-', ..] | [b'$' | b'*', b'-', ..]);
                assert!(!bytes.split(|byte| *byte == b'\n').any(is_bad), "an error or nil: {}", bytes.escape_ascii());
                lines += bytes.iter().filter(|byte| **byte == b'\n').count();
            }
            lines == connections * pipeline * workload.reply_lines
        });
        assert!(is_answered, "a request is stuck");
    }
    (0..STEPS_MAX).for_each(|_| simulation.step_each(meter));
}

fn ignored_turn(turn: &mut dyn FnMut()) {
    turn();
}

/// Callgrind counts within the functions of this name.
#[inline(never)]
fn counted_turn(turn: &mut dyn FnMut()) {
    turn();
    // Keeps the call above from becoming a jump.
    std::hint::black_box(turn);
}

/// Runs a workload under callgrind, and returns the instructions of its counted pass.
fn count(name: &str) -> io::Result<usize> {
    let profile = format!("{}/callgrind.{name}", env!("CARGO_TARGET_TMPDIR"));
    let status = process::Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind", "--toggle-collect=*counted_turn*"])
        .arg(format!("--callgrind-out-file={profile}"))
        .arg(env::current_exe()?)
        .args(env::args().filter(|argument| argument == LEADER))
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
    let mut meter: Meter = [counted_turn, counted_turn, counted_turn];
    if env::args().any(|argument| argument == LEADER) {
        meter[1..].copy_from_slice(&UNCOUNTED[1..]);
    }
    for (name, kind, connections, pipeline) in native::WORKLOADS {
        if env::var(CHILD).is_ok_and(|child| child == name) {
            native::run(kind, (connections, pipeline), meter);
            return Ok(());
        }
    }
    if let Some(workload) = WORKLOADS.iter().find(|workload| env::var(CHILD).is_ok_and(|name| name == workload.name)) {
        let mut simulation = Simulation::for_benchmark();
        let mut sockets = [1; CONNECTIONS].map(|node| simulation.connect(node));
        // The first two passes create the keys and grow the buffers.
        pass(&mut simulation, &mut sockets, &SET, UNCOUNTED);
        pass(&mut simulation, &mut sockets, workload, UNCOUNTED);
        pass(&mut simulation, &mut sockets, workload, meter);
        return Ok(());
    }
    let wanted: Vec<String> = env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    for name in WORKLOADS.map(|it| it.name).into_iter().chain(native::WORKLOADS.map(|it| it.0)) {
        if wanted.is_empty() || wanted.iter().any(|it| it == name) {
            writeln!(io::stdout(), "{name:<8}{:>8} instructions per request", count(name)? / REQUESTS)?;
        }
    }
    Ok(())
}
