//! `cmsgpack`: MessagePack without extension types.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Value};
use rmp::{Marker, encode};

use super::{Library, RESULTS_MAX, array_shape, check_output};
use crate::script::luau::meter::Meter;
use crate::script::luau::{DEPTH_MAX, number};

/// As in Redis, tables below this depth are packed as nil.
const PACKED_DEPTH_MAX: usize = 16;

pub(super) fn add(msgpack: &Library<'_>) -> Result<()> {
    msgpack.add("pack", |lua, meter, values: MultiValue| {
        if values.is_empty() {
            return Err(Error::runtime("MessagePack pack needs input."));
        }
        let mut out = Vec::new();
        values.iter().try_for_each(|value| pack(value, 0, meter, &mut out))?;
        lua.create_string(out)
    })?;
    msgpack.add("unpack", |lua, meter, bytes: LuaString| {
        Decoder { lua, meter, rest: &bytes.as_bytes() }.values(usize::MAX)
    })?;
    msgpack.add("unpack_one", |lua, meter, (bytes, offset)| unpack_from(lua, meter, (bytes, 1.0, offset)))?;
    msgpack.add("unpack_limit", unpack_from)
}

fn pack(value: &Value, depth: usize, meter: &Meter, out: &mut Vec<u8>) -> Result<()> {
    check_output(meter, out)?;
    meter.step()?;
    let len = |len: usize| u32::try_from(len).expect("the heap is far below 4 GiB");
    match (value, number::of(value)) {
        (_, Some(number)) => pack_number(number, out)?,
        (Value::Boolean(value), _) => encode::write_bool(out, *value)?,
        (Value::String(text), _) => {
            let text = text.as_bytes();
            encode::write_str_len(out, len(text.len())).map_err(Error::external)?;
            out.extend_from_slice(&text);
        }
        (Value::Table(table), _) if depth < PACKED_DEPTH_MAX => match array_shape(table, meter)? {
            Some((count, last)) if count == last => {
                encode::write_array_len(out, len(count)).map_err(Error::external)?;
                (1..=count).try_for_each(|index| pack(&table.raw_get(index)?, depth + 1, meter, out))?;
            }
            _ => {
                let pairs = || table.pairs::<Value, Value>();
                let count = pairs().try_fold(0, |count, _| meter.step().map(|()| count + 1))?;
                encode::write_map_len(out, count).map_err(Error::external)?;
                for pair in pairs() {
                    <[Value; 2]>::from(pair?).iter().try_for_each(|value| pack(value, depth + 1, meter, out))?;
                }
            }
        },
        _ => encode::write_nil(out)?,
    }
    Ok(())
}

fn pack_number(number: f64, out: &mut Vec<u8>) -> Result<()> {
    #[expect(clippy::cast_possible_truncation, reason = "used only if nothing is lost")]
    let short = number as f32;
    match number::exact(number) {
        Some(whole) => encode::write_sint(out, whole).map(drop),
        None if f64::from(short) == number => encode::write_f32(out, short),
        None => encode::write_f64(out, number),
    }
    .map_err(Error::external)
}

/// Returns the offset of the next value, or -1 at the end, and then up to `limit` values. With neither a limit nor
/// an offset, returns just the values.
fn unpack_from(lua: &Lua, meter: &Meter, (bytes, limit, offset): (LuaString, f64, Option<f64>)) -> Result<MultiValue> {
    #[expect(clippy::cast_possible_truncation, reason = "they are C's `int`")]
    let [Ok(limit), Ok(offset)] = [limit, offset.unwrap_or(0.0)].map(|it| usize::try_from(number::truncate(it) as i32))
    else {
        return Err(Error::runtime("Invalid request to unpack with a negative offset or limit."));
    };
    let bytes = bytes.as_bytes();
    let rest = bytes.get(offset..);
    let rest = rest.ok_or_else(|| Error::runtime("Start offset greater than input length."))?;
    let mut decoder = Decoder { lua, meter, rest };
    if (limit, offset) == (0, 0) {
        return decoder.values(usize::MAX);
    }
    let mut values = decoder.values(limit)?;
    let next = if decoder.rest.is_empty() { -1.0 } else { (bytes.len() - decoder.rest.len()) as f64 };
    values.push_front(Value::Number(next));
    Ok(values)
}

struct Decoder<'a> {
    lua: &'a Lua,
    meter: &'a Meter,
    rest: &'a [u8],
}

impl Decoder<'_> {
    fn values(&mut self, limit: usize) -> Result<MultiValue> {
        let mut values = MultiValue::new();
        while !self.rest.is_empty() && values.len() < limit {
            if values.len() == RESULTS_MAX {
                return Err(Error::runtime("too many return values at once; use unpack_one or unpack_limit instead."));
            }
            values.push_back(self.value(0)?);
        }
        Ok(values)
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.meter.step()?;
        if depth > DEPTH_MAX {
            return Err(Error::runtime("Input is nested too deeply."));
        }
        let marker = Marker::from_u8(u8::from_be_bytes(self.take()?));
        let len = match marker {
            Marker::FixStr(len) | Marker::FixArray(len) | Marker::FixMap(len) => len.into(),
            Marker::Str8 | Marker::Bin8 => u8::from_be_bytes(self.take()?).into(),
            Marker::Str16 | Marker::Bin16 | Marker::Array16 | Marker::Map16 => u16::from_be_bytes(self.take()?).into(),
            Marker::Str32 | Marker::Bin32 | Marker::Array32 | Marker::Map32 => {
                u32::from_be_bytes(self.take()?) as usize
            }
            _ => return self.scalar(marker),
        };
        // Each member takes a byte at least.
        let (bytes, behind) = self.rest.split_at_checked(len).ok_or_else(missing_bytes)?;
        match marker {
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                let table = self.lua.create_table_with_capacity(len.min(RESULTS_MAX), 0)?;
                (1..=len).try_for_each(|index| table.raw_seti(index, self.value(depth + 1)?))?;
                Ok(Value::Table(table))
            }
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
                let table = self.lua.create_table()?;
                (0..len).try_for_each(|_| table.raw_set(self.value(depth + 1)?, self.value(depth + 1)?))?;
                Ok(Value::Table(table))
            }
            _ => {
                self.rest = behind;
                self.lua.create_string(bytes).map(Value::String)
            }
        }
    }

    fn scalar(&mut self, marker: Marker) -> Result<Value> {
        Ok(Value::Number(match marker {
            Marker::Null => return Ok(Value::Nil),
            Marker::True | Marker::False => return Ok(Value::Boolean(marker == Marker::True)),
            Marker::FixPos(number) => number.into(),
            Marker::FixNeg(number) => number.into(),
            Marker::U8 => u8::from_be_bytes(self.take()?).into(),
            Marker::U16 => u16::from_be_bytes(self.take()?).into(),
            Marker::U32 => u32::from_be_bytes(self.take()?).into(),
            Marker::I8 => i8::from_be_bytes(self.take()?).into(),
            Marker::I16 => i16::from_be_bytes(self.take()?).into(),
            Marker::I32 => i32::from_be_bytes(self.take()?).into(),
            // As in Valkey, integers from 2^63 wrap around.
            Marker::I64 | Marker::U64 => i64::from_be_bytes(self.take()?) as f64,
            Marker::F32 => f32::from_be_bytes(self.take()?).into(),
            Marker::F64 => f64::from_be_bytes(self.take()?),
            _ => return Err(Error::runtime("Bad data format in input.")),
        }))
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or_else(missing_bytes)?;
        self.rest = rest;
        Ok(*bytes)
    }
}

fn missing_bytes() -> Error {
    Error::runtime("Missing bytes in input.")
}
