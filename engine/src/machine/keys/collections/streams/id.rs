//! The id of a stream entry.

use core::fmt;
use core::ops::Deref;

use crate::machine::answer::AnswerSink;
use crate::machine::keys::collections::Outcome;
use crate::machine::keys::collections::args::End;
use crate::machine::keys::collections::text::Text;

const INVALID: &str = "ERR Invalid stream ID specified as stream command argument";
/// The names of entries begin with this or a greater byte.
pub(super) const ENTRY: u8 = 0x80;

/// Milliseconds in the high half, and a sequence number in the low.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(pub(crate) u128);

impl StreamId {
    pub(crate) const ZERO: Self = Self(0);
    pub(crate) const MAX: Self = Self(u128::MAX);

    pub(crate) fn new(ms: u64, sequence: u64) -> Self {
        Self(u128::from(ms) << 64 | u128::from(sequence))
    }

    /// Reads `MS-SEQUENCE` or `MS`.
    pub(crate) fn parse(text: &[u8]) -> Outcome<Self> {
        Self::parse_or(text, 0)
    }

    fn parse_or(text: &[u8], missing_sequence: u64) -> Outcome<Self> {
        let id = match split_number(text) {
            Some((ms, [])) => Some(Self::new(ms, missing_sequence)),
            Some((ms, [b'-', rest @ ..])) => {
                split_number(rest).filter(|(_, rest)| rest.is_empty()).map(|(sequence, _)| Self::new(ms, sequence))
            }
            _ => None,
        };
        id.ok_or_else(|| INVALID.into())
    }

    /// Reads an end of an inclusive range, which may also be `-`, `+` or `(ID`.
    pub(crate) fn parse_bound(text: &[u8], end: End) -> Outcome<Self> {
        let missing_sequence = end.pick(0, u64::MAX);
        match text {
            b"-" => Ok(Self::ZERO),
            b"+" => Ok(Self::MAX),
            [b'(', excluded @ ..] => {
                let fault = end.pick("ERR invalid start ID for the interval", "ERR invalid end ID for the interval");
                Self::parse_or(excluded, missing_sequence)?
                    .0
                    .checked_add_signed(end.pick(1, -1))
                    .map(Self)
                    .ok_or(fault.into())
            }
            _ => Self::parse_or(text, missing_sequence),
        }
    }

    pub(crate) fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    #[expect(clippy::cast_possible_truncation, reason = "the halves")]
    pub(crate) fn halves(self) -> [u64; 2] {
        [(self.0 >> 64) as u64, self.0 as u64]
    }

    /// Returns the name of its entry: each half as its length and its significant bytes.
    pub(crate) fn name(self) -> EntryName {
        let mut name = EntryName { bytes: [0; 18], len: 0 };
        for half in self.halves() {
            let zeros = u8::try_from(half.leading_zeros() / 8).unwrap_or(8);
            name.bytes[name.len] = ENTRY + 8 - zeros;
            name.bytes[name.len + 1..][..8].copy_from_slice(&half.wrapping_shl(8 * u32::from(zeros)).to_be_bytes());
            name.len += 9 - usize::from(zeros);
        }
        name
    }

    pub(crate) fn of_name(mut name: &[u8]) -> Self {
        let mut half = || {
            let len = name.split_off_first()?.wrapping_sub(ENTRY);
            Some(name.split_off(..usize::from(len))?.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
        };
        Self::new(half().unwrap_or(0), half().unwrap_or(0))
    }

    pub(crate) fn write(self, answer: &mut AnswerSink<'_>) {
        if answer.has_room() {
            let ([ms, sequence], mut text) = (self.halves(), Text::new());
            text.push_number(ms, 1);
            text.push(b'-');
            text.push_number(sequence, 1);
            answer.bulk(text.as_bytes());
        }
    }
}

/// Splits off a leading decimal number. It may have a plus sign and leading zeros, as for [`str::parse`].
#[inline]
fn split_number(text: &[u8]) -> Option<(u64, &[u8])> {
    let digits = if let [b'+', digits @ ..] = text { digits } else { text };
    let (mut number, mut rest) = (0_u64, digits);
    while let [digit @ b'0'..=b'9', after @ ..] = rest {
        number = number.checked_mul(10)?.checked_add(u64::from(*digit - b'0'))?;
        rest = after;
    }
    (rest.len() < digits.len()).then_some((number, rest))
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [ms, sequence] = self.halves();
        write!(f, "{ms}-{sequence}")
    }
}

/// See [`StreamId::name`].
pub(crate) struct EntryName {
    bytes: [u8; 18],
    len: usize,
}

impl Deref for EntryName {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::answer::Answer;

    #[test]
    fn a_name_has_the_significant_bytes_of_each_half() {
        assert_eq!(StreamId::ZERO.name()[..], [0x80, 0x80]);
        assert_eq!(StreamId::new(0x102, 3).name()[..], [0x82, 1, 2, 0x81, 3]);
        assert_eq!(StreamId::of_name(&StreamId::MAX.name()), StreamId::MAX);
    }

    #[test]
    fn each_half_is_parsed_as_the_standard_library_does() {
        let (max, above) = ("18446744073709551615", "18446744073709551616");
        let halves = ["", "0", "+", "+7", "++7", "7+", "000000000000000000000012", " 1", "1x", "é", max, above];
        for ms in halves {
            let number = ms.parse::<u64>().ok();
            assert_eq!(StreamId::parse_or(ms.as_bytes(), 5).ok(), number.map(|ms| StreamId::new(ms, 5)), "{ms}");
            for sequence in halves.into_iter().chain(["-1", "1-1"]) {
                let expected = number.zip(sequence.parse::<u64>().ok()).map(|(ms, it)| StreamId::new(ms, it));
                assert_eq!(StreamId::parse(format!("{ms}-{sequence}").as_bytes()).ok(), expected, "{ms}-{sequence}");
            }
        }
    }

    #[test]
    fn an_id_is_answered_as_it_is_displayed() {
        for id in [StreamId::ZERO, StreamId::new(9, 10), StreamId::new(1_700_000_000_000, 99), StreamId::MAX] {
            let mut answer = Vec::new();
            id.write(&mut AnswerSink::into(&mut answer));
            assert_eq!(Answer::read(&answer).unwrap().0, Answer::Bulk(id.to_string().as_bytes()));
        }
    }
}
