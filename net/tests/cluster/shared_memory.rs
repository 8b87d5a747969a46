//! Nodes and clients of one machine that talk through shared memory.

use quorate::client::blocking::Client;
use quorate::client::{ClientOptions, ConnectError};
use quorate::wire::RejectCode;

use crate::admin::scrape;
use crate::daemons::{Cluster, Shape, until};
use crate::load::Load;

fn shared(shape: Shape) -> Shape {
    shape.unix_sockets().set("listen", "shared_memory", true)
}

fn options(cluster: &Cluster, node: u16) -> ClientOptions {
    ClientOptions { addresses: vec![cluster.shared_memory(node)], ..cluster.client(node) }
}

/// Counts the connections through shared memory that a node has.
fn mappings(cluster: &Cluster, node: u16) -> usize {
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", cluster.node(node).pid())).expect("it runs");
    maps.matches("memfd:quorate").count()
}

#[test]
fn a_killed_node_is_a_closed_connection_and_returns_with_or_without_shared_memory() {
    let mut cluster =
        Cluster::start(&shared(Shape::leader_and_followers().io(&["auto", "mio", "mio"]).cpus(&[2, 2, 1])));
    until("the leader has a ring to each follower", || (mappings(&cluster, 1) >= 2).then_some(()));
    let (load, large) = (Load::start(options(&cluster, 1), 2000), vec![7; 1 << 20]);
    let mut client = Client::connect(options(&cluster, 2)).unwrap();
    client.set(b"large", &large).unwrap();
    assert!(client.get(b"large").unwrap() == Some(large));
    for (flags, has_rings) in [(&[][..], true), (&["--set", "listen.shared_memory=false"], false)] {
        load.advance(300);
        cluster.node_mut(3).kill();
        load.advance(300);
        cluster.node_mut(3).start_with(flags);
        until("it follows again", || (cluster.try_status(3)?.groups.first()?.keys > 0).then_some(()));
        cluster.wait_for_member(1, 3);
        assert_eq!(mappings(&cluster, 3) > 0, has_rings);
    }
    let written = load.stop();
    assert_eq!(written.problems, [""; 0]);
    cluster.assert_equal(&[1, 2, 3]);
    written.assert_held(&cluster, 2);
}

#[test]
fn a_client_finds_each_leader_and_another_node_after_a_crash() {
    let mut cluster = Cluster::start(&shared(Shape::five().core(&[1, 2, 3])));
    let before = [1, 2, 3, 4, 5].map(|node| mappings(&cluster, node));
    let addresses = [5, 1].map(|node| cluster.shared_memory(node)).to_vec();
    let mut client = Client::connect(ClientOptions { addresses, ..cluster.client(5) }).unwrap();
    let keys = || (0..200).map(|number| format!("key:{number}").into_bytes());
    until("it has a ring to every node", || {
        keys().for_each(|key| _ = client.set(&key, &key).unwrap());
        (1..).zip(before).all(|(node, before)| mappings(&cluster, node) > before).then_some(())
    });
    cluster.node_mut(5).kill();
    keys().for_each(|key| assert_eq!(until("it is read", || client.get(&key).ok()), Some(key)));
}

#[test]
fn passwords_and_the_cluster_secret_apply() {
    let shape = Shape::three().password("the password").set_text("cluster", "secret", "a secret of sufficient length");
    let cluster = Cluster::start(&shared(shape));
    until("the leader has a ring to each follower", || (mappings(&cluster, 1) >= 2).then_some(()));
    let connect = |password: &str| Client::connect(ClientOptions { password: password.into(), ..options(&cluster, 2) });
    assert!(matches!(connect("wrong"), Err(ConnectError::Rejected { code: RejectCode::WrongPassword, .. })));
    connect("the password").unwrap().set(b"key", b"value").unwrap();
}

#[test]
fn an_idle_node_parks_and_frees_the_ring_of_a_client_that_has_gone() {
    let cluster = Cluster::start(&shared(Shape::one()));
    let mut client = Client::connect(options(&cluster, 1)).unwrap();
    let turns =
        || scrape(&cluster.admin(1)).iter().filter(|(name, _)| name.contains("turns")).map(|(_, it)| it).sum::<f64>();
    for _ in 0..3 {
        client.set(b"key", b"value").unwrap();
        // A node that polls makes thousands of turns during a scrape.
        until("it parks", || (1.0..50.0).contains(&-(turns() - turns())).then_some(()));
    }
    assert_eq!(mappings(&cluster, 1), 1);
    drop(client);
    until("it is unmapped", || (mappings(&cluster, 1) == 0).then_some(()));
}
