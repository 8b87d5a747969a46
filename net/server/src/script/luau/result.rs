//! Converts the value that a script returns into an answer, by Redis's rules.
//!
//! The answer is collected first: the length of a table is not known in advance, and an abort must write nothing. No metamethod runs.

use std::ops::Range;

use mlua::{Lua, LuaString, Result, Table, Value};
use quorate_engine::machine::answer::typed::Token;
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_resp::Protocol;

use super::meter::Meter;
use super::{DEPTH_MAX, number};

/// Capacity that is kept for the next script.
const KEPT_LEN_MAX: usize = 4096;

/// Collects one answer at a time.
pub(super) struct Converter {
    nodes: Vec<Node>,
    texts: Vec<u8>,
    /// The fields that give a table another meaning than that of an array, by precedence.
    tags: Vec<(LuaString, Tag)>,
    /// The version that the script has chosen, which decides about booleans.
    protocol: Protocol,
}

enum Node {
    Token(Token<'static>),
    Text(Text, Range<usize>),
}

#[derive(Clone, Copy)]
enum Text {
    Bulk,
    Status,
    Error,
    Double,
}

#[derive(Clone, Copy)]
enum Tag {
    Text(Text),
    Verbatim,
    Map,
    Set,
}

impl Converter {
    pub(super) fn new(lua: &Lua) -> Result<Self> {
        let tags = [
            ("err", Tag::Text(Text::Error)),
            ("ok", Tag::Text(Text::Status)),
            ("double", Tag::Text(Text::Double)),
            ("big_number", Tag::Text(Text::Bulk)),
            ("verbatim_string", Tag::Verbatim),
            ("map", Tag::Map),
            ("set", Tag::Set),
        ];
        let tags = tags.into_iter().map(|(name, tag)| Ok((lua.create_string(name)?, tag))).collect::<Result<_>>()?;
        Ok(Self { nodes: Vec::new(), texts: Vec::new(), tags, protocol: Protocol::V2 })
    }

    pub(super) fn collect(&mut self, value: &Value, protocol: Protocol, meter: &Meter) -> Result<()> {
        self.protocol = protocol;
        self.value(value, 0, meter)
    }

    pub(super) fn collect_error(&mut self, text: &[u8]) {
        self.text(Text::Error, text);
    }

    pub(super) fn write(&self, answer: &mut AnswerSink<'_>) {
        let mut tokens = self.nodes.iter().map(|node| match node {
            Node::Token(token) => *token,
            Node::Text(kind, range) => match (kind, &self.texts[range.clone()]) {
                (Text::Bulk, text) => Token::Plain(Answer::Bulk(text)),
                (Text::Status, b"OK") => Token::Plain(Answer::Ok),
                (Text::Status, text) => Token::Plain(Answer::Word(text)),
                (Text::Error, text) => Token::Plain(Answer::Error(text)),
                (Text::Double, text) => Token::Double(text),
            },
        });
        match tokens.next() {
            Some(scalar @ Token::Plain(Answer::Ok | Answer::Nil | Answer::Int(_) | Answer::Bulk(_))) => {
                answer.token(scalar)
            }
            first => answer.typed(|answer| first.into_iter().chain(tokens).for_each(|token| answer.token(token))),
        }
    }

    pub(super) fn clear(&mut self) {
        self.nodes.clear();
        self.nodes.shrink_to(KEPT_LEN_MAX);
        self.texts.clear();
        self.texts.shrink_to(KEPT_LEN_MAX);
    }

    fn value(&mut self, value: &Value, depth: usize, meter: &Meter) -> Result<()> {
        meter.step()?;
        // A small table can refer to one value many times.
        if self.texts.len() + self.nodes.len() * size_of::<Node>() > meter.memory_bytes_max() {
            return Err(meter.abort(meter.out_of_memory()));
        }
        let integer = |number| Node::Token(Token::Plain(Answer::Int(number)));
        match value {
            Value::String(text) => self.text(Text::Bulk, &text.as_bytes()),
            Value::Table(_) if depth == DEPTH_MAX => self.collect_error(b"ERR reached lua stack limit"),
            Value::Table(table) => self.table(table, depth + 1, meter)?,
            Value::Boolean(value) if self.protocol == Protocol::V3 => {
                self.nodes.push(Node::Token(Token::Boolean(*value)))
            }
            Value::Boolean(true) => self.nodes.push(integer(1)),
            _ => self.nodes.push(number::of(value).map_or(NIL, |number| integer(number::truncate(number)))),
        }
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize, meter: &Meter) -> Result<()> {
        for at in 0..self.tags.len() {
            let (name, tag) = &self.tags[at];
            match (*tag, table.raw_get(name)?) {
                (Tag::Text(Text::Double), value) => {
                    let Some(number) = number::of(&value) else { continue };
                    let mut text = Vec::new();
                    number::write_shortest(number, &mut text);
                    self.text(Text::Double, &text);
                }
                (Tag::Text(kind), Value::String(text)) => self.text(kind, &text.as_bytes()),
                (Tag::Verbatim, Value::Table(fields)) => {
                    let Value::String(text) = fields.raw_get("string")? else { continue };
                    self.text(Text::Bulk, &text.as_bytes());
                }
                (tag @ (Tag::Map | Tag::Set), Value::Table(members)) => self.keyed(tag, &members, depth, meter)?,
                _ => continue,
            }
            return Ok(());
        }
        let (head, mut count) = (self.nodes.len(), 0);
        self.nodes.push(NIL);
        for member in table.sequence_values() {
            self.value(&member?, depth, meter)?;
            count += 1;
        }
        self.nodes[head] = Node::Token(Token::Plain(Answer::Array { count, rest: &[] }));
        Ok(())
    }

    fn keyed(&mut self, tag: Tag, table: &Table, depth: usize, meter: &Meter) -> Result<()> {
        let (head, mut count, is_map) = (self.nodes.len(), 0, matches!(tag, Tag::Map));
        self.nodes.push(NIL);
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.value(&key, depth, meter)?;
            if is_map {
                self.value(&value, depth, meter)?;
            }
            count += 1;
        }
        self.nodes[head] =
            Node::Token(if is_map { Token::Plain(Answer::Map { count, rest: &[] }) } else { Token::Set(count) });
        Ok(())
    }

    fn text(&mut self, kind: Text, bytes: &[u8]) {
        let start = self.texts.len();
        self.texts.extend_from_slice(bytes);
        self.nodes.push(Node::Text(kind, start..self.texts.len()));
    }
}

const NIL: Node = Node::Token(Token::Plain(Answer::Nil));
