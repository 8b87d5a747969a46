//! Deduplicates writes from an externally numbered stream, so that redelivered messages take effect once.
//!
//! The producer gives each write the id `SOURCE#NUMBER`. Each slot stores the highest number per source, and treats any
//! number up to that as a duplicate. No replies are stored and nothing expires. Numbers may have gaps, but must arrive
//! in order within a slot.
//!
//! A write that waits for a database ([`proposed`](crate::machine::proposed)) can be overtaken by later writes that do not. It
//! is therefore checked against a second number, which excludes those.
//!
//! # Bounds
//! One record per source and slot, kept until the producer raises its floor or forgets the source, or all keys are flushed. The
//! records are limited in the same way as stored replies.

use super::request::REQUEST_ID_BYTES_MAX;
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Op};
use crate::machine::table::{Record, Table, numbers};

/// The reply to a duplicate message.
pub const DUPLICATE: &str = "DUPLICATE";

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

/// Returns the source that has numbered a write, if one has.
pub(crate) fn source_in<'a>(write: &Command<'a>) -> Option<&'a [u8]> {
    let (carried, _) = Carried::read(write).filter(|_| write.op == Op::Carry)?;
    Some(source_of(carried.request?)?.0)
}

/// The highest sequence number that a slot has applied from one source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::machine) struct SourceProgress {
    number: u64,
    /// The same without those that were [`Turn::Ahead`], if there were others.
    in_order: Option<u64>,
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
        out.extend([self.number].into_iter().chain(self.in_order).flat_map(u64::to_le_bytes));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([number], rest) = numbers(bytes)?;
        let in_order = if rest.is_empty() { None } else { Some(u64::from_le_bytes(rest.try_into().ok()?)) };
        Some(Self { number, in_order })
    }

    fn due(&self) -> Option<LogTime> {
        None
    }
}

/// Whether a message is a duplicate.
pub(super) fn is_known(
    sources: &Table<SourceProgress>,
    slot: Slot,
    (source, number): (&[u8], u64),
    turn: Turn,
) -> bool {
    sources.get(slot, source).is_some_and(|last| match turn {
        Turn::InOrder | Turn::Ahead => number <= last.number,
        Turn::Settled => Some(number) <= last.in_order,
    })
}

/// Whether an error is transient (a lease conflict, overload or a frozen instance), so that the write may be retried. Any other error
/// consumes the message. This must not depend on key contents, because a replica that is installing a snapshot lacks
/// some keys.
#[must_use]
pub fn is_passing(why: &[u8]) -> bool {
    [&b"LEASEREQUIRED"[..], b"OPLEASEHELD", b"FENCED", b"OVERLOAD", b"FROZEN"].iter().any(|code| why.starts_with(code))
}

/// Notes a message that has had its effect.
pub(super) fn note(sources: &mut Table<SourceProgress>, slot: Slot, (source, number): (&[u8], u64), turn: Turn) {
    sources.change(slot, source, |last| {
        let last = last.get_or_insert(SourceProgress { number, in_order: None });
        last.number = last.number.max(number);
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
    mut waiting: impl Iterator<Item = Command<'a>>,
) {
    let Some(source) = source_in(write) else { return };
    let ahead = sources.get(slot, source).filter(|last| last.in_order != Some(last.number)).map(|last| last.number);
    if let Some(number) = ahead
        && !waiting.any(|other| source_in(&other) == Some(source))
    {
        note(sources, slot, (source, number), Turn::InOrder);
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
