//! Deduplicates writes from an externally numbered stream, so that redelivered messages take effect once.
//!
//! The producer gives each write the id `SOURCE#NUMBER`. Each slot stores the highest number per source, and treats any
//! number up to that as a duplicate. No replies are stored and nothing expires. Numbers may have gaps, but must arrive
//! in order within a slot.
//!
//! From feature version 7, each user has sources [of its own](super::scope). Their records also hold a digest of the write with the
//! highest number, so that another write under that number is an error and not a duplicate. The digest of a write that has failed is
//! stored inverted, so that its retry is an error too: the first reply may have been lost.
//!
//! A write that waits for a database ([`proposed`](crate::machine::proposed)) can be overtaken by later writes that do not. It
//! is therefore checked against a second number, which excludes those.
//!
//! # Bounds
//! One record per source and slot, kept until the producer raises its floor or forgets the source, or all keys are flushed. The
//! records are limited in the same way as stored replies.

use super::request::REQUEST_ID_BYTES_MAX;
use super::scope::{Name, Scope, overlaps};
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::custom::is_answered_by_machine;
use crate::machine::extension::evaluation;
use crate::machine::table::{Record, Table, numbers};

/// The reply to a duplicate message.
pub const DUPLICATE: &str = "DUPLICATE";
/// The error for a write that has the number of another.
pub const REUSED: &str = "DUPLICATE the source has used this number for another write, so nothing was done; if it has \
                          restarted its count, give it a new name";
/// The error for the retry of a write that has failed, and has used up its number.
pub const FAILED: &str = "DUPLICATE this write has failed before, and was not tried again; to try it again, give it a higher \
                          number";
/// Ends a record with a digest, which makes its length odd.
const HAS_DIGEST: u8 = 1;

/// Parses an id of the form `SOURCE#NUMBER`.
#[must_use]
#[inline]
pub fn source_of(id: &[u8]) -> Option<(&[u8], u64)> {
    // Session request ids begin with a digit, and those of applications with 0.
    if !id.first()?.is_ascii_alphabetic() || id.len() > REQUEST_ID_BYTES_MAX {
        return None;
    }
    let at = id.iter().rposition(|byte| *byte == b'#')?;
    let (source, digits) = (&id[..at], &id[at + 1..]);
    let is_number = digits.iter().all(u8::is_ascii_digit);
    is_number.then_some((source, core::str::from_utf8(digits).ok()?.parse().ok()?))
}

/// Returns the name of the source that has numbered a write, if one has. Sources of several users may have that name.
pub(crate) fn source_in<'a>(write: &Command<'a>) -> Option<&'a [u8]> {
    Some(Message::of(Carried::request_of(write)?)?.source.name)
}

/// A source, and one of its numbers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Message<'a> {
    pub(super) source: Name<'a>,
    pub(super) number: u64,
}

impl<'a> Message<'a> {
    /// Parses a request id, with a scope or without.
    #[inline]
    pub(super) fn of(request: &'a [u8]) -> Option<Self> {
        let (scope, id) = Scope::split(request);
        source_of(id).map(|(source, number)| Self { source: Name::new(scope, source), number })
    }
}

/// The highest sequence number that a slot has applied from one source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::machine) struct SourceProgress {
    number: u64,
    /// The same without those that were [`Turn::Ahead`], if there were others.
    in_order: Option<u64>,
    /// The request digest of the write with that number, if the source has a scope. Inverted if that write has failed.
    digest: Option<u64>,
}

impl SourceProgress {
    pub(super) fn number(&self) -> u64 {
        self.number
    }
}

/// When a message is applied, relative to others in its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::machine) enum Turn {
    /// On arrival, with no writes waiting.
    InOrder,
    /// On arrival, overtaking writes that wait for a database.
    Ahead,
    /// After waiting for a database.
    Settled,
}

impl Record for SourceProgress {
    const KIND: u8 = 8;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.number].into_iter().chain(self.in_order).chain(self.digest).flat_map(u64::to_le_bytes));
        out.extend(self.digest.map(|_| HAS_DIGEST));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([number], rest) = numbers(bytes)?;
        let (rest, digest) = if rest.len().is_multiple_of(2) {
            (rest, None)
        } else {
            let (rest, digest) = rest.strip_suffix(&[HAS_DIGEST])?.split_last_chunk()?;
            (rest, Some(u64::from_le_bytes(*digest)))
        };
        let in_order = if rest.is_empty() { None } else { Some(u64::from_le_bytes(rest.try_into().ok()?)) };
        Some(Self { number, in_order, digest })
    }

    fn due(&self) -> Option<LogTime> {
        None
    }
}

/// Whether the number of a message is used up.
pub(super) fn is_known(sources: &Table<SourceProgress>, slot: Slot, message: Message<'_>, turn: Turn) -> bool {
    message.source.visible(sources, slot).any(|(_, last)| match turn {
        Turn::InOrder | Turn::Ahead => message.number <= last.number,
        Turn::Settled => Some(message.number) <= last.in_order,
    })
}

/// Answers a write whose number is used up.
pub(super) fn repeat(
    sources: &Table<SourceProgress>,
    slot: Slot,
    message: Message<'_>,
    write: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) {
    let last = sources.get(slot, &message.source.stored()).filter(|last| last.number == message.number);
    match last.and_then(|last| last.digest).filter(|digest| !is_retry(write, *digest)) {
        None => answer.word(DUPLICATE),
        Some(digest) if is_retry(write, !digest) => answer.error(FAILED),
        Some(_) => answer.error(REUSED),
    }
}

/// Whether a write repeats the one with this digest.
///
/// Ingest asks with a `PERSIST` whether a number is used up, and may send a retained MQTT message both with and without `NX`.
fn is_retry(write: &Command<'_>, digest: u64) -> bool {
    let other_form = Command { flags: Flags(write.flags.0 ^ Flags::IF_ABSENT.0), ..*write };
    write.op == Op::Persist
        || write.request_digest() == digest
        || (matches!(write.op, Op::Set | Op::HashSet | Op::Expire) && other_form.request_digest() == digest)
}

/// Whether an error is transient (a lease conflict, overload or a frozen instance), so that the write may be retried. This must not
/// depend on key contents, because a replica that is installing a snapshot lacks some keys.
#[must_use]
pub fn is_passing(why: &[u8]) -> bool {
    [&b"LEASEREQUIRED"[..], b"OPLEASEHELD", b"FENCED", b"OVERLOAD", b"FROZEN"].iter().any(|code| why.starts_with(code))
}

/// Whether an error says that an operator has yet to set something up: a state machine, a shared definition, a delay buffer or
/// one of its sources, a consumer group, or the right to respond for a party.
#[must_use]
pub fn is_curable(why: &[u8]) -> bool {
    let starts = [
        "ERR there is no machine ",
        "ERR there is no shared definition ",
        "ERR no such stream;",
        "ERR unknown source ",
        "NOGROUP ",
        "NOPERM ",
    ];
    starts.iter().any(|start| why.starts_with(start.as_bytes()))
}

/// Whether the answer to a write leaves its number or id unused. Entries without a scope may predate [`is_curable`].
pub(super) fn is_retryable(scope: Option<Scope>, write: &Command<'_>, answer: &[u8]) -> bool {
    let Some((Answer::Error(why), _)) = Answer::read(answer) else { return false };
    // The application's code may fail with any text, and after it has had an effect.
    let is_own = || !evaluation::is_effects(write) && !is_answered_by_machine(write);
    is_passing(why) || (scope.is_some() && is_curable(why) && is_own())
}

/// Records a write that has used up its number. A replica that is installing a snapshot may have another answer, but is sent each
/// record that changes.
pub(super) fn record(
    sources: &mut Table<SourceProgress>,
    slot: Slot,
    (Message { source, number }, write, answer): (Message<'_>, &Command<'_>, &[u8]),
    turn: Turn,
) {
    let has_failed = matches!(Answer::read(answer), Some((Answer::Error(_), _)));
    let digest = source.scope.map(|_| write.request_digest()).map(|digest| if has_failed { !digest } else { digest });
    raise(sources, slot, &source.stored(), (number, digest), turn);
}

/// Raises the record with this name to a number, whose write may have a digest.
pub(super) fn raise(
    sources: &mut Table<SourceProgress>,
    slot: Slot,
    name: &[u8],
    (number, digest): (u64, Option<u64>),
    turn: Turn,
) {
    sources.change(slot, name, |last| {
        let last = last.get_or_insert(SourceProgress { number, in_order: None, digest });
        if last.number < number {
            (last.number, last.digest) = (number, digest);
        }
        if turn != Turn::Ahead {
            last.in_order = Some(number);
        }
    });
}

/// Called when `write` is queued behind `waiting`. If none of those shares its source, everything applied from that
/// source precedes it and now counts as in order.
pub(in crate::machine) fn catch_up<'a>(
    sources: &mut Table<SourceProgress>,
    slot: Slot,
    write: &Command<'_>,
    waiting: impl Iterator<Item = Command<'a>>,
) {
    let Some(Message { source, .. }) = Carried::request_of(write).and_then(Message::of) else { return };
    let ahead = source.visible(sources, slot).filter(|(_, last)| last.in_order != Some(last.number));
    let ahead: Vec<_> = ahead.map(|(name, last)| (name, last.number)).collect();
    let mut others = waiting.filter_map(|other| Some(Message::of(Carried::request_of(&other)?)?.source));
    if !ahead.is_empty() && !others.any(|other| other.name == source.name && overlaps(other.scope, source.scope)) {
        for (name, number) in ahead {
            raise(sources, slot, &name.stored(), (number, None), Turn::InOrder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_name_a_source_and_a_number() {
        assert_eq!(source_of(b"feed#812"), Some((&b"feed"[..], 812)));
        assert_eq!(source_of(b"a#b#0"), Some((&b"a#b"[..], 0)));
        for other in ["feed", "feed#", "#1", "1-2-x#3", "feed#-1", "feed#+1", "feed#18446744073709551616"] {
            assert_eq!(source_of(other.as_bytes()), None, "{other}");
        }
        assert_eq!(source_of(&[&b"f".repeat(REQUEST_ID_BYTES_MAX)[..], b"#1"].concat()), None);
    }
}
