//! Medians and ratios of the workloads, as tables, JSON and a chart. Ratios are taken round by round.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::catalog::{self, Section, Workload};
use super::leader::{LOADS, Load};
use crate::plot::RatioChart;
use crate::report::Report;
use crate::systems::peers::ratios::Ratio;

pub(super) struct Results {
    /// The first is compared with each of the others.
    systems: Vec<String>,
    samples: Vec<(usize, Sample)>,
}

impl Results {
    pub(super) fn new(systems: Vec<String>) -> Self {
        Self { systems, samples: Vec::new() }
    }

    /// Adds a system's next round.
    pub(super) fn record(&mut self, system: usize, mut samples: Vec<Sample>) {
        let times = || samples.iter().filter(|sample| sample.figure == Figure::ServerUs);
        let scaled = times().filter(|sample| sample.cpus > Some(1)).filter_map(|sample| {
            let one = times().find(|one| (one.name, one.cpus) == (sample.name, Some(1)))?;
            Some(Sample { figure: Figure::ServerTimeToOneCpu, value: sample.value / one.value, ..*sample })
        });
        samples.append(&mut scaled.collect());
        self.samples.extend(samples.into_iter().map(|sample| (system, sample)));
    }

    pub(super) fn report(&self, report: &Report) -> Result<()> {
        let rows = self.rows();
        let [summaries, spread] = [Section::Everyday, Section::Spread].map(|section| {
            self.systems.iter().filter_map(|system| Summary::new(&rows, section, system)).collect::<Vec<_>>()
        });
        let tables = rows.chunk_by(|a, b| a.figure == b.figure).map(|rows| self.table(rows));
        let text: Vec<String> = tables.chain(summaries.iter().chain(&spread).map(Summary::line)).collect();
        let machine = report.fingerprint();
        let object = json!({"rows": rows, "summaries": summaries, "spread_summaries": spread, "machine": machine});
        report.show_object(&object, &text.join("\n"))?;
        report.save("workloads.json", &format!("{object:#}\n"))?;
        let Some(summary) = summaries.first() else { return Ok(()) };
        let chart = RatioChart {
            title: format!("Requests per second, {} / {}", self.systems[0], summary.reference),
            subtitle: format!(
                "Geometric mean {:.2}. Labels give connections × pipeline. Bars show the median round, lines the range.",
                summary.geometric_mean
            ),
            footer: format!("{} x {}, Linux {}, harness {}", machine.cpus, machine.cpu, machine.kernel, machine.commit),
            bars: rates(&rows, Section::Everyday, &summary.reference)
                .map(|(workload, ratio)| (workload.label(), ratio))
                .collect(),
        };
        report.save("workloads.svg", &chart.to_svg())
    }

    fn rows(&self) -> Vec<Row> {
        let mut series = BTreeMap::new();
        for &(system, Sample { figure, name, cpus, value }) in &self.samples {
            let key = (figure, catalog::names().position(|known| known == name), name, cpus);
            series.entry(key).or_insert_with(|| vec![Vec::new(); self.systems.len()])[system].push(value);
        }
        let rows = series.into_iter().map(|((figure, _, name, cpus), series)| {
            let measured = || self.systems.iter().cloned().zip(&series).filter(|(_, rounds)| !rounds.is_empty());
            let ratio =
                |theirs: &[f64]| Ratio::of(&series[0].iter().zip(theirs).map(|(a, b)| a / b).collect::<Vec<_>>());
            let values = measured().map(|(system, rounds)| (system, Ratio::of(rounds))).collect();
            let ratios = measured().skip(1).map(|(system, rounds)| (system, ratio(rounds))).collect();
            Row { figure, name: name.to_owned(), cpus, values, ratios }
        });
        rows.collect()
    }

    /// Formats the rows of one figure.
    fn table(&self, rows: &[Row]) -> String {
        let line = |name: &str, value: &dyn Fn(&str) -> Option<String>, ratio: &dyn Fn(&str) -> Option<String>| {
            let values = self.systems.iter().map(|system| format!(" {:>13}", value(system).unwrap_or_default()));
            let ratios = self.systems[1..].iter().map(|system| format!(" {:>20}", ratio(system).unwrap_or_default()));
            format!("{name:<36}{}\n", values.chain(ratios).collect::<String>().trim_end())
        };
        let (heading, decimals) = rows[0].figure.heading_and_decimals();
        let mut text = line(heading, &|system| Some(system.to_owned()), &|system| Some(format!("to {system}")));
        for Row { name, cpus, values, ratios, .. } in rows {
            text += &line(
                &cpus.map_or_else(|| format!("  {name}"), |cpus| format!("  {name}, node.cpus = {cpus}")),
                &|system| values.get(system).map(|value| format!("{:.decimals$}", value.median)),
                &|system| ratios.get(system).map(Ratio::to_string),
            );
        }
        text
    }
}

/// One figure of one system in one round.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) figure: Figure,
    pub(super) name: &'static str,
    pub(super) cpus: Option<u16>,
    pub(super) value: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Figure {
    PerSecond,
    /// Processor time per request, summed over the three servers.
    ServerUs,
    ServerTimeToOneCpu,
    /// Processor time per request of the server that took the most.
    BusiestUs,
    ClientUs,
    BytesPerKey,
    BytesPerElement,
    IdlePercent,
}

impl Figure {
    fn heading_and_decimals(self) -> (&'static str, usize) {
        match self {
            Self::PerSecond => ("requests per second", 0),
            Self::ServerUs => ("server CPU us per request", 2),
            Self::ServerTimeToOneCpu => ("the same, to node.cpus = 1", 2),
            Self::BusiestUs => ("busiest server's CPU us per request", 2),
            Self::ClientUs => ("load generator CPU us per request", 2),
            Self::BytesPerKey => ("resident bytes per key", 0),
            Self::BytesPerElement => ("resident bytes per element", 1),
            Self::IdlePercent => ("idle node, % of a CPU", 2),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) figure: Figure,
    pub(crate) name: String,
    pub(crate) cpus: Option<u16>,
    pub(crate) values: BTreeMap<String, Ratio>,
    /// The first system's value divided by each other's.
    pub(crate) ratios: BTreeMap<String, Ratio>,
}

/// The median ratios of a section's workloads to one system.
#[derive(Serialize, Deserialize)]
pub(crate) struct Summary {
    section: String,
    pub(crate) reference: String,
    workloads: usize,
    pub(crate) geometric_mean: f64,
    pub(crate) worst: String,
    pub(crate) worst_ratio: f64,
}

impl Summary {
    fn new(rows: &[Row], section: Section, reference: &str) -> Option<Self> {
        let ratios: Vec<_> =
            rates(rows, section, reference).map(|(workload, ratio)| (workload.name, ratio.median)).collect();
        let &(worst, worst_ratio) = ratios.iter().min_by(|a, b| a.1.total_cmp(&b.1))?;
        let geometric_mean = geometric_mean(ratios.iter().map(|&(_, ratio)| ratio));
        let [section, reference, worst] = [section.name(), reference, worst].map(str::to_owned);
        Some(Self { section, reference, workloads: ratios.len(), geometric_mean, worst, worst_ratio })
    }

    fn line(&self) -> String {
        let Self { section, reference, workloads, geometric_mean, worst, worst_ratio } = self;
        format!(
            "{section} workloads ({workloads}) to {reference}: geometric mean {geometric_mean:.2}, worst {worst_ratio:.2} ({worst})"
        )
    }
}

/// Returns what a workload sends, and its connections × pipeline.
pub(crate) fn label(name: &str) -> Option<String> {
    catalog::find(name).map(Workload::label).or_else(|| LOADS.iter().find(|load| load.name == name).map(Load::label))
}

pub(crate) fn geometric_mean(values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len() as f64;
    (values.map(f64::ln).sum::<f64>() / count).exp()
}

/// Returns the ratio of the rate of each workload in a section to that of `reference`.
fn rates(rows: &[Row], section: Section, reference: &str) -> impl Iterator<Item = (&'static Workload, Ratio)> {
    rows.iter().filter(|row| row.figure == Figure::PerSecond).filter_map(move |row| {
        let workload = catalog::find(&row.name).filter(|workload| workload.section == section)?;
        Some((workload, *row.ratios.get(reference)?))
    })
}
