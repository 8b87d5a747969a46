//! Leaders that ask only for the read lease that they need.

use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::wal::Batch;

use crate::support::{A, B, C, Calls, G, config, get};

fn written(adaptive: &[NodeId]) -> Cluster {
    let configs = [A, B, C].map(|node| Config { is_lease_adaptive: adaptive.contains(&node), ..config() });
    let mut cluster = Cluster::start_mixed(configs);
    cluster.run_for(5);
    cluster.write(b"k", b"1");
    cluster.run_for(2);
    cluster
}

/// Closes the leader's connections and replaces it, unknown to it. Returns how many milliseconds that takes.
fn fail_over(cluster: &mut Cluster) -> u64 {
    cluster.isolate(A);
    cluster.withhold_updates(A);
    cluster.take_over(G, B);
    let elapsed = (1..200).find(|_| {
        cluster.run_for(1);
        cluster.record(G).active().leader == B
    });
    elapsed.expect("the takeover ends")
}

fn has_lease(cluster: &mut Cluster) -> bool {
    let read = cluster.submit_to(A, get(b"k"));
    matches!(cluster.end(read), Some(End::Done(..)))
}

#[test]
fn a_group_that_is_no_longer_read_fails_over_without_a_wait() {
    let mut cluster = written(&[A, B, C]);
    assert_eq!(cluster.read(b"k"), "1");
    cluster.run_for(1100);
    cluster.write(b"k", b"2");
    assert!(fail_over(&mut cluster) <= 3);
    assert!(!has_lease(&mut cluster));
}

#[test]
fn a_short_lease_outlives_its_connections() {
    let mut cluster = written(&[A, B, C]);
    assert_eq!(cluster.read(b"k"), "1");
    assert!((15..35).contains(&fail_over(&mut cluster)));
    assert!(!has_lease(&mut cluster));
}

#[test]
fn a_short_lease_is_renewed_while_reads_come_and_then_lapses() {
    let mut cluster = written(&[A, B, C]);
    assert!(!has_lease(&mut cluster));
    for gap in (1..=7).cycle().take(50) {
        cluster.settle();
        cluster.run_for(gap);
        assert!(has_lease(&mut cluster));
    }
    cluster.run_for(1200);
    assert!(!has_lease(&mut cluster));
}

#[test]
fn a_fixed_lease_on_either_side_is_waited_for_in_full() {
    for adaptive in [&[A][..], &[B, C][..]] {
        let mut cluster = written(adaptive);
        assert_eq!(cluster.read(b"k"), "1");
        assert!(fail_over(&mut cluster) > 90);
        assert!(!has_lease(&mut cluster));
    }
}

#[test]
fn a_reader_lease_rests_on_a_full_lease() {
    let mut cluster = written(&[A, B, C]);
    assert_eq!(cluster.read_at(C, b"k"), None);
    cluster.run_for(40);
    assert_eq!(cluster.read_at(C, b"k").as_deref(), Some("1"));
    assert!(fail_over(&mut cluster) > 50);
}

#[test]
fn a_backup_finds_a_lease_when_its_distant_client_retries() {
    let (mut cluster, mut page) = (written(&[A, B, C]), Batch::default());
    for is_leased in [false, true] {
        let now = cluster.now();
        assert_eq!(cluster.engine_mut(A).read_backup(now, (G, None), &mut page).is_ok(), is_leased);
        cluster.run_for(60);
    }
}
