//! State machines that users define.

use quorate_engine::machine::command::Op;

use super::argument::{Argument, KEY};
use super::bits::{Categories, Flags, KeyFlags};
use super::row::{CommandRow, Property};
use super::spec::Group;
use crate::plan::machines;

pub(super) static ROWS: &[CommandRow] = &[
    row("sm.apply", -3, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs("0.1.0", "O(N) in the rules", "Applies an event to a state machine and returns the resulting state.")
        .args(&[
            KEY,
            Argument::string("event"),
            Argument::double("number").token("VALUE").optional(),
            Argument::integer("nanoseconds").token("AT").optional(),
            Argument::string("id").token("ID").optional(),
            Argument::string("definition").token("USING").optional(),
        ])
        .planner(machines::apply),
    row("sm.define", 3, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(N^2) in the rules",
            "Defines a state machine in TOML: an initial state, and [[rule]] tables with from, event, to and \
             optionally action, above, below and count.",
        )
        .args(&[KEY, Argument::string("toml")])
        .planner(machines::define),
    row("sm.delete", 2, &[Flags::WRITE])
        .one_key(&[KeyFlags::RW, KeyFlags::DELETE])
        .docs("0.1.0", "O(log N) in the machines", "Deletes a state machine and its history; returns 1 if it existed.")
        .args(&[KEY])
        .planner(machines::delete),
    row("sm.history", -2, &[Flags::READONLY])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs(
            "0.1.0",
            "O(N) in the steps",
            "Returns a state machine's recent transitions, optionally from a log index.",
        )
        .args(&[KEY, Argument::integer("index").token("FROM").optional()])
        .planner(machines::history),
    row("sm.state", 2, &[Flags::READONLY, Flags::FAST])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs("0.1.0", "O(log N) in the machines", "Returns a state machine's current state.")
        .args(&[KEY])
        .planner(|request, parts| request.plain(Op::MachineInfo, parts)),
    row("sm.watch", -2, &[Flags::PUBSUB, Flags::STALE])
        .docs("0.1.0", "O(N) in the machines", "Subscribes to state machine transitions: from, to, event and action.")
        .args(&[Argument::string("machine").multiple()])
        .properties(&[Property::Subscribes, Property::NeedsFullNames]),
];

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Sm).flags(flags).category(Categories::QUORATE)
}
