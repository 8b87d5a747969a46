//! Reads that wait for a load. They hold up only the reads of their slot that must [keep their order](Rank::InOrder).
//!
//! A read is parked where it would have been answered, so it has passed the check of the read lease. Any later applied state
//! is as good for it, as with a read index.
//!
//! # Bounds
//! They count as waiters. A group parks [`MISSES_MAX`] of them, while it holds fewer keys than that.

use std::collections::{BTreeSet, VecDeque};

use super::{NEEDS_UPGRADE, NOT_LOADED, is_late, load_failed};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, LogTime};
use crate::group::leader::admission::RETRY_AFTER;
use crate::group::leader::applying::ANSWER_BYTES_PER_TURN;
use crate::group::output::{Bottleneck, Ended, Refusal, Token};
use crate::group::{Leading, Level, Request, Shared};
use crate::machine::command::Command;
use crate::machine::watches;
use crate::storage::replica::WatchScan;

const MISSES_MAX: usize = 8192;

/// In the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct Misses {
    reads: VecDeque<Miss>,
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
    /// One of those may be of its connection, and would then see a later state than it.
    InOrder,
}

#[derive(Debug)]
struct Miss {
    token: Token,
    slot: Slot,
    rank: Rank,
    level: Level,
    since: Instant,
    /// Decides which keys have expired.
    time: LogTime,
    command: Vec<u8>,
}

impl Misses {
    pub(super) const fn new() -> Self {
        Self { reads: VecDeque::new(), bytes: 0, slots: BTreeSet::new(), reviewed: None }
    }

    pub(super) fn len(&self) -> usize {
        self.reads.len()
    }

    pub(super) fn has_slot(&self, slot: Slot) -> bool {
        self.slots.contains(&slot)
    }

    pub(super) fn oldest_arrival(&self) -> Option<Instant> {
        self.reads.front().map(|miss| miss.since)
    }

    pub(super) fn wake(&mut self) {
        self.reviewed = None;
    }

    pub(super) fn refuse_all(&mut self, shared: &mut Shared, refusal: Refusal) {
        self.slots.clear();
        while let Some(miss) = self.pop(shared) {
            shared.outputs.reply(miss.token, Ended::Refused(refusal));
        }
    }

    fn push(&mut self, shared: &mut Shared, miss: Miss) {
        self.bytes += miss.command.len();
        shared.waiter_count += 1;
        self.slots.insert(miss.slot);
        self.reads.push_back(miss);
    }

    fn pop(&mut self, shared: &mut Shared) -> Option<Miss> {
        let miss = self.reads.pop_front()?;
        self.bytes -= miss.command.len();
        shared.waiter_count -= 1;
        Some(miss)
    }
}

impl Leading<'_> {
    /// Has a read wait until its keys are known, and its turn has come.
    #[inline(never)]
    pub(in crate::group) fn park_miss(
        &mut self,
        shared: &mut Shared,
        (now, time): (Instant, LogTime),
        (token, level): (Token, Level),
        (read, rank): (&Command<'_>, Rank),
    ) {
        let own = &*self.leader.read_through;
        let is_full = own.misses.len().max(own.loads.len()) >= MISSES_MAX
            || own.misses.bytes > shared.settings.uncommitted_bytes_max()
            || shared.waiter_count >= shared.settings.waiters_max;
        if shared.feature_version < FeatureVersion::V4 {
            return self.answer_error(shared, token, NEEDS_UPGRADE);
        } else if is_full {
            let refusal = Refusal::Overload { what: Bottleneck::Waiters, retry_after: RETRY_AFTER };
            return shared.outputs.reply(token, Ended::Refused(refusal));
        }
        self.request_keys(shared, now, read);
        let mut command = Vec::new();
        read.encode_into(&mut command);
        shared.read_through.miss_count += u64::from(shared.read_through.misses(&self.replica.state, read));
        let slot = slot_of(read.routing_key());
        self.leader.read_through.misses.push(shared, Miss { token, slot, rank, level, since: now, time, command });
    }

    /// Ends the parked reads that need not wait any longer.
    pub(super) fn resume_misses(&mut self, shared: &mut Shared, now: Instant) {
        let (applied, misses) = (self.replica.applied.index, &mut self.leader.read_through.misses);
        if self.leader.is_closing {
            return misses.refuse_all(shared, Refusal::NotLeader { group: self.config.group, leader: shared.me.node });
        } else if misses.reviewed.replace(applied) == Some(applied) {
            return;
        }
        misses.slots.clear();
        for _ in 0..misses.len() {
            let Some(miss) = self.leader.read_through.misses.pop(shared) else { break };
            if !self.try_end_miss(shared, now, &miss) {
                self.leader.read_through.misses.push(shared, miss);
            }
        }
    }

    /// Queues a `WATCH` for its registration, or refuses it. Returns `false` if it is only to be answered.
    fn try_requeue_watch(&mut self, shared: &mut Shared, now: Instant, miss: &Miss, watch: &Command<'_>) -> bool {
        let (&Miss { token, slot, level, .. }, group) = (miss, self.config.group);
        let request = Request { token, group, slot, command: &miss.command, level, after: LogIndex(0) };
        self.try_queue(shared, now, &request, watch, &mut WatchScan::default()).unwrap_or_else(|refusal| {
            shared.outputs.reply(token, Ended::Refused(refusal));
            true
        })
    }

    fn try_end_miss(&mut self, shared: &mut Shared, now: Instant, miss: &Miss) -> bool {
        let read = Command::decode(&miss.command).expect("encoded when it was parked");
        let (mut is_known, mut failure) = (true, None);
        for (key, _) in shared.read_through.needs(&read) {
            if !self.replica.state.knows(key) {
                is_known = false;
                failure = failure.or(self.request_key(shared, now, key, miss.since));
            }
        }
        if is_known && self.leader.may_read(self.replica.commit) {
            if miss.rank == Rank::InOrder && self.leader.read_through.misses.has_slot(miss.slot) {
                return false;
            } else if watches::is_request(&read) && self.try_requeue_watch(shared, now, miss, &read) {
                return true;
            }
            // The next poll answers the others, once the host has taken these answers.
            let has_room = shared.outputs.answer_bytes() <= ANSWER_BYTES_PER_TURN;
            if has_room {
                self.answer_read(shared, (now, miss.time.max(self.replica.time)), miss.token, &read, miss.level);
            }
            return has_room;
        }
        let reason = failure.as_deref().or(is_late(shared, now, miss.since).then_some(NOT_LOADED));
        reason.inspect(|reason| self.answer_error(shared, miss.token, &load_failed(reason))).is_some()
    }
}
