//! Runs three nodes in one thread, on a virtual clock and without sockets, for tests and the `instructions` benchmark.
//!
//! Each node is the daemon's own `Cpu` and `Control`; only the transport and the loops that call them are replaced. The core stores
//! are real files in a temporary directory. This is not a stable API, and it panics on any failure.
//!
//! It does not reach clients that are slow to read, because every send succeeds, nor scripts that are suspended or time out,
//! because the clock stands still within a turn.
//!
//! # Threads
//! A simulation replaces the clocks of its thread until it is dropped, so a thread has one at a time.

mod process;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use quorate_engine::GroupState;
use quorate_engine::config::Config as EngineConfig;
use quorate_engine::feature::UpgradeStage;
use quorate_engine::ids::CpuId;
use quorate_engine::machine::custom::Machines;
use quorate_engine::time::Instant;

use super::Birth;
use super::facts::Facts;
use super::listeners::transport_settings;
use crate::config::Config;
use crate::context::census::{Census, GroupCensus};
use crate::io::clock;
use crate::io::random::random_id;
use crate::io::transport::Address;
use crate::io::transport::memory::Network;
use process::Process;

pub use crate::io::transport::memory::Socket;

const NODES: [u8; 3] = [1, 2, 3];
const RESP_PORT: u16 = 7400;
const NATIVE_PORT: u16 = 7500;
const PEER_PORT: u16 = 7600;
/// Virtual time after which a wait fails.
const WAIT_MAX: Duration = Duration::from_secs(60);
const CENSUS_EVERY: Duration = Duration::from_millis(50);

/// A cluster of three simulated nodes.
pub struct Simulation {
    /// In the order of [`NODES`]; `None` while a node does not run.
    processes: [Option<Process>; 3],
    network: Network,
    options: Options,
    machines: Machines,
    dir: PathBuf,
}

struct Options {
    seed: u64,
    /// The time between two turns of a busy node.
    step: Duration,
    delay_max: Duration,
    has_scrub: bool,
    /// The output budget of each CPU, which has no configuration key; `None` for the daemon's.
    send_total_bytes_max: Option<usize>,
    /// Returns the further settings of a node, as TOML with dotted keys.
    settings: fn(u8) -> String,
}

impl Simulation {
    /// Starts a cluster without delays and without the scrub, and runs it until node 1 leads all groups.
    pub fn for_benchmark() -> Self {
        Self::for_benchmark_with(Machines::default())
    }

    /// As [`Simulation::for_benchmark`], with state machines. They may not be active yet.
    pub fn for_benchmark_with(machines: Machines) -> Self {
        let options = Options {
            seed: 0,
            step: Duration::from_micros(50),
            delay_max: Duration::ZERO,
            has_scrub: false,
            send_total_bytes_max: None,
            settings: |_| "balance.leaders = ['1']".to_owned(),
        };
        let mut simulation = Self::with_machines(options, machines);
        simulation.settle("node 1 leads", |nodes| nodes[0].groups.iter().all(|group| group.is_led_here));
        simulation
    }

    /// Opens a connection to the RESP listener of node 1, 2 or 3.
    pub fn connect(&mut self, node: u8) -> Socket {
        self.connect_to(node, RESP_PORT)
    }

    /// Opens a connection to the native listener of node 1, 2 or 3.
    pub fn connect_native(&mut self, node: u8) -> Socket {
        self.network.connect(&Address::Tcp(address(node, NATIVE_PORT))).unwrap_or_else(|| {
            let process = self.processes[usize::from(node - 1)].as_mut().expect("the node runs");
            process.listen_native(&mut self.network);
            self.connect_to(node, NATIVE_PORT)
        })
    }

    /// Advances the clock by one step, and runs each node that has work. `measure` must call its argument, which is a turn of a CPU.
    pub fn step(&mut self, measure: fn(&mut dyn FnMut())) {
        self.step_each([measure; 3]);
    }

    /// As [`Simulation::step`], with a `measure` for each node.
    pub fn step_each(&mut self, measures: [fn(&mut dyn FnMut()); 3]) {
        clock::simulate(Some(clock::now().saturating_add(self.options.step)));
        for (process, measure) in self.processes.iter_mut().zip(measures) {
            let Some(process) = process else { continue };
            process.turn_control(&mut self.network);
            process.turn_cpu(&mut self.network, measure);
            process.check();
        }
    }

    #[cfg(test)]
    fn new(options: Options) -> Self {
        Self::with_machines(options, Machines::default())
    }

    fn with_machines(options: Options, machines: Machines) -> Self {
        clock::simulate(Some(Instant(1_000_000_000)));
        // For the nonces of processes and the random commands of scripts.
        fastrand::seed(options.seed);
        let name = format!("quorate-simulation-{:x}", random_id().expect("the system has random numbers"));
        let (network, dir) = (Network::new(options.seed, options.delay_max), std::env::temp_dir().join(name));
        let mut simulation = Self { processes: [None, None, None], network, options, machines, dir };
        NODES.into_iter().for_each(|node| simulation.start(node, Birth::Create));
        simulation
    }

    /// Starts a node with its core store and no data. It is in `memory` mode, because a write-ahead log needs a thread.
    fn start(&mut self, node: u8, birth: Birth) {
        let [resp, native, peer] = [RESP_PORT, NATIVE_PORT, PEER_PORT].map(|port| address(node, port));
        let mut text = format!(
            "node.id = {node}\nnode.durability = 'memory'\nnode.data_dir = '{}/{node}'\n\
             listen.resp = '{resp}'\nlisten.native = '{native}'\nlisten.peer = '{peer}'\n{}\n",
            self.dir.display(),
            (self.options.settings)(node)
        );
        for other in NODES.into_iter().filter(|other| *other != node) {
            text += &format!("[[peers]]\nid = {other}\npeer = '{}'\n", address(other, PEER_PORT));
        }
        let settings = Config::from_text("node.toml", &text).build().unwrap_or_else(|errors| panic!("{errors}"));
        let mut facts = Facts::new(settings, clock::now()).expect("the defaults suit three nodes");
        if !self.options.has_scrub {
            let engine = EngineConfig { scrub_keys: 0, ..EngineConfig::clone(&facts.engine) }.build();
            facts.engine = engine.expect("the scrub is optional");
        }
        let facts = facts.with_machines(self.machines.clone());
        let mut transport = transport_settings(&facts.settings);
        transport.send_total_bytes_max = self.options.send_total_bytes_max.unwrap_or(transport.send_total_bytes_max);
        *self.slot(node) = Some(Process::start(facts, birth, &transport, &mut self.network));
    }

    fn connect_to(&mut self, node: u8, port: u16) -> Socket {
        self.network.connect(&Address::Tcp(address(node, port))).expect("the node listens")
    }

    fn slot(&mut self, node: u8) -> &mut Option<Process> {
        &mut self.processes[usize::from(node - 1)]
    }

    fn run_for(&mut self, duration: Duration) {
        let end = clock::now().saturating_add(duration);
        while clock::now() < end {
            self.step(|turn| turn());
        }
    }

    /// Runs until all nodes are working members of all groups, and `is_done` accepts their reports. Returns those.
    fn settle(&mut self, what: &str, is_done: fn(&[Census]) -> bool) -> [Census; 3] {
        let began = clock::now();
        let nodes = self.processes.each_ref().map(|process| process.as_ref().expect("all nodes run").shared());
        loop {
            let answers = nodes.each_ref().map(|shared| shared.exchange.request_census(CpuId(0)));
            self.run_for(CENSUS_EVERY);
            let census = answers.map(|mut answer| answer.try_recv().expect("a CPU answers in its next turn"));
            let unready = census.iter().flat_map(|node| &node.groups).find(|group| !is_ready(group));
            let is_upgraded = nodes.iter().all(|shared| shared.upgrade_stage() == UpgradeStage::Finalized);
            if unready.is_none() && is_upgraded && is_done(&census) {
                return census;
            }
            assert!(clock::now().since(began) < WAIT_MAX, "timed out waiting until {what}; not ready: {unready:?}");
        }
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        self.processes = [None, None, None];
        clock::simulate(None);
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").field("seed", &self.options.seed).finish_non_exhaustive()
    }
}

fn address(node: u8, port: u16) -> SocketAddr {
    (Ipv4Addr::new(127, 0, 0, node), port).into()
}

fn is_ready(group: &GroupCensus) -> bool {
    let state = group.held.as_ref().map(|status| status.state);
    let is_working = matches!(state, Some(GroupState::Serving | GroupState::Following { leader: Some(_) }));
    is_working && group.is_member && group.other_members.iter().all(|member| member.is_connected)
}
