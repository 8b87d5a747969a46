//! Decides whether a connection's next request waits for those in flight, joins its read queue or is submitted.
//!
//! Requests conflict if they share a slot and one of them writes. A write waits for conflicting reads. A read follows
//! conflicting writes to the leader. Requests that do not conflict run concurrently. A read between writes may be
//! [logged](super::logged_reads), and then no write of its slot waits for it.

mod misses;

use super::pending::Requester;
use super::router::{Effect, Floor, Read, ReadQueue, Session, Task};
use super::{Host, Position, Shard};
use crate::base::ids::Slot;
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::Level;
use crate::machine::command::{Command, Op};
use crate::machine::extension::transaction;

/// A request with more parts is taken to conflict with every other.
const PARTS_MAX: usize = 256;
/// A longer read is not logged.
const LOGGED_BYTES_MAX: usize = 1024;

/// The next request of a connection, and the state of that connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrival {
    /// Its sequence number.
    pub sequence: u64,
    /// That of the oldest request without a reply.
    pub oldest: u64,
    /// The length of all its parts.
    pub len_bytes: usize,
    /// Whether it goes to every group.
    pub is_fan_out: bool,
    /// Whether more requests have arrived behind it.
    pub is_pipelined: bool,
    /// Whether it must not use the read queue.
    pub is_direct: bool,
    /// Whether the connection reads from this node (`READONLY`).
    pub reads_here: bool,
    /// Whether it watches keys. A replica may be behind the watched position.
    pub has_watches: bool,
    /// Whether many bytes of replies wait for earlier ones.
    pub is_backlogged: bool,
    /// Whether a read may start with [`Order::Log`].
    pub may_log: bool,
}

/// How a request starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// With [`Shard::queue_read`].
    Queue,
    /// With [`Shard::submit`].
    Submit(Floor),
    /// With [`Shard::submit_logged`]. For its session it is still a read.
    Log,
}

/// The answers to consecutive parts of one request.
#[derive(Clone, Copy, Debug)]
pub struct Joined<'a, O> {
    /// That of the first part.
    pub origin: O,
    /// How many parts.
    pub count: usize,
    /// Their answers, one behind the other.
    pub answers: &'a [u8],
    /// The length of the last answer.
    pub last_bytes: usize,
    /// What the last part has observed.
    pub position: Position,
}

impl<O: Copy> Shard<O> {
    /// Returns how a request starts, or `None` if it must wait; then nothing has changed. `parts` are its slots and commands,
    /// which are all of the kind of the `first`.
    #[inline]
    pub fn order<'a>(
        &self,
        (session, queue): (&mut Session, &ReadQueue<O>),
        arrival: &Arrival,
        first: &Task<'_>,
        parts: impl ExactSizeIterator<Item = (Slot, &'a [u8])> + Clone,
    ) -> Option<Order> {
        let (effect, op) = (first.effect(), first.command.op);
        let reads_keys = effect == Effect::None && first.command.reads_keys();
        // Other reads may block or look beyond their slot.
        let is_plain =
            if effect == Effect::Write { !first.is_group_wide() } else { reads_keys || op == Op::TimeToLive };
        let is_narrow = is_plain && !arrival.is_fan_out && parts.len() <= PARTS_MAX;
        let slots = is_narrow.then(|| parts.clone().map(|(slot, _)| slot));
        let may_meet_miss = effect == Effect::None && self.engine.has_read_through();
        if may_meet_miss && misses::must_wait((&mut *session, queue), arrival.oldest, &first.command, slots.clone()) {
            return None;
        }
        let conflicts = session.conflicts(arrival.oldest, effect, slots.clone());
        let order = if effect == Effect::Write {
            let must_wait = conflicts && !planted::is(planted::router::WRITE_OVERTAKES_READ);
            (!must_wait && session.has_write_window(arrival.len_bytes)).then_some(Order::Submit(Floor::None))?
        } else if conflicts && self.rules.defers_writes() {
            return None;
        } else {
            let has_earlier = arrival.oldest < arrival.sequence || arrival.has_watches;
            let (has_coherent, has_local) = self.rules.classify_reads(parts.clone().map(|(_, command)| command));
            let follows_write = conflicts || session.follows_waiting_read(arrival.oldest, slots.clone());
            let floor = session.floor(follows_write, arrival.reads_here || has_local, has_earlier);
            // A lone read of a quiet group goes to the leader, which takes no longer.
            let is_batched =
                arrival.is_pipelined || has_earlier || parts.len() > 1 || self.pending.router.shares_reads(first.group);
            let fits = reads_keys && parts.clone().all(|(_, command)| ReadQueue::<O>::takes(command));
            let is_ordinary =
                (first.level, floor) == (Level::Commit, Floor::None) && !has_coherent && !arrival.is_direct;
            if is_narrow && is_batched && fits && is_ordinary {
                queue.has_room().then_some(Order::Queue)?
            } else {
                let is_throttled = reads_keys && (arrival.is_backlogged || !session.has_read_window(queue.len()));
                let order = (!is_throttled && !queue.may_hold(slots.clone())).then_some(Order::Submit(floor))?;
                let is_apt = conflicts && is_narrow && parts.len() == 1 && !has_coherent;
                if is_apt && self.may_log(arrival, first) && session.try_log_read(arrival.sequence, first.slot) {
                    return Some(if planted::is(planted::router::READ_NOT_LOGGED) { order } else { Order::Log });
                }
                order
            }
        };
        if order == Order::Submit(Floor::InFlight) {
            session.record_waiting_read(arrival.sequence);
        }
        session.claim(arrival.sequence, effect, slots);
        if may_meet_miss {
            let is_submitted = order != Order::Queue;
            misses::record_read(&self.engine, session, (arrival.sequence, is_submitted), parts.map(|(_, read)| read));
        }
        Some(order)
    }

    /// Whether a read may be logged, and may have a write behind it.
    #[inline]
    fn may_log(&self, arrival: &Arrival, read: &Task<'_>) -> bool {
        arrival.may_log
            && arrival.is_pipelined
            && !arrival.reads_here
            && read.level == Level::Commit
            && read.bytes.len() <= LOGGED_BYTES_MAX
            && transaction::can_log(&read.command)
            // While it waited for its load, it would hold up the writes of its group.
            && !self.engine.may_miss(&read.command)
    }

    /// Queues one part of the request with this sequence number. `is_home`: its group lives on this CPU.
    #[inline]
    pub fn queue_read(
        &mut self,
        now: Instant,
        queue: &mut ReadQueue<O>,
        request: (O, u64),
        part: (Slot, &[u8]),
        is_home: bool,
    ) {
        if let Some(eviction) = &mut self.eviction
            && let Ok(command) = Command::decode(part.1)
        {
            eviction.record(now, self.pending.router.table().group_of(part.0), &command);
        }
        self.pending.router.queue_read(now, queue, request, part, is_home);
    }

    /// Begins a pass of calls to [`Shard::answer_read`] and its like, for any queues, with no other call between them. The lease
    /// of a group is then checked once.
    #[inline]
    pub fn begin_reads(&mut self) {
        self.pending.router.begin_reads();
    }

    /// Answers or submits the first read of a queue, unless it has to wait. Returns the length of the answer, or 0.
    /// `may_submit`: the session's read window has room.
    #[inline]
    pub fn answer_read(
        &mut self,
        host: &mut impl Host<O>,
        queue: &mut ReadQueue<O>,
        may_submit: bool,
    ) -> Option<usize> {
        self.scratch.clear();
        match self.next_read(&*host, queue, may_submit)? {
            Read::Answered(origin, group, id) => {
                self.pending.finish_read(host, Requester::Host(origin), (group, id), &self.scratch);
                Some(self.scratch.len())
            }
            Read::Route(origin, task) => {
                self.submit_recorded(host, origin, &task);
                Some(0)
            }
        }
    }

    /// Answers the parts of a queue's first request, until one has to wait or be submitted, or the answers exceed `bytes_max`.
    /// The host delivers them at once, which costs less than a response for each.
    #[inline]
    pub fn answer_parts(
        &mut self,
        host: &impl Host<O>,
        queue: &mut ReadQueue<O>,
        bytes_max: usize,
    ) -> Option<Joined<'_, O>> {
        let sequence = queue.first();
        let (mut first, mut last, mut count) = (None, None, 0);
        self.scratch.clear();
        while queue.first() == sequence && self.scratch.len() <= bytes_max {
            let start = self.scratch.len();
            let Some(Read::Answered(origin, group, id)) = self.next_read(host, queue, false) else { break };
            first.get_or_insert(origin);
            (last, count) = (Some((group, id, start)), count + 1);
        }
        let (origin, (group, id, start)) = first.zip(last)?;
        let position = Position::new(self.pending.router.table(), group, id);
        Some(Joined { origin, count, answers: &self.scratch, last_bytes: self.scratch.len() - start, position })
    }

    /// Takes the first read of a queue, unless it has to wait. An answer is appended to the scratch buffer, and counts as ingress.
    #[inline]
    fn next_read<'a>(
        &mut self,
        host: &impl Host<O>,
        queue: &'a mut ReadQueue<O>,
        may_submit: bool,
    ) -> Option<Read<'a, O>> {
        let read =
            self.pending.router.next_read((&mut self.engine, host.now()), queue, may_submit, &mut self.scratch)?;
        if let Read::Answered(origin, group, _) = &read {
            self.engine.record_ingress(*group, host.is_stationary(*origin));
        }
        Some(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{GroupId, Incarnation, NodeId, ReplicaId};
    use crate::base::slots::SlotMap;
    use crate::config::Config;
    use crate::engine::Engine;
    use crate::shard::{KeyRules, versions::Versions};

    const BEHIND_WRITES: Option<Order> = Some(Order::Submit(Floor::InFlight));

    /// Returns how the last request of a pipeline starts, while the others are in flight.
    fn order_of(pipeline: &[(Op, &[u16])]) -> Option<Order> {
        let own = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
        let engine = Engine::new(Config::default().build().unwrap(), own, Vec::new());
        let shard = Shard::<()>::new(engine, Versions::new(""), SlotMap::new(1).unwrap(), KeyRules::default());
        let (mut session, queue, mut order) = Default::default();
        for (sequence, (op, slots)) in (0..).zip(pipeline) {
            let mut bytes = Vec::new();
            Command::new(*op, b"").encode_into(&mut bytes);
            let (task, parts) =
                (Task::new(GroupId(0), Slot(slots[0]), &bytes), slots.iter().map(|slot| (Slot(*slot), &bytes[..])));
            order = shard.order((&mut session, &queue), &Arrival { sequence, ..Arrival::default() }, &task, parts);
            session.begin(task.effect());
        }
        order
    }

    /// Returns how each request of a pipeline in one slot starts, if reads may be logged. None of them ends.
    fn busy_orders_of<const N: usize>(answer_bytes: usize, pipeline: [Op; N]) -> [Option<Order>; N] {
        let own = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
        let engine = Engine::new(Config::default().build().unwrap(), own, Vec::new());
        let shard = Shard::<()>::new(engine, Versions::new(""), SlotMap::new(1).unwrap(), KeyRules::default());
        let (mut session, queue) = (Session::default(), ReadQueue::default());
        session.record_read(answer_bytes);
        core::array::from_fn(|at| {
            let mut bytes = Vec::new();
            Command::new(pipeline[at], b"k").encode_into(&mut bytes);
            let task = Task::new(GroupId(0), Slot(1), &bytes);
            let arrival =
                Arrival { sequence: at as u64, is_pipelined: at + 1 < N, may_log: true, ..Arrival::default() };
            let order = shard.order((&mut session, &queue), &arrival, &task, [(Slot(1), &bytes[..])].into_iter());
            session.begin(task.effect());
            order
        })
    }

    #[test]
    fn a_write_passes_only_reads_that_are_logged() {
        let (write, logged) = (Some(Order::Submit(Floor::None)), Some(Order::Log));
        assert_eq!(busy_orders_of(64, [Op::Set, Op::Get, Op::Set, Op::Get]), [write, logged, write, BEHIND_WRITES]);
        assert_eq!(busy_orders_of(64, [Op::Get, Op::Set]), [Some(Order::Queue), None]);
        assert_eq!(busy_orders_of(1 << 16, [Op::Set, Op::Get, Op::Set]), [write, BEHIND_WRITES, None]);
        let behind_ordinary = busy_orders_of(64, [Op::Set, Op::TimeToLive, Op::Get, Op::Set]);
        assert_eq!(behind_ordinary, [write, BEHIND_WRITES, BEHIND_WRITES, None]);
    }

    #[test]
    fn a_write_waits_only_for_reads_that_may_see_it() {
        assert_eq!(order_of(&[(Op::Get, &[1, 2]), (Op::Set, &[3])]), Some(Order::Submit(Floor::None)));
        assert_eq!(order_of(&[(Op::Get, &[1, 2]), (Op::Set, &[3, 2])]), None);
        assert_eq!(order_of(&[(Op::Scan, &[0]), (Op::Set, &[3])]), None);
        assert_eq!(order_of(&[(Op::Get, &[1]), (Op::Flush, &[0])]), None);
    }

    #[test]
    fn a_read_follows_only_writes_that_it_must_see() {
        assert_eq!(order_of(&[(Op::Set, &[1]), (Op::Get, &[2, 3])]), Some(Order::Queue));
        assert_eq!(order_of(&[(Op::Set, &[1]), (Op::Get, &[2, 1])]), BEHIND_WRITES);
        assert_eq!(order_of(&[(Op::Flush, &[0]), (Op::Get, &[2])]), BEHIND_WRITES);
        assert_eq!(order_of(&[(Op::Set, &[1]), (Op::Count, &[0])]), BEHIND_WRITES);
    }

    #[test]
    fn a_read_sees_no_less_than_an_earlier_one_of_its_slot() {
        assert_eq!(order_of(&[(Op::Set, &[1]), (Op::Get, &[1, 2]), (Op::Get, &[2])]), BEHIND_WRITES);
        assert_eq!(order_of(&[(Op::Set, &[1]), (Op::Get, &[1, 2]), (Op::Get, &[3])]), Some(Order::Queue));
    }
}
