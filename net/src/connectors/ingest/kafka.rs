//! Reads all partitions of a Kafka topic, each in order.
//!
//! Each partition is a source of its own, numbered by offset, and has its [`Checkpoint`] in the cluster; no consumer group is
//! involved. The sequence of a [`Position`] is the offset of the next record. After connecting, the record before it is read
//! again: if that is newer than any seen before, the topic has been recreated.
//!
//! # Bounds
//! [`UNACKNOWLEDGED_MAX`] records beyond the checkpoints, and one round of [`CONCURRENT_FETCHES`] fetches.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use rskafka::client::partition::{OffsetAt, PartitionClient};
use rskafka::record::RecordAndOffset;

use super::checkpoint::{Checkpoint, Checkpoints};
use super::marks::short_name;
use super::rows::{Delivery, Mapper};
use super::{Event, Link, Position, Setup, spawn_reader};
use crate::connectors::kafka::{self, Address, BrokerError, Topic, call};
use crate::io::clock;

const UNACKNOWLEDGED_MAX: usize = 1 << 16;
const CONCURRENT_FETCHES: usize = 16;
const FETCH_BYTES: i32 = 1 << 20;
/// An offset holds no record if this many fetches in a row find none there, the later ones after [`LONG_WAIT_MS`]. The library
/// does not show transaction markers, and a fetch ends with its segment.
const EMPTY_FETCHES_MAX: u8 = 3;
const LONG_WAIT_MS: i32 = 500;
/// A broker serves one request of a connection at a time, so a long poll would hold up the other partitions.
const FETCH_WAIT_MS: i32 = 1;
const IDLE_PAUSE: Duration = Duration::from_millis(10);
const RETRY_AFTER: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Connects and starts the thread that reads the topic.
pub(super) fn open(mut setup: Setup<'_>, address: &Address) -> Result<Link, String> {
    if setup.plan.sequence.is_some() {
        return Err("--sequence does not apply to Kafka, whose records are numbered by partition and offset".to_owned());
    }
    let feed = format!("kafka\n{}\n{}", setup.reader_name(address.topic()), address.topic());
    let (mapper, runtime) = (Mapper::new(setup.plan)?, kafka::runtime()?);
    let topic = runtime.block_on(address.connect())?;
    let mut cursors = Vec::new();
    for partition in topic.partitions() {
        let checkpoint = Checkpoint::new(&feed, Some(partition.partition()));
        let seen = match checkpoint.load(&mut setup.marks)? {
            Some(stored) => stored,
            None => {
                // Records that were gone before this reader began are not its losses.
                let start = Cursor::start(partition, runtime.block_on(offset(partition, OffsetAt::Earliest))?).seen;
                checkpoint.store(&mut setup.marks, start)?;
                start
            }
        };
        cursors.push(Cursor { seen, is_verified: false, empty_fetches: 0 });
    }
    let unacknowledged = Arc::new(AtomicUsize::new(0));
    let (address, events) = (address.clone(), setup.events.clone());
    let mut reader = Reader { address, mapper, events, cursors, unacknowledged: Arc::downgrade(&unacknowledged) };
    let ended = spawn_reader(setup.events, move || runtime.block_on(reader.follow(topic)));
    // Relaxed: the count guards no other data.
    let acknowledge = Box::new(move |_| _ = unacknowledged.fetch_sub(1, Ordering::Relaxed));
    Ok(Link { source: short_name(&feed), acknowledge, checkpoints: Some(Checkpoints::new(feed)), ended: Some(ended) })
}

/// How far a partition has been passed to the writer.
struct Cursor {
    /// With the newest timestamp so far.
    seen: Position,
    /// Whether this connection has shown that the partition continues from `seen`.
    is_verified: bool,
    /// Fetches in a row that were empty although the partition goes on.
    empty_fetches: u8,
}

impl Cursor {
    fn start(partition: &PartitionClient, sequence: u64) -> Self {
        let seen = Position { sequence, time_ns: 0, partition: Some(partition.partition()) };
        Self { seen, is_verified: false, empty_fetches: 0 }
    }

    /// The first fetch of a connection goes back until it finds a record that was seen before. Then it has the whole batch around
    /// the position, which Tansu would skip if asked for an offset inside it.
    async fn fetch(&self, partition: &PartitionClient) -> Result<Fetched, BrokerError> {
        let next = self.seen.sequence;
        if self.is_verified {
            return self.fetch_from(partition, next, 0).await;
        }
        let (earliest, mut back) = (offset(partition, OffsetAt::Earliest).await?, 1);
        loop {
            let from = next.saturating_sub(back).max(earliest);
            let fetched = self.fetch_from(partition, from, earliest).await?;
            if from == earliest || fetched.records.first().is_some_and(|first| first.offset.cast_unsigned() < next) {
                return Ok(fetched);
            }
            back *= 2;
        }
    }

    async fn fetch_from(&self, partition: &PartitionClient, from: u64, earliest: u64) -> Result<Fetched, BrokerError> {
        // The end of a fetch includes open transactions, and steps back for a moment under a new leader. The latest offset does neither.
        let latest = if self.empty_fetches > 0 { Some(offset(partition, OffsetAt::Latest).await?) } else { None };
        let wait_ms = if latest > Some(self.seen.sequence) { LONG_WAIT_MS } else { FETCH_WAIT_MS };
        match call(partition.fetch_records(from.cast_signed(), 1..FETCH_BYTES, wait_ms)).await {
            Ok((records, end)) => {
                let end = match end.max(0).cast_unsigned() {
                    end if end < self.seen.sequence => offset(partition, OffsetAt::Latest).await?,
                    end => latest.map_or(end, |latest| latest.min(end)),
                };
                Ok(Fetched { earliest, records, end })
            }
            Err(BrokerError::OffsetOutOfRange) => {
                let (earliest, end) =
                    (offset(partition, OffsetAt::Earliest).await?, offset(partition, OffsetAt::Latest).await?);
                Ok(Fetched { earliest, records: Vec::new(), end })
            }
            Err(failure) => Err(failure),
        }
    }

    fn rewound(&self, symptom: &str) -> BrokerError {
        BrokerError::Fatal(format!(
            "offset {} is out of range: Kafka partition {} {symptom}; the topic was deleted, recreated or truncated, and new \
             records would be dropped as duplicates; read it from the start with a new --source",
            self.seen.sequence,
            self.seen.partition.unwrap_or_default()
        ))
    }
}

struct Fetched {
    /// No record is below this offset.
    earliest: u64,
    records: Vec<RecordAndOffset>,
    /// The offset behind the last committed record.
    end: u64,
}

struct Reader {
    address: Address,
    mapper: Mapper,
    events: SyncSender<Event>,
    cursors: Vec<Cursor>,
    /// Gone once the writer is.
    unacknowledged: Weak<AtomicUsize>,
}

impl Reader {
    /// Runs until the writer is gone.
    async fn follow(&mut self, topic: Topic) -> Result<(), String> {
        let mut connected = Ok(topic);
        while self.unacknowledged.strong_count() > 0 {
            let result = match connected {
                Ok(topic) => self.read(topic).await,
                Err(failure) => Err(failure),
            };
            match result {
                Ok(()) => break,
                Err(BrokerError::Fatal(why)) => return Err(why),
                Err(failure) => _ = self.events.send(Event::Outage(failure.into())),
            }
            tokio::time::sleep(RETRY_AFTER).await;
            self.cursors.iter_mut().for_each(|cursor| cursor.is_verified = false);
            connected = self.address.connect().await;
        }
        Ok(())
    }

    async fn read(&mut self, mut topic: Topic) -> Result<(), BrokerError> {
        let (mut checked_at, mut is_announced) = (clock::now(), false);
        while let Some(count) = self.unacknowledged.upgrade().map(|count| count.load(Ordering::Relaxed)) {
            if clock::now().since(checked_at) >= CHECK_INTERVAL {
                topic.refresh().await?;
                checked_at = clock::now();
            }
            if count >= UNACKNOWLEDGED_MAX || !self.read_round(topic.partitions()).await? {
                tokio::time::sleep(IDLE_PAUSE).await;
            }
            if !std::mem::replace(&mut is_announced, true) {
                let _ = self.events.send(Event::Connected);
            }
        }
        Ok(())
    }

    /// Fetches each partition once, also after one has failed. Returns whether there were records.
    async fn read_round(&mut self, partitions: &[PartitionClient]) -> Result<bool, BrokerError> {
        let added = partitions.iter().skip(self.cursors.len()).map(|partition| Cursor::start(partition, 0));
        self.cursors.extend(added);
        let (mut has_records, mut failure) = (false, None);
        for first in (0..partitions.len()).step_by(CONCURRENT_FETCHES) {
            let pairs = self.cursors.iter().zip(partitions).skip(first).take(CONCURRENT_FETCHES);
            let fetched = join_all(pairs.map(|(cursor, partition)| cursor.fetch(partition))).await;
            for (index, fetched) in (first..).zip(fetched) {
                match fetched.and_then(|fetched| self.pass_on(index, fetched)) {
                    Ok(has_any) => has_records |= has_any,
                    Err(fatal @ BrokerError::Fatal(_)) => return Err(fatal),
                    Err(error) => failure = Some(error),
                }
            }
        }
        failure.map_or(Ok(has_records), Err)
    }

    fn pass_on(&mut self, index: usize, Fetched { earliest, records, end }: Fetched) -> Result<bool, BrokerError> {
        let Self { cursors, mapper, events, unacknowledged, .. } = self;
        let send = |event| {
            unacknowledged.upgrade().inspect(|count| _ = count.fetch_add(1, Ordering::Relaxed));
            // If the writer is gone, so is the count.
            let _ = events.send(event);
        };
        let cursor = &mut cursors[index];
        if end < cursor.seen.sequence {
            return Err(cursor.rewound(&format!("ends at offset {end}")));
        }
        if cursor.seen.sequence < earliest {
            let first = std::mem::replace(&mut cursor.seen.sequence, earliest);
            let why = format!(
                "lost offsets {first} to {} of Kafka partition {index}: they are out of range, as the topic discarded them \
                 unread; raise its retention",
                earliest - 1
            );
            send(Event::Gap { why, position: Some(cursor.seen) });
        }
        let before = cursor.seen.sequence;
        for RecordAndOffset { record, offset } in records {
            let offset = offset.cast_unsigned();
            let time_ns = record.timestamp.timestamp_nanos_opt().map_or(u64::MAX, |ns| ns.max(0).cast_unsigned());
            if offset < before && time_ns > cursor.seen.time_ns {
                return Err(cursor.rewound(&format!("has a new record at offset {offset}")));
            } else if offset < cursor.seen.sequence {
                continue;
            }
            cursor.seen = Position { sequence: offset + 1, time_ns: time_ns.max(cursor.seen.time_ns), ..cursor.seen };
            let (label, position) = (format!("partition {index} offset {offset}"), cursor.seen);
            send(match record.value {
                Some(value) => mapper.map(&value, Delivery { label, number: Some(offset), position, retained: None }),
                None => Event::Malformed {
                    why: format!("{label}: the record has no value; tombstones are not applied"),
                    position,
                },
            });
        }
        let has_records = cursor.seen.sequence > before;
        let is_empty = cursor.is_verified && !has_records && before < end;
        (cursor.is_verified, cursor.empty_fetches) = (true, if is_empty { cursor.empty_fetches + 1 } else { 0 });
        if cursor.empty_fetches == EMPTY_FETCHES_MAX {
            (cursor.seen.sequence, cursor.empty_fetches) = (before + 1, 0);
            send(Event::Vacant(cursor.seen));
        }
        Ok(has_records)
    }
}

async fn offset(partition: &PartitionClient, at: OffsetAt) -> Result<u64, BrokerError> {
    Ok(call(partition.get_offset(at)).await?.max(0).cast_unsigned())
}
