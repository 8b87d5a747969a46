//! Remembers the effects that applied entries had on state machines and pending requests, and their side effects on keys, while
//! the log holds the entries.
//!
//! # Invariants
//! I1. Every entry in the log after `lost_through` that had an effect is in `entries`.
//!
//! # Bounds
//! Half the size of the group's log, plus [`SPARE_BYTES`]. An entry counts half as much as the shortest command takes in the log,
//! and equal effects are stored once. Only many distinct, long effects reach the limit. The oldest are then dropped, and their
//! readers are told.
//!
//! Side effects have a limit of the same size, which only those of a single entry can exceed. New ones displace those of the
//! oldest entries, whose key events are then derived from the command alone.
//!
//! The id that an `XADD` has generated is never dropped before its entry. It takes less memory than the command in the log.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::base::ids::LogIndex;
use crate::machine::automaton::TRANSITION;
use crate::machine::keys::history::SideEffect;
use crate::machine::module::Effect;
use crate::storage::log::Log;
use crate::util::block_queue::BlockQueue;
use crate::util::lazy_box::Empty;

/// Includes the unused capacity of the queue.
const ENTRY_BYTES: usize = 2 * size_of::<(LogIndex, Arc<Effect>)>();
const SIDE_EFFECT_BYTES: usize = size_of::<(LogIndex, usize, SideEffect)>();
/// Enough for every rule of the largest state machine.
const SPARE_BYTES: usize = 320 << 10;

/// The effects of one replica's entries.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Ascending.
    entries: VecDeque<(LogIndex, Arc<Effect>)>,
    distinct: BTreeSet<Arc<Effect>>,
    bytes: usize,
    /// The last entry whose effect was dropped.
    lost_through: LogIndex,
    last_lost_transition: LogIndex,
    /// By entry and edit, ascending.
    side_effects: BlockQueue<(LogIndex, usize, SideEffect)>,
    /// The stream ids that `XADD` has generated, by entry and position, ascending.
    generated_ids: BlockQueue<((LogIndex, usize), [u64; 2])>,
}

impl Empty for Journal {
    const EMPTY: &'static Self = &Self {
        entries: VecDeque::new(),
        distinct: BTreeSet::new(),
        bytes: 0,
        lost_through: LogIndex(0),
        last_lost_transition: LogIndex(0),
        side_effects: BlockQueue::EMPTY,
        generated_ids: BlockQueue::EMPTY,
    };
}

impl Journal {
    /// Records the effect of the entry that was applied last.
    pub(super) fn record(&mut self, index: LogIndex, effect: Arc<Effect>, log: &Log) {
        let shared = self.distinct.get(&effect).cloned().unwrap_or_else(|| {
            self.bytes += effect.len_bytes();
            self.distinct.insert(Arc::clone(&effect));
            effect
        });
        self.bytes += ENTRY_BYTES;
        self.entries.push_back((index, shared));
        self.trim(log);
    }

    /// Records the side effects of the entry that was applied last.
    pub(super) fn record_side_effects(&mut self, index: LogIndex, by_edit: &[(usize, SideEffect)], log: &Log) {
        let kept_len_max = (bytes_max(log) / SIDE_EFFECT_BYTES).saturating_sub(by_edit.len());
        let last_displaced = self.side_effects.nth_back(kept_len_max);
        let first = last_displaced.map_or(LogIndex(0), |(displaced, ..)| displaced.next());
        self.drop_side_effects(first.max(log.first()));
        by_edit.iter().for_each(|(edit, side_effect)| self.side_effects.push_back((index, *edit, *side_effect)));
    }

    fn drop_side_effects(&mut self, first: LogIndex) {
        self.side_effects.drop_while(|(index, ..)| *index < first);
    }

    /// Returns the side effect of one [edit](crate::machine::keys::history::Details) of an entry.
    pub(crate) fn side_effect(&self, index: LogIndex, edit: usize) -> Option<SideEffect> {
        Some(self.side_effects.find(&(index, edit), |(index, edit, _)| (*index, *edit))?.2)
    }

    /// Records the stream ids that the entry applied last has generated.
    pub(super) fn record_generated_ids(&mut self, index: LogIndex, ids: &[[u64; 2]], log: &Log) {
        self.drop_generated_ids(log.first());
        ids.iter().enumerate().for_each(|(position, id)| self.generated_ids.push_back(((index, position), *id)));
    }

    fn drop_generated_ids(&mut self, first: LogIndex) {
        self.generated_ids.drop_while(|((index, _), _)| *index < first);
    }

    /// Returns the stream id that an entry has generated after `earlier_count` others.
    pub(crate) fn generated_id(&self, index: LogIndex, earlier_count: usize) -> Option<[u64; 2]> {
        Some(self.generated_ids.find(&(index, earlier_count), |(place, _)| *place)?.1)
    }

    /// Drops the effects of entries that have left the log, and those beyond the limit.
    pub(super) fn trim(&mut self, log: &Log) {
        self.drop_generated_ids(log.first());
        self.drop_side_effects(log.first());
        let bytes_max = bytes_max(log);
        while let Some((index, effect)) =
            self.entries.pop_front_if(|(index, _)| *index < log.first() || self.bytes > bytes_max)
        {
            self.lost_through = index;
            if effect.event() == TRANSITION {
                self.last_lost_transition = index;
            }
            self.bytes -= ENTRY_BYTES;
            // The other one is in `distinct`.
            if Arc::strong_count(&effect) == 2 {
                self.bytes -= effect.len_bytes();
                self.distinct.remove(&effect);
            }
        }
        if self.entries.capacity() > 2 * self.entries.len() + 16 {
            self.entries.shrink_to(self.entries.len() * 3 / 2);
        }
    }

    /// Returns the last entry whose effect is no longer known (I1).
    pub(crate) fn lost_through(&self) -> LogIndex {
        self.lost_through
    }

    /// As [`Journal::lost_through`], for the transitions of state machines only.
    pub(crate) fn last_lost_transition(&self) -> LogIndex {
        self.last_lost_transition
    }

    /// Iterates over the effects of the entries from `first` on.
    pub(crate) fn starting_at(&self, first: LogIndex) -> impl Iterator<Item = (LogIndex, &Effect)> {
        let start = self.entries.partition_point(|(index, _)| *index < first);
        self.entries.range(start..).map(|(index, effect)| (*index, &**effect))
    }
}

fn bytes_max(log: &Log) -> usize {
    log.len_bytes() / 2 + SPARE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EntryId, Epoch};

    fn effect(text: &[u8]) -> Arc<Effect> {
        Arc::new(Effect::new("transition", [("to", text)]))
    }

    #[test]
    fn equal_effects_are_stored_once_and_freed_with_their_entries() {
        let mut journal = Journal::default();
        (1..=1000).for_each(|index| journal.record(LogIndex(index), effect(&[b'x'; 700]), &Log::new(0)));
        assert_eq!(journal.bytes, 1000 * ENTRY_BYTES + effect(&[b'x'; 700]).len_bytes());
        assert_eq!((journal.lost_through(), journal.starting_at(LogIndex(991)).count()), (LogIndex(0), 10));
        journal.trim(&Log::starting_after(0, EntryId { epoch: Epoch(1), index: LogIndex(2000) }));
        assert_eq!((journal.bytes, journal.distinct.len(), journal.entries.capacity()), (0, 0, 0));
        assert_eq!(journal.lost_through(), LogIndex(1000));
    }

    #[test]
    fn side_effects_beyond_the_limit_displace_whole_entries() {
        let len_max = SPARE_BYTES / SIDE_EFFECT_BYTES;
        let mut journal = Journal::default();
        let mut record = |index, len| {
            let by_edit: Vec<_> = (0..len).map(|edit| (edit, SideEffect::Missing)).collect();
            journal.record_side_effects(LogIndex(index), &by_edit, &Log::new(0));
            let kept = (0..).map_while(|count| Some((journal.side_effects.nth_back(count)?.0.0, count + 1)));
            kept.last().unwrap()
        };
        assert_eq!(record(1, 10), (1, 10));
        assert_eq!(record(2, len_max - 10), (1, len_max));
        assert_eq!(record(3, 1), (2, len_max - 9));
        assert_eq!(record(4, 2 * len_max), (4, 2 * len_max));
        assert_eq!(record(5, 1), (5, 1));
    }

    #[test]
    fn effects_beyond_the_limit_are_reported_as_lost() {
        let mut journal = Journal::default();
        for index in 1..=1000 {
            journal.record(LogIndex(index), effect(format!("{index:700}").as_bytes()), &Log::new(0));
            assert!(journal.bytes <= SPARE_BYTES);
        }
        let kept: Vec<u64> = journal.starting_at(LogIndex(0)).map(|(index, _)| index.0).collect();
        assert!(journal.lost_through() > LogIndex(0));
        assert_eq!(kept, (journal.lost_through().0 + 1..=1000).collect::<Vec<_>>());
    }
}
