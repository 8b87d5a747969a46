//! `WAIT`, expiry, the password, read-your-writes and unsupported commands.

use quorate::client::ClientOptions;
use quorate::client::blocking::Client;

use super::daemons::{Cluster, Shape, until};
use super::operator::wait_for_change;
use super::redis_tools::{ask, items};
use super::resp::Reply;

#[test]
fn wait_counts_the_followers_that_hold_the_last_write() {
    // A request that waited for the paused node must time out before that node is declared down.
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("1 min"));
    let mut resp = cluster.connect(1);
    assert_eq!(resp.ask(&["SET", "k", "1"]), Reply::ok());
    assert_eq!(resp.ask(&["WAIT", "2", "60000"]), Reply::Int(2));
    assert_eq!(resp.ask(&["WAIT", "0", "1"]), Reply::Int(2), "it counts all followers");
    cluster.node(3).pause();
    assert_eq!(resp.ask(&["SET", "k", "2"]), Reply::ok(), "a quorum is two");
    assert_eq!(resp.ask(&["WAIT", "1", "60000"]), Reply::Int(1));
    assert_eq!(resp.ask(&["WAIT", "2", "50"]), Reply::Int(1), "node 3 does not have it, and time is up");
    // The same through a follower, for the last write of that connection.
    let mut other = cluster.connect(2);
    assert_eq!(other.ask(&["SET", "k", "3"]), Reply::ok());
    assert_eq!(other.ask(&["WAIT", "2", "50"]), Reply::Int(1));
    other.send(&["WAIT", "2", "60000"]);
    cluster.node(3).resume();
    assert_eq!(other.receive(), Reply::Int(2), "it is answered when node 3 has it");
    assert!(resp.ask(&["WAIT", "2", "-1"]).is_error("ERR"));
    assert!(resp.ask(&["WAIT", "two", "0"]).is_error("ERR"));

    cluster.node_mut(3).kill();
    until("node 3 is not counted", || {
        assert_eq!(resp.ask(&["SET", "k", "4"]), Reply::ok());
        (resp.ask(&["WAIT", "1", "60000"]) == Reply::Int(1)).then_some(())
    });
}

#[test]
fn keys_expire_on_all_replicas_at_the_same_entry() {
    let cluster = Cluster::start(&Shape::three());
    let mut resp = cluster.connect(2);
    let keys: Vec<String> = (0..500).map(|number| format!("short{number}")).collect();
    assert_eq!(resp.pipeline(keys.iter().map(|key| vec!["SET", key, "v", "PX", "200"])), vec![Reply::ok(); 500]);
    assert_eq!(resp.ask(&["SET", "long", "v", "EX", "1000"]), Reply::ok());
    wait_for_change(&mut resp, "DBSIZE", &Reply::Int(1));
    cluster.assert_equal(&[1, 2, 3]);
    for id in [1, 2, 3] {
        assert_eq!(cluster.connect(id).ask(&["CACHE.PEEK", "short0"]), Reply::Nil, "at node {id}");
        assert_eq!(cluster.connect(id).ask(&["CACHE.PEEK", "long"]), Reply::bulk("v"), "at node {id}");
    }
}

#[test]
fn both_client_protocols_require_the_password() {
    let cluster = Cluster::start(&Shape::one().password("sesame"));
    let mut resp = cluster.connect(1);
    let no_auth = Reply::Error("NOAUTH Authentication required.".to_owned());
    assert!(resp.ask(&["AUTH", "wrong"]).is_error("WRONGPASS"));
    for line in ["GET k", "SET k v", "INFO", "NODE STATUS", "PUBLISH c m", "CONFIG GET *"] {
        assert_eq!(ask(&mut resp, line), no_auth, "{line}");
    }
    assert_eq!(resp.ask(&["AUTH", "sesame"]), Reply::ok());
    assert_eq!(resp.ask(&["SET", "k", "v"]), Reply::ok());

    // Before it has logged in, a client may not send much.
    for (bytes, expected) in [
        (&b"*11\r\n"[..], "ERR Protocol error: unauthenticated multibulk length"),
        (b"*2\r\n$4\r\nAUTH\r\n$20000\r\n", "ERR Protocol error: unauthenticated bulk length"),
    ] {
        let mut client = cluster.connect(1);
        client.send_bytes(bytes);
        assert_eq!(client.receive(), Reply::Error(expected.to_owned()));
        assert!(client.is_closed());
    }

    let options = |password: &str| ClientOptions { password: password.to_owned(), ..cluster.client(1) };
    for wrong in ["", "wrong"] {
        let refused = Client::connect(options(wrong)).expect_err("the password is wrong");
        assert!(refused.to_string().contains("wrong password: give the one in security.requirepass"), "{refused}");
    }
    let mut native = Client::connect(options("sesame")).expect("the password is right");
    assert_eq!(native.get(b"k").expect("a read"), Some(b"v".to_vec()));
}

#[test]
fn unsupported_commands_are_refused_by_name() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    for (line, expected) in [
        ("JOB LIST", "ERR JOB is not built yet"),
        ("FUNCTION LIST", "ERR FUNCTION is not supported"),
        ("FCALL f 0", "ERR FCALL is not supported"),
        ("GEOADD g 1 1 m", "ERR GEOADD is not supported"),
        ("HEXPIRE h 1 FIELDS 1 f", "ERR HEXPIRE is not supported"),
        ("SELECT 1", "ERR"),
        ("DEBUG CORRUPT k", "ERR unknown command 'DEBUG'"),
    ] {
        let reply = ask(&mut resp, line);
        assert!(reply.error().starts_with(expected), "{line}: {reply:?}");
    }
    assert_eq!(resp.ask(&["EXISTS", "k"]), Reply::Int(0), "they had no effect");
    let listed = resp.ask(&["COMMAND", "LIST"]);
    let commands = items(&listed);
    for name in ["fcall", "geoadd", "debug", "job"] {
        assert!(!commands.contains(&Reply::bulk(name)), "{name} is announced");
    }
    assert!(commands.contains(&Reply::bulk("cache.peek")));
}

/// Also if the write was acknowledged before a quorum had it.
#[test]
fn a_connection_reads_its_own_writes() {
    let cluster = Cluster::start(&Shape::three().partitions(4));
    for node in [1, 2] {
        let mut resp = cluster.connect(node);
        for number in 0..50 {
            let (key, value) = (format!("k{}", number % 8), number.to_string());
            let write = vec!["SET", &key, &value, "ACK", "ACCEPTED"];
            let replies = resp.pipeline([write, vec!["GET", &key]].into_iter());
            assert_eq!(replies, [Reply::Word("ACCEPTED".to_owned()), Reply::bulk(&value)]);
        }
    }
}
