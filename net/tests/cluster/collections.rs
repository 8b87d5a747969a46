//! Sets, sorted sets, lists, streams and scripts in a cluster. `clients` compares their replies with those of Redis.

mod bad_input;
mod blocking;
mod bounds;
mod every_command;
pub(crate) mod examples;
mod key_names;
mod libraries;
mod long_scripts;
mod queues;
mod survival;

use crate::daemons::{Cluster, Shape, until};
use crate::database::Database;
use crate::redis_tools::{ask, items};
use crate::resp::{Reply, Resp};
use crate::transactions::{check, run, show};

const ALL: [u16; 3] = [1, 2, 3];

/// Returns the contents of each key, without idle times.
pub(crate) fn contents(client: &mut Resp, keys: &[String]) -> Vec<String> {
    let types: Vec<String> = client.pipeline(keys.iter().map(|key| vec!["TYPE", key])).iter().map(show).collect();
    let reads = |kind: &str| -> &'static [&'static str] {
        match kind {
            "none" => &[],
            "string" => &["GET _"],
            "list" => &["LRANGE _ 0 -1"],
            "zset" => &["ZRANGE _ 0 -1 WITHSCORES"],
            "stream" => &["XINFO STREAM _", "XRANGE _ - +", "XINFO GROUPS _", "XPENDING _ g"],
            _ => &["SMEMBERS _"],
        }
    };
    let lines = keys.iter().zip(&types).flat_map(|(key, kind)| reads(kind).iter().map(|read| read.replace('_', key)));
    let lines: Vec<String> = lines.collect();
    let mut replies = client.pipeline(lines.iter().map(|line| line.split(' ').collect())).into_iter();
    let describe = |kind: &String| {
        let own: Vec<Reply> = replies.by_ref().take(reads(kind).len()).collect();
        let mut parts: Vec<String> = if kind == "set" { items(&own[0]) } else { &own[..] }.iter().map(show).collect();
        match kind.as_str() {
            "set" => parts.sort(),
            "stream" => parts[0] = show(&crate::leases::field(&own[0], "last-generated-id")),
            _ => {}
        }
        parts.join(" ")
    };
    types.iter().map(describe).collect()
}

/// Sends `command` with the arguments for each number below `count`, a thousand numbers at a time.
fn add_many(client: &mut Resp, command: &str, count: usize, arguments: impl Fn(usize) -> String) {
    for first in (0..count).step_by(1_000) {
        let arguments: Vec<String> = (first..count.min(first + 1_000)).map(&arguments).collect();
        let reply = ask(client, &format!("{command} {}", arguments.join(" ")));
        assert!(matches!(reply, Reply::Int(1..)), "{command}: {reply:?}");
    }
}

#[test]
fn a_sink_refuses_the_collections_that_it_must_store_and_counts_the_others() {
    let Some(database) = Database::start() else { return };
    // The first write shows that the sink is ready only for its own partition.
    let shape = Shape::one().partitions(1).set_text("sink", "database", &database.address());
    let cluster = Cluster::start(&shape.clone().set("sink", "sync", r#"["s*"]"#));
    let client = &mut cluster.connect(1);
    until("the database is connected", || (run(client, "SET {t}text 1 ACK SINK") == "OK").then_some(()));
    let writes = ["SADD _ a", "ZADD _ 1 a", "RPUSH _ a", "XADD _ * f v"];
    let assert_refused = |client: &mut Resp, line: &str| {
        let reply = ask(client, line);
        assert!(matches!(&reply, Reply::Error(text) if text.to_lowercase().contains("sink")), "{line}: {reply:?}");
    };
    for write in writes {
        assert_refused(client, &write.replace('_', "s{t}"));
        assert_refused(client, &format!("REQUEST.RUN k ACK SINK DO {}", write.replace('_', "k")));
    }
    // Bitmaps and HyperLogLogs are strings, which it stores.
    check(client, &[("SETBIT sbits 1 1; BITFIELD sbits SET u1 7 1; SETBIT bits 1 1", "0 [0] 0")]);
    assert_eq!(database.value("sbits").as_deref(), Some("A"));
    until("the bitmap is stored", || database.value("bits").filter(|value| value == "@"));
    check(client, &[("PFADD ssketch a", "1")]);
    assert_eq!(database.try_ask("SELECT count(*) FROM quorate.keys WHERE key = 'ssketch'").unwrap(), [["1"]]);
    check(client, &[("RPUSH {t}list a", "1")]);
    for line in ["RENAME {t}text s{t}", "LMOVE {t}list s{t} LEFT LEFT", "EVAL redis.call('set','s{t}',1) 1 {t}"] {
        assert_refused(client, line);
    }
    check(client, &[("EXISTS s{t} k; LLEN {t}list; RENAME {t}text {t}moved", "0 1 OK")]);
    until("the row moves", || database.value("{t}moved").filter(|_| database.value("{t}text").is_none()));
    check(client, &[("RENAME {t}list {t}moved", "OK")]);
    until("a list leaves no stale row", || database.value("{t}moved").is_none().then_some(()));
    assert!(matches!(crate::sink::status(&cluster, 1, "skipped_collections"), Reply::Int(1..)));
    drop(cluster);

    let Some(database) = Database::start() else { return };
    let cluster =
        Cluster::start(&shape.set_text("sink", "database", &database.address()).set_text("sink", "mode", "group"));
    writes.iter().for_each(|write| assert_refused(&mut cluster.connect(1), &write.replace('_', "k")));
}
