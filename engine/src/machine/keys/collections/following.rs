//! The blocking read with which native clients follow a stream. Unlike `XREAD`, it tells whether unread entries were removed.
//!
//! A stream does not record the ids that it has trimmed, but it counts the entries ever added. Those that a reader has *passed* are
//! all but the ones still stored after its id. If they are more than the reader has counted, it has missed the difference.
//!
//! A stream counts as replaced if it has another identity than the one that the reader has counted in, or if it
//! contradicts that count or the reader's last entry. A stream without an identity is older than feature version 6, or continues
//! the count of a deleted one.
//!
//! # Format
//! The arguments are an id and the reader's *mark*, which is empty at first: its count, the digest of the entry with that id
//! or 0, and the stream's identity if it has one. The answer is an array of the next mark, the entries missed (nil if that is
//! unknown), and then each entry as in `XRANGE`.
//!
//! # Bounds
//! The entries of an answer, if they are several, take at most `BATCH_BYTES` and half of the limit of a reply. Their number has no
//! bound of its own: a read waits for a commit, so a reader that takes less than one commit adds never catches up.

use core::time::Duration;

use super::args::{Args, SYNTAX};
use super::room;
use super::spec::Spec;
use super::streams::records::{Counters, Stream};
use super::streams::{KIND, StreamId};
use super::{Outcome, Source, build, spec_of};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, count_items};
use crate::machine::extension::Encoded;
use crate::machine::keys::kv::{Collection, digest_of_record};
use crate::machine::table::numbers;

pub(super) const SPEC: Spec = {
    let mut spec = Spec::read(NAME, read).internal();
    // The name under which permissions are checked.
    spec.descriptor.name = "xread";
    spec.descriptor.blocks = true;
    spec.descriptor.is_valid = Some(is_valid);
    spec
};
const NAME: &str = "xread-following";
const BATCH_BYTES: usize = 2 << 20;
const REPLACED: &str = "ERR the stream was deleted or replaced, or has never reached this id; follow it from 0-0";

/// Builds a read of the entries after an id. If there is nothing to tell, it blocks for up to `wait`.
#[must_use]
pub fn request(key: &[u8], after: &str, mark: &[u8], wait: Duration) -> Encoded {
    build(NAME, [key, after.as_bytes(), mark]).with_time(i64::try_from(wait.as_nanos()).unwrap_or(i64::MAX))
}

/// Whether a command is a [`request`].
#[must_use]
pub fn is_request(command: &Command<'_>) -> bool {
    spec_of(command).is_some_and(|spec| spec.name == NAME)
}

/// Whether the answer would tell the reader nothing new. One without a count needs it before more is trimmed.
pub(super) fn must_wait(stream: Collection<'_>, request: &Command<'_>) -> bool {
    Position::of(stream, request)
        .is_ok_and(|it| it.counted == Some(it.passed) && it.stream.entries_after(it.after).is_empty())
}

/// A third argument would be taken for the holder of a reservation.
fn is_valid(command: &Command<'_>) -> bool {
    count_items(command.arguments()) == Some(2)
}

fn read(source: Source<'_>, _: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    read_from(source.get(KIND)?, source.command, answer)
}

pub(super) fn read_from(stream: Collection<'_>, request: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let position = Position::of(stream, request)?;
    let stream = position.stream;
    let unread = || stream.records.range(stream.entries_after(position.after));
    let sizes = unread().map(|(_, value)| stream.reply_bytes(value));
    let len = room::share([sizes], BATCH_BYTES.min(answer.room_bytes() / 2))[0];
    let last = unread().take(len).last().map(|(_, value)| value).or_else(|| stream.entry(position.after));
    let mark = [(position.passed + len) as u64, last.map_or(0, digest_of)].into_iter().chain(stream.identity());
    answer.array(2 + len);
    answer.bulk(&mark.flat_map(u64::to_le_bytes).collect::<Vec<_>>());
    match position.missed_count() {
        Some(count) => answer.count(count),
        None => answer.nil(),
    }
    answer.each(unread().take(len), |answer, (name, value)| stream.write_entry(StreamId::of_name(name), value, answer));
    Ok(())
}

fn digest_of(entry: &[u8]) -> u64 {
    digest_of_record(0, b"", entry)
}

/// Where a reader stands in its stream.
struct Position<'a> {
    stream: Stream<'a>,
    after: StreamId,
    passed: usize,
    /// What the reader expects `passed` to be, which is never more.
    counted: Option<usize>,
}

impl<'a> Position<'a> {
    fn of(stream: Collection<'a>, request: &Command<'_>) -> Outcome<Self> {
        let (mut args, stream) = (Args::of(request), Stream::of(stream));
        let after = StreamId::parse(args.value()?)?;
        let mark = args.value()?;
        let (counted, digest, identity) = match numbers(mark) {
            Some(([count, digest], [])) => (usize::try_from(count).ok(), digest, None),
            Some(([count, digest], rest)) if let Some(([identity], [])) = numbers(rest) => {
                (usize::try_from(count).ok(), digest, Some(identity))
            }
            _ if mark.is_empty() => (None, 0, None),
            _ => return Err(SYNTAX.into()),
        };
        let added = usize::try_from(stream.counters.added).unwrap_or(0);
        let passed = added.saturating_sub(stream.entries_after(after).len());
        let has_other_entry = digest != 0 && stream.entry(after).is_some_and(|entry| digest_of(entry) != digest);
        let has_other_identity = counted > Some(0) && stream.identity().is_some_and(|own| Some(own) != identity);
        if has_other_identity
            || has_other_entry
            || after > stream.counters.last
            || counted.is_some_and(|counted| counted > passed)
        {
            return Err(REPLACED.into());
        }
        Ok(Self { stream, after, passed, counted })
    }

    /// Returns how many unread entries were removed, or `None` if the id alone does not tell.
    fn missed_count(&self) -> Option<usize> {
        let Self { stream, after, passed, counted } = *self;
        if let Some(counted) = counted {
            return Some(passed - counted);
        }
        let Counters { last, deleted, added } = stream.counters;
        // Trimming removes the oldest entries first.
        let has_older = stream.outermost_ids().is_some_and(|[first, _]| first <= after);
        if passed == 0 || after == last || (has_older && deleted <= after) {
            return Some(0);
        }
        // Among the ids 1-0, 2-0 and so on, each is its own count.
        let is_numbered = last.0 == u128::from(added.unsigned_abs()) << 64 && after.0.trailing_zeros() >= 64;
        let counted = usize::try_from(after.0 >> 64).ok().filter(|_| is_numbered || after == StreamId::ZERO)?;
        passed.checked_sub(counted)
    }
}
