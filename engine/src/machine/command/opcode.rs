//! The opcode of a command, which has one byte or is that of an [envelope](crate::machine::extension).

use super::{Command, Op};

/// What a command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opcode {
    /// A command outside an envelope. Here, [`Op::Machine`] and [`Op::MachineInfo`] are the `SM.*` commands.
    Basic(Op),
    /// An envelope, with the subcommand id that its module defines.
    Extension(Module, u8),
}

/// A group of commands in envelopes. The numbers are part of the log and wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Module {
    /// Any id that this build does not know.
    Unknown = 0,
    /// Transactions and logged reads.
    Transaction = 1,
    /// Writes on the condition of a value.
    Conditional = 2,
    /// Increments in decimal arithmetic.
    Decimal = 3,
    /// The delay buffer.
    Events = 4,
    /// Keys with version vectors.
    Versions = 5,
    /// Reads and writes with a quorum of their own.
    Quorum = 6,
    /// Messages that the router answers.
    Routing = 7,
    /// Shared definitions of `SM.*` machines.
    Definitions = 10,
    /// Events for machines with a shared definition.
    Automata = 11,
    /// Listings of records by name.
    Listing = 12,
    /// Instances of the application's machines.
    Instances = 13,
    /// Sets.
    Sets = 14,
    /// Sorted sets.
    SortedSets = 15,
    /// Lists.
    Lists = 16,
    /// Streams.
    Streams = 17,
    /// Consumer groups of streams.
    ConsumerGroups = 18,
    /// Unions, intersections and differences.
    Algebra = 19,
    /// Moves, copies and renames.
    Moves = 20,
    /// The conditions of blocking commands.
    Waiting = 21,
    /// Scripts, and the effects of evaluated requests.
    Evaluation = 22,
    /// Bitmaps.
    Bitmaps = 23,
    /// HyperLogLogs.
    HyperLogLogs = 24,
    /// Reads such as `MEMORY USAGE`.
    Inspection = 40,
    /// Flushes of a numbered database.
    Database = 41,
    /// Evictions.
    Eviction = 45,
    /// Pins and loads of read-through keys.
    ReadThrough = 46,
    /// The confirmed mark of a sink.
    ConfirmedMark = 47,
    /// The floors of sources.
    Floor = 52,
    /// Registrations and releases of watches.
    Watches = 60,
    /// The example of `docs/extending.md`, which only tests run.
    Example = 255,
}

impl Command<'_> {
    /// Returns what it does.
    #[inline(always)]
    #[must_use]
    pub fn opcode(&self) -> Opcode {
        if self.is_extension() {
            Opcode::Extension(Module::of(self.module_id()), self.subcommand())
        } else {
            Opcode::Basic(self.op)
        }
    }
}

impl Module {
    #[inline(always)]
    pub(in crate::machine) const fn of(id: u8) -> Self {
        match id {
            1 => Self::Transaction,
            2 => Self::Conditional,
            3 => Self::Decimal,
            4 => Self::Events,
            5 => Self::Versions,
            6 => Self::Quorum,
            7 => Self::Routing,
            10 => Self::Definitions,
            11 => Self::Automata,
            12 => Self::Listing,
            13 => Self::Instances,
            14 => Self::Sets,
            15 => Self::SortedSets,
            16 => Self::Lists,
            17 => Self::Streams,
            18 => Self::ConsumerGroups,
            19 => Self::Algebra,
            20 => Self::Moves,
            21 => Self::Waiting,
            22 => Self::Evaluation,
            23 => Self::Bitmaps,
            24 => Self::HyperLogLogs,
            40 => Self::Inspection,
            41 => Self::Database,
            45 => Self::Eviction,
            46 => Self::ReadThrough,
            47 => Self::ConfirmedMark,
            52 => Self::Floor,
            60 => Self::Watches,
            255 => Self::Example,
            _ => Self::Unknown,
        }
    }

    /// Returns the `number` of an envelope with this subcommand, without marks.
    pub(in crate::machine) fn number(self, subcommand: u8) -> i64 {
        u16::from_be_bytes([self as u8, subcommand]).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::{ENVELOPE, Flags};

    #[test]
    fn a_module_has_the_id_that_it_is_decoded_from() {
        let known = (0..=u8::MAX).filter(|id| Module::of(*id) != Module::Unknown);
        assert_eq!(known.inspect(|id| assert_eq!(Module::of(*id) as u8, *id)).count(), 30);
    }

    #[test]
    fn only_the_flags_tell_an_envelope_from_a_basic_command() {
        let envelope = Command { flags: ENVELOPE, number: 0x2_1105, ..Command::new(Op::Machine, b"k") };
        assert_eq!(envelope.opcode(), Opcode::Extension(Module::Streams, 5));
        assert_eq!(Command { flags: Flags(1), ..envelope }.opcode(), Opcode::Basic(Op::Machine));
        assert_eq!(Command { op: Op::Expire, ..envelope }.opcode(), Opcode::Basic(Op::Expire));
    }
}
