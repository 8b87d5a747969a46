//! Lease commands: exclusive write access for a limited time.

use quorate_engine::machine::command::{Command, Op};

use super::argument::{Argument, KEY};
use super::bits::{Categories, Flags, KeyFlags};
use super::row::{CommandRow, Property};
use super::spec::Group;
use super::tips;
use crate::plan::leases;
use crate::render::Shape;

pub(super) static ROWS: &[CommandRow] = &[
    row("lease", -2, &[]).docs("0.1.0", "see the subcommands", "A container for commands on all leases.").subcommands(
        &[
            row("lease|help", 2, &[Flags::LOADING, Flags::STALE]).docs("0.1.0", "O(1)", super::HELP_SUMMARY),
            row("lease|keepalive", 3, &[Flags::WRITE])
                .docs("0.1.0", "O(N) in the leases", "Renews all of a holder's leases and returns their number.")
                .args(&[Argument::string("holder")])
                .tips(&[tips::ALL_SHARDS, tips::AGG_SUM])
                .planner(leases::keep_all_alive),
            row("lease|list", 2, &[Flags::READONLY])
                .docs("0.1.0", "O(N) in the leases", "Lists active leases: resource, holder, token and remaining time.")
                .tips(&[tips::ALL_SHARDS, tips::NONDETERMINISTIC])
                .planner(|request, parts| request.every_group(Command::new(Op::LeaseList, &[]), Shape::List, parts)),
        ],
    ),
    row("lease.grant", -5, &[Flags::WRITE, Flags::DENYOOM, Flags::BLOCKING])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(log N) in the leases",
            "Acquires exclusive write access to a key and the keys tagged with it, and returns a fencing token. \
             WAIT queues for a held lease. PREFIX stages the holder's writes and applies them atomically on release. \
             SESSION grants a lease that protects no key, under a name with a hash tag.",
        )
        .args(&[
            KEY,
            Argument::string("holder"),
            TTL,
            Argument::integer("milliseconds").token("WAIT").optional(),
            Argument::word("prefix", "PREFIX").optional(),
            Argument::word("session", "SESSION").optional(),
        ])
        .planner(leases::grant),
    row("lease.keepalive", -2, &[Flags::WRITE])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs("0.1.0", "O(log N) in the leases", "Renews a lease, by default for its previous duration.")
        .args(&[KEY, OPTIONAL_TTL, FENCE])
        .planner(leases::keep_alive),
    row("lease.protect", 3, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(log N) in the leases",
            "Requires a lease for writes to a key and the keys tagged with it, even while none is held.",
        )
        .args(&[KEY, Argument::one_of("switch", &[Argument::word("on", "ON"), Argument::word("off", "OFF")])])
        .planner(leases::protect),
    row("lease.release", -2, &[Flags::WRITE])
        .one_key(&[KeyFlags::RW, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(log N) in the leases, and as the writes that are staged under it",
            "Releases a lease; returns 1, or the number of staged writes applied. DISCARD drops them instead.",
        )
        .args(&[KEY, FENCE, Argument::word("discard", "DISCARD").optional()])
        .planner(leases::release),
    row("lease.transfer", -4, &[Flags::WRITE, Flags::DENYOOM])
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs(
            "0.1.0",
            "O(log N) in the leases",
            "Transfers a lease to another holder atomically and returns the new token.",
        )
        .args(&[KEY, Argument::string("holder").token("TO"), FENCE])
        .planner(leases::transfer),
    row("lease.ttl", 2, &[Flags::READONLY, Flags::FAST])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs("0.1.0", "O(log N) in the leases", "Returns a lease's holder, token and remaining time.")
        .args(&[KEY])
        .tips(&[tips::NONDETERMINISTIC])
        .planner(|request, parts| request.plain(Op::LeaseInfo, parts)),
    row("lease.use", 3, &[Flags::STALE, Flags::FAST])
        .docs(
            "0.1.0",
            "O(1)",
            "Attaches a fencing token to this connection's later writes to a resource; OFF detaches it.",
        )
        .args(&[Argument::string("resource"), Argument::string("token")]),
    row("lease.watch", -2, &[Flags::PUBSUB, Flags::STALE])
        .docs("0.1.0", "O(N) in the resources", "Subscribes to lease events: granted, transferred, released, expired.")
        .args(&[Argument::string("resource").multiple()])
        .properties(&[Property::Subscribes]),
];

/// A lease covers a hash tag, which on a standalone connection is the whole database.
const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Lease)
        .flags(flags)
        .category(Categories::QUORATE)
        .properties(&[Property::NeedsFullNames])
}

const TTL: Argument = Argument::one_of(
    "time",
    &[Argument::integer("seconds").token("EX"), Argument::integer("milliseconds").token("PX")],
);

const OPTIONAL_TTL: Argument = TTL.optional();

pub(super) const FENCE: Argument = Argument::string("token").token("FENCE").optional();
