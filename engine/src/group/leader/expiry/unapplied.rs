//! The deadlines and the ends in the entries that a leader has not applied yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::End;
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::LogTime;
use crate::group::leader::outages::LogClock;
use crate::machine::command::Command;
use crate::machine::keys::kv::digest_of_key;
use crate::machine::state::State;
use crate::util::lazy_box::Empty;

/// A key's digest, its deadline, and the entry that sets it. A collision only costs an entry without effect.
type Deadline = (u64, LogTime, LogIndex);

/// What the unapplied entries of the leader's log say about expiry.
#[derive(Debug, Default, Hash)]
pub(super) struct Unapplied {
    /// A short time to live can run out before its entry is applied.
    deadlines_in_order: VecDeque<Deadline>,
    /// Those with no earlier deadline behind them, so the front is the earliest.
    minima: VecDeque<Deadline>,
    /// The first `indexed` of them, by key. Filled only once one is overdue, which is rare.
    deadlines: BTreeSet<Deadline>,
    indexed: usize,
    ends: BTreeMap<End, LogIndex>,
    ends_in_order: VecDeque<(LogIndex, End)>,
}

impl Empty for Unapplied {
    const EMPTY: &'static Self = &Self {
        deadlines_in_order: VecDeque::new(),
        minima: VecDeque::new(),
        deadlines: BTreeSet::new(),
        indexed: 0,
        ends: BTreeMap::new(),
        ends_in_order: VecDeque::new(),
    };
}

impl Unapplied {
    /// Records the deadlines that the write at `index` may set. Returns their number.
    pub(super) fn record_write(
        &mut self,
        clock: &LogClock,
        state: &State,
        index: LogIndex,
        at: (Slot, LogTime),
        write: &Command<'_>,
    ) -> usize {
        let len_before = self.deadlines_in_order.len();
        let at = (at.0, clock.key_clock(state).key_time(at.1));
        state.visit_deadlines(at, &write.executed(), |key, deadline| {
            let deadline = (digest_of_key(key), deadline, index);
            while self.minima.pop_back_if(|last| last.1 >= deadline.1).is_some() {}
            self.minima.push_back(deadline);
            self.deadlines_in_order.push_back(deadline);
        });
        self.deadlines_in_order.len() - len_before
    }

    /// Forgets the entries through `applied`.
    #[inline]
    pub(super) fn advance(&mut self, applied: LogIndex) {
        while let Some(deadline) = self.deadlines_in_order.pop_front_if(|(.., index)| *index <= applied) {
            self.minima.pop_front_if(|first| *first == deadline);
            self.deadlines.remove(&deadline);
            self.indexed = self.indexed.saturating_sub(1);
        }
        while let Some((_, end)) = self.ends_in_order.pop_front_if(|(index, _)| *index <= applied) {
            self.ends.remove(&end);
        }
    }

    pub(super) fn earliest(&self) -> Option<LogTime> {
        self.minima.front().map(|(_, deadline, _)| *deadline)
    }

    pub(super) fn has_overdue(&self, time: LogTime) -> bool {
        self.earliest().is_some_and(|earliest| earliest <= time)
    }

    /// Prepares for [`Unapplied::overdue_key`] at `time`.
    pub(super) fn index_overdue(&mut self, time: LogTime) {
        if self.has_overdue(time) {
            self.deadlines.extend(self.deadlines_in_order.range(self.indexed..));
            self.indexed = self.deadlines_in_order.len();
        }
    }

    /// Returns the latest deadline at or before `time` that an unapplied entry may give to `key`.
    pub(super) fn overdue_key(&self, key: &[u8], time: LogTime) -> Option<LogTime> {
        let digest = digest_of_key(key);
        let mut overdue = self.deadlines.range((digest, LogTime(0), LogIndex(0))..=(digest, time, LogIndex(u64::MAX)));
        overdue.next_back().map(|(_, deadline, _)| *deadline)
    }

    /// Returns the entry in flight that has this end.
    pub(super) fn index_of(&self, end: &End) -> Option<LogIndex> {
        self.ends.get(end).copied()
    }

    pub(super) fn record_end(&mut self, index: LogIndex, end: End) {
        self.ends.insert(end.clone(), index);
        self.ends_in_order.push_back((index, end));
    }
}
