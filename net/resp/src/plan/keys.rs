//! Commands on keys of any type.

use quorate_engine::Level;
use quorate_engine::ids::Slot;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::extension::conditional::Condition;
use quorate_engine::slots::SLOT_COUNT;

use super::error::RejectedWord;
use super::expiry::TimeForm;
use super::words::Word;
use super::{Parts, Plan, PlanError, Request, commit};
use crate::database::Database;
use crate::render::Shape;
use crate::table::split_trailing_ack;

pub(crate) fn delete(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (args, level) = split_trailing_ack(request.args);
    let level = level.map_or(Ok(Level::Commit), super::strings::acknowledgement)?;
    request.many(Op::Delete, args, parts);
    Ok(Plan::Parts { level, shape: Shape::Sum })
}

pub(crate) fn unlink(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.many(Op::Delete, request.args, parts);
    Ok(commit(Shape::Sum))
}

/// `DELIFEQ key value`.
pub fn delete_if_equal(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    parts.push_extension(&Condition::Equal(request.arg(2)).delete(request.key()))?;
    Ok(commit(Shape::Reply))
}

/// `DELEX key [IFEQ value | IFNE value]`.
pub fn delete_if(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let condition = match request.args.len() {
        2 => return unlink(request, parts),
        4 => super::strings::condition(request.arg(2), request.args.get(3))?,
        _ => return Err(request.arity()),
    };
    parts.push_extension(&condition.delete(request.key()))?;
    Ok(commit(Shape::Reply))
}

pub(crate) fn exists(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.many(Op::Exists, request.args, parts);
    Ok(commit(Shape::Sum))
}

/// A time that has passed deletes the key; the engine does that.
pub(crate) fn expire_in(form: TimeForm, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let conditions = expire_conditions(request)?;
    let time = form.read_any(request.arg(2), request)?;
    let (flags, number) = (conditions.with(form.flag), form.end(time, request));
    let command = Command { flags, time, number, ..request.command(Op::Expire) };
    request.one(command, Shape::Reply, parts)
}

pub(crate) fn expiry(shape: Shape, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.one(request.command(Op::ExpireTime), shape, parts)
}

fn expire_conditions(request: &Request<'_>) -> Result<Flags, PlanError> {
    let mut flags = Flags::default();
    for text in request.args.skip(3).iter() {
        flags = flags.with(match Word::new(text).as_bytes() {
            b"NX" => Flags::IF_ABSENT,
            b"XX" => Flags::IF_PRESENT,
            b"GT" => Flags::IF_LATER,
            b"LT" => Flags::IF_EARLIER,
            _ => return Err(PlanError::UnsupportedOption { word: RejectedWord::new(text) }),
        });
    }
    let (is_later, is_earlier) = (flags.has(Flags::IF_LATER), flags.has(Flags::IF_EARLIER));
    if flags.has(Flags::IF_ABSENT) && (flags.has(Flags::IF_PRESENT) || is_later || is_earlier) {
        return Err(PlanError::ExpireConditions);
    }
    if is_later && is_earlier { Err(PlanError::ExpireDirections) } else { Ok(flags) }
}

pub(crate) fn count(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    match parts.database {
        Some(database) => request.one(database.count(), Shape::Sum, parts),
        None => request.every_group(Command::new(Op::Count, &[]), Shape::Sum, parts),
    }
}

/// Begins at a random slot, so that every group is the first one in proportion to its slots.
pub(crate) fn random_key(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let random = request.context.random;
    let slot = u16::try_from(random % u64::from(SLOT_COUNT)).expect("the remainder is below 16384");
    let number = i64::try_from(random / u64::from(SLOT_COUNT)).expect("64 bits less 14 fit 63");
    if let Some(database) = parts.database {
        return request.one(Command { number, ..Command::new(Op::RandomKey, database.prefix()) }, Shape::Reply, parts);
    }
    parts.push(Slot(slot), &Command { number, ..Command::new(Op::RandomKey, &[]) });
    Ok(Plan::AnyGroup { shape: Shape::Reply })
}

/// Both ways of flushing are the same here: the memory is given back before the reply.
pub(crate) fn flush(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    match request.args.get(1).map(Word::new) {
        None => {}
        Some(word) if request.args.len() == 2 && matches!(word.as_bytes(), b"ASYNC" | b"SYNC") => {}
        Some(_) => return Err(PlanError::Syntax),
    }
    let Some(current) = parts.database else {
        return request.every_group(Command::new(Op::Flush, &[]), Shape::Done, parts);
    };
    for database in Database::all().filter(|it| *it == current || request.row.name == "flushall") {
        parts.push_extension(&database.flush())?;
    }
    Ok(commit(Shape::Done))
}
