//! The score of a member of a sorted set: its order, its bytes and its text.

use core::fmt;

use crate::machine::answer::AnswerSink;
use crate::machine::answer::typed::Token;
use crate::machine::keys::kv::SCORE_BYTES;
use crate::machine::keys::strings::with_decimal;

const SIGN: u64 = 1 << 63;
/// Up to this magnitude, whole numbers are written without an exponent.
const INTEGER_MAX: f64 = (1_u64 << 62) as f64;

/// A number other than NaN and -0, as bits in the order of the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Score(u64);

impl Score {
    pub(super) const ZERO: Self = Self(SIGN);

    pub(super) fn new(number: f64) -> Option<Self> {
        let bits = (number + 0.0).to_bits();
        (!number.is_nan()).then_some(Self(if bits & SIGN == 0 { bits | SIGN } else { !bits }))
    }

    /// Reads a number that neither overflows nor underflows.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
        let mut digits = text.iter().take_while(|byte| !matches!(byte, b'e' | b'E'));
        let is_out_of_range = (number.is_infinite() || number == 0.0) && digits.any(|byte| matches!(byte, b'1'..=b'9'));
        Self::new(number).filter(|_| !is_out_of_range)
    }

    pub(crate) fn from_bytes(bytes: [u8; SCORE_BYTES]) -> Self {
        Self(u64::from_be_bytes(bytes))
    }

    pub(super) fn to_bytes(self) -> [u8; SCORE_BYTES] {
        self.0.to_be_bytes()
    }

    /// Splits the name of a record into member and score.
    pub(super) fn split(name: &[u8]) -> (&[u8], Self) {
        name.split_first_chunk().map_or((name, Self::ZERO), |(score, member)| (member, Self::from_bytes(*score)))
    }

    /// Returns the name of a member's record. That of the empty member is the first with this score.
    pub(super) fn name(self, member: &[u8]) -> Vec<u8> {
        [&self.to_bytes(), member].concat()
    }

    /// Returns what is above this score, and not above any greater one.
    pub(super) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    pub(super) fn number(self) -> f64 {
        f64::from_bits(if self.0 & SIGN == 0 { !self.0 } else { self.0 & !SIGN })
    }

    #[expect(clippy::cast_possible_truncation, reason = "it is whole and in range")]
    fn integer(self) -> Option<i64> {
        let number = self.number();
        (number.abs() <= INTEGER_MAX && number.fract() == 0.0).then_some(number as i64)
    }

    pub(super) fn with_text<R>(self, use_text: impl FnOnce(&[u8]) -> R) -> R {
        match self.integer() {
            Some(integer) => with_decimal(integer, use_text),
            None => use_text(self.to_string().as_bytes()),
        }
    }

    /// Writes it within a typed answer.
    pub(super) fn write(self, answer: &mut AnswerSink<'_>) {
        if answer.has_room() {
            self.with_text(|text| answer.token(Token::Double(text)));
        }
    }
}

/// The shortest text that reads back the same, with an exponent where Redis 7.2 has one.
impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.number();
        if let Some(integer) = self.integer() {
            return write!(f, "{integer}");
        }
        let scientific = format!("{number:e}");
        let Some((digits, exponent)) = scientific.split_once('e') else { return write!(f, "{number}") };
        let exponent: i32 = exponent.parse().map_err(|_| fmt::Error)?;
        let last_place = digits.bytes().filter(u8::is_ascii_digit).fold(exponent + 1, |place, _| place - 1);
        let is_plain = if last_place >= 0 { last_place < 8 } else { last_place > -7 || exponent.abs() < 4 };
        if is_plain { write!(f, "{number}") } else { write!(f, "{digits}e{exponent:+}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_keep_their_order_and_their_text() {
        let texts = ["-inf", "-1e+30", "-2", "-0.1", "0", "1e-7", "0.000015", "1.5", "1.7000000001234567e+9", "inf"];
        let scores = texts.map(|text| Score::parse(text.as_bytes()).unwrap());
        assert!(scores.is_sorted_by(|one, other| one.name(b"z") < other.name(b"a")));
        assert_eq!(scores.map(|score| score.to_string()), texts);
        assert_eq!(Score::parse(b"-0"), Some(Score::ZERO));
    }

    #[test]
    fn what_is_not_a_double_is_refused() {
        for text in ["nan", "", " 1", "1e999", "1e-999", "1x"] {
            assert_eq!(Score::parse(text.as_bytes()), None, "{text}");
        }
    }
}
