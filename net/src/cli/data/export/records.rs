//! Turns changes into Kafka records and publishes them.
//!
//! A key's partition is its slot modulo the number of partitions when the export first ran. One batch per partition is in flight,
//! which keeps the order. An event without a key goes to every partition, under a key for its group, which a compacted topic needs.
//!
//! A batch that the topic refuses as too large is sent again in halves. A single record is replaced by a notice.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use krafka::error::ErrorCode;
use krafka::producer::{Producer, RecordMetadata};
use krafka::{KrafkaError, Record};
use quorate_engine::slots::slot_of;
use serde_json::{Map, Value};
use tokio::runtime::Runtime;

use super::KEY_PREFIX;
use super::source::Change;
use crate::connectors::blocking::block_on;
use crate::connectors::feed::error::shown;
use crate::connectors::kafka::{self, Address, BrokerError, REQUEST_TIMEOUT, Topic};

/// Far below the usual `max.message.bytes`. The library splits a refused batch by itself, and may then publish a part although an
/// earlier one has failed.
const BATCH_BYTES: usize = 64 << 10;
/// At most, for the lengths, offset and timestamp of a record.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// Brokers close the connection on requests above 100 MiB.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Longer than it takes to queue a batch, which is then flushed.
const LINGER: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RECREATED: &str = "the Kafka topic was deleted and recreated, or truncated; export to it under a new --name";

pub(super) struct Publisher {
    /// `None` after a failure.
    connection: Option<(Topic, Producer)>,
    runtime: Runtime,
    address: Address,
    topic_id: Option<[u8; 16]>,
    checked_at: Instant,
    prefix: Vec<u8>,
    /// By partition.
    queues: Vec<Queue>,
    queued: u64,
    published: u64,
}

impl Publisher {
    /// `width` chooses how many of the topic's partitions are used.
    pub(super) fn connect(
        (address, retry_for): (Address, Duration),
        prefix: &str,
        width: impl FnOnce(usize) -> usize,
    ) -> Result<Self, String> {
        let runtime = kafka::runtime()?;
        let (topic, layout) = block_on(&runtime, address.open(retry_for))?;
        let (topic, producer) = block_on(&runtime, with_producer(topic))?;
        let width = width(layout.leaders.len());
        if layout.leaders.len() < width {
            return Err(RECREATED.to_owned());
        }
        Ok(Self {
            connection: Some((topic, producer)),
            runtime,
            address,
            topic_id: layout.id,
            checked_at: Instant::now(),
            prefix: prefix.into(),
            queues: (0..).take(width).map(Queue::new).collect(),
            queued: 0,
            published: 0,
        })
    }

    pub(super) fn published(&self) -> u64 {
        self.published
    }

    /// Returns how many changes were replaced by notices.
    pub(super) fn oversized(&self) -> u64 {
        self.queues.iter().map(|queue| queue.oversized).sum()
    }

    pub(super) fn queue(&mut self, changes: &[Change]) {
        for change in changes.iter().filter(|change| change.field("event") != Some(b"cutover")) {
            let key = change.field("key");
            if key.is_some_and(|key| !key.starts_with(&self.prefix) || key.starts_with(KEY_PREFIX.as_bytes())) {
                continue;
            }
            let entry = Entry::new(self.address.topic(), change.clone());
            match key.map(|key| usize::from(slot_of(key).0) % self.queues.len()) {
                Some(partition) => self.queues[partition].entries.push_back(entry),
                None => self.queues.iter_mut().for_each(|queue| queue.entries.push_back(entry.clone())),
            }
            self.queued += 1;
        }
    }

    /// Publishes all that is queued, and reports each oversized change. After an error the rest stays queued.
    pub(super) fn flush(&mut self, report: &dyn Fn(&str)) -> Result<(), BrokerError> {
        let is_due = self.connection.is_none() || self.checked_at.elapsed() >= CHECK_INTERVAL;
        let (topic, producer) =
            self.connection.take().map_or_else(|| block_on(&self.runtime, connect(&self.address)), Ok)?;
        if is_due {
            let layout = block_on(&self.runtime, topic.layout())?;
            let is_same = layout.id.zip(self.topic_id).map(|(id, known)| id == known);
            match (is_same, layout.leaders.len() < self.queues.len()) {
                (Some(false), _) | (None, true) => return Err(BrokerError::Fatal(RECREATED.to_owned())),
                // A topic never loses partitions, so this broker is behind.
                (Some(true), true) => return Err(BrokerError::Transient("Kafka lists too few partitions".to_owned())),
                (_, false) => {}
            }
            self.checked_at = Instant::now();
        }
        while self.queues.iter().any(|queue| !queue.entries.is_empty()) {
            block_on(&self.runtime, send_batches(&mut self.queues, &producer, report))?;
        }
        (self.connection, self.published) = (Some((topic, producer)), self.queued - self.oversized());
        Ok(())
    }
}

async fn connect(address: &Address) -> Result<(Topic, Producer), BrokerError> {
    with_producer(address.connect().await?).await
}

async fn with_producer(topic: Topic) -> Result<(Topic, Producer), BrokerError> {
    // Idempotence needs a further permission on older brokers, and a restart repeats records anyway.
    let builder = topic.producer().idempotent(false).batch_size(4 * BATCH_BYTES).buffer_memory(2 * RECORD_BYTES_MAX);
    let producer = builder.linger(LINGER).delivery_timeout(LINGER + REQUEST_TIMEOUT).max_block(REQUEST_TIMEOUT).build();
    Ok((topic, producer.await?))
}

/// Sends the next batch of each partition.
async fn send_batches(queues: &mut [Queue], producer: &Producer, report: &dyn Fn(&str)) -> Result<(), BrokerError> {
    let mut batches = Vec::new();
    for queue in queues.iter_mut() {
        if queue.entries.front().is_some_and(|entry| entry.bytes() > RECORD_BYTES_MAX) {
            queue.replace_first(report)?;
        }
        let mut deliveries = Vec::new();
        for entry in queue.batch() {
            deliveries.push(producer.enqueue(entry.record.clone().partition(queue.partition)).await?);
        }
        batches.push(deliveries);
    }
    producer.flush().await?;
    let mut result = Ok(());
    for (queue, deliveries) in queues.iter_mut().zip(batches) {
        let outcomes = futures_util::future::join_all(deliveries).await;
        result = result.and(queue.record_outcomes(outcomes, report));
    }
    result
}

struct Queue {
    partition: i32,
    entries: VecDeque<Entry>,
    batch_bytes: usize,
    /// Of the last record that was published.
    offset: Option<i64>,
    oversized: u64,
}

impl Queue {
    fn new(partition: i32) -> Self {
        Self { partition, entries: VecDeque::new(), batch_bytes: BATCH_BYTES, offset: None, oversized: 0 }
    }

    /// Returns the first entry, and those that fit behind it.
    fn batch(&self) -> impl Iterator<Item = &Entry> {
        let mut bytes = 0;
        self.entries.iter().take_while(move |entry| {
            let is_first = bytes == 0;
            bytes += entry.bytes();
            is_first || bytes <= self.batch_bytes
        })
    }

    /// Drops the entries before the first failure.
    fn record_outcomes(
        &mut self,
        outcomes: Vec<Result<RecordMetadata, KrafkaError>>,
        report: &dyn Fn(&str),
    ) -> Result<(), BrokerError> {
        let (is_single, bytes) = (outcomes.len() == 1, self.batch().map(Entry::bytes).sum::<usize>());
        for outcome in outcomes {
            match outcome {
                Ok(RecordMetadata { offset, .. }) if self.offset.replace(offset) >= Some(offset) => {
                    return Err(BrokerError::Fatal(RECREATED.to_owned()));
                }
                Ok(_) => _ = self.entries.pop_front(),
                Err(KrafkaError::Broker {
                    code: ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge, ..
                }) => {
                    if is_single {
                        return self.replace_first(report);
                    }
                    self.batch_bytes = bytes / 2;
                    break;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Puts a notice in the place of an oversized change. If that is too large as well, the next notice omits the key.
    fn replace_first(&mut self, report: &dyn Fn(&str)) -> Result<(), BrokerError> {
        let Some(entry) = self.entries.front_mut() else { return Ok(()) };
        let (mut notice, bytes) = (entry.change.clone(), entry.bytes());
        let Some(key) = notice.field("key").map(Vec::from) else {
            return Err(BrokerError::Fatal(
                "the Kafka topic refuses even small records; raise its max.message.bytes".into(),
            ));
        };
        if notice.field("event") == Some(OVERSIZED) {
            notice.fields.retain(|(name, _)| name != "key");
        } else {
            report(&format!(
                "a change of \"{}\" makes a record of {bytes} bytes, which is too large for the Kafka topic; an oversized \
                 record tells consumers to read the key; raise max.message.bytes",
                shown(&String::from_utf8_lossy(&key))
            ));
            let event = notice.field("event").unwrap_or_default().to_vec();
            let fields = [("event", OVERSIZED.to_vec()), ("change", event), ("key", key)];
            notice.fields = fields.map(|(name, value)| (name.to_owned(), value)).into();
            self.oversized += 1;
        }
        *entry = Entry::new(&entry.record.topic, notice);
        Ok(())
    }
}

const OVERSIZED: &[u8] = b"oversized";

#[derive(Clone)]
struct Entry {
    change: Change,
    record: Record,
}

impl Entry {
    fn new(topic: &str, change: Change) -> Self {
        let key = change.field("key").map_or_else(|| format!("{KEY_PREFIX}log:{}", change.group).into(), Vec::from);
        Self { record: Record::new(topic, json(&change)).key(key), change }
    }

    fn bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.record.key.iter().chain(&self.record.value).map(|it| it.len()).sum::<usize>()
    }
}

fn json(Change { group, id, fields }: &Change) -> Vec<u8> {
    let mut object = Map::new();
    object.insert("group".to_owned(), Value::from(*group));
    object.extend(id.iter().map(|id| ("id".to_owned(), id.as_str().into())));
    object.extend(fields.iter().map(|(name, bytes)| match str::from_utf8(bytes) {
        Ok(text) => (name.clone(), text.into()),
        Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
    }));
    Value::Object(object).to_string().into()
}
