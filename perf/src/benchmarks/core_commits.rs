//! Compares core commits in a small and a large cluster: nodes outside the core should add no cost.
//!
//! Both clusters run throughout, with cores of equal size, and rounds are interleaved (A B, B A, ..), so noise affects
//! both, including that of the large cluster's idle processes. In each round one client sends `CORE.SET` to the core's
//! leader, one at a time. The ratio shows the core's extra work per commit; it does not predict a cluster of that many
//! machines.
//!
//! Log entries and messages sent by core nodes are also counted, as measures that do not depend on timing
//! ([`standing`](crate::systems::nodes::standing)).
//!
//! # Time and units
//! The monotonic clock, from before a request is sent until its reply is read.
//!
//! # Bounds
//! A round with a core election is repeated, at most [`ATTEMPTS_MAX`] times.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quorate::cli::resp_client::{AskError, Asker, Reply};
use serde::Serialize;

use crate::clock::{Clock, OsClock};
use crate::histogram::Latencies;
use crate::load::{Arrival, Figures, Plan};
use crate::measure::warm_up;
use crate::report::{Report, ResultLine, Subject};
use crate::systems::nodes::{CORE_NODES, Nodes, Shape, VALUE};
use crate::systems::peers::ratios::{Ratios, Sample};

/// What to measure.
#[derive(Clone, Debug)]
pub struct Trial {
    /// Nodes of the large cluster; the small one has those of the core only.
    pub nodes: u16,
    /// Interleaved rounds, at least 1.
    pub rounds: u32,
    /// Writes to each cluster in a round, at least 1.
    pub writes: u32,
    /// The suspicion timeout, in whole milliseconds; `None` for the default.
    pub suspicion: Option<Duration>,
    /// Path of this program.
    pub harness: PathBuf,
    /// Path of the daemon.
    pub daemon: PathBuf,
}

/// The result.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// Interleaved rounds.
    pub rounds: u32,
    /// The small cluster.
    pub small: Side,
    /// The large cluster.
    pub large: Side,
    /// The large cluster divided by the small one, round by round.
    pub large_to_small: Ratios,
    /// Rounds that were repeated because the core's leader changed.
    pub repeated: u32,
}

/// The totals of one cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Side {
    /// Its nodes.
    pub nodes: u16,
    /// Writes that were acknowledged.
    pub count: u64,
    /// Writes that were answered with an error.
    pub errors: u64,
    /// Median latency of all rounds together in microseconds.
    pub p50_us: f64,
    /// 99th percentile of all rounds together in microseconds.
    pub p99_us: f64,
    /// Largest latency in microseconds.
    pub max_us: f64,
    /// Entries appended to the core's log.
    pub entries: u64,
    /// Log messages sent between core nodes.
    pub log_messages: u64,
    /// Configuration updates sent to nodes.
    pub news_messages: u64,
    /// Event messages sent to nodes. Events are batched by time.
    pub event_messages: u64,
    /// The time over which these were counted.
    pub seconds: f64,
}

impl Trial {
    /// Starts both clusters, runs all rounds, and reports and returns the comparison.
    ///
    /// # Errors
    /// A cluster does not start, a node exits, the core's leader keeps changing, or the output is closed.
    pub fn run(&self, report: &mut Report) -> Result<Comparison> {
        let mut contenders = [self.contender(CORE_NODES)?, self.contender(self.nodes)?];
        for contender in &mut contenders {
            contender.nodes.wait_ready()?;
            contender.wait_idle()?;
        }
        for round in 1..=self.rounds {
            let order = if round % 2 == 1 { [0, 1] } else { [1, 0] };
            for index in order {
                contenders[index].run_round(self, round, report)?;
            }
        }
        let [small, large] = contenders;
        let comparison = Comparison {
            rounds: self.rounds,
            large_to_small: Ratios::new(&large.samples, &small.samples),
            repeated: small.repeated + large.repeated,
            small: small.total,
            large: large.total,
        };
        report.show_object(&comparison, &comparison.to_string())?;
        Ok(comparison)
    }

    fn contender(&self, count: u16) -> Result<Contender> {
        let (harness, daemon) = (self.harness.clone(), self.daemon.clone());
        let shape =
            Shape { nodes: count, suspicion: self.suspicion, settings: SETTINGS, database: None, harness, daemon };
        let nodes =
            Nodes::start_unbalanced(shape).with_context(|| format!("cannot start a cluster of {count} nodes"))?;
        let total = Side { nodes: count, ..Side::default() };
        Ok(Contender { nodes, samples: Vec::new(), latencies: Latencies::new(), total, repeated: 0 })
    }

    fn plan(&self) -> Plan {
        Plan { arrival: Arrival::Window(1), count_max: u64::from(self.writes), duration_ns_max: u64::MAX }
    }
}

/// One of the two clusters, with its results so far.
struct Contender {
    nodes: Nodes,
    /// One for each round.
    samples: Vec<Sample>,
    latencies: Latencies,
    total: Side,
    repeated: u32,
}

impl Contender {
    /// Waits for a pause in the core's log. A new cluster is ready before the core has logged all that follows from its start.
    fn wait_idle(&mut self) -> Result<()> {
        const PAUSE: Duration = Duration::from_secs(1);
        const PAUSES_MAX: u32 = 20;
        for _ in 0..PAUSES_MAX {
            let before = self.nodes.wait_settled()?.applied;
            std::thread::sleep(PAUSE);
            if self.nodes.wait_settled()?.applied == before {
                break;
            }
        }
        Ok(())
    }

    fn run_round(&mut self, trial: &Trial, round: u32, report: &mut Report) -> Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            if self.try_round(trial, round, report)? {
                return Ok(());
            }
            self.repeated += 1;
        }
        bail!(
            "the core leader of the {}-node cluster changed in all {ATTEMPTS_MAX} attempts at round {round}; rerun \
             on a less busy machine",
            self.total.nodes
        )
    }

    /// Runs a round. Returns `false` and discards it if the core's leader changed.
    fn try_round(&mut self, trial: &Trial, round: u32, report: &mut Report) -> Result<bool> {
        let plan = trial.plan();
        let led = self.nodes.wait_settled()?;
        let mut asker = self.nodes.connect(led.leader)?;
        write(&mut asker, warm_up(&plan).count_max)?;
        let began = Instant::now();
        let before = self.nodes.wait_settled()?;
        let (figures, refusal) = write(&mut asker, plan.count_max)?;
        let after = self.nodes.wait_settled()?;
        if !(before.is_led_as(&led) && after.is_led_as(&before)) {
            return Ok(false);
        }
        let Self { total, latencies, .. } = self;
        latencies.merge(&figures.latencies);
        [total.p50_us, total.p99_us] = [0.5, 0.99].map(|quantile| latencies.quantile_us(quantile));
        total.max_us = latencies.max_us();
        total.count += figures.count;
        total.errors += figures.errors;
        total.entries += after.applied - before.applied;
        total.log_messages += after.log_messages - before.log_messages;
        total.news_messages += after.news_messages - before.news_messages;
        total.seconds += began.elapsed().as_secs_f64();
        total.event_messages += after.event_messages - before.event_messages;
        let count = total.nodes;
        let note = format!("round {round} of {}", trial.rounds);
        let refusal = refusal.map(|text| format!("first error reply: {text}")).unwrap_or_default();
        let subject = Subject { system: "core", protocol: "resp", value_bytes: VALUE.len() };
        let line = ResultLine::new(&subject, &plan, &figures, &[&note, &refusal]);
        let line = ResultLine { system: format!("core-of-{count}-nodes"), ..line };
        report.record(&line, &figures, &format!("-round{round}"))?;
        self.samples.push(Sample::of(&line));
        Ok(true)
    }
}

/// Sends `count` writes one at a time. Returns their figures and the first error reply.
fn write(asker: &mut Asker, count: u64) -> Result<(Figures, Option<String>)> {
    let clock = OsClock::start();
    let (mut figures, mut refusal) = (Figures::default(), None);
    for _ in 0..count {
        let sent_ns = clock.now_ns();
        figures.sent += 1;
        let reply = asker.ask(&[b"CORE.SET", KEY, VALUE]);
        let now_ns = clock.now_ns();
        match reply {
            Ok(Reply::Int(_)) => {
                figures.count += 1;
                figures.latencies.record(now_ns - sent_ns);
            }
            Ok(other) => bail!("CORE.SET was answered {other:?}"),
            Err(AskError::Refused { text, .. }) => {
                figures.errors += 1;
                refusal.get_or_insert(text);
            }
            Err(error) => return Err(error.into()),
        }
        figures.elapsed_ns = now_ns;
    }
    Ok((figures, refusal))
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, count, p50_us, p99_us, max_us, .. } = self;
        let each = [self.entries, self.log_messages, self.news_messages, self.event_messages];
        let [entries, log, updates, events] = each.map(|sum| sum as f64 / *count as f64);
        write!(
            f,
            "{nodes:>4} nodes: {count} commits, p50 {p50_us:.1} us, p99 {p99_us:.1}, max {max_us:.1}; per commit: \
             {entries:.3} entries, {log:.3} log messages, {updates:.3} configuration updates, {events:.3} event messages"
        )
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rounds, small, large, large_to_small: Ratios { p50, p99, .. }, repeated } = self;
        let all = large.p99_us / small.p99_us;
        writeln!(f, "the consistent core, {rounds} rounds\n{small}\n{large}")?;
        write!(f, "  large / small, median (min-max) of rounds: p50 {p50}, p99 {p99}; p99 over all rounds {all:.2}")?;
        if *repeated > 0 {
            write!(f, "\n  rounds repeated after a core leader change: {repeated}")?;
        }
        Ok(())
    }
}

/// Idle nodes must not take CPU time from the measured ones.
const SETTINGS: &str = "poll = \"park\"\nlog_memory = \"16 MiB\"";
/// The only key, so that the core's state does not grow.
const KEY: &[u8] = b"commit";
/// How often a round is tried.
pub const ATTEMPTS_MAX: u32 = 10;
