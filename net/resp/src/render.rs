//! Converts the engine's answers into RESP replies.
//!
//! An answer is a self-describing tree, and most replies are that tree in RESP. For the others, the [`Shape`] chosen
//! during planning says how to sum across groups, convert a time or filter names. A shape is small and stateless, so it
//! is stored with the pending request.
//!
//! # Invariants
//! I1. Exactly one complete reply is written, even for malformed answers: they are fully validated before any output.
//!
//! # Time and units
//! TTLs arrive in nanoseconds, with -1 for no expiry and -2 for a missing key. As in Redis, they are truncated to
//! milliseconds, and seconds are rounded from those.
//!
//! # Bounds
//! Nothing is allocated, unless a reply is rendered in slices. Nesting is limited to [`DEPTH_MAX`], except within a typed answer.

pub mod large;
mod transaction;
mod typed;
mod walk;

use quorate_engine::ids::Slot;
use quorate_engine::machine::answer::typed::Tokens;
use quorate_engine::machine::answer::{Answer, DEPTH_MAX};
use quorate_engine::machine::staged::QUEUED;

use super::plan::{ScanCursor, deadline_ms};
use super::{Encoder, ReplyBuffer, glob};
pub use transaction::{QueuedReply, write_exec};
pub use walk::bulks;
use walk::{read_whole, write_answer, write_head, write_members};

/// How answers become a reply. Kept with a request while it waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The answer as it is.
    Reply,
    /// OK, unless there is an error.
    Done,
    /// 1 if the key was set, 0 if it was there.
    SetIfAbsent,
    /// A time to live.
    Remaining(TimeUnit),
    /// The end of a time to live, since the Unix epoch: the answer to an `Op::ExpireTime`.
    Deadline(TimeUnit),
    /// The sum of numbers.
    Sum,
    /// The members of all lists as one list.
    List,
    /// The names in all lists as one list.
    Keys(Filter),
    /// One step of a scan over keys, or over fields without their values: a cursor and names.
    Scan {
        /// The first slot of the next group, or 0 after the last group.
        next_group: Slot,
        /// Which names are returned.
        filter: Filter,
    },
    /// One step of a scan over fields: a cursor, fields and values. The filter is for the fields.
    HashScan(Filter),
}

impl Shape {
    /// Whether the reply depends on the wall clock.
    #[must_use]
    pub fn needs_clock(self) -> bool {
        matches!(self, Self::Deadline(_))
    }
}

/// The unit of a time in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    /// Seconds, rounded.
    Seconds,
    /// Milliseconds.
    Milliseconds,
}

/// Which names are part of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    /// All of them.
    All,
    /// Those that match the pattern of the request, which may be empty and then matches the empty name only.
    Pattern,
}

/// Writes the reply of a request with one part.
///
/// `pattern`: of the request ([`super::plan::Parts::pattern`]). `wall_now_ns`: nanoseconds since the Unix epoch.
pub fn write_one<B: ReplyBuffer + ?Sized>(
    shape: Shape,
    answer: &[u8],
    pattern: &[u8],
    wall_now_ns: u64,
    out: &mut Encoder<'_, B>,
) {
    match (shape, Answer::read(answer)) {
        // Reading such an answer has checked all of it (I1).
        (Shape::Reply, Some((leaf @ (Answer::Ok | Answer::Nil | Answer::Int(_) | Answer::Bulk(_)), []))) => {
            write_head(leaf, out);
        }
        _ => write_many(shape, answer, 1, pattern, wall_now_ns, out),
    }
}

/// Writes the reply of a request with several parts: `answers` are `count` whole answers behind each other, in the order of
/// the parts or groups. The first error among them is the reply.
///
/// `pattern`: of the request ([`super::plan::Parts::pattern`]). `wall_now_ns`: nanoseconds since the Unix epoch.
pub fn write_many<B: ReplyBuffer + ?Sized>(
    shape: Shape,
    answers: &[u8],
    count: usize,
    pattern: &[u8],
    wall_now_ns: u64,
    out: &mut Encoder<'_, B>,
) {
    let written = examine(answers, count).and_then(|verdict| match verdict {
        Verdict::Error(text) => {
            let text = quorate_client::wording::reword(text);
            if count > 1 {
                out.error_of_part(&text);
            } else {
                out.error_bytes(&[&text]);
            }
            Ok(())
        }
        Verdict::Good(answers) => {
            write_good(shape, &answers, Names { filter: shape.filter(), pattern }, wall_now_ns, out)
        }
    });
    if written.is_err() {
        out.error(MALFORMED);
    }
}

impl Shape {
    fn filter(self) -> Filter {
        match self {
            Self::Keys(filter) | Self::HashScan(filter) | Self::Scan { filter, .. } => filter,
            Self::Reply
            | Self::Done
            | Self::SetIfAbsent
            | Self::Remaining(_)
            | Self::Deadline(_)
            | Self::Sum
            | Self::List => Filter::All,
        }
    }
}

/// The answers do not have the form that their command produces. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Malformed;

/// What whole answers hold.
enum Verdict<'a> {
    /// No error.
    Good(Answers<'a>),
    /// The text of the first error.
    Error(&'a [u8]),
}

/// Checks that `bytes` are `count` whole answers and nothing else.
fn examine(bytes: &[u8], count: usize) -> Result<Verdict<'_>, Malformed> {
    let (mut error, mut member_count, mut rest) = (None, Ok(0), bytes);
    for _ in 0..count {
        let (answer, behind) = read_whole(rest, DEPTH_MAX).ok_or(Malformed)?;
        match answer {
            Answer::Array { count, .. } => member_count = member_count.map(|sum| sum + count as usize),
            Answer::Error(text) => error = error.or(Some(text)),
            _ => member_count = Err(Malformed),
        }
        rest = behind;
    }
    if !rest.is_empty() || count == 0 {
        return Err(Malformed);
    }
    Ok(error.map_or(Verdict::Good(Answers { bytes, count, member_count }), Verdict::Error))
}

/// Answers that were examined: whole, at least one, and none is an error.
struct Answers<'a> {
    bytes: &'a [u8],
    count: usize,
    /// How many members they have together, if all are lists.
    member_count: Result<usize, Malformed>,
}

impl<'a> Answers<'a> {
    /// Iterates over the heads of the answers.
    fn iter(&self) -> impl Iterator<Item = Answer<'a>> {
        let mut rest = self.bytes;
        (0..self.count).map_while(move |_| {
            let (answer, behind) = read_whole(rest, DEPTH_MAX)?;
            rest = behind;
            Some(answer)
        })
    }

    /// The only answer.
    fn one(&self) -> Result<Answer<'a>, Malformed> {
        if self.count != 1 {
            return Err(Malformed);
        }
        Answer::read(self.bytes).map(|(answer, _)| answer).ok_or(Malformed)
    }

    /// Returns the sum of all numbers.
    fn sum(&self) -> Result<i64, Malformed> {
        self.iter().try_fold(0_i64, |sum, answer| match answer {
            Answer::Int(number) => Ok(sum.saturating_add(number)),
            _ => Err(Malformed),
        })
    }
}

/// Which names to return.
#[derive(Clone, Copy)]
struct Names<'a> {
    filter: Filter,
    pattern: &'a [u8],
}

impl Names<'_> {
    fn include(self, name: &[u8]) -> bool {
        match self.filter {
            Filter::All => true,
            Filter::Pattern => glob::matches(self.pattern, name),
        }
    }

    /// Checks that `list` is a list of names and returns how many of them are included.
    fn count_in(self, list: Answer<'_>) -> Result<usize, Malformed> {
        bulks(list).ok_or(Malformed)?.try_fold(0, |count, name| {
            let name = name.ok_or(Malformed)?;
            Ok(count + usize::from(self.include(name)))
        })
    }

    /// Writes the names of a checked list that are included.
    fn write_those_of<B: ReplyBuffer + ?Sized>(self, list: Answer<'_>, out: &mut Encoder<'_, B>) {
        let names = bulks(list).into_iter().flatten().flatten();
        names.filter(|name| self.include(name)).for_each(|name| out.bulk(name));
    }
}

/// Writes the reply of answers without an error, or nothing.
fn write_good<B: ReplyBuffer + ?Sized>(
    shape: Shape,
    answers: &Answers<'_>,
    names: Names<'_>,
    wall_now_ns: u64,
    out: &mut Encoder<'_, B>,
) -> Result<(), Malformed> {
    match shape {
        // A write staged under a lease has no result yet.
        Shape::Done | Shape::SetIfAbsent | Shape::Sum if answers.iter().any(|answer| answer == STAGED) => {
            out.simple(QUEUED);
        }
        Shape::Reply => {
            answers.one()?;
            match Tokens::of(answers.bytes) {
                Some(tokens) => typed::write(tokens, out)?,
                None => write_answer(answers.bytes, out),
            }
        }
        Shape::Done => out.ok(),
        Shape::SetIfAbsent => match answers.one()? {
            Answer::Ok => out.integer(1),
            Answer::Nil => out.integer(0),
            _ => return Err(Malformed),
        },
        Shape::Remaining(unit) => out.integer(time_to_live(answers.one()?, unit)?),
        Shape::Deadline(unit) => out.integer(deadline(answers.one()?, wall_now_ns, unit)?),
        Shape::Sum => out.integer(answers.sum()?),
        Shape::List => {
            out.array(answers.member_count?);
            write_members(answers.bytes, out);
        }
        Shape::Keys(_) => write_keys(answers, names, out)?,
        Shape::Scan { .. } if matches!(answers.one()?, Answer::Array { count: 2, .. }) => {
            write_hash_scan(answers, names, 1, out)?
        }
        Shape::Scan { next_group, .. } => write_scan(answers, next_group, names, out)?,
        Shape::HashScan(_) => write_hash_scan(answers, names, 2, out)?,
    }
    Ok(())
}

/// Returns a time to live in nanoseconds, or the number that stands for none.
fn remaining(answer: Answer<'_>) -> Result<Result<u64, i64>, Malformed> {
    let Answer::Int(number) = answer else { return Err(Malformed) };
    match (u64::try_from(number), number) {
        (Ok(ns), _) => Ok(Ok(ns)),
        (Err(_), -2 | -1) => Ok(Err(number)),
        (Err(_), _) => Err(Malformed),
    }
}

/// Reads the answer to an `Op::ExpireTime` on a key that expires: nanoseconds left, and the stored deadline.
fn expiry(answer: Answer<'_>) -> Option<(u64, i64)> {
    let Answer::Array { count: 2, rest } = answer else { return None };
    let (Answer::Int(left_ns), rest) = Answer::read(rest)? else { return None };
    let (Answer::Int(name), _) = Answer::read(rest)? else { return None };
    Some((left_ns.try_into().ok()?, name))
}

/// Returns a time to live, or the number that stands for none.
fn time_to_live(answer: Answer<'_>, unit: TimeUnit) -> Result<i64, Malformed> {
    let Some((left_ns, name)) = expiry(answer) else {
        return Ok(remaining(answer)?.map_or_else(|code| code, |ns| in_unit(ns / MILLISECOND_NS, unit)));
    };
    // Zero but for far deadlines, which are later than they are stored.
    let beyond_ms = deadline_ms(name).abs_diff(name.div_euclid(MILLISECOND_NS.cast_signed()));
    Ok(in_unit(left_ns / MILLISECOND_NS + beyond_ms, unit))
}

/// Returns a key's deadline as it was set, or -1 or -2. If none was stored, as a native client may omit it, it is
/// computed from the TTL. That is rounded to the nearest millisecond, because the leader's clock and ours were read at
/// different moments.
fn deadline(answer: Answer<'_>, wall_now_ns: u64, unit: TimeUnit) -> Result<i64, Malformed> {
    let Some((left_ns, name)) = expiry(answer) else { return remaining(answer)?.err().ok_or(Malformed) };
    let milliseconds = match name {
        1.. => deadline_ms(name).unsigned_abs(),
        _ => wall_now_ns.saturating_add(left_ns).saturating_add(MILLISECOND_NS / 2) / MILLISECOND_NS,
    };
    Ok(in_unit(milliseconds, unit))
}

fn in_unit(milliseconds: u64, unit: TimeUnit) -> i64 {
    let value = match unit {
        TimeUnit::Seconds => (milliseconds + 500) / 1000,
        TimeUnit::Milliseconds => milliseconds,
    };
    i64::try_from(value).expect("64 bits of nanoseconds fit 63 bits in milliseconds")
}

fn write_keys<B: ReplyBuffer + ?Sized>(
    answers: &Answers<'_>,
    names: Names<'_>,
    out: &mut Encoder<'_, B>,
) -> Result<(), Malformed> {
    let count = answers.iter().try_fold(0, |sum, list| Ok(sum + names.count_in(list)?))?;
    out.array(count);
    answers.iter().for_each(|list| names.write_those_of(list, out));
    Ok(())
}

/// Writes the cursor to go on from and the names. The engine answers slot, position and keys; slot 0 and position 0 behind
/// the last slot of the group, where the next group begins.
fn write_scan<B: ReplyBuffer + ?Sized>(
    answers: &Answers<'_>,
    next_group: Slot,
    names: Names<'_>,
    out: &mut Encoder<'_, B>,
) -> Result<(), Malformed> {
    let (next, keys) = ScanCursor::read_step(answers.one()?).ok_or(Malformed)?;
    let cursor = next.unwrap_or(ScanCursor { slot: next_group, position: 0 }).number().ok_or(Malformed)?;
    let count = names.count_in(keys)?;
    out.array(2);
    out.bulk_integer(cursor);
    out.array(count);
    names.write_those_of(keys, out);
    Ok(())
}

/// Writes the cursor to go on from, and the fields whose names are included: with their values if `width` is 2.
fn write_hash_scan<B: ReplyBuffer + ?Sized>(
    answers: &Answers<'_>,
    names: Names<'_>,
    width: usize,
    out: &mut Encoder<'_, B>,
) -> Result<(), Malformed> {
    let Answer::Array { count: 2, rest } = answers.one()? else { return Err(Malformed) };
    let Some((Answer::Int(cursor), rest)) = Answer::read(rest) else { return Err(Malformed) };
    let Some((fields, _)) = Answer::read(rest) else { return Err(Malformed) };
    let mut count = 0;
    let mut checked = bulks(fields).ok_or(Malformed)?;
    while let Some(field) = checked.next() {
        let (Some(field), Some(Some(_))) = (field, checked.next()) else { return Err(Malformed) };
        count += usize::from(names.include(field)) * width;
    }
    out.array(2);
    out.bulk_integer(cursor);
    out.array(count);
    let mut list = bulks(fields).into_iter().flatten().flatten();
    while let (Some(field), Some(value)) = (list.next(), list.next()) {
        if names.include(field) {
            [field, value][..width].iter().for_each(|item| out.bulk(item));
        }
    }
    Ok(())
}

/// The reply to answers that cannot come from a node that works.
const MALFORMED: &str = "ERR internal: malformed answer";

const STAGED: Answer<'static> = Answer::Word(QUEUED.as_bytes());

const MILLISECOND_NS: u64 = 1_000_000;

#[cfg(test)]
mod tests;
