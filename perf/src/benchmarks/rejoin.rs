//! Measures how long a restarted node takes to catch up, and the effect on write latency.
//!
//! In each round clients write at a steady rate to three nodes. Then the last node is killed and, after the failover, restarted.
//! The clients write until it is a member of all groups again. `faults --only kill-leader` measures the failover itself.
//!
//! # Time and units
//! The monotonic clock. Latency counts from when a write was due, and the catch-up from before the process starts.
//!
//! # Bounds
//! A catch-up that takes longer than [`REJOIN_MAX`] is an error.

use std::fmt;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quorate::cli::events;
use quorate::cli::resp_client::Asker;
use serde::Serialize;

use crate::clients::resp::{Promise, RespDriver};
use crate::clock::{OsClock, SleepingClock};
use crate::load::{Arrival, Generator, Plan, Spacing};
use crate::report::{Report, ResultLine, Subject};
use crate::systems::nodes::{Nodes, VALUE};
use crate::systems::peers::ratios::{Ratios, Sample, least_and_most, median};

/// What to measure.
#[derive(Clone, Debug)]
pub struct Trial {
    /// Keys that the node must copy, at least 1.
    pub keys: u64,
    /// Writes per second, at least 1.
    pub rate: u64,
    /// How often it is killed, at least once.
    pub rounds: u32,
    /// Path of this program.
    pub harness: PathBuf,
    /// Path of the daemon.
    pub daemon: PathBuf,
}

/// The result.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// How often the node was killed.
    pub rounds: u32,
    /// Keys that it copied.
    pub keys: u64,
    /// The least, median and greatest catch-up time.
    pub seconds: [f64; 3],
    /// Writes during the catch-up / before the kill.
    pub meanwhile_to_before: Ratios,
}

impl Trial {
    /// Starts the cluster, runs all rounds, and reports and returns the outcome.
    ///
    /// # Errors
    /// The cluster does not start, the node does not come back in time, or the output is closed.
    pub fn run(&self, report: &mut Report) -> Result<Outcome> {
        self.run_with(PHASE, report)
    }

    /// As [`Trial::run`], with another duration for [`PHASE`].
    pub(crate) fn run_with(&self, phase: Duration, report: &mut Report) -> Result<Outcome> {
        let mut nodes = Nodes::start_ready(&self.harness, &self.daemon, None)?;
        let driver = RespDriver::connect(&nodes.resp_address(ENTRY_NODE), CONNECTIONS, VALUE, Promise::Reply)?
            .with_keys(self.keys);
        let mut generator = Generator::new(Box::new(driver), SleepingClock(OsClock::start()));
        let filled = generator.run(&Plan { count_max: self.keys, ..plan(Arrival::Window(FILL_WINDOW), FILL_MAX) });
        let refusal = generator.first_refusal().unwrap_or("it stopped answering");
        ensure!(filled.count == self.keys, "only {} of {} keys could be written: {refusal}", filled.count, self.keys);

        let (mut before, mut meanwhile, mut seconds) = (Vec::new(), Vec::new(), Vec::new());
        for round in 1..=self.rounds {
            let steady = Arrival::Rate { per_second: self.rate, spacing: Spacing::Even };
            before.push(self.measure(&mut generator, &plan(steady, phase), || false, round, "before", report)?);
            nodes.kill_last();
            let groups = nodes.wait_taken_over()?;
            thread::sleep(phase);
            let mut asker = nodes.connect(ENTRY_NODE)?;
            let next = events::skip(&mut asker, 1)?;
            let began = Instant::now();
            nodes.start_killed()?;
            let (sample, rejoined) = thread::scope(|scope| {
                let watching = scope.spawn(|| wait_rejoined(&mut asker, next, groups).map(|()| began.elapsed()));
                let is_over = || watching.is_finished();
                let sample =
                    self.measure(&mut generator, &plan(steady, REJOIN_MAX), is_over, round, "meanwhile", report);
                (sample, watching.join().expect("reading events does not panic"))
            });
            meanwhile.push(sample?);
            seconds.push(rejoined?.as_secs_f64());
            nodes.wait_ready()?;
        }
        let (least, most) = least_and_most(seconds.iter().copied());
        let outcome = Outcome {
            rounds: self.rounds,
            keys: self.keys,
            seconds: [least, median(seconds.into_iter()), most],
            meanwhile_to_before: Ratios::new(&meanwhile, &before),
        };
        report.show_object(&outcome, &outcome.to_string())?;
        Ok(outcome)
    }

    fn measure(
        &self,
        generator: &mut Generator<SleepingClock>,
        plan: &Plan,
        is_over: impl Fn() -> bool,
        round: u32,
        when: &str,
        report: &mut Report,
    ) -> Result<Sample> {
        let figures = generator.run_until(plan, is_over);
        let refusal = generator.first_refusal().map(|text| format!("first error reply: {text}")).unwrap_or_default();
        let subject = Subject { system: "quorate", protocol: "resp", value_bytes: VALUE.len() };
        let note = format!("round {round} of {}, {when}", self.rounds);
        let line = ResultLine::new(&subject, plan, &figures, &[&note, &refusal]);
        report.record(&line, &figures, &format!("-{when}-round{round}"))?;
        Ok(Sample::of(&line))
    }
}

fn plan(arrival: Arrival, duration: Duration) -> Plan {
    let duration_ns_max = u64::try_from(duration.as_nanos()).expect("at most an hour");
    Plan { arrival, count_max: u64::MAX, duration_ns_max }
}

/// Waits until the node has rejoined this many groups. Polls the events from `next` on, which is cheaper than the status.
pub(super) fn wait_rejoined(asker: &mut Asker, mut next: u64, groups: usize) -> Result<()> {
    let deadline = Instant::now() + REJOIN_MAX;
    let mut rejoined = 0;
    while rejoined < groups {
        ensure!(Instant::now() < deadline, "the node did not rejoin all groups within {REJOIN_MAX:?}");
        thread::sleep(POLL_INTERVAL);
        for event in events::page(asker, next)? {
            next = event["index"].as_u64().context("an event has an index")? + 1;
            rejoined += usize::from(event["event"] == "resync_done");
        }
    }
    Ok(())
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rounds, keys, seconds: [least, middle, most], meanwhile_to_before: Ratios { p50, p99, .. } } = self;
        writeln!(f, "rejoin with {keys} keys, {rounds} rounds, median (min-max)")?;
        writeln!(f, "  caught up after {middle:.2} s ({least:.2}-{most:.2})")?;
        write!(f, "  write latency during catch-up / before: p50 {p50}, p99 {p99}")
    }
}

/// The node that the client is connected to.
const ENTRY_NODE: u16 = 1;
/// Replies on a connection come in order, so with only one a slow reply would delay all others.
const CONNECTIONS: usize = 16;
const FILL_WINDOW: u32 = 512;
const FILL_MAX: Duration = Duration::from_secs(600);
/// How long writes are measured before the kill, and how long the restart waits after it. A virtual machine returns the
/// killed process's memory to its host after two seconds (`page_reporting`), which stalls all its CPUs for some 25 ms.
pub(crate) const PHASE: Duration = Duration::from_secs(4);
/// How long the node may take to catch up.
pub const REJOIN_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
