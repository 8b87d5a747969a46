//! Turns changes into Kafka records and publishes them.
//!
//! A key's partition is its slot modulo the number of partitions when the export first ran. One request per partition is in flight,
//! which keeps the order. An event without a key goes to every partition, under a key for its group, which a compacted topic needs.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use quorate_engine::slots::slot_of;
use rskafka::chrono::DateTime;
use rskafka::client::partition::{Compression, PartitionClient};
use rskafka::record::Record;
use serde_json::{Map, Value};
use tokio::runtime::Runtime;

use super::KEY_PREFIX;
use super::streams::Change;
use crate::connectors::kafka::{self, Address, BrokerError, Topic, call};
use crate::io::clock;

/// Half of what brokers take by default.
const REQUEST_BYTES: usize = 512 << 10;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RECREATED: &str = "the Kafka topic was deleted and recreated, or truncated; export to it under a new --name";

pub(super) struct Publisher {
    runtime: Runtime,
    address: Address,
    /// `None` after a failure.
    topic: Option<Topic>,
    checked_at: Instant,
    prefix: Vec<u8>,
    /// By partition.
    queues: Vec<Queue>,
    queued: u64,
    published: u64,
}

#[derive(Clone, Default)]
struct Queue {
    records: VecDeque<Record>,
    /// Of the last record that was published.
    offset: Option<i64>,
}

impl Publisher {
    /// `width` chooses how many of the topic's partitions are used.
    pub(super) fn connect(address: Address, prefix: &str, width: impl FnOnce(usize) -> usize) -> Result<Self, String> {
        let runtime = kafka::runtime()?;
        let topic = runtime.block_on(address.connect())?;
        let width = width(topic.partitions().len());
        if topic.partitions().len() < width {
            return Err(RECREATED.to_owned());
        }
        let (queues, checked_at) = (vec![Queue::default(); width], Instant::now());
        Ok(Self {
            runtime,
            address,
            topic: Some(topic),
            checked_at,
            prefix: prefix.into(),
            queues,
            queued: 0,
            published: 0,
        })
    }

    pub(super) fn published(&self) -> u64 {
        self.published
    }

    pub(super) fn queue(&mut self, changes: &[Change]) {
        let timestamp = DateTime::from_timestamp_nanos(clock::wall_clock_ns().cast_signed());
        for change in changes.iter().filter(|change| change.field("event") != Some(b"cutover")) {
            let key = change.field("key");
            if key.is_some_and(|key| !key.starts_with(&self.prefix) || key.starts_with(KEY_PREFIX.as_bytes())) {
                continue;
            }
            let name = key.map_or_else(|| format!("{KEY_PREFIX}log:{}", change.group).into(), Vec::from);
            let record = Record { key: Some(name), value: Some(json(change)), headers: BTreeMap::new(), timestamp };
            match key.map(|key| usize::from(slot_of(key).0) % self.queues.len()) {
                Some(partition) => self.queues[partition].records.push_back(record),
                None => self.queues.iter_mut().for_each(|queue| queue.records.push_back(record.clone())),
            }
            self.queued += 1;
        }
    }

    /// Publishes all that is queued. After an error the rest stays queued.
    pub(super) fn flush(&mut self) -> Result<(), BrokerError> {
        let mut topic = self.topic.take().map_or_else(|| self.runtime.block_on(self.address.connect()), Ok)?;
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.runtime.block_on(topic.refresh())?;
            self.checked_at = Instant::now();
        }
        if topic.partitions().len() < self.queues.len() {
            return Err(BrokerError::Fatal(RECREATED.to_owned()));
        }
        let sending = self.queues.iter_mut().zip(topic.partitions()).map(|(queue, partition)| send(queue, partition));
        self.runtime.block_on(join_all(sending)).into_iter().collect::<Result<(), _>>()?;
        (self.topic, self.published) = (Some(topic), self.queued);
        Ok(())
    }
}

async fn send(Queue { records: queue, offset }: &mut Queue, partition: &PartitionClient) -> Result<(), BrokerError> {
    while !queue.is_empty() {
        let mut bytes = 0;
        let fitting = queue.iter().take_while(|record| {
            bytes += record.approximate_size();
            bytes <= REQUEST_BYTES
        });
        let len = fitting.count().max(1);
        let offsets =
            call(partition.produce(queue.range(..len).cloned().collect(), Compression::NoCompression)).await?;
        if offsets.first().copied() <= std::mem::replace(offset, offsets.last().copied()) {
            return Err(BrokerError::Fatal(RECREATED.to_owned()));
        }
        queue.drain(..len);
    }
    Ok(())
}

fn json(Change { group, id, fields }: &Change) -> Vec<u8> {
    let mut object = Map::from_iter([("group".to_owned(), Value::from(*group)), ("id".to_owned(), id.as_str().into())]);
    object.extend(fields.iter().map(|(name, bytes)| match str::from_utf8(bytes) {
        Ok(text) => (name.clone(), text.into()),
        Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
    }));
    Value::Object(object).to_string().into()
}
