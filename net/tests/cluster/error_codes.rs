//! The codes that a node puts in front of errors for Redis clients.

use std::time::Duration;

use quorate::cli::resp_client::{AskError, Asker};

use super::daemons::{Cluster, Shape, until};
use super::resp::{Reply, Resp};
use super::transactions::check;

#[track_caller]
fn assert_begins(client: &mut Resp, request: &[&str], start: &str) {
    let reply = client.ask_verbatim(request);
    assert!(reply.starts_with(start), "{}: {reply}", request[0]);
}

/// phpredis returns `false` for an error that begins with `NOQUORUM`.
#[test]
fn a_lost_quorum_has_a_code_that_every_client_raises_and_the_command_line_reads_ours() {
    let cluster = Cluster::start(&Shape::leader_and_followers().set_text("limits", "request_timeout", "2 s"));
    let client = &mut cluster.connect(1);
    check(client, &[("SET k NOQUORUM; GET k; LPOP k; RESET", "OK NOQUORUM -WRONGTYPE RESET")]);
    assert_begins(
        client,
        &["EVAL", "redis.call('del',KEYS[1]) return {err='NOQUORUM mine'}", "1", "k"],
        "-NOQUORUM mine",
    );

    (2..=3).for_each(|node| cluster.node(node).pause());
    until("the leader reports no quorum", || client.ask(&["GET", "k"]).is_error("NOQUORUM").then_some(()));
    for request in [&["GET", "k"][..], &["SET", "k", "v"], &["RPUSH", "k", "job"], &["EVAL", "return 1", "1", "k"]] {
        assert_begins(client, request, "-NOREPLICAS NOQUORUM have 1 need 2: ");
    }
    check(client, &[("MULTI; INCR k", "OK")]);
    assert_begins(client, &["EXEC"], "-NOREPLICAS NOQUORUM");
    let mut asker = Asker::connect(&cluster.resp(1), None, Duration::from_secs(60)).unwrap();
    let refused = asker.ask(&[b"SET", b"k", b"v"]);
    assert!(matches!(&refused, Err(AskError::Refused { text, .. }) if text.starts_with("NOQUORUM")), "{refused:?}");
}

/// The cluster client of redis-py answers `CLUSTERDOWN` by sending its whole pipeline again.
#[test]
fn codes_that_cluster_clients_retry_are_sent_only_on_request() {
    let alone = Shape::three().set_text("limits", "request_timeout", "100 ms");
    let with_codes = alone.clone().set_text("clients", "error_codes", "redis");
    for (shape, start) in [(alone, "-UNAVAILABLE"), (with_codes, "-CLUSTERDOWN UNAVAILABLE")] {
        let cluster = Cluster::launch(&shape, &[true, false, false]);
        assert_begins(&mut cluster.connect(1), &["SET", "k", "v"], start);
    }
}

/// phpredis returns `false` for an error that begins with `ERR`.
#[test]
fn limits_that_redis_lacks_have_a_code_of_their_own() {
    let cluster =
        Cluster::start(&Shape::one().small_log().standalone().patient().set_text("limits", "script_time", "20 ms"));
    let (full, long) = ("v".repeat(64 << 10), "v".repeat(2 << 20));
    let too_much = "return redis.call('SET', KEYS[1], string.rep('v', 70000))";
    for address in [cluster.resp(1), cluster.standalone(1)] {
        let client = &mut Resp::connect(&address);
        assert_eq!(client.ask(&["SET", "full", &full]), Reply::ok());
        assert_eq!(client.ask(&["SADD", "set", "member"]), Reply::Int(1));
        for request in [
            &["RPUSH", "jobs", &long][..],
            &["SET", &full[..2000], "v"],
            &["APPEND", "full", "v"],
            &["SETRANGE", "k", "70000000", "v"],
            &["SRANDMEMBER", "set", "-200000"],
            &["EVAL", too_much, "1", "k"],
            &["EVAL", "while true do end", "1", "k"],
        ] {
            assert_begins(client, request, "-LIMIT ERR ");
        }
        assert_begins(client, &["INCR", "full"], "-ERR value is not an integer");
    }
}
