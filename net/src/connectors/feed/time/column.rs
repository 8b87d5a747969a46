//! Reads the times of one column, row after row, and reports what it had to guess.

use std::fmt;
use std::ops::Range;

use quorate_engine::flat::FlatSet;

use super::{NANOS, Notation, Scale, TimeUnit, Zone, clock_nanos, compact_date, date, elapsed_nanos};
use crate::connectors::feed::DateOrder;
use crate::connectors::feed::error::{RowProblem, shown};

/// The column that `--time` names.
#[derive(Clone, Debug)]
pub(in crate::connectors::feed) struct TimeColumn {
    name: String,
    /// The unit that the user gave. Only numbers are accepted then.
    given: Option<Scale>,
    /// The unit in the column's name.
    named: Option<Scale>,
    date_order: Option<DateOrder>,
    zone: Zone,
    /// How the first time was read. Times of day turn out to be elapsed times at the first above 24 hours.
    first: Option<Form>,
    previous_ns: i128,
    reported: FlatSet<&'static str>,
    warnings: Vec<String>,
}

/// How a time was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Given(Scale),
    Named(Scale),
    Guessed(Scale),
    CompactDate,
    Date,
    TimeOfDay,
    /// Hours, minutes and seconds that do not start again at midnight.
    Elapsed,
}

impl TimeColumn {
    /// Takes `NAME` or `NAME:UNIT`.
    pub(in crate::connectors::feed) fn new(text: &str, date_order: Option<DateOrder>) -> Self {
        let (name, given) = split_unit(text);
        let (name, named) = (name.to_owned(), Scale::of_column(name));
        Self {
            zone: Zone::of_column(&name),
            name,
            given,
            named,
            date_order,
            first: None,
            previous_ns: 0,
            reported: FlatSet::new(),
            warnings: Vec::new(),
        }
    }

    /// Reads the time of the row on `line`.
    pub(in crate::connectors::feed) fn read(
        &mut self,
        text: &str,
        notation: Notation,
        line: u64,
    ) -> Result<i64, RowProblem> {
        let plain = notation.to_plain(text.trim());
        let (plain, spelling_doubt) = plain.as_ref().map_or((text.trim(), None), |(plain, doubt)| (plain, *doubt));
        let (form, time_ns) = self.parse(plain).ok_or_else(|| self.problem(text))?;
        for doubt in self.doubt(form, time_ns).into_iter().chain(spelling_doubt) {
            if self.reported.insert(doubt) {
                let (text, name) = (shown(text), shown(&self.name));
                self.warnings.push(format!("{line}: {text} in `{name}` was read as {form}, {doubt}"));
            }
        }
        if self.first.is_none() || (self.first, form) == (Some(Form::TimeOfDay), Form::Elapsed) {
            self.first = Some(form);
        }
        self.previous_ns = time_ns.into();
        Ok(time_ns)
    }

    /// Returns the warnings since the last call, each as `LINE: TEXT`. Each kind is given once.
    pub(in crate::connectors::feed) fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    pub(in crate::connectors::feed) fn name(&self) -> &str {
        &self.name
    }

    /// Describes how times are read, unless that depends on a first row that has not been read.
    pub(in crate::connectors::feed) fn form(&self) -> Option<String> {
        self.given.map(Form::Given).or(self.first).map(|form| form.to_string())
    }

    fn parse(&self, text: &str) -> Option<(Form, i64)> {
        let fit = |form, nanos: Option<i128>| Some((form, i64::try_from(nanos?).ok()?));
        if let Some(scale) = self.given {
            return fit(Form::Given(scale), scale.read(text));
        }
        let compact = || fit(Form::CompactDate, self.zone.read(text, compact_date));
        let by_size = Scale::by_size(text);
        let Some(guess_ns) = by_size.read(text) else {
            let elapsed = elapsed_nanos(text).filter(|nanos| *nanos >= DAY_NS || self.first == Some(Form::Elapsed));
            if elapsed == Some(DAY_NS) && self.first == Some(Form::TimeOfDay) {
                // Hourly records end each day with `24:00:00`.
                let zone_ns = self.zone.read("00:00", clock_nanos)?.rem_euclid(DAY_NS);
                let midnight_ns = self.previous_ns + (zone_ns - self.previous_ns).rem_euclid(DAY_NS);
                return fit(Form::TimeOfDay, Some(if midnight_ns == 0 { DAY_NS } else { midnight_ns }));
            }
            return fit(
                Form::Date,
                self.zone.read(text, |text| date(text, self.date_order).or_else(|| compact_date(text))),
            )
            .or_else(|| fit(Form::Elapsed, elapsed))
            .or_else(|| fit(Form::TimeOfDay, self.time_of_day(text)));
        };
        let named = || self.named.and_then(|scale| fit(Form::Named(scale), scale.read(text)));
        let guessed = || fit(Form::Guessed(by_size), Some(guess_ns));
        // The first row decides, or a counter would turn into a date as it passes 20240304.
        match self.first {
            Some(Form::Named(_)) => named(),
            Some(Form::CompactDate) => compact(),
            Some(Form::Guessed(_)) => guessed(),
            _ => named().or_else(compact).or_else(guessed),
        }
    }

    /// Returns nanoseconds since the midnight before the first row.
    fn time_of_day(&self, text: &str) -> Option<i128> {
        let time_ns = self.zone.read(&text.to_ascii_uppercase(), clock_nanos)?.rem_euclid(DAY_NS);
        let same_day = self.previous_ns - self.previous_ns.rem_euclid(DAY_NS) + time_ns;
        Some(match same_day - self.previous_ns {
            step if step < -DAY_NS / 2 => same_day + DAY_NS,
            // A late row from just before midnight.
            step if step > DAY_NS - LATE_NS_MAX && same_day >= DAY_NS => same_day - DAY_NS,
            _ => same_day,
        })
    }

    fn doubt(&self, form: Form, time_ns: i64) -> Option<&'static str> {
        let seconds = i128::from(time_ns) / NANOS;
        match (self.first, form) {
            (Some(Form::TimeOfDay), Form::Elapsed) if self.previous_ns <= DAY_NS => None,
            (Some(first), _) if first != form => {
                Some("unlike the first row; if the column has one unit, give it with --time COLUMN:UNIT")
            }
            (None, Form::Guessed(_)) if SPREADSHEET_DAYS.contains(&seconds) => {
                Some("but may be a spreadsheet date; export dates as text, or give the unit with --time COLUMN:UNIT")
            }
            (None, Form::Guessed(_)) if !UNIX_SECONDS.contains(&seconds) => {
                Some("which may be wrong; give the unit with --time COLUMN:UNIT (ns, us, ms, s, min, h or days)")
            }
            (None, Form::Date | Form::CompactDate) if self.zone == Zone::Ambiguous => Some(
                "in UTC unless it has an offset, because the zone in the name is ambiguous; \
                 put an offset into the name instead, like `Time GMT-05:00`",
            ),
            _ => None,
        }
    }

    fn problem(&self, text: &str) -> RowProblem {
        let (name, found) = (self.name.clone(), shown(text));
        let is_date = |order| date(text.trim(), Some(order)).is_some_and(|nanos| i64::try_from(nanos).is_ok());
        if self.given.is_none() && (is_date(DateOrder::DayFirst) || is_date(DateOrder::MonthFirst)) {
            return RowProblem::DateOrder { name, found };
        }
        let expected = match self.given.or(self.named) {
            _ if self.first == Some(Form::CompactDate) => {
                "a date like that of the first row (or set --time COLUMN:UNIT)"
            }
            Some(scale) => scale.description,
            None if Scale::by_size(text).read(text).is_some() => "a Unix time (or set --time COLUMN:UNIT)",
            None => TimeUnit::Unknown.expected(),
        };
        RowProblem::NotATime { name, expected, found }
    }
}

impl fmt::Display for Form {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Given(scale) => f.write_str(scale.description),
            Self::Named(scale) => write!(f, "{} (by the column's name)", scale.description),
            Self::Guessed(scale) => write!(f, "{} (by its size)", scale.description),
            Self::CompactDate => f.write_str("a date without separators"),
            Self::Date => f.write_str("a date"),
            Self::TimeOfDay => f.write_str("a time of day"),
            Self::Elapsed => f.write_str("an elapsed time"),
        }
    }
}

/// Returns the name in `NAME` or `NAME:UNIT`.
pub(in crate::connectors::feed) fn column_name(text: &str) -> &str {
    split_unit(text).0
}

/// Returns the two names in `DATE,TIME` or `DATE+TIME`. A column of that very name takes precedence.
pub(in crate::connectors::feed) fn joined_names(name: &str) -> Option<[&str; 2]> {
    name.split_once([',', '+']).map(|(date, time)| [date.trim(), time.trim()])
}

fn split_unit(text: &str) -> (&str, Option<Scale>) {
    let with_unit = text.rsplit_once(':').map(|(name, unit)| (name, Scale::parse(unit)));
    with_unit.filter(|(_, unit)| unit.is_some()).unwrap_or((text, None))
}

const DAY_NS: i128 = 86_400 * NANOS;
const LATE_NS_MAX: i128 = 3_600 * NANOS;
/// The years 2000 to 2049 as spreadsheet serial numbers.
const SPREADSHEET_DAYS: Range<i128> = 36_526..54_789;
/// The years 1990 to 2049. A number outside them probably counts from the start of its recording, in any unit.
const UNIX_SECONDS: Range<i128> = 631_152_000..2_524_608_000;
