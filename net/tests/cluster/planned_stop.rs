//! What RESP clients see of a planned stop, and of the start that follows.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::admin::{get, wait_until_ready};
use crate::daemons::{Cluster, Shape, until};
use crate::leases::granted;
use crate::operator::wait_for_log;
use crate::rebalancing::with_long_handovers;
use crate::resp::{Closed, Reply, Resp};
use crate::stopping::terminate;

/// A stopping node takes a pause of this length for the end of a pipeline.
const QUIET: Duration = Duration::from_millis(200);
/// How long a stopping node waits for its connections to end.
const CLOSING_MAX: Duration = Duration::from_secs(2);
/// How long a starting node holds requests.
const STARTING_MAX: Duration = Duration::from_secs(3);

/// A run has exceeded one of the node's time limits, beyond which the node promises nothing.
struct Stalled;

fn check_within(limit: Duration, elapsed: Duration) -> Result<(), Stalled> {
    if elapsed < limit { Ok(()) } else { Err(Stalled) }
}

/// Repeats a scenario until a run can be judged. A failed assertion is never repeated.
fn without_stall(scenario: impl Fn() -> Result<(), Stalled>) {
    until("a run within the node's time limits", || scenario().ok());
}

/// Three nodes whose grace period outlasts the test. Node 1 leads the only group.
fn patient() -> Shape {
    Shape::leader_and_followers().set_text("node", "stop_grace", "3600 s")
}

/// Opens a connection to the port that is advertised as a master. It keeps the grace period going.
fn cluster_client(cluster: &Cluster, node: u16) -> Resp {
    let mut client = Resp::connect(&cluster.resp_of_cpu(node, 0));
    assert_eq!(client.ask(&["GET", "absent"]), Reply::Nil);
    client
}

fn ports_in_slots(client: &mut Resp) -> Vec<i64> {
    let Reply::Array(ranges) = client.ask(&["CLUSTER", "SLOTS"]) else { panic!("no list") };
    let [Reply::Array(range)] = &ranges[..] else { panic!("{ranges:?}") };
    let port = |endpoint: &Reply| match endpoint {
        Reply::Array(fields) if let Reply::Int(port) = fields[1] => port,
        other => panic!("{other:?}"),
    };
    range[2..].iter().map(port).collect()
}

fn port_of(address: &str) -> i64 {
    address.rsplit(':').next().and_then(|port| port.parse().ok()).expect("host:port")
}

#[test]
fn cluster_clients_are_redirected_and_plain_ones_are_served_until_a_second_signal() {
    let mut cluster = Cluster::start(&with_long_handovers(patient()));
    let (mut routed, mut blocked, mut plain) =
        (cluster_client(&cluster, 1), cluster_client(&cluster, 1), cluster.connect(1));
    blocked.send(&["BLPOP", "jobs", "0"]);
    cluster.node(1).signal(Signal::SIGTERM);
    let mut count = 0;
    let moved = until("it redirects", || {
        count += 1;
        assert_eq!(plain.ask(&["INCR", "foo"]), Reply::Int(count));
        Some(routed.ask(&["GET", "foo"])).filter(|reply| *reply != Reply::bulk(count.to_string()))
    });
    let master = moved.error().strip_prefix("MOVED 12182 ").unwrap_or_else(|| panic!("{moved:?}"));
    assert!([2, 3].iter().any(|node| cluster.resp_of_cpu(*node, 0) == master), "{master}");
    assert!(["/readyz", "/servingz"].iter().all(|path| get(&cluster.admin(1), path).status == 503));
    let unblocked = blocked.receive();
    assert!(unblocked.is_error("MOVED"), "{unblocked:?}");

    // A pipeline is redirected as a whole, and has no effect. One that begins with a transaction is served as a whole.
    let incr = || vec!["INCR", "foo"];
    assert_eq!(routed.pipeline([incr(), incr()].into_iter()), [moved.clone(), moved.clone()]);
    let replies = routed.pipeline([vec!["MULTI"], incr(), vec!["EXEC"], incr()].into_iter());
    assert_eq!(replies[2..], [Reply::Array(vec![Reply::Int(count + 1)]), Reply::Int(count + 2)]);
    assert_eq!(cluster.connect(1).ask(&["INCR", "foo"]), Reply::Int(count + 3), "it accepts connections");
    assert_eq!(Resp::connect(master).ask(&["INCR", "foo"]), Reply::Int(count + 4));

    let own = [cluster.resp(1), cluster.resp_of_cpu(1, 0)].map(|address| port_of(&address));
    let names_it = |client: &mut Resp| ports_in_slots(client).iter().any(|port| own.contains(port));
    assert!(!names_it(&mut routed));
    until("node 2 no longer names it", || (!names_it(&mut cluster.connect(2))).then_some(()));
    let Reply::Bulk(nodes) = cluster.connect(2).ask(&["CLUSTER", "NODES"]) else { panic!("no text") };
    assert_eq!(String::from_utf8(nodes).unwrap().lines().count(), 4);

    terminate(&mut cluster, &[1]);
    assert!(routed.is_closed() && plain.is_closed());
}

#[test]
fn every_cpu_redirects_and_serves_its_subscribers_until_the_end() {
    let mut cluster = Cluster::start(&patient().cpus(&[2, 1, 1]));
    let connect = |cpu| Resp::connect(&cluster.resp_of_cpu(1, cpu));
    let (mut routed, mut subscribers) = ([0, 1].map(connect), [0, 1].map(connect));
    routed.iter_mut().for_each(|client| assert_eq!(client.ask(&["GET", "foo"]), Reply::Nil));
    for subscriber in &mut subscribers {
        assert!(matches!(subscriber.ask(&["SUBSCRIBE", "news"]), Reply::Array(_)));
    }
    cluster.node(1).signal(Signal::SIGTERM);
    for client in &mut routed {
        let moved = until("it redirects", || Some(client.ask(&["GET", "foo"])).filter(|reply| *reply != Reply::Nil));
        assert!(moved.is_error("MOVED"), "{moved:?}");
    }
    assert!(matches!(cluster.connect(2).ask(&["PUBLISH", "news", "late"]), Reply::Int(_)));
    let message = Reply::Array(Vec::from(["message", "news", "late"].map(Reply::bulk)));
    subscribers.iter_mut().for_each(|subscriber| assert_eq!(subscriber.receive(), message));
    terminate(&mut cluster, &[1]);
    assert!(routed.iter_mut().chain(&mut subscribers).all(Resp::is_closed));
}

#[test]
fn a_pipeline_is_answered_in_full_or_not_executed() {
    const LEN: i64 = 4;
    without_stall(|| {
        let mut cluster = Cluster::start(&Shape::leader_and_followers().set_text("node", "stop_grace", "100 ms"));
        let (mut client, mut count) = (cluster.connect(1), 0);
        assert_eq!(client.ask(&["SET", "n", "0"]), Reply::ok());
        cluster.node(1).signal(Signal::SIGTERM);
        loop {
            let began = Instant::now();
            // One write for each request, as clients send a long pipeline in pieces.
            let is_sent = (0..LEN).all(|_| client.try_send_bytes(b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n").is_ok());
            let sent_in = began.elapsed();
            let replies: Vec<Reply> = (0..LEN).map_while(|_| client.try_receive().ok()).collect();
            if replies != (1..=LEN).map(|at| Reply::Int(count + at)).collect::<Vec<_>>() {
                // Half, because the node's clock may have started before this round.
                check_within(QUIET / 2, sent_in)?;
                check_within(CLOSING_MAX / 2, began.elapsed())?;
                assert!(replies.is_empty(), "after {count}: {replies:?}; sent in full: {is_sent}");
                break;
            }
            count += LEN;
        }
        assert!(cluster.node_mut(1).end().success());
        assert_eq!(cluster.connect(2).ask(&["GET", "n"]), Reply::bulk(count.to_string()));
        Ok(())
    });
}

#[test]
fn a_single_node_has_no_grace_period_but_finishes_transactions_and_blocking_commands() {
    without_stall(|| {
        let mut cluster = Cluster::start(&Shape::one().set_text("node", "stop_grace", "3600 s"));
        let (mut idle, mut open, mut blocked) = (cluster_client(&cluster, 1), cluster.connect(1), cluster.connect(1));
        assert_eq!(open.ask(&["MULTI"]), Reply::ok());
        assert_eq!(open.ask(&["INCR", "n"]), Reply::Word("QUEUED".into()));
        let (mut endless, mut pipelined) = (cluster.connect(1), cluster.connect(1));
        for client in [&mut blocked, &mut endless, &mut pipelined] {
            assert_eq!(client.ask(&["GET", "absent"]), Reply::Nil);
        }
        blocked.send(&["BLPOP", "jobs", "600"]);
        endless.send(&["BLPOP", "jobs", "0"]);
        pipelined.send_bytes(b"INCR m\r\nBLPOP jobs 0\r\n");
        let began = Instant::now();
        cluster.node(1).signal(Signal::SIGTERM);
        assert!(idle.is_closed());
        let executed = open.try_send_bytes(b"EXEC\r\n").map_err(|_| Closed).and_then(|()| open.try_receive());
        let [blocked, endless, pipelined] = [blocked, endless, pipelined]
            .map(|mut client| std::iter::from_fn(|| client.try_receive().ok()).collect::<Vec<_>>());
        check_within(CLOSING_MAX, began.elapsed())?;
        assert_eq!(executed, Ok(Reply::Array(vec![Reply::Int(1)])));
        assert!(open.is_closed());
        assert_eq!(blocked, [Reply::Nil]);
        // Without a timeout there is no nil. A close inside a pipeline would have the client repeat its write.
        assert!(endless.is_empty(), "{endless:?}");
        assert!(matches!(&pipelined[..], [Reply::Int(1), last] if last.is_error("UNAVAILABLE")), "{pipelined:?}");
        assert!(cluster.node_mut(1).end().success());
        Ok(())
    });
}

#[test]
fn blocked_requests_do_not_delay_the_exit_of_their_leader() {
    // The wait for the exit ends long before this timeout.
    let mut cluster = Cluster::start(&Shape::one().set_text("limits", "request_timeout", "10 min"));
    let mut holder = cluster.connect(1);
    granted(&holder.ask(&["LEASE.GRANT", "lock", "A", "PX", "600000"]));
    let [popper, mut waiter] = ["BLPOP jobs 0", "LEASE.GRANT lock B PX 1000 WAIT 600000"].map(|line| {
        let mut client = cluster.connect(1);
        // Both arrive in one packet, so the node reads the second before it answers the first.
        client.send_bytes(format!("CLIENT SETNAME blocked\r\n{line}\r\n").as_bytes());
        assert_eq!(client.receive(), Reply::ok());
        client
    });
    // The pop has found nothing, and waits, once this write has followed it through the log.
    assert_eq!(holder.ask(&["SET", "{jobs}after", "1"]), Reply::ok());
    drop(popper);
    terminate(&mut cluster, &[1]);
    let refusal = waiter.receive();
    assert!(refusal.is_error("UNAVAILABLE"), "{refusal:?}");
}

#[test]
fn a_grace_period_that_was_set_lasts_without_clients_but_not_without_other_nodes() {
    let mut cluster = Cluster::start(&patient());
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    cluster.node(3).signal(Signal::SIGTERM);
    wait_for_log(&cluster, 3, "handover complete");
    // Time to exit, for a node that would not wait.
    std::thread::sleep(CLOSING_MAX);
    assert_eq!(cluster.connect(3).ask(&["GET", "absent"]), Reply::Nil);
    terminate(&mut cluster, &[3]);
    cluster.node_mut(3).start();
    wait_until_ready(&cluster, 3);
    let mut client = cluster_client(&cluster, 2);
    cluster.node(2).signal(Signal::SIGTERM);
    wait_for_log(&cluster, 2, "handover complete");
    terminate(&mut cluster, &[1, 3]);
    assert!(cluster.node_mut(2).end().success() && client.is_closed());
}

#[test]
fn a_starting_node_holds_requests_until_it_can_serve_them() {
    without_stall(|| {
        let mut cluster = Cluster::start(&Shape::leader_and_followers());
        terminate(&mut cluster, &[3]);
        (1..=2).for_each(|node| cluster.node(node).pause());
        let began = Instant::now();
        cluster.node_mut(3).start();
        until("it answers", || cluster.try_status(3));
        let (mut writer, mut asker) = (cluster.connect(3), cluster.connect(3));
        writer.send(&["MULTI"]);
        writer.send(&["INCR", "n"]);
        writer.send(&["EXEC"]);
        asker.send(&["CLUSTER", "SLOTS"]);
        let is_held = asker.is_silent(Duration::from_millis(20));
        (1..=2).for_each(|node| cluster.node(node).resume());
        let replies = [(); 3].map(|()| writer.receive());
        check_within(STARTING_MAX, began.elapsed())?;
        assert!(is_held);
        assert_eq!(replies[2], Reply::Array(vec![Reply::Int(1)]), "{replies:?}");
        assert!(matches!(asker.receive(), Reply::Array(ranges) if ranges.len() == 1));
        Ok(())
    });
}
