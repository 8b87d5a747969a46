//! Shortcuts for the requests of this node's clients in groups that are led on this CPU.
//!
//! Each does what routing would come to, if no rule applies to the request and nothing waits before it. Otherwise it declines,
//! and the request is routed, so refusals are decided in one place.

use super::pending::Requester;
use super::router::{Effect, Floor, ReadQueue, Session, Task};
use super::{Host, Position, Response, Shard, failures};
use crate::base::ids::{GroupId, Slot};
use crate::base::poison;
use crate::group::Level;
use crate::machine::classified::Classified;
use crate::machine::collections;
use crate::machine::command::{Command, HEAD_BYTES, resolve_absolute};

/// No further part of a request is read at once after this many bytes of answers. All parts are then read again.
const JOINED_BYTES_MAX: usize = 512 << 10;

impl<O: Copy> Shard<O> {
    /// Has the local engine append a write at once, without a serial. Returns `false`, without effect, if it has to be routed.
    pub(super) fn try_write_here(&mut self, host: &mut impl Host<O>, origin: O, task: &Task<'_>) -> bool {
        let group = task.group;
        if (task.hops, task.level, task.resent_in) != (0, Level::Commit, None)
            || !task.command.op.is_write()
            || !self.engine.leads(group)
        {
            return false;
        }
        let write = Classified::of(&task.command);
        let is_plain = write.kind.is_resendable()
            && self.rules.keeps_levels()
            && self.rules.unwritable.is_empty()
            && !self.pending.held.is_outrun(group)
            && !self.table().is_split(group)
            && host.other_owner(group).is_none()
            && !self.pending.is_chain_broken(&*host, Requester::Host(origin));
        if !is_plain {
            false
        } else if write.inner().is_absolute() {
            collections::is_unstamped_addition(write.inner()) && self.try_stamp_here(host, origin, task, &write)
        } else {
            self.try_append_here(host, origin, task, &write)
        }
    }

    /// Appends a write to which no rule of routing applies, unless the router or the leader declines.
    #[inline(always)]
    fn try_append_here(&mut self, host: &mut impl Host<O>, origin: O, task: &Task<'_>, write: &Classified<'_>) -> bool {
        let (now, group) = (host.now(), task.group);
        let Some(token) = self.pending.router.begin_plain(now, Requester::Host(origin), group) else { return false };
        let is_stationary = host.is_stationary(origin);
        let Some(outputs) = self.engine.try_append(now, &task.request(token), write) else {
            self.pending.router.complete(token);
            return false;
        };
        self.pending.perform(outputs, host);
        self.engine.record_ingress(group, is_stationary);
        true
    }

    /// As [`Shard::try_append_here`], for an `XADD` that needs the wall clock.
    ///
    /// If its entry is resent, it keeps this time. That is safe because the time is only a lower bound for the id. An absolute
    /// expiry is different: it becomes a time to live, which would start again at the next leader.
    #[inline(never)]
    fn try_stamp_here(&mut self, host: &mut impl Host<O>, origin: O, task: &Task<'_>, write: &Classified<'_>) -> bool {
        let mut bytes = core::mem::take(&mut self.scratch);
        task.bytes.clone_into(&mut bytes);
        resolve_absolute(&mut bytes, i64::try_from(host.wall_clock_ns()).unwrap_or(i64::MAX));
        let command = Command::decode(&bytes).expect("only its time has changed");
        let stamped = Task { bytes: &bytes, command, ..*task };
        let is_taken = self.try_append_here(host, origin, &stamped, &write.with_stamp(&command));
        self.scratch = bytes;
        is_taken
    }

    /// Whether a connection's next reads at [`Level::Commit`] may use [`Shard::read_now`].
    #[inline]
    #[must_use]
    pub fn may_read_now(&self, session: &Session) -> bool {
        !session.has_writes()
            && !session.has_reads()
            // A token needs the position of every part.
            && !session.has_token()
            && session.floor(false, false, false) == Floor::None
            && self.rules.keeps_levels()
            && !self.engine.has_read_through()
            // The leader decides what may be read beside a running script.
            && !self.engine.may_queue_writes()
    }

    /// Returns the group of a read, unless that is led elsewhere or the read is too long for [`Shard::read_now`].
    #[inline]
    #[must_use]
    pub fn own_group(&self, slot: Slot, read: &[u8]) -> Option<GroupId> {
        let is_short = ReadQueue::<O>::takes(read) && read.len() <= HEAD_BYTES + self.engine.settings().key_bytes_max;
        Some(self.table().group_of(slot)).filter(|group| is_short && self.engine.leads(*group))
    }

    /// Loads the keys of reads, so that their cache misses overlap.
    #[inline]
    pub fn prefetch_reads<'a>(&self, reads: impl Iterator<Item = (GroupId, Slot, &'a [u8])>) {
        self.engine.prefetch_keys(reads.filter_map(|(group, slot, read)| Some((group, slot, Command::key_in(read)?))));
    }

    /// Answers the parts of one read as a read queue would, under the leases of their groups. The response has the position of
    /// the last part and all answers. Returns `None` if the request has to be submitted.
    #[inline]
    pub fn read_now<'a>(
        &mut self,
        host: &impl Host<O>,
        origin: O,
        parts: impl Iterator<Item = (GroupId, Slot, &'a [u8])> + Clone,
    ) -> Option<Response<'_>> {
        let (now, is_stationary, mut last) = (host.now(), host.is_stationary(origin), None);
        let panic_count = self.engine.panic_count();
        self.scratch.clear();
        for (group, slot, bytes) in parts.clone() {
            let read = Command::decode(bytes).ok()?;
            if !read.reads_keys() || self.scratch.len() > JOINED_BYTES_MAX || self.pending.router.is_held_up(group) {
                return None;
            }
            poison::check("panic:shard", || read.routing_key());
            let index = self.engine.read_index(now, group)?;
            let Some(id) = self.engine.read_at((group, index), (slot, &read), &mut self.scratch) else {
                // If it were submitted, the next leader would panic too.
                let has_panicked = self.engine.panic_count() > panic_count;
                return has_panicked
                    .then(|| Response::Failed(failures::panicked(self.pending.node(), group, Effect::None)));
            };
            if last.replace((group, id)).is_some() && self.scratch.len() > host.answer_bytes_max() {
                return None;
            }
        }
        // Only now, because a request that is submitted counts there.
        for (group, _, bytes) in parts {
            self.engine.record_read(group, bytes);
            self.engine.record_ingress(group, is_stationary);
            if let Some(eviction) = &mut self.eviction
                && let Ok(read) = Command::decode(bytes)
            {
                eviction.record(now, group, &read);
            }
        }
        let (group, id) = last?;
        Some(Response::Done(Position::new(self.table(), group, id), &self.scratch))
    }
}
