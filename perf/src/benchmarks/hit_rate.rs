//! The hit rate of eviction beside Valkey's `allkeys-lru`, at the same number of keys.
//!
//! A client reads keys of Zipfian popularity, and sets those that it misses. A quarter of its reads are scans of keys that never
//! come again. Its batches go to the three nodes in turn. Valkey then runs the same trace, with a limit that is adjusted until it
//! holds as many keys as Quorate did.
//!
//! Valkey's LRU clock counts seconds, so a trace is paced. An exact LRU, which does not depend on the pace, is computed too.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use fastrand::Rng;
use quorate::cli::resp_client::{Asker, Reply};

use super::workloads::requests::zipfian;
use crate::report::Report;
use crate::rounds::{Comparison, Valkey};
use crate::systems::nodes::{CORE_NODES, Nodes, Options, connect};
use crate::systems::peers::redis::serve_replicated;
use crate::systems::process::{Program, find_program};

const VALUE: &[u8] = &[b'v'; 200];
/// About what Quorate counts for a key.
const KEY_BYTES: u32 = 320;
const BATCH_LEN: u32 = 100;
/// The popular keys are so many times as many as fit.
const KEYS_PER_CACHED: u32 = 10;
/// The trace has so many phases of half the cache's size. Every fourth is a scan.
const PHASE_COUNT: u32 = 48;
const WARM_UP_PHASE_COUNT: u32 = 16;
const BASELINE: &str = "Valkey allkeys-lru";

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// About how many keys fit the cache
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(4_000..=10_000_000))]
    keys: u32,
    /// The most reads per second
    #[arg(long, default_value_t = 16_000, value_parser = clap::value_parser!(u32).range(100..))]
    reads_per_second: u32,
    #[command(flatten)]
    valkey: Valkey,
    #[command(flatten)]
    comparison: Comparison,
}

/// The result of a trace, after its warm-up.
struct Outcome {
    hits_per_thousand: f64,
    /// The mean at the ends of the phases.
    key_count: u32,
    /// Every read, and how many of them were the warm-up.
    trace: Vec<String>,
    warm_up_len: usize,
}

impl Trial {
    pub(crate) fn run(&self, harness: &Path, seed: u64, report: &mut Report) -> Result<()> {
        let server = self.valkey.find().or_else(|| find_program("redis-server"));
        let server = Program::new(server.context("valkey-server is not installed; install it, or pass --valkey")?);
        let daemon = self.comparison.daemon(harness)?;
        self.comparison.run(report, |round| {
            let seed = seed.wrapping_add(round.into());
            let ours = self.run_quorate((harness, &daemon), seed)?;
            let theirs = self.run_valkey((&server, harness), seed, ours.key_count)?;
            Ok(vec![
                ("hits per 1000 reads", ours.hits_per_thousand, BASELINE, theirs.hits_per_thousand),
                ("hits per 1000 reads", ours.hits_per_thousand, "exact LRU", ours.hits_of_exact_lru()),
                ("keys held", ours.key_count.into(), BASELINE, theirs.key_count.into()),
            ])
        })
    }

    fn run_quorate(&self, programs: (&Path, &Path), seed: u64) -> Result<Outcome> {
        let kib = u64::from(self.keys) * u64::from(KEY_BYTES) / 1024;
        let flags = format!("--set node.memory_max={kib}KiB --set eviction.keys=key:*");
        let nodes = Nodes::start_with(programs, Options { flags, cpus: Some(1), ..Options::default() })?;
        let mut clients = (1..=CORE_NODES).map(|id| nodes.connect(id)).collect::<Result<Vec<_>>>()?;
        self.run_trace(&mut clients, seed, |_| Ok(()))
    }

    fn run_valkey(&self, (server, harness): (&Program, &Path), seed: u64, key_count: u32) -> Result<Outcome> {
        let (_processes, _folder, address) = serve_replicated(server, harness, 0)?;
        let mut clients = [connect(&address.to_string())?];
        clients[0].ask(&[b"CONFIG", b"SET", b"maxmemory-policy", b"allkeys-lru"])?;
        self.run_trace(&mut clients, seed, |client| {
            let missing = i64::from(key_count) - i64::from(count_keys(client)?);
            let info = client.ask_text(&[b"INFO", b"memory"])?;
            let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")).context("no used_memory")?;
            // Less than a key takes, so that the corrections converge.
            let limit = used.trim().parse::<i64>()? + missing * i64::try_from(VALUE.len())?;
            client.ask(&[b"CONFIG", b"SET", b"maxmemory", limit.to_string().as_bytes()])?;
            Ok(())
        })
    }

    /// Calls `adjust` before each batch.
    fn run_trace(
        &self,
        clients: &mut [Asker],
        seed: u64,
        adjust: impl Fn(&mut Asker) -> Result<()>,
    ) -> Result<Outcome> {
        let (mut random, began, batch_count) = (Rng::with_seed(seed), Instant::now(), self.keys / 2 / BATCH_LEN);
        let (mut read_count, mut hit_count, mut key_sum) = (0_u32, 0_u32, 0_u32);
        let mut trace = Vec::new();
        for phase in 0..PHASE_COUNT {
            for batch in 0..batch_count {
                let name = |read: u32| match phase % 4 {
                    3 => format!("key:s{read:010}"),
                    _ => format!("key:z{:010}", zipfian(&mut random, self.keys * KEYS_PER_CACHED)),
                };
                let keys: Vec<String> = (read_count..read_count + BATCH_LEN).map(name).collect();
                let client = &mut clients[batch as usize % clients.len()];
                adjust(client)?;
                let hits = read_or_fill(client, &keys)?;
                hit_count += if phase < WARM_UP_PHASE_COUNT { 0 } else { hits };
                read_count += BATCH_LEN;
                trace.extend(keys);
                let due = Duration::from_secs(read_count.into()) / self.reads_per_second;
                std::thread::sleep(due.saturating_sub(began.elapsed()));
            }
            key_sum += if phase < WARM_UP_PHASE_COUNT { 0 } else { count_keys(&mut clients[0])? };
        }
        let phase_count = PHASE_COUNT - WARM_UP_PHASE_COUNT;
        let hit_rate = f64::from(hit_count) / f64::from(phase_count * batch_count * BATCH_LEN);
        let warm_up_len = (WARM_UP_PHASE_COUNT * batch_count * BATCH_LEN) as usize;
        Ok(Outcome { hits_per_thousand: 1000.0 * hit_rate, key_count: key_sum / phase_count, trace, warm_up_len })
    }
}

impl Outcome {
    /// Returns the hits per thousand reads of an LRU cache with as many keys.
    fn hits_of_exact_lru(&self) -> f64 {
        let (mut last_use, mut by_use, mut hit_count) = (HashMap::new(), BTreeMap::new(), 0_u32);
        for (time, key) in self.trace.iter().enumerate() {
            by_use.insert(time, key);
            if let Some(previous) = last_use.insert(key, time) {
                by_use.remove(&previous);
                hit_count += u32::from(time >= self.warm_up_len);
            } else if by_use.len() > self.key_count as usize
                && let Some((_, oldest)) = by_use.pop_first()
            {
                last_use.remove(oldest);
            }
        }
        1000.0 * f64::from(hit_count) / (self.trace.len() - self.warm_up_len) as f64
    }
}

/// Reads keys, and sets those that are missing. Returns the number of hits.
fn read_or_fill(client: &mut Asker, keys: &[String]) -> Result<u32> {
    keys.iter().for_each(|key| client.push(&[b"GET", key.as_bytes()]));
    let mut missed = Vec::new();
    for key in keys {
        match client.receive()? {
            Reply::Nil => missed.push(key),
            reply => ensure!(matches!(reply, Reply::Bulk(_)), "GET {key}: {reply:?}"),
        }
    }
    missed.iter().for_each(|key| client.push(&[b"SET", key.as_bytes(), VALUE]));
    for key in &missed {
        let reply = client.receive()?;
        ensure!(matches!(reply, Reply::Word(_)), "SET {key}: {reply:?}");
    }
    Ok(u32::try_from(keys.len() - missed.len())?)
}

fn count_keys(client: &mut Asker) -> Result<u32> {
    let Reply::Int(count) = client.ask(&[b"DBSIZE"])? else { anyhow::bail!("DBSIZE returned no number") };
    Ok(u32::try_from(count)?)
}
