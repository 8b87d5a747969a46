//! What an operator sees of frozen instances, and how a program drops a version of its machine.

use quorate::machine::Machines;
use quorate::node::{Birth, Node};
use serde_json::Value;

use super::{start, start_three, tally};
use crate::admin::{get, scrape};
use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::leases::{field, text};
use crate::membership::verb;
use crate::resp::Reply;
use crate::stopping::{ask, saved};

fn status(cluster: &Cluster, node: u16) -> Value {
    serde_json::from_str::<Value>(&verb(cluster, &["status", "--json"], node).1).unwrap_or_default()["machines"].clone()
}

fn ready(node: Node) -> Node {
    node.wait_until_ready(DEADLINE).expect("it has the versions that it needs");
    node
}

/// Adds to a tally, once its leader knows the active version.
fn add(cluster: &Cluster, key: &str) -> Reply {
    let call = || ask(cluster, 1, &format!("MACHINE.CALL {key} tally x"));
    until("the machine is active", || Some(call()).filter(|reply| !reply.is_error("NOMACHINE")))
}

/// Activates version 2, and waits until instance `a` has it.
fn activate(cluster: &Cluster) {
    until("all have declared it", || (ask(cluster, 1, "MACHINE ACTIVATE tally 2") == Reply::ok()).then_some(()));
    until("it is upgraded", || (field(&ask(cluster, 1, "MACHINE.INFO a"), "version") == Reply::Int(2)).then_some(()));
}

fn wait_for_oldest(cluster: &Cluster, version: u32) {
    until("the oldest version", || (status(cluster, 1)["oldest_versions"]["tally"] == version).then_some(()));
}

#[test]
fn every_node_shows_frozen_instances_in_status_console_and_metrics() {
    let (cluster, nodes) = start_three(&tally::<1, 1>());
    let in_console = |node| -> Option<u64> {
        let overview: Value = serde_json::from_str(&get(&cluster.admin(node), "/console/overview.json").body).ok()?;
        overview["nodes"].as_array()?.iter().map(|node| node["counters"]["frozen_instances"].as_u64()).sum()
    };
    let keys = ["a", "b", "c", "d"];
    assert_eq!(keys.map(|key| add(&cluster, key)), ["1"; 4].map(Reply::bulk));
    for (command, count) in [("MACHINE.FREEZE", 4_u32), ("MACHINE.RESUME", 0)] {
        assert_eq!(keys.map(|key| ask(&cluster, 1, &format!("{command} {key}"))), [1; 4].map(Reply::Int));
        for node in 1..=3 {
            until("the JSON", || (status(&cluster, node)["frozen"] == count).then_some(()));
            let is_shown = || verb(&cluster, &["status"], node).1.contains("frozen instances: 4;");
            until("the text", || (is_shown() == (count > 0)).then_some(()));
            until("the console", || (in_console(node) == Some(count.into())).then_some(()));
            let metric = || scrape(&cluster.admin(node)).get("quorate_machine_instances_frozen").copied();
            until("the metric", || (metric() == Some(count.into())).then_some(()));
        }
    }
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_write_ahead_log_stops_needing_a_replaced_or_retired_version() {
    let cluster = Cluster::launch(&Shape::one().partitions(4).set_text("node", "durability", "sync"), &[false]);
    let restart = |node: Node, machines| {
        node.stop();
        ready(start(&cluster, 1, machines, Birth::Join))
    };
    let node = ready(start(&cluster, 1, tally::<1, 1>(), Birth::Create));
    // Each is in a group of its own.
    assert_eq!(["a", "b", "c"].map(|key| add(&cluster, key)), ["1"; 3].map(Reply::bulk));
    assert_eq!(["MACHINE.DEL b", "MACHINE.FREEZE c"].map(|line| ask(&cluster, 1, line)), [1; 2].map(Reply::Int));

    let node = restart(node, tally::<1, 2>());
    activate(&cluster);
    wait_for_oldest(&cluster, 1);
    assert_eq!(ask(&cluster, 1, "MACHINE.RESUME c"), Reply::Int(1));
    wait_for_oldest(&cluster, 2);
    assert!(verb(&cluster, &["status"], 1).1.contains("state machine tally needs version 2\n"));

    let node = restart(node, tally::<2, 2>());
    assert_eq!(["a", "b", "c"].map(|key| add(&cluster, key)), ["3", "2", "3"].map(Reply::bulk));
    assert_eq!(ask(&cluster, 1, "MACHINE RETIRE tally"), Reply::ok());
    until("no version is needed", || status(&cluster, 1)["oldest_versions"].as_object()?.is_empty().then_some(()));

    let node = restart(node, Machines::default());
    assert_eq!(ask(&cluster, 1, "MACHINE.DUMP a"), Reply::Bulk(3_u64.to_le_bytes().to_vec()));
    node.stop();
}

#[test]
fn an_empty_node_joins_without_the_version_that_began_the_log() {
    let (cluster, mut nodes) = start_three(&tally::<1, 1>());
    assert_eq!(add(&cluster, "a"), Reply::bulk("1"));
    for id in 1..=3 {
        nodes.remove(0).stop();
        nodes.push(ready(start(&cluster, id, tally::<1, 2>(), Birth::Join)));
    }
    activate(&cluster);
    wait_for_oldest(&cluster, 2);

    nodes.remove(2).stop();
    std::fs::remove_dir_all(saved(&cluster, 3)).unwrap();
    nodes.push(ready(start(&cluster, 3, tally::<2, 2>(), Birth::Join)));
    let running = r#"quorate_machine_instances{machine="tally",version="2"}"#;
    until("it runs the instance", || scrape(&cluster.admin(3)).contains_key(running).then_some(()));
    assert_eq!(text(&field(&ask(&cluster, 3, "MACHINE.INFO a"), "state")), "running");
    assert_eq!(add(&cluster, "a"), Reply::bulk("3"));
    nodes.into_iter().for_each(Node::stop);
}
