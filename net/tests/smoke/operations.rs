//! A write outlives crashes, stops and restores, and reaches new nodes.

use nix::sys::signal::Signal;

use super::daemons::{Cluster, Shape, until};
use super::resp::Reply;
use super::running::quorate;

fn start_with_key(shape: Shape) -> Cluster {
    let cluster = Cluster::start(&shape.small_log().patient());
    assert_eq!(cluster.connect(1).ask_line("SET k kept"), Reply::ok());
    cluster
}

/// Returns the first reply that is not an error, from a node that may be starting.
fn retry(cluster: &Cluster, node: u16, line: &str) -> Reply {
    until(line, || {
        cluster.try_status(node)?;
        Some(cluster.connect(node).ask_line(line)).filter(|reply| !matches!(reply, Reply::Error(_)))
    })
}

#[track_caller]
fn succeed(arguments: &[&str]) {
    let ended = quorate(arguments);
    assert_eq!(ended.code, Some(0), "{ended:?}");
}

#[test]
fn a_write_outlives_its_leader() {
    let mut cluster = start_with_key(Shape::leader_and_followers());
    cluster.node_mut(1).kill();
    assert_eq!(retry(&cluster, 2, "GET k"), Reply::bulk("kept"));
}

#[test]
fn a_clean_stop_saves_the_data() {
    let mut cluster = start_with_key(Shape::one().in_memory());
    cluster.node(1).signal(Signal::SIGTERM);
    assert!(cluster.node_mut(1).end().success());
    cluster.node_mut(1).start();
    assert_eq!(retry(&cluster, 1, "GET k"), Reply::bulk("kept"));
}

#[test]
fn a_write_outlives_a_crash() {
    let mut cluster = start_with_key(Shape::one().suspicion("2 s"));
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start();
    assert_eq!(retry(&cluster, 1, "GET k"), Reply::bulk("kept"));
}

#[test]
fn a_synced_write_outlives_a_crash() {
    let mut cluster = start_with_key(Shape::one().set_text("node", "durability", "sync"));
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start();
    assert_eq!(retry(&cluster, 1, "GET k"), Reply::bulk("kept"));
}

#[test]
fn a_backup_replaces_a_lost_disk() {
    let mut cluster = start_with_key(Shape::one());
    let [backup, config] = ["backup", "node-1.toml"].map(|name| cluster.folder().join(name).display().to_string());
    succeed(&["backup", &backup, "--connect", &cluster.resp(1)]);
    cluster.node_mut(1).kill();
    cluster.node(1).lose_disk();
    succeed(&["restore", &backup, "--config", &config, "--cluster-id", "restored"]);
    cluster.node_mut(1).start_with(&["--create", "--cluster-id", "restored"]);
    assert_eq!(retry(&cluster, 1, "GET k"), Reply::bulk("kept"));
}

#[test]
fn lost_data_is_loaded_from_the_database() {
    // With one partition, the first loss that is accepted is that of the key.
    let mut cluster = start_with_key(Shape::one().partitions(1).set_text("sink", "database", "redb"));
    assert_eq!(retry(&cluster, 1, "SET k stored ACK SINK"), Reply::ok());
    cluster.node_mut(1).kill();
    cluster.node(1).lose_log();
    cluster.node_mut(1).start();
    until("the loss is accepted", || {
        matches!(retry(&cluster, 1, "CORE ACCEPTLOSS ALL"), Reply::Array(losses) if !losses.is_empty()).then_some(())
    });
    until("the key is loaded", || {
        retry(&cluster, 1, "SINK LOAD");
        (cluster.connect(1).ask_line("GET k") == Reply::bulk("stored")).then_some(())
    });
}

#[test]
fn a_node_that_joins_serves_the_existing_keys() {
    let mut cluster = start_with_key(Shape::joining(2));
    cluster.node_mut(2).start_with(&[]);
    assert_eq!(retry(&cluster, 2, "GET k"), Reply::bulk("kept"));
}

#[test]
fn ingest_writes_the_lines_of_its_input() {
    let cluster = Cluster::start(&Shape::one().small_log());
    let file = cluster.folder().join("rows.ndjson");
    std::fs::write(&file, "{\"k\": \"a\", \"n\": 7}\n").unwrap();
    let arguments = ["ingest", "-", "--key", "k", "--value", "n", "--connect", &cluster.native(1)];
    let ended = super::daemons::quorate().args(arguments).stdin(std::fs::File::open(file).unwrap()).output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    assert_eq!(cluster.connect(1).ask_line("GET a"), Reply::bulk("7"));
}
