//! A database follows its groups through splits and merges.

use super::*;
use crate::rebalancing::cutovers::split_spread_and_merge;

/// Splits and merges while writes wait for the database. None may fail.
fn reshape_under_writes(cluster: &Cluster) {
    fill(&mut cluster.connect(1), 200);
    let mut client = cluster.connect(2);
    std::thread::scope(|scope| {
        let reshaping = scope.spawn(|| split_spread_and_merge(cluster, || {}));
        for count in (0..).take_while(|_| !reshaping.is_finished()) {
            let reply = client.ask(&["SET", &format!("key:{}", count % 200), &count.to_string(), "ACK", "SINK"]);
            assert_eq!(reply, Reply::ok());
        }
    });
    set(&mut client, "key:0", "last");
    until("the database has everything", || is_caught_up(cluster).then_some(()));
}

/// A handover waits one read lease for the replies that the database holds up, and a busy disk can take over a second.
fn shape(address: &str) -> Shape {
    // The orders split group 0 and name its successors by number, so there is one partition.
    with_sink(Shape::three().partitions(1), address).set("balance", "auto", false).fixed_lease("4 s")
}

#[test]
fn postgres_follows_and_restores_the_successors() {
    let Some(database) = Database::start() else { return };
    let mut cluster = Cluster::start(&shape(&database.address()));
    reshape_under_writes(&cluster);
    assert_same(&cluster, &database);
    lose_everything(&mut cluster, &ALL);
    assert_loads(&cluster, 200);
}

#[test]
fn files_follow_and_restore_the_successors_in_sync_mode() {
    let mut cluster = Cluster::start(&shape("redb").set_text("sink", "mode", "sync"));
    reshape_under_writes(&cluster);
    lose_everything(&mut cluster, &ALL);
    assert_loads(&cluster, 200);
    assert_eq!(cluster.connect(3).ask(&["GET", "key:0"]), Reply::bulk("last"));
}
