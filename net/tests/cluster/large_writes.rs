//! Atomic writes that are larger than a group's share of the log, or than the whole log.

use crate::caches::three_and_a_cache;
use crate::coherence::read_until_local;
use crate::daemons::{Cluster, Shape, until};
use crate::database::Database;
use crate::resp::{Reply, Resp};
use crate::security::Authority;
use crate::sink::{on_one_server, status, with_sink};

const ALL: [u16; 3] = [1, 2, 3];
/// Writes `ARGV[1]` values of 50 kB.
const FILL: &str =
    "local v = string.rep('s', 50000) for i = 1, tonumber(ARGV[1]) do redis.call('SET', KEYS[1] .. i, v) end return 1";

fn start(shape: Shape) -> Cluster {
    Cluster::start(&tolerant(shape))
}

/// Gives a write almost as long as the client waits for its reply.
fn tolerant(shape: Shape) -> Shape {
    shape.set_text("limits", "request_timeout", "55 s").set_text("limits", "script_time", "15 s")
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

fn ask_with(client: &mut Resp, head: &[&str], names: &[String]) -> Reply {
    client.ask(&head.iter().copied().chain(names.iter().map(String::as_str)).collect::<Vec<_>>())
}

fn set_all(client: &mut Resp, keys: &[String], value: &str) -> Reply {
    let pairs = keys.iter().flat_map(|key| [key.as_str(), value]);
    client.ask(&["MSET"].into_iter().chain(pairs).collect::<Vec<_>>())
}

fn items(reply: Reply) -> Vec<Reply> {
    let Reply::Array(items) = reply else { panic!("{reply:?}") };
    items
}

#[test]
fn writes_of_16_mb_pass_through_every_node_and_survive_a_crash_of_all() {
    let mut cluster = start(Shape::three().core(&ALL).small_log().set_text("node", "durability", "sync"));
    let (keys, value) = (names("{t}transaction:", 16_000), "v".repeat(1_000));
    assert_eq!(set_all(&mut cluster.connect(3), &names("{t}many:", 16_000), &value), Reply::ok());
    let mut client = cluster.connect(2);
    assert_eq!(client.ask(&["MULTI"]), Reply::ok());
    client.pipeline(keys.iter().map(|key| vec!["SET", key.as_str(), value.as_str()]));
    assert_eq!(items(client.ask(&["EXEC"])).len(), keys.len());
    assert_eq!(cluster.connect(1).ask(&["EVAL", FILL, "1", "{t}script:", "320"]), Reply::Int(1));
    cluster.assert_equal(&ALL);

    cluster.kill_together(&ALL);
    ALL.into_iter().for_each(|node| cluster.node_mut(node).start());
    for node in ALL {
        assert_eq!(crate::stopping::ask(&cluster, node, "DBSIZE"), Reply::Int(32_320));
    }
    cluster.assert_equal(&ALL);
}

#[test]
fn large_entries_are_freed_and_one_that_is_too_large_has_no_effect() {
    let cluster = start(Shape::one());
    let mut client = cluster.connect(1);
    assert!(client.ask(&["EVAL", FILL, "1", "{t}", "1400"]).error().contains("do less at a time"));
    assert_eq!(client.ask(&["DBSIZE"]), Reply::Int(0));
    // Together they exceed what a leader admits at a time.
    for _ in 0..5 {
        assert_eq!(client.ask(&["EVAL", FILL, "1", "{t}", "800"]), Reply::Int(1));
        assert_eq!(client.ask(&["FLUSHALL"]), Reply::ok());
    }
}

#[test]
fn the_feed_reports_every_key_of_a_large_entry() {
    let cluster = start(Shape::one().small_log());
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["EVAL", FILL, "1", "{t}", "320"]), Reply::Int(1));
    let (mut cursor, mut count) = ("0".to_owned(), 0);
    until("the feed has all keys", || {
        let page = items(client.ask(&["FEED.READ", &cursor, "PREFIX", "{t}"]));
        let events = page.iter().find(|field| matches!(field, Reply::Array(_)));
        let (Reply::Bulk(next), Some(Reply::Array(events))) = (&page[1], events) else { panic!("{page:?}") };
        (cursor, count) = (String::from_utf8_lossy(next).into_owned(), count + events.len());
        (count >= 320).then_some(())
    });
    assert_eq!(count, 320);
}

#[test]
fn a_write_to_more_fields_than_the_feed_can_number_is_refused() {
    let cluster = start(Shape::one());
    let mut client = cluster.connect(1);
    assert_eq!(client.ask_line("HSET hash f0 v"), Reply::Int(1));
    assert!(ask_with(&mut client, &["HDEL", "hash"], &names("f", 1_000_001)).error().contains("split it"));
    assert_eq!(client.ask_line("HLEN hash"), Reply::Int(1));
}

#[test]
fn large_writes_reach_postgres_in_every_mode() {
    on_one_server(&[
        |database| write_beside_a_sink(database, "behind"),
        |database| write_beside_a_sink(database, "group"),
        |database| write_beside_a_sink(database, "sync"),
    ]);
}

/// Each write of 5 MB is larger than the log.
fn write_beside_a_sink(database: &Database, mode: &'static str) {
    let cluster = start(with_sink(Shape::three().small_log(), &database.address()).set_text("sink", "mode", mode));
    let (mut client, keys) = (cluster.connect(2), names("{t}", 1_000));
    // Each query starts a server process, so polling with queries would slow the sink down.
    let is_writing = || mode == "behind" && ALL.iter().any(|node| !items(status(&cluster, *node, "behind")).is_empty());
    let wait_for_rows = |letter: &str| {
        let query = format!("SELECT count(*) FROM quorate.keys WHERE value = repeat('{letter}', 5000)");
        until(mode, || (!is_writing() && database.try_ask(&query).ok()? == [["1000"]]).then_some(()));
    };
    until("the sink is ready", || (client.ask_line("SET {t}0 v ACK SINK") == Reply::ok()).then_some(()));
    assert_eq!(set_all(&mut client, &keys, &"m".repeat(5_000)), Reply::ok(), "{mode}");
    wait_for_rows("m");

    let value = "t".repeat(5_000);
    assert_eq!(client.ask(&["MULTI"]), Reply::ok());
    client.pipeline(keys.iter().map(|key| vec!["SET", key.as_str(), value.as_str()]));
    assert_eq!(items(client.ask(&["EXEC"])).len(), keys.len(), "{mode}");
    wait_for_rows("t");
    cluster.assert_equal(&ALL);
}

#[test]
fn one_command_deletes_200_000_keys() {
    let cluster = start(Shape::three());
    let (mut client, keys) = (cluster.connect(2), names("{site}:cache:fragments:", 200_000));
    assert_eq!(set_all(&mut client, &keys, "v"), Reply::ok());
    assert_eq!(ask_with(&mut client, &["DEL"], &keys), Reply::Int(200_000));
    assert_eq!(client.ask(&["SET", "spread:7", "v"]), Reply::ok());
    assert_eq!(ask_with(&mut client, &["DEL"], &names("spread:", 200_000)), Reply::Int(1));
    cluster.assert_equal(&ALL);
}

#[test]
fn a_union_of_140_000_members_is_read_and_stored() {
    let cluster = start(Shape::three().small_log());
    let mut client = cluster.connect(2);
    for key in ["{t}a", "{t}b"] {
        assert_eq!(ask_with(&mut client, &["SADD", key], &names(key, 70_000)), Reply::Int(70_000));
    }
    assert_eq!(items(client.ask_line("SUNION {t}a {t}b")).len(), 140_000);
    assert_eq!(client.ask_line("ZUNIONSTORE {t}c 2 {t}a {t}b"), Reply::Int(140_000));
    assert_eq!(client.ask_line("ZCARD {t}c"), Reply::Int(140_000));
    cluster.assert_equal(&ALL);
}

/// At least one of the two nodes forwards its write.
fn assert_replicates_16_mb(cluster: &Cluster) {
    for node in [1, 2] {
        assert_eq!(crate::stopping::ask(cluster, node, "SET {t}0 v"), Reply::ok());
        assert_eq!(set_all(&mut cluster.connect(node), &names("{t}", 320), &"v".repeat(50_000)), Reply::ok());
    }
    cluster.assert_equal(&ALL);
}

#[test]
fn a_large_write_crosses_shared_memory() {
    assert_replicates_16_mb(&start(Shape::three().unix_sockets().set("listen", "shared_memory", true)));
}

#[test]
fn a_large_write_crosses_tls() {
    let mut cluster = Cluster::launch(&tolerant(Shape::three()), &[false; 3]);
    let authority = Authority::create(cluster.folder().join("certs"));
    for id in ALL {
        let node = cluster.node_mut(id);
        node.environment = authority.variables(id);
        node.environment.push(("QUORATE_TLS__CLIENTS", "optional".to_owned()));
        node.start();
    }
    ALL.into_iter().for_each(|id| authority.set(&cluster, id, "ready"));
    assert_replicates_16_mb(&cluster);
}

#[test]
fn a_large_write_invalidates_a_cache_node() {
    // The reader lease should outlast the large write, so that only an invalidation replaces the copy.
    let cluster = three_and_a_cache(tolerant(Shape::three().fixed_lease("500 ms")));
    let (mut writer, mut reader, keys) = (cluster.connect(4), cluster.connect(4), names("match:{t}", 16_000));
    assert_eq!(writer.ask(&["SET", &keys[7], "1", "ACK", "coherent"]), Reply::ok());
    assert_eq!(reader.ask(&["READONLY"]), Reply::ok());
    read_until_local(&cluster, 4, &mut reader, &keys[7], 1);
    let value = "v".repeat(1_000);
    assert_eq!(set_all(&mut writer, &keys, &value), Reply::ok());
    until("the copy is replaced", || (reader.ask(&["GET", &keys[7]]) == Reply::bulk(&value)).then_some(()));
}

#[test]
fn a_transaction_writes_16_mb_in_small_values() {
    let cluster = start(Shape::three());
    let (mut client, keys, value) = (cluster.connect(2), names("{t}", 160_000), "v".repeat(100));
    assert_eq!(client.ask(&["MULTI"]), Reply::ok());
    client.pipeline(keys.iter().map(|key| vec!["SET", key.as_str(), value.as_str()]));
    assert_eq!(items(client.ask(&["EXEC"])).len(), keys.len());
    cluster.assert_equal(&ALL);
}

fn lacks_memory(reply: &Reply) -> bool {
    reply.is_error("OOM") && reply.error().contains("node.resident_max")
}

#[test]
fn a_store_or_script_that_would_exceed_resident_max_is_refused() {
    let cluster = start(Shape::one().small_log().set_text("node", "resident_max", "256 MiB"));
    let mut client = cluster.connect(1);
    assert_eq!(ask_with(&mut client, &["SADD", "{t}a"], &names("m", 30_000)), Reply::Int(30_000));
    let sources = vec!["{t}a".to_owned(); 110];
    until("the node has measured its memory", || {
        client.ask_line("DEL {t}b");
        lacks_memory(&ask_with(&mut client, &["ZUNIONSTORE", "{t}b", "110"], &sources)).then_some(())
    });
    assert_eq!(client.ask_line("ZUNIONSTORE {t}c 2 {t}a {t}a"), Reply::Int(30_000));
    let reply = client.ask(&["EVAL", FILL, "1", "{t}", "1000"]);
    assert!(lacks_memory(&reply), "{reply:?}");
    assert_eq!(client.ask(&["DBSIZE"]), Reply::Int(2));
}

#[test]
fn a_full_follower_is_sent_no_large_entry() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let (mut client, keys) = (cluster.connect(1), names(&"{t}".repeat(333), 6_000));
    assert_eq!(client.ask(&["SET", &keys[0], "v"]), Reply::ok());
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start_with(&["--set", "node.resident_max=1MiB"]);
    until("the leader knows", || lacks_memory(&client.ask_line("SET {t} v")).then_some(()));
    until("it refuses", || lacks_memory(&ask_with(&mut client, &["DEL"], &keys[1..])).then_some(()));
    assert_eq!(client.ask(&["DEL", &keys[0]]), Reply::Int(1));
}
