//! A group's waiting list, which owns the requests that its leader cannot answer yet.
//!
//! Plain writes, and the reads attached to them, complete in log order and wait in two queues. Every other request is a row of
//! one table, which holds its token, deadline, command and failure outcome. A feature keeps the row's key, and what it needs to
//! decide when the wait is over.
//!
//! # Invariants
//! *Single reply*: a waiter completes exactly once: completing it also removes it.
//!
//! # Time and units
//! Deadlines are on the leader's monotonic clock, from receipt of the request. Most requests have a fixed timeout, so they expire
//! in arrival order. Those that choose their own use the CPU's timer [wheel](crate::util::wheel).
//!
//! # Bounds
//! The engine limits the waiters of all its groups, and refuses with `OVERLOAD` before adding one here.

mod acks;
mod attached;
mod reads;
mod shared;
mod table;
pub(super) mod waiter;

use core::hash::{Hash, Hasher};
use std::collections::VecDeque;

use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::Instant;
use crate::group::output::Token;
use crate::util::inline_queue::InlineQueue;
use crate::util::lazy_box::{Empty, LazyBox};
use acks::AckQueue;
use attached::AttachedReads;
use reads::WaitingReads;
use shared::Class;

pub use acks::{AckPlace, AckWaiter};
pub(crate) use attached::AttachedRead;
pub(crate) use reads::WaitingRead;
pub(crate) use shared::{Limit, OVERLOADED, RETRY_AFTER, SharedWaiting, Timer};
pub(crate) use table::{Table, WaiterKey};
pub(crate) use waiter::{Cause, Kind, Lack, Reply, Rules, Waiter};

/// A write that waits for its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WriteWaiter {
    pub(crate) index: LogIndex,
    pub(crate) token: Token,
    pub(crate) deadline: Instant,
}

/// The parked requests of one group's leader.
#[derive(Debug, Default)]
pub struct WaitingList {
    writes: InlineQueue<WriteWaiter>,
    others: LazyBox<Others>,
}

/// What plain writes do not need.
#[derive(Debug, Default)]
struct Others {
    /// The writes that are answered when they are coherent.
    coherent: VecDeque<LogIndex>,
    attached: AttachedReads,
    table: Table,
    reads: WaitingReads,
    acks: AckQueue<WaiterKey>,
    /// The requests of a host that uses the list without an engine, and keeps its own timers.
    host_acks: AckQueue<AckWaiter>,
    /// The number of the next such request.
    next_ack: u64,
}

impl Empty for Others {
    const EMPTY: &'static Self = &Self {
        coherent: VecDeque::new(),
        attached: AttachedReads::EMPTY,
        table: Table::new(),
        reads: WaitingReads::new(),
        acks: AckQueue::new(),
        host_acks: AckQueue::new(),
        next_ack: 0,
    };
}

/// Omits timer ids, which do not affect behaviour, and `acks`, which follows from the table.
impl Hash for WaitingList {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Others { coherent, attached, table, reads, acks: _, host_acks, next_ack } = &*self.others;
        (&self.writes, coherent, attached, table, reads, next_ack).hash(state);
        for (place, AckWaiter { token, deadline, timer: _ }) in host_acks.iter() {
            (place, token, deadline).hash(state);
        }
    }
}

impl WaitingList {
    /// Returns the number of waiting requests.
    #[must_use]
    pub fn len(&self) -> usize {
        let Others { attached, table, host_acks, .. } = &*self.others;
        self.writes.len() + attached.len() + table.len() + host_acks.len()
    }

    /// Whether no request is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Parks a write until `commit` reaches `index`.
    ///
    /// # Panics
    /// If `index` is not above that of every waiting write.
    #[inline(always)]
    pub fn add_write(&mut self, index: LogIndex, token: Token, deadline: Instant) {
        if let Some(last) = self.writes.back() {
            assert!(last.index < index, "Single reply: {index:?} behind {:?}", last.index);
        }
        self.writes.push_back(WriteWaiter { index, token, deadline });
    }

    /// Takes the waiter of the entry at `index`, if it has one. Entries must be asked for in order.
    pub fn take_write(&mut self, index: LogIndex) -> Option<Token> {
        let front = self.writes.front()?;
        debug_assert!(front.index >= index, "Single reply: {:?} was never completed", front.index);
        if front.index != index {
            return None;
        }
        self.writes.pop_front().map(|waiter| waiter.token)
    }

    /// Takes the first write whose deadline has come.
    pub fn take_late_write(&mut self, now: Instant) -> Option<(LogIndex, Token)> {
        let waiter = self.writes.pop_front_if(|waiter| waiter.deadline <= now)?;
        Some((waiter.index, waiter.token))
    }

    /// Whether a read waits.
    #[must_use]
    pub fn has_reads(&self) -> bool {
        !self.others.reads.is_empty()
    }

    /// Parks a request until `need` followers hold the entry at `index`; `arm` sets its timer.
    pub fn add_acks(&mut self, index: LogIndex, need: usize, arm: impl FnOnce(AckPlace) -> AckWaiter) {
        let place = AckPlace { need, index, number: self.others.next_ack };
        self.others.next_ack += 1;
        self.others.host_acks.insert(place, arm(place));
    }

    /// Takes a request that has enough acknowledgements. `holders` returns how many followers hold an index, and must
    /// not increase with the index.
    pub fn take_acked(&mut self, holders: impl Fn(LogIndex) -> usize) -> Option<(AckPlace, AckWaiter)> {
        self.others.host_acks.take_acked(holders)
    }

    /// Takes a request whose timer has fired.
    #[inline]
    pub fn take_late_acks(&mut self, place: AckPlace) -> Option<AckWaiter> {
        self.others.host_acks.remove(place)
    }

    /// Whether a request waits for followers.
    #[must_use]
    pub fn has_acks(&self) -> bool {
        self.others.acks.len() + self.others.host_acks.len() > 0
    }

    /// Returns the earliest deadline that has no timer.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let writes = self.writes.front().map(|waiter| waiter.deadline);
        let rows = self.others.table.first_deadline().map(|(deadline, _)| deadline);
        earliest([writes, self.others.attached.next_deadline(), rows])
    }
}

/// The engine's interface, which keeps the counts of the CPU.
impl WaitingList {
    /// See [`Table::admit`].
    #[inline]
    pub(crate) fn admit(&mut self, shared: &mut SharedWaiting, group: GroupId, waiter: Waiter) -> WaiterKey {
        self.others.table.admit(shared, group, waiter)
    }

    /// See [`Table::take`].
    #[inline]
    pub(crate) fn take(&mut self, shared: &mut SharedWaiting, key: WaiterKey) -> Option<Waiter> {
        self.others.existing_mut()?.table.take(shared, key)
    }

    pub(crate) fn get(&self, key: WaiterKey) -> Option<&Waiter> {
        self.others.table.get(key)
    }

    pub(crate) fn table(&self) -> &Table {
        &self.others.table
    }

    #[inline(always)]
    pub(crate) fn push_write(&mut self, shared: &mut SharedWaiting, write: WriteWaiter) {
        // The log has just assigned the index, and the last write is rarely cached.
        debug_assert!(self.writes.back().is_none_or(|last| last.index < write.index), "Single reply: {write:?}");
        self.writes.push_back(write);
        shared.enter(Class::Active);
    }

    /// Starts loading the writes that are answered next.
    #[inline]
    pub(crate) fn prefetch_writes(&self) {
        self.writes.prefetch();
    }

    /// Takes the write of the entry at `index`, if it has one. Entries must be asked for in order.
    #[inline(always)]
    pub(crate) fn pop_write_at(&mut self, shared: &mut SharedWaiting, index: LogIndex) -> Option<Token> {
        self.take_write(index).inspect(|_| shared.leave(Class::Active))
    }

    /// Takes the first write, if its deadline is not after `until`.
    pub(crate) fn pop_write_due(&mut self, shared: &mut SharedWaiting, until: Instant) -> Option<WriteWaiter> {
        self.writes.pop_front_if(|write| write.deadline <= until).inspect(|_| shared.leave(Class::Active))
    }

    /// Notes that the write that was parked last is to be answered when it is coherent.
    pub(crate) fn mark_coherent(&mut self) {
        self.others.coherent.extend(self.writes.back().map(|waiter| waiter.index));
    }

    /// Whether the write at `index` was marked like that. Entries must be asked for in order.
    pub(crate) fn take_coherent(&mut self, index: LogIndex) -> bool {
        let Some(Others { coherent, .. }) = self.others.existing_mut() else { return false };
        // Earlier writes have timed out.
        while coherent.pop_front_if(|marked| *marked < index).is_some() {}
        coherent.pop_front_if(|marked| *marked == index).is_some()
    }

    /// Parks a read until its entry is applied. That entry must not precede the entry of another attached read.
    #[inline]
    pub(crate) fn attach(&mut self, shared: &mut SharedWaiting, read: AttachedRead, command: &[u8]) {
        self.others.attached.push(read, command);
        shared.enter(Class::Active);
    }

    /// Takes the first attached read with its command, if it `is_due`.
    #[inline]
    pub(crate) fn take_attached(
        &mut self,
        shared: &mut SharedWaiting,
        is_due: impl FnOnce(&AttachedRead) -> bool,
    ) -> Option<(AttachedRead, &[u8])> {
        self.others.existing_mut()?.attached.pop_if(is_due).inspect(|_| shared.leave(Class::Active))
    }

    #[inline]
    pub(crate) fn attached(&self) -> &AttachedReads {
        &self.others.attached
    }

    #[inline]
    pub(crate) fn reads(&mut self) -> &mut WaitingReads {
        &mut self.others.reads
    }

    pub(crate) fn acks(&mut self) -> &mut AckQueue<WaiterKey> {
        &mut self.others.acks
    }

    /// Adds its requests to counts that were reset.
    pub(crate) fn recount(&self, shared: &mut SharedWaiting) {
        (0..self.writes.len() + self.others.attached.len()).for_each(|_| shared.enter(Class::Active));
        self.others.table.recount(shared);
    }
}

/// Removes the first item that matches, and returns it with its position. Waiters fail oldest first, so the search is short.
pub(crate) fn remove_first<T>(queue: &mut VecDeque<T>, matches: impl Fn(&T) -> bool) -> Option<(usize, T)> {
    let position = queue.iter().position(matches)?;
    Some((position, queue.remove(position)?))
}

/// Returns the earliest of some instants, without branches. The end of time counts as none.
#[inline(always)]
pub(crate) fn earliest(instants: impl IntoIterator<Item = Option<Instant>>) -> Option<Instant> {
    let never = Instant(u64::MAX);
    let first = instants.into_iter().fold(never, |first, at| first.min(at.unwrap_or(never)));
    (first < never).then_some(first)
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::base::time::LogTime;
    use crate::util::wheel::Wheel;

    pub(super) const G: GroupId = GroupId(0);

    pub(super) fn shared() -> SharedWaiting {
        SharedWaiting::new(4, Wheel::new(Duration::from_nanos(1), 3, Instant(0)))
    }

    #[test]
    fn a_write_completes_once_by_commit_or_by_deadline() {
        let mut list = WaitingList::default();
        for index in [2, 3, 5] {
            list.add_write(LogIndex(index), Token(index), Instant(100 + index));
        }
        assert_eq!(list.take_write(LogIndex(1)), None);
        assert_eq!(list.take_write(LogIndex(2)), Some(Token(2)));
        assert_eq!(list.take_write(LogIndex(2)), None);
        assert_eq!(list.take_late_write(Instant(102)), None);
        assert_eq!(list.take_late_write(Instant(103)), Some((LogIndex(3), Token(3))));
        assert_eq!(list.take_write(LogIndex(3)), None);
        assert_eq!(list.take_write(LogIndex(4)), None);
        assert_eq!(list.take_write(LogIndex(5)), Some(Token(5)));
        assert!(list.is_empty());
    }

    #[test]
    fn reads_wait_for_what_their_connection_wrote() {
        let (mut list, shared) = (WaitingList::default(), &mut shared());
        let [first, second] = [(7, 50, b"a"), (3, 60, b"b")].map(|(after, deadline, command)| {
            let command = list.reads().copy(command);
            let key =
                list.admit(shared, G, Waiter { command, ..Waiter::new(Kind::Read, Token(after), Instant(deadline)) });
            let (since, time) = (Instant(deadline - 40), LogTime(0));
            list.reads().push(WaitingRead { key, after: LogIndex(after), since, time, follows_misses: false });
            key
        });
        assert_eq!(list.next_deadline(), Some(Instant(50)));
        assert!(list.reads().take_ready(LogIndex(2), Instant(21)).is_none());
        assert!(list.reads().take_ready(LogIndex(6), Instant(20)).is_none());
        assert_eq!(list.reads().take_ready(LogIndex(6), Instant(21)).unwrap().key, second);
        assert_eq!(list.take(shared, second).unwrap().command, b"b");
        assert_eq!(list.take(shared, first).unwrap().token, Token(7));
        assert!(list.is_empty());
    }

    #[test]
    fn a_wait_for_followers_ends_when_enough_hold_its_entry_or_by_its_timer() {
        let mut list = WaitingList::default();
        let mut wheel = Wheel::new(Duration::from_nanos(1), 3, Instant(0));
        let mut add = |list: &mut WaitingList, index: u64, need: usize, token: u64| {
            let deadline = Instant(10 * token);
            list.add_acks(LogIndex(index), need, |place| AckWaiter {
                token: Token(token),
                deadline,
                timer: wheel.arm(deadline, place),
            });
        };
        for (index, need, token) in [(4, 2, 1), (5, 1, 2), (4, 1, 3), (4, 9, 4), (4, 1, 5)] {
            add(&mut list, index, need, token);
        }
        // One holds entry 4, none entry 5.
        let holders = |index: LogIndex| usize::from(index <= LogIndex(4));
        let taken: Vec<u64> =
            core::iter::from_fn(|| list.take_acked(holders)).map(|(_, waiter)| waiter.token.0).collect();
        assert_eq!(taken, [3, 5]);
        assert_eq!(list.take_acked(|_| 2).map(|(_, waiter)| waiter.token), Some(Token(2)), "needs fewest");
        assert_eq!(list.take_acked(|_| 2).map(|(_, waiter)| waiter.token), Some(Token(1)));
        assert_eq!(list.take_acked(|_| 2), None);
        let places: Vec<AckPlace> = core::iter::from_fn(|| wheel.take_due(Instant(40))).collect();
        let late: Vec<u64> =
            places.iter().filter_map(|place| list.take_late_acks(*place)).map(|waiter| waiter.token.0).collect();
        assert_eq!((places.len(), late), (4, vec![4]), "each completes once, whichever comes first");
        assert!(!list.has_acks() && list.is_empty());
    }
}
