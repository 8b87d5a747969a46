//! `struct`: packs numbers and strings by a format, as Roberto Ierusalimschy's library does on a 64-bit little-endian machine.

use mlua::{Error, FromLua, Lua, LuaString, MultiValue, Result, Value};

use super::{Library, RESULTS_MAX, Text, check_output};
use crate::script::luau::meter::Meter;
use crate::script::luau::number;

const INTEGER_BYTES_MAX: usize = 8;
/// The value of the highest bit of 64.
const SIGN: f64 = (1_u64 << 63) as f64;

pub(super) fn add(structs: &Library<'_>) -> Result<()> {
    structs.add("pack", pack)?;
    structs.add("unpack", unpack)?;
    structs.add("size", |_, meter, format: LuaString| {
        let (format, mut size) = (format.as_bytes(), 0);
        let mut format = Format::new(&format, meter);
        while let Some(Field { kind, len, padding }) = format.next(size)? {
            if kind == Kind::Terminated || len == 0 {
                return Err(Error::runtime("options 'c0' and 's' have no fixed size"));
            }
            size += padding + len;
        }
        Ok(size)
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Skipped,
    /// With length 0: the whole string when packing, and as many bytes as the previous value says when unpacking.
    Bytes,
    Terminated,
}

struct Field {
    kind: Kind,
    len: usize,
    /// Bytes before it that align it.
    padding: usize,
}

struct Format<'a> {
    rest: &'a [u8],
    meter: &'a Meter,
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(rest: &'a [u8], meter: &'a Meter) -> Self {
        Self { rest, meter, is_big_endian: false, alignment: 1 }
    }

    /// Returns the field that follows `offset` bytes.
    fn next(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&option) = self.rest.split_off_first() {
            self.meter.step()?;
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, len) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.number(4)? {
                    len @ 1..=INTEGER_BYTES_MAX => (integer, len),
                    len => return Err(Error::runtime(format!("integral size {len} is not within 1 to 8"))),
                },
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Skipped, 1),
                b'c' => (Kind::Bytes, self.number(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.configure(option)?;
                    continue;
                }
            };
            let alignment = if kind == Kind::Bytes { 1 } else { len.clamp(1, self.alignment) };
            // Sizes that are no power of two get the same padding as in C.
            let padding = (alignment - (offset & (alignment - 1))) & (alignment - 1);
            return Ok(Some(Field { kind, len, padding }));
        }
        Ok(None)
    }

    fn configure(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.number(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                alignment => return Err(Error::runtime(format!("alignment {alignment} is not a power of 2"))),
            },
            _ => return Err(Error::runtime(format!("invalid format option '{}'", option.escape_ascii()))),
        }
        Ok(())
    }

    fn number(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        match digits.len() {
            0 => Ok(default),
            1..=9 => Ok(digits.iter().fold(0, |number, digit| number * 10 + usize::from(digit - b'0'))),
            _ => Err(Error::runtime("integral size overflow")),
        }
    }

    /// Converts between little-endian order and that of the format.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "numbers are cut to their fields, as in C")]
fn pack(lua: &Lua, meter: &Meter, (format, mut values): (LuaString, MultiValue)) -> Result<LuaString> {
    let (format, mut out) = (format.as_bytes(), Vec::new());
    let mut format = Format::new(&format, meter);
    while let Some(Field { kind, len, padding }) = format.next(out.len())? {
        check_output(meter, &out)?;
        meter.step()?;
        out.resize(out.len() + padding, 0);
        let mut value = || values.pop_front().unwrap_or_default();
        match kind {
            Kind::Skipped => out.push(0),
            Kind::Bytes | Kind::Terminated => {
                let text = Text::from_lua(value(), lua)?.0.as_bytes();
                let text = if len == 0 { Some(&text[..]) } else { text.get(..len) };
                out.extend_from_slice(text.ok_or_else(|| Error::runtime("string too short"))?);
                out.extend((kind == Kind::Terminated).then_some(0));
            }
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                let bits = match f64::from_lua(value(), lua)? {
                    number if kind == Kind::Float && len == 4 => (number as f32).to_bits().into(),
                    number if kind == Kind::Float => number.to_bits(),
                    number if number >= SIGN => (number::truncate(number - SIGN) ^ i64::MIN).cast_unsigned(),
                    number => number::truncate(number).cast_unsigned(),
                };
                let bytes = &mut bits.to_le_bytes()[..len];
                format.reorder(bytes);
                out.extend_from_slice(bytes);
            }
        }
    }
    lua.create_string(out)
}

/// Returns the values, and then the position of the next byte. Positions count from 1.
fn unpack(
    lua: &Lua,
    meter: &Meter,
    (format, data, position): (LuaString, LuaString, Option<f64>),
) -> Result<MultiValue> {
    let (format, data, mut values) = (format.as_bytes(), data.as_bytes(), MultiValue::new());
    let position = position.map_or(1, number::truncate);
    if format.is_empty() && position != 0 {
        return Ok(MultiValue::from_vec(vec![Value::Number(position as f64)]));
    }
    let mut format = Format::new(&format, meter);
    let offset = usize::try_from(position).ok().and_then(|it| it.checked_sub(1)).filter(|offset| *offset <= data.len());
    let mut offset = offset.ok_or_else(|| Error::runtime("offset must be within the data string"))?;
    let too_short = || Error::runtime("data string too short");
    while let Some(Field { kind, len, padding }) = format.next(offset)? {
        if values.len() == RESULTS_MAX {
            return Err(Error::runtime("too many results"));
        }
        let rest = data.get(offset + padding..).ok_or_else(too_short)?;
        let len = match (kind, len) {
            (Kind::Terminated, _) => {
                rest.iter().position(|byte| *byte == 0).ok_or_else(|| Error::runtime("unfinished string in data"))?
            }
            (Kind::Bytes, 0) => {
                let len = values.pop_back().as_ref().and_then(number::of);
                let len = len.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?;
                usize::try_from(number::truncate(len)).map_err(|_| too_short())?
            }
            _ => len,
        };
        let bytes = rest.get(..len).ok_or_else(too_short)?;
        offset += padding + len + usize::from(kind == Kind::Terminated);
        match kind {
            Kind::Skipped => {}
            Kind::Bytes | Kind::Terminated => values.push_back(Value::String(lua.create_string(bytes)?)),
            Kind::Signed | Kind::Unsigned | Kind::Float => values.push_back(Value::Number(read(&format, kind, bytes))),
        }
    }
    values.push_back(Value::Number((offset + 1) as f64));
    Ok(values)
}

fn read(format: &Format<'_>, kind: Kind, bytes: &[u8]) -> f64 {
    let (mut word, unused_bits) = ([0; INTEGER_BYTES_MAX], 8 * (INTEGER_BYTES_MAX - bytes.len()));
    word[..bytes.len()].copy_from_slice(bytes);
    format.reorder(&mut word[..bytes.len()]);
    match (kind, word) {
        (Kind::Float, [a, b, c, d, ..]) if bytes.len() == 4 => f32::from_le_bytes([a, b, c, d]).into(),
        (Kind::Float, _) => f64::from_le_bytes(word),
        (Kind::Signed, _) => ((i64::from_le_bytes(word) << unused_bits) >> unused_bits) as f64,
        _ => u64::from_le_bytes(word) as f64,
    }
}
