//! What a steady feed notices of one event at a time, beside Valkey with two asynchronous replicas.
//!
//! Each round starts every system anew, and the order of the systems rotates. A system's events run one after the other on the
//! same servers, in an order in which one leaves the data that the next needs.
//!
//! # Time and units
//! An event's *window* opens as it begins, and lasts until it is complete, or for `--seconds` if that is longer. The feed's
//! latencies and the turns are those of the window.

mod actions;
mod catalog;
mod data;
pub(super) mod feed;
pub(crate) mod results;
pub(super) mod servers;
pub(super) mod turns;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::builder::PossibleValuesParser;

use super::workloads::{BASELINE, QUORATE, server_name};
use crate::measure::seconds;
use crate::page::Machine;
use crate::record::Run;
use crate::report::{Report, round};
use crate::rounds::Valkey;
use crate::systems::quorum::find_daemon;
use catalog::{Beside, EVENTS, End, Event};
use data::Stage;
use feed::Feed;
use results::{Results, Sample};
use servers::{Durability, Servers, System};

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Only these events
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = PossibleValuesParser::new(EVENTS.iter().map(|event| event.name)))]
    only: Vec<String>,
    /// Interleaved rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// The least time for which the feed is measured beside an event, in seconds
    #[arg(long, default_value = "1", value_parser = seconds)]
    seconds: Duration,
    /// Writes per second of the feed
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(100..=100_000))]
    rate: u64,
    /// Give each write of the feed a request id, with REQUEST.RUN; Valkey still gets plain SETs
    #[arg(long)]
    ids: bool,
    /// Divide the numbers of keys, elements, clients and bytes of the events by this, to check the set-up
    #[arg(long, value_name = "DIVISOR", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    shrink: u32,
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// A second Quorate binary, to compare the durations of the events with
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Measure the baseline in only this many of the rounds, to save time
    #[arg(long, value_name = "ROUNDS", requires = "baseline", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    baseline_rounds: Option<u32>,
    #[command(flatten)]
    valkey: Valkey,
    /// Do not measure Valkey
    #[arg(long, conflicts_with = "valkey")]
    no_valkey: bool,
    /// What the page calls this machine
    #[arg(long, value_name = "TEXT")]
    machine: Option<String>,
    /// What it calls the baseline
    #[arg(long, value_name = "TEXT")]
    baseline_name: Option<String>,
}

impl Trial {
    pub(crate) fn run(&self, harness: &Path, report: &Report) -> Result<()> {
        let systems = self.systems(harness)?;
        let (mut samples, mut failed) = (Vec::new(), Vec::new());
        for round in 1..=self.rounds {
            for (name, system) in systems.iter().cycle().skip(round as usize - 1).take(systems.len()) {
                if name == BASELINE && self.baseline_rounds.is_some_and(|rounds| round > rounds) {
                    continue;
                }
                let (began, mut stage) = (Instant::now(), None);
                for event in self.events(name, system) {
                    let sample = Sample::new(event.name, name, round);
                    match self.measure_on(&mut stage, (harness, system), event, sample) {
                        Ok(sample) => samples.push(sample),
                        // The other events still run, on new servers.
                        Err(error) => {
                            eprintln!("{} of {name}: {error:#}", event.name);
                            failed.push(format!("{} of {name}", event.name));
                            stage = None;
                        }
                    }
                }
                eprintln!("round {round} of {}: {name} took {:.0?}", self.rounds, began.elapsed());
            }
        }
        let machine = Machine::from(report.fingerprint()).with_build_of(&find_daemon(harness, self.quorate.as_ref())?);
        let results = Results {
            run: Run { machine_name: self.machine.clone(), machine, rounds: self.rounds },
            baseline_name: self.baseline_name.clone(),
            seconds: self.seconds.as_secs_f64(),
            rate: self.rate,
            shrink: self.shrink,
            samples,
        };
        report.show_object(&results, &results.to_text())?;
        report.save("disturb.json", &serde_json::to_string(&results)?)?;
        report.save("disturb.svg", &results.to_svg())?;
        ensure!(failed.is_empty(), "events have failed: {}", failed.join(", "));
        Ok(())
    }

    fn systems(&self, harness: &Path) -> Result<Vec<(String, System)>> {
        let mut systems = vec![(QUORATE.to_owned(), System::Quorate(find_daemon(harness, self.quorate.as_ref())?))];
        if !self.no_valkey {
            let server =
                self.valkey.find().context("valkey-server is not installed; install it, or pass --no-valkey")?;
            systems.push((server_name(&server)?, System::Valkey(server)));
        }
        if self.baseline.is_some() {
            systems.push((BASELINE.to_owned(), System::Quorate(find_daemon(harness, self.baseline.as_ref())?)));
        }
        Ok(systems)
    }

    /// Returns the selected events that apply to a system. The baseline is there only for their durations.
    fn events(&self, name: &str, system: &System) -> impl Iterator<Item = &'static Event> {
        let (is_valkey, is_baseline) = (matches!(system, System::Valkey(_)), name == BASELINE);
        EVENTS.iter().filter(move |event| {
            (self.only.is_empty() || self.only.iter().any(|name| name == event.name))
                && (!is_valkey || event.is_in_valkey)
                && (!is_baseline || event.end != End::Never)
        })
    }

    /// Measures an event, on new servers unless those of `stage` suit it.
    fn measure_on(
        &self,
        stage: &mut Option<Stage>,
        (harness, system): (&Path, &System),
        event: &Event,
        sample: Sample,
    ) -> Result<Sample> {
        let suited = stage.take().filter(|stage| stage.servers.durability == event.durability);
        let stage = stage.insert(match suited {
            Some(stage) => stage,
            None => self.start(harness, system, event.durability)?,
        });
        for patience in [1, 2, 4, 8, 16, 32] {
            stage.patience = patience;
            stage.servers.gather_leaders()?;
            (event.prepare)(stage).context("cannot prepare it")?;
            // Without an event of its own, a window shows what the preparation has left behind.
            if event.end != End::Never {
                stage.settle()?;
            }
            if let Some(due) = stage.due {
                sleep_until(due - patience * SCRAPE_TIME);
            }
            let before = stage.servers.restart_turns()?;
            let start = stage.due.take().unwrap_or_else(|| Instant::now() + LEAD_IN);
            if Instant::now() < start {
                let sample = self.measure(stage, event, start, sample)?;
                let turns = stage.servers.turns()?.since(&before);
                stage.clients.clear();
                stage.servers.ensure_whole()?;
                return Ok(Sample { turns: turns.filter(|_| sample.feed.is_some()), ..sample });
            }
        }
        bail!("it began before it was prepared; run it on an idle machine")
    }

    fn start(&self, harness: &Path, system: &System, durability: Durability) -> Result<Stage> {
        let mut stage = Stage::new(Servers::start(harness, system, durability)?, self.shrink, self.seconds);
        stage.servers.gather_leaders()?;
        stage.write_feed_keys()?;
        Ok(stage)
    }

    /// Causes the event at `start`, beside the feed.
    fn measure(&self, stage: &mut Stage, event: &Event, start: Instant, sample: Sample) -> Result<Sample> {
        let (address, is_over) = (stage.servers.address(), AtomicBool::new(false));
        let feed = (event.beside != Beside::Nothing).then(|| Feed::new(self.rate, start - LEAD_IN));
        // Servers meet each event once, so its name keeps the ids from repeating.
        let id_prefix = (self.ids && stage.servers.nodes().is_some()).then_some(event.name);
        let (sets, window_start) = (feed::sets(event.beside, id_prefix), start.into());
        // The event stays on this thread, since a process that it starts ends with its thread.
        let (duration, feed) = thread::scope(|scope| {
            let feeding = feed.map(|feed| scope.spawn(|| feed.run(&address, sets, &window_start, &is_over)));
            sleep_until(start);
            let duration = complete(stage, event);
            if feeding.is_some() && duration.is_ok() {
                sleep_until(start + self.seconds);
            }
            // Relaxed: the flag publishes no other data.
            is_over.store(true, Ordering::Relaxed);
            (duration, feeding.map(|feeding| feeding.join().map_err(|_| anyhow!("the feed has panicked"))?))
        });
        let duration_ms = duration?.map(|duration| round(1e3 * duration.as_secs_f64()));
        Ok(Sample { duration_ms, feed: feed.transpose().context("the feed has failed")?, ..sample })
    }
}

/// Causes an event, and returns how long it has taken to complete.
fn complete(stage: &mut Stage, event: &Event) -> Result<Option<Duration>> {
    let duration = (event.cause)(stage)?;
    Ok(match event.end {
        End::Never => None,
        End::Reply => Some(duration),
        End::Settled => Some(duration + stage.settle()?),
    })
}

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}

/// The feed runs for so long before a window opens, so that the servers are awake.
const LEAD_IN: Duration = Duration::from_millis(20);
/// More than it takes to read the metrics of all nodes and to start the feed.
const SCRAPE_TIME: Duration = Duration::from_millis(80);
