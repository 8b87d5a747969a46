//! The registry of [modules](super::module), and their states in one group.

use core::any::Any;
use core::hash::{Hash, Hasher};

use super::answer::AnswerSink;
use super::command::{Command, Op};
use super::extension::Extension;
use super::module::{Access, Append, Context, Module, ModuleState};
use super::table::{AnyTable, Changed, Divisible, Push, Totals};
use crate::base::ids::Slot;
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;

/// Each module with the id in its envelopes. The waiting list comes first: it has [`Op`]s of its own instead.
static MODULES: &[(Option<u8>, &dyn Module)] = &[
    // One line per module.
    (None, &super::pending::WaitingList),
    (Some(super::events::MODULE), &super::events::Events),
    (Some(super::versions::MODULE), &super::versions::VersionVectors),
];

#[inline]
fn index_of(command: &Command<'_>) -> Option<usize> {
    if matches!(command.op, Op::Pending | Op::PendingInfo | Op::PendingList) {
        return Some(0);
    }
    let id = Extension::of(command)?.module();
    MODULES.iter().position(|(known, _)| *known == Some(id))
}

/// Returns the module that a command belongs to.
#[inline]
pub(super) fn module_of(command: &Command<'_>) -> Option<&'static dyn Module> {
    index_of(command).map(|index| MODULES[index].1)
}

/// Classifies the command of a module; `None` for all others.
#[inline]
pub(super) fn access_of(command: &Command<'_>) -> Option<Access> {
    module_of(command)?.classify(command)
}

/// Returns the length and the limit of an argument that is too long for the command's module.
pub(crate) fn oversized(command: &Command<'_>) -> Option<(usize, usize)> {
    module_of(command)?.oversized(command)
}

/// The state of every module in one group.
#[derive(Debug)]
pub(super) struct Modules {
    states: Vec<Box<dyn ModuleState>>,
    /// Of all states. Cached because every entry needs them, also of groups that use no module.
    totals: Totals,
    /// How many states the current scrub has finished.
    scrubbed: usize,
}

impl Default for Modules {
    fn default() -> Self {
        let states = MODULES.iter().map(|(_, module)| module.new_state()).collect();
        Self { states, totals: Totals::default(), scrubbed: 0 }
    }
}

impl Modules {
    #[inline]
    pub(super) fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Returns the state of one module.
    pub(super) fn get<S: Any>(&self) -> &S {
        let mut states = self.states.iter().map(|state| &**state as &dyn Any);
        states.find_map(|state| state.downcast_ref()).expect("every module is registered")
    }

    /// Returns the state of the module that a command belongs to.
    #[inline]
    pub(super) fn of(&self, command: &Command<'_>) -> Option<&dyn ModuleState> {
        index_of(command).map(|index| &*self.states[index])
    }

    pub(super) fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let index = index_of(command).expect("only called for the commands of modules");
        self.states[index].apply(context, command, answer);
        self.totals = self.sum();
    }

    pub(super) fn due(&self, time: LogTime, max: usize, append: &mut Append<'_>) {
        self.states.iter().for_each(|state| state.due(time, max, append));
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &dyn Divisible> {
        self.states.iter().map(|state| state.table())
    }

    /// Changes the states outside of an entry.
    pub(super) fn edit<R>(&mut self, edit: impl FnOnce(&mut [Box<dyn ModuleState>]) -> R) -> R {
        let result = edit(&mut self.states);
        self.totals = self.sum();
        result
    }

    /// See [`ModuleState::inherit`].
    pub(super) fn inherit(&mut self, source: &mut Self, slots: SlotRange, delay_ns: u64) -> Result<(), Changed> {
        let mut pairs = self.states.iter_mut().zip(&mut source.states);
        let result = pairs.try_for_each(|(state, source)| state.inherit(&mut **source, slots, delay_ns));
        (self.totals, source.totals) = (self.sum(), source.sum());
        result
    }

    fn sum(&self) -> Totals {
        self.states.iter().fold(Totals::default(), |sum, state| sum.plus(state.totals()))
    }
}

impl AnyTable for Modules {
    fn has_kind(&self, kind: u8) -> bool {
        self.states.iter().any(|state| state.table().has_kind(kind))
    }

    fn has(&self, slot: Slot) -> bool {
        self.states.iter().any(|state| state.table().has(slot))
    }

    fn take(&self, slot: Slot, push: &mut Push<'_>) -> Result<(), Changed> {
        self.states.iter().try_for_each(|state| state.table().take(slot, push))
    }

    fn install(&mut self, slot: Slot, kind: u8, name: &[u8], bytes: &[u8]) -> bool {
        let state = self.states.iter_mut().find(|state| state.table().has_kind(kind));
        let is_new = state.is_some_and(|state| state.table_mut().install(slot, kind, name, bytes));
        self.totals = self.sum();
        is_new
    }

    fn clear(&mut self, slot: Slot) {
        self.states.iter_mut().for_each(|state| state.table_mut().clear(slot));
        self.totals = self.sum();
    }

    fn delay(&mut self, ns: u64) {
        self.states.iter_mut().for_each(|state| state.table_mut().delay(ns));
        self.totals = self.sum();
    }

    fn scrub(&mut self, budget: &mut i64) -> Result<bool, Changed> {
        while let Some(state) = self.states.get_mut(self.scrubbed) {
            if !state.table_mut().scrub(budget)? {
                return Ok(false);
            }
            self.scrubbed += 1;
        }
        self.scrubbed = 0;
        Ok(true)
    }

    fn check(&self) {
        self.states.iter().for_each(|state| state.table().check());
        assert_eq!(self.totals, self.sum(), "the cached totals are stale");
    }
}

/// The digest stands for all records, as it does between replicas.
impl Hash for Modules {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.totals.digest, self.totals.used_bytes).hash(state);
    }
}
