//! Rounds in which several kinds of requests are measured in turn, one request at a time, so that they can be compared.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::clock::OsClock;
use crate::load::{Arrival, Figures, Generator, Plan};
use crate::measure::{LimitArgs, measure_with, seconds};
use crate::report::{Report, ResultLine, Subject};
use crate::systems::nodes::VALUE;
use crate::systems::peers::ratios::{Ratio, Ratios, Sample};
use crate::systems::process::find_program;
use crate::systems::quorum::find_daemon;

/// The plan of the rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rounds<const N: usize> {
    /// The kinds of requests, in order. They use RESP unless the name ends in `-native`.
    pub kinds: [&'static str; N],
    /// How many there are.
    pub count: u32,
    /// Requests of each kind in a round.
    pub requests: u32,
}

impl<const N: usize> Rounds<N> {
    /// Runs a warm-up round and then all rounds. Reports a line for each kind, and returns its samples.
    ///
    /// # Errors
    /// A round fails, or the output is closed.
    pub(crate) fn run(
        &self,
        report: &mut Report,
        mut run_one: impl FnMut() -> Result<[Figures; N]>,
    ) -> Result<[Vec<Sample>; N]> {
        let plan = Plan { arrival: Arrival::Window(1), count_max: u64::from(self.requests), duration_ns_max: u64::MAX };
        let mut samples = [const { Vec::new() }; N];
        run_one()?;
        for round in 1..=self.count {
            let note = format!("round {round} of {}", self.count);
            let measured = report.repeat_if_stolen(&mut run_one)?;
            for ((kind, figures), samples) in self.kinds.iter().zip(measured).zip(&mut samples) {
                let protocol = if kind.ends_with("-native") { "native" } else { "resp" };
                let subject = Subject { system: kind, protocol, value_bytes: VALUE.len() };
                let line = ResultLine::new(&subject, &plan, &figures, &[&note]);
                report.record(&line, &figures, &format!("-{kind}-round{round}"))?;
                samples.push(Sample::of(&line));
            }
        }
        Ok(samples)
    }
}

/// Reports the latency of each kind relative to the first, which is `SET`. `names` has the JSON key and label of the others.
pub(crate) fn report_relative(
    report: &Report,
    title: &str,
    names: &[(&str, &str)],
    samples: &[Vec<Sample>],
) -> Result<()> {
    let rounds = samples[0].len();
    let mut text = format!("{title}, {rounds} rounds: latency relative to SET, median (min-max)");
    let mut object = json!({"rounds": rounds});
    for (&(key, label), kind) in names.iter().zip(&samples[1..]) {
        let ratios = Ratios::new(kind, &samples[0]);
        text += &format!("\n  {label}: p50 {}, p99 {}", ratios.p50, ratios.p99);
        object[key] = json!(ratios);
    }
    report.show_object(&object, &text)
}

/// A figure of one round: its name, Quorate's value, and the baseline's name and value.
pub(crate) type Row = (&'static str, f64, &'static str, f64);

/// The subject of a result line that is only used for its figures.
pub(crate) const UNNAMED: Subject = Subject { system: "", protocol: "", value_bytes: VALUE.len() };

/// The flags of a command that measures Quorate beside baselines in rounds.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Comparison {
    /// Rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    #[command(flatten)]
    limit: LimitArgs,
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
}

impl Comparison {
    /// Measures each round, counted from 1, and reports them all.
    pub(crate) fn run(&self, report: &mut Report, measure: impl Fn(u32) -> Result<Vec<Row>>) -> Result<()> {
        run_rounds(self.rounds, report, measure)
    }

    pub(crate) fn rounds(&self) -> u32 {
        self.rounds
    }

    pub(crate) fn plan(&self, arrival: Arrival) -> Plan {
        self.limit.plan(arrival)
    }

    /// Warms up and measures. Any refused or unanswered request is a failure.
    pub(crate) fn measure(&self, generator: &mut Generator<OsClock>, arrival: Arrival) -> Result<ResultLine> {
        let measured = measure_with(generator, &UNNAMED, &self.plan(arrival), [""; 2]);
        generator.check(&measured.figures).context("a request failed")?;
        ensure!(measured.line.count > 0, "no request was due; measure for longer");
        Ok(measured.line)
    }

    pub(crate) fn daemon(&self, harness: &Path) -> Result<PathBuf> {
        find_daemon(harness, self.quorate.as_ref())
    }
}

/// The flag of a command that has Valkey among its baselines.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Valkey {
    /// The Valkey or Redis server to compare with [default: valkey-server, if it is installed]
    #[arg(long, value_name = "PATH")]
    valkey: Option<PathBuf>,
}

impl Valkey {
    pub(crate) fn find(&self) -> Option<PathBuf> {
        self.valkey.clone().or_else(|| find_program("valkey-server"))
    }
}

/// The flag of a command whose clients enter at one node.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WarmUp {
    /// Seconds of load on new servers before they are measured through one node, so that leaders can move to it
    #[arg(long = "warm-up", value_name = "SECONDS", default_value = "8", value_parser = seconds)]
    pub(crate) time: Duration,
}

/// Measures `count` rounds, counted from 1, and reports them all.
pub(crate) fn run_rounds(count: u32, report: &mut Report, measure: impl Fn(u32) -> Result<Vec<Row>>) -> Result<()> {
    let mut rounds = Vec::new();
    for round in 1..=count {
        eprintln!("round {round} of {count}");
        rounds.push(report.repeat_if_stolen(|| measure(round))?);
    }
    report_rows(&rounds, report)
}

/// Reports the medians of each figure and of its ratio to the baseline, and the ratio of each round.
fn report_rows(rounds: &[Vec<Row>], report: &mut Report) -> Result<()> {
    let mut reported = Vec::new();
    for &(figure, _, baseline, _) in rounds.iter().flatten() {
        if reported.contains(&(figure, baseline)) {
            continue;
        }
        reported.push((figure, baseline));
        let rows = || rounds.iter().flatten().filter(|row| (row.0, row.2) == (figure, baseline));
        let of = |value: fn(&Row) -> f64| Ratio::of(&rows().map(value).collect::<Vec<_>>());
        let ratios: Vec<f64> = rows().map(|row| row.1 / row.3).collect();
        let (ours, theirs, ratio) = (of(|row| row.1), of(|row| row.3), Ratio::of(&ratios));
        let line = format!(
            "{figure}: {:.0}, {baseline} {:.0}, ratio {ratio}, by round {ratios:.2?}",
            ours.median, theirs.median
        );
        let object = json!({
            "figure": figure, "value": ours, "baseline": baseline, "baseline_value": theirs,
            "ratio": ratio, "round_ratios": ratios,
        });
        report.show_object(&object, &line)?;
    }
    Ok(())
}
