//! With `sink.expire_rows`, an expiry ends the value of a key in `quorate.keys`.

use super::{Cluster, Database, Reply, Shape, ask, cache_of, flush, on_one_server, run, until, wait_for_reply};

#[test]
fn rows_expire_with_their_keys_on_request() {
    on_one_server(&[deadlines_outlive_copies]);
}

fn deadlines_outlive_copies(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::three()).set("sink", "expire_rows", "true"));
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
    wait_for_reply(client, "SET n:short 2 NX", &Reply::ok());

    // The key stays pinned, because the sink cannot store it.
    database.ask("BEGIN; LOCK quorate.keys IN SHARE MODE; PREPARE TRANSACTION 'held'");
    assert_eq!(ask(client, "SET n:kept 2 PX 50"), Reply::ok());
    until("it expires", || (run(client, "GET n:kept") == "nil").then_some(()));
    database.ask("COMMIT PREPARED 'held'");
    flush(client);
    assert_eq!(run(client, "GET n:kept"), "nil");
}
