//! Newline-delimited JSON: one object per line.
//!
//! WebSocket captures often prefix each object with the receive time: `1723161255030314667 {…}`. That number is the
//! column `@time`. Nested fields are addressed with dots and indexes: `data.s`, `data.b.0.1`. Numbers are copied
//! verbatim.
//!
//! A message of a broker also has `@key`: its key, subject or topic. `@key.1` is the second level of that.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::value::RawValue;

use super::error::{FeedError, RowProblem, shown};
use super::input::Lines;
use super::mapping::Recognised;
use super::{CommandTemplate, Dialect, Field, Mapping, Options, Row, Slot, Source};

/// Maps single JSON messages to rows, by the same rules as the lines of a file.
pub(crate) struct MessageReader {
    source: NdjsonSource,
    mapping: Mapping,
}

impl MessageReader {
    pub(crate) fn new(name: &str, options: &Options, commands: &[CommandTemplate]) -> Result<Self, FeedError> {
        let mut source = NdjsonSource::new(Lines::new(name, Box::new(std::io::empty()), 0)?)?;
        source.has_keys = true;
        let mapping = Mapping::new(name, &mut source, (options, commands), &Dialect::default())?;
        Ok(Self { source, mapping })
    }

    /// Sets what separates the levels of a key, which is `/` at first.
    pub(crate) fn set_key_separator(&mut self, separator: u8) {
        self.source.key_separator = separator;
    }

    /// Fails with [`RowProblem::NotJson`] if no mapping could use the message.
    pub(crate) fn read(&mut self, key: Option<&[u8]>, body: &[u8]) -> Result<Row, RowProblem> {
        // Valid JSON has line breaks only between tokens, so the message can be put on one line.
        let not_json = |message| RowProblem::NotJson { message };
        let text = std::str::from_utf8(body).map_err(|_| not_json("not valid UTF-8".to_owned()))?;
        serde_json::from_str::<&RawValue>(text.trim_start_matches('\u{feff}'))
            .map_err(|error| not_json(error.to_string()))?;
        self.source.bytes = text.replace(['\n', '\r'], " ").into_bytes();
        self.source.parse()?;
        self.source.number += 1;
        self.source.key = key.map(<[u8]>::to_vec);
        let mut row = Row { number: self.source.number, ..Row::default() };
        self.mapping.fill(&self.source, &mut row)?;
        Ok(row)
    }
}

/// An NDJSON file at one of its lines.
pub(super) struct NdjsonSource {
    lines: Lines,
    /// The line before it is checked for UTF-8.
    bytes: Vec<u8>,
    /// The columns that were asked for, each as the steps to it. The first is `@time`.
    paths: Vec<Vec<String>>,
    line: String,
    number: u64,
    /// The number before the object, in `line`.
    prefix: Range<usize>,
    object: Range<usize>,
    /// The fields of the object: name, and value in `line`.
    fields: Vec<(String, Range<usize>)>,
    /// The first line is read when the file is opened, to know its columns, and is not yet given out.
    is_ahead: bool,
    /// Whether the lines are messages of a broker.
    has_keys: bool,
    key: Option<Vec<u8>>,
    key_separator: u8,
}

impl NdjsonSource {
    /// Reads the first line. A parse error is deferred until that row is requested.
    pub(super) fn new(lines: Lines) -> Result<Self, FeedError> {
        let mut source = Self {
            lines,
            bytes: Vec::new(),
            paths: vec![vec![TIME.to_owned()]],
            line: String::new(),
            number: 0,
            prefix: 0..0,
            object: 0..0,
            fields: Vec::new(),
            is_ahead: false,
            has_keys: false,
            key: None,
            key_separator: b'/',
        };
        source.is_ahead = source.read_line()?;
        if is_array(&source.bytes) {
            return Err(source.lines.lost(source.number, RowProblem::JsonArray));
        }
        if source.bytes.trim_ascii() == b"{" {
            return Err(source.lines.lost(source.number, RowProblem::MultilineJson));
        }
        if source.is_ahead {
            // The first row will say what is wrong with it.
            drop(source.parse());
        }
        Ok(source)
    }

    /// Reads the next line that is not blank; `false` at the end.
    fn read_line(&mut self) -> Result<bool, FeedError> {
        while self.lines.read(&mut self.bytes)? {
            self.number = self.lines.number();
            if !String::from_utf8_lossy(&self.bytes).trim_start_matches('\u{feff}').trim().is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the prefix and the fields of the line.
    fn parse(&mut self) -> Result<(), RowProblem> {
        self.fields.clear();
        let line = std::str::from_utf8(&self.bytes).map_err(|error| RowProblem::NotJson {
            message: format!("invalid UTF-8 at byte {}; set --encoding", error.valid_up_to() + 1),
        })?;
        line.clone_into(&mut self.line);
        let start = self.line.len() - self.line.trim_start_matches('\u{feff}').trim_start().len();
        let digits = self.line[start..].bytes().take_while(u8::is_ascii_digit).count();
        self.prefix = start..start + digits;
        let rest = &self.line[self.prefix.end..];
        let text = rest.trim();
        let object_start = self.prefix.end + (rest.len() - rest.trim_start().len());
        self.object = object_start..object_start + text.len();
        if text.starts_with('[') {
            return Err(RowProblem::NotJson { message: "found an array".to_owned() });
        }
        let object: BTreeMap<String, &RawValue> = serde_json::from_str(text).map_err(|error| {
            let near = shown(&text[text.floor_char_boundary(error.column().saturating_sub(1))..]);
            RowProblem::NotJson {
                message: format!("{} at column {}, near `{near}`", reason(&error), object_start + error.column()),
            }
        })?;
        for (name, value) in object {
            // Both are slices of `line`, so the difference of their addresses is an offset in it.
            let offset = value.get().as_ptr().addr() - self.line.as_ptr().addr();
            self.fields.push((name, offset..offset + value.get().len()));
        }
        Ok(())
    }

    /// Appends the key of the message, or one level of it.
    fn write_key(&self, level: Option<&String>, out: &mut Vec<u8>) -> Field {
        let found = self.key.as_deref().and_then(|key| match level {
            Some(level) => key.split(|byte| *byte == self.key_separator).nth(level.parse().ok()?),
            None => Some(key),
        });
        out.extend_from_slice(found.unwrap_or_default());
        found.map_or(Field::Missing, |_| Field::Written)
    }

    /// Returns the text of the value that `path` leads to.
    fn value(&self, path: &[String]) -> Option<&str> {
        let (first, rest) = path.split_first()?;
        let (_, range) = self.fields.iter().find(|(name, _)| name == first)?;
        rest.iter().try_fold(&self.line[range.clone()], |value, step| inside(value, step))
    }
}

impl Source for NdjsonSource {
    fn resolve(&mut self, name: &str) -> Option<Slot> {
        if name == TIME {
            return (!self.prefix.is_empty()).then_some(Slot::Column(0));
        }
        let path: Vec<String> = name.split('.').map(str::to_owned).collect();
        let is_key = self.has_keys && is_key_field(name);
        // Another line may have a field that the first one lacks.
        if (name.starts_with('@') && !is_key) || path.iter().any(String::is_empty) {
            return None;
        }
        self.paths.push(path);
        Some(Slot::Column(self.paths.len() - 1))
    }

    fn columns(&self) -> Vec<String> {
        self.fields.iter().map(|(name, _)| name.clone()).collect()
    }

    fn recognised(&self, _name: &str) -> Option<Recognised> {
        let time = (!self.prefix.is_empty()).then(|| TIME.to_owned());
        Some(Recognised { writes: Vec::new(), time })
    }

    fn advance(&mut self) -> Result<bool, FeedError> {
        if !std::mem::take(&mut self.is_ahead) && !self.read_line()? {
            return Ok(false);
        }
        self.parse().map_err(|problem| self.error(self.lines.name(), problem))?;
        Ok(true)
    }

    fn number(&self) -> u64 {
        self.number
    }

    fn write_field(&self, slot: Slot, out: &mut Vec<u8>) -> Field {
        match slot {
            Slot::Line => out.extend_from_slice(self.number.to_string().as_bytes()),
            Slot::Row | Slot::Json => out.extend_from_slice(self.line[self.object.clone()].as_bytes()),
            Slot::Column(0) if self.prefix.is_empty() => return Field::Missing,
            Slot::Column(0) => out.extend_from_slice(self.line[self.prefix.clone()].as_bytes()),
            Slot::Column(index) if self.paths[index][0] == KEY => return self.write_key(self.paths[index].get(1), out),
            Slot::Column(index) => {
                let Some(value) = self.paths.get(index).and_then(|path| self.value(path)) else {
                    return Field::Missing;
                };
                return write_scalar(value, out);
            }
        }
        Field::Written
    }
}

/// Whether `name` is `@key` or one of its levels.
pub(crate) fn is_key_field(name: &str) -> bool {
    name.split_once('.').map_or(name == KEY, |(first, level)| first == KEY && level.parse::<usize>().is_ok())
}

/// Whether `text` starts a JSON array of objects.
pub(super) fn is_array(text: &[u8]) -> bool {
    let rest = text.trim_ascii_start().strip_prefix(b"[");
    rest.is_some_and(|rest| matches!(rest.trim_ascii_start().first(), None | Some(b'{')))
}

/// Goes one step into an object or an array.
fn inside<'a>(value: &'a str, step: &str) -> Option<&'a str> {
    if value.starts_with('[') {
        let index: usize = step.parse().ok()?;
        let items: Vec<&'a RawValue> = serde_json::from_str(value).ok()?;
        return items.get(index).map(|item| item.get());
    }
    let fields: BTreeMap<String, &'a RawValue> = serde_json::from_str(value).ok()?;
    fields.get(step).map(|field| field.get())
}

/// Writes a string without its quotes and anything else as it stands; `null` is no value.
fn write_scalar(value: &str, out: &mut Vec<u8>) -> Field {
    if value == "null" {
        return Field::Null;
    }
    if value.starts_with('"') {
        // The syntax was checked, so only an unpaired surrogate escape fails here.
        let Ok(text) = serde_json::from_str::<String>(value) else { return Field::NotUtf8 };
        out.extend_from_slice(text.as_bytes());
    } else {
        out.extend_from_slice(value.as_bytes());
    }
    Field::Written
}

/// Returns the parser's message without its position, which is relative to the object rather than the line.
fn reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(text.clone(), |(reason, _)| reason.to_owned())
}

const KEY: &str = "@key";
const TIME: &str = "@time";
