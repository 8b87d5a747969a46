//! Reads the committed records of all partitions of a Kafka topic, each in order.
//!
//! Each partition is a source of its own, numbered by offset, and has its [checkpoint](Checkpoints) in the cluster; no consumer group is
//! involved. Each leading broker gets a consumer, so that one broker's long poll or outage delays no other. Consumers retry
//! silently, so between polls the reader lists the offsets to learn of outages, retention and truncation.
//!
//! A broker fills a fetch partition by partition, up to a total size, and promises a batch only to the first that has any. So a
//! partition counts as unreadable only if it gets nothing while those that do get records are paused.
//!
//! # Bounds
//! [`UNACKNOWLEDGED_MAX`] records beyond the checkpoints, and one fetch per broker.

mod cursor;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select, try_join_all};
use krafka::ConsumerRecord;
use krafka::consumer::Consumer;
use quorate_engine::flat::FlatMap;
use tokio::time::{Instant, sleep};

use super::checkpoint::Checkpoints;
use super::marks::{Mark, Marks, short_name};
use super::readers::{self, Past};
use super::rows::{Delivery, Mapper};
use super::{Event, Link, Setup, spawn_reader};
use crate::connectors::blocking::block_on;
use crate::connectors::kafka::{self, Address, BrokerError, Layout, Topic};
use cursor::{Cursor, Poll, Stamp, Step};

/// Connects and starts the thread that reads the topic.
pub(super) fn open(mut setup: Setup<'_>, address: &Address, retry_for: Duration) -> Result<Link, String> {
    if setup.plan.sequence.is_some() {
        return Err("--sequence does not apply to Kafka, whose records are numbered by partition and offset".to_owned());
    }
    let name = setup.reader_name(address.topic());
    let feed = feed_name(&name, address);
    let (mapper, runtime) = (Mapper::new(setup.plan)?, kafka::runtime()?);
    let (topic, layout) = block_on(&runtime, setup.wait_for(address.open(retry_for)))?;
    layout.id.map_or(Ok(()), |id| check_topic_id(&mut setup.marks, &feed, id))?;
    let mut checkpoints = Checkpoints::new(feed.clone());
    // How many partitions the topic had at the first run. All records of the others are newer than this reader.
    let width_mark = Mark::new(&feed, "partitions");
    let first_width = setup.marks.read(&width_mark)?;
    let mut cursors = FlatMap::new();
    for partition in (0_i32..).take(layout.leaders.len()) {
        let is_added = first_width.is_some_and(|width| u64::from(partition.unsigned_abs()) >= width);
        let cursor = match checkpoints.load(partition, &mut setup.marks)? {
            None if is_added => Cursor::added(partition),
            stored => Cursor::new(partition, stored),
        };
        cursors.insert(partition, cursor);
    }
    let past = Past::of(!checkpoints.stored().is_empty());
    readers::register(&mut setup, &format!("kafka\n{}", address.topic()), &name, past)?;
    if first_width.is_none() {
        setup.marks.raise(&width_mark, layout.leaders.len() as u64)?;
    }
    let unacknowledged = Arc::new(AtomicUsize::new(0));
    let reader = Reader {
        address: address.clone(),
        topic_id: layout.id,
        mapper: RefCell::new(mapper),
        cursors: RefCell::new(cursors),
        events: setup.events.clone(),
        unacknowledged: Arc::downgrade(&unacknowledged),
        outage: RefCell::default(),
        lag: Cell::default(),
    };
    let ended = spawn_reader(setup.events, move || block_on(&runtime, reader.run(topic)));
    // Relaxed: the count guards no other data.
    let acknowledge = Box::new(move |_| _ = unacknowledged.fetch_sub(1, Ordering::Relaxed));
    Ok(Link { source: short_name(&feed), acknowledge, checkpoints: Some(checkpoints), ended: Some(ended) })
}

/// Returns what identifies a feed. Clusters store names that derive from it, so it must never change.
pub(super) fn feed_name(reader: &str, address: &Address) -> String {
    format!("kafka\n{reader}\n{}", address.topic())
}

/// Compares the topic's id with the one that the offsets belong to, or stores it.
fn check_topic_id(marks: &mut Marks<'_>, feed: &str, id: [u8; 16]) -> Result<(), String> {
    // Clusters store this number, so it must never change.
    let number = id.as_chunks().0.iter().fold(0, |number, half| number ^ u64::from_be_bytes(*half));
    let mark = Mark::new(feed, "topic");
    match marks.read(&mark)? {
        None => marks.raise(&mark, number).map(drop),
        Some(stored) if stored == number => Ok(()),
        Some(_) => Err(recreated()),
    }
}

/// Its futures share one thread, and hold no borrow while they wait.
struct Reader {
    address: Address,
    topic_id: Option<[u8; 16]>,
    mapper: RefCell<Mapper>,
    cursors: RefCell<FlatMap<i32, Cursor>>,
    events: SyncSender<Event>,
    /// Gone once the writer is.
    unacknowledged: Weak<AtomicUsize>,
    /// What the writer was told last.
    outage: RefCell<Option<String>>,
    lag: Cell<Option<u64>>,
}

impl Reader {
    /// Runs until the writer is gone.
    async fn run(&self, topic: Topic) -> Result<(), String> {
        let stopped = async {
            while self.unacknowledged.strong_count() > 0 {
                sleep(IDLE_PAUSE).await;
            }
        };
        match select(pin!(stopped), pin!(self.follow(topic))).await {
            Either::Left(_) => Ok(()),
            Either::Right((why, _)) => Err(why),
        }
    }

    /// Reconnects until an error is fatal.
    async fn follow(&self, topic: Topic) -> String {
        let mut connected = Ok(topic);
        loop {
            let Err(failure) = async { self.read_topic(&connected?).await }.await;
            match failure {
                BrokerError::Fatal(why) => return why,
                BrokerError::Transient(why) => self.report_outage(Some(why)),
            }
            sleep(RETRY_AFTER).await;
            connected = self.address.connect().await;
        }
    }

    /// Starts over whenever a leader changes or a partition is added.
    async fn read_topic(&self, topic: &Topic) -> Result<Infallible, BrokerError> {
        loop {
            let layout = topic.layout().await?;
            if layout.id.zip(self.topic_id).is_some_and(|(id, known)| id != known) {
                return Err(BrokerError::Fatal(recreated()));
            }
            let led = self.partitions_by_leader(&layout);
            self.report();
            let reading = async {
                try_join_all(led.values().map(|partitions| self.read_leader(topic, partitions))).await?;
                // No partition has a leader.
                std::future::pending::<Result<(), BrokerError>>().await
            };
            let changed = async {
                while topic.layout().await? == layout {
                    sleep(LAYOUT_INTERVAL).await;
                }
                Ok::<_, BrokerError>(())
            };
            select(pin!(changed), pin!(reading)).await.factor_first().0?;
        }
    }

    fn partitions_by_leader(&self, layout: &Layout) -> FlatMap<i32, Vec<i32>> {
        let (mut cursors, mut led) = (self.cursors.borrow_mut(), FlatMap::<_, Vec<_>>::new());
        for (partition, leader) in (0..).zip(&layout.leaders) {
            let cursor = cursors.entry(partition).or_insert_with(|| Cursor::added(partition));
            cursor.pause();
            match leader {
                Some(leader) => led.entry(*leader).or_default().push(partition),
                None => cursor.fail("it has no leader"),
            }
        }
        led
    }

    async fn read_leader(&self, topic: &Topic, partitions: &[i32]) -> Result<Infallible, BrokerError> {
        let consumer = topic.consumer().await?;
        loop {
            self.check_offsets(topic, &consumer, partitions).await?;
            self.poll_starved(topic, &consumer, partitions).await?;
            let (checked_at, mut polls) = (Instant::now(), 0);
            // Counting polls keeps a slow writer from looking like a partition that delivers nothing.
            while polls < POLLS_PER_CHECK_MIN || checked_at.elapsed() < CHECK_INTERVAL {
                self.poll(topic, &consumer, partitions).await?;
                polls += 1;
            }
        }
    }

    /// Gives the partitions that have not advanced since the last check a fetch of their own.
    async fn poll_starved(&self, topic: &Topic, consumer: &Consumer, partitions: &[i32]) -> Result<(), BrokerError> {
        let is_starved = |partition: &i32| self.with_cursor(*partition, |cursor| cursor.is_starved());
        let (starved, others): (Vec<i32>, Vec<i32>) = partitions.iter().copied().partition(is_starved);
        if starved.is_empty() {
            return Ok(());
        }
        consumer.pause(topic.name(), &others).await;
        self.poll(topic, consumer, &starved).await?;
        consumer.resume(topic.name(), &others).await;
        if starved.iter().all(is_starved) {
            starved.iter().for_each(|partition| self.with_cursor(*partition, Cursor::record_empty_fetch));
        }
        Ok(())
    }

    /// `partitions` are those that are not paused, in ascending order.
    async fn poll(&self, topic: &Topic, consumer: &Consumer, partitions: &[i32]) -> Result<(), BrokerError> {
        while self.unacknowledged.upgrade().is_none_or(|it| it.load(Ordering::Relaxed) >= UNACKNOWLEDGED_MAX) {
            sleep(IDLE_PAUSE).await;
        }
        // An offset is out of range or a batch is corrupt, which the checks report. Other partitions go on.
        let Ok(records) = consumer.poll(POLL_TIMEOUT).await else {
            sleep(RETRY_AFTER).await;
            return Ok(());
        };
        let is_empty = records.is_empty();
        for (count, record) in (1_usize..).zip(records) {
            self.pass_record(record)?;
            if count.is_multiple_of(RECORDS_PER_REPORT) {
                self.report();
            }
        }
        let unsigned = |offset: i64| offset.max(0).cast_unsigned();
        for (key, lag) in consumer.lag().await {
            let is_polled = partitions.binary_search(&key.partition).is_ok();
            let Some(position) = lag.position.map(unsigned).filter(|_| is_polled) else { continue };
            let poll = Poll { position, end: lag.last_stable_offset.map(unsigned), is_empty };
            match self.with_cursor(key.partition, |cursor| cursor.record_poll(poll))? {
                Some(Step::Seek(offset)) => consumer.seek(topic.name(), key.partition, offset.cast_signed()).await?,
                Some(Step::Skip(position)) => self.send(Event::Vacant(position)),
                None => {}
            }
        }
        self.report();
        Ok(())
    }

    /// Compares the cursors with the leader's offsets, and positions the consumer where needed.
    async fn check_offsets(&self, topic: &Topic, consumer: &Consumer, partitions: &[i32]) -> Result<(), BrokerError> {
        let mut seeks = Vec::new();
        for (&partition, mut offsets) in partitions.iter().zip(topic.offsets(consumer, partitions).await) {
            let next = self.with_cursor(partition, |cursor| cursor.next_offset());
            // Older releases read into open transactions.
            if offsets.as_ref().is_ok_and(|offsets| offsets.end < next) {
                match topic.high_watermark(partition).await {
                    Ok(end) if end < next => {
                        return Err(self.with_cursor(partition, |it| it.rewound(&format!("ends at offset {end}"))));
                    }
                    Ok(_) => {}
                    Err(failure) => offsets = Err(failure),
                }
            }
            match offsets {
                Ok(offsets) => self.with_cursor(partition, |cursor| {
                    cursor.record_offsets(offsets).into_iter().for_each(|event| self.send(event));
                    seeks.extend(cursor.resume().map(|offset| (partition, offset)));
                }),
                Err(BrokerError::Transient(why)) => self.with_cursor(partition, |cursor| cursor.fail(&why)),
                Err(fatal) => return Err(fatal),
            }
        }
        if !seeks.is_empty() {
            let fetching = partitions.iter().copied().filter(|it| self.with_cursor(*it, |cursor| cursor.is_fetching()));
            consumer.assign(topic.name(), fetching.collect()).await?;
        }
        for (partition, offset) in seeks {
            consumer.seek(topic.name(), partition, offset.cast_signed()).await?;
        }
        self.report();
        Ok(())
    }

    fn pass_record(&self, record: ConsumerRecord) -> Result<(), BrokerError> {
        let (partition, offset) = (record.partition, record.offset.cast_unsigned());
        let stamp = Stamp::of(&record);
        let Some(position) = self.with_cursor(partition, |cursor| cursor.record_fetched(offset, stamp))? else {
            return Ok(());
        };
        let label = format!("partition {partition} offset {offset}");
        let delivery = Delivery { label, number: Some(offset), position, retained: None };
        let body = record.value.as_deref().unwrap_or_default();
        self.send(self.mapper.borrow_mut().map_record(record.key.as_deref(), body, delivery));
        Ok(())
    }

    fn with_cursor<T>(&self, partition: i32, work: impl FnOnce(&mut Cursor) -> T) -> T {
        work(self.cursors.borrow_mut().get_mut(&partition).expect("each partition of the layout has a cursor"))
    }

    /// Sends an event with a position. It blocks instead of waiting, so that no cancellation falls between a cursor and its event.
    fn send(&self, event: Event) {
        self.unacknowledged.upgrade().inspect(|count| _ = count.fetch_add(1, Ordering::Relaxed));
        // If the writer is gone, so is the count.
        let _ = self.events.send(event);
    }

    /// Tells the writer about changes of the lag, and about partitions that cannot be read.
    fn report(&self) {
        let cursors = self.cursors.borrow();
        let lag = cursors.values().filter_map(Cursor::lag).reduce(u64::saturating_add);
        if let Some(lag) = lag.filter(|_| self.lag.replace(lag) != lag) {
            let _ = self.events.send(Event::Lag(lag));
        }
        let failure = cursors.values().find_map(Cursor::failure);
        if failure.is_some() || cursors.values().all(Cursor::is_fetching) {
            self.report_outage(failure.map(str::to_owned));
        }
    }

    fn report_outage(&self, outage: Option<String>) {
        if self.outage.replace(outage.clone()) != outage {
            let _ = self.events.send(outage.map_or(Event::Connected, Event::Outage));
        }
    }
}

fn recreated() -> String {
    format!(
        "the Kafka topic was deleted and recreated, or is in another cluster, so the stored offsets are out of range; {CANNOT_TELL}"
    )
}

const CANNOT_TELL: &str = "ingest cannot tell which of its records are new; a new --source would apply all of them, and so \
                           repeat any that were applied before";
const UNACKNOWLEDGED_MAX: usize = 1 << 16;
/// One poll can return minutes of work for the writer, which shows the lag meanwhile.
const RECORDS_PER_REPORT: usize = 256;
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const POLLS_PER_CHECK_MIN: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LAYOUT_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_PAUSE: Duration = Duration::from_millis(20);
const RETRY_AFTER: Duration = Duration::from_millis(200);
