//! Upgrades of a `sync` cluster at feature version 2.

use serde_json::json;

use super::{
    ALL, LATEST, assert_release_is_refused, binary_of, cli, finish_upgrade, kill_and_start, upgrade_two_nodes,
    wait_for_full_membership, wait_for_status,
};
use crate::daemons::{Cluster, Shape, until};
use crate::leases::{field, text};
use crate::resp::Reply;
use crate::stopping::{ask, assert_everything, saved, start, unpack_fixture, write_everything};
use crate::transactions::check;

/// Names a binary of feature version 2.
const RELEASE: &str = "QUORATE_RELEASED";

fn shape() -> Shape {
    Shape::three().core(&ALL).suspicion("1 s").set_text("node", "durability", "sync")
}

/// The fixture has a user, a split partition and extension commands, and its three nodes were killed.
#[test]
fn the_disks_of_a_killed_cluster_open_whole_before_and_after_finalizing() {
    let mut cluster = Cluster::launch(&shape().partitions(2).set_text("cluster", "id", "fixture"), &[false; 3]);
    for node in ALL {
        unpack_fixture(&format!("cluster/core-{node}"), &cluster.folder().join(format!("data-{node}")));
        unpack_fixture(&format!("cluster/saved-{node}"), &saved(&cluster, node));
    }
    let assert_whole = |cluster: &Cluster, version| {
        wait_for_status(cluster, 1, version, &json!({"1": LATEST, "2": LATEST, "3": LATEST}));
        assert_eq!(ask(cluster, 1, "DBSIZE"), Reply::Int(103));
        for (read, value) in [("GET px:0", "new"), ("GET {t}a", "3.3"), ("HGET book f1999", "1999"), ("GET last", "v")]
        {
            assert_eq!(ask(cluster, 1, read), Reply::bulk(value));
        }
        assert_eq!(text(&ask(cluster, 1, "SM.STATE press")), "shutdown");
        assert_eq!(field(&ask(cluster, 1, "EVENT.PENDING feed"), "held"), Reply::Int(1));
        assert_eq!(ask(cluster, 1, "AUTH desk pw"), Reply::ok());
        assert!(until("the core answers", || cli(cluster, 1, &["core", "get", "venue"]).ok()).starts_with("Köln\n"));
    };
    start(&mut cluster, &ALL);
    assert_whole(&cluster, 2);
    assert!(ask(&cluster, 1, "EVENT.CONFIG feed").error().contains("needs cluster feature version 3"));
    crate::collections::assert_refused_before_finalize(&cluster);
    cli(&cluster, 1, &["upgrade", "finalize"]).unwrap();
    kill_and_start(&mut cluster);
    assert_whole(&cluster, LATEST);
    assert_eq!(field(&ask(&cluster, 1, "EVENT.CONFIG feed"), "lag"), Reply::Int(5000));
}

#[test]
#[ignore = "needs the released binary"]
fn a_sync_cluster_is_upgraded_under_load() {
    // The patience of a released leader follows the read lease, not the suspicion time.
    let mut cluster = Cluster::launch(&shape().fixed_lease("500 ms").partitions(64).joiners(1), &[false; 4]);
    (1..=4).for_each(|node| cluster.node_mut(node).binary = Some(binary_of(RELEASE)));
    start(&mut cluster, &ALL);
    wait_for_full_membership(&cluster);
    let written = write_everything(&cluster);
    let (value, fields) = ("v".repeat(10_000), (0..300).map(|field| field.to_string()).collect::<Vec<_>>());
    cluster.connect(1).pipeline(fields.iter().map(|field| vec!["HSET", "large", field, &value]));

    upgrade_two_nodes(&mut cluster, RELEASE, |_, _| ());
    // Version 3 revises these commands, so upgraded leaders must still log them in their old form.
    for key in 0..32 {
        let line = format!("MULTI; INCR n{key}; EXEC; EVENT.CONFIG s{key} LAG 5");
        check(&mut cluster.connect(2), &[(&line, "OK [1] OK")]);
    }
    cluster.assert_equal(&ALL);
    let load = finish_upgrade(&mut cluster);
    kill_and_start(&mut cluster);
    load.stop().assert_held(&cluster, 3);
    assert_everything(&cluster, &written);
    assert_eq!((ask(&cluster, 3, "HLEN large"), cluster.loss_gen_of_a_reply(1)), (Reply::Int(300), 0));

    assert_release_is_refused(&mut cluster, RELEASE, "format");
}

/// With over 128 groups on a busy CPU, the released leader sends bundles, which both followers refuse.
#[test]
#[ignore = "needs the released binary"]
fn a_released_leader_of_hundreds_of_groups_commits_with_upgraded_followers() {
    // The patience of a released leader follows the read lease, not the suspicion time.
    let mut cluster = Cluster::launch(
        &Shape::three().suspicion("5 s").fixed_lease("500 ms").partitions(200).cpus(&[1, 1, 1]),
        &[false; 3],
    );
    cluster.node_mut(1).binary = Some(binary_of(RELEASE));
    start(&mut cluster, &ALL);
    assert_eq!(ask(&cluster, 1, "DBSIZE"), Reply::Int(0));
    wait_for_status(&cluster, 1, 2, &json!({"1": 2, "2": LATEST, "3": LATEST}));
    let keys: Vec<String> = (0..20_000).map(|number| number.to_string()).collect();
    for keys in keys.chunks(1_000) {
        let replies = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["SET", key, key]));
        replies.into_iter().for_each(|reply| assert_eq!(reply, Reply::ok()));
    }
    assert_eq!(ask(&cluster, 2, "DBSIZE"), Reply::Int(20_000));
    cluster.assert_equal(&ALL);
}
