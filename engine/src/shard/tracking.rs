//! `CLIENT TRACKING`: invalidations for client-side caches.
//!
//! Changes are read from the committed log, here or at the leader, so none is missed whichever node leads. Each answer names the last
//! entry that it observed, and only later entries invalidate it. If a client caches several answers for a key, the
//! oldest counts. A key is invalidated once until it is read again, and never before the reply concerned is sent: the
//! client would cache that reply for ever.
//!
//! Invalidations are sent on commit, when a `READONLY` read at another node may still briefly return the old value.
//! Clients should therefore cache only what they read on the tracking connection. With `reads.any`, invalidations wait
//! until all nodes that serve reads agree.
//!
//! If this node may miss changes to a group, it invalidates all tracked keys of that group. This happens when
//! entries were trimmed, the leader is unreachable, or the replica is receiving a snapshot.
//!
//! A client's own write cannot wait for the log: clients read their cache as soon as they have the reply. So the keys that it
//! may have changed are invalidated ahead of that reply; see [`Tracker::record_own_write`].
//!
//! The keys that a script reads are known only with its answer. Until then the changes of its whole slot are kept.
//!
//! # Time and units
//! An invalidation is sent when this node learns of the commit. The groups of an unreachable leader are invalidated
//! when its connection closes, after at most 3 s of silence.
//!
//! # Bounds
//! Beyond its [limit](Tracker::set_limit), the [`table`] evicts keys by invalidating them. A client is disconnected
//! when its output buffer is full. More than [`QUEUED_MAX`] invalidations that wait for replies collapse into one for
//! all keys. A script that has missed more than [`WATCHED_CHANGES_MAX`] changes has its keys invalidated at once.

mod table;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Changed;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, Slot};
use crate::base::planted;
use crate::base::scheduler::Budget;
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::Instant;
use table::{KEY_OVERHEAD_BYTES, Reader, Table};

/// A short key that is added to a full table evicts at most so many others. [`Tracker::reclaim`] does the rest.
const EVICTED_PER_READ: usize = 8;
/// Minimum delay between a reply and its invalidation. Some clients, such as redis-rs 1.8, lose an invalidation that
/// arrives before they have cached the reply.
const CACHED_WITHIN: Duration = Duration::from_millis(5);
/// Maximum number of invalidations queued for one client.
const QUEUED_MAX: usize = 64 << 10;
/// Maximum number of changes kept for the scripts of one slot.
const WATCHED_CHANGES_MAX: usize = 256;
/// Maximum number of own changes remembered for a `BCAST` client. The log invalidates older ones a second time.
const ANNOUNCED_MAX: usize = 64;

/// The tracked keys and pending invalidations of one CPU. `C` names a connection.
#[derive(Debug)]
pub struct Tracker<C> {
    /// The readers of each key, including reads in flight.
    table: Table<C>,
    broadcasts: Vec<Broadcast<C>>,
    /// Invalidations to send, in order.
    due: BTreeMap<C, Vec<Invalidation>>,
    /// Invalidations delayed until the client has cached the reply.
    delayed: VecDeque<(Instant, C, Invalidation)>,
    /// How many invalidations of each key are due or delayed for a reader, which still caches the key.
    unsent: BTreeMap<C, BTreeMap<Vec<u8>, u32>>,
    /// The slots with scripts in flight.
    watches: BTreeMap<Slot, Watch<C>>,
    /// Orders the scripts and the changes of all watches.
    clock: u64,
}

/// A client in `BCAST` mode.
#[derive(Debug)]
struct Broadcast<C> {
    conn: C,
    prefixes: Vec<Vec<u8>>,
    /// Its own changes that it was told of with their replies, until the log reports them.
    announced: VecDeque<((GroupId, EntryId), Vec<u8>)>,
}

impl<C> Broadcast<C> {
    fn covers(&self, key: Option<&[u8]>) -> bool {
        key.is_none_or(|key| self.prefixes.iter().any(|prefix| key.starts_with(prefix)))
    }

    /// Returns whether the client was told of a change already, and forgets that.
    fn take_announced(&mut self, changed: &Changed<'_>) -> bool {
        let position =
            self.announced.iter().position(|(at, key)| *at == changed.at && changed.key == Some(key.as_slice()));
        position.and_then(|position| self.announced.remove(position)).is_some()
    }
}

/// What a client's own request may have changed.
#[derive(Clone, Copy, Debug)]
pub struct OwnWrite<'a> {
    /// The slots concerned.
    pub slots: SlotRange,
    /// `None`: perhaps all keys of these slots.
    pub key: Option<&'a [u8]>,
    /// Its committed entry, if that is known, and the reply has no value from before it.
    pub at: Option<(GroupId, EntryId)>,
    /// Whether all earlier replies are written, so that its invalidations leave at once. Otherwise they wait with its reply.
    pub is_next: bool,
}

/// The changes of a slot since its oldest script in flight was sent.
#[derive(Debug)]
struct Watch<C> {
    /// By the time when each was sent.
    scripts: BTreeMap<u64, C>,
    changes: VecDeque<WatchedChange>,
    /// The time and the entry of the last change for which there was no room.
    dropped: (u64, LogIndex),
}

#[derive(Debug)]
struct WatchedChange {
    time: u64,
    /// `None` for all keys.
    key: Option<Vec<u8>>,
    at: (GroupId, EntryId),
}

impl<C> Reader<C> {
    /// Returns by when the client will have cached its last reply, unless that is past.
    fn uncached_until(&self, now: Instant) -> Option<Instant> {
        Some(self.read_at.saturating_add(CACHED_WITHIN)).filter(|until| now < *until)
    }
}

/// A message that has a client drop what it has cached.
#[derive(Debug)]
pub struct Invalidation {
    /// `None` for all keys.
    pub key: Option<Vec<u8>>,
    /// The entry that has changed it, if that is why.
    pub at: Option<(GroupId, EntryId)>,
    /// Sent once the replies before this sequence number are written, since they may contain the old value. Never less
    /// than that of the previous invalidation.
    after: u64,
}

impl Invalidation {
    fn of(key: &[u8], at: Option<(GroupId, EntryId)>) -> Self {
        Self { key: Some(key.to_vec()), at, after: 0 }
    }
}

impl<C> Default for Tracker<C> {
    fn default() -> Self {
        let (table, broadcasts, due, delayed, unsent, watches, clock) = Default::default();
        Self { table, broadcasts, due, delayed, unsent, watches, clock }
    }
}

impl<C: Copy + Ord> Tracker<C> {
    /// Sets or clears a connection's `BCAST` prefixes.
    pub fn set_prefixes(&mut self, conn: C, prefixes: Option<Vec<Vec<u8>>>) {
        self.broadcasts.retain(|broadcast| broadcast.conn != conn);
        self.broadcasts.extend(prefixes.map(|prefixes| Broadcast { conn, prefixes, announced: VecDeque::new() }));
    }

    /// Limits the memory of the tracked keys, to between 256 KiB and the default of 128 MiB. [`Tracker::reclaim`] evicts any excess.
    pub fn set_limit(&mut self, bytes: usize) {
        self.table.set_limit(bytes);
    }

    /// Ends tracking for all connections. [`Tracker::reclaim`] frees their keys.
    pub fn forget_all(&mut self) {
        *self = Self { table: core::mem::take(&mut self.table), ..Self::default() };
        self.table.forget_all();
    }

    /// Ends tracking for a connection. [`Tracker::reclaim`] frees its keys.
    pub fn forget(&mut self, conn: C) {
        self.table.forget(conn);
        self.set_prefixes(conn, None);
        self.due.remove(&conn);
        if self.unsent.remove(&conn).is_some() {
            self.delayed.retain(|(_, other, _)| *other != conn);
        }
        self.watches.retain(|_, watch| {
            watch.scripts.retain(|_, other| *other != conn);
            !watch.scripts.is_empty()
        });
    }

    /// Keeps the changes of a slot for a script that is about to be sent. Returns the time that names this watch.
    pub fn watch_slot(&mut self, conn: C, slot: Slot) -> u64 {
        self.clock += 1;
        let empty = || Watch { scripts: BTreeMap::new(), changes: VecDeque::new(), dropped: (0, LogIndex(0)) };
        self.watches.entry(slot).or_insert_with(empty).scripts.insert(self.clock, conn);
        self.clock
    }

    /// Applies the changes that a script has not `seen` to its `keys`, for which [`Tracker::begin_read`] was just called.
    pub fn replay_changes(
        &mut self,
        conn: C,
        (slot, since): (Slot, u64),
        (group, seen): (GroupId, LogIndex),
        keys: &[Vec<u8>],
    ) {
        let Some(Watch { changes, dropped, .. }) = self.watches.get(&slot) else { return };
        // The last change of each key, and under `None` of all.
        let mut unseen = BTreeMap::new();
        for change in changes.iter().filter(|change| change.time >= since && change.at.1.index > seen) {
            unseen.insert(change.key.as_deref(), change.at);
        }
        if dropped.0 >= since && dropped.1 > seen {
            unseen.insert(None, (group, EntryId { epoch: Epoch(0), index: LogIndex(u64::MAX) }));
        }
        for key in keys {
            let Some(at) = unseen.get(&Some(key.as_slice())).or(unseen.get(&None)) else { continue };
            if let Some(reader) = self.table.find(key, conn) {
                reader.changed = reader.changed.filter(|(_, id)| id.index > at.1.index).or(Some(*at));
            }
        }
    }

    /// Ends a watch.
    pub fn unwatch_slot(&mut self, slot: Slot, since: u64) {
        let Some(watch) = self.watches.get_mut(&slot) else { return };
        watch.scripts.remove(&since);
        match watch.scripts.keys().next().copied() {
            Some(oldest) => while watch.changes.pop_front_if(|change| change.time < oldest).is_some() {},
            None => _ = self.watches.remove(&slot),
        }
    }

    /// Starts tracking a key that is about to be read.
    pub fn begin_read(&mut self, conn: C, key: &[u8], is_open: impl Fn(C) -> bool) {
        if let Some(reader) = self.table.find(key, conn) {
            reader.in_flight += 1;
            return;
        }
        self.table.add(conn, key, &is_open);
        for _ in 0..EVICTED_PER_READ + key.len() / KEY_OVERHEAD_BYTES {
            if !self.table.must_evict() {
                break;
            }
            self.evict(&is_open);
        }
    }

    /// Records that the reply to a read was written, which has `seen` an entry unless it failed. `is_followed`: this node
    /// receives all changes of the key's group.
    pub fn end_read(&mut self, now: Instant, (conn, key): (C, &[u8]), seen: Option<LogIndex>, is_followed: bool) {
        let mut changed = None;
        // Otherwise the key was evicted meanwhile.
        if let Some(reader) = self.table.find(key, conn) {
            (reader.in_flight, reader.read_at) = (reader.in_flight.saturating_sub(1), now);
            reader.seen = reader.seen.into_iter().chain(seen).min();
            changed =
                reader.changed.filter(|(_, id)| reader.in_flight == 0 && id.index > reader.seen.unwrap_or_default());
            if is_followed && changed.is_none() {
                return;
            }
            self.table.remove_reader(key, conn);
        }
        self.queue(conn, key, changed, Some(now.saturating_add(CACHED_WITHIN)));
    }

    /// Adds the invalidations that must precede the reply to a client's own write.
    ///
    /// A key that was read within [`CACHED_WITHIN`] is invalidated again after that time.
    pub fn record_own_write(&mut self, now: Instant, conn: C, write: &OwnWrite<'_>, out: &mut Vec<Invalidation>) {
        if let Some(broadcast) = self.broadcasts.iter_mut().find(|broadcast| broadcast.conn == conn) {
            if !broadcast.covers(write.key) {
                return;
            } else if let Some((at, key)) = write.at.zip(write.key).filter(|_| write.is_next) {
                broadcast.announced.truncate(ANNOUNCED_MAX - 1);
                broadcast.announced.push_front((at, key.to_vec()));
            }
            out.push(Invalidation { key: write.key.map(<[u8]>::to_vec), at: write.at, after: 0 });
        } else if let Some(key) = write.key {
            out.extend(self.drop_own_copy(now, conn, key, write).then(|| Invalidation::of(key, write.at)));
        } else {
            let tracked = self.table.range(write.slots);
            let read = tracked.filter(|(_, readers)| readers.iter().any(|reader| reader.conn == conn));
            let unsent = self.unsent.get(&conn).into_iter().flat_map(BTreeMap::keys);
            let unsent = unsent.filter(|key| write.slots.contains(slot_of(key)));
            let keys: BTreeSet<Vec<u8>> = read.map(|(key, _)| key).chain(unsent).cloned().collect();
            // The slots may be those of several groups, whose indexes do not compare.
            for key in keys {
                self.record_own_write(now, conn, &OwnWrite { key: Some(&key), at: None, ..*write }, out);
            }
        }
    }

    /// Queues the invalidations for a change. `is_exempt`: the connection has made it, and wants none for its own writes.
    /// `reads_end`: the sequence number after the connection's last reply that may hold an old value.
    pub fn record_change(
        &mut self,
        now: Instant,
        changed: &Changed<'_>,
        is_exempt: impl Fn(C) -> bool,
        reads_end: impl Fn(C) -> u64,
    ) {
        if changed.is_wakeup() {
            return;
        } else if let Some(key) = changed.key {
            self.invalidate(now, key, changed.at, &is_exempt);
        } else {
            let keys = self.table.range(changed.slots).map(|(key, _)| key);
            for key in keys.cloned().collect::<Vec<_>>() {
                self.invalidate(now, &key, changed.at, &is_exempt);
            }
        }
        for (_, watch) in self.watches.range_mut(changed.slots.first..=changed.slots.last) {
            let key = changed.key.map(<[u8]>::to_vec);
            watch.changes.push_back(WatchedChange { time: self.clock, key, at: changed.at });
            if watch.changes.len() > WATCHED_CHANGES_MAX
                && let Some(oldest) = watch.changes.pop_front()
            {
                watch.dropped = (oldest.time, watch.dropped.1.max(oldest.at.1.index));
            }
        }
        for broadcast in &mut self.broadcasts {
            let conn = broadcast.conn;
            if broadcast.covers(changed.key) && !is_exempt(conn) && !broadcast.take_announced(changed) {
                let queue = self.due.entry(conn).or_default();
                let key = changed.key.filter(|_| queue.len() < QUEUED_MAX).map(<[u8]>::to_vec);
                if key.is_none() {
                    queue.clear();
                }
                queue.push(Invalidation { key, at: Some(changed.at), after: reads_end(conn) });
            }
        }
    }

    /// Takes the invalidations to send now. `next_reply` returns the sequence number of a connection's first unwritten reply, or
    /// `None` if it no longer tracks keys.
    pub fn take_due(&mut self, now: Instant, next_reply: impl Fn(C) -> Option<u64>) -> Vec<(C, Vec<Invalidation>)> {
        while let Some((_, conn, invalidation)) = self.delayed.pop_front_if(|(at, ..)| *at <= now) {
            self.due.entry(conn).or_default().push(invalidation);
        }
        let mut due: Vec<(C, Vec<Invalidation>)> = Vec::new();
        self.due.retain(|conn, queue| {
            let Some(next) = next_reply(*conn) else {
                self.unsent.remove(conn);
                return false;
            };
            let len = queue.partition_point(|invalidation| invalidation.after <= next);
            due.extend((len > 0).then(|| (*conn, queue.drain(..len).collect())));
            !queue.is_empty()
        });
        due.iter().for_each(|(conn, sent)| self.record_sent(*conn, sent));
        due
    }

    /// Returns when the next delayed invalidation is due.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        self.delayed.front().map(|(at, ..)| *at)
    }

    /// Whether [`Tracker::reclaim`] has work to do.
    #[inline]
    #[must_use]
    pub fn has_excess(&self) -> bool {
        self.table.is_sweeping() || self.table.must_evict()
    }

    /// Frees the keys of connections that no longer track any, and then evicts what exceeds the limit, while the budget lasts.
    pub fn reclaim(&mut self, budget: &mut Budget, is_tracking: impl Fn(C) -> bool) {
        while self.has_excess() {
            let bytes =
                if self.table.is_sweeping() { self.table.sweep_next(&is_tracking) } else { self.evict(&is_tracking) };
            if !budget.spend_bytes(bytes) {
                return;
            }
        }
    }

    /// Takes a step of eviction. Returns about how many bytes it has queued.
    fn evict(&mut self, is_open: impl Fn(C) -> bool) -> usize {
        let Some((key, readers)) = self.table.evict_next(is_open) else { return 0 };
        for reader in &readers {
            self.queue(reader.conn, &key, None, Some(reader.read_at.saturating_add(CACHED_WITHIN)));
        }
        readers.len() * 2 * (KEY_OVERHEAD_BYTES + key.len())
    }

    fn invalidate(&mut self, now: Instant, key: &[u8], at: (GroupId, EntryId), is_exempt: impl Fn(C) -> bool) {
        let mut readers = self.table.take(key);
        readers.retain_mut(|reader| {
            if reader.seen.is_some_and(|seen| at.1.index <= seen) {
                return true;
            } else if is_exempt(reader.conn) {
                // The writer keeps its cache entry until another client changes the key.
                reader.seen = Some(at.1.index);
                return true;
            }
            // A read in flight may need a second invalidation. The first cannot wait for it, as earlier replies may block.
            let is_reading = reader.in_flight > 0;
            if is_reading && !planted::is(planted::router::CHANGE_DURING_READ_IGNORED) {
                reader.changed = Some(at);
            }
            if !is_reading || reader.seen.take().is_some() {
                self.queue(reader.conn, key, Some(at), reader.uncached_until(now));
            }
            is_reading
        });
        self.table.put(key, readers);
    }

    /// Returns whether a client may cache a value of `key` from before its own write.
    fn drop_own_copy(&mut self, now: Instant, conn: C, key: &[u8], write: &OwnWrite<'_>) -> bool {
        let is_unsent = self.unsent.get(&conn).is_some_and(|keys| keys.contains_key(key));
        let Some(reader) = self.table.find(key, conn) else { return is_unsent };
        let is_old = reader.seen.is_some_and(|seen| write.at.is_none_or(|(_, id)| seen < id.index));
        if !write.is_next {
            // The earlier replies may include reads of the key. They may also block, so the log invalidates it as usual.
            return is_unsent || is_old || reader.in_flight > 0;
        } else if !is_old {
            return is_unsent;
        }
        reader.seen = None;
        let (repeat_at, is_reading) = (reader.uncached_until(now), reader.in_flight > 0);
        if !is_reading {
            self.table.remove_reader(key, conn);
        }
        if repeat_at.is_some() {
            self.queue(conn, key, write.at, repeat_at);
        }
        true
    }

    /// Queues the invalidation of a reader's key, to be sent at once unless it is `delayed_until` some time.
    fn queue(&mut self, conn: C, key: &[u8], at: Option<(GroupId, EntryId)>, delayed_until: Option<Instant>) {
        *self.unsent.entry(conn).or_default().entry(key.to_vec()).or_default() += 1;
        match delayed_until {
            Some(due_at) => self.delayed.push_back((due_at, conn, Invalidation::of(key, at))),
            None => self.due.entry(conn).or_default().push(Invalidation::of(key, at)),
        }
    }

    fn record_sent(&mut self, conn: C, sent: &[Invalidation]) {
        let Some(unsent) = self.unsent.get_mut(&conn) else { return };
        for key in sent.iter().filter_map(|invalidation| invalidation.key.as_ref()) {
            match unsent.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => _ = unsent.remove(key),
            }
        }
        if unsent.is_empty() {
            self.unsent.remove(&conn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Instant = Instant(1_000_000_000);

    fn change(key: &str, index: u64) -> Changed<'_> {
        let (slot, id) = (slot_of(key.as_bytes()), EntryId { epoch: Epoch(1), index: LogIndex(index) });
        Changed {
            slots: SlotRange { first: slot, last: slot },
            key: Some(key.as_bytes()),
            at: (GroupId(0), id),
            event: "",
        }
    }

    /// Returns a tracker whose client 1 has read `k` at entry 1 and time 0.
    fn with_reader() -> Tracker<u8> {
        let mut tracker = Tracker::default();
        tracker.begin_read(1, b"k", |_| true);
        tracker.end_read(Instant(0), (1, b"k"), Some(LogIndex(1)), true);
        tracker
    }

    fn own(&Changed { slots, key, at, .. }: &Changed<'static>) -> OwnWrite<'static> {
        OwnWrite { slots, key, at: Some(at), is_next: true }
    }

    fn count_before_reply(tracker: &mut Tracker<u8>, now: Instant, write: &OwnWrite<'_>) -> usize {
        let mut out = Vec::new();
        tracker.record_own_write(now, 1, write, &mut out);
        out.len()
    }

    fn count_from_log(tracker: &mut Tracker<u8>, changed: &Changed<'_>) -> usize {
        tracker.record_change(LATER, changed, |_| false, |_| 0);
        let count = tracker.take_due(LATER, |_| Some(0)).iter().map(|(_, due)| due.len()).sum();
        assert!(tracker.unsent.is_empty());
        count
    }

    #[test]
    fn an_own_write_is_invalidated_with_its_reply_and_again_only_if_that_may_be_lost() {
        let changed = change("k", 2);
        for (now, is_next, repeats) in [(LATER, true, 0), (Instant(1), true, 1), (LATER, false, 1)] {
            let mut tracker = with_reader();
            assert_eq!(count_before_reply(&mut tracker, now, &own(&change("unread", 2))), 0);
            assert_eq!(count_before_reply(&mut tracker, now, &OwnWrite { is_next, ..own(&changed) }), 1);
            assert_eq!(count_from_log(&mut tracker, &changed), repeats);
        }
    }

    #[test]
    fn an_own_write_does_not_wait_for_a_delayed_invalidation() {
        for key in [Some(&b"k"[..]), None] {
            let mut tracker = with_reader();
            tracker.record_change(Instant(1), &change("k", 2), |_| false, |_| 0);
            assert_eq!(count_before_reply(&mut tracker, Instant(2), &OwnWrite { key, ..own(&change("k", 3)) }), 1);
        }
    }

    #[test]
    fn a_broadcast_client_is_told_of_its_own_write_once() {
        let mut tracker = Tracker::default();
        tracker.set_prefixes(1, Some(vec![b"k".to_vec()]));
        assert_eq!(count_before_reply(&mut tracker, LATER, &own(&change("other", 2))), 0);
        assert_eq!(count_before_reply(&mut tracker, LATER, &own(&change("k", 3))), 1);
        assert_eq!([3, 4].map(|index| count_from_log(&mut tracker, &change("k", index))), [0, 1]);
    }

    /// Returns the keys that are invalidated if `changed` are reported, from entry 1 on, before the answer of a script.
    fn invalidated(changed: &[&str], seen: u64) -> Vec<Vec<u8>> {
        let (mut tracker, slot, keys) = (Tracker::default(), slot_of(b"t"), [b"{t}a".to_vec(), b"{t}b".to_vec()]);
        let since = tracker.watch_slot(1, slot);
        for (index, key) in (1..).zip(changed) {
            tracker.record_change(Instant(0), &change(key, index), |_| false, |_| 0);
        }
        keys.iter().for_each(|key| tracker.begin_read(1, key, |_| true));
        tracker.replay_changes(1, (slot, since), (GroupId(0), LogIndex(seen)), &keys);
        tracker.unwatch_slot(slot, since);
        assert!(tracker.watches.is_empty());
        keys.iter().for_each(|key| tracker.end_read(Instant(0), (1, key), Some(LogIndex(seen)), true));
        let due = tracker.take_due(Instant(0).saturating_add(CACHED_WITHIN), |_| Some(1));
        due.into_iter().flat_map(|(_, due)| due).filter_map(|invalidation| invalidation.key).collect()
    }

    #[test]
    fn a_change_that_overtakes_the_answer_of_a_script_invalidates_its_read() {
        assert_eq!(invalidated(&["{t}a", "{t}b", "{t}c"], 1), [b"{t}b"]);
        let many = [&["{t}a"][..], &["{t}c"; WATCHED_CHANGES_MAX]].concat();
        assert_eq!(invalidated(&many, 0), [b"{t}a", b"{t}b"]);
        assert!(invalidated(&many, 1).is_empty());
    }

    fn read_keys(tracker: &mut Tracker<u8>, conn: u8, count: usize) {
        for key in (0..count).map(|number| format!("{conn}:{number}").into_bytes()) {
            tracker.begin_read(conn, &key, |_| true);
            tracker.end_read(Instant(0), (conn, &key), Some(LogIndex(1)), true);
        }
    }

    /// Returns how many slices of 100 steps it takes.
    fn reclaim_all(tracker: &mut Tracker<u8>, is_tracking: impl Fn(u8) -> bool) -> usize {
        let mut count = 0;
        while tracker.has_excess() {
            tracker.reclaim(&mut Budget::of_steps(100), &is_tracking);
            count += 1;
            assert!(count < 1_000, "it does not end");
        }
        count
    }

    #[test]
    fn the_keys_of_closed_connections_are_freed_in_slices() {
        let mut tracker = with_reader();
        let bytes = tracker.table.bytes();
        tracker.begin_read(2, b"k", |_| true);
        for conn in [2, 3] {
            read_keys(&mut tracker, conn, 2_000);
            tracker.forget(conn);
        }
        assert!(reclaim_all(&mut tracker, |conn| conn == 1) >= 40);
        assert_eq!(tracker.table.bytes(), bytes);
        assert_eq!(count_from_log(&mut tracker, &change("k", 2)), 1);

        read_keys(&mut tracker, 1, 2_000);
        tracker.forget_all();
        assert!(reclaim_all(&mut tracker, |_| false) >= 20);
        assert_eq!((tracker.table.bytes(), tracker.wake_at()), (0, None));
    }

    #[test]
    fn a_connection_with_few_keys_starts_no_sweep() {
        let mut tracker = Tracker::default();
        read_keys(&mut tracker, 1, 2_000);
        read_keys(&mut tracker, 2, 10);
        tracker.forget(2);
        assert!(!tracker.has_excess());
    }

    #[test]
    fn a_table_shrinks_to_its_limit_and_invalidates_every_key_that_it_drops() {
        const LIMIT: usize = 300 << 10;
        let mut tracker = Tracker::default();
        read_keys(&mut tracker, 1, 3_000);
        tracker.set_limit(LIMIT);
        assert!(reclaim_all(&mut tracker, |_| true) >= 20);
        assert!((LIMIT - 1024..=LIMIT).contains(&tracker.table.bytes()));
        read_keys(&mut tracker, 2, 3_000);
        assert!(tracker.table.bytes() <= LIMIT);

        assert!(tracker.take_due(Instant(1), |_| Some(0)).is_empty(), "the replies may not be cached yet");
        let due = tracker.take_due(LATER, |_| Some(0));
        let mut keys: BTreeSet<_> = due.into_iter().flat_map(|(_, due)| due).filter_map(|one| one.key).collect();
        let all = SlotRange { first: Slot(0), last: Slot(16_383) };
        keys.extend(tracker.table.range(all).map(|(key, _)| key.clone()));
        assert_eq!(keys.len(), 6_000);
    }

    #[test]
    fn eviction_spares_reads_in_flight_and_ends_if_only_those_are_left() {
        let mut tracker = Tracker::default();
        (0..1_000).for_each(|number| tracker.begin_read(1, format!("{number}").as_bytes(), |_| true));
        tracker.set_limit(0);
        assert!(reclaim_all(&mut tracker, |_| true) > 0);
        assert_eq!(count_from_log(&mut tracker, &change("7", 2)), 0);
        tracker.begin_read(1, b"7", |_| true);
        [1, 2].into_iter().for_each(|seen| tracker.end_read(Instant(0), (1, b"7"), Some(LogIndex(seen)), true));
        assert_eq!(tracker.take_due(LATER, |_| Some(0)).len(), 1, "the first answer is stale");
    }
}
