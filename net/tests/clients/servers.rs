//! The servers that clients connect to: three Quorate nodes, or one redis-server.

use std::path::PathBuf;
use std::process::Command;

use quorate::cli::resp_client::Asker;
use quorate::local_cluster::{Child, LocalCluster, LocalOptions, PortBase, Ports, Wait};
use tempfile::TempDir;

use crate::needs;
use crate::settings::{STEADY, cluster_with_only};
use crate::tools::DEADLINE;

/// Starts three nodes without a password.
pub(crate) fn cluster() -> LocalCluster {
    cluster_with_settings(options(), &[])
}

/// Starts three nodes with the default timeouts, at which any request may meet a failover.
pub(crate) fn cluster_with_defaults() -> LocalCluster {
    LocalCluster::start(&options()).expect("three nodes start")
}

/// Starts three nodes that require a password.
pub(crate) fn cluster_with_password(password: &str) -> LocalCluster {
    cluster_with_settings(LocalOptions { password: Some(password.to_owned()), ..options() }, &[])
}

/// Starts a cluster whose nodes all get [`STEADY`], a long request timeout and `settings`, each as `key=value`. The last
/// value of a key counts.
pub(crate) fn cluster_with_settings(shape: LocalOptions, settings: &[&str]) -> LocalCluster {
    // Most of these clients resend nothing, and a long pipeline takes seconds on a busy machine.
    cluster_with_only(shape, &[&STEADY[..], &["limits.request_timeout=15s"][..], settings].concat())
}

/// As [`cluster`], with standalone listeners.
pub(crate) fn standalone_cluster() -> LocalCluster {
    standalone_cluster_with(options(), &[])
}

/// As [`cluster_with_settings`], with standalone listeners.
pub(crate) fn standalone_cluster_with(shape: LocalOptions, settings: &[&str]) -> LocalCluster {
    cluster_with_settings(LocalOptions { has_standalone: true, ..shape }, settings)
}

/// Returns the standalone ports of all nodes.
pub(crate) fn standalone_ports(cluster: &LocalCluster) -> Vec<u16> {
    cluster.nodes().iter().map(|node| port_in(&node.standalone_address().expect("it has the listener"))).collect()
}

/// Returns the options for this build on any ports.
pub(crate) fn options() -> LocalOptions {
    let binary = Some(PathBuf::from(env!("CARGO_BIN_EXE_quorate")));
    LocalOptions { binary, port_base: PortBase::Any, ..LocalOptions::default() }
}

/// Returns the base RESP ports of all nodes.
pub(crate) fn ports(cluster: &LocalCluster) -> Vec<u16> {
    cluster.nodes().iter().map(|node| port_in(&node.resp_address())).collect()
}

fn port_in(address: &str) -> u16 {
    address.rsplit(':').next().and_then(|port| port.parse().ok()).expect("an address ends with its port")
}

/// A redis-server without persistence, killed when dropped.
pub(crate) struct RedisServer {
    pub(crate) port: u16,
    _resources: (Child, Ports, TempDir),
}

impl RedisServer {
    /// Starts the installed server. If there is none, reports the skip and returns `None`.
    pub(crate) fn start() -> Option<Self> {
        Some(Self::start_as(needs::program("redis-server")?, &[]))
    }

    /// Starts the server that `command` names, with more options.
    pub(crate) fn start_as(mut command: Command, options: &[&str]) -> Self {
        let (ports, folder) = (Ports::reserve(1).expect("a free port"), TempDir::new().expect("a temporary folder"));
        let (port, address) = (ports.first(), ports.address().to_string());
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
        command.args(options);
        let child = Child::spawn(command.current_dir(&folder), folder.path().join("log")).expect("it is installed");
        let ready = Wait::up_to(DEADLINE).until(|| Asker::connect(&address, None, DEADLINE)?.ask(&[b"PING"]));
        assert!(ready.is_ok(), "{ready:?}; its log ends with:\n{}", child.log_tail());
        Self { port, _resources: (child, ports, folder) }
    }
}
