//! Runs a cluster of child processes on this machine, for experiments, demos and tests.
//!
//! Each node is this binary running `quorate start`. All its files, including its configuration and log, are in the
//! cluster's temporary directory. Each cluster has a unique name, so nodes cannot join the wrong one.
//!
//! [`LocalCluster::stop`] shuts the nodes down gracefully, and dropping the cluster kills them. On Linux the kernel
//! also kills them if this process dies (see [`follow_parent`]). The kernel treats the spawning thread as the parent,
//! so that thread must outlive the cluster.
//!
//! # Bounds
//! 1 to [`NODES_MAX`] nodes, including any cache node, each with 1 to [`CPUS_MAX`] CPUs. More nodes would have
//! overlapping ports.

mod child;
mod links;
mod node_file;
mod ports;
mod wait;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use quorate_client::clock;
use quorate_server::io::reservation::{self, address};
use quorate_server::node::Birth;
use quorate_server::report::Report;
use quorate_server::wal::dir::WalDir;
use tempfile::TempDir;
use thiserror::Error;

use crate::cli::cluster::status::ask_node;
use crate::cli::resp_client::{AskError, Asker};
use ports::PortPlan;

pub use child::{Child, Ended, follow_parent, spawn_node};
pub use links::Links;
pub use node_file::{Member, NodeFile};
pub use ports::{BASE_DEFAULT, CLUSTER_PORTS, CPUS_MAX, NODES_MAX, PortBase};
pub use reservation::{Ports, is_free, random_number};
pub use wait::Wait;

/// Options of a local cluster.
#[derive(Clone, Debug)]
pub struct LocalOptions {
    /// How many nodes, 1 to [`NODES_MAX`].
    pub nodes: u16,
    /// Data threads per node, 1 to [`CPUS_MAX`].
    pub cpus: u16,
    /// The transport: `auto`, `uring` or `mio`.
    pub io: String,
    /// The RESP port of the first node; the others follow 20 apart.
    pub port_base: PortBase,
    /// Whether the nodes serve `DEBUG`, which can damage a replica on purpose.
    pub has_debug_commands: bool,
    /// The client password, if any.
    pub password: Option<String>,
    /// The address of the sink database, if any.
    pub database: Option<String>,
    /// Key patterns for an additional cache node. If empty, there is no cache node.
    pub cache: Vec<String>,
    /// Keys that every node answers for, as in `reads.any`.
    pub reads_any: Vec<String>,
    /// Unless this is empty, the nodes serve the feed to pages from these origins.
    pub http_origins: Vec<String>,
    /// Whether each node has a standalone listener.
    pub has_standalone: bool,
    /// The binary to run; `None`: this one.
    pub binary: Option<PathBuf>,
    /// Set to `true` to abort startup.
    pub is_interrupted: Arc<AtomicBool>,
}

impl Default for LocalOptions {
    fn default() -> Self {
        Self {
            nodes: 3,
            cpus: 1,
            io: "auto".to_owned(),
            port_base: PortBase::Usual,
            has_debug_commands: false,
            password: None,
            database: None,
            cache: Vec::new(),
            reads_any: Vec::new(),
            http_origins: Vec::new(),
            has_standalone: false,
            binary: None,
            is_interrupted: Arc::default(),
        }
    }
}

/// A cluster that starts with only some of its nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Growth {
    /// How many nodes form it; also its replica count.
    pub(crate) founders: u16,
    pub(crate) partitions: u32,
    /// The busy time above which groups are moved and split, in percent; `None` for the defaults.
    pub(crate) split_at_percent: Option<u64>,
}

/// How a demo's cluster differs from the usual one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Conditions {
    /// Whether the timeouts are so long that a busy machine causes no failover.
    pub(crate) is_steady: bool,
    /// If set, the links between the nodes have this round trip, and can be cut.
    pub(crate) round_trip: Option<Duration>,
    pub(crate) read_through: Option<ReadThrough>,
    /// The words before `start` in the command line of a node.
    pub(crate) command_prefix: &'static [&'static str],
}

/// Makes a cluster a small cache of its database.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadThrough {
    pub(crate) pattern: &'static str,
    pub(crate) memory_mib: usize,
}

/// Why a cluster did not start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum LocalError {
    /// The path of this binary is not known.
    #[error("cannot locate this executable: {error}; start each node with `quorate start`")]
    Binary {
        /// The underlying error.
        error: io::Error,
    },
    /// The temporary folder cannot be written.
    #[error("cannot write {}: {error}; set TMPDIR to a writable directory", path.display())]
    Folder {
        /// The folder or a file in it.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// A process cannot be started.
    #[error("cannot run {}: {error}", binary.display())]
    Spawn {
        /// The executable.
        binary: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The ports asked for do not lie between 1 and 65535.
    #[error(
        "--port-base {base} is out of range: node {node} would need port {port} for {key}, outside 1 to 65535; \
         choose another, like {BASE_DEFAULT}"
    )]
    PortRange {
        /// The first port.
        base: u16,
        /// Which node.
        node: u16,
        /// Its port.
        port: u32,
        /// The key that sets it.
        key: &'static str,
    },
    /// A requested port is in use.
    #[error(
        "port {port} ({key} of node {node}) is taken by another process; stop that one, or choose other ports with --port-base"
    )]
    PortTaken {
        /// The port.
        port: u16,
        /// The key that sets it.
        key: &'static str,
        /// Which node.
        node: u16,
    },
    /// No free ports were found.
    #[error("no free ports for {nodes} nodes after {attempts} attempts; choose some with --port-base")]
    NoFreePorts {
        /// How many nodes.
        nodes: u16,
        /// How many times.
        attempts: u32,
    },
    /// A node exited during startup.
    #[error("node {node} exited during startup ({ended}); its log ends with:\n{log}")]
    Ended {
        /// Which node.
        node: u16,
        /// Its exit status.
        ended: Ended,
        /// The end of its log.
        log: String,
    },
    /// The nodes started but did not become ready in time.
    #[error("the nodes are not ready after {waited:?}: {missing}; their logs end with:\n{log}")]
    NotReady {
        /// How long we waited.
        waited: Duration,
        /// What is missing.
        missing: String,
        /// The ends of their logs.
        log: String,
    },
    /// Startup was interrupted.
    #[error("interrupted before the nodes were ready")]
    Interrupted,
    /// The relays that delay the links between the nodes cannot be started.
    #[error("cannot relay the links between the nodes: {error}; stop other local clusters and try again")]
    Links {
        /// The underlying error.
        error: io::Error,
    },
}

/// A running cluster.
#[derive(Debug)]
pub struct LocalCluster {
    name: String,
    nodes: Vec<LocalNode>,
    /// Also has the nodes that [`Self::grow`] starts.
    plan: PortPlan,
    links: Option<Links>,
    command_prefix: &'static [&'static str],
    /// How long it took until all groups were served.
    ready_after: Duration,
    /// The selected transport and the reason for it.
    io: String,
    /// Declared after `nodes`, so that it is dropped after them.
    folder: TempDir,
    is_interrupted: Arc<AtomicBool>,
}

/// A node of a local cluster.
#[derive(Debug)]
pub struct LocalNode {
    id: u16,
    child: Child,
    /// The base ports of its RESP, native, peer and admin listeners.
    ports: [u16; 4],
    http_port: Option<u16>,
    standalone_port: Option<u16>,
    cpus: u16,
    config: PathBuf,
    /// The directory of its write-ahead log.
    log_dir: PathBuf,
    is_cache: bool,
}

impl LocalOptions {
    fn find_binary(&self) -> Result<PathBuf, LocalError> {
        match &self.binary {
            Some(path) => Ok(path.clone()),
            None => std::env::current_exe().map_err(|error| LocalError::Binary { error }),
        }
    }
}

impl LocalCluster {
    /// Returns [`LocalOptions::is_interrupted`], as it was given.
    #[must_use]
    pub fn is_interrupted(&self) -> &Arc<AtomicBool> {
        &self.is_interrupted
    }

    /// Starts a cluster and waits until all its groups are served.
    ///
    /// # Errors
    /// See [`LocalError`]; nothing is left running.
    pub fn start(options: &LocalOptions) -> Result<Self, LocalError> {
        Self::start_under(options, Conditions::default())
    }

    /// Like [`Self::start`], with timeouts so long that a busy machine causes no failover. With `growth`, only the founders start.
    pub(crate) fn start_steady(options: &LocalOptions, growth: Option<Growth>) -> Result<Self, LocalError> {
        Self::start_nodes(options, growth, Conditions { is_steady: true, ..Conditions::default() })
    }

    /// Like [`Self::start`], under these conditions.
    pub(crate) fn start_under(options: &LocalOptions, conditions: Conditions) -> Result<Self, LocalError> {
        Self::start_nodes(options, None, conditions)
    }

    fn start_nodes(options: &LocalOptions, growth: Option<Growth>, conditions: Conditions) -> Result<Self, LocalError> {
        let caches = u16::from(!options.cache.is_empty());
        let nodes = options.nodes.clamp(1, NODES_MAX - caches) + caches;
        let cpus = options.cpus.clamp(1, CPUS_MAX);
        for attempt in 0..PORT_ATTEMPTS_MAX {
            let plan = PortPlan::new(options.port_base, attempt, nodes, cpus)?;
            let plan = plan.with_http(&options.http_origins).with_standalone(options.has_standalone);
            match plan.check(|port| !is_free(port)).and_then(|()| Self::start_at(options, plan, growth, conditions)) {
                Err(LocalError::PortTaken { .. }) if !matches!(options.port_base, PortBase::Fixed(_)) => {}
                ended => return ended,
            }
        }
        Err(LocalError::NoFreePorts { nodes, attempts: PORT_ATTEMPTS_MAX })
    }

    /// Returns the cluster's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its nodes, by number.
    #[must_use]
    pub fn nodes(&self) -> &[LocalNode] {
        &self.nodes
    }

    /// Returns its temporary folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns how long it took from the start until all groups were served.
    #[must_use]
    pub fn ready_after(&self) -> Duration {
        self.ready_after
    }

    /// Returns the selected transport and the reason for it.
    #[must_use]
    pub fn io(&self) -> &str {
        &self.io
    }

    /// Returns the native listener addresses of all nodes.
    #[must_use]
    pub fn native_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(LocalNode::native_address).collect()
    }

    /// Returns the id and exit status of a node that has exited. Each exit is reported once.
    pub fn try_ended(&mut self) -> Option<(u16, Ended)> {
        self.nodes.iter_mut().find_map(|node| node.child.try_ended().map(|ended| (node.id, ended)))
    }

    /// Whether any node runs.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.nodes.iter().any(|node| node.child.is_running())
    }

    /// Returns the ends of the logs of all nodes.
    #[must_use]
    pub fn log_tails(&self) -> String {
        self.nodes.iter().map(|node| format!("node {}:\n{}", node.id, node.child.log_tail())).collect()
    }

    /// Kills a node with `SIGKILL`.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn kill(&mut self, id: u16) {
        self.node_mut(id).child.kill();
        self.links.iter().for_each(|links| links.record_kill(id));
    }

    /// Cuts the link between two nodes in both directions, until [`Self::heal`]. Needs [`Conditions::round_trip`].
    pub(crate) fn cut(&self, one: u16, other: u16) {
        self.links.as_ref().expect("the demo has asked for relays").cut(one, other);
    }

    /// Restores all links.
    pub(crate) fn heal(&self) {
        self.links.iter().for_each(Links::heal);
    }

    /// Suspends a node until [`Self::resume`], keeping its memory and connections. Returns once all its threads have
    /// stopped.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn pause(&self, id: u16) {
        self.node(id).child.pause();
    }

    /// Resumes a paused node.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn resume(&self, id: u16) {
        self.node(id).child.resume();
    }

    /// Starts a node that was killed, from the same configuration; does not wait until it serves.
    ///
    /// # Errors
    /// The process cannot be started.
    ///
    /// # Panics
    /// If there is no such node.
    pub fn start_again(&mut self, id: u16, options: &LocalOptions) -> Result<(), LocalError> {
        let (binary, prefix) = (options.find_binary()?, self.command_prefix);
        self.links.iter().for_each(|links| links.record_start(id));
        let node = self.node_mut(id);
        node.child = Child::start(&binary, prefix, &node.config, Birth::Join)?;
        Ok(())
    }

    fn node(&self, id: u16) -> &LocalNode {
        self.nodes.iter().find(|node| node.id == id).expect("it is one of ours")
    }

    fn node_mut(&mut self, id: u16) -> &mut LocalNode {
        self.nodes.iter_mut().find(|node| node.id == id).expect("it is one of ours")
    }

    /// Stops all nodes gracefully, killing those that time out. Returns the ids of nodes that are still running because
    /// they were restarted manually; their files are kept.
    pub fn stop(mut self) -> Vec<u16> {
        self.heal();
        self.nodes.iter().for_each(|node| node.child.signal(Signal::SIGTERM));
        let _ = STOP.until(|| self.nodes.iter_mut().try_for_each(|node| node.child.try_status().map(drop).ok_or(())));
        self.nodes.iter_mut().for_each(|node| node.child.kill());
        let runs = |node: &&LocalNode| {
            let report =
                Asker::connect(&node.resp_address(), None, ASK_TIMEOUT).and_then(|mut asker| ask_node(&mut asker));
            report.is_ok_and(|report| report.cluster == self.name)
        };
        let left: Vec<u16> = self.nodes.iter().filter(runs).map(LocalNode::id).collect();
        self.folder.disable_cleanup(!left.is_empty());
        left
    }

    fn start_at(
        options: &LocalOptions,
        plan: PortPlan,
        growth: Option<Growth>,
        conditions: Conditions,
    ) -> Result<Self, LocalError> {
        let started = clock::now();
        let name = format!("local-{:08x}", random_number() & 0xFFFF_FFFF);
        let folder = tempfile::Builder::new()
            .prefix(&format!("quorate-{name}"))
            .rand_bytes(0)
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(|error| LocalError::Folder { path: std::env::temp_dir(), error })?;
        let count = plan.node_count();
        let is_interrupted = Arc::clone(&options.is_interrupted);
        let peer_ports: Vec<u16> = (1..=count).map(|id| plan.ports(id)[2]).collect();
        let links = conditions.round_trip.map(|round_trip| Links::start(&peer_ports, plan.cpu_count(), round_trip));
        let links = links.transpose().map_err(|error| LocalError::Links { error })?;
        let (nodes, ready_after, io) = Default::default();
        let command_prefix = conditions.command_prefix;
        let mut cluster = Self { name, nodes, plan, links, command_prefix, ready_after, io, folder, is_interrupted };
        for id in 1..=count {
            let config = cluster.config_path(id);
            let mut file = cluster.plan.config(&cluster.name, id, cluster.folder(), options, growth);
            if conditions.is_steady {
                file.set_text("replication", "suspicion", "5 s").set_text("replication", "read_lease", "1 s");
            }
            if let Some(ReadThrough { pattern, memory_mib }) = conditions.read_through {
                file.set("sink", "read_through", format!("['{pattern}']"));
                file.set_text("node", "memory_max", format!("{memory_mib} MiB"));
            }
            if let Some(links) = &cluster.links {
                links.route(id, &mut file);
            }
            fs::write(&config, file.to_string()).map_err(|error| LocalError::Folder { path: config, error })?;
            if growth.is_none_or(|growth| id <= growth.founders) {
                let is_cache = !options.cache.is_empty() && id == count;
                cluster.spawn(id, options, if is_cache { Birth::Join } else { Birth::Create })?;
            }
        }
        cluster.wait_until_ready(options.password.as_deref())?;
        cluster.ready_after = clock::now().since(started);
        Ok(cluster)
    }

    /// Starts the nodes that are not founders; returns at once.
    pub(crate) fn grow(&mut self, options: &LocalOptions) -> Result<(), LocalError> {
        (1..=self.plan.node_count()).skip(self.nodes.len()).try_for_each(|id| self.spawn(id, options, Birth::Join))
    }

    fn spawn(&mut self, id: u16, options: &LocalOptions, birth: Birth) -> Result<(), LocalError> {
        let (config, ports, http_port) = (self.config_path(id), self.plan.ports(id), self.plan.http_port(id));
        let is_cache = !options.cache.is_empty() && matches!(birth, Birth::Join);
        let child = Child::start(&options.find_binary()?, self.command_prefix, &config, birth)?;
        let standalone_port = self.plan.standalone_port(id);
        self.nodes.push(LocalNode {
            id,
            child,
            ports,
            http_port,
            standalone_port,
            cpus: self.plan.cpu_count(),
            config,
            log_dir: self.folder.path().join(format!("node-{id}/saved-{id}")),
            is_cache,
        });
        Ok(())
    }

    fn config_path(&self, id: u16) -> PathBuf {
        self.folder().join(format!("node-{id}.toml"))
    }

    fn wait_until_ready(&mut self, password: Option<&str>) -> Result<(), LocalError> {
        let mut askers: Vec<Option<Asker>> = self.nodes.iter().map(|_| None).collect();
        let outcome = READY.until(|| match self.check_startup() {
            Ok(()) => self.find_missing(&mut askers, password).map_or(Ok(Ok(())), Err),
            failure => Ok(failure),
        });
        outcome.map_err(|missing| LocalError::NotReady { waited: READY.timeout, missing, log: self.log_tails() })?
    }

    /// Fails if a node has ended, or startup was interrupted.
    fn check_startup(&mut self) -> Result<(), LocalError> {
        if let Some((node, ended)) = self.try_ended() {
            let log = self.node(node).log_tail();
            self.plan.check_log(&log)?;
            return Err(LocalError::Ended { node, ended, log });
        }
        if self.is_interrupted.load(Ordering::Relaxed) { Err(LocalError::Interrupted) } else { Ok(()) }
    }

    /// Returns why the first unready node is not ready.
    fn find_missing(&mut self, askers: &mut [Option<Asker>], password: Option<&str>) -> Option<String> {
        for (node, asker) in self.nodes.iter().zip(askers) {
            let report = match fetch_node_report(asker, &node.resp_address(), password) {
                Ok(report) => report,
                Err(error) => return Some(format!("node {}: {error}", node.id)),
            };
            if report.cluster != self.name {
                return Some(format!("node {}: its port is in use by cluster {}", node.id, report.cluster));
            }
            if !report.is_settled() {
                let group = report.groups.iter().find(|group| !matches!(group.state.as_str(), "serving" | "following"));
                let group = group.map_or(String::new(), |group| format!(", group {} is {}", group.group, group.state));
                return Some(format!("node {} has not connected to all peers{group}", node.id));
            }
            self.io = format!("{} ({})", report.io_driver.unwrap_or_default(), report.io_reason.unwrap_or_default());
        }
        None
    }
}

impl LocalNode {
    /// Returns the node id.
    #[must_use]
    pub fn id(&self) -> u16 {
        self.id
    }

    /// Whether this is a cache node, which holds no groups.
    #[must_use]
    pub fn is_cache(&self) -> bool {
        self.is_cache
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.pid()
    }

    /// Returns the address of the RESP listener.
    #[must_use]
    pub fn resp_address(&self) -> String {
        address(self.ports[0]).to_string()
    }

    /// Returns the RESP address of the CPU that serves `group`.
    #[must_use]
    pub fn resp_address_of(&self, group: u32) -> String {
        let cpu = u16::try_from(group % u32::from(self.cpus.max(1))).expect("below a 16-bit number");
        address(self.ports[0] + 1 + cpu).to_string()
    }

    /// Returns the address of the native listener.
    #[must_use]
    pub fn native_address(&self) -> String {
        address(self.ports[1]).to_string()
    }

    /// Returns the address of the peer listener.
    #[must_use]
    pub fn peer_address(&self) -> String {
        address(self.ports[2]).to_string()
    }

    /// Returns the address of the admin HTTP listener.
    #[must_use]
    pub fn admin_address(&self) -> String {
        address(self.ports[3]).to_string()
    }

    /// Returns the address of its standalone listener, if it has one.
    #[must_use]
    pub fn standalone_address(&self) -> Option<String> {
        self.standalone_port.map(|port| address(port).to_string())
    }

    /// Returns the URL of its feed, if it has an HTTP listener.
    pub(crate) fn feed_url(&self) -> Option<String> {
        self.http_port.map(|port| format!("http://{}/feed", address(port)))
    }

    /// Returns its configuration file.
    #[must_use]
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// Returns the end of its log.
    #[must_use]
    pub fn log_tail(&self) -> String {
        self.child.log_tail()
    }
}

impl Drop for LocalNode {
    /// Frees the rings that a killed node leaves outside the folder. A node that was started by hand has locked its log, and keeps them.
    fn drop(&mut self) {
        self.child.kill();
        if self.log_dir.is_dir() {
            drop(WalDir::free_rings(&self.log_dir));
        }
    }
}

/// Fetches a node's report, reusing the connection until it fails.
fn fetch_node_report(asker: &mut Option<Asker>, address: &str, password: Option<&str>) -> Result<Report, AskError> {
    let mut kept = match asker.take() {
        Some(kept) => kept,
        None => Asker::connect(address, password, ASK_TIMEOUT)?,
    };
    let report = ask_node(&mut kept)?;
    *asker = Some(kept);
    Ok(report)
}

/// How long nodes may take until they serve. They need some tenths of a second; this is for machines that are busy.
const READY: Wait = Wait::up_to(Duration::from_secs(60));
/// Timeout of a graceful stop; longer than the request timeout.
const STOP: Wait = Wait::up_to(Duration::from_secs(7));
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_ATTEMPTS_MAX: u32 = 20;
