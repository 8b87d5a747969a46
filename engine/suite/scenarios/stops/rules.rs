//! One scenario for each thing that a saved log holds besides the state. `tests/planted.rs` runs each without it.

use quorate_engine::ids::NodeId;
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::wal::{BLOCK_BYTES, WalError};

use crate::support::{Calls, G, config, start};

pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Node 1 leads, and `k` is `old`.
pub(crate) fn three() -> Cluster {
    let mut cluster = start(3, 3, 2, config());
    let write = cluster.set(b"k", b"old");
    cluster.run_for(10);
    cluster.assert_done(write);
    cluster
}

fn stop_and_start(cluster: &mut Cluster, node: NodeId) {
    let stopped = cluster.stop(node);
    cluster.start_from(&stopped).expect("the log is intact");
}

#[test]
pub(crate) fn an_entry_that_was_acknowledged_is_kept_before_it_is_known_to_be_committed() {
    let (mut cluster, [leader, holder, other]) = (three(), NODES);
    let write = cluster.set(b"k", b"new");
    cluster.exchange(leader, holder);
    cluster.assert_done(write);
    [holder, other].into_iter().for_each(|node| cluster.drop_messages(leader, node));
    cluster.crash(leader);
    stop_and_start(&mut cluster, holder);
    cluster.take_over(G, other);
    cluster.run_for(300);
    assert_eq!(cluster.read(b"k"), "new");
}

#[test]
pub(crate) fn a_promise_is_kept() {
    let (mut cluster, [old, sealed, next]) = (three(), NODES);
    [old, sealed].into_iter().for_each(|node| cluster.withhold_updates(node));
    cluster.pause(old);
    cluster.take_over(G, next);
    cluster.run_for(300);
    cluster.write(b"k", b"new");
    cluster.pause(next);
    cluster.drop_messages(next, old);
    stop_and_start(&mut cluster, sealed);
    cluster.resume(old);
    cluster.run_for(10);
    assert_eq!(
        cluster.status(sealed, G).state,
        quorate_engine::GroupState::Following { leader: cluster.core().current(next) }
    );
}

#[test]
pub(crate) fn a_read_lease_that_was_granted_is_waited_for() {
    let (mut cluster, [old, granter, next]) = (three(), NODES);
    cluster.isolate(next);
    cluster.run_for(200);
    assert_eq!(cluster.read(b"k"), "old", "only one member has granted the lease");
    cluster.heal();
    cluster.isolate(old);
    cluster.withhold_updates(old);
    stop_and_start(&mut cluster, granter);
    cluster.take_over(G, next);
    cluster.run_for(10);
    assert_eq!(cluster.record(G).active().leader, old, "it may still answer reads");
    cluster.run_for(200);
    assert_eq!(cluster.record(G).active().leader, next);
}

#[test]
pub(crate) fn damage_inside_a_log_is_not_taken_for_a_torn_tail() {
    let mut cluster = three();
    let mut stopped = cluster.stop(NODES[0]);
    stopped.disk.edit(0, |file| file[BLOCK_BYTES + 100] ^= 1);
    assert!(matches!(cluster.start_from(&stopped), Err(WalError::Damaged(_))));
}
