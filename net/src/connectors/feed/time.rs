//! Recorded times: numbers in some unit, dates, or times of day.
//!
//! # Time and units
//! The result is nanoseconds. A date counts from the Unix epoch; without an offset, of its own or in the
//! name of its column, it is taken as UTC. A time of day counts from midnight, and a number from whatever the file counts from.

mod column;
mod notation;
mod scale;
mod zone;

use jiff::civil::Date;
use jiff::fmt::strtime::BrokenDownTime;

use super::DateOrder;
pub(super) use column::{TimeColumn, column_name, joined_names};
pub(super) use notation::Notation;
use scale::Scale;
use zone::Zone;

/// The unit of a time column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    /// A number of nanoseconds.
    Nanoseconds,
    /// A number of microseconds.
    Microseconds,
    /// A number of milliseconds.
    Milliseconds,
    /// A number of seconds.
    Seconds,
    /// A date with a time, or a number whose size tells its unit.
    Unknown,
}

impl TimeUnit {
    /// Returns the unit of this name: `ns`, `us`, `ms`, `s`.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "ns" => Some(Self::Nanoseconds),
            "us" => Some(Self::Microseconds),
            "ms" => Some(Self::Milliseconds),
            "s" | "sec" => Some(Self::Seconds),
            _ => None,
        }
    }

    /// Tells the unit from the name of a column, like `local_ns`, `videoTimeMs` or `Time [ms]`.
    #[must_use]
    pub fn of_column(name: &str) -> Self {
        Scale::of_column(name).and_then(|scale| Self::parse(scale.symbol)).unwrap_or(Self::Unknown)
    }

    /// Describes the expected format, for error messages.
    #[must_use]
    pub fn expected(self) -> &'static str {
        match self {
            Self::Nanoseconds => "a number of nanoseconds",
            Self::Microseconds => "a number of microseconds",
            Self::Milliseconds => "a number of milliseconds",
            Self::Seconds => "a number of seconds",
            Self::Unknown => "a number or a date like 2024-08-08 23:54:15",
        }
    }

    /// Parses a time as nanoseconds; `None` if it is invalid or overflows 64 bits.
    ///
    /// ```
    /// use quorate::feed::time::TimeUnit;
    /// assert_eq!(TimeUnit::Seconds.read(b"1.892339"), Some(1_892_339_000));
    /// assert_eq!(TimeUnit::Unknown.read(b"1970-01-02T00:00:00Z"), Some(86_400_000_000_000));
    /// ```
    #[must_use]
    pub fn read(self, text: &[u8]) -> Option<i64> {
        let text = std::str::from_utf8(text).ok()?.trim();
        let nanos = match self {
            Self::Nanoseconds => decimal(text, 0)?,
            Self::Microseconds => decimal(text, 3)?,
            Self::Milliseconds => decimal(text, 6)?,
            Self::Seconds => decimal(text, 9)?,
            Self::Unknown => {
                compact_date(text).or_else(|| Scale::by_size(text).read(text)).or_else(|| date(text, None))?
            }
        };
        i64::try_from(nanos).ok()
    }
}

/// Reads a decimal number times ten to the power of `exponent`, exactly; digits beyond that are cut.
fn decimal(text: &str, exponent: usize) -> Option<i128> {
    let (digits, sign) = text.strip_prefix('-').map_or((text, 1), |digits| (digits, -1));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let are_digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || whole.len() > DIGITS_MAX || !are_digits(whole) || !are_digits(fraction) {
        return None;
    }
    let scale = 10_i128.pow(u32::try_from(exponent).ok()?);
    let kept = &fraction[..fraction.len().min(exponent)];
    let padded = format!("{kept:0<exponent$}");
    let fraction = if exponent == 0 { 0 } else { padded.parse::<i128>().ok()? };
    Some(sign * (whole.parse::<i128>().ok()? * scale + fraction))
}

/// Reads a date with an optional time of day.
fn date(text: &str, order: Option<DateOrder>) -> Option<i128> {
    // Web pages and some locales write no-break spaces.
    let text = &text.replace(['\u{a0}', '\u{202f}'], " ");
    let ordered: &[&str] = match order {
        None => &["%d.%m.%Y"],
        Some(DateOrder::DayFirst) => {
            &["%d.%m.%Y", "%d/%m/%Y", "%d-%m-%Y", "%d.%m.%y", "%d/%m/%y", "%d-%m-%y", "%d-%b-%y"]
        }
        Some(DateOrder::MonthFirst) => &["%m.%d.%Y", "%m/%d/%Y", "%m-%d-%Y", "%m.%d.%y", "%m/%d/%y", "%m-%d-%y"],
    };
    DATE_FORMATS.iter().chain(ordered).find_map(|format| {
        let (parsed, len) = BrokenDownTime::parse_prefix(format, text).ok()?;
        // A two-digit year could be the day, so only an order admits it.
        let day = parsed.to_date().ok().filter(|day| day.year() >= 1000)?;
        let clock = match text.get(len..)? {
            "" => 0,
            rest => {
                clock_nanos(&rest.strip_prefix(['T', 't', 'D', ' ', ',', '-', '_'])?.trim_start().to_ascii_uppercase())?
            }
        };
        Some(day.duration_since(Date::constant(1970, 1, 1)).as_nanos() + clock)
    })
}

/// Reads a date without separators: `20240304`, `20240304093059`, `20240304T093059Z`, `20240304 093059123`, or FIX's
/// `20240304-09:30:59.000`. No Unix time of this century has as many digits as one of these.
fn compact_date(text: &str) -> Option<i128> {
    let (day, rest) = text.split_at_checked(8).filter(|(day, _)| day.bytes().all(|b| b.is_ascii_digit()))?;
    if !matches!(&day[..2], "19" | "20") {
        return None;
    }
    let clock = rest.strip_prefix(['T', 't', ' ', '-', '_']).unwrap_or(rest);
    let clock = match clock.bytes().take_while(u8::is_ascii_digit).count() {
        4 => format!(" {}:{}", &clock[..2], &clock[2..]),
        6 => format!(" {}:{}:{}", &clock[..2], &clock[2..4], &clock[4..]),
        9 | 12 | 15 => format!(" {}:{}:{}.{}", &clock[..2], &clock[2..4], &clock[4..6], &clock[6..]),
        _ => rest.to_owned(),
    };
    date(&format!("{}-{}-{}{clock}", &day[..4], &day[4..6], &day[6..]), None)
}

/// Reads `23:54`, with optional seconds, fraction, AM or PM, and zone. Returns nanoseconds since midnight UTC.
fn clock_nanos(text: &str) -> Option<i128> {
    let (clock, rest) = text.split_at(text.find(|c| !matches!(c, '0'..='9' | ':' | '.' | ',')).unwrap_or(text.len()));
    let mut parts = clock.splitn(3, ':');
    let (hours, minutes) = (i64::from(parts.next()?.parse::<u8>().ok()?), two_digits(parts.next()?)?);
    let seconds = decimal(&parts.next().unwrap_or("0").replace(',', "."), 9)?;
    let (hours, zone) = match rest.trim_start().split_at_checked(2) {
        Some(("AM", zone)) if hours <= 12 => (hours % 12, zone),
        Some(("PM", zone)) if hours <= 12 => (hours % 12 + 12, zone),
        _ => (hours, rest),
    };
    let offset = offset_seconds(zone.trim_start())?;
    // Second 60 is a leap second.
    let is_clock = hours < 24 && minutes < 60 && seconds < 61 * NANOS;
    is_clock.then(|| i128::from(hours * 3_600 + minutes * 60 - offset) * NANOS + seconds)
}

/// Reads `39:34:40`, with any number of hours and an optional fraction. Without seconds, the hours could be minutes.
fn elapsed_nanos(text: &str) -> Option<i128> {
    let (hours, rest) = text.split_once(':')?;
    let (minutes, seconds) = rest.split_once(':')?;
    let (hours, minutes) = (i64::from(hours.parse::<u32>().ok()?), two_digits(minutes)?);
    let seconds = decimal(&seconds.replace(',', "."), 9)?;
    (minutes < 60 && (0..60 * NANOS).contains(&seconds))
        .then(|| i128::from(hours * 3_600 + minutes * 60) * NANOS + seconds)
}

/// Reads `Z`, `UTC`, `GMT`, `+02`, `+0200`, `+02:00`, or an offset behind one of those names, like `GMT+0200` or `UTC+2`. Other
/// abbreviations are ambiguous, and are ignored behind an offset: `+0200 CEST`, `GMT+0200 (CEST)`, `+02:00[Europe/Paris]`.
fn offset_seconds(zone: &str) -> Option<i64> {
    if matches!(zone, "" | "Z" | "UTC" | "GMT") {
        return Some(0);
    }
    let named = zone.strip_prefix("UTC").or(zone.strip_prefix("GMT")).map(str::trim_start);
    let signed = named.unwrap_or(zone);
    let unsigned = signed.strip_prefix(['+', '-', '\u{2212}'])?;
    let (offset, name) = unsigned.split_at(unsigned.find([' ', '[']).unwrap_or(unsigned.len()));
    let is_word = |word: &[u8]| !word.is_empty() && word.iter().all(u8::is_ascii_alphabetic);
    // Two letters could be a misplaced AM or PM.
    let is_name = match name.trim_start().as_bytes() {
        [] | [b'(', .., b')'] | [b'[', .., b']'] => true,
        name => name.len() > 2 && name.split(|b| b"/_-".contains(b)).all(is_word),
    };
    let (hours, minutes) =
        offset.split_once(':').or(offset.split_at_checked(2).filter(|_| offset.len() > 2)).unwrap_or((offset, "00"));
    let hours =
        if named.is_some() && hours.len() == 1 { two_digits(&format!("0{hours}"))? } else { two_digits(hours)? };
    let minutes = two_digits(minutes)?;
    let seconds = hours * 3_600 + minutes * 60;
    (is_name && hours < 24 && minutes < 60).then_some(if signed.starts_with('+') { seconds } else { -seconds })
}

fn two_digits(text: &str) -> Option<i64> {
    (text.len() == 2 && text.bytes().all(|b| b.is_ascii_digit())).then(|| text.parse().ok())?
}

/// Spellings in which day and month cannot be confused.
const DATE_FORMATS: [&str; 13] = [
    "%Y-%m-%d",
    "%Y/%m/%d",
    "%Y.%m.%d",
    "%d %b %Y",
    "%d %B %Y",
    "%d-%b-%Y",
    "%b %d, %Y",
    "%B %d, %Y",
    "%a, %d %b %Y",
    "%a %d %b %Y",
    "%a %b %d %Y",
    "%b %d %Y",
    "%B %d %Y",
];

const NANOS: i128 = 1_000_000_000;

/// More digits than 64 bits ever hold.
const DIGITS_MAX: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_exactly_in_their_unit() {
        assert_eq!(TimeUnit::Nanoseconds.read(b"1723161254087891268"), Some(1_723_161_254_087_891_268));
        assert_eq!(TimeUnit::Milliseconds.read(b"1723161255343"), Some(1_723_161_255_343_000_000));
        assert_eq!(TimeUnit::Milliseconds.read(b"0.1234567"), Some(123_456));
        assert_eq!(TimeUnit::Seconds.read(b"-1.5"), Some(-1_500_000_000));
        for text in ["", "-", "x", "1e9", "1.2.3", " . ", "99999999999999999999", "9223372036854775808"] {
            assert_eq!(TimeUnit::Nanoseconds.read(text.as_bytes()), None, "{text}");
        }
        assert_eq!(TimeUnit::Seconds.read(b"9223372037"), None);
        assert_eq!(TimeUnit::Seconds.read(b"\xff"), None);
    }

    #[test]
    fn the_size_of_a_number_tells_its_unit() {
        for text in ["1723161254", "1723161254000", "1723161254000000", "1723161254000000000", "2024-08-08 23:54:14"] {
            assert_eq!(TimeUnit::Unknown.read(text.as_bytes()), Some(1_723_161_254_000_000_000), "{text}");
        }
        assert_eq!(TimeUnit::Unknown.read(b"184"), Some(184_000_000_000));
    }

    #[test]
    fn dates_are_read_with_and_without_a_zone() {
        let day = 86_400_000_000_000_i64;
        for (text, nanos) in [
            ("1970-01-01", 0),
            ("1969-12-31", -day),
            ("2000-03-01", 11_017 * day),
            ("2100-03-01", 47_541 * day),
            ("1970-01-01T01:00", 3_600_000_000_000),
            ("1970-01-01T02:00:00+02:00", 0),
            ("1970-01-01 01:00 +01:00 Europe/Paris", 0),
            ("1969-12-31 19:00 -05:00 America/New_York", 0),
            ("1969-12-31 19:00 -05:00 America/Port-au-Prince", 0),
            ("1970-01-01T00:00:00.5-00:30", 1_800_500_000_000),
        ] {
            assert_eq!(TimeUnit::Unknown.read(text.as_bytes()), Some(nanos), "{text}");
        }
        for text in
            ["2023-02-29", "2024-13-01", "2024-00-01", "24-01-01", "2024-01-01 24:00:00", "2024-01-01x", "2024-01-0é"]
        {
            assert_eq!(TimeUnit::Unknown.read(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn the_name_of_a_column_tells_its_unit() {
        assert_eq!(TimeUnit::of_column("local_ns"), TimeUnit::Nanoseconds);
        assert_eq!(TimeUnit::of_column("event_sec"), TimeUnit::Seconds);
        assert_eq!(TimeUnit::of_column("timestamp"), TimeUnit::Unknown);
    }
}
