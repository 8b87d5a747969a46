//! How rows of the user's tables become values, and which values they refuse.

use super::*;

#[test]
fn rows_of_user_tables_are_loaded_faithfully() {
    on_one_server(&[
        odd_keys_and_rows_are_absent_or_errors,
        a_write_that_finds_no_key_deletes_no_row,
        an_acknowledged_hash_is_stored_whatever_its_size,
        every_column_type_survives_a_round_trip,
        a_write_keeps_the_text_of_a_json_column,
    ]);
}

fn odd_keys_and_rows_are_absent_or_errors(database: &Database) {
    // With one partition, the odd keys are loaded together with the sound one.
    let cluster = Cluster::start(&cache_of(database, Shape::one().partitions(1)).set_text("sink", "mode", "sync"));
    database.ask(
        "UPDATE users SET name = NULL WHERE id = 1; UPDATE users SET name = repeat('x', 2000000) WHERE id = 2;
        INSERT INTO teams VALUES ('x''); DROP TABLE users; --', 'Ulm', NULL), ('empty', NULL, NULL)",
    );
    let client = &mut cluster.connect(1);
    let keys = ["user:1", "user:007", "user:seven", "user:99999999999", "user:", "user:7\0", "team:empty", "user:7"];
    let replies = client.pipeline(keys.into_iter().map(|key| vec!["GET", key]));
    assert!(
        replies[..7].iter().all(|reply| *reply == Reply::Nil) && replies[7] == Reply::bulk("name 7"),
        "{replies:?}"
    );
    let fields = client.ask(&["HGETALL", "team:x'); DROP TABLE users; --"]);
    assert_eq!(fields, Reply::Array(vec![Reply::bulk("city"), Reply::bulk("Ulm")]));
    assert!(ask(client, "GET user:2").error().contains("limits.value_max"));

    for line in ["SET user:007 x", "SET user:seven x", "HSET user:1 name x", "SET team:a x", "HSET team:a coach x"] {
        let reply = ask(client, line);
        assert!(reply.is_error("SINKREFUSED"), "{line}: {reply:?}");
    }
    let half = "x".repeat(600_000);
    assert_eq!(client.ask(&["HSET", "n:large", "a", &half]), Reply::Int(1));
    assert!(client.ask(&["HSET", "n:large", "b", &half]).error().contains("too large to be loaded again"));
    assert_replies(client, &[("DEL user:007", Reply::Int(0)), ("DEL user:seven", Reply::Int(0))]);
    assert_eq!(database.ask("SELECT count(*), min(name) FILTER (WHERE id = 7) FROM users"), [["100", "name 7"]]);
}

fn a_write_that_finds_no_key_deletes_no_row(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::one()));
    database.ask("UPDATE users SET name = NULL WHERE id = 1; INSERT INTO teams VALUES ('empty', NULL, NULL)");
    let client = &mut cluster.connect(1);
    assert_replies(client, &[("SET user:1 x XX", Reply::Nil), ("HDEL team:empty city", Reply::Int(0))]);
    flush(client);
    assert_eq!(database.ask("SELECT count(*) FROM users; SELECT count(*) FROM teams"), [["100"], ["3"]]);
}

fn an_acknowledged_hash_is_stored_whatever_its_size(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::one()));
    let (client, half) = (&mut cluster.connect(1), "x".repeat(600_000));
    for field in ["a", "b"] {
        assert_eq!(client.ask(&["HSET", "n:large", field, &half]), Reply::Int(1));
    }
    until("it is reported", || (status(&cluster, 1, "refused") != Reply::Int(0)).then_some(()));
    assert_eq!(database.ask("SELECT length(fields->>'b') FROM quorate.keys"), [["600000"]]);
    assert_eq!(ask(client, "HDEL n:large a"), Reply::Int(1));
    flush(client);
    assert_eq!(ask(client, "HLEN n:large"), Reply::Int(1));
}

fn every_column_type_survives_a_round_trip(database: &Database) {
    database.ask(
        "CREATE DOMAIN positive AS integer CHECK (VALUE > 0);
        CREATE TABLE typed (league text, id positive, n numeric(6, 2), b boolean, j jsonb, a integer[], y bytea, d date,
            PRIMARY KEY (league, id));
        CREATE TABLE blobs (id uuid PRIMARY KEY, content bytea);
        INSERT INTO blobs VALUES ('a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', '\\x00ff')",
    );
    let maps = "['t:<league>:<id> -> typed(league, id, n, b, j, a, y, d)', 'blob:<id> -> blobs(id, content)']";
    let shape = with_sink(Shape::one(), &database.address()).set("sink", "read_through", "['*']");
    let cluster = Cluster::start(&shape.set("sink", "tables", maps));
    let client = &mut cluster.connect(1);
    assert_eq!(ask(client, r#"HSET t:en:1 n 1.5 b true j {"a":null} a {1,2} y \x00ff d 2026-05-17"#), Reply::Int(6));
    assert_eq!(client.ask(&["SET", "binary", "a\0b"]), Reply::ok());
    assert_replies(client, &[("HSET hash a 1 b 2", Reply::Int(2)), ("HSET t:en:2 j null", Reply::Int(1))]);
    flush(client);
    let printed = ["1.50", "true", r#"{"a": null}"#, "{1,2}", r"\x00ff", "2026-05-17"];
    assert_replies(
        client,
        &[
            ("HMGET t:en:1 n b j a y d", Reply::Array(printed.map(Reply::bulk).into())),
            ("HGET t:en:2 j", Reply::bulk("null")),
            ("EXISTS t:en:-1", Reply::Int(0)),
            ("GET blob:a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", Reply::bulk(b"\x00\xff")),
            ("GET blob:A0EEBC99-9c0b-4ef8-bb6d-6bb9bd380a11", Reply::Nil),
            ("GET binary", Reply::bulk("a\0b")),
            ("HGET hash b", Reply::bulk("2")),
        ],
    );
}

fn a_write_keeps_the_text_of_a_json_column(database: &Database) {
    let json = r#"{"b":1,  "a":2}"#;
    database.ask("CREATE TABLE notes (id integer PRIMARY KEY, title text, body json)");
    database.ask(&format!("INSERT INTO notes VALUES (1, 'old', '{json}')"));
    let shape = with_sink(Shape::one(), &database.address()).set("sink", "read_through", "['note:*']");
    let cluster = Cluster::start(&shape.set("sink", "tables", "['note:<id> -> notes(id, title, body)']"));
    let client = &mut cluster.connect(1);
    assert_eq!(ask(client, "HSET note:1 title new"), Reply::Int(0));
    flush(client);
    assert_eq!(database.ask("SELECT title, body FROM notes"), [["new", json]]);
}
