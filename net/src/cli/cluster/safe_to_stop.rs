//! `quorate safe-to-stop`: whether the cluster keeps its data and its quorums without one node.
//!
//! It uses only commands that every release has, so it also works during an upgrade.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Args;
use quorate_server::report::{GroupEntry, Report, UNREACHABLE};
use serde_json::Value;

use super::status::{TIMEOUT, ask_cluster, failure};
use crate::cli::endpoint::ConnectArgs;
use crate::cli::nodes::ask_json;
use crate::cli::resp_client::Asker;
use crate::cli::terminal::write_output;
use crate::cli::{Exit, Failure};

const POLL_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(in crate::cli) struct Arguments {
    /// The node to check
    #[arg(value_name = "NODE")]
    node: u16,
    /// Keep checking for up to this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u64,
    #[command(flatten)]
    endpoint: ConnectArgs,
}

/// Returns [`Exit::Done`] if the node can be stopped, and [`Exit::NoQuorum`] if not.
pub(in crate::cli) fn run(Arguments { node, wait, endpoint }: &Arguments) -> Result<Exit, Failure> {
    let started = Instant::now();
    loop {
        let risks = risks(*node, endpoint)?;
        if risks.is_empty() {
            write_output(&format!("node {node} is safe to stop"))?;
            return Ok(Exit::Done);
        }
        if started.elapsed().as_secs() >= *wait {
            let risks = risks.join("\n  ");
            write_output(&format!("node {node} is not safe to stop:\n  {risks}\nsee `quorate status`"))?;
            return Ok(Exit::NoQuorum);
        }
        std::thread::sleep(POLL_EVERY);
    }
}

fn risks(node: u16, endpoint: &ConnectArgs) -> Result<Vec<String>, Failure> {
    let report = ask_cluster(endpoint).map_err(failure)?;
    if report.nodes.iter().all(|known| known.id != node) {
        return Err(Failure::new(Exit::Failed, anyhow!("there is no node {node}; `quorate status` lists the nodes")));
    }
    let mut asker = endpoint.open().map_err(failure)?;
    let info = asker.ask_text(&[b"INFO", b"quorum"]).map_err(failure)?;
    let write_quorum = info.lines().find_map(|line| line.strip_prefix("quorum_write_quorum:")?.parse().ok());
    let core = core_status(&mut asker)
        .and_then(|status| serde_json::from_value::<Vec<u16>>(status["core_nodes"].clone()).ok());
    let (Some(write_quorum), Some(core)) = (write_quorum, core) else {
        return Err(Failure::new(Exit::Failed, anyhow!("{} did not report its quorum settings", endpoint.address())));
    };
    Ok(group_risk(&report, node, write_quorum).into_iter().chain(core_risk(&report, node, &core, endpoint)).collect())
}

fn group_risk(report: &Report, node: u16, write_quorum: usize) -> Option<String> {
    let is_up = |id: u16| report.nodes.iter().any(|known| known.id == id && known.state != UNREACHABLE);
    let is_at_risk = |group: &&GroupEntry| {
        let is_current = |id: &&u16| is_up(**id) && !group.lost.contains(id) && !group.catching_up.contains(id);
        let remaining = group.members.iter().filter(|id| **id != node).filter(is_current).count();
        // Only a serving leader knows which replicas are needed.
        !group.is_serving() || (group.members.contains(&node) && remaining < write_quorum)
    };
    let at_risk = report.groups.iter().filter(is_at_risk).count();
    (at_risk > 0).then(|| {
        let all = report.groups.len();
        format!("{at_risk} of {all} groups would lack a write quorum ({write_quorum}) of up-to-date replicas")
    })
}

fn core_risk(report: &Report, node: u16, core: &[u16], endpoint: &ConnectArgs) -> Option<String> {
    // A core of one node has no redundancy to wait for, and groups keep serving while it restarts.
    if !core.contains(&node) || core.len() == 1 {
        return None;
    }
    let others = report.nodes.iter().filter(|other| other.id != node && core.contains(&other.id));
    let statuses = others.filter_map(|other| core_status(&mut endpoint.open_at(&other.address, TIMEOUT).ok()?));
    let voters = statuses.filter(|status| status["hears_majority"] == true && !status["leader"].is_null()).count();
    (2 * voters <= core.len())
        .then(|| format!("the consistent core would lose its majority: {voters} of {} nodes would vote", core.len()))
}

fn core_status(asker: &mut Asker) -> Option<Value> {
    ask_json(asker, &[b"CORE", b"STATUS", b"JSON"]).ok()
}
