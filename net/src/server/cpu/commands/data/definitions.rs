//! `SM SHARE`, `SM UNSHARE` and `SM SHARED`: definitions that many state machines use.

use std::borrow::Cow;

use quorate_engine::machine::automaton::shared::{self, IfDifferent};
use quorate_engine::machine::command::Command;

use crate::protocol::resp::Args;
use crate::protocol::resp::plan::{PlanError, Planner, definition_name, with_chart};
use crate::protocol::resp::render::Shape;
use crate::protocol::resp::table::{Argument, CommandSpec, Flags, Group};
use crate::server::access::Denial;
use crate::server::access::needs::{Check, Need, READ_ALL, Right};
use crate::server::cpu::commands::{Barrier, Checked, Context, Family, LogArgs, Served, row};
use crate::server::cpu::connections::finish::Finish;

pub(crate) struct SharedDefinitions;

static SPECS: &[CommandSpec] = &[
    CommandSpec::named("sm", -2, Group::Quorate).docs(
        "0.2.0",
        "Depends on subcommand.",
        "A container for commands on all state machines.",
    ),
    row("sm|share", -4, &[Flags::WRITE])
        .docs("0.2.0", "O(N^2) in the rules, for each group", "Stores a definition in TOML for SM.APPLY ... USING.")
        .args(&[NAME, Argument::string("toml"), Argument::word("replace", "REPLACE").optional()]),
    row("sm|unshare", 3, &[Flags::WRITE])
        .docs("0.2.0", "O(N) for N groups", "Deletes a shared definition; its machines keep their states.")
        .args(&[NAME]),
    row("sm|shared", -2, &[Flags::READONLY])
        .docs("0.2.0", "O(N) in the reply", "Returns a shared definition as TOML, or the names of all.")
        .args(&[NAME.optional()]),
    CommandSpec::named("sm|help", 2, Group::Quorate).flags(&[Flags::LOADING, Flags::STALE]).docs(
        "0.2.0",
        "O(1)",
        "Lists the subcommands.",
    ),
];

const NAME: Argument = Argument::string("name");

impl Family for SharedDefinitions {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    /// A definition decides on the machines of any key.
    fn needs(&self, name: &str, _args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        match name {
            "sm|share" | "sm|unshare" => check(Need::Prefix(b"", Right::Write)),
            "sm|shared" => check(READ_ALL),
            _ => Ok(()),
        }
        .map(|()| Checked::Fully)
    }

    fn planner(&self, name: &str) -> Option<Planner> {
        if name != "sm|shared" {
            return None;
        }
        Some(|request, parts| {
            if request.args.len() > 3 {
                return Err(request.arity());
            }
            let name = request.args.get(2).map(definition_name).transpose()?;
            super::plan_one(&shared::read(name), parts)
        })
    }

    fn barrier(&self, _name: &str) -> Barrier {
        Barrier::All
    }

    // Not planned, because a planned write may be wrapped in a request id, and would then reach only one group of a split partition.
    fn serve(&self, cx: &mut Context<'_>, name: &str, args: Args<'_>) -> Served {
        let (definition, finish) = (definition_name(&args[2])?, Finish::Render(Shape::Done));
        if name == "sm|unshare" {
            return super::submit_to_partitions(cx, (finish, b""), |slots| shared::unshare(slots, definition));
        }
        let if_different = match args.len() {
            4 => IfDifferent::Refuse,
            5 if args[4].eq_ignore_ascii_case(b"replace") => {
                IfDifferent::Replace { wall_ns: cx.env().wall_now_ns.cast_signed() }
            }
            _ => return Err(PlanError::Syntax.into()),
        };
        with_chart(&args[3], |chart| {
            super::submit_to_partitions(cx, (finish, b""), |slots| {
                shared::share(slots, definition, chart, if_different)
            })
        })?
    }

    fn log_args<'a>(&self, command: &Command<'a>) -> Option<LogArgs<'a>> {
        Some(shared::describe_entry(command)?.into_iter().map(Cow::Owned).collect())
    }
}
