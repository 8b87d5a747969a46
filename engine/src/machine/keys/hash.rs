//! Commands on hashes: fields and values under one key.

use std::collections::BTreeMap;

use super::kv::{Fields, Item, Kv, Moment, OwnedFields, OwnedValue, Value, deadline_after};
use super::strings::{
    ExactSum, NOT_FINITE, OVERFLOW, STRING_BYTES_MAX, WRONG_TYPE, float_text, parse_float, parse_integer, with_decimal,
};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op, items};

const FIELD_NOT_INTEGER: &str = "ERR hash value is not an integer";
const FIELD_NOT_FLOAT: &str = "ERR hash value is not a float";
const NOT_FLOAT: &str = "ERR value is not a valid float";
const TOO_LONG: &str = "ERR hash exceeds maximum allowed size (64 MiB)";

/// Most bytes of all fields of one hash, with 8 bytes of lengths each. The same on every replica.
const HASH_BYTES_MAX: usize = STRING_BYTES_MAX;

/// Returns the fields under `key`; `Ok(None)` if there is no such key.
pub(super) fn fields<'a>(kv: &'a Kv, key: &[u8]) -> Result<Option<Fields<'a>>, &'static str> {
    fields_in(kv, slot_of(key), key)
}

/// As [`fields`], for a key in `slot`.
fn fields_in<'a>(kv: &'a Kv, slot: Slot, key: &[u8]) -> Result<Option<Fields<'a>>, &'static str> {
    match kv.item_in(slot, key).map(Item::value) {
        None => Ok(None),
        Some(Value::Hash(fields)) => Ok(Some(fields)),
        Some(Value::Text(_) | Value::Collection(_)) => Err(WRONG_TYPE),
    }
}

/// Whether a hash has room for these fields, which may be there and are set in their order.
///
/// Cost: a look at the lengths, as long as the hash is far from full.
fn has_room_for<'a>(fields: Fields<'_>, pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone) -> bool {
    let len_of = |field: &[u8], value: &[u8]| 2 * size_of::<u32>() + field.len() + value.len();
    let len = listed_bytes(fields);
    if len + pairs.clone().map(|(field, value)| len_of(field, value)).sum::<usize>() <= HASH_BYTES_MAX {
        return true;
    }
    let last: BTreeMap<&[u8], &[u8]> = pairs.collect();
    let freed = last.keys().filter_map(|field| fields.value(field).map(|value| len_of(field, value))).sum::<usize>();
    len - freed + last.iter().map(|(field, value)| len_of(field, value)).sum::<usize>() <= HASH_BYTES_MAX
}

/// Returns the bytes that count against [`HASH_BYTES_MAX`].
#[inline]
fn listed_bytes(fields: Fields<'_>) -> usize {
    let size = fields.size();
    2 * size_of::<u32>() * size.fields + size.name_bytes + size.value_bytes
}

/// Whether an `HSET` does the same as several with a part of its fields each: it has no options, and cannot fail.
pub(in crate::machine) fn is_divisible(kv: &Kv, command: &Command<'_>) -> bool {
    command.flags == Flags::default()
        && fields(kv, command.key)
            .is_ok_and(|found| listed_bytes(found.unwrap_or_default()) + command.value.len() <= HASH_BYTES_MAX)
}

/// The key of a write, which holds a hash or nothing.
#[derive(Clone, Copy)]
struct Target<'a> {
    slot: Slot,
    key: &'a [u8],
    exists: bool,
}

impl<'a> Target<'a> {
    fn find<'k>(kv: &'k Kv, slot: Slot, key: &'a [u8]) -> Result<(Self, Fields<'k>), &'static str> {
        let fields = fields_in(kv, slot, key)?;
        Ok((Self { slot, key, exists: fields.is_some() }, fields.unwrap_or_default()))
    }

    /// Changes the fields. The key is created if need be, and removed if it ends up empty.
    fn change<R>(self, kv: &mut Kv, change: impl FnOnce(&mut OwnedFields) -> R) -> R {
        let Self { slot, key, exists } = self;
        if !exists {
            let mut fields = OwnedFields::default();
            let result = change(&mut fields);
            if fields.view().len() > 0 && kv.covers(key) {
                kv.insert_in(slot, key, Item::new(key, OwnedValue::Hash(fields), None), None);
            }
            return result;
        }
        let (result, is_empty) = kv.edit_in(slot, key, |value| {
            let OwnedValue::Hash(fields) = value else { unreachable!("`find` has checked the type") };
            (change(fields), fields.view().len() == 0)
        });
        if is_empty {
            kv.remove(key);
        }
        result
    }
}

/// Returns the fields and values of a packed list.
fn pairs(list: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> + Clone {
    let mut list = items(list);
    core::iter::from_fn(move || list.next().zip(list.next()))
}

pub(in crate::machine) fn set(
    kv: &mut Kv,
    (slot, moment): (Slot, Moment),
    command: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) {
    let Ok((target, fields)) = Target::find(kv, slot, command.key) else { return answer.error(WRONG_TYPE) };
    if !has_room_for(fields, pairs(command.value)) {
        return answer.error(TOO_LONG);
    }
    let only_absent = command.flags.has(Flags::IF_ABSENT);
    // A write without effect must not be reported as a change.
    if only_absent && pairs(command.value).all(|(field, _)| fields.value(field).is_some()) {
        return answer.count(0);
    }
    let count = target.change(kv, |fields| {
        let mut created = 0;
        for (field, value) in pairs(command.value) {
            let is_refused = only_absent && fields.view().value(field).is_some();
            created += usize::from(!is_refused && fields.put(field, value));
        }
        created
    });
    if command.flags.has(Flags::TTL) && !target.exists {
        kv.put_or_end(moment, command, deadline_after(moment, command.time));
    }
    answer.count(count);
}

pub(in crate::machine) fn delete(kv: &mut Kv, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Ok((target, fields)) = Target::find(kv, slot, command.key) else { return answer.error(WRONG_TYPE) };
    if items(command.value).all(|field| fields.value(field).is_none()) {
        return answer.count(0);
    }
    let before = kv.counts();
    let count = target.change(kv, |fields| items(command.value).filter(|field| fields.remove(field)).count());
    kv.record_edit(before, None);
    answer.count(count);
}

pub(in crate::machine) fn increment(kv: &mut Kv, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let field = command.value;
    let Ok((target, fields)) = Target::find(kv, slot, command.key) else { return answer.error(WRONG_TYPE) };
    let before = fields.value(field).map_or(Some(0), parse_integer).ok_or(FIELD_NOT_INTEGER);
    let sum = before.and_then(|before| before.checked_add(command.number).ok_or(OVERFLOW));
    let has_room = |sum| with_decimal(sum, |text| has_room_for(fields, [(field, text)].into_iter()));
    let sum = sum.and_then(|sum| if has_room(sum) { Ok(sum) } else { Err(TOO_LONG) });
    match sum {
        Ok(sum) => {
            target.change(kv, |fields| with_decimal(sum, |text| fields.put(field, text)));
            answer.int(sum);
        }
        Err(text) => answer.error(text),
    }
}

pub(in crate::machine) fn increment_float(
    kv: &mut Kv,
    command: &Command<'_>,
    exact: ExactSum,
    answer: &mut AnswerSink<'_>,
) {
    let mut list = items(command.value);
    let (Some(field), Some(delta)) = (list.next(), list.next()) else { return answer.error(NOT_FLOAT) };
    let sum = Target::find(kv, slot_of(command.key), command.key).and_then(|(target, fields)| {
        let before = fields.value(field).unwrap_or(b"0");
        let sum = parse_float(delta).ok_or(NOT_FLOAT)? + parse_float(before).ok_or(FIELD_NOT_FLOAT)?;
        let text =
            sum.is_finite().then(|| exact(before, delta).unwrap_or_else(|| float_text(sum))).ok_or(NOT_FINITE)?;
        if has_room_for(fields, [(field, text.as_bytes())].into_iter()) { Ok((target, text)) } else { Err(TOO_LONG) }
    });
    match sum {
        Ok((target, text)) => {
            target.change(kv, |fields| fields.put(field, text.as_bytes()));
            answer.bulk(text.as_bytes());
        }
        Err(text) => answer.error(text),
    }
}

/// Answers the reads of this family.
#[expect(clippy::wildcard_enum_match_arm, reason = "only the operations of this family come here")]
pub(in crate::machine) fn read(kv: &Kv, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let fields = match fields(kv, command.key) {
        Ok(fields) => fields,
        Err(text) => return answer.error(text),
    };
    let value = |field| fields.and_then(|fields| fields.value(field));
    match command.op {
        Op::HashGet => answer_value(value(command.value), answer),
        Op::HashGetMany => {
            answer.array(items(command.value).count());
            items(command.value).for_each(|field| answer_value(value(field), answer));
        }
        Op::HashLength => answer.count(fields.map_or(0, Fields::len)),
        Op::HashExists => answer.int(i64::from(value(command.value).is_some())),
        Op::HashFieldLength => answer.count(value(command.value).map_or(0, <[u8]>::len)),
        Op::HashScan => scan(fields.unwrap_or_default(), command, answer),
        _ => list(command.op, fields.unwrap_or_default(), answer),
    }
}

/// Answers the fields, the values or both.
fn list(op: Op, fields: Fields<'_>, answer: &mut AnswerSink<'_>) {
    let size = fields.size();
    let (has_names, has_values) = (op != Op::HashValues, op != Op::HashFields);
    if has_names && has_values {
        answer.map(size.fields)
    } else {
        answer.array(size.fields)
    }
    let (names, values) = (usize::from(has_names), usize::from(has_values));
    if !answer.reserve_bulks((names + values) * size.fields, names * size.name_bytes + values * size.value_bytes) {
        return;
    }
    fields.iter().for_each(|(field, value)| {
        if has_names {
            answer.bulk(field);
        }
        if has_values {
            answer.bulk(value);
        }
    });
}

/// Answers the next cursor and some fields with their values.
fn scan(fields: Fields<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let step = fields.scan(command.number, usize::try_from(command.time).unwrap_or(1));
    answer.array(2);
    answer.int(step.next);
    answer.array(step.found.len() * 2);
    for (field, value) in step.found {
        answer.bulk(field);
        answer.bulk(value);
    }
}

fn answer_value(value: Option<&[u8]>, answer: &mut AnswerSink<'_>) {
    match value {
        Some(value) => answer.bulk(value),
        None => answer.nil(),
    }
}
