//! A warning means a fault, and one fault is one warning.

use crate::admin::wait_until_ready;
use crate::daemons::{Cluster, Shape, until};
use crate::operator::wait_for_log;

/// What a node rightly warns of when other tests slow down its disk, take its processor, or stall its peers while it starts.
const CAUSED_BY_LOAD: [&str; 3] = ["core store", "a data thread stalled", "has confirmed a wall time"];

/// Returns a node's other warnings and errors.
fn warnings(cluster: &Cluster, node: u16) -> Vec<String> {
    let is_warning = |line: &&str| {
        (line.contains(" WARN ") || line.contains(" ERROR ")) && !CAUSED_BY_LOAD.iter().any(|text| line.contains(text))
    };
    cluster.node(node).log().lines().filter(is_warning).map(str::to_owned).collect()
}

#[test]
fn a_healthy_start_logs_no_warning_and_an_empty_restart_one() {
    let mut cluster = Cluster::start(&Shape::three().small_log().cpus(&[2; 3]).partitions(12));
    assert_eq!([1, 2, 3].map(|node| warnings(&cluster, node)).concat(), [""; 0]);
    for restart_count in 1..=2 {
        cluster.node_mut(3).kill();
        cluster.node_mut(3).start();
        until("node 3 votes in every group", || {
            let groups = cluster.try_status(3)?.groups;
            let is_warned = [1, 2].iter().all(|node| warnings(&cluster, *node).len() >= restart_count);
            (is_warned && groups.iter().all(|it| it.learners.is_empty() && it.members.contains(&3))).then_some(())
        });
        cluster.assert_equal(&[1, 2, 3]);
        for lines in [1, 2].map(|node| warnings(&cluster, node)) {
            let is_expected = |line: &String| line.contains("node restarted empty") && line.contains("node=3");
            assert!(lines.len() == restart_count && lines.iter().all(is_expected), "{lines:#?}");
        }
        assert_eq!(warnings(&cluster, 3), [""; 0]);
    }
}

#[test]
fn a_healthy_join_logs_no_warning() {
    let mut cluster = Cluster::start(&Shape::three().small_log().joiners(1));
    cluster.node_mut(4).start_with(&[]);
    wait_until_ready(&cluster, 4);
    (1..=3).for_each(|node| wait_for_log(&cluster, 4, &format!("connected to node cpu=0 node={node}")));
    assert_eq!([1, 2, 3, 4].map(|node| warnings(&cluster, node)).concat(), [""; 0]);
}

#[test]
fn a_node_that_stays_unregistered_is_warned_about() {
    let mut cluster = Cluster::start(&Shape::three().small_log().core(&[1]).suspicion("1 s"));
    cluster.kill_together(&[1, 3]);
    cluster.node_mut(3).start();
    until("node 2 warns", || {
        warnings(&cluster, 2)
            .iter()
            .any(|line| line.contains("node 3 has yet to learn the cluster's identity"))
            .then_some(())
    });
}
