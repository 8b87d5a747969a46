//! What PostgreSQL refuses has no effect there, and table maps store exactly what was written.

use super::*;

fn mapped(database: &Database, tables: &str) -> Cluster {
    Cluster::start(&alone(&database.address()).set("sink", "tables", tables).set_text("sink", "mode", "sync"))
}

/// Sends a command whose last argument need not be UTF-8.
fn ask_bytes(client: &mut Resp, command: &[&str], last: &[u8]) -> Reply {
    client.send_bytes(&redis::Cmd::new().arg(command).arg(last).get_packed_command());
    client.receive()
}

#[track_caller]
fn assert_refused(reply: &Reply, why: &str) {
    assert!(reply.is_error("SINKREFUSED") && reply.error().contains(why), "{reply:?}");
}

#[test]
fn a_refused_write_has_no_effect() {
    on_one_server(&[
        a_refused_write_deletes_no_row,
        the_rows_of_a_sync_write_stand_or_fall_together,
        a_trigger_may_refuse_a_row_with_any_sqlstate,
        refused_rows_do_not_pile_up_locks,
        a_map_stores_a_value_exactly_or_refuses_it,
        a_map_gives_each_key_its_own_row_whatever_the_column_types,
        other_spellings_of_a_timestamp_work_unless_they_collide,
    ]);
}

fn a_refused_write_deletes_no_row(database: &Database) {
    database.ask(
        "CREATE TABLE teams (name text PRIMARY KEY, city text, note text);
        CREATE TABLE players (team text REFERENCES teams ON DELETE CASCADE)",
    );
    let shape = alone(&database.address()).set("sink", "tables", r#"["team:<name> -> teams(name, city)"]"#);
    let cluster = Cluster::start(&shape.set_text("sink", "mode", "group").set("sink", "sync", r#"["team:a"]"#));
    let mut client = cluster.connect(1);
    for key in ["team:a", "team:b"] {
        assert_eq!(client.ask(&["HSET", key, "city", "Rome"]), Reply::Int(1));
    }
    database.ask("INSERT INTO players SELECT name FROM teams; UPDATE teams SET note = 'kept'");
    for key in ["team:a", "team:b"] {
        assert_refused(&ask_bytes(&mut client, &["HSET", key, "city"], b"K\xf6ln"), "UTF-8");
    }
    assert_eq!(client.ask(&["SINK", "OVERWRITE"]), Reply::Int(1));
    set(&mut client, "after the rewrite", "1");
    assert_eq!(database.ask("SELECT city, note FROM teams JOIN players ON team = name"), [["Rome", "kept"]; 2]);
}

fn the_rows_of_a_sync_write_stand_or_fall_together(database: &Database) {
    database.ask(
        "CREATE TABLE scores (id integer PRIMARY KEY, score integer CHECK (score >= 0));
        CREATE TABLE bets (id integer PRIMARY KEY, game integer REFERENCES scores);
        CREATE TABLE audit (score integer);
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN INSERT INTO audit VALUES (new.score); RETURN NULL; END $$;
        CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON scores FOR EACH ROW EXECUTE FUNCTION audit()",
    );
    let cluster = mapped(database, r#"["{m}bet:<id> -> bets(id, game)", "{m}:<id> -> scores(id, score)"]"#);
    let mut client = cluster.connect(1);
    // The bet comes first, but needs the score.
    assert_eq!(client.ask(&["MSET", "{m}bet:1", "2", "{m}:1", "100", "{m}:2", "100"]), Reply::ok());
    assert_refused(&client.ask(&["MSET", "{m}:1", "250", "{m}:2", "-50"]), "check constraint");
    assert_refused(&client.ask(&["MSET", "{m}:1", "250", "{m}:\0", "1"]), "NUL");
    assert_refused(&client.ask(&["DEL", "{m}:1", "{m}:2"]), "foreign key");
    let transaction = [vec!["MULTI"], vec!["DEL", "{m}:1"], vec!["DECRBY", "{m}:2", "150"], vec!["EXEC"]];
    assert_refused(&client.pipeline(transaction.into_iter())[3], "check constraint");
    assert_eq!(database.ask("SELECT DISTINCT score FROM audit"), [["100"]]);
    assert_same(&cluster, database);
}

fn a_trigger_may_refuse_a_row_with_any_sqlstate(database: &Database) {
    database.ask(
        "CREATE TABLE t (id text PRIMARY KEY, code text);
        CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'veto' USING ERRCODE = new.code; END $$;
        CREATE TRIGGER veto BEFORE INSERT ON t FOR EACH ROW WHEN (new.code <> 'ok') EXECUTE FUNCTION veto()",
    );
    let cluster = mapped(database, r#"["t:<id> -> t(id, code)"]"#);
    let mut client = cluster.connect(1);
    for code in ["45000", "42501", "55000", "57014", "U0001"] {
        let writes = [vec!["SET", "t:1", code], vec!["SET", "other", code], vec!["SET", "t:1", "ok"]];
        let replies = client.pipeline(writes.into_iter());
        assert_refused(&replies[0], code);
        assert_eq!(replies[1..], [Reply::ok(), Reply::ok()]);
    }
    assert_eq!(status(&cluster, 1, "failures"), Reply::Int(0));
}

fn refused_rows_do_not_pile_up_locks(database: &Database) {
    // Each refusal reports how many transaction locks are held.
    database.ask(
        "CREATE TABLE t (id text PRIMARY KEY);
        CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE '% locks',
            (SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'); END $$;
        CREATE TRIGGER veto BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION veto()",
    );
    let cluster = mapped(database, r#"["t:<id> -> t(id)"]"#);
    let keys: Vec<String> = (0..30).map(|number| format!("t:{number}")).collect();
    for reply in cluster.connect(1).pipeline(keys.iter().map(|key| vec!["SET", key, "1"])) {
        assert_refused(&reply, "SINKREFUSED 2 locks");
    }
}

fn a_map_stores_a_value_exactly_or_refuses_it(database: &Database) {
    let names: Vec<String> = (0..60).map(|number| format!("c{number}")).collect();
    database.ask(&format!("CREATE TABLE wide (id text PRIMARY KEY, {} text)", names.join(" text, ")));
    database.ask("CREATE TABLE blobs (id text PRIMARY KEY, v bytea); CREATE TABLE texts (id text PRIMARY KEY, v text)");
    let wide = format!("w:<id> -> wide(id,{})", names.join(","));
    let cluster = mapped(database, &format!(r#"["b:<id> -> blobs(id, v)", "t:<id> -> texts(id, v)", "{wide}"]"#));
    let mut client = cluster.connect(1);
    for (value, hex) in [(&b"\xff\0"[..], "ff00"), (br"\x41", "5c783431"), (b"", "")] {
        assert_eq!(ask_bytes(&mut client, &["SET", "b:1"], value), Reply::ok());
        assert_eq!(database.ask("SELECT encode(v, 'hex') FROM blobs"), [[hex]]);
    }
    assert_refused(&ask_bytes(&mut client, &["SET", "t:1"], b"\xff"), "bytea");
    assert_eq!(database.ask("SELECT count(*) FROM texts"), [["0"]]);
    assert_eq!(client.ask(&["HSET", "w:1", "c0", "first", "c59", "last"]), Reply::Int(2));
    assert_refused(&client.ask(&["SET", "w:1", "a string"]), "write a hash");
    assert_eq!(database.ask("SELECT c0, c59 FROM wide"), [["first", "last"]]);
}

fn a_map_gives_each_key_its_own_row_whatever_the_column_types(database: &Database) {
    database.ask(
        "CREATE DOMAIN required AS text NOT NULL;
        CREATE TABLE m (id integer GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v required, unmapped required DEFAULT 'x')",
    );
    let cluster = mapped(database, r#"["m:<id> -> m(id, v)"]"#);
    let mut client = cluster.connect(1);
    set(&mut client, "m:7", "seven");
    assert_refused(&client.ask(&["SET", "m:007", "other"]), "the key changes");
    assert_eq!(client.ask(&["DEL", "m:007"]), Reply::Int(0));
    assert_eq!(database.ask("SELECT * FROM m"), [["7", "seven", "x"]]);
    assert_eq!(client.ask(&["DEL", "m:7"]), Reply::Int(1));
    database.ask("ALTER TABLE m ALTER id TYPE bigint, DROP unmapped, ADD added required DEFAULT 'y'");
    set(&mut client, "m:5000000000", "large");
    assert_eq!(database.ask("SELECT * FROM m"), [["5000000000", "large", "y"]]);
    assert_eq!(client.ask(&["DEL", "m:5000000000"]), Reply::Int(1));
    assert_eq!(database.ask("SELECT count(*) FROM m"), [["0"]]);
    assert_eq!(status(&cluster, 1, "failures"), Reply::Int(0));
}

fn other_spellings_of_a_timestamp_work_unless_they_collide(database: &Database) {
    database.ask("CREATE TABLE ticks (at timestamp PRIMARY KEY, v text)");
    let cluster = mapped(database, r#"["tick:<at> -> ticks(at, v)"]"#);
    let (mut client, iso) = (cluster.connect(1), "tick:2024-03-04T10:00:00");
    set(&mut client, iso, "1");
    assert_eq!(client.ask(&["DEL", iso]), Reply::Int(1));
    assert_eq!(database.ask("SELECT count(*) FROM ticks"), [["0"]]);
    set(&mut client, iso, "2");
    set(&mut client, "tick:2024-03-04 10:00:00", "3");
    assert_refused(&client.ask(&["SET", iso, "4"]), "the key changes");
    assert_eq!(client.ask(&["DEL", iso]), Reply::Int(1));
    assert_eq!(database.ask("SELECT v FROM ticks"), [["3"]]);
}

#[test]
fn a_script_learns_that_its_row_was_refused() {
    let Some(database) = Database::start() else { return };
    let cluster = Cluster::start(&alone(&database.address()).set_text("sink", "mode", "group"));
    let client = &mut cluster.connect(1);
    set(client, "stock", "1");
    database.ask("ALTER TABLE quorate.keys ADD CONSTRAINT in_stock CHECK (value <> '-1')");
    let script = "return redis.call('SET', KEYS[1], ARGV[1])";
    assert_refused(&client.ask(&["EVAL", script, "1", "stock", "-1"]), "in_stock");
    assert_eq!(client.ask(&["EVAL", script, "1", "stock", "2"]), Reply::ok());
    assert_eq!(database.value("stock").as_deref(), Some("2"));
}

#[test]
fn a_script_waits_only_if_it_writes_a_key_in_group_mode() {
    let shape = alone("redb").set("sink", "keys", "['behind*']").set("sink", "group", "['group*']");
    let cluster = Cluster::start(&shape.set_text("limits", "request_timeout", "3 s"));
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "SET group{t} 0", &Reply::ok());
    assert_eq!(client.ask(&["SINK", "PAUSE"]), Reply::ok());
    let script = "return redis.call('INCR', KEYS[1])";
    let with_id = |key| ["REQUEST.RUN", key, "ID", key, "DO", "EVAL", script, "1", key];
    // The second round retries the write to the group key, after an entry that needs no wait.
    for key in ["behind{t}", "unstored{t}"] {
        let reply = client.ask(&with_id("group{t}"));
        assert!(reply.is_error("SINKUNAVAILABLE"), "{reply:?}");
        assert_eq!(client.ask(&["EVAL", script, "1", key]), Reply::Int(1));
        assert_eq!(client.ask(&with_id(key)), Reply::Int(2));
    }
    let reply = client.ask(&["EVAL", "return redis.call('SETNX', KEYS[1], 1)", "1", "group{t}"]);
    assert!(reply.is_error("SINKUNAVAILABLE"), "the row is still missing: {reply:?}");
}
