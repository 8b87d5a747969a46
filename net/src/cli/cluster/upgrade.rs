//! `quorate upgrade`: shows and raises the cluster's feature version.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Subcommand;
use quorate_engine::control::upgrade::UpgradeStatus;
use quorate_engine::feature::FeatureVersion;

use super::core::ask;
use crate::cli::endpoint::ConnectArgs;
use crate::cli::terminal::write_output;
use crate::cli::{Exit, Failure};

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Command {
    /// Show the cluster's feature version and the version each node supports
    Status {
        /// Print one JSON object
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        endpoint: ConnectArgs,
    },
    /// Enable the new release's features once every node runs it; this ends the option to roll back
    Finalize {
        #[command(flatten)]
        endpoint: ConnectArgs,
    },
}

pub(in crate::cli) fn run(command: &Command) -> Result<Exit, Failure> {
    write_output(&match command {
        Command::Status { json: true, endpoint } => serde_json::json!(status(endpoint)?).to_string(),
        Command::Status { json: false, endpoint } => describe(&status(endpoint)?),
        Command::Finalize { endpoint } => describe(&finalize(endpoint)?),
    })?;
    Ok(Exit::Done)
}

fn finalize(endpoint: &ConnectArgs) -> Result<UpgradeStatus, Failure> {
    ask(endpoint, &[b"UPGRADE", b"FINALIZE"])?;
    let deadline = Instant::now() + FINALIZE_TIMEOUT;
    while Instant::now() < deadline {
        let status = status(endpoint)?;
        if status.version >= FeatureVersion::LATEST {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Failure::new(Exit::NoQuorum, anyhow!("{PENDING}")))
}

fn status(endpoint: &ConnectArgs) -> Result<UpgradeStatus, Failure> {
    let json = ask(endpoint, &[b"UPGRADE", b"STATUS", b"JSON"])?.text();
    serde_json::from_slice(json.as_bytes())
        .map_err(|error| Failure::new(Exit::Failed, anyhow!("cannot read the reply to UPGRADE STATUS: {error}")))
}

fn describe(status: &UpgradeStatus) -> String {
    let nodes: Vec<String> =
        status.nodes.iter().map(|(node, version)| format!("node {node} supports {version}\n")).collect();
    let next = if status.version >= FeatureVersion::LATEST {
        "the cluster is up to date"
    } else if status.request().is_err() {
        "upgrade the remaining nodes one at a time, then run `quorate upgrade finalize`"
    } else if status.target > status.version {
        PENDING
    } else {
        "every node is upgraded; run `quorate upgrade finalize`"
    };
    format!("cluster feature version {}\n{}{next}", status.version, nodes.concat())
}

const PENDING: &str =
    "finalization has started and completes once every core node is up and voting; check `quorate core status`";
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
