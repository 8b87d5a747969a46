//! Reads that describe a value or sample a hash: `HSTRLEN`, `HRANDFIELD`, `MEMORY USAGE` and `OBJECT`.
//!
//! An answer depends on the contents of a value, never on its layout: that differs between replicas, and the stored answer of a
//! transaction enters the digest.

use super::args::{Args, SYNTAX};
use super::spec::SCAN_NS;
use super::{Outcome, Source, sets};
use crate::machine::answer::AnswerSink;
use crate::machine::answer::typed::Token;
use crate::machine::command::{Command, Module, Opcode, count_items};
use crate::machine::descriptor::{Descriptor, Keys, Run, UNKNOWN};
use crate::machine::extension::Encoded;
use crate::machine::keys::hash;
use crate::machine::keys::kv::{Collection, Fields, Item, KEY_OVERHEAD_BYTES, Kind, Kv, Moment, Value};
use crate::machine::keys::strings::parse_integer;

/// A command. The numbers are part of the log format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Inspection {
    /// `HSTRLEN`.
    FieldLength = 0,
    /// `HRANDFIELD`.
    RandomFields = 1,
    /// `MEMORY USAGE`.
    Usage = 2,
    /// `OBJECT ENCODING`.
    Encoding = 3,
    /// `OBJECT REFCOUNT`.
    References = 4,
}

impl Inspection {
    /// Builds the command from the client's arguments after the key. `random` seeds a sample.
    #[must_use]
    pub fn encode<'a>(self, key: &[u8], args: impl Iterator<Item = &'a [u8]> + Clone, random: u64) -> Encoded {
        let encoded = Encoded::of_items((Module::Inspection, self as u8), key, args);
        if self == Self::RandomFields { encoded.with_time(random.cast_signed()) } else { encoded }
    }
}

type Handler = fn(Source<'_>, Args<'_>, &mut AnswerSink<'_>) -> Outcome;

/// By [`Inspection`].
const COMMANDS: &[(Descriptor, Handler)] = &[
    (reads("hstrlen"), field_length),
    (reads("hrandfield"), random_fields),
    (reads("memory|usage"), usage),
    (reads("object|encoding"), encoding),
    (reads("object|refcount"), references),
];

const fn reads(name: &'static str) -> Descriptor {
    Descriptor {
        has_listed_arguments: true,
        is_valid: Some(|command| count_items(command.arguments()).is_some()),
        run: Some(Run::Read(read)),
        ..Descriptor::read(name, Keys::One)
    }
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    COMMANDS.get(usize::from(command.subcommand())).map(|(descriptor, _)| descriptor)
}

/// Estimates the time of a command in nanoseconds, if it is an `HRANDFIELD`. Fields have no index by rank, so that walks the hash.
#[inline]
pub(super) fn cost_of(command: &Command<'_>) -> Option<fn(Source<'_>) -> usize> {
    fn cost(source: Source<'_>) -> usize {
        fields_of(source).map_or(0, Fields::len) * SCAN_NS + sets::picks_cost(source)
    }
    if command.opcode() == Opcode::Extension(Module::Inspection, Inspection::RandomFields as u8) {
        Some(cost)
    } else {
        None
    }
}

fn read(keys: &Kv, _: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some((_, handler)) = COMMANDS.get(usize::from(command.subcommand())) else { return answer.error(UNKNOWN) };
    handler(Source { keys, command }, Args::of(command), answer).unwrap_or_else(|fault| answer.error(&fault));
}

fn fields_of(source: Source<'_>) -> Outcome<Fields<'_>> {
    Ok(hash::fields(source.keys, source.command.key)?.unwrap_or_default())
}

fn value_of(source: Source<'_>) -> Option<Value<'_>> {
    source.keys.item(source.command.key).map(Item::value)
}

fn field_length(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    answer.count(fields_of(source)?.value(args.value()?).map_or(0, <[u8]>::len));
    Ok(())
}

fn random_fields(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let count = (!args.is_empty()).then(|| args.integer()).transpose()?;
    let has_values = args.flag("withvalues");
    args.end()?;
    let fields = fields_of(source)?;
    let picked = at_ranks(fields, sets::draw_ranks(fields.len(), count.unwrap_or(1), source.command.time)?);
    if has_values {
        answer.typed(|answer| {
            answer.counted(Token::Pairs, picked.len());
            answer.each(picked.into_iter(), |answer, (field, value)| {
                answer.token(Token::Pair);
                answer.bulk(field);
                answer.bulk(value);
            });
        });
        return Ok(());
    }
    match count {
        Some(_) => answer.array(picked.len()),
        None if picked.is_empty() => answer.nil(),
        None => {}
    }
    answer.each(picked.into_iter(), |answer, (field, _)| answer.bulk(field));
    Ok(())
}

/// Returns the field with each of these ranks, in one pass over the hash.
fn at_ranks(fields: Fields<'_>, ranks: Vec<usize>) -> Vec<(&[u8], &[u8])> {
    let mut picked = vec![(&b""[..], &b""[..]); ranks.len()];
    let mut wanted: Vec<(usize, usize)> = ranks.into_iter().zip(0..).collect();
    wanted.sort_unstable();
    let (mut rest, mut passed) = (fields.iter(), 0);
    for same in wanted.chunk_by(|one, next| one.0 == next.0) {
        let Some(field) = rest.nth(same[0].0 - passed) else { break };
        passed = same[0].0 + 1;
        same.iter().for_each(|(_, position)| picked[*position] = field);
    }
    picked
}

/// Answers what the key counts against the memory limit. That is exact, so `SAMPLES` is only checked.
fn usage(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    while args.option("samples") {
        if args.integer()? < 0 {
            return Err(SYNTAX.into());
        }
    }
    args.end()?;
    match value_of(source) {
        Some(value) => answer.count(KEY_OVERHEAD_BYTES + source.command.key.len() + value.len_bytes()),
        None => answer.nil(),
    }
    Ok(())
}

/// No two keys share a value.
fn references(source: Source<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    args.end()?;
    match value_of(source) {
        Some(_) => answer.int(1),
        None => answer.nil(),
    }
    Ok(())
}

fn encoding(source: Source<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    args.end()?;
    match value_of(source) {
        Some(value) => answer.bulk(encoding_of(value).as_bytes()),
        None => answer.nil(),
    }
    Ok(())
}

// Redis's default limits of its compact encodings.
const EMBSTR_BYTES_MAX: usize = 44;
const ELEMENT_BYTES_MAX: usize = 64;
const FIELDS_MAX: usize = 512;
const MEMBERS_MAX: usize = 128;
const INTEGERS_MAX: usize = 512;
const LIST_BYTES_MAX: usize = 8 << 10;

/// Returns Redis's name for a value of this type and size.
fn encoding_of(value: Value<'_>) -> &'static str {
    let is_short = |element: &[u8]| element.len() <= ELEMENT_BYTES_MAX;
    let is_integer = |text: &[u8]| parse_integer(text).is_some();
    match value {
        Value::Text(text) if text.len() > EMBSTR_BYTES_MAX => "raw",
        Value::Text(text) if is_integer(text) => "int",
        Value::Text(_) => "embstr",
        Value::Hash(fields) => {
            let is_small = fields.len() <= FIELDS_MAX && fields.iter().flat_map(<[_; 2]>::from).all(is_short);
            if is_small { "listpack" } else { "hashtable" }
        }
        Value::Collection(collection) => match collection.kind() {
            Kind::Set if has_few(collection, INTEGERS_MAX, is_integer) => "intset",
            Kind::Set | Kind::SortedSet if has_few(collection, MEMBERS_MAX, is_short) => "listpack",
            Kind::Set => "hashtable",
            Kind::SortedSet => "skiplist",
            Kind::List if collection.records().totals().bytes <= LIST_BYTES_MAX => "listpack",
            Kind::List => "quicklist",
            Kind::Stream => "stream",
        },
    }
}

/// Whether a set or sorted set has at most `len_max` members, which all fit.
fn has_few(set: Collection<'_>, len_max: usize, fits: impl Fn(&[u8]) -> bool) -> bool {
    set.len() <= len_max && set.scan(0, len_max).1.into_iter().all(|(member, _)| fits(member))
}
