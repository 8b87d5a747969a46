//! Runs the benchmarks that `docs/performance.md` shows, and saves their results in one file.
//!
//! Each benchmark is a command of this program, so it can be repeated alone. The file has an entry with the JSON output of each.
//! Most entries come from the main run, and share its description. Those that `--only` can replace describe their own [`Run`].

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::benchmarks::day::Sizes;
use crate::clock::OsClock;
use crate::load::Recording;
use crate::machine::Fingerprint;
use crate::measure::seconds;
use crate::page::Machine;
use crate::rounds::{Valkey, WarmUp};
use crate::steal::StealLimit;
use crate::systems::quorum::find_daemon;

/// What to run.
#[derive(Debug, clap::Args)]
pub(crate) struct Record {
    /// The file to write
    results: PathBuf,
    /// Replace only these entries of the file. Without it, all but failover (which requires root) and day are replaced
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = ["recommended", "disturb", "failover", "day"])]
    only: Vec<String>,
    #[command(flatten)]
    about: About,
    /// A second Quorate binary to compare with
    #[arg(long, value_name = "PATH", required_unless_present = "only", requires = "baseline_name")]
    baseline: Option<PathBuf>,
    /// Arrivals to replay: a CSV file with times in nanoseconds in its first column
    #[arg(long, value_name = "FILE", required_unless_present = "only", requires = "replay_credit")]
    replay: Option<PathBuf>,
    /// Seconds for each workload, system and round
    #[arg(long, default_value = "1", value_parser = seconds)]
    seconds: Duration,
    #[command(flatten)]
    warm_up: WarmUp,
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    #[command(flatten)]
    valkey: Valkey,
    #[command(flatten, next_help_heading = "Sizes of the day")]
    sizes: Sizes,
}

/// The flags that the page quotes.
#[derive(Debug, clap::Args, Serialize, Deserialize)]
pub(crate) struct About {
    /// What the page calls this machine
    #[arg(long, value_name = "TEXT")]
    pub(crate) machine: String,
    /// What it calls the baseline
    #[arg(long, value_name = "TEXT")]
    pub(crate) baseline_name: Option<String>,
    /// What the replayed arrivals are and whose, in Markdown
    #[arg(long, value_name = "TEXT")]
    pub(crate) replay_credit: Option<String>,
    /// Interleaved rounds; a round of failover has four kills
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,
}

/// Where and how often one entry was measured.
#[derive(Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) machine_name: Option<String>,
    pub(crate) machine: Machine,
    pub(crate) rounds: u32,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Machine { cpus, cpu, kernel, commit, build } = &self.machine;
        let name = self.machine_name.as_deref().unwrap_or("one machine");
        write!(f, "{name}: {cpus} × {cpu}, Linux {kernel}, commit `{commit}`, built as `{build}`")
    }
}

impl Record {
    pub(crate) fn run(&self, harness: &Path, seed: u64, steal_limit: StealLimit) -> Result<()> {
        // Whatever can be wrong with the flags is found before the long run.
        let selected = BENCHMARKS.iter().filter(|(name, ..)| self.is_selected(name));
        let commands = selected.map(|&(name, words, flags)| Ok((name, words, self.arguments(flags, harness)?)));
        let commands = commands.collect::<Result<Vec<_>>>()?;
        let mut results = self.begin(harness)?;

        // A run with `--only` keeps the file that a failed main run has left.
        let partial = self.results.with_extension(if self.only.is_empty() { "partial" } else { "tmp" });
        let mut failed = Vec::new();
        let publish =
            || fs::rename(&partial, &self.results).with_context(|| format!("cannot write {}", self.results.display()));
        for (name, words, arguments) in commands {
            let rounds = self.about.rounds * if name == "failover" { KILLS_PER_ROUND } else { 1 };
            let words = format!("{words} --rounds {rounds} --seed {seed} {}", steal_limit.flags());
            eprintln!("running {words}");
            match objects(Command::new(harness).args(words.split(' ')).args(arguments)) {
                Ok(lines) => results[name] = self.entry(name, lines, harness, rounds)?,
                Err(error) => {
                    eprintln!("{words} has failed: {error:#}");
                    failed.push(name);
                }
            }
            // A failure or an interruption loses neither the other benchmarks nor the previous file.
            fs::write(&partial, format!("{results}\n"))
                .with_context(|| format!("cannot write {}", partial.display()))?;
            if !self.only.is_empty() {
                publish()?;
            }
        }
        let (written, state) =
            if self.only.is_empty() { (&partial, "lacks") } else { (&self.results, "has no new results of") };
        ensure!(failed.is_empty(), "{} {state} the benchmarks that failed: {}", written.display(), failed.join(", "));
        if self.only.is_empty() { publish() } else { Ok(()) }
    }

    fn is_selected(&self, name: &str) -> bool {
        if self.only.is_empty() { !ON_REQUEST.contains(&name) } else { self.only.iter().any(|only| only == name) }
    }

    /// Returns what the file holds before the first benchmark: the entries that stay, and the description of the main run.
    fn begin(&self, harness: &Path) -> Result<Value> {
        let path = self.results.display();
        let folder = self.results.parent().map(|folder| Path::new(".").join(folder));
        let is_writable = folder.is_some_and(|folder| tempfile::tempfile_in(folder).is_ok()) && !self.results.is_dir();
        ensure!(is_writable, "cannot write {path}; name a file in a writable directory");
        let old: Option<Map<_, _>> = fs::read(&self.results).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        if !self.only.is_empty() {
            return old.map(Value::Object).with_context(|| format!("{path} is not a file that record has written"));
        }
        let mut results = json!({
            "about": self.about, "seconds": self.seconds.as_secs_f64(), "warm_up": self.warm_up.time.as_secs_f64(),
            "daemon": version(&self.daemon(harness)?), "baseline": self.baseline.as_deref().and_then(version),
        });
        for (name, entry) in old.into_iter().flatten().filter(|(name, _)| ON_REQUEST.contains(&name.as_str())) {
            results[name] = entry;
        }
        Ok(results)
    }

    /// Returns the arguments that pass these flags on to a benchmark.
    fn arguments(&self, flags: &[Flag], harness: &Path) -> Result<Vec<OsString>> {
        let path = |flag: &str, path: &Path| OsString::from_iter([OsStr::new(flag), path.as_os_str()]);
        let argument = |flag: &Flag| {
            Ok(match flag {
                Flag::Seconds => format!("--seconds={}", self.seconds.as_secs_f64()).into(),
                Flag::WarmUp => format!("--warm-up={}", self.warm_up.time.as_secs_f64()).into(),
                Flag::Quorate => path("--quorate=", &self.daemon(harness)?),
                Flag::Valkey => {
                    let server = self.valkey.find();
                    path("--valkey=", &server.context("valkey-server is not installed; install it, or pass --valkey")?)
                }
                Flag::Baseline => {
                    let baseline = self.baseline.as_ref().context("this entry needs --baseline")?;
                    path("--baseline=", &find_daemon(harness, Some(baseline))?)
                }
                Flag::Replay => {
                    let file = self.replay.as_ref().context("this entry needs --replay")?;
                    Recording::read(file).map(|_| path("--replay=", file))?
                }
                Flag::Machine => format!("--machine={}", self.about.machine).into(),
                Flag::BaselineName => {
                    format!("--baseline-name={}", self.about.baseline_name.as_deref().unwrap_or_default()).into()
                }
                Flag::Resting => format!("--resting={}", self.sizes.resting).into(),
                Flag::Expiring => format!("--expiring={}", self.sizes.expiring).into(),
                Flag::Burst => format!("--burst={}", self.sizes.burst).into(),
            })
        };
        flags.iter().map(argument).collect()
    }

    /// Returns the entry for the output of a benchmark. The output of `faults` and `day` does not describe its run.
    fn entry(&self, name: &str, mut lines: Vec<Value>, harness: &Path, rounds: u32) -> Result<Value> {
        if !ON_REQUEST.contains(&name) {
            return Ok(if lines.len() == 1 { lines.remove(0) } else { Value::Array(lines) });
        }
        let machine = Machine::from(Fingerprint::take(0, &OsClock::start()));
        let run = |machine| Run { machine_name: Some(self.about.machine.clone()), machine, rounds };
        Ok(if name == "day" {
            json!({"run": run(machine), "sizes": self.sizes, "lines": lines})
        } else {
            json!({"run": run(machine.with_build_of(&self.daemon(harness)?)), "lines": lines})
        })
    }

    fn daemon(&self, harness: &Path) -> Result<PathBuf> {
        find_daemon(harness, self.quorate.as_ref())
    }
}

/// A flag of `record` that a benchmark takes too.
enum Flag {
    Seconds,
    WarmUp,
    Quorate,
    Valkey,
    Baseline,
    Replay,
    Machine,
    BaselineName,
    Resting,
    Expiring,
    Burst,
}

/// Returns a daemon's description of its build, if it gives one.
pub(crate) fn version(daemon: &Path) -> Option<Value> {
    objects(Command::new(daemon).arg("version")).ok()?.pop()
}

/// Runs a benchmark, and returns what it prints, without the command line and its local paths.
fn objects(command: &mut Command) -> Result<Vec<Value>> {
    let output = command.arg("--json").stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{}", output.status);
    let mut objects =
        serde_json::Deserializer::from_slice(&output.stdout).into_iter().collect::<Result<Vec<Value>, _>>()?;
    for machine in objects.iter_mut().filter_map(|object| object.get_mut("machine")?.as_object_mut()) {
        machine.remove("command");
    }
    Ok(objects)
}

/// The name of each entry, its command, and its flags.
const BENCHMARKS: &[(&str, &str, &[Flag])] = {
    use Flag::{Baseline, BaselineName, Burst, Expiring, Machine, Quorate, Replay, Resting, Seconds, Valkey, WarmUp};
    &[
        ("recommended", "disturb --ids --only quiet,expiry,load,backup,rejoin", &[Seconds, Quorate, Valkey, Machine]),
        // Its nodes are the harness, which has the order book.
        ("orders", "local --orders", &[Seconds]),
        ("stream", "feed --latency", &[Seconds, Quorate, Valkey]),
        ("curve", "curve --rates 10000,50000,200000", &[Seconds, Quorate, WarmUp, Valkey, Baseline, Replay]),
        ("disturb", "disturb", &[Seconds, Quorate, Valkey, Baseline, Machine, BaselineName]),
        ("latency", "latency", &[Seconds, Quorate, Valkey]),
        ("local", "local", &[Seconds, Quorate]),
        ("feed", "feed", &[Seconds, Quorate, Valkey]),
        (
            "fifteen",
            "workloads --only everyday,spread-set,spread-get,memory",
            &[Seconds, Quorate, WarmUp, Valkey, Baseline],
        ),
        ("others", "workloads --only leader,cpus,collections", &[Seconds, Quorate, WarmUp, Valkey]),
        ("failover", "faults --only kill-leader", &[Quorate]),
        ("day", "day", &[Resting, Expiring, Burst]),
    ]
};
/// The entries that are not part of the main run: one requires root, and the other takes hours.
const ON_REQUEST: [&str; 2] = ["failover", "day"];
const KILLS_PER_ROUND: u32 = 4;
