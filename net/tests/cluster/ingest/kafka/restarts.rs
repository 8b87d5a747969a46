//! Ingest and export across delayed requests, and restarts of the broker and of themselves.

use std::ops::RangeInclusive;

use krafka::Record;
use krafka::error::ErrorCode;
use krafka::testing::{ApiKey, Control};
use serde_json::Value;

use super::super::{commands, get, set};
use super::faults::Fixture;
use super::relay::Relay;
use super::{Ingest, TOPIC};
use crate::daemons::{quorate, until};
use crate::resp::Reply;

const COUNT: u64 = 30_000;

impl Fixture {
    fn export(&self, flags: &[&str]) -> Ingest {
        Ingest::spawn(quorate().args(["export", &self.url(), "--connect", &self.cluster.resp(1)]).args(flags))
    }

    fn write(&self, value: &str) {
        assert_eq!(self.cluster.connect(1).ask(&["SET", "px", value]), Reply::ok());
    }

    fn records(&self) -> Vec<Value> {
        let records = self.brokers.all_records(TOPIC).unwrap();
        records.iter().map(|record| serde_json::from_slice(record.value.as_ref().unwrap()).unwrap()).collect()
    }

    fn values(&self) -> Vec<String> {
        self.records().iter().filter_map(|record| Some(record["value"].as_str()?.to_owned())).collect()
    }

    fn wait_for_last(&self, value: &str) {
        until(&format!("{value} is last"), || (self.values().last()? == value).then_some(()));
    }

    fn record_count(&self) -> u64 {
        self.brokers
            .with_state(|state| state.topics[TOPIC].partitions.iter().map(|it| it.next_offset.cast_unsigned()).sum())
    }

    /// Feeds [`COUNT`] numbers in four parts. Within the first three, it restarts the broker, the process, and both.
    fn run_with_restarts(
        &self,
        feed: impl Fn(RangeInclusive<u64>),
        start: impl Fn() -> Ingest,
        passed_count: impl Fn() -> u64,
    ) -> Ingest {
        let mut process = start();
        for (part, (broker, itself)) in (0..).zip([(true, false), (false, true), (true, true), (false, false)]) {
            feed(COUNT * part / 4 + 1..=COUNT * (part + 1) / 4);
            until("the part is under way", || (passed_count() > COUNT * part / 4).then_some(()));
            if broker {
                self.brokers.crash(0);
            }
            let survivor = (!itself).then_some(process);
            if itself {
                until("only the broker's listener is left", || (self.task_count() == 1).then_some(()));
            }
            self.brokers.restart(0);
            self.brokers.bump_leader_epoch(TOPIC, 0);
            process = survivor.unwrap_or_else(&start);
        }
        until("all have passed", || (passed_count() >= COUNT).then_some(()));
        process
    }
}

#[test]
fn ingest_counts_exactly_across_restarts() {
    const KEYS: u64 = 100;
    let kafka = Fixture::start(1, 3);
    let feed = |numbers: RangeInclusive<u64>| {
        kafka.with_client(async |client| {
            let producer = client.producer().build().await?;
            for number in numbers {
                let record = Record::new(TOPIC, set(&format!("k{}", number % KEYS), number));
                drop(producer.enqueue(record.partition(i32::try_from(number % 3).unwrap())).await?);
            }
            producer.flush().await
        });
    };
    let template = ["INCRBY {k} {n}"];
    let start = || commands::start(&kafka.cluster.native(1), &format!("ingest {}", kafka.url()), &template);
    let sums = || (0..KEYS).map(|key| get(&kafka.cluster, &format!("k{key}")).unwrap_or(0));
    // How many of the first messages have the same sum as the keys.
    let passed_count = || ((8 * sums().sum::<u64>() + 1).isqrt() - 1) / 2;
    kafka.run_with_restarts(feed, start, passed_count).stop().exits(0, &["errors: 0"]);
    assert!(sums().eq((0..KEYS).map(|key| (1..=COUNT).filter(|number| number % KEYS == key).sum::<u64>())));
}

#[test]
fn export_counts_exactly_across_restarts() {
    const KEYS: u64 = 7;
    let kafka = Fixture::start(1, 3);
    let feed = |numbers: RangeInclusive<u64>| {
        // The broker also appends a batch without answering.
        kafka.brokers.on_once(ApiKey::Produce, |_| Control::ApplyThen(Box::new(Control::Disconnect)));
        let mut resp = kafka.cluster.connect(1);
        for chunk in numbers.collect::<Vec<_>>().chunks(500) {
            for number in chunk {
                resp.send(&[
                    "XADD",
                    &format!("s{}", number % KEYS),
                    "*",
                    "n",
                    &number.to_string(),
                    "px",
                    "1",
                    "qty",
                    "2",
                ]);
            }
            chunk.iter().for_each(|_| assert!(matches!(resp.receive(), Reply::Bulk(_))));
        }
    };
    let export = kafka.run_with_restarts(feed, || kafka.export(&["--whole-entries"]), || kafka.record_count());
    export.stop().exits(0, &["gaps: 0"]);
    let numbers: Vec<u64> =
        kafka.records().iter().map(|it| it["fields"][1].as_str().unwrap().parse().unwrap()).collect();
    for key in 0..KEYS {
        let is_of_key = |number: &u64| number % KEYS == key;
        assert!(
            numbers.iter().copied().filter(is_of_key).eq((1..=COUNT).filter(is_of_key)),
            "{} records",
            numbers.len()
        );
    }
}

#[test]
fn a_request_that_outlasts_the_timeout_is_not_appended_again() {
    let kafka = Fixture::start(1, 1);
    let (relay, export) = (Relay::start(&kafka.brokers), kafka.export(&[]));
    let late = relay.hold_produce(|| kafka.write("old"));
    kafka.write("new");
    kafka.wait_for_last("new");
    relay.deliver(&late);
    export.stop().exits(0, &["changes exported: 2,"]);
    assert_eq!(kafka.values(), ["old", "new"]);
}

#[test]
fn a_batch_that_fails_after_it_was_appended_is_not_repeated() {
    let kafka = Fixture::start(1, 1);
    kafka
        .brokers
        .on_once(ApiKey::Produce, |_| Control::ApplyThen(Box::new(Control::Error(ErrorCode::UnknownServerError))));
    let export = kafka.export(&[]);
    for value in ["old", "new"] {
        kafka.write(value);
        kafka.wait_for_last(value);
    }
    export.stop().exits(0, &["retrying", "changes exported: 2,"]);
    assert_eq!((kafka.values(), kafka.count(ApiKey::InitProducerId)), (vec!["old".to_owned(), "new".to_owned()], 1));
}

#[test]
fn a_delayed_request_of_the_last_run_does_not_stay_last() {
    let kafka = Fixture::start(1, 1);
    let (relay, killed) = (Relay::start(&kafka.brokers), kafka.export(&[]));
    let late = relay.hold_produce(|| kafka.write("old"));
    drop(killed);
    kafka.write("new");
    let export = kafka.export(&[]);
    kafka.wait_for_last("new");
    relay.deliver(&late);
    export.stop().exits(0, &[]);
    assert_eq!(kafka.values(), ["old", "new", "old", "new"]);
}

#[test]
fn a_topic_that_is_recreated_or_truncated_between_runs_is_an_error() {
    let kafka = Fixture::start(1, 1);
    let run = |flags: &[&str], value| {
        let export = kafka.export(flags);
        kafka.write(value);
        kafka.wait_for_last(value);
        export.stop().exits(0, &[]);
    };
    run(&[], "1");
    kafka.brokers.with_state(|state| (state.delete_topic(TOPIC), state.create_topic(TOPIC, 1)));
    // The new topic is longer than the old one.
    let anew = ["--name", "anew", "--snapshot"];
    run(&anew, "2");
    for _ in 0..2 {
        kafka.export(&[]).exits(1, &["recreated", "--snapshot", "changes exported: 0,"]);
    }
    kafka.truncate(0);
    kafka.export(&anew).exits(1, &["truncated", "changes exported: 0,"]);
}

#[test]
fn an_end_that_is_listed_within_the_last_batch_is_no_truncation() {
    let kafka = Fixture::start(1, 1);
    ["1", "2"].into_iter().for_each(|value| kafka.write(value));
    let export = kafka.export(&[]);
    kafka.wait_for_last("2");
    export.stop().exits(0, &[]);
    let list_end = |end| kafka.brokers.with_state(|state| state.partition_mut(TOPIC, 0).unwrap().next_offset = end);
    list_end(1);
    let export = kafka.export(&[]);
    until("it has passed its check", || (kafka.count(ApiKey::InitProducerId) == 2).then_some(()));
    list_end(2);
    kafka.write("3");
    kafka.wait_for_last("3");
    export.stop().exits(0, &["changes exported: 1,"]);
}

#[test]
fn a_change_that_kafka_had_not_committed_at_the_restart_is_repeated_with_a_warning() {
    let kafka = Fixture::start(1, 1);
    kafka.write("1");
    let export = kafka.export(&[]);
    kafka.wait_for_last("1");
    export.stop().exits(0, &[]);
    kafka.brokers.on_once(ApiKey::Produce, |_| Control::ApplyThen(Box::new(Control::Silence)));
    let killed = kafka.export(&[]);
    kafka.write("2");
    kafka.wait_for_last("2");
    drop(killed);

    // The high watermark stays below the second change until the next run has checked the partition.
    let list_end = |end| kafka.brokers.with_state(|state| state.partition_mut(TOPIC, 0).unwrap().next_offset = end);
    list_end(1);
    kafka.brokers.on(ApiKey::Produce, |_| Control::Error(ErrorCode::NotEnoughReplicas));
    let export = kafka.export(&[]);
    until("it has passed its check", || (kafka.count(ApiKey::InitProducerId) == 3).then_some(()));
    list_end(2);
    kafka.brokers.clear_hooks();
    kafka.write("3");
    kafka.wait_for_last("3");
    export.stop().exits(0, &["offsets 1 to 1 of Kafka partition 0 may be repeated"]);
    assert_eq!(kafka.values(), ["1", "2", "2", "3"]);
}

#[test]
fn export_needs_neither_idempotence_nor_the_right_to_read() {
    let kafka = Fixture::start(1, 1);
    kafka.brokers.on(ApiKey::InitProducerId, |_| Control::Error(ErrorCode::ClusterAuthorizationFailed));
    kafka.brokers.on(ApiKey::Fetch, |_| Control::Error(ErrorCode::TopicAuthorizationFailed));
    kafka.brokers.on_once(ApiKey::Produce, |_| Control::ApplyThen(Box::new(Control::Silence)));
    let killed = kafka.export(&[]);
    kafka.write("old");
    kafka.wait_for_last("old");
    drop(killed);
    kafka.write("new");
    let export = kafka.export(&[]);
    kafka.wait_for_last("new");
    export.stop().exits(0, &["IdempotentWrite", "may be repeated", "may read the topic"]);
    assert_eq!(kafka.values(), ["old", "old", "new"]);
}
