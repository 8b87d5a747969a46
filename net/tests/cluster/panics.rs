//! A request that panics costs a replica or a process, and never acknowledged data. See `quorate_engine::poison`.
#![cfg(debug_assertions)]

use nix::sys::signal::Signal;

use super::admin::{scrape, wait_until_ready};
use super::daemons::{Cluster, MODES, Shape, until};
use super::operator::{assert_exits, retry_cli, wait_for_log, wait_for_reply};
use super::resp::Reply;

const ALL: [u16; 3] = [1, 2, 3];
/// With two partitions, `{b}` is in the first and `{a}` in the second.
const TAGS: [&str; 2] = ["{b}", "{a}"];

fn three() -> Shape {
    Shape::three().core(&ALL).partitions(2).suspicion("1 s")
}

/// After a crash, a node with a write-ahead log is registered again only after the suspicion timeout.
fn one() -> Shape {
    Shape::one().partitions(2).suspicion("1 s")
}

fn keys(tag: &str) -> Vec<String> {
    (0..100).map(|number| format!("key{number}{tag}")).collect()
}

/// Starts nodes in which the keys of `poison` panic, and writes to both groups.
fn poisoned(shape: &Shape, nodes: &[u16]) -> Cluster {
    let mut cluster = Cluster::launch(shape, &vec![false; nodes.len()]);
    for node in nodes {
        cluster.node_mut(*node).environment.push(("QUORATE_POISON", "1".to_owned()));
        cluster.node_mut(*node).start();
    }
    nodes.iter().for_each(|node| wait_until_ready(&cluster, *node));
    let (keys, mut client) = (TAGS.map(keys).concat(), cluster.connect(1));
    let mut write = || client.pipeline(keys.iter().map(|key| vec!["SET", key, "value"]));
    until("the keys are written", || write().iter().all(|reply| *reply == Reply::ok()).then_some(()));
    cluster
}

fn assert_serves(cluster: &Cluster, node: u16, tag: &str) {
    let (keys, mut client) = (keys(tag), cluster.connect(node));
    wait_for_reply(&mut client, &format!("SET written{tag} 1"), &Reply::ok());
    let mget: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let values = until("the keys are read", || Some(client.ask(&mget)).filter(|it| matches!(it, Reply::Array(_))));
    assert_eq!(values, Reply::Array(vec![Reply::bulk("value"); keys.len()]));
}

fn panic_count(cluster: &Cluster, node: u16) -> usize {
    cluster.node(node).log().matches("replica_panicked").count()
}

/// Stops all nodes, and starts them without the bug.
fn deploy_fix(cluster: &mut Cluster, nodes: &[u16]) {
    nodes.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGTERM));
    nodes.iter().for_each(|node| _ = cluster.node_mut(*node).end());
    for node in nodes {
        cluster.node_mut(*node).environment.clear();
        cluster.node_mut(*node).start();
    }
    nodes.iter().for_each(|node| wait_until_ready(cluster, *node));
}

/// Sends a request that ends the process of a node.
fn crash(cluster: &mut Cluster, node: u16, request: &[&str]) {
    let mut client = cluster.connect(node);
    client.send(request);
    assert!(client.try_receive().is_err());
    assert_exits(cluster, node, "has panicked; start the node again");
}

#[test]
fn a_retry_that_visits_every_leader_stops_no_node_and_loses_no_key() {
    // Repairs are slower than failovers.
    let cluster = poisoned(&three().set_text("replication", "copy_rate", "1 MiB"), &ALL);
    let mut client = cluster.connect(1);
    let large = "x".repeat(200 << 10);
    (0..5).for_each(|number| assert_eq!(client.ask(&["SET", &format!("large{number}{{b}}"), &large]), Reply::ok()));
    until("every node has panicked", || {
        let reply = client.ask(&["SET", "panic:request{b}", "v"]);
        assert!(matches!(reply, Reply::Error(_)), "{reply:?}");
        ALL.into_iter().all(|node| panic_count(&cluster, node) > 0).then_some(())
    });
    ALL.into_iter().for_each(|node| TAGS.into_iter().for_each(|tag| assert_serves(&cluster, node, tag)));
    let is_repaired = |node| cluster.status(node).groups.iter().all(|group| !group.state.starts_with("diverged"));
    until("all are repaired", || ALL.into_iter().all(is_repaired).then_some(()));
    cluster.assert_equal(&ALL);
    assert!(scrape(&cluster.admin(1))["quorate_replica_panics_total"] >= 1.0);
    assert_eq!(cluster.loss_gen_of_a_reply(1), 0);
}

#[test]
fn a_single_node_answers_a_request_or_a_script_that_panics_and_goes_on() {
    let cluster = poisoned(&one(), &[1]);
    let mut client = cluster.connect(1);
    let script = "redis.call('SET', KEYS[1], 'half') pcall(redis.call, 'SET', KEYS[2], 'v') return 1";
    let requests: [(&[&str], &str); 3] = [
        (&["GET", "panic:request{b}"], "UNAVAILABLE group 0 has panicked"),
        (&["SET", "panic:request{b}", "v"], "UNKNOWN group 0 has panicked"),
        (&["EVAL", script, "2", "key1{b}", "panic:script{b}"], "UNKNOWN group 0 has panicked"),
    ];
    // A request that meets a takeover is refused before it runs.
    let mut run =
        |request: &[&str]| until("it runs", || Some(client.ask(request)).filter(|reply| !reply.is_error("NOTLEADER")));
    for (request, error) in requests {
        let reply = run(request);
        assert!(reply.error().starts_with(error), "{reply:?}");
        TAGS.into_iter().for_each(|tag| assert_serves(&cluster, 1, tag));
    }
    assert_eq!(run(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "key1{b}"]), Reply::bulk("value"));
    assert_eq!(panic_count(&cluster, 1), 3);
}

#[test]
fn a_node_does_not_repeat_a_blocking_pop_that_panics() {
    let cluster = poisoned(&three(), &ALL);
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["LPUSH", "panic:script{b}", "x"]), Reply::Int(1));
    let reply = client.ask(&["BLPOP", "panic:script{b}", "0"]);
    assert!(reply.error().contains("has panicked"), "{reply:?}");
    ALL.into_iter().for_each(|node| assert_serves(&cluster, node, "{b}"));
    assert_eq!(ALL.into_iter().map(|node| panic_count(&cluster, node)).sum::<usize>(), 1);
}

#[test]
fn an_entry_that_panics_everywhere_stops_only_its_group_until_the_fix() {
    for mode in MODES {
        let mut cluster = poisoned(&three().durability(mode), &ALL);
        assert!(cluster.connect(1).ask(&["SET", "panic:apply{b}", "v"]).is_error("UNKNOWN"));
        let has_given_up = |node: &u16| cluster.status(*node).groups[0].state.contains("keeps panicking");
        until("two replicas give up", || (ALL.into_iter().filter(has_given_up).count() == 2).then_some(()));
        ALL.into_iter().for_each(|node| assert_serves(&cluster, node, "{a}"));
        deploy_fix(&mut cluster, &ALL);
        TAGS.into_iter().for_each(|tag| assert_serves(&cluster, 2, tag));
        assert_eq!(cluster.connect(2).ask(&["GET", "panic:apply{b}"]), Reply::bulk("v"));
        assert_eq!(cluster.loss_gen_of_a_reply(2), 0);
    }
}

#[test]
fn a_snapshot_of_a_group_that_cannot_be_read_fails() {
    // The cursor must be in the group that panics.
    let cluster = poisoned(&Shape::one().partitions(1), &[1]);
    let mut client = cluster.connect(1);
    let Reply::Array(page) = client.ask(&["FEED.READ", "SNAPSHOT", "COUNT", "1"]) else { panic!("no page") };
    let [_, Reply::Bulk(cursor), ..] = &page[..] else { panic!("{page:?}") };
    assert!(client.ask(&["SET", "panic:apply{b}", "v"]).is_error("UNKNOWN"));
    let reply = client.ask(&["FEED.READ", &String::from_utf8_lossy(cursor)]);
    assert!(matches!(reply, Reply::Error(_)), "{reply:?}");
}

#[test]
fn the_write_ahead_log_of_a_single_node_outlives_an_entry_that_panics() {
    let mut cluster = poisoned(&one().set_text("node", "durability", "sync"), &[1]);
    assert!(cluster.connect(1).ask(&["SET", "panic:apply{b}", "v"]).is_error("UNKNOWN"));
    assert!(cluster.connect(1).ask(&["GET", "panic:apply{b}"]).is_error("DIVERGED"));
    assert_serves(&cluster, 1, "{a}");
    // With the bug it starts too, and loses the same group again.
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start();
    until("it panics again", || (panic_count(&cluster, 1) >= 2).then_some(()));
    assert_serves(&cluster, 1, "{a}");
    deploy_fix(&mut cluster, &[1]);
    TAGS.into_iter().for_each(|tag| assert_serves(&cluster, 1, tag));
    assert_eq!(cluster.connect(1).ask(&["GET", "panic:apply{b}"]), Reply::bulk("v"));
}

#[test]
fn nodes_that_a_request_ends_in_turn_save_their_data_and_need_no_operator() {
    for mode in MODES {
        let mut cluster = poisoned(&three().cpus(&[1, 2, 1]).durability(mode), &ALL);
        ALL.into_iter().for_each(|node| crash(&mut cluster, node, &["GET", "panic:shard"]));
        ALL.into_iter().for_each(|node| cluster.node_mut(node).start());
        ALL.into_iter().for_each(|node| wait_until_ready(&cluster, node));
        TAGS.into_iter().for_each(|tag| assert_serves(&cluster, 3, tag));
        assert_eq!(cluster.loss_gen_of_a_reply(3), 0, "{mode}");
    }
}

#[test]
fn a_panic_in_the_version_vectors_saves_the_groups_without_claiming_to_have_all() {
    let mut cluster = poisoned(&one().in_memory(), &[1]);
    crash(&mut cluster, 1, &["VV.DELTA", "panic:versions", "1"]);
    cluster.node_mut(1).start();
    wait_for_log(&cluster, 1, "quorate core accept-loss --all");
    retry_cli(&cluster, 1, "core accept-loss --all");
    TAGS.into_iter().for_each(|tag| assert_serves(&cluster, 1, tag));
}
