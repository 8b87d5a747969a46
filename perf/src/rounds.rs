//! Rounds in which several kinds of requests are measured in turn, one request at a time, so that they can be compared.

use anyhow::Result;
use serde_json::json;

use crate::load::{Arrival, Figures, Plan};
use crate::nodes::VALUE;
use crate::peers::ratios::{Ratio, Sample};
use crate::report::{Report, ResultLine, Subject};

/// Which rounds there are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rounds<const N: usize> {
    /// What is measured in each, in this order: over RESP, unless its name ends in `-native`.
    pub kinds: [&'static str; N],
    /// How many there are.
    pub count: u32,
    /// Requests of each kind in a round.
    pub requests: u32,
}

impl<const N: usize> Rounds<N> {
    /// Runs all rounds behind one that does not count, reports a line for each kind, and returns the samples of each kind.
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
            for ((kind, figures), samples) in self.kinds.iter().zip(run_one()?).zip(&mut samples) {
                let protocol = if kind.ends_with("-native") { "native" } else { "resp" };
                let subject = Subject { system: kind, protocol, value_bytes: VALUE.len() };
                let line = ResultLine::new(&subject, &plan, &figures, &[&note]);
                report.record(&line, &figures, &format!("-{kind}-round{round}"))?;
                samples.push(Sample { p50: line.p50_us, p99: line.p99_us, per_second: line.per_second });
            }
        }
        Ok(samples)
    }
}

/// A figure of one round: its name, Quorate's value, and the baseline's name and value.
pub(crate) type Row = (&'static str, f64, &'static str, f64);

/// Reports the medians of each figure, and of its ratio to the baseline.
pub(crate) fn report_rows(rounds: &[Vec<Row>], report: &mut Report) -> Result<()> {
    let mut reported = Vec::new();
    for &(figure, _, baseline, _) in rounds.iter().flatten() {
        if reported.contains(&(figure, baseline)) {
            continue;
        }
        reported.push((figure, baseline));
        let rows = || rounds.iter().flatten().filter(|row| (row.0, row.2) == (figure, baseline));
        let of = |value: fn(&Row) -> f64| Ratio::of(&rows().map(value).collect::<Vec<_>>());
        let (ours, theirs, ratio) = (of(|row| row.1), of(|row| row.3), of(|row| row.1 / row.3));
        let line = format!("{figure}: {:.0}, {baseline} {:.0}, ratio {ratio}", ours.median, theirs.median);
        let object =
            json!({"figure": figure, "value": ours, "baseline": baseline, "baseline_value": theirs, "ratio": ratio});
        report.show_object(&object, &line)?;
    }
    Ok(())
}
