//! Maps the columns of a row to writes.
//!
//! Templates are parsed and their columns resolved when the file is opened, so filling a row only copies bytes.

use std::cell::Cell;
use std::fmt;

use quorate_resp::table::split_trailing_ack;

use super::error::{FeedError, MappingProblem, RowProblem, shown};
use super::table::has_column;
use super::template::{Part, Template};
use super::time::{TimeColumn, column_name, joined_names};
use super::{CommandTemplate, Dialect, Field, Options, ROW_BYTES_MAX, Row, Slot, Source, WRITES_MAX, Words};

/// A key and a value as templates, as a user writes them. See [`super::template`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteText {
    /// The key.
    pub key: String,
    /// The value; `None` for the row as it stands in the file.
    pub value: Option<String>,
}

impl WriteText {
    /// Pairs keys and values in order. With fewer values than keys the last value is used for the rest; without any,
    /// the whole row is the value.
    ///
    /// # Errors
    /// [`MappingProblem::ValueWithoutKey`] for more values than keys.
    pub fn pair(keys: &[String], values: &[String]) -> Result<Vec<Self>, MappingProblem> {
        if values.len() > keys.len() {
            return Err(MappingProblem::ValueWithoutKey { values: values.len(), keys: keys.len() });
        }
        let value = |index: usize| values.get(index).or(values.last()).cloned();
        Ok(keys.iter().enumerate().map(|(index, key)| Self { key: key.clone(), value: value(index) }).collect())
    }
}

/// The default mapping for a known file layout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Recognised {
    /// What its rows write; empty if only the time is known.
    pub(super) writes: Vec<WriteText>,
    /// The column with the time, as `NAME:UNIT`.
    pub(super) time: Option<String>,
}

/// The compiled templates and time column of an open file.
#[derive(Clone, Debug)]
pub struct Mapping {
    writes: Vec<CompiledWrite>,
    commands: Vec<CompiledCommand>,
    /// With its column, or those of the date and the time of day, each with its name.
    time: Option<(Vec<(Slot, String)>, TimeColumn)>,
    /// Memory for the text of a time.
    scratch: Vec<u8>,
}

impl Mapping {
    pub(super) fn new(
        file: &str,
        source: &mut dyn Source,
        templates: (&Options, &[CommandTemplate]),
        dialect: &Dialect,
    ) -> Result<Self, FeedError> {
        Self::compile(file, source, templates, dialect)
            .map_err(|problem| FeedError::Mapping { file: file.to_owned(), problem })
    }

    /// Whether rows have times, so that they can be replayed at a speed.
    #[must_use]
    pub fn has_time(&self) -> bool {
        self.time.is_some()
    }

    /// Describes how times are read, such as ", read as a date"; empty while that is not known.
    pub(crate) fn time_form(&self) -> String {
        let form = self.time.as_ref().and_then(|(_, time)| time.form());
        form.map_or_else(String::new, |form| format!(", read as {form}"))
    }

    /// Returns the warnings about the time column, as `LINE: TEXT`.
    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        self.time.as_mut().map_or_else(Vec::new, |(_, time)| time.take_warnings())
    }

    /// Makes `row` from the record that `source` is at.
    pub(super) fn fill(&mut self, source: &dyn Source, row: &mut Row) -> Result<(), RowProblem> {
        if let Some((columns, time)) = &mut self.time {
            self.scratch.clear();
            for (slot, name) in &*columns {
                self.scratch.extend((!self.scratch.is_empty()).then_some(b' '));
                let start = self.scratch.len();
                source.write_field(*slot, &mut self.scratch).require(name, &self.scratch[start..])?;
                // The other half alone would pass for midnight, or for a time without a date.
                if columns.len() > 1 && self.scratch[start..].trim_ascii().is_empty() {
                    let (name, found) = (name.clone(), String::new());
                    return Err(RowProblem::Invalid { name, expected: "both a date and a time of day", found });
                }
            }
            row.time_ns =
                Some(time.read(&String::from_utf8_lossy(&self.scratch), source.notation(), source.number())?);
        }
        let time_ns = row.time_ns.unwrap_or_default();
        for write in &self.writes {
            let into = row.push();
            write.key.fill(source, time_ns, &mut into.key)?;
            write.value.fill(source, time_ns, &mut into.value)?;
        }
        for command in &self.commands {
            row.commands.push(command.fill(source, time_ns)?);
        }
        Ok(())
    }

    fn compile(
        file: &str,
        source: &mut dyn Source,
        (options, commands): (&Options, &[CommandTemplate]),
        dialect: &Dialect,
    ) -> Result<Self, MappingProblem> {
        let recognised = source.recognised(file).unwrap_or_default();
        let texts = if options.writes.is_empty() && commands.is_empty() { &recognised.writes } else { &options.writes };
        if texts.is_empty() && commands.is_empty() {
            let columns = source.columns();
            let example = shown(columns.first().map_or("@line", String::as_str));
            return Err(MappingProblem::NoKey { example, columns });
        }
        if texts.len() > WRITES_MAX {
            return Err(MappingProblem::TooManyWrites { keys: texts.len() });
        }
        let mut writes = Vec::with_capacity(texts.len());
        for text in texts {
            let key = Compiled::new(&text.key, Use::Key, source)?;
            let value = Compiled::new(text.value.as_deref().unwrap_or("{@row}"), Use::Value, source)?;
            writes.push(CompiledWrite { key, value });
        }
        let uses_time = fields_used(options, commands).iter().any(|name| time_unit_ns(name).is_some());
        let commands =
            commands.iter().map(|template| CompiledCommand::new(template, source)).collect::<Result<_, _>>()?;
        let time = match options.time.as_ref().or(recognised.time.as_ref()) {
            Some(text) => Some((resolve_time(source, column_name(text))?, TimeColumn::new(text, dialect.date_order))),
            None if uses_time => return Err(MappingProblem::NoTime),
            None => None,
        };
        Ok(Self { writes, commands, time, scratch: Vec::new() })
    }
}

impl fmt::Display for Mapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for write in &self.writes {
            write!(f, "{} = {}; ", write.key.text, write.value.text)?;
        }
        for command in &self.commands {
            write!(f, "{}; ", command.template)?;
        }
        match &self.time {
            Some((_, time)) => write!(f, "time from {}", time.name()),
            None => f.write_str("no time"),
        }
    }
}

#[derive(Clone, Debug)]
struct CompiledWrite {
    key: Compiled,
    value: Compiled,
}

#[derive(Clone, Debug)]
struct CompiledCommand {
    template: CommandTemplate,
    words: Vec<Compiled>,
}

impl CompiledCommand {
    fn new(template: &CommandTemplate, source: &mut dyn Source) -> Result<Self, MappingProblem> {
        let compile = |(word, is_key)| Compiled::of(word, if is_key { Use::Key } else { Use::Value }, source);
        Ok(Self { words: template.words().map(compile).collect::<Result<_, _>>()?, template: template.clone() })
    }

    fn fill(&self, source: &dyn Source, time_ns: i64) -> Result<Words, RowProblem> {
        let mut words = Words(vec![Vec::new(); self.words.len()]);
        self.words.iter().zip(&mut words.0).try_for_each(|(word, out)| word.fill(source, time_ns, out))?;
        if self.template.may_spell_ack() && words.with_args(|args| split_trailing_ack(args).1.is_some()) {
            let name = self.words[self.words.len() - 2].text.clone();
            return Err(RowProblem::Invalid { name, expected: "a key that is not an option", found: "ACK".to_owned() });
        }
        Ok(words)
    }
}

/// A template whose columns have been found.
#[derive(Clone, Debug)]
struct Compiled {
    text: String,
    parts: Vec<CompiledPart>,
    is_for: Use,
}

/// What a template makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// Rows with nothing in a column would all get one key, so that is refused, and so is an empty key.
    Key,
    /// A value may be anything.
    Value,
}

#[derive(Clone, Debug)]
enum CompiledPart {
    Literal(Vec<u8>),
    Column {
        slot: Slot,
        name: String,
        is_optional: bool,
    },
    Time {
        unit_ns: i64,
    },
    /// A text without braces, where the columns are not known beforehand. It is literal until a record has a field of that name.
    FieldOrLiteral {
        slot: Slot,
        text: String,
        is_field: Cell<bool>,
    },
}

impl Compiled {
    fn new(text: &str, is_for: Use, source: &mut dyn Source) -> Result<Self, MappingProblem> {
        let template = Template::parse(text).map_err(|(at, problem)| MappingProblem::Template {
            template: shown(text),
            at,
            problem,
        })?;
        if !matches!(template.parts(), [Part::Literal(literal)] if literal == text) {
            return Self::of(&template, is_for, source);
        }
        // A header in another encoding has replacement characters. The name must then be refused, not stored as text.
        let (columns, garbled) = (source.columns(), text.replace(|c: char| !c.is_ascii(), "\u{fffd}"));
        if has_column(&columns, text) || has_column(&columns, &garbled) {
            return Self::of(&Template::of_column(text), is_for, source);
        }
        let Some(slot) = source.resolve(text) else { return Self::of(&template, is_for, source) };
        let part = CompiledPart::FieldOrLiteral { slot, text: text.to_owned(), is_field: Cell::new(false) };
        Ok(Self { text: text.to_owned(), parts: vec![part], is_for })
    }

    fn of(template: &Template, is_for: Use, source: &mut dyn Source) -> Result<Self, MappingProblem> {
        let mut parts = Vec::with_capacity(template.parts().len());
        for part in template.parts() {
            parts.push(match part {
                Part::Literal(literal) => CompiledPart::Literal(literal.clone().into_bytes()),
                Part::Column { name, .. } if let Some(unit_ns) = time_unit_ns(name) => CompiledPart::Time { unit_ns },
                Part::Column { name, is_optional } => {
                    CompiledPart::Column { slot: resolve(source, name)?, name: name.clone(), is_optional: *is_optional }
                }
            });
        }
        Ok(Self { text: template.text().to_owned(), parts, is_for })
    }

    fn fill(&self, source: &dyn Source, time_ns: i64, out: &mut Vec<u8>) -> Result<(), RowProblem> {
        for part in &self.parts {
            match part {
                CompiledPart::Literal(literal) => out.extend_from_slice(literal),
                CompiledPart::Time { unit_ns } => {
                    out.extend_from_slice(time_ns.div_euclid(*unit_ns).to_string().as_bytes())
                }
                CompiledPart::FieldOrLiteral { slot, text, is_field } => match source.write_field(*slot, out) {
                    Field::Missing if !is_field.get() => out.extend_from_slice(text.as_bytes()),
                    field => {
                        is_field.set(true);
                        field.require(text, out)?;
                    }
                },
                CompiledPart::Column { slot, name, is_optional } => {
                    let len_before = out.len();
                    match source.write_field(*slot, out) {
                        Field::Missing | Field::Null if *is_optional => {}
                        field => field.require(name, &out[len_before..])?,
                    }
                    if self.is_for == Use::Key && out.len() == len_before && !is_optional {
                        return Err(RowProblem::EmptyField { name: name.clone() });
                    }
                }
            }
            // A row is bounded, but a template may repeat it.
            if out.len() > ROW_BYTES_MAX {
                return Err(RowProblem::TooLong);
            }
        }
        if self.is_for == Use::Key && out.is_empty() {
            return Err(RowProblem::EmptyKey { template: self.text.clone() });
        }
        Ok(())
    }
}

/// Returns the columns of the file that the templates and the time refer to.
pub(super) fn columns_used(options: &Options, commands: &[CommandTemplate]) -> Vec<String> {
    let mut names = fields_used(options, commands);
    names.extend(options.time.as_deref().map(|text| column_name(text).to_owned()));
    names.retain(|name| Slot::common(name).is_none() && time_unit_ns(name).is_none());
    names
}

/// Invalid templates are reported when they are compiled.
fn fields_used(options: &Options, commands: &[CommandTemplate]) -> Vec<String> {
    let texts = options.writes.iter().flat_map(|write| std::iter::once(&write.key).chain(&write.value));
    let parts = texts.filter_map(|text| Template::parse(text).ok()).flat_map(|template| template.parts().to_vec());
    let names = parts.filter_map(|part| if let Part::Column { name, .. } = part { Some(name) } else { None });
    let fields = commands.iter().flat_map(CommandTemplate::fields).map(str::to_owned);
    names.chain(fields).collect()
}

/// Returns the unit of a field that stands for the time of the row.
fn time_unit_ns(name: &str) -> Option<i64> {
    match name {
        "@time_ms" => Some(1_000_000),
        "@time_ns" => Some(1),
        _ => None,
    }
}

fn resolve_time(source: &mut dyn Source, name: &str) -> Result<Vec<(Slot, String)>, MappingProblem> {
    let columns = source.columns();
    let has = |name: &str| has_column(&columns, name);
    let joined = joined_names(name).filter(|names| !has(name) && names.iter().any(|name| has(name)));
    let names = joined.map_or_else(|| vec![name], Vec::from);
    names.into_iter().map(|name| Ok((resolve(source, name)?, name.to_owned()))).collect()
}

fn resolve(source: &mut dyn Source, name: &str) -> Result<Slot, MappingProblem> {
    source.check_unique(name)?;
    let slot = Slot::common(name).or_else(|| source.resolve(name));
    slot.ok_or_else(|| MappingProblem::unknown_column(name, source.columns()))
}
