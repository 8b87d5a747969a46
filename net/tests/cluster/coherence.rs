//! Reads at any node that agree with each other, while somebody writes, stands still and comes back.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::daemons::{Cluster, Shape, until};
use super::load::Load;
use super::resp::{Reply, Resp};

const MATCH: &str = "match:1";

fn reader(cluster: &Cluster, node: u16) -> Resp {
    let mut reader = cluster.connect(node);
    assert_eq!(reader.ask(&["READONLY"]), Reply::ok());
    reader
}

pub(super) fn goals(reply: &Reply) -> Option<u64> {
    let Reply::Bulk(text) = reply else { return None };
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// How many reads a node has answered for groups that others lead.
pub(super) fn follower_reads(cluster: &Cluster, node: u16) -> u64 {
    count_of(cluster, node, "coherence_follower_reads:")
}

fn count_of(cluster: &Cluster, node: u16, name: &str) -> u64 {
    let Reply::Bulk(info) = cluster.connect(node).ask(&["INFO", "coherence"]) else { panic!("no text") };
    let info = String::from_utf8(info).expect("text");
    let count = info.lines().find_map(|line| line.strip_prefix(name));
    count.and_then(|count| count.parse().ok()).unwrap_or_else(|| panic!("no count in {info}"))
}

#[test]
fn wtc_1_after_a_coherent_write_no_node_answers_with_what_was_there_before() {
    let cluster = Cluster::start(&Shape::three());
    let mut readers = [1, 2, 3].map(|node| reader(&cluster, node));
    let mut feed = cluster.connect(2);
    for goal in 1..=100_u64 {
        assert_eq!(feed.ask(&["SET", MATCH, &goal.to_string(), "ACK", "coherent"]), Reply::ok());
        for read in 0..100 {
            assert_eq!(goals(&readers[read % 3].ask(&["GET", MATCH])), Some(goal), "read {read}");
        }
    }
    let answered = [1, 2, 3].map(|node| follower_reads(&cluster, node));
    assert!(answered.iter().filter(|count| **count > 1_000).count() >= 2, "by themselves: {answered:?}");
}

/// The group lives on the first CPU of each node, and clients ask the second one.
#[test]
fn wtc_1_other_cpus_answer_from_lines_and_never_with_what_was_there_before() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 2, 2]).set("reads", "any", r#"["match:*"]"#));
    let mut readers = [1, 2, 3].map(|node| Resp::try_connect(&cluster.resp_of_cpu(node, 1)).expect("it listens"));
    let (mut feed, long) = (cluster.connect(2), "9".repeat(200));
    let writes: [(&[&str], Reply, usize); 6] = [
        (&["SET", MATCH, "1"], Reply::bulk("1"), 10_000),
        (&["INCR", MATCH], Reply::bulk("2"), 10_000),
        (&["DEL", MATCH], Reply::Nil, 10_000),
        (&["SET", MATCH, &long], Reply::bulk(&long), 100),
        (&["MSET", MATCH, ""], Reply::bulk(""), 100),
        (&["FLUSHALL"], Reply::Nil, 100),
    ];
    for (write, value, reads) in writes {
        assert!(!matches!(feed.ask(write), Reply::Error(_)), "{write:?}");
        (0..reads)
            .for_each(|read| assert_eq!(readers[read % 3].ask(&["GET", MATCH]), value, "{read} behind {write:?}"));
    }
    let answered = [1, 2, 3].map(|node| count_of(&cluster, node, "coherence_line_reads:"));
    assert!(answered.iter().all(|count| *count > 1_000), "from lines: {answered:?}");
    for goal in 1..=300_usize {
        let (reader, goals) = (&mut readers[goal % 3], goal.to_string());
        let level = if goal % 2 == 0 { "COMMIT" } else { "ACCEPTED" };
        reader.ask(&["GET", MATCH]);
        let replies = reader.pipeline([vec!["SET", MATCH, &goals, "ACK", level], vec!["GET", MATCH]].into_iter());
        assert_eq!(replies[1], Reply::bulk(&goals), "a line does not overtake the connection's own write");
    }
}

#[test]
fn wtc_1_a_node_that_stands_still_delays_coherent_writes_by_a_lease_and_never_answers_with_the_past() {
    // It is not succeeded before it goes on.
    let cluster = Cluster::start(&Shape::three().suspicion("2 s"));
    let mut feed = cluster.connect(1);
    // Led by another node than the one that stands still.
    let key =
        (0..).map(|number| format!("match:{number}")).find(|key| leader_of(&cluster, key) != 3).expect("one of them");
    assert_eq!(feed.ask(&["SET", &key, "0", "ACK", "coherent"]), Reply::ok());
    let mut late = reader(&cluster, 3);
    for goal in 1..=5_u64 {
        until("it reads by itself", || {
            let before = follower_reads(&cluster, 3);
            assert_eq!(goals(&late.ask(&["GET", &key])), Some(goal - 1));
            (follower_reads(&cluster, 3) > before).then_some(())
        });
        cluster.node(3).pause();
        let asked = Instant::now();
        assert_eq!(feed.ask(&["SET", &key, &goal.to_string(), "ACK", "coherent"]), Reply::ok());
        assert!(asked.elapsed() < Duration::from_secs(2), "it has waited for more than a lease");
        late.send(&["GET", &key]);
        cluster.node(3).resume();
        assert_eq!(goals(&late.receive()), Some(goal));
    }
}

pub(super) fn leader_of(cluster: &Cluster, key: &str) -> u16 {
    let slot = quorate_engine::slots::slot_of(key.as_bytes());
    let groups = cluster.status(1).groups;
    let group = groups.iter().find(|group| (group.slots[0]..=group.slots[1]).contains(&slot.0)).expect("all are led");
    group.leader
}

/// Reads until the feed is over, at one node that may end: never less than anybody has seen before.
fn watch(address: &str, seen: &AtomicU64, is_over: &AtomicBool) {
    let Some(mut reader) = Resp::try_connect(address) else { panic!("nobody is at {address}") };
    assert_eq!(reader.ask(&["READONLY"]), Reply::ok());
    while !is_over.load(Ordering::Acquire) {
        let known = seen.load(Ordering::Acquire);
        let Ok(()) = reader.try_send_bytes(format!("GET {MATCH}\r\n").as_bytes()) else { return };
        let Ok(reply) = reader.try_receive() else { return };
        if let Some(goal) = goals(&reply) {
            assert!(goal >= known, "{goal} at {address}, after {known} was seen");
            seen.fetch_max(goal, Ordering::AcqRel);
        }
    }
}

/// That is so of writes too that wait for a quorum only, and while their leader is lost.
/// How soon is measured by `quorate-perf coherence`: nothing is timed here.
#[test]
fn wtc_3_what_is_acknowledged_reaches_all_nodes_while_others_write() {
    let cluster = Cluster::start(&Shape::three());
    let load = Load::start(cluster.client(1), 0);
    load.advance(1_000);
    let (mut writer, mut others) = (cluster.connect(1), [2, 3].map(|node| cluster.connect(node)));
    for goals in 1..=200 {
        let goals = goals.to_string();
        assert_eq!(writer.ask(&["SET", MATCH, &goals]), Reply::ok());
        for other in &mut others {
            until("it is there", || (other.ask(&["CACHE.PEEK", MATCH]) == Reply::bulk(&goals)).then_some(()));
        }
    }
    assert_eq!(load.stop().problems, Vec::<String>::new());
}

#[test]
fn wtc_2_nobody_sees_time_run_backwards_between_nodes() {
    let mut cluster = Cluster::start(&Shape::three().suspicion("500 ms"));
    let leader = leader_of(&cluster, MATCH);
    let mut feed = cluster.connect(leader % 3 + 1);
    assert_eq!(feed.ask(&["SET", MATCH, "1"]), Reply::ok());
    let (seen, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let addresses = [1, 2, 3].map(|node| cluster.resp(node));
    let mut last = 0;
    thread::scope(|scope| {
        for address in &addresses {
            scope.spawn(|| watch(address, &seen, &is_over));
        }
        for phase in 0..2 {
            let began = Instant::now();
            while began.elapsed() < Duration::from_secs(2) {
                last += 1;
                // If nobody knows what has become of it, the next one is greater.
                feed.ask(&["SET", MATCH, &last.to_string()]);
            }
            if phase == 0 {
                cluster.node_mut(leader).kill();
            }
        }
        is_over.store(true, Ordering::Release);
    });
    let seen = seen.load(Ordering::Acquire);
    assert!(last > 100 && seen > last / 2, "{seen} of {last}");
}

/// What a connection has written it sees, wherever it reads; and no later answer is older than one before it.
#[test]
fn a_connection_sees_what_it_has_written_before_it_reads_at_its_node() {
    let cluster = Cluster::start(&Shape::three());
    for node in [1, 2, 3] {
        let mut client = cluster.connect(node);
        for number in 0..200_u64 {
            let text = number.to_string();
            assert_eq!(client.ask(&["SET", "own", &text]), Reply::ok());
            assert_eq!(client.ask(&["READONLY"]), Reply::ok());
            assert_eq!(goals(&client.ask(&["GET", "own"])), Some(number), "at {node}");
            assert_eq!(client.ask(&["READWRITE"]), Reply::ok());
        }
    }
}

#[test]
fn wtc_2_whoever_shows_its_token_at_another_node_sees_no_less_there() {
    let cluster = Cluster::start(&Shape::three());
    let mut readers = [2, 3].map(|node| reader(&cluster, node));
    for reader in &mut readers {
        until("it reads by itself", || {
            let before = follower_reads(&cluster, 2) + follower_reads(&cluster, 3);
            reader.ask(&["GET", MATCH]);
            (follower_reads(&cluster, 2) + follower_reads(&cluster, 3) > before).then_some(())
        });
    }
    let mut feed = cluster.connect(1);
    feed.ask(&["CLIENT", "TOKEN"]);
    for goal in 1..=500_u64 {
        // Not every node has it when this is acknowledged.
        assert_eq!(feed.ask(&["SET", MATCH, &goal.to_string()]), Reply::ok());
        let Reply::Bulk(token) = feed.ask(&["CLIENT", "TOKEN"]) else { panic!("no token") };
        let token = String::from_utf8(token).expect("words");
        let reader = &mut readers[usize::try_from(goal % 2).expect("one of two")];
        assert_eq!(reader.ask(&["CLIENT", "TOKEN", &token]), Reply::ok());
        assert_eq!(goals(&reader.ask(&["GET", MATCH])), Some(goal));
    }
    for wrong in ["x", "1", "9999999-1-1", "0-1-x", "0-1"] {
        assert!(matches!(feed.ask(&["CLIENT", "TOKEN", wrong]), Reply::Error(_)), "{wrong}");
    }
}

#[test]
fn what_each_replica_holds_can_be_compared() {
    // Keys live on one CPU of a node, and clients are served by any.
    for cpu in [0, 1] {
        compare_replicas(cpu);
    }
}

fn compare_replicas(cpu: u16) {
    let mut cluster = Cluster::start(&Shape::three().cpus(&[2, 2, 2]));
    let mut resp = Resp::connect(&cluster.resp_of_cpu(2, cpu));
    for request in ["HELLO 3", "SET match:1 2-0", "HSET line home A"] {
        resp.ask(&request.split(' ').collect::<Vec<_>>());
    }
    let mut check = |key: &str, name: &str| -> Vec<Reply> {
        let Reply::Array(replicas) = resp.ask(&["COHERENCE", "CHECK", key]) else { panic!("one for each replica") };
        replicas.iter().map(|replica| replica.field(name).cloned().unwrap_or(Reply::Nil)).collect()
    };
    until("all have it", || (check("match:1", "value") == vec![Reply::bulk("2-0"); 3]).then_some(()));
    let applied = until("all have come equally far", || {
        let applied = check("match:1", "applied");
        applied.iter().all(|one| *one == applied[0]).then(|| applied[0].clone())
    });
    assert_ne!(applied, Reply::Nil);
    assert_eq!(check("match:1", "role"), ["leader", "follower", "follower"].map(Reply::bulk));
    assert_eq!(check("line", "value")[1], Reply::Map(vec![(Reply::bulk("home"), Reply::bulk("A"))]));
    assert_eq!(check("none", "value"), vec![Reply::Nil; 3]);
    cluster.node_mut(3).kill();
    until("node 3 is missed", || (check("match:1", "error")[2] != Reply::Nil).then_some(()));
    assert_eq!(check("match:1", "value")[..2], [Reply::bulk("2-0"), Reply::bulk("2-0")]);
}
