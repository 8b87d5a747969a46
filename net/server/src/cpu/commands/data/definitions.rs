//! `SM SHARE`, `SM UNSHARE` and `SM SHARED`: definitions that many state machines use.

use std::borrow::Cow;

use quorate_engine::machine::automaton::shared::{self, IfDifferent};
use quorate_engine::machine::command::Command;
use quorate_resp::Args;
use quorate_resp::plan::{Parts, Plan, PlanError, Request, definition_name, with_chart};
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{READ_ALL, WRITE_ALL, only};
use quorate_resp::table::{Argument, Barrier, CommandRow, Flags};

use crate::cpu::commands::{Context, Family, Handler, LogArgs, Served, container, help, row};
use crate::cpu::connections::resp::finish::Finish;

pub(crate) static FAMILY: Family = Family { log_args: show, ..Family::of(ROWS) };

/// A definition decides on the machines of any key. The writes are not planned, because a planned write may be wrapped in a
/// request id, and would then reach only one group of a split partition.
static ROWS: &[CommandRow] = &[
    container("sm", "0.1.0", "A container for commands on all state machines."),
    row("sm|share", -4, &[Flags::WRITE])
        .docs("0.1.0", "O(N^2) in the rules, for each group", "Stores a definition in TOML for SM.APPLY ... USING.")
        .args(&[NAME, Argument::string("toml"), Argument::word("replace", "REPLACE").optional()])
        .handler(&Handler(share))
        .barrier(Barrier::All)
        .needs(|_, check| only([WRITE_ALL], check)),
    row("sm|unshare", 3, &[Flags::WRITE])
        .docs("0.1.0", "O(N) for N groups", "Deletes a shared definition; its machines keep their states.")
        .args(&[NAME])
        .handler(&Handler(unshare))
        .barrier(Barrier::All)
        .needs(|_, check| only([WRITE_ALL], check)),
    row("sm|shared", -2, &[Flags::READONLY])
        .docs("0.1.0", "O(N) in the reply", "Returns a shared definition as TOML, or the names of all.")
        .args(&[NAME.optional()])
        .planner(plan_read)
        .barrier(Barrier::All)
        .needs(|_, check| only([READ_ALL], check)),
    help("sm|help", "0.1.0"),
];

const NAME: Argument = Argument::string("name");

fn plan_read(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    if request.args.len() > 3 {
        return Err(request.arity());
    }
    let name = request.args.get(2).map(definition_name).transpose()?;
    super::plan_one(&shared::read(name), parts)
}

fn share(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let definition = definition_name(&args[2])?;
    let if_different = match args.len() {
        4 => IfDifferent::Refuse,
        5 if args[4].eq_ignore_ascii_case(b"replace") => {
            IfDifferent::Replace { wall_ns: cx.env().wall_now_ns.cast_signed() }
        }
        _ => return Err(PlanError::Syntax.into()),
    };
    with_chart(&args[3], |chart| {
        super::submit_to_partitions(cx, (Finish::Render(Shape::Done), b""), |slots| {
            shared::share(slots, definition, chart, if_different)
        })
    })?
}

fn unshare(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let definition = definition_name(&args[2])?;
    super::submit_to_partitions(cx, (Finish::Render(Shape::Done), b""), |slots| shared::unshare(slots, definition))
}

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    Some(shared::describe_entry(command)?.into_iter().map(Cow::Owned).collect())
}
