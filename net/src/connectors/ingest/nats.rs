//! Reads a NATS JetStream stream in order.
//!
//! When a delivery is missing or repeated, everything unacknowledged is requested again; messages that the writer already has
//! are not passed on twice. Each message is compared with the [`Checkpoint`] to detect gaps and reused sequence numbers.
//!
//! A stream stores a scheduled message twice: as its schedule, which is no event, and again when it is due. The server then deletes
//! the schedule. Where an acknowledgement would delete it sooner, it gets none, so schedules can fill the consumer. That is an outage.

mod connection;
mod consumer;
mod identity;

use std::collections::BTreeMap;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use async_nats::datetime::DateTime;
use async_nats::header::NATS_SCHEDULE;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::context::GetStreamErrorKind;
use async_nats::jetstream::stream::{RetentionPolicy, Stream};
use async_nats::jetstream::{self, Context, ErrorCode, Message};
use futures_util::StreamExt as _;
use serde_json::{Value, json};
use tokio::sync::mpsc::{Receiver, UnboundedReceiver, unbounded_channel};

use super::checkpoint::{Checkpoint, Checkpoints};
use super::readers::{self, Past};
use super::rows::{Delivery, Mapper};
use super::{Event, Link, Position, Setup, spawn_reader};
use crate::connectors::blocking::block_on;
use crate::connectors::login::Login;
use consumer::{Consumer, Start};
use identity::{Identity, Relation};

/// Connects and starts the thread that reads the stream.
pub(super) fn open(mut setup: Setup<'_>, server: &str, stream: &str) -> Result<Link, String> {
    let (name, mapper) = (setup.reader_name(stream), Mapper::new(setup.plan)?.with_key_separator(b'.'));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let (client, failures) = block_on(&runtime, setup.wait_for(connection::connect(server)))?;
    let context = block_on(&runtime, async { jetstream::new(client.clone()) });
    let stream = block_on(&runtime, look_up(&context, stream))?;
    let consumer = block_on(&runtime, Consumer::find(&stream, &name))?;

    let info = stream.cached_info();
    let address = Login::split(server.split_once("://").map_or(server, |(_, authority)| authority)).1;
    let identity = Identity::find(&mut setup, address, info, &consumer)?;
    let is_numbered = setup.plan.sequence.is_none();
    let source = if is_numbered { identity.choose_source(&mut setup.marks)? } else { setup.source() };
    let (checkpoint, checkpoints) = (Checkpoint::new(&identity.feed(), None), Checkpoints::new(identity.feed()));
    let stored = checkpoint.load(&mut setup.marks)?;
    let past = if stored.is_some() || setup.plan.source.is_some() {
        Past::of(stored.is_some())
    } else {
        let others = block_on(&runtime, consumer::default_readers(&stream));
        identity.find_among(&others, &mut setup.marks)?.map_or(Past::New, Past::Renamed)
    };
    readers::register(&mut setup, &format!("nats\n{}", info.config.name), &name, past)?;
    let sequence = consumer.floor().unwrap_or(info.state.first_sequence.saturating_sub(1));
    let at_server = Position { sequence, time_ns: nanos(info.state.last_timestamp), partition: None };
    let (seen, accounted) = match stored {
        // With --sequence the server's numbers deduplicate nothing, so a restore before this start does no harm.
        Some(stored) => (if is_numbered { stored } else { at_server }, stored.sequence),
        None => {
            checkpoint.store(&mut setup.marks, at_server)?;
            // Holes that predate this reader are not its losses.
            let has_holes = info.state.deleted_count.is_some_and(|count| count > 0);
            (at_server, consumer.delivered().unwrap_or(if has_holes { info.state.last_sequence } else { sequence }))
        }
    };

    // The consumer's limit on unacknowledged messages bounds this channel.
    let (acknowledge, receipts) = unbounded_channel();
    let (events, unacknowledged) = (setup.events.clone(), BTreeMap::new());
    let mut reader = Reader {
        context,
        stream,
        identity,
        mapper,
        events,
        receipts,
        failures,
        unacknowledged,
        passed: if is_numbered { seen.sequence } else { 0 },
        seen,
        accounted,
        has_schedules: false,
        has_warned_of_gap: false,
        holds_schedules: false,
        stalled_checks: 0,
    };
    let messages = block_on(&runtime, reader.subscribe())?;
    let ended = spawn_reader(setup.events, move || {
        block_on(&runtime, async move {
            reader.follow(messages).await?;
            // A lost acknowledgement only causes a redelivery.
            let _ = tokio::time::timeout(CHECK_INTERVAL, client.flush()).await;
            Ok(())
        })
    });
    let acknowledge = Box::new(move |sequence| _ = acknowledge.send(sequence));
    Ok(Link { source, acknowledge, checkpoints: Some(checkpoints), ended: Some(ended) })
}

struct Reader {
    context: Context,
    stream: Stream,
    identity: Identity,
    mapper: Mapper,
    events: SyncSender<Event>,
    receipts: UnboundedReceiver<u64>,
    failures: Receiver<BrokerError>,
    /// The latest delivery of each message that the writer has.
    unacknowledged: BTreeMap<u64, Message>,
    /// The last sequence passed to the writer, or covered by the checkpoint.
    passed: u64,
    /// The highest sequence and time received, in this run or an earlier one.
    seen: Position,
    /// Every sequence through this one was received or reported missing.
    accounted: u64,
    /// Whether the stream allows scheduled messages.
    has_schedules: bool,
    has_warned_of_gap: bool,
    /// Whether the present consumer has delivered a schedule that stays unacknowledged.
    holds_schedules: bool,
    /// How many checks since the last delivery have found it full of those.
    stalled_checks: u8,
}

impl Reader {
    /// Runs until the writer is gone.
    async fn follow(&mut self, messages: pull::Stream) -> Result<(), String> {
        let mut subscribed = Ok(messages);
        loop {
            let result = match subscribed {
                Ok(messages) => self.read(messages).await,
                Err(failure) => Err(failure),
            };
            result.or_else(|failure| self.report(failure))?;
            if self.receipts.is_closed() {
                return Ok(());
            }
            tokio::time::sleep(RETRY_AFTER).await;
            while let Ok(failure) = self.failures.try_recv() {
                self.report(failure)?;
            }
            subscribed = match self.context.client().connection_state() {
                async_nats::connection::State::Connected => self.subscribe().await,
                _ => Err(BrokerError::transient("the server is unreachable")),
            };
        }
    }

    async fn subscribe(&mut self) -> Result<pull::Stream, BrokerError> {
        self.check_stream().await?;
        self.has_schedules = allows_schedules(&self.context, &self.stream.cached_info().config.name).await?;
        self.account_for(self.stream.cached_info().state.first_sequence);
        let consumer = Consumer::find(&self.stream, &self.identity.reader).await?;
        // After a restore the server's floor is the lower one, and rereading from there exposes reused numbers.
        let own = self.unacknowledged.first_key_value().map_or(self.passed.max(1), |(first, _)| *first);
        let start = consumer.floor().map_or(own, |floor| floor.min(self.accounted) + 1);
        // After a power cut the consumer may instead be ahead of the stream, so the last message is always read again.
        let sequence = if self.passed > 0 { start.min(self.passed) } else { start };
        let messages = consumer.replace(&self.stream, Start { origin_ns: self.identity.origin_ns, sequence }).await?;
        (self.holds_schedules, self.stalled_checks) = (false, 0);
        self.send(Event::Connected);
        Ok(messages)
    }

    /// Reads until deliveries are out of order or the writer is gone.
    async fn read(&mut self, mut messages: pull::Stream) -> Result<(), BrokerError> {
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        let mut expected = 1;
        loop {
            tokio::select! {
                receipt = self.receipts.recv() => {
                    let Some(sequence) = receipt else { return Ok(()) };
                    if let Some(message) = self.unacknowledged.remove(&sequence) {
                        message.ack().await.map_err(BrokerError::transient)?;
                    }
                }
                message = messages.next() => {
                    let Some(message) = message.transpose().map_err(BrokerError::transient)? else { return Ok(()) };
                    let info = message.info().map_err(BrokerError::transient)?;
                    if info.consumer_sequence != expected || info.delivered > 1 {
                        return Ok(());
                    }
                    expected += 1;
                    self.end_stall();
                    let position = Position { sequence: info.stream_sequence, time_ns: nanos(info.published), partition: None };
                    self.handle_message(message, position).await?;
                }
                Some(failure) = self.failures.recv() => return Err(failure),
                _ = checks.tick() => {
                    self.check_stream().await?;
                    self.check_stall().await?;
                    checks.reset();
                }
            }
        }
    }

    async fn handle_message(&mut self, message: Message, position: Position) -> Result<(), BrokerError> {
        let Position { sequence, time_ns, .. } = position;
        if sequence <= self.seen.sequence && time_ns > self.seen.time_ns {
            return Err(self.rewound(&format!("has a new message with sequence {sequence}")));
        }
        let is_schedule = message.headers.as_ref().is_some_and(|headers| headers.get(NATS_SCHEDULE).is_some());
        // Under the other policies an acknowledgement would delete the schedule before it is due.
        let needs_ack = !is_schedule || self.stream.cached_info().config.retention == RetentionPolicy::Limits;
        self.holds_schedules |= !needs_ack;
        if sequence > self.passed {
            // The stream's first sequence tells a schedule that was deleted from a message that was discarded.
            if self.has_schedules && sequence > self.accounted + 1 {
                self.check_stream().await?;
            }
            self.account_for(sequence);
            (self.passed, self.accounted) = (sequence, self.accounted.max(sequence));
            self.seen = Position {
                sequence: self.seen.sequence.max(sequence),
                time_ns: self.seen.time_ns.max(time_ns),
                partition: None,
            };
            let delivery =
                Delivery { label: format!("message {sequence}"), number: Some(sequence), position, retained: None };
            let event = if is_schedule {
                Event::Vacant(position)
            } else {
                self.mapper.map_record(Some(message.subject.as_bytes()), &message.payload, delivery)
            };
            self.send(event);
        } else if needs_ack && !self.unacknowledged.contains_key(&sequence) {
            return message.ack().await.map_err(BrokerError::transient);
        }
        if needs_ack {
            self.unacknowledged.insert(sequence, message);
        }
        Ok(())
    }

    /// Reports the messages below `next` that were never received.
    fn account_for(&mut self, next: u64) {
        let (first, last) = (self.accounted + 1, next.saturating_sub(1));
        if first <= last {
            self.accounted = last;
            let position = Position { sequence: last, ..self.seen };
            if self.has_schedules && !self.may_have_discarded(first) {
                if !std::mem::replace(&mut self.has_warned_of_gap, true) {
                    self.send(Event::Warning(format!(
                        "the NATS stream no longer has messages {first} to {last}; they are taken for schedules that the \
                         server has deleted, but are lost if the stream was purged; later gaps get no warning"
                    )));
                }
                return self.send(Event::Vacant(position));
            }
            let why = format!(
                "lost {} messages ({first} to {last}): the NATS stream discarded them unread; raise its retention limits",
                next - first
            );
            self.send(Event::Gap { why, position: Some(position) });
        }
    }

    /// Whether a limit of the stream can explain that a message is missing. All but one discard the oldest first.
    fn may_have_discarded(&self, sequence: u64) -> bool {
        let info = self.stream.cached_info();
        let (config, state) = (&info.config, &info.state);
        let has_limit = config.max_messages > 0 || config.max_bytes > 0 || !config.max_age.is_zero();
        config.max_messages_per_subject > 0 || (has_limit && sequence < state.first_sequence)
    }

    async fn check_stream(&mut self) -> Result<(), BrokerError> {
        let known = self.stream.cached_info();
        let stream = look_up(&self.context, &known.config.name).await?;
        let info = stream.cached_info();
        if info.created != known.created
            && Consumer::find(&stream, &self.identity.reader).await?.origin_ns() != Some(self.identity.origin_ns)
        {
            let stop = |why: &str| Err(BrokerError::Fatal(format!("the NATS stream {why}")));
            match self.identity.relate(info, self.seen) {
                Relation::Same => {}
                Relation::Recreated => return stop("was recreated; restart ingest to read the new one"),
                Relation::Unknown => return stop("may have been recreated; restart ingest to check it again"),
            }
        }
        if info.state.last_sequence < self.seen.sequence {
            return Err(self.rewound(&format!("ends at sequence {}", info.state.last_sequence)));
        }
        self.stream = stream;
        Ok(())
    }

    /// Reports an outage if the consumer is full although the writer has no message.
    async fn check_stall(&mut self) -> Result<(), BrokerError> {
        let may_stall = self.holds_schedules && self.unacknowledged.is_empty();
        if !may_stall || !Consumer::find(&self.stream, &self.identity.reader).await?.is_full() {
            self.end_stall();
            return Ok(());
        }
        self.stalled_checks = self.stalled_checks.saturating_add(1);
        if self.stalled_checks == STALLED_CHECKS_MIN {
            let why = "the NATS stream delivers nothing, because schedules that are not due have used up the consumer's \
                       max_ack_pending; keep fewer schedules, or use a stream with limits retention";
            self.send(Event::Outage(why.to_owned()));
        }
        Ok(())
    }

    fn end_stall(&mut self) {
        if std::mem::take(&mut self.stalled_checks) >= STALLED_CHECKS_MIN {
            self.send(Event::Connected);
        }
    }

    fn rewound(&self, symptom: &str) -> BrokerError {
        let time = jiff::Timestamp::from_nanosecond(self.seen.time_ns.into()).unwrap_or_default();
        BrokerError::Fatal(format!(
            "the NATS stream {symptom}, but was already read through {}: it was restored or truncated, and new messages \
             would be dropped as duplicates; with --sequence, just restart; otherwise use a new --source, but first create \
             a pull consumer of that name that starts at the sequence of the first message stored after {time}, or the \
             earlier ones are applied twice",
            self.seen.sequence
        ))
    }

    fn report(&self, failure: BrokerError) -> Result<(), String> {
        let BrokerError::Transient(why) = failure else { return Err(failure.into()) };
        self.send(Event::Outage(why));
        Ok(())
    }

    fn send(&self, event: Event) {
        // If the writer is gone, `receipts` closes too.
        let _ = self.events.send(event);
    }
}

enum BrokerError {
    Transient(String),
    Fatal(String),
}

impl BrokerError {
    fn transient(error: impl std::fmt::Display) -> Self {
        Self::Transient(format!("cannot read the NATS stream: {error}"))
    }
}

impl From<BrokerError> for String {
    fn from((BrokerError::Transient(why) | BrokerError::Fatal(why)): BrokerError) -> Self {
        why
    }
}

async fn look_up(context: &Context, name: &str) -> Result<Stream, BrokerError> {
    context.get_stream(name).await.map_err(|error| match error.kind() {
        // A server of a cluster answers so until it has caught up after a restart. Only the first look-up takes it as final.
        GetStreamErrorKind::JetStream(error) if error.error_code() == ErrorCode::STREAM_NOT_FOUND => {
            BrokerError::Transient("the NATS stream does not exist; check its name, or create it".to_owned())
        }
        _ => BrokerError::transient(error),
    })
}

async fn allows_schedules(context: &Context, stream: &str) -> Result<bool, BrokerError> {
    let info: Value =
        context.request(format!("STREAM.INFO.{stream}"), &json!({})).await.map_err(BrokerError::transient)?;
    Ok(info["config"]["allow_msg_schedules"] == true)
}

/// An empty stream reports a time before 1970, which becomes 0.
fn nanos(time: DateTime) -> u64 {
    u64::try_from(time.unix_timestamp_nanos()).unwrap_or(0)
}

/// Deleting a stream does not always end its consumers' requests, so it is polled.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// At the first check, deliveries or acknowledgements may be on their way.
const STALLED_CHECKS_MIN: u8 = 2;
const RETRY_AFTER: Duration = Duration::from_millis(100);
