//! The simulator as a program: runs seeds, or judges a recorded history.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use quorate_engine::testing::history::parse;
use quorate_engine::testing::sim::{
    FINALIZED_UPGRADE, Mode, RAN_NODE_DEFAULTS, Report, STORM_SEEDS, SWARM_SEEDS, features, run, seeds_with, sometimes,
    sometimes_in_swarm,
};
use serde_json::json;

/// Steps of the search for an order of one key's operations.
const STEPS_MAX: u64 = 1_000_000_000;

/// Of so many seeds one may have a history that is too hard to judge: many appends without an answer between two reads.
const SEEDS_PER_UNDECIDED: u64 = 500;

const MISSED_LISTED_MAX: usize = 40;

/// Run the engine in a deterministic simulation: each seed draws a cluster, and a subset of all workloads and faults.
///
/// Exit codes: 0 success; 1 a seed failed, a --strict check failed or a history is not linearizable; 2 usage error or
/// unreadable file; 3 inconclusive.
#[derive(Debug, Parser)]
#[command(name = "quorate-sim", version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Number of seeds to run
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// First seed; `--first N --seeds 1` reproduces seed N of the same build
    #[arg(long, value_name = "SEED", default_value_t = SWARM_SEEDS.start)]
    first: u64,
    /// Skip the seeds that do not draw this workload or fault, as a failure names them, or with a leading `!` those that do; may be repeated
    #[arg(long, value_name = "FEATURE", conflicts_with = "fixed_leaders")]
    with: Vec<String>,
    /// Use fixed leaders and no consistent core, as an embedded cluster does
    #[arg(long)]
    fixed_leaders: bool,
    /// Enable a planted bug, to check that a seed detects it; may be repeated (requires the feature `planted`)
    #[arg(long, value_name = "BUG")]
    planted: Vec<u32>,
    /// Stop starting new seeds after this many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Also fail if a coverage point is never reached, two workloads never met in one group, no upgrade was finalized under faults, fewer than half of the seeds ran the daemon's defaults, or more than one history per 500 seeds is inconclusive
    #[arg(long)]
    strict: bool,
    /// Go on after a seed has failed, and list the failures
    #[arg(long)]
    keep_going: bool,
    /// Print the summary as one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Check whether a recorded history is linearizable
    ///
    /// Reads a Jepsen register log, or a file with one map per line: `{:process 0, :type :invoke, :f :append, :key "7",
    /// :value "x"}`.
    Check {
        /// History file
        file: PathBuf,
    },
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match arguments.verb {
        Some(Verb::Check { file }) => check(&file),
        None => {
            if let Err(error) = arguments.planted.iter().copied().try_for_each(plant) {
                eprintln!("{error}");
                return ExitCode::from(2);
            }
            simulate(&arguments)
        }
    }
}

/// Switches a planted bug on.
#[cfg(feature = "planted")]
fn plant(bug: u32) -> Result<(), String> {
    use quorate_engine::planted::{add, is_listed};
    if !is_listed(bug) {
        return Err(format!("unknown planted bug {bug}; engine/src/base/planted.rs lists them"));
    }
    add(bug);
    Ok(())
}

#[cfg(not(feature = "planted"))]
fn plant(bug: u32) -> Result<(), String> {
    Err(format!("bug {bug} is not in this build; rebuild with --features planted"))
}

fn check(file: &PathBuf) -> ExitCode {
    let history = std::fs::read_to_string(file).map_err(|error| error.to_string());
    let history = history.and_then(|text| parse(&text).map_err(|error| error.to_string()));
    let history = match history {
        Ok(history) => history,
        Err(error) => {
            eprintln!("{}: {error}", file.display());
            return ExitCode::from(2);
        }
    };
    match history.check(STEPS_MAX) {
        Ok(true) => {
            println!("linearizable: {} operations", history.len());
            ExitCode::SUCCESS
        }
        Ok(false) => {
            println!("not linearizable: {} operations", history.len());
            ExitCode::from(1)
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(3)
        }
    }
}

/// What was run until now.
#[derive(Debug)]
struct Tally {
    mode: Mode,
    first: u64,
    began: Instant,
    /// Seeds that have passed.
    seeds: u64,
    /// Those of them that ran the daemon's defaults.
    default_seeds: u64,
    sum: Report,
}

impl Tally {
    fn add(&mut self, report: Report) {
        let sum = &mut self.sum;
        self.seeds += 1;
        self.default_seeds += u64::from(report.sometimes.contains(RAN_NODE_DEFAULTS));
        sum.events += report.events;
        sum.faults += report.faults;
        sum.operations += report.operations;
        sum.simulated_ns += report.simulated_ns;
        sum.undecided += report.undecided;
        sum.sometimes.extend(report.sometimes);
        sum.trace = (sum.trace ^ report.trace).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    fn real(&self) -> Duration {
        self.began.elapsed()
    }

    fn missed(&self) -> BTreeSet<&'static str> {
        // A workload that a range forces on excludes some others.
        let wanted = if self.mode == Mode::Core && SWARM_SEEDS.contains(&self.first) {
            sometimes_in_swarm()
        } else {
            sometimes(self.mode)
        };
        wanted.into_iter().filter(|what| !self.sum.sometimes.contains(what)).collect()
    }

    fn draws_features(&self) -> bool {
        self.mode == Mode::Core && !STORM_SEEDS.contains(&self.first)
    }

    /// Iterates over the rules of `--strict` that the seeds have broken.
    fn shortfalls(&self) -> impl Iterator<Item = &'static str> {
        let rules = [
            (
                self.sum.undecided.saturating_mul(SEEDS_PER_UNDECIDED) > self.seeds,
                "too many histories were inconclusive",
            ),
            (
                self.draws_features() && 2 * self.default_seeds < self.seeds,
                "fewer than half of the seeds ran the daemon's defaults",
            ),
            (
                self.draws_features() && !self.sum.sometimes.contains(FINALIZED_UPGRADE),
                "no seed finalized an upgrade under faults",
            ),
            (!self.missed().is_empty(), "a coverage point was never reached"),
        ];
        rules.into_iter().filter_map(|(is_broken, rule)| is_broken.then_some(rule))
    }

    /// Returns the line that reports a failed seed.
    fn failure(&self, seed: u64) -> String {
        let mode = if self.mode == Mode::Static { " --fixed-leaders" } else { "" };
        let drawn = if self.draws_features() { format!(" with {}", features(seed).join(", ")) } else { String::new() };
        format!("seed {seed} failed{drawn}; reproduce with: quorate-sim --first {seed} --seeds 1{mode}")
    }

    /// Prints the summary. The output may be closed, as when it goes to `head`.
    fn print(&self, is_json: bool, failed: &[u64]) {
        let _ = self.print_to(&mut std::io::stdout().lock(), is_json, failed);
    }

    fn print_to(&self, out: &mut impl Write, is_json: bool, failed: &[u64]) -> std::io::Result<()> {
        let Report { events, faults, operations, simulated_ns, undecided, trace, .. } = &self.sum;
        let (real, simulated) = (self.real().as_secs_f64(), Duration::from_nanos(*simulated_ns).as_secs_f64());
        if is_json {
            let summary = json!({
                "first_seed": self.first, "seeds": self.seeds, "simulated_seconds": simulated, "real_seconds": real,
                "events": events, "faults": faults, "operations": operations, "undecided": undecided,
                "default_seeds": self.default_seeds, "violations": failed.len(), "sometimes_missed": self.missed(),
                "first_failing_seed": failed.first(), "trace": format!("{trace:016x}"),
            });
            return writeln!(out, "{summary}");
        }
        #[expect(clippy::cast_precision_loss, reason = "a rate to look at")]
        let rate = *events as f64 / real.max(1e-9);
        writeln!(
            out,
            "{} seeds from {}: {simulated:.0} s simulated in {real:.1} s, {events} events ({rate:.0}/s), {faults} faults, {operations} operations, trace {trace:016x}",
            self.seeds, self.first
        )?;
        if self.draws_features() {
            writeln!(out, "{} of them ran the daemon's defaults", self.default_seeds)?;
        }
        if *undecided > 0 {
            writeln!(out, "the linearizability check was inconclusive for {undecided} keys")?;
        }
        // A few seeds cannot reach everything.
        let missed = self.missed();
        if missed.len() > MISSED_LISTED_MAX {
            writeln!(out, "{} coverage points were never reached; --json lists them", missed.len())?;
        }
        for what in missed.iter().filter(|_| missed.len() <= MISSED_LISTED_MAX) {
            writeln!(out, "never reached: {what}")?;
        }
        if let Some(&seed) = failed.first() {
            writeln!(out, "{}", self.failure(seed))?;
        }
        Ok(())
    }
}

fn simulate(arguments: &Arguments) -> ExitCode {
    let (first, is_json) = (arguments.first, arguments.json);
    #[expect(clippy::disallowed_methods, reason = "how long it took is told, and decides only when to stop")]
    let began = Instant::now();
    let mode = if arguments.fixed_leaders { Mode::Static } else { Mode::Core };
    let (mut tally, mut failed) =
        (Tally { mode, first, began, seeds: 0, default_seeds: 0, sum: Report::default() }, Vec::new());
    let show_progress = !is_json && std::io::stderr().is_terminal();
    let wanted: Vec<&str> = arguments.with.iter().map(String::as_str).collect();
    if !wanted.is_empty() && (!tally.draws_features() || seeds_with(first, &wanted).next().is_none()) {
        eprintln!("no seed from {first} on draws {}; docs/testing.md lists the features", wanted.join(" and "));
        return ExitCode::from(2);
    }
    for seed in seeds_with(first, &wanted).take(usize::try_from(arguments.seeds).unwrap_or(usize::MAX)) {
        // A failed invariant is a panic.
        match std::panic::catch_unwind(|| run(seed, mode)) {
            Ok(report) => tally.add(report),
            Err(_) if arguments.keep_going => {
                eprintln!("{}", tally.failure(seed));
                failed.push(seed);
            }
            Err(_) => {
                failed.push(seed);
                break;
            }
        }
        if show_progress && tally.seeds.is_multiple_of(10) {
            eprint!("\r{} seeds", tally.seeds);
            // Progress that cannot be shown is no reason to stop.
            let _ = std::io::stderr().flush();
        }
        if arguments.seconds.is_some_and(|seconds| tally.real().as_secs() >= seconds) {
            break;
        }
    }
    if show_progress {
        eprint!("\r");
    }
    tally.print(is_json, &failed);
    let shortfalls = Vec::from_iter(tally.shortfalls().filter(|_| arguments.strict));
    shortfalls.iter().for_each(|shortfall| eprintln!("--strict: {shortfall}"));
    ExitCode::from(u8::from(!failed.is_empty() || !shortfalls.is_empty()))
}
