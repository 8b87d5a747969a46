//! The commands of the delay buffer: how they are built, validated and decoded.
//!
//! The envelope's key is the stream. Its `time` is the leader's wall clock in an event or heartbeat, and the timeout in a
//! read. The arguments are little-endian 64-bit numbers followed by items.

use core::time::Duration;

use super::event::INDEX_OVERHEAD_BYTES;
use super::ledger::push_numbers;
use super::streams::STREAM_OVERHEAD_BYTES;
use super::{
    DEPENDENCIES_MAX, EVENT_BYTES_MAX, ID_BYTES_MAX, PAGE_LEN_MAX, SEQUENCE_MAX, StreamOptions, TIMESTAMP_MAX,
};
use crate::base::ids::LogIndex;
use crate::base::slots::slot_of;
use crate::base::time::nanos;
use crate::machine::command::{Command, Flags, Items, Module, Opcode, count_items, items, push_item};
use crate::machine::descriptor::{Descriptor, Fencing, INTERNAL, Keys, RecordChange};
use crate::machine::extension::transaction::Transaction;
use crate::machine::extension::{Encoded, open};
use crate::machine::leases::lease::NAME_BYTES_MAX;
use crate::machine::legacy::Rules;
use crate::machine::table::numbers;

// Subcommands. The numbers are part of the log format.
const CONFIGURE: u8 = 0;
const ADD: u8 = 1;
const HEARTBEAT: u8 = 2;
const DROP: u8 = 3;
const TICK: u8 = 4;
const RELEASE: u8 = 5;
const WATERMARK: u8 = 6;
const PENDING: u8 = 7;
const READ: u8 = 8;
const WHY: u8 = 9;
const OPTIONS: u8 = 10;
/// As `CONFIGURE`, and retires sources first.
const RETIRE: u8 = 11;

/// Encodes "the leader's wall clock" as a timestamp.
const NOW: u64 = u64::MAX;

/// Why a command of the delay buffer cannot be built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidEvent(pub(super) &'static str);

impl InvalidEvent {
    /// A timestamp is not a number in range.
    pub const TIMESTAMP: Self = Self("a timestamp must be nanoseconds since the Unix epoch, 0 to 9223372036854775806");
    const ID: Self = Self("an event id or source name must be 1 to 128 bytes");

    /// Returns the cause.
    #[must_use]
    pub fn cause(self) -> &'static str {
        self.0
    }
}

fn require(holds: bool, otherwise: InvalidEvent) -> Result<(), InvalidEvent> {
    if holds { Ok(()) } else { Err(otherwise) }
}

fn check_id(id: &[u8]) -> Result<(), InvalidEvent> {
    require((1..=ID_BYTES_MAX).contains(&id.len()), InvalidEvent::ID)
}

/// One of the two lists of finished events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum List {
    /// Released events, in order.
    Applied,
    /// Late events, events whose dependency never came, and notices of skipped gaps.
    Side,
}

/// A source's promise that no more events with a lower timestamp follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Heartbeat<'a> {
    /// Nanoseconds since the Unix epoch; `None` for the leader's wall clock.
    pub ts: Option<u64>,
    /// Required if and only if the stream declares sources.
    pub source: Option<&'a [u8]>,
    /// The last sequence number that the source has sent.
    pub sequence: Option<u64>,
}

impl<'a> Heartbeat<'a> {
    /// Creates a heartbeat for a stream without sources.
    #[must_use]
    pub fn at(ts: u64) -> Self {
        Self { ts: Some(ts), ..Self::default() }
    }

    /// Names the source, and the last sequence number it has sent if it numbers its events.
    #[must_use]
    pub fn source(self, source: &'a [u8], sequence: Option<u64>) -> Self {
        Self { source: Some(source), sequence, ..self }
    }

    /// Builds the command. It answers the stream's watermark.
    ///
    /// # Errors
    /// An argument is out of range.
    pub fn build(&self, stream: &[u8]) -> Result<Encoded, InvalidEvent> {
        self.check()?;
        build(HEARTBEAT, stream, &self.encode(0), None)
    }

    fn check(&self) -> Result<(), InvalidEvent> {
        require(self.ts.is_none_or(|ts| ts <= TIMESTAMP_MAX), InvalidEvent::TIMESTAMP)?;
        require(self.sequence.is_none() || self.source.is_some(), InvalidEvent("SEQ needs a SOURCE"))?;
        require(self.sequence <= Some(SEQUENCE_MAX), InvalidEvent("SEQ must be at most 2^56"))?;
        self.source.map_or(Ok(()), check_id)
    }

    fn encode(&self, more_bytes: usize) -> Vec<u8> {
        let mut arguments = Vec::with_capacity(20 + ID_BYTES_MAX + more_bytes);
        push_numbers(&mut arguments, &[self.ts.unwrap_or(NOW), self.sequence.unwrap_or(0)]);
        push_item(&mut arguments, self.source.unwrap_or_default());
        arguments
    }

    /// Returns the items behind it too.
    fn decode(arguments: &'a [u8]) -> Option<(Self, Items<'a>)> {
        let ([ts, sequence], rest) = numbers(arguments)?;
        count_items(rest)?;
        let mut rest = items(rest);
        let source = Some(rest.next()?).filter(|source| !source.is_empty());
        Some((Self { ts: (ts != NOW).then_some(ts), source, sequence: (sequence > 0).then_some(sequence) }, rest))
    }
}

/// An event to add to a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewEvent<'a> {
    /// Its timestamp, source and sequence number. A source's sequence starts at 1.
    pub origin: Heartbeat<'a>,
    /// What readers of the stream get.
    pub payload: &'a [u8],
    /// Lets other events depend on it, and detects duplicates.
    pub id: Option<&'a [u8]>,
    /// The ids of the events that must be released before it.
    pub dependencies: Vec<&'a [u8]>,
    /// A write to a key in the stream's slot, executed once on release.
    pub write: Option<Command<'a>>,
}

impl<'a> NewEvent<'a> {
    /// Creates an event stamped with the leader's wall clock.
    #[must_use]
    pub fn new(payload: &'a [u8]) -> Self {
        Self { payload, ..Self::default() }
    }

    /// Sets the timestamp, in nanoseconds since the Unix epoch.
    #[must_use]
    pub fn at(self, ts: u64) -> Self {
        Self { origin: Heartbeat { ts: Some(ts), ..self.origin }, ..self }
    }

    /// Sets the source and its sequence number.
    #[must_use]
    pub fn source(self, source: &'a [u8], sequence: Option<u64>) -> Self {
        Self { origin: self.origin.source(source, sequence), ..self }
    }

    /// Sets the id.
    #[must_use]
    pub fn id(self, id: &'a [u8]) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Adds a dependency.
    #[must_use]
    pub fn after(mut self, id: &'a [u8]) -> Self {
        self.dependencies.push(id);
        self
    }

    /// Sets the write to execute on release.
    #[must_use]
    pub fn write(self, write: Command<'a>) -> Self {
        Self { write: Some(write), ..self }
    }

    /// Builds the command. Read its answer with [`Admission`](super::reply::Admission).
    ///
    /// # Errors
    /// An argument is out of range, or the write cannot be deferred.
    pub fn build(&self, stream: &[u8]) -> Result<Encoded, InvalidEvent> {
        self.check(stream)?;
        let mut arguments = self.origin.encode(8 + self.payload.len());
        let rest = [self.id.unwrap_or_default(), self.payload].into_iter().chain(self.dependencies.iter().copied());
        rest.for_each(|item| push_item(&mut arguments, item));
        build(ADD, stream, &arguments, self.write.as_ref()).map(Encoded::without_wall_deadlines)
    }

    fn check(&self, stream: &[u8]) -> Result<(), InvalidEvent> {
        self.origin.check()?;
        require(self.origin.sequence != Some(0), InvalidEvent("SEQ starts at 1"))?;
        self.id.iter().chain(&self.dependencies).try_for_each(|id| check_id(id))?;
        require(
            self.dependencies.len() <= DEPENDENCIES_MAX,
            InvalidEvent("an event can have at most 16 dependencies"),
        )?;
        let is_own = |id| self.dependencies.contains(&id);
        require(!self.id.is_some_and(is_own), InvalidEvent("an event cannot depend on itself"))?;
        let bytes = self.payload.len() + self.write.map_or(0, |write| write.encoded_len());
        require(bytes <= EVENT_BYTES_MAX, InvalidEvent("the payload and the DO command must fit 64 KiB together"))?;
        let Some(write) = &self.write else { return Ok(()) };
        require(
            !write.is_absolute(),
            InvalidEvent("DO cannot set an absolute expiry or read the clock, as XADD does; use EX or PX"),
        )?;
        require(
            is_releasable(write),
            InvalidEvent("DO takes one write to a single key, other than a pop or a script"),
        )?;
        let elsewhere = InvalidEvent("the keys of DO must be in the stream's slot; use its name as their {hash tag}");
        require(write.lies_in(slot_of(stream)), elsewhere)
    }
}

/// Whether a command can be the write of an event.
pub(super) fn is_releasable(write: &Command<'_>) -> bool {
    write.op.is_write()
        && Transaction::accepts(write)
        && !write.is_evaluated()
        && !crate::machine::collections::is_pop(write)
        && (write.is_extension() || !write.flags.has(Flags::ABSOLUTE))
}

/// A position in a list. It names the stream's creation and the epoch of the last entry read, so that a cursor of another
/// stream, list or history is recognised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// Twice the index of the entry that created the stream, plus one for the side list; 0 for the oldest entry kept.
    pub(super) list: u64,
    pub(super) position: u64,
    pub(super) epoch: u64,
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        match text.split('-').map(|part| part.parse().ok()).collect::<Option<Vec<u64>>>()?[..] {
            [0] => Some(Self::default()),
            [list, position, epoch] if list > 0 => Some(Self { list, position, epoch }),
            _ => None,
        }
    }
}

impl core::fmt::Display for Cursor {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        if self.list == 0 { f.write_str("0") } else { write!(f, "{}-{}-{}", self.list, self.position, self.epoch) }
    }
}

fn check_count(count: usize) -> Result<u64, InvalidEvent> {
    require(count <= PAGE_LEN_MAX, InvalidEvent("COUNT must be at most 10000")).map(|()| count as u64)
}

/// Builds a read of up to `count` events after `cursor`, which is `"0"` or the `next` of an earlier
/// [`Page`](super::reply::Page). If there are none, it waits up to `timeout` for one.
///
/// # Errors
/// The cursor is malformed, or an argument is out of range.
pub fn read(
    stream: &[u8],
    (list, cursor): (List, &str),
    count: usize,
    timeout: Duration,
) -> Result<Encoded, InvalidEvent> {
    let cursor =
        Cursor::parse(cursor).ok_or(InvalidEvent("invalid cursor; use 0 or the `next` of an earlier reply"))?;
    require(count > 0, InvalidEvent("COUNT must be at least 1"))?;
    let mut arguments = Vec::new();
    let is_side = u64::from(list == List::Side);
    push_numbers(&mut arguments, &[is_side, cursor.list, cursor.position, cursor.epoch, check_count(count)?]);
    Ok(blocking(build(READ, stream, &arguments, None)?, timeout))
}

/// Builds a read of one [`EventInfo`](super::reply::EventInfo). While the event is held, it waits up to `timeout`.
///
/// # Errors
/// The stream name or the id is empty or too long.
pub fn why(stream: &[u8], id: &[u8], timeout: Duration) -> Result<Encoded, InvalidEvent> {
    check_id(id)?;
    Ok(blocking(build(WHY, stream, id, None)?, timeout))
}

/// Builds a read of the stream's counters and first `count` held events: see [`Pending`](super::reply::Pending).
///
/// # Errors
/// An argument is out of range.
pub fn pending(stream: &[u8], count: usize) -> Result<Encoded, InvalidEvent> {
    build(PENDING, stream, &check_count(count)?.to_le_bytes(), None)
}

/// Builds a read of the stream's watermark.
///
/// # Errors
/// The stream name is empty or too long.
pub fn watermark(stream: &[u8]) -> Result<Encoded, InvalidEvent> {
    build(WATERMARK, stream, &[], None)
}

/// Builds a read of the stream's options. It answers a map with the names and units of `EVENT.CONFIG`.
///
/// # Errors
/// The stream name is empty or too long.
pub fn options(stream: &[u8]) -> Result<Encoded, InvalidEvent> {
    build(OPTIONS, stream, &[], None)
}

/// Builds the command that deletes a stream with its held events. It answers 1, or 0 if there was none.
///
/// # Errors
/// The stream name is empty or too long.
pub fn drop_stream(stream: &[u8]) -> Result<Encoded, InvalidEvent> {
    build(DROP, stream, &[], None)
}

pub(super) fn configure(stream: &[u8], arguments: &[u8]) -> Result<Encoded, InvalidEvent> {
    build(CONFIGURE, stream, arguments, None)
}

pub(super) fn retire(stream: &[u8], arguments: &[u8]) -> Result<Encoded, InvalidEvent> {
    build(RETIRE, stream, arguments, None)
}

pub(super) fn tick(stream: &[u8]) -> Encoded {
    Encoded::new((Module::Events, TICK), stream, &[], None)
}

pub(super) fn release(stream: &[u8], created: LogIndex, position: u64, write: &Command<'_>) -> Encoded {
    let arguments = [created.0.to_le_bytes(), position.to_le_bytes()];
    Encoded::new((Module::Events, RELEASE), stream, arguments.as_flattened(), Some(write))
}

fn blocking(read: Encoded, timeout: Duration) -> Encoded {
    read.with_time(i64::try_from(nanos(timeout)).unwrap_or(i64::MAX))
}

fn is_stream_name(stream: &[u8]) -> bool {
    (1..=NAME_BYTES_MAX).contains(&stream.len())
}

fn build(
    subcommand: u8,
    stream: &[u8],
    arguments: &[u8],
    write: Option<&Command<'_>>,
) -> Result<Encoded, InvalidEvent> {
    require(is_stream_name(stream), InvalidEvent("a stream name must be 1 to 1024 bytes"))?;
    Ok(Encoded::new((Module::Events, subcommand), stream, arguments, write))
}

/// Returns the RESP name of a client's command; `None` for commands of other modules.
#[must_use]
pub fn name_of(command: &Command<'_>) -> Option<&'static str> {
    open(command, Module::Events)?;
    describe(command).map(|descriptor| descriptor.name).filter(|name| *name != INTERNAL)
}

/// A decoded log entry of the delay buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Logged<'a> {
    /// Creates or changes a stream.
    Configure(StreamOptions),
    /// Adds an event.
    Add(NewEvent<'a>),
    /// Raises the mark of a source.
    Heartbeat(Heartbeat<'a>),
    /// Deletes a stream.
    Drop,
    /// Evaluates timeouts.
    Tick,
    /// Executes the write of the event at `position`, if that is the next one.
    #[non_exhaustive]
    Release {
        /// The entry that created the stream.
        created: LogIndex,
        /// The position of the event.
        position: u64,
        /// Its write.
        write: Command<'a>,
    },
}

impl<'a> Logged<'a> {
    /// Decodes a write of the delay buffer; `None` for any other command.
    #[must_use]
    pub fn of(command: &Command<'a>) -> Option<Self> {
        let (subcommand, arguments) = open(command, Module::Events)?;
        let write = command.nested().next();
        Some(match subcommand {
            CONFIGURE => Self::Configure(StreamOptions::decode(arguments)?),
            RETIRE => Self::Configure(StreamOptions::decode_retiring(arguments)?),
            ADD => {
                let (origin, mut rest) = Heartbeat::decode(arguments)?;
                let (id, payload) = (Some(rest.next()?).filter(|id| !id.is_empty()), rest.next()?);
                Self::Add(NewEvent {
                    origin,
                    payload,
                    id,
                    dependencies: rest.take(DEPENDENCIES_MAX + 1).collect(),
                    write,
                })
            }
            HEARTBEAT => Self::Heartbeat(Heartbeat::decode(arguments)?.0),
            DROP => Self::Drop,
            TICK => Self::Tick,
            RELEASE => {
                let ([created, position], _) = numbers(arguments)?;
                Self::Release { created: LogIndex(created), position, write: write? }
            }
            _ => return None,
        })
    }
}

/// A decoded read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Query<'a> {
    Options,
    Watermark,
    Pending { count: usize },
    Read { list: List, cursor: Cursor, count: usize },
    Why { id: &'a [u8] },
}

impl<'a> Query<'a> {
    pub(super) fn of(command: &Command<'a>) -> Option<Self> {
        let (subcommand, arguments) = open(command, Module::Events)?;
        let count_of = |count| usize::try_from(count).ok().filter(|count| *count <= PAGE_LEN_MAX);
        match subcommand {
            OPTIONS => Some(Self::Options),
            WATERMARK => Some(Self::Watermark),
            PENDING => Some(Self::Pending { count: count_of(numbers::<1>(arguments)?.0[0])? }),
            READ => {
                let ([is_side, list, position, epoch, count], []) = numbers(arguments)? else { return None };
                let cursor = Cursor { list, position, epoch };
                Some(Self::Read {
                    list: if is_side == 1 { List::Side } else { List::Applied },
                    cursor,
                    count: count_of(count)?,
                })
            }
            WHY => check_id(arguments).ok().map(|()| Self::Why { id: arguments }),
            _ => None,
        }
    }
}

/// Whether a command is a client's write, whose rules feature version 7 has [revised again](crate::machine::legacy).
pub(in crate::machine) fn has_second_revision(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Events, CONFIGURE | RETIRE | ADD | HEARTBEAT | DROP))
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const QUERY: Descriptor = Descriptor { is_valid: Some(is_valid), ..Descriptor::read("", Keys::Name) };
    // Heartbeats and `DROP` reserve nothing, so that a full node can still drain its streams.
    const WRITE: Descriptor = Descriptor { is_valid: Some(is_valid), ..Descriptor::write("", Keys::Name, |_| 0) };
    const GROWING: Descriptor = Descriptor { growth, has_revision: true, ..WRITE };
    let is_side = || matches!(Query::of(command), Some(Query::Read { list: List::Side, .. }));
    let pick = |[first, second]: &'static [Descriptor; 2]| {
        if Rules::of(command).is_revised_again() { second } else { first }
    };
    Some(match command.subcommand() {
        CONFIGURE => pick(&const { revisions(Descriptor { name: "event.config", ..GROWING }) }),
        RETIRE => &const { revisions(Descriptor { name: "event.config", ..GROWING })[1] },
        ADD => pick(&const { revisions(Descriptor { name: "event.add", needs_wall_clock: true, ..GROWING }) }),
        HEARTBEAT => {
            pick(&const { revisions(Descriptor { name: "event.watermark", needs_wall_clock: true, ..WRITE }) })
        }
        DROP => pick(&const { revisions(Descriptor { name: "event.drop", ..WRITE }) }),
        TICK | RELEASE => {
            &const {
                Descriptor {
                    is_valid: Some(is_valid),
                    record_change: RecordChange::WithDigest,
                    ..Descriptor::internal(Keys::Name)
                }
            }
        }
        WATERMARK => &Descriptor { name: "event.watermark", ..QUERY },
        PENDING => &Descriptor { name: "event.pending", ..QUERY },
        READ if is_side() => &Descriptor { name: "event.late", blocks: true, ..QUERY },
        READ => &Descriptor { name: "event.read", blocks: true, ..QUERY },
        WHY => &Descriptor { name: "event.why", blocks: true, ..QUERY },
        OPTIONS => &Descriptor { name: "event.config", ..QUERY },
        _ => return None,
    })
}

/// Returns the descriptor of a write as it is, and as revised again: a leased stream then needs the token.
const fn revisions(write: Descriptor) -> [Descriptor; 2] {
    [write, Descriptor { fencing: Fencing::Deferring, needs_upgrade: true, ..write }]
}

fn is_valid(command: &Command<'_>) -> bool {
    let nested = command.nested().count();
    let is_valid = match Logged::of(command) {
        Some(Logged::Add(event)) => nested <= 1 && event.check(command.key).is_ok(),
        Some(Logged::Release { write, .. }) => nested == 1 && is_releasable(&write),
        Some(Logged::Heartbeat(heartbeat)) => nested == 0 && heartbeat.check().is_ok(),
        Some(Logged::Configure(_) | Logged::Drop | Logged::Tick) => nested == 0,
        None => nested == 0 && Query::of(command).is_some(),
    };
    is_valid && is_stream_name(command.key) && command.time >= 0
}

fn growth(command: &Command<'_>) -> usize {
    let indexes = (3 + DEPENDENCIES_MAX) * INDEX_OVERHEAD_BYTES;
    STREAM_OVERHEAD_BYTES + indexes + 2 * command.key.len() + 4 * command.value.len()
}
