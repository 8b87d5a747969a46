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
//! # Time and units
//! An invalidation is sent when this node learns of the commit. The groups of an unreachable leader are invalidated
//! when its connection closes, after at most 3 s of silence.
//!
//! # Bounds
//! Each CPU tracks [`BYTES_MAX`] of keys and readers, then evicts keys by invalidating them. A client is disconnected
//! when its output buffer is full. More than [`QUEUED_MAX`] invalidations that wait for replies collapse into one for
//! all keys.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use super::Changed;
use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::planted;
use crate::base::slots::slot_of;
use crate::base::time::Instant;

/// Memory limit of one CPU's tracking table.
const BYTES_MAX: usize = 128 << 20;
/// Approximate overhead per tracked key.
const KEY_OVERHEAD_BYTES: usize = 128;
/// Minimum delay between a reply and its invalidation. Some clients, such as redis-rs 1.8, lose an invalidation that
/// arrives before they have cached the reply.
const CACHED_WITHIN: Duration = Duration::from_millis(5);
/// Maximum number of invalidations queued for one client.
const QUEUED_MAX: usize = 64 << 10;

/// The tracked keys and pending invalidations of one CPU. `C` names a connection.
#[derive(Debug)]
pub struct Tracker<C> {
    /// The readers of each key, including reads in flight. Indexed by slot, since bulk changes affect whole slots.
    slots: BTreeMap<Slot, Keys<C>>,
    bytes: usize,
    /// Clients in `BCAST` mode, with their prefixes.
    broadcasts: Vec<(C, Vec<Vec<u8>>)>,
    /// Invalidations to send, in order.
    due: BTreeMap<C, Vec<Invalidation>>,
    /// Invalidations delayed until the client has cached the reply.
    delayed: VecDeque<(Instant, C, Invalidation)>,
}

type Keys<C> = BTreeMap<Vec<u8>, Vec<Reader<C>>>;

/// A client and one key.
#[derive(Clone, Copy, Debug)]
struct Reader<C> {
    conn: C,
    in_flight: u32,
    /// The last entry observed by its oldest cached answer, if it has one.
    seen: Option<LogIndex>,
    /// When the last reply with the key was written.
    read_at: Instant,
    /// The last entry that has changed the key while it was being read.
    changed: Option<(GroupId, EntryId)>,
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
        let (slots, bytes, broadcasts, due, delayed) = Default::default();
        Self { slots, bytes, broadcasts, due, delayed }
    }
}

impl<C: Copy + Ord> Tracker<C> {
    /// Sets or clears a connection's `BCAST` prefixes.
    pub fn set_prefixes(&mut self, conn: C, prefixes: Option<Vec<Vec<u8>>>) {
        self.broadcasts.retain(|(other, _)| *other != conn);
        self.broadcasts.extend(prefixes.map(|prefixes| (conn, prefixes)));
    }

    /// Ends tracking for a connection.
    pub fn forget(&mut self, conn: C) {
        self.set_prefixes(conn, None);
        self.due.remove(&conn);
    }

    /// Starts tracking a key that is about to be read.
    pub fn begin_read(&mut self, conn: C, key: &[u8], is_open: impl Fn(C) -> bool) {
        if let Some(reader) = self.find(key, conn) {
            reader.in_flight += 1;
            return;
        }
        while self.bytes >= BYTES_MAX
            && let Some(evicted) = self.slots.values().flat_map(Keys::keys).next().cloned()
        {
            for reader in self.take(&evicted) {
                self.due.entry(reader.conn).or_default().push(Invalidation::of(&evicted, None));
            }
        }
        let mut readers = self.take(key);
        if readers.len() == readers.capacity() {
            readers.retain(|reader| is_open(reader.conn));
        }
        readers.push(Reader { conn, in_flight: 1, seen: None, read_at: Instant(0), changed: None });
        self.put(key, readers);
    }

    /// Records that the reply to a read was written, which has `seen` an entry unless it failed. `is_followed`: this node
    /// receives all changes of the key's group.
    pub fn end_read(&mut self, now: Instant, (conn, key): (C, &[u8]), seen: Option<LogIndex>, is_followed: bool) {
        let mut changed = None;
        // Otherwise the key was evicted meanwhile.
        if let Some(reader) = self.find(key, conn) {
            (reader.in_flight, reader.read_at) = (reader.in_flight.saturating_sub(1), now);
            reader.seen = reader.seen.into_iter().chain(seen).min();
            changed =
                reader.changed.filter(|(_, id)| reader.in_flight == 0 && id.index > reader.seen.unwrap_or_default());
            if is_followed && changed.is_none() {
                return;
            }
            let mut readers = self.take(key);
            readers.retain(|reader| reader.conn != conn);
            self.put(key, readers);
        }
        self.delayed.push_back((now.saturating_add(CACHED_WITHIN), conn, Invalidation::of(key, changed)));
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
            let keys = self.slots.range(changed.slots.first..=changed.slots.last).flat_map(|(_, keys)| keys.keys());
            for key in keys.cloned().collect::<Vec<_>>() {
                self.invalidate(now, &key, changed.at, &is_exempt);
            }
        }
        for (conn, prefixes) in &self.broadcasts {
            let is_covered = changed.key.is_none_or(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)));
            if is_covered && !is_exempt(*conn) {
                let queue = self.due.entry(*conn).or_default();
                let key = changed.key.filter(|_| queue.len() < QUEUED_MAX).map(<[u8]>::to_vec);
                if key.is_none() {
                    queue.clear();
                }
                queue.push(Invalidation { key, at: Some(changed.at), after: reads_end(*conn) });
            }
        }
    }

    /// Takes the invalidations to send now. `next_reply` returns the sequence number of a connection's first unwritten reply, or
    /// `None` if it no longer tracks keys.
    pub fn take_due(&mut self, now: Instant, next_reply: impl Fn(C) -> Option<u64>) -> Vec<(C, Vec<Invalidation>)> {
        while let Some((_, conn, invalidation)) = self.delayed.pop_front_if(|(at, ..)| *at <= now) {
            self.due.entry(conn).or_default().push(invalidation);
        }
        let mut due = Vec::new();
        self.due.retain(|conn, queue| {
            let Some(next) = next_reply(*conn) else { return false };
            let len = queue.partition_point(|invalidation| invalidation.after <= next);
            due.extend((len > 0).then(|| (*conn, queue.drain(..len).collect())));
            !queue.is_empty()
        });
        due
    }

    /// Returns when the next delayed invalidation is due.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        self.delayed.front().map(|(at, ..)| *at)
    }

    fn invalidate(&mut self, now: Instant, key: &[u8], at: (GroupId, EntryId), is_exempt: impl Fn(C) -> bool) {
        let mut readers = self.take(key);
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
                let (due_at, invalidation) =
                    (reader.read_at.saturating_add(CACHED_WITHIN), Invalidation::of(key, Some(at)));
                if due_at <= now {
                    self.due.entry(reader.conn).or_default().push(invalidation);
                } else {
                    self.delayed.push_back((due_at, reader.conn, invalidation));
                }
            }
            is_reading
        });
        self.put(key, readers);
    }

    fn find(&mut self, key: &[u8], conn: C) -> Option<&mut Reader<C>> {
        self.slots.get_mut(&slot_of(key))?.get_mut(key)?.iter_mut().find(|reader| reader.conn == conn)
    }

    fn take(&mut self, key: &[u8]) -> Vec<Reader<C>> {
        let slot = slot_of(key);
        let Some(readers) = self.slots.get_mut(&slot).and_then(|keys| keys.remove(key)) else { return Vec::new() };
        if self.slots[&slot].is_empty() {
            self.slots.remove(&slot);
        }
        self.bytes -= bytes_of(key, &readers);
        readers
    }

    fn put(&mut self, key: &[u8], readers: Vec<Reader<C>>) {
        if !readers.is_empty() {
            self.bytes += bytes_of(key, &readers);
            self.slots.entry(slot_of(key)).or_default().insert(key.to_vec(), readers);
        }
    }
}

/// Allows for the list's growth by doubling.
fn bytes_of<C>(key: &[u8], readers: &[Reader<C>]) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + 2 * size_of_val(readers)
}
