//! Increments in decimal arithmetic, so that 1.1 + 2.2 is 3.3.
//!
//! # Bounds
//! A sum is exact if it and both operands fit 38 digits at a common scale. Otherwise it is the 64-bit binary sum.

use super::{Encoded, UNKNOWN, only_nested};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Module, Op};
use crate::machine::descriptor::{Descriptor, Keys, Run};
use crate::machine::keys::hash;
use crate::machine::keys::kv::{Kv, Moment};
use crate::machine::keys::strings::{self, FLOAT_TEXT_BYTES_MAX};

const INCREMENT: u8 = 0;

/// Makes an [`Op::IncrementFloat`] or [`Op::HashIncrementFloat`] use decimal arithmetic.
#[must_use]
pub fn exact(increment: &Command<'_>) -> Encoded {
    Encoded::around((Module::Decimal, INCREMENT), b"", increment)
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    (command.subcommand() == INCREMENT).then_some(&WRITE)
}

const WRITE: Descriptor = Descriptor {
    is_transactional: true,
    // That of the plain increment: a request may be sent before an upgrade is finalized and retried after it.
    request_digest: Some(|envelope| only_nested(envelope).map_or(0, |command| command.request_digest())),
    ..Descriptor::wrapper("", Keys::None, is_valid, Run::Write(apply))
};

fn is_valid(envelope: &Command<'_>) -> bool {
    let op = only_nested(envelope).map(|command| command.op);
    envelope.arguments().is_empty() && matches!(op, Some(Op::IncrementFloat | Op::HashIncrementFloat))
}

fn apply(kv: &mut Kv, _: (Slot, Moment), envelope: &Command<'_>, answer: &mut AnswerSink<'_>) {
    match only_nested(envelope) {
        Some(command) if command.op == Op::IncrementFloat => strings::increment_float(kv, &command, sum, answer),
        Some(command) => hash::increment_float(kv, &command, sum, answer),
        None => answer.error(UNKNOWN),
    }
}

/// See [`strings::ExactSum`].
fn sum(left: &[u8], right: &[u8]) -> Option<String> {
    let (left, right) = (parse(left)?, parse(right)?);
    let scale = left.1.max(right.1).max(0);
    let scaled = |(digits, own): (i128, i32)| match digits {
        0 => Some(0),
        _ => digits.checked_mul(10_i128.checked_pow(scale.abs_diff(own))?),
    };
    let sum = scaled(left)?.checked_add(scaled(right)?)?;
    let scale = usize::try_from(scale).ok().filter(|scale| scale + "-0.".len() <= FLOAT_TEXT_BYTES_MAX)?;
    let digits = format!("{:0width$}", sum.unsigned_abs(), width = scale + 1);
    let (whole, fraction) = digits.split_at(digits.len() - scale);
    let fraction = fraction.trim_end_matches('0');
    Some([if sum < 0 { "-" } else { "" }, whole, if fraction.is_empty() { "" } else { "." }, fraction].concat())
}

/// Reads a valid number as `(digits, scale)`; its value is `digits / 10^scale`.
fn parse(text: &[u8]) -> Option<(i128, i32)> {
    let text = core::str::from_utf8(text).ok()?;
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let fraction = fraction.trim_end_matches('0');
    let mut digits = whole.bytes().chain(fraction.bytes()).filter(u8::is_ascii_digit);
    let digits = digits.try_fold(0_i128, |sum, digit| sum.checked_mul(10)?.checked_add((digit - b'0').into()))?;
    let scale = i32::try_from(fraction.len()).ok()?.checked_sub(exponent.parse().ok()?)?;
    Some((if whole.starts_with('-') { -digits } else { digits }, scale))
}

#[cfg(test)]
mod tests {
    use super::sum;

    #[test]
    fn sums_are_exact_or_left_to_binary_arithmetic() {
        for (left, right, expected) in [
            ("1.1", "2.2", Some("3.3")),
            ("0.1", "0.2", Some("0.3")),
            ("1000", "1.8", Some("1001.8")),
            ("9007199254740992", "1", Some("9007199254740993")),
            ("5.0e3", "+2.0E+2", Some("5200")),
            ("-.5", "0.50", Some("0")),
            ("1.", "-1001e-3", Some("-0.001")),
            ("1e30", "1e-30", None),
            ("0", "1e-2000000000", None),
            ("0", "1e-99999999999", None),
        ] {
            assert_eq!(sum(left.as_bytes(), right.as_bytes()).as_deref(), expected, "{left} + {right}");
        }
    }
}
