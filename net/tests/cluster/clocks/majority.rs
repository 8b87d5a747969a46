//! The wall time is the one that a majority of the nodes has.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use super::{fake_time, library, step};
use crate::admin::{scrape, wait_until_ready};
use crate::daemons::{Cluster, Shape, until};
use crate::database::Database;
use crate::operator::{cli, retry_cli, wait_for_log};
use crate::order_book::start_exchange;
use crate::redis_tools::items;
use crate::resp::Reply;
use crate::sink::with_sink;
use crate::stopping::{ask, ask_with, start, terminate};

const ALL: [u16; 3] = [1, 2, 3];
const HOUR_S: i64 = 3_600;
/// Far more than a test takes, and far less than the error of a clock.
const SLACK_S: i64 = 600;

fn true_time_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_secs().cast_signed()
}

/// Starts a cluster whose nodes have these errors. Returns the files that change their clocks.
fn start_faked(shape: &Shape, library: &Path, errors: [&str; 3]) -> (Cluster, [PathBuf; 3]) {
    let mut cluster = Cluster::launch(shape, &[false; 3]);
    let files = ALL.map(|node| fake_time(&mut cluster, node, library, errors[usize::from(node) - 1], true));
    start(&mut cluster, &ALL);
    ALL.into_iter().for_each(|node| wait_until_ready(&cluster, node));
    (cluster, files)
}

fn wait_for_offset(cluster: &Cluster, node: u16, offset_s: f64) {
    let measured = || scrape(&cluster.admin(node))["quorate_clock_offset_seconds"];
    until(&format!("node {node} is {offset_s} s off"), || ((measured() - offset_s).abs() < 60.0).then_some(()));
}

fn number_in(text: &str, separator: char, position: usize) -> i64 {
    text.split(separator).nth(position).and_then(|word| word.parse().ok()).unwrap_or_else(|| panic!("{text}"))
}

fn integer(reply: &Reply) -> i64 {
    if let Reply::Int(number) = reply { *number } else { panic!("{reply:?}") }
}

/// Returns the time that a new stream's first id shows.
fn stream_time_s(cluster: &Cluster, node: u16) -> i64 {
    ask(cluster, node, "DEL ticks");
    number_in(&ask(cluster, node, "XADD ticks * px 1").text(), '-', 0) / 1_000
}

/// Checks every command that uses the wall time.
fn assert_true_time(cluster: &Cluster, node: u16) {
    let now_s = true_time_s();
    assert_eq!(ask(cluster, node, &format!("SET absolute v EXAT {}", now_s + 1_800)), Reply::ok());
    assert_eq!(ask(cluster, node, "SET relative v EX 1800"), Reply::ok());
    let script_time = |script| {
        let reply = ask_with(cluster, node, &["EVAL", script, "1", "k"]);
        number_in(&items(&reply)[0].text(), ' ', 0)
    };
    let times_s = [
        now_s + 1_800 - integer(&ask(cluster, node, "TTL absolute")),
        integer(&ask(cluster, node, "EXPIRETIME relative")) - 1_800,
        stream_time_s(cluster, node),
        script_time("return redis.call('TIME')"),
        script_time("redis.call('SET', KEYS[1], 'v') return redis.call('TIME')"),
    ];
    assert!(times_s.iter().all(|time_s| (time_s - now_s).abs() < SLACK_S), "{times_s:?} at {now_s}");
}

fn set_locks(cluster: &Cluster, node: u16) {
    (0..64).for_each(|key| assert_eq!(ask(cluster, node, &format!("SET lock{key} v NX EX 1800")), Reply::ok()));
}

fn assert_locks_held(cluster: &Cluster, node: u16) {
    for key in 0..64 {
        let left_s = integer(&ask(cluster, node, &format!("TTL lock{key}")));
        assert!((1_800 - SLACK_S..=1_800).contains(&left_s), "lock{key} has {left_s} s left");
    }
}

#[test]
fn a_leader_with_a_wrong_clock_expires_no_order_and_is_reported() {
    let Some(library) = library() else { return };
    let mut cluster = start_exchange(&Shape::leader_and_followers());
    let call = |cluster: &Cluster, input| {
        let reply = ask_with(cluster, 3, &["MACHINE.CALL", "{A}", "book", input]).text();
        assert!((number_in(&reply, ' ', 1) / 1_000_000_000 - true_time_s()).abs() < SLACK_S, "{reply}");
        reply
    };
    call(&cluster, "BUY 1 10 9 1800000");
    cluster.wait_for_rejoin(3);
    cluster.node_mut(3).kill();
    let file = fake_time(&mut cluster, 3, &library, "+1h", true);
    cluster.node_mut(3).start();
    cluster.wait_for_rejoin(3);
    retry_cli(&cluster, 1, "partition move 0 --leader 3 --wait");
    for (error, offset_s, side) in
        [("+1h", 3_600.0, "ahead of the cluster time"), ("-1h", -3_600.0, "behind the cluster time")]
    {
        step(&file, error);
        wait_for_offset(&cluster, 3, offset_s);
        assert!(call(&cluster, "SELL 2 10 1").ends_with("ACCEPTED 1:10:1"), "the order rests");
        assert_true_time(&cluster, 3);
        until("the status names the clock", || cli(&cluster, 1, "status").1.contains(side).then_some(()));
    }
    wait_for_log(&cluster, 3, "wrong clock");
    assert!(!cluster.node(1).log().contains("wrong clock"));
    step(&file, "+0");
    wait_for_log(&cluster, 3, "agrees with the cluster time again");

    let time_ns = |reply: String| number_in(&reply, ' ', 1);
    let placed_ns = time_ns(call(&cluster, "SELL 8 500 1 200"));
    until("the book's time passes", || (time_ns(call(&cluster, "CANCEL 9 0")) > placed_ns + 200_000_000).then_some(()));
    assert!(call(&cluster, "BUY 7 500 1").ends_with("ACCEPTED"), "the brief order has expired");
}

#[test]
fn keys_survive_a_takeover_right_after_a_step() {
    let Some(library) = library() else { return };
    let (mut cluster, files) = start_faked(&Shape::three().partitions(12).suspicion("1 s"), &library, ["+0"; 3]);
    set_locks(&cluster, 3);
    step(&files[1], "+1h");
    cluster.node_mut(1).kill();
    until("node 1 leads nothing", || cluster.try_status(3)?.groups.iter().all(|group| group.leader != 1).then_some(()));
    assert_locks_held(&cluster, 3);
    until("the dispute shows", || (scrape(&cluster.admin(3))["quorate_clock_disputed"] > 0.0).then_some(()));
    assert_true_time(&cluster, 2);
}

#[test]
fn a_node_that_is_wrong_from_the_start_of_the_cluster_expires_nothing() {
    let Some(library) = library() else { return };
    let (mut cluster, files) = start_faked(&Shape::three().partitions(6), &library, ["+1h", "+0", "+0"]);
    assert_true_time(&cluster, 1);
    set_locks(&cluster, 1);
    terminate(&mut cluster, &ALL);
    step(&files[0], "+2h");
    start(&mut cluster, &ALL);
    assert_locks_held(&cluster, 1);
    assert_true_time(&cluster, 1);
}

#[test]
fn a_node_that_joins_takes_the_cluster_time_before_it_gets_a_group() {
    let Some(library) = library() else { return };
    let mut cluster = Cluster::start(&Shape::one().core(&[1]).joiners(1));
    fake_time(&mut cluster, 2, &library, "-1h", true);
    cluster.node_mut(2).start_with(&[]);
    wait_for_log(&cluster, 2, "behind the cluster time");
    wait_until_ready(&cluster, 2);
    assert!(!cluster.node(2).log().contains("uses the earliest clock"));
    assert_true_time(&cluster, 2);
}

#[test]
fn cache_nodes_do_not_outvote_a_data_node() {
    let Some(library) = library() else { return };
    let mut cluster = Cluster::start(&Shape::one().core(&[1]).joiners(2));
    for cache in [2, 3] {
        fake_time(&mut cluster, cache, &library, "+1h", true);
        cluster.node_mut(cache).environment.push(("QUORATE_NODE__CACHE", "match:*".to_owned()));
        cluster.node_mut(cache).start_with(&[]);
    }
    [2, 3].into_iter().for_each(|cache| wait_for_log(&cluster, cache, "wrong clock"));
    assert_true_time(&cluster, 1);
    assert!(!cluster.node(1).log().contains("wrong clock"));
}

#[test]
fn a_step_of_all_clocks_is_followed_and_ages_no_key() {
    let Some(library) = library() else { return };
    let (cluster, files) = start_faked(&Shape::three(), &library, ["+0"; 3]);
    set_locks(&cluster, 1);
    for (error, error_s) in [("+1h", HOUR_S), ("-1h", -HOUR_S)] {
        files.iter().for_each(|file| step(file, error));
        let is_followed = || (stream_time_s(&cluster, 1) - true_time_s() - error_s).abs() < SLACK_S;
        until("the cluster follows the step", || is_followed().then_some(()));
        ALL.into_iter().for_each(|node| wait_for_offset(&cluster, node, 0.0));
        assert_locks_held(&cluster, 1);
    }
}

fn with_expiring_rows(database: &Database) -> Shape {
    let shape = with_sink(Shape::leader_and_followers(), &database.address());
    shape.set("sink", "read_through", "['n:*']").set("sink", "expire_rows", true)
}

#[test]
fn a_leader_that_shares_a_wrong_clock_with_the_database_purges_no_live_row() {
    let Some((library, database)) = library().zip(Database::start()) else { return };
    database.ask(
        "CREATE FUNCTION public.now() RETURNS timestamptz AS $$ SELECT pg_catalog.now() + interval '1 h' $$ LANGUAGE sql;
        ALTER ROLE prices SET search_path = public, pg_catalog",
    );
    let (mut cluster, _) = start_faked(&with_expiring_rows(&database), &library, ["+1h", "+0", "+0"]);
    for key in ["n:expired", "n:live"] {
        assert_eq!(ask(&cluster, 1, &format!("SET {key} v EX 1800 ACK SINK")), Reply::ok());
    }
    // A node purges when it starts, and then only once a minute.
    terminate(&mut cluster, &ALL);
    database.ask("UPDATE quorate.keys SET ends_at = ends_at - interval '1 day' WHERE key = 'n:expired'");
    start(&mut cluster, &ALL);
    let keys = || database.ask("SELECT key FROM quorate.keys");
    assert_eq!(until("a row is purged", || Some(keys()).filter(|keys| keys.len() < 2)), [["n:live"]]);
}

#[test]
fn a_write_that_arrives_before_the_cluster_time_stores_no_wrong_deadline() {
    let Some((library, database)) = library().zip(Database::start()) else { return };
    let (mut cluster, _) = start_faked(&with_expiring_rows(&database), &library, ["+0", "+0", "-1h"]);
    cluster.node_mut(3).kill();
    [1, 2].into_iter().for_each(|node| cluster.node(node).pause());
    cluster.node_mut(3).start();
    let mut client = cluster.connect(3);
    // This is answered once the node no longer holds requests for its start.
    client.ask_line("CLUSTER KEYSLOT k");
    let write = ["SET", "n:early", "v", "EX", "1800", "ACK", "SINK"];
    client.send(&write);
    cluster.connect(3).ask(&["PING"]);
    [1, 2].into_iter().for_each(|node| cluster.node(node).resume());
    if client.receive() != Reply::ok() {
        assert_eq!(ask_with(&cluster, 3, &write), Reply::ok());
    }
    assert_eq!(database.ask("SELECT key FROM quorate.keys WHERE ends_at > now()"), [["n:early"]]);
}
