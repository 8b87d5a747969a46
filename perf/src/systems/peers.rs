//! Comparison: every system in turn, several rounds, medians, and ratios to the floor and to each peer.
//!
//! Rounds are interleaved (A B C, A B C, ..): what disturbs the machine for a while disturbs all systems. Each system is
//! started for its turn and ended after it, because idle systems are not idle: some spin. A system that is not installed,
//! or does not start, is named with the reason and left out.

pub(crate) mod etcd;
mod grpc;
pub(crate) mod nats;
pub mod ratios;
pub(crate) mod redis;

use anyhow::{Result, bail};

use crate::histogram::Latencies;
use crate::load::Plan;
use crate::measure::{Measured, measure};
use crate::report::{Report, ResultLine};
use crate::systems::system::{Setup, System};
use ratios::{Comparison, Sample, Series};

/// What to compare.
#[derive(Clone, Debug)]
pub struct Contest {
    /// The systems, in the order of a round.
    pub systems: Vec<System>,
    /// Rounds, at least 1.
    pub rounds: u32,
    /// The configuration of each system.
    pub setup: Setup,
    /// The load.
    pub plan: Plan,
}

/// Runs all rounds and reports lines, medians and ratios.
///
/// # Errors
/// The floor cannot be measured, or the output is closed.
pub fn run(contest: &Contest, report: &mut Report) -> Result<()> {
    let mut entrants: Vec<Entrant> = Vec::new();
    let mut skipped = Vec::new();
    for system in &contest.systems {
        match system.missing(&contest.setup) {
            Some(reason) => skipped.push(format!("{}: {reason}", system.label())),
            None => entrants.push(Entrant { system: *system, rounds: Vec::new(), latencies: Latencies::new() }),
        }
    }
    for round in 1..=contest.rounds {
        let mut index = 0;
        while let Some(entrant) = entrants.get_mut(index) {
            match entrant.run_round(contest, round, report) {
                Ok(()) => index += 1,
                Err(error) if entrant.system == System::Floor => return Err(error),
                Err(error) => {
                    let system = entrants.remove(index).system;
                    skipped.push(format!("{}: {error:#}", system.label()));
                }
            }
        }
    }
    if entrants.is_empty() {
        bail!("no system to measure: {}", skipped.join("; "));
    }
    for entrant in &entrants {
        let line = entrant.summary();
        report.show(&line)?;
        report.keep(&line, &entrant.latencies, "");
    }
    for skip in &skipped {
        report.remark(&format!("skipped  {skip}"))?;
    }
    let series = entrants.iter().map(Entrant::series).collect();
    let comparison = Comparison::new(series, contest.rounds, skipped);
    report.show_object(&comparison, &comparison.to_string())
}

/// A system that takes part.
struct Entrant {
    system: System,
    rounds: Vec<ResultLine>,
    /// Of all rounds together.
    latencies: Latencies,
}

impl Entrant {
    fn run_round(&mut self, contest: &Contest, round: u32, report: &mut Report) -> Result<()> {
        let mut running = self.system.start(&contest.setup)?;
        let subject = self.system.subject(&contest.setup);
        let note = format!("round {round} of {}", contest.rounds);
        let has_failed = |measured: &Measured| measured.figures.has_failed();
        let Measured { figures, line } =
            report.repeat_unless(has_failed, || Ok(measure(&mut running, &subject, &contest.plan, &note)))?;
        report.record(&line, &figures, &format!("-round{round}"))?;
        self.latencies.merge(&figures.latencies);
        self.rounds.push(line);
        Ok(())
    }

    /// The line of all rounds: the median of each figure; counts are sums.
    fn summary(&self) -> ResultLine {
        let median = |figure: fn(&ResultLine) -> f64| ratios::median(self.rounds.iter().map(figure));
        let range = |figure: fn(&ResultLine) -> f64| {
            let (least, most) = ratios::least_and_most(self.rounds.iter().map(figure));
            format!("{least:.1}-{most:.1}")
        };
        let first = self.rounds.first().expect("an entrant that stays in has run a round");
        ResultLine {
            count: self.rounds.iter().map(|line| line.count).sum(),
            errors: self.rounds.iter().map(|line| line.errors).sum(),
            per_second: median(|line| line.per_second),
            p50_us: median(|line| line.p50_us),
            p90_us: median(|line| line.p90_us),
            p99_us: median(|line| line.p99_us),
            p999_us: median(|line| line.p999_us),
            p9999_us: median(|line| line.p9999_us),
            max_us: median(|line| line.max_us),
            valid: self.rounds.iter().all(|line| line.valid),
            note: format!(
                "median of {} rounds; p50 {}, p99 {}, per second {}",
                self.rounds.len(),
                range(|line| line.p50_us),
                range(|line| line.p99_us),
                range(|line| line.per_second)
            ),
            ..first.clone()
        }
    }

    fn series(&self) -> Series {
        Series { system: self.system, rounds: self.rounds.iter().map(Sample::of).collect() }
    }
}
