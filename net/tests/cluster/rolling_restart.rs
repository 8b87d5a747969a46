//! Restarts that wait for `/readyz` and nothing else, the handover on SIGTERM, and `quorate safe-to-stop`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use super::admin::{try_get, wait_until_ready};
use super::daemons::{Cluster, DEADLINE, Shape, until};
use super::operator::cli;
use super::rebalancing::with_long_handovers;
use super::resp::{Reply, Resp};
use super::stopping::terminate;

/// Keys per pipeline when loading and checking.
const BATCH: usize = 200;

fn entries(count: usize) -> Vec<(String, String)> {
    (0..count).map(|number| (format!("key:{number}"), format!("{number:01000}"))).collect()
}

fn fill(cluster: &Cluster, entries: &[(String, String)]) {
    let mut client = cluster.connect(1);
    for batch in entries.chunks(BATCH) {
        let replies = client.pipeline(batch.iter().map(|(key, value)| vec!["SET", key, value]));
        assert_eq!(replies.iter().find(|reply| **reply != Reply::ok()), None);
    }
}

/// Pipelines writes and reads until `is_over`. The counters show any write that is lost, repeated or reordered.
fn use_without_errors(mut client: Resp, name: &str, is_over: &AtomicBool) {
    let keys: Vec<String> = (0..16).map(|number| format!("{name}:{number}")).collect();
    let (large, started) = ("x".repeat(8_000), Instant::now());
    for count in (0..).step_by(2) {
        let writes = keys.iter().flat_map(|key| [vec!["INCR", key], vec!["INCR", key]]);
        let others = [vec!["SET", name, &large, "ACK", "COHERENT"], vec!["GET", &keys[0]]];
        let expected = keys.iter().flat_map(|_| [Reply::Int(count + 1), Reply::Int(count + 2)]);
        let expected: Vec<Reply> = expected.chain([Reply::ok(), Reply::bulk((count + 2).to_string())]).collect();
        assert_eq!(client.pipeline(writes.chain(others)), expected, "client {name}");
        if is_over.load(Ordering::Relaxed) || started.elapsed() > DEADLINE {
            return;
        }
    }
}

fn restart_in_turn(shape: &Shape, key_count: usize, rounds: usize) {
    let (mut cluster, entries) = (Cluster::start(shape), entries(key_count));
    fill(&cluster, &entries);
    for (turn, id) in (1..=3).cycle().take(3 * rounds).enumerate() {
        let is_over = &AtomicBool::new(false);
        thread::scope(|scope| {
            for other in (1..=3).filter(|other| *other != id) {
                let client = cluster.connect(other);
                scope.spawn(move || use_without_errors(client, &format!("turn{turn}-node{other}"), is_over));
            }
            terminate(&mut cluster, &[id]);
            cluster.node_mut(id).start();
            wait_until_ready(&cluster, id);
            is_over.store(true, Ordering::Relaxed);
        });
        assert_eq!(cluster.node(id).log().matches("handover complete").count(), turn / 3 + 1);
    }
    let mut client = cluster.connect(3);
    for batch in entries.chunks(BATCH) {
        for (reply, (key, value)) in client.pipeline(batch.iter().map(|(key, _)| vec!["GET", key])).iter().zip(batch) {
            assert_eq!(*reply, Reply::bulk(value), "{key}");
        }
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_rolling_restart_keeps_all_keys_and_is_invisible_to_clients_of_other_nodes() {
    restart_in_turn(&with_long_handovers(Shape::three()).partitions(8).cpus(&[1, 2, 1]), 600, 1);
}

#[test]
#[ignore = "copies 100 MB nine times"]
fn three_rolling_restarts_keep_100_000_keys_with_default_timeouts() {
    let shape = Shape::three().partitions(64).suspicion("150 ms");
    restart_in_turn(&shape, 100_000, 3);
}

#[test]
fn a_restarted_node_is_not_ready_while_only_its_earlier_incarnation_is_a_member() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().in_memory().set("node", "save_on_stop", false));
    terminate(&mut cluster, &[3]);
    // The leader cannot send it anything.
    cluster.node(1).pause();
    cluster.node_mut(3).start();
    let copying = until("it reports that it is copying", || {
        try_get(&cluster.admin(3), "/readyz").ok().filter(|http| http.body.contains("groups left to copy: 1"))
    });
    assert_eq!(copying.status, 503);
    cluster.node(1).resume();
    wait_until_ready(&cluster, 3);
}

#[test]
fn a_node_is_safe_to_stop_only_while_the_others_form_a_quorum() {
    let mut cluster = Cluster::start(&Shape::three().partitions(3));
    let safe = (0, "node 2 is safe to stop\n".to_owned());
    assert_eq!(cli(&cluster, 1, "safe-to-stop 2 --wait 60"), safe);
    assert_eq!(cli(&cluster, 1, "safe-to-stop 9").0, 1);
    terminate(&mut cluster, &[3]);
    let (code, text) = cli(&cluster, 1, "safe-to-stop 2");
    assert!(code == 4 && text.contains("3 of 3 groups") && text.contains("lose its majority"), "{text}");
    cluster.node_mut(3).start();
    assert_eq!(cli(&cluster, 1, "safe-to-stop 2 --wait 60"), safe);
}

#[test]
fn nodes_that_stop_together_do_not_wait_for_each_other() {
    let mut cluster = Cluster::start(&Shape::three().partitions(6));
    terminate(&mut cluster, &[1, 2, 3]);
    let logs: String = (1..=3).map(|id| cluster.node(id).log()).collect();
    assert!(logs.contains("no node can take over") && !logs.contains("handover timed out"), "{logs}");
}

#[test]
fn a_drained_node_that_restarts_is_ready_only_with_its_groups() {
    let mut cluster = Cluster::start(&Shape::three());
    assert_eq!(cli(&cluster, 1, "drain 3 --wait").0, 0);
    terminate(&mut cluster, &[3]);
    cluster.node_mut(3).start();
    wait_until_ready(&cluster, 3);
    assert_eq!(cluster.status(3).groups.iter().filter(|group| group.members.contains(&3)).count(), 4);
}

#[test]
fn status_shows_a_drained_node_until_the_drain_is_cancelled() {
    let cluster = Cluster::start(&Shape::three());
    for (flag, state) in [("--wait", "drained"), ("--cancel", "up")] {
        assert_eq!(cli(&cluster, 1, &format!("drain 3 {flag}")).0, 0);
        let is_shown = |line: &str| line.split_whitespace().take(2).eq(["3", state]);
        until(state, || cli(&cluster, 1, "status").1.lines().any(is_shown).then_some(()));
        wait_until_ready(&cluster, 3);
    }
}
