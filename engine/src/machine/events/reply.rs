//! Typed answers of the delay buffer. Each `parse` takes the bytes of an answer, and returns `None` for any other
//! answer, such as an error.

use core::time::Duration;

use super::EventCounts;
use crate::machine::answer::Answer;

/// What became of an added event when it was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Admission {
    /// It is held or released, in order.
    Accepted,
    /// It is released out of order.
    Late,
    /// It was late and is on the side list.
    Side,
    /// Its id or sequence number was seen before.
    Duplicate,
}

impl Admission {
    /// Returns the word in the answer.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Accepted => "ACCEPTED",
            Self::Late => "LATE",
            Self::Side => "SIDE",
            Self::Duplicate => "DUPLICATE",
        }
    }

    /// Reads the answer to [`NewEvent`](super::NewEvent).
    #[must_use]
    pub fn parse(answer: &[u8]) -> Option<Self> {
        let word = Reader(answer).next()?;
        let mut all = [Self::Accepted, Self::Late, Self::Side, Self::Duplicate].into_iter();
        all.find(|admission| word == Answer::Word(admission.word().as_bytes()))
    }
}

/// Where an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventState {
    /// In the buffer.
    Held,
    /// Released, and its write executed.
    Applied,
    /// On the side list.
    Side,
}

/// The answer of an event's write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteResult {
    /// `OK`.
    Ok,
    /// A number.
    Int(i64),
    /// The first 64 bytes of a value or an error.
    Text(Vec<u8>),
}

/// One event. A gap notice has no timestamp or payload; an evicted event has only a position, id and state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventInfo {
    /// Its place in the release order, from 1.
    pub position: Option<u64>,
    /// Its id.
    pub id: Option<Vec<u8>>,
    /// Nanoseconds since the Unix epoch.
    pub ts: Option<u64>,
    /// Its payload.
    pub payload: Option<Vec<u8>>,
    /// Where it is.
    pub state: EventState,
    /// `missing(id)`, `late`, `dep(id)`, `gap(source,from,to)` or `watermark`.
    pub reason: Option<String>,
    /// How long it was, or has been, in the buffer.
    pub held: Option<Duration>,
    /// The answer of its write, unless that is nil.
    pub result: Option<WriteResult>,
}

impl EventInfo {
    /// Reads the answer to [`why`](super::why). An unknown id is answered with nil.
    #[must_use]
    pub fn parse(answer: &[u8]) -> Option<Self> {
        Reader(answer).event()
    }
}

/// Consecutive events of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The cursor of the next read.
    pub next: String,
    /// Whether the cursor was evicted or is of another stream, so that events may have been missed.
    pub is_reset: bool,
    /// The events.
    pub events: Vec<EventInfo>,
}

impl Page {
    /// Reads the answer to [`read`](super::read).
    #[must_use]
    pub fn parse(answer: &[u8]) -> Option<Self> {
        let reader = &mut Reader(answer).map()?;
        let next = String::from_utf8(reader.bytes("next")??).ok()?;
        Some(Self { next, is_reset: reader.number("reset")?? != 0, events: reader.events()? })
    }
}

/// The counters of a stream and its earliest held events.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pending {
    /// The counters.
    pub counts: EventCounts,
    /// Held events, by timestamp.
    pub events: Vec<EventInfo>,
}

impl Pending {
    /// Reads the answer to [`pending`](super::pending).
    #[must_use]
    pub fn parse(answer: &[u8]) -> Option<Self> {
        let reader = &mut Reader(answer).map()?;
        let [received, applied, side, rejected, held] =
            ["in", "applied", "side", "rejected", "held"].map(|name| reader.number(name).flatten());
        let counts =
            EventCounts { received: received?, applied: applied?, side: side?, rejected: rejected?, held: held? };
        Some(Self { counts, events: reader.events()? })
    }
}

/// Reads answers front to back. Its field methods return `Some(None)` for nil.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn next(&mut self) -> Option<Answer<'a>> {
        let (answer, rest) = Answer::read(self.0)?;
        self.0 = rest;
        Some(answer)
    }

    fn map(mut self) -> Option<Self> {
        matches!(self.next()?, Answer::Map { .. }).then_some(self)
    }

    fn field(&mut self, name: &str) -> Option<Answer<'a>> {
        (self.next()? == Answer::Word(name.as_bytes())).then(|| self.next())?
    }

    fn number(&mut self, name: &str) -> Option<Option<u64>> {
        self.field(name).map(|value| if let Answer::Int(number) = value { u64::try_from(number).ok() } else { None })
    }

    fn bytes(&mut self, name: &str) -> Option<Option<Vec<u8>>> {
        self.field(name)
            .map(|value| if let Answer::Bulk(bytes) | Answer::Word(bytes) = value { Some(bytes.into()) } else { None })
    }

    fn events(&mut self) -> Option<Vec<EventInfo>> {
        let Answer::Array { count, .. } = self.field("events")? else { return None };
        (0..count).map(|_| self.event()).collect()
    }

    fn event(&mut self) -> Option<EventInfo> {
        *self = Self(self.0).map()?;
        Some(EventInfo {
            position: self.number("position")?,
            id: self.bytes("id")?,
            ts: self.number("ts")?,
            payload: self.bytes("payload")?,
            state: match &self.bytes("state")??[..] {
                b"held" => EventState::Held,
                b"applied" => EventState::Applied,
                b"side" => EventState::Side,
                _ => return None,
            },
            reason: self.bytes("reason")?.map(|reason| String::from_utf8_lossy(&reason).into_owned()),
            held: self.number("held_us")?.map(Duration::from_micros),
            result: match self.field("result")? {
                Answer::Ok => Some(WriteResult::Ok),
                Answer::Int(number) => Some(WriteResult::Int(number)),
                Answer::Bulk(text) | Answer::Word(text) | Answer::Error(text) => Some(WriteResult::Text(text.into())),
                Answer::Nil | Answer::Array { .. } | Answer::Map { .. } => None,
            },
        })
    }
}
