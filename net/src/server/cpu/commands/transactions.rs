//! Specs of the transaction and compare-and-delete commands. `cpu::transaction` handles `MULTI`, `EXEC` and `WATCH`.

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::Extension;
use quorate_engine::machine::extension::conditional::Condition;

use super::{Barrier, Family, LogArgs, log_args, text};
use crate::protocol::resp::plan::{self, Planner};
use crate::protocol::resp::table::{Argument, Categories, CommandSpec, Flags, Group, KeyFlags};

pub(super) struct Transactions;

static SPECS: &[CommandSpec] = &[
    control("multi", 1).docs("1.2.0", "O(1)", "Starts a transaction on the keys of one slot."),
    CommandSpec::named("exec", 1, Group::Generic)
        .flags(&[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE])
        .category(Categories::TRANSACTION)
        .docs("1.2.0", "That of the queued commands", "Executes the queued commands atomically."),
    control("discard", 1).docs("2.0.0", "O(N) in the queued commands", "Discards a transaction."),
    control("watch", -2)
        .all_keys(&[KeyFlags::RO])
        .docs("2.2.0", "O(N) in the keys", "Aborts the next transaction if one of the keys changes.")
        .args(&[KEY.multiple()]),
    control("unwatch", 1).docs("2.2.0", "O(N) in the watched keys", "Forgets all watched keys."),
    delete("delifeq", 3)
        .docs("0.2.0", "O(1)", "Deletes a key if it holds the given value.")
        .args(&[KEY, Argument::string("value")]),
    delete("delex", -2)
        .docs("0.2.0", "O(1)", "Deletes a key, optionally depending on its value.")
        .args(&[KEY, CONDITION]),
];

const KEY: Argument = Argument::key("key");
const CONDITION: Argument = Argument::one_of(
    "condition",
    &[Argument::string("ifeq-value").token("IFEQ"), Argument::string("ifne-value").token("IFNE")],
)
.optional();

const fn control(name: &'static str, arity: i16) -> CommandSpec {
    CommandSpec::named(name, arity, Group::Generic)
        .flags(&[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST])
        .category(Categories::TRANSACTION)
}

const fn delete(name: &'static str, arity: i16) -> CommandSpec {
    CommandSpec::named(name, arity, Group::String)
        .flags(&[Flags::WRITE, Flags::FAST])
        .category(Categories::STRING)
        .one_key(&[KeyFlags::RW, KeyFlags::DELETE])
}

impl Family for Transactions {
    fn specs(&self) -> &'static [CommandSpec] {
        SPECS
    }

    fn log_args<'a>(&self, command: &Command<'a>) -> Option<LogArgs<'a>> {
        let extension = Extension::of(command)?;
        let (option, value) = match Condition::of(&extension)? {
            Condition::Equal(value) => ("IFEQ", value),
            Condition::NotEqual(value) => ("IFNE", value),
            _ => return None,
        };
        let write = extension.commands().next()?;
        let args = if write.op == Op::Delete { vec![text("DELEX"), command.key.into()] } else { log_args(&write)? };
        Some([args, vec![text(option), value.into()]].concat())
    }

    // No other request may be in flight beside `WATCH`.
    fn barrier(&self, name: &str) -> Barrier {
        if name == "watch" { Barrier::All } else { Barrier::None }
    }

    fn planner(&self, name: &str) -> Option<Planner> {
        match name {
            "watch" => Some(plan::watch),
            "delifeq" => Some(plan::delete_if_equal),
            "delex" => Some(plan::delete_if),
            _ => None,
        }
    }
}
