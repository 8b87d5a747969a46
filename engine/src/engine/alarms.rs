//! When each group of a CPU is looked at next. Groups are named by position.
//!
//! Most turns of a group postpone its alarm. That leaves the heap alone: an alarm that comes up too early is pushed again then,
//! without touching the group.

use core::cmp::Reverse;
use core::hash::{Hash, Hasher};
use std::collections::BinaryHeap;

use crate::base::time::{Instant, earlier};

/// How many outdated entries one turn removes ahead of time.
const PRUNED_LEN_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct Alarms {
    /// Entries that differ from their group's [`Alarm::queued`] are stale.
    heap: BinaryHeap<Reverse<(Instant, usize)>>,
    by_position: Vec<Alarm>,
}

/// `queued` is not later than `wanted`.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(32))]
struct Alarm {
    queued: Option<Instant>,
    wanted: Option<Instant>,
}

/// What is wanted follows from the state of the groups.
impl Hash for Alarms {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.by_position.iter().for_each(|alarm| alarm.queued.hash(state));
        self.heap.clone().into_sorted_vec().hash(state);
    }
}

impl Alarms {
    pub(super) fn new(len: usize) -> Self {
        Self { heap: BinaryHeap::with_capacity(2 * len), by_position: vec![Alarm::default(); len] }
    }

    /// Makes room for `len` groups.
    pub(super) fn grow(&mut self, len: usize) {
        self.by_position.resize(len, Alarm::default());
    }

    /// Returns when [`Alarms::take_due`] must be called next.
    #[inline]
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.heap.peek().map(|&Reverse((at, _))| at)
    }

    /// Returns when the alarm of a group comes up; setting a later one is cheap.
    #[inline]
    pub(super) fn queued(&self, position: usize) -> Option<Instant> {
        self.by_position[position].queued
    }

    /// Replaces the alarm of a group.
    #[inline]
    pub(super) fn set(&mut self, position: usize, wanted: Option<Instant>) {
        let alarm = &mut self.by_position[position];
        alarm.wanted = wanted;
        if let Some(at) = wanted.filter(|at| alarm.queued.is_none_or(|queued| *at < queued)) {
            alarm.queued = wanted;
            self.heap.push(Reverse((at, position)));
        }
    }

    /// Has the alarm of a group come up no later than `at`.
    #[inline]
    pub(super) fn set_no_later(&mut self, position: usize, at: Instant) {
        self.set(position, earlier(self.by_position[position].wanted, Some(at)));
    }

    /// Removes the next entries if their alarms were cancelled or moved. Each would wake the host for nothing.
    pub(super) fn prune(&mut self) {
        for _ in 0..PRUNED_LEN_MAX {
            let Some(&Reverse((at, position))) = self.heap.peek() else { return };
            let Alarm { queued, wanted } = self.by_position[position];
            if queued == Some(at) && wanted == queued {
                return;
            }
            self.heap.pop();
            if queued == Some(at) {
                self.by_position[position].queued = None;
                self.set(position, wanted);
            }
        }
    }

    /// Removes all outdated entries.
    #[cfg(feature = "testing")]
    pub(super) fn prune_all(&mut self) {
        self.heap.clear();
        for position in 0..self.by_position.len() {
            let wanted = core::mem::take(&mut self.by_position[position]).wanted;
            self.set(position, wanted);
        }
    }

    /// Takes a group whose alarm is due.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<usize> {
        while self.next_at()? <= now {
            let Reverse((at, position)) = self.heap.pop()?;
            let alarm = &mut self.by_position[position];
            if alarm.queued == Some(at) {
                match core::mem::take(alarm).wanted {
                    Some(wanted) if wanted <= now => return Some(position),
                    postponed => self.set(position, postponed),
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_alarm_of_a_group_is_due_and_only_once() {
        let mut alarms = Alarms::new(3);
        for (position, later) in [Some(Instant(30)), Some(Instant(10)), None].into_iter().enumerate() {
            alarms.set(position, Some(Instant(20)));
            alarms.set(position, later);
        }
        let mut due = Vec::new();
        while let Some(now) = alarms.next_at() {
            due.extend(core::iter::from_fn(|| alarms.take_due(now)).map(|position| (now, position)));
        }
        assert_eq!(due, [(Instant(10), 1), (Instant(30), 0)]);
    }

    #[test]
    fn pruning_leaves_no_wakeup_before_the_first_alarm_that_is_wanted() {
        let mut alarms = Alarms::new(2);
        for (position, at) in [(0, Some(20)), (0, Some(10)), (0, None), (1, Some(15)), (1, Some(30))] {
            alarms.set(position, at.map(Instant));
        }
        alarms.prune();
        assert_eq!(alarms.next_at(), Some(Instant(30)));
        assert_eq!(alarms.take_due(Instant(30)), Some(1));
        assert_eq!(alarms.next_at(), None);
    }
}
