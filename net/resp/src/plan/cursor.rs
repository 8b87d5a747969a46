//! Cursors of scans, as clients see them.

use quorate_engine::ids::Slot;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::slots::SLOT_COUNT;

/// The resume point of a `SCAN`: a slot, and a position in hash order within it.
///
/// Clients see `position << 14 | slot`, and 0 starts and ends a scan. The value stays below 2^53, so JavaScript can
/// represent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanCursor {
    pub slot: Slot,
    pub position: i64,
}

impl ScanCursor {
    /// Parses a cursor. Every 64-bit number is valid.
    pub(super) fn read(text: &[u8]) -> Option<Self> {
        let number = read_number(text)?;
        let slot = u16::try_from(number & SLOT_MASK).expect("masked to 14 bits");
        let position = i64::try_from(number >> SLOT_BITS).expect("64 bits less 14 fit 63");
        Some(Self { slot: Slot(slot), position })
    }

    /// Returns the step that looks at about `count` keys from here.
    pub fn step(self, count: i64) -> Command<'static> {
        let time = count << SLOT_FIELD_BITS | i64::from(self.slot.0);
        Command { number: self.position, time, ..Command::new(Op::Scan, &[]) }
    }

    /// Reads the answer to a step: the next cursor, unless the group is finished, and the list of keys.
    pub fn read_step(answer: Answer<'_>) -> Option<(Option<Self>, Answer<'_>)> {
        let Answer::Array { count: 3, rest } = answer else { return None };
        let (Answer::Int(slot), rest) = Answer::read(rest)? else { return None };
        let (Answer::Int(position), rest) = Answer::read(rest)? else { return None };
        let next = Self { slot: Slot(slot.try_into().ok()?), position };
        Some(((slot != 0 || position != 0).then_some(next), Answer::read(rest)?.0))
    }

    /// Returns the number a client gets, `None` if slot or position are beyond what fits it.
    pub(crate) fn number(self) -> Option<i64> {
        let is_valid = self.slot.0 < SLOT_COUNT && (0..POSITION_END).contains(&self.position);
        is_valid.then_some(self.position << SLOT_BITS | i64::from(self.slot.0))
    }
}

/// Reads a cursor: decimal digits of at most 64 bits.
pub(super) fn read_number(text: &[u8]) -> Option<u64> {
    if !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Bits of the engine's `time` in which a scan has its slot; the count stands above.
const SLOT_FIELD_BITS: u32 = 16;
const SLOT_BITS: u32 = SLOT_COUNT.trailing_zeros();
const SLOT_MASK: u64 = SLOT_COUNT as u64 - 1;
/// First position that a cursor does not hold.
const POSITION_END: i64 = 1 << (53 - SLOT_BITS);
const _: () = assert!(SLOT_COUNT.is_power_of_two(), "the slot has to fill its bits");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_come_back_as_they_went_out() {
        for slot in [0, 1, 16_383] {
            for position in [0, 1, POSITION_END - 1] {
                let cursor = ScanCursor { slot: Slot(slot), position };
                let number = cursor.number().unwrap();
                assert_eq!(ScanCursor::read(number.to_string().as_bytes()), Some(cursor));
            }
        }
        assert_eq!(ScanCursor { slot: Slot(0), position: 0 }.number(), Some(0));
        let last = ScanCursor { slot: Slot(16_383), position: POSITION_END - 1 };
        assert_eq!(last.number(), Some(9_007_199_254_740_991), "Number.MAX_SAFE_INTEGER");
    }

    #[test]
    fn places_beyond_the_number_have_none() {
        for (slot, position) in [(16_384, 0), (0, -1), (0, POSITION_END), (0, i64::MAX)] {
            assert_eq!(ScanCursor { slot: Slot(slot), position }.number(), None, "{slot} {position}");
        }
    }

    #[test]
    fn only_decimal_digits_are_a_cursor() {
        for text in ["", "-1", "+1", " 1", "1 ", "abc", "18446744073709551616", "1.0"] {
            assert_eq!(ScanCursor::read(text.as_bytes()), None, "{text:?}");
        }
        assert!(ScanCursor::read(b"18446744073709551615").is_some());
        assert_eq!(ScanCursor::read(b"007"), Some(ScanCursor { slot: Slot(7), position: 0 }));
    }
}
