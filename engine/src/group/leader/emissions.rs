//! When the leader logs the events of [state machines](crate::machine::custom), and which requests wait for them.
//!
//! A call is answered when its own entry is applied. Its events follow in an emit entry, after [`SLACK`]. A reader at the end
//! of their stream gets them [`ahead`] of it. Any other request for the stream ends the slack, and is ordered behind that entry.
//! While the call is not applied, or the entry cannot be appended, the request waits in the [queue](super::evaluations).

mod ahead;
mod rivals;

use core::time::Duration;

use super::borrows::Parts;
use super::evaluations::Step;
use super::replication::Status;
use super::{Leader, NewEntry};
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::output::{Bottleneck, Refusal, Token};
use crate::group::waiting::RETRY_AFTER;
use crate::group::{Leading, Shared, Submitted};
use crate::machine::collections::is_acknowledgement;
use crate::machine::command::{Command, Op};
use crate::machine::custom::journal::Switch;
use crate::machine::custom::{
    Call, Callee, EmitScope, Emitter, Instances, Obstacle, OutputStream, is_delete, may_add_events,
};
use crate::machine::extension::transaction::is_logged_read;
use crate::machine::growth::growth_max;
use crate::machine::state::State;
use crate::storage::log::LogFull;
use crate::util::lazy_box::Empty;
use rivals::Rivals;

/// Events gather for this long. An entry for each input would add a quarter to the latency of the next one.
const SLACK: Duration = Duration::from_millis(1);
/// An instance with more pending events gets no inputs.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// The leader emits about this much at a time.
const BURST_BYTES_MAX: usize = 1 << 20;
/// Reserved for each stream of a call, beside the length of the input.
const EVENT_BYTES: usize = 512;

/// Returns what is reserved for the events of a call.
pub(super) fn event_bytes(streams: &[OutputStream], call: &Command<'_>) -> usize {
    streams.len() * (EVENT_BYTES + call.value.len())
}

#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Emissions {
    emitter: Emitter,
    rivals: Rivals,
    /// The applied index when nothing was left to emit.
    complete_at: LogIndex,
    /// The last emit entry.
    last: LogIndex,
    /// The last call that may have events.
    last_call: LogIndex,
    /// The last entry that starts a journal. Until it is applied, the streams of a call are not known.
    last_switch: LogIndex,
    /// A VIEW before which no unapplied entry adds events.
    quiet_view: LogIndex,
    /// When the slack ends.
    slack: Option<Instant>,
    retry_at: Option<Instant>,
    /// Kept for its memory.
    buffer: Vec<u8>,
}

impl Empty for Emissions {
    const EMPTY: &'static Self = &Self {
        emitter: Emitter::EMPTY,
        rivals: Rivals::EMPTY,
        complete_at: LogIndex(0),
        last: LogIndex(0),
        last_call: LogIndex(0),
        last_switch: LogIndex(0),
        quiet_view: LogIndex(0),
        slack: None,
        retry_at: None,
        buffer: Vec::new(),
    };
}

impl Emissions {
    pub(super) fn record_call(
        &mut self,
        applied: LogIndex,
        (index, streams): (LogIndex, &[OutputStream]),
        open_at: Option<LogIndex>,
    ) {
        self.emitter.advance(applied);
        streams.iter().for_each(|stream| self.emitter.record_call(index, &stream.key, open_at));
        self.last_call = index;
    }

    pub(super) fn record_switch(&mut self, index: LogIndex) {
        self.last_switch = index;
    }

    pub(super) fn last(&self) -> LogIndex {
        self.last
    }

    #[inline]
    pub(super) fn next_alarm(&self) -> Option<Instant> {
        self.slack.and_then(|end| self.retry_at.max(Some(end)))
    }
}

impl Leader {
    /// Records an unapplied write of an earlier leader, in case it starts a journal.
    pub(in crate::group) fn record_inherited_switch(&mut self, index: LogIndex, write: &Command<'_>) {
        if starts_journal(write) {
            self.emissions.record_switch(index);
        }
    }
}

/// What the leader does with a call. The numbers are the bytes to reserve.
pub(super) enum Admission {
    /// With the result of [`Leading::check_streams`].
    Run(usize, Option<LogIndex>),
    /// It is logged as [blocked](crate::machine::custom::BLOCKED), since only the log can tell whether another attempt has run.
    Block(usize),
    Reject(Obstacle),
}

/// Why events are left for later.
enum Delay {
    /// Entries in flight have to be applied first.
    Busy,
    LogFull(LogFull),
}

impl Leading<'_> {
    /// Emits the events whose slack has ended. Those with an [`Obstacle`] are tried again after the next entry, if only a tick.
    #[inline]
    pub(super) fn emit_due(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if !self.replica.state.has_events() && self.leader.emissions.slack.is_none() {
            return Ok(());
        }
        if self.is_emitting_paused() || !self.has_unlogged_events() {
            self.leader.emissions.slack = None;
            return Ok(());
        }
        let end = *self.leader.emissions.slack.get_or_insert(now.saturating_add(SLACK));
        if now < end {
            return Ok(());
        }
        let Err(delay) = self.emit(shared, now) else { return Ok(()) };
        self.leader.emissions.retry_at = Some(now.saturating_add(SLACK));
        if let Delay::LogFull(full) = delay { Err(full) } else { Ok(()) }
    }

    /// Emits the events that a request must follow, or returns what it has to wait for. `after` is that of the request.
    #[inline]
    pub(super) fn await_events(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (slot, after): (Slot, LogIndex),
        command: &Command<'_>,
    ) -> Option<Step> {
        let (state, applied) = (&self.replica.state, self.replica.applied.index);
        // The first queued request may be waiting for this very settlement.
        if !self.has_machines_or_events(shared) || command.op == Op::Settle {
            return None;
        }
        let (wait, deletes) = (Step::Wait(Some(applied.next())), is_delete(command));
        // An evaluation waits for the calls of its slot anyway, and no event changes what an `XACK` does.
        let is_ordered_write = || !command.is_evaluated() && !is_acknowledgement(&command.executed());
        let is_pipelined = || if command.op.is_write() { is_ordered_write() } else { after > applied };
        // A new leader appends calls before its VIEW is applied, so this comes first.
        if (self.follows_call(slot, command) && (is_logged_read(command) || is_pipelined()))
            || self.follows_switch(command)
            || (starts_journal(command) && self.may_gain_streams())
        {
            return Some(wait);
        } else if !self.leader.replication.may_read(applied) {
            let depends = deletes || (state.may_access(slot, command, &|_| true) && self.may_inherit_events(shared));
            return depends.then_some(wait);
        } else if deletes && self.has_unapplied_input(shared, self.replica.log.last(), Some(command.routing_key())) {
            return Some(wait);
        } else if !self.has_unlogged_events() || !(deletes || state.misses_events(slot, command)) {
            return None;
        } else if self.leader.evaluations.is_suspended() {
            return Some(wait);
        }
        self.emit(shared, now).err().map(|delay| if let Delay::Busy = delay { wait } else { Step::LogFull })
    }

    #[inline(always)]
    pub(super) fn has_machines_or_events(&self, shared: &Shared) -> bool {
        !shared.settings.machines().is_empty() || self.replica.state.has_events()
    }

    /// Whether a command is a call or query behind an unapplied entry that starts a journal.
    #[inline(always)]
    pub(super) fn follows_switch(&self, command: &Command<'_>) -> bool {
        self.leader.emissions.last_switch > self.replica.applied.index
            && Call::arguments_of(&command.executed()).is_some()
    }

    /// Whether an unapplied entry may give an instance a stream that the applied state does not show.
    fn may_gain_streams(&self) -> bool {
        let (emissions, applied) = (&*self.leader.emissions, self.replica.applied.index);
        emissions.last_call.max(emissions.last_switch) > applied || !self.leader.replication.may_read(applied)
    }

    /// Whether [`Leading::await_events`] has to decide on a plain write.
    #[inline(always)]
    pub(super) fn may_follow_events(&self, shared: &Shared, slot: Slot, write: &Command<'_>) -> bool {
        self.replica.state.has_events()
            || (!shared.settings.machines().is_empty()
                && (!self.leader.replication.may_read(self.replica.applied.index) || self.follows_call(slot, write)))
    }

    /// Whether events for a key are pending, or may come from an unapplied call.
    pub(super) fn expects_events(&self, slot: Slot, key: &[u8]) -> bool {
        let read = Command::new(Op::Get, key);
        self.replica.state.misses_events(slot, &read) || self.follows_call(slot, &read)
    }

    /// Whether an unapplied call may have events for a stream that `command` accesses.
    #[inline]
    pub(super) fn follows_call(&self, slot: Slot, command: &Command<'_>) -> bool {
        let (emissions, applied) = (&*self.leader.emissions, self.replica.applied.index);
        emissions.last_call > applied
            && self.replica.state.may_access(slot, command, &|key| emissions.emitter.last_call(key) > applied)
    }

    /// Decides on a call that has streams. The retry of an applied call needs neither them nor memory.
    pub(super) fn admit_call(
        &self,
        shared: &Shared,
        now: Instant,
        (callee, call): (Callee<'_>, &Command<'_>),
        (streams, declared): (&[OutputStream], usize),
    ) -> Result<Admission, Refusal> {
        self.check_quorum(shared)?;
        let checked = self.replica.state.module::<Instances>().check_outputs(callee, streams);
        let admission = match checked.and_then(|()| self.check_streams(shared, callee, streams)) {
            Ok(open_at) => self
                .growth_with_events(shared, (callee, call), streams, declared)
                .and_then(|growth| self.room(shared).check_with(call, growth))
                .map(|growth| Admission::Run(growth, open_at)),
            Err(Obstacle::WrongType(_)) => self.room(shared).check(call).map(Admission::Block),
            Err(obstacle) => Ok(Admission::Reject(obstacle)),
        };
        if matches!(admission, Ok(Admission::Run(..)))
            || !self.replica.state.is_spent(callee.slot, self.leader.clock.log_time(now), call)
        {
            return admission;
        }
        match self.room(shared).check(call) {
            Ok(_) | Err(Refusal::OutOfMemory { .. }) => Ok(Admission::Block(0)),
            Err(refusal) => Err(refusal),
        }
    }

    /// Checks that the streams of a call can take its events. Replicas cannot: one that installs a snapshot lacks some keys.
    /// Returns the applied index at which they can, or `None` if that depends on an unapplied write.
    pub(super) fn check_streams(
        &self,
        shared: &Shared,
        callee: Callee<'_>,
        streams: &[OutputStream],
    ) -> Result<Option<LogIndex>, Obstacle> {
        let (slot, applied) = (callee.slot, self.replica.applied.index);
        let scope = scope_of(&self.replica.state, shared);
        let checked = streams.iter().try_for_each(|stream| match &stream.key {
            stream if slot_of(stream) != slot => Err(Obstacle::OtherSlot(stream.clone())),
            stream if shared.read_through.has(stream) => Err(Obstacle::ReadThrough(stream.clone())),
            stream if self.leader.emissions.emitter.is_open(stream, applied) => {
                debug_assert!(scope.check_stream(slot, stream).is_ok(), "a key has changed at {applied:?}");
                Ok(())
            }
            stream => scope.check_stream(slot, stream),
        });
        match checked.and_then(|()| scope.check_oldest(callee, streams)) {
            // That write may delete it. If not, the events wait.
            Err(Obstacle::WrongType(key)) if self.replica.unapplied_writes(&shared.pool).may_change(slot, &key) => {
                Ok(None)
            }
            checked => checked.map(|()| Some(applied)),
        }
    }

    /// Checks that a command deletes no instance whose events are still to be logged.
    pub(super) fn check_deletion(&self, shared: &Shared, slot: Slot, command: &Command<'_>) -> Result<(), Obstacle> {
        if !is_delete(command) {
            return Ok(());
        }
        scope_of(&self.replica.state, shared).check_pending(slot, command.routing_key())
    }

    /// Returns the growth of a call with its events. One that has `declared` none may use the overdraft, to empty a full node.
    fn growth_with_events(
        &self,
        shared: &Shared,
        (callee, call): (Callee<'_>, &Command<'_>),
        streams: &[OutputStream],
        declared: usize,
    ) -> Result<usize, Refusal> {
        if callee.pending_bytes() > PENDING_BYTES_MAX {
            return Err(Refusal::Overload { what: Bottleneck::Uncommitted, retry_after: RETRY_AFTER });
        }
        let event_bytes = event_bytes(streams, call);
        if declared == 0 {
            return self.room(shared).check_memory(event_bytes, true).map(|()| 0);
        }
        Ok(declared + event_bytes)
    }

    #[cold]
    pub(super) fn answer_obstacle(&self, shared: &mut Shared, token: Token, obstacle: &Obstacle) -> Submitted {
        shared.outputs.answer(token, self.replica.applied, |answer| answer.error(&obstacle.to_string()));
        Submitted::Taken
    }

    fn is_emitting_paused(&self) -> bool {
        !self.leader.replication.may_read(self.replica.applied.index)
            || self.leader.replication.is_closing()
            || self.leader.evaluations.is_suspended()
    }

    fn has_unlogged_events(&self) -> bool {
        self.replica.state.has_events() && self.leader.emissions.complete_at != self.replica.applied.index
    }

    /// Whether an earlier leader may have answered a call whose events are not in their stream.
    #[cold]
    fn may_inherit_events(&mut self, shared: &Shared) -> bool {
        let (Status::Adopted { view, .. } | Status::Serving { view }) = *self.leader.replication.status() else {
            return false;
        };
        if self.replica.state.has_events() {
            return true;
        }
        // Every write calls this, so a search that has found nothing is not repeated.
        if self.leader.emissions.quiet_view != view && !self.has_unapplied_input(shared, view, None) {
            self.leader.emissions.quiet_view = view;
        }
        self.leader.emissions.quiet_view != view
    }

    /// Whether an unapplied entry through `last` may add events to the instance under `key`, or to any.
    #[cold]
    fn has_unapplied_input(&self, shared: &Shared, last: LogIndex, key: Option<&[u8]>) -> bool {
        let (first, mut found) = (self.replica.applied.index.next(), false);
        self.replica.visit_until(&shared.pool, first, last.min(self.replica.log.last()), |entry| {
            let is_input = |it: Command<'_>| may_add_events(&it) && key.is_none_or(|key| key == it.routing_key());
            found = found || Command::decode(entry.body()).is_ok_and(is_input);
        });
        found
    }

    /// Appends emit entries for all events that have no obstacle.
    #[inline(never)]
    fn emit(&mut self, shared: &mut Shared, now: Instant) -> Result<(), Delay> {
        // Logged time stands still while a call waits for a backlog of timers.
        let stamped_at = self.leader.clock.stamped_at().filter(|_| self.leader.evaluations.len() > 0);
        let (at, applied) = (stamped_at.unwrap_or(now), self.replica.applied.index);
        let (mut entry, mut burst_bytes) = (core::mem::take(&mut self.leader.emissions.buffer), 0);
        self.leader.emissions.emitter.advance(applied);
        self.leader.emissions.rivals.scan(self.replica, &shared.pool);
        while let Some(slot) =
            self.leader.emissions.emitter.next_entry(scope_of(&self.replica.state, shared), &mut entry)
        {
            if self.room(shared).exceeds_share(entry.len()) || burst_bytes > BURST_BYTES_MAX {
                return Err(Delay::Busy);
            }
            self.append_events(shared, at, slot, &entry)?;
            burst_bytes += entry.len();
        }
        entry.clear();
        entry.shrink_to(8 * EVENT_BYTES);
        let emissions = &mut *self.leader.emissions;
        (emissions.buffer, emissions.complete_at, emissions.slack) = (entry, applied, None);
        Ok(())
    }

    fn append_events(&mut self, shared: &mut Shared, now: Instant, slot: Slot, entry: &[u8]) -> Result<(), Delay> {
        let command = Command::decode(entry).expect("encoded just now");
        if self.leader.emissions.rivals.contest(&command) {
            return Err(Delay::Busy);
        }
        if self.may_have_overdue(now) {
            let Parts { mut log, expiry, .. } = self.split(shared, now);
            for end in expiry.overdue_ends(&log, slot, &command) {
                expiry.append_due(&mut log, end).map_err(Delay::LogFull)?;
            }
        }
        let body = [entry];
        let id = self
            .appender(shared, now)
            .append(&NewEntry::command(slot, &body, growth_max(&command)))
            .map_err(Delay::LogFull)?;
        self.leader.emissions.emitter.record_entry(id.index, &command);
        self.leader.emissions.last = id.index;
        shared.eviction.uses.record_command(&command);
        Ok(())
    }
}

fn starts_journal(write: &Command<'_>) -> bool {
    Switch::of(&write.executed()).is_some_and(|switch| switch.length_max > 0)
}

fn scope_of<'a>(state: &'a State, shared: &Shared) -> EmitScope<'a> {
    let (entry_bytes_max, feature_version) = (shared.settings.regular_bytes_max(), shared.feature_version);
    EmitScope { instances: state.module(), keys: state.keys(), entry_bytes_max, feature_version }
}
