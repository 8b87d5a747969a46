//! What a machine can learn from its group beyond the entry itself. A replay supplies it from the journal.

use crate::base::ids::Slot;
use crate::machine::leases::lease::Lease;
use crate::machine::module::Context;
use crate::machine::table::{Record, Table};

/// The group's wall clock and leases at one entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outside<'a> {
    /// Unix time by the key clock, which may step back.
    pub(super) wall_ns: u64,
    pub(super) leases: HeldLeases<'a>,
}

impl<'a> Outside<'a> {
    pub(super) fn of(context: &Context<'a>) -> Self {
        Self { wall_ns: context.clock.wall_ns(context.at.time), leases: HeldLeases::Table(context.leases) }
    }
}

/// The leases that a machine can watch.
#[derive(Clone, Copy, Debug)]
pub(super) enum HeldLeases<'a> {
    Table(&'a Table<Lease>),
    /// Only their names are known.
    Listed(&'a [Vec<u8>]),
}

impl HeldLeases<'_> {
    pub(super) fn contains(self, slot: Slot, name: &[u8]) -> bool {
        match self {
            Self::Table(table) => table.get(slot, name).is_some_and(Record::is_running),
            Self::Listed(names) => names.iter().any(|listed| listed == name),
        }
    }
}
