//! Plans the `REQUEST.*` commands for idempotent requests.

use quorate_engine::machine::application::Contents;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::request::session_of;

use super::{Args, Parts, Plan, PlanError, Request};
use crate::render::Shape;

pub(crate) fn about(op: Op, request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let value = request.arg(2);
    if session_of(value).is_none() {
        return Err(PlanError::RequestId);
    }
    request.one(Command { value, ..request.command(op) }, Shape::Reply, parts)
}

/// Returns what a retry of the command `name` must repeat exactly, apart from the case of the name.
pub fn contents_of(name: &str, args: Args<'_>) -> Contents {
    args.skip(1).iter().fold(Contents::default().with(name.as_bytes()), Contents::with)
}
