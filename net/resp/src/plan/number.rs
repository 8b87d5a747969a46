//! Parses numeric arguments and fencing tokens.

use quorate_client::wire::NUMBER_MAX;
use quorate_engine::ids::{EntryId, Epoch, LogIndex};
use quorate_engine::machine::strings::parse_integer;

use super::PlanError;

/// Reads the token of a lease: `EPOCH-INDEX`.
pub fn token(text: &[u8]) -> Result<EntryId, PlanError> {
    let number = |text: &str| if text.starts_with('+') { None } else { text.parse::<u64>().ok() };
    let parts = std::str::from_utf8(text).ok().and_then(|text| text.split_once('-'));
    let token = parts.and_then(|(epoch, index)| Some((number(epoch)?, number(index)?)));
    // The wire format rejects larger numbers.
    let token = token.filter(|(epoch, index)| *epoch.max(index) <= NUMBER_MAX);
    let (epoch, index) = token.ok_or(PlanError::Token)?;
    Ok(EntryId { epoch: Epoch(epoch), index: LogIndex(index) })
}

/// Reads a 64-bit number as Redis does: decimal, no spaces, no leading zeros or plus sign.
pub(super) fn integer(text: &[u8]) -> Result<i64, PlanError> {
    parse_integer(text).ok_or(PlanError::NotInteger)
}

/// Checks the text of an increment, so that an obviously wrong one does not go through the log. `not_finite` is what an
/// infinite one is answered with.
///
/// The engine reads the number again; what it calls a number is a subset of this.
pub(super) fn check_float(text: &[u8], not_finite: PlanError) -> Result<(), PlanError> {
    let number: f64 = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(PlanError::NotFloat)?;
    if number.is_nan() {
        return Err(PlanError::NotFloat);
    }
    if number.is_infinite() { Err(not_finite) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increments_are_finite_decimals() {
        let check = |text: &str| check_float(text.as_bytes(), PlanError::NotFinite);
        for text in ["0.1", "-3", "3.0e3", "5.", ".5"] {
            assert_eq!(check(text), Ok(()), "{text}");
        }
        for text in ["", " 1", "1 ", "nan", "abc", "1,5"] {
            assert_eq!(check(text), Err(PlanError::NotFloat), "{text:?}");
        }
        for text in ["inf", "-Infinity", "1e999"] {
            assert_eq!(check(text), Err(PlanError::NotFinite), "{text}");
        }
    }
}
