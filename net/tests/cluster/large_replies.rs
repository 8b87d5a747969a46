//! Replies that exceed every buffer. A client that requests them faster than it reads is throttled or gets `OVERLOAD`.
//! Neither it nor a forwarding node is disconnected.

use std::thread;
use std::time::Duration;

use super::coherence::leader_of;
use super::daemons::{Cluster, Shape, until};
use super::limits::tolerating_pauses;
use super::redis_tools::info;
use super::resp::{Reply, Resp, push_request};

#[test]
fn reads_that_waited_together_are_not_all_answered_in_one_turn() {
    // This lease expires during a short pause, so all reads wait for its renewal. A shorter one would depose a leader
    // on a busy machine.
    let cluster = Cluster::start(&Shape::leader_and_followers().fixed_lease("50 ms"));
    let large = "x".repeat(1 << 20);
    let mut resp = cluster.connect(1);
    assert_eq!(resp.ask(&["SET", "large", &large]), Reply::ok());
    let before = cluster.node(1).memory_bytes("VmHWM");
    assert!(resp.is_silent(Duration::from_millis(100)));
    send_gets(&mut resp, "large", 300);
    receive_values(&mut resp, &large, 300);
    let growth = cluster.node(1).memory_bytes("VmHWM").saturating_sub(before);
    assert!(growth < 128 << 20, "300 MiB were requested, and the node grew by {growth} bytes");
}

#[test]
fn pipelines_of_large_reads_are_answered() {
    // Large reads that wait together for a lease may get `OVERLOAD`, and here each must get its value.
    let cluster = Cluster::start(&Shape::three().partitions(3).fixed_lease("500 ms").patient());
    long_read_pipelines_get_every_value(&cluster);
    large_reads_beside_blocked_commands_get_every_value(&cluster);
}

/// As redis-py does it: the whole pipeline is written before any reply is read.
fn long_read_pipelines_get_every_value(cluster: &Cluster) {
    for (count, len) in [(5_000, 10_000), (150_000, 200), (60, 1 << 20)] {
        let (mut resp, value) = (cluster.connect(1), "x".repeat(len));
        let keys: Vec<String> = (0..12).map(|number| format!("{number:045}")).collect();
        keys.iter().for_each(|key| assert_eq!(resp.ask(&["SET", key, &value]), Reply::ok()));
        let mut requests = Vec::new();
        keys.iter().cycle().take(count).for_each(|key| push_request(&mut requests, &["GET", key]));
        resp.send_bytes(&requests);
        let expected = Reply::bulk(&value);
        for number in 0..count {
            let reply = resp.receive();
            assert!(reply == expected, "reply {number} of {count}: {}", shown(&reply));
        }
    }
    assert_no_connection_was_lost(cluster);
}

fn large_reads_beside_blocked_commands_get_every_value(cluster: &Cluster) {
    let (mut resp, large, mut requests) = (cluster.connect(1), "x".repeat(1 << 20), Vec::new());
    let keys = ["a", "b", "c", "d", "e", "f"];
    keys.iter().for_each(|key| assert_eq!(resp.ask(&["SET", key, &large]), Reply::ok()));
    assert!(matches!(resp.ask(&["LEASE.GRANT", "lock", "first", "PX", "1000"]), Reply::Array(_) | Reply::Map(_)));

    push_request(&mut requests, &["LEASE.GRANT", "lock", "second", "PX", "1000", "WAIT", "50000"]);
    (0..60).for_each(|_| push_request(&mut requests, &["GET", "a"]));
    push_request(&mut requests, &[&["MGET"], &keys[..]].concat());
    push_request(&mut requests, &["XREAD", "BLOCK", "0", "STREAMS", "log:0:never", "$"]);
    resp.send_bytes(&requests);

    assert!(matches!(resp.receive(), Reply::Array(_) | Reply::Map(_)));
    for expected in [vec![Reply::bulk(&large); 60], vec![Reply::Array(vec![Reply::bulk(&large); 6])]].concat() {
        let reply = resp.receive();
        assert!(reply == expected, "{}", shown(&reply));
    }
}

/// Each pipeline begins with reads that the leader answers at once, and has one request that it cannot.
#[test]
fn a_batch_of_reads_can_end_at_any_request() {
    let cluster = Cluster::start(&Shape::one().partitions(4));
    let (mut resp, large) = (cluster.connect(1), "x".repeat(600_000));
    assert_eq!([resp.ask(&["SET", "a", "1"]), resp.ask(&["SET", "b", &large])], [Reply::ok(), Reply::ok()]);
    let others = [
        (vec!["MGET", "b", "a"], Reply::Array(vec![Reply::bulk(&large), Reply::bulk("1")])),
        (vec!["TTL", "a"], Reply::Int(-1)),
        (vec!["ECHO", "e"], Reply::bulk("e")),
        (vec!["SET", "a", "1"], Reply::ok()),
    ];
    let reads = [(vec!["GET", "a"], Reply::bulk("1")), (vec!["EXISTS", "a", "c", "b"], Reply::Int(2))];
    for other in others {
        for at in [0, 1, 15, 16, 17, 40] {
            let mut pipeline: Vec<_> = reads.iter().cycle().take(40).collect();
            pipeline.insert(at, &other);
            let replies = resp.pipeline(pipeline.iter().map(|(request, _)| request.clone()));
            assert!(replies.iter().eq(pipeline.iter().map(|(_, reply)| reply)), "{:?} at {at}", other.0);
        }
    }
}

#[test]
fn only_a_lone_read_counts_as_a_reply_of_the_engine() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    assert_eq!([resp.ask(&["SET", "a", "1"]), resp.ask(&["CONFIG", "RESETSTAT"])], [Reply::ok(), Reply::ok()]);
    assert_eq!(resp.pipeline((0..8).map(|_| vec!["GET", "a"])), vec![Reply::bulk("1"); 8]);
    assert_eq!(resp.ask(&["GET", "a"]), Reply::bulk("1"));
    assert_eq!(info(&mut resp, "quorate_engine_replies"), "1");
}

#[test]
fn keys_is_limited_by_what_matches_and_keeps_its_place_in_a_pipeline() {
    let shape = Shape::three().cpus(&[2, 1, 1]).partitions(2);
    let cluster = Cluster::start(&shape.set_text("limits", "output_max", "2 MiB"));
    let mut resp = cluster.connect(1);
    let keys: Vec<String> = (0..12_000).map(|number| format!("{number:0200}")).collect();
    set_all(&mut resp, &keys, "x");
    assert_eq!(resp.ask(&["KEYS", "*nothing*"]), Reply::Array(Vec::new()));
    assert!(resp.ask(&["KEYS", "*"]).error().contains("SCAN"));
    let Reply::Array(found) = resp.ask(&["KEYS", "*7"]) else { panic!("a list") };
    assert_eq!(found.len(), 1_200);
    assert!(keys.iter().filter(|key| key.ends_with('7')).all(|key| found.contains(&Reply::bulk(key))));

    let requests =
        [vec!["SET", "a", "x"], vec!["KEYS", "?"], vec!["SET", "b", "x"], vec!["DEL", "a"], vec!["KEYS", "?"]];
    let only = |key| Reply::Array(vec![Reply::bulk(key)]);
    assert_eq!(resp.pipeline(requests.into_iter()), [Reply::ok(), only("a"), Reply::ok(), Reply::Int(1), only("b")]);
}

/// Each of the large requests and replies takes many turns.
#[test]
fn requests_that_run_in_slices_keep_their_place_in_a_pipeline() {
    let cluster = Cluster::start(&tolerating_pauses(Shape::three().cpus(&[2, 1, 1]).partitions(4)));
    let names: Vec<String> = (0..6_000).map(|number| format!("{number:030}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let (with_all, last) = (|words: &[&'static str]| [words, &names].concat(), names[5_999]);
    let (mut resp, all) = (cluster.connect(1), Reply::Array(names.iter().map(Reply::bulk).collect()));
    assert_eq!(resp.pipeline(names.iter().map(|name| vec!["SET", name, name])), vec![Reply::ok(); 6_000]);
    let listed = resp.ask(&["KEYS", "0*"]);
    assert!(matches!(listed, Reply::Array(keys) if keys.len() == 6_000 && keys.contains(&Reply::bulk(last))));

    let mut pipeline = vec![
        (with_all(&["MGET"]), all.clone()),
        (with_all(&["RPUSH", "list"]), Reply::Int(6_000)),
        (vec!["LRANGE", "list", "0", "-1"], all.clone()),
        (vec!["LRANGE", "list", "0", "-1"], all),
        (vec!["DEL", "list"], Reply::Int(1)),
        (with_all(&["UNLINK"]), Reply::Int(6_000)),
        (vec!["SET", last, "new"], Reply::ok()),
        (with_all(&["EXISTS"]), Reply::Int(1)),
        (vec!["MULTI"], Reply::ok()),
    ];
    pipeline.extend(vec![(vec!["INCR", "count"], Reply::Word("QUEUED".into())); 6_000]);
    pipeline.push((vec!["EXEC"], Reply::Array((1..=6_000).map(Reply::Int).collect())));
    pipeline.push((vec!["GET", last], Reply::bulk("new")));
    let replies = resp.pipeline(pipeline.iter().map(|(request, _)| request.clone()));
    for ((request, expected), reply) in pipeline.iter().zip(&replies) {
        assert!(reply == expected, "{}: {}", request[0], shown(reply));
    }
}

/// The followers hang, so nothing commits: the leader's log shows how many writes were admitted.
#[test]
fn a_connection_has_few_large_writes_in_flight() {
    let cluster = Cluster::start(&tolerating_pauses(Shape::leader_and_followers()));
    let (mut resp, value, mut requests) = (cluster.connect(1), "x".repeat(200_000), Vec::new());
    assert_eq!(resp.ask(&["SET", "k", "x"]), Reply::ok());
    let appended = || cluster.status(1).groups[0].last;
    let before = appended();
    [2, 3].into_iter().for_each(|id| cluster.node(id).pause());
    (0..6).for_each(|_| push_request(&mut requests, &["SET", "k", &value]));
    resp.send_bytes(&requests);
    until("the window is full", || (appended() >= before + 3).then_some(()));
    assert!(resp.is_silent(Duration::from_millis(100)));
    assert_eq!(appended(), before + 3);
    [2, 3].into_iter().for_each(|id| cluster.node(id).resume());
    (0..6).for_each(|_| assert_eq!(resp.receive(), Reply::ok()));
}

#[test]
fn flushed_memory_returns_to_the_system() {
    let cluster = Cluster::start(&Shape::one().partitions(4));
    let (mut resp, value) = (cluster.connect(1), "x".repeat(10_000));
    let keys: Vec<String> = (0..12_000).map(|number| format!("key:{number}")).collect();
    set_all(&mut resp, &keys, &value);
    let full = cluster.node(1).memory_bytes("VmRSS");
    assert_eq!(resp.ask(&["FLUSHALL"]), Reply::ok());
    until("half of the 120 MB is returned", || {
        (cluster.node(1).memory_bytes("VmRSS") + 60_000_000 < full).then_some(())
    });
}

#[test]
fn nodes_that_owe_each_other_large_replies_do_not_wait_for_each_other() {
    for io in ["auto", "mio"] {
        let cluster = Cluster::start(&Shape::three().patient().io(&[io; 3]).partitions(3));
        let large = "x".repeat(1 << 20);
        // A key for each leader; each is read through all the other nodes at once.
        let names = || (0..100).map(|number| format!("large{number}"));
        let names =
            [1, 2, 3].map(|node| names().find(|name| leader_of(&cluster, name) == node).expect("it leads a group"));
        names.iter().for_each(|name| assert_eq!(cluster.connect(1).ask(&["SET", name, &large]), Reply::ok()));
        thread::scope(|scope| {
            for (leader, name) in (1..=3).zip(&names) {
                for id in (1..=3).filter(|id| *id != leader) {
                    let (mut resp, large) = (cluster.connect(id), &large);
                    scope.spawn(move || ask_for_many(&mut resp, name, large));
                }
            }
        });
        assert_no_connection_was_lost(&cluster);
        cluster.assert_equal(&[1, 2, 3]);
    }
}

/// A small request can name the same large values often enough to exceed all memory: in one slot or in many, at either CPU
/// of the leader or at another node.
#[test]
fn a_reply_that_is_too_long_is_an_error_and_is_never_held_in_memory() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 2, 2]).partitions(4).patient());
    let (mut resp, large) = (cluster.connect(1), "x".repeat(1 << 20));
    let names: Vec<String> = (0..6).map(|number| format!("large{number}")).collect();
    names.iter().for_each(|name| assert_eq!(resp.ask(&["SET", name, &large]), Reply::ok()));
    assert_eq!(resp.ask(&["HSET", "{large0}h", "f", &large]), Reply::Int(1));
    let before = [1, 2, 3].map(|id| cluster.node(id).memory_bytes("VmHWM"));
    let mixed: Vec<&str> = ["MGET"].into_iter().chain(names.iter().map(String::as_str).cycle().take(3_000)).collect();
    let same: Vec<&str> = ["MGET"].into_iter().chain([&*names[0]; 3_000]).collect();
    let fields: Vec<&str> = ["HMGET", "{large0}h"].into_iter().chain(["f"; 3_000]).collect();
    let leader = leader_of(&cluster, "large0");
    for (node, cpu) in [(leader, 0), (leader, 1), (leader % 3 + 1, 0)] {
        let mut resp = Resp::connect(&cluster.resp_of_cpu(node, cpu));
        for request in [&mixed, &same, &fields] {
            let reply = resp.ask(request);
            let is_refused = reply.is_error("ERR") || reply.is_error("OVERLOAD");
            assert!(is_refused && reply.error().contains("ask for "), "{}", shown(&reply));
            // The same connection still gets a reply that fits.
            let reply = until("ten values", || Some(resp.ask(&request[..12])).filter(|it| !it.is_error("OVERLOAD")));
            let Reply::Array(values) = &reply else { panic!("{}", shown(&reply)) };
            assert!(values.iter().all(|value| *value == Reply::bulk(&large)));
        }
    }
    for (id, before) in (1..).zip(before) {
        let growth = cluster.node(id).memory_bytes("VmHWM").saturating_sub(before);
        assert!(growth < 512 << 20, "3,000 MiB were requested, and node {id} grew by {growth} bytes");
    }
    assert_no_connection_was_lost(&cluster);
}

fn set_all(resp: &mut Resp, keys: &[String], value: &str) {
    for chunk in keys.chunks(100) {
        let replies = resp.pipeline(chunk.iter().map(|key| vec!["SET", key, value]));
        assert!(replies.iter().all(|reply| *reply == Reply::ok()));
    }
}

pub(crate) fn send_gets(resp: &mut Resp, key: &str, count: usize) {
    resp.send_bytes(format!("GET {key}\r\n").repeat(count).as_bytes());
}

/// Receives `count` replies, each `value` or `OVERLOAD`, and returns how many were `value`.
pub(crate) fn receive_values(resp: &mut Resp, value: &str, count: usize) -> usize {
    let expected = Reply::bulk(value);
    let others = (0..count).map(|_| resp.receive()).filter(|reply| *reply != expected);
    count - others.inspect(|reply| assert!(reply.is_error("OVERLOAD"), "{}", shown(reply))).count()
}

/// Requests a large value 80 times before reading any reply, and repeats the requests that get `OVERLOAD`.
pub(crate) fn ask_for_many(resp: &mut Resp, key: &str, large: &str) {
    let mut missing = 80;
    while missing > 0 {
        send_gets(resp, key, missing);
        let received = receive_values(resp, large, missing);
        assert!(received > 0, "all {missing} requests were refused");
        missing -= received;
    }
}

fn shown(reply: &Reply) -> String {
    format!("{reply:?}").chars().take(200).collect()
}

fn assert_no_connection_was_lost(cluster: &Cluster) {
    for id in [1, 2, 3] {
        let log = cluster.node(id).log();
        assert!(!log.contains("connection to node lost"), "node {id}: {log}");
    }
}
