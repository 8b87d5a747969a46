//! A core that has lost every store bootstraps a second cluster beside the members of the first.

use std::fs;

use crate::daemons::{Cluster, Shape, quorate, until};
use crate::leases::granted;
use crate::operator::{assert_exits, cli, retry_cli};
use crate::resp::Reply;
use crate::stopping::{ask, assert_all_but_the_lease, incarnation, saved, start, terminate, write_everything};

const CONFLICT: &str = "has founded another cluster of this name";

/// Returns a cluster with three replicas that has grown from node 1.
fn grown(mode: &str) -> Cluster {
    let mut cluster =
        Cluster::start(&Shape::one().durability(mode).small_log().core(&[1]).joiners(2).partitions(4).suspicion("2 s"));
    start(&mut cluster, &[2, 3]);
    until("N is 3", || (!matches!(ask(&cluster, 1, "QUORUM CONFIG N 3 R 2 W 2"), Reply::Error(_))).then_some(()));
    until("they are members", || {
        let is_member = |node| {
            let groups = cluster.status(node).groups;
            groups.len() == 4 && groups.iter().all(|group| group.members.len() == 3)
        };
        (1..=3).all(is_member).then_some(())
    });
    cluster
}

fn assert_halts(cluster: &mut Cluster) {
    assert_exits(cluster, 1, "this node has founded a second cluster");
}

fn wait_for_conflict(cluster: &Cluster, node: u16) {
    let (code, _) = until("it is reported", || Some(cli(cluster, node, "status")).filter(|it| it.1.contains(CONFLICT)));
    assert_ne!(code, 0);
}

/// Returns the error, if it fails.
fn salvage(cluster: &Cluster, nodes: &[u16]) -> Option<String> {
    let mut command = quorate();
    command.args(["backup", "salvage"]).arg(cluster.folder().join("backup")).arg("--from");
    let ended = command.args(nodes.iter().map(|node| saved(cluster, *node))).output().expect("the binary was built");
    (!ended.status.success()).then(|| String::from_utf8_lossy(&ended.stderr).into_owned())
}

#[test]
fn a_wiped_first_node_stops_and_the_two_other_replicas_recover_everything() {
    wipe_and_salvage("async", "it is in use by another process");
}

#[test]
fn data_that_was_saved_at_a_stop_is_salvaged_too() {
    wipe_and_salvage("memory", "stop the node with SIGTERM");
}

/// `while_running` is the error for the directory of a node that still runs.
#[expect(clippy::unwrap_used, reason = "the body of two tests")]
fn wipe_and_salvage(mode: &str, while_running: &str) {
    let mut cluster = grown(mode);
    let (token, id) = write_everything(&cluster);
    retry_cli(&cluster, 1, "partition split 1 --wait");
    // Node 3 lacks the last writes.
    terminate(&mut cluster, &[3]);
    (0..20).for_each(|key| assert_eq!(ask(&cluster, 1, &format!("SET {key} late")), Reply::ok()));
    cluster.node_mut(1).kill();
    cluster.node(1).lose_disk();
    cluster.node(2).pause();
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "SET 0 second"), Reply::ok());
    cluster.node(2).resume();
    assert_halts(&mut cluster);
    wait_for_conflict(&cluster, 2);

    assert!(salvage(&cluster, &[2, 3]).unwrap().contains(while_running));
    terminate(&mut cluster, &[2]);
    start(&mut cluster, &[1]);
    assert_halts(&mut cluster);
    assert!(salvage(&cluster, &[1, 2, 3]).unwrap().contains("belongs to another cluster"));
    assert!(salvage(&cluster, &[3, 3]).unwrap().contains("may lack acknowledged writes"));
    assert_eq!(salvage(&cluster, &[2, 3]), None);

    let restored = Shape::three().small_log().core(&[1, 2, 3]).partitions(4);
    let mut restored = Cluster::launch(&restored, &[false; 3]);
    for node in 1..=3 {
        let (backup, config) = (cluster.folder().join("backup"), restored.folder().join(format!("node-{node}.toml")));
        assert!(quorate().arg("restore").arg(backup).arg("--config").arg(config).output().unwrap().status.success());
        restored.node_mut(node).start_with(&["--create"]);
    }
    until("it serves", || matches!(ask(&restored, 1, "DBSIZE"), Reply::Int(_)).then_some(()));
    assert_all_but_the_lease(&restored, &id);
    (0..20).for_each(|key| assert_eq!(ask(&restored, 1, &format!("GET {key}")), Reply::bulk("late")));
    let epoch = |token: &str| token.split('-').next().unwrap().parse::<u64>().unwrap();
    assert!(epoch(&granted(&ask(&restored, 1, "LEASE.GRANT line other EX 600"))) > epoch(&token));
}

#[test]
fn members_that_start_later_keep_their_data_and_resume_when_the_disk_is_back() {
    let mut cluster = grown("async");
    ask(&cluster, 1, "SET a first");
    terminate(&mut cluster, &[1, 2, 3]);
    cluster.node(1).shelve_disk();
    start(&mut cluster, &[1]);
    ask(&cluster, 1, "SET a second");
    start(&mut cluster, &[2]);
    assert_halts(&mut cluster);
    wait_for_conflict(&cluster, 2);
    assert!(fs::exists(saved(&cluster, 2).join("manifest")).unwrap());
    cluster.node(1).find_disk();
    start(&mut cluster, &[1, 3]);
    retry_cli(&cluster, 2, "status");
    assert_eq!((ask(&cluster, 2, "GET a"), cluster.loss_gen_of_a_reply(2)), (Reply::bulk("first"), 0));
}

#[test]
fn a_wiped_first_node_stops_even_if_it_has_restarted_before_a_member_reaches_it() {
    let mut cluster = grown("async");
    terminate(&mut cluster, &[1, 2, 3]);
    cluster.node(1).lose_disk();
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "SET a second"), Reply::ok());
    terminate(&mut cluster, &[1]);
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "GET a"), Reply::bulk("second"));
    start(&mut cluster, &[2]);
    assert_halts(&mut cluster);
    wait_for_conflict(&cluster, 2);
}

#[test]
fn a_recreated_core_of_three_and_a_former_member_ignore_each_other() {
    // With one partition, node 4 is given no replica.
    let mut cluster = Cluster::start(&Shape::three().partitions(1).small_log().core(&[1, 2, 3]).joiners(1));
    // A request to it may wait for the whole timeout.
    cluster.node_mut(4).environment.push(("QUORATE_LIMITS__REQUEST_TIMEOUT", "3 s".to_owned()));
    start(&mut cluster, &[4]);
    incarnation(&cluster, 4);
    cluster.kill_together(&[1, 2, 3]);
    (1..=3).for_each(|node| cluster.node(node).lose_disk());
    start(&mut cluster, &[1, 2, 3]);
    wait_for_conflict(&cluster, 4);
    assert_eq!((ask(&cluster, 1, "SET a 1"), cluster.status(1).nodes.len()), (Reply::ok(), 3));
    assert!(matches!(cluster.connect(4).ask(&["GET", "a"]), Reply::Error(_)));
    assert!(matches!(cluster.connect(4).ask(&["CLUSTER", "SLOTS"]), Reply::Array(_)));
}
