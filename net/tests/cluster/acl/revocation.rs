//! Once `ACL SETUSER` has replied, no request uses a revoked permission on any node, however long it has waited.

use std::time::{Duration, Instant};

use quorate_engine::machine::events::List;

use super::*;
use crate::admin::scrape;
use crate::daemons::DEADLINE;
use crate::feed::run;

/// Sends a request as `app`, and returns once the node has admitted it.
fn begin(cluster: &Cluster, node: u16, line: &str) -> Resp {
    let mut resp = log_in(cluster, node, "app");
    resp.send_bytes(format!("ECHO sent\r\n{line}\r\n").as_bytes());
    assert_eq!(resp.receive(), Reply::bulk("sent"));
    resp
}

#[test]
fn revocation_ends_a_blocked_request() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 2, 1]));
    let admin = &mut cluster.connect(3);
    run(admin, "EVENT.CONFIG k:s HOLD 600000");
    run(admin, "EVENT.ADD k:s * p ID held AFTER never");
    run(admin, "LEASE.GRANT k:l first EX 1000");
    run(admin, "WAITLIST.SUBMIT k:w id p NEED 2 PX 600000");
    for line in [
        "XREAD BLOCK 0 STREAMS log:0:k:x $",
        "EVENT.READ k:empty 0 BLOCK 0",
        "EVENT.LATE k:empty 0 BLOCK 0",
        "EVENT.WHY k:s held BLOCK 0",
        "WAITLIST.AWAIT k:w id PX 600000",
        "LEASE.GRANT k:l second EX 1000 WAIT 600000",
    ] {
        let command = format!("-{}", line.split(' ').next().unwrap());
        for (keys, revoked) in [("~k:*", "resetkeys"), ("~*", "resetkeys ~other"), ("~k:*", &command)] {
            create(&cluster, "app", &format!("resetkeys {keys} +@all"));
            let blocked = [1, 2].map(|node| begin(&cluster, node, line));
            run(admin, &format!("ACL SETUSER app {revoked}"));
            assert!(blocked.into_iter().all(|mut resp| resp.is_closed()), "{line}: {revoked}");
        }
    }
}

#[test]
fn revocation_ends_a_read_that_waits_for_its_leader() {
    let cluster =
        Cluster::start(&Shape::leader_and_followers().core(&[2]).set_text("limits", "request_timeout", "60 s"));
    create(&cluster, "app", "~k +@all");
    cluster.node(1).pause();
    let (mut waiting, started) = (begin(&cluster, 3, "GET k"), Instant::now());
    run(&mut cluster.connect(2), "ACL SETUSER app resetkeys");
    assert!(started.elapsed() >= Duration::from_millis(900), "it did not wait for the paused node");
    cluster.node(1).resume();
    assert!(waiting.is_closed());
}

#[test]
fn revocation_spares_other_connections_and_requests() {
    // The reader follows the log of group 0, which must have the key.
    let cluster = Cluster::start(&Shape::one().partitions(1));
    create(&cluster, "app", "~other ~k* +@all");
    let (mut blocked, own) = (begin(&cluster, 1, "XREAD BLOCK 0 STREAMS log:0:k $"), &mut log_in(&cluster, 1, "app"));
    run(own, "GET other");
    run(own, "ACL SETUSER app resetkeys ~k* -del -acl");
    assert!(ask(own, "GET other").is_error("NOPERM"));
    until("the reader gets a change", || {
        run(own, "SET k v");
        (!blocked.is_silent(Duration::from_millis(50))).then_some(())
    });
    assert!(matches!(blocked.receive(), Reply::Array(_)));
}

#[test]
fn revocation_ends_a_blocked_native_read() {
    let cluster = Cluster::start(&Shape::one());
    create(&cluster, "app", "~s +@all");
    let mut client = log_in_natively(&cluster, 1, "app");
    let reader = std::thread::spawn(move || client.event_read(b"s", (List::Applied, "0"), 1, DEADLINE));
    let in_flight = || scrape(&cluster.admin(1))[r#"quorate_requests_under_way{cpu="0"}"#];
    until("the read blocks", || (in_flight() > 0.0).then_some(()));
    let admin = &mut cluster.connect(1);
    run(admin, "ACL SETUSER app resetkeys");
    run(admin, "EVENT.ADD s * private");
    let error = reader.join().unwrap().unwrap_err();
    assert!(error.to_string().contains("NOPERM"), "{error}");
}

#[test]
fn all_nodes_enforce_a_change_before_its_reply() {
    let mut cluster = Cluster::start(&Shape::three().core(&[1, 2, 3]).joiners(1));
    cluster.node_mut(4).start_with(&[]);
    crate::admin::wait_until_ready(&cluster, 4);
    create(&cluster, "app", "+@all");
    let mut users = [4, 3, 2, 1].map(|node| log_in(&cluster, node, "app"));
    for node in (1..=4).cycle().take(8) {
        for (rule, is_denied) in [("~k", false), ("resetkeys", true)] {
            run(&mut cluster.connect(node), &format!("ACL SETUSER app {rule}"));
            users.iter_mut().for_each(|user| user.send(&["GET", "k"]));
            assert_eq!(users.each_mut().map(|user| user.receive().is_error("NOPERM")), [is_denied; 4]);
        }
    }
}
