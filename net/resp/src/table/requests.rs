//! Commands for idempotent requests.

use quorate_engine::machine::command::Op;

use super::argument::{Argument, KEY};
use super::bits::{Categories, Flags, KeyFlags};
use super::row::{CommandRow, Property};
use super::spec::Group;
use super::tips;
use crate::plan::requests;

pub(super) static ROWS: &[CommandRow] = &[
    row("request.close", 3, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(log N) in the answers kept",
            "Prevents a request from executing if it has not yet, and returns its status.",
        )
        .args(&[KEY, Argument::string("id")])
        .planner(|request, parts| requests::about(Op::RequestClose, request, parts)),
    row("request.id", 2, &[Flags::STALE, Flags::FAST])
        .docs(
            "0.1.0",
            "O(1)",
            "Makes this connection's next command idempotent: a retry with the same id gets the original reply.",
        )
        .args(&[Argument::string("id")])
        .properties(&[Property::SetsRequestId]),
    row("request.session", 2, &[Flags::WRITE, Flags::FAST])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS])
        .docs("0.1.0", "O(1)", "Opens a ten-minute session for request ids (SESSION-NAME) in a key's slot.")
        .args(&[KEY])
        .tips(&[tips::NONDETERMINISTIC])
        .planner(|request, parts| request.plain(Op::SessionTime, parts)),
    row("request.status", 3, &[Flags::READONLY, Flags::FAST])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs(
            "0.1.0",
            "O(log N) in the answers kept",
            "Returns a request's status: COMMITTED, REFUSED, NEVER, FORGOTTEN, or UNKNOWN if it may still arrive.",
        )
        .args(&[KEY, Argument::string("id")])
        .planner(|request, parts| requests::about(Op::RequestInfo, request, parts)),
];

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Request).flags(flags).category(Categories::QUORATE)
}
