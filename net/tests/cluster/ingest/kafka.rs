//! `quorate ingest` and `quorate export` against librdkafka's mock cluster, with `kcat` as the other client.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod export;
mod faults;
mod gateway;
mod relay;
mod restarts;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::ops::RangeInclusive;
use std::process::Stdio;
use std::time::Duration;

use krafka::consumer::AutoOffsetReset;
use krafka::{Compression, Record};
use serde_json::Value;

use super::processes::{Ingest, Process, Server};
use super::{COUNT, assert_once, get, message, read_scores};
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::membership::verb;
use crate::needs::program;
use crate::resp::Reply;
use crate::security::Authority;
use gateway::Rule;

const TOPIC: &str = "scores";
const EXPORTER: [&str; 4] = ["--user", "exporter", "--password", "secret"];

/// Gives the user of [`EXPORTER`] the permissions that the manual lists, and then applies `rule`.
fn set_exporter(cluster: &Cluster, rule: &str) {
    let line =
        format!("ACL SETUSER exporter on >secret ~* +feed.read +xread +get +set +info +node +partition|map {rule}");
    until("the user is set", || {
        (cluster.connect(1).ask(&line.split(' ').collect::<Vec<_>>()) == Reply::ok()).then_some(())
    });
}

/// Brokers that have [`TOPIC`].
struct Kafka {
    brokers: String,
    /// Where `quorate` connects.
    gateways: String,
    /// `None` for Tansu, which Debian's `kcat` cannot talk to.
    mock: Option<Process>,
}

impl Kafka {
    fn mock(brokers: u8) -> Option<Self> {
        let mut command = program("kcat")?;
        command.args(["-P", "-b", "127.0.0.1:1", "-t", TOPIC, "-X", &format!("test.mock.num.brokers={brokers}")]);
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let brokers = lines.find_map(|line| Some(line.split_once("replaced with ")?.1.to_owned())).unwrap();
        std::thread::spawn(move || lines.for_each(drop));
        let kafka = Self { gateways: gateway::start(&brokers, &Rule::None), brokers, mock: Some(Process(child)) };
        kafka.kcat("-L", "");
        Some(kafka)
    }

    fn url(&self) -> String {
        format!("kafka://{}/{TOPIC}", self.gateways)
    }

    fn kcat(&self, arguments: &str, input: &str) -> String {
        let mut command = program("kcat").unwrap();
        command.args(["-b", &self.brokers, "-t", TOPIC]).args(arguments.split(' '));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "kcat {arguments}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs `work` with a client that Tansu can talk to.
    fn with_client<T>(&self, work: impl AsyncFnOnce(krafka::Kafka) -> krafka::Result<T>) -> T {
        let connect = krafka::Kafka::builder(&self.brokers).connect();
        tokio::runtime::Runtime::new().unwrap().block_on(async { work(connect.await?).await }).unwrap()
    }

    fn produce_scores(&self, numbers: RangeInclusive<u64>, (name, codec): (&str, Compression)) {
        if self.mock.is_some() {
            let lines: String = numbers.map(|number| format!("{}|{}\n", number % 7, message(number))).collect();
            self.kcat(&format!("-P -K | -z {name} -X batch.num.messages=50"), &lines);
            return;
        }
        self.with_client(async |client| {
            let producer = client.producer().idempotent(false).compression(codec).build().await?;
            for number in numbers {
                let partition = i32::try_from(number % 7 % 3).unwrap();
                drop(producer.enqueue(Record::new(TOPIC, message(number)).partition(partition)).await?);
            }
            producer.flush().await
        });
    }

    /// Returns all records, in order within each partition.
    fn consume(&self) -> Vec<Value> {
        if self.mock.is_some() {
            let records = self.kcat("-C -e -q -X fetch.wait.max.ms=50", "");
            return records.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        }
        let records = self.with_client(async |client| {
            let builder = client.consumer_without_group().auto_offset_reset(AutoOffsetReset::Earliest);
            let consumer = builder.max_poll_records(-1).build().await?;
            consumer.subscribe([TOPIC]).await?;
            consumer.poll(Duration::from_secs(1)).await
        });
        records.iter().map(|record| serde_json::from_slice(record.value.as_ref().unwrap()).unwrap()).collect()
    }

    fn export(&self, cluster: &Cluster, flags: &[&str]) -> Ingest {
        let arguments = ["export", &self.url(), "--prefix", "m:", "--connect", &cluster.resp(2)];
        Ingest::spawn(quorate().args(arguments).args(flags))
    }

    fn assert_ingested_once(&self) {
        let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("1 s"));
        let produced = std::cell::Cell::new(0);
        let codecs = [
            ("gzip", Compression::Gzip),
            // The Rust client is built without a zstd encoder.
            ("zstd", Compression::Snappy),
            ("lz4", Compression::Lz4),
            ("none", Compression::None),
        ];
        assert_once(&mut cluster, |cluster| {
            // Half a part more than the reader gets to finish, so that it is killed in mid-stream.
            let part = produced.replace(produced.get() + 1);
            let end = |part: u64| if part == 0 { 0 } else { COUNT.min(COUNT * part / 4 + COUNT / 8) };
            self.produce_scores(end(part) + 1..=end(part + 1), codecs[usize::try_from(part).unwrap()]);
            read_scores(cluster, &[&self.url()])
        });
    }

    /// Exports while the exporter is killed, a group is split and merged, and a node is killed.
    fn assert_exported_in_order(&self, acl_rule: &str) {
        let mut cluster = Cluster::start(&Shape::three().partitions(2).suspicion("1 s"));
        set_exporter(&cluster, acl_rule);
        let export = |cluster: &Cluster| {
            let arguments = ["export", &self.url(), "--prefix", "m:", "--connect", &cluster.resp(2)];
            Ingest::spawn(quorate().args(arguments).args(EXPORTER))
        };
        let keys: Vec<String> = (0..40).map(|number| format!("m:{number}")).collect();
        let write = |cluster: &Cluster, round: u64| {
            let (mut resp, value) = (cluster.connect(2), round.to_string());
            for key in keys.iter().map(String::as_str).chain(["other"]) {
                until("the write succeeds", || (resp.ask(&["SET", key, &value]) == Reply::ok()).then_some(()));
            }
        };
        let wait_for = |round: u64| {
            until(&format!("round {round} is exported"), || {
                let mut newest: BTreeMap<String, u64> = BTreeMap::new();
                for record in self.consume() {
                    let key = record["key"].as_str().unwrap_or_else(|| panic!("{record}"));
                    let (value, known) =
                        (record["value"].as_str().unwrap().parse().unwrap(), newest.entry(key.to_owned()).or_default());
                    assert!(value <= *known + 1 && key != "other", "{record} after {known}");
                    *known = value;
                }
                (newest.len() == keys.len() && newest.values().all(|value| *value == round)).then_some(())
            });
        };
        let reshape = |cluster: &Cluster, order: &[&str]| {
            until("the order is accepted", || (verb(cluster, order, 2).0 == 0).then_some(()));
            assert_eq!(verb(cluster, &["partition", "plan", "--wait"], 2).0, 0);
        };
        write(&cluster, 1);
        let exporter = export(&cluster);
        wait_for(1);
        write(&cluster, 2);
        drop(exporter);
        reshape(&cluster, &["partition", "split", "0"]);
        write(&cluster, 3);
        let exporter = export(&cluster);
        reshape(&cluster, &["partition", "merge", "2", "4"]);
        write(&cluster, 4);
        wait_for(4);
        cluster.node_mut(1).kill();
        write(&cluster, 5);
        wait_for(5);
        exporter.stop().exits(0, &["gaps: 0"]);
        let exporter = export(&cluster);
        write(&cluster, 6);
        wait_for(6);
        exporter.stop().exits(0, &["changes exported: 40, gaps: 0"]);
    }
}

#[test]
fn ingest_killed_in_mid_stream_loses_and_doubles_nothing() {
    Kafka::mock(3).inspect(|kafka| kafka.assert_ingested_once());
}

#[test]
fn export_keeps_the_order_of_each_key_and_resumes() {
    Kafka::mock(3).inspect(|kafka| kafka.assert_exported_in_order("+feed.read"));
}

#[test]
fn export_without_the_feed_keeps_the_order_of_each_key_and_resumes() {
    Kafka::mock(3).inspect(|kafka| kafka.assert_exported_in_order("-feed.read"));
}

#[test]
fn export_includes_the_groups_that_its_node_does_not_hold() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::five());
    let (mut resp, exporter) = (cluster.connect(1), kafka.export(&cluster, &[]));
    (0..100).for_each(|key| assert_eq!(resp.ask(&["SET", &format!("m:{key}"), "1"]), Reply::ok()));
    until("all are exported", || (kafka.consume().len() == 100).then_some(()));
    exporter.stop().exits(0, &["changes exported: 100, gaps: 0"]);
}

#[test]
fn an_offset_out_of_range_or_a_missing_topic_is_an_error() {
    let (Some(kafka), Some(recreated)) = (Kafka::mock(1), Kafka::mock(1)) else { return };
    let cluster = Cluster::start(&Shape::one());
    kafka.kcat("-P -p 0", &(super::set("a", 1) + &super::set("a", 2)));
    Ingest::start(&cluster, &kafka.url()).stop_at(&cluster, "a", 2).exits(0, &["errors: 0"]);
    recreated.kcat("-P -p 0", &super::set("a", 9));
    Ingest::start(&cluster, &recreated.url()).exits(1, &["out of range", "recreated"]);
    assert_eq!(get(&cluster, "a"), Some(2));

    // The mock keeps 5 MiB of a partition.
    let padded = |number| format!("{{\"k\": \"a\", \"n\": {number}, \"pad\": \"{}\"}}\n", "x".repeat(100_000));
    kafka.kcat("-P -p 0", &(3..=80).map(padded).collect::<String>());
    Ingest::start(&cluster, &kafka.url()).stop_at(&cluster, "a", 80).exits(1, &["lost offsets 2 to", "retention"]);

    let absent = kafka.url().replace(TOPIC, "absent");
    Ingest::start(&cluster, &absent).exits(1, &["topic does not exist"]);
    assert!(verb(&cluster, &["export", &absent], 1).1.contains("topic does not exist"));
}

#[test]
fn records_with_null_headers_are_applied_in_every_codec() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    for (number, codec) in (1..).zip(["none", "gzip", "snappy", "lz4", "zstd"]) {
        // The producer leaves a batch uncompressed if that is smaller.
        kafka.kcat(&format!("-P -p 0 -H trace -H empty= -z {codec}"), &super::set("a", number).repeat(20));
    }
    let mut ingest = Ingest::start(&cluster, &kafka.url());
    kafka.kcat("-P -p 0", &super::set("a", 6));
    ingest.wait_for_key(&cluster, "a", 6);
    ingest.stop().exits(0, &["messages processed: 101, duplicate writes skipped: 0, errors: 0"]);
}

#[test]
fn templates_see_the_key_of_a_record_and_of_a_tombstone() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    kafka.kcat("-P -p 0 -K | -Z", "a|{\"n\": 1}\na|\nb|{\"n\": 2}\n");
    let templates = ["--key", "{{s}}{@key}", "--value", "n", "--tombstone", "DEL {{s}}{@key}"];
    // The command holds the output pipe open, so it must be dropped before the output is read to its end.
    let ingest =
        Ingest::spawn(quorate().args(["ingest", &kafka.url(), "--connect", &cluster.native(1)]).args(templates));
    ingest.stop_at(&cluster, "{s}b", 2).exits(0, &["messages processed: 3,"]);
    assert_eq!(get(&cluster, "{s}a"), None);
}

#[test]
fn increments_from_all_partitions_are_exact_although_the_ingester_is_killed() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    kafka.produce_scores(1..=700, ("none", Compression::None));
    let templates = ["INCRBY {{s}}sum {goals}", "INCR {{s}}of:{@key}"];
    let start = || super::commands::start(&cluster.native(1), &format!("ingest {}", kafka.url()), &templates);
    let first = start();
    until("some are written", || get(&cluster, "{s}sum"));
    drop(first);
    start().stop_at(&cluster, "{s}sum", 700 * 701 / 2).exits(0, &["errors: 0"]);
    assert_eq!(get(&cluster, "{s}sum"), Some(700 * 701 / 2));
    assert!((0..7).all(|id| get(&cluster, &format!("{{s}}of:{id}")) == Some(100)));
}

#[test]
fn other_templates_or_another_user_do_not_read_the_topic_again() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let publish = |number| _ = kafka.kcat("-P", &super::set("a", number));
    super::restarts::assert_not_read_again(&Cluster::start(&Shape::one()), &kafka.url(), publish);
}

#[test]
fn ingest_logs_in_with_sasl_over_tls() {
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one());
    let [own, foreign] = ["own", "foreign"].map(|name| Authority::create(cluster.folder().join(name)));
    let url = format!("kafka+tls://{}/{TOPIC}", gateway::start(&kafka.brokers, &Rule::login(&own, b"\0me\0hunter2")));
    let ingest = |authority: &Authority, password| {
        let variables = [("KAFKA_CA", &*authority.path("ca.crt")), ("KAFKA_USER", "me"), ("KAFKA_PASSWORD", password)];
        Ingest::start_with(&cluster, &url, &variables)
    };
    kafka.kcat("-P", &super::set("a", 1));
    for (authority, password, why) in [(&own, "hunter3", "authentication"), (&foreign, "hunter2", "certificate")] {
        assert!(!ingest(authority, password).exits(1, &[why]).contains("hunter"));
    }
    ingest(&own, "hunter2").stop_at(&cluster, "a", 1).exits(0, &["errors: 0"]);
}

#[test]
#[ignore = "needs the tansu broker; run by `.ci/run kafka`"]
fn with_a_real_broker() {
    let listener = |port| format!("tcp://127.0.0.1:{port}");
    let arguments = |port, _: &_| format!("broker --listener-url {0} --advertised-listener-url {0}", listener(port));
    let server =
        Server::start("tansu", |port, folder| arguments(port, folder).split(' ').map(str::to_owned).collect()).unwrap();
    let topic = |action: &str| server.run(&format!("tansu topic {action} --broker {} {TOPIC}", listener(server.port)));
    let brokers = format!("127.0.0.1:{}", server.port);
    let kafka = Kafka { gateways: brokers.clone(), brokers, mock: None };
    topic("create --partitions 3");
    kafka.assert_ingested_once();

    let cluster = Cluster::start(&Shape::three());
    // A missing topic counts as an outage.
    let ingest = read_scores(&cluster, &[&kafka.url(), "--retry-for", "5"]);
    let export = kafka.export(&cluster, &["--retry-for", "5"]);
    until("ingest has begun", || (cluster.connect(1).ask(&["EXISTS", "match:1"]) == Reply::Int(1)).then_some(()));
    topic("delete");
    ingest.exits(1, &["was deleted"]);
    export.exits(1, &["was deleted"]);

    topic("create --partitions 3");
    kafka.assert_exported_in_order("+feed.read");
}

#[test]
fn a_floor_frees_the_records_below_the_checkpoint_and_still_stops_their_offsets() {
    /// The source of partition 0 with `--source feed`.
    const SOURCE: &str = "ingest-2ec2f99b68fc2ac5.0";
    let Some(kafka) = Kafka::mock(1) else { return };
    let cluster = Cluster::start(&Shape::one().partitions(2));
    let (mut resp, arguments) = (cluster.connect(1), format!("{} --source feed", kafka.url()));
    let keys: Vec<String> = (0..600).map(|number| format!("k{number}")).collect();
    kafka.kcat("-P -p 0", &keys.iter().map(|key| super::set(key, 1)).collect::<String>());
    let ingest = Ingest::start(&cluster, &arguments);
    until("all keys are written", || (resp.ask(&["DBSIZE"]) == Reply::Int(600)).then_some(()));
    assert!(resp.pipeline(keys.iter().map(|key| vec!["DEL", key.as_str()])).iter().all(|it| *it == Reply::Int(1)));
    let used = || cluster.status(1).sum(|group| group.bytes);
    until("an idle feed frees its records", || (used() < 10_000).then_some(()));
    kafka.kcat("-P -p 0", &(1..=500).map(|number| super::set("last", number)).collect::<String>());
    ingest.stop_at(&cluster, "last", 500).exits(0, &["duplicate writes skipped: 0, errors: 0"]);

    // A late copy of offset 0, and then a new record of the same key.
    let mut send_first = || {
        resp.ask(&["REQUEST.ID", &format!("{SOURCE}#0")]);
        resp.ask(&["SET", "k0", "1"]) == Reply::ok()
    };
    assert!(!send_first() && get(&cluster, "k0").is_none());
    kafka.kcat("-P -p 0", &super::set("k0", 2));
    Ingest::start(&cluster, &arguments).stop_at(&cluster, "k0", 2).exits(0, &["messages processed: 1,"]);
    Ingest::start(&cluster, &format!("{arguments} --forget")).exits(0, &[]);
    assert!(send_first(), "the floor is forgotten");
}
