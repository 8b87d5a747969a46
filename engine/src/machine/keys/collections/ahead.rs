//! Reads a stream as it will be once the pending events of a [state machine](crate::machine::custom) are in it.
//!
//! Only a reader that has seen all stored entries is served. Its answer comes from a scratch stream with the events that it lacks, so
//! it is the same as after the emit entry.

use itertools::Itertools;

use super::args::Args;
use super::streams::records::{Appender, Stream};
use super::streams::{self, KIND, StreamId};
use super::waiting::{self, Blocking, StreamRead, topic_of};
use super::{Source, collection_of, following, spec_of};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, items};
use crate::machine::keys::kv::{Kv, OwnedCollection};

/// The pending events of a stream. Their ids are consecutive.
pub(crate) struct Foreseen<'a> {
    /// The first half of the id before theirs.
    pub(in crate::machine) last_id: u64,
    /// The names and values of each, as items.
    pub(in crate::machine) events: Vec<&'a [u8]>,
}

/// A read of the entries after an id, in the stream under the key of its command.
#[derive(Clone, Copy)]
pub(crate) struct TailRead<'a> {
    command: Command<'a>,
    after: StreamId,
    form: Form,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// `XREAD`, which never blocks at the leader.
    Entries,
    /// The [condition](super::waiting) that a blocked `XREAD` waits for.
    Condition,
    /// The same as a [next read](waiting::next_reads).
    Next,
    /// See [`following`].
    Following,
}

impl<'a> TailRead<'a> {
    pub(crate) fn of(command: &Command<'a>) -> Option<Self> {
        let (spec, mut args) = (spec_of(command)?, Args::of(command));
        let (form, id) = if spec.blocking == Some(Blocking::Read) {
            let read = StreamRead::parse(command, "xread").ok()?;
            let (_, id) = Itertools::exactly_one(read.streams()).ok()?;
            (Form::Entries, id)
        } else if following::is_request(command) {
            (Form::Following, args.next()?)
        } else if waiting::is_next_read(command) {
            (Form::Next, args.nth(1)?)
        } else if spec.descriptor.blocks && args.next()? == b"after" {
            (Form::Condition, args.next()?)
        } else {
            return None;
        };
        Some(Self { command: *command, after: StreamId::parse(id).ok()?, form })
    }

    pub(crate) fn key(&self) -> &'a [u8] {
        self.command.key
    }

    /// Whether it may wait at the leader.
    pub(crate) fn blocks(&self) -> bool {
        self.form != Form::Entries
    }

    /// Whether the stored stream would look replaced, because the reader has had pending events.
    pub(crate) fn needs_events(&self, keys: &Kv) -> bool {
        self.form == Form::Following && self.stream_in(keys).is_some_and(|stream| self.after > stream.counters.last)
    }

    /// Returns `None` if the reader lacks stored entries, or the last of those is not the last event.
    pub(crate) fn extend(self, keys: &'a Kv, foreseen: Foreseen<'a>) -> Option<Tail<'a>> {
        let (stream, last) = (self.stream_in(keys)?, StreamId::new(foreseen.last_id, 0));
        let is_apt = stream.counters.last == last && self.after >= last && stream.has_usual_fields();
        is_apt.then_some(Tail { read: self, keys, stream, foreseen })
    }

    fn stream_in<'k>(&self, keys: &'k Kv) -> Option<Stream<'k>> {
        collection_of(keys, self.key(), KIND).ok().map(Stream::of)
    }
}

/// A read, with its stream and the pending events of that.
pub(crate) struct Tail<'a> {
    read: TailRead<'a>,
    keys: &'a Kv,
    stream: Stream<'a>,
    foreseen: Foreseen<'a>,
}

impl Tail<'_> {
    pub(crate) fn has_unread(&self) -> bool {
        self.passed_len() < self.foreseen.events.len()
    }

    /// Returns what the read waits for, if it is to block.
    pub(crate) fn blocks_on(&self) -> Option<Vec<u8>> {
        let TailRead { command, form, .. } = self.read;
        let must_wait = command.patience_ns() > 0
            && !self.has_unread()
            && (form != Form::Following || following::must_wait(self.scratch().view(), &command));
        must_wait.then(|| topic_of(&command))
    }

    pub(crate) fn read(&self, answer: &mut AnswerSink<'_>) {
        let command = &self.read.command;
        let outcome = match self.read.form {
            Form::Condition => return answer.count(if self.has_unread() { usize::MAX } else { 0 }),
            Form::Next => waiting::read_next(Source { keys: self.keys, command }, self.scratch().view(), answer),
            Form::Following => following::read_from(self.scratch().view(), command, answer),
            Form::Entries => {
                let scratch = self.scratch();
                streams::read_from(Source { keys: self.keys, command }, |_| Ok(scratch.view()), answer)
            }
        };
        outcome.unwrap_or_else(|fault| answer.error(&fault));
    }

    /// Returns how many of the events the reader has had.
    fn passed_len(&self) -> usize {
        let passed = self.read.after.halves()[0] - self.foreseen.last_id;
        usize::try_from(passed).unwrap_or(usize::MAX).min(self.foreseen.events.len())
    }

    /// Returns the future stream from the reader's last entry on.
    fn scratch(&self) -> OwnedCollection {
        let (mut scratch, mut appender) = (self.stream.stub(), Appender::new(self.stream));
        let skipped = self.passed_len().saturating_sub(1);
        appender.counters.added = appender.counters.added.saturating_add_unsigned(skipped as u64);
        for (id, fields) in (self.foreseen.last_id + 1..).zip(&self.foreseen.events).skip(skipped) {
            appender.push(&mut scratch, StreamId::new(id, 0), items(fields).tuples());
        }
        appender.finish(&mut scratch);
        scratch
    }
}
