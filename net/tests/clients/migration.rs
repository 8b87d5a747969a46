//! `quorate copy` between redis-server and Quorate. Redis's own `DEBUG DIGEST` judges what comes back.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod losses;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use nix::sys::signal::Signal;
use quorate::local_cluster::{Child, LocalCluster, LocalOptions, Ports};
use redis::{Connection, FromRedisValue, Value};
use tempfile::TempDir;

use crate::listeners::Listener;
use crate::needs;
use crate::servers::{RedisServer, cluster, options, ports, standalone_cluster, standalone_cluster_with};
use crate::tools::{self, Finished, until};

#[test]
fn every_type_goes_to_quorate_and_back_under_writes() {
    round_trip(2000, Listener::Base);
}

#[test]
fn sixteen_databases_go_to_the_standalone_listener_and_back_under_writes() {
    round_trip(500, Listener::Standalone);
}

#[test]
#[ignore = "takes minutes; `.ci/run applications` runs it with the release build"]
fn a_million_keys_go_to_quorate_and_back_under_writes() {
    round_trip(1_000_000, Listener::Standalone);
}

fn round_trip(count: u32, listener: Listener) {
    let (Some(first), Some(last)) = (Redis::start_valkey(&[]), Redis::start_valkey(&[])) else { return };
    let quorate = standalone_cluster_with(LocalOptions { binary: Some(daemon()), ..options() }, &[]);
    let url_at = |node: usize| format!("redis://127.0.0.1:{}", listener.ports(&quorate)[node]);
    fill(&mut connect(&first.url), count);
    // The last database gets its first key during the copy. The others have keys whose names change in database 0.
    let last_database = if listener == Listener::Base { 0 } else { 15 };
    for database in 1..last_database {
        let lines =
            [format!("SELECT {database}"), format!("MSET key:1 {database} key:2 v"), "RPUSH busy:list a".into()];
        send(&mut connect(&first.url), &lines);
    }
    follow_under_writes(&first.url, &url_at(0), (1, last_database));
    follow_under_writes(&url_at(1), &last.url, (2, last_database));
    // The same last writes that Quorate got.
    finish_writes(&mut connect(&first.url), (2, last_database));
    for line in ["DEBUG DIGEST", "XPENDING jobs workers", "XPENDING empty idle"] {
        assert_eq!(first.ask::<Value>(line), last.ask::<Value>(line), "{line}");
    }
    assert!((1..=86_400).contains(&last.ask::<i64>("TTL big:list")));
    let pending: Vec<(String, String, u64, u64)> = last.ask("XPENDING jobs workers 1-0 1-0 1");
    assert_eq!((pending[0].1.as_str(), pending[0].3), ("bob", 7), "a pending entry outlives its trimmed entry");
}

#[test]
fn databases_are_kept_or_must_be_chosen() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    send(&mut connect(&from.url), &["SET k zero", "SELECT 3", "SET k three"]);
    succeeds(&[&from.url, &to.url, "--verify"]);
    assert_eq!(from.ask::<String>("DEBUG DIGEST"), to.ask::<String>("DEBUG DIGEST"));
    fails(&[&from.url, &format!("{}/5", to.url)], 2, "choose one database in the source's URL");

    let quorate = cluster();
    let url = url_of(&quorate, 0);
    let errors = fails(&[&from.url, &url], 2, "choose one database in the source's URL, as in redis://HOST:PORT/3");
    assert!(errors.contains("listen.standalone"), "{errors}");
    assert_eq!(ask::<u64>(&mut connect(&url), "DBSIZE"), 0);
    succeeds(&[&format!("{}/3", from.url), &url]);
    assert_eq!(ask::<String>(&mut connect(&url), "GET k"), "three");
}

/// Starts a cluster of two masters. The slot of `{b}` is at the first, and that of `{a}` at the second.
fn two_masters(buses: &Ports, start: impl Fn(&[&str]) -> Option<Redis>) -> Option<[Redis; 2]> {
    let start = |bus: u16| start(&["--cluster-enabled", "yes", "--cluster-port", &bus.to_string()]);
    let (one, other) = (start(buses.first())?, start(buses.first() + 1)?);
    one.ask::<()>("CLUSTER ADDSLOTSRANGE 0 8000");
    other.ask::<()>("CLUSTER ADDSLOTSRANGE 8001 16383");
    other.ask::<()>(&format!("CLUSTER MEET 127.0.0.1 {} {}", one.server.port, buses.first()));
    one.wait_for("CLUSTER INFO", "cluster_state:ok");
    other.wait_for("CLUSTER INFO", "cluster_state:ok");
    Some([one, other])
}

/// Only Valkey from version 9 has several databases in a cluster. With Redis, both keys are in database 0.
#[test]
fn the_databases_of_every_master_are_copied() {
    let (Some(to), buses) = (Redis::start_valkey(&[]), Ports::reserve(2).unwrap()) else { return };
    let has_databases = !to.ask::<Vec<String>>("CONFIG GET cluster-databases").is_empty();
    let (more, databases): (&[&str], _) =
        if has_databases { (&["--cluster-databases", "16"], [1, 2]) } else { (&[], [0, 0]) };
    let masters = two_masters(&buses, |options| Redis::start_valkey(&[options, more].concat())).unwrap();
    let places = || masters.iter().zip(databases).zip(["{b}jobs", "{a}jobs"]);
    for ((master, database), key) in places() {
        send(&mut connect(&master.url), &[format!("SELECT {database}"), format!("RPUSH {key} 1 2 3")]);
    }
    succeeds(&[&masters[0].url, &to.url, "--verify"]);
    for ((_, database), key) in places() {
        assert_eq!(ask::<u64>(&mut connect(&format!("{}/{database}", to.url)), &format!("LLEN {key}")), 3);
    }
}

#[test]
fn a_redis_cluster_is_a_target_and_a_source() {
    let buses = Ports::reserve(2).unwrap();
    let Some([one, other]) = two_masters(&buses, Redis::start) else { return };
    let (first, last) = (Redis::start(&[]).unwrap(), Redis::start(&[]).unwrap());
    fill(&mut connect(&first.url), 200);
    succeeds(&[&first.url, &one.url, "--verify"]);
    fails(&[&one.url, &other.url, "--replace"], 2, "the same server");
    succeeds(&[&other.url, &last.url, "--verify"]);
    assert_eq!(first.ask::<String>("DEBUG DIGEST"), last.ask::<String>("DEBUG DIGEST"));
}

#[test]
fn differences_are_named_and_replace_removes_them() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    fill(&mut connect(&from.url), 10);
    succeeds(&[&from.url, &to.url]);
    let damage = ["SET extra 1", "DEL key:0", "RPOP big:list", "EXPIRE big:set 900", "XACK jobs workers 2-0"];
    send(&mut connect(&to.url), &damage);
    fails(&[&from.url, &to.url], 1, "is not empty; --replace");
    let errors = fails(&[&from.url, &to.url, "--verify-only"], 1, "in 5 keys");
    for key in ["extra", "key:0", "big:list", "big:set", "jobs"] {
        assert!(errors.contains(&format!("key \"{key}\"")), "{errors}");
    }
    succeeds(&[&from.url, &to.url, "--replace", "--verify"]);
    assert_eq!(from.ask::<String>("DEBUG DIGEST"), to.ask::<String>("DEBUG DIGEST"));
}

#[test]
fn no_change_is_lost_when_tracking_breaks_or_is_refused() {
    for setup in ["PING", "ACL SETUSER default -client|tracking"] {
        let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
        let mut source = connect(&from.url);
        send(&mut source, &[setup, "SET gone 1"]);
        let mut follower = Follower::start(&from.url, &to.url);
        follower.wait_for("Following changes");
        assert_eq!(follower.log().contains("no client tracking"), setup != "PING");
        send(&mut source, &["MULTI", "CLIENT KILL TYPE normal", "DEL gone", "SET new 1", "EXEC"]);
        follower.finish();
        assert_eq!(to.ask::<Vec<String>>("KEYS *"), ["new"]);
    }
}

#[test]
fn keys_that_do_not_fit_are_named_and_one_server_is_refused() {
    let Some(from) = Redis::start(&[]) else { return };
    let quorate = cluster();
    let url = url_of(&quorate, 0);
    let field = format!("HSET wide f {}", "x".repeat(2 << 20));
    send(&mut connect(&from.url), &["SET small 1", "SETRANGE long\x1b[2J 3000000 x", &field]);
    let errors = fails(&[&from.url, &url], 1, "in 2 keys");
    assert!(errors.contains(r#"key "long\x1b[2J""#) && errors.contains(r#"key "wide""#), "{errors}");
    assert!(errors.contains("split") && !errors.contains('\x1b'), "{errors}");

    fails(&[&url, &url_of(&quorate, 1), "--replace"], 2, "the same server");
    fails(&[&from.url, &format!("{}/1", from.url), "--replace"], 2, "the same server");
    assert_eq!(ask::<Vec<String>>(&mut connect(&url), "KEYS *"), ["small"]);
}

/// Each listener shows the other's keys under other names, so `--replace` would delete them all.
#[test]
fn two_listeners_of_one_cluster_are_one_server() {
    let quorate = standalone_cluster();
    let (base, standalone) =
        (url_of(&quorate, 0), format!("redis://127.0.0.1:{}", Listener::Standalone.ports(&quorate)[1]));
    ask::<()>(&mut connect(&standalone), "SET kept 1");
    fails(&[&base, &standalone, "--replace"], 2, "the same server");
    fails(&[&standalone, &base, "--replace"], 2, "the same server");
    assert_eq!(ask::<Vec<String>>(&mut connect(&base), "KEYS *"), ["{db0}kept"]);
}

#[test]
fn databases_are_found_at_a_node_that_has_no_replica_of_them() {
    let (Some(first), Some(last)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    let settings = ["cluster.replicas=3", "cluster.write_quorum=2"];
    let quorate = standalone_cluster_with(LocalOptions { nodes: 5, ..options() }, &settings);
    let url = format!("redis://127.0.0.1:{}", Listener::Standalone.ports(&quorate)[4]);
    for database in 0..16 {
        send(&mut connect(&first.url), &[format!("SELECT {database}"), format!("SET k {database}")]);
    }
    succeeds(&[&first.url, &url]);
    succeeds(&[&url, &last.url, "--verify"]);
    assert_eq!(first.ask::<String>("DEBUG DIGEST"), last.ask::<String>("DEBUG DIGEST"));
}

#[test]
fn swapped_urls_and_other_databases_of_the_target_are_refused() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    send(&mut connect(&to.url), &["SET kept 1", "SELECT 5", "SET other 1"]);
    let before: String = to.ask("DEBUG DIGEST");
    fails(&[&from.url, &to.url], 1, "check the order of the URLs");
    fails(&[&from.url, &to.url, "--replace"], 1, "check the order of the URLs");
    from.ask::<()>("SET kept 1");
    for flag in ["--replace", "--verify-only"] {
        fails(&[&from.url, &to.url, flag], 1, "database 5 has keys only in the target");
    }
    succeeds(&[&format!("{}/0", from.url), &format!("{}/0", to.url), "--replace", "--verify"]);
    assert_eq!(to.ask::<String>("DEBUG DIGEST"), before);
}

#[test]
fn a_source_that_restarts_empty_does_not_empty_the_target() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    from.ask::<()>("SET kept 1");
    let mut follower = Follower::start(&from.url, &to.url);
    follower.wait_for("Following changes");
    let _again = from.restart_empty(&[]);
    follower.ends_with(1, "the source has restarted");
    assert_eq!(to.ask::<Vec<String>>("KEYS *"), ["kept"]);
}

#[test]
fn a_key_that_the_source_hides_is_neither_deleted_nor_called_equal() {
    let (Some(from), Some(to)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    send(&mut connect(&from.url), &["SET hidden new", "ACL SETUSER default resetkeys ~quorate-*"]);
    send(&mut connect(&to.url), &["SET hidden old", "SET extra 1"]);
    fails(&[&from.url, &to.url, "--replace", "--verify"], 1, "in 2 keys");
    assert_eq!(to.ask::<Vec<String>>("MGET hidden extra"), ["old", "1"]);

    let (_, closed) = std::io::pipe().unwrap();
    let mut copy = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let ended = copy.args(["copy", &from.url, &to.url, "--replace"]).stdout(closed).output().unwrap();
    assert_eq!(ended.status.code(), Some(1), "a closed output does not hide the failure");
}

#[test]
fn a_copy_outlives_a_leader_of_its_target() {
    let (Some(first), Some(last)) = (Redis::start(&[]), Redis::start(&[])) else { return };
    let mut quorate = cluster();
    // The first master is a per-CPU port, which follows the base port of its node.
    let nodes: String = ask(&mut connect(&url_of(&quorate, 0)), "CLUSTER NODES");
    let master = nodes.lines().find(|line| line.contains("master") && !line.ends_with("connected")).unwrap();
    let port: u16 = master.split_once('@').unwrap().0.rsplit(':').next().unwrap().parse().unwrap();
    let bases = ports(&quorate);
    let leader = (0..3).filter(|&node| bases[node] < port).max_by_key(|&node| bases[node]).unwrap();
    let (id, url) = (quorate.nodes()[leader].id(), url_of(&quorate, (leader + 1) % 3));

    let mut source = connect(&first.url);
    fill(&mut source, 5000);
    let mut follower = Follower::start(&first.url, &url);
    let mut target = connect(&url);
    // The probe is one key.
    until("the first keys", || (ask::<u64>(&mut target, "DBSIZE") > 1).then_some(()));
    quorate.kill(id);
    // These meet the failover even if the first pass has ended. A push that is applied twice would show.
    send(&mut source, &(0..200).map(|n| format!("RPUSH late:{n} a b")).collect::<Vec<_>>());
    follower.wait_for("Following changes");
    follower.finish();
    succeeds(&[&url, &last.url]);
    assert_eq!(first.ask::<String>("DEBUG DIGEST"), last.ask::<String>("DEBUG DIGEST"));
}

#[test]
fn no_error_prints_a_password() {
    let Some(redis) = Redis::start(&[]) else { return };
    redis.ask::<()>("CONFIG SET requirepass other");
    let closed = Ports::reserve(1).unwrap();
    for (from, code, expected) in [
        (format!("redis://:hunter2@127.0.0.1:{}", redis.server.port), 1, "refused the login"),
        (redis.url.clone(), 1, "put its password in the URL"),
        (format!("rediss://:hunter2@127.0.0.1:{}", closed.first()), 3, "the connection to the source"),
        (format!("redis://:hunter2@127.0.0.1:{}/x", closed.first()), 2, "not a valid URL"),
        (":hunter2@127.0.0.1".to_owned(), 2, "not a valid URL"),
    ] {
        let errors = fails(&[&from, &redis.url], code, expected);
        assert!(!errors.contains("hunter2"), "{errors}");
    }
}

#[test]
fn the_files_of_redis_get_advice() {
    let folder = TempDir::new().unwrap();
    let dir = folder.path().to_str().unwrap();
    let Some(redis) = Redis::start(&["--dir", dir, "--appendonly", "yes"]) else { return };
    send(&mut connect(&redis.url), &["SET k v", "SAVE"]);
    for file in ["dump.rdb", "appendonlydir", "appendonlydir/appendonly.aof.1.incr.aof"] {
        let path = format!("{dir}/{file}");
        for command in [&["replay"][..], &["restore"], &["backup", "verify"], &["config", "check"], &["copy"]] {
            let ended = quorate(&[command, &[path.as_str()][..]].concat());
            assert!(ended.code == Some(2) && ended.errors.contains("serve it with valkey-server"), "{ended:?}");
        }
    }
}

/// Writes `count` small keys, and one large key of each type.
fn fill(connection: &mut Connection, count: u32) {
    let small = (0..count).map(|n| match n % 5 {
        0 => format!("SET key:{n} {n} EX 86400"),
        1 => format!("HSET key:{n} a {n} b 2"),
        2 => format!("RPUSH key:{n} a {n} a"),
        3 => format!("SADD key:{n} a {n}"),
        _ => format!("ZADD key:{n} {n}.1 a -inf b"),
    });
    let large = (1..=700).flat_map(|n| {
        [
            format!("HSET big:hash f{n} {n}"),
            format!("RPUSH big:list {n}"),
            format!("SADD big:set m{n}"),
            format!("ZADD big:zset 0.{n} m{n}"),
            format!("XADD jobs {n}-0 n {n}"),
        ]
    });
    let rest = [
        "SETRANGE big:string 700000 x",
        "APPEND blank ",
        "PFADD visitors a b",
        "EXPIRE big:list 86400",
        "XGROUP CREATE empty idle $ MKSTREAM",
        "XGROUP CREATE jobs workers 0",
        "XREADGROUP GROUP workers ann COUNT 300 STREAMS jobs >",
        "XCLAIM jobs workers bob 0 1-0 RETRYCOUNT 7",
        "XGROUP CREATECONSUMER jobs workers eve",
        "XTRIM jobs MINID 2-0",
        "XDEL jobs 100-0 700-0",
    ];
    let lines: Vec<String> = small.chain(large).chain(rest.map(str::to_owned)).collect();
    lines.chunks(1000).for_each(|lines| send(connection, lines));
}

/// Copies with `--follow --verify` while a client writes.
fn follow_under_writes(from: &str, to: &str, round: (u32, u8)) {
    let (is_done, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut follower = Follower::start(from, to);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut connection = connect(from);
            while !is_done.load(Ordering::Relaxed) {
                let n = writes.fetch_add(1, Ordering::Relaxed) % 50;
                let lines = [format!("INCR busy:{n}"), format!("LPUSH busy:list {n}"), "LTRIM busy:list 0 300".into()];
                send(&mut connection, &lines);
            }
        });
        // The writer must stop even if the copy fails.
        let waited = scope.spawn(|| {
            follower.wait_for("Following changes");
            let target = writes.load(Ordering::Relaxed) + 100;
            until("more writes", || (writes.load(Ordering::Relaxed) > target).then_some(()));
        });
        let waited = waited.join();
        is_done.store(true, Ordering::Relaxed);
        writer.join().unwrap();
        waited.unwrap();
    });
    finish_writes(&mut connect(from), round);
    follower.finish();
}

/// Makes last changes, among them one that Redis does not report. They leave the busy keys in a known state.
/// The very last goes to `database`.
fn finish_writes(connection: &mut Connection, (round, database): (u32, u8)) {
    let mut lines: Vec<String> = (0..50).map(|n| format!("SET busy:{n} {round}")).collect();
    lines.extend(["DEL busy:list".to_owned(), format!("DEL key:{round}"), format!("XACK jobs workers 1{round}-0")]);
    lines.extend([format!("SELECT {database}"), format!("SET late {round}")]);
    send(connection, &lines);
}

/// A running `quorate copy --follow`.
struct Follower {
    child: Child,
    folder: TempDir,
}

impl Follower {
    fn start(from: &str, to: &str) -> Self {
        Self::start_with(&[from, to, "--verify"])
    }

    fn start_with(arguments: &[&str]) -> Self {
        let folder = TempDir::new().unwrap();
        let mut command = Command::new(daemon());
        command.args(["copy", "--follow"]).args(arguments);
        Self { child: Child::spawn(&mut command, folder.path().join("log")).unwrap(), folder }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap()
    }

    fn wait_for(&mut self, text: &str) {
        let waited = quorate::local_cluster::Wait::up_to(10 * tools::DEADLINE).until(|| {
            let has_ended = self.child.try_status().is_some();
            (has_ended || self.log().contains(text)).then_some(()).ok_or(())
        });
        assert!(waited.is_ok() && self.log().contains(text), "{}", self.log());
    }

    fn finish(self) {
        self.child.signal(Signal::SIGINT);
        self.ends_with(0, "both sides are equal");
    }

    fn ends_with(mut self, code: i32, text: &str) {
        self.wait_for(text);
        assert_eq!(until("the copy to end", || self.child.try_status()).code(), Some(code), "{}", self.log());
    }
}

struct Redis {
    server: RedisServer,
    url: String,
}

impl Redis {
    fn start(options: &[&str]) -> Option<Self> {
        Some(Self::start_as(needs::program("redis-server")?, options))
    }

    /// Starts Valkey if it is installed, and otherwise Redis.
    fn start_valkey(options: &[&str]) -> Option<Self> {
        let is_installed = Command::new("valkey-server").arg("--version").output().is_ok();
        if is_installed { Some(Self::start_as(Command::new("valkey-server"), options)) } else { Self::start(options) }
    }

    fn start_as(command: Command, options: &[&str]) -> Self {
        let server = RedisServer::start_as(
            command,
            &[&["--enable-debug-command", "local", "--repl-diskless-sync-delay", "0"][..], options].concat(),
        );
        Self { url: format!("redis://127.0.0.1:{}", server.port), server }
    }

    fn ask<T: FromRedisValue>(&self, line: &str) -> T {
        ask(&mut connect(&self.url), line)
    }

    /// Waits until the reply to `line` contains `text`.
    fn wait_for(&self, line: &str, text: &str) {
        until(text, || self.ask::<String>(line).contains(text).then_some(()));
    }

    /// Replaces the process with one that has no data, and runs until the result is dropped.
    fn restart_empty(&self, options: &[&str]) -> (Child, TempDir) {
        assert!(command("SHUTDOWN NOSAVE").exec(&mut connect(&self.url)).is_err(), "it closes the connection");
        let (folder, mut again) = (TempDir::new().unwrap(), needs::program("redis-server").unwrap());
        again.args(["--port", &self.server.port.to_string(), "--bind", "127.0.0.1", "--save", ""]).args(options);
        (Child::spawn(again.current_dir(&folder), folder.path().join("log")).unwrap(), folder)
    }
}

/// Returns this build, or the one that `QUORATE_DAEMON` names.
fn daemon() -> PathBuf {
    std::env::var_os("QUORATE_DAEMON").map_or_else(|| env!("CARGO_BIN_EXE_quorate").into(), PathBuf::from)
}

fn url_of(cluster: &LocalCluster, node: usize) -> String {
    format!("redis://{}", cluster.nodes()[node].resp_address())
}

fn connect(url: &str) -> Connection {
    redis::Client::open(url).unwrap().get_connection().unwrap()
}

fn command(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>());
    command
}

fn ask<T: FromRedisValue>(connection: &mut Connection, line: &str) -> T {
    command(line).query(connection).unwrap()
}

fn send(connection: &mut Connection, lines: &[impl AsRef<str>]) {
    let mut pipeline = redis::pipe();
    for line in lines {
        pipeline.add_command(command(line.as_ref()));
    }
    pipeline.exec(connection).unwrap();
}

fn quorate(arguments: &[&str]) -> Finished {
    tools::run(&daemon(), arguments, "")
}

#[track_caller]
fn succeeds(arguments: &[&str]) {
    fails(arguments, 0, "");
}

/// Runs `quorate copy`, and returns its standard error.
#[track_caller]
fn fails(arguments: &[&str], code: i32, expected: &str) -> String {
    let ended = quorate(&[&["copy"][..], arguments].concat());
    assert!(ended.code == Some(code) && ended.errors.contains(expected), "{ended:?}");
    ended.errors
}
