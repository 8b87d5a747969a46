//! Replay flags shared by all subcommands that take a file.

use std::path::Path;

use clap::{Args, ValueEnum};
use thiserror::Error;

use crate::cli::terminal::{Paint, Stream, Tone};
use crate::cli::{Exit, Failure};
use crate::connectors::feed::{
    CommandTemplate, DateOrder, Dialect, Encoding, FeedError, Format, Options, Reader, Speed, WriteText,
};

/// How a file is replayed. Without any of these a known recording is recognised and everything else is refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct ReplayOptions {
    /// Input format [default: detected from the file name or content]
    #[arg(long, value_enum, value_name = "FORMAT")]
    format: Option<FormatName>,
    /// Key for each row: a column name, or a template like 'tick:{update_id}'. {data.s} and {b.0.0} select nested JSON
    /// fields, {name?} is optional, {@line} is the line number. Repeat for several writes per row
    #[arg(long, value_name = "TEMPLATE")]
    key: Vec<String>,
    /// Value for the matching --key, like '{bid},{ask}'. {@row} is the whole row (the default), {@json} the row as a JSON
    /// object
    #[arg(long, value_name = "TEMPLATE")]
    value: Vec<String>,
    #[command(flatten)]
    times: TimeOptions,
    /// Replay speed: 1x is as recorded, 10x ten times faster, max unpaced. Rows without times default to max
    #[arg(long, value_name = "SPEED")]
    speed: Option<Speed>,
    #[command(flatten)]
    text: TextOptions,
}

/// The flags that find the time of a row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(super) struct TimeOptions {
    /// Column with each row's time: a date, a time of day, or a number in ns, us, ms, s, min, h or days; or two columns, like
    /// Date,Time. Without UNIT, the unit is inferred from the column name or the magnitude. Templates get the time as
    /// {@time_ms} or {@time_ns}
    #[arg(long, value_name = "COLUMN[:UNIT]")]
    pub(super) time: Option<String>,
    /// How to read dates like 01/02/2024 in the time column: dmy or mdy
    #[arg(long, value_name = "ORDER", value_parser = date_order)]
    pub(super) date_order: Option<DateOrder>,
}

/// The flags of every command that reads a text file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct TextOptions {
    /// CSV field delimiter: one character, or 'tab' [default: detected among comma, semicolon, tab and pipe]
    #[arg(long, value_name = "CHAR", value_parser = delimiter)]
    delimiter: Option<u8>,
    /// Character encoding, like windows-1252 or shift_jis; 'raw' copies CSV fields unchecked [default: UTF-8 or UTF-16]
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    encoding: Option<Encoding>,
    /// Number of lines to skip above the header [default: title and comment lines are detected]
    #[arg(long, value_name = "COUNT")]
    skip_lines: Option<u64>,
    /// Column names of a CSV file without a header, like time,price,size. To replace a header, add --skip-lines 1
    #[arg(long, value_name = "NAME,..", value_parser = columns)]
    columns: Option<&'static [&'static str]>,
    /// Read CSV fields like 13,6 and 1.234,5 as numbers, and write them as 13.6 and 1234.5
    #[arg(long)]
    decimal_comma: bool,
    /// Read CSV fields like "1,234.5" as numbers, and write them as 1234.5
    #[arg(long, conflicts_with = "decimal_comma")]
    thousands_comma: bool,
}

impl TextOptions {
    pub(crate) fn dialect(&self) -> Dialect {
        let Self { delimiter, encoding, skip_lines, columns, decimal_comma, thousands_comma } = *self;
        Dialect {
            delimiter,
            encoding: encoding.unwrap_or_default(),
            skip_lines,
            date_order: None,
            columns: columns.unwrap_or_default(),
            has_decimal_comma: decimal_comma,
            has_thousands_comma: thousands_comma,
        }
    }
}

fn delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected 'tab' or one ASCII character other than a quote"),
    }
}

/// Leaks the names, which are parsed once per process, because a [`Dialect`] is `Copy`.
fn columns(text: &str) -> Result<&'static [&'static str], &'static str> {
    let names: Vec<&str> = text.to_owned().leak().split(',').map(str::trim).collect();
    let is_valid = names.iter().enumerate().all(|(index, name)| !name.is_empty() && !names[..index].contains(name));
    if is_valid { Ok(names.leak()) } else { Err("expected distinct names separated by commas, like time,price,size") }
}

fn encoding(text: &str) -> Result<Encoding, &'static str> {
    Encoding::for_label(text).ok_or("expected an encoding like utf-8, utf-16le, windows-1252, shift_jis or raw")
}

fn date_order(text: &str) -> Result<DateOrder, &'static str> {
    match text {
        "dmy" => Ok(DateOrder::DayFirst),
        "mdy" => Ok(DateOrder::MonthFirst),
        _ => Err("expected dmy or mdy"),
    }
}

/// Prints warnings to standard error.
pub(crate) fn warn(warnings: impl IntoIterator<Item = String>) {
    for warning in warnings {
        eprintln!("{} {warning}", Paint::of(Stream::Error).text(Tone::Note, "warning:"));
    }
}

/// The formats by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FormatName {
    /// Delimited values with a header line, or with --columns
    Csv,
    /// One JSON object per line
    Ndjson,
    /// NASDAQ TotalView-ITCH 5.0
    Itch,
}

impl FormatName {
    pub(crate) fn format(self) -> Format {
        match self {
            Self::Csv => Format::Csv,
            Self::Ndjson => Format::Ndjson,
            Self::Itch => Format::Itch,
        }
    }
}

/// A file that is open, and how fast it is to be replayed.
#[derive(Debug)]
pub(crate) struct Replay {
    /// The rows.
    pub reader: Reader,
    /// How fast.
    pub speed: Speed,
}

/// A replay at a speed of something that has no times.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{file}: --speed {speed} needs a time column; name one with --time, or use --speed max")]
pub(crate) struct NoTimes {
    /// The file.
    pub file: String,
    /// The speed that was asked for.
    pub speed: Speed,
}

impl ReplayOptions {
    /// Returns how fast, if it was said.
    #[must_use]
    pub(crate) fn speed(&self) -> Option<Speed> {
        self.speed
    }

    /// Whether anything was said that only a file makes sense of.
    #[must_use]
    pub(crate) fn is_about_a_file(&self) -> bool {
        *self != Self { speed: self.speed, ..Self::default() }
    }

    /// Opens the file at `path`, `-` for standard input, to be replayed at `speed_default` unless a speed was given.
    /// Rows without times are unpaced by default. Warnings about the header go to standard error.
    ///
    /// # Errors
    /// [`Exit::Usage`] if the flags do not fit the file: an unknown column, a template that cannot be read, a speed
    /// without times. [`Exit::Failed`] if the file cannot be read.
    pub(crate) fn open(&self, path: &Path, speed_default: Speed) -> Result<Replay, Failure> {
        self.open_with(path, speed_default, &[], &[])
    }

    /// Returns how many `--key` flags there are.
    pub(in crate::cli) fn key_count(&self) -> usize {
        self.key.len()
    }

    /// As [`ReplayOptions::open`]. Each row gets one more write for each of `fields`, whose value is that template, and
    /// then the `commands`.
    pub(in crate::cli) fn open_with(
        &self,
        path: &Path,
        speed_default: Speed,
        fields: &[&str],
        commands: &[CommandTemplate],
    ) -> Result<Replay, Failure> {
        let usage = |error: FeedError| {
            let exit = if matches!(error, FeedError::Mapping { .. }) { Exit::Usage } else { Exit::Failed };
            Failure::new(exit, error)
        };
        let file = path.display().to_string();
        let mut writes = WriteText::pair(&self.key, &self.value)
            .map_err(|problem| usage(FeedError::Mapping { file: file.clone(), problem }))?;
        writes.extend(fields.iter().map(|field| WriteText { key: "{@line}".into(), value: Some((*field).into()) }));
        let options = Options { format: self.format.map(FormatName::format), writes, time: self.times.time.clone() };
        let dialect = Dialect { date_order: self.times.date_order, ..self.text.dialect() };
        let mut reader = Reader::open(path, (&options, commands), &dialect).map_err(usage)?;
        reader.detect_time_form();
        if path.is_file() {
            reader.put_oldest_first().map_err(usage)?;
        }
        warn(reader.take_warnings());
        let speed = self.speed.unwrap_or(if reader.mapping().has_time() { speed_default } else { Speed::Max });
        if speed != Speed::Max && !reader.mapping().has_time() {
            return Err(Failure::new(Exit::Usage, NoTimes { file, speed }));
        }
        Ok(Replay { reader, speed })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Call {
        #[command(flatten)]
        replay: ReplayOptions,
    }

    fn open(text: &str, flags: &[&str]) -> Result<Replay, String> {
        let call = Call::try_parse_from([&["replay"], flags].concat()).map_err(|error| error.to_string())?;
        crate::connectors::feed::with_file(text, |path| {
            let opened = call.replay.open(path, Speed::Thousandths(1000));
            opened.map_err(|failure| format!("{} {failure}", failure.exit().code()))
        })
    }

    #[test]
    fn flags_name_the_columns() {
        let flags = ["--key", "tick:{id}", "--key", "last:X", "--value", "bid", "--time", "t:ms", "--speed", "100x"];
        let replay = open("id,bid,t\n1,2,3\n", &flags).expect("the flags fit the file");
        assert_eq!(replay.speed, Speed::Thousandths(100_000));
        assert_eq!(replay.reader.mapping().to_string(), "tick:{id} = {bid}; last:X = {bid}; time from t");
    }

    #[test]
    fn the_unit_is_known_before_the_first_row_is_taken() {
        let flags = ["--columns", "id, timeMs", "--key", "id", "--time", "timeMs"];
        let Replay { reader, .. } = open("-,ms\n1,1000\n2,3000\n", &flags).expect("the flags fit the file");
        assert_eq!(reader.mapping().time_form(), ", read as a number of milliseconds (by the column's name)");
        let times: Vec<_> = reader.map(|row| row.ok()?.time_ns).collect();
        assert_eq!(times, [None, Some(1_000_000_000), Some(3_000_000_000)]);
    }

    #[test]
    fn a_file_with_the_newest_row_first_is_replayed_from_its_end() {
        let prices = |rows: &str| -> Vec<String> {
            let flags = ["--time", "Date", "--key", "px:BTC", "--value", "Price"];
            let reader = open(&format!("Date,Price\n{rows}"), &flags).expect("the flags fit the file").reader;
            reader.map(|row| String::from_utf8_lossy(&row.expect("a row").writes()[0].value).into_owned()).collect()
        };
        assert_eq!(prices("2025-08-16,103\n2025-08-15,102\n2025-08-14,101\n"), ["101", "102", "103"]);
        assert_eq!(prices("2025-08-14,1\n2025-08-16,2\n2025-08-15,3\n"), ["1", "2", "3"], "a late row");
        let long: String = (1900..2000).rev().map(|year| format!("{year}-01-01,{year}\n")).collect();
        assert!(prices(&long).into_iter().eq((1900..2000).map(|year| year.to_string())));
    }

    #[test]
    fn a_speed_needs_times() {
        let error = open("id,bid\n1,2\n", &["--key", "id", "--speed", "1x"]).expect_err("no times");
        assert_eq!(error, "2 FILE: --speed 1x needs a time column; name one with --time, or use --speed max");
        assert_eq!(open("id,bid\n1,2\n", &["--key", "id"]).map(|replay| replay.speed), Ok(Speed::Max));
        assert!(open("id,bid\n1,2\n", &["--key", "id", "--speed", "max"]).is_ok());
    }

    #[test]
    fn flags_that_do_not_fit_are_usage_errors() {
        let error = |flags: &[&str]| open("id,bid\n1,2\n", flags).expect_err("wrong flags");
        assert_eq!(error(&["--key", "ix"]), "2 FILE: has no column `ix`; its columns are id, bid");
        assert_eq!(error(&["--value", "bid"]), "2 FILE: 1 values for 0 keys; give each --value its --key");
        assert!(error(&["--speed", "fast"]).contains("expected a speed from 0.001x to 1000000x"));
        assert!(error(&["--format", "xml"]).contains("csv, ndjson, itch"));
    }
}
