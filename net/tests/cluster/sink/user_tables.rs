//! Mapped tables stay as their owner wants them, through stray clusters, changes of the schema, triggers and row security.

use super::*;
use crate::stopping::ask;
use crate::transactions;

const TABLES: [&str; 2] = ["cached", "mirrored"];

#[test]
fn only_the_owner_and_its_commands_change_tables() {
    on_one_server(&[
        a_stray_cluster_runs_no_ddl,
        dropped_triggers_are_back_before_the_next_write,
        a_command_without_effect_writes_nothing,
        a_write_names_only_its_columns,
        only_a_new_map_or_an_overwrite_stores_unchanged_keys,
        a_refused_row_keeps_its_unstored_columns_through_a_restart,
        the_write_sets_of_unpinned_keys_are_deleted,
    ]);
}

#[test]
fn ordinary_schemas_work() {
    on_one_server(&[
        a_column_may_change_its_type_under_a_running_node,
        a_migration_of_one_column_refuses_no_write_to_another,
        a_trigger_may_skip_a_redundant_update,
        a_write_that_row_security_skips_is_refused,
    ]);
}

#[test]
fn the_deletes_of_a_batch_spare_the_rows_that_it_writes() {
    on_one_server(&[
        moves_and_renames_share_a_batch,
        a_delete_waits_for_a_refused_move,
        a_delete_waits_for_a_move_that_the_node_refuses,
        a_delete_does_not_wait_for_a_refused_proposal,
        a_row_survives_a_rename_to_another_of_its_keys,
        a_renamed_row_waits_for_its_delete,
    ]);
}

/// Creates a read-through and a mirrored table with these text columns, and returns a node that writes them in `sync` mode.
fn mapped(database: &Database, columns: &[&str]) -> Shape {
    in_both(database, &format!("CREATE TABLE @ (id integer PRIMARY KEY, {} text)", columns.join(" text, ")));
    let maps = TABLES.map(|table| format!("{table}:<id> -> {table}(id, {})", columns.join(", ")));
    let shape = alone(&database.address()).set("sink", "tables", format!("{maps:?}"));
    shape.set("sink", "read_through", "['cached:*']").set("sink", "sync", "['cached:*', 'mirrored:*']")
}

/// Runs statements for each table, whose name replaces `@`.
fn in_both(database: &Database, sql: &str) -> Vec<Vec<String>> {
    database.ask(&TABLES.map(|table| sql.replace('@', table)).join("; "))
}

/// The same for a command.
#[track_caller]
fn assert_both(cluster: &Cluster, line: &str, expected: &Reply) {
    for table in TABLES {
        assert_eq!(ask(cluster, 1, &line.replace('@', table)), *expected, "{table}: {line}");
    }
}

fn catch_up(cluster: &Cluster) {
    // One key for each half of the slots.
    for line in ["SET {a} 1 ACK SINK", "SET {b} 1 ACK SINK"] {
        assert_eq!(ask(cluster, 1, line), Reply::ok());
    }
}

fn stock(database: &Database) -> Cluster {
    database.ask("CREATE TABLE stock (id integer PRIMARY KEY, count integer CHECK (count >= 0))");
    let shape = alone(&database.address()).set("sink", "tables", "['stock:<id> -> stock(id, count)']");
    let owner = Cluster::start(&shape.set_text("sink", "mode", "sync"));
    assert_eq!(ask(&owner, 1, "SET stock:1 1"), Reply::ok());
    owner
}

fn a_stray_cluster_runs_no_ddl(database: &Database) {
    let owner = stock(database);
    database.ask(
        "CREATE TABLE ddl (tag text);
        CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO ddl VALUES (tg_tag); END $$;
        CREATE EVENT TRIGGER note ON ddl_command_start EXECUTE FUNCTION note()",
    );
    // Most of its partitions have neither rows nor records of the owner.
    for shape in [alone(&database.address()), alone(&database.address()).set("sink", "read_through", "['n:*']")] {
        let stray = Cluster::start(&shape.partitions(4));
        wait_for_state(&stray, "sink load");
        until("all have claimed", || (database.ask("TABLE quorate.groups").len() == 4).then_some(()));
    }
    assert_eq!(database.ask("SELECT count(*) FROM ddl; DROP EVENT TRIGGER note"), [["0"]]);
    assert!(ask(&owner, 1, "SET stock:1 -1").is_error("SINKREFUSED"));
}

/// A stray cluster of an earlier release does this.
fn dropped_triggers_are_back_before_the_next_write(database: &Database) {
    let owner = stock(database);
    database.ask("DROP FUNCTION quorate.map_0, quorate.map_0_delete CASCADE; DELETE FROM quorate.maps");
    assert!(ask(&owner, 1, "SET stock:1 -1").is_error("SINKREFUSED"));
    assert_eq!(ask(&owner, 1, "SET stock:1 2"), Reply::ok());
    assert_eq!(database.ask("TABLE stock"), [["1", "2"]]);
}

fn a_command_without_effect_writes_nothing(database: &Database) {
    let cluster = Cluster::start(&mapped(database, &["body"]));
    ["SET @:1 old", "SET @:2 old"].iter().for_each(|line| assert_both(&cluster, line, &Reply::ok()));
    in_both(database, "UPDATE @ SET body = 'sql'; DELETE FROM @ WHERE id = 2; ALTER TABLE @ ADD CHECK (body <> 'bad')");
    for key in ["cached:1", "cached:2", "mirrored:1", "mirrored:2"] {
        for line in
            ["EXPIRE @ 9999", "GETEX @ PERSIST", "SET @ x NX", "DELIFEQ @ x", "INCR @", "SET @ bad", "SINK RETRY"]
        {
            ask(&cluster, 1, &line.replace('@', key));
            catch_up(&cluster);
            assert_eq!(in_both(database, "TABLE @"), [["1", "sql"]; 2], "{key}: {line}");
        }
    }
    assert_eq!(ask(&cluster, 1, "SET cached:1 old"), Reply::ok());
    assert_eq!(database.ask("TABLE cached"), [["1", "old"]], "a write counts although the copy had its value");
}

fn a_write_names_only_its_columns(database: &Database) {
    let cluster = Cluster::start(&mapped(database, &["name", "city"]).set("sink", "sync", "['none']"));
    database.ask("CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'veto'; END $$");
    in_both(
        database,
        "INSERT INTO @ VALUES (1, '0', 'Ulm'); CREATE TRIGGER veto AFTER UPDATE OF city ON @ EXECUTE FUNCTION veto()",
    );
    assert_both(&cluster, "HINCRBYFLOAT @:1 name 1.5", &Reply::bulk("1.5"));
    catch_up(&cluster);
    assert_eq!(in_both(database, "TABLE @"), [["1", "1.5", "Ulm"]; 2]);
    assert_both(&cluster, "EVAL return(redis.call('HSET',KEYS[1],'name','Ann')) 1 @:1", &Reply::Int(0));
    catch_up(&cluster);
    assert_eq!(in_both(database, "TABLE @"), [["1", "Ann", "Ulm"]; 2]);
    database.ask("DROP TRIGGER veto ON cached");
    assert_eq!(ask(&cluster, 1, "HSET cached:2 name Bob"), Reply::Int(1));
    catch_up(&cluster);
    // As if the key had been mirrored before.
    database.ask(
        r#"INSERT INTO quorate.keys (key, fields, slot, history, loss_gen, at)
        SELECT 'cached:2', '{"name": "Bob"}', slot, history, loss_gen, at FROM quorate.keys LIMIT 1"#,
    );
    database.ask("UPDATE cached SET city = 'Rome'");
    assert_eq!(ask(&cluster, 1, "HDEL cached:1 name city"), Reply::Int(2));
    assert_eq!(ask(&cluster, 1, "HDEL cached:2 name"), Reply::Int(1));
    catch_up(&cluster);
    assert_eq!(database.ask("TABLE cached"), [["2", "(null)", "Rome"]], "only the copy has lost its last field");
}

fn only_a_new_map_or_an_overwrite_stores_unchanged_keys(database: &Database) {
    let mut cluster = Cluster::start(&mapped(database, &["body"]).set("sink", "sync", "['none']"));
    assert_both(&cluster, "SET @:1 old", &Reply::ok());
    assert_eq!(ask(&cluster, 1, "SET late:1 old ACK SINK"), Reply::ok());
    crate::operator::retry_cli(&cluster, 1, "partition split 0 --wait");
    catch_up(&cluster);
    in_both(database, "UPDATE @ SET body = 'sql'");
    database.ask("CREATE TABLE late (id integer PRIMARY KEY, body text CONSTRAINT never CHECK (false))");
    terminate(&mut cluster, &[1]);
    let file = cluster.folder().join("node-1.toml");
    let config = std::fs::read_to_string(&file).expect("it was written");
    std::fs::write(&file, config.replace("tables = [", "tables = ['late:<id> -> late(id, body)', ")).expect("our file");
    database.ask("ALTER TABLE quorate.keys ADD CONSTRAINT never CHECK (key <> 'mirrored:1') NOT VALID");
    // The full copy is interrupted, and then finds a key that is pinned but not written.
    database.ask(
        "CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
            AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN NEW; END';
        CREATE TRIGGER stall BEFORE UPDATE ON quorate.keys FOR EACH ROW EXECUTE FUNCTION stall()",
    );
    database.ask("BEGIN; SELECT pg_advisory_xact_lock(7); PREPARE TRANSACTION 'held'");
    start(&mut cluster, &[1]);
    until("the copy waits", || (!database.ask("SELECT pid FROM pg_locks WHERE NOT granted").is_empty()).then_some(()));
    assert_eq!(ask(&cluster, 1, "EXPIRE cached:1 9999"), Reply::Int(1));
    database.ask(RECONNECT);
    database.ask("COMMIT PREPARED 'held'");
    catch_up(&cluster);
    database.ask("ALTER TABLE late DROP CONSTRAINT never");
    until("the refused row fills the new table", || {
        ask(&cluster, 1, "SINK RETRY");
        (database.ask("TABLE late") == [["1", "old"]]).then_some(())
    });
    // The other refused row is stored by a connection that has made no full copy.
    database.ask(RECONNECT);
    database.ask("ALTER TABLE quorate.keys DROP CONSTRAINT never");
    assert_eq!(ask(&cluster, 1, "EXPIRE mirrored:1 9999"), Reply::Int(1));
    let stored = "SELECT key FROM quorate.keys WHERE key = 'mirrored:1' AND ends_at IS NOT NULL";
    until("it is stored", || database.ask(stored).pop());
    assert_eq!(in_both(database, "TABLE @"), [["1", "sql"]; 2]);
    ask(&cluster, 1, "SINK OVERWRITE");
    until("the mirror is repaired", || (database.ask("TABLE mirrored") == [["1", "old"]]).then_some(()));
    catch_up(&cluster);
    assert_eq!(database.ask("TABLE cached"), [["1", "sql"]]);
}

fn a_refused_row_keeps_its_unstored_columns_through_a_restart(database: &Database) {
    let mut cluster = Cluster::start(&mapped(database, &["name", "city"]).set("sink", "sync", "['none']"));
    database
        .ask("INSERT INTO cached VALUES (1, 'Ann', 'Ulm'); ALTER TABLE cached ADD CONSTRAINT ann CHECK (name = 'Ann')");
    assert_eq!(ask(&cluster, 1, "HSET cached:1 name Bob"), Reply::Int(0));
    catch_up(&cluster);
    terminate(&mut cluster, &[1]);
    database.ask("ALTER TABLE cached DROP CONSTRAINT ann; UPDATE cached SET city = 'Rome'");
    start(&mut cluster, &[1]);
    catch_up(&cluster);
    assert_eq!(database.ask("TABLE cached"), [["1", "Bob", "Rome"]]);
}

fn the_write_sets_of_unpinned_keys_are_deleted(database: &Database) {
    let cluster = Cluster::start(&alone(&database.address()).set("sink", "read_through", "['key:*']"));
    let mut client = cluster.connect(1);
    for _ in 0..3 {
        fill(&mut client, 300);
        wait_for_reply(&mut client, "FLUSHALL", &Reply::ok());
    }
    assert!((1..=300).contains(&database.ask("TABLE quorate.write_sets").len()));
}

fn a_column_may_change_its_type_under_a_running_node(database: &Database) {
    let cluster = Cluster::start(&mapped(database, &["body"]));
    let reload = || {
        assert_eq!(ask(&cluster, 1, "CACHE.EVICT cached:1"), Reply::Int(1));
        ask(&cluster, 1, "GET cached:1")
    };
    database.ask("CREATE DOMAIN blob AS bytea");
    for (change, written, printed) in [
        ("text", "1", "1"),
        ("jsonb USING body::jsonb", r#"{"a":2}"#, r#"{"a": 2}"#),
        ("text", "{no", "{no"),
        ("blob USING body::bytea", r"\x41", r"\x5c783431"),
    ] {
        in_both(database, &format!("ALTER TABLE @ ALTER body TYPE {change}"));
        assert_both(&cluster, &format!("SET @:1 {written}"), &Reply::ok());
        assert_eq!(in_both(database, "SELECT body FROM @"), [[printed]; 2]);
        assert_eq!(reload(), Reply::bulk(if change.starts_with("blob") { written } else { printed }));
    }
}

fn a_migration_of_one_column_refuses_no_write_to_another(database: &Database) {
    let shape = mapped(database, &["name", "tier", "age", "tags"]);
    database.ask("CREATE TYPE tier AS ENUM ('gold')");
    in_both(database, "ALTER TABLE @ ALTER tier TYPE tier USING tier::tier");
    let cluster = Cluster::start(&shape);
    assert_both(&cluster, "HSET @:1 name ann tier gold age old tags a,b", &Reply::Int(4));
    database.ask("ALTER TYPE tier RENAME VALUE 'gold' TO 'top'");
    in_both(database, "ALTER TABLE @ ALTER age TYPE integer USING 90, ALTER tags TYPE jsonb USING '[1]'");
    assert_both(&cluster, "HSET @:1 name bo", &Reply::Int(0));
    assert_eq!(in_both(database, "TABLE @"), [["1", "bo", "top", "90", "[1]"]; 2]);
    for key in ["cached:1", "mirrored:1"] {
        assert!(ask(&cluster, 1, &format!("HSET {key} age young")).is_error("SINKREFUSED"));
    }
    assert_both(&cluster, "HDEL @:1 name", &Reply::Int(1));
    assert_eq!(in_both(database, "TABLE @"), [["1", "(null)", "top", "90", "[1]"]; 2]);
}

fn a_trigger_may_skip_a_redundant_update(database: &Database) {
    let cluster = Cluster::start(&mapped(database, &["body"]));
    in_both(
        database,
        "INSERT INTO @ VALUES (1, 'same');
        CREATE TRIGGER skip BEFORE UPDATE ON @ FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    );
    for value in ["same", "same", "other"] {
        assert_both(&cluster, &format!("SET @:1 {value}"), &Reply::ok());
        assert_eq!(in_both(database, "SELECT body FROM @"), [[value]; 2]);
    }
}

fn a_write_that_row_security_skips_is_refused(database: &Database) {
    let shape = mapped(database, &["body"]);
    database.ask("CREATE ROLE limited LOGIN; CREATE SCHEMA quorate AUTHORIZATION limited; GRANT USAGE ON SCHEMA public TO limited");
    in_both(
        database,
        "GRANT ALL ON @ TO limited; ALTER TABLE @ ENABLE ROW LEVEL SECURITY; CREATE POLICY open ON @ USING (id = 2);
        CREATE POLICY reads ON @ FOR SELECT USING (true); CREATE POLICY inserts ON @ FOR INSERT WITH CHECK (true)",
    );
    let cluster =
        Cluster::start(&shape.set_text("sink", "database", &database.address().replace("prices@", "limited@")));
    ["SET @:1 kept", "SET @:2 deleted"].iter().for_each(|line| assert_both(&cluster, line, &Reply::ok()));
    for line in ["DEL cached:1", "DEL mirrored:1", "SET cached:1 new", "SET mirrored:1 new"] {
        let reply = ask(&cluster, 1, line);
        assert!(reply.is_error("SINKREFUSED") && reply.error().contains("security"), "{line}: {reply:?}");
    }
    assert_both(&cluster, "GET @:1", &Reply::bulk("kept"));
    assert_both(&cluster, "DEL @:2", &Reply::Int(1));
    assert_eq!(in_both(database, "TABLE @"), [["1", "kept"]; 2]);
}

/// Starts a node with trees in both tables. Row 1 is the parent of 2, 2 of 3, 4 of 5, and 5 of 6.
fn trees(database: &Database, mode: &str) -> Cluster {
    in_both(
        database,
        "CREATE TABLE @ (id integer PRIMARY KEY, name text UNIQUE, parent integer REFERENCES @ ON DELETE CASCADE, note text);
        INSERT INTO @ SELECT n, n, CASE WHEN n IN (2, 3, 5, 6) THEN n - 1 END, 'kept' FROM generate_series(0, 7) AS n",
    );
    let maps = TABLES.map(|table| format!("{{{table}}}:<id> -> {table}(id, name, parent) owned"));
    let shape = alone(&database.address()).set("sink", "tables", format!("{maps:?}"));
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['{cached}:*']").set_text("sink", "mode", mode));
    catch_up(&cluster);
    in_one_batch(&cluster, &Vec::from_iter((0..8).map(|id| format!("HSET {{@}}:{id} name {id}"))).join("; "));
    cluster
}

/// Runs a transaction for each table, and waits for the database.
fn in_one_batch(cluster: &Cluster, commands: &str) {
    for table in TABLES {
        let reply = transactions::run(&mut cluster.connect(1), &format!("MULTI; {commands}; EXEC").replace('@', table));
        assert!(reply.starts_with("OK [") && !reply.contains('-'), "{table}: {commands}: {reply}");
    }
    catch_up(cluster);
}

/// Expects each row as `id>parent`, with a `!` if its unmapped column is empty.
#[track_caller]
fn assert_trees(database: &Database, expected: &str) {
    let rows =
        "SELECT string_agg(concat(id, '>' || parent, CASE WHEN note IS NULL THEN '!' END), ' ' ORDER BY id) FROM @";
    assert_eq!(in_both(database, rows), [[expected]; 2]);
}

fn moves_and_renames_share_a_batch(database: &Database) {
    for mode in ["behind", "group", "sync"] {
        reset(database);
        let cluster = trees(database, mode);
        for (commands, expected) in [
            ("HSET {@}:2 parent 0; DEL {@}:1", "0 2>0 3>2 4 5>4 6>5 7"),
            ("DEL {@}:7; HSET {@}:8 name 7", "0 2>0 3>2 4 5>4 6>5 8!"),
            // Each command needs the one before it.
            ("DEL {@}:8; HSET {@}:9 name 7; HSET {@}:5 parent 9; DEL {@}:4", "0 2>0 3>2 5>9 6>5 9!"),
            // A row that stays with its parent is deleted with it.
            ("HSET {@}:2 name x; HSET {@}:3 parent 9; DEL {@}:0", "3>9 5>9 6>5 9!"),
        ] {
            in_one_batch(&cluster, commands);
            assert_trees(database, expected);
        }
        assert_eq!(status(&cluster, 1, "refused"), Reply::Int(0));
    }
}

fn a_delete_waits_for_a_refused_move(database: &Database) {
    let cluster = trees(database, "behind");
    in_one_batch(&cluster, "HSET {@}:2 parent 8; DEL {@}:1");
    assert_trees(database, "0 1 2>1 3>2 4 5>4 6>5 7");
    in_both(database, "INSERT INTO @ VALUES (8)");
    until("the delete is stored", || {
        ask(&cluster, 1, "SINK RETRY");
        in_both(database, "SELECT id FROM @ WHERE id = 1").is_empty().then_some(())
    });
    assert_trees(database, "0 2>8 3>2 4 5>4 6>5 7 8!");
}

fn a_delete_waits_for_a_move_that_the_node_refuses(database: &Database) {
    let cluster = trees(database, "behind");
    in_one_batch(&cluster, "HSET {@}:2 parent 0 name a\0b; DEL {@}:1");
    assert_trees(database, "0 1 2>1 3>2 4 5>4 6>5 7");
}

fn a_delete_does_not_wait_for_a_refused_proposal(database: &Database) {
    let cluster = trees(database, "sync");
    ask(&cluster, 1, "SINK PAUSE");
    let (mut mover, mut deleter) = (cluster.connect(1), cluster.connect(1));
    mover.send(&["HSET", "{mirrored}:2", "parent", "8"]);
    deleter.send(&["DEL", "{mirrored}:1"]);
    until("both are proposed", || matches!(status(&cluster, 1, "waiting"), Reply::Int(2..)).then_some(()));
    ask(&cluster, 1, "SINK RESUME");
    until("the delete is stored", || database.ask("SELECT id FROM mirrored WHERE id = 1").is_empty().then_some(()));
}

fn a_row_survives_a_rename_to_another_of_its_keys(database: &Database) {
    database.ask("CREATE TABLE jobs (id integer PRIMARY KEY, parent integer REFERENCES jobs ON DELETE CASCADE)");
    let maps = "['{j}a:<id> -> jobs(id, parent)', '{j}b:<id> -> jobs(id, parent)']";
    let cluster = Cluster::start(&alone(&database.address()).set("sink", "tables", maps));
    assert_eq!(ask(&cluster, 1, "SET {j}a:1 1 ACK SINK"), Reply::ok());
    // The refused row makes the node write the others one by one.
    for commands in ["RENAME {j}a:1 {j}b:1", "SET {j}a:1 1; SET {j}a:bad 1; DEL {j}b:1"] {
        let reply = transactions::run(&mut cluster.connect(1), &format!("MULTI; {commands}; EXEC"));
        assert!(reply.starts_with("OK [OK"), "{reply}");
        catch_up(&cluster);
        assert_eq!(database.ask("TABLE jobs"), [["1", "1"]], "{commands}");
    }
}

fn a_renamed_row_waits_for_its_delete(database: &Database) {
    in_both(
        database,
        "CREATE TABLE @ (id integer PRIMARY KEY, parent integer REFERENCES @ ON DELETE CASCADE, note text);
        INSERT INTO @ VALUES (0, NULL, 'kept'), (1, 0, 'kept'), (2, 1, 'kept')",
    );
    let maps = "'{@}a:<id> -> @(id, parent) owned', '{@}b:<id> -> public.@(id, parent) owned'";
    let maps = TABLES.map(|table| maps.replace('@', table)).join(", ");
    let shape = alone(&database.address()).set("sink", "tables", format!("[{maps}]"));
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['{cached}*']"));
    catch_up(&cluster);
    in_one_batch(&cluster, "SET {@}a:1 0");
    // The delete of row 1 waits for the move, and that for the new parent, which comes later.
    in_one_batch(&cluster, "SET {@}a:2 3; SET {@}b:3 0; RENAME {@}a:1 {@}b:1; SET {@}a:bad 0");
    assert_trees(database, "0 1>0! 2>3 3>0!");
    // The map of the put precedes that of the delete.
    in_one_batch(&cluster, "RENAME {@}b:1 {@}a:1");
    assert_trees(database, "0 1>0! 2>3 3>0!");
}
