//! The three servers of a system, and the operations in which Quorate and Valkey differ.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use quorate::cli::events;
use quorate::cli::resp_client::{Asker, Reply};
use serde_json::Value;

use super::turns::Reading;
use crate::benchmarks::rejoin::wait_rejoined;
use crate::clients::connection::Address;
use crate::systems::nodes::{Nodes, Options, connect};
use crate::systems::peers::redis;
use crate::systems::process::{Process, Program, TempFolder};

pub(super) enum System {
    Quorate(PathBuf),
    Valkey(PathBuf),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    Memory,
    /// With files on the disk of the temporary directory.
    Sync,
}

pub(super) struct Servers {
    /// A connection to each running server. The first leads.
    askers: Vec<Asker>,
    processes: Processes,
    pub(super) durability: Durability,
}

enum Processes {
    Quorate { nodes: Box<Nodes>, daemon: PathBuf },
    Valkey { _processes: Vec<Process>, _folder: TempFolder, primary: Address },
}

impl Servers {
    pub(super) fn start(harness: &Path, system: &System, durability: Durability) -> Result<Self> {
        let (processes, addresses) = match system {
            System::Quorate(daemon) => {
                let mut options = Options::default();
                if durability == Durability::Sync {
                    (options.flags, options.dir) = ("--set node.durability=sync".to_owned(), std::env::temp_dir());
                }
                let nodes = Box::new(Nodes::start_with((harness, daemon), options)?);
                let addresses = [1, 2, 3].map(|id| nodes.resp(id));
                (Processes::Quorate { nodes, daemon: daemon.clone() }, addresses)
            }
            System::Valkey(server) => {
                let (_processes, _folder, primary) = match durability {
                    Durability::Memory => redis::serve_replicated(&Program::new(server), harness, 2)?,
                    Durability::Sync => redis::serve_durable(TempFolder::new()?, &Program::new(server), harness)?,
                };
                let Address::Tcp(first) = primary else { bail!("the primary has no port") };
                let addresses = [0, 1, 2].map(|index| format!("{}:{}", first.ip(), first.port() + index));
                (Processes::Valkey { _processes, _folder, primary }, addresses)
            }
        };
        let askers = addresses.iter().map(|address| connect(address)).collect::<Result<_>>()?;
        let mut servers = Self { askers, processes, durability };
        if servers.nodes().is_some() {
            // The balancer would spread the leaders again.
            poll("pausing the balancer", || Ok(servers.ask("PARTITION PAUSE").is_ok()))?;
        }
        Ok(servers)
    }

    /// Returns the address of the server that leads.
    pub(super) fn address(&self) -> String {
        self.askers[0].address().to_owned()
    }

    pub(super) fn nodes(&self) -> Option<&Nodes> {
        if let Processes::Quorate { nodes, .. } = &self.processes { Some(nodes) } else { None }
    }

    pub(super) fn leader(&mut self) -> &mut Asker {
        &mut self.askers[0]
    }

    /// Sends the leader a request whose words are separated by spaces.
    pub(super) fn ask(&mut self, line: &str) -> Result<Reply> {
        ask(self.leader(), line)
    }

    /// Returns a number of the leader's `INFO`.
    pub(super) fn info(&mut self, section: &str, name: &str) -> Result<u64> {
        Ok(info(self.leader(), section, name)?.parse()?)
    }

    /// Returns the leader's reply to a request for JSON.
    pub(super) fn ask_json(&mut self, line: &str) -> Result<Value> {
        ask_json(self.leader(), line)
    }

    /// Moves the leader of every group to the first node.
    pub(super) fn gather_leaders(&mut self) -> Result<()> {
        if self.nodes().is_none() {
            return Ok(());
        }
        poll("moving the leaders", || {
            let map = self.ask_json("PARTITION MAP JSON")?;
            let groups = map.as_array().context("the map is not a list")?;
            let elsewhere: Vec<_> = groups.iter().filter(|group| group["leader"] != 1).collect();
            // A group that is still moving refuses.
            elsewhere.iter().for_each(|group| drop(self.ask(&format!("PARTITION MOVE {} LEADER 1", group["group"]))));
            Ok(elsewhere.is_empty() && self.ask_json("PARTITION PLAN JSON")?["reconfiguring_count"] == 0)
        })
    }

    /// Waits until all servers have applied what was written and freed what was removed. Returns how long they took.
    ///
    /// A node does not report such work, so it counts as done once the node only polls or sleeps. An unoptimised one may never
    /// seem to, so the wait ends after `wait_max`.
    pub(super) fn settle(&mut self, wait_max: Duration) -> Result<Duration> {
        let began = Instant::now();
        if self.nodes().is_none() {
            self.ask("SET settled 1")?;
            self.ask(&format!("WAIT {} 0", self.askers.len() - 1))?;
            for asker in &mut self.askers {
                poll("freeing", || Ok(info(asker, "memory", "lazyfree_pending_objects")? == "0"))?;
            }
            return Ok(began.elapsed());
        }
        let mut last = self.efforts()?;
        let (mut busy_until, mut quiet_count) = (Instant::now(), 0);
        poll("settling", || {
            sleep(POLL_MIN);
            let next = self.efforts()?;
            let is_busy = next.iter().zip(&last).any(|(next, last)| next.is_busy_since(last));
            (busy_until, quiet_count) = if is_busy { (Instant::now(), 0) } else { (busy_until, quiet_count + 1) };
            last = next;
            Ok(quiet_count == 2 || began.elapsed() > wait_max)
        })?;
        Ok(busy_until - began)
    }

    fn efforts(&mut self) -> Result<Vec<Effort>> {
        let Processes::Quorate { nodes, .. } = &self.processes else { return Ok(Vec::new()) };
        let effort = |(asker, process): (&mut Asker, &Process)| {
            let turn_count = info(asker, "io", "io_turns")?.parse()?;
            Ok(Effort { at: Instant::now(), processor_time: process.processor_time()?, turn_count })
        };
        self.askers.iter_mut().zip(nodes.processes()).map(effort).collect()
    }

    /// Clears the longest runs of jobs, and reads the turns so far.
    pub(super) fn restart_turns(&mut self) -> Result<Reading> {
        self.askers.iter_mut().try_for_each(|asker| ask(asker, "LATENCY RESET").map(drop))?;
        self.turns()
    }

    pub(super) fn turns(&self) -> Result<Reading> {
        let mut reading = Reading::default();
        if let Some(nodes) = self.nodes() {
            (1..).take(self.askers.len()).try_for_each(|id| reading.add(id, &nodes.metrics(id)?))?;
        }
        Ok(reading)
    }

    /// Fails if a server has left: the others would do less work.
    pub(super) fn ensure_whole(&mut self) -> Result<()> {
        match &mut self.processes {
            Processes::Quorate { nodes, .. } => nodes.wait_ready(),
            Processes::Valkey { primary, .. } => redis::ensure_replicated(primary, 2),
        }
    }

    pub(super) fn back_up(&mut self) -> Result<()> {
        if let Processes::Quorate { daemon, .. } = &self.processes {
            let folder = TempFolder::in_memory()?;
            Program::new(daemon).words("backup --connect").arg(self.address()).arg(folder.path()).output()?;
            ensure!(fs::read_dir(folder.path())?.next().is_some(), "the backup is empty");
            return Ok(());
        }
        self.ask("BGSAVE")?;
        self.await_child("rdb_bgsave_in_progress", "rdb_last_bgsave_status")
    }

    /// Waits until Valkey does not rewrite its append-only file.
    pub(super) fn await_rewrite(&mut self) -> Result<()> {
        self.await_child("aof_rewrite_in_progress", "aof_last_bgrewrite_status")
    }

    fn await_child(&mut self, in_progress: &str, status: &str) -> Result<()> {
        poll(in_progress, || Ok(self.info("persistence", in_progress)? == 0))?;
        ensure!(info(self.leader(), "persistence", status)? == "ok", "{status} is not ok");
        Ok(())
    }

    /// Makes the last server lose its data and its leader.
    pub(super) fn lose_follower(&mut self) -> Result<Absent> {
        let mut follower = self.askers.pop().context("no server is left")?;
        let address = follower.address().to_owned();
        let Processes::Quorate { nodes, .. } = &mut self.processes else {
            ["REPLICAOF NO ONE", "FLUSHALL SYNC"].iter().try_for_each(|line| ask(&mut follower, line).map(drop))?;
            return Ok(Absent { address, group_count: 0, next_event: 0 });
        };
        nodes.kill_last();
        Ok(Absent { address, group_count: nodes.wait_taken_over()?, next_event: events::skip(self.leader(), 1)? })
    }

    /// Brings it back, and waits until it has copied all data.
    pub(super) fn regain_follower(&mut self, Absent { address, group_count, next_event }: Absent) -> Result<()> {
        if let Processes::Quorate { nodes, .. } = &mut self.processes {
            nodes.start_killed()?;
            wait_rejoined(self.leader(), next_event, group_count)?;
            self.askers.push(connect(&address)?);
            return Ok(());
        }
        let mut replica = connect(&address)?;
        ask(&mut replica, &format!("REPLICAOF {}", self.address().replace(':', " ")))?;
        poll("the copy", || Ok(info(&mut replica, "replication", "master_link_status")? == "up"))?;
        self.askers.push(replica);
        poll("the replica's confirmation", || Ok(self.ensure_whole().is_ok()))
    }
}

/// What a node has spent so far.
struct Effort {
    at: Instant,
    processor_time: Duration,
    turn_count: u64,
}

impl Effort {
    /// A node that polls takes a few microseconds for a turn, and one that sleeps takes little of a processor.
    fn is_busy_since(&self, earlier: &Self) -> bool {
        const POLL_US_MAX: u128 = 12;
        let (spent, turn_count) = (self.processor_time - earlier.processor_time, self.turn_count - earlier.turn_count);
        5 * spent > self.at - earlier.at && spent.as_micros() > POLL_US_MAX * u128::from(turn_count)
    }
}

/// A follower that has lost its data.
pub(super) struct Absent {
    address: String,
    group_count: usize,
    /// The first of the cluster's events that can be about its return.
    next_event: u64,
}

/// Repeats `is_done` until it holds. The pauses grow with the wait, which keeps both the load and the error of a duration small.
pub(in crate::benchmarks) fn poll(what: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !is_done()? {
        ensure!(began.elapsed() < POLL_WITHIN, "{what} has not finished within {POLL_WITHIN:?}");
        sleep((began.elapsed() / 20).clamp(POLL_MIN, POLL_MAX));
    }
    Ok(())
}

pub(in crate::benchmarks) fn ask(asker: &mut Asker, line: &str) -> Result<Reply> {
    Ok(asker.ask(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())?)
}

pub(in crate::benchmarks) fn ask_json(asker: &mut Asker, line: &str) -> Result<Value> {
    let Reply::Bulk(bytes) = ask(asker, line)? else { bail!("{line} has not returned text") };
    Ok(serde_json::from_slice(&bytes)?)
}

pub(in crate::benchmarks) fn info(asker: &mut Asker, section: &str, name: &str) -> Result<String> {
    let text = asker.ask_text(&[b"INFO", section.as_bytes()])?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    Ok(value.with_context(|| format!("INFO {section} has no {name}"))?.to_owned())
}

const POLL_MIN: Duration = Duration::from_millis(3);
const POLL_MAX: Duration = Duration::from_millis(25);
const POLL_WITHIN: Duration = Duration::from_secs(120);
