//! The transaction and compare-and-delete commands. `connections::resp::transaction` handles `MULTI`, `EXEC` and `WATCH`.

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::conditional::Condition;
use quorate_resp::plan;
use quorate_resp::table::{Argument, Barrier, Categories, CommandRow, Control, Flags, Group, KeyFlags, Property};

use super::{Family, LogArgs, log_args, text};

pub(super) static FAMILY: Family = Family { log_args: show, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    control("multi", 1).docs("1.2.0", "O(1)", "Starts a transaction on the keys of one slot.").control(Control::Multi),
    CommandRow::new("exec", 1, Group::Generic)
        .flags(&[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE])
        .category(Categories::TRANSACTION)
        .docs("1.2.0", "That of the queued commands", "Executes the queued commands atomically.")
        .control(Control::Exec)
        .properties(&[Property::MayCompile]),
    control("discard", 1)
        .docs("2.0.0", "O(N) in the queued commands", "Discards a transaction.")
        .control(Control::Discard),
    // No other request may be in flight beside it.
    control("watch", -2)
        .all_keys(&[KeyFlags::RO])
        .docs("2.2.0", "O(N) in the keys", "Aborts the next transaction if one of the keys changes.")
        .args(&[KEY.multiple()])
        .control(Control::Watch)
        .planner(plan::watch)
        .barrier(Barrier::All),
    control("unwatch", 1)
        .docs("2.2.0", "O(N) in the watched keys", "Forgets all watched keys.")
        .control(Control::Unwatch),
    delete("delifeq", 3)
        .docs("0.1.0", "O(1)", "Deletes a key if it holds the given value.")
        .args(&[KEY, Argument::string("value")])
        .planner(plan::delete_if_equal),
    delete("delex", -2)
        .docs("0.1.0", "O(1)", "Deletes a key, optionally depending on its value.")
        .args(&[KEY, CONDITION])
        .planner(plan::delete_if),
];

const KEY: Argument = Argument::key("key");
const CONDITION: Argument = Argument::one_of(
    "condition",
    &[Argument::string("ifeq-value").token("IFEQ"), Argument::string("ifne-value").token("IFNE")],
)
.optional();

const fn control(name: &'static str, arity: i16) -> CommandRow {
    CommandRow::new(name, arity, Group::Generic)
        .flags(&[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST])
        .category(Categories::TRANSACTION)
}

const fn delete(name: &'static str, arity: i16) -> CommandRow {
    CommandRow::new(name, arity, Group::String)
        .flags(&[Flags::WRITE, Flags::FAST])
        .category(Categories::STRING)
        .one_key(&[KeyFlags::RW, KeyFlags::DELETE])
}

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let (option, value) = match Condition::of(command)? {
        Condition::Equal(value) => ("IFEQ", value),
        Condition::NotEqual(value) => ("IFNE", value),
        _ => return None,
    };
    let write = command.nested().next()?;
    let args = if write.op == Op::Delete { vec![text("DELEX"), command.key.into()] } else { log_args(&write)? };
    Some([args, vec![text(option), value.into()]].concat())
}
