//! Groups whose members are farther apart than the read lease lasts.

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::router::GroupUpdate;
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::topology::{Link, Topology};
use quorate_engine::wal::Batch;

use crate::support::{A, B, C, Calls, G, config, get, warm};

/// Tells A its round trips to B and C, in milliseconds.
fn measure(cluster: &mut Cluster, round_trips: [u64; 2]) {
    let links = round_trips.map(|ms| Link { round_trip: Some(Duration::from_millis(ms)), is_up: true });
    let mut topology = Topology::default();
    topology.record(A, [B, C].into_iter().zip(links).collect());
    cluster.engine_mut(A).set_topology(&topology);
}

/// Starts a group whose leader is 150 ms from its followers, and has no lease. Returns the reply to a read of `x`.
fn distant() -> (Cluster, String) {
    let mut cluster = warm(config());
    cluster.write(b"x", b"1");
    let value = cluster.read(b"x");
    measure(&mut cluster, [150, 150]);
    cluster.tick(200);
    (cluster, value)
}

/// Exchanges A's messages with a follower in 150 ms.
fn round_trip(cluster: &mut Cluster, follower: NodeId) {
    cluster.end_turn(A);
    cluster.tick(75);
    cluster.deliver_at_once(A, follower);
    cluster.tick(75);
    cluster.deliver_at_once(follower, A);
}

#[test]
fn each_read_takes_one_round_although_the_lease_has_ended_by_then() {
    let (mut cluster, value) = distant();
    for _ in 0..3 {
        let read = cluster.get(b"x");
        assert_eq!(cluster.end(read), None);
        round_trip(&mut cluster, B);
        assert_eq!(cluster.told(read), value);
    }
    cluster.check();
}

#[test]
pub(crate) fn a_late_acknowledgement_confirms_no_read_that_arrived_after_its_lease() {
    let (mut cluster, value) = distant();
    let early = cluster.get(b"x");
    cluster.end_turn(A);
    cluster.deliver_at_once(A, C);
    cluster.pause(A);
    cluster.withhold_updates(A);
    cluster.take_over(G, B);
    cluster.run_for(300);
    cluster.write(b"x", b"2");

    cluster.resume(A);
    let late = cluster.submit_to(A, get(b"x"));
    cluster.deliver_at_once(C, A);
    assert_eq!((cluster.told(early), cluster.end(late)), (value, None));
}

#[test]
fn a_leader_waits_several_round_trips_for_its_quorum() {
    let (mut cluster, _) = distant();
    let first = cluster.set(b"x", b"2");
    for _ in 0..750 {
        cluster.end_turn(A);
        assert!(cluster.unled(A).is_empty());
        cluster.tick(1);
    }
    let second = cluster.set(b"x", b"3");
    cluster.settle();
    cluster.assert_done(first);
    cluster.assert_done(second);
}

#[test]
fn a_successor_gives_the_leader_five_round_trips_to_drain() {
    let mut cluster = warm(config());
    let link = Link { round_trip: Some(Duration::from_millis(150)), is_up: true };
    let mut topology = Topology::default();
    topology.record(B, [(A, link), (C, link)].into_iter().collect());
    cluster.engine_mut(B).set_topology(&topology);
    // A never learns of the handover, so it never yields.
    cluster.withhold_updates(A);
    cluster.withhold_updates(B);
    cluster.take_over(G, B);
    let config = cluster.core().config_update(G).expect("it is formed");
    let (update, now) = (GroupUpdate { is_closing: true, ..GroupUpdate::of(cluster.core(), config) }, cluster.now());
    cluster.engine_mut(B).handle_group_update(now, G, &update).for_each(drop);
    cluster.run_for(840);
    assert_eq!(cluster.record(G).active().leader, A);
    cluster.run_for(500);
    assert_eq!(cluster.record(G).active().leader, B);
}

#[test]
fn a_backup_begins_after_one_round() {
    let (mut cluster, _) = distant();
    let (mut page, now) = (Batch::default(), cluster.now());
    let cursor = cluster.engine_mut(A).read_backup(now, (G, None), &mut page).expect("it waits");
    assert!(cursor.is_some() && page.records().is_empty());
    round_trip(&mut cluster, B);
    let now = cluster.now();
    cluster.engine_mut(A).read_backup(now, (G, cursor.as_deref()), &mut page).expect("it is confirmed");
    assert!(!page.records().is_empty());
}

#[test]
fn a_near_follower_gets_a_write_at_once_even_if_a_far_one_ranks_first() {
    let mut cluster = Cluster::start(3, 1, 3, 2, Config { batch_interval: Duration::from_millis(10), ..config() });
    cluster.settle();
    cluster.write(b"x", b"1");
    cluster.run_for(5);
    measure(&mut cluster, [80, 0]);
    let write = cluster.set(b"x", b"2");
    cluster.exchange(A, C);
    cluster.assert_done(write);
}
