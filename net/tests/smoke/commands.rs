//! Data types, transactions, scripts, permissions, eviction and coherence.

use super::daemons::{Cluster, Shape, until};
use super::resp::{Reply, Resp};

#[test]
fn a_transaction_with_a_script_reaches_every_replica() {
    let cluster = Cluster::start(&Shape::three().small_log().patient());
    let mut client = cluster.connect(2);
    assert_eq!(client.ask_line("MULTI"), Reply::ok());
    for line in ["HSET {t}hash f v", "SADD {t}set a b", "ZADD {t}ranks 1 a 2 b 3 c"] {
        client.ask_line(line);
    }
    client.ask(&["EVAL", "return redis.call('INCRBY', KEYS[1], 4)", "1", "{t}count"]);
    assert_eq!(client.ask_line("EXEC"), Reply::Array([1, 2, 3, 4].map(Reply::Int).into()));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_full_cache_evicts_only_its_own_keys() {
    let shape = Shape::one().small_log().set_text("node", "memory_max", "4 MiB");
    let cluster = Cluster::start(&shape.set("eviction", "keys", "['cache:*']"));
    let (mut client, value) = (cluster.connect(1), "v".repeat(16 << 10));
    assert_eq!(client.ask_line("SET kept 1"), Reply::ok());
    for key in (0..400).map(|number| format!("cache:{number}")) {
        until("there is room", || (client.ask(&["SET", &key, &value]) == Reply::ok()).then_some(()));
    }
    assert!(matches!(client.ask_line("DBSIZE"), Reply::Int(..300)));
    assert_eq!(client.ask_line("GET kept"), Reply::bulk("1"));
}

#[test]
fn a_blocked_client_is_unblocked_from_any_cpu() {
    let cluster = Cluster::start(&Shape::one().small_log().cpus(&[2]));
    let mut clients: Vec<Resp> = (0..4).map(|_| cluster.connect(1)).collect();
    let admin = &mut cluster.connect(1);
    for (blocked, (timeout, reason)) in
        clients.iter_mut().zip([(0, ""), (600, " TIMEOUT"), (0, " ERROR"), (600, " error")])
    {
        let Reply::Int(id) = blocked.ask_line("CLIENT ID") else { panic!("an id is a number") };
        let unblock = format!("CLIENT UNBLOCK {id}{reason}");
        assert_eq!(admin.ask_line(&unblock), Reply::Int(0));
        blocked.send(&["BLPOP", "jobs", &timeout.to_string()]);
        until("the client is unblocked", || (admin.ask_line(&unblock) == Reply::Int(1)).then_some(()));
        let reply = blocked.receive();
        let is_error = reason.eq_ignore_ascii_case(" error");
        assert!(if is_error { reply.is_error("UNBLOCKED") } else { reply == Reply::Nil }, "{reply:?}");
    }
    assert_eq!(admin.ask_line("RPUSH jobs one"), Reply::Int(1));
    assert_eq!(clients[0].ask_line("LPOP jobs"), Reply::bulk("one"));
}

#[test]
fn no_bitmap_or_hyperloglog_exceeds_a_low_value_limit() {
    let cluster = Cluster::start(&Shape::one().small_log().set_text("limits", "value_max", "8 KiB"));
    let resp = &mut cluster.connect(1);
    for write in ["SETBIT k 65536 1", "PFADD k a", "PFMERGE k", "EVAL redis.call('PFADD',KEYS[1],'a') 1 k"] {
        assert!(resp.ask_line(write).error().contains("larger than"), "{write}");
    }
    assert_eq!(resp.ask_line("EXISTS k"), Reply::Int(0));
    assert_eq!(resp.ask_line("SETBIT k 65535 1"), Reply::Int(0));
}

#[test]
fn the_inner_command_needs_its_own_permissions() {
    let cluster = Cluster::start(&Shape::one().small_log());
    let client = &mut cluster.connect(1);
    assert_eq!(client.ask_line("ACL SETUSER clerk on >secret ~{a}own* +request.run +incr"), Reply::ok());
    assert_eq!(client.ask_line("AUTH clerk secret"), Reply::ok());
    assert_eq!(client.ask_line("REQUEST.RUN {a}own ID 1 DO INCR {a}own"), Reply::Int(1));
    assert!(client.ask_line("REQUEST.RUN {a}own DO DEL {a}own").is_error("NOPERM"));
    assert!(client.ask_line("REQUEST.RUN {a}own DO INCR {a}other").is_error("NOPERM"));
}

/// The keys live on the first CPU of each node, and either CPU serves the command.
#[test]
fn coherence_check_shows_each_replica() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().small_log().patient().cpus(&[2, 2, 2]));
    let mut clients = [0, 1].map(|cpu| Resp::connect(&cluster.resp_of_cpu(2, cpu)));
    let check = |resp: &mut Resp, key: &str, name: &str| -> Vec<Reply> {
        let Reply::Array(replicas) = resp.ask(&["COHERENCE", "CHECK", key]) else { panic!("expected a list") };
        replicas.iter().map(|replica| replica.field(name).cloned().unwrap_or(Reply::Nil)).collect()
    };
    for resp in &mut clients {
        resp.pipeline(["HELLO 3", "SET match:1 2-0", "HSET line home A"].iter().map(|line| line.split(' ').collect()));
        until("all replicas have applied the same entries", || {
            let applied = check(resp, "match:1", "applied");
            applied.iter().all(|index| *index == applied[0] && *index != Reply::Nil).then_some(())
        });
        assert_eq!(check(resp, "match:1", "value"), vec![Reply::bulk("2-0"); 3]);
        assert_eq!(check(resp, "match:1", "role"), ["leader", "follower", "follower"].map(Reply::bulk));
        assert_eq!(check(resp, "line", "value")[1], Reply::Map(vec![(Reply::bulk("home"), Reply::bulk("A"))]));
        assert_eq!(check(resp, "none", "value"), vec![Reply::Nil; 3]);
    }
    cluster.node_mut(3).kill();
    for resp in &mut clients {
        until("node 3 shows an error", || (check(resp, "match:1", "error")[2] != Reply::Nil).then_some(()));
        assert_eq!(check(resp, "match:1", "value")[..2], [Reply::bulk("2-0"), Reply::bulk("2-0")]);
    }
}
