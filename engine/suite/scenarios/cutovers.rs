//! Splits and merges.

mod rules;

use quorate_engine::control::balance::Order;
use quorate_engine::ids::EntryId;
use quorate_engine::ids::{GroupId, NodeId, Slot};
use quorate_engine::router::GroupUpdate;
use quorate_engine::slots::slot_of;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{Calls, G, fencing_token, grant, three};

#[test]
fn no_acknowledged_write_is_lost_whenever_a_node_crashes_during_a_split() {
    let mut outcomes = std::collections::BTreeSet::new();
    for (steps, victim) in (0..12).flat_map(|steps| [(steps, NodeId(1)), (steps, NodeId(3))]) {
        let mut cluster = three();
        let writes = [b"a", b"b"].map(|key| cluster.set(key, b"1"));
        cluster.settle();
        writes.into_iter().for_each(|write| cluster.assert_done(write));
        cluster.split(G, Slot(8192));
        (0..steps).for_each(|_| _ = cluster.step());
        cluster.crash(victim);
        for _ in 0..3 {
            cluster.plan();
            cluster.run_for(200);
        }
        for key in [b"a", b"b"] {
            assert_eq!(cluster.read(key), "1", "node {victim} crashed after {steps} steps");
        }
        outcomes.insert(cluster.group_of(slot_of(b"a")) == G);
    }
    assert_eq!(outcomes.len(), 2, "some splits are cancelled and some are not");
}

/// Requests a lease of two seconds, and returns its token.
fn acquire(cluster: &mut Cluster, resource: &[u8], holder: &[u8]) -> Option<EntryId> {
    fencing_token(&cluster.call(grant(resource, holder, 2_000)))
}

#[test]
fn a_merge_of_groups_with_distant_clocks_ends_no_lease_early_and_tokens_grow() {
    for lagging in [1, 2].map(GroupId) {
        let (mut cluster, slow, late) = (three(), NodeId(2), NodeId(3));
        cluster.split(G, Slot(8192));
        cluster.run_for(200);
        cluster.take_over(lagging, slow);
        cluster.run_for(200);
        cluster.stop_clock(Some(slow));
        cluster.run_for(10_000);
        let before = [b"a", b"b"].map(|resource| acquire(&mut cluster, resource, b"first").unwrap());
        cluster.take_over(lagging, NodeId(1));
        cluster.settle();
        cluster.stop_clock(None);
        cluster.run_for(300);

        cluster.pause(late);
        cluster.merge(GroupId(1), GroupId(2));
        cluster.run_for(10);
        assert_eq!(cluster.group_of(Slot(0)), GroupId(1), "the merge waits for the paused member");
        cluster.resume(late);
        cluster.run_for(1_000);
        assert_eq!(cluster.group_of(Slot(0)), GroupId(3));
        assert_eq!([b"a", b"b"].map(|resource| acquire(&mut cluster, resource, b"second")), [None; 2]);
        cluster.run_for(4_000);
        for (resource, before) in [b"a", b"b"].into_iter().zip(before) {
            assert!(acquire(&mut cluster, resource, b"second") > Some(before));
        }
    }
}

#[test]
fn a_core_that_is_restored_from_before_a_cutover_does_not_revive_the_source() {
    let (mut cluster, keys) = (three(), [b"a", b"b"]);
    let before = cluster.core().clone();
    cluster.split(G, Slot(8192));
    cluster.run_for(200);
    let writes = keys.map(|key| cluster.set(key, b"1"));
    cluster.settle();
    writes.into_iter().for_each(|write| cluster.assert_done(write));

    let map = GroupUpdate::of(cluster.core(), cluster.core().config_update(GroupId(1)).unwrap()).map.unwrap();
    cluster.restore_core(&before);
    cluster.order(&Order::Adopt((*map).clone()));
    [1, 2].into_iter().for_each(|group| cluster.accept_loss(GroupId(group), &[1, 2, 3].map(NodeId)));
    cluster.run_for(400);
    for key in keys {
        assert_eq!((&*cluster.read(key), cluster.group_of(slot_of(key)) == G), ("1", false));
    }
    cluster.check();
}
