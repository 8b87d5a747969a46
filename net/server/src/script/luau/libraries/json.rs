//! `cjson`, with the settings that Redis starts with.

mod decode;

use mlua::{Error, LuaString, Result, Table, Value};

use super::{Library, Text, array_shape, reserve_bytes, step_encoder};
use crate::script::luau::budget::Budget;
use crate::script::luau::number;

const NESTING_MAX: usize = 1000;

pub(super) fn add(json: &Library<'_>) -> Result<()> {
    json.table.raw_set("null", Value::NULL)?;
    json.add("encode", |lua, budget, value: Value| {
        let mut encoder = Encoder { budget, out: Vec::new() };
        encoder.value(&value, 0)?;
        lua.create_string(encoder.out)
    })?;
    json.add("decode", |lua, budget, Text(text): Text| {
        reserve_bytes(budget, &text)?;
        decode::decode(lua, budget, &text.as_bytes())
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
            (Value::Table(_), _) if depth == NESTING_MAX => {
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
