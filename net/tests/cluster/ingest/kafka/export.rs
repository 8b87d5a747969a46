//! What `quorate export` publishes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use super::{EXPORTER, Ingest, Kafka, TOPIC, gateway, set_exporter};
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::resp::{Reply, Resp};

fn export(cluster: &Cluster, url: &str, flags: &[&str]) -> Ingest {
    Ingest::spawn(quorate().args(["export", url, "--connect", &cluster.resp(1)]).args(flags))
}

fn limited_url(kafka: &Kafka, bytes_max: usize) -> String {
    format!("kafka://{}/{TOPIC}", gateway::start(&kafka.brokers, &gateway::Rule::BytesMax(bytes_max)))
}

/// Returns the URL of a topic that has a setting, and the length of the longest request for it.
fn configured_url(kafka: &Kafka, name: &'static str, value: &str) -> (String, Arc<AtomicUsize>) {
    let longest = Arc::new(AtomicUsize::new(0));
    let rule = gateway::Rule::Setting(name, value.to_owned(), Arc::clone(&longest));
    (format!("kafka://{}/{TOPIC}", gateway::start(&kafka.brokers, &rule)), longest)
}

fn wait_for_records(kafka: &Kafka, count: usize) -> Vec<Value> {
    until(&format!("{count} records are exported"), || Some(kafka.consume()).filter(|records| records.len() >= count))
}

fn run(resp: &mut Resp, lines: &[&str]) {
    lines.iter().for_each(|line| _ = crate::feed::run(resp, line));
}

/// Returns some fields of each record that has a key.
fn shown(records: &[Value], names: &[&str]) -> Vec<String> {
    let show = |record: &Value| names.iter().filter_map(|name| record[name].as_str()).collect::<Vec<_>>().join(" ");
    records.iter().filter(|record| record["key"].is_string()).map(show).collect()
}

#[test]
fn a_snapshot_gives_the_current_keys_and_then_their_changes() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::five());
    let (mut resp, large) = (cluster.connect(1), "x".repeat(10_000));
    run(
        &mut resp,
        &["SET m:{1}a 1", "INCRBY m:{1}a 4", "HSET m:{1}h f 2", "SET m:{1}gone 3", "DEL m:{1}gone", "SET other 4"],
    );
    run(&mut resp, &[&format!("SET m:large {large}")]);
    let start = || export(&cluster, &kafka.url(), &["--snapshot", "--prefix", "m:"]);
    let exporter = start();
    // The mock's topic has four partitions.
    let records = wait_for_records(&kafka, 4 + 3);
    let first = json!({"event": "snapshot.start", "group": 0, "slots": "0-16383"});
    assert_eq!((&records[0], records.iter().filter(|record| **record == first).count()), (&first, 4));
    let mut keys = shown(&records, &["event", "key", "field", "value"]);
    keys.sort();
    assert_eq!(keys, [&*format!("snapshot m:large {large}"), "snapshot m:{1}a 5", "snapshot m:{1}h f 2"]);
    run(&mut resp, &["SET m:{1}a 6"]);
    wait_for_records(&kafka, 8);
    exporter.stop().exits(0, &["gaps: 0"]);

    run(&mut resp, &["SET m:{1}a 7"]);
    let exporter = start();
    let mut changes = shown(&wait_for_records(&kafka, 9), &["key", "event", "value"]);
    changes.retain(|change| change.starts_with("m:{1}a"));
    assert_eq!(changes, ["m:{1}a snapshot 5", "m:{1}a set 6", "m:{1}a set 7"]);
    exporter.stop().exits(0, &["continues there", "changes exported: 1,"]);
}

#[test]
fn transitions_and_waiting_list_outcomes_are_exported() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    let (mut resp, exporter) = (cluster.connect(1), export(&cluster, &kafka.url(), &[]));
    resp.ask(&["SM.DEFINE", "{1}press", "initial = 'on'\n[[rule]]\nfrom = 'on'\nevent = 'stop'\nto = 'off'"]);
    run(
        &mut resp,
        &["SM.APPLY {1}press stop", "WAITLIST.SUBMIT {1}trade t1 x NEED 1", "WAITLIST.CONFIRM {1}trade t1 desk"],
    );
    let expected = ["transition {1}press off", "waitlist.submitted {1}trade", "waitlist.approved {1}trade"];
    assert_eq!(shown(&wait_for_records(&kafka, 3), &["event", "key", "to"]), expected);
    exporter.stop().exits(0, &["changes exported: 3,"]);
}

#[test]
fn the_feed_continues_an_export_of_the_streams_with_the_same_records() {
    let (Some(kafka), Some(whole)) = (Kafka::mock(1), Kafka::mock(1)) else { return };
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    let writes = ["SET {1}a 1", "INCRBY {1}a 2", "APPEND {1}a 3", "HSET {1}h f 4", "DEL {1}a"];
    set_exporter(&cluster, "-feed.read");
    export(&cluster, &kafka.url(), &[&EXPORTER[..], &["--snapshot"]].concat())
        .exits(1, &["--snapshot needs FEED.READ"]);
    run(&mut resp, &writes);
    let exporter = export(&cluster, &kafka.url(), &EXPORTER);
    wait_for_records(&kafka, 5);
    exporter.stop().exits(0, &["reading with XREAD", "changes exported: 5,"]);

    set_exporter(&cluster, "+feed.read");
    run(&mut resp, &["SET {1}a 5"]);
    let exporter = export(&cluster, &kafka.url(), &EXPORTER);
    let records = wait_for_records(&kafka, 6);
    assert!(!exporter.stop().exits(0, &["changes exported: 1, gaps: 0"]).contains("XREAD"));
    let _exporter = export(&cluster, &whole.url(), &["--name", "whole"]);
    assert_eq!(wait_for_records(&whole, 6), records);
}

#[test]
fn a_position_that_the_log_does_not_hold_is_a_gap() {
    let Some(kafka) = Kafka::mock(1) else { return };
    // The stored position names one group, which must have all slots.
    let cluster = Cluster::start(&Shape::one().partitions(1));
    let mut resp = cluster.connect(1);
    // As releases without the feed store it, for another cluster.
    run(&mut resp, &[r#"SET quorate-export:moved {"ids":{"0":"900000-1"},"kafka_partitions":1}"#]);
    let exporter = export(&cluster, &kafka.url(), &["--name", "moved"]);
    let reset = &wait_for_records(&kafka, 1)[0];
    assert_eq!([&reset["event"], &reset["group"], &reset["slots"]], [&json!("reset"), &json!(0), &json!("0-16383")]);
    assert!(reset["id"].is_string());
    exporter.stop().exits(1, &["left its log", "gaps: 1"]);
}

#[test]
fn a_refused_batch_is_split() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    let values: Vec<String> = (0..500).map(|number| format!("{number:0100}")).collect();
    values.iter().for_each(|value| assert_eq!(resp.ask(&["SET", "a", value]), Reply::ok()));
    let exporter = export(&cluster, &limited_url(&kafka, 6_000), &[]);
    let records = wait_for_records(&kafka, values.len());
    assert!(records.iter().map(|record| record["value"].as_str().unwrap()).eq(&values));
    exporter.stop().exits(0, &["changes exported: 500, gaps: 0, too large: 0"]);
}

#[test]
fn a_compacted_topic_is_refused() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    run(&mut cluster.connect(1), &["SET a 1"]);
    let start = |policy: &str| export(&cluster, &configured_url(&kafka, "cleanup.policy", policy).0, &[]);
    for policy in ["compact", "delete,compact"] {
        start(policy).exits(1, &["is compacted", "cleanup.policy"]);
    }
    assert!(kafka.consume().is_empty());
    let exporter = start("delete");
    wait_for_records(&kafka, 1);
    exporter.stop().exits(0, &["changes exported: 1,"]);
}

#[test]
fn a_backlog_of_several_pages_goes_in_order_in_batches_that_fit_the_topic() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    let values: Vec<String> = (0..9_000).map(|number| number.to_string()).collect();
    for chunk in values.chunks(100) {
        let replies = resp.pipeline(chunk.iter().map(|value| vec!["SET", "a", value.as_str()]));
        assert!(replies.iter().all(|reply| *reply == Reply::ok()));
    }
    for bytes_max in [20_000_usize, 300_000] {
        let Some(kafka) = Kafka::mock(1) else { return };
        let limit = bytes_max.to_string();
        let (url, longest) = configured_url(&kafka, "max.message.bytes", &limit);
        let exporter = export(&cluster, &url, &["--name", &format!("limit{limit}")]);
        let records = wait_for_records(&kafka, values.len());
        assert!(records.iter().map(|record| record["value"].as_str().unwrap()).eq(&values));
        exporter.stop().exits(0, &["changes exported: 9000, gaps: 0, too large: 0"]);
        let longest = longest.load(Ordering::Relaxed);
        assert!((bytes_max / 3..=bytes_max).contains(&longest), "{longest} of {bytes_max} bytes");
    }
}

#[test]
fn an_oversized_change_becomes_a_notice() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    for value in ["before", &"\0".repeat(180_000), "after"] {
        assert_eq!(resp.ask(&["SET", "a", value]), Reply::ok());
    }
    let url = limited_url(&kafka, 1_048_588);
    let exporter = export(&cluster, &url, &[]);
    let records = wait_for_records(&kafka, 3);
    assert_eq!([&records[0]["value"], &records[2]["value"]], ["before", "after"]);
    assert_eq!(["event", "change", "key"].map(|name| &records[1][name]), ["oversized", "set", "a"]);
    exporter.stop().exits(1, &["a change of \"a\"", "changes exported: 2, gaps: 0, too large: 1"]);

    let exporter = export(&cluster, &url, &[]);
    assert_eq!(resp.ask(&["SET", "a", "later"]), Reply::ok());
    assert_eq!(wait_for_records(&kafka, 4)[3]["value"], "later");
    exporter.stop().exits(0, &["changes exported: 1,"]);
}

#[test]
fn a_stream_entry_has_the_id_that_xadd_answered_in_either_shape() {
    let (Some(by_field), Some(whole)) = (Kafka::mock(1), Kafka::mock(1)) else { return };
    let cluster = Cluster::start(&Shape::three());
    let mut resp = cluster.connect(2);
    let add = |id: &str| format!("XADD fills MAXLEN 2 {id} px 100 qty 5");
    let mut ids = ["5", "5-*", "+06-01", "*", "*"].map(|id| resp.ask_line(&add(id)).text()).to_vec();
    // Writes that fail or add nothing lie between those that generate an id.
    let nothing = "XADD {fills}none NOMKSTREAM * a b";
    for line in ["MULTI", &add("*"), &add("1-*"), nothing, &add("99999999999999-7"), &add("*"), &add("*")] {
        resp.ask_line(line);
    }
    let script = "return {redis.call('XADD', KEYS[1], '*', 'px', 100, 'qty', 5), redis.call('XADD', KEYS[1], '*', 'px', 100, 'qty', 5)}";
    for reply in [resp.ask(&["EXEC"]), resp.ask(&["EVAL", script, "1", "fills"])] {
        ids.extend(crate::redis_tools::items(&reply).iter().filter(|it| matches!(it, Reply::Bulk(_))).map(Reply::text));
    }
    assert_eq!(ids.len(), 11);

    let _exporter = export(&cluster, &by_field.url(), &[]);
    let records = wait_for_records(&by_field, 2 * ids.len());
    let expected: Vec<_> = ids.iter().flat_map(|id| [format!("{id} px 100"), format!("{id} qty 5")]).collect();
    assert_eq!(shown(&records, &["entry", "field", "value"]), expected);
    let (group, id) = (&records[0]["group"], &records[0]["id"]);
    let released = json!({"event": "xadd", "group": group, "id": id, "key": "fills", "entry": "5-0", "field": "px", "value": "100"});
    assert_eq!(records[0], released);

    // This entry takes several pages of the feed, and repeats a name.
    let wide = resp.ask_line(&format!("XADD fills *{}", " f v".repeat(5_000))).text();
    resp.send_bytes(b"*5\r\n$4\r\nXADD\r\n$5\r\nfills\r\n$1\r\n*\r\n$1\r\nf\r\n$1\r\n\xff\r\n");
    ids.extend([wide, resp.receive().text()]);
    let exporter = export(&cluster, &whole.url(), &["--whole-entries", "--name", "whole"]);
    let (last_id, records) = (&records[1]["id"], wait_for_records(&whole, ids.len()));
    assert_eq!(shown(&records, &["entry"]), ids);
    let fields = ["px", "100", "qty", "5"];
    assert_eq!(
        records[0],
        json!({"event": "xadd", "group": group, "id": last_id, "key": "fills", "entry": "5-0", "fields": fields})
    );
    assert_eq!(records[11]["fields"], json!(["f", "v"].repeat(5_000)));
    assert_eq!(records[12]["fields_base64"], json!(["Zg==", "/w=="]));
    exporter.stop().exits(0, &["changes exported: 13,"]);
}
