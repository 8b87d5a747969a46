//! Waitlist commands, for requests that await confirmations.

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::pending::PendingQuestion;

use super::argument::{Argument, KEY};
use super::bits::{Categories, Flags, KeyFlags};
use super::row::CommandRow;
use super::spec::Group;
use super::tips;
use crate::plan::waitlist;
use crate::render::Shape;

pub(super) static ROWS: &[CommandRow] = &[
    row("waitlist", -2, &[])
        .docs("0.1.0", "see the subcommands", "A container for commands on the whole waiting list.")
        .subcommands(&[
            row("waitlist|help", 2, &[Flags::LOADING, Flags::STALE]).docs("0.1.0", "O(1)", super::HELP_SUMMARY),
            row("waitlist|list", 2, &[Flags::READONLY])
                .docs(
                    "0.1.0",
                    "O(N) in the requests",
                    "Lists the key, id and state of all pending and retained requests.",
                )
                .tips(&[tips::ALL_SHARDS, tips::NONDETERMINISTIC])
                .planner(|request, parts| request.every_group(Command::new(Op::PendingList, &[]), Shape::List, parts)),
        ]),
    row("waitlist.await", -3, &[Flags::READONLY, Flags::BLOCKING])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs(
            "0.1.0",
            "O(log N) in the requests",
            "Blocks until a request completes or the timeout passes, and returns its state.",
        )
        .args(&[KEY, ID, Argument::integer("milliseconds").token("PX").optional()])
        .tips(&[tips::NONDETERMINISTIC])
        .planner(waitlist::wait_for_end),
    row("waitlist.cancel", 3, &[Flags::WRITE])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(log N) in the requests",
            "Cancels a request if it is still pending, and returns its final state.",
        )
        .args(&[KEY, ID])
        .planner(waitlist::cancel),
    row("waitlist.confirm", -4, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs("0.1.0", "O(N) in what was said of it", "Records a party's confirmation or rejection of a request.")
        .args(&[
            KEY,
            ID,
            Argument::string("by"),
            Argument::one_of("verdict", &[Argument::word("ok", "OK"), Argument::string("reason").token("REJECT")])
                .optional(),
            FIELDS,
        ])
        .planner(waitlist::confirm),
    row("waitlist.get", 3, &[Flags::READONLY])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs("0.1.0", "O(log N) in the requests", "Returns a request with each party's response.")
        .args(&[KEY, ID])
        .tips(&[tips::NONDETERMINISTIC])
        .planner(|request, parts| waitlist::ask(PendingQuestion::Get, 0, request, parts)),
    row("waitlist.submit", -6, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(log N) in the requests",
            "Submits a request that stays pending until enough parties confirm it.",
        )
        .args(&[
            KEY,
            ID,
            Argument::string("payload"),
            Argument::one_of(
                "need",
                &[Argument::integer("count"), Argument::word("all", "ALL"), Argument::word("majority", "MAJORITY")],
            )
            .token("NEED"),
            Argument::string("parties").token("OF").optional(),
            Argument::string("parties").token("MUST").optional(),
            Argument::string("fields").token("MATCH").optional(),
            FIELDS,
            Argument::integer("milliseconds").token("PX").optional(),
            Argument::integer("milliseconds").token("KEEP").optional(),
            Argument::one_of(
                "responders",
                &[Argument::word("authenticated", "AUTHENTICATED"), Argument::word("delegated", "DELEGATED")],
            )
            .optional(),
        ])
        .planner(waitlist::submit),
    row("waitlist.why", 3, &[Flags::READONLY])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs(
            "0.1.0",
            "O(N) in what was said of it",
            "Returns which conditions of a request are met, and which are not.",
        )
        .args(&[KEY, ID])
        .tips(&[tips::NONDETERMINISTIC])
        .planner(|request, parts| waitlist::ask(PendingQuestion::Why, 0, request, parts)),
];

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Waitlist).flags(flags).category(Categories::QUORATE)
}

const ID: Argument = Argument::string("id");

const FIELDS: Argument = Argument::block("field", &[Argument::string("name"), Argument::string("value")])
    .token("FIELD")
    .optional()
    .multiple_token();
