//! Writes the messages of an external feed to a cluster.
//!
//! ```text
//!  a broker or standard input ── events ──▶ writer ── one request at a time per slot ─▶ cluster
//!               ▲                              │
//!               └────── acknowledgements ──────┘
//! ```
//!
//! A message is acknowledged to its broker after the cluster has acknowledged all its writes. An interrupted message is
//! therefore redelivered, and deduplicated by its number (see [`quorate_engine::machine::source`]).
//!
//! # Bounds
//! [`AHEAD_MAX`] messages are being written, and twice as many events wait. Beyond that the reader blocks.
//!
//! # Threads
//! A reader thread receives and maps messages. The caller's thread writes them.

pub(crate) mod address;
mod attempt;
mod checkpoint;
mod floors;
mod history;
mod input;
mod kafka;
pub(crate) mod lanes;
mod marks;
mod mqtt;
mod nats;
mod readers;
mod rows;
mod settings;
mod writer;

use std::borrow::Cow;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use quorate_engine::ids::Slot;
use quorate_engine::machine::floor;

use crate::client::polling::Client;
use crate::connectors::feed::{Dialect, Format, Words, Write};
use checkpoint::Checkpoints;
use input::{Input, InputMarks};
use marks::Marks;
pub(crate) use settings::{FeedKind, Settings};
use writer::Writer;

/// The maximum number of messages being written at once.
pub(crate) const AHEAD_MAX: u16 = 1024;

/// Where messages come from. It has no `Debug`, because addresses may hold credentials.
pub(crate) enum Origin {
    /// Standard input: a JSON object a line.
    Lines,
    /// A stream of NATS JetStream: server, and name of the stream.
    Nats(String, String),
    /// An MQTT broker: `[USER:PASSWORD@]HOST`, port and topic filter.
    Mqtt(String, u16, String),
    Kafka(crate::connectors::kafka::Address),
}

/// Ingest counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// Messages that were written.
    pub messages: u64,
    /// Writes that the cluster had already applied.
    pub duplicates: u64,
    /// Unusable messages, refused writes and gaps in the feed. None of them is retried.
    pub problems: u64,
}

/// Ingests until the feed ends or `is_over`, retrying through outages.
///
/// # Errors
/// The feed cannot be read, the templates do not fit its messages, or it was stopped during an outage.
pub(crate) fn run(
    origin: &Origin,
    (plan, tuning): (&Settings, Tuning),
    mut client: Client,
    is_over: &dyn Fn() -> bool,
    notify: &mut dyn FnMut(Notice<'_>),
) -> Result<Tally, String> {
    plan.warning().iter().for_each(|warning| notify(Notice::Warning(warning)));
    // Room for a gap before each unacknowledged message.
    let (events, received) = mpsc::sync_channel(2 * usize::from(AHEAD_MAX));
    let cluster = client.cluster().map_or_else(String::new, |cluster| cluster.name.clone());
    let mut marks = Marks::new(&mut client, is_over, tuning.retry_for, notify);
    let has_floors = matches!(origin, Origin::Kafka(_));
    let input = match (origin, plan.source.as_ref().zip(plan.sequence.as_ref())) {
        (Origin::Lines, Some((name, field))) => Some(Input::load(InputMarks::of(name), field, &mut marks)?),
        _ => None,
    };
    let setup = Setup { plan, cluster, marks, events, is_over };
    let mut link = match origin {
        Origin::Kafka(address) => kafka::open(setup, address, tuning.retry_for)?,
        Origin::Lines => open_standard_input(setup, tuning),
        Origin::Nats(server, stream) => nats::open(setup, server, stream)?,
        Origin::Mqtt(host, port, filter) => mqtt::open(setup, host, *port, filter)?,
    };
    let result =
        Writer::new(client, (&mut link, input), (plan, has_floors), notify).run(received, is_over, tuning.retry_for);
    link.close();
    result
}

/// Frees the records with which the cluster deduplicates a feed. It needs no broker, and keeps the feed's checkpoints.
pub(crate) fn forget(
    origin: &Origin,
    (plan, retry_for): (&Settings, Duration),
    mut client: Client,
    is_over: &dyn Fn() -> bool,
    notify: &mut dyn FnMut(Notice<'_>),
) -> Result<(), String> {
    let cluster = client.cluster().map_or_else(String::new, |cluster| cluster.name.clone());
    let mut marks = Marks::new(&mut client, is_over, retry_for, notify);
    match (origin, &plan.source) {
        (Origin::Kafka(address), _) => {
            let feed = kafka::feed_name(&plan.reader_name(address.topic(), &cluster), address);
            let prefix = format!("{}.", marks::short_name(&feed));
            marks.send_to_each_group(|slot| floor::forget_all(slot, prefix.as_bytes()))
        }
        (Origin::Nats(..), _) if plan.sequence.is_none() => {
            Err("--forget applies to a NATS stream only if it is read with --sequence".to_owned())
        }
        (_, Some(name)) => {
            marks.send_to_each_group(|slot| floor::forget(slot, name.as_bytes()))?;
            InputMarks::of(name).forget(&mut marks)
        }
        (_, None) => Err("--forget needs the --source of the feed".to_owned()),
    }
}

/// How the feed is read.
#[derive(Clone, Copy)]
pub(crate) struct Tuning {
    /// The format of standard input.
    pub(crate) format: Format,
    pub(crate) dialect: Dialect,
    /// How long the broker or the cluster may be unavailable.
    pub(crate) retry_for: Duration,
}

/// Something the user should see.
#[derive(Clone, Copy)]
pub(crate) enum Notice<'a> {
    Progress(&'a Tally),
    /// The number of committed offsets that have not been read yet.
    Lag(u64),
    /// One message was not written.
    Rejected(&'a str),
    /// Messages never arrived.
    Loss(&'a str),
    Warning(&'a str),
}

/// What a reader starts with.
struct Setup<'a> {
    plan: &'a Settings,
    cluster: String,
    marks: Marks<'a>,
    events: mpsc::SyncSender<Event>,
    is_over: &'a dyn Fn() -> bool,
}

impl Setup<'_> {
    /// Waits for a broker, unless ingest is stopped first.
    async fn wait_for<T>(&self, connecting: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let stopped = async {
            while !(self.is_over)() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            result = connecting => result,
            () = stopped => Err("stopped while connecting to the broker".to_owned()),
        }
    }

    /// Returns the consumer name or client id.
    fn reader_name(&self, feed: &str) -> String {
        self.plan.reader_name(feed, &self.cluster)
    }

    /// Returns the source name for the numbers of [`Settings::sequence`].
    fn source(&self) -> String {
        self.plan.source.clone().unwrap_or_default()
    }
}

/// The writer's link to a running reader.
struct Link {
    /// The name under which the cluster deduplicates.
    source: String,
    /// Takes a [`Position::sequence`] and never blocks. Dropping it stops the reader.
    acknowledge: Box<dyn FnMut(u64)>,
    checkpoints: Option<Checkpoints>,
    /// Disconnects when the reader has ended.
    ended: Option<mpsc::Receiver<()>>,
}

impl Link {
    fn record_received(&mut self, position: Option<Position>) {
        if let Some((checkpoints, position)) = self.checkpoints.as_mut().zip(position) {
            checkpoints.of(position.partition).record_received(position);
        }
    }

    fn record_handled(&mut self, position: Position) {
        match &mut self.checkpoints {
            Some(checkpoints) => checkpoints.of(position.partition).record_handled(position),
            None => (self.acknowledge)(position.sequence),
        }
    }

    /// Returns the sequence of the checkpoint.
    fn acknowledge_checkpoint(&mut self, partition: Option<i32>) -> Option<u64> {
        let covered = self.checkpoints.as_mut()?.of(partition).end_update();
        covered.iter().for_each(|position| (self.acknowledge)(position.sequence));
        covered.last().map(|position| position.sequence)
    }

    /// Returns the name under which the cluster deduplicates a partition. Clusters store it, so it must never change.
    fn source_of(&self, partition: Option<i32>) -> Cow<'_, str> {
        partition.map_or(Cow::Borrowed(&self.source), |partition| format!("{}.{partition}", self.source).into())
    }

    /// Gives the reader a moment to send the last acknowledgements.
    fn close(self) {
        drop(self.acknowledge);
        if let Some(ended) = self.ended {
            let _ = ended.recv_timeout(CLOSE_TIME);
        }
    }
}

/// What a reader sends to the writer.
enum Event {
    Message(Message),
    /// A message that the templates do not fit.
    Unmapped {
        why: String,
        position: Option<Position>,
    },
    /// A message that no template could use.
    Malformed {
        why: String,
        position: Position,
    },
    /// Messages were lost, the last of them at `position`.
    Gap {
        why: String,
        position: Option<Position>,
    },
    /// A position that holds no message.
    Vacant(Position),
    /// A command that records a clean end: nothing above the checkpoint was written, by this run or an earlier one.
    Seal(Slot, Vec<u8>),
    /// The broker has this many offsets beyond the events so far.
    Lag(u64),
    Warning(String),
    /// The broker cannot be read until the next [`Event::Connected`].
    Outage(String),
    Connected,
    End(Result<(), String>),
}

struct Message {
    /// Identifies it in errors.
    label: String,
    /// The number by which it is deduplicated.
    number: Option<u64>,
    position: Option<Position>,
    retained: Option<Retained>,
    writes: Vec<Write>,
    commands: Vec<Words>,
}

/// Where a message stands in its broker's feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    sequence: u64,
    /// When the server stored it, since the Unix epoch; 0 for MQTT.
    time_ns: u64,
    /// Of a Kafka topic.
    partition: Option<i32>,
}

/// The session in which an MQTT broker sent a retained copy.
#[derive(Clone, Copy)]
enum Retained {
    /// The copy is the latest known state.
    NewSession,
    /// Newer messages may have been written, so the copy overwrites only if its number is higher.
    ResumedSession,
}

fn open_standard_input(setup: Setup<'_>, tuning: Tuning) -> Link {
    let (source, plan, events) = (setup.source(), setup.plan.clone(), setup.events.clone());
    spawn_reader(setup.events, move || {
        rows::read_standard_input(&plan, &tuning, &events).map_err(|error| error.to_string())
    });
    Link { source, acknowledge: Box::new(drop), checkpoints: None, ended: None }
}

/// Runs `read` on a thread and sends its result as the last event. The returned channel disconnects when it has ended.
fn spawn_reader(
    events: mpsc::SyncSender<Event>,
    read: impl FnOnce() -> Result<(), String> + Send + 'static,
) -> mpsc::Receiver<()> {
    let (running, ended) = mpsc::channel();
    thread::spawn(move || {
        let _ = events.send(Event::End(read()));
        drop(running);
    });
    ended
}

/// The pause before a failed write is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const CLOSE_TIME: Duration = Duration::from_secs(2);
const STALL_REPORTED_AFTER: Duration = Duration::from_secs(5);
