//! The leader's part in a call to one of the application's [state machines](crate::machine::custom): it chooses the version
//! and reserves the declared memory.
//!
//! No input runs ahead of a due timer. While more are due than one entry should fire, the call waits in the
//! [queue](super::evaluations) for entries that fire them, one for each commit. Its own entry fires the rest, including those that
//! the entries in flight will set.

use core::ops::Range;

use super::NewEntry;
use crate::base::ids::Slot;
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::{Leading, Request, Shared, Submitted};
use crate::machine::command::Command;
use crate::machine::custom::{Call, Instances, OVERHEAD_BYTES, TimerBacklog, Versioned};

impl Leading<'_> {
    /// Returns the backlog of the instance that a command calls or queries, if it has one.
    pub(super) fn timer_backlog<'a>(
        &self,
        now: Instant,
        slot: Slot,
        command: &Command<'a>,
    ) -> Option<TimerBacklog<'a>> {
        let command = command.executed();
        Call::arguments_of(&command)?;
        self.replica.state.module::<Instances>().timer_backlog(slot, command.key, self.leader.log_time(now))
    }

    /// Appends a write with the active version at `version_at` of its encoding.
    pub(super) fn submit_versioned(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        (write, version_at): (Versioned<'_>, Range<usize>),
    ) -> Result<Submitted, Refusal> {
        let machine = shared.settings.machines().get(write.machine).ok_or(Refusal::NoMachine)?;
        let active = shared.machine_versions.get(machine.name).copied();
        let version = active.filter(|version| machine.supports(*version)).ok_or(Refusal::MachineInactive)?;
        let declared = write.input.map_or(0, |input| {
            let key = command.routing_key();
            let is_new = !self.replica.state.module::<Instances>().contains(request.slot, key);
            // A panic happens again when the entry is applied, and is reported then.
            machine.growth(version, input).unwrap_or(0) + if is_new { OVERHEAD_BYTES + key.len() } else { 0 }
        });
        let growth = self.check_room_with(shared, command, declared)?;
        let version = write.stamp(version, shared.feature_version).to_le_bytes();
        let body = [&request.command[..version_at.start], &version, &request.command[version_at.end..]];
        let entry = NewEntry::command(request.slot, &body, growth);
        let appended = self.append_write(shared, now, (request.token, request.level), &entry);
        Ok(appended.map_or(Submitted::LogFull, |_| Submitted::Taken))
    }
}
