//! The blocking reads of the feed on one CPU, shared by the requests that have the same options and position.
//!
//! A shared read outlives its requests and stays subscribed to changes, so it asks only the groups that have changed. A request joins
//! it by the text of a cursor that it has issued, without decoding that. A request with any other cursor begins a new read, which
//! merges with an older one once both have delivered the same events.
//!
//! The host checks permissions before it adds a request, and reports every change while there are reads.
//!
//! # Invariants
//! - S1. A request that must get every acknowledged write is never shared.
//! - S2. A request times out only after all groups have answered queries that were sent after its arrival.
//! - S3. A reply claims to have caught up only if it covers the changes that were reported before its request arrived.
//!
//! # Time and units
//! The host's monotonic clock.
//!
//! # Bounds
//! A read is kept without requests only while there are at most [`IDLE_MAX`] more reads than requests. Each change costs a pass over
//! the reads.

mod history;
mod spans;
mod tail;
#[cfg(test)]
mod tests;

use core::ops::RangeInclusive;
use std::collections::{BTreeMap, BTreeSet};

use super::page::Page;
use super::read::{Options, Read};
use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::shard::Changed;
use crate::shard::router::RoutingTable;
pub use history::Delivery;
use tail::Tail;
pub use tail::{RESCAN_EVERY, Work};

/// Small, because a reader that never returns with its cursor leaves a read behind with each request.
const IDLE_MAX: usize = 16;
/// How many of the oldest reads with its options a read tries to merge with.
const CANDIDATES_MAX: usize = 4;

/// The shared reads, by their numbers. `K` names a request.
#[derive(Debug)]
pub struct SharedReads<K> {
    tails: BTreeMap<u64, Box<Tail<K>>>,
    by_options: BTreeMap<Options, BTreeSet<u64>>,
    /// The read and the deadline of each request.
    requests: BTreeMap<K, (u64, Instant)>,
    due: BTreeSet<u64>,
    timers: BTreeSet<(Instant, u64)>,
    last_number: u64,
}

impl<K> Default for SharedReads<K> {
    fn default() -> Self {
        let (tails, by_options, requests, due, timers) = Default::default();
        Self { tails, by_options, requests, due, timers, last_number: 0 }
    }
}

impl<K: Copy + Ord> SharedReads<K> {
    /// Adds a request, with its deadline, to the read that has issued `cursor`. Returns `false` if there is none.
    pub fn join(&mut self, now: Instant, cursor: &[u8], options: &Options, (key, until): (K, Instant)) -> bool {
        for number in self.by_options.get(options).into_iter().flatten() {
            if self.tails.get_mut(number).is_some_and(|tail| tail.join(now, cursor, (key, until))) {
                self.requests.insert(key, (*number, until));
                self.due.insert(*number);
                return true;
            }
        }
        false
    }

    /// Adds a request with a new read.
    ///
    /// # Panics
    /// Unless that [is shareable](Read::is_shareable) (S1).
    pub fn add(&mut self, now: Instant, read: Read, (key, until): (K, Instant)) {
        assert!(read.is_shareable(), "S1");
        let start = read.cursor().is_fixed().then(|| read.cursor().to_string());
        if start.as_ref().is_some_and(|text| self.join(now, text.as_bytes(), read.options(), (key, until))) {
            return;
        }
        self.last_number += 1;
        let number = self.last_number;
        self.by_options.entry(read.options().clone()).or_default().insert(number);
        let tail = Box::new(Tail::new(read, start, (key, until)));
        self.timers.insert((tail.wake_at(), number));
        self.tails.insert(number, tail);
        self.requests.insert(key, (number, until));
        self.due.insert(number);
    }

    /// Records the answer to a query of a read, or the error that came instead.
    pub fn record(&mut self, now: Instant, number: u64, group: GroupId, page: Result<Page, String>) {
        if self.tails.get_mut(&number).is_some_and(|tail| tail.record(now, group, page)) {
            self.due.insert(number);
        }
    }

    /// Notes that a key has changed, or any of its group.
    pub fn record_change(&mut self, changed: &Changed<'_>) {
        for (number, tail) in &mut self.tails {
            if tail.record_change(changed) {
                self.due.insert(*number);
            }
        }
    }

    /// Has these requests stop waiting for changes.
    pub fn unblock(&mut self, keys: RangeInclusive<K>) {
        for (key, (number, until)) in self.requests.range_mut(keys) {
            self.tails.get_mut(number).expect("a request has a read").expire((*key, *until));
            *until = Instant(0);
            self.due.insert(*number);
        }
    }

    /// Drops these requests without a reply.
    pub fn forget(&mut self, keys: &RangeInclusive<K>) {
        while let Some((&key, &(number, until))) = self.requests.range(keys.clone()).next() {
            self.requests.remove(&key);
            self.tails.get_mut(&number).expect("a request has a read").forget((key, until));
            self.due.insert(number);
        }
    }

    /// Takes the numbers of the reads that must step.
    pub fn take_due(&mut self, now: Instant) -> BTreeSet<u64> {
        self.due.extend(self.timers.range(..=(now, u64::MAX)).map(|(_, number)| *number));
        core::mem::take(&mut self.due)
    }

    /// Decides what a read does next.
    pub fn step(&mut self, now: Instant, table: &RoutingTable, number: u64) -> Work<K> {
        let mut work = Work { queries: Vec::new(), replies: Vec::new() };
        let is_crowded = self.tails.len() > self.requests.len() + IDLE_MAX;
        let Some(tail) = self.tails.get_mut(&number) else { return work };
        let (was_resting, timer) = (tail.is_resting(), tail.wake_at());
        let continues = tail.step(now, table, &mut work) && (tail.has_requests() || !is_crowded);
        if tail.wake_at() != timer {
            self.timers.remove(&(timer, number));
            self.timers.insert((tail.wake_at(), number));
        }
        for key in work.replies.iter().flat_map(|(_, keys)| keys) {
            self.requests.remove(key);
        }
        if !continues {
            self.remove(number);
        } else if !work.queries.is_empty() {
            // The next step sets the timer for a replica that does not answer.
            self.due.insert(number);
        } else if tail.is_resting() && !was_resting {
            self.merge(number);
        }
        work
    }

    /// Counts these requests.
    #[must_use]
    pub fn count(&self, keys: RangeInclusive<K>) -> usize {
        self.requests.range(keys).count()
    }

    /// Whether there is no read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tails.is_empty()
    }

    /// Whether a read must step now.
    #[must_use]
    pub fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns when a read must step next.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Merges a read with another at the same position, if there is one. The older one continues.
    fn merge(&mut self, number: u64) {
        let others = self.by_options[self.tails[&number].options()].iter().filter(|other| **other != number);
        let mut pairs = others.take(CANDIDATES_MAX).map(|other| (number.min(*other), number.max(*other)));
        let Some((older, newer)) = pairs.find(|(older, newer)| self.tails[older].can_absorb(&self.tails[newer])) else {
            return;
        };
        let absorbed = self.remove(newer);
        self.requests.extend(absorbed.blocked().map(|(key, until)| (key, (older, until))));
        self.tails.get_mut(&older).expect("it was just compared").absorb(&absorbed);
        self.due.insert(older);
    }

    fn remove(&mut self, number: u64) -> Box<Tail<K>> {
        let tail = self.tails.remove(&number).expect("the caller has found it");
        self.timers.remove(&(tail.wake_at(), number));
        let numbers = self.by_options.get_mut(tail.options()).expect("every read is listed");
        numbers.remove(&number);
        if numbers.is_empty() {
            self.by_options.remove(tail.options());
        }
        tail
    }
}
