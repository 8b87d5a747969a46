//! A row that is locked, forbidden or altered holds up no other, and is stored later.

use super::*;
use crate::admin::{get, scrape};
use crate::membership::verb;

const TABLES: &str = "CREATE TABLE a (id integer PRIMARY KEY, v text); CREATE TABLE b (LIKE a INCLUDING ALL)";
const MAPS: &str = "['{t}a:<id> -> a(id, v)', '{t}b:<id> -> b(id, v)']";
const LOCK_ROWS: &str = "BEGIN; SELECT FROM a FOR UPDATE; PREPARE TRANSACTION 'held'";
const UNLOCK: &str = "COMMIT PREPARED 'held'";

#[test]
fn a_table_has_other_users() {
    on_one_server(&[
        a_locked_or_altered_table_holds_up_no_other,
        a_locked_row_is_shown_and_stored_after_a_failover,
        a_missing_field_gets_the_default,
        no_delete_cascades_to_a_row_that_is_set_aside,
        a_sync_write_waits_for_locks_while_another_row_is_set_aside,
    ]);
}

fn store(client: &mut Resp, key: &str, value: &str) -> Reply {
    client.ask(&["SET", key, value, "ACK", "SINK"])
}

fn wait_until_stored(database: &Database) {
    until("nothing is set aside", || database.ask("TABLE quorate.set_aside").is_empty().then_some(()));
}

fn a_locked_or_altered_table_holds_up_no_other(database: &Database) {
    database.ask(TABLES);
    let shape = alone(&database.address()).set("sink", "tables", MAPS).set("sink", "sync", "['{t}a:0']");
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['{t}a:2*']"));
    let client = &mut cluster.connect(1);
    assert_eq!(store(client, "{t}b:1", "first"), Reply::ok());
    set(client, "{t}a:0", "first");
    for (fault, repair) in [
        ("BEGIN; LOCK a IN SHARE MODE; PREPARE TRANSACTION 'held'", UNLOCK),
        ("BEGIN; LOCK a; PREPARE TRANSACTION 'held'", UNLOCK),
        (LOCK_ROWS, UNLOCK),
        ("ALTER TABLE a RENAME v TO w", "ALTER TABLE a RENAME w TO v"),
        ("ALTER TABLE a RENAME TO c", "ALTER TABLE c RENAME TO a"),
    ] {
        database.ask(fault);
        set(client, "{t}b:2", fault);
        (1..=30).for_each(|id| set(client, &format!("{{t}}a:{id}"), fault));
        assert_eq!(client.ask(&["DEL", "{t}b:2"]), Reply::Int(1));
        assert_eq!(store(client, "{t}b:1", fault), Reply::ok());
        assert_eq!(database.ask("SELECT v FROM b"), [[fault]]);
        assert!(client.ask(&["SET", "{t}a:0", fault]).is_error("SINKREFUSED"), "{fault}");
        database.ask(repair);
        wait_until_stored(database);
        assert_eq!(database.ask("SELECT v, count(*) FROM a GROUP BY v ORDER BY 2"), [["first", "1"], [fault, "30"]]);
    }
}

fn a_locked_row_is_shown_and_stored_after_a_failover(database: &Database) {
    database.ask(TABLES);
    let mut cluster = Cluster::start(&three(database).set("sink", "tables", MAPS));
    let client = &mut cluster.connect(1);
    assert_eq!(store(client, "{t}a:1", "old"), Reply::ok());
    database.ask(LOCK_ROWS);
    assert!(store(client, "{t}a:1", "new").error().contains("set aside"));
    assert_eq!(store(client, "{t}a:2", "other"), Reply::ok());
    until("status shows it", || verb(&cluster, &["status"], 1).1.contains("set aside: 1").then_some(()));
    let overview = || get(&cluster.admin(1), "/console/overview.json").body;
    until("the console shows it", || overview().contains("set aside: 1").then_some(()));
    let leader = until("the metric shows it", || {
        ALL.into_iter().find(|node| scrape(&cluster.admin(*node))["quorate_sink_set_aside_rows"] > 0.0)
    });
    let metrics = scrape(&cluster.admin(leader));
    assert!(metrics.contains_key("quorate_sink_lag_seconds") && metrics.contains_key("quorate_sink_stuck"));
    kill(&mut cluster, &[leader]);
    database.ask(UNLOCK);
    wait_until_stored(database);
    assert_eq!(database.ask("SELECT v FROM a ORDER BY id"), [["new"], ["other"]]);
}

fn a_missing_field_gets_the_default(database: &Database) {
    database.ask(
        "CREATE TABLE a (id integer PRIMARY KEY, v text, at timestamptz NOT NULL DEFAULT now(), tags jsonb DEFAULT '[]')",
    );
    let shape = alone(&database.address()).set("sink", "tables", "['a:<id> -> a(id, v, at, tags)']");
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['a:2']").set_text("sink", "mode", "group"));
    let client = &mut cluster.connect(1);
    for (key, default) in [("a:1", "[1]"), ("a:2", "[2]")] {
        database.ask(&format!("TRUNCATE a; ALTER TABLE a ALTER tags SET DEFAULT '{default}'"));
        assert_eq!(client.ask(&["HSET", key, "v", "1"]), Reply::Int(1));
        assert_eq!(database.ask("SELECT tags FROM a"), [[default]]);
        let created = database.ask("SELECT at FROM a");
        assert_eq!(client.ask(&["HSET", key, "tags", "{}"]), Reply::Int(1));
        assert_eq!(client.ask(&["HDEL", key, "tags"]), Reply::Int(1));
        assert_eq!(database.ask("SELECT at FROM a WHERE tags IS NULL"), created);
    }
}

fn a_sync_write_waits_for_locks_while_another_row_is_set_aside(database: &Database) {
    database.ask(TABLES);
    // Stands for a lock that outlasts the short wait.
    database.ask("ALTER TABLE b ADD CHECK (current_setting('lock_timeout') <> '20ms')");
    let shape = alone(&database.address()).set("sink", "tables", MAPS).set("sink", "sync", "['{t}b:*']");
    let cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(1);
    assert_eq!(store(client, "{t}a:1", "old"), Reply::ok());
    database.ask(LOCK_ROWS);
    assert!(store(client, "{t}a:1", "new").error().contains("set aside"));
    set(client, "{t}b:1", "stored");
    database.ask(UNLOCK);
}

fn no_delete_cascades_to_a_row_that_is_set_aside(database: &Database) {
    database.ask(
        "CREATE TABLE a (id integer PRIMARY KEY, v text);
        CREATE TABLE b (id integer PRIMARY KEY, v integer REFERENCES a ON DELETE CASCADE, note text)",
    );
    let cluster =
        Cluster::start(&alone(&database.address()).set("sink", "tables", MAPS).set_text("sink", "mode", "group"));
    let client = &mut cluster.connect(1);
    for key in ["{t}a:1", "{t}a:2", "{t}b:1"] {
        set(client, key, "1");
    }
    database.ask("UPDATE b SET note = 'kept'; ALTER TABLE b RENAME v TO w");
    assert!(client.ask(&["SET", "{t}b:1", "2"]).error().contains("set aside"));
    assert!(client.ask(&["DEL", "{t}a:1"]).error().contains("set aside"));
    database.ask("ALTER TABLE b RENAME w TO v");
    until("the parent is deleted", || (database.ask("SELECT id FROM a") == [["2"]]).then_some(()));
    assert_eq!(database.ask("SELECT v, note FROM b"), [["2", "kept"]]);
}
