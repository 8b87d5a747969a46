//! Requests that wait until their group has a reachable leader.
//!
//! None of them has been executed, so a timeout is a definite refusal. Later requests for the same group queue behind
//! them, which keeps a connection's requests in order.
//!
//! # Bounds
//! [`PARKED_BYTES_MAX`] on one CPU; one more request is refused at once. Requests that were in doubt have [`DOUBTED_BYTES_MAX`]
//! more, since new ones arrive while they wait for their verdicts. A node with little memory lowers both for small requests.
//! It bounds large ones before it reads them.

use std::collections::{BTreeMap, VecDeque};

use super::lanes::{Connection, Overtakers};
use super::task::StoredTask;
use crate::base::ids::GroupId;
use crate::base::time::Instant;

const PARKED_BYTES_MAX: usize = 16 << 20;
/// Room for all copies of requests in flight, and as much for their bookkeeping.
const DOUBTED_BYTES_MAX: usize = 32 << 20;
/// A longer request is large.
const SMALL_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Parked<O> {
    groups: BTreeMap<GroupId, VecDeque<ParkedTask<O>>>,
    bytes: usize,
    /// The part of them that is small requests, and its limit for those that were not in doubt.
    small_bytes: usize,
    small_bytes_max: usize,
}

#[derive(Debug)]
pub(super) struct ParkedTask<O> {
    pub(super) origin: O,
    pub(super) task: StoredTask,
    /// The request timeout, counted from its arrival at this CPU.
    pub(super) deadline: Instant,
    pub(super) resend: Option<Resend>,
}

/// How to resend a request that a former leader has not executed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resend {
    /// Its position among the forwarded requests of its group.
    pub(super) sequence: u64,
    /// Whether it must not run after a later request.
    pub(super) is_ordered: bool,
    /// Whether that leader left it unanswered, rather than refusing it.
    pub(super) was_in_doubt: bool,
    pub(super) connection: Connection,
}

impl<O> ParkedTask<O> {
    /// Whether resending it would reorder it. `executed`: the latest request of its lane that overtakes a refused write of any
    /// connection.
    pub(super) fn is_overtaken(&self, executed: u64, overtakers: Option<&Overtakers>) -> bool {
        let Some(resend) = self.resend.filter(|resend| resend.is_ordered) else { return false };
        let latest = overtakers.map_or(0, |it| it.latest(resend.connection, resend.was_in_doubt));
        resend.sequence <= latest || (!resend.was_in_doubt && resend.sequence <= executed)
    }

    fn len_bytes(&self) -> usize {
        size_of::<Self>() + self.task.len_bytes()
    }

    fn small_bytes(&self) -> usize {
        if self.task.len_bytes() <= SMALL_BYTES_MAX { self.len_bytes() } else { 0 }
    }
}

impl<O> Parked<O> {
    pub(super) fn new() -> Self {
        Self { groups: BTreeMap::new(), bytes: 0, small_bytes: 0, small_bytes_max: PARKED_BYTES_MAX }
    }

    pub(super) fn limit_small(&mut self, bytes: usize) {
        self.small_bytes_max = bytes.min(PARKED_BYTES_MAX);
    }

    #[inline]
    pub(super) fn first(&self, group: GroupId) -> Option<&ParkedTask<O>> {
        if self.is_empty() { None } else { self.groups.get(&group)?.front() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Queues a request; `false` if there is no room. Requests to resend go first, in the order in which they were sent.
    pub(super) fn insert(&mut self, group: GroupId, parked: ParkedTask<O>) -> bool {
        let extra = if parked.resend.is_some_and(|resend| resend.was_in_doubt) { DOUBTED_BYTES_MAX } else { 0 };
        let small_bytes_max = self.small_bytes_max * (1 + extra / PARKED_BYTES_MAX);
        if self.bytes + parked.len_bytes() > PARKED_BYTES_MAX + extra
            || self.small_bytes + parked.small_bytes() > small_bytes_max
        {
            return false;
        }
        self.bytes += parked.len_bytes();
        self.small_bytes += parked.small_bytes();
        let rank = |parked: &ParkedTask<O>| parked.resend.map_or(u64::MAX, |resend| resend.sequence);
        let queue = self.groups.entry(group).or_default();
        queue.insert(queue.partition_point(|other| rank(other) <= rank(&parked)), parked);
        true
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.groups.keys().copied().collect()
    }

    /// Takes the first request of a group if its deadline is not after `until`.
    pub(super) fn pop_until(&mut self, group: GroupId, until: Instant) -> Option<ParkedTask<O>> {
        let queue = self.groups.get_mut(&group)?;
        let parked = queue.pop_front_if(|first| first.deadline <= until)?;
        if queue.is_empty() {
            self.groups.remove(&group);
        }
        self.bytes -= parked.len_bytes();
        self.small_bytes -= parked.small_bytes();
        Some(parked)
    }

    /// Takes the requests that may block. Cost: one pass over all requests.
    pub(super) fn take_blocking(&mut self) -> Vec<ParkedTask<O>> {
        let may_block = |parked: &ParkedTask<O>| parked.task.task().command.patience_ns() > 0;
        let mut taken = Vec::new();
        self.groups.retain(|_, queue| {
            if queue.iter().any(may_block) {
                let (blocking, others): (VecDeque<_>, _) = core::mem::take(queue).into_iter().partition(may_block);
                taken.extend(blocking);
                *queue = others;
            }
            !queue.is_empty()
        });
        self.bytes -= taken.iter().map(ParkedTask::len_bytes).sum::<usize>();
        self.small_bytes -= taken.iter().map(ParkedTask::small_bytes).sum::<usize>();
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{LogIndex, NodeId, Slot};
    use crate::machine::command::{Command, Op};
    use crate::shard::router::lanes::Lanes;
    use crate::shard::router::{Effect, Task};

    const GROUP: GroupId = GroupId(7);

    fn request(origin: u64, value: &[u8]) -> ParkedTask<u64> {
        let mut bytes = Vec::new();
        Command { value, ..Command::new(Op::Set, b"k") }.encode_into(&mut bytes);
        let task = StoredTask::of(&Task::new(GROUP, Slot(0), &bytes));
        ParkedTask { origin, task, deadline: Instant(origin), resend: None }
    }

    #[test]
    fn refused_requests_are_resent_first_and_all_stay_in_order() {
        let mut parked = Parked::new();
        assert!(parked.insert(GROUP, request(8, b"")) && parked.insert(GROUP, request(9, b"")));
        for sequence in [2, 1, 3] {
            let resend = Some(Resend { sequence, is_ordered: true, was_in_doubt: sequence == 3, connection: None });
            assert!(parked.insert(GROUP, ParkedTask { resend, ..request(sequence, b"") }));
        }
        assert!(parked.first(GroupId(8)).is_none() && parked.pop_until(GROUP, Instant(0)).is_none());
        let order = core::iter::from_fn(|| parked.pop_until(GROUP, Instant(9)));
        let order: Vec<_> = order.map(|parked| (parked.origin, parked.is_overtaken(1, None))).collect();
        assert_eq!(order, [(1, true), (2, false), (3, false), (8, false), (9, false)]);
        assert_eq!((parked.is_empty(), parked.bytes), (true, 0));
    }

    #[test]
    fn only_its_own_connection_overtakes_a_write_that_was_in_doubt() {
        let (mut lanes, [own, other]) = (Lanes::new(8), [1, 2].map(core::num::NonZeroU32::new));
        let [earlier, script, later] = [(); 3].map(|()| lanes.record_sent(GROUP, NodeId(1)));
        let is_overtaken = |lanes: &Lanes, connection| {
            let resend = Some(Resend { sequence: script.sequence, is_ordered: true, was_in_doubt: true, connection });
            ParkedTask { resend, ..request(0, b"") }.is_overtaken(later.sequence, lanes.overtakers(GROUP))
        };
        lanes.record_unanswered(GROUP, earlier, own);
        lanes.record_unanswered(GROUP, later, other);
        assert_eq!([own, other, None].map(|connection| is_overtaken(&lanes, connection)), [false, true, true]);
        lanes.record_unanswered(GROUP, later, None);
        assert!(is_overtaken(&lanes, own));
    }

    #[test]
    fn only_its_own_connection_overtakes_a_refused_write() {
        let (mut lanes, [own, other]) = (Lanes::new(8), [1, 2].map(core::num::NonZeroU32::new));
        let [refused, early_read, write, read] = [(); 4].map(|()| lanes.record_sent(GROUP, NodeId(1)));
        let is_overtaken = |lanes: &Lanes, connection| {
            let resend = Some(Resend { sequence: refused.sequence, is_ordered: true, was_in_doubt: false, connection });
            ParkedTask { resend, ..request(0, b"") }.is_overtaken(lanes.unawaited(GROUP), lanes.overtakers(GROUP))
        };
        lanes.record_answered(GROUP, early_read, Effect::None, own);
        lanes.record_ended(GROUP, early_read);
        lanes.record_refused(GROUP, refused, Instant(0));
        lanes.record_answered(GROUP, write, Effect::Write, other);
        lanes.record_ended(GROUP, write);
        assert_eq!([own, other, None].map(|connection| is_overtaken(&lanes, connection)), [false, true, true]);
        lanes.record_answered(GROUP, read, Effect::None, own);
        assert!(is_overtaken(&lanes, own), "that read has missed the write");
    }

    #[test]
    fn a_lower_limit_holds_for_small_requests_only() {
        let (mut parked, small) = (Parked::new(), || request(1, &[0; 1000]));
        parked.limit_small(10 * small().len_bytes());
        assert!(parked.insert(GROUP, request(1, &vec![0; PARKED_BYTES_MAX / 2])));
        assert_eq!((0..100).filter(|_| parked.insert(GROUP, small())).count(), 10);
        let resend = Some(Resend { sequence: 1, is_ordered: true, was_in_doubt: true, connection: None });
        assert_eq!((0..100).filter(|_| parked.insert(GROUP, ParkedTask { resend, ..small() })).count(), 20);
        assert_eq!(core::iter::from_fn(|| parked.pop_until(GROUP, Instant(1))).count(), 31);
        assert!(parked.insert(GROUP, small()));
    }

    #[test]
    fn taking_the_blocking_requests_frees_their_room() {
        let (mut parked, mut bytes) = (Parked::new(), Vec::new());
        Command::touched_behind(LogIndex(1), core::time::Duration::from_secs(60)).encode_into(&mut bytes);
        let task = StoredTask::of(&Task::new(GROUP, Slot(0), &bytes));
        assert!(parked.insert(GROUP, ParkedTask { task, ..request(1, b"") }));
        assert_eq!(parked.take_blocking().len(), 1);
        assert_eq!((parked.is_empty(), parked.bytes, parked.small_bytes), (true, 0, 0));
    }

    #[test]
    fn full_is_a_value() {
        let (mut parked, large) = (Parked::new(), vec![0; PARKED_BYTES_MAX / 2]);
        assert!(parked.insert(GROUP, request(1, &large)));
        assert!(!parked.insert(GroupId(2), request(2, &large)));
        assert!(parked.insert(GroupId(2), request(3, b"small")));
        let resend = Some(Resend { sequence: 1, is_ordered: true, was_in_doubt: true, connection: None });
        assert!(parked.insert(GROUP, ParkedTask { resend, ..request(4, &large) }), "new requests leave room for it");
    }
}
