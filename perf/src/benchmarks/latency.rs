//! The native client in `memory` mode, beside the floor and Valkey with `WAIT`, and with a follower stopped.
//!
//! Each round starts every system anew. Quorate is loaded with all keys first; Valkey writes a thousand keys in turn.
//! With `--connect` it measures a running cluster instead, and has no baseline.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use crate::benchmarks::moves::move_leaders;
use crate::benchmarks::remote::{Remote, RemoteArgs};
use crate::load::{Arrival, Figures, Spacing};
use crate::measure::warm_up;
use crate::report::{Report, ResultLine};
use crate::rounds::{Comparison, Row, Valkey};
use crate::systems::nodes::{Nodes, Options};
use crate::systems::peers::redis::{self, Way};
use crate::systems::process::Program;
use crate::systems::system::{Setup, System};

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Partitions
    #[arg(long, default_value_t = 64, conflicts_with = "connect")]
    partitions: u32,
    /// Distinct keys
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Writes per second in the open loop, as a Poisson process
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    #[command(flatten)]
    comparison: Comparison,
    #[command(flatten)]
    valkey: Valkey,
    #[command(flatten)]
    remote: RemoteArgs,
}

const WINDOW: u32 = 512;

impl Trial {
    pub(crate) fn run(&self, harness: &Path, seed: u64, report: &mut Report) -> Result<()> {
        let Some(mut remote) = self.remote.open(self.keys)? else {
            return self.comparison.run(report, |round| self.run_round(harness, seed + u64::from(round)));
        };
        let measured = self.run_remote(&mut remote, seed, report);
        remote.finish(measured)
    }

    /// Reports each kind of request in a closed and an open loop, over all rounds, or as far as they got.
    fn run_remote(&self, remote: &mut Remote<'_>, seed: u64, report: &mut Report) -> Result<()> {
        let plans = |round: u32| {
            let spacing = Spacing::Poisson { seed: seed.wrapping_add(round.into()) };
            [Arrival::Window(1), Arrival::Rate { per_second: self.rate, spacing }]
                .map(|arrival| self.comparison.plan(arrival))
        };
        let (rounds, mut totals) = (self.comparison.rounds(), BTreeMap::<_, Figures>::new());
        let measured = (1..=rounds).try_for_each(|round| {
            report.remark(&format!("round {round} of {rounds}"))?;
            for kind in remote.kinds() {
                for (index, plan) in plans(round).iter().enumerate() {
                    let figures = remote.measure(kind, (plan, None), report)?;
                    totals.entry((kind, index)).or_default().merge(figures);
                }
            }
            Ok(())
        });
        for ((kind, index), figures) in totals {
            let line = ResultLine::new(&kind.subject(), &plans(0)[index], &figures, &[]);
            // Only a failed request fails the command. A short run to a distant cluster always misses its rate.
            report.show_probe(&line)?;
            report.keep(&line, &figures.latencies, "");
        }
        measured
    }

    fn run_round(&self, harness: &Path, seed: u64) -> Result<Vec<Row>> {
        let setup = |window| Setup::three(harness, window);
        let open = Arrival::Rate { per_second: self.rate, spacing: Spacing::Poisson { seed } };
        let floor =
            |window, arrival| self.comparison.measure(&mut System::Floor.start(&setup(window))?.generator, arrival);
        let (floor_one, floor_open) = (floor(Some(1), Arrival::Window(1))?, floor(None, open)?);

        let flags = format!("--set cluster.partitions={}", self.partitions);
        let options = Options { flags, cpus: Some(1), ..Options::default() };
        let mut nodes = Nodes::start_with((harness, &self.comparison.daemon(harness)?), options)?;
        nodes.load_keys(self.keys)?;
        let native = |window, arrival| self.comparison.measure(&mut nodes.generator(window, self.keys)?, arrival);
        let (one, paced) = (native(1, Arrival::Window(1))?, native(WINDOW, open)?);
        let pipelined = native(WINDOW, Arrival::Window(WINDOW))?;
        let stopped = self.stop_follower(&mut nodes, open)?;
        drop(nodes);

        let mut rows = vec![
            ("window 1, p50 us", one.p50_us, "floor", floor_one.p50_us),
            ("open loop, p50 us", paced.p50_us, "floor", floor_open.p50_us),
            ("open loop, p99 us", paced.p99_us, "floor", floor_open.p99_us),
            ("open loop, p99.9 us", paced.p999_us, "floor", floor_open.p999_us),
        ];
        if let Some(server) = self.valkey.find().map(Program::new) {
            for (way, name) in [(Way::Wait, "SET + WAIT"), (Way::WaitWindow, "one WAIT per window")] {
                let mut running = redis::start(&server, &setup(Some(WINDOW)), way)?;
                let theirs = self.comparison.measure(&mut running.generator, Arrival::Window(WINDOW))?;
                rows.push(("window 512, writes/s", pipelined.per_second, name, theirs.per_second));
            }
        }
        rows.extend(stopped);
        Ok(rows)
    }

    /// Runs the open loop before, at and after the stop of a node that leads neither a group nor the core.
    fn stop_follower(&self, nodes: &mut Nodes, open: Arrival) -> Result<[Row; 2]> {
        let follower = if nodes.wait_settled()?.leader == 3 { 2 } else { 3 };
        move_leaders(&mut nodes.connect(1)?, follower, 1)?;
        let mut generator = nodes.generator(WINDOW, self.keys)?;
        let healthy = self.comparison.measure(&mut generator, open)?;
        // The longest wait grows with the length of a run, so both sides get the same.
        let brief = warm_up(&self.comparison.plan(open));
        let before = generator.run_checked(&brief)?;
        nodes.while_paused(follower, || {
            let onset = generator.run_checked(&brief)?;
            let stopped = self.comparison.measure(&mut generator, open)?;
            Ok([
                ("one follower stopped, p99 us", stopped.p99_us, "healthy", healthy.p99_us),
                ("as it stops, longest us", onset.latencies.max_us(), "healthy", before.latencies.max_us()),
            ])
        })
    }
}
