//! A corrupt replica is detected and repaired from another. With repair disabled, its node stops serving the group.

use super::daemons::{Cluster, Shape, until};
use super::load::Load;
use super::resp::Reply;

/// Enables the commands that corrupt a replica.
fn corruptible() -> Shape {
    Shape::leader_and_followers().set("security", "debug_commands", true)
}

/// A corrupt leader resigns in its next heartbeat, and a short suspicion timeout makes heartbeats frequent.
fn with_frequent_heartbeats() -> Shape {
    corruptible().suspicion("1 s")
}

fn leader(cluster: &Cluster) -> u16 {
    cluster.status(3).groups[0].leader
}

/// Writes keys that are never overwritten.
fn write_keys(cluster: &Cluster) {
    let names: Vec<String> = (0..KEYS).map(|number| format!("key{number}")).collect();
    let replies = cluster.connect(1).pipeline(names.iter().map(|name| vec!["SET", name, "value"]));
    assert!(replies.iter().all(|reply| *reply == Reply::ok()));
}

/// Damages the state of one node.
fn damage(cluster: &Cluster, node: u16, how: &str, key: &str) {
    let held = || cluster.connect(node).ask(&["CACHE.PEEK", key]);
    until("the node has the key", || (held() == Reply::bulk("value")).then_some(()));
    assert_eq!(cluster.connect(node).ask(&["DEBUG", how, key]), Reply::ok());
}

/// Waits for a log line with this event name, and returns it.
fn event(cluster: &Cluster, node: u16, name: &str) -> String {
    until(&format!("node {node} logs {name}"), || {
        cluster.node(node).log().lines().find(|line| line.contains(name)).map(str::to_owned)
    })
}

fn assert_not_logged(cluster: &Cluster, nodes: &[u16], name: &str) {
    for node in nodes {
        let log = cluster.node(*node).log();
        assert!(!log.contains(name), "node {node} logs {name}: {log}");
    }
}

/// The scrub finds a flipped byte. A wrongly applied write is found when the next write is acknowledged.
#[test]
fn a_damaged_follower_is_found_and_repaired() {
    for how in ["FLIP", "CORRUPT"] {
        let cluster = Cluster::start(&corruptible());
        write_keys(&cluster);
        damage(&cluster, 2, how, "key77");
        if how == "CORRUPT" {
            assert_eq!(cluster.connect(1).ask(&["SET", "another", "1"]), Reply::ok());
        }
        let line = event(&cluster, 2, "replica_diverged");
        assert!(line.contains("group=0") && line.contains("first=") && line.contains("last="), "{line}");
        event(&cluster, 2, "replica_resynchronised");
        assert_eq!(cluster.connect(2).ask(&["CACHE.PEEK", "key77"]), Reply::bulk("value"));
        cluster.wait_for_member(1, 2);
        cluster.assert_equal(&[1, 2, 3]);
        assert_not_logged(&cluster, &[1, 3], "replica_diverged");
        assert_not_logged(&cluster, &[1, 2, 3], "manual_intervention_required");
    }
}

#[test]
fn a_damaged_leader_is_replaced_and_no_acknowledged_write_is_lost() {
    let cluster = Cluster::start(&with_frequent_heartbeats());
    write_keys(&cluster);
    let damaged = leader(&cluster);
    let load = Load::start(cluster.client(2), 0);
    load.advance(1_000);
    damage(&cluster, damaged, "FLIP", "key77");
    event(&cluster, damaged, "replica_diverged");
    event(&cluster, damaged, "replica_resynchronised");
    load.advance(1_000);
    let written = load.stop();
    assert!(written.problems.iter().all(|problem| problem.starts_with("Unknown(")), "{:?}", written.problems);
    let successor = leader(&cluster);
    assert_ne!(successor, damaged, "the damaged node still leads");
    cluster.wait_for_member(successor, damaged);
    for node in [1, 2, 3] {
        written.assert_held(&cluster, node);
        assert_eq!(cluster.connect(node).ask(&["CACHE.PEEK", "key77"]), Reply::bulk("value"));
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn without_repair_a_node_does_not_serve_the_group_until_it_is_restarted() {
    for is_led in [true, false] {
        let mut cluster = Cluster::start(&with_frequent_heartbeats().set("replication", "repair", false));
        write_keys(&cluster);
        let leads = leader(&cluster);
        let damaged = if is_led { leads } else { leads % 3 + 1 };
        let sound = damaged % 3 + 1;
        damage(&cluster, damaged, "FLIP", "key77");
        event(&cluster, damaged, "replica_diverged");
        event(&cluster, damaged, "manual_intervention_required");
        for request in [&["GET", "key77"][..], &["SET", "key77", "x"], &["GET", "key1"], &["CACHE.PEEK", "key77"]] {
            let reply = cluster.connect(damaged).ask(request);
            assert!(reply.is_error("DIVERGED"), "{request:?}: {reply:?}");
        }
        let reply = cluster.connect(damaged).ask(&["GET", "key1"]);
        assert!(reply.error().contains("group 0") && reply.error().contains("restart this node"), "{reply:?}");
        // The other nodes keep serving.
        let mut resp = cluster.connect(sound);
        assert_eq!(resp.ask(&["GET", "key77"]), Reply::bulk("value"));
        assert_eq!(resp.ask(&["SET", "key1", "meanwhile"]), Reply::ok());
        assert_not_logged(&cluster, &[damaged], "replica_resynchronised");
        cluster.node_mut(damaged).kill();
        cluster.node_mut(damaged).start();
        let successor = cluster.status(sound).groups[0].leader;
        cluster.wait_for_member(successor, damaged);
        let mut resp = cluster.connect(damaged);
        assert_eq!(resp.ask(&["GET", "key77"]), Reply::bulk("value"));
        assert_eq!(resp.ask(&["GET", "key1"]), Reply::bulk("meanwhile"));
        cluster.assert_equal(&[1, 2, 3]);
    }
}

#[test]
fn debug_commands_are_disabled_by_default() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    assert_eq!(resp.ask(&["SET", "k", "value"]), Reply::ok());
    for how in ["FLIP", "CORRUPT"] {
        assert!(matches!(resp.ask(&["DEBUG", how, "k"]), Reply::Error(_)));
    }
    assert_eq!(resp.ask(&["GET", "k"]), Reply::bulk("value"));
}

const KEYS: usize = 5_000;
