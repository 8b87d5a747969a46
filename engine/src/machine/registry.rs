//! The registry of command families, and the states of their [modules](super::module). See `docs/extending.md`.

mod inspect;

use core::any::{Any, TypeId};
use core::hash::{Hash, Hasher};

use super::answer::AnswerSink;
use super::automaton::shared::{self, Definitions};
use super::collections::inspection;
use super::command::{Command, Module, Op};
use super::confirmed_mark::{self, MarkTable};
use super::database;
use super::descriptor::Descriptor;
#[cfg(feature = "testing")]
use super::extension::example;
use super::extension::{conditional, decimal, evaluation, eviction, quorum, routing, transaction};
use super::idempotency::floor;
use super::module::{Append, Context, ModuleState, find_state};
use super::read_through::{self, PinTable};
use super::table::{AnyTable, Changed, Divisible, Push, Totals};
use super::watches::{self, WatchTable};
use super::{
    automaton, collections, custom, events, idempotency, keys, leases, legacy, listing, pending, proposed, versions,
};
use crate::base::ids::Slot;
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;

/// One line per family. The first gets all other operations. Snapshots hold the records of modules in this order.
const FAMILIES: &[Family] = &[
    Family::of_ops(&[], keys::commands::describe, Target::Keys),
    Family::of_ops(&[Op::Flush, Op::Tick], keys::commands::describe, Target::Group),
    Family::of_ops(&[Op::Propose, Op::Settle], proposed::describe, Target::Group),
    Family::of_ops(&[Op::Hosted, Op::HostedInfo], legacy::describe_hosted, Target::Hosted),
    Family::of_ops(leases::OPS, leases::describe, Target::Leases),
    Family::of_ops(idempotency::OPS, idempotency::describe, Target::Requests),
    Family::of_envelopes(&[Module::Floor], floor::describe, Target::Requests),
    Family::of_ops(pending::OPS, pending::describe, Target::module::<pending::WaitingList>()),
    Family::of_envelopes(&[Module::Transaction], transaction::describe, Target::Keys),
    Family::of_envelopes(&[Module::Conditional], conditional::describe, Target::Keys),
    Family::of_envelopes(&[Module::Decimal], decimal::describe, Target::Keys),
    Family::of_envelopes(&[Module::Quorum], quorum::describe, Target::Keys),
    Family::of_envelopes(&[Module::Routing], routing::describe, Target::Keys),
    Family::of_envelopes(&[Module::Events], events::describe, Target::module::<events::Streams>()),
    Family::of_envelopes(&[Module::Versions], versions::describe, Target::module::<versions::store::Store>()),
    Family::of_envelopes(&[Module::Definitions], shared::describe, Target::module::<Definitions>()),
    Family {
        modules: &[Module::Automata],
        ..Family::of_ops(&[Op::Machine, Op::MachineInfo], automaton::describe, Target::module::<automaton::Automata>())
    },
    Family::of_envelopes(&[Module::Listing], listing::describe, Target::Listing),
    Family::of_envelopes(&[Module::Instances], custom::describe, Target::module::<custom::Instances>()),
    Family::of_envelopes(collections::MODULES, collections::describe, Target::Keys),
    Family::of_envelopes(&[Module::ReadThrough], read_through::describe, Target::module::<PinTable>()),
    Family::of_envelopes(&[Module::ConfirmedMark], confirmed_mark::describe, Target::module::<MarkTable>()),
    Family::of_envelopes(&[Module::Evaluation], evaluation::describe, Target::Keys),
    Family::of_envelopes(&[Module::Bitmaps, Module::HyperLogLogs], collections::describe, Target::Keys),
    Family::of_envelopes(&[Module::Database], database::describe, Target::Keys),
    Family::of_envelopes(&[Module::Eviction], eviction::describe, Target::Keys),
    Family::of_envelopes(&[Module::Inspection], inspection::describe, Target::Keys),
    Family::of_envelopes(&[Module::Watches], watches::describe, Target::module::<WatchTable>()),
    #[cfg(feature = "testing")]
    Family::of_envelopes(&[Module::Example], example::describe, Target::Keys),
];

/// Indexes into [`FAMILIES`], by operation and by module id.
static INDEXES: ([u8; 256], [u8; 256]) = {
    let (mut by_op, mut by_module, mut index) = ([0; 256], [0; 256], 0);
    while (index as usize) < FAMILIES.len() {
        let Family { mut ops, mut modules, .. } = FAMILIES[index as usize];
        while let [op, rest @ ..] = ops {
            by_op[*op as usize] = index;
            ops = rest;
        }
        while let [module, rest @ ..] = modules {
            assert!(by_module[*module as usize] == 0, "two families have one module");
            by_module[*module as usize] = index;
            modules = rest;
        }
        index += 1;
    }
    (by_op, by_module)
};

/// For each of [`FAMILIES`], the position of its state in [`Modules`], if it has one.
static POSITIONS: [Option<u8>; FAMILIES.len()] = {
    let (mut positions, mut index, mut count) = ([None; FAMILIES.len()], 0, 0);
    while index < FAMILIES.len() {
        if matches!(FAMILIES[index].target, Target::Module(_)) {
            positions[index] = Some(count);
            count += 1;
        }
        index += 1;
    }
    positions
};

pub(super) struct Family {
    ops: &'static [Op],
    modules: &'static [Module],
    /// Returns `None` for an unknown subcommand. The command may not be validated yet.
    describe: Describe,
    pub(super) target: Target,
}

type Describe = fn(&Command<'_>) -> Option<&'static Descriptor>;

impl Family {
    /// A family from before envelopes. [`Op`] is closed, so there will be no more of these.
    const fn of_ops(ops: &'static [Op], describe: Describe, target: Target) -> Self {
        Self { ops, modules: &[], describe, target }
    }

    const fn of_envelopes(modules: &'static [Module], describe: Describe, target: Target) -> Self {
        Self { ops: &[], modules, describe, target }
    }
}

/// The part of a group's state that executes a family's commands. New families use the first two.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Keys,
    /// Records of its own, created empty by this function.
    Module(fn() -> Box<dyn ModuleState>),
    Leases,
    Requests,
    /// None: the command gets [`legacy::NO_HOSTED_MACHINE`].
    Hosted,
    /// Reads of any module.
    Listing,
    /// Several parts at once.
    Group,
}

impl Target {
    const fn module<S: ModuleState + Default>() -> Self {
        Self::Module(|| Box::<S>::default())
    }
}

impl Command<'_> {
    /// Returns the properties that its family declares for it.
    #[doc(hidden)]
    #[inline(always)]
    #[must_use]
    pub fn descriptor(&self) -> &'static Descriptor {
        if self.op == Op::Get {
            &keys::commands::GET
        } else if self.is_plain_set() {
            &keys::commands::SET
        } else {
            describe(self)
        }
    }
}

fn describe(command: &Command<'_>) -> &'static Descriptor {
    // A request is described many times, so the largest families are spared the indirect call.
    let common =
        if command.is_extension() { collections::describe(command) } else { keys::commands::describe(command) };
    common.or_else(|| (family_of(command).describe)(command)).unwrap_or(&Descriptor::UNKNOWN)
}

#[inline]
fn index_of(command: &Command<'_>) -> usize {
    usize::from(if command.is_extension() {
        INDEXES.1[usize::from(command.module_id())]
    } else {
        INDEXES.0[command.op as usize]
    })
}

#[inline]
pub(super) fn family_of(command: &Command<'_>) -> &'static Family {
    &FAMILIES[index_of(command)]
}

/// Returns the position in [`Modules`] of the state that executes a command.
#[inline]
fn state_of(command: &Command<'_>) -> Option<usize> {
    POSITIONS[index_of(command)].map(usize::from)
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
        let state = |family: &Family| if let Target::Module(new) = family.target { Some(new()) } else { None };
        let states = FAMILIES.iter().filter_map(state).collect();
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
        // The leader needs the instances several times for each call, so they are spared the search.
        let is_known = TypeId::of::<S>() == TypeId::of::<custom::Instances>();
        let position = POSITIONS[usize::from(INDEXES.1[Module::Instances as usize])].filter(|_| is_known);
        find_state(&self.states[position.map_or(0, usize::from)..])
    }

    /// Gives the application's machines to the module that runs them.
    pub(super) fn set_machines(&mut self, machines: &custom::Machines) {
        self.edit_one(|instances: &mut custom::Instances| instances.set_machines(machines));
    }

    /// Returns the state of the module that a command belongs to.
    #[inline]
    pub(super) fn of(&self, command: &Command<'_>) -> Option<&dyn ModuleState> {
        state_of(command).map(|index| &*self.states[index])
    }

    pub(super) fn apply(&mut self, context: Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let index = state_of(command).expect("only called for the commands of modules");
        let (earlier, states) = self.states.split_at_mut(index);
        let old = states[0].totals();
        states[0].apply(&mut Context { earlier, ..context }, command, answer);
        let new = states[0].totals();
        self.totals = adjusted(self.totals, [old, new]).unwrap_or_else(|| self.sum());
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

    /// As [`Modules::edit`], for the state of one module.
    pub(super) fn edit_one<S: Any>(&mut self, edit: impl FnOnce(&mut S)) {
        self.edit(|states| states.iter_mut().find_map(|state| (&mut **state as &mut dyn Any).downcast_mut()).map(edit));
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

/// Returns `sum` after one of its terms has changed, or `None` if that depends on the other terms.
#[inline]
fn adjusted(sum: Totals, [old, new]: [Totals; 2]) -> Option<Totals> {
    let only_numbers_differ =
        new == Totals { digest: new.digest, used_bytes: new.used_bytes, running: new.running, ..old };
    only_numbers_differ.then(|| Totals {
        digest: sum.digest.wrapping_add(new.digest).wrapping_sub(old.digest),
        used_bytes: sum.used_bytes + new.used_bytes - old.used_bytes,
        running: sum.running + new.running - old.running,
        ..sum
    })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::{Flags, HEAD_BYTES};
    use crate::machine::descriptor::{Access, Keys};

    #[test]
    fn a_call_goes_to_the_state_of_the_instances() {
        let (modules, call) = (Modules::default(), custom::Call::new(b"key", "machine", b"").encode());
        let state = modules.of(&call.command()).unwrap();
        assert!(core::ptr::addr_eq(state, modules.get::<custom::Instances>()));
        assert!(modules.of(&Command::new(Op::Set, b"key")).is_none());
    }

    #[test]
    fn totals_are_adjusted_unless_a_due_time_or_a_flag_changes() {
        let other = Totals { digest: u64::MAX, used_bytes: 5, next_due: Some(LogTime(9)), ..Totals::default() };
        let old = Totals { digest: 7, used_bytes: 30, running: 2, next_due: Some(LogTime(3)), ..Totals::default() };
        let (sum, new) = (other.plus(old), Totals { digest: 1, used_bytes: 10, running: 3, ..old });
        assert_eq!(adjusted(sum, [old, new]), Some(other.plus(new)));
        assert_eq!(adjusted(sum, [old, Totals { next_due: None, ..new }]), None);
        assert_eq!(adjusted(sum, [old, Totals { has_events: true, ..new }]), None);
    }

    #[test]
    fn descriptors_agree_with_the_predicates_of_operations() {
        for number in 0..=Op::Touched as u8 {
            let mut bytes = [0; HEAD_BYTES];
            bytes[0] = number;
            let command @ Command { op, .. } = Command::decode(&bytes).unwrap();
            let with_flags = |flags| Command { flags: Flags(flags), ..command };
            let known: Vec<_> =
                (0..0x80).filter_map(|flags| (family_of(&command).describe)(&with_flags(flags))).collect();
            assert!(!known.is_empty(), "{op:?}");
            for Descriptor { keys, access, .. } in known {
                assert_eq!(op.is_write(), *access != Access::Read, "{op:?}");
                assert_eq!(op.is_keyless(), matches!(keys, Keys::All | Keys::None), "{op:?}");
                assert_eq!(op.keys_are_items(), matches!(keys, Keys::Items | Keys::Pairs), "{op:?}");
                assert_eq!(op.writes_keys() && op != Op::Flush, op.is_write() && keys.are_values(), "{op:?}");
                assert!(!op.reads_keys() || keys.are_values(), "{op:?}");
            }
        }
    }
}
