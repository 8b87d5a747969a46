//! The feed as Server-Sent Events: what readers get, where they resume, and which are refused.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod access;
pub(crate) mod chromium;
mod many_readers;
pub(crate) mod source;
mod tutorial;

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::json;

use super::admin::scrape;
use super::daemons::{Cluster, Shape, until};
use super::resp::Reply;
use source::Source;

const ORIGIN: &str = "https://scores.example";

fn start(shape: Shape) -> Cluster {
    Cluster::start(&shape.set("http", "anonymous", true).set("http", "origins", format!("['{ORIGIN}']")))
}

fn metric(cluster: &Cluster, name: &str) -> f64 {
    scrape(&cluster.admin(1))[&format!("quorate_{name}")]
}

#[test]
fn a_snapshot_is_followed_by_the_changes_of_its_prefix() {
    for io in ["auto", "mio"] {
        let cluster = start(Shape::one().io(&[io]).partitions(4));
        let mut client = cluster.connect(1);
        client.pipeline([vec!["HSET", "match:1", "home", "0"], vec!["SET", "other", "1"]].into_iter());
        let mut source = Source::open(&cluster.http(1), "prefix=match%3A&from=snapshot");
        let snapshot = json!({"event": "snapshot", "key": "match:1", "field": "home", "value": "0"});
        assert_eq!(source.until_live(), [json!({"event": "reset", "slots": "0-16383"}), snapshot]);
        // Its prefix widens the shared read.
        let mut other = Source::open(&cluster.http(1), "prefix=oth");
        assert!(other.until_live().is_empty());
        client.pipeline([vec!["INCR", "other"], vec!["HINCRBY", "match:1", "home", "2"]].into_iter());
        assert_eq!(other.next()["value"], "2");
        let change = source.next();
        assert_eq!([&change["key"], &change["field"], &change["value"]], ["match:1", "home", "2"]);
        drop((source, other, client));
        until("the readers are gone", || (metric(&cluster, "http_readers") == 0.0).then_some(()));
        let reads = || metric(&cluster, "http_feed_reads_total{kind=\"shared\"}");
        until("the shared read ends", || {
            let before = reads();
            // Longer than a read blocks.
            std::thread::sleep(std::time::Duration::from_millis(1_500));
            (reads() == before).then_some(())
        });
    }
}

#[test]
fn line_breaks_and_binary_data_stay_inside_their_event() {
    let cluster = start(Shape::one());
    let (mut client, mut source) = (cluster.connect(1), Source::open(&cluster.http(1), ""));
    source.until_live();
    let text = "<b>1</b>\r\n\nevent: live\rid: 7\ndata: {}\n\n\0\u{2028}";
    client.ask(&["SET", text, text]);
    assert_eq!(source.next(), json!({"event": "set", "key": text, "value": text}));
    client.send_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\n\xff\r\n$2\r\n\xfe\n\r\n");
    assert_eq!(source.next(), json!({"event": "set", "key_base64": "/w==", "value_base64": "/go="}));
}

#[test]
fn a_reader_resumes_at_another_node_without_a_gap() {
    let mut cluster = start(Shape::five());
    let (mut client, mut source) = (cluster.connect(2), Source::open(&cluster.http(1), "prefix=k&from=snapshot"));
    source.until_live();
    client.ask(&["SET", "k-seen", "1"]);
    assert_eq!(source.next()["key"], "k-seen");
    cluster.node_mut(1).kill();
    let keys: Vec<String> = (0..300).map(|number| format!("k{number}")).collect();
    for key in &keys {
        until("its group has a leader", || (client.ask(&["SET", key, "1"]) == Reply::ok()).then_some(()));
    }
    let header = format!("Last-Event-ID: {}\r\n", source.last_id);
    let mut resumed = Source::open_with(&cluster.http(5), "prefix=k&from=snapshot", &header);
    let events = resumed.until_live();
    assert!(events.iter().all(|event| event["event"] == "set" && event["key"] != "k-seen"), "{events:?}");
    assert!(keys.iter().all(|key| events.iter().any(|event| event["key"] == **key)));
    until("its group has a leader", || (client.ask(&["SET", "k-later", "1"]) == Reply::ok()).then_some(()));
    assert_eq!(resumed.next()["key"], "k-later");
}

#[test]
fn ids_are_short_with_many_partitions_and_resume_from_a_snapshot_elsewhere() {
    let cluster = start(Shape::three().partitions(256));
    let (mut client, mut source) = (cluster.connect(1), Source::open(&cluster.http(1), "prefix=k&from=snapshot"));
    source.until_live();
    client.ask(&["SET", "k-seen", "1"]);
    assert_eq!(source.next()["key"], "k-seen");
    let id = source.last_id.clone();
    assert!(id.len() < 40, "{id}");
    drop(source);
    let Reply::Array(reply) = client.ask(&["FEED.READ", "$"]) else { panic!("a page") };
    let Reply::Bulk(cursor) = &reply[1] else { panic!("a cursor") };
    client.ask(&["SET", "k-missed", "1"]);
    let resume = |node, from: &str, id: &str| {
        let (query, header) = (format!("prefix=k&from={from}"), format!("Last-Event-ID: {id}\r\n"));
        let events = Source::open_with(&cluster.http(node), &query, &header).until_live();
        let mut events: Vec<String> = events.iter().map(|it| format!("{} {}", it["event"], it["key"])).collect();
        events.sort();
        events.join(", ").replace('"', "")
    };
    assert_eq!(resume(1, "snapshot", &id), "set k-missed");
    assert_eq!(resume(2, "snapshot", &id), "reset null, snapshot k-missed, snapshot k-seen");
    assert_eq!(resume(2, "now", &id), "reset null");
    // Earlier releases gave whole cursors as ids.
    assert_eq!(resume(2, "snapshot", str::from_utf8(cursor).unwrap()), "set k-missed");
}

#[test]
fn readers_that_join_under_load_get_each_change_once() {
    let cluster = start(Shape::three().partitions(8));
    let keys: Vec<String> = (0..400).map(|number| format!("k{number}")).collect();
    let (mut client, is_done) = (cluster.connect(1), AtomicBool::new(false));
    let mut first = Source::open(&cluster.http(1), "prefix=k");
    first.until_live();
    let join = |number: usize| {
        let query = [String::from("from=snapshot"), format!("last_event_id={}", first.last_id)];
        let mut source = Source::open(&cluster.http([1, 2, 3][number % 3]), &format!("prefix=k&{}", query[number % 2]));
        (source.until_live(), source)
    };
    // Each key is written once, so no later event can hide a lost one.
    let readers: Vec<_> = thread::scope(|scope| {
        scope.spawn(|| {
            let replies: Vec<Reply> = keys.iter().map(|key| client.ask(&["SET", key, "1"])).collect();
            is_done.store(true, Ordering::Relaxed);
            assert!(replies.iter().all(|reply| *reply == Reply::ok()));
        });
        (0..30).take_while(|number| *number < 2 || !is_done.load(Ordering::Relaxed)).map(join).collect()
    });
    for (events, mut source) in readers {
        let (mut events, mut seen, mut changed) = (events.into_iter(), HashSet::new(), HashSet::new());
        while seen.len() < keys.len() {
            let event = events.next().unwrap_or_else(|| source.next());
            seen.extend(event["key"].as_str().map(str::to_owned));
            assert!(event["event"] != "set" || changed.insert(event["key"].to_string()), "repeated: {event}");
        }
    }
}

#[test]
fn a_snapshot_reader_gets_a_new_snapshot_after_a_gap() {
    // The filler must overrun the log that has the key, and one reset must cover all slots.
    let shape = Shape::one().partitions(1).set_text("node", "log_memory", "16 MiB");
    let cluster = start(shape.set_text("limits", "value_max", "64 KiB"));
    let (mut client, mut source) = (cluster.connect(1), Source::open(&cluster.http(1), "prefix=k&from=snapshot"));
    source.until_live();
    let reloaded = |value| {
        [json!({"event": "reset", "slots": "0-16383"}), json!({"event": "snapshot", "key": "k", "value": value})]
    };
    client.pipeline([vec!["FLUSHALL"], vec!["SET", "k", "after the flush"]].into_iter());
    assert_eq!(source.next()["event"], "reset");
    while source.next()["value"] != "after the flush" {}

    let (id, filler) = (source.last_id.clone(), "x".repeat(60_000));
    drop(source);
    client.ask(&["SET", "k", "missed"]);
    (0..400).for_each(|_| assert_eq!(client.ask(&["SET", "filler", &filler]), Reply::ok()));
    let resume =
        |from| Source::open(&cluster.http(1), &format!("prefix=k&from={from}&last_event_id={id}")).until_live();
    assert_eq!(resume("snapshot"), reloaded("missed"));
    assert_eq!(resume("now")[0]["event"], "reset");
}
