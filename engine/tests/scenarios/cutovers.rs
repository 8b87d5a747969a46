//! Splits and merges. `tests/planted.rs` runs the stories of `rules` without each rule.

mod rules;

use quorate_engine::ids::{NodeId, Slot};
use quorate_engine::slots::slot_of;
use rules::{G, three};

#[test]
fn a_successor_waits_for_the_readers_of_its_source() {
    rules::a_successor_waits_for_the_readers_of_its_source();
}

#[test]
fn a_merge_keeps_the_time_that_keys_have_left() {
    rules::a_merge_keeps_the_time_that_keys_have_left();
}

#[test]
fn a_cutover_waits_for_every_member() {
    rules::a_cutover_waits_for_every_member();
}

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
            let read = cluster.get(key);
            cluster.settle();
            assert_eq!(cluster.told(read), "1", "node {victim} crashed after {steps} steps");
        }
        outcomes.insert(cluster.group_of(slot_of(b"a")) == G);
    }
    assert_eq!(outcomes.len(), 2, "some splits are cancelled and some are not");
}
