//! All instances of a group, as the state of a module.

mod changes;
pub(super) mod dumps;
mod journal;
mod output;
mod positions;
mod repair;
mod transfer;
mod unsaved;
pub(super) mod versions;

use core::any::Any;
use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) use self::output::Callee;
use super::command::{self, Maintenance, Request, Versioned};
use super::emitter::Emit;
use super::instance::{Entry, Instance, OVERHEAD_BYTES, Outline, Standing, TIMER_SLACK_NS, TimerBacklog};
use super::lease_watches::Watchers;
use super::outside::Outside;
use super::poll::Rule;
use super::{ActiveVersions, Machines};
use crate::base::ids::Slot;
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::{LogTime, earlier};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::descriptor::UNKNOWN;
use crate::machine::extension::Encoded;
use crate::machine::keys::key::Key;
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::keys::kv::{Garbage, digest_of_key};
use crate::machine::keys::precopy::Trackers;
use crate::machine::leases::lease::At;
use crate::machine::legacy::Rules;
use crate::machine::module::{Append, Context, ModuleState};
use crate::machine::table::{Changed, Divisible, Part, Totals};
use crate::util::flat::FlatMap;
use crate::util::id_map::IdMap;

/// The reply buffer keeps no more than this between calls.
const SCRATCH_BYTES_MAX: usize = 64 << 10;
/// The leader begins no more audits after so many bytes of state, until they are applied.
const AUDITED_BYTES_MAX: usize = 1 << 20;
/// About how long a machine takes for an input or a timer.
const STEPS_PER_CALLBACK: usize = 6;

#[derive(Debug, Default)]
pub(crate) struct Instances {
    machines: Machines,
    /// No slot is empty.
    slots: BTreeMap<Slot, BTreeMap<Key, Box<Instance>>>,
    index: Index,
    watchers: Watchers,
    /// A copy of the group's.
    clock: KeyClock,
    history: versions::VersionHistory,
    reply: Vec<u8>,
    trackers: Trackers<Part, Slot>,
    dumps: dumps::Dumps,
    /// How many entries have had their changes logged for a copy.
    logged_count: u64,
    /// The instances that are being received in parts.
    unverified: BTreeMap<Name, Outline>,
    /// What removed instances have left to free.
    garbage: Garbage,
    unsaved: unsaved::Failures,
}

type Name = (Slot, Key);

/// What is derived from the summaries of all instances.
#[derive(Debug, Default, PartialEq, Eq)]
struct Index {
    digest: u64,
    used_bytes: usize,
    slot_bytes: IdMap<Slot, usize>,
    due: BTreeSet<(LogTime, Name)>,
    /// In Unix time, so that a step of the clock changes nothing here.
    wall_due: BTreeSet<(u64, Name)>,
    with_events: BTreeSet<Name>,
    /// Those that have a journal, by the digest of its key.
    by_journal: BTreeSet<(u64, Name)>,
    /// No set is empty.
    by_standing: FlatMap<Standing, BTreeSet<Name>>,
    disputed: BTreeSet<Name>,
}

/// The default stands for no instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    digest: u64,
    bytes: usize,
    due: Option<LogTime>,
    wall_due: Option<u64>,
    has_events: bool,
    /// The digest of its journal's key.
    journal: Option<u64>,
    standing: Option<Standing>,
    is_disputed: bool,
}

/// How many instances there are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct InstanceCounts {
    /// Those that run, by machine and version.
    pub running: BTreeMap<(&'static str, u32), usize>,
    /// Those that are frozen, or about to be.
    pub frozen: usize,
    /// Those whose machine or version this process lacks.
    pub dormant: usize,
}

impl InstanceCounts {
    /// Adds those of another engine.
    pub fn add(&mut self, other: &Self) {
        other.running.iter().for_each(|(version, count)| *self.running.entry(*version).or_default() += count);
        (self.frozen, self.dormant) = (self.frozen + other.frozen, self.dormant + other.dormant);
    }
}

/// A write that a node submits for one of its instances.
#[derive(Debug)]
pub(crate) struct Chore {
    pub(crate) slot: Slot,
    pub(crate) write: Encoded,
    /// The fault that it reports, if any.
    pub(crate) fault: Option<String>,
}

impl Instances {
    /// Sets the machines, before there is any instance.
    pub(in crate::machine) fn set_machines(&mut self, machines: &Machines) {
        self.machines = machines.clone();
    }

    pub(in crate::machine) fn set_clock(&mut self, clock: KeyClock) {
        self.clock = clock;
    }

    /// Queues the end of a lease in the instances that watch it.
    pub(in crate::machine) fn on_lease_end(&mut self, At { slot, time, .. }: At, name: &[u8]) {
        while let Some(key) = self.watchers.pop(name) {
            let before = self.begin_change(slot, key.as_bytes());
            self.change(slot, key.as_bytes(), |instance, _| instance.watches_mut().end(name));
            self.report_change((slot, key.as_bytes()), time, before);
        }
    }

    #[inline]
    pub(in crate::machine) fn take_garbage(&mut self, garbage: &mut Garbage) {
        garbage.append(&mut self.garbage);
    }

    pub(crate) fn dumps(&self) -> &dumps::Dumps {
        &self.dumps
    }

    /// Drops the dumps that are idle, or whose instance is gone: without one, logged time may stand still.
    pub(crate) fn expire_dumps(&self, time: LogTime) {
        self.dumps.expire(time, |key| self.contains(slot_of(key), key));
    }

    pub(in crate::machine) fn watches_leases(&self) -> bool {
        !self.watchers.is_empty()
    }

    pub(crate) fn has_wall_timers(&self) -> bool {
        !self.index.wall_due.is_empty()
    }

    pub(crate) fn contains(&self, slot: Slot, key: &[u8]) -> bool {
        self.get(slot, key).is_some()
    }

    pub(crate) fn timer_backlog<'a>(&self, slot: Slot, key: &'a [u8], time: LogTime) -> Option<TimerBacklog<'a>> {
        // The index has each instance no later than the slack after its first timer.
        let may_be_due = self.index.due.first().is_some_and(|(due, _)| *due <= time.after(TIMER_SLACK_NS));
        if !may_be_due && !self.has_wall_timers() {
            return None;
        }
        self.get(slot, key)?.timer_backlog(key, time, self.clock)
    }

    /// Iterates over the requests to freeze the instances that have a fault here.
    #[cfg(test)]
    pub(crate) fn faults(&self) -> impl Iterator<Item = Chore> {
        self.with_standing(Standing::Faulty).map(|(slot, key, instance)| {
            let reason = instance.problem().unwrap_or_default();
            Chore { slot, write: command::fault(key, instance.generation(), reason), fault: Some(reason.to_owned()) }
        })
    }

    /// Iterates over the upgrades of the instances that are behind the active version.
    pub(crate) fn upgrades(&self, active: &ActiveVersions) -> impl Iterator<Item = Chore> {
        let outdated = self.index.by_standing.iter().filter_map(|(standing, names)| {
            let Standing::Running { machine, version } = *standing else { return None };
            active.get(machine).is_some_and(|active| *active > version).then_some((machine, names))
        });
        outdated.flat_map(|(machine, names)| {
            names.iter().map(|(slot, key)| Chore {
                slot: *slot,
                write: command::upgrade(key.as_bytes(), machine),
                fault: None,
            })
        })
    }

    /// Returns a machine and version for lack of which an instance has skipped entries.
    pub(crate) fn missing(&self) -> Option<(&str, u32)> {
        let stopped = self.with_standing(Standing::Faulty).chain(self.with_standing(Standing::Frozen));
        stopped.into_iter().find_map(|(.., instance)| instance.missing())
    }

    pub(crate) fn add_counts(&self, counts: &mut InstanceCounts) {
        for (standing, names) in &self.index.by_standing {
            *match *standing {
                Standing::Running { machine, version } => counts.running.entry((machine, version)).or_default(),
                Standing::Faulty | Standing::Frozen => &mut counts.frozen,
                Standing::Dormant => &mut counts.dormant,
            } += names.len();
        }
    }

    /// Iterates over the keys, each with the digest that an audit would find and the instance's size, or with its problem.
    #[cfg(any(test, feature = "testing", feature = "embed"))]
    pub(crate) fn fingerprints(&self) -> impl Iterator<Item = (&[u8], Result<(u64, usize), String>)> {
        self.slots.values().flatten().map(|(key, instance)| {
            let digest =
                instance.any_problem().map_or_else(|| instance.fingerprint(), |problem| Err(problem.to_owned()));
            // A machine's own digest may leave something out.
            let with_snapshot = |digest: u64| {
                let snapshot = instance.snapshot();
                snapshot.map(|bytes| crate::machine::keys::kv::digest_of_record(0, &digest.to_le_bytes(), &bytes))
            };
            (key.as_bytes(), digest.and_then(with_snapshot).map(|digest| (digest, instance.used_bytes())))
        })
    }

    /// Iterates over the instances of a slot in order, from `start` on.
    pub(in crate::machine) fn range<'a>(
        &'a self,
        slot: Slot,
        start: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a Instance)> + use<'a> {
        let instances = self.slots.get(&slot).map(|instances| instances.range::<[u8], _>((start, Bound::Unbounded)));
        instances.into_iter().flatten().map(|(key, instance)| (key.as_bytes(), &**instance))
    }

    fn with_standing(&self, standing: Standing) -> impl Iterator<Item = (Slot, &[u8], &Instance)> {
        let names = self.index.by_standing.get(&standing).into_iter().flatten();
        names.map(|(slot, key)| (*slot, key.as_bytes(), &*self.slots[slot][key]))
    }

    fn get(&self, slot: Slot, key: &[u8]) -> Option<&Instance> {
        self.slots.get(&slot)?.get(key).map(|instance| &**instance)
    }

    fn insert(&mut self, slot: Slot, key: &[u8], instance: Instance) {
        self.delete(slot, key);
        if let Some(version) = instance.live_version() {
            self.history.record(version);
        }
        self.index.replace((slot, key), Summary::default(), Summary::of(key, &instance));
        self.watchers.insert(key, instance.watches());
        self.slots.entry(slot).or_default().insert(Key::new(key), Box::new(instance));
    }

    /// Removes an instance for good. Returns whether there was one.
    fn delete(&mut self, slot: Slot, key: &[u8]) -> bool {
        self.remove(slot, key).map(|instance| instance.discard(&mut self.garbage)).is_some()
    }

    fn remove(&mut self, slot: Slot, key: &[u8]) -> Option<Instance> {
        let instances = self.slots.get_mut(&slot)?;
        let instance = *instances.remove(key)?;
        if instances.is_empty() {
            self.slots.remove(&slot);
        }
        self.index.replace((slot, key), Summary::of(key, &instance), Summary::default());
        self.watchers.remove(key, instance.watches());
        self.unsaved.remove(slot, key);
        Some(instance)
    }

    /// Changes an instance, if there is one. `change` also gets the empty reply buffer.
    fn change<R>(
        &mut self,
        slot: Slot,
        key: &[u8],
        change: impl FnOnce(&mut Instance, &mut Vec<u8>) -> R,
    ) -> Option<R> {
        let instance = self.slots.get_mut(&slot)?.get_mut(key)?;
        let (mut before, phase) = (Summary::without_digest(key, instance), instance.phase());
        self.reply.clear();
        self.reply.shrink_to(SCRATCH_BYTES_MAX);
        let result = change(instance, &mut self.reply);
        self.watchers.update(key, instance.watches_mut());
        let mut after = Summary::without_digest(key, instance);
        // The index needs only the difference of the digests.
        if instance.phase() != phase {
            (before.digest, after.digest) = (instance.digest(key, phase), instance.digest(key, instance.phase()));
        }
        if after == (Summary { bytes: after.bytes, ..before }) {
            self.index.resize(slot, [before.bytes, after.bytes]);
        } else {
            self.index.replace((slot, key), before, after);
        }
        Some(result)
    }

    fn call(&mut self, entry: Entry<'_>, write: Versioned<'_>, answer: &mut AnswerSink<'_>) {
        let Entry { at, key, notices, outside } = entry;
        let mut run = |instance: &mut Instance, reply: &mut Vec<u8>| {
            instance.call(Entry { at, key, notices: &mut *notices, outside }, write, reply)
        };
        let mut result = self.change(at.slot, key, &mut run);
        if result.is_none() && write.input.is_some() {
            self.insert(at.slot, key, Instance::create(&self.machines, at, write));
            result = self.change(at.slot, key, run);
        }
        if !self.unsaved.is_empty() && matches!(result, Some(Ok(()))) {
            self.forget_failure_if_resumed(at.slot, key);
        }
        match result {
            // An upgrade's answer must not depend on the machine, as a request id would store it (I1).
            _ if write.input.is_none() => answer.ok(),
            Some(Err(rejection)) => answer.error_with(|| rejection.to_string()),
            Some(Ok(())) | None => answer.bulk(&self.reply),
        }
    }
}

impl ModuleState for Instances {
    fn table(&self) -> &dyn Divisible {
        self
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        self
    }

    fn totals(&self) -> Totals {
        let Index { digest, used_bytes, ref due, .. } = self.index;
        // Even without a timer, any instance may read its clock.
        let (running, next_due) = (usize::from(!self.slots.is_empty()), due.first().map(|(due, _)| *due));
        let next_due = earlier(next_due, self.index.wall_due.first().map(|(due, _)| self.clock.log_time_at(*due)));
        Totals {
            digest,
            used_bytes,
            running,
            next_due,
            has_events: !self.index.with_events.is_empty(),
            ..Totals::default()
        }
    }

    fn discard(&mut self, garbage: &mut Garbage) {
        self.take_garbage(garbage);
        let instances = core::mem::take(self).slots.into_values().flat_map(BTreeMap::into_values);
        instances.for_each(|instance| instance.discard(garbage));
    }

    fn inherit(&mut self, source: &mut dyn Any, slots: SlotRange, delay_ns: u64) -> Result<(), Changed> {
        let source: &mut Self = source.downcast_mut().expect("the state of the same module");
        for (slot, instances) in source.slots.extract_if(slots.first..=slots.last, |_, _| true) {
            for (key, mut instance) in instances {
                let key = key.as_bytes();
                source.index.replace((slot, key), Summary::of(key, &instance), Summary::default());
                source.watchers.remove(key, instance.watches());
                instance.delay(delay_ns);
                self.insert(slot, key, *instance);
            }
        }
        Ok(())
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if let Some(emit) = Emit::of(command) {
            return self.emit(context, command, emit);
        }
        let (at, key) = (context.at, command.key);
        let before = self.begin_change(at.slot, key);
        let entry = Entry { at, key, outside: Outside::of(context), notices: context.notices };
        let mut update = |change: &mut dyn FnMut(&mut Instance) -> bool| {
            answer.int((self.change(at.slot, key, |instance, _| change(instance)) == Some(true)).into());
        };
        match Request::of(command) {
            Some(Request::Call(write)) if command.time & command::BLOCKED != 0 => {
                self.answer_blocked(context.kv, (at.slot, key), write, answer);
            }
            Some(Request::Call(write) | Request::Upgrade(write)) => {
                *context.extra_steps = STEPS_PER_CALLBACK;
                self.call(entry, write, answer);
            }
            Some(Request::Maintain(Maintenance::Delete)) => answer.int(self.delete(at.slot, key).into()),
            Some(Request::Maintain(Maintenance::Resume)) => {
                let rule = Rules::of(command).is_revised().then_some(Rule::All);
                update(&mut |instance| instance.resume(at, rule, context.kv.garbage_mut()));
            }
            Some(Request::Maintain(Maintenance::Freeze)) => update(&mut |it| it.freeze(None, b"by MACHINE.FREEZE")),
            Some(Request::Fault { generation, reason }) => update(&mut |it| it.freeze(Some(generation), reason)),
            Some(Request::Journal(switch)) => self.switch_journal((at, key), switch, answer),
            Some(Request::Load(part)) => self.load((at.slot, key), part, answer),
            Some(Request::Poll(since, motion)) => {
                self.change(at.slot, key, |instance, _| instance.apply_motion(at, since, motion));
                answer.ok();
            }
            // No client waits for these.
            Some(Request::Compare(sealed, digest)) => _ = self.change(at.slot, key, |it, _| it.compare(sealed, digest)),
            Some(Request::Wake(timers_max)) => {
                let fired_count = self.change(at.slot, key, |instance, _| instance.wake(entry, timers_max));
                *context.extra_steps = STEPS_PER_CALLBACK * fired_count.unwrap_or(0).max(1);
            }
            Some(Request::Seal) => _ = self.change(at.slot, key, |instance, _| instance.seal(at)),
            Some(Request::Verify { sealed, digest }) => {
                _ = self.change(at.slot, key, |it, _| it.verify(sealed, digest))
            }
            Some(
                Request::Query { .. }
                | Request::DumpForReplay
                | Request::DumpPart(_)
                | Request::Maintain(Maintenance::Info | Maintenance::Dump),
            )
            | None => {
                answer.error(UNKNOWN);
            }
        }
        self.report_change((at.slot, key), at.time, before);
        self.take_garbage(context.kv.garbage_mut());
    }

    fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let Some(instance) = self.get(slot_of(command.key), command.key) else { return answer.nil() };
        let reply = match Request::of(command) {
            Some(Request::Query { machine, input }) => instance.query(machine, input).map(Into::into),
            Some(Request::Maintain(Maintenance::Dump)) => instance.dump(),
            Some(Request::DumpForReplay) => instance.dump_for_replay(command.key).map(Into::into),
            Some(Request::DumpPart(cursor)) => match self.dumps.answer((command.key, instance), (cursor, time), answer)
            {
                Ok(()) => return,
                Err(rejection) => Err(rejection),
            },
            Some(Request::Maintain(Maintenance::Info)) => return instance.answer_info(command.key, answer),
            Some(_) | None => return answer.error(UNKNOWN),
        };
        match reply {
            Ok(bytes) => answer.bulk(&bytes),
            Err(rejection) => answer.error_with(|| rejection.to_string()),
        }
    }

    fn due(&self, time: LogTime, max: usize, append: &mut Append<'_>) {
        let mut audited_bytes = 0;
        let by_age = self.index.due.iter().take_while(|(due, _)| *due <= time).map(|(_, name)| name);
        let by_wall = self.index.wall_due.iter().take_while(|(due, _)| self.clock.log_time_at(*due) <= time);
        // The leader appends the entry only once for an instance that is in both.
        for (slot, key) in by_age.chain(by_wall.map(|(_, name)| name)).take(max) {
            let instance = &self.slots[slot][key];
            let entry = instance.due_entry(key.as_bytes(), time);
            append(*slot, &entry.command());
            if let Some(Request::Seal) = Request::of(&entry.command()) {
                audited_bytes += instance.used_bytes();
            }
            if audited_bytes > AUDITED_BYTES_MAX {
                break;
            }
        }
    }

    /// A call fires the due timers itself.
    fn overdue(&self, (slot, time): (Slot, LogTime), command: &Command<'_>, append: &mut Append<'_>) {
        let queried = self.get(slot, command.key).filter(|_| !command.op.is_write());
        if let Some(wake) = queried.and_then(|instance| instance.overdue_wake(command.key, time, self.clock)) {
            append(slot, &wake.command());
        }
    }
}

impl Summary {
    fn of(key: &[u8], instance: &Instance) -> Self {
        Self { digest: instance.digest(key, instance.phase()), ..Self::without_digest(key, instance) }
    }

    /// Inlined, so that the two summaries around a change are compared without being copied.
    #[inline(always)]
    fn without_digest(key: &[u8], instance: &Instance) -> Self {
        Self {
            digest: 0,
            bytes: OVERHEAD_BYTES + key.len() + instance.used_bytes(),
            due: instance.due(),
            wall_due: instance.wall_due(),
            has_events: !instance.outbox().is_empty(),
            journal: instance.journal_stream().map(|stream| digest_of_key(&stream.key)),
            standing: Some(instance.standing()),
            is_disputed: instance.is_disputed(),
        }
    }
}

impl Index {
    /// Records the new size of an instance. Most calls change nothing else here.
    #[inline]
    fn resize(&mut self, slot: Slot, [old, new]: [usize; 2]) {
        if old == new {
            return;
        }
        self.used_bytes = self.used_bytes + new - old;
        let slot_bytes = self.slot_bytes.entry(slot).or_default();
        *slot_bytes = *slot_bytes + new - old;
        if *slot_bytes == 0 {
            self.slot_bytes.remove(&slot);
        }
    }

    fn replace(&mut self, (slot, key): (Slot, &[u8]), old: Summary, new: Summary) {
        let name = || (slot, Key::new(key));
        self.digest = self.digest.wrapping_add(new.digest).wrapping_sub(old.digest);
        self.resize(slot, [old.bytes, new.bytes]);
        if old.due != new.due {
            old.due.map(|due| self.due.remove(&(due, name())));
            new.due.map(|due| self.due.insert((due, name())));
        }
        if old.wall_due != new.wall_due {
            old.wall_due.map(|due| self.wall_due.remove(&(due, name())));
            new.wall_due.map(|due| self.wall_due.insert((due, name())));
        }
        if old.journal != new.journal {
            old.journal.map(|digest| self.by_journal.remove(&(digest, name())));
            new.journal.map(|digest| self.by_journal.insert((digest, name())));
        }
        if new.is_disputed && !old.is_disputed {
            self.disputed.insert(name());
        } else if old.is_disputed && !new.is_disputed {
            self.disputed.remove(&name());
        }
        if new.has_events && !old.has_events {
            self.with_events.insert(name());
        } else if old.has_events && !new.has_events {
            self.with_events.remove(&name());
        }
        if old.standing != new.standing {
            old.standing.and_then(|standing| self.by_standing.get_mut(&standing)).map(|names| names.remove(&name()));
            new.standing.map(|standing| self.by_standing.entry(standing).or_default().insert(name()));
            self.by_standing.retain(|_, names| !names.is_empty());
        }
    }
}
