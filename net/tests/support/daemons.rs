//! Clusters of any shape, built from the parts of `quorate::local_cluster`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use quorate::client::ClientOptions;
use quorate::client::blocking::Client;
use quorate::local_cluster::{
    CLUSTER_PORTS, CPUS_MAX, Child, Links, Member, NodeFile, Ports, Wait, is_free, random_number, spawn_node,
};
use quorate::report::{GroupEntry, Report};
use quorate_engine::machine::command::{Command, Op};
use quorate_server::wal::manifest::{self, Manifest};
use tempfile::TempDir;

use super::resp::{Reply, Resp};

/// Long enough for a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// The default mode, whose clean stop finishes a log, and the one whose clean stop saves a checkpoint.
pub(crate) const MODES: [&str; 2] = ["async", "memory"];

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    /// The CPUs of each node.
    cpus: Vec<u16>,
    io: Vec<&'static str>,
    settings: Vec<(&'static str, &'static str, String)>,
    password: Option<&'static str>,
    has_unix_sockets: bool,
    has_standalone: bool,
    /// The nodes of the consistent core; empty for the default.
    core: Vec<u16>,
    /// How many of the last nodes start later, unknown to the others.
    joiners: u16,
    /// The host name under `[[peers]]`.
    host: &'static str,
    /// Whether node 1 is started bare, and the others join it.
    joins: bool,
    follows_clients: bool,
    /// Whether stops are kept short, unless `node.stop_grace` is set.
    has_short_grace: bool,
}

impl Shape {
    /// Three nodes with one CPU each, the adaptive lease, and four partitions, so that every node leads and follows.
    ///
    /// A test that sets one partition or a fixed lease says why.
    pub(crate) fn three() -> Self {
        Self {
            cpus: vec![1; 3],
            io: vec!["auto"; 3],
            settings: Vec::new(),
            password: None,
            has_unix_sockets: false,
            has_standalone: false,
            core: Vec::new(),
            joiners: 0,
            host: "127.0.0.1",
            joins: false,
            follows_clients: false,
            has_short_grace: true,
        }
        .partitions(4)
        .suspicion("10 s")
        // These clients resend nothing, and beside other tests a node may get a tenth of a processor.
        .set_text("limits", "request_timeout", "15 s")
    }

    /// For a test that picks nodes by their role: with one partition, node 1 leads every key, and nodes 2 and 3 only follow.
    pub(crate) fn leader_and_followers() -> Self {
        Self::three().partitions(1)
    }

    /// A grown cluster: five nodes with two CPUs each and three replicas, so that no node holds every group.
    pub(crate) fn five() -> Self {
        Self::three().cpus(&[2; 5]).io(&["auto"; 5]).partitions(16).set("cluster", "replicas", 3)
    }

    /// A node without cluster settings, and nodes that join it later. They get their ids in the order of their first start.
    pub(crate) fn joining(node_count: u16) -> Self {
        Self { joins: true, ..Self::one().joiners(node_count - 1) }
    }

    /// Leaves `balance.follow_clients` on. Otherwise a test that runs long enough would find its leaders at its client's node.
    pub(crate) fn follow_clients(self) -> Self {
        Self { follows_clients: true, ..self }
    }

    /// Leaves the timeouts, the partition count and the placement of leaders to the daemon.
    pub(crate) fn defaults(mut self) -> Self {
        self.settings.retain(|(_, key, _)| !["partitions", "suspicion", "request_timeout"].contains(key));
        self.has_short_grace = false;
        self.follow_clients()
    }

    /// Fixes the length of the read lease, which also bounds the leases of local readers.
    pub(crate) fn fixed_lease(self, length: &str) -> Self {
        self.set_text("replication", "read_lease", length)
    }

    /// Sets how long a node may be silent. The default is too long for a busy machine to cause a failover.
    pub(crate) fn suspicion(self, time: &str) -> Self {
        self.set_text("replication", "suspicion", time)
    }

    /// Sets the smallest log, which starts faster, and the limits that it needs with up to four CPUs.
    pub(crate) fn small_log(self) -> Self {
        let limited = self.set_text("limits", "key_max", "1 KiB").set_text("limits", "value_max", "64 KiB");
        limited.set_text("node", "log_memory", "4 MiB")
    }

    /// Sets `memory` mode, for a test of a process that has lost its data, or of the save at a clean stop.
    pub(crate) fn in_memory(self) -> Self {
        self.durability("memory")
    }

    pub(crate) fn durability(self, mode: &str) -> Self {
        self.set_text("node", "durability", mode)
    }

    /// Lets requests outlast a stall of the machine.
    pub(crate) fn patient(self) -> Self {
        self.set_text("limits", "request_timeout", "30 s")
    }

    /// Sets the host name that nodes use for their peers.
    pub(crate) fn peers_at(self, host: &'static str) -> Self {
        Self { host, ..self }
    }

    /// A node alone.
    pub(crate) fn one() -> Self {
        Self { cpus: vec![1], io: vec!["auto"], ..Self::three() }
    }

    pub(crate) fn cpus(mut self, cpus: &[u16]) -> Self {
        self.cpus = cpus.to_vec();
        self
    }

    pub(crate) fn io(mut self, io: &[&'static str]) -> Self {
        self.io = io.to_vec();
        self
    }

    /// Sets the members of the consistent core.
    pub(crate) fn core(mut self, nodes: &[u16]) -> Self {
        self.core = nodes.to_vec();
        self
    }

    /// Adds nodes that start later.
    pub(crate) fn joiners(mut self, count: u16) -> Self {
        self.joiners = count;
        self.cpus.extend((0..count).map(|_| 1));
        self.io.extend((0..count).map(|_| "auto"));
        self
    }

    pub(crate) fn partitions(self, partitions: u32) -> Self {
        self.set("cluster", "partitions", partitions)
    }

    pub(crate) fn password(mut self, password: &'static str) -> Self {
        self.password = Some(password);
        self.set_text("security", "requirepass", password)
    }

    /// Connects the nodes through Unix sockets, which clients can use too.
    pub(crate) fn unix_sockets(mut self) -> Self {
        self.has_unix_sockets = true;
        self
    }

    /// Gives each node a standalone listener.
    pub(crate) fn standalone(self) -> Self {
        Self { has_standalone: true, ..self }
    }

    /// Sets a key of the configuration; the last one counts.
    pub(crate) fn set(mut self, section: &'static str, key: &'static str, value: impl std::fmt::Display) -> Self {
        self.settings.retain(|(known_section, known_key, _)| (*known_section, *known_key) != (section, key));
        self.settings.push((section, key, value.to_string()));
        self
    }

    /// As [`Shape::set`], for a string.
    pub(crate) fn set_text(self, section: &'static str, key: &'static str, value: &str) -> Self {
        self.set(section, key, format!("\"{value}\""))
    }

    /// Returns the configuration of node `id` of a cluster whose ports begin at `base`.
    fn config(&self, cluster: &str, id: u16, base: u16, folder: &Path) -> NodeFile {
        let index = usize::from(id - 1);
        let member = |id: u16, host: &str| Member {
            host: host.to_owned(),
            core: (!self.core.is_empty()).then(|| self.core.contains(&id)),
            unix: self.has_unix_sockets.then(|| folder.join(format!("sockets-{id}"))),
            ..Member::local(base, id)
        };
        let peers = (1..=self.founder_count()).filter(|_| !self.joins).map(|id| member(id, self.host));
        let mut file = NodeFile::new(cluster, &member(id, "127.0.0.1"), &folder.join(format!("data-{id}")), peers);
        file.set("cluster", "replicas", self.founder_count());
        file.set("node", "cpus", self.cpus[index]).set_text("node", "io", self.io[index]);
        for (section, key, value) in &self.settings {
            file.set(section, key, value);
        }
        if self.settings.iter().any(|(section, ..)| *section == "http") {
            file.set_text("listen", "http", address(Member::local(base, id).ports[3] + 1));
        }
        if self.has_standalone {
            file.set_text("listen", "standalone", address(Member::local(base, id).standalone_port()));
        }
        if std::env::var_os("QUORATE_DEFAULT_TIMEOUTS").is_some() {
            file.remove(|section, key| section == "replication" && ["suspicion", "read_lease"].contains(&key));
        }
        if self.joins {
            file.remove(|section, key| {
                let is_inherited = section == "replication" || ["id", "partitions", "durability"].contains(&key);
                (section, key) == ("node", "id") || key == "replicas" || id > 1 && is_inherited
            });
            let seed = address(Member::local(base, 1).ports[2]);
            file.set_some("cluster", "join", (id > 1).then(|| format!("[\"{seed}\"]")));
        }
        file
    }

    fn node_count(&self) -> u16 {
        u16::try_from(self.cpus.len()).expect("a few")
    }

    /// Returns how many nodes bootstrap the cluster.
    pub(crate) fn founder_count(&self) -> u16 {
        self.node_count() - self.joiners
    }
}

/// A running cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    name: String,
    nodes: Vec<Daemon>,
    ports: Ports,
    folder: TempDir,
    pub(crate) password: Option<&'static str>,
}

/// One of its nodes.
#[derive(Debug)]
pub(crate) struct Daemon {
    id: u16,
    config: PathBuf,
    data: PathBuf,
    /// The base ports of its listeners.
    ports: [u16; 4],
    standalone_port: u16,
    /// Additional environment variables.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Another build to start instead of this one.
    pub(crate) binary: Option<PathBuf>,
    /// The hard limit on open files that it is started with.
    pub(crate) open_files_max: Option<u32>,
    /// The umask that it is started with, in octal.
    pub(crate) umask: Option<&'static str>,
    follows_clients: bool,
    has_short_grace: bool,
    child: Option<Child>,
}

impl Cluster {
    /// Starts a cluster and waits until its nodes are connected and all its groups are served.
    pub(crate) fn start(shape: &Shape) -> Self {
        for _ in 0..PORT_ATTEMPTS_MAX {
            let founders = shape.founder_count();
            let mut cluster =
                Self::launch(shape, &(1..=shape.node_count()).map(|id| id <= founders).collect::<Vec<_>>());
            if cluster.is_ready_or_taken() {
                if shape.settings.iter().any(|(section, key, _)| (*section, *key) == ("sink", "database")) {
                    cluster.wait_for_claims();
                }
                return cluster;
            }
        }
        panic!("no free ports after {PORT_ATTEMPTS_MAX} attempts");
    }

    /// Waits until the database has accepted every group, or a node reports why it has not.
    fn wait_for_claims(&self) {
        until("the database has answered", || {
            let mut nodes = self.nodes.iter().filter(|node| node.child.is_some());
            let mut is_done = true;
            let has_fault = nodes.any(|node| {
                let Reply::Array(lines) = self.connect(node.id).ask(&["SINK", "STATUS"]) else { return true };
                let Reply::Bulk(state) = &lines[5] else { return true };
                let Reply::Bulk(progress) = self.connect(node.id).ask(&["SINK", "PROGRESS"]) else { return true };
                is_done &= String::from_utf8_lossy(&progress).contains(r#""unrestored":0"#);
                state.starts_with(b"failing") || state.starts_with(b"holds rows")
            });
            (has_fault || is_done).then_some(())
        });
    }

    /// Starts some nodes of a cluster, and waits for nothing.
    pub(crate) fn launch(shape: &Shape, is_started: &[bool]) -> Self {
        let name = format!("story-{:08x}", random_number() & 0xFFFF_FFFF);
        let folder = TempDir::with_prefix(format!("quorate-{name}-")).expect("a temporary folder");
        let chosen = shape.settings.iter().find(|(section, key, _)| (*section, *key) == ("cluster", "id"));
        let name = chosen.map_or(name, |(.., quoted)| quoted.replace('"', ""));
        let ports = Ports::reserve(CLUSTER_PORTS).expect("a range of ports is free");
        let mut nodes = Vec::new();
        for (id, is_started) in (1..).zip(is_started) {
            let mut node = Daemon {
                id,
                config: folder.path().join(format!("node-{id}.toml")),
                data: folder.path().join(format!("data-{id}")),
                ports: Member::local(ports.first(), id).ports,
                standalone_port: Member::local(ports.first(), id).standalone_port(),
                environment: Vec::new(),
                binary: None,
                open_files_max: None,
                umask: None,
                follows_clients: shape.follows_clients,
                has_short_grace: shape.has_short_grace && shape.settings.iter().all(|(_, key, _)| *key != "stop_grace"),
                child: None,
            };
            let file = shape.config(&name, id, ports.first(), folder.path());
            fs::write(&node.config, file.to_string()).expect("a file of our own");
            if *is_started {
                node.start();
            }
            nodes.push(node);
        }
        Self { name, nodes, ports, folder, password: shape.password }
    }

    /// Starts all nodes of a cluster, which reach each other through relays, and waits for nothing.
    pub(crate) fn launch_relayed(shape: &Shape, round_trip: Duration) -> (Self, Links) {
        let mut cluster = Self::launch(shape, &vec![false; shape.cpus.len()]);
        let peer_ports: Vec<u16> = cluster.nodes.iter().map(|node| node.ports[2]).collect();
        let cpus = shape.cpus.iter().copied().max().expect("it has a node");
        let links = Links::start(&peer_ports, cpus, round_trip).expect("a range of ports is free");
        for node in &mut cluster.nodes {
            let mut file = shape.config(&cluster.name, node.id, cluster.ports.first(), cluster.folder.path());
            links.route(node.id, &mut file);
            fs::write(&node.config, file.to_string()).expect("a file of our own");
            node.start();
        }
        (cluster, links)
    }

    /// Waits as [`Cluster::start`] does. Returns `false` if another process has taken one of the ports.
    fn is_ready_or_taken(&mut self) -> bool {
        until("all nodes are connected, and all their groups are served", || {
            for node in &mut self.nodes {
                if node.child.as_mut().and_then(Child::try_status).is_some() {
                    let log = node.log();
                    assert!(log.contains("is taken by another process"), "node {} ended: {log}", node.id);
                    return Some(false);
                }
            }
            let is_settled = |node: &Daemon| {
                let wanted = |group: &GroupEntry| if group.leader == node.id { "serving" } else { "following" };
                self.try_status(node.id).is_some_and(|report| {
                    let is_met = |group: &GroupEntry| group.state == wanted(group) && group.lost.is_empty();
                    // Two followers may connect a back-off later than both have reached their leader.
                    let is_connected = report.nodes.iter().all(|peer| peer.state == "up");
                    report.cluster == self.name && is_connected && report.groups.iter().all(is_met)
                })
            };
            self.nodes.iter().filter(|node| node.child.is_some()).all(is_settled).then_some(true)
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn node(&self, id: u16) -> &Daemon {
        &self.nodes[usize::from(id - 1)]
    }

    pub(crate) fn node_mut(&mut self, id: u16) -> &mut Daemon {
        &mut self.nodes[usize::from(id - 1)]
    }

    /// Kills several nodes, so that none of them takes part in the failover of another.
    pub(crate) fn kill_together(&mut self, ids: &[u16]) {
        ids.iter().for_each(|id| self.node(*id).pause());
        ids.iter().for_each(|id| self.node_mut(*id).kill());
    }

    /// Returns the base ports of a node's RESP, native, peer and admin listeners.
    fn ports(&self, id: u16) -> [u16; 4] {
        Member::local(self.ports.first(), id).ports
    }

    /// Returns the RESP address that all CPUs of a node share.
    pub(crate) fn resp(&self, id: u16) -> String {
        address(self.ports(id)[0])
    }

    /// Returns the RESP address of one CPU.
    pub(crate) fn resp_of_cpu(&self, id: u16, cpu: u16) -> String {
        address(self.ports(id)[0] + 1 + cpu)
    }

    /// Returns the standalone listener, which a node has with [`Shape::standalone`].
    pub(crate) fn standalone(&self, id: u16) -> String {
        address(self.node(id).standalone_port)
    }

    pub(crate) fn native(&self, id: u16) -> String {
        address(self.ports(id)[1])
    }

    /// Returns the Unix socket for native clients.
    pub(crate) fn native_socket(&self, id: u16) -> PathBuf {
        self.folder().join(format!("sockets-{id}/native.sock"))
    }

    /// Returns where a native client reaches a node through shared memory.
    pub(crate) fn shared_memory(&self, id: u16) -> String {
        format!("shm:{}", self.native_socket(id).with_extension("shm").display())
    }

    /// Returns the peer address of a node's control thread.
    pub(crate) fn control(&self, id: u16) -> String {
        address(self.ports(id)[2])
    }

    /// Returns the peer address of one CPU.
    pub(crate) fn peer_of_cpu(&self, id: u16, cpu: u16) -> String {
        address(self.ports(id)[2] + 1 + cpu)
    }

    /// Returns the admin HTTP address.
    pub(crate) fn admin(&self, id: u16) -> String {
        address(self.ports(id)[3])
    }

    /// Returns the listener for browsers, which a node has if its shape sets a key of `[http]`.
    pub(crate) fn http(&self, id: u16) -> String {
        address(self.ports(id)[3] + 1)
    }

    /// Connects to a node, which may still be starting.
    pub(crate) fn connect(&self, id: u16) -> Resp {
        until(&format!("node {id} listens"), || Resp::try_connect(&self.resp(id)))
    }

    /// As [`Cluster::connect`], with the password of the shape.
    pub(crate) fn log_in(&self, id: u16) -> Resp {
        let mut resp = self.connect(id);
        self.password.into_iter().for_each(|password| drop(resp.ask(&["AUTH", password])));
        resp
    }

    /// Returns the options of a native client of one node, with long timeouts.
    pub(crate) fn client(&self, id: u16) -> ClientOptions {
        ClientOptions {
            addresses: vec![self.native(id)],
            cluster: self.name.clone(),
            request_timeout: DEADLINE,
            connect_timeout: DEADLINE,
            ..ClientOptions::default()
        }
    }

    /// Returns the loss generation in a node's reply to a read.
    pub(crate) fn loss_gen_of_a_reply(&self, id: u16) -> u64 {
        let mut client = Client::connect(self.client(id)).expect("the node listens");
        let get = Command::new(Op::Get, b"any");
        until("its group is led", || client.execute(&get).ok()).token.loss_gen
    }

    /// Returns a node's status report.
    pub(crate) fn status(&self, id: u16) -> Report {
        self.try_status(id).unwrap_or_else(|| panic!("node {id} has no status"))
    }

    /// As [`Cluster::status`], for a node that may not listen yet.
    pub(crate) fn try_status(&self, id: u16) -> Option<Report> {
        let mut resp = Resp::try_connect(&self.resp(id))?;
        if let Some(password) = self.password {
            resp.ask(&["AUTH", password]);
        }
        resp.try_status()
    }

    /// Waits until a restarted node is a voter of the only group again, and has caught up.
    pub(crate) fn wait_for_member(&self, leader: u16, node: u16) {
        until(&format!("node {node} counts again under node {leader}"), || self.check_member(leader, node));
    }

    /// As [`Cluster::wait_for_member`], under any leader.
    pub(crate) fn wait_for_rejoin(&self, node: u16) {
        until(&format!("node {node} counts again"), || {
            self.nodes.iter().find_map(|leader| self.check_member(leader.id, node))
        });
    }

    fn check_member(&self, leader: u16, node: u16) -> Option<()> {
        let (leading, own) = (self.try_status(leader)?, self.try_status(node)?);
        let group = leading.groups.first()?;
        let is_counted = group.state == "serving" && group.learners.is_empty() && group.members.contains(&node);
        let is_even = !group.lost.contains(&node) && !group.catching_up.contains(&node);
        let is_active = node == leader || own.groups.first()?.state == "following";
        // The member must be the incarnation that answers.
        let incarnation_in = |report: &Report| report.nodes.iter().find(|known| known.id == node)?.incarnation;
        (is_counted && is_even && is_active && incarnation_in(&leading) == incarnation_in(&own)).then_some(())
    }

    /// Waits until these nodes have executed everything that was committed, and compares their state.
    pub(crate) fn assert_equal(&self, ids: &[u16]) {
        let reports = until(&format!("nodes {ids:?} have executed the same entries"), || {
            let reports: Vec<Report> = ids.iter().map(|id| self.status(*id)).collect();
            let count = reports[0].groups.len();
            let is_even = |group: usize| {
                let first = &reports[0].groups[group];
                reports.iter().all(|report| {
                    let other = &report.groups[group];
                    (other.group, other.digest_index, other.applied) == (first.group, first.digest_index, other.commit)
                })
            };
            // A report lacks the groups of a CPU that has not answered in time.
            let is_whole = count > 0 && reports.iter().all(|report| report.groups.len() >= count);
            (is_whole && (0..count).all(is_even)).then_some(reports)
        });
        for report in &reports {
            for (group, first) in report.groups.iter().zip(&reports[0].groups) {
                let (node, number) = (report.node, group.group);
                assert_eq!(group.digest, first.digest, "group {number} of node {node} and of node {}", ids[0]);
                assert_eq!(group.keys, first.keys, "keys of group {number} at node {node}");
            }
        }
    }
}

impl Daemon {
    /// Starts it, with `--create` if it has no data directory.
    pub(crate) fn start(&mut self) {
        let arguments: &[&str] = if self.data.exists() { &[] } else { &["--create"] };
        self.start_with(arguments);
    }

    /// Starts it with these additional arguments.
    pub(crate) fn start_with(&mut self, arguments: &[&str]) {
        assert!(self.child.is_none(), "node {} runs", self.id);
        let mut command = self.binary.as_deref().map_or_else(quorate, isolated);
        let limit = self.open_files_max.map(|limit| format!("ulimit -n {limit}"));
        let steps = limit.into_iter().chain(self.umask.map(|umask| format!("umask {umask}")));
        if let Some(setup) = steps.reduce(|first, second| format!("{first} && {second}")) {
            let binary = command.get_program().to_owned();
            command = isolated(Path::new("/bin/sh"));
            command.args(["-c", &format!("{setup} && exec \"$0\" \"$@\"")]).arg(binary);
        }
        // Not in the file, because released builds refuse keys that they do not know.
        if self.binary.as_deref().is_none_or(|binary| binary.ends_with("order_book")) {
            command.envs((!self.follows_clients).then_some(("QUORATE_BALANCE__FOLLOW_CLIENTS", "false")));
            command.envs(self.has_short_grace.then_some(("QUORATE_NODE__STOP_GRACE", "100 ms")));
        }
        command.envs(self.environment.iter().cloned());
        self.child = Some(spawn_node(command, &self.config, arguments).expect("the binary was built for this test"));
    }

    /// Waits until it accepts RESP connections, or has exited.
    pub(crate) fn wait_for_listener(&mut self) {
        let (child, resp) = (self.child.as_mut().expect("it was started"), address(self.ports[0]));
        until("it listens", || (Resp::try_connect(&resp).is_some() || child.try_status().is_some()).then_some(()));
    }

    /// Sends SIGKILL and waits for its exit.
    pub(crate) fn kill(&mut self) {
        drop(self.child.take().expect("it runs"));
        self.wait_for_ports();
    }

    /// Deletes its data directory.
    pub(crate) fn lose_disk(&self) {
        fs::remove_dir_all(&self.data).expect("a folder of our own");
    }

    /// Deletes its write-ahead log and keeps its core store, so that it starts empty.
    pub(crate) fn lose_log(&self) {
        fs::remove_dir_all(self.log_dir()).expect("it has written a log");
    }

    /// Deletes the rings of its killed process, as a power cut does.
    pub(crate) fn lose_rings(&self) {
        fs::remove_dir_all(self.rings().expect("it has had rings")).expect("a folder of our own");
    }

    /// Returns the directory of rings that its manifest names.
    pub(crate) fn rings(&self) -> Option<PathBuf> {
        manifest::load::<Manifest>(&self.log_dir()).ok()?.rings.map(PathBuf::from)
    }

    fn log_dir(&self) -> PathBuf {
        self.data.join(format!("saved-{}", self.id))
    }

    /// Moves its data directory away, for [`Daemon::find_disk`].
    pub(crate) fn shelve_disk(&self) {
        fs::rename(&self.data, self.data.with_extension("shelved")).expect("a folder of our own");
    }

    /// Replaces its data directory with the one from [`Daemon::shelve_disk`].
    pub(crate) fn find_disk(&self) {
        self.lose_disk();
        fs::rename(self.data.with_extension("shelved"), &self.data).expect("a folder of our own");
    }

    pub(crate) fn pause(&self) {
        self.child().pause();
    }

    pub(crate) fn resume(&self) {
        self.child().resume();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child().signal(signal);
    }

    /// Waits for its exit.
    pub(crate) fn end(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("it runs");
        let status = Wait::up_to(DEADLINE).until(|| child.try_status().ok_or(()));
        let status = status.unwrap_or_else(|()| panic!("node {} does not exit; its log: {}", self.id, self.log()));
        self.child = None;
        self.wait_for_ports();
        status
    }

    /// The kernel closes the listeners in an io_uring some time after the process has exited. Until then, they accept
    /// connections that a test means for the next process, and a released build cannot start.
    fn wait_for_ports(&self) {
        let ports = || self.ports.iter().flat_map(|base| *base..=base + CPUS_MAX).chain([self.standalone_port]);
        until("its ports are free", || ports().all(is_free).then_some(()));
    }

    /// Returns its log, with the lines that it has queued so far.
    pub(crate) fn log(&self) -> String {
        // The thread that writes them sleeps once it has written all, and is otherwise runnable or waits for the disk.
        let is_writing = || self.thread_stat("log").is_some_and(|stat| stat.starts_with(['R', 'D']));
        let _ = Wait::up_to(DEADLINE).until(|| if is_writing() { Err(()) } else { Ok(()) });
        fs::read_to_string(self.config.with_extension("log")).unwrap_or_default()
    }

    /// Returns the fields that follow the name in the `stat` file of one of its threads, if that runs.
    pub(crate) fn thread_stat(&self, name: &str) -> Option<String> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.child.as_ref()?.pid())).ok()?.flatten();
        let mut stats = tasks.filter_map(|task| fs::read_to_string(task.path().join("stat")).ok());
        stats.find_map(|stat| Some(stat.split_once(&format!("({name}) "))?.1.to_owned()))
    }

    /// Returns `VmRSS` or `VmHWM` in bytes. Even the latter can fall, because the kernel records it lazily.
    pub(crate) fn memory_bytes(&self, name: &str) -> u64 {
        self.child().memory_bytes(name).expect("it runs")
    }

    pub(crate) fn pid(&self) -> i32 {
        self.child().pid().cast_signed()
    }

    fn child(&self) -> &Child {
        self.child.as_ref().expect("it runs")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.child = None;
        // They would otherwise stay until the next node on this machine starts.
        let _ = self.rings().map(fs::remove_dir_all);
        let log = self.log();
        if thread::panicking() {
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("log of node {}:\n{}", self.id, lines[lines.len().saturating_sub(30)..].join("\n"));
        } else {
            // A node outlives such a panic, so the test might not notice it.
            let [contained, injected] =
                ["replica_panicked", "injected by panic:"].map(|text| log.matches(text).count());
            assert!(contained <= injected, "a replica of node {} has panicked: {log}", self.id);
        }
    }
}

/// Returns the binary, or the build that `QUORATE_DAEMON` names, without any `QUORATE_` variable.
pub(crate) fn quorate() -> std::process::Command {
    let binary = std::env::var_os("QUORATE_DAEMON").unwrap_or_else(|| env!("CARGO_BIN_EXE_quorate").into());
    isolated(Path::new(&binary))
}

fn isolated(binary: &Path) -> std::process::Command {
    let mut command = std::process::Command::new(binary);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_")) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

/// Polls until `look` returns a value.
pub(crate) fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let found = Wait::up_to(DEADLINE).until(|| look().ok_or(()));
    found.unwrap_or_else(|()| panic!("timed out after {DEADLINE:?} waiting for: {what}"))
}

pub(crate) fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

const PORT_ATTEMPTS_MAX: u32 = 5;
