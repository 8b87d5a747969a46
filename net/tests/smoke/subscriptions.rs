//! Channels, key events and client-side caching.

use std::time::Duration;

use super::daemons::{Cluster, Shape, until};
use super::resp::{Reply, Resp};

/// With one partition the second CPU of each node has no group, so messages are its only traffic.
#[test]
fn a_message_reaches_subscribers_at_cpus_without_a_group() {
    let cluster = Cluster::start(&Shape::three().partitions(1).small_log().patient().cpus(&[2, 2, 1]));
    let cpus = [(1, 0), (1, 1), (2, 0), (2, 1), (3, 0)];
    let connect = |(node, cpu)| Resp::connect(&cluster.resp_of_cpu(node, cpu));
    until("every CPU sees all nodes", || {
        let mut nodes = cpus.into_iter().flat_map(|cpu| connect(cpu).try_status().expect("a status").nodes);
        nodes.all(|node| node.state == "up").then_some(())
    });
    for (number, publisher) in cpus.into_iter().enumerate() {
        let (channel, mut subscribers) = (format!("from-{number}"), cpus.map(connect));
        subscribers.iter_mut().for_each(|subscriber| _ = subscriber.ask(&["SUBSCRIBE", &channel]));
        let local = cpus.iter().map(|(node, _)| i64::from(*node == publisher.0)).sum();
        assert_eq!(connect(publisher).ask(&["PUBLISH", &channel, "hello"]), Reply::Int(local), "at {publisher:?}");
        for (subscriber, cpu) in subscribers.iter_mut().zip(cpus) {
            assert_eq!(
                subscriber.receive(),
                Reply::Array(["message", &channel, "hello"].map(Reply::bulk).into()),
                "at {cpu:?}"
            );
        }
    }
}

#[test]
fn key_events_come_in_log_order_at_any_node_and_only_for_changes() {
    // Events of different keys are ordered only within one log, so there is one partition.
    let cluster = Cluster::start(&Shape::three().partitions(1).small_log().patient().cpus(&[2, 1, 2]));
    let mut writer = cluster.connect(1);
    let mut listeners = [1, 2, 3].map(|node| {
        let mut listener = cluster.connect(node);
        listener.ask(&["HELLO", "3"]);
        listener.ask(&["PSUBSCRIBE", "__keyspace@0__:match:*"]);
        listener.ask(&["SUBSCRIBE", "__keyevent@0__:del"]);
        listener.ask(&["PSUBSCRIBE", "*"]);
        listener
    });
    // Waits until all CPUs know of the subscription.
    for listener in &mut listeners {
        until("a change arrives", || {
            writer.ask(&["SET", "match:0", "0"]);
            (!listener.is_silent(Duration::from_millis(50))).then_some(())
        });
    }
    assert_eq!(writer.ask(&["DEL", "match:0"]), Reply::Int(1));
    for request in
        ["SET match:1 1-0", "SET match:1 9-9 NX", "SET other 1", "DEL none", "HSET match:2 home 1", "DEL match:1"]
    {
        writer.ask(&request.split(' ').collect::<Vec<_>>());
    }
    let of_key = |key: &str, event: &str| {
        let channel = format!("__keyspace@0__:{key}");
        Reply::Push(["pmessage", "__keyspace@0__:match:*", &channel, event].map(Reply::bulk).into())
    };
    let deleted = |key: &str| Reply::Push(["message", "__keyevent@0__:del", key].map(Reply::bulk).into());
    for listener in &mut listeners {
        until("the deletion arrives", || (listener.receive() == deleted("match:0")).then_some(()));
        for expected in
            [of_key("match:1", "set"), of_key("match:2", "hset"), of_key("match:1", "del"), deleted("match:1")]
        {
            assert_eq!(listener.receive(), expected);
        }
    }
}

#[test]
fn a_write_invalidates_a_tracked_key() {
    let cluster = Cluster::start(&Shape::one().small_log());
    let (mut reader, mut writer) = (cluster.connect(1), cluster.connect(1));
    assert_eq!(writer.ask_line("SET k 1"), Reply::ok());
    reader.ask_line("HELLO 3");
    assert_eq!(reader.ask_line("CLIENT TRACKING ON"), Reply::ok());
    assert_eq!(reader.ask_line("GET k"), Reply::bulk("1"));
    assert_eq!(writer.ask_line("SET k 2"), Reply::ok());
    assert_eq!(reader.receive(), Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(vec![Reply::bulk("k")])]));
}
