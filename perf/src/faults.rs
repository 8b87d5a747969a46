//! Fault injection: kills, pauses and partitions real daemons, and checks the history that clients observe.
//!
//! Each round's faults are derived from the seed ([`plan`]) and printed first. The plan is reproducible, but its
//! effects depend on the machine. After the faults are healed, the cluster must recover unaided: every group serves
//! with all members, all keys are readable, and all replicas agree.
//!
//! [`network`] creates the namespaces, [`nodes`] starts the daemons, [`clients`] generate load, [`watch`] monitors the
//! nodes, and [`history`] checks the results. A violation ends the run and keeps the logs and history, which
//! `quorate-sim check` can check again.
//!
//! # Time and units
//! The machine's monotonic clock. No verdict depends on how long anything took.

pub mod clients;
pub(crate) mod delay;
pub(crate) mod distances;
pub mod history;
pub mod network;
pub mod nodes;
mod operator;
pub mod plan;
mod probes;
pub mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use quorate::report::Report;
use quorate_engine::slots::slot_of;
use serde::Serialize;

use clients::{ClientSettings, Clients, Commands, Load};
use history::{COUNTER, Call, Ending, Tally, text_of, violations};
use network::Cut;
use nodes::{Nodes, Shape};
use plan::{Fault, Kind, Round, Selection, Victim};
use watch::Watch;

/// A fault injection test.
#[derive(Clone, Debug)]
pub struct Run {
    /// The cluster.
    pub shape: Shape,
    /// The seed of the faults.
    pub seed: u64,
    /// The kinds of faults.
    pub selection: Selection,
    /// When to stop.
    pub limit: Limit,
    /// Clients of each round.
    pub clients: usize,
    /// Where the history and logs of a failed round are saved.
    pub keep: PathBuf,
}

/// When a test without violations stops.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// No round begins later.
    Time(Duration),
    /// After this many rounds.
    Rounds(u32),
}

/// How a round ended.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// Counted from 1.
    pub round: u32,
    /// The injected faults.
    pub faults: Vec<String>,
    /// How the requests ended.
    pub requests: Tally,
    /// How many replica states were sampled.
    pub samples: u64,
    /// Milliseconds from the end of the faults until every group served with all its members.
    pub settled_ms: u64,
    /// If the only fault killed a leader: the longest gap between acknowledged writes to its group around the kill, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gap_ms: Option<f64>,
    /// Empty if the round passed.
    pub violations: Vec<String>,
}

/// The result of all rounds.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// The seed of the faults.
    pub seed: u64,
    /// How many nodes there were.
    pub nodes: u16,
    /// How many rounds were run.
    pub rounds: u32,
    /// How many faults there were.
    pub faults: usize,
    /// How the requests ended.
    pub requests: Tally,
    /// Median and largest of the gaps, if there were any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gap_ms_median: Option<f64>,
    /// See `gap_ms_median`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gap_ms_max: Option<f64>,
    /// How many violations were found.
    pub violations: usize,
}

impl Run {
    /// Starts the cluster and runs the rounds. `on_round` is called before each round, and after it with its outcome.
    /// The calling thread stays in the cluster's network namespace, which no longer has any nodes.
    ///
    /// # Errors
    /// The cluster does not start, or the harness fails. Violations are reported in the outcomes.
    pub fn run(&self, on_round: impl FnMut(&Round, Option<&Outcome>)) -> Result<Summary> {
        self.run_with(Commands::Plain, on_round)
    }

    /// As [`Run::run`], with clients that use these commands.
    ///
    /// # Errors
    /// As [`Run::run`].
    pub fn run_with(&self, commands: Commands, on_round: impl FnMut(&Round, Option<&Outcome>)) -> Result<Summary> {
        self.run_on(Nodes::start(self.shape.clone())?, commands, on_round)
    }

    pub(crate) fn run_on(
        &self,
        mut nodes: Nodes,
        commands: Commands,
        mut on_round: impl FnMut(&Round, Option<&Outcome>),
    ) -> Result<Summary> {
        let (began, mut gaps) = (Instant::now(), Vec::new());
        let seed = self.seed;
        let mut summary = Summary { seed, nodes: self.shape.nodes, ..Summary::default() };
        while summary.violations == 0 && self.limit.has_room(summary.rounds, began.elapsed()) {
            let round = Round::draw(seed, summary.rounds + 1, self.shape.nodes, self.selection);
            on_round(&round, None);
            let outcome = self.run_round(&mut nodes, &round, commands.into(), |nodes| perform(nodes, &round))?;
            summary.add(&outcome);
            gaps.extend(outcome.gap_ms);
            on_round(&round, Some(&outcome));
        }
        gaps.sort_by(f64::total_cmp);
        summary.gap_ms_median = gaps.get(gaps.len() / 2).copied();
        summary.gap_ms_max = gaps.last().copied();
        Ok(summary)
    }

    /// Runs clients while `inject` runs, heals the cluster, and checks the history.
    fn run_round(
        &self,
        nodes: &mut Nodes,
        round: &Round,
        settings: ClientSettings,
        inject: impl FnOnce(&mut Nodes) -> Result<()>,
    ) -> Result<Outcome> {
        let probe = match round.faults[..] {
            [Fault { victim: Victim::Leader(group), kind: Kind::Kill, .. }] => Some(probe(round.number, group)?),
            _ => None,
        };
        let load = Load { round: round.number, nodes: self.shape.nodes, clients: self.clients, seed: self.seed, probe };
        let (watch, mut clients) = (Watch::start(self.shape.nodes), Clients::start_with(&load, settings));
        let seed = self.seed.wrapping_add(u64::from(round.number) << 32);
        let operator = (self.selection == Selection::All).then(|| operator::start(self.shape.nodes, seed));
        inject(nodes)?;
        if let Some(mut operator) = operator {
            eprintln!("round {}: {} moves, splits and merges were ordered", round.number, operator.stop()?[0]);
        }
        let mut found = Vec::new();
        let healed = Instant::now();
        nodes.heal()?;
        let settled = nodes.wait_settled().err().map(|error| format!("{error:#}"));
        let settled_ms = u64::try_from(healed.elapsed().as_millis())?;
        thread::sleep(AFTERWARDS);
        let mut calls = clients.stop()?;
        match settled {
            Some(error) => found.push(error),
            None => found.extend(clients.read_all(&load, &mut calls).err().map(|error| format!("{error:#}"))),
        }
        let seen = watch.stop()?;
        found.extend(seen.violations);
        found.extend(violations(&calls));
        if found.is_empty() {
            found.extend(compare(nodes));
        }
        if !found.is_empty() {
            self.keep(nodes, round, &calls)?;
        }
        let killed = nodes.take_kill_time().filter(|_| load.probe.is_some());
        let gap_ms = killed.and_then(|at| longest_gap_ms(&calls, self.clients, at.duration_since(clients.began())));
        let faults = round.faults.iter().map(ToString::to_string).collect();
        let requests = Tally::of(&calls);
        Ok(Outcome {
            round: round.number,
            faults,
            requests,
            samples: seen.samples,
            settled_ms,
            gap_ms,
            violations: found,
        })
    }

    /// Saves the plan, history and logs of a failed round.
    fn keep(&self, nodes: &Nodes, round: &Round, calls: &[Call]) -> Result<()> {
        let folder = self.keep.join(format!("seed-{}-round-{}", self.seed, round.number));
        fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let mut calls = calls.to_vec();
        calls.sort_by_key(|call| call.called);
        fs::write(folder.join("plan"), format!("seed {}, {} nodes, {round}\n", self.seed, self.shape.nodes))?;
        fs::write(folder.join("history"), text_of(&calls))?;
        let lines: String = calls.iter().map(|call| format!("{call:?}\n")).collect();
        fs::write(folder.join("calls"), lines)?;
        nodes.keep_logs(&folder)?;
        eprintln!("saved in {}: plan, history (for quorate-sim check), calls, logs of all nodes", folder.display());
        Ok(())
    }
}

impl Limit {
    fn has_room(self, rounds: u32, elapsed: Duration) -> bool {
        match self {
            Self::Time(time) => elapsed < time,
            Self::Rounds(count) => rounds < count,
        }
    }
}

impl Outcome {
    /// Formats it for display.
    #[must_use]
    pub fn told(&self) -> String {
        let Self { round, requests: Tally { done, refused, unknown }, samples, settled_ms, violations, .. } = self;
        let gap = self.gap_ms.map_or_else(String::new, |gap| format!(", write downtime {gap:.1} ms"));
        let verdict = if violations.is_empty() { "passed".to_owned() } else { violations.join("\n  ") };
        format!(
            "round {round}: {done} done, {refused} refused, {unknown} unknown, {samples} samples, settled in {settled_ms} ms{gap}: \
             {verdict}"
        )
    }
}

impl Summary {
    /// Formats it for display.
    #[must_use]
    pub fn told(&self) -> String {
        let Self { seed, nodes, rounds, faults, requests: Tally { done, refused, unknown }, violations, .. } = self;
        let gaps = self.gap_ms_median.zip(self.gap_ms_max).map_or_else(String::new, |(median, max)| {
            format!(", write downtime median {median:.1} ms, max {max:.1} ms")
        });
        format!(
            "seed {seed}, {nodes} nodes, {rounds} rounds, {faults} faults: {done} done, {refused} refused, {unknown} unknown{gaps}; \
             {violations} violations"
        )
    }

    fn add(&mut self, outcome: &Outcome) {
        self.rounds = outcome.round;
        self.faults += outcome.faults.len();
        self.requests.done += outcome.requests.done;
        self.requests.refused += outcome.requests.refused;
        self.requests.unknown += outcome.requests.unknown;
        self.violations += outcome.violations.len();
    }
}

/// Injects the faults of a round, and returns when all have ended.
fn perform(nodes: &mut Nodes, round: &Round) -> Result<()> {
    let began = Instant::now();
    let mut moments: Vec<(Duration, usize, bool)> = Vec::new();
    for (number, fault) in round.faults.iter().enumerate() {
        moments.push((fault.at, number, true));
        moments.push((fault.at + fault.length, number, false));
    }
    moments.sort_unstable();
    let mut active: BTreeMap<usize, (u16, Kind)> = BTreeMap::new();
    for (at, number, is_begin) in moments {
        thread::sleep(at.saturating_sub(began.elapsed()));
        if is_begin {
            let Fault { victim, kind, .. } = round.faults[number];
            let Some(node) = find(nodes, victim).filter(|node| nodes.is_well(*node)) else { continue };
            active.insert(number, (node, kind));
            begin(nodes, node, kind)?;
        } else if let Some((node, kind)) = active.remove(&number) {
            end(nodes, node, kind)?;
        }
        nodes.cut(active.values().flat_map(|(node, kind)| cuts(*node, *kind, &nodes.ids())).collect())?;
    }
    Ok(())
}

fn begin(nodes: &mut Nodes, node: u16, kind: Kind) -> Result<()> {
    match kind {
        Kind::Kill => nodes.kill(node),
        Kind::Pause => nodes.pause(node)?,
        Kind::Lose(percent) => nodes.network.lose(node, percent)?,
        Kind::Isolate | Kind::Deafen | Kind::Mute | Kind::Part(_) => {}
    }
    Ok(())
}

fn end(nodes: &mut Nodes, node: u16, kind: Kind) -> Result<()> {
    match kind {
        Kind::Kill => nodes.start_node(node),
        // It may have been killed meanwhile.
        Kind::Pause if nodes.is_running(node) => nodes.resume(node),
        Kind::Lose(_) => nodes.network.lose(node, 0),
        Kind::Pause | Kind::Isolate | Kind::Deafen | Kind::Mute | Kind::Part(_) => Ok(()),
    }
}

/// Resolves a victim to a node, if it is known.
fn find(nodes: &Nodes, victim: Victim) -> Option<u16> {
    match victim {
        Victim::Node(node) => Some(node),
        Victim::Leader(group) => {
            let reports = nodes.ids().into_iter().filter(|id| nodes.is_well(*id)).find_map(|id| Nodes::status(id).ok());
            // 0 stands for none.
            reports?.groups.get(group as usize).map(|known| known.leader).filter(|leader| *leader != 0)
        }
    }
}

/// Returns the directions that a fault cuts.
fn cuts(node: u16, kind: Kind, ids: &[u16]) -> BTreeSet<Cut> {
    let others = ids.iter().copied().filter(|other| *other != node);
    let to_it = |from| Cut { from, to: node };
    let from_it = |to| Cut { from: node, to };
    match kind {
        Kind::Deafen => others.map(to_it).collect(),
        Kind::Mute => others.map(from_it).collect(),
        Kind::Isolate => others.flat_map(|other| [to_it(other), from_it(other)]).collect(),
        Kind::Part(other) if other != node => [to_it(other), from_it(other)].into(),
        Kind::Kill | Kind::Pause | Kind::Part(_) | Kind::Lose(_) => BTreeSet::new(),
    }
}

/// Returns a counter in `group`, and a node that does not lead that group.
fn probe(round: u32, group: u32) -> Result<(String, u16)> {
    let report = Nodes::status(1)?;
    let group = report.groups.get(group as usize).context("there is no such group")?;
    let [first, last] = group.slots;
    let mut keys = (0..).map(|number: u32| format!("{COUNTER}{round}:probe:{number}"));
    let key = keys.find(|key| (first..=last).contains(&slot_of(key.as_bytes()).0)).context("every slot has a key")?;
    let through = if group.leader == 1 { 2 } else { 1 };
    Ok((key, through))
}

/// Returns the longest time between two acknowledged writes of a client, around a kill.
fn longest_gap_ms(calls: &[Call], client: usize, killed: Duration) -> Option<f64> {
    let is_done = |call: &&Call| call.client == client && matches!(call.ending, Ending::Sum(..));
    let mut times: Vec<u64> = calls.iter().filter(is_done).map(|call| call.returned_ns).collect();
    times.sort_unstable();
    let is_near =
        |pair: &&[u64]| Duration::from_nanos(pair[0]) < killed + DYING_MAX && Duration::from_nanos(pair[1]) > killed;
    #[expect(clippy::cast_precision_loss, reason = "a figure to look at")]
    times.windows(2).filter(is_near).map(|pair| pair[1] - pair[0]).max().map(|gap| gap as f64 / 1e6)
}

/// Returns how the replicas differ, once all of them have executed everything.
fn compare(nodes: &mut Nodes) -> Vec<String> {
    let reports: Vec<Report> = match nodes.wait_even() {
        Ok(reports) => reports,
        Err(error) => return vec![format!("{error:#}")],
    };
    let mut found = Vec::new();
    for report in &reports[1..] {
        for (group, first) in report.groups.iter().zip(&reports[0].groups) {
            if (&group.digest, group.keys) != (&first.digest, first.keys) {
                let (number, index) = (group.group, group.digest_index);
                let (node, other) = (report.node, reports[0].node);
                found.push(format!("group {number} differs at index {index} between nodes {node} and {other}"));
            }
        }
    }
    found
}

/// The longest round trip of a layout. The harness waits a second for most replies, which can take three round trips.
pub(crate) const ROUND_TRIP_MS_MAX: u64 = 250;
/// How long the clients continue after the recovery.
const AFTERWARDS: Duration = Duration::from_millis(200);
/// How long after a kill the pause may begin. The node restarts later.
const DYING_MAX: Duration = Duration::from_millis(15);
