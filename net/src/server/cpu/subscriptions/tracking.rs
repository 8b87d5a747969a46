//! `CLIENT TRACKING`: invalidations for client-side caches.
//!
//! Changes are read from the local committed log, so none is missed whichever node leads. Each answer names the last
//! entry that it observed, and only later entries invalidate it. If a client caches several answers for a key, the
//! oldest counts. A key is invalidated once until it is read again, and never before the reply concerned is sent: the
//! client would cache that reply for ever.
//!
//! Invalidations are sent on commit, when a `READONLY` read at another node may still briefly return the old value.
//! Clients should therefore cache only what they read on the tracking connection. With `reads.any`, invalidations wait
//! until all nodes that serve reads agree.
//!
//! If this node may miss changes to a group, it invalidates all tracked keys of that group. This happens when it does
//! not hold the group, entries were trimmed, the leader is unreachable, or the replica is receiving a snapshot.
//!
//! # Time and units
//! An invalidation is sent when this node learns of the commit. The groups of an unreachable leader are invalidated
//! when its connection closes, after at most 3 s of silence.
//!
//! # Bounds
//! Each CPU tracks [`BYTES_MAX`] of keys and readers, then evicts keys by invalidating them. A client is disconnected
//! when its output buffer is full. More than [`NOTICES_MAX`] invalidations that wait for replies collapse into one for
//! all keys.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::changes::event_of;
use quorate_engine::engine::Engine;
use quorate_engine::ids::{EntryId, Epoch, GroupId, LogIndex, Slot};
use quorate_engine::machine::command::{Change, Command};
use quorate_engine::slots::{SlotRange, slot_of};
use quorate_engine::time::Instant;

use crate::io::transport::ConnId;
use crate::protocol::resp::session::{Tracked, Tracking};
use crate::protocol::resp::{Encoder, Protocol};
use crate::protocol::wire::{Audience, Publish};

use super::pubsub::drop_listener;
use crate::server::cpu::Cpu;
use crate::server::cpu::connections::meta::Meta;
use crate::server::cpu::connections::replies::Read;
use crate::server::cpu::front::Front;
use crate::server::cpu::peers::links::RecordKind;

/// Memory limit of one CPU's tracking table.
const BYTES_MAX: usize = 128 << 20;
/// Approximate overhead per tracked key.
const KEY_OVERHEAD_BYTES: usize = 128;
/// Memory per reader of a key, allowing for growth by doubling.
const READER_BYTES: usize = 2 * size_of::<Reader>();
/// Minimum delay between a reply and its invalidation. Some clients, such as redis-rs 1.8, lose an invalidation that
/// arrives before they have cached the reply.
const COPIED_WITHIN: Duration = Duration::from_millis(5);
/// Maximum number of invalidations queued for one client.
const NOTICES_MAX: usize = 64 << 10;

/// The tracked keys and pending invalidations of one CPU.
#[derive(Debug, Default)]
pub(crate) struct Trackers {
    copies: Copies,
    /// Clients in `BCAST` mode, with their prefixes.
    broadcasts: Vec<(ConnId, Vec<Vec<u8>>)>,
    /// The last scanned entry of each of this CPU's groups; `None` while no client of the node follows changes.
    looked_at: Option<BTreeMap<GroupId, LogIndex>>,
    /// Invalidations to send, in order.
    due: BTreeMap<ConnId, Vec<Notice>>,
    /// Invalidations delayed until the client has cached the reply.
    later: VecDeque<(Instant, ConnId, Vec<u8>, Option<At>)>,
}

/// The readers of each tracked key, including reads in flight.
#[derive(Debug, Default)]
struct Copies {
    /// Indexed by slot, since bulk changes affect whole slots.
    slots: BTreeMap<Slot, HashMap<Vec<u8>, Vec<Reader>>>,
    bytes: usize,
}

impl Copies {
    fn get_mut(&mut self, key: &[u8]) -> Option<&mut Vec<Reader>> {
        self.slots.get_mut(&slot_of(key))?.get_mut(key)
    }

    fn find(&mut self, key: &[u8], conn: ConnId) -> Option<&mut Reader> {
        self.get_mut(key)?.iter_mut().find(|reader| reader.conn == conn)
    }

    /// Adds a reader. Drops those of closed connections before the list grows.
    fn add(&mut self, key: &[u8], reader: Reader, is_open: impl Fn(ConnId) -> bool) {
        let mut readers = self.take(key).unwrap_or_default();
        if readers.len() == readers.capacity() {
            readers.retain(|reader| is_open(reader.conn));
        }
        readers.push(reader);
        self.put(key.to_vec(), readers);
    }

    fn remove(&mut self, key: &[u8], conn: ConnId) {
        let Some(mut readers) = self.take(key) else { return };
        readers.retain(|reader| reader.conn != conn);
        if !readers.is_empty() {
            self.put(key.to_vec(), readers);
        }
    }

    fn take(&mut self, key: &[u8]) -> Option<Vec<Reader>> {
        let slot = slot_of(key);
        let keys = self.slots.get_mut(&slot)?;
        let readers = keys.remove(key)?;
        if keys.is_empty() {
            self.slots.remove(&slot);
        }
        self.bytes -= bytes_of(key, &readers);
        Some(readers)
    }

    fn put(&mut self, key: Vec<u8>, readers: Vec<Reader>) {
        self.bytes += bytes_of(&key, &readers);
        let before = self.slots.entry(slot_of(&key)).or_default().insert(key, readers);
        debug_assert!(before.is_none(), "it was taken before");
    }

    fn any(&self) -> Option<Vec<u8>> {
        self.slots.values().next()?.keys().next().cloned()
    }

    fn keys_of(&self, slots: SlotRange) -> Vec<Vec<u8>> {
        self.slots.range(slots.first..=slots.last).flat_map(|(_, keys)| keys.keys().cloned()).collect()
    }
}

fn bytes_of(key: &[u8], readers: &[Reader]) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + readers.len() * READER_BYTES
}

/// A client and one key.
#[derive(Clone, Copy, Debug)]
struct Reader {
    conn: ConnId,
    /// Reads that were not answered yet.
    under_way: u32,
    /// The last entry observed by its oldest cached answer, if it has one.
    seen: Option<LogIndex>,
    /// When the last reply with the key has left.
    read_at: Instant,
    /// The last entry that has changed the key while it was being read.
    changed: Option<At>,
}

/// An entry and its group.
type At = (GroupId, EntryId);

/// A pending invalidation.
#[derive(Debug)]
struct Notice {
    /// The key to invalidate; `None` for all keys.
    key: Option<Vec<u8>>,
    /// The entry that has changed it, if that is why.
    at: Option<At>,
    /// Sent once the replies before this sequence number are written, since they may contain the old value. Never less
    /// than that of the previous notice.
    after: u64,
}

/// What has changed, where.
#[derive(Clone, Copy)]
struct Changed<'a> {
    slots: SlotRange,
    /// `None`: perhaps all keys of these slots.
    key: Option<&'a [u8]>,
    /// The entry that made the change, or `NOWHERE` if changes may have been missed.
    at: At,
    /// The key event to publish; empty for none.
    event: &'a str,
}

impl Trackers {
    /// Returns when the next delayed invalidation is due.
    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        self.later.front().map(|(told_at, ..)| *told_at)
    }

    /// Whether this CPU scans its logs for changes.
    pub(crate) fn is_following(&self) -> bool {
        self.looked_at.is_some()
    }

    /// Restarts the scan of a group whose log was replaced, which invalidates its keys.
    pub(crate) fn restart_scan(&mut self, group: GroupId) {
        if let Some(looked_at) = &mut self.looked_at {
            looked_at.insert(group, LogIndex(0));
        }
    }

    /// Queues an invalidation that need not wait for any reply.
    fn tell(&mut self, conn: ConnId, key: &[u8], at: Option<At>) {
        self.due.entry(conn).or_default().push(Notice { key: Some(key.to_vec()), at, after: 0 });
    }

    /// Queues a `BCAST` invalidation behind the replies before `after`. A `key` of `None` means all keys.
    fn broadcast(&mut self, conn: ConnId, key: Option<&[u8]>, at: At, after: u64) {
        let notices = self.due.entry(conn).or_default();
        let key = key.filter(|_| notices.len() < NOTICES_MAX);
        if key.is_none() {
            notices.clear();
        }
        notices.push(Notice { key: key.map(<[u8]>::to_vec), at: Some(at), after });
    }
}

impl Front {
    /// Updates a connection's `BCAST` prefixes.
    fn change_tracking(&mut self, conn: ConnId, wanted: Option<&Tracking>) {
        self.trackers.broadcasts.retain(|(other, _)| *other != conn);
        if let Some(Tracking { tracked: Tracked::Prefixes(prefixes), .. }) = wanted {
            self.trackers.broadcasts.push((conn, prefixes.clone()));
        }
    }

    /// Ends tracking for a connection that has closed or turned it off.
    pub(crate) fn stop_tracking(&mut self, conn: ConnId) {
        self.change_tracking(conn, None);
        self.trackers.due.remove(&conn);
        self.end_following();
    }

    /// Registers a consumer of changes, and wakes all CPUs so that they scan their logs.
    pub(crate) fn begin_following(&self) {
        self.shared.trackers.fetch_add(1, Ordering::AcqRel);
        self.mailboxes.wake_all();
    }

    /// Unregisters a consumer of changes.
    pub(crate) fn end_following(&self) {
        self.shared.trackers.fetch_sub(1, Ordering::AcqRel);
    }

    /// Starts tracking the keys that a command is about to read, and returns them.
    pub(crate) fn track(&mut self, conn: ConnId, command: &Command<'_>) -> Vec<Vec<u8>> {
        let keys: Vec<Vec<u8>> = command.read_keys().map(<[u8]>::to_vec).collect();
        for key in &keys {
            let Self { trackers, conns, .. } = self;
            if let Some(reader) = trackers.copies.find(key, conn) {
                reader.under_way += 1;
                continue;
            }
            while trackers.copies.bytes >= BYTES_MAX
                && let Some(given_up) = trackers.copies.any()
            {
                let readers = trackers.copies.take(&given_up).unwrap_or_default();
                readers.into_iter().for_each(|reader| trackers.tell(reader.conn, &given_up, None));
            }
            let reader = Reader { conn, under_way: 1, seen: None, read_at: Instant(0), changed: None };
            trackers.copies.add(key, reader, |conn| conns.get(conn).is_some());
        }
        keys
    }

    /// Records the tracked reads whose replies have been written.
    pub(crate) fn note_reads(&mut self, conn: ConnId) {
        while let Some(read) = self.conns.resp_mut(conn).and_then(|resp| resp.replies.take_read()) {
            self.note_read(conn, read);
        }
    }

    fn note_read(&mut self, conn: ConnId, Read { keys, at }: Read) {
        let is_kept = at.is_none_or(|(group, _)| self.shared.is_heard(group));
        let told_at = self.now.saturating_add(COPIED_WITHIN);
        for key in keys {
            let Some(reader) = self.trackers.copies.find(&key, conn) else {
                // The key was evicted from the table meanwhile.
                self.trackers.later.push_back((told_at, conn, key, None));
                continue;
            };
            reader.under_way = reader.under_way.saturating_sub(1);
            reader.read_at = self.now;
            if let Some((_, index)) = at {
                reader.seen = Some(reader.seen.map_or(index, |seen| seen.min(index)));
            }
            let seen = reader.seen.unwrap_or_default();
            let changed = reader.changed.filter(|(_, id)| reader.under_way == 0 && id.index > seen);
            if !is_kept || changed.is_some() {
                self.trackers.copies.remove(&key, conn);
                self.trackers.later.push_back((told_at, conn, key, changed));
            }
        }
    }

    /// Notes a change for the clients of this CPU.
    fn note_change(&mut self, changed: &Changed<'_>) {
        self.readers.on_change(changed.at.0, changed.key);
        if !changed.event.is_empty() {
            self.publish_key_event(changed.event, changed.key, changed.at.0);
        }
        let keys: Vec<Vec<u8>> = match changed.key {
            Some(key) => vec![key.to_vec()],
            None => self.trackers.copies.keys_of(changed.slots),
        };
        let Self { trackers, conns, now, .. } = self;
        let (now, (group, EntryId { index, .. })) = (*now, changed.at);
        let mut is_own =
            |conn: ConnId| conns.resp_mut(conn).is_some_and(|resp| resp.own_writes.contains(&(group, index)));
        for key in keys {
            let Some(mut readers) = trackers.copies.take(&key) else { continue };
            readers.retain_mut(|reader| {
                if reader.seen.is_some_and(|seen| index <= seen) {
                    return true;
                }
                // The writer keeps its cache entry until another client changes the key.
                if is_own(reader.conn) {
                    reader.seen = Some(index);
                    return true;
                }
                // A read in flight may need a second invalidation. The first cannot wait for it, as earlier replies may
                // block.
                let is_reading = reader.under_way > 0;
                if is_reading {
                    reader.changed = Some(changed.at);
                }
                if !is_reading || reader.seen.take().is_some() {
                    let told_at = reader.read_at.saturating_add(COPIED_WITHIN);
                    if told_at <= now {
                        trackers.tell(reader.conn, &key, Some(changed.at));
                    } else {
                        trackers.later.push_back((told_at, reader.conn, key.clone(), Some(changed.at)));
                    }
                }
                is_reading
            });
            if !readers.is_empty() {
                trackers.copies.put(key, readers);
            }
        }
        let is_told =
            |prefixes: &[Vec<u8>]| changed.key.is_none_or(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)));
        let told = trackers.broadcasts.iter().filter(|(_, prefixes)| is_told(prefixes));
        let told: Vec<ConnId> = told.map(|(conn, _)| *conn).filter(|conn| !is_own(*conn)).collect();
        for conn in told {
            let Some(resp) = conns.resp_mut(conn) else { continue };
            trackers.broadcast(conn, changed.key, changed.at, resp.replies.behind_reads());
        }
    }

    /// Notes a change for the clients of all CPUs of this node.
    fn spread_change(&mut self, changed: &Changed<'_>) {
        self.note_change(changed);
        if self.facts.cpu_count > 1 {
            let (group, EntryId { epoch, index }) = changed.at;
            let mut place = Vec::with_capacity(PLACE_BYTES + changed.event.len());
            place.extend_from_slice(&changed.slots.first.0.to_le_bytes());
            place.extend_from_slice(&changed.slots.last.0.to_le_bytes());
            place.extend_from_slice(&group.0.to_le_bytes());
            place.extend_from_slice(&epoch.0.to_le_bytes());
            place.extend_from_slice(&index.0.to_le_bytes());
            place.extend_from_slice(changed.event.as_bytes());
            let audience = if changed.key.is_some() { Audience::Channel } else { Audience::Shard };
            let publish = Publish { audience, channel: changed.key.unwrap_or_default(), payload: &place };
            self.mailboxes.broadcast(RecordKind::Changed, |out| publish.encode(out));
        }
    }

    /// Notes a change that another CPU has seen.
    pub(crate) fn handle_remote_change(&mut self, publish: &Publish<'_>) {
        let (place, event) = publish.payload.split_first_chunk::<PLACE_BYTES>().expect("CPUs of one process agree");
        let event = std::str::from_utf8(event).expect("CPUs of one process agree");
        let [first, last] = [0, 2].map(|at| Slot(u16::from_le_bytes([place[at], place[at + 1]])));
        let group = GroupId(u32::from_le_bytes([place[4], place[5], place[6], place[7]]));
        let (_, numbers) = place.as_rchunks::<8>();
        // The first of them are the slots and the group.
        let [epoch, index] = [1, 2].map(|at| u64::from_le_bytes(numbers[at]));
        let at = (group, EntryId { epoch: Epoch(epoch), index: LogIndex(index) });
        let key = (publish.audience == Audience::Channel).then_some(publish.channel);
        self.note_change(&Changed { slots: SlotRange { first, last }, key, at, event });
    }

    /// Invalidates all tracked keys of `groups`, and publishes `event` unless it is empty.
    fn invalidate_groups(&mut self, groups: impl Iterator<Item = GroupId>, event: &str) {
        for group in groups {
            let slots = self.router.table().slots_around(group);
            self.spread_change(&Changed { slots, key: None, at: (group, NOWHERE), event });
        }
    }

    /// Whether this CPU receives all changes of one of its groups: the node holds the group, and leads it or is
    /// connected to the leader. It must also reach a write quorum, since a node partitioned together with the leader
    /// would miss a failover.
    fn receives_changes_of(&self, engine: &Engine, group: GroupId) -> bool {
        let Some(config) = self.router.table().active(group) else { return false };
        let is_heard = |node| node == self.facts.node || self.conn_to_leader(node, group).is_some();
        let heard = config.members.iter().filter(|member| is_heard(member.node)).count();
        self.holds(group) && is_heard(config.leader) && heard >= config.write_quorum && engine.hears(group)
    }

    /// Rechecks which of `groups` this CPU receives changes for, after a change of connections or configuration.
    /// Invalidates those that it has lost.
    pub(crate) fn review_change_feeds(&mut self, engine: &Engine, groups: &[GroupId]) {
        let mut unheard = Vec::new();
        for group in groups.iter().copied().filter(|group| self.facts.home_of(*group) == self.id) {
            let is_heard = self.receives_changes_of(engine, group);
            // Set before invalidating, so that a concurrent read sees the flag or gets the invalidation.
            let was_heard = self.shared.set_heard(group, is_heard);
            unheard.extend((was_heard && !is_heard).then_some(group));
        }
        if self.trackers.is_following() {
            // No key event: the log will supply them later.
            self.invalidate_groups(unheard.into_iter(), "");
        }
    }

    /// Sends the invalidations that are due.
    fn push_changes(&mut self) {
        while let Some((_, conn, key, at)) = self.trackers.later.pop_front_if(|(told_at, ..)| *told_at <= self.now) {
            self.trackers.tell(conn, &key, at);
        }
        for (conn, mut notices) in core::mem::take(&mut self.trackers.due) {
            // The client may have turned tracking off meanwhile.
            let Some(resp) = self.conns.resp_mut(conn).filter(|resp| resp.is_tracking) else { continue };
            let (has_meta, first) = (resp.has_meta, resp.replies.first());
            let later = notices.split_off(notices.partition_point(|notice| notice.after <= first));
            if !later.is_empty() {
                self.trackers.due.insert(conn, later);
            }
            if notices.is_empty() {
                continue;
            }
            match self.outbox.buffer(conn) {
                Ok(buffer) => {
                    let out = &mut Encoder::new(buffer.as_vec(), Protocol::V3);
                    let place = |(group, id)| Meta::at(group, self.router.table().loss_gen(group), id);
                    // With `CLIENT META`, one push covers only the keys of one entry.
                    let belongs = |one: &Notice, other: &Notice| {
                        one.key.is_some() && other.key.is_some() && (!has_meta || one.at == other.at)
                    };
                    for notices in notices.chunk_by(belongs) {
                        if has_meta && notices[0].key.is_some() {
                            notices[0].at.into_iter().for_each(|at| place(at).write(out));
                        }
                        write(notices, out);
                    }
                }
                Err(refused) => drop_listener(&mut self.outbox, conn, &refused),
            }
        }
    }
}

/// Encoded size of a change's slots, group and entry id between CPUs.
const PLACE_BYTES: usize = 24;

/// A sentinel whose index is after every real entry.
const NOWHERE: EntryId = EntryId { epoch: Epoch(0), index: LogIndex(u64::MAX) };

/// Writes notices about keys, or one about all of them.
fn write(notices: &[Notice], out: &mut Encoder<'_, Vec<u8>>) {
    out.push(2);
    out.text("invalidate");
    if notices[0].key.is_none() {
        return out.null();
    }
    out.array(notices.len());
    notices.iter().filter_map(|notice| notice.key.as_ref()).for_each(|key| out.bulk(key));
}

impl Cpu {
    /// Applies a connection's new tracking mode. `before` is whether it was tracking.
    pub(crate) fn follow_tracking(&mut self, conn: ConnId, before: bool, wanted: Option<&Tracking>) {
        match (before, wanted) {
            (true, None) => self.front.stop_tracking(conn),
            (_, Some(_)) => {
                self.front.change_tracking(conn, wanted);
                if !before {
                    self.begin_following();
                }
            }
            (false, None) => {}
        }
    }

    /// Registers a consumer of changes, and starts scanning on this CPU at once.
    pub(crate) fn begin_following(&mut self) {
        self.front.begin_following();
        self.follow_changes();
    }

    /// Starts or stops scanning the logs, depending on whether the node has consumers of changes.
    pub(crate) fn follow_changes(&mut self) {
        // Acquire: pairs with the increment in `begin_following`, which precedes that client's reads on this CPU.
        let is_wanted = self.front.shared.trackers.load(Ordering::Acquire) > 0;
        if is_wanted == self.front.trackers.looked_at.is_some() {
            return;
        }
        self.engine.follow(is_wanted || self.outflow.is_some());
        self.front.trackers.copies = Copies::default();
        if !is_wanted {
            // No tracking client is left.
            self.front.trackers.later.clear();
        }
        // No read here can have observed an entry that is committed but not applied. A replica that is taking over
        // reports no changes yet, and serves no reads before it has applied that far.
        let applied = |group| self.engine.applied(group).map(|applied| applied.index);
        let told = |group| self.engine.told(group).filter(|told| *told > LogIndex(0)).or_else(|| applied(group));
        let groups = || self.front.router.table().groups().filter(|group| self.engine.has_group(*group));
        let from_now_on = || groups().map(|group| (group, told(group).unwrap_or_default())).collect();
        self.front.trackers.looked_at = is_wanted.then(from_now_on);
    }

    /// Notifies clients of what these groups have committed since the last call.
    #[cold]
    pub(crate) fn notify_changes(&mut self, followed: &[GroupId]) {
        let Some(mut looked_at) = self.front.trackers.looked_at.take() else { return };
        for &group in followed {
            if !self.engine.has_group(group) && !looked_at.contains_key(&group) {
                continue;
            }
            let known = looked_at.entry(group).or_insert_with(|| self.engine.seeded_at(group).unwrap_or_default());
            let (from, front) = (known.next(), &mut self.front);
            let told = self.engine.told(group).unwrap_or_default();
            let read = self.engine.read_log(group, from, |entry| {
                let (slot, at) = (entry.slot(), (group, entry.id()));
                if entry.id().index > told {
                    return ControlFlow::Break(());
                }
                let here = SlotRange { first: slot, last: slot };
                self.engine.visit_writes(group, entry, |write| {
                    let event = event_of(write);
                    write.changes(|change| {
                        let (slots, key) = match change {
                            Change::Key(key) => (here, Some(key)),
                            Change::Slot => (here, None),
                            Change::Group => (front.router.table().slots_around(group), None),
                        };
                        front.spread_change(&Changed { slots, key, at, event });
                    });
                });
                ControlFlow::Continue(())
            });
            match read {
                Ok(commit) if commit >= *known => *known = told.min(commit).max(*known),
                // They have left the log, or were lost.
                Ok(commit) => {
                    *known = commit;
                    self.front.invalidate_groups([group].into_iter(), "reset");
                }
                Err(_) => {
                    let status = self.engine.status().into_iter().find(|status| status.group == group);
                    *known = status.map_or(LogIndex(0), |status| status.commit);
                    self.front.invalidate_groups([group].into_iter(), "reset");
                }
            }
        }
        for group in followed.iter().filter(|group| !self.engine.has_group(**group)) {
            // A retired group is reported once.
            looked_at.remove(group);
        }
        self.front.trackers.looked_at = Some(looked_at);
        self.front.push_changes();
    }
}
