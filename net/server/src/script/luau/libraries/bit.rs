//! `bit`: operations on signed 32-bit integers, as in LuaBitOp.

use mlua::{Result, Variadic};

use super::Library;

type Unary = fn(u32) -> u32;
type Binary = fn(u32, u32) -> u32;

pub(super) fn add(bit: &Library<'_>) -> Result<()> {
    let unary: [(_, Unary); 3] = [("tobit", |bits| bits), ("bnot", |bits| !bits), ("bswap", u32::swap_bytes)];
    for (name, apply) in unary {
        bit.add(name, move |_, _, number| Ok(apply(bits_of(number)).cast_signed()))?;
    }
    let folds: [(_, Binary); 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, apply) in folds {
        bit.add(name, move |_, _, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.iter().copied().map(bits_of).fold(bits_of(first), apply).cast_signed())
        })?;
    }
    let shifts: [(_, Binary); 5] = [
        ("lshift", u32::wrapping_shl),
        ("rshift", u32::wrapping_shr),
        ("arshift", |bits, by| bits.cast_signed().wrapping_shr(by).cast_unsigned()),
        ("rol", u32::rotate_left),
        ("ror", u32::rotate_right),
    ];
    for (name, apply) in shifts {
        bit.add(name, move |_, _, (number, by)| Ok(apply(bits_of(number), bits_of(by)).cast_signed()))?;
    }
    bit.add("tohex", |_, _, (number, digits): (f64, Option<f64>)| {
        let (text, digits) = (format!("{:08x}", bits_of(number)), digits.map_or(8, bits_of).cast_signed());
        let text = &text[8 - digits.unsigned_abs().min(8) as usize..];
        Ok(if digits < 0 { text.to_ascii_uppercase() } else { text.to_owned() })
    })
}

/// Adding 2^52 + 2^51 leaves the rounded number, modulo 2^32, in the low bits of the mantissa.
fn bits_of(number: f64) -> u32 {
    let [a, b, c, d, ..] = (number + 6_755_399_441_055_744.0).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}
