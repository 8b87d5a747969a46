//! Commands on strings and counters.

use super::kv::{Item, Kv, Moment, NewText, OwnedValue, Value, deadline_after};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, items};

/// Largest string the state machine makes, in bytes: the same on every replica, whatever limits a node is configured
/// with. Leaders refuse earlier.
pub const STRING_BYTES_MAX: usize = 64 << 20;

pub(in crate::machine) const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
pub(in crate::machine) const NOT_INTEGER: &str = "ERR value is not an integer or out of range";
pub(in crate::machine) const NOT_FLOAT: &str = "ERR value is not a valid float";
pub(in crate::machine) const OVERFLOW: &str = "ERR increment or decrement would overflow";
pub(in crate::machine) const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";
/// Longest text of an integer, in bytes.
pub(in crate::machine) const INTEGER_TEXT_BYTES_MAX: usize = 20;
/// Longest text that [`float_text`] writes, in bytes: sign, `0.`, 307 zeros and 17 digits.
pub(in crate::machine) const FLOAT_TEXT_BYTES_MAX: usize = 327;

pub(super) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (64 MiB)";

/// Calls `use_text` with the decimal text of `number`, without allocating.
pub(in crate::machine) fn with_decimal<R>(number: i64, use_text: impl FnOnce(&[u8]) -> R) -> R {
    use_text(write_decimal(number, &mut [0; INTEGER_TEXT_BYTES_MAX]))
}

/// Writes the text of an integer at the end of `buffer`. Returning it by value would wait for the stores of its digits.
#[inline]
fn write_decimal(number: i64, buffer: &mut [u8; INTEGER_TEXT_BYTES_MAX]) -> &[u8] {
    buffer.fill(b'-');
    let (mut rest, mut start) = (number.unsigned_abs(), INTEGER_TEXT_BYTES_MAX);
    loop {
        start -= 1;
        buffer[start] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            return &buffer[start - usize::from(number < 0)..];
        }
    }
}

/// Reads a number as Redis does: decimal, no spaces, no leading zeros or plus sign.
#[inline]
#[must_use]
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    // Any 19 digits fit a `u64`.
    if digits.len() > 19 || !(matches!(digits, [b'1'..=b'9', ..]) || text == b"0") {
        return None;
    }
    let push = |sum: u64, digit: &u8| digit.is_ascii_digit().then(|| 10 * sum + u64::from(digit - b'0'));
    let magnitude = digits.iter().try_fold(0, push)?;
    if digits.len() < text.len() { 0_i64.checked_sub_unsigned(magnitude) } else { magnitude.try_into().ok() }
}

/// Reads a finite decimal number.
pub(in crate::machine) fn parse_float(text: &[u8]) -> Option<f64> {
    let text = core::str::from_utf8(text).ok()?;
    let is_plain = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E'));
    text.parse::<f64>().ok().filter(|number| is_plain && number.is_finite())
}

/// Writes a finite number in the shortest form that reads back the same, never with an exponent.
///
/// The sum of two 64-bit numbers and its shortest decimal form are the same on every machine (IEEE 754), which is why
/// this is not done with the 80-bit numbers that some stores use.
pub(in crate::machine) fn float_text(number: f64) -> String {
    format!("{number}")
}

/// Returns the string in an item: `Ok(None)` if there is no item, `Err` if it holds something else.
#[inline]
pub(in crate::machine) fn text_of(item: Option<&Item>) -> Result<Option<&[u8]>, ()> {
    match item.map(Item::value) {
        None => Ok(None),
        Some(Value::Text(text)) => Ok(Some(text)),
        Some(Value::Hash(_) | Value::Collection(_)) => Err(()),
    }
}

fn answer_text(item: Option<&Item>, answer: &mut AnswerSink<'_>) {
    match text_of(item) {
        Ok(Some(text)) => answer.bulk(text),
        Ok(None) => answer.nil(),
        Err(()) => answer.error(WRONG_TYPE),
    }
}

pub(in crate::machine) fn get(kv: &Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    answer_text(kv.item(command.key), answer);
}

/// As [`get`], for a key in `slot`.
#[inline]
pub(in crate::machine) fn get_in(kv: &Kv, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    answer_text(kv.item_in(slot, command.key), answer);
}

pub(in crate::machine) fn get_many(kv: &Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    answer_texts(command, |key| kv.item(key), answer);
}

/// As [`get_many`], for keys in `slot`.
#[inline]
pub(in crate::machine) fn get_many_in(kv: &Kv, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    kv.table(slot).prefetch_keys(items(command.value));
    answer_texts(command, |key| kv.item_in(slot, key), answer);
}

#[inline]
fn answer_texts<'a>(command: &Command<'_>, find: impl Fn(&[u8]) -> Option<&'a Item>, answer: &mut AnswerSink<'_>) {
    answer.array(items(command.value).count());
    for key in items(command.value) {
        // As in Redis, a key of another type is no error here.
        match text_of(find(key)) {
            Ok(Some(text)) => answer.bulk(text),
            Ok(None) | Err(()) => answer.nil(),
        }
    }
}

pub(in crate::machine) fn length(kv: &Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    match text_of(kv.item(command.key)) {
        Ok(text) => answer.count(text.map_or(0, <[u8]>::len)),
        Err(()) => answer.error(WRONG_TYPE),
    }
}

pub(in crate::machine) fn get_range(kv: &Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    match text_of(kv.item(command.key)) {
        Ok(text) => {
            let text = text.unwrap_or_default();
            let len = i64::try_from(text.len()).unwrap_or(i64::MAX);
            let from_end = |at: i64| if at < 0 { (len.saturating_add(at)).max(0) } else { at };
            let (first, last) = (from_end(command.number), from_end(command.time).min(len - 1));
            // Both negative and in the wrong order is empty even where both are cut to 0.
            let is_empty = first > last || (command.number < 0 && command.time < 0 && command.number > command.time);
            let range = usize::try_from(first).unwrap_or(0)..usize::try_from(last + 1).unwrap_or(0);
            answer.bulk(if is_empty { &[] } else { &text[range] });
        }
        Err(()) => answer.error(WRONG_TYPE),
    }
}

/// A `SET` without options needs no look at what is there.
#[inline(never)]
pub(in crate::machine) fn set_plain(kv: &mut Kv, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    kv.put_text_in(slot, command.key, command.value, None);
    answer.ok();
}

pub(in crate::machine) fn set(
    kv: &mut Kv,
    slot: Slot,
    moment: Moment,
    command: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) {
    let (has_ttl, mut is_over) = (command.flags.has(Flags::TTL), false);
    kv.update_text(slot, command.key, |item| {
        if !answer_set(item, command.flags, answer) {
            return None;
        }
        let deadline = if has_ttl {
            Some(deadline_after(moment, command.time))
        } else {
            item.filter(|_| command.flags.has(Flags::KEEP_TTL)).and_then(Item::deadline)
        };
        is_over = deadline.is_some_and(|deadline| deadline <= moment.time);
        (!is_over).then_some(NewText { text: command.value, deadline, name: has_ttl.then_some(command.number) })
    });
    if is_over {
        kv.remove(command.key);
    }
}

/// Answers a `SET` of a key that holds `item`, and returns whether it takes effect.
fn answer_set(item: Option<&Item>, flags: Flags, answer: &mut AnswerSink<'_>) -> bool {
    let is_refused = flags.has(if item.is_some() { Flags::IF_ABSENT } else { Flags::IF_PRESENT });
    if flags.has(Flags::GET) {
        answer_text(item, answer);
        return !is_refused && text_of(item).is_ok();
    }
    if is_refused {
        answer.nil();
    } else {
        answer.ok();
    }
    !is_refused
}

pub(in crate::machine) fn set_many(kv: &mut Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let mut list = items(command.value);
    while let (Some(key), Some(value)) = (list.next(), list.next()) {
        kv.put_text(key, value, None);
    }
    answer.ok();
}

/// A string that grows in place has at most this fraction of its length as spare capacity.
const SPARE: usize = 8;
/// A shorter string is copied into its item anyway.
const FITTED_BYTES_MIN: usize = 2048;

/// Replaces the string of `key` by what `change` makes of it (from an empty one if there is none), keeping the deadline.
/// Answers the new length.
pub(super) fn change_text(kv: &mut Kv, key: &[u8], answer: &mut AnswerSink<'_>, change: impl FnOnce(&mut Vec<u8>)) {
    let apply = |value: &mut OwnedValue| {
        let OwnedValue::Text(text) = value else { unreachable!("the type is checked below") };
        change(text);
        // Only the length is counted, and a vector grows by doubling.
        if text.capacity() > text.len() + text.len() / SPARE && text.len() > FITTED_BYTES_MIN {
            let mut fitted = Vec::with_capacity(text.len() + text.len() / (2 * SPARE));
            fitted.extend_from_slice(text);
            *text = fitted;
        }
        text.len()
    };
    match text_of(kv.item(key)) {
        Ok(Some(_)) => answer.count(kv.edit(key, apply)),
        Ok(None) => {
            let mut value = OwnedValue::Text(Vec::new());
            answer.count(apply(&mut value));
            kv.insert(key, value);
        }
        Err(()) => answer.error(WRONG_TYPE),
    }
}

pub(in crate::machine) fn append(kv: &mut Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let len = text_len(kv, command.key) + command.value.len();
    // The entry carries the leader's limit. Replicas would diverge if each used its own configuration.
    if let Ok(max @ 1..) = usize::try_from(command.number)
        && len > max
    {
        return answer.error(&format!("ERR value of {len} bytes is larger than the limit of {max} (limits.value_max)"));
    }
    if len > STRING_BYTES_MAX {
        return answer.error(TOO_LONG);
    }
    change_text(kv, command.key, answer, |text| text.extend_from_slice(command.value));
}

pub(in crate::machine) fn set_range(kv: &mut Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Ok(offset) = usize::try_from(command.number) else { return answer.error("ERR offset is out of range") };
    let Some(end) = range_end(command) else { return length(kv, command, answer) };
    if end > STRING_BYTES_MAX {
        return answer.error(TOO_LONG);
    }
    change_text(kv, command.key, answer, |text| {
        if text.len() < end {
            text.resize(end, 0);
        }
        text[offset..end].copy_from_slice(command.value);
    });
}

fn text_len(kv: &Kv, key: &[u8]) -> usize {
    text_of(kv.item(key)).ok().flatten().map_or(0, <[u8]>::len)
}

#[inline(never)]
pub(in crate::machine) fn increment(kv: &mut Kv, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let mut digits = [0; INTEGER_TEXT_BYTES_MAX];
    kv.update_text(slot, command.key, |item| {
        let sum = text_of(item).map_err(|()| WRONG_TYPE).and_then(|text| {
            let before = text.map_or(Some(0), parse_integer).ok_or(NOT_INTEGER)?;
            before.checked_add(command.number).ok_or(OVERFLOW)
        });
        let sum = sum.inspect_err(|text| answer.error(text)).ok()?;
        answer.int(sum);
        Some(NewText { text: write_decimal(sum, &mut digits), deadline: item.and_then(Item::deadline), name: None })
    });
}

/// Adds the texts of two valid numbers exactly; `None` leaves the sum to 64-bit binary arithmetic.
pub(in crate::machine) type ExactSum = fn(&[u8], &[u8]) -> Option<String>;

pub(in crate::machine) fn increment_float(
    kv: &mut Kv,
    command: &Command<'_>,
    exact: ExactSum,
    answer: &mut AnswerSink<'_>,
) {
    let Some(delta) = parse_float(command.value) else { return answer.error(NOT_FLOAT) };
    let sum = text_of(kv.item(command.key)).map_err(|()| WRONG_TYPE).and_then(|text| {
        let before = text.unwrap_or(b"0");
        let sum = parse_float(before).ok_or(NOT_FLOAT)? + delta;
        sum.is_finite().then(|| exact(before, command.value).unwrap_or_else(|| float_text(sum))).ok_or(NOT_FINITE)
    });
    let text = match sum {
        Ok(text) => text,
        Err(text) => return answer.error(text),
    };
    let deadline = kv.item(command.key).and_then(Item::deadline);
    kv.put_text(command.key, text.as_bytes(), deadline);
    answer.bulk(text.as_bytes());
}

pub(in crate::machine) fn get_delete(kv: &mut Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let item = kv.item(command.key);
    let is_string = text_of(item).is_ok();
    answer_text(item, answer);
    if is_string {
        kv.remove(command.key);
    }
}

pub(in crate::machine) fn get_expire(kv: &mut Kv, moment: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let item = kv.item(command.key);
    let is_string = matches!(text_of(item), Ok(Some(_)));
    answer_text(item, answer);
    if is_string && command.flags.has(Flags::TTL) {
        kv.put_or_end(moment, command, deadline_after(moment, command.time));
    } else if is_string {
        kv.put_deadline(command.key, None);
    }
}

/// Returns how long a string is at least after a [`Op::SetRange`]; `None` if that writes nothing.
pub(crate) fn range_end(command: &Command<'_>) -> Option<usize> {
    let offset = usize::try_from(command.number).ok()?;
    (!command.value.is_empty()).then_some(offset.saturating_add(command.value.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_and_written_in_canonical_form_only() {
        let powers = (0..19).map(|exponent| 10_i64.pow(exponent));
        for number in powers.flat_map(|power| [power, power - 1, -power, 1 - power]).chain([i64::MAX, i64::MIN]) {
            let text = number.to_string();
            assert_eq!(parse_integer(text.as_bytes()), Some(number));
            with_decimal(number, |written| assert_eq!(written, text.as_bytes()));
        }
        let beyond = ["9223372036854775808", "-9223372036854775809", "9999999999999999999", "99999999999999999999"];
        for text in ["", "-", "-0", "+1", "01", "-01", "--1", " 1", "1 ", "1.0"].into_iter().chain(beyond) {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn floats_are_finite_decimals() {
        assert_eq!(parse_float(b"3.0e3"), Some(3000.0));
        for text in ["", "inf", "nan", "1 ", "0x10", "1e999"] {
            assert_eq!(parse_float(text.as_bytes()), None, "{text:?}");
        }
        assert_eq!(float_text(10.5 + 0.1), "10.6");
        assert_eq!(float_text(5000.0 + 200.0), "5200");
    }
}
