//! The score of a member of a sorted set: its order, its bytes and its text.

use core::fmt::{self, Write};

use super::text::Text;
use crate::machine::answer::AnswerSink;
use crate::machine::answer::typed::Token;
use crate::machine::keys::kv::SCORE_BYTES;
use crate::machine::keys::strings::with_decimal;

const SIGN: u64 = 1 << 63;
/// Up to this magnitude, whole numbers are written without an exponent.
const INTEGER_MAX: f64 = (1_u64 << 62) as f64;
const MILLION: u32 = 1_000_000;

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
        Some(number as i64).filter(|whole| number.abs() <= INTEGER_MAX && *whole as f64 == number)
    }

    /// Returns its magnitude in millionths, if those read back the same. No other text of at most 15 digits does, so theirs is the
    /// shortest. Most prices have this form.
    #[expect(clippy::cast_possible_truncation, reason = "the result is checked")]
    fn millionths(self) -> Option<u64> {
        let magnitude = self.number().abs();
        let count = (magnitude * f64::from(MILLION) + 0.5) as i64;
        (magnitude < 1e9 && count as f64 / f64::from(MILLION) == magnitude).then_some(count.unsigned_abs())
    }

    pub(super) fn with_text<R>(self, use_text: impl FnOnce(&[u8]) -> R) -> R {
        if let Some(integer) = self.integer() {
            return with_decimal(integer, use_text);
        }
        let mut text = Text::new();
        if let Some(millionths) = self.millionths() {
            if self < Self::ZERO {
                text.push(b'-');
            }
            text.push_number(millionths / u64::from(MILLION), 1);
            text.push(b'.');
            text.push_number(millionths % u64::from(MILLION), 6);
            text.trim_zeros();
        } else {
            write!(text, "{self}").expect("a score has at most 17 digits, and seven zeros or an exponent");
        }
        use_text(text.as_bytes())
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
        let mut text = Text::new();
        write!(text, "{number:e}")?;
        let scientific = str::from_utf8(text.as_bytes()).map_err(|_| fmt::Error)?;
        let Some((digits, exponent)) = scientific.split_once('e') else { return write!(f, "{number}") };
        let exponent: i32 = exponent.parse().map_err(|_| fmt::Error)?;
        let last_place = digits.bytes().filter(u8::is_ascii_digit).fold(exponent + 1, |place, _| place - 1);
        let is_plain = if last_place >= 0 { last_place < 8 } else { last_place > -7 || exponent.abs() < 4 };
        // Moving the point costs less than finding the digits again.
        let moved = usize::try_from(exponent).ok().filter(|_| last_place < 0).zip(digits.split_once('.'));
        match moved {
            _ if !is_plain => write!(f, "{digits}e{exponent:+}"),
            Some((by, (first, rest))) => {
                [first, &rest[..by], ".", &rest[by..]].into_iter().try_for_each(|piece| f.write_str(piece))
            }
            None => write!(f, "{number}"),
        }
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

    /// Stored answers enter the digest, so a text must never change.
    #[test]
    fn the_shortcuts_give_the_shortest_text() {
        let expected = |number: f64| {
            let scientific = format!("{number:e}");
            let (digits, exponent) = scientific.split_once('e').unwrap();
            let exponent: i32 = exponent.parse().unwrap();
            let last_place = exponent + 1 - i32::try_from(digits.bytes().filter(u8::is_ascii_digit).count()).unwrap();
            if number.abs() <= INTEGER_MAX && number.fract() == 0.0 {
                format!("{:.0}", number + 0.0)
            } else if (-6..8).contains(&last_place) || (last_place < 0 && exponent.abs() < 4) {
                number.to_string()
            } else {
                format!("{digits}e{exponent:+}")
            }
        };
        let mut bits = 1_u64;
        for round in 0..30_000 {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let decimal: f64 = format!("{}e-{}", bits >> (round % 64), round % 23).parse().unwrap();
            let numbers = [decimal, -decimal, decimal.next_up(), decimal.next_down(), f64::from_bits(bits)];
            for number in numbers.into_iter().filter(|number| number.is_finite()) {
                let text = Score::new(number).unwrap().with_text(|text| text.escape_ascii().to_string());
                assert_eq!(text, expected(number));
            }
        }
    }

    #[test]
    fn what_is_not_a_double_is_refused() {
        for text in ["nan", "", " 1", "1e999", "1e-999", "1x"] {
            assert_eq!(Score::parse(text.as_bytes()), None, "{text}");
        }
    }
}
