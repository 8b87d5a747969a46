//! One password for the whole cluster, which also keeps out other daemons.

use nix::sys::signal::Signal;

use super::admin::wait_until_ready;
use super::daemons::{Cluster, Shape, until};
use super::operator::wait_for_log;
use super::resp::{Reply, Resp};

/// What a node logs when another offers no proof.
pub(crate) const UNPROVED: &str = "has not proved the cluster's password";

/// Sets the configured password of a node for its next start. An empty one is none.
fn configure(cluster: &mut Cluster, node: u16, password: &str) {
    let variable = (!password.is_empty()).then(|| ("QUORATE_SECURITY__REQUIREPASS", password.to_owned()));
    cluster.node_mut(node).environment = Vec::from_iter(variable);
}

/// Starts `count` nodes, and stores a key.
fn start(shape: Shape, count: u16, password: &str) -> Cluster {
    let mut cluster = Cluster::launch(&shape.partitions(4).suspicion("1 s"), &vec![false; count.into()]);
    for node in 1..=count {
        configure(&mut cluster, node, password);
        cluster.node_mut(node).start();
    }
    (1..=count).for_each(|node| wait_until_ready(&cluster, node));
    until("it is stored", || (log_in(&cluster, 1, password)?.ask(&["SET", "k", "v"]) == Reply::ok()).then_some(()));
    cluster
}

fn restart(cluster: &mut Cluster, node: u16, password: &str) {
    cluster.node(node).signal(Signal::SIGTERM);
    assert!(cluster.node_mut(node).end().success());
    configure(cluster, node, password);
    cluster.node_mut(node).start();
    wait_until_ready(cluster, node);
}

fn log_in(cluster: &Cluster, node: u16, password: &str) -> Option<Resp> {
    let mut resp = Resp::try_connect(&cluster.resp(node))?;
    (password.is_empty() || resp.ask(&["AUTH", password]) == Reply::ok()).then_some(resp)
}

/// Waits until these nodes serve the key with `password`, and checks that they take no other.
fn wait_for_password(cluster: &Cluster, nodes: &[u16], password: &str) {
    for &node in nodes {
        until(&format!("node {node} serves with {password:?}"), || {
            let is_open = !Resp::try_connect(&cluster.resp(node))?.ask(&["PING"]).is_error("NOAUTH");
            let value = log_in(cluster, node, password)?.ask(&["GET", "k"]);
            (is_open == password.is_empty() && value == Reply::bulk("v")).then_some(())
        });
        for other in ["first", "second", "third"].into_iter().filter(|other| *other != password) {
            assert!(log_in(cluster, node, other).is_none(), "node {node} takes {other}");
        }
    }
}

fn set_password(cluster: &Cluster, node: u16, [old, new]: [&str; 2]) {
    let mut admin = log_in(cluster, node, old).expect("it is the password");
    assert_eq!(admin.ask(&["CONFIG", "SET", "requirepass", new]), Reply::ok());
}

/// Starts a node with an empty directory and another password, or none. Checks that it is refused and has not become a member.
fn assert_refused(cluster: &mut Cluster, node: u16, [given, current]: [&str; 2]) {
    let incarnation = |cluster: &Cluster| {
        let status = until("a status", || log_in(cluster, 1, current)?.try_status());
        status.nodes.iter().find(|known| known.id == node).and_then(|known| known.incarnation)
    };
    let (before, log_start) = (incarnation(cluster), cluster.node(node).log().len());
    configure(cluster, node, given);
    cluster.node_mut(node).start_with(&[]);
    let refusal = if given.is_empty() { "set their current password" } else { "the cluster's current password" };
    let log = until("it is refused or admitted", || {
        let log = cluster.node(node).log().split_off(log_start);
        (log.contains(refusal) || log.contains("registered with")).then_some(log)
    });
    assert!(!log.contains("registered with"), "{log}");
    let status = until("its status", || log_in(cluster, node, given)?.try_status());
    assert!(status.nodes.iter().all(|known| known.incarnation.is_none()), "{status:?}");
    assert!(incarnation(cluster) <= before);
    assert!(!cluster.folder().join(format!("data-{node}/keyring.json")).exists());
    cluster.node_mut(node).kill();
}

#[test]
fn a_daemon_without_the_password_cannot_take_the_place_of_a_node() {
    // A voter, a member outside the core, and an id that the cluster does not know.
    let shape = Shape::five().cpus(&[1; 4]).core(&[1, 2, 3]).joiners(1);
    let mut cluster = Cluster::launch(&shape.partitions(4).suspicion("1 s"), &[false; 5]);
    for node in 1..=4 {
        configure(&mut cluster, node, "first");
        cluster.node_mut(node).start();
    }
    (1..=4).for_each(|node| wait_until_ready(&cluster, node));
    until("it is stored", || (log_in(&cluster, 1, "first")?.ask(&["SET", "k", "v"]) == Reply::ok()).then_some(()));
    for node in [4, 3] {
        cluster.node(node).signal(Signal::SIGTERM);
        assert!(cluster.node_mut(node).end().success());
        cluster.node(node).lose_disk();
        ["", "second"].into_iter().for_each(|given| assert_refused(&mut cluster, node, [given, "first"]));
        if node == 4 {
            configure(&mut cluster, 4, "first");
            cluster.node_mut(4).start_with(&[]);
            wait_until_ready(&cluster, 4);
        }
    }
    assert_refused(&mut cluster, 5, ["", "first"]);
    wait_for_password(&cluster, &[1, 2, 4], "first");
}

#[test]
fn the_ports_for_replication_refuse_a_daemon_without_the_password() {
    let cluster = start(Shape::one(), 1, "first");
    // A node that is told to join there greets them as it would greet a control listener.
    let mut other = Cluster::launch(&Shape::joining(1), &[false]);
    other.node_mut(1).start_with(&["--join", &cluster.peer_of_cpu(1, 0)]);
    assert!(!other.node_mut(1).end().success());
    assert!(other.node(1).log().contains("set their current password"), "{}", other.node(1).log());
    wait_for_log(&cluster, 1, UNPROVED);
}

#[test]
fn a_node_with_a_password_does_not_join_a_cluster_without_one() {
    let mut cluster = Cluster::start(&Shape::joining(2));
    configure(&mut cluster, 2, "first");
    cluster.node_mut(2).start_with(&[]);
    wait_for_log(&cluster, 2, "or none if it has none");
    assert!(!cluster.node_mut(2).end().success());
    assert_eq!(cluster.status(1).nodes.len(), 1);
}

#[test]
fn a_password_that_a_client_sets_holds_on_all_nodes_until_a_configuration_changes() {
    let mut cluster = start(Shape::three().core(&[1]).set_text("node", "durability", "sync"), 3, "first");
    set_password(&cluster, 2, ["first", "second"]);
    assert!((1..=3).all(|node| log_in(&cluster, node, "first").is_none()));
    let mut admin = log_in(&cluster, 3, "second").unwrap();
    assert!(admin.ask(&["CONFIG", "SET", "slowlog-max-len", "7", "requirepass", "third"]).is_error("ERR"));
    assert_eq!(admin.ask(&["CORE.GET", "quorate:password"]), Reply::Nil);

    // Node 3 misses the next change, and node 2 starts without the core.
    cluster.node_mut(3).kill();
    set_password(&cluster, 1, ["second", "third"]);
    cluster.kill_together(&[1, 2]);
    cluster.node_mut(2).start();
    until("it has kept the password", || log_in(&cluster, 2, "third"));
    assert!(log_in(&cluster, 2, "first").is_none());
    [1, 3].into_iter().for_each(|node| cluster.node_mut(node).start());
    wait_for_password(&cluster, &[1, 2, 3], "third");

    cluster.node_mut(3).kill();
    cluster.node(3).lose_disk();
    assert_refused(&mut cluster, 3, ["first", "third"]);
    configure(&mut cluster, 3, "third");
    cluster.node_mut(3).start_with(&[]);
    wait_until_ready(&cluster, 3);
    restart(&mut cluster, 2, "second");
    wait_for_password(&cluster, &[1, 2, 3], "second");
}

#[test]
fn rolling_restarts_turn_the_password_on_change_it_and_turn_it_off() {
    let mut cluster = start(Shape::three(), 3, "");
    for password in ["first", "second"] {
        for node in 1..=3 {
            restart(&mut cluster, node, password);
            wait_for_password(&cluster, &[1, 2, 3], password);
        }
    }
    for (node, in_force) in [(3, "second"), (2, "second"), (1, "")] {
        restart(&mut cluster, node, "");
        wait_for_password(&cluster, &[1, 2, 3], in_force);
    }
}

#[test]
fn a_client_turns_the_password_on_and_off_while_a_member_is_away() {
    let shape = Shape::three().core(&[1]).unix_sockets();
    let mut cluster = start(shape, 3, "");
    for change in [["", "first"], ["first", ""]] {
        cluster.node_mut(3).kill();
        set_password(&cluster, 2, change);
        cluster.node_mut(3).start();
        wait_until_ready(&cluster, 3);
        wait_for_password(&cluster, &[1, 2, 3], change[1]);
    }
}

#[test]
fn only_default_sees_the_digest_with_which_nodes_prove_the_password() {
    let cluster = start(Shape::one(), 1, "first");
    let mut client = log_in(&cluster, 1, "first").expect("it is the password");
    assert_eq!(client.ask_line("ACL SETUSER auditor on nopass +acl|list +acl|getuser"), Reply::ok());
    let digest = quorate_resp::session::Password::new(b"first").to_hex();
    let shows_digest = |client: &mut Resp| {
        ["ACL LIST", "ACL GETUSER default"]
            .map(|line| crate::transactions::show(&client.ask_line(line)).contains(&digest))
    };
    assert_eq!(shows_digest(&mut client), [true; 2]);
    assert_eq!(client.ask_line("AUTH auditor any"), Reply::ok());
    assert_eq!(shows_digest(&mut client), [false; 2]);
}
