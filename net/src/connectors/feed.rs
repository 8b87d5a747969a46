//! Recorded and generated feeds of timestamped key-value writes.
//!
//! A [`Reader`] turns a CSV, NDJSON or ITCH 5.0 file into [`Row`]s. Each row has an optional time and one or more
//! key-value pairs, which a [`Mapping`] builds from its columns. [`Generated`] produces such rows from a seed. A
//! [`Pacer`] computes when each row is due; this module reads no clock.
//!
//! ```text
//! file ──▶ gzip, encoding ──▶ Source (csv | ndjson | itch) ── columns ──▶ Mapping (templates) ──▶ Row ──▶ Pacer ──▶ client
//! ```
//!
//! # Time and units
//! Times are nanoseconds as recorded: since the Unix epoch, or since whatever the file counts from (ITCH: midnight).
//!
//! # Bounds
//! A row has at most [`ROW_BYTES_MAX`] bytes and makes at most [`WRITES_MAX`] writes. A file is read as it is needed,
//! unless its newest row comes first. Buffers are reused from row to row.

pub mod error;
pub mod generated;
pub mod mapping;
pub mod pacer;
pub mod template;
pub mod time;

mod command;
mod csv;
mod dialect;
mod input;
mod itch;
mod ndjson;
mod numbers;
mod table;
mod trend;

use std::collections::VecDeque;
use std::io::{BufRead as _, Read};
use std::path::Path;

pub use command::CommandTemplate;
pub(crate) use command::{Planned, Words};
pub use dialect::{DateOrder, Dialect, Encoding};
pub use error::{FeedError, MappingProblem, RowProblem};
pub use generated::Generated;
pub(crate) use generated::Random;
pub use mapping::{Mapping, WriteText};
pub(crate) use ndjson::{MessageReader, is_key_field};
pub use pacer::{Pacer, Speed};
pub(crate) use table::Table;

use input::Lines;
use mapping::Recognised;
use trend::Trend;

/// A source of rows.
pub trait Feed {
    /// Reads the next row into `row` and returns whether there was one.
    ///
    /// # Errors
    /// [`FeedError::Row`] for a row that cannot be used: the caller may go on with the next one. After any other error,
    /// and after the end, there is no more row.
    fn read(&mut self, row: &mut Row) -> Result<bool, FeedError>;

    /// Waits at most `timeout` for input, and returns whether [`Feed::read`] would return without waiting. A feed that
    /// cannot tell returns `true`.
    fn wait_until_ready(&mut self, _timeout: std::time::Duration) -> bool {
        true
    }
}

/// One row of a feed. It is reused: reading the next row into it overwrites it and keeps its memory.
#[derive(Clone, Debug, Default)]
pub struct Row {
    /// The recorded time, if the feed has one.
    pub time_ns: Option<i64>,
    /// Its line in a text file, its number in others; from 1.
    pub number: u64,
    writes: Vec<Write>,
    /// How many of `writes` belong to this row; the rest is memory kept for the next.
    writes_len: usize,
    commands: Vec<Words>,
}

/// A key and the value to store under it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Write {
    /// The key; never empty.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
}

/// The format of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Delimited values with a header line, quoted as in RFC 4180.
    Csv,
    /// One JSON object a line; a whole number and a space may stand before it and are the time of the row.
    Ndjson,
    /// NASDAQ TotalView-ITCH 5.0 messages with a two-byte length before each.
    Itch,
}

/// Options for reading a file. The default detects what it can.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The format; `None` detects it.
    pub format: Option<Format>,
    /// What each row writes; empty for the default of a recognised file.
    pub writes: Vec<WriteText>,
    /// The column with the time, as `NAME` or `NAME:UNIT`, or two as `DATE,TIME`.
    pub time: Option<String>,
}

/// Reads rows from a file.
///
/// ```
/// use quorate::feed::{Dialect, Options, Reader, Row, WriteText, Feed};
///
/// let text = "id,bid,ask\n7,10.5,10.6\n";
/// let writes = vec![WriteText { key: "tick:{id}".into(), value: Some("{bid}/{ask}".into()) }];
/// let options = Options { writes, ..Options::default() };
/// let mut reader = Reader::from_read("ticks.csv", Box::new(text.as_bytes()), &options, &Dialect::default())?;
/// let mut row = Row::default();
/// assert!(reader.read(&mut row)?);
/// assert_eq!(row.writes()[0].key, b"tick:7");
/// assert_eq!(row.writes()[0].value, b"10.5/10.6");
/// # Ok::<(), quorate::feed::FeedError>(())
/// ```
pub struct Reader {
    name: String,
    format: Format,
    source: Box<dyn Source>,
    mapping: Mapping,
    is_done: bool,
    /// Rows that [`Reader::detect_time_form`] or [`Reader::put_oldest_first`] has read.
    ahead: VecDeque<Result<Row, FeedError>>,
    /// `None` once the user has been told that the times fall.
    trend: Option<Trend>,
    warnings: Vec<String>,
}

impl Reader {
    /// Opens the file at `path`; `-` is standard input. Each row also gets a command from each template.
    ///
    /// # Errors
    /// A file that cannot be read or decompressed, a header without the columns that are asked for, a template that
    /// cannot be read; see [`FeedError`].
    pub fn open(path: &Path, templates: (&Options, &[CommandTemplate]), dialect: &Dialect) -> Result<Self, FeedError> {
        let (name, input) = input::open(path)?;
        Self::new(&name, input, templates, dialect)
    }

    /// Reads from `input`. `name` appears in errors, and its extension selects the format.
    ///
    /// # Errors
    /// As [`Reader::open`].
    pub fn from_read(
        name: &str,
        input: Box<dyn Read + Send>,
        options: &Options,
        dialect: &Dialect,
    ) -> Result<Self, FeedError> {
        Self::new(name, input, (options, &[]), dialect)
    }

    fn new(
        name: &str,
        input: Box<dyn Read + Send>,
        (options, commands): (&Options, &[CommandTemplate]),
        dialect: &Dialect,
    ) -> Result<Self, FeedError> {
        let mut input = input::decode(name, input, dialect.encoding)?;
        let head = input.fill_buf().map_err(|error| input::unreadable(name, error))?;
        let format = options.format.unwrap_or_else(|| recognise_format(name, head));
        if format != Format::Csv && !dialect.columns.is_empty() {
            return Err(FeedError::Mapping { file: name.to_owned(), problem: MappingProblem::ColumnsWithoutCsv });
        }
        if format != Format::Csv && (dialect.has_decimal_comma || dialect.has_thousands_comma) {
            return Err(FeedError::Mapping { file: name.to_owned(), problem: MappingProblem::CommasWithoutCsv });
        }
        let lines = |input| Lines::new(name, input, dialect.skip_lines.unwrap_or(0));
        let mut source: Box<dyn Source> = match format {
            Format::Csv => Box::new(csv::CsvSource::new(lines(input)?, (options, commands), dialect)?),
            Format::Ndjson => Box::new(ndjson::NdjsonSource::new(lines(input)?)?),
            Format::Itch => Box::new(itch::ItchSource::new(name, input)),
        };
        let mapping = Mapping::new(name, source.as_mut(), (options, commands), dialect)?;
        let (ahead, trend, warnings) = (VecDeque::new(), Some(Trend::default()), Vec::new());
        Ok(Self { name: name.to_owned(), format, source, mapping, is_done: false, ahead, trend, warnings })
    }

    /// Returns the guesses made since the last call that the user should know of, such as skipped title lines.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let mut warnings = self.source.take_warnings();
        warnings.extend(self.mapping.take_warnings().iter().map(|warning| format!("{}:{warning}", self.name)));
        if self.trend.take_if(|trend| trend.step_count() > 1 && trend.is_falling()).is_some() {
            self.warn("the times fall, so a key ends with its oldest value; put the oldest row first");
        }
        warnings.append(&mut self.warnings);
        warnings
    }

    /// Returns the format that was asked for or recognised.
    #[must_use]
    pub fn format(&self) -> Format {
        self.format
    }

    /// Returns the mapping from columns to writes.
    #[must_use]
    pub fn mapping(&self) -> &Mapping {
        &self.mapping
    }

    /// Reads ahead to the first time, so that its unit and any doubt about it can be shown before a replay waits on it.
    pub(crate) fn detect_time_form(&mut self) {
        let mut ahead = std::mem::take(&mut self.ahead);
        while self.mapping.has_time() && self.mapping.time_form().is_empty() && ahead.len() < ROWS_AHEAD_MAX {
            let Some(row) = self.next() else { break };
            ahead.push_back(row);
        }
        self.ahead = ahead;
    }

    /// Reverses the rows if the newest comes first, so that they are paced and each key ends with its newest value.
    /// It reads ahead, so it suits no live input.
    pub(crate) fn put_oldest_first(&mut self) -> Result<(), FeedError> {
        let (mut ahead, mut bytes) = (std::mem::take(&mut self.ahead), 0);
        let is_falling = |trend: Option<Trend>| trend.is_some_and(Trend::is_falling);
        let is_open = |trend: Option<Trend>| trend.is_some_and(|trend| trend.step_count() < TREND_STEPS);
        while self.mapping.has_time()
            && (is_falling(self.trend) || (is_open(self.trend) && bytes < TREND_BYTES_MAX))
            && let Some(row) = self.next()
        {
            bytes += row.as_ref().map_or(size_of_val(&row), Row::memory_bytes);
            if bytes > REVERSED_BYTES_MAX {
                return Err(FeedError::Mapping { file: self.name.clone(), problem: MappingProblem::NewestFirst });
            }
            ahead.push_back(row);
        }
        if self.trend.take_if(|trend| trend.is_falling()).is_some() {
            // An error that ends the file stays last.
            let end = ahead.pop_back_if(|row| row.as_ref().is_err_and(|error| !matches!(error, FeedError::Row { .. })));
            ahead.make_contiguous().reverse();
            ahead.extend(end);
            self.warn("the times fall, so the rows are sent from the last to the first");
        }
        self.ahead = ahead;
        Ok(())
    }

    fn warn(&mut self, text: &str) {
        self.warnings.push(format!("{}: {text}", self.name));
    }

    fn read_inner(&mut self, row: &mut Row) -> Result<bool, FeedError> {
        if !self.source.advance()? {
            return Ok(false);
        }
        row.number = self.source.number();
        let written = self.mapping.fill(self.source.as_ref(), row);
        written.map_err(|problem| self.source.error(&self.name, problem))?;
        if let Some((trend, time_ns)) = self.trend.as_mut().zip(row.time_ns) {
            trend.record(time_ns);
        }
        Ok(true)
    }
}

impl Feed for Reader {
    fn read(&mut self, row: &mut Row) -> Result<bool, FeedError> {
        row.clear();
        if let Some(ahead) = self.ahead.pop_front() {
            *row = ahead?;
            return Ok(true);
        }
        if self.is_done {
            return Ok(false);
        }
        let read = self.read_inner(row);
        self.is_done = match &read {
            Ok(is_row) => !is_row,
            Err(error) => !matches!(error, FeedError::Row { .. }),
        };
        read
    }
}

impl Iterator for Reader {
    type Item = Result<Row, FeedError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut row = Row::default();
        match self.read(&mut row) {
            Ok(true) => Some(Ok(row)),
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        }
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").field("name", &self.name).field("format", &self.format).finish_non_exhaustive()
    }
}

impl Row {
    /// Returns what the row writes, in order; a later write to the same key overwrites an earlier one.
    #[must_use]
    pub fn writes(&self) -> &[Write] {
        &self.writes[..self.writes_len]
    }

    /// Returns the commands that follow the writes.
    pub(crate) fn commands(&self) -> &[Words] {
        &self.commands
    }

    fn memory_bytes(&self) -> usize {
        let writes = self.writes.iter().flat_map(|write| [&write.key, &write.value]);
        let texts = writes.chain(self.commands.iter().flat_map(|words| &words.0));
        size_of::<Self>() + texts.map(|text| size_of_val(text) + text.capacity()).sum::<usize>()
    }

    fn clear(&mut self) {
        self.commands.clear();
        self.time_ns = None;
        self.number = 0;
        self.writes_len = 0;
    }

    /// Adds an empty write, in memory of an earlier row if there is some.
    fn push(&mut self) -> &mut Write {
        if self.writes_len == self.writes.len() {
            self.writes.push(Write::default());
        }
        let write = &mut self.writes[self.writes_len];
        self.writes_len += 1;
        write.key.clear();
        write.value.clear();
        write
    }
}

/// Returns the encoded commands for a broker's message, or `None` if it or a template is refused. For the fuzz targets.
#[must_use]
pub fn plan_message(options: &Options, command: Option<&str>, key: &[u8], body: &[u8]) -> Option<Vec<Vec<u8>>> {
    let command = command.map(CommandTemplate::parse).transpose().ok()?;
    let row = MessageReader::new("message", options, command.as_slice()).ok()?.read(Some(key), body).ok()?;
    Some(Planned::all(row.writes(), row.commands()).ok()?.iter().map(|planned| planned.encode(None)).collect())
}

/// A format-specific cursor over the records of a file.
trait Source: Send {
    /// Returns the place of a column, so that it need not be searched for by name in each record. `None` if there is no
    /// such column. Names that start with `@` mean the same in every format: see [`Slot`].
    fn resolve(&mut self, name: &str) -> Option<Slot>;

    /// Returns the columns that are known before the first record, for messages.
    fn columns(&self) -> Vec<String>;

    /// Returns the default mapping, if the file has a known layout.
    fn recognised(&self, name: &str) -> Option<Recognised>;

    /// Moves to the next record; `false` at the end.
    fn advance(&mut self) -> Result<bool, FeedError>;

    /// Returns the line or number of the record, from 1.
    fn number(&self) -> u64;

    /// Appends a column of the record to `out`.
    fn write_field(&self, slot: Slot, out: &mut Vec<u8>) -> Field;

    /// Refuses a name that does not identify its data unambiguously.
    fn check_unique(&self, _name: &str) -> Result<(), MappingProblem> {
        Ok(())
    }

    fn notation(&self) -> time::Notation {
        time::Notation::Point
    }

    /// See [`Reader::take_warnings`].
    fn take_warnings(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Returns an error located at the current record.
    fn error(&self, name: &str, problem: RowProblem) -> FeedError {
        FeedError::Row { file: name.to_owned(), place: error::RowPlace::Line(self.number()), problem }
    }
}

/// What a record holds in a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Written,
    Missing,
    Null,
    NotUtf8,
    /// A number like `1.234` among decimal commas.
    Ambiguous,
}

impl Field {
    /// Fails unless the field was written.
    fn require(self, name: &str, text: &[u8]) -> Result<(), RowProblem> {
        match self {
            Self::Written => Ok(()),
            Self::Missing => Err(RowProblem::MissingField { name: name.to_owned() }),
            Self::Null => Err(RowProblem::NullField { name: name.to_owned() }),
            Self::NotUtf8 => Err(RowProblem::NotUtf8),
            Self::Ambiguous => Err(RowProblem::Invalid {
                name: name.to_owned(),
                expected: "a decimal comma or no point, as a point may separate thousands",
                found: String::from_utf8_lossy(text).into_owned(),
            }),
        }
    }
}

/// The place of a column in the records of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    /// A column of the file; the number means something to its source only.
    Column(usize),
    /// `@line`: line or number of the record.
    Line,
    /// `@row`: the record as it stands in the file; in hexadecimal if it is binary.
    Row,
    /// `@json`: the record as a JSON object.
    Json,
}

impl Slot {
    /// Returns the column that every format has under this name.
    fn common(name: &str) -> Option<Self> {
        match name {
            "@line" => Some(Self::Line),
            "@row" => Some(Self::Row),
            "@json" => Some(Self::Json),
            _ => None,
        }
    }
}

/// The maximum size of a row, which is the default limit on a value.
pub const ROW_BYTES_MAX: usize = 1 << 20;

/// The maximum number of writes per row.
pub const WRITES_MAX: usize = 16;

/// Enough to pass a row of units below the header.
const ROWS_AHEAD_MAX: usize = 4;
/// The first steps between times that decide whether the newest row comes first, and the most memory that their rows may take.
const TREND_STEPS: u64 = 32;
const TREND_BYTES_MAX: usize = 4 << 20;
/// The most memory that the rows of a file may take while they are reversed.
const REVERSED_BYTES_MAX: usize = 1 << 30;

/// Tells the format from the ending of the name, else from the first bytes.
fn recognise_format(name: &str, head: &[u8]) -> Format {
    let name = name.to_ascii_lowercase();
    match name.trim_end_matches(".gz").rsplit_once('.').map_or("", |(_, ending)| ending) {
        "csv" | "tsv" => return Format::Csv,
        "ndjson" | "jsonl" => return Format::Ndjson,
        "itch" => return Format::Itch,
        _ => {}
    }
    // An ITCH message is shorter than 256 bytes, so the file starts with a zero; no text file does.
    if head.first() == Some(&0) {
        return Format::Itch;
    }
    let text = head.trim_ascii_start();
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if text[digits..].trim_ascii_start().starts_with(b"{") || ndjson::is_array(text) {
        Format::Ndjson
    } else {
        Format::Csv
    }
}

/// Calls `read` on a temporary file that holds `text`. An error shows its path as `FILE`.
#[cfg(test)]
pub(crate) fn with_file<T, E: ToString>(text: &str, read: impl FnOnce(&Path) -> Result<T, E>) -> Result<T, String> {
    let name = format!("quorate-feed-{}-{:?}.csv", std::process::id(), std::thread::current().id());
    let path = std::env::temp_dir().join(name);
    std::fs::write(&path, text).expect("a temporary file");
    let result = read(&path);
    std::fs::remove_file(&path).expect("our own file");
    result.map_err(|error| error.to_string().replace(&path.display().to_string(), "FILE"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_told_by_name_or_by_the_first_bytes() {
        for (name, head, format) in [
            ("a.csv", &b"{}"[..], Format::Csv),
            ("a.JSONL", b"", Format::Ndjson),
            ("a", b"{\"a\":1}", Format::Ndjson),
            ("a", b"1723161255030314667 {\"a\":1}", Format::Ndjson),
            ("a", b"12,13\n", Format::Csv),
            ("a.TEST_ITCH_50", b"\0\0S", Format::Itch),
            ("a", b"\0\x0cS", Format::Itch),
            ("a", b"", Format::Csv),
        ] {
            assert_eq!(recognise_format(name, head), format, "{name} {head:?}");
        }
    }

    #[test]
    fn a_row_keeps_its_memory() {
        let mut row = Row::default();
        row.push().key.extend_from_slice(b"a long key");
        let capacity = row.writes[0].key.capacity();
        row.clear();
        assert!(row.writes().is_empty());
        let write = row.push();
        assert_eq!((write.key.len(), write.key.capacity()), (0, capacity));
    }
}
