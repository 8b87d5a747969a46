//! Read-through keys: a cluster as a cache of a PostgreSQL database that holds the truth.

mod acceptance;
mod costs;
mod expiry;
mod invalidation;
mod passing;
mod restarts;
mod rollback;
mod shared_database;
mod tables;

use super::admin::{get, scrape};
use super::daemons::{Cluster, Shape, quorate, until};
use super::database::Database;
use super::leases::text;
use super::operator::{wait_for_change, wait_for_reply};
use super::resp::{Reply, Resp};
use super::sink::{on_one_server, status, with_sink};
use super::transactions::run;

const LOCK_USERS: &str = "BEGIN; LOCK users; PREPARE TRANSACTION 'held'";
const UNLOCK_USERS: &str = "COMMIT PREPARED 'held'";

/// Creates `users`, in which user N is called `name N`, and `teams`. Keys that begin with `n:` are in `quorate.keys`.
fn cache_of(database: &Database, shape: Shape) -> Shape {
    database.ask(
        "CREATE TABLE users (id integer PRIMARY KEY, name text, email text NOT NULL);
        INSERT INTO users SELECT id, 'name ' || id, 'kept' FROM generate_series(1, 100) AS id;
        CREATE TABLE teams (id text PRIMARY KEY, city text, goals integer);
        INSERT INTO teams VALUES ('a', 'Köln', 3), ('b', 'Bonn', 0)",
    );
    with_sink(shape, &database.address()).set("sink", "read_through", "['user:*', 'team:*', 'n:*']").set(
        "sink",
        "tables",
        "['user:<id> -> users(id, name)', 'team:<id> -> teams(id, city, goals)']",
    )
}

fn ask(client: &mut Resp, line: &str) -> Reply {
    client.ask(&line.split(' ').collect::<Vec<_>>())
}

/// Sends each request, and compares its reply.
#[track_caller]
fn assert_replies(client: &mut Resp, steps: &[(&str, Reply)]) {
    for (line, expected) in steps {
        assert_eq!(ask(client, line), *expected, "{line}");
    }
}

/// Sums a field of `INFO` over some nodes.
fn info(cluster: &Cluster, nodes: &[u16], name: &str) -> u64 {
    let of_node = |node: &u16| -> u64 {
        let info = text(&cluster.connect(*node).ask(&["INFO"]));
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
    };
    nodes.iter().map(of_node).sum()
}

/// Waits until the database has every write, and leaves no key in memory.
fn flush(client: &mut Resp) {
    wait_for_reply(client, "FLUSHALL", &Reply::ok());
}

#[test]
fn misses_load_their_rows() {
    on_one_server(&[
        a_thousand_concurrent_misses_make_one_query,
        a_load_never_overwrites_a_newer_write,
        writes_transactions_and_scripts_load_first,
        only_a_load_after_a_watch_aborts_it,
        in_group_mode_only_a_write_that_has_run_waits_for_its_row,
    ]);
}

#[test]
fn copies_are_dropped_and_rows_stay() {
    on_one_server(&[
        only_a_delete_removes_a_row,
        cache_evict_drops_only_copies,
        a_table_larger_than_memory_is_served_and_measured,
    ]);
}

fn only_a_load_after_a_watch_aborts_it(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::three()));
    let client = &mut cluster.connect(2);
    assert_eq!(run(client, "WATCH user:7; GET user:7; MULTI; SET user:7 new; EXEC"), "OK name 7 OK [OK]");
    assert_eq!(run(client, "WATCH user:101; GET user:101"), "OK nil");
    database.ask("INSERT INTO users VALUES (101, 'late', '')");
    until("the row is loaded", || run(client, "CACHE.EVICT user:101; GET user:101").ends_with("late").then_some(()));
    assert_eq!(run(client, "MULTI; SET user:101 new; EXEC"), "OK nil");
}

fn a_thousand_concurrent_misses_make_one_query(database: &Database) {
    database.ask("ALTER DATABASE postgres SET log_statement = 'all'");
    // With one group, the first write shows that the sink is ready for every key.
    let cluster = Cluster::start(&cache_of(database, Shape::three().partitions(1)));
    assert_eq!(ask(&mut cluster.connect(1), "SET n:ready 1 ACK SINK"), Reply::ok());
    database.ask(LOCK_USERS);
    let mut clients: Vec<Resp> = (0..200).map(|number| cluster.connect(1 + number % 3)).collect();
    for client in &mut clients {
        (0..5).for_each(|_| client.send(&["GET", "user:7"]));
    }
    until("every client waits", || (info(&cluster, &[1, 2, 3], "quorate_read_through_misses") >= 200).then_some(()));
    database.ask(UNLOCK_USERS);
    for client in &mut clients {
        (0..5).for_each(|_| assert_eq!(client.receive(), Reply::bulk("name 7")));
    }
    let logged = r"SELECT count(*)
        FROM regexp_matches(pg_read_file(current_setting('data_directory') || '/../log'), '\{user:7\}', 'g')";
    assert_eq!(database.ask(logged), [["1"]]);
    database.ask("ALTER DATABASE postgres RESET log_statement");
}

fn a_load_never_overwrites_a_newer_write(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::one()));
    let [mut reader, mut writer] = [1, 1].map(|node| cluster.connect(node));
    assert_eq!(ask(&mut writer, "SET n:ready 1 ACK SINK"), Reply::ok());
    database.ask(LOCK_USERS);
    reader.send(&["GET", "user:1"]);
    until("the load waits", || (info(&cluster, &[1], "quorate_load_queries") > 0).then_some(()));
    assert_eq!(ask(&mut writer, "SET user:1 newer"), Reply::ok());
    database.ask(UNLOCK_USERS);
    assert!([Reply::bulk("name 1"), Reply::bulk("newer")].contains(&reader.receive()));
    let ended = || info(&cluster, &[1], "quorate_loads") + info(&cluster, &[1], "quorate_load_failures");
    until("the load ends", || (ended() > 0).then_some(()));
    assert_replies(&mut reader, &[("GET user:2", Reply::bulk("name 2")), ("GET user:1", Reply::bulk("newer"))]);
    flush(&mut writer);
    assert_eq!(database.ask("SELECT name, email FROM users WHERE id = 1"), [["newer", "kept"]]);
}

fn writes_transactions_and_scripts_load_first(database: &Database) {
    // Read-through keys are stored whatever `sink.keys` says.
    let shape = cache_of(database, Shape::three()).set("sink", "keys", "['other']");
    let cluster = Cluster::start(&shape.set("sink", "sync", "['n:sync']"));
    let client = &mut cluster.connect(2);
    for key in ["n:1", "n:sync", "n:{a}1", "n:{a}2", "n:{a}3"] {
        assert_eq!(client.ask(&["SET", key, "41"]), Reply::ok());
    }
    flush(client);
    let queued = || Reply::Word("QUEUED".into());
    assert_replies(
        client,
        &[
            ("DBSIZE", Reply::Int(0)),
            ("INCR n:1", Reply::Int(42)),
            ("INCR n:sync", Reply::Int(42)),
            ("INCR n:new", Reply::Int(1)),
            ("SET user:1 other NX", Reply::Nil),
            ("APPEND user:2 !", Reply::Int(7)),
            ("HSET team:a goals 4", Reply::Int(0)),
            ("MULTI", Reply::ok()),
            ("INCR n:{a}1", queued()),
            ("EXEC", Reply::Array(vec![Reply::Int(42)])),
        ],
    );
    assert_eq!(client.ask(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "n:{a}2"]), Reply::Int(42));
    let undeclared = client.ask(&["EVAL", "return redis.call('GET', 'n:{a}3')", "1", "n:{a}2"]);
    assert!(matches!(undeclared, Reply::Error(_)), "{undeclared:?}");
    flush(client);
    assert_eq!(database.ask("SELECT name FROM users WHERE id < 3 ORDER BY id"), [["name 1"], ["name 2!"]]);
    assert_eq!(database.ask("SELECT city, goals FROM teams WHERE id = 'a'"), [["Köln", "4"]]);
    assert_eq!(database.value("n:{a}2").as_deref(), Some("42"));
}

fn in_group_mode_only_a_write_that_has_run_waits_for_its_row(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::one()).set("sink", "group", "['user:*']"));
    let client = &mut cluster.connect(1);
    assert_eq!(ask(client, "SET n:ready 1 ACK SINK"), Reply::ok());
    assert_replies(client, &[("APPEND user:1 !", Reply::Int(7)), ("DEL user:2", Reply::Int(1))]);
    assert_eq!(database.ask("SELECT name FROM users WHERE id < 3"), [["name 1!"]]);
    assert_replies(
        client,
        &[("EXPIRE user:1 100", Reply::Int(1)), ("CACHE.EVICT user:1", Reply::Int(1)), ("SINK PAUSE", Reply::ok())],
    );
    let miss = ask(client, "APPEND user:1 !");
    assert!(miss.is_error("LOADFAILED"), "{miss:?}");
    assert_eq!(ask(client, "SINK RESUME"), Reply::ok());
    wait_for_reply(client, "GET user:1", &Reply::bulk("name 1!"));
}

fn only_a_delete_removes_a_row(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::leader_and_followers()).set("sink", "expire_rows", false));
    let client = &mut cluster.connect(2);
    for key in ["user:1", "n:1"] {
        assert_eq!(client.ask(&["SET", key, "expiring", "PX", "50"]), Reply::ok());
        wait_for_change(client, "DBSIZE", &Reply::Int(0));
        assert_eq!([client.ask(&["GET", key]), client.ask(&["TTL", key])], [Reply::bulk("expiring"), Reply::Int(-1)]);
        flush(client);
    }

    assert_eq!(ask(client, "GET user:2"), Reply::bulk("name 2"));
    database.ask("UPDATE users SET name = 'edited' WHERE id = 2");
    assert_replies(
        client,
        &[
            ("GET user:2", Reply::bulk("name 2")),
            ("CACHE.EVICT user:2", Reply::Int(1)),
            ("CACHE.EVICT user:2", Reply::Int(0)),
            ("GET user:2", Reply::bulk("edited")),
            ("SET user:3 unwritten", Reply::ok()),
            ("CACHE.EVICT user:3", Reply::Int(1)),
            ("GET user:3", Reply::bulk("unwritten")),
            ("DEL user:4", Reply::Int(1)),
            ("GET user:4", Reply::Nil),
            ("DEL n:1", Reply::Int(1)),
        ],
    );
    flush(client);
    assert_eq!(database.ask("SELECT count(*), count(*) FILTER (WHERE id = 4) FROM users"), [["99", "0"]]);
    assert_eq!(database.ask("SELECT count(*) FROM quorate.keys"), [["0"]]);
}

fn cache_evict_drops_only_copies(database: &Database) {
    let shape = cache_of(database, Shape::one()).set("sink", "keys", "['page:mirrored']");
    let cluster = Cluster::start(&shape.set("eviction", "keys", "['page:*']"));
    let client = &mut cluster.connect(1);
    for key in ["lock", "page:mirrored"] {
        assert_eq!(client.ask(&["SET", key, "kept"]), Reply::ok());
        assert!(client.ask(&["CACHE.EVICT", key]).error().contains("not a cached copy"));
        assert_eq!(client.ask(&["GET", key]), Reply::bulk("kept"));
    }
    assert_replies(
        client,
        &[
            ("SET page:1 x", Reply::ok()),
            ("CACHE.EVICT page:1", Reply::Int(1)),
            ("GET user:1", Reply::bulk("name 1")),
            ("CACHE.EVICT user:1", Reply::Int(1)),
        ],
    );
}

fn a_table_larger_than_memory_is_served_and_measured(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::one()).set_text("node", "memory_max", "8 MiB"));
    database.ask("INSERT INTO users SELECT id, rpad(id::text, 16000, '.'), '' FROM generate_series(1000, 2499) AS id");
    let client = &mut cluster.connect(1);
    assert_replies(client, &[("SET lock held", Reply::ok()), ("SET user:1 written", Reply::ok())]);
    for start in (1000..2500).step_by(50) {
        let keys: Vec<String> = (start..start + 50).map(|id| format!("user:{id}")).collect();
        for (id, reply) in (start..).zip(client.pipeline(keys.iter().map(|key| vec!["GET", key]))) {
            assert_eq!(text(&reply), format!("{id:.<16000}"));
        }
    }
    assert_replies(client, &[("GET lock", Reply::bulk("held")), ("GET user:1", Reply::bulk("written"))]);
    assert_eq!(database.ask("SELECT count(*) FROM users"), [["1600"]]);

    let field = |name| info(&cluster, &[1], name);
    assert!(field("used_memory") <= 8 << 20 && field("evicted_keys") > 900);
    assert!(field("quorate_loads") >= 1500 && field("quorate_load_p99_usec") > 0);
    let metrics = scrape(&cluster.admin(1));
    assert!(metrics["quorate_load_duration_seconds_count"] >= 1500.0);
    assert!(metrics["quorate_read_through_misses_total"] >= 1500.0);
    until("the console has the counters", || {
        let overview = get(&cluster.admin(1), "/console/overview.json").body;
        let overview: serde_json::Value = serde_json::from_str(&overview).ok()?;
        let cache = &overview["nodes"][0]["counters"]["cache"];
        (cache["misses"].as_u64()? >= 1500 && cache["evictions"].as_u64()? > 900).then_some(())
    });
    let Some(mut browser) = crate::browsers::chromium::Browser::open(&format!("http://{}/", cluster.admin(1))) else {
        return;
    };
    until("the page shows a hit rate", || {
        ask(client, "GET user:1");
        browser.texts("#hits .legend").concat().contains("hits 100%").then_some(())
    });
}

#[test]
fn without_the_database_hits_are_served_and_misses_fail() {
    let Some(mut database) = Database::start() else { return };
    let cluster = Cluster::start(&cache_of(&database, Shape::leader_and_followers()));
    let client = &mut cluster.connect(2);
    let assert_outage = |client: &mut Resp, why: &str| {
        assert_eq!(ask(client, "GET user:1"), Reply::bulk("name 1"));
        for line in ["GET user:2", "GET user:404", "APPEND user:2 x"] {
            let reply = ask(client, line);
            assert!(reply.is_error("LOADFAILED") && reply.error().contains(why), "{line}: {reply:?}");
        }
    };
    assert_eq!(ask(client, "GET user:1"), Reply::bulk("name 1"));
    assert_eq!(ask(&mut cluster.connect(1), "SINK PAUSE"), Reply::ok());
    assert_outage(client, "SINK RESUME");
    assert_eq!(ask(&mut cluster.connect(1), "SINK RESUME"), Reply::ok());
    database.crash();
    assert_outage(client, "unavailable");
    assert_eq!(ask(client, "SET user:3 meanwhile"), Reply::ok());
    database.run();
    wait_for_reply(client, "GET user:2", &Reply::bulk("name 2"));
    flush(client);

    // A connection that broke while it was idle fails no load.
    database.crash();
    database.run();
    assert_eq!(ask(client, "GET user:3"), Reply::bulk("meanwhile"));
}

#[test]
fn loads_work_through_a_transaction_pooler() {
    let Some(mut database) = Database::start() else { return };
    if !database.start_pooler() {
        return;
    }
    let cluster = Cluster::start(&cache_of(&database, Shape::three().partitions(6)));
    let client = &mut cluster.connect(1);
    for id in 1..=30 {
        assert_eq!(ask(client, &format!("GETSET user:{id} new")), Reply::bulk(format!("name {id}")));
    }
    flush(client);
    assert_eq!(info(&cluster, &[1, 2, 3], "quorate_load_failures"), 0);
    assert_eq!(database.ask("SHOW statement_timeout; SELECT count(*) FROM users WHERE name = 'new'"), [["0"], ["30"]]);
}

#[test]
fn read_through_needs_postgres() {
    for database in ["sink.mode=behind", "sink.database=redb"] {
        let settings = ["node.id=1", "cluster.replicas=1", "sink.read_through=a:*", database];
        let mut command = quorate();
        command.args(["config", "print"]).args(settings.into_iter().flat_map(|setting| ["--set", setting]));
        let output = command.output().expect("the binary was built");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains("`sink.read_through` requires PostgreSQL"), "{errors}");
    }
}
