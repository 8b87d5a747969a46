//! Ingest against krafka's fake cluster, which has transactions, topic ids and leaders that can be changed.

use std::time::Duration;

use krafka::Record;
use krafka::error::ErrorCode;
use krafka::testing::{ApiKey, Control, FakeBroker};
use tokio::runtime::Runtime;

use super::super::{get, set};
use super::relay::Relay;
use super::{Ingest, TOPIC};
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::resp::Reply;

pub(super) struct Fixture {
    pub(super) brokers: FakeBroker,
    runtime: Runtime,
    pub(super) cluster: Cluster,
}

impl Fixture {
    pub(super) fn start(brokers: usize, partitions: i32) -> Self {
        let runtime = Runtime::new().unwrap();
        let brokers = runtime.block_on(FakeBroker::start_cluster(brokers)).unwrap();
        brokers.create_topic(TOPIC, partitions);
        Self { brokers, runtime, cluster: Cluster::start(&Shape::one()) }
    }

    pub(super) fn url(&self) -> String {
        format!("kafka://{}/{TOPIC}", self.brokers.bootstrap_servers())
    }

    fn ingest(&self, flags: &str) -> Ingest {
        Ingest::start(&self.cluster, &(self.url() + flags))
    }

    /// Changes the stored batches of partition 0, and corrects their checksums.
    fn edit_batches(&self, edit: impl Fn(&mut [u8])) {
        self.brokers.with_state(|state| {
            for stored in &mut state.partition_mut(TOPIC, 0).unwrap().log {
                let mut batch = stored.to_vec();
                edit(&mut batch);
                let checksum = crc32c::crc32c(&batch[21..]);
                batch[17..21].copy_from_slice(&checksum.to_be_bytes());
                *stored = batch.into();
            }
        });
    }

    /// Loses the batches of partition 0 from `offset` on, as a new leader can. Each must have one record.
    pub(super) fn truncate(&self, offset: u8) {
        self.brokers.with_state(|state| {
            let partition = state.partition_mut(TOPIC, 0).unwrap();
            partition.log.truncate(offset.into());
            partition.next_offset = offset.into();
        });
        self.brokers.bump_leader_epoch(TOPIC, 0);
    }

    /// Discards the first batch of a partition, as retention does. It must have one record.
    fn discard_first(&self, partition: i32) {
        self.brokers.with_state(|state| {
            let partition = state.partition_mut(TOPIC, partition).unwrap();
            partition.log.remove(0);
            partition.log_start_offset += 1;
        });
    }

    /// The client has a runtime of its own, so none of its tasks outlives the call.
    pub(super) fn with_client(&self, work: impl AsyncFnOnce(krafka::Kafka) -> krafka::Result<()>) {
        Runtime::new().unwrap().block_on(async { work(self.brokers.kafka().connect().await?).await }).unwrap();
    }

    /// Counts the brokers' listeners and connections. Their own `open_connections` stays too high for good once a crash has aborted
    /// the task of a connection before it has begun.
    pub(super) fn task_count(&self) -> usize {
        self.runtime.metrics().num_alive_tasks()
    }

    fn produce(&self, partition: i32, key: &str, number: u64) {
        let record = record(key, number).partition(partition);
        self.with_client(async |client| client.producer().build().await?.send(record).await.map(drop));
    }

    pub(super) fn count(&self, api: ApiKey) -> usize {
        self.brokers.request_count(api)
    }
}

/// All records have the same event time.
fn record(key: &str, number: u64) -> Record {
    Record::new(TOPIC, set(key, number)).timestamp(1_000)
}

#[test]
fn only_committed_records_are_applied() {
    let kafka = Fixture::start(1, 1);
    let Fixture { runtime, brokers, cluster } = &kafka;
    let client = runtime.block_on(brokers.kafka().connect()).unwrap();
    let producer = runtime.block_on(client.producer().build_transactional("scorer")).unwrap();
    let begin = |key| {
        producer.begin().unwrap();
        assert!(runtime.block_on(producer.send(record(key, 1))).unwrap().is_success());
    };
    begin("aborted");
    runtime.block_on(producer.abort()).unwrap();
    begin("committed");
    runtime.block_on(producer.commit()).unwrap();
    begin("open");
    kafka.ingest("").stop_at(cluster, "committed", 1).exits(0, &["messages processed: 1,", "errors: 0, lag: 0"]);
    assert_eq!([get(cluster, "aborted"), get(cluster, "open")], [None, None]);

    // It resumes behind a marker.
    let ingest = kafka.ingest("");
    runtime.block_on(producer.commit()).unwrap();
    ingest.stop_at(cluster, "open", 1).exits(0, &["messages processed: 1, duplicate writes skipped: 0, errors: 0"]);
    assert_eq!(get(cluster, "aborted"), None);
}

#[test]
fn a_topic_that_requires_zstd_is_read() {
    let kafka = Fixture::start(1, 1);
    // Brokers assume that clients below Fetch 10 cannot decompress it.
    kafka.brokers.on(ApiKey::Fetch, |request| match request.api_version {
        ..10 => Control::Error(ErrorCode::UnsupportedCompressionType),
        _ => Control::Pass,
    });
    kafka.produce(0, "a", 1);
    kafka.ingest("").stop_at(&kafka.cluster, "a", 1).exits(0, &["errors: 0"]);
}

#[test]
fn a_recreated_topic_with_the_same_event_times_is_an_error() {
    let kafka = Fixture::start(1, 1);
    let recreate = |number| {
        kafka.brokers.with_state(|state| (state.delete_topic(TOPIC), state.create_topic(TOPIC, 1)));
        ["a", "b", "c"].into_iter().for_each(|key| kafka.produce(0, key, number));
    };
    ["a", "b"].into_iter().for_each(|key| kafka.produce(0, key, 1));
    kafka.ingest("").stop_at(&kafka.cluster, "b", 1).exits(0, &["errors: 0"]);
    recreate(2);
    kafka.ingest("").exits(1, &["recreated", "new --source"]);
    assert_eq!(get(&kafka.cluster, "c"), None);

    let mut ingest = kafka.ingest(" --source second");
    ingest.wait_for_key(&kafka.cluster, "c", 2);
    assert_eq!(get(&kafka.cluster, "a"), Some(2));
    recreate(3);
    ingest.exits(1, &["recreated"]);
}

#[test]
fn a_partition_without_a_leader_does_not_stop_the_others() {
    let kafka = Fixture::start(2, 2);
    kafka.produce(1, "late", 1);
    kafka.produce(0, "a", 1);
    kafka.brokers.with_state(|state| state.partition_mut(TOPIC, 1).unwrap().leader = -1);
    let mut ingest = kafka.ingest(" --retry-for 0");
    ingest.wait_for_output("partition 1: it has no leader");
    kafka.produce(0, "a", 2);
    ingest.wait_for_key(&kafka.cluster, "a", 2);
    kafka.brokers.set_leader(TOPIC, 1, 1);
    ingest.wait_for_key(&kafka.cluster, "late", 1);
    ingest.wait_for_output("the feed resumed");

    // The metadata still names the broker that has crashed. A request for metadata may be the first to fail.
    kafka.brokers.crash(1);
    ingest.wait_for_output("cannot reach Kafka");
    kafka.produce(0, "a", 3);
    ingest.wait_for_key(&kafka.cluster, "a", 3);
    kafka.brokers.set_leader(TOPIC, 1, 0);
    kafka.produce(1, "late", 2);
    ingest.stop_at(&kafka.cluster, "late", 2).exits(0, &["messages processed: 5,", "errors: 0"]);
}

#[test]
fn a_topic_that_a_broker_does_not_know_for_a_while_is_an_outage() {
    let kafka = Fixture::start(1, 1);
    let Fixture { brokers, cluster, .. } = &kafka;
    brokers.create_topic("changes", 1);
    let url = format!("kafka://{}/changes", brokers.bootstrap_servers());
    let export = |flags: &[&str]| {
        Ingest::spawn(quorate().args(["export", &url, "--prefix", "out", "--connect", &cluster.resp(1)]).args(flags))
    };
    let pass_on = |ingest: &mut Ingest, number: u64| {
        let published = brokers.next_offset("changes", 0);
        kafka.produce(0, "a", number);
        assert_eq!(cluster.connect(1).ask(&["SET", "out", "1"]), Reply::ok());
        ingest.wait_for_key(cluster, "a", number);
        until("the change is exported", || (brokers.next_offset("changes", 0) > published).then_some(()));
    };
    let forget = || brokers.with_state(|state| std::mem::take(&mut state.topics));
    let mut running = [kafka.ingest(""), export(&[])];
    pass_on(&mut running[0], 1);
    let topics = forget();
    // Only the first failure of an outage is printed. For ingest, that may be one to list the offsets.
    running[0].wait_for_output("; retrying");
    running[1].wait_for_output("or create it; retrying");
    brokers.with_state(|state| state.topics = topics);
    pass_on(&mut running[0], 2);
    running.into_iter().for_each(|process| _ = process.stop().exits(0, &[]));

    let mut running = [kafka.ingest(" --retry-for 1"), export(&["--retry-for", "1"])];
    pass_on(&mut running[0], 3);
    forget();
    running.into_iter().for_each(|process| _ = process.exits(1, &["topic does not exist", "gave up"]));
}

#[test]
fn ingest_can_be_stopped_while_a_broker_does_not_answer() {
    let kafka = Fixture::start(1, 1);
    kafka.brokers.on(ApiKey::Metadata, |_| Control::Silence);
    let ingest = kafka.ingest("");
    until("it has asked", || (kafka.count(ApiKey::Metadata) > 0).then_some(()));
    ingest.stop().exits(1, &["stopped while connecting"]);
}

#[test]
fn compacted_offsets_are_skipped_at_once() {
    let kafka = Fixture::start(1, 1);
    kafka.produce(0, "a", 1);
    // Compaction keeps the last offset of a batch, which is at byte 23.
    kafka.edit_batches(|batch| batch[23..27].copy_from_slice(&1_999_i32.to_be_bytes()));
    kafka.brokers.with_state(|state| state.partition_mut(TOPIC, 0).unwrap().next_offset = 2_000);
    kafka.ingest("").stop_at(&kafka.cluster, "a", 1).exits(0, &["errors: 0, lag: 0"]);
    kafka.produce(0, "a", 2);
    kafka.ingest("").stop_at(&kafka.cluster, "a", 2).exits(0, &["messages processed: 1,", "errors: 0, lag: 0"]);
    assert!(kafka.count(ApiKey::Fetch) < 200, "{} fetches", kafka.count(ApiKey::Fetch));
}

#[test]
fn an_idle_topic_costs_one_long_poll_per_broker() {
    let kafka = Fixture::start(1, 48);
    let mut ingest = kafka.ingest("");
    until("ingest fetches", || (kafka.count(ApiKey::Fetch) > 0).then_some(()));
    kafka.brokers.clear_requests();
    until("the offsets are listed again", || (kafka.count(ApiKey::ListOffsets) > 0).then_some(()));
    assert!(kafka.count(ApiKey::Fetch) < 20, "{} fetches", kafka.count(ApiKey::Fetch));
    assert_eq!(kafka.brokers.open_connections(), 1);

    kafka.brokers.add_partitions(TOPIC, 49);
    kafka.produce(48, "a", 1);
    ingest.wait_for_key(&kafka.cluster, "a", 1);
}

#[test]
fn records_that_cannot_be_fetched_show_as_lag_and_end_in_an_error() {
    let kafka = Fixture::start(1, 1);
    (1..=3).for_each(|number| kafka.produce(0, "a", number));
    kafka.brokers.on(ApiKey::Fetch, |_| Control::Error(ErrorCode::TopicAuthorizationFailed));
    kafka.ingest(" --retry-for 1").exits(1, &["may read the topic", "gave up", "lag: 3"]);
}

#[test]
fn a_backlog_that_is_wider_than_a_fetch_is_read() {
    const PARTITIONS: i32 = 48;
    let kafka = Fixture::start(1, PARTITIONS);
    (0..PARTITIONS).for_each(|partition| kafka.produce(partition, &format!("k{partition}"), 1));
    // Each fetch serves one partition, and the last gets its turn after many checks.
    Relay::start(&kafka.brokers).limit_fetches(1);
    kafka.brokers.on(ApiKey::Fetch, |_| Control::Delay(Duration::from_millis(250)));
    let mut ingest = kafka.ingest(" --retry-for 1");
    (0..PARTITIONS).for_each(|partition| ingest.wait_for_key(&kafka.cluster, &format!("k{partition}"), 1));
    assert!(!ingest.stop().exits(0, &["messages processed: 48,", "errors: 0"]).contains("no valid batch"));
}

#[test]
fn a_topic_with_log_append_time_continues_after_compaction() {
    let kafka = Fixture::start(1, 1);
    kafka.produce(0, "a", 1);
    // Kafka's `LogValidator` sets the type and the highest timestamp of a batch, and leaves the producer's first one.
    kafka.edit_batches(|batch| {
        batch[22] |= 8;
        batch[35..43].copy_from_slice(&2_000_i64.to_be_bytes());
    });
    kafka.ingest("").stop_at(&kafka.cluster, "a", 1).exits(0, &["errors: 0"]);
    // The cleaner builds the batch anew from records that have the broker's time, and keeps its leader epoch.
    kafka.edit_batches(|batch| batch.copy_within(35..43, 27));
    kafka.brokers.bump_leader_epoch(TOPIC, 0);
    kafka.produce(0, "a", 2);
    kafka.ingest("").stop_at(&kafka.cluster, "a", 2).exits(0, &["messages processed: 1,", "errors: 0"]);
}

#[test]
fn offsets_that_a_new_leader_has_rewritten_are_an_error_whatever_their_times() {
    let kafka = Fixture::start(1, 1);
    (1..=2).for_each(|number| kafka.produce(0, "a", number));
    kafka.ingest("").stop_at(&kafka.cluster, "a", 2).exits(0, &["errors: 0"]);
    kafka.truncate(1);
    (3..=4).for_each(|number| kafka.produce(0, "a", number));
    kafka.ingest("").exits(1, &["new record at offset 1", "cannot tell", "repeat any"]);
    assert_eq!(get(&kafka.cluster, "a"), Some(2));
}

#[test]
fn records_that_a_partition_added_between_two_runs_has_discarded_are_a_loss() {
    let kafka = Fixture::start(1, 1);
    kafka.produce(0, "a", 1);
    kafka.ingest("").stop_at(&kafka.cluster, "a", 1).exits(0, &["errors: 0"]);
    kafka.brokers.add_partitions(TOPIC, 3);
    (1..=2).for_each(|number| kafka.produce(1, "b", number));
    kafka.discard_first(1);
    kafka.produce(2, "c", 1);
    let mut ingest = kafka.ingest("");
    ingest.wait_for_key(&kafka.cluster, "c", 1);
    ingest.stop_at(&kafka.cluster, "b", 2).exits(1, &["lost offsets 0 to 0 of Kafka partition 1", "errors: 1,"]);
    kafka.produce(1, "b", 3);
    kafka.ingest("").stop_at(&kafka.cluster, "b", 3).exits(0, &["errors: 0"]);
}

#[test]
fn a_partition_that_the_first_run_could_not_read_starts_at_its_earliest_record() {
    let kafka = Fixture::start(1, 2);
    kafka.produce(0, "a", 1);
    (1..=2).for_each(|number| kafka.produce(1, "b", number));
    kafka.discard_first(1);
    kafka.brokers.with_state(|state| state.partition_mut(TOPIC, 1).unwrap().leader = -1);
    kafka.ingest("").wait_for_key(&kafka.cluster, "a", 1);
    kafka.brokers.set_leader(TOPIC, 1, 0);
    kafka.ingest("").stop_at(&kafka.cluster, "b", 2).exits(0, &["errors: 0"]);
}
