//! What a native client notices of a split and two moves, beside the same writes just before.
//!
//! Each round starts four nodes. The first group is split; one part moves a replica to the node that has none, and the other its
//! leader. An error reply fails the run.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use quorate::cli::resp_client::Asker;
use serde::Deserialize;

use crate::benchmarks::throughput::load_keys;
use crate::load::{Arrival, Figures, Plan, Spacing};
use crate::report::{Report, ResultLine};
use crate::rounds::{Comparison, Row, UNNAMED};
use crate::systems::nodes::{Nodes, Options};

const NODES: u16 = 4;
const WINDOW: u32 = 4096;
const STEP_MAX: Duration = Duration::from_secs(120);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Trial {
    /// Partitions; with 1, the group that is split takes all writes
    #[arg(long, default_value_t = 64)]
    partitions: u32,
    /// Distinct keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Writes per second
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    #[command(flatten)]
    comparison: Comparison,
}

/// A row of `PARTITION MAP`.
#[derive(Debug, Deserialize)]
struct Placement {
    group: u32,
    leader: Option<u16>,
    members: Vec<u16>,
}

impl Trial {
    pub(crate) fn run(&self, harness: &Path, report: &mut Report) -> Result<()> {
        self.comparison.run(report, |_| self.run_round(harness))
    }

    fn run_round(&self, harness: &Path) -> Result<Vec<Row>> {
        let flags = format!("--set cluster.partitions={} --set balance.auto=false", self.partitions);
        let options = Options { nodes: NODES, flags, ..Options::default() };
        let nodes = Nodes::start_with((harness, &self.comparison.daemon(harness)?), options)?;
        load_keys(&nodes.resp(1), self.keys)?;
        let mut generator = nodes.generator(WINDOW, self.keys)?;
        let plan = self.comparison.plan(Arrival::Rate { per_second: self.rate, spacing: Spacing::Even });
        let before = generator.run(&plan);

        let mut asker = nodes.connect(1)?;
        let during = thread::scope(|scope| {
            let operator = scope.spawn(|| split_and_move(&mut asker, self.partitions));
            let endless = Plan { count_max: u64::MAX, duration_ns_max: u64::MAX / 2, ..plan };
            let figures = generator.run_until(&endless, || operator.is_finished());
            operator.join().map_err(|_| anyhow!("the operator has panicked"))?.map(|()| figures)
        })?;
        let line = |figures: &Figures| {
            ensure!(figures.count == figures.sent, "not every write succeeded: {:?}", generator.first_refusal());
            Ok(ResultLine::new(&UNNAMED, &plan, figures, &[]))
        };
        let (before, during) = (line(&before)?, line(&during)?);
        Ok(vec![
            ("writes/s", during.per_second, "before", before.per_second),
            ("p50 us", during.p50_us, "before", before.p50_us),
            ("p99 us", during.p99_us, "before", before.p99_us),
            ("longest us", during.max_us, "before", before.max_us),
        ])
    }
}

fn split_and_move(asker: &mut Asker, partitions: u32) -> Result<()> {
    let first = order(asker, "SPLIT 0", partitions, |_| true)?;
    let follower = first.members.iter().find(|node| Some(**node) != first.leader).context("no follower")?;
    let spare = (1..=NODES).find(|node| !first.members.contains(node)).context("every node has a replica")?;
    let line = format!("MOVE {} FROM {follower} TO {spare}", first.group);
    order(asker, &line, first.group, |group| !group.members.contains(follower))?;
    let second = 2 * partitions;
    order(asker, &format!("MOVE {second} LEADER {follower}"), second, |group| group.leader == Some(*follower)).map(drop)
}

/// Pauses the balancer, and moves every leadership of node `from` to node `to`.
pub(super) fn move_leaders(asker: &mut Asker, from: u16, to: u16) -> Result<()> {
    order(asker, "PAUSE", 0, |_| true)?;
    for Placement { group, .. } in map(asker)?.into_iter().filter(|placement| placement.leader == Some(from)) {
        order(asker, &format!("MOVE {group} LEADER {to}"), group, |placement| placement.leader == Some(to))?;
    }
    Ok(())
}

fn map(asker: &mut Asker) -> Result<Vec<Placement>> {
    Ok(serde_json::from_str(&asker.ask_text(&[b"PARTITION", b"MAP", b"JSON"])?)?)
}

/// Sends `PARTITION` with `line`, and waits until `group` exists and `is_done`.
fn order(asker: &mut Asker, line: &str, group: u32, is_done: impl Fn(&Placement) -> bool) -> Result<Placement> {
    let words: Vec<&[u8]> = ["PARTITION"].into_iter().chain(line.split(' ')).map(str::as_bytes).collect();
    let deadline = Instant::now() + STEP_MAX;
    while let Err(error) = asker.ask(&words) {
        // As when a node has not reported its load yet, or the group is still changing its members.
        let text = error.to_string();
        let is_temporary = text.contains("UNAVAILABLE") || text.contains("is moving or recovering");
        ensure!(is_temporary && Instant::now() < deadline, error);
        thread::sleep(POLL_EVERY);
    }
    loop {
        thread::sleep(POLL_EVERY);
        if let Some(done) = map(asker)?.into_iter().find(|placement| placement.group == group && is_done(placement)) {
            return Ok(done);
        }
        ensure!(Instant::now() < deadline, "PARTITION {line} has not finished within {STEP_MAX:?}");
    }
}
