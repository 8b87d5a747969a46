//! What `quorate status` and `quorate partition plan` report about a cluster whose nodes or groups differ.

use quorate::cli::version::{COMMIT, VERSION};
use serde_json::Value;

use super::daemons::{Cluster, Shape, until};
use super::membership::verb;
use super::resp::Reply;

#[test]
fn status_shows_the_mode_of_each_node_and_the_weakest_for_the_cluster() {
    let mut cluster = Cluster::launch(&Shape::three().in_memory().small_log(), &[false, true, false]);
    cluster.node_mut(1).start_with(&["--create", "--durability", "sync"]);
    cluster.node_mut(3).start_with(&["--create", "--durability", "async"]);
    let status = |arguments: &[&str]| {
        until("all nodes answer", || {
            let (code, text) = verb(&cluster, arguments, 1);
            (code == 0 && !text.contains("unreachable")).then_some(text)
        })
    };
    let json: Value = serde_json::from_str(&status(&["status", "--json"])).unwrap();
    assert_eq!(json["durability"], "memory");
    assert_eq!([0, 1, 2].map(|index| &json["nodes"][index]["durability"]), ["sync", "memory", "async"]);
    let text = status(&["status"]);
    let modes: Vec<_> = text.lines().skip(2).take(4).filter_map(|line| line.split_whitespace().nth(5)).collect();
    assert_eq!(modes, ["DURABILITY", "sync", "memory", "async"]);
    assert!(text.contains("durability memory,"), "{text}");
}

#[test]
fn status_and_info_name_the_build_of_each_node() {
    let cluster = Cluster::start(&Shape::three().small_log().patient().cpus(&[2, 1, 1]));
    until("the table names three builds", || {
        (verb(&cluster, &["status"], 1).1.matches(&format!("  {VERSION} ({COMMIT})\n")).count() == 3).then_some(())
    });
    until("the JSON names three builds", || {
        let json: Value = serde_json::from_str(&verb(&cluster, &["status", "--json"], 2).1).ok()?;
        let is_named = |node: &Value| node["version"] == VERSION && node["commit"] == COMMIT;
        (0..3).all(|index| is_named(&json["nodes"][index])).then_some(())
    });
    let info = cluster.connect(1).ask(&["INFO", "server"]);
    assert!(
        super::leases::text(&info).contains(&format!("quorate_version:{VERSION}\r\nquorate_commit:{COMMIT}\r\n")),
        "{info:?}"
    );
}

#[test]
fn the_plan_counts_and_waits_for_groups_that_change_their_quorum() {
    let mut cluster =
        Cluster::start(&Shape::three().small_log().partitions(4).joiners(1).set("balance", "auto", false));
    cluster.node_mut(4).start_with(&[]);
    let configure = |n, w| cluster.connect(1).ask(&["QUORUM", "CONFIG", "N", n, "R", "3", "W", w]);
    let plan = |flag| verb(&cluster, &["partition", "plan", flag], 1).1;
    until("node 4 has joined", || (!plan("--json").contains(r#""planned_count":0"#)).then_some(()));
    until("every node has reported its room", || (crate::rebalancing::rows(&cluster, "LOAD").len() == 4).then_some(()));
    cluster.node(4).pause();
    assert_eq!(configure("4", "3"), Reply::ok());
    assert!(plan("--json").contains(r#""reconfiguring_count":4"#));
    cluster.node(4).resume();
    for (n, w) in [("4", "3"), ("4", "2"), ("3", "2")] {
        assert_eq!(configure(n, w), Reply::ok());
        assert!(plan("--wait").ends_with(" planned\n"));
        assert!(plan("--json").contains(r#""reconfiguring_count":0"#));
    }
}

#[test]
fn refusals_name_the_core_nodes_and_the_backup_command() {
    let cluster = Cluster::start(&Shape::three().small_log().core(&[1]));
    let (_, text) = verb(&cluster, &["core", "replace", "2"], 1);
    assert!(text.ends_with("the core nodes are 1\n"), "{text}");
    assert!(cluster.connect(1).ask(&["BGSAVE"]).error().contains("`quorate backup`"));
}
