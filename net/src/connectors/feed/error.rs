//! Feed errors and their locations.

use std::fmt;
use std::io;

use quorate_server::config::nearest;
use thiserror::Error;

use super::{ROW_BYTES_MAX, WRITES_MAX};

/// An error from opening or reading a feed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum FeedError {
    /// The file cannot be read.
    #[error("{file}: cannot be read: {error}")]
    Unreadable {
        /// The file.
        file: String,
        /// The underlying error.
        error: io::Error,
    },
    /// The file has to be unpacked first.
    #[error("{file}: unsupported compression; pipe the data through `{unpack}` first")]
    Compressed {
        /// The file.
        file: String,
        /// The command that does it.
        unpack: &'static str,
    },
    /// The mapping does not fit the file.
    #[error("{file}: {problem}")]
    Mapping {
        /// The file.
        file: String,
        /// The cause.
        problem: MappingProblem,
    },
    /// One row cannot be used; the next one may.
    #[error("{file}:{place}: {problem}")]
    Row {
        /// The file.
        file: String,
        /// The location of the row.
        place: RowPlace,
        /// The cause.
        problem: RowProblem,
    },
    /// A row is invalid and the start of the next one is unknown, so reading cannot continue.
    #[error("{file}:{place}: {problem}; the rest of the file cannot be read")]
    Lost {
        /// The file.
        file: String,
        /// The location of the row.
        place: RowPlace,
        /// The cause.
        problem: RowProblem,
    },
}

/// The location of a row in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowPlace {
    /// A line, from 1.
    Line(u64),
    /// A message of a binary file.
    Message {
        /// Its number, from 1.
        number: u64,
        /// The offset of its length, in bytes from 0.
        offset: u64,
    },
}

impl fmt::Display for RowPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(line) => write!(f, "{line}"),
            Self::Message { number, offset } => write!(f, " message {number} at byte {offset}"),
        }
    }
}

/// What is wrong with one row.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RowProblem {
    /// A line with more or fewer fields than the header.
    #[error("expected {expected} fields as in the header, found {found}")]
    FieldCount {
        /// Columns of the header.
        expected: usize,
        /// Fields of the line.
        found: usize,
    },
    /// A line that is not a JSON object.
    #[error("expected a JSON object: {message}")]
    NotJson {
        /// The parser's message, with the column.
        message: String,
    },
    /// A field that a template names and the row does not have.
    #[error("field `{name}` is missing; use `{{{name}?}}` in a template to make it optional")]
    MissingField {
        /// Its name.
        name: String,
    },
    /// An empty field that the key uses.
    #[error("key field `{name}` is empty; use `{{{name}?}}` to allow that")]
    EmptyField {
        /// Its name.
        name: String,
    },
    /// A time that cannot be parsed.
    #[error("expected a time in `{name}` as {expected}, found {found:?}")]
    NotATime {
        /// The column.
        name: String,
        /// The expected format.
        expected: &'static str,
        /// The field, truncated.
        found: String,
    },
    /// The key template produced an empty key.
    #[error("template {template:?} gives an empty key for this row")]
    EmptyKey {
        /// The template.
        template: String,
    },
    /// A row above the size limit, for example because of an unclosed quote.
    #[error("the row does not end within {ROW_BYTES_MAX} bytes; check for an unclosed quote")]
    TooLong,
    /// A message of a type that ITCH 5.0 does not have.
    #[error("expected a message type of ITCH 5.0, found byte {found:#04x}")]
    UnknownType {
        /// The type byte.
        found: u8,
    },
    /// A message whose length is not that of its type.
    #[error("expected {expected} bytes for a message of type {kind}, found {found}")]
    Length {
        /// The type.
        kind: char,
        /// The length by the type.
        expected: usize,
        /// The length by the prefix, or what the file has left.
        found: usize,
    },
    /// The file ends inside the length of a message.
    #[error("expected the two bytes of a length, found {found}")]
    HalfLength {
        /// The number of bytes left.
        found: usize,
    },
    /// A quoted field without its closing quote.
    #[error("unclosed quote in this row; add the closing quote")]
    UnclosedQuote,
    /// A closing quote that is not followed by a delimiter.
    #[error("text after a closing quote; quote the whole field and double the quotes inside it")]
    TextAfterQuote,
    /// The header again, as in concatenated files.
    #[error("the row repeats the header; remove it")]
    RepeatedHeader,
    /// Bytes that cannot be decoded.
    #[error("text cannot be decoded to UTF-8; name the file's encoding, for example --encoding windows-1252")]
    NotUtf8,
    /// A required JSON field that is `null`.
    #[error("field `{name}` is null; use `{{{name}?}}` in a template to make it optional")]
    NullField {
        /// Its name.
        name: String,
    },
    /// A file that is one JSON array.
    #[error("found a JSON array instead of one object per line; convert it with jq -c '.[]'")]
    JsonArray,
    /// A pretty-printed JSON file.
    #[error("found multi-line JSON instead of one object per line; convert it with jq -c '.'")]
    MultilineJson,
    /// A date that needs a [`DateOrder`](super::DateOrder), or the other one.
    #[error("cannot tell day from month in `{name}`: \"{found}\"; choose --date-order dmy or mdy")]
    DateOrder {
        /// The column.
        name: String,
        /// The date.
        found: String,
    },
    /// A field with the wrong kind of value.
    #[error("column `{name}`: expected {expected}, found \"{found}\"")]
    Invalid {
        /// The column.
        name: String,
        /// What it should hold.
        expected: &'static str,
        /// What it holds, truncated.
        found: String,
    },
}

/// Why columns cannot be mapped to writes.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum MappingProblem {
    /// A name that no column has.
    #[error("has no column `{name}`{}{}", suggested(.nearest.as_deref()), columns_are(.columns))]
    UnknownColumn {
        /// The name.
        name: String,
        /// The column that was probably meant.
        nearest: Option<String>,
        /// All columns.
        columns: Vec<String>,
    },
    /// No key template was given, and the file has no default.
    #[error("no key given; choose one, for example --key 'row:{{{example}}}'{}", columns_are(.columns))]
    NoKey {
        /// A column to suggest as the key.
        example: String,
        /// All columns.
        columns: Vec<String>,
    },
    /// A template that cannot be read.
    #[error("template {template:?}, character {at}: {problem}")]
    Template {
        /// The template.
        template: String,
        /// The character, from 1.
        at: usize,
        /// What is wrong there.
        problem: TemplateProblem,
    },
    /// More values than keys.
    #[error("{values} values for {keys} keys; give each --value its --key")]
    ValueWithoutKey {
        /// How many values.
        values: usize,
        /// How many keys.
        keys: usize,
    },
    /// More writes than a row may make.
    #[error("{keys} keys for one row; the limit is {WRITES_MAX}")]
    TooManyWrites {
        /// How many.
        keys: usize,
    },
    /// A file without a header line.
    #[error("is empty; expected a line with the names of the columns")]
    NoHeader,
    /// A column that is used and whose name occurs more than once.
    #[error("the header on line {line} has more than one column `{name}`; rename one")]
    DuplicateColumn {
        /// The name.
        name: String,
        /// The line of the header.
        line: u64,
    },
    /// The first line holds numbers or times, like the rows below it.
    #[error(
        "line {line} looks like data, not a header; name the columns with --columns A,B,... (for whole lines, \
         --columns line --delimiter tab), or confirm the header with --skip-lines {}", .line.saturating_sub(1)
    )]
    #[non_exhaustive]
    HeaderIsData {
        /// The line, from 1.
        line: u64,
    },
    /// The given column names do not fit the first row.
    #[error(
        "--columns has {names} names, but line {line} has {fields} fields; name each, or set --delimiter or --skip-lines"
    )]
    #[non_exhaustive]
    ColumnCount {
        /// How many were given.
        names: usize,
        /// The line of the first row, from 1.
        line: u64,
        /// How many it has.
        fields: usize,
    },
    /// Column names were given for a format that has its own.
    #[error("--columns applies only to CSV; remove it, or set --format csv")]
    ColumnsWithoutCsv,
    /// Commas in numbers were declared for a format that has its own numbers.
    #[error("--decimal-comma and --thousands-comma apply only to CSV; remove the option, or set --format csv")]
    CommasWithoutCsv,
    /// The newest row comes first, and the rows take too much memory to be reversed.
    #[error("its times fall, and it is too large to reverse; sort it with the oldest row first, or leave out --time")]
    NewestFirst,
    /// A template has the time of the row, and the rows have none.
    #[error("{{@time_ms}} and {{@time_ns}} need a time column; name one with --time (files and standard input only)")]
    NoTime,
}

impl MappingProblem {
    pub(super) fn unknown_column(name: &str, columns: Vec<String>) -> Self {
        let nearest = nearest(name, columns.iter().map(String::as_str)).map(shown);
        Self::UnknownColumn { name: shown(name), nearest, columns }
    }
}

/// A syntax error in a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TemplateProblem {
    /// `{` without its `}`.
    #[error("`{{` is not closed; double it for a literal brace")]
    Unclosed,
    /// `}` without its `{`.
    #[error("`}}` is unmatched; double it for a literal brace")]
    Unopened,
    /// `{}`.
    #[error("expected the name of a column between the braces")]
    NoName,
    /// An empty template.
    #[error("expected a text or a column in braces, like 'tick:{{id}}'")]
    Empty,
}

fn suggested(nearest: Option<&str>) -> String {
    nearest.map_or_else(String::new, |nearest| format!("; did you mean `{nearest}`?"))
}

fn columns_are(columns: &[String]) -> String {
    let names: Vec<String> = columns.iter().map(|name| shown(name)).collect();
    match &names[..] {
        [] => String::new(),
        [only] => format!("; its only column is `{only}` (if that is wrong, set --delimiter or --skip-lines)"),
        _ => format!("; its columns are {}", names.join(", ")),
    }
}

/// Truncates text from a file or broker for a message, and escapes its control characters.
pub(crate) fn shown(text: &str) -> String {
    text.chars().take(60).map(|c| if c.is_control() { c.escape_debug().to_string() } else { c.to_string() }).collect()
}
