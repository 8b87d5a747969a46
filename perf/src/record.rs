//! One run of the benchmarks that `docs/performance.md` shows, saved as one file.
//!
//! Each benchmark is a command of this program, so it can be repeated alone. The file keeps their JSON output.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::load::Recording;
use crate::measure::seconds;
use crate::rounds::{Valkey, WarmUp};
use crate::steal::StealLimit;
use crate::systems::quorum::find_daemon;

/// What to run.
#[derive(Debug, clap::Args)]
pub(crate) struct Record {
    /// The file to write
    results: PathBuf,
    #[command(flatten)]
    about: About,
    /// A second Quorate binary to compare with
    #[arg(long, value_name = "PATH")]
    baseline: PathBuf,
    /// Arrivals to replay: a CSV file with times in nanoseconds in its first column
    #[arg(long, value_name = "FILE")]
    replay: PathBuf,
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
}

/// The flags that the page quotes.
#[derive(Debug, clap::Args, Serialize, Deserialize)]
pub(crate) struct About {
    /// What the page calls this machine
    #[arg(long, value_name = "TEXT")]
    pub(crate) machine: String,
    /// What it calls the baseline
    #[arg(long, value_name = "TEXT")]
    pub(crate) baseline_name: String,
    /// What the replayed arrivals are and whose, in Markdown
    #[arg(long, value_name = "TEXT")]
    pub(crate) replay_credit: String,
    /// Interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,
}

impl Record {
    pub(crate) fn run(&self, harness: &Path, seed: u64, steal_limit: StealLimit) -> Result<()> {
        // Whatever can be wrong with the flags is found before the long run.
        Recording::read(&self.replay)?;
        let (daemon, baseline) =
            (find_daemon(harness, self.quorate.as_ref())?, find_daemon(harness, Some(&self.baseline))?);
        let valkey = self.valkey.find().context("valkey-server is not installed; install it, or pass --valkey")?;
        let folder = self.results.parent().map(|folder| Path::new(".").join(folder));
        let is_writable = folder.is_some_and(|folder| tempfile::tempfile_in(folder).is_ok()) && !self.results.is_dir();
        ensure!(is_writable, "cannot write {}; name a file in a writable directory", self.results.display());

        let mut results = json!({
            "about": self.about, "seconds": self.seconds.as_secs_f64(), "warm_up": self.warm_up.time.as_secs_f64(),
            "daemon": version(&daemon), "baseline": version(&baseline),
        });
        let run = |words: &str, more: &[&OsString]| {
            let (rounds, seconds) = (self.about.rounds, self.seconds.as_secs_f64());
            let words = format!("{words} --rounds {rounds} --seconds {seconds} --seed {seed} {}", steal_limit.flags());
            let mut command = Command::new(harness);
            command.args(words.split(' ')).args(more);
            eprintln!("running {words}");
            objects(&mut command).with_context(|| format!("{words} has failed"))
        };
        let warm_up = &OsString::from(format!("--warm-up={}", self.warm_up.time.as_secs_f64()));
        let [quorate, valkey, baseline, replay] =
            &[("--quorate=", &daemon), ("--valkey=", &valkey), ("--baseline=", &baseline), ("--replay=", &self.replay)]
                .map(|(flag, path)| OsString::from_iter([OsStr::new(flag), path.as_os_str()]));
        let About { machine, baseline_name, .. } = &self.about;
        let [machine, baseline_name] =
            &[format!("--machine={machine}"), format!("--baseline-name={baseline_name}")].map(OsString::from);
        let benchmarks: [(&str, &str, &[&OsString]); 9] = [
            // Its nodes are the harness, which has the order book.
            ("orders", "local --orders", &[]),
            ("stream", "feed --latency", &[quorate, valkey]),
            ("curve", "curve --rates 10000,50000,200000", &[quorate, warm_up, valkey, baseline, replay]),
            ("disturb", "disturb", &[quorate, valkey, baseline, machine, baseline_name]),
            ("latency", "latency", &[quorate, valkey]),
            ("local", "local", &[quorate]),
            ("feed", "feed", &[quorate, valkey]),
            (
                "fifteen",
                "workloads --only everyday,spread-set,spread-get,memory",
                &[quorate, warm_up, valkey, baseline],
            ),
            ("others", "workloads --only leader,cpus,collections", &[quorate, warm_up, valkey]),
        ];
        // A failure or an interruption loses neither the other benchmarks nor the previous file.
        let (partial, mut failed) = (self.results.with_extension("partial"), Vec::new());
        for (name, words, more) in benchmarks {
            match run(words, more) {
                Ok(mut lines) => results[name] = if lines.len() == 1 { lines.remove(0) } else { Value::Array(lines) },
                Err(error) => {
                    eprintln!("{error:#}");
                    failed.push(name);
                }
            }
            fs::write(&partial, format!("{results}\n"))
                .with_context(|| format!("cannot write {}", partial.display()))?;
        }
        ensure!(failed.is_empty(), "{} lacks the benchmarks that failed: {}", partial.display(), failed.join(", "));
        fs::rename(&partial, &self.results).with_context(|| format!("cannot write {}", self.results.display()))
    }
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
