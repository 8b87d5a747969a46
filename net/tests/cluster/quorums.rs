//! The `QUORUM` commands on real nodes. Linearizability under network partitions is checked by the harness's fault tests.

use quorate::client::blocking::{Client, RequestError};
use quorate_engine::quorum::{QuorumConfig, ReadOptions, ReadQuorum, WriteQuorum, WriteState};

use super::admin::scrape;
use super::daemons::{Cluster, Shape, until};
use super::load::Load;
use super::machines::connect;
use super::operator::{wait_for_change, wait_for_reply};
use super::rebalancing::with_long_handovers;
use super::redis_tools::ask;
use super::resp::{Reply, Resp};
use super::sink::with_sink;

fn five() -> Shape {
    Shape::leader_and_followers().cpus(&[1; 5]).io(&["auto"; 5])
}

/// Formats a reply as `redis-cli --json` does, with `_` for the values of the `varying` fields.
fn json(reply: &Reply, varying: &[&str]) -> String {
    match reply {
        Reply::Bulk(text) => format!("{:?}", String::from_utf8_lossy(text)),
        Reply::Word(text) => format!("{text:?}"),
        Reply::Error(text) => format!("error:{text:?}"),
        Reply::Int(number) => number.to_string(),
        Reply::Nil => "null".into(),
        Reply::Array(items) => format!("[{}]", items.iter().map(|it| json(it, varying)).collect::<Vec<_>>().join(",")),
        Reply::Map(pairs) => {
            let field = |(name, value): &(Reply, Reply)| match varying.iter().any(|it| *name == Reply::bulk(it)) {
                true => format!("{}:_", json(name, varying)),
                false => format!("{}:{}", json(name, varying), json(value, varying)),
            };
            format!("{{{}}}", pairs.iter().map(field).collect::<Vec<_>>().join(","))
        }
        Reply::Push(_) | Reply::Attributed(..) => panic!("{reply:?}"),
    }
}

#[track_caller]
fn expect(client: &mut Resp, line: &str, expected: &str) {
    assert_eq!(json(&ask(client, line), &["index", "us", "repaired"]), expected, "{line}");
}

fn write_reply(state: &str, acks: u8) -> String {
    format!(r#"{{"state":"{state}","index":_,"acks":{acks},"us":_}}"#)
}

fn read_reply(value: &str, acks: u8, maybe_stale: u8) -> String {
    format!(r#"{{"value":"{value}","index":_,"acks":{acks},"maybe_stale":{maybe_stale},"repaired":_}}"#)
}

#[test]
fn the_documented_session_runs_and_stale_reads_are_opt_in() {
    let mut cluster = Cluster::start(&five().cpus(&[1, 1, 1, 2, 1]).partitions(2));
    let (one, four) = (&mut connect(&cluster, 1), &mut connect(&cluster, 4));
    expect(one, "QUORUM.SET patient:7 insulin", r#"{"state":"COMMITTED","index":_,"acks":3,"us":_}"#);
    expect(four, "QUORUM.GET patient:7", r#"{"value":"insulin","index":_,"acks":3,"maybe_stale":0,"repaired":_}"#);
    expect(four, "QUORUM CONFIG N 5 R 2 W 3", r#"error:"NONINTERSECTING need r+w>5""#);

    expect(four, "QUORUM CONFIG", r#"{"n":5,"r":3,"w":3,"stale":0,"groups_pending":0}"#);
    expect(four, "QUORUM.GET patient:7 R 2", r#"error:"NONINTERSECTING need r+w>5""#);
    expect(four, "QUORUM.GET patient:7 R ALL STALE", &read_reply("insulin", 5, 0));
    expect(four, "QUORUM.GET patient:7 R 2 STALE", &read_reply("insulin", 2, 1));
    expect(four, "QUORUM CONFIG N 5 R 2 W 3 STALE", r#""OK""#);
    expect(four, "QUORUM CONFIG", r#"{"n":5,"r":2,"w":3,"stale":1,"groups_pending":0}"#);
    let maybe_stale = |client: &mut Resp| ask(client, "QUORUM.GET patient:7").number("maybe_stale");
    until("the configured R applies", || (maybe_stale(four) == 1).then_some(()));

    // A stale read needs neither a leader nor a write quorum.
    cluster.kill_together(&[1, 2, 3]);
    expect(four, "QUORUM.GET patient:7", &read_reply("insulin", 2, 1));
    cluster.node_mut(5).kill();
    assert!(ask(four, "QUORUM.GET patient:7").error().starts_with("NOQUORUM have 1 need 2"));
    expect(four, "QUORUM.GET patient:7 R 1", &read_reply("insulin", 1, 1));
}

#[test]
fn five_healthy_nodes_give_advice_and_bound_stale_reads() {
    let cluster = Cluster::start(&five());
    the_leader_advises_from_its_measurements(&cluster);
    a_flood_of_large_stale_reads_is_refused_as_overload(&cluster);
}

fn a_flood_of_large_stale_reads_is_refused_as_overload(cluster: &Cluster) {
    let mut client = connect(cluster, 2);
    client.ask(&["QUORUM.SET", "big", &"x".repeat(1 << 20), "W", "ALL"]);
    let replies = client.pipeline(std::iter::repeat_n(vec!["QUORUM.GET", "big", "R", "2", "STALE"], 150));
    let errors: Vec<_> = replies.iter().filter(|reply| matches!(reply, Reply::Error(_))).collect();
    assert!(errors.iter().all(|error| error.is_error("OVERLOAD")), "{errors:?}");
}

#[test]
fn w_can_be_lowered_while_a_node_is_down() {
    let mut cluster = Cluster::start(&five().suspicion("1s"));
    let client = &mut connect(&cluster, 1);
    cluster.node_mut(5).kill();
    until("node 5 is known to be down", || {
        ask(client, "QUORUM CONFIG N 5 R 1 W 5").is_error("UNAVAILABLE").then_some(())
    });
    wait_for_reply(client, "QUORUM CONFIG N 5 R 4 W 2", &Reply::ok());
}

#[test]
fn a_read_repairs_the_replica_that_it_waits_for() {
    let cluster = Cluster::start(&Shape::leader_and_followers().set_text("limits", "request_timeout", "60 s"));
    let (client, subscriber) = (&mut connect(&cluster, 1), &mut connect(&cluster, 2));
    ask(subscriber, "SUBSCRIBE quorum:repair");
    expect(client, "QUORUM.SET patient:7 aspirin W ALL", &write_reply("COMMITTED", 3));
    cluster.node(3).pause();
    expect(client, "QUORUM.SET patient:7 insulin", &write_reply("COMMITTED", 2));
    client.send(&["QUORUM.GET", "patient:7", "R", "ALL"]);
    until("the read waits", || (cluster.status(1).groups[0].waiting == 1).then_some(()));
    cluster.node(3).resume();

    let read = json(&client.receive(), &["index"]);
    assert_eq!(read, r#"{"value":"insulin","index":_,"acks":3,"maybe_stale":0,"repaired":[3]}"#);
    assert_eq!(subscriber.receive(), Reply::Push(["message", "quorum:repair", "patient:7 3"].map(Reply::bulk).into()));
    assert_eq!(ask(&mut cluster.connect(3), "CACHE.PEEK patient:7"), Reply::bulk("insulin"));
    let metrics = until("the repair is counted", || {
        Some(scrape(&cluster.admin(1))).filter(|metrics| metrics["quorate_quorum_repairs_total"] == 1.0)
    });
    assert_eq!(metrics["quorate_quorum_reads_total{outcome=\"confirmed\"}"], 1.0);
    assert_eq!(metrics["quorate_quorum_writes_total{outcome=\"committed\"}"], 2.0);
    assert_eq!(metrics["quorate_quorum_config{parameter=\"w\"}"], 2.0);
}

fn the_leader_advises_from_its_measurements(cluster: &Cluster) {
    let mut leader = Client::connect(cluster.client(1)).expect("the leader serves");
    for node in [1, 2] {
        until("all voters are connected", || {
            (scrape(&cluster.admin(node)).get("quorate_tolerated_failures") == Some(&2.0)).then_some(())
        });
    }
    let rows = until("every quorum has been timed", || {
        leader.set(b"k", b"v").expect("the leader serves");
        Some(leader.quorum_advise().expect("the leader serves"))
            .filter(|rows| rows.iter().all(|row| row.read.and(row.write).is_some()))
    });
    let shapes: Vec<_> =
        rows.iter().map(|row| (row.read_quorum, row.write_quorum, row.survives, row.available)).collect();
    assert_eq!(shapes, [(5, 1, 0, 0), (4, 2, 1, 1), (3, 3, 2, 2), (2, 4, 3, 1), (1, 5, 4, 0)]);
    assert_eq!((rows[0].read, rows[1].read), (rows[4].write, rows[3].write), "a read waits for max(R, W)");

    let Reply::Array(rows) = ask(&mut connect(cluster, 2), "QUORUM ADVISE") else { panic!("a list") };
    let unmeasured = r#""read_p50_us":null,"read_p99_us":null,"write_p50_us":null,"write_p99_us":null"#;
    assert_eq!(json(&rows[2], &[]), format!(r#"{{"r":3,"w":3,{unmeasured},"survives":2,"available":2}}"#));
}

#[test]
fn each_request_chooses_its_quorum_and_gets_the_actual_count() {
    let mut cluster = Cluster::start(&five().set_text("limits", "request_timeout", "2 s"));
    let client = &mut connect(&cluster, 2);
    for (w, state, acks) in [(1, "ACCEPTED", 1), (2, "ACCEPTED", 2), (3, "COMMITTED", 3), (4, "COMMITTED", 4)] {
        expect(client, &format!("QUORUM.SET k v{w} W {w}"), &write_reply(state, acks));
        assert_eq!(ask(client, "GET k"), Reply::bulk(format!("v{w}")), "a connection reads its own writes");
    }
    expect(client, "quorum.set k all w all", &write_reply("COMMITTED", 5));
    expect(client, "QUORUM.SET k most W MAJORITY", &write_reply("COMMITTED", 3));
    expect(client, "QUORUM.GET k R MAJORITY", &read_reply("most", 3, 0));
    expect(client, "QUORUM.GET k R 4", &read_reply("most", 4, 0));

    cluster.node_mut(5).kill();
    let mut native = Client::connect(cluster.client(3)).unwrap();
    client.send(&["QUORUM.GET", "k", "R", "ALL"]);
    let failed = native.quorum_set(b"k", b"kept", WriteQuorum::All).unwrap_err();
    assert!(matches!(&failed, RequestError::Underreplicated { text } if text.contains("have 4 need 5")), "{failed}");
    assert!(client.receive().error().starts_with("NOQUORUM have 4 need 5"));
    let read = native.quorum_get(b"k", ReadOptions::default()).unwrap();
    assert_eq!((read.value.as_deref(), read.acks, read.maybe_stale), (Some(&b"kept"[..]), 3, false));
    let written = native.quorum_set(b"k", b"fast", WriteQuorum::Count(1)).unwrap();
    assert_eq!((written.state, written.index), (WriteState::Accepted, read.index.next()));
    assert!(native.quorum_get(b"k", ReadOptions::stale(ReadQuorum::Count(1))).unwrap().maybe_stale);
}

#[test]
fn a_local_write_does_not_wait_for_the_other_zone() {
    // The long lease keeps the leader from declaring the paused zone unreachable.
    let shape = five().fixed_lease("10 s").set_text("limits", "request_timeout", "60 s");
    let mut cluster = Cluster::launch(&shape, &[false; 5]);
    for (node, zone) in (1..).zip(["west", "west", "east", "east", "east"]) {
        cluster.node_mut(node).environment.push(("QUORATE_NODE__ZONE", zone.into()));
        cluster.node_mut(node).start();
    }
    let client = &mut until("every zone is registered", || {
        let mut client = Resp::try_connect(&cluster.resp(1))?;
        client.ask(&["HELLO", "3"]);
        matches!(ask(&mut client, "QUORUM.SET k v W EACH"), Reply::Map(_)).then_some(client)
    });
    expect(client, "QUORUM.SET k v W ALL", &write_reply("COMMITTED", 5));

    (3..=5).for_each(|node| cluster.node(node).pause());
    expect(client, "QUORUM.SET k local W LOCAL", &write_reply("ACCEPTED", 2));
    client.send(&["QUORUM.SET", "k", "each", "W", "EACH"]);
    cluster.node(3).resume();
    wait_for_change(&mut cluster.connect(1), "GET k", &Reply::bulk("each"));
    assert_eq!(cluster.status(1).groups[0].waiting, 1, "one copy is no majority of the east");
    cluster.node(4).resume();
    assert_eq!(json(&client.receive(), &["index", "us"]), write_reply("COMMITTED", 4));
    cluster.node(5).resume();
}

#[test]
fn groups_grow_and_shrink_under_load_and_a_restarted_node_learns_the_configuration() {
    let mut cluster = Cluster::start(&with_long_handovers(Shape::three()).partitions(4).joiners(2));
    let client = &mut connect(&cluster, 2);
    assert!(ask(client, "QUORUM CONFIG N 5 R 2 W 4").error().starts_with("UNAVAILABLE N is 5 but only 3 nodes"));
    expect(client, "QUORUM.SET k v", &write_reply("COMMITTED", 2));
    (4..=5).for_each(|node| cluster.node_mut(node).start());
    let (load, mut native) = (Load::start(cluster.client(1), 100), Client::connect(cluster.client(2)).unwrap());
    for (replicas, write_quorum) in [(5, 4), (3, 2)] {
        let config = QuorumConfig::new(replicas, 3, write_quorum).unwrap();
        until("the core accepts it", || native.set_quorum_config(config).ok());
        until("every group has it", || (native.quorum_config().unwrap().groups_pending == 0).then_some(()));
        assert!(cluster.status(2).groups.iter().all(|group| group.members.len() == replicas));
        until("the leader has it", || {
            (ask(client, "QUORUM.SET k v").number("acks") == write_quorum as i64).then_some(())
        });
        load.advance(500);
    }
    assert_eq!(load.stop().problems, [""; 0]);

    cluster.node_mut(3).kill();
    cluster.node_mut(3).start();
    until("the restarted node reports it", || {
        let mut client = Resp::try_connect(&cluster.resp(3))?;
        client.ask(&["HELLO", "3"]);
        let config = json(&ask(&mut client, "QUORUM CONFIG"), &[]);
        (config == r#"{"n":3,"r":3,"w":2,"stale":0,"groups_pending":0}"#).then_some(())
    });
    until("the value is read", || {
        (json(&ask(client, "QUORUM.GET k"), &["index", "repaired"]) == read_reply("v", 3, 0)).then_some(())
    });
}

#[test]
fn keys_that_wait_for_readers_or_a_database_are_never_merely_accepted() {
    let shape = with_sink(Shape::three(), "redb").set("reads", "any", r#"["score:*"]"#);
    let cluster = Cluster::start(&shape.set("sink", "group", r#"["order:*"]"#).set("sink", "sync", r#"["trade:*"]"#));
    let client = &mut connect(&cluster, 2);
    expect(client, "QUORUM.SET plain:1 v W 1", &write_reply("ACCEPTED", 1));
    for key in ["score:1", "order:1", "trade:1"] {
        expect(client, &format!("QUORUM.SET {key} one W 1"), &write_reply("COMMITTED", 2));
        expect(client, &format!("QUORUM.SET {key} all W ALL"), &write_reply("COMMITTED", 3));
        expect(client, &format!("QUORUM.GET {key}"), &read_reply("all", 2, 0));
    }

    let Reply::Bulk(session) = ask(client, "REQUEST.SESSION plain:1") else { panic!("a session") };
    for (before, later) in [("once", "first"), ("first", "second")] {
        ask(client, &format!("REQUEST.ID {}-1", String::from_utf8_lossy(&session)));
        expect(client, "QUORUM.SET plain:1 once W 1", &write_reply("COMMITTED", 2));
        assert_eq!(ask(client, &format!("GETSET plain:1 {later}")), Reply::bulk(before));
    }
    ask(client, "LEASE.GRANT job worker PX 60000");
    assert!(ask(client, "QUORUM.SET job x").is_error("LEASEREQUIRED"));
}

#[test]
fn bad_quorum_requests_get_an_error_and_have_no_effect() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let client = &mut connect(&cluster, 2);
    ask(client, "HSET hash field value");
    for (line, error) in [
        ("QUORUM.SET k v W 0", "ERR W is out of range; use 1 to 3"),
        ("QUORUM.SET k v W 4", "ERR W is out of range; use 1 to 3"),
        ("QUORUM.SET k v W 257", "ERR W is out of range; use 1 to 3"),
        ("QUORUM.SET k v W -1", "ERR W is out of range; use 1 to 3"),
        ("QUORUM.SET k v W LOCAL", "ERR node 1 has no zone; set node.zone"),
        ("QUORUM.SET k v W", "ERR syntax error; use QUORUM.SET key value [W"),
        ("QUORUM.SET k v W 1 W 1", "ERR syntax error"),
        ("QUORUM.SET k v STALE", "ERR syntax error"),
        ("QUORUM.GET k R 0 STALE", "ERR R is out of range; use 1 to 3"),
        ("QUORUM.GET k R 4", "ERR R is out of range; use 1 to 3"),
        ("QUORUM.GET k R LOCAL", "ERR syntax error; use QUORUM.GET key [R"),
        ("QUORUM.GET hash", "WRONGTYPE"),
        ("QUORUM CONFIG N 16 R 8 W 9", "ERR N is out of range; use 1 to 15"),
        ("QUORUM CONFIG N 3 R 4 W 2", "ERR R is out of range; use 1 to 3"),
        ("QUORUM CONFIG N 3 R 3 W 0 STALE", "ERR W is out of range; use 1 to 3"),
        ("QUORUM CONFIG N 3 W 2", "ERR syntax error; use QUORUM CONFIG"),
        ("CORE.SET quorate:quorum x", "ERR the key prefix quorate: is reserved"),
    ] {
        let reply = ask(client, line);
        assert!(reply.error().starts_with(error), "{line}: {reply:?}");
    }
    expect(client, "QUORUM.GET k", r#"{"value":null,"index":_,"acks":2,"maybe_stale":0,"repaired":_}"#);
    expect(client, "QUORUM CONFIG", r#"{"n":3,"r":2,"w":2,"stale":0,"groups_pending":0}"#);
    assert!(json(&ask(client, "QUORUM HELP"), &[]).contains("ADVISE"));
}
