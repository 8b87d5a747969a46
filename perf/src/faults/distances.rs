//! `quorate-perf network`: checks that default nodes work at a distance and through a cut link, and how soon they recover.
//!
//! Each layout has a new cluster, a round without a fault, and one for each kill or cut link. Each is an ordinary round of a
//! [`Run`], so its history is checked too.
//!
//! # Time and units
//! The machine's monotonic clock, reported in milliseconds. Unlike those of a [`Run`], these verdicts depend on it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use serde::Serialize;
use serde_json::Value;

use super::clients::{ClientSettings, Commands};
use super::delay::Layout;
use super::network::Cut;
use super::nodes::{Nodes, Shape};
use super::plan::{Round, Selection};
use super::probes::{Access, Counters, Keys, REPLY_TIMEOUT, bulk_load, time_recovery};
use super::{Limit, ROUND_TRIP_MS_MAX, Run};
use crate::systems::quorum::find_daemon;

/// The layouts to check.
#[derive(Debug, Args)]
pub(crate) struct Trial {
    /// Nodes: 3 or 5, or both
    #[arg(long, value_delimiter = ',', default_value = "3")]
    nodes: Vec<u16>,
    /// Round trips between the nodes, in milliseconds; each is one layout
    #[arg(long, value_name = "MS", value_delimiter = ',', default_value = "1,30,80,150")]
    #[arg(value_parser = value_parser!(u64).range(0..=ROUND_TRIP_MS_MAX))]
    rtt: Vec<u64>,
    /// Delay only the links of these nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    far: Vec<u16>,
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// Directory for the logs of a failed layout, and a history that fails its check
    #[arg(long, value_name = "DIR", default_value = "faults-found")]
    keep: PathBuf,
}

/// The result of one layout.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Row {
    layout: String,
    figures: Vec<Figure>,
    violations: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Figure {
    name: &'static str,
    /// `None` if the cluster had not recovered when the measurement gave up.
    value: Option<f64>,
    /// The highest value that passes, if there is one.
    bound: Option<f64>,
}

impl Trial {
    /// Checks each layout, and returns whether all have passed.
    pub(crate) fn run(&self, harness: &Path, seed: u64, mut on_row: impl FnMut(&Row)) -> Result<bool> {
        let daemon = find_daemon(harness, self.quorate.as_ref())?;
        let mut is_passed = true;
        for &nodes in &self.nodes {
            for &round_trip_ms in &self.rtt {
                let layout = Layout { round_trip: Duration::from_millis(round_trip_ms), far: self.far.clone() };
                let name = format!("{nodes} nodes, {layout}");
                let (harness, daemon) = (harness.to_owned(), daemon.clone());
                let run = Run {
                    shape: Shape { nodes, partitions: None, request_timeout: None, suspicion: None, harness, daemon },
                    seed,
                    selection: Selection::Network,
                    limit: Limit::Rounds(1 + u32::try_from(OUTAGES.len())?),
                    clients: usize::from(nodes),
                    keep: self.keep.join(name.replace(',', "").replace(' ', "-")),
                };
                let row = check(&run, &layout, name)?;
                is_passed &= row.is_passed();
                on_row(&row);
            }
        }
        Ok(is_passed)
    }
}

fn check(run: &Run, layout: &Layout, name: String) -> Result<Row> {
    let mut nodes = Nodes::start_with(run.shape.clone(), false, layout).with_context(|| name.clone())?;
    let row = Row { layout: name, ..Row::default() };
    let mut check = Check { run, layout, keys: Keys::find()?, row };
    let checked = check.without_faults(&mut nodes).and_then(|()| check.with_faults(&mut nodes));
    let mut row = check.row;
    row.violations.extend(checked.err().map(|error| format!("{error:#}")));
    if !row.is_passed() {
        fs::create_dir_all(&run.keep).with_context(|| format!("cannot create {}", run.keep.display()))?;
        nodes.keep_logs(&run.keep)?;
        eprintln!("saved in {}: logs of all nodes", run.keep.display());
    }
    Ok(row)
}

/// One layout while it is measured.
struct Check<'a> {
    run: &'a Run,
    layout: &'a Layout,
    keys: Keys,
    row: Row,
}

impl Check<'_> {
    fn without_faults(&mut self, nodes: &mut Nodes) -> Result<()> {
        self.wait_placed(nodes)?;
        let before = Counters::read(nodes)?;
        thread::sleep(IDLE);
        let entry = self.near(nodes).first().copied().unwrap_or(1);
        // Before the bulk load, which draws the leaders to its node.
        let (latencies, mut errors) = self.keys.time_writes(entry)?;
        let mut bulk_ms = 0.0;
        let settings = ClientSettings { commands: Commands::Plain, timeout: REPLY_TIMEOUT, prints_errors: true };
        let outcome = self.run.run_round(nodes, &Round { number: 1, faults: Vec::new() }, settings, |_| {
            let began = Instant::now();
            errors += bulk_load(entry)?;
            bulk_ms = milliseconds(began.elapsed());
            Ok(())
        })?;
        let after = Counters::read(nodes)?;
        errors += outcome.requests.refused + outcome.requests.unknown;

        let write_bound = self.has_near_quorum(nodes).then_some(milliseconds(self.layout.round_trip));
        let percentile = |percent: usize| milliseconds(latencies[latencies.len() * percent / 100]);
        let figures = [
            ("errors", f64::from(u32::try_from(errors)?), Some(0.0)),
            ("elections", after.core_round - before.core_round, Some(0.0)),
            ("takeovers", after.takeovers - before.takeovers, Some(0.0)),
            ("moves", after.moves - before.moves, None),
            ("bulk_ms", bulk_ms, None),
            ("set_p50_ms", percentile(50), write_bound),
            // The median alone would pass with a third of the leaders far away.
            ("set_p90_ms", percentile(90), write_bound),
        ];
        self.row.figures.extend(figures.map(|(name, value, bound)| Figure { name, value: Some(value), bound }));
        self.row.violations.extend(outcome.violations);
        Ok(())
    }

    fn with_faults(&mut self, nodes: &mut Nodes) -> Result<()> {
        let run = self.run;
        for (number, outage) in (2..).zip(OUTAGES) {
            self.wait_placed(nodes)?;
            let round = Round { number, faults: Vec::new() };
            let outcome = run.run_round(nodes, &round, Commands::Plain.into(), |nodes| self.time(nodes, outage))?;
            self.row.violations.extend(outcome.violations);
        }
        Ok(())
    }

    /// Injects one fault into a whole cluster, and records how long it takes to serve again.
    fn time(&mut self, nodes: &mut Nodes, Outage { name, rank, damage }: Outage) -> Result<()> {
        thread::sleep(LEAD_IN);
        let ranked = rank_nodes(nodes)?;
        let (from, to) = (ranked[rank], ranked[rank + 1]);
        let (allowance, accesses) = match damage {
            Damage::Kill => (KILL_ALLOWANCE, vec![Access::Write]),
            Damage::CutOneWay | Damage::CutBothWays => (CUT_ALLOWANCE, vec![Access::Read, Access::Write]),
        };
        let bound = allowance + ROUND_TRIPS_ALLOWED * self.layout.round_trip;
        let survivors = nodes.ids().into_iter().filter(|id| *id != from || !matches!(damage, Damage::Kill));
        let targets = survivors.flat_map(|id| accesses.iter().map(move |access| (id, *access)));
        let probes = self.keys.connect(targets, 3 * bound)?;
        let began = Instant::now();
        match damage {
            Damage::Kill => nodes.kill(from),
            Damage::CutOneWay => nodes.cut(BTreeSet::from([Cut { from, to }]))?,
            Damage::CutBothWays => nodes.cut(BTreeSet::from([Cut { from, to }, Cut { from: to, to: from }]))?,
        }
        let value = time_recovery(probes, began, bound)?.map(milliseconds);
        self.row.figures.push(Figure { name, value, bound: Some(milliseconds(bound)) });
        Ok(())
    }

    /// Waits until the cluster has got over its start or the last fault: all links are up, and the leaders have left the far
    /// nodes and stopped moving. If that never happens, the figures show it.
    fn wait_placed(&self, nodes: &Nodes) -> Result<()> {
        let mut before = Counters::read(nodes)?;
        for _ in 0..PLACEMENT_CHECKS_MAX {
            thread::sleep(IDLE);
            let now = Counters::read(nodes)?;
            let has_far_leader = Nodes::status(1)?.groups.iter().any(|group| self.layout.far.contains(&group.leader));
            let is_misplaced = has_far_leader && self.has_near_quorum(nodes);
            if now == before && !is_misplaced && are_links_up()? {
                break;
            }
            before = now;
        }
        Ok(())
    }

    fn near(&self, nodes: &Nodes) -> Vec<u16> {
        nodes.ids().into_iter().filter(|id| !self.layout.far.contains(id)).collect()
    }

    fn has_near_quorum(&self, nodes: &Nodes) -> bool {
        !self.layout.far.is_empty() && self.near(nodes).len() >= usize::from(nodes.write_quorum())
    }
}

impl Row {
    fn is_passed(&self) -> bool {
        self.violations.is_empty() && self.figures.iter().all(Figure::is_passed)
    }

    /// Formats it for display.
    pub(crate) fn told(&self) -> String {
        let figures: Vec<String> = self.figures.iter().map(Figure::told).collect();
        let verdict = if self.is_passed() { "passed" } else { "FAILED" };
        let mut lines = vec![format!("{}: {verdict} | {}", self.layout, figures.join(" | "))];
        lines.extend_from_slice(&self.violations);
        lines.join("\n  ")
    }
}

impl Figure {
    fn is_passed(&self) -> bool {
        self.value.is_some_and(|value| self.bound.is_none_or(|bound| value <= bound))
    }

    fn told(&self) -> String {
        let value = self.value.map_or_else(|| "gave up".to_owned(), |value| format!("{value:.0}"));
        match self.bound {
            None => format!("{} {value}", self.name),
            Some(bound) if self.is_passed() => format!("{} {value} (max {bound:.0})", self.name),
            Some(bound) => format!("{} {value} (OVER {bound:.0})", self.name),
        }
    }
}

fn core_status() -> Result<Value> {
    Ok(serde_json::from_str(&Nodes::connect(1, REPLY_TIMEOUT)?.ask_text(&[b"CORE", b"STATUS", b"JSON"])?)?)
}

fn are_links_up() -> Result<bool> {
    let status = core_status()?;
    Ok(status["links"].as_array().into_iter().flatten().all(|link| link["state"] == "up"))
}

/// Returns the core's leader, and then the other nodes, those that lead the most groups first.
fn rank_nodes(nodes: &Nodes) -> Result<Vec<u16>> {
    let leader = core_status()?["leader"].as_u64().context("the core has no leader")?;
    let groups = Nodes::status(1)?.groups;
    let mut ids = nodes.ids();
    ids.sort_by_key(|id| (u64::from(*id) == leader, groups.iter().filter(|group| group.leader == *id).count()));
    ids.reverse();
    Ok(ids)
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// A fault whose recovery is timed.
#[derive(Clone, Copy)]
struct Outage {
    /// The name of its figure.
    name: &'static str,
    /// The position of its victim in [`rank_nodes`]. A cut is from that node to the next.
    rank: usize,
    damage: Damage,
}

#[derive(Clone, Copy)]
enum Damage {
    Kill,
    CutOneWay,
    CutBothWays,
}

const OUTAGES: [Outage; 5] = [
    Outage { name: "kill_core_leader_ms", rank: 0, damage: Damage::Kill },
    Outage { name: "kill_other_ms", rank: 1, damage: Damage::Kill },
    Outage { name: "cut_other_ms", rank: 1, damage: Damage::CutBothWays },
    Outage { name: "cut_core_leader_ms", rank: 0, damage: Damage::CutBothWays },
    Outage { name: "cut_one_way_ms", rank: 0, damage: Damage::CutOneWay },
];
/// A recovery may take its allowance and this many round trips.
const ROUND_TRIPS_ALLOWED: u32 = 15;
const KILL_ALLOWANCE: Duration = Duration::from_millis(500);
const CUT_ALLOWANCE: Duration = Duration::from_secs(2);
/// How long an idle cluster is observed.
const IDLE: Duration = Duration::from_secs(3);
const PLACEMENT_CHECKS_MAX: u32 = 10;
/// How long the clients run before a fault, so that there are acknowledged writes to lose.
const LEAD_IN: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_fails_above_a_bound_without_a_recovery_or_with_a_violation() {
        let row = |value, bound| Row { figures: vec![Figure { name: "kill_ms", value, bound }], ..Row::default() };
        assert_eq!(row(Some(500.0), Some(500.0)).told(), ": passed | kill_ms 500 (max 500)");
        assert_eq!(row(Some(501.0), None).told(), ": passed | kill_ms 501");
        assert_eq!(row(Some(501.0), Some(500.0)).told(), ": FAILED | kill_ms 501 (OVER 500)");
        assert_eq!(row(None, Some(500.0)).told(), ": FAILED | kill_ms gave up (OVER 500)");
        assert!(!Row { violations: vec!["stale".to_owned()], ..row(Some(1.0), None) }.is_passed());
    }
}
