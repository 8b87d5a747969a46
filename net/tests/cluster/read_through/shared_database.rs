//! Loads from a database that has other users.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};

use super::*;

#[test]
fn a_table_that_cannot_be_read_fails_only_its_own_misses() {
    let Some(database) = Database::start() else { return };
    // With one partition, the first stored write shows that the sink is ready for every key.
    let cluster = Cluster::start(&cache_of(&database, Shape::one().partitions(1)));
    let [mut blocked, mut client] = [1, 1].map(|node| cluster.connect(node));
    assert_eq!(ask(&mut client, "SET n:ready 1 ACK SINK"), Reply::ok());
    database.ask(LOCK_USERS);
    blocked.send(&["GET", "user:1"]);
    until("the load waits", || (info(&cluster, &[1], "quorate_load_queries") > 0).then_some(()));
    assert_replies(&mut client, &[("HGET team:a goals", Reply::bulk("3")), ("GET n:absent", Reply::Nil)]);
    database.ask(UNLOCK_USERS);
    wait_for_reply(&mut client, "GET user:1", &Reply::bulk("name 1"));

    database.ask("ALTER TABLE users RENAME name TO title");
    let replies =
        client.pipeline(["GET user:2", "HGET team:b city"].into_iter().map(|line| line.split(' ').collect::<Vec<_>>()));
    assert!(replies[0].is_error("LOADFAILED") && replies[0].error().contains("42703"), "{replies:?}");
    assert_eq!(replies[1], Reply::bulk("Bonn"));
    database.ask("ALTER TABLE users RENAME title TO name");
    assert_eq!(ask(&mut client, "GET user:2"), Reply::bulk("name 2"));
}

#[test]
fn a_host_that_hangs_is_passed_over() {
    let Some(database) = Database::start() else { return };
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = database.address().replace('@', &format!("@{},", hung.local_addr().unwrap()));
    let shape = with_sink(Shape::one(), &format!("{hosts}?connect_timeout=2&target_session_attrs=read-write"));
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['n:*']"));
    wait_for_reply(&mut cluster.connect(1), "GET n:absent", &Reply::Nil);
}

#[test]
fn a_write_in_flight_leaves_a_host_that_hangs() {
    let Some(database) = Database::start() else { return };
    let (address, first) = (database.address(), TcpListener::bind("127.0.0.1:0").unwrap());
    let hosts = address.replace('@', &format!("@{},", first.local_addr().unwrap()));
    // The result keeps the sockets open.
    let _hung = std::thread::spawn(move || {
        let (mut node, _) = first.accept().unwrap();
        let mut server = TcpStream::connect(address.rsplit(['@', '/']).nth(1).unwrap()).unwrap();
        let (mut from, mut to) = (server.try_clone().unwrap(), node.try_clone().unwrap());
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        let mut buffer = [0; 8192];
        while let Ok(len @ 1..) = node.read(&mut buffer)
            && !String::from_utf8_lossy(&buffer[..len]).contains("now it hangs")
        {
            server.write_all(&buffer[..len]).unwrap();
        }
        // A promoted standby has none of the old locks.
        let _ = server.shutdown(Shutdown::Both);
        (first, node)
    });
    let cluster = Cluster::start(&with_sink(Shape::one(), &format!("{hosts}?connect_timeout=2")));
    assert_eq!(cluster.connect(1).ask(&["SET", "key", "now it hangs"]), Reply::ok());
    until("the second host has the row", || database.value("key"));
}

#[test]
fn read_only_maps_need_only_a_select_grant() {
    let Some(database) = Database::start() else { return };
    database.ask(
        "CREATE ROLE reader LOGIN; CREATE SCHEMA quorate AUTHORIZATION reader;
        CREATE TABLE t (id integer PRIMARY KEY, n integer, twice integer GENERATED ALWAYS AS (2 * n) STORED);
        CREATE VIEW v AS SELECT id, a.n, b.twice FROM t a JOIN t b USING (id);
        INSERT INTO t VALUES (1, 1), (2, 2); GRANT SELECT ON t, v TO reader",
    );
    let shape = with_sink(Shape::one(), &database.address().replace("prices@", "reader@"))
        .set_text("sink", "mode", "sync")
        .set("sink", "read_through", "['t:*', 'v:*']")
        .set("sink", "read_only", "['t:*', 'v:*']")
        .set("sink", "tables", "['t:<id> -> t(id, twice)', 'v:<id> -> v(id, n, twice)']");
    let cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "GET t:1", &Reply::bulk("2"));
    for line in ["SET t:1 5", "INCR t:1", "GETDEL t:1", "HSET v:1 n 5", "HDEL v:1 n"] {
        assert!(ask(client, line).error().contains("sink.read_only"), "{line}");
    }
    assert!(client.ask(&["EVAL", "return redis.call('SET', KEYS[1], 5)", "1", "t:1"]).error().contains("read_only"));
    assert_eq!(run(client, "HGET v:1 twice; EXPIRE t:1 1000"), "2 1");
    database.ask("UPDATE t SET n = 4");
    assert_eq!(run(client, "GET t:1; DEL t:1; DEL t:1; GET t:1"), "2 1 0 8");
    assert_eq!(run(client, "MULTI; DEL v:1; EXEC; HGET v:1 twice; SET other 1"), "OK [1] 8 OK");

    database.ask("REVOKE SELECT ON v FROM reader");
    assert!(ask(client, "HGET v:2 n").error().contains("42501"));
    assert_eq!(run(client, "GET t:2"), "8");
    flush(client);
}

#[test]
fn a_new_map_without_privileges_blocks_no_other_load() {
    let Some(database) = Database::start() else { return };
    let shape = cache_of(&database, Shape::one());
    database.ask(
        "CREATE ROLE reader; CREATE SCHEMA quorate AUTHORIZATION reader; GRANT SELECT ON users TO reader;
        ALTER ROLE prices SET role = reader",
    );
    let cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "GET user:1", &Reply::bulk("name 1"));
    assert!(ask(client, "HGET team:a city").error().contains("42501"));
}

#[test]
fn a_new_map_that_does_not_fit_holds_up_no_other() {
    let Some(database) = Database::start() else { return };
    // With one partition, the write that cannot be stored precedes the others in their log.
    let shape = cache_of(&database, Shape::one().partitions(1));
    database.ask("DROP TABLE users; ALTER TABLE teams RENAME city TO town");
    let cluster = Cluster::start(&shape);
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "GET n:absent", &Reply::Nil);
    assert!(ask(client, "GET user:1").error().contains("42P01"));
    assert!(ask(client, "HGET team:b city").error().contains("42703"));
    assert_eq!(run(client, "SET n:1 1 ACK SINK; SET user:1 new; SET n:2 1 ACK SINK"), "OK OK OK");
    database.ask("ALTER TABLE teams RENAME town TO city");
    assert_eq!(run(client, "HGET team:b city"), "Bonn");

    database.ask("CREATE TABLE users (id integer, name text); INSERT INTO users VALUES (1, 'a'), (1, 'b')");
    until("the key is checked", || text(&status(&cluster, 1, "state")).contains("42P10").then_some(()));
    database.ask("DELETE FROM users WHERE name = 'b'; ALTER TABLE users ADD PRIMARY KEY (id)");
    until("the row is stored", || (database.ask("SELECT name FROM users") == [["new"]]).then_some(()));
}

#[test]
fn a_forbidden_schema_holds_up_no_other_table() {
    let Some(database) = Database::start() else { return };
    database.ask(
        "CREATE ROLE writer LOGIN; CREATE SCHEMA quorate AUTHORIZATION writer;
        CREATE SCHEMA s; CREATE TABLE s.t (id integer PRIMARY KEY, v text); GRANT ALL ON s.t TO writer",
    );
    // With one partition, the write that cannot be stored precedes the others in their log.
    let shape = with_sink(Shape::one().partitions(1), &database.address().replace("prices@", "writer@"));
    let shape = shape.set("sink", "read_through", "['t:*', 'n:*']");
    let cluster = Cluster::start(&shape.set("sink", "tables", "['t:<id> -> s.t(id, v)']"));
    let client = &mut cluster.connect(1);
    wait_for_reply(client, "GET n:absent", &Reply::Nil);
    assert!(ask(client, "GET t:1").error().contains("42501"));
    assert_eq!(run(client, "SET n:1 1 ACK SINK; SET t:1 new; DEL n:1; SET n:2 1 ACK SINK"), "OK OK 1 OK");
    database.ask("GRANT USAGE ON SCHEMA s TO writer");
    until("the row is stored", || (database.ask("SELECT v FROM s.t") == [["new"]]).then_some(()));
}
