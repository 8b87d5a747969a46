//! Change streams: each group's log, read with the Redis stream commands.

use super::argument::Argument;
use super::bits::{Categories, Flags};
use super::ids::CommandId;
use super::spec::{CommandSpec, Group};

/// All commands of this family.
pub(crate) static COMMANDS: &[CommandSpec] = &[
    row(CommandId::Xrange, "xrange", &[Flags::READONLY])
        .docs(
            "5.0.0",
            "O(N) in the entries looked at",
            "Returns up to 4096 changes between two ids, for a partition (log:3) or a key prefix in it \
             (log:3:match:).",
        )
        .args(&[STREAM, Argument::string("start"), Argument::string("end"), COUNT]),
    row(CommandId::Xread, "xread", &[Flags::READONLY, Flags::BLOCKING])
        .docs(
            "5.0.0",
            "O(N) in the entries looked at",
            "Returns the next page of changes after an id in each stream; BLOCK waits for one.",
        )
        .args(&[
            COUNT,
            Argument::integer("milliseconds").token("BLOCK").optional(),
            Argument::block("streams", &[STREAM.multiple(), Argument::string("ID").multiple()]).token("STREAMS"),
        ]),
];

/// No key: any node answers for each stream of a group that it holds.
const STREAM: Argument = Argument::string("stream");

const COUNT: Argument = Argument::integer("count").token("COUNT").optional();

const fn row(id: CommandId, name: &'static str, flags: &[Flags]) -> CommandSpec {
    CommandSpec::new(id, name, -4, Group::Stream).flags(flags).category(Categories::STREAM)
}
