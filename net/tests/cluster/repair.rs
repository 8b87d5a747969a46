//! The replicas of a dead node are replaced, and a drain overfills no node.

use nix::sys::signal::Signal;

use crate::daemons::{Cluster, Shape, until};
use crate::operator::{cli, wait_for_reply};
use crate::rebalancing::rows;
use crate::resp::Reply;

const KEYS: usize = 100;

/// Returns the members of each group.
fn members(cluster: &Cluster) -> Vec<Vec<u16>> {
    let groups = rows(cluster, "MAP");
    groups.iter().map(|group| serde_json::from_value(group["members"].clone()).expect("a list")).collect()
}

fn write_all(cluster: &Cluster, value: &str) {
    let mut client = cluster.connect(1);
    (0..KEYS).for_each(|key| wait_for_reply(&mut client, &format!("SET key:{key} {value}"), &Reply::ok()));
}

fn assert_all(cluster: &Cluster, node: u16, value: &str) {
    let mut client = cluster.connect(node);
    (0..KEYS).for_each(|key| wait_for_reply(&mut client, &format!("GET key:{key}"), &Reply::bulk(value)));
}

#[test]
fn a_dead_node_is_replaced_and_may_return_with_its_saved_data() {
    let shape = Shape::five().cpus(&[1; 5]).core(&[1, 2, 3]).small_log();
    let mut cluster = Cluster::start(&shape.set_text("balance", "repair_after", "1 s"));
    write_all(&cluster, "old");
    cluster.node(5).signal(Signal::SIGTERM);
    assert!(cluster.node_mut(5).end().success());
    until("node 5 is replaced", || {
        members(&cluster).iter().all(|nodes| nodes.len() == 3 && !nodes.contains(&5)).then_some(())
    });
    let done = "node 5 is down; it holds no replicas any more";
    for node in 1..=4 {
        until("the status says so", || cli(&cluster, node, "status").1.contains(done).then_some(()));
    }
    until("the log says so", || (1..=3).any(|node| cluster.node(node).log().contains(done)).then_some(()));

    cluster.node_mut(4).kill();
    assert_all(&cluster, 1, "old");
    write_all(&cluster, "new");
    until("node 4 is replaced", || members(&cluster).iter().flatten().all(|node| *node <= 3).then_some(()));

    cluster.node_mut(5).start();
    until("node 5 has groups again", || members(&cluster).iter().any(|nodes| nodes.contains(&5)).then_some(()));
    assert_all(&cluster, 5, "new");
}

#[test]
fn a_drain_that_would_overfill_the_other_nodes_is_refused() {
    let shape = Shape::five().cpus(&[1; 4]).io(&["auto"; 4]).core(&[1, 2, 3]);
    let cluster = Cluster::start(&shape.set_text("node", "memory_max", "32 MiB"));
    // Three quarters of this fit a node, but not all of it.
    let (mut client, value) = (cluster.connect(1), "x".repeat(10_000));
    (0..3_500).for_each(|key| assert_eq!(client.ask(&["SET", &format!("key:{key}"), &value]), Reply::ok()));
    let (code, text) = cli(&cluster, 1, "drain 4 --wait");
    assert!(code == 1 && text.contains(" lacks ") && text.contains("node.memory_max"), "{code}: {text}");
    assert_eq!(members(&cluster).iter().filter(|nodes| nodes.contains(&4)).count(), 12);
    assert_eq!(client.ask(&["SET", "k", "v"]), Reply::ok());
}
