//! Encodes stream queries and results between CPUs and nodes, and the replies to clients.

use quorate_engine::changes::{Change, ChangeId, Progress, State, Wanted};
use quorate_engine::ids::{GroupId, LogIndex};
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::command::{Command, Op, items};
use quorate_resp::render::{Shape, write_one};
use quorate_resp::{Encoder, Protocol};

/// Part of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stream {
    pub(super) group: GroupId,
    pub(super) wanted: Wanted,
}

/// Writes what is wanted as a command, which is what CPUs pass to each other.
pub(super) fn encode(wanted: &Wanted) -> Vec<u8> {
    let Wanted { prefix, after, through, count, takes_what_is_left, groups } = wanted;
    let numbers =
        [after.index.0, after.rest, through.index.0, through.rest, *count, *groups, u64::from(*takes_what_is_left)];
    let value = numbers.map(u64::to_le_bytes).concat();
    let mut question = Vec::new();
    Command { value: &value, ..Command::new(Op::Get, prefix) }.encode_into(&mut question);
    question
}

pub(super) fn decode(question: &[u8]) -> Option<Wanted> {
    let command = Command::decode(question).ok()?;
    let words: &[_; 7] = command.value.as_chunks::<8>().0.first_chunk()?;
    let number = |at: usize| u64::from_le_bytes(words[at]);
    let id = |at: usize| ChangeId { index: LogIndex(number(at)), rest: number(at + 1) };
    Some(Wanted {
        prefix: command.key.into(),
        after: id(0),
        through: id(2),
        count: number(4),
        groups: number(5),
        takes_what_is_left: number(6) > 0,
    })
}

/// What a CPU has found.
#[derive(Debug, Default)]
pub(super) struct Found {
    count: usize,
    changes: Vec<u8>,
}

impl Found {
    pub(super) fn add(&mut self, id: ChangeId, change: &Change<'_>) {
        self.count += 1;
        let sink = &mut AnswerSink::into(&mut self.changes);
        sink.array(2);
        sink.bulk(id.to_string().as_bytes());
        sink.array(2 + if change.key.is_some() { 2 } else { 0 } + 2 * change.details.len());
        sink.bulk(b"event");
        sink.bulk(change.event.as_bytes());
        if let Some(key) = change.key {
            sink.bulk(b"key");
            sink.bulk(key);
        }
        for (name, value) in &change.details {
            sink.bulk(name.as_bytes());
            sink.bulk(value);
        }
    }

    /// Adds the changes that a scan has found.
    pub(super) fn extend(&mut self, scanned: &Scanned<'_>) {
        if let Some((Answer::Array { count, .. }, changes)) = scanned.changes.and_then(Answer::read) {
            self.count += count as usize;
            self.changes.extend_from_slice(changes);
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.count as u64
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.changes.len()
    }

    /// Adds the last event of a retired group, unless the reader has got `count_max` already.
    pub(super) fn add_end(&mut self, id: ChangeId, successors: &str, count_max: u64) {
        if self.count() < count_max {
            let details = vec![("successors", successors.as_bytes().into())];
            self.add(id, &Change { event: "cutover", key: None, details });
        }
    }

    /// Encodes the result as an answer.
    pub(super) fn write(mut self, progress: Progress, answer: &mut Vec<u8>) {
        if progress.state == State::Lost {
            self.add(progress.after, &Change { event: "reset", key: None, details: Vec::new() });
        }
        let sink = &mut AnswerSink::into(answer);
        sink.array(4);
        sink.int(i64::from_le_bytes(progress.after.index.0.to_le_bytes()));
        sink.int(i64::from_le_bytes(progress.after.rest.to_le_bytes()));
        sink.int(i64::from(progress.state != State::BrokenOff));
        sink.array(self.count);
        answer.append(&mut self.changes);
    }
}

/// What a CPU has answered.
pub(super) struct Scanned<'a> {
    /// Where to go on.
    pub(super) after: ChangeId,
    /// Whether there was no more.
    pub(super) is_all: bool,
    /// The list of changes; `None` if there are none.
    changes: Option<&'a [u8]>,
}

impl<'a> Scanned<'a> {
    /// Reads what [`Found::write`] has written; `None` if it is an error.
    pub(super) fn read(answer: &'a [u8]) -> Option<Self> {
        let Some((Answer::Array { count: 4, mut rest }, _)) = Answer::read(answer) else { return None };
        let mut number = || {
            let (Answer::Int(number), behind) = Answer::read(rest)? else { return None };
            rest = behind;
            Some(u64::from_le_bytes(number.to_le_bytes()))
        };
        let (index, place, is_all) = (number()?, number()?, number()?);
        let is_empty = matches!(Answer::read(rest), Some((Answer::Array { count: 0, .. }, _)));
        let after = ChangeId { index: LogIndex(index), rest: place };
        Some(Self { after, is_all: is_all > 0, changes: (!is_empty).then_some(rest) })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_none()
    }
}

/// Writes the reply to `XREAD`; `names` are those of the streams.
pub(crate) fn write_streams(answers: &[&[u8]], names: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let found = answers.iter().map(|answer| Scanned::read(answer).and_then(|scanned| scanned.changes));
    let found: Vec<(&[u8], &[u8])> =
        items(names).zip(found).filter_map(|(name, changes)| Some((name, changes?))).collect();
    let is_paired = out.protocol() == Protocol::V2;
    match found.len() {
        0 => return out.null_array(),
        count if is_paired => out.array(count),
        count => out.map(count),
    }
    for (name, changes) in found {
        if is_paired {
            out.array(2);
        }
        out.bulk(name);
        write_one(Shape::Reply, changes, &[], 0, out);
    }
}

/// Writes the reply to `XRANGE`.
pub(crate) fn write_changes(answers: &[&[u8]], _: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    match answers.first().and_then(|answer| Scanned::read(answer)).and_then(|scanned| scanned.changes) {
        Some(changes) => write_one(Shape::Reply, changes, &[], 0, out),
        None => out.array(0),
    }
}
