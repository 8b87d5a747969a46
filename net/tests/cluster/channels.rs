//! Pub/sub reaches subscribers at any node and any CPU, in both versions of the protocol.

mod committed;

use std::time::Duration;

use super::daemons::{Cluster, Shape, until};
use super::resp::Reply;

fn message(parts: &[&str]) -> Vec<Reply> {
    parts.iter().map(Reply::bulk).collect()
}

fn confirmation(kind: &str, name: &str, count: i64) -> Vec<Reply> {
    vec![Reply::bulk(kind), Reply::bulk(name), Reply::Int(count)]
}

#[test]
fn three_nodes_deliver_messages() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    a_message_reaches_subscribers_at_all_nodes_once(&cluster);
    no_message_comes_before_the_replies_to_earlier_requests(&cluster);
}

fn a_message_reaches_subscribers_at_all_nodes_once(cluster: &Cluster) {
    let mut plain = cluster.connect(3);
    assert_eq!(plain.ask(&["SUBSCRIBE", "goals"]), Reply::Array(confirmation("subscribe", "goals", 1)));
    assert_eq!(plain.ask(&["PSUBSCRIBE", "go*"]), Reply::Array(confirmation("psubscribe", "go*", 2)));
    let mut pushed = cluster.connect(2);
    pushed.ask(&["HELLO", "3"]);
    assert_eq!(pushed.ask(&["SUBSCRIBE", "goals"]), Reply::Push(confirmation("subscribe", "goals", 1)));
    let mut sharded = cluster.connect(3);
    assert_eq!(sharded.ask(&["SSUBSCRIBE", "goals"]), Reply::Array(confirmation("ssubscribe", "goals", 1)));

    let mut publisher = crate::resp::Resp::connect(&cluster.resp_of_cpu(1, 0));
    // A per-CPU port counts only the subscribers of its own node.
    assert_eq!(publisher.ask(&["PUBLISH", "goals", "first"]), Reply::Int(0));
    assert_eq!(publisher.ask(&["PUBLISH", "goal", "for the pattern"]), Reply::Int(0));
    assert_eq!(publisher.ask(&["PUBLISH", "other", "unmatched"]), Reply::Int(0));
    assert_eq!(publisher.ask(&["SPUBLISH", "goals", "sharded"]), Reply::Int(0));
    assert_eq!(publisher.ask(&["PUBLISH", "goals", "last"]), Reply::Int(0));
    let expected: [&[&str]; 5] = [
        &["message", "goals", "first"],
        &["pmessage", "go*", "goals", "first"],
        &["pmessage", "go*", "goal", "for the pattern"],
        &["message", "goals", "last"],
        &["pmessage", "go*", "goals", "last"],
    ];
    for parts in expected {
        assert_eq!(plain.receive(), Reply::Array(message(parts)));
    }
    assert_eq!(pushed.receive(), Reply::Push(message(&["message", "goals", "first"])));
    assert_eq!(pushed.receive(), Reply::Push(message(&["message", "goals", "last"])));
    assert_eq!(sharded.receive(), Reply::Array(message(&["smessage", "goals", "sharded"])));

    // Only RESP3 allows other commands on a subscribed connection.
    assert_eq!(pushed.ask(&["SET", "k", "v"]), Reply::ok());
    assert!(plain.ask(&["GET", "k"]).is_error("ERR"));
    assert_eq!(pushed.ask(&["UNSUBSCRIBE"]), Reply::Push(confirmation("unsubscribe", "goals", 0)));
    assert_eq!(publisher.ask(&["PUBLISH", "goals", "after"]), Reply::Int(0));
    assert_eq!(plain.receive(), Reply::Array(message(&["message", "goals", "after"])));
    assert_eq!(pushed.ask(&["PING"]), Reply::Word("PONG".to_owned()), "no message precedes it");
    assert!(pushed.is_silent(Duration::from_millis(50)));
}

/// In RESP2 only its position distinguishes a message from a reply.
fn no_message_comes_before_the_replies_to_earlier_requests(cluster: &Cluster) {
    let [mut publisher, mut listener] = [2; 2].map(|node| cluster.connect(node));
    publisher.ask(&["LEASE.GRANT", "busy", "A", "PX", "600000"]);
    listener.send(&["LEASE.GRANT", "busy", "B", "PX", "1000", "WAIT", "500"]);
    listener.send(&["SUBSCRIBE", "alerts"]);
    until("it has subscribed", || (publisher.ask(&["PUBLISH", "alerts", "x"]) == Reply::Int(1)).then_some(()));
    assert!(listener.receive().is_error("LEASEHELD"));
    assert_eq!(listener.receive(), Reply::Array(confirmation("subscribe", "alerts", 1)));
}

#[test]
fn a_slow_subscriber_gets_an_error_after_its_last_message() {
    for io in ["auto", "mio"] {
        let cluster = Cluster::start(&Shape::one().io(&[io]).set_text("limits", "output_max", "4 MiB"));
        let [mut slow, mut quick, mut publisher] = [1; 3].map(|node| cluster.connect(node));
        slow.ask(&["SUBSCRIBE", "goals"]);
        quick.ask(&["SUBSCRIBE", "goals"]);
        let text = |number: u32| format!("{number:08}").repeat(32 << 10);
        let expected = |number| Reply::Array(message(&["message", "goals", &text(number)]));
        let mut publish = |number| {
            publisher.ask(&["PUBLISH", "goals", &text(number)]);
            assert!(quick.receive() == expected(number), "the fast subscriber gets message {number}");
        };
        let missed = (0..400).find(|number| {
            publish(*number);
            cluster.node(1).log().contains("disconnected a slow subscriber")
        });
        let missed = missed.expect("it is dropped long before 100 MiB");
        publish(missed + 1);
        let mut replies = (0..=missed).map(|number| (number, slow.receive()));
        let (_, last) = replies.find(|(number, reply)| *reply != expected(*number)).expect("one is missing");
        assert!(last.is_error("DROPPED"), "{io}");
        assert!(slow.try_receive().is_err(), "nothing follows");
    }
}

/// One of the nodes leads the key, and the others do not.
#[test]
fn publish_counts_the_subscribers_of_all_nodes() {
    let cluster = Cluster::start(&Shape::three().set_text("limits", "script_time", "500 ms"));
    let subscribe = |node, request: &[&str]| {
        let mut subscriber = cluster.connect(node);
        subscriber.send(request);
        request[1..].iter().for_each(|_| _ = subscriber.receive());
        subscriber
    };
    let subscribers = [
        subscribe(2, &["SUBSCRIBE", "goals:1"]),
        subscribe(3, &["SUBSCRIBE", "goals:1"]),
        subscribe(3, &["PSUBSCRIBE", "g*"]),
    ];
    let requests = [
        ("PUBLISH goals:1 1", "N"),
        ("EVAL return(redis.call('PUBLISH',ARGV[1],1)) 1 k goals:1", "N"),
        ("EVAL return(redis.call(ARGV[1],ARGV[2],1)) 1 k publish goals:1", "N"),
        ("MULTI; SET k 1; PUBLISH goals:1 1; EXEC", "OK [OK N]"),
        ("EVAL return(redis.call('publish','goals:'..ARGV[1],1)) 1 k 1", "N"),
        ("MULTI; EVAL return(redis.call('PUBLISH','goals:1',1)) 1 k; EXEC", "OK [N]"),
    ];
    let check = |count: &str| {
        for node in 1..=3 {
            let mut client = cluster.connect(node);
            for (request, reply) in requests {
                let expected = reply.replace('N', count);
                until(request, || (crate::transactions::run(&mut client, request) == expected).then_some(()));
            }
        }
    };
    check("3");
    let names: Vec<String> = (0..3000).map(|number| format!("user:{number}")).collect();
    let many: Vec<&str> = ["SUBSCRIBE"].into_iter().chain(names.iter().map(String::as_str)).collect();
    let _many = [2, 3].map(|node| subscribe(node, &many));
    check("3");
    drop(subscribers);
    check("0");
}
