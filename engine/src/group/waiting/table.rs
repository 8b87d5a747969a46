//! The table that owns a group's waiting requests. [`Table::admit`] is the only way in, and [`Table::take`] the only way out.
//!
//! # Invariants
//! - I1. A waiter is counted, and its deadline watched, exactly while it is in the table.
//! - I2. `deadlines` is sorted, and its first key is not stale.
//!
//! # Bounds
//! `deadlines` holds at most twice as many keys as there are waiters, plus [`KEPT_MAX`]. Admitting and taking cost amortised
//! constant time. An empty table frees what a burst has allocated.

use core::hash::{Hash, Hasher};
use std::collections::VecDeque;

use super::shared::{Class, SharedWaiting, Timer};
use super::waiter::{Clock, Rules, Waiter};
use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::util::lazy_box::Empty;
use crate::util::wheel::TimerId;

/// How many vacant rows an empty table keeps, and how many stale keys any table tolerates.
const KEPT_MAX: usize = 1024;

/// Names a waiter, and never a later one in the same row. Keys sort in the order of first admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaiterKey {
    pub(super) number: u64,
    row: usize,
}

#[cfg(test)]
impl WaiterKey {
    pub(crate) const fn for_test(number: u64) -> Self {
        Self { number, row: 0 }
    }
}

/// Writes nothing, so that the model checker equates states that differ only in ended requests. Not for hash maps.
impl Hash for WaiterKey {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    rows: Vec<Option<Row>>,
    vacant: Vec<usize>,
    /// Those that the group's alarm watches.
    deadlines: VecDeque<(Instant, WaiterKey)>,
    last_number: u64,
    ends_on_closing_len: usize,
}

#[derive(Debug)]
struct Row {
    waiter: Waiter,
    timer: Option<TimerId>,
}

impl Table {
    pub(super) const fn new() -> Self {
        Self {
            rows: Vec::new(),
            vacant: Vec::new(),
            deadlines: VecDeque::new(),
            last_number: 0,
            ends_on_closing_len: 0,
        }
    }

    /// Adds a waiter. One that was here before keeps its rank, but may get another key.
    pub(crate) fn admit(&mut self, shared: &mut SharedWaiting, group: GroupId, mut waiter: Waiter) -> WaiterKey {
        if waiter.number == 0 {
            self.last_number += 1;
            waiter.number = self.last_number;
        }
        let row = self.vacant.pop().unwrap_or_else(|| {
            self.rows.push(None);
            self.rows.len() - 1
        });
        let (key, rules) = (WaiterKey { number: waiter.number, row }, waiter.kind.rules());
        let mut timer = None;
        match rules.clock {
            Clock::Alarm => self.watch(waiter.deadline, key),
            Clock::Timer => timer = Some(shared.timers.arm(waiter.deadline, Timer::Waiter(group, key))),
            Clock::None => {}
        }
        self.rows[row] = Some(Row { waiter, timer });
        self.ends_on_closing_len += usize::from(rules.ends_on_closing);
        shared.enter(class_of(rules));
        key
    }

    /// Removes a waiter. The caller owes its reply.
    pub(crate) fn take(&mut self, shared: &mut SharedWaiting, key: WaiterKey) -> Option<Waiter> {
        let Row { waiter, timer } = self.rows.get_mut(key.row)?.take_if(|row| row.waiter.number == key.number)?;
        self.vacant.push(key.row);
        let rules = waiter.kind.rules();
        self.ends_on_closing_len -= usize::from(rules.ends_on_closing);
        shared.leave(class_of(rules));
        if let Some(timer) = timer {
            shared.timers.cancel(timer);
        }
        while self.deadlines.pop_front_if(|(_, first)| find(&self.rows, *first).is_none()).is_some() {}
        if self.deadlines.len() > 2 * self.len() + KEPT_MAX || (self.rows.len() > KEPT_MAX && self.len() == 0) {
            self.compact();
        }
        Some(waiter)
    }

    #[inline]
    pub(crate) fn get(&self, key: WaiterKey) -> Option<&Waiter> {
        find(&self.rows, key)
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.rows.len() - self.vacant.len()
    }

    /// Returns how many waiters end when their group closes. They include all blocked ones.
    pub(crate) fn ends_on_closing_len(&self) -> usize {
        self.ends_on_closing_len
    }

    /// Returns the earliest deadline that has no timer, and whose it is.
    #[inline]
    pub(crate) fn first_deadline(&self) -> Option<(Instant, WaiterKey)> {
        self.deadlines.front().copied()
    }

    /// Returns a waiter whose deadline has come, unless it has a timer.
    pub(crate) fn first_late(&self, now: Instant) -> Option<WaiterKey> {
        self.first_deadline().filter(|(deadline, _)| *deadline <= now).map(|(_, key)| key)
    }

    /// Returns the keys of the waiters whose rules match, oldest first.
    pub(crate) fn select(&self, matches: fn(Rules) -> bool) -> Vec<WaiterKey> {
        let keys = self.rows.iter().enumerate().filter_map(|(row, content)| {
            let waiter = &content.as_ref()?.waiter;
            matches(waiter.kind.rules()).then_some(WaiterKey { number: waiter.number, row })
        });
        let mut keys: Vec<WaiterKey> = keys.collect();
        keys.sort();
        keys
    }

    pub(crate) fn recount(&self, shared: &mut SharedWaiting) {
        self.rows.iter().flatten().for_each(|row| shared.enter(class_of(row.waiter.kind.rules())));
    }

    #[inline]
    fn watch(&mut self, deadline: Instant, key: WaiterKey) {
        let rank = |(deadline, key): &(Instant, WaiterKey)| (*deadline, key.number);
        let new = (deadline, key);
        if self.deadlines.back().is_none_or(|last| rank(last) < rank(&new)) {
            return self.deadlines.push_back(new);
        }
        // A waiter that is admitted again replaces its stale key, if that is still here.
        match self.deadlines.binary_search_by_key(&rank(&new), rank) {
            Ok(position) => self.deadlines[position] = new,
            Err(position) => self.deadlines.insert(position, new),
        }
    }

    #[cold]
    fn compact(&mut self) {
        self.deadlines.retain(|(_, key)| find(&self.rows, *key).is_some());
        if self.len() == 0 {
            *self = Self { last_number: self.last_number, ..Self::new() };
        }
    }
}

impl Empty for Table {
    const EMPTY: &'static Self = &Self::new();
}

impl Hash for Table {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        self.select(|_| true).into_iter().for_each(|key| self.get(key).hash(state));
    }
}

#[inline]
fn find(rows: &[Option<Row>], key: WaiterKey) -> Option<&Waiter> {
    Some(&rows.get(key.row)?.as_ref()?.waiter).filter(|waiter| waiter.number == key.number)
}

#[inline]
fn class_of(rules: Rules) -> Class {
    if rules.is_blocked { Class::Blocked } else { Class::Active }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::output::Token;
    use crate::group::waiting::tests::{G, shared};
    use crate::group::waiting::{Kind, Limit};

    fn waiter(kind: Kind, deadline: u64) -> Waiter {
        Waiter::new(kind, Token(deadline), Instant(deadline))
    }

    #[test]
    fn a_stale_key_does_not_name_the_next_waiter_in_its_row() {
        let (mut table, shared) = (Table::new(), &mut shared());
        let old = table.admit(shared, G, waiter(Kind::Read, 1));
        assert_eq!(table.take(shared, old).unwrap().token, Token(1));
        let new = table.admit(shared, G, waiter(Kind::Read, 2));
        assert_eq!((old.row, table.ends_on_closing_len()), (new.row, 0));
        assert!(table.get(old).is_none() && table.take(shared, old).is_none());
        assert_eq!((shared.count(), table.first_deadline()), (1, Some((Instant(2), new))));
    }

    #[test]
    fn a_waiter_that_is_admitted_again_keeps_its_rank() {
        let (mut table, shared) = (Table::new(), &mut shared());
        let keys = [5; 3].map(|deadline| table.admit(shared, G, waiter(Kind::Queued, deadline)));
        let keys = keys.map(|key| {
            let waiter = table.take(shared, key).unwrap();
            table.admit(shared, G, waiter)
        });
        assert_eq!(keys.map(|key| key.number), [1, 2, 3]);
        assert_eq!(table.select(|_| true), keys);
        assert_eq!(table.deadlines, keys.map(|key| (Instant(5), key)));
    }

    #[test]
    fn blocked_requests_have_their_own_limit_and_timers() {
        let (mut table, shared) = (Table::new(), &mut shared());
        let [first, second] = [1, 2].map(|deadline| table.admit(shared, G, waiter(Kind::Blocked, deadline)));
        assert!(shared.check(Limit::Blocked).is_err() && shared.check(Limit::Half).is_ok());
        assert_eq!(table.first_deadline(), None);
        table.take(shared, first);
        assert_eq!(table.ends_on_closing_len(), 1);
        assert!(shared.check(Limit::Blocked).is_ok());
        assert_eq!(shared.timers.take_due(Instant(2)), Some(Timer::Waiter(G, second)));
        assert!(shared.timers.is_empty());
    }

    #[test]
    fn a_burst_behind_an_old_waiter_leaves_no_memory_behind() {
        let (mut table, shared) = (Table::new(), &mut shared());
        let old = table.admit(shared, G, waiter(Kind::Miss, 1));
        let burst: Vec<_> = (0..3 * KEPT_MAX).map(|_| table.admit(shared, G, waiter(Kind::Read, 2))).collect();
        for key in burst {
            table.take(shared, key);
            assert!(table.deadlines.len() <= 2 * table.len() + KEPT_MAX);
        }
        table.take(shared, old);
        assert_eq!((table.rows.capacity(), table.first_deadline(), shared.count()), (0, None, 0));
    }
}
