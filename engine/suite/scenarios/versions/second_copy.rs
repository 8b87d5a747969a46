//! By default a write waits for a second copy while another replica is reachable, and otherwise goes on alone.

use quorate_engine::output::Token;
use quorate_engine::topology::{Link, Links, Topology};

use super::*;

fn submit(nodes: &mut VersionedCluster, node: NodeId) -> Token {
    nodes.submit(node, Request::delta(KEY, 1, Acknowledge::default()).command())
}

#[track_caller]
fn is_acknowledged(nodes: &mut VersionedCluster, token: Token) -> bool {
    nodes.take_outcome(token).map(|outcome| outcome.expect("no error")).is_some()
}

/// Submits a write, and returns whether it is acknowledged without any message or time.
#[track_caller]
fn is_immediate(nodes: &mut VersionedCluster, node: NodeId) -> bool {
    let token = submit(nodes, node);
    is_acknowledged(nodes, token)
}

/// Lets time pass while the connections stay open and deliver nothing.
fn lose_messages(nodes: &mut VersionedCluster, milliseconds: u64) {
    nodes.cluster().tick(milliseconds);
    nodes.take_parcels();
}

/// Tells node B whether its links to A and to C are up.
fn report_links(nodes: &mut VersionedCluster, [to_a, to_c]: [bool; 2]) {
    let link = |is_up| Link { round_trip: None, is_up };
    let mut topology = Topology::default();
    topology.record(B, Links::from([(A, link(to_a)), (C, link(to_c))]));
    nodes.cluster().engine_mut(B).set_topology(&topology);
}

#[test]
fn an_acknowledged_write_survives_the_loss_of_its_node() {
    let mut nodes = start();
    nodes.call(B, &Request::delta(KEY, 7, Acknowledge::default())).unwrap();
    nodes.restart(B);
    nodes.run_for(1_000);
    drain(&mut nodes);
    assert_eq!(value(&mut nodes, A).as_deref(), Some("7"));
}

/// The leader has never heard of the write, and its origin returns without memory, disk or ring.
#[test]
fn the_second_copy_alone_saves_a_write_that_is_in_no_log() {
    let mut nodes = start();
    nodes.isolate(A);
    nodes.call(B, &Request::delta(KEY, 7, Acknowledge::default())).unwrap();
    assert_eq!([A, C].map(|node| value(&mut nodes, node)), [None, Some("7".into())]);
    nodes.heal();
    nodes.restart(B);
    nodes.run_for(1_000);
    drain(&mut nodes);
    assert!(NODES.iter().all(|node| value(&mut nodes, *node).as_deref() == Some("7")));
}

/// No follower has the log entry of the write when the leader is lost with all that it stores.
#[test]
fn a_leader_waits_for_a_second_copy_that_outlives_it() {
    let mut nodes = start();
    let token = submit(&mut nodes, A);
    assert!(!is_acknowledged(&mut nodes, token));
    gossip(&mut nodes, 1);
    assert!(is_acknowledged(&mut nodes, token));
    nodes.crash(A);
    nodes.cluster().take_over(GROUP, B);
    nodes.run_for(500);
    nodes.restart(A);
    nodes.run_for(100);
    drain(&mut nodes);
    assert!(NODES.iter().all(|node| value(&mut nodes, *node).as_deref() == Some("1")));
}

#[test]
fn any_replica_can_hold_the_second_copy() {
    let mut nodes = start();
    nodes.isolate(A);
    let token = submit(&mut nodes, B);
    assert!(!is_acknowledged(&mut nodes, token));
    gossip(&mut nodes, 1);
    assert!(is_acknowledged(&mut nodes, token));
    assert_eq!(value(&mut nodes, C).as_deref(), Some("1"));
}

#[test]
fn one_copy_and_a_paused_node_do_not_wait() {
    let mut nodes = start();
    let token = nodes.submit(B, Request::delta(KEY, 1, ONE).command());
    assert!(is_acknowledged(&mut nodes, token));
    nodes.call(B, &Request::pause(slots())).unwrap();
    assert!(is_immediate(&mut nodes, B));
}

#[test]
fn a_node_without_a_replica_is_not_awaited() {
    let mut nodes = start();
    nodes.cluster().change_members(GROUP, &[A, B]);
    nodes.run_for(50);
    // C is still connected, but is no replica any more.
    nodes.crash(B);
    assert!(is_immediate(&mut nodes, A));
}

#[test]
fn a_node_goes_on_alone_when_its_connections_close() {
    let mut nodes = start();
    let token = submit(&mut nodes, B);
    lose_messages(&mut nodes, 100);
    assert!(!is_acknowledged(&mut nodes, token));
    nodes.isolate(B);
    lose_messages(&mut nodes, 100);
    assert!(is_acknowledged(&mut nodes, token));
    assert!(is_immediate(&mut nodes, B));

    lose_messages(&mut nodes, 1_000);
    nodes.heal();
    let token = submit(&mut nodes, B);
    assert!(!is_acknowledged(&mut nodes, token), "the time without peers does not count against them");
    drain(&mut nodes);
    assert!(is_acknowledged(&mut nodes, token));
    assert_eq!(value(&mut nodes, A).as_deref(), Some("3"));
}

#[test]
fn a_node_goes_on_alone_when_its_last_link_is_down() {
    let mut nodes = start();
    let token = submit(&mut nodes, B);
    report_links(&mut nodes, [false, true]);
    lose_messages(&mut nodes, 100);
    assert!(!is_acknowledged(&mut nodes, token));
    report_links(&mut nodes, [false, false]);
    lose_messages(&mut nodes, 100);
    assert!(is_acknowledged(&mut nodes, token));
    assert!(is_immediate(&mut nodes, B));
    report_links(&mut nodes, [true, false]);
    assert!(!is_immediate(&mut nodes, B));
}

#[test]
fn peers_that_take_nothing_delay_only_the_first_write() {
    let mut nodes = start();
    let token = submit(&mut nodes, B);
    lose_messages(&mut nodes, 200);
    assert!(!is_acknowledged(&mut nodes, token));
    lose_messages(&mut nodes, 100);
    assert!(is_acknowledged(&mut nodes, token));
    assert!(is_immediate(&mut nodes, B));

    for _ in 0..2 {
        gossip(&mut nodes, 1);
    }
    assert!(!is_immediate(&mut nodes, B), "the peers have caught up");
}

#[test]
fn a_write_that_has_no_room_to_wait_is_refused_unless_the_node_is_alone() {
    let mut nodes = VersionedCluster::start(3, 1, Config { waiters_max: 8, ..config() });
    (0..8).for_each(|_| assert!(!is_immediate(&mut nodes, B)));
    let refused = nodes.call(B, &Request::delta(KEY, 1, Acknowledge::default()));
    assert!(matches!(refused, Err(Error::Limit(Refusal::Overload { .. }))), "{refused:?}");
    nodes.isolate(B);
    assert!(is_immediate(&mut nodes, B));
    assert_eq!(value(&mut nodes, B).as_deref(), Some("9"));
}
