//! The time zone in the name of a column, as in `Date Time, GMT-04:00` and `Time (UTC+2)`.

use super::offset_seconds;

/// What the name of a column says about times that have no offset of their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Zone {
    Utc,
    /// As it would be written behind a time.
    Offset(String),
    /// An abbreviation, which may mean several offsets.
    Ambiguous,
}

impl Zone {
    pub(super) fn of_column(name: &str) -> Self {
        let name = name.to_uppercase();
        let offset = name.match_indices("GMT").chain(name.match_indices("UTC")).find_map(|(at, word)| {
            let is_part = |c: &char| c.is_ascii_digit() || "+-\u{2212}:".contains(*c);
            let offset: String = name[at + word.len()..].chars().filter(|c| *c != ' ').take_while(is_part).collect();
            Some(format!("GMT{offset}")).filter(|zone| offset_seconds(zone).is_some_and(|seconds| seconds != 0))
        });
        let has_abbreviation = || name.split(|c: char| !c.is_alphabetic()).any(|word| ABBREVIATIONS.contains(&word));
        offset.map_or_else(|| if has_abbreviation() { Self::Ambiguous } else { Self::Utc }, Self::Offset)
    }

    /// Reads `text` in this zone, unless it has an offset. A date alone stands for its midnight.
    pub(super) fn read(&self, text: &str, read: impl Fn(&str) -> Option<i128>) -> Option<i128> {
        let plain = read(text)?;
        let Self::Offset(zone) = self else { return Some(plain) };
        read(&format!("{text} {zone}")).or_else(|| read(&format!("{text} 00:00 {zone}"))).or(Some(plain))
    }
}

const ABBREVIATIONS: [&str; 18] = [
    "AEDT", "AEST", "BST", "CDT", "CEST", "CET", "CST", "EDT", "EEST", "EET", "EST", "HKT", "IST", "JST", "MDT", "MST",
    "PDT", "PST",
];
