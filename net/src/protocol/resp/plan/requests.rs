//! Plans the `REQUEST.*` commands for idempotent requests.

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::request::session_of;

use super::{CommandId, Parts, Plan, PlanError, Planner, Request};
use crate::protocol::resp::render::Shape;

pub(super) fn planner(id: CommandId) -> Option<Planner> {
    Some(match id {
        CommandId::RequestSession => |request, parts| request.plain(Op::SessionTime, parts),
        CommandId::RequestStatus => |request, parts| about(Op::RequestInfo, request, parts),
        CommandId::RequestClose => |request, parts| about(Op::RequestClose, request, parts),
        _ => return None,
    })
}

fn about(op: Op, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let value = request.arg(2);
    if session_of(value).is_none() {
        return Err(PlanError::RequestId);
    }
    request.one(Command { value, ..request.command(op) }, Shape::Reply, parts)
}
