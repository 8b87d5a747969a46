//! Without both followers no write is acknowledged. A write with an unknown outcome may take effect later; a refused
//! one never does.

use std::time::Duration;

use super::admin::wait_until_ready;
use super::daemons::{Cluster, Shape, until};
use super::limits::tolerating_pauses;
use super::load::Load;
use super::operator::wait_for_reply;
use super::relays::Network;
use super::resp::Reply;

#[test]
fn with_both_followers_paused_appended_writes_are_unknown_and_later_ones_refused() {
    // The leader still has this lease when the followers are paused, so the first reads are served.
    let shape = Shape::leader_and_followers().fixed_lease("500 ms");
    let cluster = Cluster::start(&shape.set_text("limits", "request_timeout", "2 s"));
    let [mut resp, mut early] = [1; 2].map(|node| cluster.connect(node));
    wait_for_reply(&mut resp, "SET k before", &Reply::ok());
    let epoch = cluster.status(1).groups[0].epoch;
    (2..=3).for_each(|node| cluster.node(node).pause());
    // Their connections stay open, so these writes are appended but not confirmed.
    early.send_bytes(b"SET k unknown:0\r\nSET k unknown:1\r\nSET k unknown:2\r\n");
    until("the leader reports no quorum", || {
        let reply = resp.ask(&["GET", "k"]);
        assert!(reply == Reply::bulk("before") || reply.is_error("NOQUORUM"), "{reply:?}");
        reply.is_error("NOQUORUM").then_some(())
    });
    let last = cluster.status(1).groups[0].last;
    let refused = resp.ask(&["SET", "k", "never"]);
    assert!(refused.error().starts_with("NOQUORUM have 1 need 2: "), "{refused:?}");
    assert!(resp.ask(&["SET", "k", "never", "ACK", "accepted"]).is_error("NOQUORUM"));
    assert_eq!(cluster.status(1).groups[0].last, last, "a refused write is not appended");
    for _ in 0..3 {
        let reply = early.receive();
        let end = "was appended and not confirmed in time; it may still take effect";
        assert!(reply.error().starts_with("UNKNOWN entry ") && reply.error().ends_with(end), "{reply:?}");
    }

    (2..=3).for_each(|node| cluster.node(node).resume());
    // A long outage closes the connections that it has failed.
    until("writes are acknowledged again", || {
        (cluster.connect(1).ask(&["SET", "after", "1"]) == Reply::ok()).then_some(())
    });
    let value = super::stopping::ask(&cluster, 1, "GET k");
    cluster.assert_equal(&[1, 2, 3]);
    assert_eq!(cluster.status(1).groups[0].epoch, epoch, "the leader was not at fault");
    assert_eq!(value, Reply::bulk("unknown:2"), "it precedes the acknowledged write in the log");
}

#[test]
fn ack_levels_and_wait_report_only_the_replicas_that_have_a_write() {
    let cluster = Cluster::start(&tolerating_pauses(Shape::leader_and_followers()));
    let mut resp = cluster.connect(1);
    assert_eq!(resp.ask(&["SET", "k", "before", "ACK", "commit"]), Reply::ok());
    assert_eq!(resp.ask(&["WAIT", "2", "60000"]), Reply::Int(2));
    (2..=3).for_each(|node| cluster.node(node).pause());
    // Only the leader has this write, so the reply is not `OK`.
    assert_eq!(resp.ask(&["SET", "k", "after", "ACK", "accepted"]), Reply::Word("ACCEPTED".to_owned()));
    assert_eq!(resp.ask(&["WAIT", "1", "20"]), Reply::Int(0));
    let mut other = cluster.connect(1);
    other.send(&["GET", "k"]);
    (2..=3).for_each(|node| cluster.node(node).resume());
    let seen = other.receive();
    assert!(seen == Reply::bulk("before") || seen == Reply::bulk("after") || seen.is_error("NOQUORUM"), "{seen:?}");
    until("all replicas have it", || (resp.ask(&["WAIT", "2", "1000"]) == Reply::Int(2)).then_some(()));
    assert_eq!(resp.ask(&["GET", "k"]), Reply::bulk("after"));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn with_both_followers_killed_writes_are_refused_without_effect() {
    let mut cluster =
        Cluster::start(&Shape::leader_and_followers().in_memory().set_text("limits", "request_timeout", "300 ms"));
    let mut resp = cluster.connect(1);
    until("a write succeeds", || (resp.ask(&["SET", "k", "before"]) == Reply::ok()).then_some(()));
    cluster.kill_together(&[2, 3]);
    until("the leader reports no quorum", || {
        let reply = resp.ask(&["SET", "k", "after"]);
        assert!(reply.is_error("NOQUORUM") || reply.is_error("UNKNOWN"), "{reply:?}");
        reply.is_error("NOQUORUM").then_some(())
    });
    let group = &cluster.status(1).groups[0];
    assert_eq!((&group.lost[..], group.members.len()), (&[2, 3][..], 3));
    let last = group.last;
    assert!(resp.ask(&["SET", "k", "never"]).is_error("NOQUORUM"));
    assert_eq!(cluster.status(1).groups[0].last, last, "a refused write is not appended");
    let (code, output) = super::membership::verb(&cluster, &["status"], 1);
    assert_eq!(code, 4, "{output}");
}

#[test]
fn a_briefly_paused_leader_continues_without_an_error() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let load = Load::start(cluster.client(2), 0);
    load.advance(2_000);
    cluster.node(1).pause();
    // Its connections stay open, so it is not suspected and requests wait for it.
    let mut resp = cluster.connect(3);
    resp.send(&["SET", "k", "meanwhile"]);
    assert!(resp.is_silent(Duration::from_millis(300)), "there is no answer without the leader");
    cluster.node(1).resume();
    assert_eq!(resp.receive(), Reply::ok());
    load.advance(2_000);
    load.assert_undisturbed(&cluster, &[1, 2, 3]);
}

#[test]
fn a_node_that_is_cut_off_closes_only_the_clients_that_it_cannot_serve() {
    let (cluster, network) =
        Network::launch(Shape::leader_and_followers().suspicion("2 s").set_text("limits", "request_timeout", "1 s"));
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    let [mut writer, mut subscriber, mut worker, mut stale, mut operator] = [3; 5].map(|node| cluster.connect(node));
    let mut elsewhere = cluster.connect(1);
    wait_for_reply(&mut writer, "SET k v", &Reply::ok());
    subscriber.ask(&["SUBSCRIBE", "news"]);
    worker.send(&["BLPOP", "jobs", "0"]);
    until("the worker waits", || operator.ask(&["INFO", "clients"]).text().contains("blocked_clients:1").then_some(()));
    let is_error = |reply: Reply| matches!(reply, Reply::Error(_));
    until("stale reads work", || (!is_error(stale.ask_line("QUORUM.GET k R 1 STALE"))).then_some(()));

    network.isolate(&[3]);
    until("a write fails", || is_error(stale.ask_line("SET k w")).then_some(()));
    assert!(is_error(operator.ask_line("CORE.SET k w")));
    until("the writer is closed", || {
        (writer.try_send_bytes(b"SET k w\r\n").is_err() || writer.is_closed()).then_some(())
    });
    let mut feed = cluster.connect(3);
    until("the reader of the feed is closed", || {
        (feed.try_send_bytes(b"FEED.READ $\r\n").is_err() || feed.is_closed()).then_some(())
    });
    until("the subscriber is closed", || subscriber.is_closed().then_some(()));
    until("the worker is closed", || worker.is_closed().then_some(()));
    assert!(!is_error(stale.ask_line("QUORUM.GET k R 1 STALE")));
    assert!(operator.try_status().is_some() && cluster.try_status(3).is_some());
    wait_for_reply(&mut elsewhere, "SET k x", &Reply::ok());

    network.isolate(&[]);
    wait_for_reply(&mut stale, "SET k y", &Reply::ok());
}

#[test]
fn a_node_that_reaches_most_others_keeps_its_clients_though_no_group_serves() {
    let mut cluster =
        Cluster::start(&Shape::leader_and_followers().core(&[1]).set_text("limits", "request_timeout", "1 s"));
    let mut client = cluster.connect(2);
    wait_for_reply(&mut client, "SET k v", &Reply::ok());
    // The leader is the only voter of the core, so nothing fails over.
    cluster.node_mut(1).kill();
    assert!(matches!(client.ask_line("SET k w"), Reply::Error(_)));
    // Longer than a node that is cut off would wait.
    assert!(client.is_silent(Duration::from_secs(6)));
    assert_eq!(client.ask_line("ECHO open"), Reply::bulk("open"));
}
