//! Decides whether the streams of a call can take its events, and how much memory those need.

use super::{EVENT_BYTES, Emissions, scope_of};
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::group::leader::borrows::Room;
use crate::group::output::{Bottleneck, Refusal};
use crate::group::waiting::RETRY_AFTER;
use crate::machine::command::Command;
use crate::machine::custom::{Callee, Instances, Obstacle, OutputStream, is_delete};

/// An instance with more pending events gets no inputs.
const PENDING_BYTES_MAX: usize = 1 << 20;

/// Returns what is reserved for the events of a call.
pub(in crate::group) fn event_bytes(streams: &[OutputStream], call: &Command<'_>) -> usize {
    streams.len() * (EVENT_BYTES + call.value.len())
}

/// What the leader does with a call. The numbers are the bytes to reserve.
pub(in crate::group) enum Admission {
    /// With the result of [`Emissions::check_streams`].
    Run(usize, Option<LogIndex>),
    /// It is logged as [blocked](crate::machine::custom::BLOCKED), since only the log can tell whether another attempt has run.
    Block(usize),
    Reject(Obstacle),
}

/// A call of an instance that has output streams.
pub(in crate::group) struct StreamCall<'a> {
    pub(in crate::group) callee: Callee<'a>,
    pub(in crate::group) command: &'a Command<'a>,
    pub(in crate::group) streams: &'a [OutputStream],
    /// The growth that its machine declares, without the events.
    pub(in crate::group) declared: usize,
}

impl StreamCall<'_> {
    /// Returns its growth with its events. One that has declared none may use the overdraft, to empty a full node.
    fn growth_with_events(&self, room: &Room<'_>) -> Result<usize, Refusal> {
        if self.callee.pending_bytes() > PENDING_BYTES_MAX {
            return Err(Refusal::Overload { what: Bottleneck::Uncommitted, retry_after: RETRY_AFTER });
        }
        let event_bytes = event_bytes(self.streams, self.command);
        if self.declared == 0 {
            return room.check_memory(event_bytes, true).map(|()| 0);
        }
        Ok(self.declared + event_bytes)
    }
}

impl Emissions {
    /// Decides on a call at logged time `time`. The retry of an applied call needs neither its streams nor memory.
    #[inline]
    pub(in crate::group) fn admit_call(
        &self,
        room: &Room<'_>,
        time: LogTime,
        call: &StreamCall<'_>,
    ) -> Result<Admission, Refusal> {
        let StreamCall { callee, command, streams, .. } = *call;
        room.check_quorum()?;
        let checked = room.replica.state.module::<Instances>().check_outputs(callee, streams);
        let admission = match checked.and_then(|()| self.check_streams(room, callee, streams)) {
            Ok(open_at) => call
                .growth_with_events(room)
                .and_then(|growth| room.check_with(command, growth))
                .map(|growth| Admission::Run(growth, open_at)),
            Err(Obstacle::WrongType(_)) => room.check(command).map(Admission::Block),
            Err(obstacle) => Ok(Admission::Reject(obstacle)),
        };
        if matches!(admission, Ok(Admission::Run(..))) || !room.replica.state.is_spent(callee.slot, time, command) {
            return admission;
        }
        match room.check(command) {
            Ok(_) | Err(Refusal::OutOfMemory { .. }) => Ok(Admission::Block(0)),
            Err(refusal) => Err(refusal),
        }
    }

    /// Checks that the streams of a call can take its events. Replicas cannot: one that installs a snapshot lacks some keys.
    /// Returns the applied index at which they can, or `None` if that depends on an unapplied write.
    pub(in crate::group) fn check_streams(
        &self,
        room: &Room<'_>,
        callee: Callee<'_>,
        streams: &[OutputStream],
    ) -> Result<Option<LogIndex>, Obstacle> {
        let (slot, applied) = (callee.slot, room.replica.applied.index);
        let scope = scope_of(&room.replica.state, room.settings());
        let checked = streams.iter().try_for_each(|stream| match &stream.key {
            stream if slot_of(stream) != slot => Err(Obstacle::OtherSlot(stream.clone())),
            stream if room.is_read_through(stream) => Err(Obstacle::ReadThrough(stream.clone())),
            stream if self.emitter.is_open(stream, applied) => {
                debug_assert!(scope.check_stream(slot, stream).is_ok(), "a key has changed at {applied:?}");
                Ok(())
            }
            stream => scope.check_stream(slot, stream),
        });
        match checked.and_then(|()| scope.check_oldest(callee, streams)) {
            // That write may delete it. If not, the events wait.
            Err(Obstacle::WrongType(key)) if room.replica.unapplied_writes(room.pool()).may_change(slot, &key) => {
                Ok(None)
            }
            checked => checked.map(|()| Some(applied)),
        }
    }
}

/// Checks that a command deletes no instance whose events are still to be logged.
#[inline]
pub(in crate::group) fn check_deletion(room: &Room<'_>, slot: Slot, command: &Command<'_>) -> Result<(), Obstacle> {
    if !is_delete(command) {
        return Ok(());
    }
    scope_of(&room.replica.state, room.settings()).check_pending(slot, command.routing_key())
}
