//! Takes plain writes into [write buffers](crate::group::replication::write_buffer), and upholds their invariant B2.

use super::Engine;
use crate::base::ids::{GroupId, ReplicaId};
use crate::base::time::Instant;
use crate::group::replication::bundle::{ENTRY_BYTES_MAX, Record};
use crate::group::replication::write_buffer::Unconfirmed;
use crate::group::{Level, Offers, Request, broken_limit};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::growth::growth_max;
use crate::protocol::entry::padded_len;

impl Engine {
    /// Has a leader apply every write that it has acknowledged. After [`Engine::allow_bundles`], what takes `&self` may otherwise lack
    /// those of the last 40 ms, as it does at a follower.
    #[doc(hidden)]
    #[inline]
    pub fn apply_acknowledged(&mut self, group: GroupId) {
        self.position(group).inspect(|position| self.drain_buffer(*position));
    }

    /// To be called after a group's turn.
    #[inline]
    pub(super) fn open_buffer(&mut self, now: Instant, position: usize) {
        if self.shared.batching.is_active(now)
            && self.followed.is_none()
            && self.offers.get(position).is_none_or(Offers::is_empty)
            && let Some(head) = self.groups[position].open_write_buffer(&mut self.shared, now)
        {
            self.buffers.open(position, head);
        }
    }

    /// Buffers and bundles a request. `None` if it is for the group to handle, which includes every refusal.
    #[inline]
    pub(super) fn try_buffer(&mut self, now: Instant, position: usize, request: &Request<'_>) -> Option<()> {
        let (buffer, shared) = (self.buffers.get_mut(position)?, &mut self.shared);
        let command = Command::decode(request.command).ok().filter(Command::is_plain_set)?;
        let (witness, len, growth) = (buffer.witness(), request.command.len(), growth_max(&command));
        let is_taken = request.level == Level::Commit
            && padded_len(len) <= ENTRY_BYTES_MAX
            && buffer.takes(now, request.slot, len)
            && broken_limit(&shared.settings, &command).is_none()
            && shared.waiter_count < shared.settings.waiters_max
            && shared.used_bytes + shared.reserved_bytes + growth <= shared.settings.memory_bytes_max
            && shared.batching.is_active(now)
            && shared.busy.is_empty()
            && !shared.links.is_silent(witness.node)
            && !shared.quorums.timer.is_active(now);
        let bundle = shared.bundles.to(witness.node, request.group).filter(|_| is_taken)?;
        let write = Unconfirmed { token: request.token, received: now };
        let record = buffer.push(write, (request.group, request.slot), request.command, growth);
        bundle.add(&mut shared.outputs, (witness, position), &record);
        buffer.set_timers(&mut shared.batching, position, now);
        shared.waiter_count += 1;
        shared.reserved_bytes += growth;
        Some(())
    }

    /// Answers the buffered writes that a witness's reply confirms. Returns whether there were any.
    #[inline]
    pub(super) fn try_confirm(&mut self, now: Instant, position: usize, from: ReplicaId, reply: &Record<'_>) -> bool {
        let (Some(buffer), shared) = (self.buffers.get_mut(position), &mut self.shared) else { return false };
        let is_confirmed = buffer.confirm(from, reply, |token, id| {
            shared.waiter_count -= 1;
            shared.outputs.done(token, |out| {
                AnswerSink::into(out).ok();
                id
            });
        });
        if is_confirmed {
            buffer.set_timers(&mut shared.batching, position, now);
        }
        is_confirmed
    }

    /// To be called before a group is changed or read. The timers of the batch give it a turn in time.
    #[inline]
    pub(super) fn drain_buffer(&mut self, position: usize) {
        if self.buffers.is_open(position) {
            self.drain_open_buffer(position);
        }
    }

    #[inline(never)]
    fn drain_open_buffer(&mut self, position: usize) {
        let drained = self.buffers.close(position);
        let (began, has_entries) = (drained.began, !drained.entries.is_empty());
        let confirmed = self.groups[position].append_drained(&mut self.shared, drained);
        if has_entries {
            self.load_keys([(position, Some(confirmed))].into_iter());
            self.groups[position].commit_drained(&mut self.shared, confirmed, began);
        }
    }

    /// Drains every open buffer. Returns whether there was one.
    #[cold]
    pub(super) fn drain_all_buffers(&mut self) -> bool {
        let has_open = (0..self.groups.len()).any(|position| self.buffers.is_open(position));
        (0..self.groups.len()).for_each(|position| self.drain_buffer(position));
        has_open
    }
}
