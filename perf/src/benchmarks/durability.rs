//! The durability modes beside each other, etcd, Valkey with fsync and a bare `fdatasync`, all on one disk.
//!
//! Each round starts every system anew. Quorate is loaded with all keys first; the others write a thousand keys in turn.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::clients::connection::Address;
use crate::clients::native::NativeDriver;
use crate::clients::resp::{Promise, RespDriver, call};
use crate::clock::OsClock;
use crate::load::{Arrival, Generator, Plan, Spacing};
use crate::report::{Report, ResultLine};
use crate::rounds::{Comparison, Row, UNNAMED, Valkey};
use crate::systems::nodes::{CORE_NODES, Nodes, Options, VALUE};
use crate::systems::peers::ratios::median;
use crate::systems::peers::{etcd, redis};
use crate::systems::process::{Program, TempFolder, await_ready, find_program};
use crate::systems::system::Setup;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// A directory on the disk to be measured [default: the temporary directory]
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
    /// Distinct keys
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(10..=100_000_000))]
    keys: u64,
    /// Writes per second at which the 99th percentile is compared
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    /// Only time the recovery from a crash of all nodes, with these keys and with a tenth of them
    #[arg(long)]
    recovery: bool,
    #[command(flatten)]
    comparison: Comparison,
    #[command(flatten)]
    valkey: Valkey,
}

const WINDOW: u32 = 512;
/// A load is watched for checkpoints in slices of this length.
const SLICE: Duration = Duration::from_millis(100);
const SYNCS: u64 = 500;
const CLIENTS: u32 = 50;
const LARGE_VALUE: &[u8] = &[b'v'; 4096];
const LARGE_WINDOW: u32 = 64;
/// As many as the client of Valkey writes.
const LARGE_KEYS: u64 = 1_000;

impl Trial {
    pub(crate) fn run(&self, harness: &Path, report: &mut Report) -> Result<()> {
        self.comparison
            .run(report, |_| if self.recovery { self.time_recoveries(harness) } else { self.compare(harness) })
    }

    fn compare(&self, harness: &Path) -> Result<Vec<Row>> {
        let of_mode = |mode| {
            let nodes = self.start(harness, mode, self.keys)?;
            let measure =
                |window| self.comparison.measure(&mut nodes.generator(window, self.keys)?, Arrival::Window(window));
            anyhow::Ok((measure(1)?.p50_us, measure(WINDOW)?.per_second, nodes))
        };
        let (memory_p50, memory_rate, nodes) = of_mode("memory")?;
        let memory_loads = self.measure_loads(&nodes)?;
        drop(nodes);
        let (_, async_rate, nodes) = of_mode("async")?;
        let async_loads = self.measure_loads(&nodes)?;
        drop(nodes);
        let (sync_p50, sync_rate, nodes) = of_mode("sync")?;
        let mut rows = self.watch_checkpoints(&nodes)?;
        drop(nodes);
        rows.extend([
            ("async, window 512, writes/s", async_rate, "memory", memory_rate),
            ("sync, window 512, writes/s", sync_rate, "memory", memory_rate),
            ("sync, window 1, p50 us", sync_p50, "fdatasync + memory", self.time_bare_syncs()? + memory_p50),
        ]);
        let loads = async_loads.into_iter().zip(memory_loads);
        rows.extend(loads.map(|((name, ours), (_, theirs))| (name, ours, "memory", theirs)));
        if let Some(server) = self.valkey.find().map(Program::new) {
            rows.push(self.compare_large_values((&server, harness))?);
        }
        let setup = Setup::three(harness, Some(WINDOW));
        if let Some(server) = find_program("etcd") {
            let mut running = etcd::start_in(TempFolder::new_in(&self.dir())?, &Program::new(server), &setup, "disk")?;
            let theirs = self.comparison.measure(&mut running.generator, Arrival::Window(WINDOW))?.per_second;
            rows.push(("sync, window 512, writes/s", sync_rate, "etcd", theirs));
        }
        if let Some(server) = self.valkey.find().map(Program::new) {
            let mut running = redis::start_durable(TempFolder::new_in(&self.dir())?, &server, &setup)?;
            let theirs = self.comparison.measure(&mut running.generator, Arrival::Window(WINDOW))?.per_second;
            rows.push(("sync, window 512, writes/s", sync_rate, "Valkey WAITAOF", theirs));
        }
        Ok(rows)
    }

    /// Both systems hold only the keys that are written, since each copies all its data from time to time.
    fn compare_large_values(&self, (server, harness): (&Program, &Path)) -> Result<Row> {
        let rate = |mut generator: Generator<OsClock>| {
            anyhow::Ok(self.comparison.measure(&mut generator, Arrival::Window(LARGE_WINDOW))?.per_second)
        };
        let nodes = self.start(harness, "async", LARGE_KEYS)?;
        let driver = NativeDriver::with_keys(nodes.native(1), LARGE_WINDOW, LARGE_VALUE.to_vec(), LARGE_KEYS)?;
        let ours = rate(Generator::new(Box::new(driver), OsClock::start()))?;
        drop(nodes);
        let (_processes, _folder, primary) =
            redis::serve_appending(TempFolder::new_in(&self.dir())?, (server, harness), 2)?;
        let theirs = rate(resp_generator(RespDriver::connect(&primary, 1, LARGE_VALUE, Promise::Reply)?))?;
        Ok(("async, native, 4 KiB, window 64, writes/s", ours, "Valkey appendonly", theirs))
    }

    /// Returns the figures in which the default mode is compared with `memory`, each with its name.
    fn measure_loads(&self, nodes: &Nodes) -> Result<[(&'static str, f64); 5]> {
        let paced = Arrival::Rate { per_second: self.rate, spacing: Spacing::Even };
        let p99_us = self.comparison.measure(&mut nodes.generator(WINDOW, self.keys)?, paced)?.p99_us;
        let connect =
            |clients: u32| RespDriver::connect(&nodes.resp_address(1), clients as usize, VALUE, Promise::Reply);
        let rate = |driver: RespDriver, window: u32| {
            let mut generator = resp_generator(driver.with_keys(self.keys));
            anyhow::Ok(self.comparison.measure(&mut generator, Arrival::Window(window))?.per_second)
        };
        Ok([
            ("async, paced, p99 us", p99_us),
            ("async, SET, 1 client, writes/s", rate(connect(1)?, 1)?),
            ("async, SET, 50 clients, writes/s", rate(connect(CLIENTS)?, CLIENTS)?),
            ("async, SET, pipeline of 512, writes/s", rate(connect(1)?, WINDOW)?),
            ("async, INCR, pipeline of 512, writes/s", rate(connect(1)?.incrementing(), WINDOW)?),
        ])
    }

    /// Overwrites keys for twice the time of a measurement. A node has two files during a checkpoint.
    fn watch_checkpoints(&self, nodes: &Nodes) -> Result<Vec<Row>> {
        let (whole, mut generator) =
            (self.comparison.plan(Arrival::Window(WINDOW)), nodes.generator(WINDOW, self.keys)?);
        let plan = Plan { duration_ns_max: u64::try_from(SLICE.as_nanos())?, ..whole };
        let (mut quiet, mut busy, mut bytes_max) = (Vec::new(), Vec::new(), 0);
        for _ in 0..2 * whole.duration_ns_max.div_ceil(plan.duration_ns_max) {
            let line = ResultLine::new(&UNNAMED, &plan, &generator.run(&plan), &[]);
            ensure!(line.errors == 0, "{:?}", generator.first_refusal());
            let files = (1..=CORE_NODES).map(|id| nodes.wal_files(id)).collect::<Result<Vec<_>>>()?;
            bytes_max = files.iter().map(|files| files.iter().map(|file| file.1).sum()).fold(bytes_max, u64::max);
            if files.iter().any(|files| files.len() > 1) { &mut busy } else { &mut quiet }.push(line.p99_us);
        }
        let mebibytes = |bytes: u64| (bytes >> 20) as f64;
        let resident = mebibytes(nodes.resident_bytes()?[0]);
        let mut rows = vec![("sync, largest log of a node, MiB", mebibytes(bytes_max), "resident memory", resident)];
        if !busy.is_empty() && !quiet.is_empty() {
            let [busy, quiet] = [busy, quiet].map(|p99| median(p99.into_iter()));
            rows.push(("sync, window 512, p99 us during a checkpoint", busy, "otherwise", quiet));
        }
        Ok(rows)
    }

    fn time_recoveries(&self, harness: &Path) -> Result<Vec<Row>> {
        let time = |keys: u64| {
            let mut nodes = self.start(harness, "async", keys)?;
            (0..CORE_NODES).for_each(|_| nodes.kill_last());
            let began = Instant::now();
            (0..CORE_NODES).try_for_each(|_| nodes.start_killed())?;
            nodes.wait_ready()?;
            let elapsed = began.elapsed();
            let count = await_ready("the recovery", &mut [], || call(&nodes.resp_address(1), &["DBSIZE"]))?;
            ensure!(count == keys.to_string(), "the nodes have recovered {count} of {keys} keys");
            anyhow::Ok(elapsed.as_secs_f64() * 1000.0)
        };
        let ours = time(self.keys)?;
        let mut rows = vec![("recovery, ms", ours, "a tenth of the keys", time(self.keys / 10)?)];
        if let Some(server) = self.valkey.find().map(Program::new) {
            rows.push(("recovery, ms", ours, "Valkey appendonly", self.time_valkey_recovery((&server, harness))?));
        }
        Ok(rows)
    }

    /// Returns the milliseconds in which one killed server starts and loads all keys.
    fn time_valkey_recovery(&self, programs: (&Program, &Path)) -> Result<f64> {
        let (processes, folder, address) = redis::serve_appending(TempFolder::new_in(&self.dir())?, programs, 0)?;
        let driver = RespDriver::connect(&address, 1, VALUE, Promise::Reply)?.with_keys(self.keys);
        let plan = Plan { arrival: Arrival::Window(WINDOW), count_max: self.keys, duration_ns_max: u64::MAX };
        resp_generator(driver).run_checked(&plan)?;
        // During a rewrite, a child process would outlive the kill.
        await_ready("the rewrite of the file", &mut [], || ensure_no_rewrite(&address))?;
        drop(processes);
        let began = Instant::now();
        let (mut processes, _folder, address) = redis::serve_appending(folder, programs, 0)?;
        let count = await_ready("the recovery", &mut processes, || call(&address, &["DBSIZE"]))?;
        let elapsed = began.elapsed();
        drop(processes);
        ensure!(count == self.keys.to_string(), "the server has recovered {count} of {} keys", self.keys);
        Ok(elapsed.as_secs_f64() * 1000.0)
    }

    /// Returns the median time, in microseconds, in which each of three threads overwrites and syncs a block.
    fn time_bare_syncs(&self) -> Result<f64> {
        let (folder, block) = (TempFolder::new_in(&self.dir())?, [1; 4096]);
        let time = |id: u16| {
            let file = File::create(folder.path().join(id.to_string()))?;
            let write = |at: u64| file.write_all_at(&block, at * block.len() as u64);
            (0..SYNCS).try_for_each(write).and_then(|()| file.sync_all())?;
            let sync = |at| {
                let began = Instant::now();
                write(at).and_then(|()| file.sync_data()).map(|()| began.elapsed().as_secs_f64() * 1e6)
            };
            anyhow::Ok((0..SYNCS).map(sync).collect::<Result<Vec<f64>, _>>()?)
        };
        let times = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..CORE_NODES).map(|id| scope.spawn(move || time(id))).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow!("a thread has panicked"))?)
                .collect::<Result<Vec<_>>>()
        })?;
        Ok(median(times.into_iter().flatten()))
    }

    fn start(&self, harness: &Path, mode: &str, keys: u64) -> Result<Nodes> {
        // Leaders that follow the RESP clients would move during a measurement.
        let mebibytes = 1024.max(keys / 4000);
        let flags =
            format!("--durability {mode} --cpus 1 --memory-max {mebibytes}MiB --set balance.follow_clients=false");
        let options = Options { flags, dir: self.dir(), ..Options::default() };
        let nodes = Nodes::start_with((harness, &self.comparison.daemon(harness)?), options)?;
        nodes.load_keys(keys)?;
        Ok(nodes)
    }

    fn dir(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(std::env::temp_dir)
    }
}

fn resp_generator(driver: RespDriver) -> Generator<OsClock> {
    Generator::new(Box::new(driver), OsClock::start())
}

fn ensure_no_rewrite(server: &Address) -> Result<()> {
    ensure!(call(server, &["INFO", "persistence"])?.contains("aof_rewrite_in_progress:0"), "it is in progress");
    Ok(())
}
