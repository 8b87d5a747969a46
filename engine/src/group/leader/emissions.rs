//! When the leader logs the events of [state machines](crate::machine::custom), and which requests wait for them.
//!
//! A call is answered when its own entry is applied. Its events follow in an emit entry, after [`SLACK`]. A reader at the end
//! of their stream gets them [`ahead`] of it. Any other request for the stream ends the slack, and is ordered behind that entry.
//! While the call is not applied, or the entry cannot be appended, the request waits in the [queue](super::queue).

mod admission;
mod ahead;
mod rivals;

use core::time::Duration;

use super::NewEntry;
use super::borrows::Appender;
use super::expiry::Expiry;
use super::queue::Step;
use super::replication::{Replication, Status};
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::Instant;
use crate::config::Settings;
use crate::machine::collections::is_acknowledgement;
use crate::machine::command::{Command, Op};
use crate::machine::custom::journal::Switch;
use crate::machine::custom::{Call, EmitScope, Emitter, OutputStream, is_delete, may_add_events};
use crate::machine::extension::transaction::is_logged_read;
use crate::machine::growth::growth_max;
use crate::machine::state::State;
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;
use crate::util::lazy_box::{Empty, LazyBox};
use rivals::Rivals;

pub(super) use admission::{Admission, StreamCall, check_deletion, event_bytes};
pub(super) use ahead::{Ahead, has_read_ahead};

/// Events gather for this long. An entry for each input would add a quarter to the latency of the next one.
const SLACK: Duration = Duration::from_millis(1);
/// The leader emits about this much at a time.
const BURST_BYTES_MAX: usize = 1 << 20;
/// Reserved for each stream of a call, beside the length of the input.
const EVENT_BYTES: usize = 512;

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

    /// Whether [`Emissions::emit_due`] has anything to do.
    #[inline(always)]
    pub(super) fn has_work(&self, state: &State) -> bool {
        state.has_events() || self.slack.is_some()
    }

    /// Whether a command is a call or query behind an unapplied entry that starts a journal.
    #[inline(always)]
    pub(super) fn follows_switch(&self, replica: &Replica, command: &Command<'_>) -> bool {
        self.last_switch > replica.applied.index && Call::arguments_of(&command.executed()).is_some()
    }

    /// Whether [`LazyBox::await_events`] has to decide on a plain write.
    #[inline(always)]
    pub(super) fn may_follow_events(
        &self,
        replica: &Replica,
        settings: &Settings,
        replication: &Replication,
        slot: Slot,
        write: &Command<'_>,
    ) -> bool {
        replica.state.has_events()
            || (!settings.machines().is_empty()
                && (!replication.may_read(replica.applied.index) || self.follows_call(replica, slot, write)))
    }

    /// Whether events for a key are pending, or may come from an unapplied call.
    pub(super) fn expects_events(&self, replica: &Replica, slot: Slot, key: &[u8]) -> bool {
        let read = Command::new(Op::Get, key);
        replica.state.misses_events(slot, &read) || self.follows_call(replica, slot, &read)
    }

    /// Whether an unapplied call may have events for a stream that `command` accesses.
    #[inline]
    pub(super) fn follows_call(&self, replica: &Replica, slot: Slot, command: &Command<'_>) -> bool {
        let applied = replica.applied.index;
        self.last_call > applied
            && replica.state.may_access(slot, command, &|key| self.emitter.last_call(key) > applied)
    }

    fn has_unlogged_events(&self, replica: &Replica) -> bool {
        replica.state.has_events() && self.complete_at != replica.applied.index
    }

    /// Emits the events whose slack has ended. Those with an [`Obstacle`] are tried again after the next entry, if only a tick.
    pub(super) fn emit_due(&mut self, log: &mut Appender<'_>, expiry: &mut Expiry) -> Result<(), LogFull> {
        if is_paused(log) || !self.has_unlogged_events(log.replica()) {
            self.slack = None;
            return Ok(());
        }
        let end = *self.slack.get_or_insert(log.now.saturating_add(SLACK));
        if log.now < end {
            return Ok(());
        }
        let Err(delay) = self.emit(log, expiry) else { return Ok(()) };
        self.retry_at = Some(log.now.saturating_add(SLACK));
        if let Delay::LogFull(full) = delay { Err(full) } else { Ok(()) }
    }

    /// Whether an earlier leader may have answered a call whose events are not in their stream.
    #[cold]
    fn may_inherit_events(&mut self, log: &Appender<'_>) -> bool {
        let (Status::Adopted { view, .. } | Status::Serving { view }) = *log.replication.status();
        if log.state().has_events() {
            return true;
        }
        // Every write calls this, so a search that has found nothing is not repeated.
        if self.quiet_view != view && !has_unapplied_input(log, view, None) {
            self.quiet_view = view;
        }
        self.quiet_view != view
    }

    /// Appends emit entries for all events that have no obstacle.
    #[inline(never)]
    fn emit(&mut self, log: &mut Appender<'_>, expiry: &mut Expiry) -> Result<(), Delay> {
        // Logged time stands still while a call waits for a backlog of timers.
        let stamped_at = log.clock().stamped_at().filter(|_| log.queue.len() > 0);
        let (at, applied) = (stamped_at.unwrap_or(log.now), log.applied());
        let (mut entry, mut burst_bytes) = (core::mem::take(&mut self.buffer), 0);
        self.emitter.advance(applied);
        self.rivals.scan(log.replica(), log.pool());
        while let Some(slot) = self.emitter.next_entry(scope_of(log.state(), log.settings), &mut entry) {
            if log.exceeds_share(entry.len()) || burst_bytes > BURST_BYTES_MAX {
                return Err(Delay::Busy);
            }
            self.append_events(&mut log.at(at), expiry, slot, &entry)?;
            burst_bytes += entry.len();
        }
        entry.clear();
        entry.shrink_to(8 * EVENT_BYTES);
        (self.buffer, self.complete_at, self.slack) = (entry, applied, None);
        Ok(())
    }

    fn append_events(
        &mut self,
        log: &mut Appender<'_>,
        expiry: &mut Expiry,
        slot: Slot,
        entry: &[u8],
    ) -> Result<(), Delay> {
        let command = Command::decode(entry).expect("encoded just now");
        if self.rivals.contest(&command) {
            return Err(Delay::Busy);
        }
        if expiry.may_have_overdue(log.clock(), log.state(), log.now) {
            for end in expiry.overdue_ends(log, slot, &command) {
                expiry.append_due(log, end).map_err(Delay::LogFull)?;
            }
        }
        let body = [entry];
        let id = log.append(&NewEntry::command(slot, &body, growth_max(&command))).map_err(Delay::LogFull)?;
        self.emitter.record_entry(id.index, &command);
        self.last = id.index;
        log.record_uses(&command);
        Ok(())
    }
}

/// Why events are left for later.
enum Delay {
    /// Entries in flight have to be applied first.
    Busy,
    LogFull(LogFull),
}

/// These allocate the state only if they change it.
impl LazyBox<Emissions> {
    /// Records an unapplied write of an earlier leader, in case it starts a journal.
    pub(in crate::group) fn record_inherited(&mut self, index: LogIndex, write: &Command<'_>) {
        if starts_journal(write) {
            self.record_switch(index);
        }
    }

    /// Emits the events that a request must follow, or returns what it has to wait for. `after` is that of the request.
    pub(super) fn await_events(
        &mut self,
        log: &mut Appender<'_>,
        expiry: &mut Expiry,
        slot: Slot,
        after: LogIndex,
        command: &Command<'_>,
    ) -> Option<Step> {
        let (state, applied) = (log.state(), log.applied());
        let (wait, deletes) = (Step::Wait(Some(applied.next())), is_delete(command));
        // An evaluation waits for the calls of its slot anyway, and no event changes what an `XACK` does.
        let is_ordered_write = || !command.is_evaluated() && !is_acknowledgement(&command.executed());
        let is_pipelined = || if command.op.is_write() { is_ordered_write() } else { after > applied };
        // An unapplied entry may give an instance a stream that the applied state does not show.
        let may_gain_streams = || self.last_call.max(self.last_switch) > applied || !log.replication.may_read(applied);
        // A new leader appends calls before its VIEW is applied, so this comes first.
        if (self.follows_call(log.replica(), slot, command) && (is_logged_read(command) || is_pipelined()))
            || self.follows_switch(log.replica(), command)
            || (starts_journal(command) && may_gain_streams())
        {
            return Some(wait);
        } else if !log.replication.may_read(applied) {
            let depends = deletes || (state.may_access(slot, command, &|_| true) && self.may_inherit_events(log));
            return depends.then_some(wait);
        } else if deletes && has_unapplied_input(log, log.replica().log.last(), Some(command.routing_key())) {
            return Some(wait);
        } else if !self.has_unlogged_events(log.replica()) || !(deletes || state.misses_events(slot, command)) {
            return None;
        } else if log.queue.is_suspended() {
            return Some(wait);
        }
        self.emit(log, expiry).err().map(|delay| if let Delay::Busy = delay { wait } else { Step::LogFull })
    }
}

/// Whether any request of the group may have to follow events.
#[inline(always)]
pub(super) fn has_machines_or_events(settings: &Settings, state: &State) -> bool {
    !settings.machines().is_empty() || state.has_events()
}

fn is_paused(log: &Appender<'_>) -> bool {
    !log.replication.may_read(log.applied()) || log.replication.is_closing() || log.queue.is_suspended()
}

/// Whether an unapplied entry through `last` may add events to the instance under `key`, or to any.
#[cold]
fn has_unapplied_input(log: &Appender<'_>, last: LogIndex, key: Option<&[u8]>) -> bool {
    let (replica, mut found) = (log.replica(), false);
    replica.visit_until(log.pool(), log.applied().next(), last.min(replica.log.last()), |entry| {
        let is_input = |it: Command<'_>| may_add_events(&it) && key.is_none_or(|key| key == it.routing_key());
        found = found || Command::decode(entry.body()).is_ok_and(is_input);
    });
    found
}

fn scope_of<'a>(state: &'a State, settings: &Settings) -> EmitScope<'a> {
    let entry_bytes_max = settings.regular_bytes_max();
    EmitScope { instances: state.module(), keys: state.keys(), entry_bytes_max }
}

fn starts_journal(write: &Command<'_>) -> bool {
    Switch::of(&write.executed()).is_some_and(|switch| switch.length_max > 0)
}
