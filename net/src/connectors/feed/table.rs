//! A delimited text file: the one CSV reader behind `replay`, `ingest` and the demos.

mod header;
mod record;

use std::cmp::Ordering;
use std::path::Path;

use super::error::{FeedError, MappingProblem, RowPlace, RowProblem, shown};
use super::input::{self, Lines};
use super::time::joined_names;
use super::{Dialect, ROW_BYTES_MAX};
use header::Layout;
use record::{Record, Split};

/// A table, positioned at one of its rows.
pub(crate) struct Table {
    lines: Lines,
    delimiter: u8,
    /// All fields of the header.
    columns: Vec<String>,
    /// The number of columns without the unnamed ones at the end.
    named_len: usize,
    record: Record,
    /// The line on which the record starts.
    line: u64,
    buffer: Vec<u8>,
    /// The decimal mark of the numbers read so far.
    decimal_mark: Option<char>,
    /// Whether the record starts with "Total".
    is_total: bool,
    first_row: FirstRow,
    warnings: Vec<String>,
}

/// The first row is kept until the second shows whether it holds units.
enum FirstRow {
    Unread,
    Kept { line: u64, fields: Vec<String> },
    Checked,
}

impl Table {
    /// Opens a file and reads its header. `wanted` are column names that help to find it.
    pub(crate) fn open(path: &Path, wanted: &[&str], dialect: &Dialect) -> Result<Self, FeedError> {
        let (name, input) = input::open(path)?;
        let input = input::decode(&name, input, dialect.encoding)?;
        Self::new(Lines::new(&name, input, dialect.skip_lines.unwrap_or(0))?, wanted, dialect)
    }

    pub(super) fn new(mut lines: Lines, wanted: &[&str], dialect: &Dialect) -> Result<Self, FeedError> {
        let layout = header::find(&mut lines, wanted, dialect)?;
        let mut table = Self {
            lines,
            delimiter: layout.delimiter,
            columns: Vec::new(),
            named_len: 0,
            record: Record::default(),
            line: 0,
            buffer: Vec::new(),
            decimal_mark: dialect.has_decimal_comma.then_some(','),
            is_total: false,
            first_row: FirstRow::Unread,
            warnings: Vec::new(),
        };
        if dialect.columns.is_empty() {
            table.read_header(&layout, wanted, dialect)?;
        } else {
            table.name_columns(dialect.columns)?;
        }
        Ok(table)
    }

    /// Moves to the next non-empty row; `false` at the end. Reading may continue after [`FeedError::Row`].
    pub(crate) fn advance(&mut self) -> Result<bool, FeedError> {
        let was_total = std::mem::take(&mut self.is_total).then_some(self.line);
        if !self.read_record()? {
            if let Some(line) = was_total {
                self.line = line;
                self.warn("the last row looks like a totals row and was read as data; remove it if it is one");
            }
            return Ok(false);
        }
        let (expected, found) = (self.columns.len(), self.record.len());
        self.record.trim_end(self.named_len);
        if !(self.named_len..=expected).contains(&self.record.len()) {
            return Err(self.error(RowProblem::FieldCount { expected, found }));
        }
        self.check_units();
        if self.named_len > 1 && self.fields().eq(self.columns().iter().map(String::as_bytes)) {
            return Err(self.error(RowProblem::RepeatedHeader));
        }
        self.is_total = self.field(0).eq_ignore_ascii_case(b"total");
        Ok(true)
    }

    /// Returns the guesses made since the last call that the user should know of.
    pub(crate) fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    pub(crate) fn columns(&self) -> &[String] {
        &self.columns[..self.named_len]
    }

    /// Returns the first of `names` that is a column.
    pub(crate) fn first_of<'a>(&self, names: &[&'a str]) -> Option<&'a str> {
        names.iter().copied().find(|name| self.columns.iter().any(|column| same_name(column, name)))
    }

    /// Returns the index of a column that must exist exactly once.
    pub(crate) fn column(&self, name: &str) -> Result<usize, FeedError> {
        self.find(name).map_err(|problem| self.header_error(problem))
    }

    /// Returns a field as text, without surrounding spaces.
    pub(crate) fn text(&self, column: usize) -> Result<&str, FeedError> {
        std::str::from_utf8(self.field(column)).map(str::trim).map_err(|_| self.error(RowProblem::NotUtf8))
    }

    /// Returns a field as a finite number. A semicolon-separated file may use decimal commas, if it does so throughout.
    pub(crate) fn number(&mut self, column: usize) -> Result<f64, FeedError> {
        let text = self.text(column)?;
        let mark = text.chars().find(|c| matches!(c, '.' | ','));
        let number = if self.allows_decimal_comma() { text.replace(',', ".").parse() } else { text.parse::<f64>() };
        let Some(number) = number.ok().filter(|number| number.is_finite()) else {
            return Err(self.invalid(column, "a plain number like -1234.5"));
        };
        if mark.is_some_and(|mark| *self.decimal_mark.get_or_insert(mark) != mark) {
            return Err(self.invalid(column, "the same decimal mark as in earlier rows"));
        }
        Ok(number)
    }

    /// Returns the error for a field that does not hold what was `expected`.
    pub(crate) fn invalid(&self, column: usize, expected: &'static str) -> FeedError {
        let found = shown(&String::from_utf8_lossy(self.field(column)));
        self.error(RowProblem::Invalid { name: shown(&self.columns[column]), expected, found })
    }

    /// Returns the file name and the current line, as `FILE:LINE`.
    pub(crate) fn place(&self) -> String {
        format!("{}:{}", self.lines.name(), self.line)
    }

    /// Looks a column up by its exact name, then by [`same_name`].
    pub(super) fn find(&self, name: &str) -> Result<usize, MappingProblem> {
        for is_same in [<str as PartialEq>::eq, same_name] {
            let mut found = (0..self.named_len).filter(|index| is_same(&self.columns[*index], name));
            match (found.next(), found.next()) {
                (Some(index), None) => return Ok(index),
                (Some(_), Some(_)) => {
                    return Err(MappingProblem::DuplicateColumn { name: shown(name), line: self.line });
                }
                (None, _) => {}
            }
        }
        Err(MappingProblem::unknown_column(name, self.columns().to_vec()))
    }

    pub(super) fn allows_decimal_comma(&self) -> bool {
        self.delimiter == b';' || self.decimal_mark == Some(',')
    }

    pub(super) fn line(&self) -> u64 {
        self.line
    }

    pub(super) fn field(&self, column: usize) -> &[u8] {
        self.record.field(column)
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = &[u8]> {
        self.record.fields()
    }

    /// Returns the fields with the names of their columns.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&String, &[u8])> {
        self.columns.iter().zip(self.fields())
    }

    pub(super) fn is_utf8(&self) -> bool {
        self.fields().all(|field| std::str::from_utf8(field).is_ok())
    }

    fn read_header(&mut self, layout: &Layout, wanted: &[&str], dialect: &Dialect) -> Result<(), FeedError> {
        if !self.read_record()? {
            return Err(self.header_error(MappingProblem::NoHeader));
        }
        self.columns = self.record.names();
        if !self.is_utf8() && wanted.iter().any(|name| !is_among(&self.columns, name)) {
            return Err(self.lines.lost(self.line, RowProblem::NotUtf8));
        }
        self.record.trim_end(1);
        self.named_len = self.record.len();
        // A Campbell logger writes the units and the kinds of processing below the names. The unit of its time is `TS`.
        if layout.is_toa5
            || (same_name(&self.columns[0], "timestamp") && self.peek_fields()?.starts_with(&["TS".into()]))
        {
            // People remove those lines by hand, so one that begins with a time or a number is a reading.
            for _ in 0..2 {
                if self.peek_fields()?.first().is_some_and(|field| !header::is_value(field)) {
                    self.lines.skip(1)?;
                }
            }
        }
        let first_row = self.peek_fields()?;
        let is_confirmed = dialect.skip_lines.is_some() || self.first_of(wanted).is_some();
        let as_data = if is_confirmed { Ordering::Less } else { header::weigh_data(&self.columns, &first_row) };
        if as_data.is_gt() {
            return Err(self.header_error(MappingProblem::HeaderIsData { line: self.line }));
        }
        if layout.has_title {
            self.warn("using this line as the header and skipping those above it; --skip-lines overrides this");
        } else if layout.is_ambiguous {
            self.warn("using this line as the header of a single column; if it is a title, set --skip-lines");
        } else if as_data.is_eq() && wanted.is_empty() {
            self.warn("using this line as the header; if it is data, set --columns; --skip-lines confirms or moves it");
        }
        let has_surplus = matches!(first_row.get(self.columns.len()..), Some([field]) if !field.is_empty());
        if has_surplus { self.detect_row_names() } else { Ok(()) }
    }

    fn check_units(&mut self) {
        match std::mem::replace(&mut self.first_row, FirstRow::Checked) {
            FirstRow::Unread => self.first_row = FirstRow::Kept { line: self.line, fields: self.record.names() },
            FirstRow::Kept { line, fields } if header::are_units(&fields, &self.record.names()) => {
                let text = "this row looks like units and was read as data; remove it if it is one";
                self.warnings.push(format!("{}:{line}: {text}", self.lines.name()));
            }
            FirstRow::Kept { .. } | FirstRow::Checked => {}
        }
    }

    /// R's `write.table` starts each row with its quoted number, and has no name for that column. Any other surplus field may
    /// be a stray delimiter, which must not shift the columns.
    fn detect_row_names(&mut self) -> Result<(), FeedError> {
        let mut is_numbered = self.buffer.starts_with(b"\"");
        for index in 0..2 {
            if is_numbered && let Some(line) = self.lines.peek(index)?.filter(|line| !line.trim_ascii().is_empty()) {
                let (is_quoted, fields) = (line.starts_with(b"\""), header::split(line, self.delimiter));
                is_numbered = is_quoted
                    && fields.len() == self.columns.len() + 1
                    && fields[0].parse::<u64>().is_ok()
                    && !fields[self.columns.len()].is_empty();
            }
        }
        let remedy = format!("name all columns with --skip-lines {} --columns A,B,...", self.lines.number());
        if is_numbered {
            self.columns.insert(0, "row_name".to_owned());
            self.named_len += 1;
            self.warn(&format!(
                "the header lacks the first column, as in R, so it is called `row_name`; otherwise {remedy}"
            ));
        } else {
            self.warn(&format!("the first row has one field more than the header; if all rows do, {remedy}"));
        }
        Ok(())
    }

    /// Names the columns of a file without a header. A first line that spells the same names is a header after all.
    fn name_columns(&mut self, names: &[&str]) -> Result<(), FeedError> {
        self.columns = names.iter().map(|name| (*name).to_owned()).collect();
        (self.named_len, self.line) = (names.len(), self.lines.number() + 1);
        let first_row = self.peek_fields()?;
        if first_row.is_empty() {
            return Ok(());
        }
        if first_row.get(names.len()..).is_none_or(|surplus| surplus.iter().any(|field| !field.is_empty())) {
            let problem = MappingProblem::ColumnCount { names: names.len(), line: self.line, fields: first_row.len() };
            return Err(self.header_error(problem));
        }
        self.columns.resize(first_row.len(), String::new());
        self.lines.skip(first_row.iter().zip(names).all(|(field, name)| same_name(field, name)).into())
    }

    fn peek_fields(&mut self) -> Result<Vec<String>, FeedError> {
        Ok(self.lines.peek(0)?.map_or_else(Vec::new, |line| header::split(line, self.delimiter)))
    }

    fn read_record(&mut self) -> Result<bool, FeedError> {
        while self.lines.read(&mut self.buffer)? {
            self.line = self.lines.number();
            self.record.clear();
            let mut len = self.buffer.len();
            loop {
                match self.record.push_line(&self.buffer, self.delimiter) {
                    // The fence closes a table that was copied from Markdown.
                    Split::Complete
                        if self.record.is_blank() || (self.named_len > 1 && self.buffer.trim_ascii() == b"```") =>
                    {
                        break;
                    }
                    Split::Complete => return Ok(true),
                    Split::InQuotes if len <= ROW_BYTES_MAX && self.lines.read(&mut self.buffer)? => {
                        len += self.buffer.len();
                    }
                    Split::TextAfterQuote if self.lines.number() == self.line => {
                        return Err(self.error(RowProblem::TextAfterQuote));
                    }
                    Split::InQuotes if len > ROW_BYTES_MAX => {
                        return Err(self.lines.lost(self.line, RowProblem::TooLong));
                    }
                    // A quote on a later line that has text behind it was meant to open another field.
                    Split::InQuotes | Split::TextAfterQuote => {
                        return Err(self.lines.lost(self.line, RowProblem::UnclosedQuote));
                    }
                }
            }
        }
        Ok(false)
    }

    fn warn(&mut self, text: &str) {
        self.warnings.push(format!("{}: {text}", self.place()));
    }

    fn error(&self, problem: RowProblem) -> FeedError {
        FeedError::Row { file: self.lines.name().to_owned(), place: RowPlace::Line(self.line), problem }
    }

    fn header_error(&self, problem: MappingProblem) -> FeedError {
        FeedError::Mapping { file: self.lines.name().to_owned(), problem }
    }
}

/// Whether `columns` have `name`, or the date and the time that it joins.
fn is_among(columns: &[String], name: &str) -> bool {
    has_column(columns, name) || joined_names(name).is_some_and(|names| names.iter().all(|it| has_column(columns, it)))
}

pub(super) fn has_column(columns: &[String], name: &str) -> bool {
    columns.iter().any(|column| same_name(column, name))
}

/// Whether two names are equal apart from letter case, and spaces in place of underscores.
fn same_name(one: &str, other: &str) -> bool {
    let fold = |c: char| if c == ' ' { '_' } else { c }.to_lowercase();
    one.chars().flat_map(fold).eq(other.chars().flat_map(fold))
}
