//! A database follows its groups through splits and merges.

use std::sync::atomic::{AtomicBool, Ordering};

use super::{assert_loads, assert_same, beside, fill, set, status};
use crate::daemons::{Cluster, Shape, until};
use crate::database::Database;
use crate::rebalancing::cutovers::split_spread_and_merge;
use crate::resp::{Reply, Resp};

/// Splits and merges while writes wait for the database. None may fail.
fn reshape_under_writes(cluster: &Cluster) {
    fill(&mut cluster.connect(1), 200);
    let (mut client, is_over) = (cluster.connect(2), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let reshaping = scope.spawn(|| {
            let ended =
                std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| split_spread_and_merge(cluster, || {})));
            is_over.store(true, Ordering::Relaxed);
            ended
        });
        for count in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let reply = client.ask(&["SET", &format!("key:{}", count % 200), &count.to_string(), "ACK", "SINK"]);
            assert_eq!(reply, Reply::ok());
        }
        assert!(reshaping.join().is_ok_and(|ended| ended.is_ok()));
    });
    set(&mut client, "key:0", "last");
    let follows = |node| status(cluster, node, "behind") == Reply::Array(Vec::new());
    until("the database has everything", || (1..=3).all(follows).then_some(()));
}

fn lose_everything(cluster: &mut Cluster) {
    (1..=3).for_each(|node| cluster.node_mut(node).kill());
    (1..=3).for_each(|node| cluster.node_mut(node).start());
    until("the loss can be accepted", || {
        matches!(Resp::try_connect(&cluster.resp(1))?.ask(&["CORE", "ACCEPTLOSS", "ALL"]), Reply::Array(_))
            .then_some(())
    });
}

fn one_partition(shape: Shape) -> Shape {
    let shape = shape.partitions(1).set("balance", "auto", false).set_text("replication", "read_lease", "1 s");
    shape.set_text("limits", "request_timeout", "30 s")
}

#[test]
fn postgres_follows_and_restores_the_successors() {
    let Some(database) = Database::start() else { return };
    let mut cluster = Cluster::start(&one_partition(beside(&database)));
    reshape_under_writes(&cluster);
    assert_same(&cluster, &database);
    lose_everything(&mut cluster);
    assert_loads(&cluster, 200);
}

#[test]
fn files_follow_and_restore_the_successors_in_sync_mode() {
    let shape = Shape::three().set_text("sink", "database", "redb").set_text("sink", "mode", "sync");
    let mut cluster = Cluster::start(&one_partition(shape));
    reshape_under_writes(&cluster);
    lose_everything(&mut cluster);
    assert_loads(&cluster, 200);
    assert_eq!(cluster.connect(3).ask(&["GET", "key:0"]), Reply::bulk("last"));
}
