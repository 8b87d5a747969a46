//! Unless `sink.expire_rows` is off, an expiry ends the value of a key in `quorate.keys`.

use super::{
    Cluster, Database, Reply, Shape, ask, cache_of, flush, on_one_server, run, until, wait_for_change, wait_for_reply,
};
use crate::admin::wait_until_ready;
use crate::operator::retry_cli;
use crate::stopping::{start, terminate};

#[test]
fn rows_expire_with_their_keys() {
    on_one_server(&[
        deadlines_outlive_copies,
        deadlines_outlive_a_restart_and_expired_rows_are_purged,
        a_database_keeps_its_setting,
    ]);
}

fn deadlines_outlive_copies(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::three()));
    let client = &mut cluster.connect(2);
    assert_eq!(ask(client, "SET n:later 1 ACK SINK"), Reply::ok());
    run(client, "SET n:long 1 EX 9000; SET n:kept 1 EX 9000; SET n:short 1 PX 300; PEXPIRE user:1 1");
    flush(client);
    run(client, "EXPIRE n:later 9000; PERSIST n:kept; INCR n:long");
    flush(client);
    for line in ["TTL n:long", "TTL n:later"] {
        assert!(matches!(ask(client, line), Reply::Int(1..=9000)), "{line}");
    }
    assert_eq!(ask(client, "TTL n:kept"), Reply::Int(-1));
    assert_eq!(ask(client, "GET user:1"), Reply::bulk("name 1"), "a mapped row stays");
    wait_for_change(client, "SET n:short 2 NX", &Reply::ok());

    // The key stays pinned, because the sink cannot store it.
    database.ask("BEGIN; LOCK quorate.keys IN SHARE MODE; PREPARE TRANSACTION 'held'");
    assert_eq!(ask(client, "SET n:kept 2 PX 50"), Reply::ok());
    until("it expires", || (run(client, "GET n:kept") == "nil").then_some(()));
    database.ask("COMMIT PREPARED 'held'");
    flush(client);
    assert_eq!(run(client, "GET n:kept"), "nil");
}

fn deadlines_outlive_a_restart_and_expired_rows_are_purged(database: &Database) {
    let mut cluster = Cluster::start(&cache_of(database, Shape::one()));
    let client = &mut cluster.connect(1);
    assert_eq!(ask(client, "SET n:kept 1 ACK SINK"), Reply::ok());
    assert_eq!(run(client, "SET n:long 1 EX 9000; SET n:short 1 EX 9000"), "OK OK");
    flush(client);
    terminate(&mut cluster, &[1]);
    database.ask("UPDATE quorate.keys SET ends_at = now() - interval '1 h' WHERE key = 'n:short'");
    start(&mut cluster, &[1]);
    wait_until_ready(&cluster, 1);
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "GET n:long", &Reply::bulk("1"));
    assert!(matches!(ask(client, "TTL n:long"), Reply::Int(1..=9000)));
    wait_for_reply(client, "GET n:short", &Reply::Nil);
    let keys = "SELECT key FROM quorate.keys ORDER BY key";
    until("the row is purged", || (database.ask(keys) == [["n:kept"], ["n:long"]]).then_some(()));
}

fn a_database_keeps_its_setting(database: &Database) {
    let shape = cache_of(database, Shape::one());
    let expire = |cluster: Cluster, ttl: i64| {
        retry_cli(&cluster, 1, "sink load");
        let client = &mut cluster.connect(1);
        assert_eq!(ask(client, "SET n:1 ann PX 1"), Reply::ok());
        flush(client);
        wait_for_change(client, "TTL n:1", &Reply::Int(ttl));
    };
    expire(Cluster::start(&shape), -2);
    expire(Cluster::start(&shape), -2);
    expire(Cluster::start(&shape.clone().set("sink", "expire_rows", false)), -1);
    expire(Cluster::start(&shape), -1);
}
