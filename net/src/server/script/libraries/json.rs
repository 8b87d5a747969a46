//! `cjson`, with the settings that Redis starts with.

use std::cell::Cell;
use std::fmt;

use mlua::{Error, Lua, LuaString, Result, Table, Value};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use super::{Library, array_shape, reserve_bytes, step_encoder};
use crate::server::script::budget::Budget;
use crate::server::script::{DEPTH_MAX, number};

pub(super) fn add(json: &Library<'_>) -> Result<()> {
    json.table.raw_set("null", Value::NULL)?;
    json.add("encode", |lua, budget, value: Value| {
        let mut encoder = Encoder { budget, out: Vec::new() };
        encoder.value(&value, 0)?;
        lua.create_string(encoder.out)
    })?;
    json.add("decode", |lua, budget, text: LuaString| {
        reserve_bytes(budget, &text)?;
        let (text, failure) = (text.as_bytes(), Cell::new(None));
        let mut parser = serde_json::Deserializer::from_slice(&text);
        let value = Decoder { lua, budget, failure: &failure }.deserialize(&mut parser);
        let value = value.and_then(|value| parser.end().map(|()| value));
        value.map_err(|error| failure.take().unwrap_or_else(|| Error::runtime(format!("invalid JSON: {error}"))))
    })
}

struct Encoder<'a> {
    budget: &'a Budget,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        step_encoder(self.budget, &self.out)?;
        match (value, number::of(value)) {
            (_, Some(number)) => self.number(number)?,
            (Value::String(text), _) => self.string(text)?,
            (Value::Boolean(value), _) => self.out.extend_from_slice(if *value { b"true" } else { b"false" }),
            (Value::Table(_), _) if depth == DEPTH_MAX => {
                return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({})", depth + 1)));
            }
            (Value::Table(table), _) => match array_shape(table, self.budget)? {
                Some((count, last)) if last > 10 && last > 2 * count => {
                    return Err(refusal(value, "excessively sparse array"));
                }
                Some((_, last @ 1..)) => self.array(table, last, depth + 1)?,
                _ => self.object(table, depth + 1)?,
            },
            _ if value.is_nil() || value.is_null() => self.out.extend_from_slice(b"null"),
            _ => return Err(refusal(value, "type not supported")),
        }
        Ok(())
    }

    fn array(&mut self, table: &Table, len: usize, depth: usize) -> Result<()> {
        for index in 1..=len {
            self.out.push(if index == 1 { b'[' } else { b',' });
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.out.push(b'{');
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            self.out.extend((index > 0).then_some(b','));
            match (&key, number::of(&key)) {
                (Value::String(text), _) => self.string(text)?,
                (_, Some(number)) => {
                    self.out.push(b'"');
                    self.number(number)?;
                    self.out.push(b'"');
                }
                _ => return Err(refusal(&key, "table key must be a number or string")),
            }
            self.out.push(b':');
            self.value(&value, depth)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if !number.is_finite() {
            return Err(refusal(&Value::Number(number), "must not be NaN or Inf"));
        }
        self.out.extend_from_slice(number::rounded(number).as_bytes());
        Ok(())
    }

    fn string(&mut self, text: &LuaString) -> Result<()> {
        reserve_bytes(self.budget, text)?;
        self.out.push(b'"');
        for &byte in text.as_bytes().iter() {
            let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                8..=10 | 12 | 13 => self.out.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
                ..0x20 | 0x7f => self.out.extend([b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)]),
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
        Ok(())
    }
}

fn refusal(value: &Value, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {}: {reason}", value.type_name()))
}

/// Builds Lua values while `serde_json` parses, which limits their depth.
#[derive(Clone, Copy)]
struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    /// An error of Lua's, which serde's error type cannot carry.
    failure: &'a Cell<Option<Error>>,
}

type Parsed<T, E> = std::result::Result<T, E>;

impl Decoder<'_> {
    fn check<T, E: de::Error>(self, result: Result<T>) -> Parsed<T, E> {
        result.map_err(|error| {
            self.failure.set(Some(error));
            E::custom("interrupted")
        })
    }
}

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Parsed<Value, D::Error> {
        self.check::<_, D::Error>(self.budget.step())?;
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Parsed<Value, E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, value: bool) -> Parsed<Value, E> {
        Ok(Value::Boolean(value))
    }

    fn visit_i64<E>(self, value: i64) -> Parsed<Value, E> {
        Ok(Value::Number(value as f64))
    }

    fn visit_u64<E>(self, value: u64) -> Parsed<Value, E> {
        Ok(Value::Number(value as f64))
    }

    fn visit_f64<E>(self, value: f64) -> Parsed<Value, E> {
        Ok(Value::Number(value))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Parsed<Value, E> {
        self.check(self.lua.create_string(text).map(Value::String))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut members: A) -> Parsed<Value, A::Error> {
        let table = self.check::<_, A::Error>(self.lua.create_table())?;
        while let Some(member) = members.next_element_seed(self)? {
            self.check::<_, A::Error>(table.raw_push(member))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Parsed<Value, A::Error> {
        let table = self.check::<_, A::Error>(self.lua.create_table())?;
        while let Some((key, value)) = members.next_entry_seed(self, self)? {
            self.check::<_, A::Error>(table.raw_set(key, value))?;
        }
        Ok(Value::Table(table))
    }
}
