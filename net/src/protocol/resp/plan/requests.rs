//! Plans the `REQUEST.*` commands for idempotent requests.

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::request::session_of;

use super::{Parts, Plan, PlanError, Request};
use crate::protocol::resp::render::Shape;

pub(super) fn session(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    request.one(request.command(Op::SessionTime), Shape::Reply, parts)
}

pub(super) fn status(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    about(Op::RequestInfo, request, parts)
}

pub(super) fn close(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    about(Op::RequestClose, request, parts)
}

fn about(op: Op, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let value = request.arg(2);
    if session_of(value).is_none() {
        return Err(PlanError::RequestId);
    }
    request.one(Command { value, ..request.command(op) }, Shape::Reply, parts)
}
