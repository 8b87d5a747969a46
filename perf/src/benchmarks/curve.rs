//! Latency against load: `SET`s in an open loop at rising rates, for Quorate, Valkey and the floor, or for a running
//! cluster.
//!
//! Each run has a fixed number of requests, and latency counts from when each was due. So a rate that a system cannot
//! sustain shows as a long latency, and no request is left out.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::remote::{Kind, Remote, RemoteArgs};
use super::throughput::load_keys;
use super::workloads::{BASELINE, QUORATE, System, server_name};
use crate::clients::connection::Address;
use crate::clients::resp::{Promise, RespDriver};
use crate::clock::OsClock;
use crate::load::{Arrival, Figures, Generator, Plan, Recording, Spacing};
use crate::measure::{nanoseconds, seconds};
use crate::plot::{LoadChart, Point};
use crate::report::Report;
use crate::rounds::{Valkey, WarmUp};
use crate::systems::floor;
use crate::systems::nodes::VALUE;
use crate::systems::peers::ratios::Ratio;
use crate::systems::quorum::find_daemon;
use crate::systems::system::Setup;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Mean writes per second
    #[arg(long, value_delimiter = ',', default_value = "10000,20000,50000,100000,200000,400000", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rates: Vec<u64>,
    /// Also replay these arrivals at each rate: a CSV file with times in nanoseconds in its first column
    #[arg(long, value_name = "FILE")]
    replay: Option<PathBuf>,
    /// Interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Seconds for each rate, system and round; a replay continues to the end of the file
    #[arg(long, default_value = "1", value_parser = seconds)]
    seconds: Duration,
    #[command(flatten)]
    warm_up: WarmUp,
    /// Distinct keys
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// A second Quorate binary to compare with
    #[arg(long, value_name = "PATH", conflicts_with = "connect")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    valkey: Valkey,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// The result.
#[derive(Serialize, Deserialize)]
pub(crate) struct Curve {
    /// Poisson arrivals first, then by rate, then by system.
    pub(crate) points: Vec<Point>,
    /// The number of recorded arrivals, and the seconds that they took.
    pub(crate) recording: Option<(u64, f64)>,
}

/// A rate, and the recording to replay instead of Poisson arrivals.
type Load<'a> = (u64, Option<&'a Recording>);

impl Trial {
    pub(crate) fn run(&self, harness: &Path, seed: u64, report: &Report) -> Result<()> {
        let recording = self.replay.as_deref().map(Recording::read).transpose()?;
        let arrivals = || [None].into_iter().chain(recording.as_ref().map(Some));
        let loads: Vec<Load<'_>> =
            self.rates.iter().flat_map(|&rate| arrivals().map(move |kind| (rate, kind))).collect();
        let Some(mut remote) = self.remote.open(self.keys)? else {
            return self.run_local(harness, &loads, seed, report);
        };
        let measured = self.run_remote(&mut remote, &loads, seed, report);
        remote.finish(measured)
    }

    fn run_local(&self, harness: &Path, loads: &[Load<'_>], seed: u64, report: &Report) -> Result<()> {
        let mut systems =
            vec![(QUORATE.to_owned(), Some(System::Quorate(find_daemon(harness, self.quorate.as_ref())?)))];
        if let Some(server) = self.valkey.find() {
            systems.push((server_name(&server)?, Some(System::Valkey(server))));
        }
        systems.push(("floor".to_owned(), None));
        if self.baseline.is_some() {
            systems.push((BASELINE.to_owned(), Some(System::Quorate(find_daemon(harness, self.baseline.as_ref())?))));
        }
        let mut samples = Samples::default();
        for round in 0..self.rounds {
            eprintln!("round {} of {}", round + 1, self.rounds);
            for (index, (name, system)) in systems.iter().enumerate().cycle().skip(round as usize).take(systems.len()) {
                let measured = self.with_system(system.as_ref(), harness, |generator| {
                    for &load in loads {
                        let plan = self.plan(load, seed.wrapping_add(round.into()))?;
                        let figures = report.repeat_if_stolen(|| {
                            let figures = generator.replay_until(&plan, load.1, || false);
                            generator.check(&figures).with_context(|| format!("at {}/s", load.0))?;
                            Ok(figures)
                        })?;
                        samples.record(load, index, &figures);
                    }
                    Ok(())
                });
                measured.with_context(|| name.clone())?;
            }
        }
        samples.into_curve(&systems.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>()).report(report)
    }

    /// Reports a series for each kind of request, over all rounds, or as far as they got.
    fn run_remote(&self, remote: &mut Remote<'_>, loads: &[Load<'_>], seed: u64, report: &Report) -> Result<()> {
        let (kinds, mut samples) = (remote.kinds(), Samples::default());
        let measured = (0..self.rounds).try_for_each(|round| {
            report.remark(&format!("round {} of {}", round + 1, self.rounds))?;
            for &load in loads {
                let mut plan = self.plan(load, seed.wrapping_add(round.into()))?;
                // Without a limit, the requests to a cluster that has stopped would time out one window at a time.
                plan.duration_ns_max = (2 * plan.count_max / load.0 + SPARE_SECONDS).saturating_mul(1_000_000_000);
                for (index, &kind) in kinds.iter().enumerate() {
                    samples.record(load, index, &remote.measure(kind, (&plan, load.1), report)?);
                }
            }
            Ok(())
        });
        let curve = samples.into_curve(&kinds.into_iter().map(Kind::name).collect::<Vec<_>>());
        if !curve.points.is_empty() {
            curve.report(report)?;
        }
        measured
    }

    /// Starts a system, or else the floor, and warms it up for `measure`.
    fn with_system(
        &self,
        system: Option<&System>,
        harness: &Path,
        measure: impl FnOnce(&mut Generator<OsClock>) -> Result<()>,
    ) -> Result<()> {
        let measure = |generator: &mut Generator<OsClock>, warm_up: Duration| -> Result<()> {
            let plan = Plan { arrival: Arrival::Window(8), count_max: u64::MAX, duration_ns_max: nanoseconds(warm_up) };
            generator.run_checked(&plan).context("warm-up")?;
            measure(generator)
        };
        let Some(system) = system else {
            // The floor has no leaders to move.
            let mut running = floor::start(&Setup::three(harness, None))?;
            return measure(&mut running.generator, self.warm_up.time / 10);
        };
        system.serve(harness, None, |addresses, _| {
            load_keys(&addresses[0], self.keys)?;
            let driver =
                RespDriver::connect(&addresses[0].parse::<Address>()?, 1, VALUE, Promise::Reply)?.with_keys(self.keys);
            measure(&mut Generator::new(Box::new(driver), OsClock::start()), system.warm_up(self.warm_up.time))
        })
    }

    fn plan(&self, (rate, replay): Load<'_>, seed: u64) -> Result<Plan> {
        let count = u64::try_from((self.seconds.as_micros() * u128::from(rate)).div_ceil(1_000_000))?;
        let count_max = count.next_multiple_of(replay.map_or(1, Recording::count));
        let arrival = Arrival::Rate { per_second: rate, spacing: Spacing::Poisson { seed } };
        Ok(Plan { arrival, count_max, duration_ns_max: u64::MAX })
    }
}

/// The rounds of each point.
#[derive(Default)]
struct Samples {
    /// By whether the arrivals are recorded, the rate, and the index of the series.
    rounds: BTreeMap<(bool, u64, usize), Vec<Sample>>,
    recording: Option<(u64, f64)>,
}

/// The p50 and p99 of a round, and its failed requests.
type Sample = ([f64; 2], u64);

impl Samples {
    fn record(&mut self, (rate, replay): Load<'_>, series: usize, figures: &Figures) {
        let sample = ([0.5, 0.99].map(|quantile| figures.latencies.quantile_us(quantile)), figures.failed_count());
        self.rounds.entry((replay.is_some(), rate, series)).or_default().push(sample);
        self.recording = self.recording.or(replay.map(|recording| (recording.count(), recording.seconds())));
    }

    fn into_curve(self, names: &[&str]) -> Curve {
        let points = self.rounds.into_iter().map(|((is_replay, rate, series), rounds)| {
            let [p50_us, p99_us] =
                [0, 1].map(|at| Ratio::of(&rounds.iter().map(|round| round.0[at]).collect::<Vec<_>>()));
            let failed = rounds.iter().map(|round| round.1).sum();
            Point { system: names[series].to_owned(), is_replay, rate, p50_us, p99_us, failed }
        });
        Curve { points: points.collect(), recording: self.recording }
    }
}

impl Curve {
    fn report(&self, report: &Report) -> Result<()> {
        let line = |Point { system, is_replay, rate, p50_us, p99_us, failed }: &Point| {
            let arrivals = if *is_replay { "replay" } else { "poisson" };
            let failed = if *failed > 0 { format!(", {failed} failed") } else { String::new() };
            format!("{arrivals:<8}{rate:>9}/s  {system:<16}p50 us {p50_us}, p99 us {p99_us}{failed}")
        };
        report.show_object(self, &self.points.iter().map(line).collect::<Vec<_>>().join("\n"))?;
        let machine = report.fingerprint();
        let footer =
            format!("{} x {}, Linux {}, harness {}", machine.cpus, machine.cpu, machine.kernel, machine.commit);
        report.save("curve.svg", &LoadChart { points: &self.points, footer }.to_svg())
    }
}

/// Added to the time limit of a run against a running cluster.
const SPARE_SECONDS: u64 = 10;
