//! The leader's part in a call to one of the application's [state machines](crate::machine::custom): it chooses the version
//! and reserves the declared memory.
//!
//! No input runs ahead of a due timer. While more are due than one entry should fire, the call waits in a lane beside the
//! [queue](super::queue). A call that finds such a backlog at the head of the queue appends the entries that fire them, at most
//! two for each commit. Logged time stands still meanwhile, so the backlog ends even if timers set themselves again. The call's own
//! entry fires the rest, including those that the entries in flight will set.
//!
//! An argument named `inner` is a command without its envelope.

use core::ops::Range;
use std::sync::Arc;

use super::NewEntry;
use super::emissions::{Admission, StreamCall, event_bytes};
use super::instance_repair::{may_load, refusal_of_resume};
use super::outages::LogClock;
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::{Leading, Request, Shared, Submitted};
use crate::machine::classified::Classified;
use crate::machine::command::Command;
use crate::machine::custom::journal::Switch;
use crate::machine::custom::{
    BLOCKED, Call, Callee, INSTANCE_BYTES_MAX, Instances, OVERHEAD_BYTES, Obstacle, OutputStream, SnapshotPart,
    TimerBacklog, Versioned,
};
use crate::storage::replica::Replica;

/// What the active version of a machine declares for a call or an upgrade.
struct Declaration {
    version: u32,
    streams: Option<Arc<[OutputStream]>>,
    /// In bytes, without the events.
    growth: usize,
}

impl Declaration {
    #[inline(always)]
    fn of(shared: &Shared, callee: Callee<'_>, write: &Versioned<'_>) -> Result<Self, Refusal> {
        let machine = shared.settings.machines().get(write.machine).ok_or(Refusal::NoMachine)?;
        let active = shared.machine_versions.get(machine.name).copied();
        let version = active.filter(|version| machine.supports(*version)).ok_or(Refusal::MachineInactive)?;
        let streams = write.input.map(|_| callee.streams(machine, version));
        let overhead = if callee.exists() { 0 } else { OVERHEAD_BYTES + callee.key.len() };
        // A panic happens again when the entry is applied, and is reported then.
        let growth = write.input.map_or(0, |input| machine.growth(version, input).unwrap_or(0) + overhead);
        Ok(Self { version, streams, growth })
    }
}

impl Leading<'_> {
    /// Appends the write that starts a journal, if its stream can take the records and has no other use.
    fn submit_journal(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
        journal: OutputStream,
    ) -> Result<Submitted, Refusal> {
        let (state, streams) = (&self.replica.state, [journal]);
        let instances = state.module::<Instances>();
        let callee = instances.callee(request.slot, command.routing_key());
        let checked = self.leader.emissions.check_streams(&self.room(shared), callee, &streams);
        if let Err(obstacle) = checked.and_then(|_| instances.check_journal(state.keys(), callee, &streams[0].key)) {
            return Ok(self.answer_obstacle(shared, request.token, &obstacle));
        }
        let submitted = self.submit_marked(shared, now, request, &command)?;
        self.leader.emissions.record_switch(self.replica.log.last());
        Ok(submitted)
    }

    /// Appends a call or upgrade with the active version at `version_at` of its encoding. That replaces the version and the marks
    /// of a call that is resent from the log of an earlier leader.
    pub(super) fn submit_call(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        call: &Classified<'_>,
        write: Versioned<'_>,
        version_at: Range<usize>,
    ) -> Result<Submitted, Refusal> {
        let (command, key) = (call.command, call.inner().routing_key());
        let callee = self.replica.state.module::<Instances>().callee(request.slot, key);
        let Declaration { version, streams, growth: declared } = Declaration::of(shared, callee, &write)?;
        let streams: &[_] = streams.as_deref().unwrap_or_default();
        let admission = if streams.is_empty() {
            Admission::Run(self.room(shared).check_with(command, declared)?, None)
        } else {
            let call = StreamCall { callee, command, streams, declared };
            self.leader.emissions.admit_call(&self.room(shared), self.leader.clock.log_time(now), &call)?
        };
        let (growth, mark, open_at) = match admission {
            Admission::Run(growth, open_at) => (growth, 0, open_at),
            Admission::Block(growth) => (growth, BLOCKED, None),
            Admission::Reject(obstacle) => return Ok(self.answer_obstacle(shared, request.token, &obstacle)),
        };
        if self.appender(shared, now).log_wall_clock().is_err() {
            return Ok(Submitted::LogFull);
        }
        let version = (write.stamp(version) | mark).to_le_bytes();
        let body = [&request.command[..version_at.start], &version, &request.command[version_at.end..]];
        let entry = NewEntry::command(request.slot, &body, growth);
        let appended = self.append_write(shared, now, request.token, request.level, &entry);
        if let Ok(id) = &appended
            && !streams.is_empty()
        {
            self.leader.emissions.record_call(self.replica.applied.index, (id.index, streams), open_at);
        }
        Ok(appended.map_or(Submitted::LogFull, |_| Submitted::Taken))
    }

    #[cold]
    pub(super) fn submit_maintenance(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        write: &Classified<'_>,
    ) -> Result<Submitted, Refusal> {
        if let Some(part) = SnapshotPart::of(write.inner()) {
            self.submit_snapshot_part(shared, now, request, write.command, part)
        } else if let Some(journal) = Switch::of(write.inner()).and_then(Switch::started) {
            self.submit_journal(shared, now, request, *write.command, journal)
        } else if let Some(text) = refusal_of_resume(self.replica, request.slot, write.command) {
            shared.outputs.answer(request.token, self.replica.applied, |answer| answer.error(&text));
            Ok(Submitted::Taken)
        } else {
            self.submit_marked(shared, now, request, write.command)
        }
    }

    /// Appends a `MACHINE.LOAD`, and reserves the memory that its state may take.
    #[cold]
    fn submit_snapshot_part(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        part: SnapshotPart<'_>,
    ) -> Result<Submitted, Refusal> {
        let declared = self.replica.state.module::<Instances>().load_growth(request.slot, command.routing_key(), part);
        let growth = match self.room(shared).check_with(command, declared) {
            // More memory would not help.
            Err(Refusal::OutOfMemory { .. }) if !may_load(self.replica, &shared.pool, request.slot, command) => {
                return Ok(self.answer_obstacle(shared, request.token, &Obstacle::NotFrozen));
            }
            checked => checked?,
        };
        let body = [request.command];
        let entry = NewEntry::command(request.slot, &body, growth);
        let appended = self.append_write(shared, now, request.token, request.level, &entry);
        Ok(appended.map_or(Submitted::LogFull, |_| Submitted::Taken))
    }
}

/// Returns what a call or a part of a `MACHINE.LOAD` reserves beyond the growth of its descriptor, if the node may lack so
/// much. `None` if nothing should be evicted for the command, because it will not run.
pub(super) fn declared_growth(
    shared: &Shared,
    replica: &Replica,
    memory_limit: usize,
    command: &Command<'_>,
    inner: &Command<'_>,
) -> Option<usize> {
    let (state, key) = (&replica.state, inner.routing_key());
    let instances = state.module::<Instances>();
    if let Some(part) = SnapshotPart::of(inner) {
        return instances.is_frozen(slot_of(key), key).then(|| instances.load_growth(slot_of(key), key, part));
    }
    // No call reserves half of this.
    let is_ample = shared.used_bytes + shared.reserved_bytes + 4 * INSTANCE_BYTES_MAX <= memory_limit;
    let declare = |(write, _)| Declaration::of(shared, instances.callee(slot_of(key), key), &write).ok();
    let Some(declared) = Versioned::of(inner).filter(|_| !is_ample).and_then(declare) else { return Some(0) };
    let streams = declared.streams.as_deref().unwrap_or_default();
    if state.is_spent(slot_of(key), replica.time, command) {
        // Only the retry of a call with streams is admitted without memory.
        return streams.is_empty().then_some(0);
    }
    Some(if declared.growth > 0 { declared.growth + event_bytes(streams, command) } else { 0 })
}

/// Tells what the timers of an instance make a call or query wait for.
#[derive(Clone, Copy)]
pub(super) struct Timers<'a> {
    pub(super) replica: &'a Replica,
    pub(super) clock: &'a LogClock,
}

impl Timers<'_> {
    /// Returns the entry that a call or query must wait for because a step of the key clock is not applied yet, such as
    /// the downtime in a new leader's VIEW. Until then the state cannot tell which absolute timers are due.
    pub(super) fn awaited_clock(self, inner: &Command<'_>) -> Option<LogIndex> {
        let (state, last) = (&self.replica.state, self.replica.log.last());
        if self.clock.key_clock(&self.replica.state) == state.key_clock() || last <= self.replica.applied.index {
            return None;
        }
        Call::arguments_of(inner)?;
        // A call fires the timers that unapplied entries set, but a query cannot.
        (!inner.op.is_write() || state.module::<Instances>().has_wall_timers()).then_some(last)
    }

    /// Returns the backlog of the instance that a command calls or queries, if it has one.
    pub(super) fn backlog<'a>(self, now: Instant, slot: Slot, inner: &Command<'a>) -> Option<TimerBacklog<'a>> {
        Call::arguments_of(inner)?;
        self.replica.state.module::<Instances>().timer_backlog(slot, inner.key, self.clock.log_time(now))
    }

    /// Returns the time of the entries for a request that arrived at `since`. Behind a backlog that is the time of the last
    /// entry, unless the request came later.
    pub(super) fn call_time(self, now: Instant, since: Instant, slot: Slot, inner: &Command<'_>) -> Instant {
        let stamped_at = self.backlog(now, slot, inner).and_then(|_| self.clock.stamped_at());
        stamped_at.filter(|at| (since..now).contains(at)).unwrap_or(now)
    }
}
