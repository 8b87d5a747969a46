//! Quorate itself: real daemons from config files, as a user would start them, and a client at the leader.
//!
//! The cluster has one partition, so one group and one leader, to which the client connects: the same shape as the floor
//! and as the peers, whose writes also pass through one primary or leader. With more partitions a client of one node
//! would measure how its requests are passed on to the leaders of other groups.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::clients::native::NativeDriver;
use crate::clients::resp::{Promise, RespDriver};
use crate::load::Driver;
use crate::systems::nodes::{Link, Nodes, Options};
use crate::systems::system::{KEYS, Running, Setup, Transport};

/// How the daemons are started.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct DaemonArgs {
    /// The daemon's binary [default: quorate beside this program]
    #[arg(long, value_name = "PATH")]
    pub quorate: Option<PathBuf>,
    /// The daemons' transport [default: the daemon's own choice]
    #[arg(long, value_enum)]
    pub io: Option<Io>,
    /// What an idle daemon does [default: the daemon's own choice]
    #[arg(long, value_enum)]
    pub poll: Option<Poll>,
}

/// A transport of the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Io {
    /// io_uring
    Uring,
    /// Non-blocking calls
    Mio,
}

/// An idle policy of the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Poll {
    /// Busy-polls
    Spin,
    /// Spins, yields, then parks
    Adaptive,
    /// Parks at once
    Park,
}

/// The client protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Protocol {
    /// The native protocol, through the client library
    Native,
    /// The Redis protocol
    Resp,
}

/// Finds the daemon's binary: the one that was chosen, or the one beside this program.
///
/// # Errors
/// There is no such file.
pub fn find_daemon(harness: &Path, chosen: Option<&PathBuf>) -> Result<PathBuf> {
    let path = match chosen {
        Some(path) => path.clone(),
        None => harness.with_file_name("quorate"),
    };
    ensure!(path.is_file(), "no daemon at {}: build it with cargo build --release -p quorate", path.display());
    Ok(path)
}

/// Starts the daemons and connects a client to the leader.
///
/// # Errors
/// The binary is missing, or the daemons do not serve in time.
pub fn start(setup: &Setup, protocol: Protocol) -> Result<Running> {
    let daemon = find_daemon(&setup.harness, setup.daemon.quorate.as_ref())?;
    let link = if setup.transport == Transport::Unix { Link::Unix } else { Link::Tcp };
    let (nodes, dir) = (setup.nodes, std::env::temp_dir());
    let options = Options { nodes, core_nodes: nodes, flags: flags(setup), link, dir, ..Options::default() };
    let nodes = Nodes::start_with((&setup.harness, &daemon), options)?;
    let driver: Box<dyn Driver> = match protocol {
        Protocol::Resp => Box::new(RespDriver::connect(&nodes.resp_address(1), 1, &setup.value(), Promise::Reply)?),
        Protocol::Native => {
            let window = setup.window.unwrap_or(OPEN_LOOP_WINDOW);
            Box::new(NativeDriver::with_keys(nodes.native(1), window, setup.value(), KEYS)?)
        }
    };
    let note = format!("{} daemons, write quorum {}, one group", setup.nodes, setup.write_quorum());
    Ok(nodes.into_running(driver, note))
}

/// Returns the flags of `quorate start`.
fn flags(setup: &Setup) -> String {
    let (replicas, quorum) = (setup.nodes, setup.write_quorum());
    let group =
        format!("--set cluster.partitions=1 --set cluster.replicas={replicas} --set cluster.write_quorum={quorum}");
    format!("{group} --set node.cpus=1{}{}", choice("node.io", setup.daemon.io), choice("node.poll", setup.daemon.poll))
}

/// The harness's flags and the daemon's keys name their values alike.
fn choice(key: &str, value: Option<impl ValueEnum>) -> String {
    let value = value.and_then(|value| value.to_possible_value());
    value.map(|value| format!(" --set {key}={}", value.get_name())).unwrap_or_default()
}

/// The native client's window in an open loop: as many requests as a daemon accepts from one connection.
pub(crate) const OPEN_LOOP_WINDOW: u32 = 16_384;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemons_get_one_group_and_only_the_chosen_options() {
        let daemon = DaemonArgs { quorate: None, io: Some(Io::Mio), poll: None };
        let setup = Setup { nodes: 5, daemon, ..Setup::three(Path::new(""), None) };
        let group = "--set cluster.partitions=1 --set cluster.replicas=5 --set cluster.write_quorum=3";
        assert_eq!(flags(&setup), format!("{group} --set node.cpus=1 --set node.io=mio"));
    }
}
