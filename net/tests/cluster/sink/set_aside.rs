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
        a_full_copy_passes_a_locked_row_and_the_next_leader_rewrites_it,
        a_missing_field_gets_the_default,
        no_delete_cascades_to_a_row_that_is_set_aside,
        a_write_waits_for_its_own_row_only,
        a_script_without_effect_waits_for_its_locked_row,
        a_load_warns_of_keys_that_were_set_aside,
    ]);
}

fn store(client: &mut Resp, key: &str, value: &str) -> Reply {
    client.ask(&["SET", key, value, "ACK", "SINK"])
}

fn wait_until_set_aside(cluster: &Cluster, count: usize) {
    wait_for_state(cluster, &format!("{count} set aside"));
}

fn patient(database: &Database) -> Shape {
    alone(&database.address()).set("sink", "tables", MAPS).set_text("limits", "request_timeout", "60 s")
}

fn wait_until_stored(database: &Database) {
    until("nothing is set aside", || database.ask("TABLE quorate.set_aside").is_empty().then_some(()));
}

fn a_locked_or_altered_table_holds_up_no_other(database: &Database) {
    database.ask(TABLES);
    let shape = patient(database).set("sink", "sync", "['{t}a:0']");
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['{t}a:2*']"));
    let client = &mut cluster.connect(1);
    assert_eq!(store(client, "{t}b:1", "first"), Reply::ok());
    set(client, "{t}a:0", "first");
    let mut waiter = cluster.connect(1);
    for (fault, repair) in [
        ("BEGIN; LOCK a IN SHARE MODE; PREPARE TRANSACTION 'held'", UNLOCK),
        ("BEGIN; LOCK a; PREPARE TRANSACTION 'held'", UNLOCK),
        (LOCK_ROWS, UNLOCK),
        ("ALTER TABLE a RENAME v TO w", "ALTER TABLE a RENAME w TO v"),
        ("ALTER TABLE a RENAME TO c", "ALTER TABLE c RENAME TO a"),
    ] {
        database.ask(fault);
        waiter.send(&["SET", "{t}a:0", fault]);
        set(client, "{t}b:2", fault);
        (1..=30).for_each(|id| set(client, &format!("{{t}}a:{id}"), fault));
        assert_eq!(client.ask(&["DEL", "{t}b:2"]), Reply::Int(1));
        assert_eq!(store(client, "{t}b:1", fault), Reply::ok());
        assert_eq!(database.ask("SELECT v FROM b"), [[fault]]);
        database.ask(repair);
        assert_eq!(waiter.receive(), Reply::ok(), "{fault}");
        wait_until_stored(database);
        assert_eq!(database.ask("SELECT v, count(*) FROM a GROUP BY v"), [[fault, "31"]]);
    }
}

fn a_locked_row_is_shown_and_stored_after_a_failover(database: &Database) {
    database.ask(TABLES);
    let shape = three(database).set("sink", "tables", MAPS).set_text("limits", "request_timeout", "5 s");
    let mut cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "SET {t}a:1 old ACK SINK", &Reply::ok());
    database.ask(LOCK_ROWS);
    assert_ne!(store(client, "{t}a:1", "new"), Reply::ok());
    wait_for_reply(client, "SET {t}a:2 other ACK SINK", &Reply::ok());
    until("status shows it", || verb(&cluster, &["status"], 1).1.contains("set aside: 1").then_some(()));
    let overview = || get(&cluster.admin(1), "/console/overview.json").body;
    until("the console shows it", || overview().contains("set aside: 1").then_some(()));
    let leader = until("the metric shows it", || {
        ALL.into_iter().find(|node| scrape(&cluster.admin(*node))["quorate_sink_set_aside_rows"] > 0.0)
    });
    let metrics = scrape(&cluster.admin(leader));
    assert!(metrics.contains_key("quorate_sink_lag_seconds") && metrics.contains_key("quorate_sink_stuck"));
    cluster.kill_together(&[leader]);
    let client = &mut cluster.connect(leader % 3 + 1);
    until("another node writes", || (store(client, "{t}a:2", "other") == Reply::ok()).then_some(()));
    assert_ne!(client.ask(&["SET", "{t}a:1", "new", "NX", "ACK", "SINK"]), client.ask(&["GET", "{t}absent"]));
    database.ask(UNLOCK);
    wait_until_stored(database);
    assert_eq!(database.ask("SELECT v FROM a ORDER BY id"), [["new"], ["other"]]);
}

fn a_full_copy_passes_a_locked_row_and_the_next_leader_rewrites_it(database: &Database) {
    database.ask(TABLES);
    let mut cluster = Cluster::start(&three(database).set("sink", "tables", MAPS).set("balance", "auto", false));
    for key in ["{t}a:1", "{t}b:1"] {
        assert_eq!(store(&mut cluster.connect(1), key, "ours"), Reply::ok());
    }
    database.ask("UPDATE a SET v = 'theirs'; UPDATE b SET v = 'theirs'");
    database.ask(LOCK_ROWS);
    for node in ALL {
        assert!(matches!(cluster.connect(node).ask(&["SINK", "OVERWRITE"]), Reply::Int(_)));
    }
    until("the other table is rewritten", || (database.ask("SELECT v FROM b") == [["ours"]]).then_some(()));
    let leader = until("the row is set aside", || {
        ALL.into_iter().find(|node| scrape(&cluster.admin(*node))["quorate_sink_set_aside_rows"] > 0.0)
    });
    cluster.kill_together(&[leader]);
    database.ask(UNLOCK);
    wait_until_stored(database);
    assert_eq!(database.ask("SELECT v FROM a"), [["ours"]]);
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

fn a_write_waits_for_its_own_row_only(database: &Database) {
    database.ask(TABLES);
    let cluster = Cluster::start(&patient(database).set("sink", "sync", "['{t}b:2']"));
    let [mut client, mut group, mut sync] = [1; 3].map(|node| cluster.connect(node));
    for key in ["{t}a:1", "{t}b:1", "{t}b:2"] {
        assert_eq!(store(&mut client, key, "old"), Reply::ok());
    }
    database.ask("BEGIN; SELECT FROM a, b FOR UPDATE; PREPARE TRANSACTION 'held'");
    // This row stays blocked after the others are free.
    database.ask("CREATE FUNCTION broken() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN DELETE FROM absent; END'");
    database.ask("CREATE TRIGGER broken AFTER UPDATE ON a FOR EACH ROW EXECUTE FUNCTION broken()");
    set(&mut client, "{t}a:1", "new");
    sync.send(&["SET", "{t}b:2", "new"]);
    group.send(&["SET", "{t}b:1", "new", "ACK", "SINK"]);
    wait_until_set_aside(&cluster, 2);
    assert_eq!(store(&mut client, "{t}b:3", "new"), Reply::ok());
    database.ask(UNLOCK);
    assert_eq!([group.receive(), sync.receive()], [Reply::ok(), Reply::ok()]);
    assert_eq!(database.ask("SELECT DISTINCT a.v, b.v FROM a, b"), [["old", "new"]]);
}

fn a_script_without_effect_waits_for_its_locked_row(database: &Database) {
    database.ask(TABLES);
    let shape = alone(&database.address()).set("sink", "tables", MAPS).set_text("limits", "request_timeout", "5 s");
    let cluster = Cluster::start(&shape.set_text("sink", "mode", "group"));
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "SET {t}a:1 old", &Reply::ok());
    database.ask(LOCK_ROWS);
    client.send(&["SET", "{t}a:1", "new"]);
    wait_until_set_aside(&cluster, 1);
    let reply = cluster.connect(1).ask(&["EVAL", "return redis.call('SETNX', KEYS[1], 'new')", "1", "{t}a:1"]);
    database.ask(UNLOCK);
    assert!(reply.is_error("SINKUNAVAILABLE"), "{reply:?}");
    wait_until_stored(database);
}

fn no_delete_cascades_to_a_row_that_is_set_aside(database: &Database) {
    database.ask(
        "CREATE TABLE a (id integer PRIMARY KEY, v text);
        CREATE TABLE b (id integer PRIMARY KEY, v integer REFERENCES a ON DELETE CASCADE, note text)",
    );
    let cluster = Cluster::start(&patient(database).set_text("sink", "mode", "group"));
    let client = &mut cluster.connect(1);
    for key in ["{t}a:1", "{t}a:2", "{t}b:1"] {
        set(client, key, "1");
    }
    database.ask("UPDATE b SET note = 'kept'; ALTER TABLE b RENAME v TO w");
    client.send(&["SET", "{t}b:1", "2"]);
    wait_until_set_aside(&cluster, 1);
    let mut other = cluster.connect(1);
    other.send(&["DEL", "{t}a:1"]);
    wait_until_set_aside(&cluster, 2);
    assert_eq!(cluster.connect(1).ask(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "{t}a:2"]), Reply::bulk("1"));
    let script = "return redis.call('SET', KEYS[1], 'free')";
    assert_eq!(cluster.connect(1).ask(&["EVAL", script, "1", "{t}a:2"]), Reply::ok());
    database.ask("ALTER TABLE b RENAME w TO v");
    until("the parent is deleted", || (database.ask("SELECT id FROM a") == [["2"]]).then_some(()));
    assert_eq!(database.ask("SELECT v, note FROM b"), [["2", "kept"]]);
}

fn a_load_warns_of_keys_that_were_set_aside(database: &Database) {
    database.ask(TABLES);
    let mut old = Cluster::start(&patient(database));
    assert_eq!(store(&mut old.connect(1), "{t}a:1", "old"), Reply::ok());
    database.ask(LOCK_ROWS);
    set(&mut old.connect(1), "{t}a:1", "new");
    wait_until_set_aside(&old, 1);
    old.kill_together(&[1]);
    database.ask(UNLOCK);
    let (code, output) = load(&Cluster::start(&patient(database)), "60");
    assert!(code == 0 && output.contains("set aside"), "{output}");
}
