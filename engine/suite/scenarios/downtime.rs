//! Keys age while their group has no leader, and leases do not.

use quorate_engine::config::EXPIRIES_PER_TURN;
use quorate_engine::ids::{GroupId, NodeId, Slot};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::collections::{Counting, suspend_scripts};

use crate::support::{Calls, G, config, get, grant, increment, set};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const SECOND: i64 = 1_000_000_000;

fn set_wall_clock(cluster: &mut Cluster, node: NodeId, error_s: i64) {
    let now = cluster.now();
    cluster.engine_mut(node).set_wall_clock(now, ((1 << 60) + now.0).saturating_add_signed(error_s * SECOND));
}

fn expiring(key: &[u8], seconds: i64) -> Command<'_> {
    Command { flags: Flags::TTL, time: seconds * SECOND, ..set(key, b"5") }
}

/// `a` and `b`, which are in different halves of the slots, have 100 s to live.
fn three() -> Cluster {
    let mut cluster = Cluster::start(3, 1, 3, 2, config());
    NODES.into_iter().for_each(|node| set_wall_clock(&mut cluster, node, 0));
    cluster.settle();
    [b"a", b"b"].into_iter().for_each(|key| assert_eq!(cluster.call(expiring(key, 100)), "OK"));
    cluster
}

/// Stops and resumes all nodes. Afterwards the new leader has adopted the log, but not committed its VIEW.
fn stop_for(cluster: &mut Cluster, seconds: u64, error_s: i64) {
    let stopped = NODES.map(|node| cluster.stop(node));
    cluster.tick(seconds * 1000);
    for (node, stopped) in NODES.into_iter().zip(stopped) {
        cluster.withhold_updates(node);
        cluster.start_from(&stopped).expect("the log is intact");
        set_wall_clock(cluster, node, error_s);
    }
    NODES.into_iter().for_each(|node| cluster.deliver_updates(node));
    cluster.settle();
}

fn seconds_left(cluster: &mut Cluster, key: &[u8]) -> i64 {
    let read = cluster.submit(Command::new(Op::TimeToLive, key));
    cluster.run_for(200);
    cluster.told(read).parse::<i64>().expect("a number").div_euclid(SECOND)
}

#[test]
fn the_first_requests_after_a_stop_see_no_expired_key() {
    let mut cluster = three();
    for number in 0..4 * EXPIRIES_PER_TURN {
        cluster.submit(expiring(format!("k{number}").as_bytes(), 5));
    }
    [b"x", b"y"].into_iter().for_each(|key| _ = cluster.call(expiring(key, 7)));
    cluster.submit(expiring(b"uncommitted", 7));
    stop_for(&mut cluster, 10, 0);
    let count = Command::new(Op::Count, b"");
    let early = [get(b"x"), get(b"uncommitted"), increment(b"y"), expiring(b"new", 3), increment(b"new"), count];
    let early = early.map(|command| cluster.submit(command));
    assert_eq!(cluster.end(early[0]), None, "the epoch is not active yet");
    cluster.run_for(200);
    assert_eq!(early.map(|token| cluster.told(token)), ["nil", "nil", "1", "OK", "6", "4"]);
    assert_eq!([&b"a"[..], b"new"].map(|key| seconds_left(&mut cluster, key)), [89, 2]);
    assert_eq!(cluster.engine(NODES[2]).key_count(), 4, "the others are swept");
    cluster.check();
}

#[test]
fn a_lease_outlasts_a_stop_whatever_the_wall_clock_shows() {
    for (error_s, left) in [(0, 39), (3600, -1), (-3600, 99)] {
        let mut cluster = three();
        cluster.call(grant(b"z", b"A", 1_000));
        stop_for(&mut cluster, 60, error_s);
        // The read may be answered as of its arrival.
        cluster.run_for(1);
        assert_eq!(seconds_left(&mut cluster, b"a"), left);
        cluster.run_for(700);
        assert!(cluster.call(set(b"z", b"v")).contains("LEASEREQUIRED"));
        cluster.run_for(200);
        assert_eq!(cluster.call(set(b"z", b"v")), "OK");
    }
}

/// Once keys had deadlines, each step was logged at once. The script started again, and was refused at its deadline.
#[test]
fn steps_of_the_wall_clock_are_logged_after_a_long_script() {
    let mut cluster = three();
    suspend_scripts(cluster.engine_mut(NODES[0]), 2_000);
    let script = cluster.submit(Counting::Add.of("a").command());
    let last = cluster.status(NODES[0], G).last;
    for error_s in 1..=60 {
        cluster.run_for(100);
        if cluster.end(script).is_some() {
            break;
        }
        set_wall_clock(&mut cluster, NODES[0], error_s);
    }
    assert_eq!(cluster.told(script), "6");
    assert!(cluster.status(NODES[0], G).last.0 >= last.0 + 2, "the script and the last step are logged");
    cluster.check();
}

#[test]
fn a_failover_counts_the_outage_and_not_the_error_of_a_wall_clock() {
    let mut cluster = three();
    set_wall_clock(&mut cluster, NODES[1], 3600);
    cluster.run_for(5100);
    cluster.crash(NODES[0]);
    cluster.tick(20_000);
    cluster.take_over(G, NODES[1]);
    cluster.run_for(200);
    assert_eq!(seconds_left(&mut cluster, b"a"), 74);
}

#[test]
fn a_step_of_all_wall_clocks_that_the_leader_has_not_logged_is_not_taken_for_downtime() {
    let mut cluster = three();
    cluster.run_for(100);
    cluster.crash(NODES[0]);
    NODES[1..].iter().for_each(|node| set_wall_clock(&mut cluster, *node, 3600));
    cluster.tick(20_000);
    cluster.take_over(G, NODES[1]);
    cluster.run_for(200);
    assert_eq!(seconds_left(&mut cluster, b"a"), 79);
}

#[test]
fn a_wall_clock_that_was_corrected_is_not_taken_for_downtime() {
    let mut cluster = three();
    NODES.into_iter().for_each(|node| set_wall_clock(&mut cluster, node, 3600));
    cluster.run_for(1100);
    stop_for(&mut cluster, 10, 3600);
    assert_eq!(seconds_left(&mut cluster, b"a"), 88);
}

#[test]
fn keys_keep_their_age_through_a_split_and_a_merge_of_groups_with_different_downtime() {
    let mut cluster = three();
    stop_for(&mut cluster, 10, 0);
    cluster.run_for(200);
    cluster.split(G, Slot(8192));
    cluster.run_for(100);
    cluster.pause(NODES[0]);
    cluster.tick(20_000);
    for leader in [NODES[1], NODES[0]] {
        cluster.resume(leader);
        cluster.take_over(GroupId(2), leader);
        cluster.run_for(400);
    }
    cluster.merge(GroupId(1), GroupId(2));
    cluster.run_for(200);
    assert_eq!(cluster.group_of(Slot(0)), GroupId(3));
    stop_for(&mut cluster, 10, 0);
    assert_eq!([b"a", b"b"].map(|key| seconds_left(&mut cluster, key)), [58, 58]);
    cluster.check();
}

#[test]
fn a_wrong_wall_clock_expires_nothing_right_after_a_copy_or_a_split() {
    for group in [G, GroupId(2)] {
        let mut cluster = three();
        cluster.crash(NODES[1]);
        cluster.withhold_updates(NODES[1]);
        cluster.restart(NODES[1]);
        set_wall_clock(&mut cluster, NODES[1], 3600);
        cluster.deliver_updates(NODES[1]);
        cluster.run_for(100);
        if group != G {
            cluster.split(G, Slot(8192));
            cluster.run_for(100);
        }
        cluster.take_over(group, NODES[1]);
        cluster.run_for(200);
        assert_eq!(seconds_left(&mut cluster, b"a"), 99);
    }
}
