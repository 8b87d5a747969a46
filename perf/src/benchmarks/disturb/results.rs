//! The results of `disturb`: every round, and the medians as text, as a chart and as sections of the page.

use serde::{Deserialize, Serialize};

use super::catalog::{Beside, EVENTS, Event};
use super::feed::Figures;
use super::turns::Turns;
use crate::benchmarks::workloads::{BASELINE, QUORATE};
use crate::page::{Machine, table, with_range};
use crate::plot::{EventChart, EventRow, duration};
use crate::record::Run;
use crate::systems::peers::ratios::Ratio;

#[derive(Serialize, Deserialize)]
pub(crate) struct Results {
    #[serde(flatten)]
    pub(super) run: Run,
    pub(super) baseline_name: Option<String>,
    pub(super) seconds: f64,
    pub(super) rate: u64,
    pub(super) shrink: u32,
    pub(super) samples: Vec<Sample>,
}

/// One event of one system in one round.
#[derive(Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) event: String,
    pub(super) system: String,
    pub(super) round: u32,
    pub(super) duration_ms: Option<f64>,
    pub(super) feed: Option<Figures>,
    pub(super) turns: Option<Turns>,
}

/// Takes a time in microseconds from a sample.
type Figure = fn(&Sample) -> Option<f64>;

const P50: Figure = |sample| Some(sample.feed.as_ref()?.p50_us);
const P99: Figure = |sample| Some(sample.feed.as_ref()?.p99_us);
const MAX: Figure = |sample| Some(sample.feed.as_ref()?.max_us);
const TURN_P999: Figure = |sample| Some(sample.turns.as_ref()?.p999_us);
const TURN_MAX: Figure = |sample| Some(sample.turns.as_ref()?.max_us);
const DURATION: Figure = |sample| Some(1e3 * sample.duration_ms?);

impl Sample {
    pub(super) fn new(event: &str, system: &str, round: u32) -> Self {
        Self { event: event.to_owned(), system: system.to_owned(), round, duration_ms: None, feed: None, turns: None }
    }
}

impl Results {
    pub(super) fn to_text(&self) -> String {
        let line = |[event, system, p50, p99, max, errors, turn, longest, job, took, ratios]: [&str; 11]| {
            let line = format!(
                "{event:<14}{system:<14}{p50:>8}{p99:>8}{max:>8}{errors:>7}{turn:>12}{longest:>9}  {job:<32}{took:>8}  {ratios}"
            );
            format!("{}\n", line.trim_end())
        };
        let mut text = line([
            "event",
            "system",
            "p50",
            "p99",
            "max",
            "errors",
            "turn p99.9",
            "longest",
            "longest run of a job",
            "took",
            "Quorate to it",
        ]);
        for (event, system) in self.events().flat_map(|event| [QUORATE, self.valkey(), BASELINE].map(|it| (event, it)))
        {
            let series = Series { results: self, event, system };
            if series.samples().next().is_none() {
                continue;
            }
            let [p50, p99, max, turn, longest, took] =
                [P50, P99, MAX, TURN_P999, TURN_MAX, DURATION].map(|figure| series.cell(figure));
            let run = series.median_turns().and_then(|turns| turns.longest_run.as_ref());
            let job = run.map(|run| format!("{} {} on node {}", run.job, duration(run.us), run.node));
            let ratios = [("p99", P99), ("took", DURATION)].into_iter().filter(|_| system != QUORATE);
            let ratios: Vec<_> =
                ratios.filter_map(|(name, figure)| Some(format!("{name} {}", series.ratio(figure)?))).collect();
            let (name, errors) = (format!("{}{}", event.name, mark(event)), series.errors().to_string());
            let (job, ratios) = (job.unwrap_or_default(), ratios.join(", "));
            text += &line([&name, system, &p50, &p99, &max, &errors, &turn, &longest, &job, &took, &ratios]);
        }
        format!(
            "{text}\nMedians of {} rounds; errors are summed. Turns are in processor time, as the bounds of buckets.\n* {OTHERS}",
            self.run.rounds
        )
    }

    pub(crate) fn to_svg(&self) -> String {
        let rows = self.events().filter_map(|event| {
            let [ours, theirs] = [QUORATE, self.valkey()].map(|system| Series { results: self, event, system });
            let label = format!("{}{}", event.label.replace('`', ""), mark(event));
            Some(EventRow {
                label,
                ours: ours.summary(P99)?,
                theirs: theirs.summary(P99),
                turn: ours.summary(TURN_MAX),
            })
        });
        let Machine { cpus, cpu, kernel, .. } = &self.run.machine;
        EventChart {
            subtitle: format!(
                "{} SETs a second on one connection. Median and range of {} rounds. * {OTHERS}",
                self.rate, self.run.rounds
            ),
            footer: format!("Three servers and the client on {cpus} x {cpu}, Linux {kernel}"),
            reference: self.valkey().to_owned(),
            rows: rows.collect(),
        }
        .to_svg()
    }

    /// Returns the section of the page.
    pub(crate) fn to_markdown(&self) -> Option<String> {
        let series = |event| [QUORATE, self.valkey(), BASELINE].map(|system| Series { results: self, event, system });
        let ratio = |series: &Series<'_>| series.ratio(DURATION).map(|ratio| ratio.to_string()).unwrap_or_default();
        let events = self.events().filter(|event| event.beside != Beside::Nothing).map(|event| {
            let [ours, valkey, baseline] = series(event);
            let [p50, turn, longest, took] = [P50, TURN_P999, TURN_MAX, DURATION].map(|it| ours.cell(it));
            let run = ours.median_turns().and_then(|turns| turns.longest_run.as_ref());
            let job = run.map(|run| format!(", `{}`", run.job)).unwrap_or_default();
            let (label, mark) = (event.label, mark(event).replace('*', "\\*"));
            let (p99, theirs, ratio) = (ours.tail(), valkey.tail(), ratio(&baseline));
            Some(format!("{label}{mark} | {p50} | {p99} | {theirs} | {turn} | {longest}{job} | {took} | {ratio}"))
        });
        let scripts = self.events().filter(|event| event.beside == Beside::Nothing).map(|event| {
            let [ours, valkey, _] = series(event);
            Some(format!("{} | {} | {} | {}", event.label, ours.cell(DURATION), valkey.cell(DURATION), ratio(&valkey)))
        });
        let heading =
            "Beside the feed | p50 | p99 | Valkey's p99 | p99.9 of turns | Longest turn | Duration | To the baseline";
        let of_baseline = self.samples.iter().filter(|sample| sample.system == BASELINE);
        Some(format!(
            include_str!("section.md"),
            rate = self.rate,
            seconds = self.seconds,
            rounds = self.run.rounds,
            valkey = self.valkey(),
            baseline = self.baseline_name.as_ref()?,
            baseline_rounds = of_baseline.map(|sample| sample.round).max().unwrap_or(0),
            run = self.run,
            events = table(heading, events)?,
            others = OTHERS,
            scripts = table("Script | Quorate | Valkey | Ratio", scripts)?,
        ))
    }

    /// Returns the section of the page for a run with `--ids`.
    pub(crate) fn to_recommended(&self) -> Option<String> {
        let series = |event| [QUORATE, self.valkey()].map(|system| Series { results: self, event, system });
        let rows = self.events().map(|event| {
            let cells = series(event).map(|series| format!("{} | {}", series.cell(P50), series.tail()));
            Some(format!("{} | {}", event.label, cells.join(" | ")))
        });
        let named = |name| self.events().find(|event| event.name == name).map(series);
        let [quiet, expiry, load, backup, rejoin] = ["quiet", "expiry", "load", "backup", "rejoin"].map(named);
        let [ours, theirs] =
            quiet?.map(|series| format!("{} at p50 and {} at p99", series.cell(P50), series.cell(P99)));
        let [expiry, load, backup, rejoin] = [expiry?, load?, backup?, rejoin?]
            .map(|[ours, theirs]| format!("{} (Valkey: {})", ours.cell(P99), theirs.cell(P99)));
        Some(format!(
            include_str!("recommended.md"),
            rate = self.rate,
            ours = ours,
            theirs = theirs,
            expiry = expiry,
            load = load,
            backup = backup,
            rejoin = rejoin,
            valkey = self.valkey(),
            seconds = self.seconds,
            rounds = self.run.rounds,
            run = self.run,
            events = table("Beside the feed | p50 | p99 | Valkey's p50 | Valkey's p99", rows)?,
        ))
    }

    /// Returns the events that were measured, the quiet node first.
    fn events(&self) -> impl Iterator<Item = &'static Event> {
        let (quiet, others): (Vec<_>, Vec<_>) = EVENTS.iter().partition(|event| event.name == "quiet");
        quiet.into_iter().chain(others).filter(|event| self.samples.iter().any(|sample| sample.event == event.name))
    }

    fn valkey(&self) -> &str {
        let mut systems = self.samples.iter().map(|sample| sample.system.as_str());
        systems.find(|system| ![QUORATE, BASELINE].contains(system)).unwrap_or("Valkey")
    }
}

/// The rounds of one event and system.
#[derive(Clone, Copy)]
struct Series<'a> {
    results: &'a Results,
    event: &'static Event,
    system: &'a str,
}

impl<'a> Series<'a> {
    fn samples(self) -> impl Iterator<Item = &'a Sample> {
        self.results
            .samples
            .iter()
            .filter(move |sample| sample.event == self.event.name && sample.system == self.system)
    }

    fn summary(self, figure: Figure) -> Option<Ratio> {
        summarise(self.samples().filter_map(figure))
    }

    fn cell(self, figure: Figure) -> String {
        self.summary(figure).map(|summary| duration(summary.median)).unwrap_or_default()
    }

    /// Returns the cell of the p99, with its range and any errors.
    fn tail(self) -> String {
        let errors = Some(self.errors()).filter(|count| *count > 0).map(|count| format!(", {count} errors"));
        self.summary(P99).map(with_range).into_iter().chain(errors).collect()
    }

    /// Divides Quorate's figure by this system's, round by round.
    fn ratio(self, figure: Figure) -> Option<Ratio> {
        summarise(Self { system: QUORATE, ..self }.samples().filter_map(|ours| {
            Some(figure(ours)? / figure(self.samples().find(|theirs| theirs.round == ours.round)?)?)
        }))
    }

    fn errors(self) -> u64 {
        self.samples().filter_map(|sample| sample.feed.as_ref()).map(|feed| feed.errors).sum()
    }

    /// Returns the turns of the round whose longest is the median.
    fn median_turns(self) -> Option<&'a Turns> {
        let mut turns: Vec<_> = self.samples().filter_map(|sample| sample.turns.as_ref()).collect();
        turns.sort_by(|a, b| a.max_us.total_cmp(&b.max_us));
        turns.get(turns.len() / 2).copied()
    }
}

fn summarise(rounds: impl Iterator<Item = f64>) -> Option<Ratio> {
    Some(rounds.collect::<Vec<_>>()).filter(|rounds| !rounds.is_empty()).map(|rounds| Ratio::of(&rounds))
}

fn mark(event: &Event) -> &'static str {
    if event.beside == Beside::OtherPartitions { " *" } else { "" }
}

const OTHERS: &str = "The feed writes only to other partitions.";
