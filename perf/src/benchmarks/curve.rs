//! Latency against load: `SET`s in an open loop at rising rates, for Quorate, Valkey and the floor.
//!
//! Each run has a fixed number of requests, and latency counts from when each was due. So a rate that a system cannot
//! sustain shows as a long latency, and no request is left out.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::throughput::load_keys;
use super::workloads::{QUORATE, System, server_name};
use crate::clients::connection::Address;
use crate::clients::resp::{Promise, RespDriver};
use crate::clock::OsClock;
use crate::load::{Arrival, Generator, Plan, Recording, Spacing};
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
    #[command(flatten)]
    valkey: Valkey,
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
        let mut systems =
            vec![(QUORATE.to_owned(), Some(System::Quorate(find_daemon(harness, self.quorate.as_ref())?)))];
        if let Some(server) = self.valkey.find() {
            systems.push((server_name(&server)?, Some(System::Valkey(server))));
        }
        systems.push(("floor".to_owned(), None));
        let arrivals = || [None].into_iter().chain(recording.as_ref().map(Some));
        let loads: Vec<Load<'_>> =
            self.rates.iter().flat_map(|&rate| arrivals().map(move |kind| (rate, kind))).collect();

        let mut samples = BTreeMap::<_, Vec<[f64; 2]>>::new();
        for round in 0..self.rounds {
            eprintln!("round {} of {}", round + 1, self.rounds);
            for (index, (name, system)) in systems.iter().enumerate().cycle().skip(round as usize).take(systems.len()) {
                let measured = self.measure_system(system.as_ref(), harness, &loads, seed.wrapping_add(round.into()));
                for (&(rate, replay), sample) in loads.iter().zip(measured.with_context(|| name.clone())?) {
                    samples.entry((replay.is_some(), rate, index)).or_default().push(sample);
                }
            }
        }
        let points = samples.into_iter().map(|((is_replay, rate, index), rounds)| {
            let [p50_us, p99_us] =
                [0, 1].map(|at| Ratio::of(&rounds.iter().map(|round| round[at]).collect::<Vec<_>>()));
            Point { system: systems[index].0.clone(), is_replay, rate, p50_us, p99_us }
        });
        let recording = recording.as_ref().map(|recording| (recording.count(), recording.seconds()));
        Curve { points: points.collect(), recording }.report(report)
    }

    /// Starts a system, or else the floor, and returns the p50 and p99 under each load.
    fn measure_system(
        &self,
        system: Option<&System>,
        harness: &Path,
        loads: &[Load<'_>],
        seed: u64,
    ) -> Result<Vec<[f64; 2]>> {
        let measure = |generator: &mut Generator<OsClock>, warm_up: Duration| -> Result<Vec<[f64; 2]>> {
            let plan = Plan { arrival: Arrival::Window(8), count_max: u64::MAX, duration_ns_max: nanoseconds(warm_up) };
            generator.run_checked(&plan).context("warm-up")?;
            loads
                .iter()
                .map(|&load| self.measure(generator, load, seed).with_context(|| format!("at {}/s", load.0)))
                .collect()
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
            measure(&mut Generator::new(Box::new(driver), OsClock::start()), self.warm_up.time)
        })
    }

    fn measure(&self, generator: &mut Generator<OsClock>, (rate, replay): Load<'_>, seed: u64) -> Result<[f64; 2]> {
        let count = u64::try_from((self.seconds.as_micros() * u128::from(rate)).div_ceil(1_000_000))?;
        let figures = match replay {
            Some(recording) => generator.replay(recording, rate, count.next_multiple_of(recording.count())),
            None => {
                let arrival = Arrival::Rate { per_second: rate, spacing: Spacing::Poisson { seed } };
                generator.run_checked(&Plan { arrival, count_max: count, duration_ns_max: u64::MAX })
            }
        }?;
        Ok([0.5, 0.99].map(|quantile| figures.latencies.quantile_us(quantile)))
    }
}

impl Curve {
    fn report(&self, report: &Report) -> Result<()> {
        let line = |Point { system, is_replay, rate, p50_us, p99_us }: &Point| {
            let arrivals = if *is_replay { "replay" } else { "poisson" };
            format!("{arrivals:<8}{rate:>9}/s  {system:<16}p50 us {p50_us}, p99 us {p99_us}")
        };
        report.show_object(self, &self.points.iter().map(line).collect::<Vec<_>>().join("\n"))?;
        let machine = report.fingerprint();
        let footer =
            format!("{} x {}, Linux {}, harness {}", machine.cpus, machine.cpu, machine.kernel, machine.commit);
        report.save("curve.svg", &LoadChart { points: &self.points, footer }.to_svg())
    }
}
