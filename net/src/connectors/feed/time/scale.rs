//! The unit of a numeric time, and how a column's name or a number's size shows it.

use super::decimal;

/// A unit of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scale {
    /// As written in `--time COLUMN:UNIT`.
    pub(super) symbol: &'static str,
    /// Such as "a number of seconds".
    pub(super) description: &'static str,
    /// The unit has `factor` times ten to the power of `exponent` nanoseconds.
    factor: u32,
    exponent: usize,
}

impl Scale {
    const NS: Self = Self { symbol: "ns", description: "a number of nanoseconds", factor: 1, exponent: 0 };
    const US: Self = Self { symbol: "us", description: "a number of microseconds", factor: 1, exponent: 3 };
    const MS: Self = Self { symbol: "ms", description: "a number of milliseconds", factor: 1, exponent: 6 };
    const S: Self = Self { symbol: "s", description: "a number of seconds", factor: 1, exponent: 9 };

    /// Looks up a unit in lower case.
    pub(super) fn parse(word: &str) -> Option<Self> {
        let seconds = |symbol, description, factor| Self { symbol, description, factor, ..Self::S };
        Some(match word {
            "ns" | "nsec" | "nsecs" | "nano" | "nanos" | "nanosec" | "nanosecond" | "nanoseconds" => Self::NS,
            // The micro sign and the Greek letter.
            "\u{b5}s" | "\u{3bc}s" => Self::US,
            "us" | "usec" | "usecs" | "micro" | "micros" | "microsec" | "microsecond" | "microseconds" => Self::US,
            "ms" | "msec" | "msecs" | "milli" | "millis" | "millisec" | "millisecond" | "milliseconds" => Self::MS,
            "s" | "sec" | "secs" | "second" | "seconds" => Self::S,
            "min" | "mins" | "minute" | "minutes" => seconds("min", "a number of minutes", 60),
            "h" | "hr" | "hrs" | "hour" | "hours" => seconds("h", "a number of hours", 3_600),
            "days" => seconds("days", "a number of days", 86_400),
            _ => return None,
        })
    }

    /// Finds the unit at the end of a name (`videoTimeMs`, `Time [ms]`), or before "of" or "since" (`ms_of_day`).
    pub(super) fn of_column(name: &str) -> Option<Self> {
        let words = words(name);
        let is_link = |word: &String| ["of", "since", "from", "after"].contains(&word.as_str());
        let at_end = |words: &[String]| {
            let last = words.last()?;
            // "milliSeconds" is two words.
            let joined = words.last_chunk::<2>().and_then(|pair| Self::parse(&pair.concat()));
            let glued = ["timestamp", "time"].iter().find_map(|stem| last.strip_prefix(stem));
            joined.or_else(|| Self::parse(glued.filter(|unit| unit.len() > 1).unwrap_or(last)))
        };
        words.iter().position(is_link).and_then(|link| at_end(&words[..link])).or_else(|| at_end(&words))
    }

    /// Takes a number for a Unix time from 1973 on if it can be one, else for seconds.
    pub(super) fn by_size(text: &str) -> Self {
        match text.trim_start_matches('-').split('.').next().unwrap_or_default().len() {
            18.. => Self::NS,
            15..=17 => Self::US,
            12..=14 => Self::MS,
            _ => Self::S,
        }
    }

    /// Reads a number of this unit as nanoseconds.
    pub(super) fn read(self, text: &str) -> Option<i128> {
        Some(decimal(text, self.exponent)? * i128::from(self.factor))
    }
}

/// Splits a name at punctuation and at the humps of camel case, into lower-case words.
fn words(name: &str) -> Vec<String> {
    let (mut spaced, mut previous) = (String::new(), ' ');
    for letter in name.chars() {
        if letter.is_uppercase() && previous.is_lowercase() {
            spaced.push(' ');
        }
        spaced.push(if letter.is_alphanumeric() { letter } else { ' ' });
        previous = letter;
    }
    spaced.split_whitespace().map(str::to_lowercase).collect()
}
