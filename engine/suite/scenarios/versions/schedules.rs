//! Network partitions, restarts, moves and losses while writes are pending.

use quorate_engine::testing::cluster::End;

use super::*;

fn assert_everywhere(nodes: &mut VersionedCluster, total: &str) {
    drain(nodes);
    for node in NODES {
        assert_eq!(value(nodes, node).as_deref(), Some(total), "node {node}");
    }
}

#[test]
fn a_three_way_partition_heals_pair_by_pair() {
    let mut nodes = start();
    nodes.call(A, &Request::delta(KEY, 100, Acknowledge::Commit)).unwrap();
    drain(&mut nodes);
    for node in NODES {
        nodes.cluster().withhold_updates(node);
        nodes.isolate(node);
    }
    add(&mut nodes, A, 20);
    add(&mut nodes, B, -30);
    let set = nodes.cluster().set(b"k", b"v");
    assert!(matches!(nodes.cluster().end(set), Some(End::Refused(Refusal::NoQuorum { .. }))));
    // The second write reaches the leader only through the third node.
    for (one, two, expected) in [(B, C, ["120", "70", "70"]), (C, A, ["90", "90", "90"])] {
        nodes.connect(one, two);
        for _ in 0..4 {
            gossip(&mut nodes, 2);
        }
        assert_eq!(NODES.map(|node| value(&mut nodes, node).unwrap()), expected);
    }
    nodes.connect(A, B);
    assert_everywhere(&mut nodes, "90");
    assert_eq!(nodes.cluster().published(), [("vv:conflict".into(), "stock:1 2,0,0 1,1,0".into())]);
}

#[test]
fn retirement_waits_for_the_holder_of_a_dead_nodes_write() {
    let mut nodes = start();
    nodes.call(B, &Request::delta(KEY, 100, Acknowledge::Commit)).unwrap();
    drain(&mut nodes);
    nodes.isolate(A);
    nodes.call(B, &Request::delta(KEY, 1, Acknowledge::Copies(2))).unwrap();
    nodes.heal();
    nodes.isolate(C);
    nodes.restart(B);
    nodes.run_for(50);
    add(&mut nodes, B, 10);
    nodes.run_for(1_000);
    assert_eq!((nodes.clock_len(A, KEY), value(&mut nodes, A).as_deref()), (2, Some("110")));
    nodes.heal();
    nodes.run_for(1_000);
    assert_everywhere(&mut nodes, "111");
    assert_eq!((nodes.clock_len(A, KEY), vector(&mut nodes, A)), (1, "0,3,0".into()));
}

#[test]
fn a_delete_that_overtakes_its_put_is_not_undone() {
    let mut nodes = start();
    nodes.isolate(B);
    put(&mut nodes, B, "deleted", None);
    let stale = nodes.read(B, KEY);
    nodes.call(C, &Request::delete(KEY, Some(stale.context()), Acknowledge::Commit)).unwrap();
    nodes.run_for(1_000);
    let with_tombstone = nodes.cluster().engine(A).used_bytes();
    nodes.heal();
    nodes.cluster().tick(100);
    let old_batches = nodes.take_parcels();
    assert!(!old_batches.is_empty());
    drain(&mut nodes);
    assert!(NODES.iter().all(|node| siblings(&mut nodes, *node).is_empty()));
    assert!(nodes.cluster().engine(A).used_bytes() < with_tombstone);

    put(&mut nodes, B, "again", None);
    old_batches.iter().for_each(|parcel| nodes.deliver(parcel));
    nodes.call(A, &Request::delete(KEY, Some(stale.context()), ONE)).unwrap();
    assert_everywhere(&mut nodes, "again");
}

#[test]
fn restarts_grow_neither_siblings_nor_clocks() {
    let mut nodes = VersionedCluster::start(3, 1, Config { log_bytes: 1 << 20, value_bytes_max: 1 << 10, ..config() });
    let mut reads = [nodes.read(A, KEY), nodes.read(A, KEY)];
    nodes.call(A, &Request::put(b"{stock:1}old", b"0", None, Acknowledge::Commit)).unwrap();
    let old = nodes.read(A, b"{stock:1}old");
    for round in 0..400 {
        let node = NODES[round % 3];
        let read = &mut reads[round % 2];
        nodes
            .call(node, &Request::put(KEY, round.to_string().as_bytes(), Some(read.context()), Acknowledge::Commit))
            .unwrap();
        *read = nodes.read(node, KEY);
        assert!(read.siblings().len() <= 2, "{read:?}");
        if nodes.cluster().record(GROUP).active().leader == node {
            nodes.cluster().take_over(GROUP, NODES[(round + 2) % 3]);
            nodes.run_for(2);
        }
        nodes.restart(node);
        let replica = nodes.cluster().core().current(node).unwrap();
        while !nodes.cluster().record(GROUP).active().counts(replica) {
            nodes.run_for(1);
        }
    }
    nodes.run_for(1_000);
    assert_eq!(siblings(&mut nodes, A), ["399", "398"]);
    assert_eq!(nodes.clock_len(A, KEY), 0, "every writer has been replaced");

    // Contexts from before and after the retirement both cover a retired actor's value.
    let fresh = nodes.read(B, KEY);
    for (key, read) in [(&b"{stock:1}old"[..], &old), (KEY, &fresh)] {
        nodes.call(B, &Request::put(key, b"new", Some(read.context()), Acknowledge::Commit)).unwrap();
        let after = nodes.read(B, key);
        assert_eq!((after.value(), after.conflicts()), (Some(&b"new"[..]), read.conflicts()));
    }
}

#[test]
fn a_replica_that_moves_away_and_back_reuses_no_dot() {
    let config =
        Config { log_bytes: 64 << 10, segment_bytes: 1 << 10, key_bytes_max: 64, value_bytes_max: 512, ..config() };
    let (mut nodes, spare) = (VersionedCluster::start(4, 1, config), NodeId(4));
    nodes.isolate(C);
    add(&mut nodes, C, 1);
    nodes.cluster().change_members(GROUP, &[A, B, spare]);
    nodes.run_for(50);
    assert_eq!(nodes.call(C, &Request::delta(KEY, 1, ONE)), Err(Error::Unavailable));
    nodes.heal();
    drain(&mut nodes);
    assert_eq!(value(&mut nodes, spare).as_deref(), Some("1"));

    // The log wraps, so the returning replica needs a snapshot.
    for _ in 0..300 {
        nodes.cluster().set(b"filler", &[0; 500]);
        nodes.run_for(1);
    }
    add(&mut nodes, B, 10);
    nodes.cluster().change_members(GROUP, &[A, B, C]);
    while nodes.call(C, &Request::delta(KEY, 100, ONE)).is_err() {
        nodes.run_for(1);
    }
    assert_everywhere(&mut nodes, "111");
    assert_eq!(vector(&mut nodes, A), "0,1,2,0");
}

#[test]
fn a_batch_that_two_leaders_append_counts_once() {
    let mut nodes = start();
    (0..5).for_each(|_| add(&mut nodes, C, 1));
    nodes.take_parcels().iter().for_each(|parcel| nodes.deliver(parcel));
    nodes.take_parcels();
    nodes.cluster().end_turn(A);
    nodes.cluster().deliver_at_once(A, B);
    nodes.crash(A);
    nodes.cluster().take_over(GROUP, B);
    nodes.run_for(500);
    nodes.restart(A);
    nodes.run_for(100);
    assert_everywhere(&mut nodes, "5");
}

#[test]
fn pending_writes_are_bounded_and_survive_an_accepted_loss() {
    let mut nodes = VersionedCluster::start(3, 1, Config { memory_bytes_max: 256 << 10, ..config() });
    nodes.call(C, &Request::delta(KEY, 1_000_000, Acknowledge::Commit)).unwrap();
    nodes.isolate(C);
    let accepted = (0..).take_while(|_| nodes.call(C, &Request::delta(KEY, 1, ONE)).is_ok()).count();
    assert_eq!(nodes.call(C, &Request::delta(KEY, 1, ONE)), Err(Error::PendingFull));
    assert!(accepted > 50 && nodes.stats(C).pending_bytes <= 64 << 10, "{accepted}");
    // Both remaining replicas lose the logged write, so the pending ones follow a gap.
    nodes.cluster().change_members(GROUP, &[A, B]);
    nodes.run_for(10);
    nodes.restart(A);
    nodes.restart(B);
    nodes.cluster().accept_loss(GROUP, &[A, B]);
    nodes.run_for(1_000);
    assert_eq!(value(&mut nodes, A), None);
    nodes.heal();
    nodes.run_for(500);
    assert!(nodes.is_idle());
    assert_eq!(value(&mut nodes, B), Some(accepted.to_string()));
}

#[test]
fn two_leaders_that_are_full_of_each_others_writes_drain() {
    let mut nodes = VersionedCluster::start(3, 2, Config { memory_bytes_max: 256 << 10, ..config() });
    NODES.into_iter().for_each(|node| nodes.isolate(node));
    // The first key is in the group that node 2 leads, the second in that of node 1.
    let filled = [(A, b"a"), (B, b"b")]
        .map(|(node, key)| (key, (0..).take_while(|_| nodes.call(node, &Request::delta(key, 1, ONE)).is_ok()).count()));
    nodes.heal();
    drain(&mut nodes);
    for (key, count) in filled {
        assert_eq!(nodes.read(C, key).value(), Some(count.to_string().as_bytes()));
    }
}
