//! Local reads at any node are coherent, also during pauses and failovers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use super::daemons::{Cluster, Shape, until};
use super::leases::text;
use super::rebalancing::Stop;
use super::resp::{Reply, Resp};

const MATCH: &str = "match:1";

/// Lets local readers keep their leases on a busy machine, so that a test can count their reads or pause them meanwhile.
pub(super) fn with_long_lease(shape: Shape) -> Shape {
    shape.fixed_lease("500 ms")
}

fn reader(cluster: &Cluster, node: u16) -> Resp {
    let mut reader = cluster.connect(node);
    assert_eq!(reader.ask(&["READONLY"]), Reply::ok());
    reader
}

pub(super) fn goals(reply: &Reply) -> Option<u64> {
    let Reply::Bulk(text) = reply else { return None };
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Returns how many reads a node has answered locally for groups that it does not lead.
pub(super) fn follower_reads(cluster: &Cluster, node: u16) -> u64 {
    counter(cluster, node, "coherence_follower_reads:")
}

fn counter(cluster: &Cluster, node: u16, name: &str) -> u64 {
    let info = text(&cluster.connect(node).ask(&["INFO", "coherence"]));
    info.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
}

/// Reads `key`, which must hold `goal` each time, until `node` answers without the leader.
pub(super) fn read_until_local(cluster: &Cluster, node: u16, reader: &mut Resp, key: &str, goal: u64) {
    until("the node answers locally", || {
        let before = follower_reads(cluster, node);
        assert_eq!(goals(&reader.ask(&["GET", key])), Some(goal));
        (follower_reads(cluster, node) > before).then_some(())
    });
}

#[test]
fn three_nodes_read_coherently() {
    let cluster = Cluster::start(&with_long_lease(Shape::leader_and_followers()));
    no_node_serves_a_stale_value_after_a_coherent_write(&cluster);
    a_connection_reads_its_own_writes_locally(&cluster);
    a_read_with_a_token_sees_its_write_at_any_node(&cluster);
}

fn no_node_serves_a_stale_value_after_a_coherent_write(cluster: &Cluster) {
    let mut readers = [1, 2, 3].map(|node| reader(cluster, node));
    let mut writer = cluster.connect(2);
    for goal in 1..=100_u64 {
        assert_eq!(writer.ask(&["SET", MATCH, &goal.to_string(), "ACK", "coherent"]), Reply::ok());
        for read in 0..100 {
            assert_eq!(goals(&readers[read % 3].ask(&["GET", MATCH])), Some(goal), "read {read}");
        }
    }
    let answered = [1, 2, 3].map(|node| follower_reads(cluster, node));
    assert!(answered.iter().filter(|count| **count > 1_000).count() >= 2, "local reads: {answered:?}");
}

/// The group lives on the first CPU of each node, and clients ask the second one.
#[test]
fn other_cpus_serve_published_values_and_none_is_stale() {
    let shape = with_long_lease(Shape::leader_and_followers()).cpus(&[2, 2, 2]);
    let cluster = Cluster::start(&shape.set("reads", "any", r#"["match:*"]"#));
    let mut readers = [1, 2, 3].map(|node| Resp::try_connect(&cluster.resp_of_cpu(node, 1)).expect("it listens"));
    let (mut writer, long) = (cluster.connect(2), "9".repeat(200));
    let writes: [(&[&str], Reply, usize); 6] = [
        (&["SET", MATCH, "1"], Reply::bulk("1"), 1_500),
        (&["INCR", MATCH], Reply::bulk("2"), 1_500),
        (&["DEL", MATCH], Reply::Nil, 1_500),
        (&["SET", MATCH, &long], Reply::bulk(&long), 100),
        (&["MSET", MATCH, ""], Reply::bulk(""), 100),
        (&["FLUSHALL"], Reply::Nil, 100),
    ];
    for (write, value, reads) in writes {
        assert!(!matches!(writer.ask(write), Reply::Error(_)), "{write:?}");
        (0..reads).for_each(|read| assert_eq!(readers[read % 3].ask(&["GET", MATCH]), value, "{read} after {write:?}"));
    }
    let answered = [1, 2, 3].map(|node| counter(&cluster, node, "coherence_line_reads:"));
    assert!(answered.iter().all(|count| *count > 150), "from published values: {answered:?}");
    for goal in 1..=100_usize {
        let (reader, goals) = (&mut readers[goal % 3], goal.to_string());
        let level = if goal % 2 == 0 { "COMMIT" } else { "ACCEPTED" };
        reader.ask(&["GET", MATCH]);
        let replies = reader.pipeline([vec!["SET", MATCH, &goals, "ACK", level], vec!["GET", MATCH]].into_iter());
        assert_eq!(replies[1], Reply::bulk(&goals), "a published value does not overtake the connection's own write");
    }
}

/// Lets a request time out before a paused node is suspected.
pub(super) fn for_a_paused_reader(shape: Shape) -> Shape {
    with_long_lease(shape).suspicion("10 s").set_text("limits", "request_timeout", "7 s")
}

/// Pauses `node` while it holds a read lease. In a cluster [`for_a_paused_reader`], the write can only succeed if it waits for the
/// lease and not for a failover.
pub(super) fn assert_a_paused_reader_serves_nothing_stale(cluster: &Cluster, node: u16) {
    let (mut writer, mut reader) = (cluster.connect(1), reader(cluster, node));
    assert_eq!(writer.ask(&["SET", MATCH, "0", "ACK", "coherent"]), Reply::ok());
    for goal in 1..=2_u64 {
        read_until_local(cluster, node, &mut reader, MATCH, goal - 1);
        cluster.node(node).pause();
        assert_eq!(writer.ask(&["SET", MATCH, &goal.to_string(), "ACK", "coherent"]), Reply::ok());
        reader.send(&["GET", MATCH]);
        cluster.node(node).resume();
        assert_eq!(goals(&reader.receive()), Some(goal));
    }
}

#[test]
fn a_paused_follower_delays_coherent_writes_by_a_lease_and_serves_no_stale_value() {
    assert_a_paused_reader_serves_nothing_stale(
        &Cluster::start(&for_a_paused_reader(Shape::leader_and_followers())),
        3,
    );
}

pub(super) fn leader_of(cluster: &Cluster, key: &str) -> u16 {
    let slot = quorate_engine::slots::slot_of(key.as_bytes());
    let groups = cluster.status(1).groups;
    let group = groups.iter().find(|group| (group.slots[0]..=group.slots[1]).contains(&slot.0)).expect("all are led");
    group.leader
}

/// Reads until `is_over` or until the node dies. No value may be older than one that any reader has seen.
fn watch(mut reader: Resp, seen: &AtomicU64, is_over: &AtomicBool) {
    while !is_over.load(Ordering::Acquire) {
        let known = seen.load(Ordering::Acquire);
        let Ok(()) = reader.try_send_bytes(format!("GET {MATCH}\r\n").as_bytes()) else { return };
        let Ok(reply) = reader.try_receive() else { return };
        if let Some(goal) = goals(&reply) {
            assert!(goal >= known, "{goal} after {known} was seen");
            seen.fetch_max(goal, Ordering::AcqRel);
        }
    }
}

#[test]
fn reads_are_monotonic_across_nodes_and_a_failover() {
    let mut cluster = Cluster::start(&Shape::three().suspicion("1 s"));
    let leader = leader_of(&cluster, MATCH);
    let (mut writer, mut last) = (cluster.connect(leader % 3 + 1), 0_u64);
    let (seen, is_over) = (&AtomicU64::new(0), &AtomicBool::new(false));
    let mut write_and_wait = || {
        for _ in 0..150 {
            // A retry writes a greater value, so an unknown outcome does no harm.
            until("a write succeeds", || {
                last += 1;
                (writer.ask(&["SET", MATCH, &last.to_string()]) == Reply::ok()).then_some(())
            });
        }
        until("the readers see the last write", || (seen.load(Ordering::Acquire) == last).then_some(()));
    };
    thread::scope(|scope| {
        let _stop = Stop(is_over);
        for reader in [1, 2, 3].map(|node| reader(&cluster, node)) {
            scope.spawn(move || watch(reader, seen, is_over));
        }
        write_and_wait();
        cluster.node_mut(leader).kill();
        write_and_wait();
    });
}

fn a_connection_reads_its_own_writes_locally(cluster: &Cluster) {
    for node in [1, 2, 3] {
        let mut client = cluster.connect(node);
        for number in 0..50_u64 {
            let text = number.to_string();
            assert_eq!(client.ask(&["SET", "own", &text]), Reply::ok());
            assert_eq!(client.ask(&["READONLY"]), Reply::ok());
            assert_eq!(goals(&client.ask(&["GET", "own"])), Some(number), "at {node}");
            assert_eq!(client.ask(&["READWRITE"]), Reply::ok());
        }
    }
}

fn a_read_with_a_token_sees_its_write_at_any_node(cluster: &Cluster) {
    let mut writer = cluster.connect(1);
    writer.ask(&["CLIENT", "TOKEN"]);
    assert_eq!(writer.ask(&["SET", "token", "0", "ACK", "coherent"]), Reply::ok());
    let mut readers = [2, 3].map(|node| {
        let mut reader = reader(cluster, node);
        read_until_local(cluster, node, &mut reader, "token", 0);
        reader
    });
    for goal in 1..=200_u64 {
        // A quorum acknowledges this, so one follower may still lack it.
        assert_eq!(writer.ask(&["SET", "token", &goal.to_string()]), Reply::ok());
        let reader = &mut readers[usize::from(goal % 2 == 1)];
        assert_eq!(reader.ask(&["CLIENT", "TOKEN", &text(&writer.ask(&["CLIENT", "TOKEN"]))]), Reply::ok());
        assert_eq!(goals(&reader.ask(&["GET", "token"])), Some(goal));
    }
    for wrong in ["x", "1", "9999999-1-1", "0-1-x", "0-1"] {
        assert!(matches!(writer.ask(&["CLIENT", "TOKEN", wrong]), Reply::Error(_)), "{wrong}");
    }
}
