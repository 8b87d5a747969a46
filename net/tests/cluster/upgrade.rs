//! Old data and rolling upgrades. `bash .ci/run upgrade` builds the previous release and runs the ignored tests.

mod large_keys;
mod machines;
mod password;
mod records;
mod rolling;
mod stored;

use std::path::PathBuf;

use serde_json::{Value, json};

use super::daemons::{Cluster, Shape, quorate, until};
use super::resp::Reply;
use super::stopping::{ask, start};

const ALL: [u16; 3] = [1, 2, 3];
/// The feature version of this build.
const LATEST: u8 = 7;
/// The feature version of the previous release.
const PREVIOUS: u8 = 6;

/// Returns the binary of the previous release.
pub(crate) fn released() -> PathBuf {
    std::env::var_os("QUORATE_RELEASED").expect("QUORATE_RELEASED names the binary of the previous release").into()
}

/// Runs the command line against a node. Returns its output, or its error output if it fails.
fn cli(cluster: &Cluster, node: u16, args: &[&str]) -> Result<String, String> {
    let output = quorate().args(args).args(["--connect", &cluster.resp(node)]).output().expect("the binary is built");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn status(cluster: &Cluster, node: u16) -> Option<Value> {
    serde_json::from_str(&cli(cluster, node, &["upgrade", "status", "--json"]).ok()?).ok()
}

fn wait_for_version(cluster: &Cluster, node: u16, version: u8) {
    until(&format!("node {node} reports version {version}"), || {
        status(cluster, node).filter(|status| status["version"] == version && status["target"] == version)
    });
}

fn kill_and_start(cluster: &mut Cluster) {
    cluster.kill_together(&ALL);
    start(cluster, &ALL);
    ALL.into_iter().for_each(|node| _ = ask(cluster, node, "DBSIZE"));
}

#[test]
fn a_new_cluster_starts_at_the_latest_version() {
    let cluster = Cluster::start(&Shape::three().core(&[1]));
    let expected = json!({"version": LATEST, "target": LATEST, "nodes": {"1": LATEST, "2": LATEST, "3": LATEST}});
    until("all nodes have the latest version", || status(&cluster, 3).filter(|status| *status == expected));
    assert!(cli(&cluster, 3, &["upgrade", "finalize"]).unwrap().contains("up to date"));
    assert_eq!(cluster.connect(1).ask(&["CORE.GET", "quorate:upgrade"]), Reply::Nil);
}
