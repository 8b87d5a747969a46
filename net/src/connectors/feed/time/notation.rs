//! Rewrites numbers with a decimal comma or an exponent as plain decimals, digit for digit.

use super::decimal;

/// Which decimal marks a file may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::connectors::feed) enum Notation {
    Point,
    /// As in semicolon-separated files.
    PointOrComma,
}

impl Notation {
    /// Returns the plain number and any doubt about it; `None` if `text` is no number, or needs no attention.
    pub(super) fn to_plain(self, text: &str) -> Option<(String, Option<&'static str>)> {
        let text = match self {
            Self::Point => text.contains(['e', 'E']).then(|| text.to_owned())?,
            Self::PointOrComma => text.replace(',', "."),
        };
        let (mantissa, exponent) =
            text.split_once(['e', 'E']).map_or((&*text, None), |(left, right)| (left, Some(right)));
        decimal(mantissa, 0)?;
        let (sign, unsigned) = mantissa.split_at(usize::from(mantissa.starts_with('-')));
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let Some(exponent) = exponent else {
            let may_be_grouped = whole.len() <= 3 && !whole.starts_with('0') && fraction.len() == 3;
            return Some((text, may_be_grouped.then_some("with a decimal mark; if it separates thousands, remove it")));
        };
        let digits = format!("{whole}{fraction}");
        let point = whole.len().cast_signed() + isize::from(exponent.parse::<i8>().ok()?);
        let places = point.unsigned_abs();
        let plain = if point > 0 {
            let padded = format!("{digits:0<places$}");
            format!("{sign}{}.{}", &padded[..places], &padded[places..])
        } else {
            format!("{sign}0.{}{digits}", "0".repeat(places))
        };
        let may_be_rounded = point > digits.len().cast_signed();
        Some((plain, may_be_rounded.then_some("but may have been rounded; export the column with all its digits")))
    }
}
