//! The plain writes that the leaders of one CPU have [bundled](super::bundle), and that are not in their logs yet.
//!
//! This is for a leader what the [witness](super::witness) is for a follower. A write and its reply touch the group's buffer and none of
//! its other state, which a thousand groups cannot keep cached. Draining the buffer then does for all its writes what each would have done.
//! Groups are named by position.
//!
//! # Invariants
//! B1. A buffer is open only while its group is a steady leader whose quorum is itself and one witness, and in whose state a plain `SET`
//! answers `OK`. It holds only as many entries as the batch and the last page of the log have room for.
//! B2. It is drained before the group handles any other input, or anything is read for a client that must not be stale. So B1 cannot end
//! while it is open, and no read misses a write that was acknowledged.
//!
//! # Bounds
//! [`BYTES_MAX`] for each group that has had an open buffer.

use super::batching::{BatchTimers, Batching};
use super::bundle::Record;
use crate::base::ids::{EntryId, GroupId, LogIndex, ReplicaId, Slot};
use crate::base::slots::SlotRange;
use crate::base::time::{Instant, LogTime};
use crate::group::output::Token;
use crate::protocol::entry::{EntryHeader, EntryKind, HEADER_BYTES, checksum, padded_len};
use crate::storage::log::Log;
use crate::util::inline_queue::InlineQueue;
use crate::util::sync::hardware::{prefetch_all, prefetch_for_write, touch_all};

/// Not a power of two, or the ends of all buffers would compete for the same cache sets.
const BYTES_MAX: usize = 5 << 10;

/// What a leader hands to its buffer, and gets back when that is drained.
#[derive(Debug)]
pub(crate) struct Head {
    /// No write is taken from then on.
    pub(crate) until: Instant,
    pub(crate) witness: ReplicaId,
    pub(crate) slots: SlotRange,
    pub(crate) last: EntryId,
    /// The time of the last entry.
    pub(crate) stamped: LogTime,
    /// Log time less the leader's clock, wrapping.
    pub(crate) clock_offset: u64,
    /// See [`Log::room`].
    pub(crate) room: usize,
    pub(crate) timers: BatchTimers,
}

/// A write that the witness has not confirmed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unconfirmed {
    pub(crate) token: Token,
    pub(crate) received: Instant,
}

/// The buffer of one group.
#[derive(Debug)]
#[repr(align(64))]
pub(crate) struct WriteBuffer {
    head: Head,
    entries: Vec<u8>,
    /// When the first entry was written.
    began: Instant,
    /// The most bytes by which the entries can raise the used bytes.
    growth: usize,
    /// Those of the last entries.
    unconfirmed: InlineQueue<Unconfirmed>,
}

/// The content of a buffer that was closed.
pub(crate) struct Drained<'a> {
    pub(crate) head: &'a mut Head,
    pub(crate) entries: &'a [u8],
    pub(crate) began: Instant,
    pub(crate) growth: usize,
    pub(crate) unconfirmed: &'a mut InlineQueue<Unconfirmed>,
}

impl WriteBuffer {
    fn new(head: Head) -> Self {
        let entries = Vec::with_capacity(BYTES_MAX);
        Self { head, entries, began: Instant(0), growth: 0, unconfirmed: InlineQueue::default() }
    }

    #[inline]
    pub(crate) fn witness(&self) -> ReplicaId {
        self.head.witness
    }

    /// Whether it can take a command of `len` bytes.
    #[inline]
    pub(crate) fn takes(&self, now: Instant, slot: Slot, len: usize) -> bool {
        now < self.head.until && self.head.slots.contains(slot) && Log::room_for(1, padded_len(len)) <= self.head.room
    }

    /// Adds a write that it [takes](Self::takes), and returns its record.
    #[inline]
    pub(crate) fn push(
        &mut self,
        write: Unconfirmed,
        (group, slot): (GroupId, Slot),
        command: &[u8],
        growth: usize,
    ) -> Record<'_> {
        let (head, start, len) = (&mut self.head, self.entries.len(), padded_len(command.len()));
        head.last.index = head.last.index.next();
        head.stamped = head.stamped.max(LogTime(write.received.0.wrapping_add(head.clock_offset)));
        head.room -= Log::room_for(1, len);
        if start == 0 {
            self.began = write.received;
        }
        self.growth += growth;
        self.unconfirmed.push_back(write);
        let body_len = u32::try_from(command.len()).expect("it fits the buffer");
        let header =
            EntryHeader { crc32c: 0, body_len, id: head.last, time: head.stamped, kind: EntryKind::Command, slot };
        self.entries.extend_from_slice(header.to_words().map(u64::to_le_bytes).as_flattened());
        self.entries.extend_from_slice(command);
        self.entries.resize(start + len, 0);
        let entry = &mut self.entries[start..];
        let crc32c = checksum(&entry[..HEADER_BYTES + command.len()]);
        entry[..size_of::<u32>()].copy_from_slice(&crc32c.to_le_bytes());
        Record { group, last: head.last, count: 1, entries: entry }
    }

    /// Calls `answer` for each write that a reply confirms. Returns whether there was one.
    #[inline]
    pub(crate) fn confirm(
        &mut self,
        from: ReplicaId,
        reply: &Record<'_>,
        mut answer: impl FnMut(Token, EntryId),
    ) -> bool {
        let Head { witness, last, .. } = self.head;
        let first = LogIndex(last.index.0 + 1 - self.unconfirmed.len() as u64);
        let is_new = (from, reply.last.epoch) == (witness, last.epoch)
            && reply.count > 0
            && (first..=last.index).contains(&reply.last.index);
        if is_new {
            for index in (first.0..=reply.last.index.0).map(LogIndex) {
                let write = self.unconfirmed.pop_front().expect("one for each index");
                answer(write.token, EntryId { index, ..last });
            }
        }
        is_new
    }

    /// Sets the timers of the batch after a write or a reply.
    #[inline]
    pub(crate) fn set_timers(&mut self, batching: &mut Batching, position: usize, now: Instant) {
        batching.set_flush(&mut self.head.timers, position, now, true);
        batching.set_hedge(&mut self.head.timers, position, now, !self.unconfirmed.is_empty());
    }

    #[inline]
    pub(crate) fn prefetch(&self) {
        touch_all(self);
    }

    /// Starts loading the memory that the next entry is written to.
    #[inline]
    pub(crate) fn prefetch_end(&self) {
        let end = self.entries.as_ptr_range().end;
        [0, 64, 128].into_iter().for_each(|offset| prefetch_for_write(end.wrapping_add(offset)));
    }

    #[inline]
    pub(crate) fn prefetch_entries(&self) {
        prefetch_all(self.entries.as_slice());
    }
}

/// The buffers of one CPU.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffers {
    /// Apart from the buffers, as every input asks. Both are as long as the last position that has been open.
    is_open: Vec<bool>,
    buffers: Vec<Option<WriteBuffer>>,
}

impl WriteBuffers {
    #[inline]
    pub(crate) fn is_open(&self, position: usize) -> bool {
        self.is_open.get(position) == Some(&true)
    }

    /// Returns the buffer of a group, if it is open.
    #[inline]
    pub(crate) fn get(&self, position: usize) -> Option<&WriteBuffer> {
        self.is_open(position).then(|| self.buffers[position].as_ref())?
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, position: usize) -> Option<&mut WriteBuffer> {
        self.is_open(position).then(|| self.buffers[position].as_mut())?
    }

    pub(crate) fn open(&mut self, position: usize, head: Head) {
        if self.buffers.len() <= position {
            self.is_open.resize(position + 1, false);
            self.buffers.resize_with(position + 1, || None);
        }
        debug_assert!(!self.is_open[position], "B2: it was drained before the turn");
        self.is_open[position] = true;
        let head = Head { room: head.room.min(BYTES_MAX), ..head };
        match &mut self.buffers[position] {
            Some(buffer) => {
                buffer.head = head;
                buffer.entries.clear();
            }
            none @ None => *none = Some(WriteBuffer::new(head)),
        }
    }

    /// Closes an open buffer. The caller takes its timers and all its unconfirmed writes.
    pub(crate) fn close(&mut self, position: usize) -> Drained<'_> {
        self.is_open[position] = false;
        let WriteBuffer { head, entries, began, growth, unconfirmed } =
            self.buffers[position].as_mut().expect("it is open");
        Drained { head, entries, began: *began, growth: core::mem::take(growth), unconfirmed }
    }

    fn iter(&self) -> impl Iterator<Item = &WriteBuffer> {
        (0..self.buffers.len()).filter_map(|position| self.get(position))
    }

    pub(crate) fn waiter_count(&self) -> usize {
        self.iter().map(|buffer| buffer.unconfirmed.len()).sum()
    }

    pub(crate) fn reserved_bytes(&self) -> usize {
        self.iter().map(|buffer| buffer.growth).sum()
    }
}
