//! Converts Lua's numbers as Redis does.

use std::io::Write;

use mlua::Value;

pub(super) fn of(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Drops the fraction. As on x86-64, a number that does not fit becomes the least integer.
#[expect(clippy::cast_possible_truncation, reason = "that is the conversion")]
pub(super) fn truncate(number: f64) -> i64 {
    if number < -(i64::MIN as f64) { number as i64 } else { i64::MIN }
}

/// Returns the integer that equals `number`.
pub(super) fn exact(number: f64) -> Option<i64> {
    Some(truncate(number)).filter(|&whole| whole as f64 == number)
}

/// Appends the shortest text that reads back as `number`, with an exponent where Valkey has one.
pub(super) fn write_shortest(number: f64, out: &mut Vec<u8>) {
    let written = match exact(number).filter(|whole| whole.unsigned_abs() <= 1 << 62) {
        Some(whole) => write!(out, "{whole}"),
        None if number.is_nan() => write!(out, "{}nan", if number.is_sign_negative() { "-" } else { "" }),
        None if number.is_infinite() => write!(out, "{number}"),
        None => {
            let scientific = format!("{number:e}");
            let (mantissa, exponent) = scientific.split_once('e').expect("the number is finite");
            let exponent: i32 = exponent.parse().expect("an exponent is a small integer");
            // The power of ten of the last digit.
            let last = mantissa.bytes().filter(u8::is_ascii_digit).fold(exponent + 1, |power, _| power - 1);
            let is_plain = (-6..8).contains(&last) || (last < 0 && exponent.abs() < 4);
            if is_plain { write!(out, "{number}") } else { write!(out, "{mantissa}e{exponent:+}") }
        }
    };
    written.expect("a vector takes any write");
}

/// Appends a finite number as C's `%.14g`.
pub(super) fn write_rounded(number: f64, out: &mut Vec<u8>) {
    let (start, is_plain) = (out.len(), (1e-4..1e14).contains(&number.abs()) || number == 0.0);
    if is_plain {
        match exact(number).filter(|whole| *whole != 0) {
            Some(whole) => write!(out, "{whole}"),
            None => write!(out, "{number}"),
        }
        .expect("a vector takes any write");
    }
    // The shortest text is much quicker to find, and it is the same unless it has more digits.
    if !is_plain || out[start..].iter().filter(|byte| byte.is_ascii_digit()).count() > 14 {
        out.truncate(start);
        out.extend_from_slice(rounded(number).as_bytes());
    }
}

fn rounded(number: f64) -> String {
    const DIGITS: i32 = 14;
    let trim = |text: &str| {
        if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }.to_owned()
    };
    let scientific = format!("{number:.13e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("the number is finite");
    match exponent.parse().expect("an exponent is a small integer") {
        exponent @ -4..DIGITS => trim(&format!("{number:.*}", exponent.abs_diff(DIGITS - 1) as usize)),
        exponent => format!("{}e{exponent:+03}", trim(mantissa)),
    }
}
