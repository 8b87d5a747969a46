//! The name of a list element: a path of numbers, like that of a section in a book.
//!
//! A push takes the next whole number at its end. An insertion takes a path between those of its neighbours, so no other element
//! is renamed, and a removal leaves a gap. The order of the encodings is that of the paths.

/// The distance between the numbers of a new level: room for 16 insertions in the same gap.
const STEP: i64 = 1 << 16;
/// With a deeper path, the elements under its first number are spaced anew.
const DEPTH_MAX: usize = 5;
pub(super) const NUMBER_BYTES_MAX: usize = 9;
/// The marker in the first byte and the bits of each short form. A negative number is the complement of its complement's form.
const FORMS: [(u8, u32); 4] = [(0x80, 6), (0xC0, 13), (0xE0, 20), (0xF0, 27)];
const LONG_FORM: u8 = 0xF8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Position(Vec<i64>);

impl Position {
    pub(super) fn decode(mut name: &[u8]) -> Self {
        Self(core::iter::from_fn(|| take_number(&mut name)).collect())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut name = Vec::new();
        self.0.iter().for_each(|number| name.extend_from_slice(encode_number(*number, &mut [0; NUMBER_BYTES_MAX])));
        name
    }

    pub(super) fn between(before: Option<Self>, after: Option<Self>) -> Self {
        let (Some(Self(before)), Some(Self(after))) = (&before, &after) else {
            let outward = |Self(path): Self, step| path.first().map_or(0, |number| number.wrapping_add(step));
            return Self(vec![before.map(|it| outward(it, 1)).or(after.map(|it| outward(it, -1))).unwrap_or(0)]);
        };
        let common = before.iter().zip(after).take_while(|(one, other)| one == other).count();
        let (kept, last) = match (before.get(common), after.get(common)) {
            (Some(low), Some(high)) if low.abs_diff(*high) > 1 => (common, low.midpoint(*high)),
            (Some(_), _) => (common + 1, before.get(common + 1).map_or(0, |number| number.saturating_add(STEP))),
            (None, high) => (common, high.map_or(0, |number| number.saturating_sub(STEP))),
        };
        Self([&before[..kept], &[last]].concat())
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.0.len() > DEPTH_MAX
    }

    pub(super) fn root(&self) -> Self {
        Self(self.0[..1].to_vec())
    }

    /// Iterates over the positions one level below this one.
    pub(super) fn spaced(self) -> impl Iterator<Item = Self> {
        (0..).map(move |number| Self([&self.0[..], &[number * STEP]].concat()))
    }
}

pub(super) fn first_number(mut name: &[u8]) -> i64 {
    take_number(&mut name).unwrap_or(0)
}

/// Returns the end of `buffer`, to which it has written the number.
pub(super) fn encode_number(number: i64, buffer: &mut [u8; NUMBER_BYTES_MAX]) -> &[u8] {
    let (magnitude, sign) = if number < 0 { (!number, u8::MAX) } else { (number, 0) };
    let (marker, start) = match FORMS.iter().position(|(_, bits)| magnitude >> bits == 0) {
        Some(form) => (FORMS[form].0, NUMBER_BYTES_MAX - 1 - form),
        None => (LONG_FORM, 0),
    };
    buffer[0] = sign;
    buffer[1..].copy_from_slice(&number.to_be_bytes());
    // The magnitude has none of the marker's bits.
    buffer[start] ^= marker;
    &buffer[start..]
}

fn take_number(name: &mut &[u8]) -> Option<i64> {
    let sign = if *name.first()? < FORMS[0].0 { u8::MAX } else { 0 };
    let marker = name.split_off_first()? ^ sign;
    let (high, len) = match FORMS.iter().rposition(|(form, _)| marker >= *form).filter(|_| marker < LONG_FORM) {
        Some(form) => (marker - FORMS[form].0, form),
        None => (0, size_of::<i64>()),
    };
    let magnitude = name.split_off(..len)?.iter().fold(i64::from(high), |sum, byte| sum << 8 | i64::from(byte ^ sign));
    Some(if sign == 0 { magnitude } else { !magnitude })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_takes_its_shortest_form() {
        let encoded = |number: i64| Position(vec![number]).encode();
        assert_eq!([0, 63, -1].map(encoded), [[0x80], [0xBF], [0x7F]]);
        assert_eq!([64, -65].map(encoded), [[0xC0, 0x40], [0x3F, 0xBF]]);
        assert_eq!(encoded(1 << 27), [0xF8, 0, 0, 0, 0, 8, 0, 0, 0]);
        assert_eq!(encoded(i64::MIN), [0x07, 0x80, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn encodings_have_the_order_of_their_numbers() {
        let mut numbers: Vec<i64> =
            (0..63).flat_map(|bit| [(1 << bit) - 1, 1 << bit]).flat_map(|it| [it, !it]).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let names: Vec<_> = numbers.iter().map(|number| Position(vec![*number, 7]).encode()).collect();
        assert!(names.is_sorted_by(|one, other| one < other));
        assert!(names.iter().zip(numbers).all(|(name, number)| Position::decode(name).0 == [number, 7]));
    }
}
