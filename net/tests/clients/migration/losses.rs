//! Sources that change roles, and targets that lose keys.

use std::io::Write as _;
use std::net::{Shutdown, TcpListener, TcpStream};

use super::*;

/// Starts a replica, and waits until both sides see the link.
fn replica_of(primary: &Redis) -> Redis {
    let replica = Redis::start(&["--replicaof", "127.0.0.1", &primary.server.port.to_string()]).unwrap();
    replica.wait_for("INFO", "master_link_status:up");
    primary.wait_for("INFO", "state=online");
    replica
}

fn follow(from: &Redis, to: &Redis) -> Follower {
    let mut follower = Follower::start(&from.url, &to.url);
    follower.wait_for("Following changes");
    follower
}

#[test]
fn a_source_that_becomes_a_replica_does_not_empty_the_target() {
    for is_promoted_again in [false, true] {
        let [Some(from), Some(to), Some(empty)] = [(); 3].map(|()| Redis::start(&[])) else { return };
        from.ask::<()>("SET kept 1");
        let follower = follow(&from, &to);
        follower.child.pause();
        from.ask::<()>(&format!("REPLICAOF 127.0.0.1 {}", empty.server.port));
        from.wait_for("INFO", "master_link_status:up");
        if is_promoted_again {
            from.ask::<()>("REPLICAOF NO ONE");
        }
        follower.child.resume();
        follower.child.signal(Signal::SIGINT);
        follower.ends_with(1, "the source has changed its role");
        assert_eq!(to.ask::<Vec<String>>("KEYS *"), ["kept"]);
    }
}

#[test]
fn a_replica_is_a_source_only_while_its_link_is_up() {
    let (Some(primary), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    primary.ask::<()>("SET kept 1");
    let from = replica_of(&primary);
    let follower = follow(&from, &to);
    assert!(follower.log().contains("warning: the source is a replica"));
    send(&mut connect(&primary.url), &["ACL SETUSER default -psync -sync", "CLIENT KILL TYPE replica", "SET late 1"]);
    follower.ends_with(1, "whose link is down");
    for flag in ["--replace", "--verify-only"] {
        fails(&[&from.url, &to.url, flag], 1, "whose link is down");
    }
    assert_eq!(to.ask::<Vec<String>>("KEYS *"), ["kept"]);
}

/// Sentinel promotes a replica first, and demotes the old primary seconds later.
#[test]
fn a_side_whose_replica_was_promoted_is_not_verified() {
    for side in ["source", "target"] {
        let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
        let primary = if side == "source" { &from } else { &to };
        let (replica, follower) = (replica_of(primary), follow(&from, &to));
        replica.ask::<()>("REPLICAOF NO ONE");
        primary.wait_for("INFO", "connected_slaves:0");
        follower.child.signal(Signal::SIGINT);
        follower.ends_with(1, &format!("the {side} has lost a replica"));
    }
}

#[test]
fn a_new_replica_does_not_disturb_a_copy() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    let follower = follow(&from, &to);
    let _replica = replica_of(&from);
    from.ask::<()>("SET late 1");
    follower.finish();
}

#[test]
fn a_cluster_source_may_fail_over_but_not_restart_empty() {
    let (buses, folder) = (Ports::reserve(2).unwrap(), TempDir::new().unwrap());
    let [first_bus, second_bus] = [0, 1].map(|offset| (buses.first() + offset).to_string());
    let file = folder.path().join("nodes.conf").display().to_string();
    let options = ["--cluster-enabled", "yes", "--cluster-port", &second_bus, "--cluster-config-file", &file];
    let Some(first) = Redis::start(&["--cluster-enabled", "yes", "--cluster-port", &first_bus]) else { return };
    let (second, to) = (Redis::start(&options).unwrap(), Redis::start(&[]).unwrap());
    first.ask::<()>("CLUSTER ADDSLOTSRANGE 0 16383");
    second.ask::<()>(&format!("CLUSTER MEET 127.0.0.1 {} {first_bus}", first.server.port));
    let id: String = first.ask("CLUSTER MYID");
    second.wait_for("CLUSTER NODES", &id);
    second.ask::<()>(&format!("CLUSTER REPLICATE {id}"));
    first.wait_for("CLUSTER INFO", "cluster_state:ok");
    first.wait_for("CLUSTER NODES", "slave");
    second.wait_for("INFO", "master_link_status:up");
    first.ask::<()>("SET early 1");

    let follower = follow(&first, &to);
    // A manual failover times out on a stalled machine. A master refuses the command.
    until("the failover", || {
        let _ = command("CLUSTER FAILOVER").exec(&mut connect(&second.url));
        let has_ended = || second.ask::<String>("INFO").contains("role:master").then_some(()).ok_or(());
        quorate::local_cluster::Wait::up_to(std::time::Duration::from_secs(6)).until(has_ended).ok()
    });
    until("a write", || command("SET late 1").exec(&mut connect(&second.url)).ok());
    until("its copy", || to.ask::<Option<String>>("GET late"));
    let _again = second.restart_empty(&options);
    follower.ends_with(1, "has a master that restarted");
    assert_eq!(to.ask::<u64>("EXISTS early late"), 2);
}

#[test]
fn a_target_that_evicts_fails_the_copy() {
    let Some(from) = Redis::start(&[]) else { return };
    from.ask::<()>("DEBUG POPULATE 2000 key 10000");
    let redis = Redis::start(&["--maxmemory", "8mb", "--maxmemory-policy", "allkeys-lru"]).unwrap();
    fails(&[&from.url, &redis.url], 1, "the target lacks keys");
    let errors = fails(&[&from.url, &redis.url, "--replace", "--verify"], 1, "the target lacks it");
    assert!(errors.contains("the target has evicted"), "{errors}");

    // A key that is evicted between two parts exists again after the next.
    from.ask::<()>("FLUSHALL");
    send(&mut connect(&from.url), &vec![format!("RPUSH long {}", "x".repeat(10_000)); 2000]);
    fails(&[&from.url, &redis.url, "--replace"], 1, "memory");
}

/// Returns the URL of a proxy for one connection, which deletes the key `big` before the second command called `name`. No
/// counter shows that, as when a node other than the one in the URL evicts a key.
fn losing_proxy(redis: &Redis, name: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let mut server = TcpStream::connect(("127.0.0.1", redis.server.port)).unwrap();
    thread::spawn(move || {
        let (client, _) = listener.accept().unwrap();
        let [mut replies, mut back] = [&server, &client].map(|stream| {
            stream.set_nodelay(true).unwrap();
            stream.try_clone().unwrap()
        });
        thread::spawn(move || std::io::copy(&mut replies, &mut back));
        let (mut parser, mut count) = (redis::Parser::new(), 0);
        while let Ok(request) = parser.parse_value(&client) {
            let words: Vec<String> = redis::from_redis_value(request).unwrap();
            count += u32::from(words[0] == name);
            if words[0] == name && count == 2 {
                server.write_all(b"CLIENT REPLY SKIP\r\nDEL big\r\n").unwrap();
            }
            server.write_all(&redis::Cmd::new().arg(words).get_packed_command()).unwrap();
        }
        server.shutdown(Shutdown::Both)
    });
    url
}

#[test]
fn a_key_that_either_side_loses_between_two_parts_is_not_left_truncated() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    let many = |line: &str| (1..=700).map(|n| line.replace('#', &n.to_string())).collect::<Vec<_>>();
    for (lines, write, read) in [
        (many("RPUSH big #"), "RPUSH", Some("LRANGE")),
        (many("SADD big m#"), "SADD", Some("SSCAN")),
        (many("ZADD big # m#"), "ZADD", Some("ZSCAN")),
        (many("HSET big f# #"), "HSET", Some("HSCAN")),
        (many("XADD big #-0 n #"), "XADD", Some("XRANGE")),
        (vec!["SETRANGE big 700000 x".to_owned()], "APPEND", Some("GETRANGE")),
        // One read, but two writes.
        (vec![format!("RPUSH big {}", "x".repeat(300_000)); 3], "RPUSH", None),
    ] {
        send(&mut connect(&from.url), &lines);
        fails(&[&from.url, &losing_proxy(&to, write)], 1, "the target lost a part of it");
        assert_eq!(to.ask::<u64>("DBSIZE"), 0, "{write}");
        if let Some(read) = read {
            succeeds(&[&losing_proxy(&from, read), &to.url]);
            assert_eq!(to.ask::<u64>("DBSIZE"), 0, "{read}");
        }
    }
}

#[test]
fn a_target_that_restarts_is_filled_again_and_one_that_is_flushed_fails_the_copy() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    from.ask::<()>("DEBUG POPULATE 100");
    let start = || {
        let mut follower = Follower::start_with(&[&from.url, &to.url, "--replace"]);
        follower.wait_for("Following changes");
        follower
    };
    let follower = start();
    let _again = to.restart_empty(&[]);
    from.ask::<()>("SET late 1");
    follower.child.signal(Signal::SIGINT);
    follower.ends_with(0, "copying all keys again");
    assert_eq!(to.ask::<u64>("DBSIZE"), 101);

    let follower = start();
    to.ask::<()>("FLUSHALL");
    follower.child.signal(Signal::SIGINT);
    follower.ends_with(1, "the target lacks keys");
}
