//! Commands on the bits of a string. Bit 0 is the most significant of the first byte, and a string reads as 0 beyond its end.
//!
//! # Bounds
//! A write states how long it makes its string, so the leader checks `limits.value_max` before it appends.

mod fields;
#[cfg(test)]
mod tests;

use core::ops::Range;

use super::algebra::STORES;
use super::args::{Args, SYNTAX};
use super::spec::Spec;
use super::{Outcome, Source, Steps, Target, moves, text_in};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::machine::descriptor::Layout;
use crate::machine::keys::kv::KEY_OVERHEAD_BYTES;
use crate::machine::keys::strings::{STRING_BYTES_MAX, TOO_LONG, parse_integer};
use crate::machine::legacy::Rules;

pub(super) const SPECS: &[Spec] = &[
    Spec::write("setbit", set).reveals().grows(growth).operands(&["offset", "bit"]).revised(),
    Spec::read("getbit", get),
    Spec::read("bitcount", count).costs(scan_cost),
    Spec::read("bitpos", find).costs(scan_cost),
    Spec::evaluated("bitop", STORES, combine).keys(Layout::AllButFirst).costs(scan_cost),
    Spec::write("bitfield", fields::write).reveals().grows(growth).event("setbit").revised(),
    Spec::read("bitfield_ro", fields::read),
];

const BAD_OFFSET: &str = "ERR bit offset is not an integer or out of range";
const BAD_BIT: &str = "ERR bit is not an integer or out of range";
const TOO_MUCH: &str = "ERR the sources have more than 64 MiB together; combine them in parts";
const BYTES_PER_NS: usize = 4;

/// Returns how long a command of this family makes its string at least; `None` if it writes no bit.
pub(super) fn stated_len(command: &Command<'_>) -> Option<usize> {
    match command.descriptor().name {
        "setbit" => parse_set(Args::of(command)).ok().map(|(offset, _)| offset / 8 + 1),
        "bitfield" => fields::stated_len(Args::of(command)),
        _ => None,
    }
}

fn growth(write: &Command<'_>) -> usize {
    stated_len(write).map_or(0, |len| KEY_OVERHEAD_BYTES + write.key.len() + len)
}

fn scan_cost(source: Source<'_>) -> usize {
    source.text_bytes().min(STRING_BYTES_MAX) / BYTES_PER_NS
}

/// Reads an offset that counts in units of `scale` bits. Redis accepts 2³² bits.
fn parse_offset(text: &[u8], scale: u32) -> Outcome<usize> {
    let offset = parse_integer(text).and_then(|offset| u32::try_from(offset).ok()?.checked_mul(scale));
    offset.map(|offset| offset as usize).ok_or(BAD_OFFSET.into())
}

fn check_len(len: usize) -> Outcome {
    if len > STRING_BYTES_MAX { Err(TOO_LONG.into()) } else { Ok(()) }
}

fn bit_at(text: &[u8], offset: usize) -> bool {
    text.get(offset / 8).is_some_and(|byte| byte & (0x80 >> (offset % 8)) != 0)
}

fn parse_set(mut args: Args<'_>) -> Outcome<(usize, bool)> {
    let offset = parse_offset(args.value()?, 1)?;
    let bit @ (0 | 1) = args.integer_or(BAD_BIT)? else { return Err(BAD_BIT.into()) };
    args.end().map(|()| (offset, bit == 1))
}

fn set(target: &mut Target<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let (offset, bit) = parse_set(args)?;
    let (text, at) = (target.text()?.unwrap_or_default(), offset / 8);
    let old = bit_at(text, offset);
    check_len(at + 1)?;
    if old != bit || text.len() <= at {
        let byte = text.get(at).copied().unwrap_or(0) ^ (u8::from(old != bit) << (7 - offset % 8));
        patch(target, at + 1, &[(at, byte)]);
    }
    answer.int(old.into());
    Ok(())
}

/// Pads the string to `len`, and sets bytes at offsets below that.
fn patch(target: &mut Target<'_>, len: usize, bytes: &[(usize, u8)]) {
    if Rules::of(target.command).is_revised() && target.keys.try_patch((target.slot, target.command.key), len, bytes) {
        return;
    }
    target.edit_text(|text| {
        text.resize(text.len().max(len), 0);
        bytes.iter().for_each(|&(at, byte)| text[at] = byte);
    });
}

fn get(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let offset = parse_offset(args.value()?, 1)?;
    answer.int(bit_at(source.text()?.unwrap_or_default(), offset).into());
    Ok(())
}

/// Reads `[BYTE | BIT]`, and returns the bits of that unit.
fn parse_unit(args: &mut Args<'_>) -> Outcome<usize> {
    if args.is_empty() { Ok(8) } else { args.choice(&[("byte", 8), ("bit", 1)]) }
}

fn integer_or_default(args: &mut Args<'_>, default: i64) -> Outcome<i64> {
    if args.is_empty() { Ok(default) } else { args.integer() }
}

/// Returns the bits from unit `first` through `last`. Negative ones count from the end, and stop at the first unit.
fn bits_between(text: &[u8], (first, last): (i64, i64), unit: usize) -> Range<usize> {
    let len = text.len() * 8 / unit;
    let from_start = |at: i64| {
        let distance = usize::try_from(at.unsigned_abs()).unwrap_or(usize::MAX);
        if at < 0 { len.saturating_sub(distance) } else { distance.min(len) }
    };
    let (start, end) = (from_start(first), (from_start(last) + 1).min(len));
    start * unit..end.max(start) * unit
}

/// Splits a range of bits into those before its whole words, these words, and the bits after them.
fn split(text: &[u8], bits: Range<usize>) -> (Range<usize>, &[[u8; 8]], Range<usize>) {
    let start = bits.start.next_multiple_of(64).min(bits.end);
    let end = start + (bits.end - start) / 64 * 64;
    (bits.start..start, text[start / 8..end / 8].as_chunks().0, end..bits.end)
}

fn count(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let Some(text) = source.text()? else {
        answer.int(0);
        return Ok(());
    };
    if args.len() > 3 {
        return Err(SYNTAX.into());
    }
    let (first, last) = (integer_or_default(&mut args, 0)?, integer_or_default(&mut args, -1)?);
    let is_reversed = last < first && first < 0;
    let bits = if is_reversed { 0..0 } else { bits_between(text, (first, last), parse_unit(&mut args)?) };
    let (head, words, tail) = split(text, bits);
    let in_words: usize = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones() as usize).sum();
    answer.count(in_words + head.chain(tail).filter(|offset| bit_at(text, *offset)).count());
    Ok(())
}

fn find(source: Source<'_>, mut args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let bit @ (0 | 1) = args.integer()? else { return Err("ERR The bit argument must be 1 or 0.".into()) };
    let Some(text) = source.text()? else {
        answer.int(-bit);
        return Ok(());
    };
    if args.len() > 3 {
        return Err(SYNTAX.into());
    }
    let (bit, first) = (bit == 1, integer_or_default(&mut args, 0)?);
    // Redis checks the unit before the end.
    let (mut end, has_end) = (args.clone(), args.next().is_some());
    let unit = parse_unit(&mut args)?;
    let bits = bits_between(text, (first, integer_or_default(&mut end, -1)?), unit);
    let (head, words, _) = split(text, bits.clone());
    let without = [if bit { 0 } else { u8::MAX }; 8];
    let rest = head.end + 64 * words.iter().take_while(|word| **word == without).count()..bits.end;
    let padding = (!bit && !has_end && !bits.is_empty()).then_some(bits.end);
    match head.chain(rest).find(|offset| bit_at(text, *offset) == bit).or(padding) {
        Some(offset) => answer.count(offset),
        None => answer.int(-1),
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    And,
    Or,
    Xor,
    Not,
}

fn combine(steps: &mut dyn Steps, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    use Operator::{And, Not, Or, Xor};
    let mut args = Args::of(command);
    let (operator, to) = (args.choice(&[("and", And), ("or", Or), ("xor", Xor), ("not", Not)])?, args.value()?);
    if operator == Not && args.len() != 1 {
        return Err("ERR BITOP NOT must be called with a single source key.".into());
    }
    let texts = args.map(|key| text_in(steps.keys(), key).map(Option::unwrap_or_default));
    let texts = texts.collect::<Outcome<Vec<_>>>()?;
    if texts.iter().map(|text| text.len()).sum::<usize>() > STRING_BYTES_MAX {
        return Err(TOO_MUCH.into());
    }
    let (first, others) = texts.split_first().ok_or(SYNTAX)?;
    let len = others.iter().map(|text| text.len()).fold(first.len(), usize::max);
    let mut result = first.to_vec();
    if operator == Not {
        result.iter_mut().for_each(|byte| *byte = !*byte);
    }
    for text in others {
        result.resize(if operator == And { result.len().min(text.len()) } else { len }, 0);
        let pairs = result.iter_mut().zip(*text);
        match operator {
            And => pairs.for_each(|(byte, other)| *byte &= other),
            Or => pairs.for_each(|(byte, other)| *byte |= other),
            Xor | Not => pairs.for_each(|(byte, other)| *byte ^= other),
        }
    }
    result.resize(len, 0);
    if result.is_empty() {
        moves::store(steps, to, &[])?;
    } else {
        steps.write(&Command { value: &result, ..Command::new(Op::Set, to) })?;
    }
    answer.count(len);
    Ok(())
}
