//! The queue of a leader's [attached reads](crate::group::reads::attached). Their commands share one buffer.

use core::ops::Range;
use std::collections::VecDeque;

use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::base::time::{Instant, LogTime};
use crate::group::output::Token;
use crate::util::command_buffer::CommandBuffer;

/// The buffer of commands keeps this capacity after a burst.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// A read that waits for entry `id`.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct AttachedRead {
    pub(crate) id: EntryId,
    pub(crate) token: Token,
    pub(crate) slot: Slot,
    /// When it arrived. None of its keys had expired by then.
    pub(crate) time: LogTime,
    pub(crate) deadline: Instant,
}

/// A leader's attached reads, in the order of their entries.
#[derive(Debug, Default, Hash)]
pub(crate) struct AttachedReads {
    /// Each with the position of its command.
    reads: VecDeque<(AttachedRead, Range<usize>)>,
    commands: CommandBuffer<KEPT_BYTES_MAX>,
}

impl AttachedReads {
    pub(crate) const EMPTY: Self = Self { reads: VecDeque::new(), commands: CommandBuffer::new() };

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    #[inline]
    pub(crate) fn push(&mut self, read: AttachedRead, command: &[u8]) {
        let end = self.commands.end();
        self.commands.push(self.reads.front().map_or(end, |(_, first)| first.start), command);
        self.reads.push_back((read, end..end + command.len()));
    }

    /// Takes the first read with its command, if it `is_due`.
    #[inline]
    pub(crate) fn pop_if(&mut self, is_due: impl FnOnce(&AttachedRead) -> bool) -> Option<(AttachedRead, &[u8])> {
        let (read, position) = self.reads.pop_front_if(|(read, _)| is_due(read))?;
        Some((read, self.commands.get(position)))
    }

    /// Iterates over the slots and commands of the reads whose entries follow `after`, through `last`.
    pub(crate) fn between(&self, after: LogIndex, last: LogIndex) -> impl Iterator<Item = (Slot, &[u8])> {
        let end_of = |index| self.reads.partition_point(|(read, _)| read.id.index <= index);
        let reads = self.reads.range(end_of(after)..end_of(last.max(after)));
        reads.map(|(read, position)| (read.slot, self.commands.get(position.clone())))
    }

    /// Returns the entry of the last read; 0 if there is none.
    #[inline]
    pub(crate) fn last_index(&self) -> LogIndex {
        self.reads.back().map_or(LogIndex(0), |(read, _)| read.id.index)
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.reads.front().map(|(read, _)| read.deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Epoch;

    #[test]
    fn commands_stay_with_their_reads_while_the_buffer_is_reused() {
        let command_of = |index: u64| index.to_string().repeat(usize::try_from(index % 4).unwrap()).into_bytes();
        let mut reads = AttachedReads::default();
        for index in 1..1000 {
            let (id, token) = (EntryId { epoch: Epoch(1), index: LogIndex(index) }, Token(index));
            let read = AttachedRead { id, token, slot: Slot(0), time: LogTime(0), deadline: Instant(index) };
            reads.push(read, &command_of(index));
            let (_, last) = reads.between(LogIndex(index - 1), LogIndex(index)).next().unwrap();
            assert_eq!(last, command_of(index));
            while let Some((read, command)) = reads.pop_if(|read| read.token.0 + index % 7 <= index) {
                assert_eq!(command, command_of(read.token.0));
            }
            assert!(reads.len() < 7, "{reads:?}");
        }
    }
}
