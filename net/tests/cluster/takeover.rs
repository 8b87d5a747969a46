//! Failover: when a leader crashes or is paused, another takes over, and no acknowledged write is lost.

use std::thread;
use std::time::{Duration, Instant};

use super::admin::{scrape, wait_until_ready};
use super::daemons::{Cluster, Shape, until};
use super::load::{Load, Written};
use super::resp::Reply;

/// Waits until all of `ids` report the same leader other than `former`, and returns it.
fn successor(cluster: &Cluster, former: u16, ids: &[u16]) -> u16 {
    until(&format!("another node than {former} leads"), || {
        let reports: Option<Vec<_>> = ids.iter().map(|id| cluster.try_status(*id)).collect();
        let leaders: Vec<u16> = reports?.iter().map(|report| report.groups[0].leader).collect();
        (leaders[0] != former && leaders.iter().all(|leader| *leader == leaders[0])).then_some(leaders[0])
    })
}

/// Writes that were in flight when the leader was lost may have unknown outcomes; none is refused.
fn assert_only_unknown(written: &Written) {
    assert!(written.problems.len() <= 64, "{} problems", written.problems.len());
    for problem in &written.problems {
        assert!(problem.starts_with("Unknown("), "{problem}");
    }
}

#[test]
fn a_leader_killed_under_load_is_replaced_and_rejoins() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("2 s"));
    let load = Load::start(cluster.client(2), 0);
    load.advance(1_000);
    cluster.node_mut(1).kill();
    load.advance(1_000);
    let leader = successor(&cluster, 1, &[2, 3]);
    until("node 1 is a lost learner", || {
        let group = &cluster.try_status(leader)?.groups[0];
        (group.members == [2, 3] && group.learners == [1] && group.lost == [1]).then_some(())
    });
    cluster.node_mut(1).start();
    cluster.wait_for_member(leader, 1);
    load.advance(1_000);
    let written = load.stop();
    assert_only_unknown(&written);
    for id in [1, 2, 3] {
        written.assert_held(&cluster, id);
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn no_pipelined_write_to_hundreds_of_groups_is_lost_with_its_leader() {
    let mut cluster = Cluster::start(&Shape::three().suspicion("2 s").partitions(300).cpus(&[1, 2, 1]));
    let keys: Vec<String> = (0..5_000).map(|number| number.to_string()).collect();
    let written = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["SET", key, key]));
    cluster.node_mut(1).kill();
    until("all groups have another leader", || {
        let is_served =
            |id| cluster.try_status(id).is_some_and(|status| status.groups.iter().all(|group| group.leader != 1));
        [2, 3].into_iter().all(is_served).then_some(())
    });
    let acknowledged: Vec<&str> =
        keys.iter().zip(written).filter(|(_, reply)| *reply == Reply::ok()).map(|(key, _)| key.as_str()).collect();
    assert!(acknowledged.len() > keys.len() / 2);
    let values = until("all groups are served", || {
        let values = cluster.connect(3).pipeline(acknowledged.iter().map(|key| vec!["GET", key]));
        values.iter().all(|value| !matches!(value, Reply::Error(_))).then_some(values)
    });
    acknowledged.iter().zip(values).for_each(|(key, value)| assert_eq!(value, Reply::bulk(key)));
}

/// Every node is killed, so the leader of the consistent core is too.
#[test]
fn a_killed_process_is_detected_before_the_suspicion_timeout() {
    const SUSPICION: Duration = Duration::from_secs(60);
    let mut cluster = Cluster::start(&Shape::leader_and_followers().core(&[1, 2, 3]).suspicion("1 min"));
    assert_eq!(cluster.connect(1).ask(&["SET", "k", "0"]), Reply::ok());
    for (round, killed) in (1..).zip([1, 2, 3, 1]) {
        (1..=3).for_each(|node| wait_until_ready(&cluster, node));
        // Only an established connection can close, and a node that has just started may still be dialling.
        for node in 1..=3 {
            until("all are connected", || {
                cluster.try_status(node)?.nodes.iter().all(|it| it.state == "up").then_some(())
            });
        }
        thread::sleep(Duration::from_millis(500));
        let killed_at = Instant::now();
        cluster.node_mut(killed).kill();
        let others: Vec<u16> = (1..=3).filter(|id| *id != killed).collect();
        let leader = until("others go on without it", || {
            let group = &cluster.try_status(others[0])?.groups[0];
            (group.lost == [killed] && group.leader != killed).then_some(group.leader)
        });
        assert!(killed_at.elapsed() < SUSPICION / 2, "node {killed} was detected by the timeout");
        let before = cluster.connect(leader).ask(&["GETSET", "k", &round.to_string()]);
        assert_eq!(before, Reply::bulk((round - 1).to_string()));
        // If it led the core again, it would wait for the suspicion timeout before it resumed from its log.
        cluster.node(killed).lose_log();
        cluster.node_mut(killed).start();
        cluster.wait_for_member(leader, killed);
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_paused_leader_is_replaced_and_follows_when_it_resumes() {
    // Longer than this test waits for any answer.
    let cluster =
        Cluster::start(&Shape::leader_and_followers().suspicion("1 s").set_text("limits", "request_timeout", "300 s"));
    let load = Load::start(cluster.client(2), 0);
    load.advance(1_000);
    let (mut writer, mut reader) = (cluster.connect(2), cluster.connect(2));
    cluster.node(1).pause();
    writer.send(&["SET", "in flight", "1"]);
    reader.send(&["GET", "k"]);
    let leader = successor(&cluster, 1, &[2, 3]);
    // Neither waits for the paused node.
    assert_eq!(reader.receive(), Reply::Nil);
    assert_eq!(writer.receive(), Reply::ok());
    let is_counted = |(name, count): (&String, &f64)| name.starts_with("quorate_resent_writes_total") && *count > 0.0;
    until("the resent write is counted", || scrape(&cluster.admin(2)).iter().any(is_counted).then_some(()));
    let mut resp = cluster.connect(3);
    assert_eq!(resp.ask(&["SET", "k", "meanwhile"]), Reply::ok());
    cluster.node(1).resume();
    until("node 1 follows", || (cluster.try_status(1)?.groups[0].leader == leader).then_some(()));
    assert_eq!(cluster.connect(1).ask(&["GET", "k"]), Reply::bulk("meanwhile"));
    load.advance(1_000);
    let written = load.stop();
    assert_only_unknown(&written);
    written.assert_held(&cluster, 1);
    cluster.assert_equal(&[1, 2, 3]);
}
