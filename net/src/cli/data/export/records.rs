//! Turns changes into Kafka records and publishes them.
//!
//! A key's partition is its slot modulo the number of partitions when the export first ran. One batch per partition is in flight,
//! which keeps the order. An event without a key goes to every partition, under a key for its group.
//!
//! A run has one idempotent producer, so Kafka drops a request that is repeated or comes late. What the producer cannot know, the
//! partition's [tail](super::tail) tells.
//!
//! A batch that the topic refuses as too large is sent again in halves. A single record is replaced by a notice.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use krafka::error::ErrorCode;
use krafka::producer::{DeliveryHandle, Producer, RecordMetadata};
use krafka::{ConsumerRecord, KrafkaError, Record};
use quorate_engine::slots::slot_of;
use serde_json::{Map, Value};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::KEY_PREFIX;
use super::entries::FIELDS;
use super::positions::{Positions, TopicPosition};
use super::source::Change;
use super::tail::{Tail, key_of, overtaken};
use crate::cli::data::replay_options::warn;
use crate::connectors::blocking::block_on;
use crate::connectors::feed::error::shown;
use crate::connectors::kafka::{self, Address, BrokerError, REQUEST_TIMEOUT, Topic};

/// For a topic whose `max.message.bytes` is unknown, and far below the usual one. The library splits a refused batch by itself, and
/// may then publish a part although an earlier one has failed.
const BATCH_BYTES: usize = 64 << 10;
/// Holds a page of small changes, so that it takes one round trip even if all are of one key.
const BATCH_BYTES_MAX: usize = 768 << 10;
/// Keeps the library from cutting a batch. It counts up to five times as much for a small record, with the topic's name.
const LIBRARY_BATCH_BYTES: usize = 8 * BATCH_BYTES_MAX;
/// At most, for the lengths, offset and timestamp of a record.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// Brokers close the connection on requests above 100 MiB.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Longer than it takes to queue a batch, which is then flushed.
const LINGER: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The library repeats a batch under its sequence number for this long. It then moves to a new epoch, which fences the batch.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long after a restart a delayed request of the last run is looked for.
const WATCH_TIME: Duration = Duration::from_secs(300);
const RECREATED: &str = "the Kafka topic was deleted and recreated, truncated, or is in another cluster, so it lacks changes \
                         that were exported; to send the current keys, export with --snapshot under a new --name";
const COMPACTED: &str = "the Kafka topic is compacted, so it would lose changes: a key's last record may be only an operand or \
                         one field; set its cleanup.policy to delete";

pub(super) struct Publisher {
    /// `None` after a failure.
    topic: Option<Topic>,
    /// Outlives failures, because Kafka would not order the requests of two.
    producer: Option<Producer>,
    runtime: Rc<Runtime>,
    address: Address,
    topic_id: Option<[u8; 16]>,
    /// `None` asks for a check at once.
    checked_at: Option<Instant>,
    watch_until: Option<Instant>,
    can_read: bool,
    prefix: Vec<u8>,
    /// By partition.
    queues: Vec<Queue>,
    queued: u64,
    published: u64,
}

impl Publisher {
    pub(super) fn connect(
        (address, retry_for): (Address, Duration),
        prefix: &str,
        positions: &mut Positions,
    ) -> Result<Self, String> {
        let runtime = Rc::new(kafka::runtime()?);
        let (topic, layout) = block_on(&runtime, address.open(retry_for))?;
        let (width, saved) = (positions.kafka_partitions(layout.leaders.len()), &positions.topic);
        if layout.leaders.len() < width {
            return Err(RECREATED.to_owned());
        }
        let [policy, bytes_max] = block_on(&runtime, topic.settings(["cleanup.policy", "max.message.bytes"]));
        if policy.is_some_and(|policy| policy.contains("compact")) {
            return Err(COMPACTED.to_owned());
        }
        // The last quarter is for the batch's header, and for a broker that compresses what does not shrink.
        let bytes_max = bytes_max.and_then(|text| text.parse::<usize>().ok());
        let batch_bytes = bytes_max.map_or(BATCH_BYTES, |bytes| BATCH_BYTES_MAX.min(bytes / 4 * 3));
        let queues =
            (0..).zip(0..width).map(|(partition, at)| Queue::new(partition, saved.offsets.get(at), batch_bytes));
        Ok(Self {
            topic: Some(topic),
            producer: None,
            runtime,
            address,
            topic_id: saved.id.or(layout.id),
            checked_at: None,
            watch_until: (!saved.offsets.is_empty()).then(|| Instant::now() + WATCH_TIME),
            can_read: true,
            prefix: prefix.into(),
            queues: queues.collect(),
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

    /// Describes the topic after a flush.
    pub(super) fn position(&self) -> TopicPosition {
        let offsets = |queue: &Queue| queue.tail.first_offset().unwrap_or(queue.end)..queue.end;
        TopicPosition { id: self.topic_id, offsets: self.queues.iter().map(offsets).collect() }
    }

    pub(super) fn is_wanted(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && !key.starts_with(KEY_PREFIX.as_bytes())
    }

    pub(super) fn queue(&mut self, changes: Vec<Change>) {
        for change in changes {
            let partition = change.field("key").map(|key| usize::from(slot_of(key).0) % self.queues.len());
            let entry = Entry::new(self.address.topic(), change);
            match partition {
                Some(partition) => self.queues[partition].push(entry),
                None => self.queues.iter_mut().for_each(|queue| queue.push(entry.clone())),
            }
            self.queued += 1;
        }
    }

    /// Makes the next flush look for a delayed request, if one is still expected, and for repeats.
    pub(super) fn end_watch(&mut self) {
        if self.is_watching() || self.queues.iter().any(|queue| !queue.uncommitted.is_empty()) {
            self.checked_at = None;
        }
    }

    /// Publishes all that is queued, and reports each oversized change. After an error the rest stays queued.
    pub(super) fn flush(&mut self, report: &dyn Fn(&str)) -> Result<(), BrokerError> {
        block_on(&Rc::clone(&self.runtime), async {
            let topic = match self.topic.take() {
                Some(topic) => topic,
                None => {
                    self.checked_at = None;
                    self.address.connect().await?
                }
            };
            if self.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
                self.check_layout(&topic).await?;
                self.check_offsets(&topic).await?;
                self.report_repeats(&topic).await?;
                self.checked_at = Some(Instant::now());
            }
            let producer = match &mut self.producer {
                Some(producer) => producer,
                none => none.insert(producer(&topic).await?),
            };
            while self.queues.iter().any(|queue| !queue.entries.is_empty()) {
                send_batches(&mut self.queues, producer, report).await?;
            }
            (self.topic, self.published) = (Some(topic), self.queued - self.oversized());
            Ok(())
        })
    }

    fn is_watching(&self) -> bool {
        self.can_read && self.watch_until.is_some_and(|until| Instant::now() < until)
    }

    async fn check_layout(&mut self, topic: &Topic) -> Result<(), BrokerError> {
        let layout = topic.layout().await?;
        let is_same = layout.id.zip(self.topic_id).map(|(id, known)| id == known);
        match (is_same, layout.leaders.len() < self.queues.len()) {
            (Some(false), _) | (None, true) => Err(BrokerError::Fatal(RECREATED.to_owned())),
            // A topic never loses partitions, so this broker is behind.
            (Some(true), true) => Err(BrokerError::Transient("Kafka lists too few partitions".to_owned())),
            (_, false) => Ok(()),
        }
    }

    /// Compares the end of each partition with the acknowledgements, and reads the records that those do not explain.
    async fn check_offsets(&mut self, topic: &Topic) -> Result<(), BrokerError> {
        let partitions: Vec<i32> = self.queues.iter().map(|queue| queue.partition).collect();
        for (at, listed) in topic.watermarks(&partitions).await.into_iter().enumerate() {
            let (is_watching, queue) = (self.is_watching(), &mut self.queues[at]);
            queue.tail.expire();
            let mut listed = match listed {
                _ if !queue.sent.is_empty() => continue,
                Err(BrokerError::Transient(_)) if queue.doubt_from.is_none() => continue,
                listed => listed?,
            };
            // Tansu lists an end within the last batch.
            if listed.end < queue.end {
                let last = listed.end.saturating_sub(1).max(listed.start)..listed.end;
                listed.end = listed.end.max(end_of(&topic.read(queue.partition, last).await?.unwrap_or_default()));
            }
            // A new leader lists no offsets until it has committed all that the last one did.
            if listed.end < queue.end {
                return Err(BrokerError::Fatal(RECREATED.to_owned()));
            }
            let (unexplained, holes) = (queue.doubt_from.unwrap_or(queue.end), &queue.holes);
            let is_own = |record: &ConsumerRecord| is_exported_under(&self.prefix, record);
            let has_news = unexplained < listed.end || !holes.is_empty();
            let mut is_due = has_news && self.can_read && (is_watching || queue.doubt_from.is_some());
            let recent = holes.first().map_or(unexplained, |hole| hole.start).max(listed.start)..listed.end;
            // Another exporter of the topic adds records all the time. Those are no reason to read all since the start.
            if is_due
                && queue.doubt_from.is_none()
                && !recent.is_empty()
                && let Ok(records) = topic.read(queue.partition, recent).await?
            {
                let is_new = |offset| offset >= unexplained || holes.iter().any(|hole| hole.contains(&offset));
                is_due = records.iter().any(|it| is_own(it) && is_new(it.offset.cast_unsigned()));
            }
            let first = if is_watching { queue.watched_from.min(unexplained) } else { unexplained }.max(listed.start);
            if is_due && first < listed.end {
                match topic.read(queue.partition, first..listed.end).await? {
                    Ok(mut records) => {
                        listed.end = listed.end.max(end_of(&records));
                        records.retain(is_own);
                        queue.record_tail(&records, unexplained);
                    }
                    Err(why) => {
                        self.can_read = false;
                        warn([format!(
                            "changes may be repeated in the topic, because Kafka partition {} cannot be read back: {why}",
                            queue.partition
                        )]);
                    }
                }
            }
            queue.may_hide_records |= queue.doubt_from.is_some_and(|from| from != u64::MAX);
            (queue.end, queue.doubt_from, queue.holes) = (listed.end, None, Vec::new());
        }
        Ok(())
    }

    /// Warns of records of an earlier attempt that no check could see, because Kafka shows only what it has committed.
    async fn report_repeats(&mut self, topic: &Topic) -> Result<(), BrokerError> {
        for queue in self.queues.iter_mut().filter(|queue| !queue.uncommitted.is_empty()) {
            let Range { start, end } = queue.uncommitted;
            let is_hidden = |record: &ConsumerRecord| {
                record.offset.cast_unsigned() < end && is_exported_under(&self.prefix, record)
            };
            // A run that cannot read has warned of repeats already.
            if self.can_read
                && topic.read(queue.partition, start..end).await?.ok().is_none_or(|read| read.iter().any(is_hidden))
            {
                warn([format!(
                    "the changes at offsets {start} to {} of Kafka partition {} may be repeated behind them, because Kafka had \
                     not committed them when the export resumed; check the topic's replicas",
                    end - 1,
                    queue.partition
                )]);
            }
            queue.uncommitted = 0..0;
        }
        Ok(())
    }
}

fn is_exported_under(prefix: &[u8], record: &ConsumerRecord) -> bool {
    key_of(record).starts_with(prefix) || key_of(record).starts_with(KEY_PREFIX.as_bytes())
}

fn end_of(records: &[ConsumerRecord]) -> u64 {
    records.last().map_or(0, |record| record.offset.cast_unsigned() + 1)
}

async fn producer(topic: &Topic) -> Result<Producer, BrokerError> {
    let builder = || {
        let builder = topic.producer().batch_size(LIBRARY_BATCH_BYTES).buffer_memory(2 * RECORD_BYTES_MAX);
        builder.linger(LINGER).max_block(REQUEST_TIMEOUT)
    };
    match timeout(REQUEST_TIMEOUT, builder().delivery_timeout(DELIVERY_TIMEOUT).build()).await {
        Ok(Err(error @ (KrafkaError::Broker { .. } | KrafkaError::Protocol { .. }))) if !error.is_retriable() => {
            warn(["Kafka refuses an idempotent producer, so a delayed request can put an old change last; before Kafka 2.8, \
                   grant this user IdempotentWrite"
                .to_owned()]);
            Ok(builder().idempotent(false).delivery_timeout(LINGER + REQUEST_TIMEOUT).build().await?)
        }
        Ok(built) => Ok(built?),
        Err(_) => Err(BrokerError::Transient("Kafka has not assigned a producer id".to_owned())),
    }
}

/// Sends the next batch of each partition, unless an earlier call has left one in flight.
async fn send_batches(queues: &mut [Queue], producer: &Producer, report: &dyn Fn(&str)) -> Result<(), BrokerError> {
    for queue in queues.iter_mut().filter(|queue| queue.sent.is_empty()) {
        if queue.entries.front().is_some_and(|entry| entry.bytes() > RECORD_BYTES_MAX) {
            queue.replace_first(report)?;
        }
        for record in queue.batch().map(|entry| entry.record.clone()).collect::<Vec<_>>() {
            queue.sent.push(producer.enqueue(record.partition(queue.partition)).await?);
        }
    }
    timeout(LINGER + REQUEST_TIMEOUT, producer.flush()).await.map_err(|_| {
        BrokerError::Transient(
            "Kafka does not acknowledge records; check its brokers and the topic's replicas".to_owned(),
        )
    })??;
    let mut result = Ok(());
    for queue in queues {
        let outcomes = futures_util::future::join_all(std::mem::take(&mut queue.sent)).await;
        result = result.and(queue.record_outcomes(outcomes, report));
    }
    result
}

struct Queue {
    partition: i32,
    entries: VecDeque<Entry>,
    /// For the first entries, which the producer has.
    sent: Vec<DeliveryHandle>,
    batch_bytes: usize,
    /// The partition has had every offset below this.
    end: u64,
    /// From this offset on, the partition may have records that were not acknowledged. Nothing is sent before a check.
    doubt_from: Option<u64>,
    /// The offsets that acknowledgements have skipped since the last check, ascending.
    holes: Vec<Range<u64>>,
    /// Whether a check has resolved a doubt since the last acknowledgement. It saw only the records that Kafka had committed.
    may_hide_records: bool,
    /// The offsets that the first acknowledgement after such a check has skipped, until they are reported.
    uncommitted: Range<u64>,
    /// Where the records begin that a delayed request of the last run can repeat.
    watched_from: u64,
    tail: Tail,
    oversized: u64,
}

impl Queue {
    fn new(partition: i32, saved: Option<&Range<u64>>, batch_bytes: usize) -> Self {
        // Without saved offsets, nothing in the partition is known to be ours.
        let (start, end) = saved.map_or((u64::MAX, 0), |saved| (saved.start, saved.end));
        Self {
            partition,
            entries: VecDeque::new(),
            sent: Vec::new(),
            batch_bytes,
            end,
            doubt_from: Some(start),
            holes: Vec::new(),
            may_hide_records: false,
            uncommitted: 0..0,
            watched_from: start,
            tail: Tail::default(),
            oversized: 0,
        }
    }

    fn push(&mut self, entry: Entry) {
        if !self.tail.take(entry.change.field("key"), entry.record.value.as_deref().unwrap_or_default()) {
            self.entries.push_back(entry);
        }
    }

    /// Takes the last records of the partition. Those from `unexplained` on were not acknowledged to this run.
    fn record_tail(&mut self, records: &[ConsumerRecord], unexplained: u64) {
        self.tail.extend(unexplained, records.iter().filter(|record| record.offset.cast_unsigned() >= unexplained));
        let repeated: VecDeque<Entry> = overtaken(records).into_iter().map(Entry::repeat).collect();
        if !repeated.is_empty() {
            warn([format!(
                "Kafka partition {} has old changes behind newer ones, as after a delayed request; repeating {} newer ones",
                self.partition,
                repeated.len()
            )]);
        }
        std::mem::replace(&mut self.entries, repeated).into_iter().for_each(|entry| self.push(entry));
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
                Ok(RecordMetadata { offset, .. }) => {
                    // A broker may acknowledge a duplicate without an offset.
                    let offset = u64::try_from(offset).unwrap_or(self.end);
                    if offset < self.end {
                        return Err(BrokerError::Fatal(RECREATED.to_owned()));
                    }
                    if std::mem::take(&mut self.may_hide_records) {
                        self.uncommitted = self.end..offset;
                    }
                    self.holes.extend((offset > self.end).then_some(self.end..offset));
                    self.end = offset + 1;
                    self.entries.pop_front();
                }
                Err(KrafkaError::Broker {
                    code: ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge, ..
                }) => {
                    if is_single {
                        return self.replace_first(report);
                    }
                    self.batch_bytes = bytes / 2;
                    break;
                }
                Err(error) => {
                    self.doubt_from = Some(self.end);
                    return Err(error.into());
                }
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
            let stream_id = notice.field(FIELDS).and(notice.field("entry")).map(|id| ("entry", id.to_vec()));
            notice.fields = fields.into_iter().chain(stream_id).map(|(name, value)| (name.to_owned(), value)).collect();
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

    fn repeat(record: &ConsumerRecord) -> Self {
        let (key, value) = (key_of(record).to_vec(), record.value.clone().unwrap_or_default());
        let record = Record::new(&*record.topic, value).key(key.clone());
        Self { record, change: Change { group: 0, id: None, fields: vec![("key".to_owned(), key)] } }
    }

    fn bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.record.key.iter().chain(&self.record.value).map(|it| it.len()).sum::<usize>()
    }
}

fn json(Change { group, id, fields }: &Change) -> Vec<u8> {
    let mut object = Map::new();
    object.insert("group".to_owned(), Value::from(*group));
    object.extend(id.iter().map(|id| ("id".to_owned(), id.as_str().into())));
    let items = fields.iter().filter(|(name, _)| name == FIELDS).map(|(_, item)| item);
    match items.clone().map(|item| str::from_utf8(item)).collect::<Result<Vec<_>, _>>() {
        Ok(texts) if texts.is_empty() => None,
        Ok(texts) => object.insert(FIELDS.to_owned(), texts.into()),
        Err(_) => object.insert(format!("{FIELDS}_base64"), items.map(|item| STANDARD.encode(item)).collect()),
    };
    object.extend(fields.iter().filter(|(name, _)| name != FIELDS).map(|(name, bytes)| match str::from_utf8(bytes) {
        Ok(text) => (name.clone(), text.into()),
        Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
    }));
    Value::Object(object).to_string().into()
}
