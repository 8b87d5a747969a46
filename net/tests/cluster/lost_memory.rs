//! In `memory` mode a crashed node restarts empty, as a new incarnation, and votes again once it has copied the data. No node
//! serves an empty store in place of a lost one.

use super::daemons::{Cluster, Shape, until};
use super::load::Load;
use super::membership::verb;
use super::operator::wait_for_reply;
use super::resp::{Reply, Resp};

/// Requests to a group without a leader wait for the request timeout, so it is short.
fn short_timeout() -> Shape {
    Shape::leader_and_followers().in_memory().set_text("limits", "request_timeout", "300 ms")
}

/// Retries, because a busy machine may exceed the short timeout.
fn set(resp: &mut Resp, value: &str) {
    until("the write succeeds", || (resp.ask(&["SET", "k", value]) == Reply::ok()).then_some(()));
}

fn restart(cluster: &mut Cluster, nodes: &[u16]) {
    cluster.kill_together(nodes);
    nodes.iter().for_each(|node| cluster.node_mut(*node).start());
}

/// Accepts the loss of `groups`. The core refuses until it knows which nodes are up.
fn accept_loss(resp: &mut Resp, groups: &str) {
    until("the loss is accepted", || {
        let reply = resp.ask(&["CORE", "ACCEPTLOSS", groups]);
        let Reply::Error(text) = &reply else { return Some(()) };
        let is_done = text.contains(" is lost: each has a healthy leader") || text.contains(" is not lost");
        assert!(is_done || ["CONFLICT", "UNKNOWN", "UNAVAILABLE"].iter().any(|code| reply.is_error(code)), "{text}");
        is_done.then_some(())
    });
}

/// The leader survives, so no operator is needed.
#[test]
fn restarting_both_followers_loses_nothing() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().in_memory());
    let load = Load::start(cluster.client(1), 100);
    load.advance(3_000);
    let written = load.stop();
    assert_eq!(written.problems, [""; 0]);
    restart(&mut cluster, &[2, 3]);
    (2..=3).for_each(|id| cluster.wait_for_member(1, id));
    written.assert_held(&cluster, 3);
    let more = Load::start(cluster.client(2), 100);
    more.advance(3_000);
    assert_eq!(more.stop().problems, [""; 0]);
    cluster.assert_equal(&[1, 2, 3]);
}

/// These two may have been the only ones with an acknowledged write.
#[test]
fn after_a_restart_of_the_leader_and_a_follower_the_loss_must_be_accepted() {
    let mut cluster = Cluster::start(&short_timeout());
    set(&mut cluster.connect(1), "kept");
    cluster.assert_equal(&[1, 2, 3]);
    restart(&mut cluster, &[1, 2]);
    for id in [1, 2, 3] {
        let mut resp = cluster.connect(id);
        for request in
            [&["GET", "k"][..], &["SET", "k", "new"], &["DBSIZE"], &["KEYS", "*"], &["DEL", "k"], &["EXISTS", "k"]]
        {
            until("the error names the missing nodes", || {
                let reply = resp.ask(request);
                assert!(matches!(reply, Reply::Error(_)), "{request:?} through node {id}: {reply:?}");
                reply.error().starts_with("UNAVAILABLE missing 1.").then_some(())
            });
        }
    }
    assert_eq!(cluster.connect(3).ask(&["CACHE.PEEK", "k"]), Reply::bulk("kept"), "at node 3");
    // The status of every node shows the loss and the remedy.
    for id in [1, 2, 3] {
        let (code, output) = verb(&cluster, &["status"], id);
        assert_eq!(code, 4, "{output}");
        assert!(output.contains("unavailable: missing 1."), "{output}");
        assert!(output.contains("`quorate core accept-loss GROUP`"), "{output}");
    }
    // The group continues from the data of node 3, and replies carry a new loss generation.
    let mut resp = cluster.connect(2);
    accept_loss(&mut resp, "0");
    wait_for_reply(&mut resp, "GET k", &Reply::bulk("kept"));
    assert_eq!(cluster.loss_gen_of_a_reply(1), 1);
    until("nothing is lost any more", || {
        let again = resp.ask(&["CORE", "ACCEPTLOSS", "0"]);
        assert!(matches!(again, Reply::Error(_)), "{again:?}");
        again.error().starts_with("ERR group 0 is not lost").then_some(())
    });
    (1..=2).for_each(|id| cluster.wait_for_rejoin(id));
    set(&mut resp, "new");
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn repeated_restarts_of_a_follower_under_load_cause_no_error() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().in_memory());
    let load = Load::start(cluster.client(1), 100);
    for _ in 0..2 {
        load.advance(2_000);
        cluster.node_mut(2).kill();
        load.advance(500);
        cluster.node_mut(2).start();
        cluster.wait_for_member(1, 2);
    }
    load.assert_undisturbed(&cluster, &[1, 2, 3]);
    // Without node 3 it completes the write quorum.
    cluster.node_mut(3).kill();
    set(&mut cluster.connect(1), "without node 3");
    assert_eq!(cluster.connect(2).ask(&["GET", "k"]), Reply::bulk("without node 3"));
}

#[test]
fn after_a_restart_of_all_nodes_no_empty_store_is_served() {
    let mut cluster = Cluster::start(&short_timeout());
    set(&mut cluster.connect(1), "v");
    restart(&mut cluster, &[1, 2, 3]);
    let mut resp = cluster.connect(1);
    let reply = until("the error names the missing nodes", || {
        let reply = resp.ask(&["GET", "k"]);
        assert!(matches!(reply, Reply::Error(_)), "{reply:?} from an empty store");
        reply.error().starts_with("UNAVAILABLE missing 1.").then_some(reply)
    });
    assert!(reply.error().contains("may have lost acknowledged writes"), "{reply:?}");
    assert!(resp.ask(&["SET", "k", "new"]).is_error("UNAVAILABLE"));
    // Once the loss is accepted, the group starts empty.
    accept_loss(&mut resp, "ALL");
    wait_for_reply(&mut resp, "GET k", &Reply::Nil);
    set(&mut resp, "new");
    assert_eq!(cluster.loss_gen_of_a_reply(2), 1);
    cluster.assert_equal(&[1, 2, 3]);
}
