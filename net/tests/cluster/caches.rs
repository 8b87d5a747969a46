//! Cache nodes hold no group. They serve coherent reads, and delay a writer by at most a read lease.

use std::time::{Duration, Instant};

use quorate::client::blocking::{Client, RequestError};
use quorate::client::{ClientOptions, CopyOptions};

use super::coherence::{
    assert_a_paused_reader_serves_nothing_stale, follower_reads, for_a_paused_reader, goals, read_until_local,
    with_long_lease,
};
use super::daemons::{Cluster, Shape, until};
use super::membership::verb;
use super::resp::{Reply, Resp};

const CACHE: u16 = 4;

pub(super) fn three_and_a_cache(shape: Shape) -> Cluster {
    let mut cluster = Cluster::start(&shape.core(&[1, 2, 3]).joiners(1));
    cluster.node_mut(CACHE).environment.push(("QUORATE_NODE__CACHE", "match:* px:*".to_owned()));
    cluster.node_mut(CACHE).start_with(&[]);
    until("it answers", || {
        let reply = Resp::try_connect(&cluster.resp(CACHE))?.ask(&["GET", "match:0"]);
        (reply == Reply::Nil).then_some(())
    });
    cluster
}

#[test]
fn a_cache_serves_no_stale_value_after_a_coherent_write() {
    let cluster = three_and_a_cache(with_long_lease(Shape::three().partitions(4)));
    let (mut writer, mut reader) = (cluster.connect(2), cluster.connect(CACHE));
    assert_eq!(reader.ask(&["READONLY"]), Reply::ok());
    let keys = ["match:0", "match:1", "match:2", "match:3"];
    for goal in 1..=30_u64 {
        for key in keys {
            assert_eq!(writer.ask(&["SET", key, &goal.to_string(), "ACK", "coherent"]), Reply::ok());
        }
        for key in keys {
            read_until_local(&cluster, CACHE, &mut reader, key, goal);
            (0..10).for_each(|_| assert_eq!(goals(&reader.ask(&["GET", key])), Some(goal)));
        }
    }
    let answered = follower_reads(&cluster, CACHE);
    assert!(answered > 660, "{answered} local reads");
    // Keys outside its patterns are read from the leader.
    assert_eq!(writer.ask(&["SET", "other", "1", "ACK", "coherent"]), Reply::ok());
    (0..100).for_each(|_| assert_eq!(reader.ask(&["GET", "other"]), Reply::bulk("1")));
    assert_eq!(follower_reads(&cluster, CACHE), answered);
}

#[test]
fn a_paused_cache_delays_coherent_writes_by_a_lease_and_serves_no_stale_value() {
    assert_a_paused_reader_serves_nothing_stale(&three_and_a_cache(for_a_paused_reader(Shape::three())), CACHE);
}

#[test]
fn keys_under_reads_any_are_coherent() {
    let cluster =
        three_and_a_cache(with_long_lease(Shape::leader_and_followers()).set("reads", "any", "[\"match:*\"]"));
    every_node_reads_locally_without_readonly(&cluster);
    a_key_event_comes_only_once_every_node_has_the_change(&cluster);
}

fn every_node_reads_locally_without_readonly(cluster: &Cluster) {
    let mut readers = [1, 2, 3, CACHE].map(|node| cluster.connect(node));
    let mut writer = cluster.connect(3);
    assert_eq!(writer.ask(&["SET", "match:1", "0"]), Reply::ok());
    (2..=CACHE).for_each(|node| read_until_local(cluster, node, &mut cluster.connect(node), "match:1", 0));
    for goal in 1..=30_u64 {
        assert_eq!(writer.ask(&["SET", "match:1", &goal.to_string()]), Reply::ok());
        for read in 0..80 {
            assert_eq!(goals(&readers[read % 4].ask(&["GET", "match:1"])), Some(goal), "read {read}");
        }
    }
    let answered = [2, 3, CACHE].map(|node| follower_reads(cluster, node));
    assert!(answered.iter().all(|count| *count > 150), "{answered:?}");
    // Multi-key writes and flushes are coherent too.
    for goal in 0..15 {
        assert_eq!(writer.ask(&["MSET", "match:{1}", "1", "other:{1}", "1"]), Reply::ok());
        for reader in &mut readers {
            assert_eq!(reader.ask(&["MGET", "other:{1}", "match:{1}"]), Reply::Array(vec![Reply::bulk("1"); 2]));
            (0..3).for_each(|_| assert_eq!(reader.ask(&["GET", "match:{1}"]), Reply::bulk("1")));
        }
        assert_eq!(writer.ask(&["FLUSHALL"]), Reply::ok());
        readers.iter_mut().for_each(|reader| assert_eq!(reader.ask(&["GET", "match:{1}"]), Reply::Nil, "{goal}"));
    }
    let answered = [2, 3, CACHE].map(|node| follower_reads(cluster, node));
    // Only the leader serves other keys.
    assert_eq!(writer.ask(&["SET", "px:1", "1"]), Reply::ok());
    readers.iter_mut().for_each(|reader| assert_eq!(reader.ask(&["GET", "px:1"]), Reply::bulk("1")));
    assert_eq!([2, 3, CACHE].map(|node| follower_reads(cluster, node)), answered);
    // A pipeline keeps its order.
    let reader = &mut readers[3];
    reader.send(&["SET", "match:1", "200"]);
    reader.send(&["GET", "match:1"]);
    reader.send(&["MGET", "match:1", "px:1"]);
    assert_eq!(reader.receive(), Reply::ok());
    assert_eq!(goals(&reader.receive()), Some(200));
    assert_eq!(reader.receive(), Reply::Array(vec![Reply::bulk("200"), Reply::bulk("1")]));
}

fn a_key_event_comes_only_once_every_node_has_the_change(cluster: &Cluster) {
    let (mut writer, mut listener) = (cluster.connect(1), cluster.connect(2));
    let mut readers = [1, 2, 3, CACHE].map(|node| cluster.connect(node));
    listener.ask(&["SUBSCRIBE", "__keyspace@0__:match:2"]);
    for goal in 1..=100_u64 {
        writer.send(&["SET", "match:2", &goal.to_string()]);
        listener.receive();
        readers.iter_mut().for_each(|reader| assert_eq!(goals(&reader.ask(&["GET", "match:2"])), Some(goal)));
        assert_eq!(writer.receive(), Reply::ok());
    }
}

#[test]
fn a_cache_gets_no_group_from_a_drained_node() {
    let mut cluster = three_and_a_cache(Shape::three().partitions(6));
    let (code, output) = verb(&cluster, &["drain", "3", "--wait"], 1);
    assert_eq!(code, 0, "{output}");
    let held = |node: u16| cluster.status(1).groups.iter().filter(|group| group.members.contains(&node)).count();
    assert_eq!([1, 2, 3, CACHE].map(held), [6, 6, 0, 0]);
    let (_, status) = verb(&cluster, &["status"], 1);
    assert!(status.contains("a cache: it holds no group, and keeps copies of match:* px:*"), "{status}");
    // It refuses subscriptions to changes that it does not receive.
    let mut client = cluster.connect(CACHE);
    for request in [&["CLIENT", "TRACKING", "ON", "BCAST"][..], &["PSUBSCRIBE", "__keyspace@0__:*"]] {
        assert!(client.ask(request).error().contains("this node is a cache"), "{request:?}");
    }
    // A core node cannot be a cache.
    cluster.node_mut(2).environment.push(("QUORATE_NODE__CACHE", "*".to_owned()));
    cluster.node_mut(2).kill();
    cluster.node_mut(2).start_with(&[]);
    assert!(!cluster.node_mut(2).end().success());
    let log = cluster.node(2).log();
    assert!(log.contains("`node.cache` is not allowed on a core node"), "{log}");
}

/// Without contact to a leader, the client uses its cached values only for a bounded time.
#[test]
fn the_native_client_cache_follows_writes_and_expires_without_a_leader() {
    // Reads must hit the cache on a busy machine, and for a while after the followers are paused.
    let cluster = Cluster::start(&Shape::leader_and_followers().fixed_lease("500 ms"));
    let connect = |node| {
        let options = ClientOptions { request_timeout: Duration::from_secs(3), ..cluster.client(node) };
        Client::connect(options).expect("the node listens")
    };
    // The reader's node is the leader.
    let (mut reader, mut writer) = (connect(1), connect(3));
    reader.keep_copies(CopyOptions { age_max: Duration::from_secs(2), ..CopyOptions::default() });
    for goal in 1..=5 {
        let goal = goal.to_string().into_bytes();
        writer.set(b"match:1", &goal).expect("it is written");
        until("it is read", || (reader.get(b"match:1").expect("it answers") == Some(goal.clone())).then_some(()));
        // Later reads hit the cache.
        let before = reader.copy_counts();
        for _ in 0..1_000 {
            assert_eq!(reader.get(b"match:1").expect("it answers").as_ref(), Some(&goal));
        }
        assert!(reader.copy_counts().hits > before.hits + 900, "{before:?}, {:?}", reader.copy_counts());
    }
    // The client reads its own writes.
    for goal in 180..200 {
        let goal = goal.to_string().into_bytes();
        reader.set(b"match:1", &goal).expect("it is written");
        assert_eq!(reader.get(b"match:1").expect("it answers"), Some(goal));
    }
    assert_eq!(reader.copy_counts().gaps, 0);
    until("it is cached", || {
        let before = reader.copy_counts().hits;
        reader.get(b"match:1").expect("it answers");
        (reader.copy_counts().hits > before).then_some(())
    });
    // The leader stays reachable but loses its quorum.
    (2..=3).for_each(|node| cluster.node(node).pause());
    let silent = Instant::now();
    let ended = until("the cached value expires", || reader.get(b"match:1").err());
    assert!(silent.elapsed() >= Duration::from_millis(500), "the cached value was not used");
    assert!(matches!(ended, RequestError::Unknown(_) | RequestError::Refused { .. }), "{ended:?}");
    (2..=3).for_each(|node| cluster.node(node).resume());
    until("it answers again", || reader.get(b"match:1").ok().filter(|value| value.as_deref() == Some(b"199")));
}
