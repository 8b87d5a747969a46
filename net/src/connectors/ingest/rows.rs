//! Maps lines of standard input and broker messages to writes.

use std::path::Path;
use std::sync::mpsc::SyncSender;

use super::{Event, Message, Position, Retained, Settings, Tuning};
use crate::connectors::feed::error::shown;
use crate::connectors::feed::{
    Feed as _, FeedError, MessageReader, Options, ROW_BYTES_MAX, Reader, Row, RowProblem, WRITES_MAX, WriteText,
};

/// Maps the messages of a broker.
pub(super) struct Mapper {
    reader: MessageReader,
    tombstones: Option<MessageReader>,
    has_sequence: bool,
}

/// What a broker says about a message.
pub(super) struct Delivery {
    pub(super) label: String,
    /// The broker's own sequence number.
    pub(super) number: Option<u64>,
    pub(super) position: Position,
    pub(super) retained: Option<Retained>,
}

impl Mapper {
    pub(super) fn new(plan: &Settings) -> Result<Self, String> {
        let reader =
            |options, commands| MessageReader::new("feed", &options, commands).map_err(|error| error.to_string());
        let tombstones =
            (!plan.tombstones.is_empty()).then(|| reader(Options::default(), &plan.tombstones)).transpose()?;
        Ok(Self { reader: reader(options(plan), &plan.commands)?, tombstones, has_sequence: plan.sequence.is_some() })
    }

    /// Sets what separates the levels of a key, if that is not `/`.
    pub(super) fn with_key_separator(mut self, separator: u8) -> Self {
        self.tombstones.iter_mut().chain([&mut self.reader]).for_each(|reader| reader.set_key_separator(separator));
        self
    }

    /// Maps a message with its key, subject or topic. One with an empty body is a tombstone.
    pub(super) fn map_record(&mut self, key: Option<&[u8]>, body: &[u8], delivery: Delivery) -> Event {
        let Delivery { label, number, position, retained } = delivery;
        if body.len() >= ROW_BYTES_MAX {
            let why = format!("{label}: {} bytes is too large; a message must be below {ROW_BYTES_MAX}", body.len());
            return Event::Malformed { why, position };
        }
        let read = match (body, &mut self.tombstones) {
            ([], Some(tombstones)) => tombstones.read(key, b"{}"),
            ([], None) => {
                let why =
                    format!("{label}: the record has no value; to apply tombstones, add --tombstone 'DEL {{@key}}'");
                return Event::Malformed { why, position };
            }
            _ => self.reader.read(key, body),
        };
        match read {
            Ok(row) => {
                let (writes, commands) = (row.writes().to_vec(), row.commands().to_vec());
                numbered(
                    Message { label, number, position: Some(position), retained, writes, commands },
                    self.has_sequence,
                )
            }
            Err(problem @ RowProblem::NotJson { .. }) => {
                Event::Malformed { why: format!("{label}: {problem}"), position }
            }
            Err(problem) => Event::Unmapped { why: format!("{label}: {problem}"), position: Some(position) },
        }
    }
}

/// Reads standard input until it ends or the receiver is gone.
pub(super) fn read_standard_input(
    plan: &Settings,
    tuning: &Tuning,
    events: &SyncSender<Event>,
) -> Result<(), FeedError> {
    let options = Options { format: Some(tuning.format), ..options(plan) };
    let mut reader = Reader::open(Path::new("-"), (&options, &plan.commands), &tuning.dialect)?;
    let mut row = Row::default();
    loop {
        let read = reader.read(&mut row);
        reader.take_warnings().into_iter().for_each(|warning| _ = events.send(Event::Warning(warning)));
        let event = match read {
            Ok(true) => {
                let (label, writes) = (format!("standard input:{}", row.number), row.writes().to_vec());
                let commands = row.commands().to_vec();
                numbered(
                    Message { label, number: None, position: None, retained: None, writes, commands },
                    plan.sequence.is_some(),
                )
            }
            Ok(false) => return Ok(()),
            Err(error @ FeedError::Row { .. }) => Event::Unmapped { why: error.to_string(), position: None },
            Err(error) => return Err(error),
        };
        if events.send(event).is_err() {
            return Ok(());
        }
    }
}

/// The sequence field is extracted as the value of one extra write, which [`numbered`] removes.
fn options(plan: &Settings) -> Options {
    let sequence = plan.sequence.iter().map(|field| WriteText { key: "{@line}".into(), value: Some(field.clone()) });
    Options { writes: plan.writes.iter().cloned().chain(sequence).collect(), time: plan.time.clone(), format: None }
}

fn numbered(mut message: Message, has_sequence: bool) -> Event {
    if let Some(write) = message.writes.pop_if(|_| has_sequence) {
        let text = String::from_utf8_lossy(&write.value);
        message.number = text.trim().parse().ok().filter(|number| *number <= NUMBER_MAX);
        if message.number.is_none() {
            let (label, text) = (message.label, shown(&text));
            let why =
                format!("{label}: invalid sequence number \"{text}\"; expected an integer from 0 to {NUMBER_MAX}");
            return Event::Unmapped { why, position: message.position };
        }
    }
    Event::Message(message)
}

/// Leaves room in 64 bits for a number per write.
const NUMBER_MAX: u64 = u64::MAX / WRITES_MAX as u64 - 1;
