//! Runs the harness, and keeps tests that are sensitive to load apart from the others.
//!
//! The daemon must be beside the harness. Without it tests are skipped, or fail if `CI` is set.

use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use quorate_perf::quorum::{DaemonArgs, find_daemon};
use quorate_perf::system::{Setup, Transport};
use serde_json::Value;

pub(crate) const HARNESS: &str = env!("CARGO_BIN_EXE_quorate-perf");

static MACHINE: RwLock<()> = RwLock::new(());

pub(crate) fn daemon() -> Option<PathBuf> {
    find_daemon(HARNESS.as_ref(), None).map_err(|error| crate::needs::missing(format_args!("{error:#}"))).ok()
}

/// Returns the daemon, for a test whose nodes are all [`steady`].
pub(crate) fn share_machine() -> Option<(RwLockReadGuard<'static, ()>, PathBuf)> {
    daemon().map(|daemon| (MACHINE.read().unwrap_or_else(PoisonError::into_inner), daemon))
}

/// Returns the daemon, once no other test holds the machine.
pub(crate) fn take_machine() -> Option<(RwLockWriteGuard<'static, ()>, PathBuf)> {
    daemon().map(|daemon| (MACHINE.write().unwrap_or_else(PoisonError::into_inner), daemon))
}

/// Returns the harness with these arguments, separated by spaces.
pub(crate) fn harness(arguments: &str) -> Command {
    let mut command = Command::new(HARNESS);
    command.args(arguments.split(' '));
    command
}

/// As [`harness`], with nodes that neither fail over, miss their quorum nor time out because this machine is busy.
pub(crate) fn steady(arguments: &str) -> Command {
    let mut command = harness(arguments);
    command.env("QUORATE_REPLICATION__SUSPICION", "10s").env("QUORATE_REPLICATION__READ_LEASE", "2s");
    command.env("QUORATE_LIMITS__REQUEST_TIMEOUT", "15s");
    command
}

/// Runs a command that must succeed.
pub(crate) fn run(command: &mut Command) -> Output {
    let output = command.output().expect("the harness runs");
    assert!(output.status.success(), "{output:?}");
    output
}

pub(crate) fn json_lines(output: &Output) -> Vec<Value> {
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| serde_json::from_str(line).expect("every line is an object")).collect()
}

/// Runs a command that must succeed, and counts its positive ratios whose `field` has this value.
pub(crate) fn count_ratios(command: &mut Command, field: &str, value: &str) -> usize {
    let lines = json_lines(&run(command));
    lines.iter().filter(|line| line[field] == value && is_positive(&line["ratio"]["median"])).count()
}

pub(crate) fn is_positive(value: &Value) -> bool {
    value.as_f64() > Some(0.0)
}

pub(crate) fn setup(nodes: u16, transport: Transport) -> Setup {
    Setup { harness: HARNESS.into(), value_bytes: 64, window: Some(8), nodes, transport, daemon: DaemonArgs::default() }
}
