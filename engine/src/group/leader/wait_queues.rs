//! Decides when blocked lease requests and blocked reads run. [`blocking`](super::blocking) and [`waking`](super::waking) perform the decisions.
//!
//! The queues are not replicated. When a lease may be free, the leader *calls* the first waiter by appending its
//! request. If the lease turns out to be taken when that entry is applied, the waiter returns to its old position.
//! Waiters thus get a lease in arrival order, and it runs from the grant. On a leader change, queued requests are
//! refused without effect, and are retried at the new leader. So is, at its turn, a request whose node is down.
//!
//! # Invariants
//! *Single reply*: a request is queued or called, never both. A decision that names a waiter also removes it from its queue.
//!
//! # Time and units
//! The leader's monotonic clock.
//!
//! # Bounds
//! The [table of waiters](crate::group::waiting) limits the requests and times them out.

mod rechecks;
mod reservations;
mod shares;

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::group::output::Token;
use crate::group::waiting::{RETRY_AFTER, Waiter, WaiterKey};
use crate::machine::carried::Carried;
use crate::machine::collections::waiting::{NEXT_TOPIC, visit_changed};
use crate::machine::command::{Change, Command, Op};
use crate::machine::leases::lease::{LeaseChange, LeaseEvent, LeaseVerb};
use crate::machine::state::State;
use crate::storage::log::LogFull;
use crate::util::id_map::IdMap;
use crate::util::lazy_box::Empty;
use rechecks::Rechecks;
use reservations::Reservations;

pub(super) use reservations::{NodeFacts, Reach};
pub(super) use shares::Share;

/// The wait queues of one group's leader.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct WaitQueues {
    queues: BTreeMap<Awaited, WaitQueue>,
    /// The queue of each waiter.
    awaited: BTreeMap<WaiterKey, Awaited>,
    /// How many of the waiters are [next reads](crate::machine::collections::waiting::next_reads).
    next_read_count: usize,
    /// By the index of their entry.
    called: IdMap<LogIndex, Called>,
    /// Leases that may have become free.
    freed: Vec<Awaited>,
    /// When to retry `freed` after the log was full.
    retry_at: Option<Instant>,
    /// Set if a call has found the log full since the last alarm.
    full: Option<LogFull>,
    reservations: Reservations,
    rechecks: Rechecks,
}

impl Empty for WaitQueues {
    const EMPTY: &'static Self = &Self {
        queues: BTreeMap::new(),
        awaited: BTreeMap::new(),
        next_read_count: 0,
        called: IdMap::new(),
        freed: Vec::new(),
        retry_at: None,
        full: None,
        reservations: Reservations::EMPTY,
        rechecks: Rechecks::EMPTY,
    };
}

impl WaitQueues {
    /// Queues a waiter at its position in the order of arrival.
    pub(super) fn add(&mut self, key: WaiterKey, awaited: Awaited) {
        self.queues.entry(awaited.clone()).or_default().waiting.insert(key);
        self.next_read_count += usize::from(awaited.is_next_read());
        self.awaited.insert(key, awaited);
    }

    /// Removes a waiter from its queue, and returns what it waited for.
    pub(super) fn remove(&mut self, key: WaiterKey) -> Option<Awaited> {
        let awaited = self.awaited.remove(&key)?;
        self.next_read_count -= usize::from(awaited.is_next_read());
        self.queues.get_mut(&awaited)?.waiting.remove(&key);
        self.remove_if_unused(&awaited);
        Some(awaited)
    }

    /// Whether a new request for a lease must queue. `is_requesters` is `None` while the lease is free.
    pub(super) fn must_queue(&self, lease: &Awaited, is_requesters: Option<bool>) -> bool {
        // The holder may have lost its token, and must not queue for its own lease.
        is_requesters.map_or_else(|| self.queues.contains_key(lease), |is_requesters| !is_requesters)
    }

    /// Decides on the [first](Self::first) waiter for a lease that may be free. `is_gone` says whether its node is
    /// down, or has already been told that the request was not executed.
    pub(super) fn call_first(&mut self, lease: &Awaited, is_gone: bool) -> Option<Call> {
        let key = *self.queues.get(lease).filter(|queue| is_gone || queue.called == 0)?.waiting.first()?;
        self.remove(key);
        Some(if is_gone { Call::Refuse(key) } else { Call::Append(key) })
    }

    /// Records that a lease request has been appended at `index`.
    pub(super) fn on_called(&mut self, index: LogIndex, lease: Awaited, waiter: Waiter) {
        self.queues.entry(lease.clone()).or_default().called += 1;
        self.called.insert(index, Called { lease, waiter });
    }

    /// Queues a waiter again because the log had no room for its request, and schedules a retry.
    pub(super) fn on_log_full(&mut self, now: Instant, key: WaiterKey, lease: Awaited, full: LogFull) {
        self.add(key, lease.clone());
        self.freed.push(lease);
        (self.retry_at, self.full) = (Some(now.saturating_add(RETRY_AFTER)), Some(full));
    }

    /// Takes the called request of the entry being applied.
    pub(super) fn take_called(&mut self, index: LogIndex) -> Option<Called> {
        if self.called.is_empty() {
            return None;
        }
        let called = self.called.remove(&index)?;
        self.queues.get_mut(&called.lease).expect("a called waiter has a queue").called -= 1;
        self.remove_if_unused(&called.lease);
        Some(called)
    }

    /// Returns a request that did not get the lease to its old position. `admit` enters it in the table again.
    pub(super) fn put_back(&mut self, called: Called, admit: impl FnOnce(Waiter) -> WaiterKey) {
        self.add(admit(called.waiter), called.lease);
    }

    /// Records an applied change of a lease.
    pub(super) fn on_lease_changed(&mut self, event: LeaseEvent) {
        let is_freed = matches!(event.what, LeaseChange::Released { .. } | LeaseChange::Expired { .. });
        let lease = Awaited::Lease(event.slot, event.resource);
        if is_freed && self.queues.contains_key(&lease) {
            self.freed.push(lease);
        }
    }

    /// Takes the leases whose first waiters are to be called now.
    #[inline]
    pub(super) fn take_freed(&mut self, now: Instant) -> Vec<Awaited> {
        if self.freed.is_empty() || self.retry_at.is_some_and(|at| at > now) {
            return Vec::new();
        }
        self.retry_at = None;
        core::mem::take(&mut self.freed)
    }

    /// Returns whether to retry the calls that found the log full. The engine may just have made room, so they do not
    /// wait for their retry time.
    pub(super) fn on_alarm(&mut self, now: Instant) -> bool {
        self.reservations.on_alarm(now);
        let was_full = self.full.take().is_some();
        if was_full {
            self.retry_at = None;
        }
        was_full
    }

    /// Takes the reads of `key` that are blocked on `topic`, or on any topic.
    pub(super) fn take_woken(&mut self, key: &[u8], topic: Option<&[u8]>) -> Vec<WaiterKey> {
        if self.is_empty() {
            return Vec::new();
        }
        let first = Awaited::topic(key, topic.unwrap_or_default().to_vec());
        let queues = self.queues.range(first..).take_while(|(awaited, _)| {
            matches!(awaited, Awaited::Topic(_, own, name) if own == key && topic.is_none_or(|topic| topic == name))
        });
        let woken: Vec<WaiterKey> = queues.flat_map(|(_, queue)| &queue.waiting).copied().collect();
        for waiter in &woken {
            self.remove(*waiter);
        }
        woken
    }

    /// Records an applied write, so that the topics which it may affect are checked again.
    pub(super) fn on_applied(&mut self, slot: Slot, write: &Command<'_>) {
        visit_changed(write, |change, topic| self.rechecks.record(&self.queues, slot, change, topic));
    }

    /// The same for a stream that has new pending events.
    pub(super) fn on_events(&mut self, slot: Slot, stream: &[u8]) {
        self.rechecks.record(&self.queues, slot, Change::Key(stream), None);
    }

    #[inline]
    pub(super) fn has_next_reads(&self) -> bool {
        self.next_read_count > 0
    }

    /// Whether a read is blocked on a key of `slot`.
    pub(super) fn has_reads_in(&self, slot: Slot) -> bool {
        let mut later = self.queues.range(Awaited::Topic(slot, Vec::new(), Vec::new())..);
        later.next().is_some_and(|(awaited, _)| awaited.slot() == slot)
    }

    /// Adds the topics of the next reads of the streams to which a write may add entries.
    pub(super) fn find_next_reads(&self, slot: Slot, write: &Command<'_>, found: &mut BTreeSet<Awaited>) {
        if !write.executed().is_extension() {
            return;
        }
        visit_changed(write, |change, consumer_group| {
            if let (Change::Key(key), None) = (change, consumer_group) {
                let later = self.queues.range(Awaited::Topic(slot, key.to_vec(), NEXT_TOPIC.to_vec())..);
                let is_own = |it: &&Awaited| it.is_next_read() && matches!(it, Awaited::Topic(_, own, _) if own == key);
                found.extend(later.map(|(awaited, _)| awaited).take_while(is_own).cloned());
            }
        });
    }

    /// Takes the next topic that an applied write may have unblocked.
    pub(super) fn take_recheck(&mut self) -> Option<Awaited> {
        self.rechecks.take(&self.queues)
    }

    #[inline]
    pub(super) fn has_rechecks(&self) -> bool {
        !self.rechecks.is_empty()
    }

    /// Returns the oldest waiter of a queue.
    pub(super) fn first(&self, awaited: &Awaited) -> Option<WaiterKey> {
        self.queues.get(awaited)?.waiting.first().copied()
    }

    /// Whether no request is queued or called.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    #[inline]
    pub(super) fn has_reads(&self) -> bool {
        matches!(self.queues.last_key_value(), Some((Awaited::Topic(..), _)))
    }

    /// Returns the error of a call that has found the log full since the last alarm.
    pub(super) fn log_full(&self) -> Option<LogFull> {
        self.full
    }

    pub(super) fn next_alarm(&self) -> Option<Instant> {
        earlier(self.retry_at, self.reservations.next_alarm())
    }

    #[inline]
    pub(super) fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    pub(super) fn reservations_mut(&mut self) -> &mut Reservations {
        &mut self.reservations
    }

    fn remove_if_unused(&mut self, awaited: &Awaited) {
        if self.queues.get(awaited).is_some_and(|queue| queue.waiting.is_empty() && queue.called == 0) {
            self.queues.remove(awaited);
        }
    }
}

/// What the requests of one queue wait for. Topics sort last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Awaited {
    /// The lease on this resource becomes free.
    Lease(Slot, Vec<u8>),
    /// A module wakes this key and topic.
    Topic(Slot, Vec<u8>, Vec<u8>),
}

impl Awaited {
    pub(super) fn topic(key: &[u8], topic: Vec<u8>) -> Self {
        Self::Topic(slot_of(key), key.to_vec(), topic)
    }

    fn is_next_read(&self) -> bool {
        matches!(self, Self::Topic(_, _, topic) if topic.starts_with(NEXT_TOPIC))
    }

    pub(super) fn slot(&self) -> Slot {
        match self {
            Self::Lease(slot, _) | Self::Topic(slot, ..) => *slot,
        }
    }
}

/// The queue for one lease or topic. Removed when it is empty.
#[derive(Debug, Default, Hash)]
struct WaitQueue {
    waiting: BTreeSet<WaiterKey>,
    /// Called waiters whose entries are not applied yet: one, plus any repeated requests of the holder.
    called: usize,
}

/// What to do with the first waiter for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// Append its request, and report whether the log had room.
    Append(WaiterKey),
    /// Refuse it, and go on to the next.
    Refuse(WaiterKey),
}

/// An appended lease request. It waits as a plain write; this record only lets it queue again.
#[derive(Debug, Hash)]
pub(super) struct Called {
    lease: Awaited,
    waiter: Waiter,
}

impl Called {
    pub(super) fn is(&self, token: Token) -> bool {
        self.waiter.token == token
    }

    pub(super) fn command(&self) -> Command<'_> {
        self.waiter.decoded()
    }
}

/// Whether a command gives up a lease if its token is right.
pub(super) fn gives_up_lease(command: &Command<'_>) -> bool {
    let gives_up = |command: &Command<'_>| {
        command.op == Op::Lease && matches!(LeaseVerb::of(command), Some(LeaseVerb::Release | LeaseVerb::Discard))
    };
    command.op == Op::Carry && Carried::read(command).is_some_and(|(_, inner)| gives_up(&inner))
}

/// Whether a change of its key has unblocked a read. Other kinds of reads wake only on a notice from their module.
pub(super) fn is_unblocked(state: &State, read: &Command<'_>) -> bool {
    read.is_leaf() && read.is_extension() && state.blocks_on(read).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::EntryId;
    use crate::group::waiting::Kind;
    use crate::machine::collections::find;

    const NOW: Instant = Instant(100);
    const FULL: LogFull = LogFull { segments_needed: 1, segments_free: 0 };

    fn key(number: u64) -> WaiterKey {
        WaiterKey::for_test(number)
    }

    fn lease() -> Awaited {
        Awaited::Lease(Slot(1), b"lock".to_vec())
    }

    fn queued(count: u64) -> WaitQueues {
        let mut queues = WaitQueues::default();
        (1..=count).for_each(|number| queues.add(key(number), lease()));
        queues
    }

    /// Expects this waiter to be called, and appends it at the index of the same number.
    fn call(queues: &mut WaitQueues, number: u64) {
        assert_eq!(queues.call_first(&lease(), false), Some(Call::Append(key(number))));
        queues.on_called(LogIndex(number), lease(), Waiter::new(Kind::Blocked, Token(number), NOW));
    }

    #[test]
    fn waiters_are_called_one_at_a_time_in_arrival_order() {
        let mut queues = queued(3);
        assert_eq!(queues.remove(key(2)), Some(lease()));
        assert_eq!(queues.remove(key(2)), None);
        for number in [1, 3] {
            call(&mut queues, number);
            assert_eq!(queues.call_first(&lease(), false), None);
            assert!(queues.take_called(LogIndex(9)).is_none());
            assert!(queues.take_called(LogIndex(number)).unwrap().is(Token(number)));
        }
        assert!(queues.is_empty());
    }

    #[test]
    fn a_waiter_that_finds_the_lease_taken_keeps_its_position() {
        let mut queues = queued(2);
        call(&mut queues, 1);
        let called = queues.take_called(LogIndex(1)).unwrap();
        queues.put_back(called, |waiter| key(waiter.token.0));
        assert_eq!(queues.call_first(&lease(), false), Some(Call::Append(key(1))));
    }

    #[test]
    fn only_the_holder_passes_the_queue() {
        let must_queue =
            |queues: &WaitQueues| [None, Some(false), Some(true)].map(|it| queues.must_queue(&lease(), it));
        assert_eq!(must_queue(&queued(0)), [false, true, false]);
        let mut queues = queued(1);
        assert_eq!(must_queue(&queues), [true, true, false]);
        call(&mut queues, 1);
        assert_eq!(must_queue(&queues), [true, true, false]);
    }

    #[test]
    fn a_fenced_waiter_is_refused_even_while_another_is_called() {
        let mut queues = queued(4);
        assert_eq!(queues.call_first(&lease(), true), Some(Call::Refuse(key(1))));
        call(&mut queues, 2);
        assert_eq!(queues.call_first(&lease(), true), Some(Call::Refuse(key(3))));
        assert_eq!(queues.first(&lease()), Some(key(4)));
    }

    #[test]
    fn a_release_frees_only_a_lease_with_waiters() {
        let mut queues = queued(1);
        for resource in [b"lock", b"else"] {
            let what = LeaseChange::Released { token: EntryId::START, written: 0 };
            queues.on_lease_changed(LeaseEvent { slot: Slot(1), resource: resource.to_vec(), what });
        }
        assert_eq!(queues.take_freed(NOW), [lease()]);
        assert!(queues.take_freed(NOW).is_empty());
    }

    #[test]
    fn a_call_that_finds_the_log_full_is_retried_after_a_pause_or_at_an_alarm() {
        let (mut queues, retry_at) = (queued(2), NOW.saturating_add(RETRY_AFTER));
        for has_alarm in [false, true] {
            assert_eq!(queues.call_first(&lease(), false), Some(Call::Append(key(1))));
            queues.on_log_full(NOW, key(1), lease(), FULL);
            assert_eq!((queues.next_alarm(), queues.log_full()), (Some(retry_at), Some(FULL)));
            assert!(queues.take_freed(NOW).is_empty());
            if has_alarm {
                assert!(queues.on_alarm(NOW));
            }
            assert_eq!(queues.take_freed(if has_alarm { NOW } else { retry_at }), [lease()]);
        }
        assert_eq!((queues.next_alarm(), queues.log_full()), (None, None));
        assert!(!queues.on_alarm(NOW));
    }

    /// One lease request, and reads 2 to 6 of three keys in two slots.
    fn with_reads() -> WaitQueues {
        let mut queues = queued(1);
        for (number, name, topic) in [(2, "a", "y"), (3, "a", "x"), (4, "a", "x"), (5, "{a}b", "x"), (6, "c", "x")] {
            queues.add(key(number), Awaited::topic(name.as_bytes(), topic.into()));
        }
        queues
    }

    #[test]
    fn a_notice_wakes_one_topic_or_all_topics_of_its_key() {
        assert_eq!(with_reads().take_woken(b"a", None), [3, 4, 2].map(key));
        let mut queues = with_reads();
        assert_eq!(queues.take_woken(b"a", Some(b"x")), [3, 4].map(key));
        assert_eq!(queues.take_woken(b"a", None), [key(2)]);
    }

    #[test]
    fn a_change_affects_the_topics_of_its_key_slot_or_group() {
        let mut queues = with_reads();
        assert!(queues.has_reads() && !queued(1).has_reads());
        let changes = [Change::Key(b"{a}"), Change::Key(b"a"), Change::Slot, Change::Group];
        let counts = changes.map(|change| {
            queues.rechecks.record(&queues.queues, slot_of(b"a"), change, None);
            recheck_count(&mut queues)
        });
        assert_eq!(counts, [0, 2, 3, 4]);
    }

    fn recheck_count(queues: &mut WaitQueues) -> usize {
        core::iter::from_fn(|| queues.take_recheck()).count()
    }

    /// Reads of the consumer groups `g0` to `g99` of the stream `s`.
    fn with_groups() -> WaitQueues {
        let mut queues = WaitQueues::default();
        (0..100).for_each(|number| queues.add(key(number), Awaited::topic(b"s", format!("group g{number}").into())));
        queues
    }

    fn apply(queues: &mut WaitQueues, name: &str, args: &[&str]) {
        let write = find(name).unwrap().encode(args.iter().map(|arg| arg.as_bytes()), 0);
        queues.on_applied(slot_of(args[0].as_bytes()), &write.command());
    }

    #[test]
    fn a_write_of_a_consumer_group_rechecks_only_that_group() {
        let queues = &mut with_groups();
        for (group, count) in [("g1", 1), ("other", 0)] {
            for name in ["xack", "xclaim", "xgroup|setid"] {
                apply(queues, name, &["s", group, "0"]);
                assert_eq!(recheck_count(queues), count, "{name} of {group}");
            }
        }
    }

    #[test]
    fn changes_share_a_recheck_that_has_not_begun_and_restart_none() {
        let queues = &mut with_groups();
        let add_twice = |queues: &mut WaitQueues| (0..2).for_each(|_| apply(queues, "xadd", &["s", "*", "f", "v"]));
        add_twice(queues);
        let first = queues.take_recheck();
        add_twice(queues);
        assert!(queues.take_recheck() > first);
        assert_eq!((recheck_count(queues), queues.has_rechecks()), (98 + 100, false));
    }
}
