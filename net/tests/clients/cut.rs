//! Cuts a node off from its peers but not its clients. The firewall matches it by its group id, as the manual shows.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use quorate::local_cluster::{LocalCluster, LocalNode};

use crate::needs;

/// Nothing else runs as this group.
const GROUP: u32 = 65_534;
/// The range of a node's peer ports.
const PORTS: u16 = 20;

/// The last node of a cluster, restarted so that it can be cut off. It is killed when dropped.
pub(crate) struct Isolated {
    process: Child,
    table: String,
    rules: String,
}

impl Isolated {
    /// Restarts the last node in its own group. Returns `None`, with a notice, without root or `nft`.
    pub(crate) fn start(cluster: &mut LocalCluster) -> Option<Self> {
        needs::require("nft")?;
        if !nix::unistd::geteuid().is_root() {
            needs::skip("cutting off a node takes root");
            return None;
        }
        let (last, others) = cluster.nodes().split_last().expect("three nodes");
        let first_port = |node: &LocalNode| -> u16 {
            node.peer_address()
                .rsplit(':')
                .next()
                .and_then(|port| port.parse().ok())
                .expect("an address ends with its port")
        };
        let range = |node: &LocalNode| format!("{}-{}", first_port(node), first_port(node) + PORTS - 1);
        let (own, table) = (range(last), format!("quorate_test_{}", first_port(last)));
        let others: Vec<String> = others.iter().map(range).collect();
        let rules = format!(
            "table inet {table} {{ chain out {{ type filter hook output priority 0; tcp dport {own} drop; tcp sport {own} drop; \
             meta skgid {GROUP} tcp dport {{ {} }} drop; }}; }}",
            others.join(", ")
        );
        let (id, config) = (last.id(), last.config().to_owned());
        cluster.kill(id);
        let process = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(["start", "--config"])
            .arg(config)
            .gid(GROUP)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("it was built");
        Some(Self { process, table, rules })
    }

    /// Drops all traffic between this node and its peers.
    pub(crate) fn cut(&self) {
        self.nft(&self.rules);
    }

    /// Ends the partition.
    pub(crate) fn heal(&self) {
        self.nft(&format!("delete table inet {}", self.table));
    }

    fn nft(&self, rules: &str) {
        let nft = needs::require("nft").expect("it was there");
        let mut child = Command::new(nft).args(["-f", "-"]).stdin(Stdio::piped()).spawn().expect("it was found");
        child.stdin.take().expect("it is piped").write_all(rules.as_bytes()).expect("it listens");
        assert!(child.wait().expect("it ends").success(), "{rules}");
    }
}

impl Drop for Isolated {
    fn drop(&mut self) {
        // These fail if it is not cut off, or has exited.
        let delete = format!("delete table inet {}", self.table);
        let _ = needs::program("nft").map(|mut nft| nft.arg(delete).stderr(Stdio::null()).status());
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
