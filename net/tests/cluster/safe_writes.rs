//! `REQUEST.RUN`: writes with an application's id, a fencing token and an acknowledgement level.

use super::daemons::{Cluster, Shape};
use super::leases::granted;
use super::operator::{wait_for_change, wait_for_reply};
use super::redis_tools::ask;
use super::resp::{Reply, Resp};
use super::transactions::{run, show};

#[test]
fn a_retry_gets_the_first_reply_at_any_node_and_after_a_failover() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let writes = [
        "REQUEST.RUN n ID order-1 DO INCRBY n 5",
        "REQUEST.RUN f ID order-1 DO INCRBYFLOAT f 1.5",
        "REQUEST.RUN h ID 1-2 DO HSET h a 1 b 2",
        "REQUEST.RUN s ID feed#1 ACK COHERENT DO SET s v NX EX 100",
        "REQUEST.RUN e ID 7 DO EVENT.ADD e * payload",
        "REQUEST.RUN w ID 7 DO WAITLIST.SUBMIT w t1 trade NEED 1 PX 60000",
    ];
    let first = writes.map(|write| ask(&mut cluster.connect(2), write));
    assert_eq!(first[..4], [Reply::Int(5), Reply::bulk("1.5"), Reply::Int(2), Reply::ok()]);
    assert!(first.iter().all(|reply| !matches!(reply, Reply::Error(_))), "{first:?}");

    cluster.node_mut(1).kill();
    let client = &mut cluster.connect(3);
    wait_for_reply(client, "GET n", &Reply::bulk("5"));
    assert_eq!(writes.map(|write| ask(client, write)), first);
    assert_eq!(ask(client, "request.run n id order-1 do incrby n 5"), Reply::Int(5));
    assert!(ask(client, "REQUEST.RUN n ID order-1 DO INCRBY n 6").is_error("DUPLICATE"));
    assert!(ask(client, "REQUEST.RUN s ID feed#1 DO SET s v NX EX 101").is_error("DUPLICATE"));
    assert_eq!(ask(client, "GET n"), Reply::bulk("5"));
    cluster.assert_equal(&[2, 3]);
}

#[test]
fn the_retry_of_a_script_needs_no_cached_source() {
    let cluster = Cluster::start(&Shape::three());
    let (script, client) = ("return(redis.call('INCR',KEYS[1]))", &mut cluster.connect(1));
    let sha = show(&ask(client, &format!("SCRIPT LOAD {script}")));
    let [by_sha, by_source] = [format!("EVALSHA {sha} 1 n"), format!("EVAL {script} 1 n")];
    assert_eq!(ask(client, &format!("REQUEST.RUN n ID a DO {by_sha}")), Reply::Int(1));
    let in_multi = |client: &mut Resp, script| run(client, &format!("MULTI; REQUEST.RUN n ID m DO {script}; EXEC"));
    assert_eq!(in_multi(client, &by_sha), "OK [2]");
    for node in [1, 2, 3] {
        let client = &mut cluster.connect(node);
        assert_eq!(ask(client, "SCRIPT FLUSH"), Reply::ok());
        assert_eq!(ask(client, &format!("REQUEST.RUN n ID a DO {by_sha}")), Reply::Int(1));
        assert_eq!(in_multi(client, &by_sha), "OK [2]");
        assert!(ask(client, &format!("REQUEST.RUN n ID b DO {by_sha}")).is_error("NOSCRIPT"));
        assert_eq!(ask(client, &format!("REQUEST.RUN n ID a DO {by_source}")), Reply::Int(1));
        assert_eq!(in_multi(client, &by_source), "OK [2]");
        assert!(ask(client, "REQUEST.RUN n ID a DO EVAL return(1) 1 n").is_error("DUPLICATE"));
    }
    // NOSCRIPT leaves the id unused.
    assert_eq!(ask(client, &format!("REQUEST.RUN n ID b DO {by_source}")), Reply::Int(3));

    assert_eq!(show(&ask(client, &format!("SCRIPT LOAD {script}"))), sha);
    let padding = "x".repeat(250_000);
    for number in 0..140 {
        assert_eq!(client.ask(&["EVAL", &format!("return {number} --{padding}"), "0"]), Reply::Int(number));
    }
    assert_eq!(ask(client, &by_sha), Reply::Int(4), "scripts that ran once evict no loaded one");
}

#[test]
fn the_stored_reply_of_a_script_is_not_for_a_user_who_may_read_less() {
    let cluster = Cluster::start(&Shape::one());
    let mut admin = cluster.connect(1);
    let [mut ann, mut bob, mut eve] =
        [("ann", "~{t}*"), ("bob", "~{t}open"), ("eve", "~* -get")].map(|(name, rules)| {
            assert_eq!(ask(&mut admin, &format!("ACL SETUSER {name} on >secret +@all {rules}")), Reply::ok());
            let mut client = cluster.connect(1);
            wait_for_reply(&mut client, &format!("AUTH {name} secret"), &Reply::ok());
            client
        });
    ask(&mut admin, "SET {t}closed hidden");
    let session = show(&ask(&mut ann, "REQUEST.SESSION {t}open"));
    let [read, fail] = ["return(redis.call('GET','{t}closed'))", "return({err=redis.call('GET','{t}closed')})"];
    for request in [
        format!("REQUEST.RUN {{t}}open ID a DO EVAL {read} 1 {{t}}open"),
        format!("MULTI; REQUEST.RUN {{t}}open ID b DO EVAL {read} 1 {{t}}open; EXEC"),
        format!("MULTI; REQUEST.RUN {{t}}open ID c DO SET {{t}}open 1; EVAL_RO {read} 0; EXEC"),
        format!("REQUEST.ID {session}-1; EVAL {fail} 1 {{t}}open"),
    ] {
        let first = run(&mut ann, &request);
        assert!(first.contains("hidden"), "{first}");
        for other in [&mut bob, &mut eve] {
            let reply = run(other, &request);
            assert!(reply.contains('-') && !reply.contains("hidden"), "{request}: {reply}");
        }
        assert_eq!(run(&mut ann, &request), first);
    }
    for command in ["STATUS", "CLOSE"] {
        let status = show(&ask(&mut bob, &format!("REQUEST.{command} {{t}}open {session}-1")));
        assert!(status.starts_with("[COMMITTED") && !status.contains("hidden"), "{status}");
    }
}

#[test]
fn an_id_is_forgotten_after_the_configured_time() {
    let cluster = Cluster::start(&Shape::one().set_text("clients", "id_retention", "1 s"));
    let client = &mut cluster.connect(1);
    assert_eq!(ask(client, "REQUEST.RUN n ID a DO INCR n"), Reply::Int(1));
    wait_for_change(client, "REQUEST.RUN n ID a DO INCR n", &Reply::Int(2));
}

#[test]
fn one_node_validates_fences_and_deduplicates_requests() {
    let cluster = Cluster::start(&Shape::one());
    a_refused_request_has_no_effect(&cluster);
    any_write_is_fenced(&cluster);
    an_id_in_a_transaction_identifies_all_of_it(&cluster);
}

fn any_write_is_fenced(cluster: &Cluster) {
    let client = &mut cluster.connect(1);
    let old = granted(&ask(client, "LEASE.GRANT B alice PX 60000"));
    assert_eq!(ask(client, &format!("REQUEST.RUN B FENCE {old} DO HSET {{B}}q bid 1")), Reply::Int(1));
    assert_eq!(ask(client, &format!("REQUEST.RUN B FENCE {old} DO LEASE.RELEASE B")), Reply::Int(1));
    let new = granted(&ask(client, "LEASE.GRANT B bob PX 60000"));
    for write in ["HSET {B}q bid 2", "DEL {B}q"] {
        assert!(ask(client, &format!("REQUEST.RUN B ID x FENCE {old} DO {write}")).is_error("FENCED"));
    }
    assert_eq!(ask(client, "HGETALL {B}q"), Reply::Array(vec![Reply::bulk("bid"), Reply::bulk("1")]));
    assert_eq!(ask(client, &format!("REQUEST.RUN B ID x FENCE {new} DO DEL {{B}}q")), Reply::Int(1));
}

fn an_id_in_a_transaction_identifies_all_of_it(cluster: &Cluster) {
    let client = &mut cluster.connect(1);
    let mut transfer = |amount: u32| {
        assert_eq!(ask(client, "MULTI"), Reply::ok());
        ask(client, "REQUEST.RUN {b}a ID t1 DO DECRBY {b}a 3");
        ask(client, &format!("INCRBY {{b}}b {amount}"));
        ask(client, "EXEC")
    };
    let expected = Reply::Array(vec![Reply::Int(-3), Reply::Int(3)]);
    assert_eq!([transfer(3), transfer(3)], [expected.clone(), expected]);
    assert!(transfer(4).is_error("DUPLICATE"));

    for line in ["WATCH w", "SET w 1", "MULTI", "REQUEST.RUN w ID t2 DO INCR w"] {
        ask(client, line);
    }
    assert_eq!(ask(client, "EXEC"), Reply::Nil);
    ask(client, "MULTI");
    ask(client, "REQUEST.RUN w ID t2 DO INCR w");
    assert_eq!(ask(client, "EXEC"), Reply::Array(vec![Reply::Int(2)]), "an abort does not use up the id");
}

fn a_refused_request_has_no_effect(cluster: &Cluster) {
    let client = &mut cluster.connect(1);
    let nested = "EVENT.ADD k * p DO REQUEST.RUN k DO ".repeat(5_000);
    for (line, code) in [
        ("REQUEST.RUN k ID a INCR k", "ERR"),
        ("REQUEST.RUN k ID a ID b DO INCR k", "ERR"),
        ("REQUEST.RUN k ID  DO INCR k", "ERR"),
        (&format!("REQUEST.RUN k ID {} DO INCR k", "x".repeat(65)), "ERR"),
        ("REQUEST.RUN k FENCE soon DO INCR k", "ERR"),
        ("REQUEST.RUN k FENCE 1-1 DO SET k 1 FENCE 1-2", "ERR"),
        ("REQUEST.RUN k ACK ACCEPTED DO INCR k", "ERR"),
        ("REQUEST.RUN k ID a ACK ACCEPTED DO SET k 1", "ERR"),
        ("REQUEST.RUN k ID a DO SET k 1 ACK ACCEPTED", "ERR"),
        ("REQUEST.RUN k DO GET k", "ERR"),
        ("REQUEST.RUN k DO FLUSHALL", "ERR"),
        ("REQUEST.RUN k DO INCR", "ERR"),
        ("REQUEST.RUN k ID a DO VV.PUT k 1", "ERR"),
        ("REQUEST.RUN k ID a DO LEASE.GRANT k me PX 1000", "ERR"),
        ("REQUEST.RUN k DO REQUEST.RUN k DO INCR k", "ERR"),
        (&format!("REQUEST.RUN k DO {nested}INCR k"), "ERR"),
        ("REQUEST.RUN k DO INCR other", "CROSSSLOT"),
        ("REQUEST.RUN k DO MSET k 1 other 2", "CROSSSLOT"),
    ] {
        let reply = ask(client, line);
        assert!(reply.is_error(code), "{line:.80}: {reply:?}");
    }
    ask(client, "REQUEST.ID feed#1");
    assert!(ask(client, "REQUEST.RUN k ID a DO INCR k").is_error("ERR"));
    assert_eq!(ask(client, "DBSIZE"), Reply::Int(0));
}
