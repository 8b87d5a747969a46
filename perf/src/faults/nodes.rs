//! Daemons in separate network namespaces, which can be killed, paused and restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate::cli::events;
use quorate::cli::resp_client::{AskError, Asker, Reply};
use quorate::cli::status::ask_node;
use quorate::client::Security;
use quorate::local_cluster::{Member, NodeFile, Wait};
use quorate::report::Report;
use serde_json::Value;

use super::delay::Layout;
use super::network::{Cut, Network, address_of};
use crate::systems::certificates::Certificates;
use crate::systems::nodes::milliseconds;
use crate::systems::process::{Process, Program, TempFolder, await_with};

/// How clients reach the cluster that was started last. It is global like the addresses of the nodes.
static SECURITY: RwLock<Option<Security>> = RwLock::new(None);

/// The configuration of the cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    /// How many nodes: 3 or 5.
    pub nodes: u16,
    /// Partitions; `None` for the default.
    pub partitions: Option<u32>,
    /// The request timeout, in whole milliseconds; `None` for the default.
    pub request_timeout: Option<Duration>,
    /// The suspicion timeout, in whole milliseconds; `None` for the default.
    pub suspicion: Option<Duration>,
    /// Path of this program.
    pub harness: PathBuf,
    /// Path of the daemon.
    pub daemon: PathBuf,
}

/// A running cluster. Fields are dropped in order: processes, network, folder.
#[derive(Debug)]
pub struct Nodes {
    shape: Shape,
    /// The nodes that were started and not killed.
    processes: BTreeMap<u16, Process>,
    paused: BTreeSet<u16>,
    killed_at: Option<std::time::Instant>,
    /// Their network.
    pub network: Network,
    folder: TempFolder,
    certificates: Option<Certificates>,
}

impl Nodes {
    /// Creates the network, starts all nodes in it, and waits until every group serves with all its members. The calling thread
    /// is in that network afterwards.
    ///
    /// # Errors
    /// The network cannot be created, a node does not start, or the groups do not serve in time.
    pub fn start(shape: Shape) -> Result<Self> {
        Self::start_with(shape, false, &Layout::default())
    }

    /// As [`Nodes::start`], with TLS on all ports. Also returns the file of the certificate authority.
    pub fn start_with_tls(shape: Shape) -> Result<(Self, PathBuf)> {
        let nodes = Self::start_with(shape, true, &Layout::default())?;
        let ca = nodes.certificates.as_ref().expect("started with TLS").ca();
        Ok((nodes, ca))
    }

    /// As [`Nodes::start`], optionally with TLS on all ports, and with distances between the nodes.
    pub(crate) fn start_with(shape: Shape, has_tls: bool, layout: &Layout) -> Result<Self> {
        ensure!(shape.nodes == 3 || shape.nodes == 5, "{} nodes: choose 3 or 5", shape.nodes);
        layout.check(shape.nodes)?;
        let mut network = Network::enter(shape.nodes)?;
        network.delay(layout)?;
        let folder = TempFolder::new()?;
        let hosts = (1..=shape.nodes).map(|id| format!("{id}={}", address_of(id)));
        let certificates = has_tls.then(|| Certificates::create(&shape.daemon, folder.path(), hosts)).transpose()?;
        *SECURITY.write().unwrap_or_else(PoisonError::into_inner) =
            certificates.as_ref().map(Certificates::client).transpose()?;
        let (processes, paused) = Default::default();
        let mut cluster = Self { shape, processes, paused, killed_at: None, network, folder, certificates };
        for id in cluster.ids() {
            fs::write(cluster.config_path(id), cluster.config(id)).context("cannot write a configuration")?;
            cluster.spawn(id, "start --create")?;
        }
        cluster.wait_settled()?;
        Ok(cluster)
    }

    /// Returns the ids of all nodes.
    #[must_use]
    pub fn ids(&self) -> Vec<u16> {
        (1..=self.shape.nodes).collect()
    }

    /// Returns how many replicas must hold a write: a majority.
    #[must_use]
    pub fn write_quorum(&self) -> u16 {
        self.shape.nodes / 2 + 1
    }

    /// Returns the RESP address of a node.
    #[must_use]
    pub fn resp(id: u16) -> String {
        format!("{}:{RESP}", address_of(id))
    }

    /// Returns the native address of a node.
    #[must_use]
    pub fn native(id: u16) -> String {
        format!("{}:{NATIVE}", address_of(id))
    }

    pub(super) fn admin(id: u16) -> String {
        format!("{}:{ADMIN}", address_of(id))
    }

    pub(crate) fn security() -> Security {
        SECURITY.read().unwrap_or_else(PoisonError::into_inner).clone().unwrap_or_default()
    }

    pub(crate) fn connect(id: u16, timeout: Duration) -> Result<Asker, AskError> {
        Asker::connect_with(&Self::resp(id), None, timeout, &Self::security())
    }

    /// Starts a node that does not run.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_node(&mut self, id: u16) -> Result<()> {
        self.spawn(id, "start")
    }

    fn spawn(&mut self, id: u16, subcommand: &str) -> Result<()> {
        assert!(!self.is_running(id), "node {id} runs");
        let program = Program::new(&self.shape.daemon).words(subcommand).words("--insecure --config");
        let program = self.network.inside(id, program.arg(self.config_path(id)));
        let process = Process::start(&self.shape.harness, &format!("node-{id}"), &program, self.folder.path())?;
        self.processes.insert(id, process);
        Ok(())
    }

    /// Kills a node and waits for its exit.
    pub fn kill(&mut self, id: u16) {
        self.paused.remove(&id);
        self.killed_at = Some(std::time::Instant::now());
        self.processes.remove(&id);
    }

    /// Returns when a node was last killed, and forgets it.
    pub(super) fn take_kill_time(&mut self) -> Option<std::time::Instant> {
        self.killed_at.take()
    }

    /// Pauses a node.
    ///
    /// # Errors
    /// It does not run.
    pub fn pause(&mut self, id: u16) -> Result<()> {
        self.process(id)?.child.pause();
        self.paused.insert(id);
        Ok(())
    }

    /// Resumes a node, if it was paused.
    ///
    /// # Errors
    /// It does not run.
    pub fn resume(&mut self, id: u16) -> Result<()> {
        if self.paused.remove(&id) {
            self.process(id)?.child.resume();
        }
        Ok(())
    }

    /// Whether a node was started and neither killed nor paused.
    #[must_use]
    pub fn is_well(&self, id: u16) -> bool {
        self.is_running(id) && !self.paused.contains(&id)
    }

    /// Whether a node was started and not killed.
    #[must_use]
    pub fn is_running(&self, id: u16) -> bool {
        self.processes.contains_key(&id)
    }

    /// Heals the network, resumes all nodes, and restarts those that were killed.
    ///
    /// # Errors
    /// A node cannot be started, or the rules cannot be changed.
    pub fn heal(&mut self) -> Result<()> {
        self.network.cut(BTreeSet::new())?;
        for id in self.ids() {
            self.network.lose(id, 0)?;
            self.resume(id)?;
            if !self.is_running(id) {
                self.start_node(id)?;
            }
        }
        Ok(())
    }

    /// Cuts these directions, and heals all others.
    ///
    /// # Errors
    /// The rules cannot be changed.
    pub fn cut(&mut self, cuts: BTreeSet<Cut>) -> Result<()> {
        self.network.cut(cuts)
    }

    /// Waits until every group serves with all its members and no failover is pending. Returns the nodes' reports.
    ///
    /// # Errors
    /// A node has exited, or the wait times out.
    pub fn wait_settled(&mut self) -> Result<Vec<Report>> {
        await_with(SETTLED, "the consistent core", self.processes.values_mut().collect(), Self::ensure_decided)?;
        self.wait("all groups serve with all their members", |reports| {
            let members: Vec<u16> = reports.iter().map(|report| report.node).collect();
            let is_whole = |report: &Report| {
                let mut groups = report.groups.iter().zip(&reports[0].groups);
                !report.groups.is_empty()
                    && report.is_settled()
                    && groups.all(|(group, first)| {
                        (group.group, group.epoch) == (first.group, first.epoch)
                            && group.members == members
                            && group.catching_up.is_empty()
                    })
            };
            reports.iter().all(is_whole)
        })
    }

    /// Fails unless node 1 has applied all that was proposed to the consistent core, and no group is changing.
    ///
    /// An isolated leader of the core goes on proposing for a while. Those proposals commit once it is reachable again, so
    /// groups that serve may still be about to move.
    fn ensure_decided() -> Result<()> {
        let mut asker = Self::connect(1, STATUS_TIMEOUT)?;
        let status = |asker: &mut Asker| -> Result<Value> {
            Ok(serde_json::from_str(&asker.ask_text(&[b"CORE", b"STATUS", b"JSON"])?)?)
        };
        let before = status(&mut asker)?["last_event"].as_u64().context("a node counts events")?;
        // This write commits after all earlier proposals, and its event follows theirs.
        let Reply::Int(version) = asker.ask(&[b"CORE.SET", MARK.as_bytes(), b""])? else {
            bail!("a stored key of the core has a version");
        };
        let events = events::page(&mut asker, before + 1)?;
        let is_known = events.iter().any(|event| event["key"] == MARK && event["version"].as_i64() == Some(version));
        ensure!(is_known && status(&mut asker)?["changing"] == 0, "it still has pending changes");
        Ok(())
    }

    /// Waits until all replicas have executed the same entries. Returns the nodes' reports.
    ///
    /// # Errors
    /// As [`Nodes::wait_settled`].
    pub fn wait_even(&mut self) -> Result<Vec<Report>> {
        self.wait("all replicas have executed the same entries", |reports| {
            let first = &reports[0];
            reports.iter().all(|report| {
                report.groups.len() == first.groups.len()
                    && report.groups.iter().zip(&first.groups).all(|(group, first)| {
                        (group.group, group.digest_index) == (first.group, first.digest_index)
                            && group.applied == group.commit
                    })
            })
        })
    }

    fn wait(&mut self, what: &str, is_so: impl Fn(&[Report]) -> bool) -> Result<Vec<Report>> {
        let ids = self.ids();
        await_with(SETTLED, "the cluster", self.processes.values_mut().collect(), || {
            let reports = ids.iter().map(|id| Self::status(*id)).collect::<Result<Vec<_>>>()?;
            ensure!(is_so(&reports), "waited until {what}; {:?}", reports.iter().map(describe).collect::<Vec<_>>());
            Ok(reports)
        })
    }

    /// Fetches a node's report.
    ///
    /// # Errors
    /// It does not answer.
    pub fn status(id: u16) -> Result<Report> {
        let mut asker = Self::connect(id, STATUS_TIMEOUT)?;
        Ok(ask_node(&mut asker)?)
    }

    /// Copies the logs of all nodes to `folder`.
    ///
    /// # Errors
    /// They cannot be copied.
    pub fn keep_logs(&self, folder: &Path) -> Result<()> {
        for entry in fs::read_dir(self.folder.path())? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                let name = path.file_name().expect("it has an extension");
                fs::copy(&path, folder.join(name)).with_context(|| format!("cannot copy {}", path.display()))?;
            }
        }
        Ok(())
    }

    /// Returns the data directory of a node.
    #[must_use]
    pub fn core_folder(&self, id: u16) -> PathBuf {
        self.folder.path().join(format!("core-{id}"))
    }

    fn process(&self, id: u16) -> Result<&Process> {
        self.processes.get(&id).context("the node is not running")
    }

    fn config_path(&self, id: u16) -> PathBuf {
        self.folder.path().join(format!("node-{id}.toml"))
    }

    fn config(&self, id: u16) -> String {
        let ports = [RESP, NATIVE, PEER, ADMIN];
        let member = |id| Member { id, host: address_of(id).to_string(), ports, ..Member::default() };
        let mut file = NodeFile::new(CLUSTER, &member(id), &self.core_folder(id), self.ids().into_iter().map(member));
        file.set("cluster", "replicas", self.shape.nodes)
            .set("cluster", "write_quorum", self.write_quorum())
            .set_some("cluster", "partitions", self.shape.partitions)
            .set("node", "cpus", 1)
            .set_some("limits", "request_timeout", self.shape.request_timeout.map(milliseconds))
            .set_some("replication", "suspicion", self.shape.suspicion.map(milliseconds));
        if let Some(certificates) = &self.certificates {
            certificates.configure(id, &mut file);
        }
        file.to_string()
    }
}

/// Summarises a node's view of its peers, and its first groups that are not settled.
fn describe(report: &Report) -> String {
    let nodes: Vec<_> = report.nodes.iter().map(|node| (node.id, &node.state)).collect();
    let unsettled = report.groups.iter().filter(|group| !report.is_settled() || !group.catching_up.is_empty());
    format!("node {}: sees {nodes:?}, {:?}", report.node, unsettled.take(3).collect::<Vec<_>>())
}

/// Name of the cluster.
pub const CLUSTER: &str = "faults";
/// All nodes use the same ports, each at its own address.
const RESP: u16 = 7400;
const NATIVE: u16 = 7500;
/// The peer port of the control thread. The first CPU has the next one.
pub const PEER: u16 = 7600;
const ADMIN: u16 = 7700;
/// The core key that is written to flush earlier proposals.
const MARK: &str = "faults:settled";
/// How long a healed cluster may take to recover on a busy machine.
const SETTLED: Wait = Wait { timeout: Duration::from_secs(60), interval: Duration::from_millis(20) };
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
