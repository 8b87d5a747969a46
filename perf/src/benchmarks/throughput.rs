//! What users get from `redis-benchmark` at one node's base port, beside Valkey with two asynchronous replicas.
//!
//! Each round starts every system anew, loads all keys once, and then measures pipelined `SET`s and `GET`s of random keys
//! and `SET`s one at a time. Memory is the growth of one process while the keys are loaded.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use quorate::cli::resp_client::Reply;
use serde::Serialize;

use crate::report::Report;
use crate::rounds::Valkey;
use crate::systems::nodes::{Nodes, Options, VALUE, connect};
use crate::systems::peers::ratios::Ratio;
use crate::systems::peers::redis;
use crate::systems::process::{Process, Program, find_benchmark};
use crate::systems::quorum::find_daemon;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Partitions; give several to compare them
    #[arg(long, value_delimiter = ',', default_value = "64")]
    partitions: Vec<u32>,
    /// Distinct keys
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Connections
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Requests in flight on each connection
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pipeline: u32,
    /// Data threads of each Quorate node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    cpus: u16,
    /// Pipelined requests of each kind per round; a hundredth as many are sent one at a time
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(100..=1_000_000_000))]
    requests: u64,
    /// Rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Also measure the last build with TLS between the nodes and for redis-benchmark
    #[arg(long)]
    tls: bool,
    /// The daemon's binary; repeat to compare builds [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Vec<PathBuf>,
    #[command(flatten)]
    valkey: Valkey,
}

enum System {
    Valkey(PathBuf),
    Quorate { daemon: PathBuf, partitions: u32, has_tls: bool },
}

/// Enough to fill the replication backlog of Valkey.
const WARM_UP_WRITES: u64 = 200_000;

const FIGURES: [&str; 4] = ["SET/s", "GET/s", "SET p50 us", "bytes per key"];

/// One figure of one system over all rounds.
#[derive(Debug, Serialize)]
struct Outcome {
    system: String,
    figure: &'static str,
    value: Ratio,
    /// To the first system, round by round.
    ratio: Ratio,
}

impl Trial {
    pub(crate) fn run(&self, harness: &Path, report: &mut Report) -> Result<()> {
        let benchmark = find_benchmark()?;
        let mut systems: Vec<System> = self.valkey.find().into_iter().map(System::Valkey).collect();
        for index in 0..self.quorate.len().max(1) {
            let daemon = find_daemon(harness, self.quorate.get(index))?;
            for &partitions in &self.partitions {
                systems.push(System::Quorate { daemon: daemon.clone(), partitions, has_tls: false });
            }
        }
        if let Some(System::Quorate { daemon, partitions, .. }) = systems.last().filter(|_| self.tls) {
            systems.push(System::Quorate { daemon: daemon.clone(), partitions: *partitions, has_tls: true });
        }
        let mut rounds = Vec::new();
        for round in 1..=self.rounds {
            eprintln!("round {round} of {}", self.rounds);
            let figures = systems.iter().map(|system| self.measure(system, harness, &benchmark));
            rounds.push(figures.collect::<Result<Vec<_>>>()?);
        }
        for (index, system) in systems.iter().enumerate() {
            let system = match system {
                System::Valkey(server) => server.display().to_string(),
                System::Quorate { daemon, partitions, has_tls } => {
                    format!("{}, {partitions} partitions{}", daemon.display(), if *has_tls { ", TLS" } else { "" })
                }
            };
            for (column, figure) in FIGURES.into_iter().enumerate() {
                let value = Ratio::of(&rounds.iter().map(|round| round[index][column]).collect::<Vec<_>>());
                let ratio =
                    Ratio::of(&rounds.iter().map(|round| round[index][column] / round[0][column]).collect::<Vec<_>>());
                let line = format!(
                    "{system}: {figure} {:.0} ({:.0}-{:.0}), ratio {ratio}",
                    value.median, value.min, value.max
                );
                report.show_object(&Outcome { system: system.clone(), figure, value, ratio }, &line)?;
            }
        }
        Ok(())
    }

    /// Starts a system and returns its [`FIGURES`].
    fn measure(&self, system: &System, harness: &Path, benchmark: &Program) -> Result<[f64; 4]> {
        match system {
            System::Valkey(server) => {
                let (processes, _folder, address) = redis::serve_replicated(&Program::new(server), harness, 2)?;
                self.load_and_run(&address.to_string(), &processes[0], benchmark, None)
            }
            System::Quorate { daemon, partitions, has_tls } => {
                let flags = format!("--set cluster.partitions={partitions}");
                let options = Options { flags, cpus: Some(self.cpus), has_tls: *has_tls, ..Options::default() };
                let nodes = Nodes::start_with((harness, daemon), options)?;
                self.load_and_run(&nodes.resp(1), nodes.process(1), benchmark, nodes.ca().as_deref())
            }
        }
    }

    fn load_and_run(
        &self,
        address: &str,
        server: &Process,
        benchmark: &Program,
        ca: Option<&Path>,
    ) -> Result<[f64; 4]> {
        let run = |command: &str, keys: u64, (clients, pipeline): (u32, u32), requests: u64| {
            let (host, port) = address.rsplit_once(':').context("an address has a port")?;
            let flags = format!(
                "--csv -h {host} -p {port} -t {command} -r {keys} -c {clients} -P {pipeline} -n {requests} -d {}",
                VALUE.len()
            );
            let tls = ca.into_iter().flat_map(|ca| ["--tls".as_ref(), "--cacert".as_ref(), ca]);
            let text = tls.fold(benchmark.clone().words(&flags), Program::arg).output()?;
            // The columns are the test, the rate, and the mean, least and median latency in milliseconds.
            let cells = text.lines().last().unwrap_or_default().split(',');
            let mut numbers = cells.filter_map(|cell| cell.trim_matches('"').parse::<f64>().ok());
            let result = numbers.next().zip(numbers.nth(2));
            result.with_context(|| format!("cannot read the result of redis-benchmark: {text}"))
        };
        let window = (self.clients, self.pipeline);
        let bytes_per_key = bytes_per_key(address, server, self.keys, self.requests)?;
        let [set, get] =
            [run("set", self.keys, window, self.requests)?.0, run("get", self.keys, window, self.requests)?.0];
        Ok([set, get, 1000.0 * run("set", self.keys, (1, 1), self.requests / 100)?.1, bytes_per_key])
    }
}

/// Loads `keys` keys into an empty server, and returns the growth of its resident memory per key.
pub(super) fn bytes_per_key(address: &str, server: &Process, keys: u64, warm_up_writes_max: u64) -> Result<f64> {
    warm_up(address, keys, warm_up_writes_max)?;
    let before = server.resident_bytes()?;
    load_keys(address, keys)?;
    Ok(server.resident_bytes()?.saturating_sub(before) as f64 / keys as f64)
}

/// Makes buffers and logs resident before keys are counted.
///
/// Under a heavier load than the one that writes the keys, Valkey's replication buffers would grow, and keys that reuse
/// their memory would not be counted.
pub(super) fn warm_up(address: &str, keys: u64, writes_max: u64) -> Result<()> {
    write_keys(address, keys.min(1000), writes_max.min(WARM_UP_WRITES))
}

/// Sets every key that `redis-benchmark -r` can draw.
pub(crate) fn load_keys(address: &str, keys: u64) -> Result<()> {
    write_keys(address, keys, keys)
}

/// Makes `count` writes to that many `keys` in turn.
fn write_keys(address: &str, keys: u64, count: u64) -> Result<()> {
    const BATCH_LEN: u64 = 512;
    let mut asker = connect(address)?;
    for batch in (0..count.div_ceil(BATCH_LEN)).map(|batch| batch * BATCH_LEN..count.min((batch + 1) * BATCH_LEN)) {
        batch.clone().for_each(|number| asker.push(&[b"SET", format!("key:{:012}", number % keys).as_bytes(), VALUE]));
        for _ in batch {
            let reply = asker.receive()?;
            ensure!(matches!(&reply, Reply::Word(word) if word == "OK"), "SET was answered {reply:?}");
        }
    }
    Ok(())
}
