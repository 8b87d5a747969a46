//! Nodes that join with one flag, and a consistent core whose voters change.

use std::process::Output;

use serde_json::Value;

use super::daemons::{Cluster, Shape, quorate, until};
use super::resp::{Reply, Resp};

const KEYS: usize = 200;

fn shape(count: u16) -> Shape {
    Shape::joining(count).partitions(8).suspicion("1 s")
}

pub(crate) fn cli(cluster: &Cluster, node: u16, arguments: &[&str]) -> Output {
    quorate().args(arguments).args(["--connect", &cluster.resp(node)]).output().expect("the binary was built")
}

#[track_caller]
fn run(cluster: &Cluster, node: u16, arguments: &[&str]) -> String {
    let output = cli(cluster, node, arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[track_caller]
fn refusal(cluster: &Cluster, node: u16, arguments: &[&str]) -> String {
    let output = cli(cluster, node, arguments);
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn status(cluster: &Cluster, node: u16) -> Value {
    serde_json::from_slice(&cli(cluster, node, &["status", "--json"]).stdout).unwrap_or_default()
}

/// Waits until a node reports these voters and this tolerance, and all groups serve.
fn wait_for(cluster: &Cluster, node: u16, voters: &[u16], tolerates: u64) {
    until(&format!("node {node} has voters {voters:?} and tolerates {tolerates}"), || {
        let status = status(cluster, node);
        let is_serving = status["groups"].as_array()?.iter().all(|group| group["state"] == "serving");
        (is_serving && status["core_nodes"] == Value::from(voters) && status["tolerates"] == tolerates).then_some(())
    });
}

fn join(cluster: &mut Cluster, node: u16) {
    cluster.node_mut(node).start_with(&[]);
    until(&format!("node {node} has joined"), || {
        cluster.try_status(node)?.nodes.iter().find(|it| it.id == node)?.incarnation
    });
    // A node reports its address to the core before it passes on a client's operation.
    until(&format!("node {node} is listed"), || {
        matches!(cluster.log_in(node).ask(&["CORE.SET", "joined", "yes"]), Reply::Int(_)).then_some(())
    });
}

pub(crate) fn grown(shape: &Shape) -> Cluster {
    let mut cluster = Cluster::start(shape);
    let mut client = cluster.connect(1);
    (0..KEYS).for_each(|key| assert_eq!(client.ask(&["SET", &key.to_string(), "kept"]), Reply::ok()));
    wait_for(&cluster, 1, &[1], 0);
    [2, 3].into_iter().for_each(|node| join(&mut cluster, node));
    (1..=3).for_each(|node| wait_for(&cluster, node, &[1, 2, 3], 1));
    cluster
}

fn assert_keys(cluster: &Cluster, node: u16) {
    let mut client = cluster.connect(node);
    for key in (0..KEYS).map(|key| key.to_string()) {
        let reply = until("the key's group serves", || {
            Some(client.ask(&["GET", &key])).filter(|it| !matches!(it, Reply::Error(_)))
        });
        assert_eq!(reply, Reply::bulk("kept"), "{key}");
    }
}

/// Starts a node that must give up, and returns its log.
fn failed_start(cluster: &mut Cluster, node: u16, arguments: &[&str]) -> String {
    let before = cluster.node(node).log().len();
    cluster.node_mut(node).start_with(arguments);
    assert!(!cluster.node_mut(node).end().success());
    cluster.node(node).log().split_off(before)
}

#[test]
fn a_bare_node_and_two_that_join_survive_the_loss_of_the_first() {
    let mut cluster = grown(&shape(3).set_text("node", "durability", "sync"));
    assert_eq!(cluster.status(3).durability, "sync", "it is inherited");
    let advice = "tolerates 1 node failure (core 1, groups 1); to raise it: add 2 nodes";
    assert!(run(&cluster, 2, &["status"]).contains(advice));
    cluster.node_mut(1).kill();
    wait_for(&cluster, 2, &[1, 2, 3], 0);
    assert!(run(&cluster, 2, &["status"]).contains("to raise it: bring back or replace node 1"));
    assert_keys(&cluster, 3);
    // The same command lines work again, also while the node that they name is down.
    cluster.kill_together(&[2, 3]);
    [3, 2].into_iter().for_each(|node| cluster.node_mut(node).start_with(&[]));
    wait_for(&cluster, 3, &[1, 2, 3], 0);
    cluster.node_mut(1).start_with(&[]);
    wait_for(&cluster, 1, &[1, 2, 3], 1);
    assert_keys(&cluster, 1);
}

#[test]
fn every_founder_can_leave_and_a_node_that_was_away_finds_the_new_core() {
    // Each change of the voters must succeed at once, although it makes their control threads wait for the disk.
    let mut cluster = grown(&shape(5).suspicion("3 s"));
    [4, 5].into_iter().for_each(|node| join(&mut cluster, node));
    run(&cluster, 1, &["drain", "5", "--wait"]);
    cluster.node_mut(5).kill();
    assert!(refusal(&cluster, 4, &["core", "remove", "1"]).contains("quorate core demote 1"));
    until("node 5 is down", || {
        refusal(&cluster, 4, &["core", "promote", "5", "77"]).contains("node 5 is down").then_some(())
    });
    assert!(run(&cluster, 4, &["core", "promote", "4"]).contains("1 2 3 4; 4 survive no more failures than 3"));
    ["1", "2", "3"].into_iter().for_each(|node| _ = run(&cluster, 4, &["core", "demote", node]));
    assert!(refusal(&cluster, 4, &["core", "demote", "4"]).contains("only voter"));
    assert_eq!(cluster.connect(4).ask(&["QUORUM", "CONFIG", "N", "1", "R", "1", "W", "1"]), Reply::ok());
    for node in 1..=3 {
        run(&cluster, 4, &["drain", &node.to_string(), "--wait"]);
        run(&cluster, 4, &["core", "remove", &node.to_string()]);
        cluster.node_mut(node).end();
    }
    cluster.node_mut(5).start_with(&[]);
    wait_for(&cluster, 5, &[4], 0);
    assert_keys(&cluster, 5);
}

#[test]
fn a_voter_that_was_away_while_the_others_were_replaced_votes_again() {
    let mut cluster = grown(&shape(5));
    [4, 5].into_iter().for_each(|node| join(&mut cluster, node));
    cluster.node_mut(3).kill();
    for change in [&["core", "promote", "4", "5"][..], &["core", "demote", "1"], &["core", "demote", "2"]] {
        until("the voters change", || cli(&cluster, 4, change).status.success().then_some(()));
    }
    cluster.kill_together(&[1, 2]);
    cluster.node_mut(3).start_with(&[]);
    until("node 3 knows the voters", || (status(&cluster, 3)["core_nodes"] == Value::from([3, 4, 5])).then_some(()));
    cluster.node_mut(4).kill();
    let mut client = cluster.connect(5);
    until("the core decides", || matches!(client.ask(&["CORE.SET", "k", "v"]), Reply::Int(_)).then_some(()));
}

#[test]
fn a_member_of_a_small_cluster_does_not_pass_for_one_of_a_grown_namesake() {
    let shape = shape(3).set_text("cluster", "id", "namesake");
    let (mut small, other) = (Cluster::start(&shape), grown(&shape));
    join(&mut small, 2);
    small.node_mut(2).kill();
    small.node_mut(2).start_with(&["--join", &other.control(1)]);
    until("it is back in its own cluster", || (small.try_status(2)?.nodes.len() == 2).then_some(()));
    assert!(small.node(2).log().contains("names a node of another cluster of this name"));
}

#[test]
fn a_core_of_one_is_reported_and_can_be_raised() {
    let mut cluster = Cluster::start(&Shape::three().core(&[1]).partitions(8).suspicion("1 s"));
    wait_for(&cluster, 3, &[1], 0);
    assert!(run(&cluster, 3, &["status"]).contains("(core 0, groups 1); to raise it: run `quorate core promote 2 3`"));
    let available = |cluster: &Cluster| format!("{:?}", cluster.connect(3).ask(&["QUORUM", "ADVISE"]));
    let before = available(&cluster);
    assert_eq!(run(&cluster, 3, &["core", "promote", "2", "3"]).trim(), "the voters are now: 1 2 3");
    wait_for(&cluster, 3, &[1, 2, 3], 1);
    assert_ne!(available(&cluster), before);
    for node in [2, 1] {
        cluster.node_mut(node).kill();
        wait_for(&cluster, 3, &[1, 2, 3], 0);
        assert!(refusal(&cluster, 3, &["core", "demote", "3"]).contains("would lose its majority"));
        cluster.node_mut(node).start();
        wait_for(&cluster, 3, &[1, 2, 3], 1);
    }
}

#[test]
fn two_nodes_that_join_at_once_and_die_midway_get_one_id_each() {
    let mut cluster = Cluster::start(&shape(3));
    for _ in 0..2 {
        [2, 3].into_iter().for_each(|node| cluster.node_mut(node).start_with(&[]));
        for node in [2, 3] {
            until("it has begun to join", || {
                cluster.folder().join(format!("data-{node}/cluster.json")).exists().then_some(())
            });
            cluster.node_mut(node).kill();
        }
    }
    [2, 3].into_iter().for_each(|node| cluster.node_mut(node).start_with(&[]));
    until("three nodes are up", || (status(&cluster, 1)["core_nodes"] == Value::from([1, 2, 3])).then_some(()));
    assert_eq!(cluster.status(1).nodes.len(), 3);
}

#[test]
fn a_misconfigured_node_logs_why_and_uses_up_no_id() {
    let mut cluster = Cluster::start(&shape(3).set_text("cluster", "secret", "the-secret-of-this-cluster"));
    let (native, peer) = (cluster.native(1), cluster.control(1));
    for (arguments, text) in [
        (&["--set", "cluster.secret=another-secret-altogether"][..], "check cluster.secret"),
        (&["--cluster-id", "other"], "cluster.id is \"other\" here but"),
        (&["--partitions", "16"], "cluster.partitions is 16 here but 8 in the cluster; remove it"),
        (&["--join", &native], "listen.peer"),
        (&["--join", "nowhere"], "HOST:PORT"),
        (&["--peer", &format!("1@{peer}")], "cannot be combined with [[peers]]"),
    ] {
        let log = failed_start(&mut cluster, 2, arguments);
        assert!(log.contains(text) && !log.contains("altogether"), "{arguments:?}: {log}");
    }
    join(&mut cluster, 2);
    assert!(!cluster.node(1).log().contains("requires cluster.secret"), "asking for its id is no failed handshake");
    cluster.node_mut(2).kill();
    let other = Cluster::start(&shape(1).set_text("cluster", "secret", "the-secret-of-this-cluster"));
    assert!(failed_start(&mut cluster, 2, &["--join", &other.control(1)]).contains("belongs to another cluster"));
    cluster.node(2).lose_disk();
    assert!(failed_start(&mut cluster, 2, &[]).contains("pass --node-id 2 to take its place"));
}

fn wait_until_up(cluster: &Cluster, at: u16, count: usize) {
    until(&format!("node {at} sees {count} nodes"), || {
        (cluster.try_status(at)?.nodes.iter().filter(|node| node.state == "up").count() == count).then_some(())
    });
}

#[test]
fn a_node_joins_only_with_the_password() {
    let mut cluster = Cluster::start(&shape(3).password("the-right-one"));
    let other = ["--set", "security.requirepass=another-one"];
    let log = failed_start(&mut cluster, 2, &other);
    assert!(log.contains("wrong security.requirepass") && !log.contains("another-one"), "{log}");
    assert!(cluster.node(1).log().contains("wrong security.requirepass"));
    assert!(!cluster.folder().join("data-2/cluster.json").exists());
    [2, 3].into_iter().for_each(|node| join(&mut cluster, node));
    let status = || cli(&cluster, 2, &["status", "--password", "the-right-one"]).stdout;
    until("the core has grown", || String::from_utf8_lossy(&status()).contains("(core 1, groups 1)").then_some(()));
    cluster.node_mut(3).kill();
    wait_until_up(&cluster, 1, 2);
    cluster.node_mut(3).start_with(&[]);
    wait_until_up(&cluster, 1, 3);
}

#[test]
fn a_node_that_lists_its_peers_needs_the_current_password_too() {
    let mut cluster = Cluster::start(&Shape::one().core(&[1]).joiners(1).password("the-right-one"));
    cluster.node_mut(2).start_with(&["--set", "security.requirepass=another-one"]);
    until("it is refused", || cluster.node(2).log().contains("check that security.requirepass").then_some(()));
    assert_eq!(cluster.status(1).nodes.len(), 1);
    let mut admin = cluster.connect(1);
    admin.ask(&["AUTH", "the-right-one"]);
    assert_eq!(admin.ask(&["CONFIG", "SET", "requirepass", "another-one"]), Reply::ok());
    until("it is a member", || (admin.try_status()?.nodes.len() == 2).then_some(()));
}

#[test]
fn a_core_leader_proves_the_password_to_a_member_that_was_away_when_it_joined() {
    let mut cluster = Cluster::start(&shape(5).password("the-right-one"));
    let ask = |cluster: &Cluster, node, line: &str| {
        cli(cluster, node, &line.split(' ').chain(["--password", "the-right-one"]).collect::<Vec<_>>())
    };
    let wait_for_voters = |cluster: &Cluster, node, voters: &[u16]| {
        until(&format!("node {node} has voters {voters:?}"), || {
            let status: Value = serde_json::from_slice(&ask(cluster, node, "status --json").stdout).ok()?;
            (status["core_nodes"] == Value::from(voters)).then_some(())
        });
    };
    [2, 3, 4].into_iter().for_each(|node| join(&mut cluster, node));
    wait_for_voters(&cluster, 4, &[1, 2, 3]);
    cluster.node_mut(4).kill();
    join(&mut cluster, 5);
    for line in ["core promote 5", "core demote 1", "core demote 2", "core demote 3"] {
        until(line, || ask(&cluster, 5, line).status.success().then_some(()));
    }
    cluster.kill_together(&[1, 2, 3]);
    cluster.node_mut(4).start_with(&[]);
    wait_for_voters(&cluster, 4, &[5]);
}

#[test]
fn an_optional_secret_admits_a_node_by_the_secret_or_by_the_password() {
    let shape = shape(3).password("the-right-one").set("cluster", "secret_required", false);
    let mut cluster = Cluster::start(&shape.set_text("cluster", "secret", "the-secret-of-this-cluster"));
    let secret = ["--set", "cluster.secret=another-secret-altogether"];
    let password = ["--set", "security.requirepass=another-one"];
    assert!(failed_start(&mut cluster, 2, &[secret, password].concat()).contains("wrong security.requirepass"));
    for (node, arguments) in [(2, secret), (3, password)] {
        cluster.node_mut(node).start_with(&arguments);
        wait_until_up(&cluster, 1, node.into());
    }
}

#[test]
fn nodes_join_over_tls_with_the_ids_of_their_certificates() {
    let mut cluster = Cluster::launch(&shape(2).set_text("tls", "clients", "optional"), &[false; 2]);
    let dir = cluster.folder().join("certs");
    assert!(quorate().args(["cert", "create", "1", "9", "--dir"]).arg(&dir).output().unwrap().status.success());
    for (node, id) in [(1, 1), (2, 9)] {
        let files = [format!("node-{id}.crt"), format!("node-{id}.key"), "ca.crt".to_owned()];
        let names = ["QUORATE_TLS__CERT", "QUORATE_TLS__KEY", "QUORATE_TLS__CA"];
        let paths = files.map(|file| dir.join(file).display().to_string());
        cluster.node_mut(node).environment.extend(names.into_iter().zip(paths));
        cluster.node_mut(node).start_with(&[]);
    }
    until("node 9 is up", || {
        cluster.try_status(1)?.nodes.iter().find(|node| node.id == 9 && node.state == "up").map(drop)
    });
}

#[test]
fn a_core_node_is_replaced_at_a_new_address() {
    let mut cluster = Cluster::start(&Shape::three().partitions(8).suspicion("1 s").joiners(1));
    wait_for(&cluster, 1, &[1, 2, 3], 1);
    cluster.node_mut(3).kill();
    cluster.node(3).lose_disk();
    let [resp, native, peer, admin] = [cluster.resp(4), cluster.native(4), cluster.control(4), cluster.admin(4)];
    let moved = ["--resp", &resp, "--native", &native, "--peer-listen", &peer, "--admin", &admin];
    cluster.node_mut(3).start_with(&moved);
    until("it is replaced", || cli(&cluster, 1, &["core", "replace", "3"]).status.success().then_some(()));
    wait_for(&cluster, 1, &[1, 2, 3], 1);
    assert_eq!(cluster.status(2).nodes[2].address, resp);
    // Their files still have the old address.
    for node in [1, 2] {
        cluster.node_mut(node).kill();
        wait_for(&cluster, 4, &[1, 2, 3], 0);
        cluster.node_mut(node).start();
        wait_for(&cluster, node, &[1, 2, 3], 1);
    }
}

#[test]
fn a_restarted_voter_does_not_count_the_replicas_that_it_has_lost() {
    let mut cluster = Cluster::start(&Shape::three().in_memory().partitions(8).suspicion("1 s"));
    for node in [1, 2, 3] {
        wait_for(&cluster, node, &[1, 2, 3], 1);
        let core = |cluster: &Cluster| -> Option<Value> {
            let Reply::Bulk(json) = Resp::try_connect(&cluster.resp(node))?.ask(&["CORE", "STATUS", "JSON"]) else {
                return None;
            };
            serde_json::from_slice(&json).ok()
        };
        let incarnation = |core: &Value| core["nodes"][usize::from(node) - 1]["incarnation"].as_u64();
        let before = incarnation(&core(&cluster).unwrap());
        cluster.node_mut(node).kill();
        cluster.node_mut(node).start_with(&[]);
        let recovered = until("it tolerates a failure", || core(&cluster).filter(|core| core["tolerates"] == 1));
        assert!(incarnation(&recovered) > before, "{recovered}");
    }
}

#[test]
fn clients_get_the_advertised_name() {
    let cluster = grown(&shape(3).set_text("listen", "advertise", "localhost"));
    let Reply::Bulk(nodes) = cluster.connect(2).ask(&["CLUSTER", "NODES"]) else { panic!("no text") };
    let nodes = String::from_utf8(nodes).unwrap();
    assert!(nodes.lines().count() == 6 && nodes.lines().all(|line| line.contains(" localhost:")), "{nodes}");
}
