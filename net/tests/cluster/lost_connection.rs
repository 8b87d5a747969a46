//! A node crashes with writes in flight. Their outcome is reported as unknown, never as a failure, and no acknowledged
//! write is lost.

use quorate::client::ClientOptions;

use super::daemons::{Cluster, Shape};
use super::load::Load;

#[test]
fn a_client_switches_to_another_node_when_its_own_is_killed() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let addresses = vec![cluster.native(2), cluster.native(3)];
    let load = Load::start(ClientOptions { addresses, ..cluster.client(2) }, 0);
    load.advance(3_000);
    cluster.node_mut(2).kill();
    load.advance(3_000);
    let written = load.stop();
    // At most one window of writes was in flight.
    assert!(written.problems.len() <= 64, "{} problems", written.problems.len());
    assert!(written.problems.iter().all(|problem| problem == "Unknown(ConnectionLost)"), "{:?}", written.problems);
    written.assert_held(&cluster, 3);
    cluster.assert_equal(&[1, 3]);
}

#[test]
fn without_resending_writes_forwarded_to_a_killed_leader_are_unknown_or_have_no_effect() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().set("clients", "resend", false));
    let options = ClientOptions { request_timeout: std::time::Duration::from_secs(5), ..cluster.client(3) };
    let load = Load::start_forwarded(options);
    load.advance(3_000);
    // With the leader paused, this write is certain to be in flight.
    cluster.node(1).pause();
    let mut resp = cluster.connect(3);
    resp.send_bytes(b"PING\r\nSET k v\r\n");
    resp.receive();
    cluster.node_mut(1).kill();
    let reply = resp.receive();
    assert!(reply.is_error("UNKNOWN"), "{reply:?}");
    let written = load.stop();
    for problem in &written.problems {
        let is_expected = problem == "Unknown(Node(LeaderLost))"
            || problem == "Unknown(Deadline)"
            || problem.contains("UNAVAILABLE missing 1")
            || problem.contains("TIMEOUT the deadline passed; the command had no effect");
        assert!(is_expected, "{problem}");
    }
    // The write quorum is two, so one of the followers has each acknowledged write.
    let last = [2, 3].map(|id| cluster.status(id).groups[0].last).into_iter().max().expect("two of them");
    assert!(last >= written.last_index(), "{} was acknowledged, and the others end at {last}", written.last_index());
    for id in [2, 3] {
        let applied = cluster.status(id).groups[0].applied;
        written.assert_applied(&mut cluster.connect(id), applied);
    }
}
