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

/// Drops the fraction.
#[expect(clippy::cast_possible_truncation, reason = "that is the conversion")]
pub(super) fn truncate(number: f64) -> i64 {
    number as i64
}

/// Returns the integer that equals `number`.
pub(super) fn exact(number: f64) -> Option<i64> {
    Some(truncate(number)).filter(|&whole| whole != i64::MAX && whole as f64 == number)
}

/// Appends the shortest text that reads back as `number`.
pub(super) fn write_shortest(number: f64, out: &mut Vec<u8>) {
    let written = match exact(number) {
        Some(whole) => write!(out, "{whole}"),
        None if number.is_nan() => write!(out, "nan"),
        None if number.is_infinite() || (1e-5..1e17).contains(&number.abs()) => write!(out, "{number}"),
        None => {
            let text = format!("{number:e}");
            write!(out, "{}", if text.contains("e-") { text } else { text.replace('e', "e+") })
        }
    };
    written.expect("a vector takes any write");
}

/// Formats a finite number as C's `%.14g`.
pub(super) fn rounded(number: f64) -> String {
    const DIGITS: i32 = 14;
    if number.fract() == 0.0 && number.abs() < 1e14 {
        return number.to_string();
    }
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
