//! Reads that need no entry, for the [router](crate::shard::router).

use super::Engine;
use crate::base::ids::{EntryId, GroupId, Slot};
use crate::base::poison;
use crate::base::time::Instant;
use crate::group::{Group, ReadIndex, Request, Shared, Trigger};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;

impl Engine {
    /// Returns the read index of a group that is led here, if it may answer reads now.
    #[inline]
    pub(crate) fn read_index(&mut self, now: Instant, group: GroupId) -> Option<ReadIndex> {
        let position = self.position(group)?;
        let index = self.groups[position].read_index(&self.shared, now);
        if self.groups[position].wants_lease() {
            self.mark_dirty(position);
        }
        index
    }

    /// Has a read of keys answered right after the last entry of a group that is led here. Returns `false`, without effect, if
    /// the read needs an entry of its own.
    #[inline]
    pub(crate) fn try_attach_read(&mut self, now: Instant, request: &Request<'_>, command: &Command<'_>) -> bool {
        let Some(position) = self.position(request.group) else { return false };
        let attach = |group: &mut Group, shared: &mut Shared| group.try_attach_read(shared, now, request, command);
        let is_attached = self.guard_routine_for(Trigger::Request, position, attach) == Some(true);
        if is_attached {
            self.meter.record(position, || command.key);
            self.mark_dirty(position);
        }
        is_attached
    }

    /// Returns how many contained panics the host has yet to take.
    #[inline]
    pub(crate) fn panic_count(&self) -> usize {
        self.panics.len()
    }

    /// Appends to `answer` the answer to a read of keys that began before `index` was given. `None`: the leader has to.
    /// A caller that uses the answer [counts](Engine::record_read) it.
    #[inline]
    pub(crate) fn read_at(
        &mut self,
        (group, index): (GroupId, ReadIndex),
        (slot, command): (Slot, &Command<'_>),
        answer: &mut Vec<u8>,
    ) -> Option<EntryId> {
        let position = self.position(group)?;
        if self.guard_routine(position, |group, shared| group.catch_up(shared, index))? {
            self.mark_dirty(position);
        }
        let (mut id, len) = (None, answer.len());
        let read = self.guard_routine_for(Trigger::Request, position, |group, shared| {
            poison::check("panic:request", || command.routing_key());
            if group.misses(shared, command) {
                return;
            }
            AnswerSink::bounded(answer, shared.settings.answer_bytes_max, |answer| {
                id = group.read_at(index, (slot, command), answer);
            });
        });
        if read.is_none() {
            answer.truncate(len);
        }
        id
    }
}
