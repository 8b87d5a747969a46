//! Quorate-specific commands that belong to no other family.

use super::argument::{Argument, KEY};
use super::bits::{Categories, Flags, KeyFlags};
use super::ids::CommandId;
use super::spec::{CommandSpec, Group};
use super::tips;

/// All commands of this family.
pub(crate) static COMMANDS: &[CommandSpec] = &[
    row(CommandId::CachePeek, "cache.peek", 2, &[Flags::READONLY, Flags::STALE, Flags::FAST])
        .one_key(&[KeyFlags::RO, KeyFlags::ACCESS])
        .docs(
            "0.1.0",
            "O(1)",
            "Returns the value of a key as this node has applied it, which may be behind the leader.",
        )
        .args(&[KEY])
        .tips(&[tips::NONDETERMINISTIC]),
    row(CommandId::Coherence, "coherence", -2, &[])
        .docs("0.1.0", "see the subcommands", "A container for cache coherence commands.")
        .subcommands(&[
            row(CommandId::CoherenceCheck, "coherence|check", 3, &[Flags::READONLY, Flags::STALE])
                .docs(
                    "0.1.0",
                    "O(N) in the replicas",
                    "Returns a key's value and the applied log position at each replica.",
                )
                .args(&[KEY])
                .tips(&[tips::NONDETERMINISTIC]),
            row(CommandId::CoherenceHelp, "coherence|help", 2, HELP).docs("0.1.0", "O(1)", super::HELP_SUMMARY),
        ]),
    row(CommandId::Core, "core", -2, &[])
        .docs("0.1.0", "see the subcommands", "A container for consistent core commands.")
        .subcommands(&[
            row(CommandId::CoreAcceptloss, "core|acceptloss", 3, ADMINISTRATION)
                .docs(
                    "0.1.0",
                    "O(N) in the groups",
                    "Recovers a group from its surviving replicas; may lose acknowledged writes.",
                )
                .args(&[Argument::one_of("scope", &[Argument::integer("group"), Argument::word("all", "ALL")])])
                .tips(&[tips::NONDETERMINISTIC]),
            row(CommandId::CoreDrain, "core|drain", -3, ADMINISTRATION)
                .docs(
                    "0.1.0",
                    "O(N) in the groups",
                    "Starts or cancels moving all groups off a node; returns how many remain.",
                )
                .args(&[Argument::integer("node"), Argument::word("off", "OFF").optional()])
                .tips(&[tips::NONDETERMINISTIC]),
            row(CommandId::CoreEvents, "core|events", -2, ADMINISTRATION)
                .docs(
                    "0.1.0",
                    "O(N) in the events returned",
                    "Returns cluster events from an index, or subscribes to them.",
                )
                .args(&[
                    Argument::integer("index").token("FROM").optional(),
                    Argument::integer("count").token("COUNT").optional(),
                    Argument::one_of("form", &[Argument::word("json", "JSON"), Argument::word("push", "PUSH")])
                        .optional(),
                ])
                .tips(&[tips::NONDETERMINISTIC]),
            row(CommandId::CoreHelp, "core|help", 2, HELP).docs("0.1.0", "O(1)", super::HELP_SUMMARY),
            row(CommandId::CoreRemove, "core|remove", 3, ADMINISTRATION)
                .docs("0.1.0", "O(N) in the groups", "Permanently removes a drained node from the cluster.")
                .args(&[Argument::integer("node")]),
            row(CommandId::CoreReplace, "core|replace", 3, ADMINISTRATION)
                .docs("0.1.0", "O(N) in the groups", "Restores the vote of a core node that lost its disk.")
                .args(&[Argument::integer("node")]),
            row(CommandId::CoreStatus, "core|status", -2, ADMINISTRATION)
                .docs(
                    "0.1.0",
                    "O(N) in nodes and groups",
                    "Returns this node's view of the consistent core and cluster membership.",
                )
                .args(&[Argument::word("json", "JSON").optional()])
                .tips(&[tips::NONDETERMINISTIC]),
        ]),
    row(CommandId::CoreDel, "core.del", -2, &[Flags::WRITE, Flags::STALE])
        .docs(
            "0.1.0",
            "O(1)",
            "Deletes a durable metadata key, optionally only at a given version; returns 1 if it existed.",
        )
        .args(&[Argument::string("key"), Argument::integer("version").token("IF").optional()]),
    row(CommandId::CoreGet, "core.get", 2, &[Flags::READONLY, Flags::STALE])
        .docs("0.1.0", "O(1)", "Returns the value and version of a durable metadata key.")
        .args(&[Argument::string("key")]),
    row(CommandId::CoreSet, "core.set", -3, &[Flags::WRITE, Flags::STALE])
        .docs(
            "0.1.0",
            "O(1)",
            "Sets a durable metadata key, optionally only at a given version; returns the new version.",
        )
        .args(&[
            Argument::string("key"),
            Argument::string("value"),
            Argument::integer("version").token("IF").optional(),
        ]),
    row(CommandId::CoreWatch, "core.watch", -2, &[Flags::STALE])
        .docs("0.1.0", "O(1)", "Subscribes to changes of metadata keys with a prefix (RESP3).")
        .args(&[Argument::string("prefix"), Argument::integer("index").token("FROM").optional()]),
    row(CommandId::Log, "log", -2, &[])
        .docs("0.1.0", "see the subcommands", "A container for replicated log commands.")
        .subcommands(&[
            row(CommandId::LogDigest, "log|digest", -2, ADMINISTRATION)
                .docs("0.1.0", "O(1)", "Returns the digest of each group's state and the index it was taken at.")
                .args(&[GROUP])
                .tips(&[tips::NONDETERMINISTIC, tips::ALL_NODES]),
            row(CommandId::LogHelp, "log|help", 2, HELP).docs("0.1.0", "O(1)", super::HELP_SUMMARY),
            row(CommandId::LogRead, "log|read", -5, ADMINISTRATION)
                .docs(
                    "0.1.0",
                    "O(N) in the entries returned",
                    "Returns a group's committed entries from this node's replica.",
                )
                .args(&[
                    Argument::integer("group"),
                    Argument::integer("index").token("FROM"),
                    Argument::integer("count").token("COUNT").optional(),
                ])
                .tips(&[tips::NONDETERMINISTIC]),
            row(CommandId::LogStatus, "log|status", -2, ADMINISTRATION)
                .docs(
                    "0.1.0",
                    "O(N) in the groups",
                    "Returns epoch, leader, and first, last, commit and applied index of each group.",
                )
                .args(&[GROUP])
                .tips(&[tips::NONDETERMINISTIC, tips::ALL_NODES]),
        ]),
    row(CommandId::Node, "node", -2, &[])
        .docs("0.1.0", "see the subcommands", "A container for node commands.")
        .subcommands(&[
            row(CommandId::NodeHelp, "node|help", 2, HELP).docs("0.1.0", "O(1)", super::HELP_SUMMARY),
            row(CommandId::NodeStatus, "node|status", 2, ADMINISTRATION)
                .docs("0.1.0", "O(N) in nodes and groups", "Returns the state of the cluster as one JSON object.")
                .tips(&[tips::NONDETERMINISTIC]),
        ]),
];

const fn row(id: CommandId, name: &'static str, arity: i16, flags: &[Flags]) -> CommandSpec {
    CommandSpec::new(id, name, arity, Group::Quorate).flags(flags).category(Categories::QUORATE)
}

const HELP: &[Flags] = &[Flags::LOADING, Flags::STALE];

const ADMINISTRATION: &[Flags] = &[Flags::ADMIN, Flags::LOADING, Flags::STALE];

const GROUP: Argument = Argument::integer("group").optional();
