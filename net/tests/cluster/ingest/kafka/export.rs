//! What `quorate export` publishes.

use serde_json::Value;

use super::{Ingest, Kafka, TOPIC, gateway};
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::resp::Reply;

fn export(cluster: &Cluster, url: &str, flags: &[&str]) -> Ingest {
    Ingest::spawn(quorate().args(["export", url, "--connect", &cluster.resp(1)]).args(flags))
}

fn limited_url(kafka: &Kafka, bytes_max: usize) -> String {
    format!("kafka://{}/{TOPIC}", gateway::start(&kafka.brokers, &gateway::Rule::BytesMax(bytes_max)))
}

fn wait_for_records(kafka: &Kafka, count: usize) -> Vec<Value> {
    until(&format!("{count} records are exported"), || Some(kafka.consume()).filter(|records| records.len() >= count))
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
