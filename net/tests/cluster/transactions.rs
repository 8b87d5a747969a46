//! Transactions, conditional writes, decimal increments and deadlines over RESP.

use super::daemons::{Cluster, Shape, until};
use super::database::Database;
use super::resp::{Reply, Resp};
use super::sink::with_sink;

/// Shows a reply on one line; of an error, its code.
pub(crate) fn show(reply: &Reply) -> String {
    match reply {
        Reply::Word(word) => word.clone(),
        Reply::Error(text) => format!("-{}", text.split(' ').next().unwrap_or_default()),
        Reply::Int(number) => number.to_string(),
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Nil => "nil".into(),
        Reply::Array(members) | Reply::Push(members) => {
            format!("[{}]", members.iter().map(show).collect::<Vec<_>>().join(" "))
        }
        other => format!("{other:?}"),
    }
}

/// Pipelines commands that are separated by `; `, and shows all replies but `QUEUED`.
pub(crate) fn run(client: &mut Resp, script: &str) -> String {
    let replies = client.pipeline(script.split("; ").map(|line| line.split(' ').collect()));
    replies.iter().map(show).filter(|reply| reply != "QUEUED").collect::<Vec<_>>().join(" ")
}

#[track_caller]
pub(crate) fn check(client: &mut Resp, rows: &[(&str, &str)]) {
    for (script, expected) in rows {
        assert_eq!(run(client, script), *expected, "{script}");
    }
}

#[test]
fn a_transaction_runs_whole_or_not_at_all() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 1, 1]).partitions(4));
    for node in [1, 2] {
        let client = &mut cluster.connect(node);
        check(
            client,
            &[
                (
                    "SET s 10; MULTI; DECRBY s 3; GET s; PING; SETNX s 1; HGET s f; EXEC",
                    "OK OK [7 7 PONG 0 -WRONGTYPE]",
                ),
                ("MULTI; EXEC; MULTI; MGET s {s}none; TTL s; EXEC; EXEC; DISCARD", "OK [] OK [[7 nil] -1] -ERR -ERR"),
                ("MULTI; SET {s}t 1 EXAT 4000000000; EXPIRETIME {s}t; EXEC", "OK [OK 4000000000]"),
                ("MULTI; INCR s; DISCARD; MULTI; INCR s; RESET; GET s", "OK OK OK RESET 7"),
                ("MULTI; INCR s; INCR other; INCR s; EXEC", "OK -CROSSSLOT -EXECABORT"),
                ("WATCH other; MULTI; INCR s; EXEC", "OK OK -CROSSSLOT -EXECABORT"),
                ("WATCH s other; MULTI; INCR s; EXEC", "-CROSSSLOT OK -EXECABORT"),
                ("WATCH s; INCR s; DECR s; WATCH s; MULTI; INCR s; EXEC", "OK 8 7 OK OK nil"),
                ("WATCH s; SET s 7; UNWATCH; WATCH s; MULTI; GET s; EXEC", "OK OK OK OK OK [7]"),
                // One transaction that arrives in parts, then one that arrives whole.
                ("MULTI; DECR s; PING", "OK"),
                ("INCR s; EXEC; MULTI; ECHO a; GET s; EXEC", "[6 PONG 7] OK [a 7]"),
            ],
        );
        check(client, &[(&format!("MULTI; INCR s; {}EXEC", "HSCAN s 0; ".repeat(17)), "OK -ERR")]);
        let too_large = format!("SET s {}", "x".repeat(2 << 20));
        for refused in ["NOSUCH", "GET", "GEOADD s 1 1 m", "FLUSHALL", "HELLO 3", "INCRBY s x", &too_large] {
            check(client, &[(&format!("MULTI; INCR s; {refused}; INCR s; EXEC; GET s"), "OK -ERR -EXECABORT 7")]);
        }
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn transactions_and_conditional_writes_work_on_three_nodes() {
    // With one partition, log 0 has every write.
    let cluster = Cluster::start(&Shape::three().partitions(1));
    // First, because it reads the first page of the log.
    tracking_key_events_and_the_log_show_the_writes_of_a_transaction(&cluster);
    conditions_decimals_and_far_deadlines(&cluster);
    transactions_are_fenced_and_idempotent(&cluster);
}

fn conditions_decimals_and_far_deadlines(cluster: &Cluster) {
    check(
        &mut cluster.connect(2),
        &[
            ("SET q a IFEQ a; SET q a IFNE a; SET q b IFEQ x GET; SET q b IFEQ a EXAT 4000000000", "nil OK a OK"),
            ("EXPIRETIME q; SET q c IFEQ b NX; SET q c IFEQ b ACK ACCEPTED; DELEX q IFEQ", "4000000000 -ERR -ERR -ERR"),
            ("DELIFEQ q a; DELEX q IFNE b; DELEX q IFEQ b; INCR q; DELIFEQ q 1; INCR q; DELEX q", "0 0 1 1 1 1 1"),
            ("SET p 1.1; INCRBYFLOAT p 2.2; HSET h f 0.1; HINCRBYFLOAT h f 0.2", "OK 3.3 1 0.3"),
            ("DELIFEQ h 1; HSCAN h 0 NOVALUES; HSCAN h 0 NOVALUES MATCH x", "-WRONGTYPE [0 [f]] [0 []]"),
            ("EXPIREAT p 33177117420; EXPIRETIME p; PEXPIRETIME p", "1 33177117420 33177117420000"),
        ],
    );
    let ttl = run(&mut cluster.connect(2), "EXPIRE p 31536999999; TTL p");
    assert!(ttl.starts_with("1 31536999"), "{ttl}");
}

fn transactions_are_fenced_and_idempotent(cluster: &Cluster) {
    let client = &mut cluster.connect(2);
    let id = format!("REQUEST.ID {}-a", run(client, "REQUEST.SESSION n"));
    let [token, staging] = ["job A EX 600", "batch A EX 600 PREFIX"]
        .map(|lease| run(client, &format!("LEASE.GRANT {lease}")).split(' ').nth(1).expect("a token").to_owned());
    check(
        client,
        &[
            (&format!("{id}; MULTI; INCR n; EXPIRE n 600; EXEC"), "OK OK [1 1]"),
            (&format!("MULTI; {id}; INCR n; EXPIRE n 600; EXEC; GET n"), "OK [OK 1 1] 1"),
            ("REQUEST.ID ?; MULTI; INCR n; EXEC; GET n", "-ERR OK -ERR 1"),
            ("MULTI; INCR {job}a; EXEC; DELIFEQ {job}a 1", "OK -LEASEREQUIRED -LEASEREQUIRED"),
            ("MULTI; INCR {job}a; SET {job}b 1 FENCE 0-1; EXEC", "OK -FENCED"),
            (&format!("LEASE.USE job {token}; MULTI; INCR {{job}}a; EXEC"), "OK OK [1]"),
            (&format!("LEASE.USE batch {staging}; MULTI; INCR batch; EXEC"), "OK OK -ERR"),
            ("INCRBYFLOAT batch 1.1; INCRBYFLOAT batch 2.2; LEASE.RELEASE batch; GET batch", "2 3.3"),
        ],
    );
}

fn tracking_key_events_and_the_log_show_the_writes_of_a_transaction(cluster: &Cluster) {
    let [mut writer, mut listener, mut tracker] = [1, 2, 3].map(|node| cluster.connect(node));
    run(&mut listener, "SUBSCRIBE __keyspace@0__:k");
    run(&mut tracker, "HELLO 3; CLIENT TRACKING ON; MULTI; GET k; INCR {k}other; EXEC");
    check(&mut writer, &[("MULTI; SET k 1; DELIFEQ k 9; GET k; INCR k; EXEC", "OK [OK 0 1 2]")]);
    for event in ["set", "incrby"] {
        assert_eq!(show(&listener.receive()), format!("[message __keyspace@0__:k {event}]"));
    }
    assert_eq!(show(&tracker.receive()), "[invalidate [k]]");
    let entry = "kind transaction commands [SET k 1 DELEX k IFEQ 9 INCRBY k 1] lengths [3 4 3]";
    until("the log shows it", || run(&mut writer, "LOG READ 0 FROM 1").contains(entry).then_some(()));
    // What a transaction reads and then overwrites is stale at once.
    check(&mut tracker, &[("MULTI; GET k; INCR k; EXEC", "OK [2 3]")]);
    assert_eq!(show(&tracker.receive()), "[invalidate [k]]");
}

#[test]
fn a_sync_database_gets_or_refuses_a_transaction() {
    let Some(database) = Database::start() else { return };
    let shape = with_sink(Shape::three(), &database.address()).set("sink", "sync", r#"["s*"]"#);
    let cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(2);
    check(client, &[("WATCH s{t}a; MULTI; INCR s{t}a; INCRBYFLOAT s{t}b 0.1; EXEC", "OK OK [1 0.1]")]);
    assert_eq!(["s{t}a", "s{t}b"].map(|key| database.value(key).unwrap()), ["1", "0.1"]);
    database.ask("ALTER TABLE quorate.keys ADD CHECK (key <> 's{t}bad')");
    check(
        client,
        &[
            ("WATCH s{t}a; INCR s{t}a; MULTI; INCR s{t}a; EXEC", "OK 2 OK nil"),
            ("WATCH s{t}a; SET s{t}a 9 NX; MULTI; SET s{t}a 2; EXEC", "OK nil OK [OK]"),
            ("MULTI; INCR s{t}a; INCR {t}plain; EXEC", "OK -ERR"),
            ("WATCH {t}plain; MULTI; INCR s{t}a; EXEC", "OK OK -ERR"),
            ("MULTI; INCR s{t}a; INCR s{t}bad; EXEC; GET s{t}a", "OK -SINKREFUSED 2"),
        ],
    );
    until("the database agrees", || (database.value("s{t}a")? == "2").then_some(()));
}

#[test]
fn keys_that_expire_together_are_all_gone_at_once() {
    let cluster = Cluster::start(&Shape::three());
    let client = &mut cluster.connect(2);
    let sets: String = (0..5_000).map(|number| format!("SET {{t}}{number} 5 PX 1; ")).collect();
    assert!(run(client, &format!("MULTI; {sets}EXEC")).ends_with("OK]"));
    until("the first key expires", || (run(client, "GET {t}0") == "nil").then_some(()));
    check(client, &[("INCR {t}999; EXPIRE {t}998 100; GET {t}997; DBSIZE; KEYS *", "1 0 nil 1 [{t}999]")]);
}

#[test]
fn a_watch_aborts_only_if_its_key_changed_although_keys_are_deleted_and_leaders_move() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().core(&[1, 2, 3]));
    let (other, mut watchers) = (&mut cluster.connect(2), [1, 2, 1, 2].map(|node| cluster.connect(node)));
    for (number, watcher) in watchers.iter_mut().enumerate() {
        assert_eq!(run(watcher, &format!("WATCH {{t}}new{number}")), "OK");
    }
    let keys: Vec<String> = (0..4_000).map(|number| format!("{{t}}{number}")).collect();
    for keys in keys.chunks(200) {
        assert_eq!(run(other, &format!("MSET {} 1; DEL {}", keys.join(" 1 "), keys.join(" "))), "OK 200");
    }
    check(other, &[("DEL {t}new0; FLUSHALL; SET {t}new3 1; DEL {t}new3", "0 OK OK 1")]);
    check(&mut watchers[0], &[("SET {t}new0 1 XX; MULTI; SET {t}new0 1; EXEC", "nil OK [OK]")]);
    until("node 3 leads", || {
        run(other, "PARTITION MOVE 0 LEADER 3");
        (cluster.status(3).groups[0].leader == 3).then_some(())
    });
    check(&mut watchers[1], &[("MULTI; SET {t}new1 1; PUBLISH news 1; EXEC", "OK [OK 0]")]);
    cluster.node_mut(3).kill();
    for node in [1, 2] {
        until("another node leads", || (run(&mut cluster.connect(node), "SET k 1") == "OK").then_some(()));
    }
    check(&mut watchers[2], &[("MULTI; SET {t}new2 1; EXEC", "OK [OK]")]);
    check(&mut watchers[3], &[("MULTI; SET {t}new3 1; EXEC", "OK nil")]);
}

#[test]
fn every_end_of_a_watch_frees_its_memory() {
    // With one partition, the first group of each report holds the watches.
    let cluster = Cluster::start(&Shape::three().cpus(&[1, 2, 1]).partitions(1));
    let await_used = |what, is_used: bool| {
        until(what, || (1..=3).all(|node| (cluster.status(node).groups[0].bytes > 0) == is_used).then_some(()));
    };
    for node in [1, 2] {
        for end in [
            "UNWATCH",
            "RESET",
            "QUIT",
            "MULTI; DISCARD",
            "MULTI; EXEC",
            "MULTI; NONE; EXEC",
            "MULTI; PUBLISH a b; EXEC",
        ] {
            let client = &mut cluster.connect(node);
            check(client, &[("WATCH k {k}other; WATCH k", "OK OK")]);
            await_used("all replicas have the watches", true);
            run(client, end);
            await_used(end, false);
        }
    }
}
