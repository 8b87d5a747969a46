//! `cjson`, with the settings that Redis starts with.
//!
//! A native function cannot be suspended, so each call converts one chunk of a document, and `prelude.lua` loops. Between two
//! calls Lua holds the converter and a list of its open tables, so an aborted script leaves only garbage.

mod decode;
mod encode;

use mlua::{AnyUserData, Lua, Result, Value};

use super::{Library, Text, reserve_bytes};
use crate::script::luau::meter::Meter;
use crate::script::luau::raw::Stack;
use decode::Decoder;
use encode::Encoder;

const NESTING_MAX: usize = 1000;
/// The values of a chunk, which takes about 25 µs.
const CHUNK_LEN: usize = 256;
/// So many bytes of a string count as one more value.
const VALUE_BYTES: usize = 64;

/// The result; or the open tables and the converter, which the next call must pass after the first argument.
type Chunk = (Value, Option<AnyUserData>);

pub(super) fn add(json: &Library<'_>) -> Result<()> {
    json.table.raw_set("null", Value::NULL)?;
    json.add("encode", |lua, meter, (value, open, paused): (Value, Value, Option<AnyUserData>)| {
        let first = if paused.is_some() { open } else { value };
        convert(lua, meter, (first, paused), |encoder: &mut Encoder, stack| encoder.advance(stack, meter))
    })?;
    json.add("decode", |lua, meter, (Text(text), open, paused): (Text, Value, Option<AnyUserData>)| {
        let text = text.as_bytes();
        if paused.is_none() {
            reserve_bytes(meter, &text)?;
        }
        convert(lua, meter, (open, paused), |decoder: &mut Decoder, stack| decoder.advance(stack, &text))
    })
}

/// Converts one chunk. `advance` finds on the stack what it has left there, or at first `value`. It returns whether it has ended,
/// and then leaves only the result.
fn convert<C: Default + 'static>(
    lua: &Lua,
    meter: &Meter,
    (value, paused): Chunk,
    advance: impl FnOnce(&mut C, &mut Stack) -> Result<bool>,
) -> Result<Chunk> {
    let mut converter = paused.as_ref().map_or_else(|| Ok(C::default()), AnyUserData::take)?;
    let (has_ended, value) = Stack::with(lua, value, |stack| {
        if paused.is_some() {
            stack.unpack();
        }
        let has_ended = advance(&mut converter, stack)?;
        if !has_ended {
            stack.pack();
        }
        Ok(has_ended)
    })?;
    meter.check()?;
    Ok((value, (!has_ended).then(|| lua.create_any_userdata(converter)).transpose()?))
}
