//! Answers that are held back until something outside the log, such as a database, has confirmed their entry.
//!
//! # Bounds
//! The host admits a write only while there is room for its answer.

use core::ops::RangeInclusive;
use std::collections::{BTreeMap, VecDeque};

use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::Instant;
use crate::group::output::Token;

/// An entry, and the request that it was appended for.
type Position = (GroupId, LogIndex, Token);

/// Holds one `T` for each waiting request.
#[derive(Debug)]
pub struct Barrier<T> {
    held: BTreeMap<Position, T>,
    /// In ascending order. Some of the requests have been released.
    deadlines: VecDeque<(Instant, Position)>,
}

impl<T> Default for Barrier<T> {
    fn default() -> Self {
        Self { held: BTreeMap::new(), deadlines: VecDeque::new() }
    }
}

impl<T> Barrier<T> {
    /// Holds an answer until `deadline`, which is not before that of an earlier one.
    pub fn hold(&mut self, position: Position, deadline: Instant, answer: T) {
        self.held.insert(position, answer);
        self.deadlines.push_back((deadline, position));
    }

    pub(crate) fn answers_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.held.values_mut()
    }

    /// Takes the answers for some entries of a group that `is_released` selects, in log order.
    pub fn release(
        &mut self,
        group: GroupId,
        entries: RangeInclusive<LogIndex>,
        is_released: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        let positions = (group, *entries.start(), Token(0))..=(group, *entries.end(), Token(u64::MAX));
        self.held.extract_if(positions, |_, answer| is_released(answer)).map(|(_, answer)| answer).collect()
    }

    /// Takes the answers whose deadline has passed, and all of a group that this node has stopped leading.
    pub fn take_late(&mut self, now: Instant, left: Option<GroupId>) -> Vec<T> {
        let mut late = Vec::new();
        while let Some((_, position)) = self.deadlines.pop_front_if(|(deadline, _)| *deadline <= now) {
            late.extend(self.held.remove(&position));
        }
        late.extend(left.into_iter().flat_map(|group| self.release(group, LogIndex(0)..=LogIndex(u64::MAX), |_| true)));
        late
    }

    /// Returns when [`Barrier::take_late`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Whether an answer for an entry of `group` is held.
    #[must_use]
    pub fn holds(&self, group: GroupId) -> bool {
        self.held.range((group, LogIndex(0), Token(0))..).next().is_some_and(|((of, ..), _)| *of == group)
    }

    /// Returns how many answers are held.
    #[must_use]
    pub fn held_len(&self) -> usize {
        self.held.len()
    }
}
