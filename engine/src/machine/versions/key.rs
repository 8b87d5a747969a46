//! The logged state of one key, and how a write changes it.
//!
//! Siblings and totals depend only on the set of writes applied, never on their order across actors.

use serde::{Deserialize, Serialize};

use super::clock::{Clock, Dot, SlotClock};
use super::codec::Bytes;
use super::vector::Counts;
use super::write::{Change, Write};
use crate::base::planted;

/// A value that no write has overwritten yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sibling {
    pub(crate) dot: Dot,
    pub(crate) stamp: u64,
    pub(crate) value: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyState {
    /// Sorted by dot.
    siblings: Vec<Sibling>,
    counter: Option<Counter>,
    counts: Counts,
    conflicts: u64,
    /// Puts that were overwritten or deleted before they reached the log. This is the only tombstone.
    ahead: Clock,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Counter {
    total: i128,
    /// The delta that the next one must have seen, or conflict with.
    last: Dot,
    /// Deltas that others had seen and that have not reached the log. They are late, not concurrent.
    expected: Clock,
}

impl KeyState {
    /// Applies a write that `logged` has just advanced to. Returns whether it conflicts with the state.
    pub(super) fn apply(&mut self, dot: Dot, write: &Write, logged: &SlotClock) -> bool {
        let is_conflict = match &write.change {
            Change::Put { value, stamp } => {
                let is_live = !self.ahead.covers(dot);
                self.overwrite(&write.context, logged);
                if is_live {
                    let at = self.siblings.partition_point(|sibling| sibling.dot < dot);
                    self.siblings.reserve_exact(1);
                    self.siblings.insert(at, Sibling { dot, stamp: *stamp, value: value.clone() });
                }
                is_live && self.siblings.len() > 1
            }
            Change::Delete => {
                self.overwrite(&write.context, logged);
                false
            }
            Change::Delta(amount) => self.add(dot, *amount, &write.context, logged),
        };
        self.counts.add(dot.actor.node, 1);
        self.conflicts = self.conflicts.saturating_add(u64::from(is_conflict));
        is_conflict
    }

    /// Deletes the counter, and the siblings that `context` covers.
    pub(super) fn reset(&mut self, context: &Clock, logged: &SlotClock) {
        self.counter = None;
        self.overwrite(context, logged);
    }

    /// Drops the tombstones that the log has reached. Returns whether the key still needs a record.
    pub(super) fn compact(&mut self, logged: &SlotClock) -> bool {
        self.ahead.trim(logged);
        self.siblings.shrink_to_fit();
        let exists = !self.siblings.is_empty() || self.counter.is_some();
        if !exists {
            (self.counts, self.conflicts) = Default::default();
        }
        exists || !self.ahead.is_empty()
    }

    pub(crate) fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    pub(crate) fn total(&self) -> Option<i128> {
        self.counter.as_ref().map(|counter| counter.total)
    }

    pub(crate) fn counts(&self) -> &Counts {
        &self.counts
    }

    pub(crate) fn conflicts(&self) -> u64 {
        self.conflicts
    }

    pub(crate) fn ahead(&self) -> &Clock {
        &self.ahead
    }

    /// Returns the dots that a reader's context must name itself, because retirement drops them from the slot clock.
    pub(crate) fn dots(&self) -> impl Iterator<Item = Dot> {
        let last = self.counter.as_ref().map(|counter| counter.last);
        self.siblings.iter().map(|sibling| sibling.dot).chain(last).chain(self.ahead.dots())
    }

    fn overwrite(&mut self, context: &Clock, logged: &SlotClock) {
        self.siblings.retain(|sibling| !context.covers(sibling.dot));
        if !planted::is(planted::versions::TOMBSTONE_DROPPED) {
            self.ahead.extend(context.dots().filter(|dot| !logged.covers(*dot)));
        }
    }

    fn add(&mut self, dot: Dot, amount: i64, context: &Clock, logged: &SlotClock) -> bool {
        let counter = self.counter.get_or_insert(Counter { total: 0, last: dot, expected: Clock::default() });
        counter.total = counter.total.saturating_add(amount.into());
        let is_late = counter.expected.covers(dot);
        let is_conflict = !is_late && counter.last != dot && !context.covers(counter.last);
        if !is_late {
            counter.last = dot;
        }
        counter.expected.trim(logged);
        counter.expected.extend(context.dots().filter(|dot| !logged.covers(*dot)));
        is_conflict
    }
}
