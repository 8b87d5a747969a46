//! Database sink commands.

use super::bits::{Categories, Flags};
use super::ids::CommandId;
use super::spec::{CommandSpec, Group};
use super::tips;

/// All commands of this family.
pub(crate) static COMMANDS: &[CommandSpec] = &[row(CommandId::Sink, "sink", -2, &[])
    .docs("0.1.0", "see the subcommands", "A container for database sink commands.")
    .subcommands(&[
        row(CommandId::SinkHelp, "sink|help", 2, &[Flags::LOADING, Flags::STALE]).docs(
            "0.1.0",
            "O(1)",
            super::HELP_SUMMARY,
        ),
        row(CommandId::SinkLoad, "sink|load", 2, ADMINISTRATION)
            .docs(
                "0.1.0",
                "O(N) in the keys",
                "Starts restoring missing data from the database; returns the number of groups.",
            )
            .tips(&[tips::ALL_NODES]),
        row(CommandId::SinkOverwrite, "sink|overwrite", 2, ADMINISTRATION)
            .docs(
                "0.1.0",
                "O(N) in the keys",
                "Replaces the database's rows with this node's data, deleting rows the cluster lacks; returns \
                     the number of groups.",
            )
            .tips(&[tips::ALL_NODES]),
        row(CommandId::SinkPause, "sink|pause", 2, ADMINISTRATION)
            .docs("0.1.0", "O(1)", "Pauses this node's database writes.")
            .tips(&[tips::ALL_NODES]),
        row(CommandId::SinkResume, "sink|resume", 2, ADMINISTRATION)
            .docs("0.1.0", "O(1)", "Resumes this node's database writes.")
            .tips(&[tips::ALL_NODES]),
        row(CommandId::SinkRetry, "sink|retry", 2, ADMINISTRATION)
            .docs("0.1.0", "O(N) in the rows", "Retries rows that the database refused and returns their number.")
            .tips(&[tips::ALL_NODES]),
        row(CommandId::SinkStatus, "sink|status", 2, ADMINISTRATION)
            .docs("0.1.0", "O(N) in the groups", "Returns the database's progress for the groups this node leads.")
            .tips(&[tips::NONDETERMINISTIC, tips::ALL_NODES]),
    ])];

const fn row(id: CommandId, name: &'static str, arity: i16, flags: &[Flags]) -> CommandSpec {
    CommandSpec::new(id, name, arity, Group::Quorate).flags(flags).category(Categories::QUORATE)
}

const ADMINISTRATION: &[Flags] = &[Flags::ADMIN, Flags::LOADING, Flags::STALE];
