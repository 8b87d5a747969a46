//! Pipelined reads, and reads of a busy group. They wait in their connection's queue for a read index and are then answered, in order, from this
//! node's replica. So a whole pipeline costs one small exchange with each leader, its keys are prefetched together, and
//! no answer is made before the client has room for it. A read that the replica cannot answer takes the ordinary route.
//!
//! # Bounds
//! The host limits a connection's requests. A read waits at most [`READ_INDEX_TIMEOUT`] for its leader.

use core::time::Duration;
use std::collections::VecDeque;

use super::read_index::{ReadIndexes, Round, Status};
use super::task::EVERYTHING;
use super::{ReadRound, Router, Task};
use crate::base::ids::{EntryId, GroupId, NodeId, Slot};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::machine::command::Command;
use crate::util::command_buffer::CommandBuffer;
use crate::util::id_map::IdMap;

const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(100);
/// A farther leader gets the read itself. That takes no longer than a query, which it declines if it has no lease.
const QUERY_ROUND_TRIP_MAX: Duration = Duration::from_millis(25);
/// A longer command is not queued.
const COMMAND_BYTES_MAX: usize = 1024;
/// A connection keeps this much of its buffer between pipelines.
const KEPT_BYTES_MAX: usize = 16 << 10;
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// A longer queue is taken to hold every slot.
const SEARCHED_MAX: usize = 256;
const PREFETCH_LEN: usize = 32;

/// The queued reads of one connection.
#[derive(Debug)]
pub struct ReadQueue<O> {
    reads: VecDeque<Queued<O>>,
    /// A request for several slots has one read for each.
    requests_len: usize,
    /// Their commands, from `start` on.
    commands: CommandBuffer<KEPT_BYTES_MAX>,
    start: usize,
    /// How many reads at the front have been prefetched.
    prefetched: usize,
    /// The round before which this connection last forwarded a read. Order matters only within a connection.
    forwarded: Round,
    /// Allocated when a read is first routed that may wait for a database.
    missed: Option<Box<Missed>>,
}

/// What follows from the routed reads that may wait for a database. No later read of their slots may be answered before them.
#[derive(Debug, Default)]
struct Missed {
    /// The sequence number of the last, or of the last queued read that may have to follow one.
    last: u64,
    /// By slot: the last request that was queued when one was routed.
    behind: IdMap<Slot, u64>,
}

#[derive(Clone, Copy, Debug)]
struct Queued<O> {
    origin: O,
    sequence: u64,
    group: GroupId,
    slot: Slot,
    len: usize,
    /// `None` if no other node was asked.
    round: Option<Round>,
    deadline: Instant,
}

/// What becomes of the first read of a queue.
#[derive(Debug)]
pub enum Read<'a, O> {
    /// It is answered, from the state after this entry.
    Answered(O, GroupId, EntryId),
    /// The host must route it like any other request.
    Route(O, Task<'a>),
}

impl<O> Default for ReadQueue<O> {
    fn default() -> Self {
        Self {
            reads: VecDeque::new(),
            requests_len: 0,
            commands: CommandBuffer::new(),
            start: 0,
            prefetched: 0,
            forwarded: 0,
            missed: None,
        }
    }
}

impl<O> ReadQueue<O> {
    /// Frees its buffers if it is empty.
    pub fn release_buffers(&mut self) {
        if self.reads.is_empty() {
            (self.reads, self.commands, self.start) = (VecDeque::new(), CommandBuffer::new(), 0);
        }
    }

    /// Whether a command is short enough to be queued.
    #[inline]
    pub(crate) fn takes(command: &[u8]) -> bool {
        command.len() <= COMMAND_BYTES_MAX
    }

    #[inline]
    pub(crate) fn has_room(&self) -> bool {
        self.commands.end() - self.start < QUEUED_BYTES_MAX
    }

    /// Whether a read of one of these slots may be queued; `None` for any.
    #[inline]
    pub(crate) fn may_hold(&self, slots: Option<impl Iterator<Item = Slot>>) -> bool {
        let has = |slot| self.reads.len() > SEARCHED_MAX || self.reads.iter().any(|read| read.slot == slot);
        !self.is_empty() && slots.is_none_or(|mut slots| slots.any(has))
    }

    /// Returns the sequence number of the last read that may wait for a database, or behind one that does.
    #[inline]
    pub(crate) fn last_missed(&self) -> Option<u64> {
        self.missed.as_ref().map(|missed| missed.last)
    }

    /// Returns how many requests wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.requests_len
    }

    /// Returns the sequence number of the first.
    #[inline]
    #[must_use]
    pub fn first(&self) -> Option<u64> {
        self.reads.front().map(|read| read.sequence)
    }

    /// Whether the first request has several parts left.
    #[inline]
    #[must_use]
    pub fn starts_with_parts(&self) -> bool {
        self.reads.get(1).is_some_and(|second| Some(second.sequence) == self.first())
    }

    /// Whether none waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Loads the keys of the first read, and of those behind it that need not wait for a leader.
    fn prefetch(&mut self, engine: &Engine, indexes: &ReadIndexes) {
        let mut rest = self.commands.get(self.start..self.commands.end());
        let is_ready = |read: &&Queued<O>| {
            read.round.is_none_or(|round| !matches!(indexes.status(read.group, round, self.forwarded), Status::Pending))
        };
        let ready_len = self.reads.iter().take(PREFETCH_LEN).skip(1).take_while(is_ready).count();
        let batch = self.reads.iter().take(1 + ready_len);
        self.prefetched = batch.len();
        engine.prefetch_keys(
            batch.filter_map(|read| Some((read.group, read.slot, Command::key_in(rest.split_off(..read.len)?)?))),
        );
    }
}

impl<O: Copy> Router<O> {
    /// Whether even a lone read should be queued: this node follows `group`, and is waiting for its leader already. The reads of
    /// many connections then share one query, which spreads those of a hot key over the members.
    #[inline]
    #[must_use]
    pub fn shares_reads(&self, group: GroupId) -> bool {
        (self.read_indexes.is_wanted(group) || !self.requests.lanes().is_idle(group)) && self.table.is_member(group)
    }

    /// Queues a read of the request with this sequence number. `is_home`: its group lives on this CPU.
    #[inline]
    pub fn queue_read<Q>(
        &mut self,
        now: Instant,
        queue: &mut ReadQueue<Q>,
        (origin, sequence): (Q, u64),
        (slot, bytes): (Slot, &[u8]),
        is_home: bool,
    ) {
        // A read index vouches only for reads that began before it was given.
        self.begin_reads();
        let group = self.table.group_of(slot);
        if queue.is_empty() {
            queue.missed.iter_mut().for_each(|missed| missed.behind.clear());
        }
        let is_asked = |node: NodeId| node != self.node && self.distances.round_trip(node) <= QUERY_ROUND_TRIP_MAX;
        let follows = self.table.is_member(group) && self.table.leader(group).is_some_and(is_asked);
        let round = (follows && is_home).then(|| self.read_indexes.want(group));
        let deadline = now.saturating_add(READ_INDEX_TIMEOUT);
        queue.commands.push(queue.start, bytes);
        queue.requests_len += usize::from(queue.reads.back().is_none_or(|last| last.sequence != sequence));
        queue.reads.push_back(Queued { origin, sequence, group, slot, len: bytes.len(), round, deadline });
    }

    /// Begins a pass over queued reads, in which the time stands still and the engine gets no other input.
    #[inline]
    pub(crate) fn begin_reads(&mut self) {
        self.read_indexes.begin_pass();
    }

    /// Takes the first read of a queue, unless it has to wait. An answer is appended to `answer`. `may_route`:
    /// the session's read window has room.
    #[inline]
    pub fn next_read<'a, Q: Copy>(
        &mut self,
        (engine, now): (&mut Engine, Instant),
        queue: &'a mut ReadQueue<Q>,
        may_route: bool,
        answer: &mut Vec<u8>,
    ) -> Option<Read<'a, Q>> {
        let Queued { origin, sequence, group, slot, len, round, deadline } = *queue.reads.front()?;
        let is_behind_miss =
            queue.missed.as_ref().and_then(|missed| missed.behind.get(&slot)).is_some_and(|last| sequence <= *last);
        let index = match round.map(|round| self.read_indexes.status(group, round, queue.forwarded)) {
            _ if is_behind_miss || self.is_held_up(group) => None,
            None => self.read_indexes.own(engine, now, group),
            Some(Status::Granted(index)) => Some(index),
            Some(Status::Pending) if now < deadline => return None,
            Some(Status::Pending | Status::Denied) => None,
        };
        if queue.prefetched == 0 {
            queue.prefetch(engine, &self.read_indexes);
        }
        let task = Task::new(group, slot, queue.commands.get(queue.start..queue.start + len));
        let observed = index.and_then(|index| engine.read_at((group, index), (slot, &task.command), answer));
        if observed.is_none() {
            // The group may have stopped, and a routed read is an input that later reads must not overtake.
            self.begin_reads();
        }
        let read = match observed {
            Some(id) => {
                engine.record_read(group, task.bytes);
                Read::Answered(origin, group, id)
            }
            None if may_route => {
                queue.forwarded = self.read_indexes.record_forwarded(self.table.group_of(slot));
                if is_behind_miss || engine.may_miss(&task.command) {
                    let missed = queue.missed.get_or_insert_default();
                    missed.last = queue.reads.back().map_or(sequence, |last| last.sequence);
                    missed.behind.insert(slot, missed.last);
                }
                Read::Route(origin, Task { after: if is_behind_miss { EVERYTHING } else { task.after }, ..task })
            }
            None => return None,
        };
        queue.reads.pop_front();
        queue.requests_len -= usize::from(queue.reads.front().is_none_or(|next| next.sequence != sequence));
        (queue.start, queue.prefetched) = (queue.start + len, queue.prefetched - 1);
        Some(read)
    }

    /// Sends the read index queries of this turn, over the links that `link_to` names for a group's leader. Returns whether
    /// some reads need wait no longer, because there is no link.
    pub fn send_queries<L: Copy + Eq>(
        &mut self,
        link_to: impl Fn(NodeId, GroupId) -> Option<L>,
        send: impl FnMut(L, &Command<'_>),
    ) -> bool {
        let link_of = |group| link_to(self.table.leader(group)?, group);
        self.read_indexes.has_wanted() && self.read_indexes.send(link_of, send)
    }

    /// Returns the reply to another router's query.
    pub(crate) fn answer_query(&mut self, engine: &mut Engine, now: Instant, query: ReadRound<'_>) -> Command<'_> {
        self.read_indexes.answer(engine, now, query.number, query.elements)
    }

    pub(crate) fn record_reply(&mut self, reply: ReadRound<'_>) {
        self.read_indexes.record_reply(reply.number, reply.elements);
    }
}
