//! `quorate demo telecom`: traffic grows until the urban shard overloads its node. The balancer splits it and spreads the parts.
//!
//! The nodes share one machine, so the capacity of each is only a fraction of a thread. The expected counts
//! come from a ledger that the demo keeps itself. No request is retried. On a machine so busy that no node gets even that
//! fraction, the demo orders the split and the move itself.

mod traffic;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use quorate_engine::control::balance::{CpuReport, Progress};
use quorate_engine::flat::FlatMap;
use quorate_engine::slots::SlotMap;
use serde_json::Value;

use super::bank::query;
use super::{REPLY_TIMEOUT, conclude, on_steady_nodes};
use crate::cli::cluster::partition::{Placement, map_table};
use crate::cli::data::replay_options::TextOptions;
use crate::cli::dev::{self, LocalArguments, stop_flag};
use crate::cli::local_cluster::{Growth, LocalCluster, LocalOptions, random_number};
use crate::cli::resp_client::{AskError, Asker};
use crate::cli::terminal::{escaped, write_output};
use crate::cli::{Exit, Failure};

use traffic::{Traffic, URBAN};

/// Arguments of `quorate demo telecom`.
#[derive(Debug, Args)]
#[command(mut_arg("nodes", |nodes| nodes.default_value("4").help("Number of nodes in the end: 4 or 5")))]
pub(super) struct Arguments {
    /// Calls or messages as CSV with the columns `timestamp` and `from`, or the folder of the Copenhagen Networks Study
    /// [default: generated traffic]
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
    #[command(flatten)]
    text: TextOptions,
    #[command(flatten)]
    local: LocalArguments,
}

/// The nodes' `balance.capacity`. Like every load here, it is in percent of a thread.
const CAPACITY_PERCENT: u64 = 18;
/// The load toward which the traffic grows.
const TARGET_PERCENT: u64 = 20;
const GROWTH: Growth = Growth { founders: 3, partitions: 3, split_at_percent: Some(CAPACITY_PERCENT) };
const PIPELINE: usize = 2048;
const FIRST_RATE: u64 = 8_000;
const STORY_TIMEOUT: Duration = Duration::from_secs(180);
/// After this many steps in which the traffic fell behind and yet overloaded no node, the demo stops waiting for the balancer.
const STARVED_STEPS_MAX: u32 = 10;
/// Nodes report their load once a second.
const STEP: Duration = Duration::from_millis(1_100);

pub(super) fn run(arguments: &Arguments) -> Result<Exit, Failure> {
    let options = LocalOptions { is_interrupted: stop_flag()?, ..arguments.local.options() };
    if options.nodes <= GROWTH.founders {
        return Err(Failure::new(Exit::Usage, anyhow::anyhow!("this demo grows from 3 nodes; use --nodes 4 or 5")));
    }
    let partitions = SlotMap::new(GROWTH.partitions).expect("a valid count");
    let traffic = match &arguments.file {
        Some(path) => Traffic::read(path, &arguments.text.dialect(), partitions)
            .map_err(|error| Failure::new(Exit::Failed, error))?,
        None => Traffic::generate(random_number(), partitions),
    };
    on_steady_nodes(&options, Some(GROWTH), |cluster| {
        let (events, subscribers) = (traffic.events.len(), traffic.subscribers.len());
        write_output(&format!(
            "Quorate demo: telecom\n\n{}\n  {events} calls and messages of {subscribers} subscribers, repeated at a growing rate\n  \
             loads are a thread's busy time; the nodes share this machine, so each has a capacity of {CAPACITY_PERCENT}%\n",
            dev::node_lines(cluster)
        ))?;
        conclude(
            play(cluster, &options, &traffic),
            "no request failed, and every subscriber's count matches the ledger",
        )
    })
}

fn play(cluster: &mut LocalCluster, options: &LocalOptions, traffic: &Traffic) -> anyhow::Result<()> {
    let mut network = Network::connect(cluster, traffic)?;
    network.operator.ask(&[b"PARTITION", b"PAUSE"])?;
    network.connect_new(cluster)?;
    while network.step(cluster, true)? <= CAPACITY_PERCENT && !network.is_starved() {}
    network.draw("before")?;
    cluster.grow(options)?;
    while network.loads()?.len() < cluster.nodes().len() {
        network.step(cluster, false)?;
    }
    network.connect_new(cluster)?;
    network.operator.ask(&[b"PARTITION", b"RESUME"])?;
    let (mut owner, resumed_at) = (None, Instant::now());
    while let Some(urban) = network.map.iter().find(|group| group.group == URBAN.0) {
        owner = urban.leader;
        if network.is_starved() {
            break;
        }
        network.step(cluster, true)?;
    }
    // The demo shows one split; the moves of its parts go on.
    network.operator.ask(&[b"PARTITION", b"PAUSE"])?;
    let elapsed = resumed_at.elapsed().as_secs_f64();
    network.finish_moves(cluster)?;
    if network.parts().len() > 1 {
        let decisions: Vec<Value> = query(&mut network.operator, "EXPLAIN")?;
        let split = decisions
            .iter()
            .find(|decision| decision["split_at"].is_array())
            .context("no decision explains the split")?;
        let reason = escaped(split["reason"].as_str().unwrap_or_default());
        write_output(&format!("\n  within {elapsed:.1} s the balancer splits group {URBAN}: {reason}\n"))?;
    } else {
        write_output(&format!(
            "\n  this machine is too busy to keep a node above its capacity, so the demo splits group {URBAN} itself\n"
        ))?;
        owner = network.parts().first().and_then(|urban| urban.leader);
        network.split_and_move(cluster)?;
    }
    // The next reports cover nothing of the moves.
    (0..2).try_for_each(|_| network.step(cluster, false).map(drop))?;
    network.draw("after")?;
    let leaders: Vec<Option<u16>> = network.parts().iter().map(|group| group.leader).collect();
    ensure!(leaders.iter().filter(|leader| **leader == owner).count() == 1, "not exactly one part has stayed");
    ensure!(leaders.iter().any(|leader| *leader > Some(GROWTH.founders)), "no part is led by a new node");
    write_output(&format!("\n  {} events were counted in order, none with an error\n", network.sent))?;
    network.send((0..traffic.subscribers.len()).map(|subscriber| (subscriber, 0)))
}

/// Counts each event at the leader of its subscriber's group, as a cluster client would.
struct Network<'a> {
    traffic: &'a Traffic,
    operator: Asker,
    /// By node, from 1.
    nodes: Vec<Asker>,
    map: Vec<Placement>,
    ledger: Vec<u64>,
    /// Events per second: the aim, and what the last step achieved.
    rate: u64,
    achieved_rate: u64,
    /// Events so far.
    sent: usize,
    starved_steps: u32,
    deadline: Instant,
}

impl<'a> Network<'a> {
    fn connect(cluster: &LocalCluster, traffic: &'a Traffic) -> anyhow::Result<Self> {
        let operator = Asker::connect(&cluster.nodes()[0].resp_address(), None, REPLY_TIMEOUT)?;
        let (ledger, deadline) = (vec![0; traffic.subscribers.len()], Instant::now() + STORY_TIMEOUT);
        Ok(Self {
            traffic,
            operator,
            nodes: Vec::new(),
            map: Vec::new(),
            ledger,
            rate: FIRST_RATE,
            achieved_rate: 0,
            sent: 0,
            starved_steps: 0,
            deadline,
        })
    }

    fn connect_new(&mut self, cluster: &LocalCluster) -> anyhow::Result<()> {
        for node in &cluster.nodes()[self.nodes.len()..] {
            self.nodes.push(Asker::connect(&node.resp_address(), None, REPLY_TIMEOUT)?);
        }
        Ok(())
    }

    fn is_starved(&self) -> bool {
        self.starved_steps >= STARVED_STEPS_MAX
    }

    /// Returns the groups of the urban partition.
    fn parts(&self) -> Vec<&Placement> {
        self.map.iter().filter(|group| group.group % GROWTH.partitions == URBAN.0).collect()
    }

    /// Sends events until no move or split is in progress, and then updates the map.
    fn finish_moves(&mut self, cluster: &LocalCluster) -> anyhow::Result<()> {
        loop {
            let Progress { moving, reshaping, .. } = query(&mut self.operator, "PLAN")?;
            self.step(cluster, false)?;
            if moving.is_empty() && reshaping.is_empty() {
                return Ok(());
            }
        }
    }

    /// Splits the urban group in two, and has another node lead the second half.
    fn split_and_move(&mut self, cluster: &LocalCluster) -> anyhow::Result<()> {
        let newest = u16::try_from(cluster.nodes().len())?;
        loop {
            let order = match self.parts()[..] {
                [_] => format!("PARTITION SPLIT {URBAN}"),
                [first, Placement { group, leader, members, .. }] if first.leader == *leader => {
                    let target = if *leader == Some(newest) { 1 } else { newest };
                    match members.iter().find(|member| Some(**member) != *leader) {
                        Some(follower) if !members.contains(&target) => {
                            format!("PARTITION MOVE {group} FROM {follower} TO {target}")
                        }
                        _ => format!("PARTITION MOVE {group} LEADER {target}"),
                    }
                }
                _ => return Ok(()),
            };
            match self.operator.ask(&order.split(' ').map(str::as_bytes).collect::<Vec<_>>()) {
                Ok(_) => write_output(&format!("  {order}\n"))?,
                // The map may have been out of date.
                Err(AskError::Refused { text, .. }) => write_output(&format!("  {order}: {}\n", escaped(&text)))?,
                Err(error) => return Err(error.into()),
            }
            self.finish_moves(cluster)?;
        }
    }

    /// Sends events for one step, and returns the highest load. With `may_grow` the rate then rises unless a node is at the target.
    fn step(&mut self, cluster: &LocalCluster, may_grow: bool) -> anyhow::Result<u64> {
        ensure!(!cluster.is_interrupted().load(Ordering::Relaxed), "interrupted");
        if Instant::now() > self.deadline {
            bail!(
                "the urban shard was not spread within {STORY_TIMEOUT:?}; the logs end with:\n{}",
                cluster.log_tails()
            );
        }
        let (begun, pause) = (Instant::now(), Duration::from_secs(PIPELINE as u64) / u32::try_from(self.rate)?);
        self.map = query(&mut self.operator, "MAP")?;
        let sent_before = self.sent;
        for due in (0..).map(|batch| begun + pause * batch).take_while(|_| begun.elapsed() < STEP) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let events = &self.traffic.events;
            self.send((self.sent..self.sent + PIPELINE).map(|at| (events[at % events.len()], 1)))?;
            self.sent += PIPELINE;
        }
        self.achieved_rate =
            u64::try_from((self.sent - sent_before) as u128 * 1000 / begun.elapsed().as_millis().max(1))?;
        self.map = query(&mut self.operator, "MAP")?;
        let peak = self.loads()?.into_values().max().unwrap_or(0);
        let is_behind = 4 * self.achieved_rate < 3 * self.rate;
        self.starved_steps += u32::from(may_grow && is_behind && peak <= CAPACITY_PERCENT);
        if may_grow && peak < TARGET_PERCENT && !is_behind {
            self.rate = (self.rate * (2 * TARGET_PERCENT - peak) / TARGET_PERCENT).min(u32::MAX.into());
        }
        Ok(peak)
    }

    /// Pipelines increments, and checks the count in each reply: it differs if one is lost, doubled or reordered.
    fn send(&mut self, events: impl Iterator<Item = (usize, u64)>) -> anyhow::Result<()> {
        let mut sent = Vec::new();
        for (subscriber, amount) in events {
            let (key, slot) = &self.traffic.subscribers[subscriber];
            let leader = self.map.iter().find(|group| slot.0 <= group.slots[1]).and_then(|group| group.leader);
            let node = usize::from(leader.unwrap_or(1) - 1).min(self.nodes.len() - 1);
            self.nodes[node].push(&[b"INCRBY", key.as_bytes(), amount.to_string().as_bytes()]);
            self.ledger[subscriber] += amount;
            sent.push((node, key, self.ledger[subscriber]));
        }
        for (node, key, expected) in sent {
            let reply = self.nodes[node].receive()?.text();
            ensure!(reply == expected.to_string(), "{key} replied {reply}, expected {expected}");
        }
        Ok(())
    }

    /// Returns the load of each node's busiest thread, in percent.
    fn loads(&mut self) -> anyhow::Result<FlatMap<u16, u64>> {
        let mut loads = FlatMap::new();
        for cpu in query::<Vec<CpuReport>>(&mut self.operator, "LOAD")? {
            let load = loads.entry(cpu.node.0).or_default();
            *load = cpu.busy_percent.max(*load);
        }
        Ok(loads)
    }

    fn draw(&mut self, title: &str) -> anyhow::Result<()> {
        let bar = |(node, load): (u16, u64)| {
            let note = if load > CAPACITY_PERCENT { "  over capacity" } else { "" };
            format!("  node {node}  {load:>3}%  {}{note}\n", "#".repeat(usize::try_from(2 * load).unwrap_or(0)))
        };
        let loads = self.loads()?;
        let (peak, sum) = (loads.values().max().unwrap_or(&0), loads.values().sum::<u64>().max(1));
        let peak_percent = 100 * peak * loads.len() as u64 / sum;
        let bars: String = loads.into_iter().map(bar).collect();
        let map = map_table(&self.map).replace('\n', "\n  ");
        let heading = format!("{title}, at {} events/s; the peak is {peak_percent}% of the mean", self.achieved_rate);
        Ok(write_output(&format!("\n  {heading}\n{bars}\n  {map}\n"))?)
    }
}
