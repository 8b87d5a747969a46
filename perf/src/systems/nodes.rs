//! Daemons on loopback. Usually the first three form the consistent core, and the rest hold data only.
//!
//! # Bounds
//! At most [`NODES_MAX`] nodes. Their files are in memory, and they run in `memory` mode like the peers without persistence, unless
//! a benchmark measures the disk.

mod http;
pub mod standing;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate::cli::resp_client::Asker;
use quorate::cli::status::ask_node;
use quorate::client::ClientOptions;
use quorate::config::Config;
use quorate::local_cluster::{Member, NodeFile, Ports, is_free};
use quorate::node::{Birth, Node};
use quorate::report::GroupEntry;
use quorate_engine::slots::slot_of;

use crate::clients::connection::Address;
use crate::clients::native::NativeDriver;
use crate::clock::OsClock;
use crate::load::{Arrival, Driver, Generator, Plan};
use crate::systems::certificates::Certificates;
use crate::systems::process::{MEMORY_DIR, Process, Program, TempFolder, await_ready, reserve_ports};
use crate::systems::system::Running;
use standing::Standing;

/// How many nodes form the core.
pub const CORE_NODES: u16 = 3;
/// The value to write where it does not matter.
pub const VALUE: &[u8] = b"abcdefghijklmnopqrstuvwxyzabcdefghijklmnopqrstuvwxyzabcdefghijkl";
/// Writes to keys that begin like this wait for the database, if there is one.
pub const GROUP_PREFIX: &str = "group:";
/// Most nodes of a cluster: each is a process with its own threads and memory.
pub const NODES_MAX: u16 = 48;

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    /// How many nodes, including those of the core.
    pub nodes: u16,
    /// The suspicion timeout, in whole milliseconds; `None` for the default.
    pub suspicion: Option<Duration>,
    /// Further lines of the section `[node]`.
    pub settings: &'static str,
    /// The address of the sink database, if any.
    pub database: Option<String>,
    /// Path of this program.
    pub harness: PathBuf,
    /// Path of the daemon.
    pub daemon: PathBuf,
}

/// What [`Shape`] does not cover.
#[derive(Debug)]
pub(crate) struct Options {
    /// How many nodes [`Nodes::start_with`] starts.
    pub(crate) nodes: u16,
    pub(crate) core_nodes: u16,
    /// Data threads per node; `None` for the default.
    pub(crate) cpus: Option<u16>,
    /// Further flags of `quorate start`.
    pub(crate) flags: String,
    pub(crate) link: Link,
    /// Clients may still use plaintext.
    pub(crate) has_tls: bool,
    /// Whether each node has a standalone listener.
    pub(crate) has_standalone: bool,
    /// Where the cluster's directory is created.
    pub(crate) dir: PathBuf,
}

impl Options {
    /// Each listener has a base port and one for each CPU.
    fn ports_per_listener(&self) -> u16 {
        1 + self.cpus.unwrap_or(1)
    }
}

impl Default for Options {
    fn default() -> Self {
        let (nodes, flags, dir) = (CORE_NODES, String::new(), MEMORY_DIR.into());
        Self {
            nodes,
            core_nodes: nodes,
            cpus: None,
            flags,
            link: Link::Tcp,
            has_tls: false,
            has_standalone: false,
            dir,
        }
    }
}

impl Shape {
    fn new(nodes: u16, (harness, daemon): (&Path, &Path)) -> Self {
        Self { nodes, suspicion: None, settings: "", database: None, harness: harness.into(), daemon: daemon.into() }
    }
}

/// How the nodes and their native clients are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Link {
    Tcp,
    Unix,
    SharedMemory,
}

/// A running cluster. The processes are dropped before their ports and directory.
#[derive(Debug)]
pub struct Nodes {
    shape: Shape,
    options: Options,
    processes: Vec<Process>,
    ports: Ports,
    folder: TempFolder,
    certificates: Option<Certificates>,
}

impl Nodes {
    /// Starts three nodes with an optional database, and waits until they serve. In addition to the mode, one default is changed:
    /// leaders do not follow clients: they would move between the rounds that are compared.
    ///
    /// # Errors
    /// A node cannot be started or exits, or they do not serve in time.
    pub fn start_ready(harness: &Path, daemon: &Path, database: Option<String>) -> Result<Self> {
        let options = Options { flags: "--set balance.follow_clients=false".to_owned(), ..Options::default() };
        Self::launch(Shape { database, ..Shape::new(CORE_NODES, (harness, daemon)) }, options, CORE_NODES)?.ready()
    }

    /// Starts all nodes.
    ///
    /// # Errors
    /// There are too few nodes or too many, or one cannot be started.
    pub fn start(shape: Shape) -> Result<Self> {
        let count = shape.nodes;
        Self::launch(shape, Options::default(), count)
    }

    /// As [`Nodes::start`], with the balancer off: its moves would add entries to the core's log at any time.
    pub(crate) fn start_unbalanced(shape: Shape) -> Result<Self> {
        let (count, flags) = (shape.nodes, "--set balance.auto=false".to_owned());
        Self::launch(shape, Options { flags, ..Options::default() }, count)
    }

    /// Starts nodes with options, and waits until they serve. `programs` are the paths of the harness and the daemon.
    pub(crate) fn start_with(programs: (&Path, &Path), options: Options) -> Result<Self> {
        let count = options.nodes;
        Self::launch(Shape::new(count, programs), options, count)?.ready()
    }

    /// As [`Nodes::start_with`], with default options and the last node in this process.
    pub(crate) fn start_with_member(programs: (&Path, &Path)) -> Result<(Self, Node)> {
        let nodes = Self::launch(Shape::new(CORE_NODES, programs), Options::default(), CORE_NODES - 1)?;
        let node = Node::start(Config::from_text("member.toml", &nodes.config(CORE_NODES)).build()?, Birth::Create)?;
        Ok((nodes.ready()?, node))
    }

    /// Creates a cluster, and starts its first `started` nodes.
    fn launch(shape: Shape, options: Options, started: u16) -> Result<Self> {
        let count = shape.nodes;
        ensure!((CORE_NODES..=NODES_MAX).contains(&count), "{count} nodes: choose {CORE_NODES} to {NODES_MAX}");
        let ports = reserve_ports(count * LISTENERS * options.ports_per_listener())?;
        let (folder, ids) = (TempFolder::new_in(&options.dir)?, (1..=count).map(|id| id.to_string()));
        let certificates =
            options.has_tls.then(|| Certificates::create(&shape.daemon, folder.path(), ids)).transpose()?;
        let mut nodes = Self { shape, options, processes: Vec::new(), ports, folder, certificates };
        for id in 1..=started {
            let config = nodes.config_path(id);
            fs::write(&config, nodes.config(id)).with_context(|| format!("cannot write {}", config.display()))?;
            nodes.start_next("start --create")?;
        }
        Ok(nodes)
    }

    fn ready(mut self) -> Result<Self> {
        self.wait_ready()?;
        Ok(self)
    }

    /// Hands the processes over, with a client of them.
    pub(crate) fn into_running(self, driver: Box<dyn Driver>, note: String) -> Running {
        Running::new(driver, self.processes, self.folder, note)
    }

    /// Connects to a node's RESP listener.
    pub(crate) fn connect(&self, id: u16) -> Result<Asker> {
        connect(&self.resp(id))
    }

    /// Connects a native client to node 1, to write `keys` keys in turn.
    pub(crate) fn generator(&self, window: u32, keys: u64) -> Result<Generator<OsClock>> {
        let driver = NativeDriver::with_keys(self.native(1), window, VALUE.to_vec(), keys)?;
        Ok(Generator::new(Box::new(driver), OsClock::start()))
    }

    /// Writes each of `keys` keys with a native client. Through one node's RESP port they would attract the leaders.
    pub(crate) fn load_keys(&self, keys: u64) -> Result<()> {
        const WINDOW: u32 = 512;
        let plan = Plan { arrival: Arrival::Window(WINDOW), count_max: keys, duration_ns_max: u64::MAX };
        self.generator(WINDOW, keys)?.run_checked(&plan).map(drop)
    }

    /// Returns a key whose group a node leads.
    pub(crate) fn key_led_by(&self, id: u16) -> Result<String> {
        let groups = ask_node(&mut self.connect(id)?)?.groups;
        let is_led = |key: &String| {
            let slot = slot_of(key.as_bytes()).0;
            groups.iter().any(|group| group.leader == id && (group.slots[0]..=group.slots[1]).contains(&slot))
        };
        let mut keys = (0..10_000).map(|number| format!("key:{number:012}"));
        keys.find(is_led).with_context(|| format!("node {id} leads no group"))
    }

    /// Kills the last running node, and waits for its exit.
    pub fn kill_last(&mut self) {
        self.processes.pop();
    }

    /// Pauses a node during `work`.
    ///
    /// # Errors
    /// The work fails.
    pub fn while_paused<T>(&self, id: u16, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.process(id).child.pause();
        let done = work();
        self.process(id).child.resume();
        done
    }

    /// Restarts the node that was killed last.
    ///
    /// # Errors
    /// The process cannot be started.
    ///
    /// # Panics
    /// If all nodes run.
    pub fn start_killed(&mut self) -> Result<()> {
        assert!(self.running_count() < self.shape.nodes, "all nodes run");
        // The kernel closes the listeners in an io_uring some time after the process has exited.
        let [first, end] = [RESP, LISTENERS].map(|listener| self.listener(listener, self.running_count() + 1).port());
        await_ready("the killed node", &mut [], || {
            (first..end).all(is_free).then_some(()).context("a port is in use")
        })?;
        self.start_next("start")
    }

    fn running_count(&self) -> u16 {
        u16::try_from(self.processes.len()).expect("at most NODES_MAX")
    }

    /// Starts the first node that does not run.
    fn start_next(&mut self, subcommand: &str) -> Result<()> {
        let id = self.running_count() + 1;
        let program = Program::new(&self.shape.daemon).words(subcommand).words(&self.options.flags);
        let program = program.arg("--config").arg(self.config_path(id));
        self.processes.push(Process::start(&self.shape.harness, &format!("node-{id}"), &program, self.folder.path())?);
        Ok(())
    }

    /// Waits until every node reports that it is ready.
    ///
    /// # Errors
    /// A node has exited, or the wait times out.
    pub fn wait_ready(&mut self) -> Result<()> {
        let addresses: Vec<SocketAddr> = (1..=self.shape.nodes).map(|id| self.listener(ADMIN, id)).collect();
        await_ready("the cluster", &mut self.processes, || {
            addresses.iter().try_for_each(|address| http::get(*address, "/readyz").map(drop))
        })
    }

    /// Waits until all groups have failed over from the killed nodes. Returns the number of groups.
    ///
    /// # Errors
    /// A node has exited, or the wait times out.
    pub fn wait_taken_over(&mut self) -> Result<usize> {
        let running = self.processes.len();
        let addresses: Vec<String> = (1..=self.running_count()).map(|id| self.resp(id)).collect();
        let is_taken_over = |group: &&GroupEntry| {
            let reachable = group.members.iter().filter(|member| !group.lost.contains(member));
            group.is_serving() && reachable.count() <= running
        };
        await_ready("failover of the killed node's groups", &mut self.processes, || {
            let ask = |address: &String| Ok(ask_node(&mut connect(address)?)?);
            let reports = addresses.iter().map(ask).collect::<Result<Vec<_>>>()?;
            let count = reports[0].groups.len();
            let taken_over = reports.iter().flat_map(|report| &report.groups).filter(is_taken_over).count();
            ensure!(taken_over == count, "{taken_over} of {count} groups have failed over");
            Ok(count)
        })
    }

    /// Whether every group serves with all nodes as members, none of which is lost or catching up.
    pub(crate) fn is_whole(&self) -> Result<bool> {
        let ask = |id: u16| Ok(ask_node(&mut connect(&self.resp(id))?)?);
        let reports = (1..=self.running_count()).map(ask).collect::<Result<Vec<_>>>()?;
        let is_whole = |group: &&GroupEntry| {
            let is_even = group.learners.is_empty() && group.lost.is_empty() && group.catching_up.is_empty();
            group.is_serving() && group.members.len() == self.processes.len() && is_even
        };
        Ok(reports.iter().flat_map(|report| &report.groups).filter(is_whole).count() == reports[0].groups.len())
    }

    /// Waits until all core nodes have applied the same entries and follow the same leader. Returns their status.
    ///
    /// # Errors
    /// A node has exited, or the wait times out.
    pub fn wait_settled(&mut self) -> Result<Standing> {
        let addresses: Vec<SocketAddr> = (1..=CORE_NODES).map(|id| self.listener(ADMIN, id)).collect();
        await_ready("the consistent core", &mut self.processes, || {
            let seen = addresses.iter().map(|address| Standing::read(&http::get(*address, "/metrics")?));
            Standing::agreed(&seen.collect::<Result<Vec<_>>>()?)
        })
    }

    /// Returns the file that TLS clients trust.
    pub(crate) fn ca(&self) -> Option<PathBuf> {
        self.certificates.as_ref().map(Certificates::ca)
    }

    pub(crate) fn process(&self, id: u16) -> &Process {
        &self.processes[usize::from(id - 1)]
    }

    pub(crate) fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// Returns the path and length of each file of a node's write-ahead logs.
    pub(crate) fn wal_files(&self, id: u16) -> Result<Vec<(PathBuf, u64)>> {
        let files = fs::read_dir(self.folder.path().join(format!("core-{id}/saved-{id}")))?.flatten();
        let logs = files.filter(|file| file.path().extension().is_some_and(|extension| extension == "wal"));
        Ok(logs.filter_map(|file| Some((file.path(), file.metadata().ok()?.len()))).collect())
    }

    /// Returns the text of a node's `/metrics`.
    pub(crate) fn metrics(&self, id: u16) -> Result<String> {
        http::get(self.listener(ADMIN, id), "/metrics")
    }

    /// Returns the busy time of a node's data threads.
    pub(crate) fn busy_seconds(&self, id: u16) -> Result<f64> {
        let metrics = self.metrics(id)?;
        let lines = metrics.lines().filter(|line| line.starts_with("quorate_busy_seconds_total"));
        lines.filter_map(|line| line.rsplit(' ').next()).map(|value| Ok(value.parse::<f64>()?)).sum()
    }

    /// Returns the resident memory of each node.
    pub(crate) fn resident_bytes(&self) -> Result<Vec<u64>> {
        self.processes.iter().map(Process::resident_bytes).collect()
    }

    /// Returns the RESP address of a node.
    #[must_use]
    pub fn resp(&self, id: u16) -> String {
        self.listener(RESP, id).to_string()
    }

    /// Returns the address of a node's standalone listener, if it has one.
    pub(crate) fn standalone(&self, id: u16) -> Option<String> {
        self.options.has_standalone.then(|| self.listener(STANDALONE, id).to_string())
    }

    /// Returns how a RESP client reaches a node over the cluster's link.
    pub(crate) fn resp_address(&self, id: u16) -> Address {
        self.socket_dir(id).map_or(Address::Tcp(self.listener(RESP, id)), |dir| Address::Unix(dir.join("resp.sock")))
    }

    /// Returns how a native client reaches a node.
    #[must_use]
    pub fn native(&self, id: u16) -> ClientOptions {
        let address = match self.socket_dir(id) {
            Some(dir) if self.options.link == Link::SharedMemory => format!("shm:{}", dir.join("native.shm").display()),
            Some(dir) => Address::Unix(dir.join("native.sock")).to_string(),
            None => self.listener(NATIVE, id).to_string(),
        };
        ClientOptions { addresses: vec![address], cluster: CLUSTER.to_owned(), ..ClientOptions::default() }
    }

    fn listener(&self, listener: u16, id: u16) -> SocketAddr {
        let offset = ((id - 1) * LISTENERS + listener) * self.options.ports_per_listener();
        (Ipv4Addr::LOCALHOST, self.ports.first() + offset).into()
    }

    fn socket_dir(&self, id: u16) -> Option<PathBuf> {
        (self.options.link != Link::Tcp).then(|| self.folder.path().join(format!("sockets-{id}")))
    }

    fn config_path(&self, id: u16) -> PathBuf {
        self.folder.path().join(format!("node-{id}.toml"))
    }

    fn config(&self, id: u16) -> String {
        let member = |id| Member {
            id,
            host: Ipv4Addr::LOCALHOST.to_string(),
            ports: [RESP, NATIVE, PEER, ADMIN].map(|listener| self.listener(listener, id).port()),
            core: Some(id <= self.options.core_nodes),
            unix: self.socket_dir(id),
        };
        let data_dir = self.folder.path().join(format!("core-{id}"));
        let mut file = NodeFile::new(CLUSTER, &member(id), &data_dir, (1..=self.shape.nodes).map(member));
        // A flag overrides the mode.
        file.set_text("node", "durability", "memory").set_some("node", "cpus", self.options.cpus);
        file.set_some("listen", "shared_memory", (self.options.link == Link::SharedMemory).then_some(true));
        if let Some(address) = self.standalone(id) {
            file.set_text("listen", "standalone", &address);
        }
        file.set_some("replication", "suspicion", self.shape.suspicion.map(milliseconds));
        if let Some(database) = &self.shape.database {
            file.set_text("sink", "database", database).set("sink", "group", format!("[\"{GROUP_PREFIX}*\"]"));
        }
        if let Some(certificates) = &self.certificates {
            certificates.configure(id, file.set_text("tls", "clients", "optional"));
        }
        file.to_string().replacen("[node]\n", &format!("[node]\n{}\n", self.shape.settings), 1)
    }
}

/// Connects to a RESP listener. The timeout is longer than a node's request timeout.
pub(crate) fn connect(address: &str) -> Result<Asker> {
    Ok(Asker::connect(address, None, Duration::from_secs(30))?)
}

/// Returns a time as a value of a configuration file.
pub(crate) fn milliseconds(time: Duration) -> String {
    format!("\"{} ms\"", time.as_millis())
}

/// Name of the cluster.
const CLUSTER: &str = "perf";
const RESP: u16 = 0;
const NATIVE: u16 = 1;
const PEER: u16 = 2;
const ADMIN: u16 = 3;
const STANDALONE: u16 = 4;
const LISTENERS: u16 = 5;
