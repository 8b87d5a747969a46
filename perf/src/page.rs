//! Renders `docs/performance.md` and its charts from the file that `record` writes.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::benchmarks::curve::Curve;
use crate::benchmarks::workloads::results::{Figure, Row, Summary, geometric_mean, label};
use crate::benchmarks::workloads::{BASELINE, QUORATE};
use crate::benchmarks::{day, disturb};
use crate::machine::Fingerprint;
use crate::plot::{LoadChart, Point, duration};
use crate::record::{About, Run, version};
use crate::systems::peers::ratios::Ratio;

/// What to render.
#[derive(Debug, clap::Args)]
pub(crate) struct Page {
    /// The file that record has written
    results: PathBuf,
    /// The directory for performance.md and its charts
    dir: PathBuf,
}

impl Page {
    pub(crate) fn write(&self) -> Result<()> {
        let files = render(&self.results).with_context(|| format!("cannot render {}", self.results.display()))?;
        files.into_iter().try_for_each(|(name, text)| {
            let path = self.dir.join(name);
            fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
        })
    }
}

fn render(path: &Path) -> Result<Vec<(&'static str, String)>> {
    let results: Results = serde_json::from_slice(&fs::read(path)?).context("not a file that record has written")?;
    let page = results.page().context("a benchmark is missing; record it again")?;
    let Machine { cpus, cpu, kernel, .. } = &results.fifteen.machine;
    let footer = format!("Three servers and the client on {cpus} x {cpu}, Linux {kernel}");
    let chart = LoadChart { points: &results.curve.points, footer }.to_svg();
    let mut files = vec![("performance.md", page), ("latency.svg", chart)];
    files.extend(results.disturb.map(|disturb| ("disturb.svg", disturb.to_svg())));
    Ok(files)
}

#[derive(Deserialize)]
struct Results {
    about: About,
    /// Without it, the page names the build of the harness.
    daemon: Option<Daemon>,
    seconds: f64,
    warm_up: f64,
    recommended: Option<disturb::results::Results>,
    failover: Option<Failover>,
    day: Option<Day>,
    orders: Vec<Compared>,
    stream: Compared,
    curve: Curve,
    /// The page omits its section if this is missing.
    disturb: Option<disturb::results::Results>,
    latency: Vec<Compared>,
    local: Vec<Compared>,
    feed: Compared,
    fifteen: Workloads,
    others: Workloads,
}

impl Results {
    fn page(&self) -> Option<String> {
        let Summary { reference: valkey, geometric_mean, worst_ratio, .. } = self.fifteen.summaries.first()?;
        let machine = self.fifteen.machine.clone().with_build(self.daemon.clone());
        let (arrivals, recorded) = self.curve.recording?;
        let collections = self.others.rates().filter(|row| label(&row.name).is_none());
        Some(format!(
            include_str!("page.md"),
            mean = geometric_mean,
            worst = worst_ratio,
            valkey = valkey,
            machine = self.about.machine,
            cpus = machine.cpus,
            cpu = machine.cpu,
            kernel = machine.kernel,
            commit = machine.commit,
            build = machine.build,
            rounds = self.about.rounds,
            recommended = section(self.recommended.as_ref(), disturb::results::Results::to_recommended)?,
            failover = section(self.failover.as_ref(), Failover::to_markdown)?,
            day = section(self.day.as_ref(), Day::to_markdown)?,
            orders = Compared::table(self.orders.iter().chain([&self.stream]))?,
            arrivals = arrivals,
            recorded = recorded,
            credit = self.about.replay_credit.as_ref()?,
            curve = self.curve_table()?,
            disturb = self.disturb.as_ref().map_or(Some(String::new()), disturb::results::Results::to_markdown)?,
            seconds = self.seconds,
            warm_up = self.warm_up,
            fifteen = self.fifteen_table(valkey)?,
            collections = table(
                "Workload | Quorate/s | Valkey/s | To Valkey",
                collections.map(|row| Some(format!("`{}` | {}", row.name, rates(row, valkey)?)))
            )?,
            latency = Compared::table(self.latency.iter())?,
            local = Compared::table(self.local.iter().filter(|row| !row.figure.contains("p99.9")))?,
            leader = self.leader_table(valkey)?,
            delivery = duration(self.feed.value.median / 1e3),
            delivery_ratio = self.feed.ratio,
            baseline = self.about.baseline_name.as_ref()?,
            resources = self.resources_table(valkey)?,
        ))
    }

    fn curve_table(&self) -> Option<String> {
        let loads = || self.curve.points.chunk_by(Point::is_beside);
        let systems: Vec<_> = loads().next()?.iter().map(|point| format!("{}: p50, p99", point.system)).collect();
        let rows = loads().map(|points| {
            let cell = |point: &Point| format!("{}, {}", duration(point.p50_us.median), with_range(point.p99_us));
            let arrivals = if points[0].is_replay { "bursts" } else { "Poisson" };
            let cells: Vec<_> = points.iter().map(cell).collect();
            Some(format!("{}, {arrivals} | {}", thousands(points[0].rate as f64), cells.join(" | ")))
        });
        table(&format!("Writes/s | {}", systems.join(" | ")), rows)
    }

    fn fifteen_table(&self, valkey: &str) -> Option<String> {
        let (everyday, spread): (Vec<_>, Vec<_>) =
            self.fifteen.rates().partition(|row| row.values.contains_key(valkey));
        let everyday = everyday.iter().map(|row| {
            Some(format!("{} | {} | {}", label(&row.name)?, rates(row, valkey)?, row.ratios.get(BASELINE)?))
        });
        let means = self.fifteen.summaries.iter().map(|summary| format!("**{:.2}**", summary.geometric_mean));
        let means = format!("Geometric mean | | | {}", means.collect::<Vec<_>>().join(" | "));
        let spread = spread.iter().map(|row| {
            let (rate, ratio) = (thousands(row.values.get(QUORATE)?.median), row.ratios.get(BASELINE)?);
            Some(format!("{}, through all nodes | {rate} | | | {ratio}", label(&row.name)?))
        });
        let heading =
            format!("Workload | Quorate/s | Valkey/s | To Valkey | To {}", self.about.baseline_name.as_ref()?);
        table(&heading, everyday.chain([Some(means)]).chain(spread))
    }

    fn leader_table(&self, valkey: &str) -> Option<String> {
        let loads = || self.others.figures(Figure::BusiestUs).filter(|row| row.name.starts_with("leader-"));
        let ratios: Vec<f64> = loads().map(|row| Some(row.ratios.get(valkey)?.median)).collect::<Option<_>>()?;
        let mean = format!("Geometric mean | | | **{:.2}**", geometric_mean(ratios.into_iter()));
        let rows = loads().map(|row| {
            let (ours, theirs) = (row.values.get(QUORATE)?.median, row.values.get(valkey)?.median);
            Some(format!("{} | {ours:.1} µs | {theirs:.1} µs | {}", label(&row.name)?, row.ratios.get(valkey)?))
        });
        table("Load | Quorate's leader | Valkey's primary | Ratio", rows.chain([Some(mean)]))
    }

    fn resources_table(&self, valkey: &str) -> Option<String> {
        let threads = self.others.figures(Figure::ServerTimeToOneCpu).map(|row| {
            let (command, ratio) = (row.name.strip_prefix("cpus-")?.to_uppercase(), row.values.get(QUORATE)?);
            Some(format!("Processor time per `{command}` with {} threads, to 1 | {ratio} | |", row.cpus?))
        });
        let memory = [(Figure::BytesPerKey, "Resident bytes per key", 0), (Figure::IdlePercent, "Idle, % of a CPU", 2)];
        let memory = memory.map(|(figure, name, decimals)| {
            let row = self.fifteen.figures(figure).next()?;
            let cell = |system| Some(format!("{:.decimals$}", row.values.get(system)?.median));
            Some(format!("{name} | {} | {} | {}", cell(QUORATE)?, cell(valkey)?, cell(BASELINE)?))
        });
        table(&format!("Figure | Quorate | Valkey | {}", self.about.baseline_name.as_ref()?), threads.chain(memory))
    }
}

/// The entry of `faults --only kill-leader`.
#[derive(Deserialize)]
struct Failover {
    run: Run,
    lines: Vec<Kill>,
}

/// A line of that output. The last one is a summary, and has no gap.
#[derive(Deserialize)]
struct Kill {
    gap_ms: Option<f64>,
}

impl Failover {
    fn to_markdown(&self) -> Option<String> {
        let gaps_us: Vec<_> = self.lines.iter().filter_map(|kill| Some(1e3 * kill.gap_ms?)).collect();
        let pause = (!gaps_us.is_empty()).then(|| with_range(Ratio::of(&gaps_us)))?;
        Some(format!(include_str!("faults/section.md"), pause = pause, kills = gaps_us.len(), run = self.run))
    }
}

/// The entry of `day`.
#[derive(Deserialize)]
struct Day {
    run: Run,
    sizes: day::Sizes,
    lines: Vec<Compared>,
}

impl Day {
    fn to_markdown(&self) -> Option<String> {
        let count = |count: u32| match count {
            1_000_000.. => format!("{} million", f64::from(count) / 1e6),
            _ => count.to_string(),
        };
        Some(format!(
            include_str!("benchmarks/day/section.md"),
            resting = count(self.sizes.resting),
            burst = count(self.sizes.burst),
            expiring = count(self.sizes.expiring),
            rate = day::RATE,
            rounds = self.run.rounds,
            run = self.run,
            rows = Compared::table(self.lines.iter())?,
        ))
    }
}

/// The output of `workloads`.
#[derive(Deserialize)]
struct Workloads {
    rows: Vec<Row>,
    /// To Valkey, and then to the baseline.
    summaries: Vec<Summary>,
    machine: Machine,
}

impl Workloads {
    fn rates(&self) -> impl Iterator<Item = &Row> {
        self.figures(Figure::PerSecond)
    }

    fn figures(&self, figure: Figure) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.figure == figure)
    }
}

/// The part of a fingerprint that the page shows.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) cpu: String,
    pub(crate) cpus: usize,
    pub(crate) kernel: String,
    pub(crate) commit: String,
    pub(crate) build: String,
}

impl From<Fingerprint> for Machine {
    fn from(Fingerprint { cpu, cpus, kernel, commit, build, .. }: Fingerprint) -> Self {
        Self { cpu, cpus, kernel, commit, build }
    }
}

impl Machine {
    /// Names the build of a daemon instead of the harness's, if the daemon describes it.
    pub(crate) fn with_build_of(self, daemon: &Path) -> Self {
        self.with_build(version(daemon).and_then(|version| serde_json::from_value(version).ok()))
    }

    fn with_build(self, daemon: Option<Daemon>) -> Self {
        match daemon {
            Some(Daemon { commit, build }) => Self { commit, build, ..self },
            None => self,
        }
    }
}

/// The part of `quorate version --json` that the page shows.
#[derive(Clone, Deserialize)]
struct Daemon {
    commit: String,
    build: String,
}

/// A line of the output of `latency`, `local`, `feed` or `day`.
#[derive(Deserialize)]
struct Compared {
    figure: String,
    value: Ratio,
    baseline: String,
    baseline_value: Ratio,
    ratio: Ratio,
}

impl Compared {
    fn table<'a>(rows: impl Iterator<Item = &'a Self>) -> Option<String> {
        table("Figure | Quorate | Baseline | Ratio", rows.map(|row| Some(row.cells())))
    }

    fn cells(&self) -> String {
        let Self { figure, value, baseline, baseline_value, ratio } = self;
        let show = |value: f64| match figure {
            _ if figure.ends_with(" us") => duration(value),
            _ if figure.ends_with("/s") => thousands(value),
            _ => format!("{value:.0}"),
        };
        let figure = figure.trim_end_matches(" us").trim_end_matches(',');
        format!("{figure} | {} | {baseline}, {} | {ratio}", show(value.median), show(baseline_value.median))
    }
}

/// Returns the body of a section whose entry may be absent. Its heading stays, because other pages link to it.
fn section<T>(entry: Option<&T>, render: fn(&T) -> Option<String>) -> Option<String> {
    entry.map_or(Some("These figures have not been recorded.\n".to_owned()), render)
}

/// Formats microseconds as a median with its range.
pub(crate) fn with_range(Ratio { median, min, max }: Ratio) -> String {
    format!("{} ({} to {})", duration(median), duration(min), duration(max))
}

/// Returns the cells of Quorate's rate, Valkey's, and their ratio.
fn rates(row: &Row, valkey: &str) -> Option<String> {
    let (ours, theirs) = (row.values.get(QUORATE)?.median, row.values.get(valkey)?.median);
    Some(format!("{} | {} | {}", thousands(ours), thousands(theirs), row.ratios.get(valkey)?))
}

fn thousands(value: f64) -> String {
    format!("{:.0} k", value / 1e3)
}

/// Returns a Markdown table, unless a row is missing.
pub(crate) fn table(heading: &str, rows: impl Iterator<Item = Option<String>>) -> Option<String> {
    let rows: String = rows.map(|row| Some(format!("| {} |\n", row?))).collect::<Option<_>>()?;
    Some(format!("| {heading} |\n|{}\n{rows}", "---|".repeat(heading.split('|').count())))
}
