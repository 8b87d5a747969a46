//! A connected subscriber gets each message of a committed write once, or is told of the gap.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::daemons::{Cluster, Shape, until};
use crate::operator::retry_cli;
use crate::rebalancing::Stop;
use crate::rebalancing::cutovers::split_spread_and_merge;
use crate::resp::{Reply, Resp};
use crate::transactions::{run, show};

/// The keys count what was committed, even if a reply is lost.
const WRITES: &str = "EVAL return(redis.call('PUBLISH','script',redis.call('INCR',KEYS[1]))) 1 {k}scripts; \
    MULTI; INCR {k}transactions; PUBLISH transaction x; EXEC; SM.APPLY {k}switch flip";
const SWITCH: &str = r#"initial = "off"
rule = [{ from = "off", event = "flip", to = "on" }, { from = "on", event = "flip", to = "off" }]"#;

fn subscribe(mut resp: Resp) -> Resp {
    assert_eq!(run(&mut resp, "PSUBSCRIBE *"), "[psubscribe * 1]");
    resp
}

/// Returns the channel and payload of the next message.
fn next(subscriber: &mut Resp) -> [String; 2] {
    match subscriber.receive() {
        Reply::Array(parts) => [show(&parts[2]), show(&parts[3])],
        other => panic!("{other:?}"),
    }
}

fn publish(writer: &mut Resp, key: &str, payload: &str) {
    let reply = writer.ask(&["EVAL", "redis.call('PUBLISH', 'c', ARGV[1])", "1", key, payload]);
    assert_eq!(reply, Reply::Nil);
}

/// Writes through the first of `nodes` and subscribes at each, while `disturb` runs. That gets a function to wait for more writes.
fn assert_each_arrives_once(cluster: &mut Cluster, nodes: &[u16], disturb: impl FnOnce(&mut Cluster, &dyn Fn())) {
    let mut writer = cluster.connect(nodes[0]);
    assert!(!matches!(writer.ask(&["SM.DEFINE", "{k}switch", SWITCH]), Reply::Error(_)));
    let (is_over, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let subscribers = nodes.iter().map(|node| subscribe(cluster.connect(*node)));
        let readers: Vec<_> = subscribers.map(|subscriber| scope.spawn(|| count_messages(subscriber))).collect();
        let writing = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let has_failed = run(&mut writer, &[WRITES; 7].join("; ")).contains(" -");
                rounds.fetch_add(u64::from(!has_failed), Ordering::Relaxed);
            }
            let last = "MULTI; GET {k}scripts; GET {k}transactions; PUBLISH end x; EXEC";
            until("the last write succeeds", || Some(run(&mut writer, last)).filter(|reply| reply.starts_with("OK [")))
        });
        let (stop, advance) = (Stop(&is_over), || {
            let goal = rounds.load(Ordering::Relaxed) + 5;
            until("writes go on", || (rounds.load(Ordering::Relaxed) >= goal).then_some(()));
        });
        advance();
        disturb(cluster, &advance);
        advance();
        drop(stop);
        let committed = writing.join().expect("the writer ends");
        for [scripts, transactions, flips] in
            readers.into_iter().map(|reader| reader.join().expect("they come in order"))
        {
            assert!(committed.starts_with(&format!("OK [{scripts} {transactions} ")), "{committed}");
            assert!(flips >= 7 * rounds.load(Ordering::Relaxed));
        }
    });
}

/// Checks the order of the messages of [`WRITES`], and returns how many of each kind have come.
fn count_messages(mut subscriber: Resp) -> [u64; 3] {
    let [mut scripts, mut transactions, mut flips] = [0; 3];
    loop {
        let [channel, payload] = next(&mut subscriber);
        match channel.as_str() {
            "script" => {
                scripts += 1;
                assert_eq!(payload, scripts.to_string());
            }
            "transaction" => transactions += 1,
            "end" => return [scripts, transactions, flips],
            _ => {
                assert!(payload.starts_with(if flips % 2 == 0 { "off on" } else { "on off" }), "flip {flips}");
                flips += 1;
            }
        }
    }
}

#[test]
fn messages_survive_a_pause_and_a_kill_of_the_leader() {
    let shape =
        Shape::leader_and_followers().cpus(&[1, 2, 2]).core(&[1, 2, 3]).suspicion("1 s").set("balance", "auto", false);
    assert_each_arrives_once(&mut Cluster::start(&shape), &[2, 3], |cluster, advance| {
        cluster.node(1).pause();
        advance();
        cluster.node(1).resume();
        retry_cli(cluster, 2, "partition move 0 --leader 1 --wait");
        advance();
        cluster.node_mut(1).kill();
    });
}

#[test]
fn a_write_that_the_next_leader_commits_is_published() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().core(&[1, 2, 3]).suspicion("1 s"));
    let (mut writer, mut subscriber) = (cluster.connect(1), subscribe(cluster.connect(3)));
    [2, 3].into_iter().for_each(|node| cluster.node(node).pause());
    writer.send(&["EVAL", "redis.call('PUBLISH', 'c', redis.call('INCR', KEYS[1]))", "1", "k"]);
    // The entry reaches the followers' sockets meanwhile, except on a stalled machine.
    writer.is_silent(Duration::from_millis(100));
    cluster.node_mut(1).kill();
    [2, 3].into_iter().for_each(|node| cluster.node(node).resume());
    let mut writer = cluster.connect(2);
    let value = until("it fails over", || Some(run(&mut writer, "GET k")).filter(|reply| !reply.starts_with('-')));
    publish(&mut writer, "k", "end");
    let payloads = std::iter::repeat_with(|| next(&mut subscriber)).map(|[_, payload]| payload);
    assert_eq!(payloads.take_while(|payload| payload != "end").count(), usize::from(value == "1"));
}

#[test]
fn messages_survive_splits_and_moves_also_at_nodes_without_a_replica() {
    // The splits and moves name the groups that descend from a single partition.
    let shape = Shape::five().partitions(1).set("balance", "auto", false);
    assert_each_arrives_once(&mut Cluster::start(&shape), &[5, 1, 4], |cluster, advance| {
        split_spread_and_merge(cluster, advance);
        retry_cli(cluster, 1, "partition move 5 --from 1 --to 4 --wait");
        retry_cli(cluster, 1, "partition move 5 --leader 4 --wait");
    });
}

#[test]
fn a_subscriber_gets_the_messages_after_its_confirmation_and_no_older_ones() {
    let mut cluster = Cluster::start(&Shape::three().cpus(&[2; 3]).partitions(4).core(&[1, 2, 3]));
    let check = |cluster: &Cluster, node: u16| {
        let (mut writer, keys) = (cluster.connect(1), ["a", "b", "c", "d"]);
        keys.iter().for_each(|key| publish(&mut writer, key, "old"));
        let mut subscriber = subscribe(Resp::connect(&cluster.resp_of_cpu(node, 1)));
        for key in keys {
            publish(&mut writer, key, key);
            assert_eq!(next(&mut subscriber), ["c", key], "at node {node}");
        }
    };
    (1..=3).for_each(|node| check(&cluster, node));
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start();
    until("it serves", || matches!(Resp::try_connect(&cluster.resp(3))?.ask(&["DBSIZE"]), Reply::Int(_)).then_some(()));
    check(&cluster, 3);
}

#[test]
fn a_plain_message_does_not_overtake_that_of_an_earlier_transaction() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let mut subscribers = [1, 2].map(|node| subscribe(cluster.connect(node)));
    run(&mut cluster.connect(1), &["MULTI; SET k 1; PUBLISH c first; EXEC; PUBLISH c second"; 20].join("; "));
    for payload in ["first", "second"].repeat(20) {
        subscribers.iter_mut().for_each(|subscriber| assert_eq!(next(subscriber), ["c", payload]));
    }
}

#[test]
fn a_burst_of_transactions_arrives_whole_on_a_channel_named_like_key_events() {
    let cluster = Cluster::start(&Shape::leader_and_followers().cpus(&[4, 1, 2]));
    let (mut subscriber, payload) = (cluster.connect(3), "x".repeat(20_000));
    run(&mut subscriber, "PSUBSCRIBE __keys:*");
    let (mut writer, transaction) = (cluster.connect(1), format!("MULTI; INCR k; PUBLISH __keys:c {payload}; EXEC"));
    run(&mut writer, &[transaction.as_str(); 500].join("; "));
    let committed = run(&mut writer, "MULTI; GET k; PUBLISH __keys:c end; EXEC");
    let count = std::iter::repeat_with(|| next(&mut subscriber)).take_while(|[_, got]| *got == payload).count();
    assert!(committed.starts_with(&format!("OK [{count} ")), "{count}: {committed}");
}

#[test]
fn a_node_that_falls_too_far_behind_tells_its_subscribers() {
    let shape = Shape::leader_and_followers().cpus(&[1, 1, 2]).set_text("node", "log_memory", "20 MiB");
    let cluster = Cluster::start(&shape.set_text("limits", "output_max", "32 MiB"));
    let (mut writer, mut healthy, mut sharded) =
        (cluster.connect(1), subscribe(cluster.connect(2)), cluster.connect(3));
    let behind = [0, 1].map(|cpu| subscribe(Resp::connect(&cluster.resp_of_cpu(3, cpu))));
    sharded.ask(&["SSUBSCRIBE", "c"]);
    let payload = |number: u32| format!("{number:08}").repeat(64 << 10);
    cluster.node(3).pause();
    for number in 0..80 {
        publish(&mut writer, "k", &payload(number));
        assert!(next(&mut healthy)[1] == payload(number));
    }
    cluster.node(3).resume();
    for mut subscriber in behind {
        let other = (0..80).find_map(|number| {
            let expected = Reply::Array(super::message(&["pmessage", "*", "c", &payload(number)]));
            Some(subscriber.receive()).filter(|reply| *reply != expected)
        });
        assert!(other.is_some_and(|reply| reply.is_error("DROPPED")));
    }
    assert_eq!(run(&mut sharded, "PING"), "[pong ]");
}

#[test]
fn messages_go_around_a_cut_link_to_a_leader_that_stays() {
    let (cluster, network) =
        crate::relays::Network::launch(Shape::leader_and_followers().set("cluster", "replicas", 1));
    until("it serves", || (Resp::try_connect(&cluster.resp(3))?.ask(&["GET", "k"]) == Reply::Nil).then_some(()));
    let (mut writer, mut subscriber) = (cluster.connect(1), subscribe(cluster.connect(3)));
    let mut check = |payload: &str| {
        publish(&mut writer, "k", payload);
        assert_eq!(next(&mut subscriber), ["c", payload]);
    };
    check("before");
    network.cut(1, 3);
    check("sent into the cut");
    check("sent around it");
    // Only the healed link is left, which may still hold an old batch.
    network.cut(2, 3);
    check("after");
    check("end");
}
