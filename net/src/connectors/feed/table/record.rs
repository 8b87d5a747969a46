//! Splits lines into the fields of one record, as in RFC 4180.
//!
//! The `csv` crate is not used because it accepts every input by design: an unclosed quote swallows the following rows
//! without an error. It also cannot trim the spaces outside quotes while keeping those inside.

/// The fields of one record. Its memory is reused.
#[derive(Debug, Default)]
pub(super) struct Record {
    bytes: Vec<u8>,
    /// Where each field ends in `bytes`.
    ends: Vec<usize>,
    state: State,
}

/// The state of a record after a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Split {
    Complete,
    /// The record continues on the next line.
    InQuotes,
    /// A closing quote is followed by something other than a delimiter.
    TextAfterQuote,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Start,
    Unquoted,
    Quoted,
    /// After a quote that either closes the field or is the first of a pair.
    Quote,
    Closed,
}

impl Record {
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        self.state = State::Start;
    }

    /// Adds a line, with its terminator.
    pub(super) fn push_line(&mut self, line: &[u8], delimiter: u8) -> Split {
        for &byte in line {
            match (self.state, byte) {
                (State::Quoted, b'"') => self.state = State::Quote,
                (State::Quoted, _) | (State::Quote, b'"') => self.push(byte, State::Quoted),
                _ if byte == delimiter => self.end_field(),
                (State::Start, b'"') => self.state = State::Quoted,
                (State::Start, _) if byte.is_ascii_whitespace() => {}
                (State::Start | State::Unquoted, _) => self.push(byte, State::Unquoted),
                (State::Quote | State::Closed, _) if byte.is_ascii_whitespace() => self.state = State::Closed,
                (State::Quote | State::Closed, _) => return Split::TextAfterQuote,
            }
        }
        if self.state == State::Quoted {
            return Split::InQuotes;
        }
        self.end_field();
        Split::Complete
    }

    /// Drops empty fields from the end, keeping at least `len_min` fields.
    pub(super) fn trim_end(&mut self, len_min: usize) {
        while self.len() > len_min && self.field(self.len() - 1).is_empty() {
            self.ends.pop();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn is_blank(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn field(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[start..self.ends[index]]
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|index| self.field(index))
    }

    /// Returns the fields as column names.
    pub(super) fn names(&self) -> Vec<String> {
        self.fields().map(|field| String::from_utf8_lossy(field).trim().to_owned()).collect()
    }

    fn push(&mut self, byte: u8, state: State) {
        self.bytes.push(byte);
        self.state = state;
    }

    fn end_field(&mut self) {
        // An unquoted field starts with a non-space, so this never reaches into the previous field.
        if self.state == State::Unquoted {
            self.bytes.truncate(self.bytes.trim_ascii_end().len());
        }
        self.ends.push(self.bytes.len());
        self.state = State::Start;
    }
}
