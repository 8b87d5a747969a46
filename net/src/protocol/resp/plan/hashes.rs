//! Commands on hashes.

use quorate_engine::machine::command::{Command, Flags, Op, push_item};

use super::number::{check_float, integer};
use super::{CommandId, Parts, Plan, PlanError, Planner, Request, commit};
use crate::protocol::resp::render::Shape;

pub(super) fn planner(id: CommandId) -> Option<Planner> {
    Some(match id {
        CommandId::Hset => set,
        CommandId::Hmset => set_many,
        CommandId::Hsetnx => set_if_absent,
        CommandId::Hget => |request, parts| on_field(request, Op::HashGet, parts),
        CommandId::Hmget => |request, parts| {
            request.one_with_items(request.command(Op::HashGetMany), request.args.skip(2).iter(), parts)
        },
        CommandId::Hgetall => |request, parts| request.plain(Op::HashGetAll, parts),
        CommandId::Hkeys => |request, parts| request.plain(Op::HashFields, parts),
        CommandId::Hvals => |request, parts| request.plain(Op::HashValues, parts),
        CommandId::Hlen => |request, parts| request.plain(Op::HashLength, parts),
        CommandId::Hexists => |request, parts| on_field(request, Op::HashExists, parts),
        CommandId::Hdel => {
            |request, parts| request.one_with_items(request.command(Op::HashDelete), request.args.skip(2).iter(), parts)
        }
        CommandId::Hincrby => increment,
        CommandId::Hincrbyfloat => increment_float,
        _ => return None,
    })
}

fn set(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    if !request.args.len().is_multiple_of(2) {
        return Err(request.arity());
    }
    request.one_with_items(request.command(Op::HashSet), request.args.skip(2).iter(), parts)
}

/// As [`set`], and answers OK.
fn set_many(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    set(request, parts).map(|_| commit(Shape::Done))
}

fn set_if_absent(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let command = Command { flags: Flags::IF_ABSENT, ..request.command(Op::HashSet) };
    request.one_with_items(command, request.args.skip(2).iter(), parts)
}

fn increment(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let number = integer(request.arg(3))?;
    let command = Command { number, value: request.arg(2), ..request.command(Op::HashIncrement) };
    request.one(command, Shape::Reply, parts)
}

fn increment_float(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    check_float(request.arg(3), PlanError::FieldNotFinite)?;
    let mut value = Vec::new();
    request.args.skip(2).iter().for_each(|item| push_item(&mut value, item));
    parts.push_float(&Command { value: &value, ..request.command(Op::HashIncrementFloat) });
    Ok(commit(Shape::Reply))
}

/// Plans a read of the field that is the second argument.
fn on_field(request: &Request<'_>, op: Op, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.one(Command { value: request.arg(2), ..request.command(op) }, Shape::Reply, parts)
}
