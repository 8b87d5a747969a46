//! `BITFIELD`: integers of 1 to 64 bits at any offset, with their most significant bit first.

use core::ops::Range;
use std::collections::BTreeMap;

use super::{check_len, parse_offset};
use crate::machine::answer::AnswerSink;
use crate::machine::keys::collections::args::{Args, SYNTAX};
use crate::machine::keys::collections::{Outcome, Source, Target};
use crate::machine::keys::strings::parse_integer;

const BAD_TYPE: &str =
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";

#[derive(Clone, Copy)]
struct Field {
    is_signed: bool,
    width: u32,
    offset: usize,
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

#[derive(Clone, Copy)]
struct Step {
    field: Field,
    action: Action,
    overflow: Overflow,
}

impl Field {
    fn parse(args: &mut Args<'_>) -> Outcome<Self> {
        let (sign, digits) = args.value()?.split_first().ok_or(BAD_TYPE)?;
        let (is_signed, width) = match (*sign, parse_integer(digits).and_then(|width| u32::try_from(width).ok())) {
            (b'i', Some(width @ 1..=64)) => (true, width),
            (b'u', Some(width @ 1..=63)) => (false, width),
            _ => return Err(BAD_TYPE.into()),
        };
        let text = args.value()?;
        let (digits, scale) = text.strip_prefix(b"#").map_or((text, 1), |index| (index, width));
        Ok(Self { is_signed, width, offset: parse_offset(digits, scale)? })
    }

    fn bytes(self) -> Range<usize> {
        self.offset / 8..(self.offset + self.width as usize).div_ceil(8)
    }

    /// Returns how many bits of its last byte follow it.
    fn shift(self) -> usize {
        self.bytes().end * 8 - self.offset - self.width as usize
    }

    fn mask(self) -> i128 {
        (1 << self.width) - 1
    }

    fn min(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    /// Returns the value that has the low bits of `number`.
    fn wrap(self, number: i128) -> i128 {
        ((number - self.min()) & self.mask()) + self.min()
    }

    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let clamped = number.clamp(self.min(), self.min() + self.mask());
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(clamped),
            Overflow::Fail => (clamped == number).then_some(number),
        }
    }
}

fn parse(mut args: Args<'_>) -> Outcome<Vec<Step>> {
    let (mut steps, mut overflow) = (Vec::new(), Overflow::Wrap);
    while !args.is_empty() {
        let operand_count = args.clone().skip(1).take(3).count();
        if args.option("overflow") {
            let choices = [("wrap", Overflow::Wrap), ("sat", Overflow::Saturate), ("fail", Overflow::Fail)];
            overflow = args.choice(&choices).map_err(|_| "ERR Invalid OVERFLOW type specified")?;
        } else if operand_count >= 2 && args.flag("get") {
            steps.push(Step { field: Field::parse(&mut args)?, action: Action::Get, overflow });
        } else if operand_count == 3 {
            let is_set = args.choice(&[("set", true), ("incrby", false)])?;
            let (field, number) = (Field::parse(&mut args)?, args.integer()?);
            steps.push(Step {
                field,
                action: if is_set { Action::Set(number) } else { Action::Add(number) },
                overflow,
            });
        } else {
            return Err(SYNTAX.into());
        }
    }
    Ok(steps)
}

/// A write that fails by overflow extends the string too.
fn written_len(steps: &[Step]) -> Option<usize> {
    steps.iter().filter(|step| !matches!(step.action, Action::Get)).map(|step| step.field.bytes().end).max()
}

pub(super) fn stated_len(args: Args<'_>) -> Option<usize> {
    written_len(&parse(args).ok()?)
}

/// Answers the steps, and returns the bytes that they change by position.
fn run(text: &[u8], steps: &[Step], answer: &mut AnswerSink<'_>) -> BTreeMap<usize, u8> {
    let mut changed = BTreeMap::new();
    answer.array(steps.len());
    for &Step { field, action, overflow } in steps {
        let byte_at = |at: usize| changed.get(&at).or(text.get(at)).copied().unwrap_or(0_u8);
        // At most nine bytes.
        let window = field.bytes().fold(0_i128, |window, at| (window << 8) | i128::from(byte_at(at)));
        let old = field.wrap(window >> field.shift());
        let new = match action {
            Action::Get => Some(old),
            // Redis takes a negative number for a very large one.
            Action::Set(number) if !field.is_signed => field.fit(number.cast_unsigned().into(), overflow),
            Action::Set(number) => field.fit(number.into(), overflow),
            Action::Add(number) => field.fit(old + i128::from(number), overflow),
        };
        if let Some(new) = new.filter(|new| *new != old) {
            let window = window ^ (((old ^ new) & field.mask()) << field.shift());
            changed.extend(field.bytes().rev().zip(window.to_le_bytes()));
        }
        let shown = new.map(|new| if matches!(action, Action::Set(_)) { old } else { new });
        match shown.and_then(|number| i64::try_from(number).ok()) {
            Some(number) => answer.int(number),
            None => answer.nil(),
        }
    }
    changed
}

pub(super) fn write(target: &mut Target<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let steps = parse(args)?;
    let (text, len) = (target.text()?.unwrap_or_default(), written_len(&steps).unwrap_or(0));
    check_len(len)?;
    let changed = run(text, &steps, answer);
    if !changed.is_empty() || text.len() < len {
        super::patch(target, len, &changed.into_iter().collect::<Vec<_>>());
    }
    Ok(())
}

pub(super) fn read(source: Source<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let steps = parse(args)?;
    if written_len(&steps).is_some() {
        return Err("ERR BITFIELD_RO only supports the GET subcommand".into());
    }
    run(source.text()?.unwrap_or_default(), &steps, answer);
    Ok(())
}
