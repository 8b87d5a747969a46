//! The tables of a state, as a snapshot that sends a slot's records in parts needs them.

use super::State;
use crate::base::ids::Slot;
use crate::machine::custom::Instances;
use crate::machine::idempotency::Requests;
use crate::machine::keys::copy_ledger::CopyLedger;
use crate::machine::keys::precopy::{Precopy, Step};
use crate::machine::table::{Divisible, Part};

impl State {
    /// Has the memory of this state's copies count in `ledger`. Only the first call has an effect.
    #[inline]
    pub(crate) fn attach(&mut self, ledger: &CopyLedger) {
        if self.ledger.is_none() {
            self.module::<Instances>().dumps().attach(ledger);
            self.ledger = Some(ledger.clone());
        }
    }

    pub(in crate::machine) fn ledger(&self) -> Option<&CopyLedger> {
        self.ledger.as_ref()
    }

    /// Iterates over all tables.
    pub(in crate::machine) fn divisible_tables(&self) -> impl Iterator<Item = &dyn Divisible> {
        let own: [&dyn Divisible; DIVISIBLE] = [
            &*self.leases.table,
            &*self.leases.staged,
            &*self.requests.answered,
            &*self.proposed,
            &*self.requests.sources,
        ];
        own.into_iter().chain(self.modules.tables())
    }

    fn edit_divisible_tables<R>(&mut self, edit: impl FnOnce(&mut [&mut dyn Divisible]) -> R) -> R {
        let Self { leases, requests: Requests { answered, sources }, proposed, modules, .. } = self;
        modules.edit(|states| {
            let own: [&mut dyn Divisible; DIVISIBLE] =
                [&mut *leases.table, &mut *leases.staged, &mut **answered, &mut **proposed, &mut **sources];
            let mut tables = Vec::from(own);
            for state in states {
                tables.push(state.table_mut());
            }
            edit(&mut tables)
        })
    }

    pub(in crate::machine) fn track_records(&mut self, slot: Slot, copy: &Precopy<Part>) {
        self.edit_divisible_tables(|tables| tables.iter_mut().for_each(|table| table.track(slot, copy)));
    }

    /// Returns `None` if the step is malformed.
    pub(in crate::machine) fn install_parts(&mut self, slot: Slot, step: Step<'_>) -> Option<()> {
        let is_reached = self.kv.coverage().reaches(slot);
        let installed = self.edit_divisible_tables(|tables| {
            step.try_each(|name, bytes| {
                let part = Part::decode(name)?;
                let table = tables.iter_mut().find(|table| table.kind() == part.kind)?;
                if is_reached { table.correct_part(slot, &part, bytes) } else { table.install_part(slot, &part, bytes) }
            })
        });
        let Self { kv, modules, .. } = self;
        modules.edit_one(|instances: &mut Instances| instances.take_garbage(kv.garbage_mut()));
        installed
    }

    /// Puts the installed parts to use.
    pub(in crate::machine) fn finish_parts(&mut self) -> Option<()> {
        self.edit_divisible_tables(|tables| tables.iter_mut().try_for_each(|table| table.finish_parts()))
    }
}

/// All tables but those of the modules.
const DIVISIBLE: usize = super::TABLES - 1;
