//! Nodes join a running cluster, are drained and are removed.

use std::fs;

use super::daemons::{Cluster, Shape, quorate, until};
use super::leases::text;
use super::load::Load;
use super::operator::{assert_exits, cli, wait_for_log};
use super::rebalancing::with_long_handovers;
use super::resp::Reply;
use super::stopping::terminate;

/// Three core nodes, and one that joins later.
fn three_and_one() -> Shape {
    Shape::three().partitions(6).core(&[1, 2, 3]).joiners(1)
}

/// Runs a subcommand against one node; returns its exit code and all output.
pub(crate) fn verb(cluster: &Cluster, arguments: &[&str], node: u16) -> (i32, String) {
    let ended =
        quorate().args(arguments).args(["--connect", &cluster.resp(node)]).output().expect("the binary was built");
    let text = [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    (ended.status.code().expect("it was not killed"), text)
}

#[track_caller]
fn assert_cli(cluster: &Cluster, node: u16, line: &str, code: i32, part: &str) {
    let (found, output) = cli(cluster, node, line);
    assert!(found == code && output.contains(part), "{line}: {found} {output}");
}

/// Waits until a node reports that it is a member of `count` groups.
fn wait_for_groups(cluster: &Cluster, node: u16, count: usize) {
    until(&format!("node {node} is a member of {count} groups"), || {
        let report = cluster.try_status(node)?;
        let held = report.groups.iter().filter(|group| group.members.contains(&node));
        (held.filter(|group| ["serving", "following"].contains(&&*group.state)).count() == count).then_some(())
    });
}

#[test]
fn a_node_that_has_joined_takes_the_place_of_one_that_drains() {
    let mut cluster = Cluster::start(&with_long_handovers(three_and_one()));
    cluster.node_mut(4).start_with(&[]);
    until("it is registered, and known to all", || {
        let knows = |node: u16| {
            let report = cluster.try_status(node)?;
            report.nodes.iter().any(|known| known.id == 4 && known.state == "up").then_some(())
        };
        (1..=4).all(|node| knows(node).is_some()).then_some(())
    });
    let load = Load::start(cluster.client(4), 100);
    load.advance(500);
    assert_cli(&cluster, 4, "drain 3 --wait", 0, "node 3 is drained");
    load.advance(500);
    wait_for_groups(&cluster, 4, 6);
    let led: Vec<u16> = cluster.status(4).groups.iter().map(|group| group.leader).collect();
    assert!(!led.contains(&3), "{led:?}");
    terminate(&mut cluster, &[3]);
    load.advance(500);
    let written = load.stop();
    assert!(written.problems.is_empty(), "{:?}", written.problems);
    written.assert_held(&cluster, 1);
    cluster.assert_equal(&[1, 2, 4]);
    assert_cli(&cluster, 1, "core remove 3", 1, "node 3 belongs to the consistent core and cannot be removed");
    // After a restart it stays empty, because every group has three replicas without it.
    cluster.node_mut(3).start();
    until("it is up", || cluster.try_status(3).filter(|report| report.nodes.len() == 4));
    wait_for_groups(&cluster, 3, 0);
}

#[test]
fn a_removed_node_exits_and_its_id_is_not_reused() {
    let mut cluster = Cluster::start(&three_and_one());
    cluster.node_mut(4).start_with(&[]);
    until("it is registered", || cluster.status(1).nodes.iter().any(|node| node.id == 4).then_some(()));
    verb(&cluster, &["drain", "3", "--wait"], 1);
    wait_for_groups(&cluster, 4, 6);
    assert_cli(&cluster, 1, "core remove 4", 1, "node 4 holds 6 groups; run `quorate drain 4 --wait` first");
    // Two replicas still form a write quorum; one does not.
    assert_cli(&cluster, 1, "drain 4 --wait", 0, "node 4 is drained");
    assert_cli(&cluster, 1, "drain 2", 4, "would have too few live nodes");
    assert_eq!(cli(&cluster, 1, "core remove 4"), (0, "node 4 was removed from the cluster\n".to_owned()));
    assert_exits(&mut cluster, 4, "this node was removed from the cluster and its id cannot be reused");
    until("it is forgotten", || cluster.status(1).nodes.iter().all(|node| node.id != 4).then_some(()));
    cluster.node_mut(4).start_with(&[]);
    assert_eq!(cluster.node_mut(4).end().code(), Some(1), "its id is retired");
    // Cancelling the drain restores its groups.
    assert_cli(&cluster, 2, "drain 3 --cancel", 0, "");
    wait_for_groups(&cluster, 3, 6);
    assert_eq!(cluster.connect(3).ask(&["SET", "k", "v"]), Reply::ok());
    let Reply::Array(events) = cluster.connect(2).ask(&["CORE", "EVENTS", "COUNT", "4000", "JSON"]) else {
        panic!("events are a list")
    };
    let events: String = events.iter().map(text).collect();
    for event in ["node_joined", "drain_began", "drained", "drain_ended", "node_removed"] {
        assert!(events.contains(event), "{event} in {events}");
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn nodes_with_different_peer_lists_create_no_cluster() {
    let shape = Shape::three().core(&[1, 2, 3]);
    let mut cluster = Cluster::launch(&shape, &[true, true, false]);
    let config = cluster.folder().join("node-3.toml");
    let listed = fs::read_to_string(&config).expect("a file of our own");
    // The ports of a fourth node are reserved for this cluster, and nothing listens there.
    let listed = format!("{listed}[[peers]]\nid = 9\npeer = \"{}\"\ncore = false\n", cluster.control(4));
    fs::write(&config, listed).expect("a file of our own");
    cluster.node_mut(3).start();
    for node in [1, 3] {
        wait_for_log(&cluster, node, "would create the cluster with other nodes");
    }
    assert!(cluster.connect(1).ask(&["SET", "k", "v"]).is_error("UNAVAILABLE"));
}
