//! Answers the reads of a stream, and decides which of them block.

use super::command::{Cursor, List, Query};
use super::event::{Event, Gap, Reason};
use super::history::Finished;
use super::options::{LatePolicy, MS, MissingPolicy, Options};
use super::stream::{Refused, Stream};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;

/// A page ends with the event that takes it over this size.
const PAGE_BYTES_MAX: usize = 512 << 10;

pub(super) fn list_topic(list: List) -> Vec<u8> {
    vec![b'e', list as u8]
}

pub(super) fn id_topic(id: &[u8]) -> Vec<u8> {
    [b"ei", id].concat()
}

pub(super) fn blocks_on(stream: &Stream, query: Query<'_>) -> Option<Vec<u8>> {
    match query {
        Query::Read { list, cursor, .. } => {
            let (position, is_reset) = resume(stream, list, cursor);
            (!is_reset && position == stream.history().list(list).last()).then(|| list_topic(list))
        }
        Query::Why { id } => stream.buffer().find(id).map(|_| id_topic(id)),
        Query::Options | Query::Watermark | Query::Pending { .. } => None,
    }
}

pub(super) fn answer(stream: &Stream, time: LogTime, query: Query<'_>, answer: &mut AnswerSink<'_>) {
    match query {
        Query::Options if stream.created().0 == 0 => answer.error_with(|| Refused::NoStream.to_string()),
        Query::Options => write_options(stream.options(), answer),
        Query::Watermark => number(answer, stream.sources().watermark()),
        Query::Pending { count } => {
            let counts = stream.counts();
            answer.map(6);
            let values = [counts.received, counts.applied, counts.side, counts.rejected, counts.held];
            for (name, value) in ["in", "applied", "side", "rejected", "held"].into_iter().zip(values) {
                answer.word(name);
                number(answer, value);
            }
            let held = stream.buffer().earliest(count).into_iter().map(|held| View::held(stream, time, held));
            write_events(stream, &page(held), answer);
        }
        Query::Read { list, cursor, count } => {
            let (window, (position, is_reset)) = (stream.history().list(list), resume(stream, list, cursor));
            let events =
                page(window.after(position).take(count).map(|(position, entry)| View::finished(list, position, entry)));
            answer.map(3);
            answer.word("next");
            answer.bulk(
                cursor_at(stream, list, position + events.len() as u64).unwrap_or_default().to_string().as_bytes(),
            );
            answer.word("reset");
            answer.int(is_reset.into());
            write_events(stream, &events, answer);
        }
        Query::Why { id } => match find(stream, time, id) {
            Some(view) => view.write(stream, answer),
            None => answer.nil(),
        },
    }
}

fn write_options(options: &Options, answer: &mut AnswerSink<'_>) {
    let Options { lag, idle, gap, hold, ahead, until, memory, .. } = *options;
    answer.map(10);
    answer.word("sources");
    answer.array(options.declared().count());
    options.declared().for_each(|source| answer.bulk(source));
    let durations = [("lag", lag), ("idle", idle), ("gap", gap), ("hold", hold), ("ahead", ahead)];
    let durations = durations.map(|(name, ns)| (name, ns / MS));
    for (name, value) in durations.into_iter().chain([("until", until), ("memory", memory as u64)]) {
        answer.word(name);
        number(answer, value);
    }
    answer.word("late");
    answer.word(match options.late {
        LatePolicy::Reject => "reject",
        LatePolicy::Apply => "apply",
        LatePolicy::Side => "side",
    });
    answer.word("missing");
    answer.word(match options.missing {
        MissingPolicy::Side => "side",
        MissingPolicy::Apply => "apply",
    });
}

pub(super) fn number(answer: &mut AnswerSink<'_>, number: u64) {
    answer.int(i64::try_from(number).unwrap_or(i64::MAX));
}

/// Returns the cursor of a reader that has seen `position`, if it can resume there.
fn cursor_at(stream: &Stream, list: List, position: u64) -> Option<Cursor> {
    // A stream that does not exist was created by no entry.
    let epoch = stream.history().list(list).epoch_at(position).filter(|_| stream.created().0 > 0)?;
    Some(Cursor { list: 2 * stream.created().0 + u64::from(list == List::Side), position, epoch: epoch.0 })
}

/// Returns the position after which a reader continues, and whether it may have missed events.
fn resume(stream: &Stream, list: List, cursor: Cursor) -> (u64, bool) {
    if cursor_at(stream, list, cursor.position) == Some(cursor) {
        return (cursor.position, false);
    }
    (stream.history().list(list).evicted(), cursor.list != 0)
}

fn find<'a>(stream: &'a Stream, time: LogTime, id: &'a [u8]) -> Option<View<'a>> {
    if let Some(held) = stream.buffer().find(id) {
        return Some(View::held(stream, time, held));
    }
    let (list, position) = stream.history().find(id)?;
    let kept = stream.history().list(list).get(position).map(|entry| View::finished(list, position, entry));
    Some(kept.unwrap_or(View { id: Some(id), ..View::listed(list, position) }))
}

fn page<'a>(views: impl Iterator<Item = View<'a>>) -> Vec<View<'a>> {
    let mut bytes = 0;
    let fits = |view: &View<'_>| {
        let before = bytes;
        bytes += view.details.as_ref().map_or(0, |details| details.event.own_size());
        before < PAGE_BYTES_MAX
    };
    views.take_while(fits).collect()
}

fn write_events(stream: &Stream, views: &[View<'_>], answer: &mut AnswerSink<'_>) {
    answer.word("events");
    answer.array(views.len());
    views.iter().for_each(|view| view.write(stream, answer));
}

/// An event as a client sees it.
struct View<'a> {
    position: Option<u64>,
    id: Option<&'a [u8]>,
    state: &'static str,
    /// `None` if only its id is remembered.
    details: Option<Details<'a>>,
}

struct Details<'a> {
    event: &'a Event,
    reason: Reason,
    held_until: LogTime,
    result: &'a [u8],
}

impl<'a> View<'a> {
    fn held(stream: &Stream, time: LogTime, (position, event): (Option<u64>, &'a Event)) -> Self {
        let is_queued = event.reason() == Reason::Watermark && position.is_none();
        let gap = is_queued.then(|| stream.sources().blocking_gap()).flatten();
        let details = Details {
            event,
            reason: gap.map_or(event.reason(), Reason::Gap),
            held_until: stream.own_time(time),
            result: &[],
        };
        Self { position, id: event.id(), state: "held", details: Some(details) }
    }

    fn listed(list: List, position: u64) -> Self {
        match list {
            List::Applied => Self { position: Some(position), id: None, state: "applied", details: None },
            List::Side => Self { position: None, id: None, state: "side", details: None },
        }
    }

    fn finished(list: List, position: u64, Finished { event, at, result, .. }: &'a Finished) -> Self {
        let details = Details { event, reason: event.reason(), held_until: *at, result };
        Self { id: event.id(), details: Some(details), ..Self::listed(list, position) }
    }

    fn write(&self, stream: &Stream, answer: &mut AnswerSink<'_>) {
        fn field<T>(
            answer: &mut AnswerSink<'_>,
            name: &str,
            value: Option<T>,
            write: impl FnOnce(&mut AnswerSink<'_>, T),
        ) {
            answer.word(name);
            match value {
                Some(value) => write(answer, value),
                None => answer.nil(),
            }
        }
        let details = self.details.as_ref();
        let payload = details.and_then(|details| details.event.payload());
        answer.map(8);
        field(answer, "position", self.position, number);
        field(answer, "id", self.id, |answer, id| answer.bulk(id));
        field(answer, "ts", payload.and(details).map(|details| details.event.ts), number);
        field(answer, "payload", payload, |answer, payload| answer.bulk(payload));
        field(answer, "state", Some(self.state), |answer, state| answer.word(state));
        field(answer, "reason", details, |answer, details| answer.bulk(&details.reason_text(stream)));
        let held_ns = details.map(|details| details.held_until.0.saturating_sub(details.event.arrived.0));
        field(answer, "held_us", held_ns.map(|ns| ns / 1000), number);
        let result = details.map(|details| details.result).filter(|result| !result.is_empty());
        field(answer, "result", result, |answer, result| answer.whole(result));
    }
}

impl Details<'_> {
    fn reason_text(&self, stream: &Stream) -> Vec<u8> {
        let dependency = |index: u8| self.event.dependencies().nth(index.into()).map_or(&[][..], |(_, id)| id);
        match self.reason {
            Reason::Watermark => b"watermark".into(),
            Reason::Gap(Gap { source, first, last }) => {
                // A retired source has no name, and another may have its index.
                let is_same = stream.sources().is_same_since(source, self.held_until);
                let name = stream.options().sources.get(usize::from(source)).filter(|_| is_same);
                let source = name.map_or(&[][..], Vec::as_slice);
                [b"gap(", source, format!(",{first},{last})").as_bytes()].concat()
            }
            Reason::Dependency(index) => [b"dep(", dependency(index), b")"].concat(),
            Reason::Late => b"late".into(),
            Reason::Missing(index) => [b"missing(", dependency(index), b")"].concat(),
        }
    }
}
