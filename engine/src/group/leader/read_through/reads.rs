//! Reads that wait for a load. They hold up only the reads of their slot that must [keep their order](Rank::InOrder).
//!
//! A read is parked where it would have been answered, so it has passed the check of the read lease. Any later applied state
//! is as good for it, as with a read index.
//!
//! # Bounds
//! The reads themselves are in the table of waiters. A group parks up to [`MISSES_MAX`], while it holds fewer keys than that.

use std::collections::{BTreeSet, VecDeque};

use super::{Facts, NOT_LOADED, ReadThrough, SharedReadThrough, load_failed};
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, LogTime};
use crate::group::output::Refusal;
use crate::group::waiting::{OVERLOADED, WaiterKey};
use crate::machine::command::Command;
use crate::machine::watches;

const MISSES_MAX: usize = 8192;

/// The parked reads, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct Misses {
    reads: VecDeque<(WaiterKey, Miss)>,
    bytes: usize,
    /// Their slots. During a review, only of those that were looked at and stay.
    slots: BTreeSet<Slot>,
    /// The applied index at which they were last looked at, unless something else has happened since.
    reviewed: Option<LogIndex>,
}

/// Whether a read may be answered before earlier ones of its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Rank {
    Free,
    /// An earlier read may be of the same connection, and must not see a later state than this one.
    InOrder,
}

/// What read-through keeps about a parked read.
#[derive(Debug)]
pub(in crate::group) struct Miss {
    slot: Slot,
    rank: Rank,
    since: Instant,
    /// Decides which keys have expired.
    time: LogTime,
    bytes: usize,
}

/// How the wait of a read ends.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::group) enum ReadDecision {
    /// It is answered as of this time.
    Answer(LogTime),
    /// It is a `WATCH`, and returns to the queue. If it needs no place there, it is answered, or without a time parked again.
    Register { or_answer: Option<LogTime> },
    /// It is answered with this error.
    Fail(String),
}

impl Miss {
    pub(in crate::group) fn new(read: &Command<'_>, rank: Rank, since: Instant, time: LogTime) -> Self {
        Self { slot: slot_of(read.routing_key()), rank, since, time, bytes: read.encoded_len() }
    }
}

impl Misses {
    pub(super) const fn new() -> Self {
        Self { reads: VecDeque::new(), bytes: 0, slots: BTreeSet::new(), reviewed: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    pub(super) fn oldest_arrival(&self) -> Option<Instant> {
        self.reads.front().map(|(_, miss)| miss.since)
    }

    pub(super) fn wake(&mut self) {
        self.reviewed = None;
    }

    fn remove(&mut self, position: usize) -> Option<(WaiterKey, Miss)> {
        self.reads.remove(position).inspect(|(_, miss)| self.bytes -= miss.bytes)
    }
}

impl ReadThrough {
    /// Begins the loads of a read, if it may wait. `room` tells whether the table of waiters can take it.
    pub(in crate::group) fn begin_miss(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        read: &Command<'_>,
        room: Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let is_full = self.misses.reads.len().max(self.loads.len()) >= MISSES_MAX
            || self.misses.bytes > facts.settings.uncommitted_bytes_max();
        if is_full {
            return Err(OVERLOADED);
        }
        room?;
        self.request_keys(cpu, facts, read);
        cpu.miss_count += u64::from(cpu.misses(&facts.replica.state, read));
        Ok(())
    }

    /// Adds a new read, or one that stays after its review.
    pub(in crate::group) fn park(&mut self, key: WaiterKey, miss: Miss) {
        self.misses.bytes += miss.bytes;
        self.misses.slots.insert(miss.slot);
        self.misses.reads.push_back((key, miss));
    }

    /// Forgets a read that the table has ended. The next review frees its slot.
    pub(in crate::group) fn forget_miss(&mut self, key: WaiterKey) {
        if let Some(position) = self.misses.reads.iter().position(|(other, _)| *other == key) {
            self.misses.remove(position);
            self.misses.wake();
        }
    }

    /// Returns how many reads to take and review: all or none. A closing leader refuses them instead.
    pub(in crate::group) fn begin_miss_review(&mut self, facts: &Facts<'_>) -> usize {
        let applied = facts.replica.applied.index;
        if facts.is_closing || self.misses.reviewed.replace(applied) == Some(applied) {
            return 0;
        }
        self.misses.slots.clear();
        self.misses.reads.len()
    }

    pub(in crate::group) fn take_miss(&mut self) -> Option<(WaiterKey, Miss)> {
        self.misses.remove(0)
    }

    /// Returns `None` if a read has to be parked again.
    pub(in crate::group) fn review_miss(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        miss: &Miss,
        read: &Command<'_>,
    ) -> Option<ReadDecision> {
        let (mut is_known, mut failure) = (true, None);
        for (key, _) in cpu.needs(read) {
            if !facts.replica.state.knows(key) {
                is_known = false;
                failure = failure.or(self.request_key(cpu, facts, key, miss.since));
            }
        }
        if !is_known || !facts.may_read {
            let reason = failure.as_deref().or(facts.is_late(miss.since).then_some(NOT_LOADED));
            return reason.map(|reason| ReadDecision::Fail(load_failed(reason)));
        } else if miss.rank == Rank::InOrder && self.misses.slots.contains(&miss.slot) {
            return None;
        }
        // Without room, the next poll answers it, once the host has taken the answers of this turn.
        let time = facts.has_answer_room.then(|| miss.time.max(facts.replica.time));
        if watches::is_request(read) {
            Some(ReadDecision::Register { or_answer: time })
        } else {
            time.map(ReadDecision::Answer)
        }
    }

    /// Whether a read of the same slot is parked.
    pub(in crate::group) fn has_miss_beside(&self, read: &Command<'_>) -> bool {
        !self.misses.is_empty() && self.misses.slots.contains(&slot_of(read.routing_key()))
    }
}
