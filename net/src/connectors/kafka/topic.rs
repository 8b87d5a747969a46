//! What the brokers know about a topic: its id, settings, leaders and offsets.

use std::ops::Range;
use std::time::{Duration, Instant};

use krafka::admin::{ConfigResource, DescribeConfigsOptions};
use krafka::consumer::{AutoOffsetReset, Consumer, ConsumerBuilder, IsolationLevel};
use krafka::producer::ProducerBuilder;
use krafka::{ConsumerRecord, Kafka};

use super::{BrokerError, REQUEST_TIMEOUT, RETRY_AFTER};

pub(crate) struct Topic {
    kafka: Kafka,
    name: String,
    /// Its offsets and records include open transactions.
    probe: Consumer,
}

#[derive(PartialEq, Eq)]
pub(crate) struct Layout {
    /// Changes when the topic is recreated. Brokers before Kafka 2.8 have none.
    pub(crate) id: Option<[u8; 16]>,
    /// The leading broker, by partition. Never empty.
    pub(crate) leaders: Vec<Option<i32>>,
}

impl Topic {
    pub(super) async fn open(kafka: Kafka, name: &str) -> Result<Self, BrokerError> {
        let probe = consumer(&kafka).build().await?;
        // Some brokers create a topic that is asked for by name.
        if !probe.fetch_metadata(None).await?.topics.iter().any(|topic| topic.name == name) {
            return Err(missing());
        }
        Ok(Self { kafka, name: name.to_owned(), probe })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns a consumer of committed records that has no partitions yet. Each poll returns whole batches.
    pub(crate) async fn consumer(&self) -> Result<Consumer, BrokerError> {
        Ok(consumer(&self.kafka).isolation_level(IsolationLevel::ReadCommitted).build().await?)
    }

    pub(crate) fn producer(&self) -> ProducerBuilder {
        self.kafka.producer().metrics_push(false)
    }

    /// Returns the values of some settings, each `None` if the broker does not tell it to this user.
    pub(crate) async fn settings<const N: usize>(&self, names: [&str; N]) -> [Option<String>; N] {
        let (admin, resource) = (self.kafka.admin(), ConfigResource::topic(self.name()));
        let options = DescribeConfigsOptions::default().config_names(names.map(str::to_owned).to_vec());
        let described = admin.describe_configs([resource.clone()], options.timeout(REQUEST_TIMEOUT)).await;
        let entries = described.ok().and_then(|mut all| all.remove(&resource)?.ok()).unwrap_or_default();
        names.map(|name| entries.iter().find(|entry| entry.name == name).and_then(|entry| entry.value.clone()))
    }

    pub(crate) async fn layout(&self) -> Result<Layout, BrokerError> {
        let topic = self.probe.fetch_metadata(Some(&self.name)).await?.topics.pop();
        let topic = topic.filter(|topic| !topic.partitions.is_empty()).ok_or_else(missing)?;
        let leader = |number| topic.partitions.get(&number).map(|it| it.leader).filter(|leader| *leader >= 0);
        let leaders = (0..).take(topic.partitions.len()).map(leader).collect();
        Ok(Layout { id: Some(topic.topic_id).filter(|id| *id != [0; 16]), leaders })
    }

    /// Returns the offsets that `consumer` can read in each of `partitions`.
    pub(crate) async fn offsets(
        &self,
        consumer: &Consumer,
        partitions: &[i32],
    ) -> Vec<Result<Range<u64>, BrokerError>> {
        let named: Vec<_> = partitions.iter().map(|partition| (self.name(), *partition)).collect();
        let (mut starts, mut ends) = futures_util::future::join(
            consumer.offsets_for_times(&named, EARLIEST),
            consumer.offsets_for_times(&named, LATEST),
        )
        .await;
        let range = |partition: &i32| {
            let key = (self.name.clone(), *partition);
            let unlisted = || BrokerError::Transient("Kafka listed no offsets".to_owned());
            let (start, end) = starts.remove(&key).zip(ends.remove(&key)).ok_or_else(unlisted)?;
            Ok(start?.max(0).cast_unsigned()..end?.max(0).cast_unsigned())
        };
        partitions.iter().map(range).collect()
    }

    /// Returns the end of a partition, including open transactions.
    pub(crate) async fn high_watermark(&self, partition: i32) -> Result<u64, BrokerError> {
        Ok(self.probe.fetch_watermarks(&self.name, partition).await?.1.max(0).cast_unsigned())
    }

    /// As [`Topic::offsets`], including open transactions.
    pub(crate) async fn watermarks(&self, partitions: &[i32]) -> Vec<Result<Range<u64>, BrokerError>> {
        self.offsets(&self.probe, partitions).await
    }

    /// Returns the records at `offsets` and perhaps later ones, or why another attempt would not get them either.
    pub(crate) async fn read(
        &self,
        partition: i32,
        offsets: Range<u64>,
    ) -> Result<Result<Vec<ConsumerRecord>, &'static str>, BrokerError> {
        let (mut next, end) = (offsets.start.cast_signed(), offsets.end.cast_signed());
        self.probe.assign(&self.name, vec![partition]).await?;
        self.probe.seek(&self.name, partition, next).await?;
        let (mut records, mut bytes, mut moved_at) = (Vec::new(), 0, Instant::now());
        while next < end {
            if bytes > READ_BYTES_MAX {
                return Ok(Err("it has over 64 MiB to compare"));
            } else if moved_at.elapsed() >= READ_TIMEOUT {
                // The library hides why a fetch fails. If the leader is away, this fails too.
                self.high_watermark(partition).await?;
                return Ok(Err("its leader delivers nothing; check that this user may read the topic"));
            }
            let Ok(polled) = self.probe.poll(RETRY_AFTER).await else {
                tokio::time::sleep(RETRY_AFTER).await;
                continue;
            };
            bytes += polled.iter().flat_map(|it| it.key.iter().chain(&it.value)).map(|it| it.len()).sum::<usize>();
            records.extend(polled);
            if let Some(position) = self.probe.position(&self.name, partition).await.filter(|it| *it > next) {
                (next, moved_at) = (position, Instant::now());
            }
        }
        Ok(Ok(records))
    }
}

fn consumer(kafka: &Kafka) -> ConsumerBuilder {
    kafka
        .consumer_without_group()
        .enable_auto_commit(false)
        .auto_offset_reset(AutoOffsetReset::None)
        .max_poll_records(-1)
        .fetch_max_bytes(FETCH_BYTES)
        .metrics_push(false)
}

/// A broker that has just restarted answers so until it has caught up. Only a first connection takes it as final.
fn missing() -> BrokerError {
    BrokerError::Transient(
        "the Kafka topic does not exist, was deleted, or is hidden from this user; check its name, or create it"
            .to_owned(),
    )
}

/// Per broker, before decompression. A larger batch is still fetched.
const FETCH_BYTES: i32 = 8 << 20;
const READ_BYTES_MAX: usize = 64 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The protocol's timestamps for the two ends of a partition.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;
