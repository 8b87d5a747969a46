//! No reader of changes gets a needless `reset`, or mistakes a stale replica for a current one.

use std::time::Duration;

use futures_util::StreamExt as _;
use quorate::client::ClientOptions;
use quorate::client::tokio::{Client, Start};

use super::{Reader, run, show};
use crate::admin::wait_until_ready;
use crate::browsers::source::Source;
use crate::daemons::{Cluster, Shape, until};
use crate::relays::Network;
use crate::resp::{Reply, Resp};
use crate::stopping::terminate;

const MOMENT: Duration = Duration::from_millis(300);

fn set(client: &mut Resp, key: &str) {
    until("the write", || {
        (client.ask(&["REQUEST.RUN", key, "ID", key, "DO", "SET", key, "1"]) == Reply::ok()).then_some(())
    });
}

/// Sends an `XREAD` of the first `groups` logs.
fn send_xread(client: &mut Resp, options: &[&str], (groups, prefix): (usize, &str), id: &str) {
    let names: Vec<String> = (0..groups).map(|group| format!("log:{group}:{prefix}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    client.send(&[&["XREAD"], options, &["STREAMS"], &names, &vec![id; groups]].concat());
}

/// Returns the names of the events in a reply to `XREAD`.
fn event_names(reply: &Reply) -> Vec<String> {
    match reply {
        Reply::Array(fields) if fields.first() == Some(&Reply::bulk("event")) => vec![super::text(&fields[1])],
        Reply::Array(items) => items.iter().flat_map(event_names).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn a_restarted_node_resets_no_reader_that_others_can_continue() {
    let mut cluster = Cluster::start(&Shape::three().in_memory().partitions(16));
    let client = &mut cluster.connect(1);
    let cursor = Reader::from_now(client, &[]).cursor;
    (0..100).for_each(|number| set(client, &format!("k{number}")));
    for _ in 0..2 {
        terminate(&mut cluster, &[3]);
        cluster.node_mut(3).start();
        let [mut feed, mut streams] = [3; 2].map(|node| cluster.connect(node));
        let (mut reader, mut events) = (Reader::new(&cursor, &[]), Vec::new());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let reply = until("the streams are served", || {
                    send_xread(&mut streams, &[], (16, "k"), "0");
                    Some(streams.receive()).filter(|reply| !reply.is_error("LOADING") && !reply.is_error("UNAVAILABLE"))
                });
                assert_eq!(event_names(&reply), ["set"; 100]);
            });
            until("the feed has caught up", || {
                reader.send(&mut feed, &["BLOCK", "1"]);
                let (found, has_more) = reader.receive(&mut feed)?;
                events.extend(found);
                (!has_more && events.len() >= 100).then_some(())
            });
        });
        assert_eq!(show(&events, &["event"]), ["set"; 100]);
    }
}

#[tokio::test]
async fn an_isolated_node_fails_its_readers_until_it_is_back() {
    let shape = Shape::three().partitions(3).suspicion("1 s").set_text("limits", "request_timeout", "1 s");
    let (cluster, network) = Network::launch(shape.set("http", "anonymous", true).set("http", "origins", "['*']"));
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    let [mut writer, mut client] = [1, 3].map(|node| cluster.connect(node));
    until("the feed is served", || matches!(client.ask(&["FEED.READ", "$"]), Reply::Array(_)).then_some(()));
    let mut reader = Reader::from_now(&mut client, &[]);
    let mut browser = Source::open(&cluster.http(3), "");
    browser.until_live();
    let options = ClientOptions { request_timeout: Duration::from_secs(4), ..cluster.client(3) };
    let native = Client::connect(options).await.unwrap();
    let mut native = native.feed(Start::Now, b"").await.unwrap();
    let (mut blocked_feed, mut blocked_streams) = (cluster.connect(3), cluster.connect(3));
    reader.send(&mut blocked_feed, &["BLOCK", "0"]);
    send_xread(&mut blocked_streams, &["BLOCK", "0"], (3, ""), "$");
    assert!(blocked_feed.is_silent(MOMENT) && blocked_streams.is_silent(MOMENT));

    network.isolate(&[3]);
    set(&mut writer, "missed");
    assert!(native.next().await.expect("it does not end").is_err());
    let is_retryable = |reply: Reply| assert!(reply.is_error("UNAVAILABLE") || reply.is_error("TIMEOUT"), "{reply:?}");
    is_retryable(blocked_feed.receive());
    is_retryable(blocked_streams.receive());
    assert!(browser.rest().contains("unavailable at this node"));
    let stream = |group| format!("XREAD BLOCK 1 STREAMS log:{group} 0");
    let feeds = [format!("FEED.READ {}", reader.cursor), format!("FEED.READ {} BLOCK 1", reader.cursor)];
    let lines = (0..3).map(stream).chain(feeds).chain(["FEED.READ $", "XRANGE log:0 - +"].map(str::to_owned));
    let send = |line: String| {
        let mut client = cluster.connect(3);
        client.send(&line.split(' ').collect::<Vec<_>>());
        client
    };
    lines.map(send).collect::<Vec<_>>().iter_mut().for_each(|client| is_retryable(client.receive()));

    network.isolate(&[]);
    // A long outage closes the connections that it has failed.
    let mut events = Vec::new();
    until("the feed has caught up", || {
        let client = &mut cluster.connect(3);
        reader.send(client, &[]);
        let (found, has_more) = reader.receive(client)?;
        events.extend(found);
        (!has_more).then_some(())
    });
    assert_eq!(show(&events, &["event", "key"]), ["set missed"]);
    let event = loop {
        if let Ok(event) = native.next().await.expect("it does not end") {
            break event;
        }
    };
    assert_eq!(event.field("key"), Some(&b"missed"[..]));
}

#[test]
fn a_reader_learns_of_silent_replicas_before_the_request_times_out() {
    // With one partition, two nodes hold no replica at all.
    let cluster =
        Cluster::start(&Shape::five().cpus(&[1; 5]).partitions(1).set_text("limits", "request_timeout", "30 s"));
    let members = (1..=5).find_map(|node| cluster.status(node).groups.into_iter().next()).expect("a group").members;
    let mut client = cluster.connect((1..=5).find(|node| !members.contains(node)).expect("three of five"));
    until("the feed is served", || matches!(client.ask(&["FEED.READ", "$"]), Reply::Array(_)).then_some(()));
    members.iter().for_each(|node| cluster.node(*node).pause());
    let reply = client.ask(&["FEED.READ", "$"]);
    assert!(matches!(&reply, Reply::Error(text) if text.contains("no replica of group 0 answers")), "{reply:?}");
}

/// Probes reach only some CPUs of a node that has more than their sender.
#[test]
fn an_idle_cluster_fails_no_reader() {
    let cluster = Cluster::start(&Shape::three().cpus(&[1, 3, 2]).partitions(8));
    let reader = || Reader::from_now(&mut cluster.connect(1), &[]);
    let mut readers = [1, 2, 3].map(|node| (reader(), cluster.connect(node), cluster.connect(node)));
    for (reader, feed, streams) in &mut readers {
        reader.send(feed, &["BLOCK", "4500"]);
        send_xread(streams, &["BLOCK", "4500"], (8, ""), "$");
    }
    for (reader, feed, streams) in &mut readers {
        assert_eq!((reader.receive(feed), streams.receive()), (Some((Vec::new(), false)), Reply::Nil));
    }
}

#[test]
fn a_burst_on_other_keys_does_not_reset_a_blocked_reader() {
    let shape = Shape::one().cpus(&[2]).partitions(4).set_text("limits", "value_max", "64 KiB");
    let cluster = Cluster::start(&shape.set_text("node", "log_memory", "8 MiB"));
    let [mut writer, mut feed, mut streams] = [1; 3].map(|node| cluster.connect(node));
    let mut reader = Reader::from_now(&mut feed, &["PREFIX", "alarm:"]);
    reader.send(&mut feed, &["BLOCK", "0"]);
    send_xread(&mut streams, &["BLOCK", "0"], (4, "alarm:"), "$");
    assert!(feed.is_silent(MOMENT) && streams.is_silent(MOMENT));
    let value = "x".repeat(60_000);
    (0..1000)
        .for_each(|number| assert_eq!(writer.ask(&["SET", &format!("tick:{}", number % 50), &value]), Reply::ok()));
    // The wanted change is the second of its entry.
    run(&mut writer, "MSET tick:{1} 1 alarm:{1} 1");
    assert_eq!(event_names(&streams.receive()), ["set"]);
    let (events, _) = reader.receive(&mut feed).expect("no node fails");
    assert_eq!(show(&events, &["event", "key"]), ["set alarm:{1}"]);
    assert_eq!(reader.drain(&mut feed), []);
}
