//! The workloads that applications commonly send, beside Valkey with two asynchronous replicas.
//!
//! Each round starts every system anew and stops it after its turn, because an idle server still takes processor time
//! from the others. The order of the systems rotates between rounds.

mod catalog;
mod collections;
pub(super) mod generator;
mod leader;
pub(crate) mod requests;
pub(crate) mod results;
pub(super) mod target;

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::builder::PossibleValuesParser;
use nix::time::ClockId;

use super::throughput::{bytes_per_key, warm_up};
use crate::measure::seconds;
use crate::report::Report;
use crate::rounds::{Valkey, WarmUp};
use crate::systems::nodes::{Nodes, Options};
use crate::systems::peers::redis;
use crate::systems::process::{Process, Program, find_program};
use crate::systems::quorum::find_daemon;
use catalog::{CLUSTERS, MEMORY, REMOTE, Section, WARM_UP, Workload};
use collections::{ELEMENTS, FOOTPRINTS, Footprint};
use generator::{Batch, Entry, Generator, Shape, Source};
use leader::LEADER;
use requests::{Dataset, Requests};
use results::{Figure, Results, Sample};
use target::{Login, Target};

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Only these sections or workloads
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = PossibleValuesParser::new(catalog::names()))]
    only: Vec<String>,
    /// Interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Seconds for each workload, system and round, like 0.25
    #[arg(long, default_value = "1", value_parser = seconds)]
    seconds: Duration,
    #[command(flatten)]
    warm_up: WarmUp,
    /// Keys that a workload chooses from; the memory section stores five times as many, and collections scale with it
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(100..=20_000_000))]
    keys: u32,
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// A second Quorate binary to compare with
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Compare the standalone listener with the base port, on the everyday workloads or those of --only
    #[arg(long, conflicts_with_all = ["baseline", "valkey", "connect"])]
    standalone: bool,
    #[command(flatten)]
    valkey: Valkey,
    /// Measure neither Valkey nor Redis, which otherwise stands in if Valkey is not installed
    #[arg(long, conflicts_with = "valkey")]
    no_valkey: bool,
    /// Saturate a running cluster instead, under a new key prefix that is removed afterwards
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["quorate", "baseline", "valkey"])]
    connect: Option<String>,
    #[command(flatten)]
    login: Login,
}

pub(super) enum System {
    Quorate(PathBuf),
    /// Quorate, through its standalone listeners.
    Standalone(PathBuf),
    Valkey(PathBuf),
}

/// What a workload runs against, and where it reports a repeated round.
#[derive(Clone, Copy)]
struct Setting<'a> {
    target: &'a Target,
    /// Empty for a cluster that the harness has not started.
    servers: &'a [Process],
    report: &'a Report,
}

impl Trial {
    pub(crate) fn run(&self, harness: &Path, seed: u64, report: &mut Report) -> Result<()> {
        match &self.connect {
            Some(address) => self.run_remote(address, seed, report),
            None => self.run_local(harness, seed, report),
        }
    }

    fn run_local(&self, harness: &Path, seed: u64, report: &Report) -> Result<()> {
        let (names, systems): (Vec<_>, Vec<_>) = self.systems(harness)?.into_iter().unzip();
        ensure!(
            !self.standalone || self.workloads(&[Section::Routed, Section::Cpus]).next().is_none(),
            "a standalone listener has no slot map; remove the routed and cpus workloads from --only, or omit --standalone"
        );
        let mut results = Results::new(names.clone());
        for round in 0..self.rounds {
            eprintln!("round {} of {}", round + 1, self.rounds);
            for (index, system) in systems.iter().enumerate().cycle().skip(round as usize).take(systems.len()) {
                let samples = self.measure_system(system, harness, report, seed.wrapping_add(round.into()));
                results.record(index, samples.with_context(|| names[index].clone())?);
            }
        }
        results.report(report)
    }

    fn run_remote(&self, address: &str, seed: u64, report: &Report) -> Result<()> {
        ensure!(
            !self.only.iter().any(|name| catalog::is_local(name)),
            "only everyday, zipfian and routed workloads run on a given cluster; remove the others from --only, or omit --connect"
        );
        let target = Target::remote(address, self.login.clone())?;
        let mut dataset = Dataset::new(target.prefix(), self.keys);
        let mut results = Results::new(vec![address.to_owned()]);
        let measured = (1..=self.rounds).try_for_each(|round| {
            // On a closed output `eprintln!` would panic, and leave the keys behind.
            report.remark(&format!("round {round} of {}", self.rounds))?;
            let samples = self.measure(
                (&REMOTE, None),
                Setting { target: &target, servers: &[], report },
                &mut dataset,
                seed.wrapping_add(round.into()),
            )?;
            results.record(0, samples);
            Ok(())
        });
        let measured = measured.and_then(|()| results.report(report));
        target.clean_up(dataset.keys(), measured)
    }

    /// Returns the systems with their names, the subject first.
    fn systems(&self, harness: &Path) -> Result<Vec<(String, System)>> {
        let daemon = find_daemon(harness, self.quorate.as_ref())?;
        if self.standalone {
            let subject = ("standalone".to_owned(), System::Standalone(daemon.clone()));
            return Ok(vec![subject, ("base port".to_owned(), System::Quorate(daemon))]);
        }
        let mut systems = vec![(QUORATE.to_owned(), System::Quorate(daemon))];
        if !self.no_valkey {
            let server = self.valkey.find().or_else(|| find_program("redis-server"));
            let server = server.context("valkey-server is not installed; install it, or pass --no-valkey")?;
            systems.push((server_name(&server)?, System::Valkey(server)));
        }
        if self.baseline.is_some() {
            systems.push((BASELINE.to_owned(), System::Quorate(find_daemon(harness, self.baseline.as_ref())?)));
        }
        Ok(systems)
    }

    fn selects(&self, name: &str) -> bool {
        let is_default = !self.standalone || name == Section::Everyday.name();
        (self.only.is_empty() && is_default) || self.only.iter().any(|chosen| chosen == name)
    }

    /// Returns the selected workloads of these sections.
    fn workloads(&self, sections: &[Section]) -> impl Iterator<Item = &'static Workload> {
        catalog::workloads().filter(move |workload| {
            sections.contains(&workload.section)
                && (self.selects(workload.name) || self.selects(workload.section.name()))
        })
    }

    fn collection_workloads(&self) -> impl Iterator<Item = &'static collections::Workload> {
        collections::WORKLOADS.iter().filter(|workload| self.selects(workload.name) || self.selects(workload.section()))
    }

    fn leader_loads(&self) -> impl Iterator<Item = &'static leader::Load> {
        leader::LOADS.iter().filter(|load| self.selects(load.name) || self.selects(LEADER))
    }

    /// Runs one system's turn of a round.
    fn measure_system(&self, system: &System, harness: &Path, report: &Report, seed: u64) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        for (sections, cpus) in CLUSTERS {
            // Valkey has one primary and one thread for commands.
            let applies =
                !matches!(system, System::Valkey(_)) || !matches!(sections, [Section::Spread | Section::Cpus]);
            if applies && self.workloads(sections).next().is_some() {
                samples.extend(system.serve(harness, cpus, |addresses, servers| {
                    let target = Target::local(addresses);
                    if sections[0].entry() == Entry::FirstNode {
                        self.attract_leaders(system, &target)?;
                    }
                    self.measure(
                        (sections, cpus),
                        Setting { target: &target, servers, report },
                        &mut Dataset::new("bench:", self.keys),
                        seed,
                    )
                })?);
            }
        }
        if self.leader_loads().next().is_some() {
            samples.extend(system.serve(harness, Some(1), |addresses, servers| {
                let target = Target::local(addresses);
                self.attract_leaders(system, &target)?;
                self.measure_leader(Setting { target: &target, servers, report }, seed)
            })?);
        }
        if self.selects(MEMORY) {
            samples.extend(
                system.serve(harness, None, |addresses, servers| {
                    self.measure_memory(&addresses[0], &servers[0], report)
                })?,
            );
        }
        if self.collection_workloads().next().is_some() {
            samples.extend(system.serve(harness, None, |addresses, servers| {
                let target = Target::local(addresses);
                self.attract_leaders(system, &target)?;
                self.measure_collections(Setting { target: &target, servers, report }, seed)
            })?);
        }
        // New servers each time, or one type would fill the memory that another has freed.
        for footprint in FOOTPRINTS.iter().filter(|footprint| self.selects(footprint.name) || self.selects(ELEMENTS)) {
            samples.extend(system.serve(harness, None, |addresses, servers| {
                self.measure_footprint(footprint, addresses, &servers[0])
            })?);
        }
        Ok(samples)
    }

    /// Writes to all groups through the first node, for long enough that their leaders can move there.
    fn attract_leaders(&self, system: &System, target: &Target) -> Result<()> {
        let mut dataset = Dataset::new("warm-up:", WARM_UP_KEYS);
        let mut requests = Requests::random(&WARM_UP, &mut dataset, 0);
        let time = system.warm_up(self.warm_up.time);
        Generator::connect(target, WARM_UP.shape(None))?.run(&mut requests, time).context(WARM_UP.name)?;
        Ok(())
    }

    fn measure(
        &self,
        (sections, cpus): (&[Section], Option<u16>),
        setting @ Setting { target, .. }: Setting<'_>,
        dataset: &mut Dataset,
        seed: u64,
    ) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        for workload in self.workloads(sections) {
            let loader = workload.loader();
            if let Some(mut requests) = Requests::preload(&loader, dataset) {
                let loaded = Generator::connect(target, loader.shape(None))?.run(&mut requests, Duration::MAX);
                loaded.with_context(|| format!("preloading for {}", workload.name))?;
            }
            let mut requests = Requests::random(workload, dataset, seed);
            let figures = self.time(setting, workload.shape(cpus), &mut requests).context(workload.name)?;
            samples.extend(figures.map(|(figure, value)| Sample { figure, name: workload.name, cpus, value }));
        }
        Ok(samples)
    }

    fn measure_collections(&self, setting: Setting<'_>, seed: u64) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        for workload in self.collection_workloads() {
            let name = workload.name;
            let mut append =
                workload.prepare(setting.target, self.keys, seed).with_context(|| format!("preloading for {name}"))?;
            let mut requests = |batch: &mut Batch| {
                append(batch);
                true
            };
            let figures = self.time(setting, workload.shape, &mut requests).context(name)?;
            samples.extend(figures.map(|(figure, value)| Sample { figure, name, cpus: None, value }));
        }
        Ok(samples)
    }

    fn measure_leader(&self, setting: Setting<'_>, seed: u64) -> Result<Vec<Sample>> {
        leader::preload(setting.target, self.keys).context("preloading for the leader section")?;
        let mut samples = Vec::new();
        for load in self.leader_loads() {
            let (name, mut requests) = (load.name, load.requests(self.keys, seed));
            let figures = self.time(setting, load.shape, &mut requests).context(name)?;
            samples.extend(figures.map(|(figure, value)| Sample { figure, name, cpus: None, value }));
        }
        Ok(samples)
    }

    /// Warms up, and then measures the rate and the processor time of requests.
    fn time<S: Source>(
        &self,
        Setting { target, servers, report }: Setting<'_>,
        shape: Shape,
        requests: &mut S,
    ) -> Result<impl Iterator<Item = (Figure, f64)> + use<S>> {
        let times = || -> Result<_> {
            let servers = servers.iter().map(Process::processor_time).collect::<Result<Vec<_>>>()?;
            Ok((Instant::now(), servers, Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now()?)))
        };
        let mut generator = Generator::connect(target, shape)?;
        generator.run(requests, self.seconds / WARM_UP_DIVISOR)?;
        let (before, count, after) =
            report.repeat_if_stolen(|| Ok((times()?, generator.run(requests, self.seconds)? as f64, times()?)))?;
        let per_request = |time: Duration| 1e6 * time.as_secs_f64() / count;
        let spent = || after.1.iter().zip(&before.1).map(|(after, before)| *after - *before);
        let figures = [
            Some((Figure::PerSecond, count / (after.0 - before.0).as_secs_f64())),
            (!servers.is_empty()).then(|| (Figure::ServerUs, per_request(spent().sum()))),
            spent().max().map(|time| (Figure::BusiestUs, per_request(time))),
            Some((Figure::ClientUs, per_request(after.2 - before.2))),
        ];
        Ok(figures.into_iter().flatten())
    }

    fn measure_footprint(&self, footprint: &Footprint, addresses: &[String], server: &Process) -> Result<Vec<Sample>> {
        warm_up(&addresses[0], self.keys.into(), 50 * u64::from(self.keys))?;
        let before = server.resident_bytes()?;
        let count = footprint.load(&Target::local(addresses), 3 * self.keys).context(footprint.name)?;
        let value = server.resident_bytes()?.saturating_sub(before) as f64 / f64::from(count);
        Ok(vec![Sample { figure: Figure::BytesPerElement, name: footprint.name, cpus: None, value }])
    }

    fn measure_memory(&self, address: &str, server: &Process, report: &Report) -> Result<Vec<Sample>> {
        let bytes = bytes_per_key(address, server, 5 * u64::from(self.keys), 50 * u64::from(self.keys))?;
        // Let the work that the load left behind finish first, including moves of leaders.
        sleep(self.seconds.max(self.warm_up.time / 4));
        let idle = report.repeat_if_stolen(|| {
            let (start, before) = (Instant::now(), server.processor_time()?);
            sleep(3 * self.seconds);
            Ok(100.0 * (server.processor_time()? - before).div_duration_f64(start.elapsed()))
        })?;
        let figures = [(Figure::BytesPerKey, bytes), (Figure::IdlePercent, idle)];
        Ok(figures.map(|(figure, value)| Sample { figure, name: MEMORY, cpus: None, value }).into())
    }
}

impl System {
    /// Returns how much of `--warm-up` it needs. Valkey has no leaders to move.
    pub(super) fn warm_up(&self, time: Duration) -> Duration {
        if matches!(self, Self::Valkey(_)) { time / WARM_UP_DIVISOR } else { time }
    }

    /// Runs three servers while `measure` uses the addresses of those that accept writes.
    pub(super) fn serve<T>(
        &self,
        harness: &Path,
        cpus: Option<u16>,
        measure: impl FnOnce(&[String], &[Process]) -> Result<T>,
    ) -> Result<T> {
        match self {
            Self::Quorate(daemon) | Self::Standalone(daemon) => {
                let flags = if cpus.is_some() { "--set node.poll=park" } else { "" }.to_owned();
                let has_standalone = matches!(self, Self::Standalone(_));
                let options = Options { cpus, flags, has_standalone, ..Options::default() };
                let nodes = Nodes::start_with((harness, daemon), options)?;
                measure(&[1, 2, 3].map(|id| nodes.standalone(id).unwrap_or_else(|| nodes.resp(id))), nodes.processes())
            }
            Self::Valkey(server) => {
                let (processes, _folder, primary) = redis::serve_replicated(&Program::new(server), harness, 2)?;
                let samples = measure(&[primary.to_string()], &processes)?;
                // A primary that has dropped a replica does less work.
                redis::ensure_replicated(&primary, 2)?;
                Ok(samples)
            }
        }
    }
}

/// Returns a name like `Valkey 9.1.0` or `Redis 7.0.15`. The file name does not tell, since it may be a link.
pub(super) fn server_name(server: &Path) -> Result<String> {
    let text = Program::new(server).arg("--version").output()?;
    let version = text.split(' ').find_map(|word| word.strip_prefix("v="));
    let version = version.with_context(|| format!("{} is not a Valkey or Redis server", server.display()))?;
    Ok(format!("{} {version}", if text.starts_with("Redis") { "Redis" } else { "Valkey" }))
}

/// The names of the two Quorate binaries in results.
pub(crate) const QUORATE: &str = "Quorate";
pub(crate) const BASELINE: &str = "baseline";
/// Enough to reach every default partition.
const WARM_UP_KEYS: u32 = 2_000;
/// Each measurement follows a warm-up that is this many times shorter.
const WARM_UP_DIVISOR: u32 = 10;
