//! A majority of core nodes has lost its disks, and the core is restored from a surviving store.

use super::admin::wait_until_ready;
use super::consistent_core::core_info;
use super::daemons::{Cluster, Shape, until};
use super::operator::{assert_exits, cli, retry_cli, wait_for_change, wait_for_log, wait_for_reply};
use super::resp::Reply;

/// Five nodes that all hold the one group, three of them the core.
fn five() -> Shape {
    // The tests follow the leader, the members and the split of group 0, so it must hold every key.
    let five = Shape::three()
        .in_memory()
        .partitions(1)
        .cpus(&[1; 5])
        .io(&["auto"; 5])
        .set("cluster", "replicas", 5)
        .core(&[1, 2, 3]);
    five.suspicion("1 s")
}

/// Waits until a node has been registered `count` times, over all its starts.
fn wait_for_registration(cluster: &Cluster, node: u16, count: usize) {
    let times = |log: String| log.matches("INFO registered with the consistent core").count();
    until(&format!("node {node} was registered"), || (times(cluster.node(node).log()) >= count).then_some(()));
}

/// Waits until these nodes have applied this value of `k`.
fn wait_for_value(cluster: &Cluster, nodes: &[u16], value: &str) {
    for node in nodes {
        wait_for_change(&mut cluster.connect(*node), "CACHE.PEEK k", &Reply::bulk(value));
    }
}

/// Kills core nodes, sets their disks aside, and starts them empty.
fn lose(cluster: &mut Cluster, nodes: &[u16]) {
    cluster.kill_together(nodes);
    nodes.iter().for_each(|node| cluster.node(*node).shelve_disk());
    for node in nodes {
        cluster.node_mut(*node).start_with(&[]);
    }
}

fn wait_for_restoration(cluster: &Cluster) {
    for node in [1, 2, 3] {
        until("it votes in the restored core", || {
            core_info(cluster, node).contains("core_part:voting\r\ncore_era:1048577").then_some(())
        });
    }
}

/// The restored core keeps the surviving state, and reuses no number.
#[test]
fn a_core_without_a_majority_is_restored_from_the_surviving_node() {
    let mut cluster = Cluster::launch(&five(), &[false; 5]);
    // Node 4 gets the requests that must time out.
    cluster.node_mut(4).environment.push(("QUORATE_LIMITS__REQUEST_TIMEOUT", "1 s".to_owned()));
    (1..=5).for_each(|node| cluster.node_mut(node).start());
    (1..=5).for_each(|node| wait_until_ready(&cluster, node));
    assert_eq!(cluster.connect(1).ask(&["SET", "k", "1"]), Reply::ok());
    wait_for_value(&cluster, &[4, 5], "1");
    assert_eq!(cluster.connect(1).ask(&["CORE.SET", "owner", "a"]), Reply::Int(1));
    let loss_gen = cluster.loss_gen_of_a_reply(4);

    cluster.node_mut(1).kill();
    cluster.node_mut(1).start_with(&["--restore"]);
    assert_exits(&mut cluster, 1, "nothing to restore: a majority of core nodes");
    cluster.node_mut(1).start_with(&[]);
    wait_for_registration(&cluster, 1, 2);
    until("another node leads", || (cluster.status(4).groups[0].leader != 1).then_some(()));

    lose(&mut cluster, &[2, 3]);
    wait_for_log(&cluster, 1, "restart this node with --restore");
    // Probes use a key that is never read: a write with an unknown outcome may be in the log that survives.
    let refused = cluster.connect(4).ask(&["CORE.SET", "probe", "b"]);
    assert!(refused.is_error("UNKNOWN") || refused.is_error("UNAVAILABLE"), "the core has no majority: {refused:?}");
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start_with(&["--restore"]);
    wait_for_restoration(&cluster);
    [(1, 3), (2, 2), (3, 2)].into_iter().for_each(|(node, count)| wait_for_registration(&cluster, node, count));
    until("the group is unavailable", || {
        let refused = cluster.connect(4).ask(&["SET", "probe", "2"]);
        assert!(matches!(refused, Reply::Error(_)), "no loss is accepted yet: {refused:?}");
        ["UNAVAILABLE", "NOQUORUM"].into_iter().any(|code| refused.is_error(code)).then_some(())
    });

    let (code, output) = cli(&cluster, 5, "core accept-loss --all");
    assert!(code == 0 && output.contains("its loss generation is now 1000000000000"), "{code}: {output}");
    // Nodes 4 and 5 still held the value.
    [4, 1].into_iter().for_each(|node| wait_for_reply(&mut cluster.connect(node), "GET k", &Reply::bulk("1")));
    assert!(cluster.loss_gen_of_a_reply(4) > loss_gen);
    assert_eq!(cluster.connect(5).ask(&["SET", "k", "2"]), Reply::ok());
    // The surviving store's key is there, and its next version is new.
    let stored = cluster.connect(5).ask(&["CORE.SET", "owner", "b", "IF", "1"]);
    assert!(matches!(stored, Reply::Int(version) if version > 1_000_000_000_000), "{stored:?}");

    let leader = cluster.status(4).groups[0].leader;
    cluster.node_mut(leader).kill();
    let other = if leader == 4 { 5 } else { 4 };
    wait_for_reply(&mut cluster.connect(other), "SET k 3", &Reply::ok());
    // A replaced disk turns up again.
    let late = if leader == 2 { 3 } else { 2 };
    cluster.node_mut(late).kill();
    cluster.node(late).find_disk();
    cluster.node_mut(late).start_with(&[]);
    assert_exits(&mut cluster, late, "this core store has been replaced");
}

/// Only the nodes that lost their disks have registered node 5.
#[test]
fn an_incarnation_that_the_restored_core_does_not_know_exits() {
    let mut cluster = Cluster::start(&five());
    cluster.node_mut(1).kill();
    cluster.node_mut(5).kill();
    cluster.node_mut(5).start();
    wait_for_registration(&cluster, 5, 2);
    lose(&mut cluster, &[2, 3]);
    cluster.node_mut(1).start_with(&["--restore"]);
    assert_exits(&mut cluster, 5, "this incarnation has been superseded");
    cluster.node_mut(5).start();
    wait_for_registration(&cluster, 5, 3);
}

#[test]
fn a_core_that_is_restored_from_before_a_split_learns_of_it_from_the_nodes() {
    let mut cluster = Cluster::start(&five().set("balance", "auto", false));
    assert_eq!(cluster.connect(4).ask(&["SET", "a", "1"]), Reply::ok());
    cluster.node_mut(1).kill();
    until("node 1 is no member", || (!cluster.try_status(4)?.groups[0].members.contains(&1)).then_some(()));
    retry_cli(&cluster, 4, "drain 1");
    retry_cli(&cluster, 4, "partition split 0 --wait");
    assert_eq!(cluster.connect(4).ask(&["SET", "b", "2"]), Reply::ok());
    wait_for_change(&mut cluster.connect(4), "CACHE.PEEK b", &Reply::bulk("2"));
    lose(&mut cluster, &[2, 3]);
    cluster.node_mut(1).start_with(&["--restore"]);
    wait_for_restoration(&cluster);
    until("the core has adopted the map", || cli(&cluster, 1, "events --json").1.contains("cutover").then_some(()));
    retry_cli(&cluster, 4, "core accept-loss --all");
    for (key, value) in [("a", "1"), ("b", "2")] {
        wait_for_reply(&mut cluster.connect(1), &format!("GET {key}"), &Reply::bulk(value));
    }
    assert_eq!(cluster.status(1).groups.len(), 2);
}
