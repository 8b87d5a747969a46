//! `cjson.encode`.

use std::ffi::c_int;

use mlua::{Error, Result};

use super::{CHUNK_LEN, NESTING_MAX, VALUE_BYTES};
use crate::script::luau::libraries::{check_output, reserve_bytes};
use crate::script::luau::meter::Meter;
use crate::script::luau::number;
use crate::script::luau::raw::{Item, Stack};

#[derive(Default)]
pub(super) struct Encoder {
    out: Vec<u8>,
    /// One for each table on the stack.
    open: Vec<Table>,
}

#[derive(Clone, Copy)]
enum Table {
    /// Its keys before `position` are positive integers.
    Unknown {
        position: c_int,
        count: i64,
        last: i64,
    },
    Array {
        written: c_int,
        len: c_int,
    },
    Object {
        position: c_int,
    },
}

impl Encoder {
    /// Writes a chunk. Returns whether it was the last.
    pub(super) fn advance(&mut self, stack: &mut Stack, meter: &Meter) -> Result<bool> {
        if self.open.is_empty() {
            self.value(stack, meter)?;
        }
        let (start, mut count) = (self.out.len(), 0);
        while let Some(table) = self.open.pop() {
            match table {
                Table::Unknown { position, count, last } => self.classify(stack, position, (count, last))?,
                Table::Array { written, len } => self.element(stack, meter, written..len)?,
                Table::Object { position } => self.field(stack, meter, position)?,
            }
            check_output(meter, &self.out)?;
            count += 1;
            if count + (self.out.len() - start) / VALUE_BYTES >= CHUNK_LEN && !self.open.is_empty() {
                return Ok(false);
            }
        }
        stack.push(Item::String(&self.out));
        Ok(true)
    }

    /// Writes and pops a scalar, or opens a table.
    fn value(&mut self, stack: &mut Stack, meter: &Meter) -> Result<()> {
        match stack.peek(0) {
            Item::Number(number) => self.number(number)?,
            Item::String(text) => self.string(text, meter)?,
            Item::Boolean(value) => self.out.extend_from_slice(if value { b"true" } else { b"false" }),
            Item::Nil | Item::Null => self.out.extend_from_slice(b"null"),
            Item::Table if self.open.len() == NESTING_MAX => {
                return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({})", NESTING_MAX + 1)));
            }
            Item::Table => {
                self.open.push(Table::Unknown { position: 0, count: 0, last: 0 });
                return Ok(());
            }
            other @ (Item::Function | Item::Other) => return Err(refusal(other, "type not supported")),
        }
        stack.pop(1);
        Ok(())
    }

    /// Looks at one more key of a table.
    fn classify(&mut self, stack: &mut Stack, position: c_int, (count, last): (i64, i64)) -> Result<()> {
        let table = if let Some(position) = stack.push_pair(position) {
            let index = if let Item::Number(key) = stack.peek(1) { number::exact(key) } else { None };
            stack.pop(2);
            match index {
                Some(index @ 1..) => Table::Unknown { position, count: count + 1, last: last.max(index) },
                _ => Table::Object { position: 0 },
            }
        } else {
            match c_int::try_from(last).ok().filter(|_| last <= 10 || last <= 2 * count) {
                None => return Err(refusal(Item::Table, "excessively sparse array")),
                Some(0) => Table::Object { position: 0 },
                Some(len) => Table::Array { written: 0, len },
            }
        };
        self.open.push(table);
        Ok(())
    }

    fn element(&mut self, stack: &mut Stack, meter: &Meter, left: std::ops::Range<c_int>) -> Result<()> {
        if left.is_empty() {
            self.out.push(b']');
            stack.pop(1);
            return Ok(());
        }
        self.out.push(if left.start == 0 { b'[' } else { b',' });
        self.open.push(Table::Array { written: left.start + 1, len: left.end });
        stack.push_element(left.start + 1);
        self.value(stack, meter)
    }

    fn field(&mut self, stack: &mut Stack, meter: &Meter, position: c_int) -> Result<()> {
        let Some(next) = stack.push_pair(position) else {
            self.out.extend_from_slice(if position == 0 { b"{}" } else { b"}" });
            stack.pop(1);
            return Ok(());
        };
        self.out.push(if position == 0 { b'{' } else { b',' });
        match stack.peek(1) {
            Item::String(text) => self.string(text, meter)?,
            Item::Number(number) => {
                self.out.push(b'"');
                self.number(number)?;
                self.out.push(b'"');
            }
            other => return Err(refusal(other, "table key must be a number or string")),
        }
        self.out.push(b':');
        self.open.push(Table::Object { position: next });
        stack.remove(1);
        self.value(stack, meter)
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if !number.is_finite() {
            return Err(refusal(Item::Number(number), "must not be NaN or Inf"));
        }
        number::write_rounded(number, &mut self.out);
        Ok(())
    }

    fn string(&mut self, text: &[u8], meter: &Meter) -> Result<()> {
        reserve_bytes(meter, text)?;
        self.out.push(b'"');
        for &byte in text {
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

fn refusal(value: Item<'_>, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {}: {reason}", value.type_name()))
}
