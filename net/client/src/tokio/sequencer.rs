//! Sends and retries the writes of the Tokio client, so that those of one slot take effect in the order of submission.
//!
//! The writes of a slot form a queue, and are pipelined. When one has to be retried, the queue drains: nothing is sent until all
//! attempts in flight have ended and the pause is over. It then starts again from its first write. That alone cannot stop a write
//! that is already in flight behind a refused one, or one that a stalled node passes on late. So each attempt has a
//! [position](quorate_engine::machine::order), which the cluster checks.
//!
//! The sequencer has no I/O and reads no clock.
//!
//! # Invariants
//! - S1. A write is sent only while all earlier ones in its queue are in flight, and its position names the last of them.
//! - S2. The writes in flight of a queue all have a position, or none has.
//! - S3. A write without a position that has had no effect is not sent again after a later one may have had its effect.
//!
//! # Bounds
//! At most `window` attempts are in flight. A write stays no longer than its timeout. Writes whose callers have left are
//! discarded whenever the number of writes has doubled.

use std::collections::{BTreeMap, BTreeSet};

use quorate_engine::ids::Slot;
use quorate_engine::time::Instant;

use super::ids::RequestIds;
use super::tickets::TicketMap;
use super::write::{Ended, Step, Submit, Write};
use crate::blocking::{RequestError, refused};
use crate::{RefusedBy, Ticket};

/// The caller of a write, which receives its outcome.
pub(super) trait Caller {
    fn is_waiting(&self) -> bool;

    fn finish(self, ended: Ended);
}

/// The writes of one client that have not ended.
#[derive(Debug)]
pub(super) struct Sequencer<C> {
    ids: RequestIds,
    window: usize,
    /// The number of the last write.
    count: u64,
    len: usize,
    /// The length at which the writes whose callers have left are next discarded.
    purge_len: usize,
    queues: BTreeMap<QueueId, Queue<C>>,
    /// The queues that may have a write to send, by the number of that write.
    ready: BTreeSet<(u64, QueueId)>,
    /// The deadlines of writes, and under the number 0 the ends of pauses.
    timers: BTreeSet<(Instant, QueueId, u64)>,
    attempts: TicketMap<Attempt>,
}

/// A slot, and 0. A blocking write may wait for a later one, so it has its own queue, under its number.
type QueueId = (Slot, u64);

#[derive(Debug)]
struct Queue<C> {
    entries: BTreeMap<u64, Entry<C>>,
    /// The number of the last write that was sent since the queue last drained.
    cursor: u64,
    sent_count: usize,
    /// Halves with each drain and grows with each success, so that an overloaded group does not get the whole queue each time.
    sent_count_max: usize,
    /// Whether the writes in flight have positions (S2).
    has_positions: bool,
    is_reading_clock: bool,
    /// While it drains, when its pause ends.
    resume_at: Option<Instant>,
    /// The highest number of a write that has ended, and may have taken effect.
    latest: u64,
}

#[derive(Debug)]
struct Entry<C> {
    write: Box<Write>,
    caller: C,
    is_sent: bool,
    /// Whether it is sent even if its caller has left, because it found room in the window and has not been tried yet.
    is_owed: bool,
}

#[derive(Debug)]
struct Attempt {
    queue: QueueId,
    number: u64,
    /// When it was sent, if it only reads the clock.
    clock_read_at: Option<Instant>,
}

impl<C: Caller> Sequencer<C> {
    pub(super) fn new(ids: RequestIds, window: usize) -> Self {
        let (queues, ready, timers, attempts) = Default::default();
        Self { ids, window, count: 0, len: 0, purge_len: 2 * window, queues, ready, timers, attempts }
    }

    /// Queues a write behind the others of its slot.
    pub(super) fn push(&mut self, now: Instant, write: Box<Write>, caller: C) {
        self.count += 1;
        self.len += 1;
        let id = (write.slot(), if write.blocks() { self.count } else { 0 });
        self.timers.insert((write.deadline(), id, self.count));
        let entry = Entry { write, caller, is_sent: false, is_owed: self.len <= self.window };
        self.queues.entry(id).or_insert_with(Queue::new).entries.insert(self.count, entry);
        self.review(now, id);
        if self.len > self.purge_len {
            self.purge(now);
        }
        self.purge_len = self.purge_len.min(2 * self.len.max(self.window));
    }

    /// Ends the writes that would not be sent anyway, because their callers have left.
    fn purge(&mut self, now: Instant) {
        let mut abandoned = Vec::new();
        for (id, queue) in &mut self.queues {
            let entries = queue.entries.iter_mut().filter(|(_, entry)| !entry.is_sent && entry.is_abandoned());
            abandoned.extend(entries.map(|(number, entry)| (*id, *number, entry.write.give_up())));
        }
        for (id, number, error) in abandoned {
            self.finish(id, number, Err(error));
            self.review(now, id);
        }
        self.ready.retain(|(number, id)| self.queues.get(id).is_some_and(|queue| queue.entries.contains_key(number)));
        self.purge_len = 2 * self.len.max(self.window);
    }

    /// Ends the writes whose time is over, and sends those whose turn has come.
    pub(super) fn advance(&mut self, now: Instant, submit: Submit<'_>) {
        while let Some((_, id, number)) = self.timers.first().copied().filter(|(at, ..)| *at <= now) {
            self.timers.pop_first();
            // An attempt in flight ends by the same deadline.
            let entry = self.queues.get_mut(&id).and_then(|queue| queue.entries.get_mut(&number));
            if let Some(error) = entry.filter(|entry| !entry.is_sent).map(|entry| entry.write.give_up()) {
                self.finish(id, number, Err(error));
            }
            self.review(now, id);
        }
        while self.attempts.len() < self.window
            && let Some((_, id)) = self.ready.pop_first()
        {
            if self.try_send(now, id, submit).is_some() {
                self.review(now, id);
            }
        }
    }

    /// Takes the outcome of an attempt.
    pub(super) fn complete(&mut self, now: Instant, ticket: Ticket, ended: Ended) {
        let Some(Attempt { queue: id, number, clock_read_at }) = self.attempts.remove(&ticket) else { return };
        let queue = self.queues.get_mut(&id).expect("a queue lasts as long as its writes");
        let entry = queue.entries.get_mut(&number).expect("a write lasts as long as its attempt");
        entry.is_sent = false;
        queue.sent_count -= 1;
        queue.is_reading_clock &= clock_read_at.is_none();
        let step = match clock_read_at {
            Some(at) => entry.write.on_clock(now, &mut self.ids, at, ended),
            None => Some(entry.write.on_reply(now, &mut self.ids, ended)),
        };
        match step {
            // Its timer has passed while it was in flight.
            None if now >= entry.write.deadline() => {
                let error = entry.write.give_up();
                self.finish(id, number, Err(error));
            }
            None => {}
            Some(Step::End(ended)) => self.finish(id, number, ended),
            Some(Step::Retry(pause)) => {
                entry.is_owed = false;
                self.timers.insert((queue.drain(now.saturating_add(pause)), id, 0));
            }
        }
        self.review(now, id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns when [`Sequencer::advance`] has something to do, unless an attempt ends before.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.timers.first().map(|(at, ..)| *at)
    }

    /// Sends or ends the next write of a queue. Returns `None` if the queue has to wait.
    fn try_send(&mut self, now: Instant, id: QueueId, submit: Submit<'_>) -> Option<()> {
        let queue = self.queues.get_mut(&id)?;
        let number = queue.next(now)?;
        let mut earlier = queue.entries.range_mut(..=number);
        let (_, entry) = earlier.next_back()?;
        let after = earlier.next_back().map_or(0, |(number, _)| *number);
        let has_position = entry.write.has_position(now, &self.ids);
        let clock_read_at = entry.write.lacks_clock(now, &self.ids).then_some(now);
        let sent = if entry.is_abandoned() {
            Err(entry.write.give_up())
        } else if clock_read_at.is_some() {
            entry.write.read_clock(now, submit).map_err(RequestError::from)
        } else if queue.sent_count > 0 && has_position != queue.has_positions {
            return None;
        } else if !has_position && number < queue.latest && !entry.write.is_in_doubt() {
            Err(refused(RefusedBy::OVERTAKEN))
        } else {
            (queue.cursor, queue.has_positions) = (number, has_position);
            entry.write.send(now, &mut self.ids, [after, number], submit).map_err(RequestError::from)
        };
        match sent {
            Ok(ticket) => {
                (entry.is_sent, queue.is_reading_clock) = (true, clock_read_at.is_some());
                queue.sent_count += 1;
                self.attempts.insert(ticket, Attempt { queue: id, number, clock_read_at });
            }
            Err(error) => self.finish(id, number, Err(error)),
        }
        Some(())
    }

    fn finish(&mut self, id: QueueId, number: u64, ended: Ended) {
        let queue = self.queues.get_mut(&id).expect("a queue lasts as long as its writes");
        let entry = queue.entries.remove(&number).expect("a write ends once");
        self.len -= 1;
        self.timers.remove(&(entry.write.deadline(), id, number));
        if !matches!(ended, Err(RequestError::Refused { .. } | RequestError::Submit(_))) {
            queue.latest = queue.latest.max(number);
            queue.sent_count_max = queue.sent_count_max.saturating_add(1);
        }
        entry.caller.finish(ended);
    }

    /// Drops a queue that is empty, or notes that it has a write to send.
    fn review(&mut self, now: Instant, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        if queue.entries.is_empty() {
            self.queues.remove(&id);
        } else if let Some(number) = queue.next(now) {
            self.ready.insert((number, id));
        }
    }
}

impl<C: Caller> Entry<C> {
    fn is_abandoned(&self) -> bool {
        !self.is_owed && !self.caller.is_waiting()
    }
}

impl<C> Queue<C> {
    fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            cursor: 0,
            sent_count: 0,
            sent_count_max: usize::MAX,
            has_positions: false,
            is_reading_clock: false,
            resume_at: None,
            latest: 0,
        }
    }

    /// Returns the number of the write that may be sent now. Starts again from the first if the queue has drained.
    fn next(&mut self, now: Instant) -> Option<u64> {
        if self.resume_at.take_if(|at| *at <= now && self.sent_count == 0).is_some() {
            self.cursor = 0;
        }
        let is_open = self.resume_at.is_none() && !self.is_reading_clock && self.sent_count < self.sent_count_max;
        // While the window has room, at most the last write is unsent, and the ends of the map need no search.
        let mut unsent = self.entries.keys().rev().take_while(|number| is_open && **number > self.cursor);
        let last = *unsent.next()?;
        if unsent.next().is_none() {
            return Some(last);
        }
        self.entries.range(self.cursor + 1..).next().map(|(number, _)| *number)
    }

    /// Stops sending, at least `until` this time. Returns when the pause ends.
    fn drain(&mut self, until: Instant) -> Instant {
        if self.resume_at.is_none() {
            self.sent_count_max = self.sent_count / 2 + 1;
        }
        let until = self.resume_at.map_or(until, |at| at.max(until));
        self.resume_at = Some(until);
        until
    }
}

#[cfg(test)]
mod tests;
