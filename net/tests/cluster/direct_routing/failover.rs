//! The native client leaves a node that the cluster has failed over, without waiting for a timeout.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::time::Duration;

use quorate::client::blocking::{Client, RequestError};
use quorate::client::{ClientOptions, Submission, UnknownCause};
use quorate::report::GroupEntry;
use quorate_engine::machine::command::{Command, Op};

use crate::daemons::{Cluster, Shape, until};
use crate::relays::Network;

fn shape() -> Shape {
    Shape::leader_and_followers().suspicion("1 s").patient()
}

fn options(cluster: &Cluster, nodes: [u16; 3]) -> ClientOptions {
    ClientOptions { addresses: nodes.map(|node| cluster.native(node)).to_vec(), ..cluster.client(1) }
}

fn node_of(client: &Client) -> u16 {
    client.polling().cluster().unwrap().node.0
}

/// Connects to the first of `nodes`, which can lose the race on a busy machine, and writes once.
fn connect(cluster: &Cluster, nodes: [u16; 3]) -> Client {
    until("the first address serves", || {
        let mut client = Client::connect(options(cluster, nodes)).ok()?;
        (client.set(b"k", b"first").is_ok() && node_of(&client) == nodes[0]).then_some(client)
    })
}

/// Waits until any node can fail. A busy machine may have moved the leader.
fn wait_for_members(cluster: &Cluster) {
    let is_whole = |group: &GroupEntry| {
        group.state == "serving" && group.members.len() == 3 && group.lost.is_empty() && group.catching_up.is_empty()
    };
    until("all nodes are members", || {
        (1..=3).filter_map(|node| cluster.try_status(node)).find(|report| report.groups.iter().any(is_whole))
    });
}

#[tokio::test]
async fn a_frozen_leader_at_the_first_address_is_left_before_any_timeout() {
    let cluster = Cluster::start(&shape());
    let [mut writer, mut reader] = [(); 2].map(|()| connect(&cluster, [1, 2, 3]));
    let counter = quorate::client::tokio::Client::connect(options(&cluster, [1, 2, 3])).await.unwrap();
    assert_eq!(counter.incr(b"count", 1).await, Ok(1));

    wait_for_members(&cluster);
    cluster.node(1).pause();
    assert_eq!(writer.set(b"other", b"x"), Err(RequestError::Unknown(UnknownCause::ConnectionLost)));
    assert_eq!(counter.incr(b"count", 1).await, Ok(2));
    writer.set(b"k", b"second").unwrap();
    assert_eq!(reader.get(b"k"), Ok(Some(b"second".to_vec())));

    cluster.node(1).resume();
    wait_for_members(&cluster);
    assert_eq!(counter.incr(b"count", 1).await, Ok(3));
}

#[test]
fn a_node_that_answers_but_is_cut_off_from_its_peers_is_left() {
    for isolated in [1, 3] {
        let (cluster, network) = Network::launch(shape().set_text("limits", "request_timeout", "3 s"));
        let mut client = connect(&cluster, [isolated, 2, 4 - isolated]);
        wait_for_members(&cluster);
        network.isolate(&[isolated]);
        until("another node takes the write", || client.set(b"k", b"second").ok());
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_resumed_node_discards_the_unread_write_of_a_client_that_has_left() {
    for frozen in [1, 3] {
        let cluster = Cluster::start(&shape());
        let mut writer = connect(&cluster, [frozen, 2, 4 - frozen]);
        wait_for_members(&cluster);
        cluster.node(frozen).pause();
        let stale = Submission::new(Command { value: b"stale", ..Command::new(Op::Set, b"k") });
        let result = writer.execute_with(&Submission { timeout: Some(Duration::from_secs(3)), ..stale });
        assert!(matches!(result, Err(RequestError::Unknown(_))), "{result:?}");
        until("another node takes the write", || writer.set(b"k", b"later").ok());

        cluster.node(frozen).resume();
        // This write follows whatever the node has forwarded.
        until("the node serves", || Client::connect(cluster.client(frozen)).ok()?.set(b"{k}other", b"x").ok());
        assert_eq!(writer.get(b"k"), Ok(Some(b"later".to_vec())));
    }
}

#[test]
fn a_frozen_follower_is_left_before_any_timeout() {
    let cluster = Cluster::start(&shape());
    let [mut writer, mut reader] = [(); 2].map(|()| connect(&cluster, [3, 1, 2]));
    wait_for_members(&cluster);
    cluster.node(3).pause();
    assert_eq!(reader.get(b"k"), Ok(Some(b"first".to_vec())));
    assert_eq!(writer.set(b"k", b"second"), Err(RequestError::Unknown(UnknownCause::ConnectionLost)));
    until("another node takes the write", || writer.set(b"k", b"second").ok());
}
