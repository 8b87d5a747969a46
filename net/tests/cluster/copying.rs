//! `quorate copy` with clusters that have a database, evict keys or lose data. `clients/migration.rs` has the tests with Redis.

use std::fs;

use nix::sys::signal::Signal;
use quorate::local_cluster::Child;

use super::daemons::{Cluster, Shape, quorate, until};
use super::database::Database;
use super::operator::{accept_loss, wait_for_change, wait_for_reply};
use super::resp::{Reply, Resp};
use super::sink::{on_one_server, with_sink};

/// A running `quorate copy`.
struct Copying {
    child: Child,
    folder: tempfile::TempDir,
}

impl Copying {
    /// With `--follow`, returns after the first pass.
    fn start(from: &str, to: &str, flags: &[&str]) -> Self {
        let (folder, mut command) = (tempfile::tempdir().expect("a temporary folder"), quorate());
        command.arg("copy").args([from, to].map(|address| format!("redis://{address}"))).args(flags);
        let copying =
            Self { child: Child::spawn(&mut command, folder.path().join("log")).expect("it was built"), folder };
        if flags.contains(&"--follow") {
            until("the first pass", || copying.log().contains("Following changes").then_some(()));
        }
        copying
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).expect("a file of our own")
    }

    #[track_caller]
    fn ends_with(mut self, code: i32, text: &str) {
        let (status, log) = (until("the copy ends", || self.child.try_status()), self.log());
        assert!(status.code() == Some(code) && log.contains(text), "{status}: {log}");
    }
}

#[track_caller]
fn send(address: &str, lines: &[&str]) {
    let mut client = Resp::connect(address);
    for line in lines {
        let reply = client.ask(&line.split(' ').collect::<Vec<_>>());
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    }
}

/// Creates users 1 to 4 with an unmapped column and an order each, and maps them.
fn with_users(database: &Database, mode: &str) -> Shape {
    database.ask(
        "CREATE TABLE users (id integer PRIMARY KEY, name text CHECK (name <> 'bad'), city text, email text);
        CREATE TABLE orders (buyer integer REFERENCES users ON DELETE CASCADE);
        CREATE TABLE pages (id integer PRIMARY KEY, body text, author text);
        INSERT INTO users SELECT id, 'ann', 'Bonn', 'kept' FROM generate_series(1, 4) AS id;
        INSERT INTO orders SELECT id FROM users;
        INSERT INTO pages VALUES (1, '', 'kept'), (2, '', 'kept'), (3, '', 'kept')",
    );
    let tables = "['{db0}user:<id> -> users(id, name, city) owned', '{db0}page:<id> -> pages(id, body) owned']";
    // A write with `ACK SINK` is a barrier only for its own partition.
    with_sink(Shape::one().partitions(1).standalone(), &database.address())
        .set_text("sink", "mode", mode)
        .set("sink", "tables", tables)
}

/// Returns the users that still have their order and their unmapped column, once the database has every write.
fn intact_users(database: &Database, cluster: &Cluster) -> Vec<String> {
    send(&cluster.resp(1), &["SET barrier 1 ACK SINK", "DEL barrier"]);
    database
        .ask("SELECT concat(name, '/', city) FROM users JOIN orders ON buyer = id WHERE email = 'kept' ORDER BY id")
        .concat()
}

#[test]
fn read_through_keys_are_refused_by_name() {
    on_one_server(&[into_a_cache, out_of_a_cache]);
}

fn start_cache(database: &Database) -> Cluster {
    let cache = Cluster::start(&with_users(database, "sync").set("sink", "read_through", "['{db0}user:*']"));
    wait_for_reply(&mut cache.connect(1), "HGET {db0}user:4 name", &Reply::bulk("ann"));
    cache
}

fn into_a_cache(database: &Database) {
    let (source, cache) = (Cluster::start(&Shape::one().standalone()), start_cache(database));
    let (from, to) = (source.standalone(1), cache.standalone(1));
    send(&from, &["HSET user:1 name old city Rome", "SET plain 1", "SELECT 1", "SET user:1 other"]);
    // The cached row does not make the target count as filled.
    Copying::start(&from, &to, &["--verify"]).ends_with(1, r#"key "user:1" of database 0: refused"#);
    assert_eq!(cache.connect(1).ask(&["GET", "{db1}user:1"]), Reply::bulk("other"));
    Copying::start(&source.resp(1), &cache.resp(1), &["--replace"]).ends_with(1, r#"key "{db0}user:1""#);

    let copying = Copying::start(&from, &to, &["--replace", "--follow"]);
    send(&from, &["PEXPIRE user:1 1", "HSET user:2 name old", "DEL user:2", "SET plain 2"]);
    wait_for_change(&mut Resp::connect(&to), "GET plain", &Reply::bulk("2"));
    copying.child.signal(Signal::SIGINT);
    copying.ends_with(0, r#"the target reads "{db0}user:*" through"#);
    assert_eq!(intact_users(database, &cache), ["ann/Bonn"; 4]);
}

fn out_of_a_cache(database: &Database) {
    let (cache, target) = (start_cache(database), Cluster::start(&Shape::one().standalone()));
    let (from, to) = (cache.standalone(1), target.standalone(1));
    send(&from, &["SET plain 1", "SELECT 1", "SET user:1 other"]);
    Copying::start(&from, &to, &["--verify"]).ends_with(1, r#"key "user:4" of database 0: refused"#);
    assert_eq!(target.connect(1).ask(&["DBSIZE"]), Reply::Int(2));
    wait_for_change(&mut Resp::connect(&from), "CACHE.EVICT user:4", &Reply::Int(0));
    Copying::start(&cache.resp(1), &target.resp(1), &["--verify-only"])
        .ends_with(1, "take those rows from the database");
    Copying::start(&format!("{from}/1"), &format!("{to}/1"), &["--verify-only"]).ends_with(0, "Verified 1 keys");
}

#[test]
fn mirrored_rows_are_updated_in_place() {
    on_one_server(&[|it| into_a_mirror(it, "sync"), |it| into_a_mirror(it, "group"), |it| into_a_mirror(it, "behind")]);
}

fn into_a_mirror(database: &Database, mode: &str) {
    let source = Cluster::start(&Shape::one().standalone().set_text("limits", "value_max", "1200 KiB"));
    let mirror = Cluster::start(&with_users(database, mode));
    let (from, to) = (source.standalone(1), mirror.standalone(1));
    for id in 1..=3 {
        send(&to, &[&format!("HSET user:{id} name ann city Bonn"), &format!("SET page:{id} old ACK SINK")]);
    }
    send(&to, &["EXPIRE user:1 9000"]);
    let wide = (0..600).fold("HSET user:3 name cy".to_owned(), |line, n| format!("{line} f{n} {n}"));
    let page = |id: u8, len: usize| format!("SET page:{id} {}", "x".repeat(len));
    send(&from, &["HSET user:1 name ann city Bonn", "HSET user:2 city Rome", "EXPIRE user:2 9000", &wide]);
    send(&from, &["HSET user:4 name di", &page(1, 600_000), "HSET page:2 body hash", &page(3, 5)]);
    Copying::start(&from, &to, &[]).ends_with(1, "deletes its row");
    Copying::start(&from, &to, &["--replace", "--verify"]).ends_with(0, "Verified 7 keys");
    let assert_intact = || {
        assert_eq!(intact_users(database, &mirror), ["ann/Bonn", "/Rome", "cy/", "di/Bonn"], "{mode}");
        let pages = database.ask("SELECT length(body) FROM pages WHERE author = 'kept' ORDER BY id");
        assert_eq!(pages.concat(), ["600000", "4", "5"], "{mode}");
    };
    assert_intact();

    // The database refuses one value, and the cluster another.
    send(&from, &["HSET user:2 name bad", "HDEL user:2 city", &page(3, 1_100_000)]);
    Copying::start(&from, &to, &["--replace"]).ends_with(1, r#"key "page:3""#);
    assert_intact();
}

#[test]
fn a_cluster_that_evicts_fails_the_copy() {
    let source = Cluster::start(&Shape::one());
    let target = Cluster::start(&Shape::one().set_text("node", "memory_max", "8 MiB").set("eviction", "keys", "['*']"));
    let lines: Vec<String> = (0..1000).map(|n| format!("SETRANGE key:{n} 10000 x")).collect();
    send(&source.resp(1), &lines.iter().map(String::as_str).collect::<Vec<_>>());
    // On a stalled machine, the target answers `OOM` instead. The remedy is the same.
    Copying::start(&source.resp(1), &target.resp(1), &[]).ends_with(1, " memory");
}

#[test]
fn a_cluster_that_loses_its_data_does_not_empty_the_target() {
    // With one partition, the first loss that is accepted covers every slot.
    let (mut source, target) = (Cluster::start(&Shape::one().in_memory().partitions(1)), Cluster::start(&Shape::one()));
    send(&source.resp(1), &["SET kept 1"]);
    let copying = Copying::start(&source.resp(1), &target.resp(1), &["--follow"]);
    source.kill_together(&[1]);
    source.node_mut(1).start();
    accept_loss(&source);
    copying.ends_with(1, "the source has restarted");
    assert_eq!(target.connect(1).ask(&["GET", "kept"]), Reply::bulk("1"));
    let info = || super::leases::text(&source.connect(1).ask(&["INFO", "core"]));
    until("INFO shows the loss", || info().contains("core_loss_gens:16384").then_some(()));
}

#[test]
fn collections_larger_than_a_reply_are_copied_and_verified() {
    let [source, target] = [(); 2].map(|()| Cluster::start(&Shape::one().set_text("limits", "output_max", "2 MiB")));
    let (mut client, padding) = (source.connect(1), "x".repeat(10_000));
    for n in 1..=260 {
        let (number, value) = (n.to_string(), format!("{n}{padding}"));
        let long = value.repeat(3);
        let requests = [
            vec!["RPUSH", "list", &value],
            vec!["SADD", "set", &value],
            vec!["HSET", "hash", &number, &value],
            vec!["ZADD", "ranks", &number, &value],
            vec!["XADD", "stream", &number, "field", &value],
            vec!["ZADD", "few", &number, &long],
            vec!["SADD", "huge", &long],
        ];
        client.pipeline(requests.into_iter().take(if n <= 100 { 7 } else { 5 }));
    }
    Copying::start(&source.resp(1), &target.resp(1), &["--verify"]).ends_with(0, "Verified 7 keys");
    let sizes = ["LLEN list", "SCARD set", "HLEN hash", "ZCARD ranks", "XLEN stream", "ZCARD few", "SCARD huge"];
    let sizes = target.connect(1).pipeline(sizes.iter().map(|line| line.split(' ').collect()));
    assert_eq!(sizes, [260, 260, 260, 260, 260, 100, 100].map(Reply::Int));
}
