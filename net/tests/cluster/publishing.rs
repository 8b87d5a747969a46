//! A subscriber gets every published message or `DROPPED`, through bursts, stopped nodes and cut links.

use std::thread;
use std::time::{Duration, Instant};

use super::daemons::{Cluster, Shape, until};
use super::joining::cli;
use super::relays::Network;
use super::resp::{Reply, Resp};

/// 10 MB: ten times the ring between two CPUs, and less than a subscriber may leave unread.
const BURST_LEN: usize = 500;

fn text(number: usize) -> String {
    format!("{number:08}").repeat(2500)
}

fn subscribe(mut client: Resp, request: &[&str]) -> Resp {
    assert!(matches!(client.ask(request), Reply::Array(_)));
    client
}

fn publish(publisher: &mut Resp, channel: &str, count: usize) {
    let texts: Vec<String> = (0..count).map(text).collect();
    let replies = publisher.pipeline(texts.iter().map(|text| vec!["PUBLISH", channel, text]));
    assert!(replies.iter().all(|reply| matches!(reply, Reply::Int(_))));
}

/// Reads up to `count` consecutive messages. Returns the error that ends them early.
fn receive(subscriber: &mut Resp, count: usize) -> Option<Reply> {
    (0..count).find_map(|number| match subscriber.receive() {
        Reply::Array(parts) => {
            assert!(parts.last() == Some(&Reply::bulk(text(number))), "message {number} is missing");
            None
        }
        other => Some(other),
    })
}

/// Waits until the messages of one client reach another.
fn wait_for_path(mut from: Resp, to: Resp) {
    let mut subscriber = subscribe(to, &["SUBSCRIBE", "probe"]);
    until("there is a path", || {
        publish(&mut from, "probe", 1);
        (!subscriber.is_silent(Duration::from_millis(20))).then_some(())
    });
}

fn assert_dropped(subscriber: &mut Resp, count: usize) {
    let last = receive(subscriber, count).expect("not all messages fit");
    assert!(last.error().starts_with("DROPPED this node fell behind"), "{last:?}");
    assert!(subscriber.is_closed());
}

/// Unix sockets stay open however long the machine stalls.
#[test]
fn bursts_reach_every_cpu_of_every_node_and_fail_no_other_request() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2; 3]).io(&["auto", "mio", "auto"]).unix_sockets());
    let connect = |node, cpu| Resp::connect(&cluster.resp_of_cpu(node, cpu));
    thread::scope(|scope| {
        for (from, channel) in [(1, "a"), (1, "b"), (2, "c")] {
            for client in (1..=3).flat_map(|node| [connect(node, 0), connect(node, 1)]) {
                let mut subscriber = subscribe(client, &["SUBSCRIBE", channel]);
                scope.spawn(move || assert_eq!(receive(&mut subscriber, BURST_LEN), None));
            }
            let mut publisher = connect(from, 1);
            scope.spawn(move || publish(&mut publisher, channel, BURST_LEN));
        }
        let mut writer = connect(1, 1);
        (0..50).for_each(|number| assert_eq!(writer.ask(&["SET", "k", &text(number)]), Reply::ok()));
    });
}

#[test]
fn a_paused_node_stalls_no_publisher_and_drops_only_the_subscribers_that_missed_something() {
    let shape = Shape::three().cpus(&[1, 1, 2]).unix_sockets().set_text("limits", "output_max", "4 MiB");
    let cluster = Cluster::start(&shape);
    let at = |cpu, request: [&str; 2]| subscribe(Resp::connect(&cluster.resp_of_cpu(3, cpu)), &request);
    let mut concerned = [at(0, ["SUBSCRIBE", "goals"]), at(1, ["SUBSCRIBE", "goals"]), at(1, ["PSUBSCRIBE", "g*"])];
    let (mut other, mut publisher) = (at(1, ["SUBSCRIBE", "cards"]), cluster.connect(1));
    cluster.node(3).pause();
    publish(&mut publisher, "goals", 3);
    publish(&mut publisher, "noise", BURST_LEN);
    publish(&mut publisher, "goals", 1);
    cluster.node(3).resume();
    concerned.iter_mut().for_each(|subscriber| assert_dropped(subscriber, 4));
    publish(&mut publisher, "cards", 1);
    assert_eq!(receive(&mut other, 1), None);
    assert!(cluster.node(1).log().contains("published messages may not have reached a node"));
}

#[test]
fn a_relay_passes_a_burst_on_and_reports_what_it_cannot() {
    let (cluster, network) = Network::launch(Shape::three());
    let wait_for_status = |text| {
        until(text, || String::from_utf8_lossy(&cli(&cluster, 2, &["status"]).stdout).contains(text).then_some(()));
    };
    wait_for_status("links: 3 of 3 up");
    network.cut(2, 3);
    wait_for_status("\ncut: 2-3; ");
    wait_for_path(cluster.connect(2), cluster.connect(3));
    let (mut publisher, mut subscriber) = (cluster.connect(2), subscribe(cluster.connect(3), &["SUBSCRIBE", "goals"]));
    publish(&mut publisher, "goals", BURST_LEN);
    assert_eq!(receive(&mut subscriber, BURST_LEN), None);

    let mut at_relay = subscribe(cluster.connect(1), &["SUBSCRIBE", "end"]);
    cluster.node(3).pause();
    (0..10).for_each(|_| publish(&mut publisher, "noise", BURST_LEN));
    publish(&mut publisher, "goals", 1);
    publish(&mut publisher, "end", 1);
    assert_eq!(receive(&mut at_relay, 1), None);
    cluster.node(3).resume();
    assert_dropped(&mut subscriber, 1);
}

#[test]
fn a_restarted_node_keeps_its_new_subscribers_and_sends_its_first_message() {
    let mut cluster = Cluster::start(&Shape::three().cpus(&[2; 3]).partitions(2));
    let (mut publisher, mut remote) =
        (Resp::connect(&cluster.resp_of_cpu(2, 1)), subscribe(cluster.connect(2), &["SUBSCRIBE", "cards"]));
    cluster.node_mut(3).kill();
    publish(&mut publisher, "goals", 3);
    let started = Instant::now();
    cluster.node_mut(3).start();
    let client = until("it listens", || Resp::try_connect(&cluster.resp_of_cpu(3, 0)));
    let mut subscriber = subscribe(client, &["SUBSCRIBE", "goals"]);
    // On a stalled machine, the node may have given up waiting for the others.
    if started.elapsed() >= Duration::from_secs(3) {
        wait_for_path(Resp::connect(&cluster.resp_of_cpu(3, 1)), cluster.connect(2));
    }
    publish(&mut Resp::connect(&cluster.resp_of_cpu(3, 1)), "cards", 1);
    assert_eq!(receive(&mut remote, 1), None);
    publish(&mut publisher, "goals", 1);
    assert_eq!(receive(&mut subscriber, 1), None);
}

#[test]
fn queries_outlast_the_node_that_they_ask() {
    let mut cluster = Cluster::start(&Shape::five());
    let _subscribers = [1, 2, 3].map(|node| subscribe(cluster.connect(node), &["SUBSCRIBE", "goals"]));
    let streams: Vec<String> = (0..16).map(|group| format!("log:{group}:match:")).collect();
    let read: Vec<&str> =
        ["XREAD", "STREAMS"].into_iter().chain(streams.iter().map(String::as_str)).chain(["0"; 16]).collect();
    let mut clients = [1, 3, 4, 5].map(|node| cluster.connect(node));
    cluster.node(2).pause();
    for (client, node) in clients.iter_mut().zip([1, 3, 4, 5]) {
        let requests =
            [&["PUBSUB", "NUMSUB", "goals"][..], &["PUBSUB", "CHANNELS"], &read, &["CLIENT", "SETNAME", "last"]];
        requests.iter().for_each(|request| client.send(request));
        let mut observer = cluster.connect(node);
        until("the queries are in flight", || {
            super::leases::text(&observer.ask(&["CLIENT", "LIST"])).contains("name=last").then_some(())
        });
    }
    cluster.node_mut(2).kill();
    for client in &mut clients {
        assert_eq!(client.receive(), Reply::Array(vec![Reply::bulk("goals"), Reply::Int(2)]));
        assert_eq!(client.receive(), Reply::Array(vec![Reply::bulk("goals")]));
        assert_eq!(client.receive(), Reply::Nil);
    }
}

#[test]
fn a_subscription_that_a_cpu_cannot_confirm_is_refused_with_one_reply() {
    let shape = Shape::three().cpus(&[1, 1, 2]).unix_sockets().set("limits", "waiters_max", 64);
    let cluster = Cluster::start(&shape.set_text("limits", "request_timeout", "120 s"));
    let connect = || Resp::connect(&cluster.resp_of_cpu(3, 0));
    [1, 2].into_iter().for_each(|node| cluster.node(node).pause());
    let mut waiting = Vec::new();
    let mut client = until("the table of requests in flight is full", || {
        for mut client in std::iter::repeat_with(connect).take(8) {
            // It waits for both paused nodes.
            client.send(&["SCRIPT", "KILL"]);
            waiting.push(client);
        }
        let mut client = connect();
        matches!(client.ask(&["SUBSCRIBE", "goals"]), Reply::Error(text) if text.contains("OVERLOAD")).then_some(client)
    });
    assert_eq!(client.ask(&["ECHO", "next"]), Reply::bulk("next"));

    let mut victim = connect();
    let Reply::Int(id) = victim.ask(&["CLIENT", "ID"]) else { panic!("an id is a number") };
    assert_eq!(client.ask(&["CLIENT", "KILL", "ID", &id.to_string()]), Reply::Int(1));
}
