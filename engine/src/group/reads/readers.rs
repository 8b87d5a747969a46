//! The leader's side of follower reads: reader leases and the coherent index.
//!
//! An entry is *coherent* when it is committed and every reader either holds it or has lost its *reader lease*. No
//! reader serves an entry before it is coherent, or the older state afterwards. Reads at
//! [`Level::Coherent`](crate::group::Level::Coherent) are therefore linearizable on any replica.
//!
//! ```text
//!  entries:   1 … 7 │ 8 … 11 │ 12 …           12 and all behind it wait for this reader, or for the end of its third lease
//!  leases:     ended │ second │ third
//! ```
//!
//! Each lease names an index that the reader must hold before using it. The reader delays only later entries, and only
//! until the lease under which they were appended expires. So even a slow reader can keep renewing.
//!
//! # Invariants
//! A granted lease is remembered until it expires, across disconnects, epochs and loss of leadership. The response to a
//! seal reports the time remaining. No reader lease outlasts the leader's own lease.
//!
//! # Time and units
//! The leader's monotonic clock, read after the lease request was received.
//!
//! # Bounds
//! One reader per current or recent peer or cache, each with the leases granted within one lease length, plus one. Held
//! reads count as waiters, and their answers have the same byte limit as the group's uncommitted entries. Further reads
//! are refused.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads".

use core::time::Duration;
use std::collections::VecDeque;

use super::caches::Cached;
use crate::base::ids::{EntryId, LogIndex, NodeId, ReplicaId};
use crate::base::planted::{self, coherence};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, nanos};
use crate::config::GroupConfig;
use crate::group::Shared;
use crate::group::leader::replication::{LeaseUse, Replication};
use crate::group::output::{SmallMessage, Token};
use crate::group::waiting::{Kind, Waiter, WaiterKey, WaitingList, remove_first};
use crate::machine::command::Command;
use crate::protocol::message::{Coherent, ReaderLease};
use crate::storage::replica::Replica;
use crate::util::lazy_box::LazyBox;
use crate::util::sync::pool::Pool;

/// The reader leases that a replica has granted, as the leader of whichever epochs.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Readers(Vec<Reader>);

#[derive(Clone, Debug, Hash)]
struct Reader {
    replica: ReplicaId,
    /// Those that may still run; each ends later than the one before.
    leases: VecDeque<Granted>,
    /// The last coherent entry that it was told of.
    notified: LogIndex,
    /// How far it has come with the log, if it is a cache.
    cached: Option<Cached>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct Granted {
    /// The first entry that was appended under it.
    first: LogIndex,
    until: Instant,
}

impl Readers {
    /// Returns when the last lease ends.
    pub(in crate::group) fn until(&self) -> Instant {
        let last = self.0.iter().filter_map(|reader| reader.leases.back());
        last.map(|lease| lease.until).max().unwrap_or(Instant(0))
    }

    /// Returns when the first one does.
    pub(in crate::group) fn next_end(&self) -> Option<Instant> {
        self.0.iter().filter_map(|reader| reader.leases.front()).map(|lease| lease.until).min()
    }

    pub(in crate::group) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the leases that were granted in a source of this group. Its readers may not have heard of the cutover.
    pub(in crate::group) fn inherit(&mut self, source: &Self) {
        self.0.extend(source.0.iter().cloned());
    }

    fn grant(&mut self, replica: ReplicaId, lease: Granted, notified: LogIndex) {
        let known = self.0.iter_mut().position(|reader| reader.replica == replica);
        let place = known.unwrap_or_else(|| {
            self.0.push(Reader { replica, leases: VecDeque::new(), notified: LogIndex(0), cached: None });
            self.0.len() - 1
        });
        let Reader { leases, notified: known, .. } = &mut self.0[place];
        *known = notified;
        if leases.back().is_none_or(|last| last.until < lease.until) {
            leases.push_back(lease);
        }
    }

    /// Forgets the leases that have ended.
    fn drop_ended(&mut self, now: Instant) {
        for reader in &mut self.0 {
            while reader.leases.pop_front_if(|lease| lease.until <= now).is_some() {}
        }
        self.0.retain(|reader| !reader.leases.is_empty());
    }

    /// Iterates over the readers that are caches.
    pub(in crate::group) fn caches_mut(&mut self) -> impl Iterator<Item = (ReplicaId, &mut Cached)> {
        self.0.iter_mut().filter_map(|reader| Some((reader.replica, reader.cached.as_mut()?)))
    }

    /// Resends unacknowledged invalidations to a node, if it is a cache.
    pub(in crate::group) fn resend_invalidations(&mut self, node: NodeId) {
        self.caches_mut()
            .filter(|(replica, _)| replica.node == node)
            .for_each(|(_, cached)| cached.resend_invalidations());
    }

    /// Notes how far a cache is to be told from, if this leader has not told it anything yet.
    fn begin_cache(&mut self, replica: ReplicaId, begun: Cached) {
        if let Some(reader) = self.0.iter_mut().find(|reader| reader.replica == replica) {
            reader.cached = reader.cached.filter(|known| known.epoch == begun.epoch).or(Some(begun));
        }
    }

    /// Returns the last entry that no reader delays; `held` tells what one of them has.
    fn bound(&self, held: impl Fn(&Reader) -> LogIndex) -> LogIndex {
        let bounds = self.0.iter().filter_map(|reader| {
            let next = if planted::is(coherence::EACH_LEASE) { reader.leases.back() } else { reader.leases.front() };
            Some(next?.first.previous().max(held(reader)))
        });
        bounds.min().unwrap_or(LogIndex(u64::MAX))
    }
}

/// The leader's coherent index, with pending lease requests and held answers.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Coherence {
    /// The last coherent entry.
    through: LogIndex,
    /// Pending lease requests.
    lease_requests: LazyBox<Vec<LeaseRequest>>,
    /// Answers that wait until what they show is coherent, in that order.
    held: LazyBox<VecDeque<Held>>,
    pub(in crate::group) held_bytes: usize,
}

#[derive(Clone, Copy, Debug, Hash)]
struct LeaseRequest {
    from: ReplicaId,
    /// The reader's clock when it asked.
    asked: Instant,
    came: Instant,
    /// Whether the leader has renewed its own lease for it.
    is_noted: bool,
    /// For a cache, its acknowledged index; 0 if it has not started yet.
    seen: Option<LogIndex>,
}

#[derive(Debug, Hash)]
struct Held {
    key: WaiterKey,
    id: EntryId,
    answer: Vec<u8>,
}

/// An answer to hold until its entry is coherent.
#[derive(Debug)]
pub(in crate::group) struct HeldAnswer {
    pub(in crate::group) token: Token,
    /// What it shows: a write, or the last entry that a read has seen.
    pub(in crate::group) id: EntryId,
    pub(in crate::group) is_write: bool,
    pub(in crate::group) answer: Vec<u8>,
}

impl Coherence {
    /// Starts at the leader's first entry, by which all earlier reader leases have expired.
    pub(in crate::group) fn from(view: LogIndex) -> Self {
        Self { through: view, ..Self::default() }
    }

    /// Holds an answer; `admit` adds its request to the waiting list. A deposed leader cannot tell when a write becomes coherent, so
    /// its outcome is then unknown.
    #[inline(never)]
    pub(in crate::group) fn hold(&mut self, held: HeldAnswer, admit: impl FnOnce(Waiter) -> WaiterKey) {
        let HeldAnswer { token, id, is_write, answer } = held;
        let waiter = Waiter::new(Kind::Held, token, Instant(u64::MAX));
        let key = admit(if is_write { waiter.with_entry(id) } else { waiter });
        self.held_bytes += answer.len();
        self.held.push_back(Held { key, id, answer });
    }

    /// Returns the last coherent entry.
    pub(in crate::group) fn through(&self) -> LogIndex {
        self.through
    }

    /// Marks entries as coherent even if readers lack them.
    pub(in crate::group) fn claim(&mut self, through: LogIndex) {
        self.through = through;
    }

    /// Returns what rests on the leader's read lease.
    #[inline]
    pub(in crate::group) fn lease_use(&self, readers: &Readers) -> LeaseUse {
        if readers.is_empty() && !self.has_lease_requests() { LeaseUse::OwnReads } else { LeaseUse::Readers }
    }

    fn has_lease_requests(&self) -> bool {
        !self.lease_requests.is_empty()
    }

    pub(in crate::group) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    pub(in crate::group) fn forget(&mut self, key: WaiterKey) {
        if let Some((_, held)) = remove_first(&mut *self.held, |held| held.key == key) {
            self.held_bytes -= held.answer.len();
        }
    }

    /// Notes that a follower or a cache wants to answer reads; `seen`: see [`LeaseRequest`]. The end of the turn grants it a lease, as soon as this
    /// leader has one itself.
    pub(in crate::group) fn handle_reader(
        &mut self,
        now: Instant,
        from: ReplicaId,
        asked: Instant,
        seen: Option<LogIndex>,
    ) {
        let lease_requests = &mut self.lease_requests;
        lease_requests.retain(|request| request.from != from);
        lease_requests.push(LeaseRequest { from, asked, came: now, is_noted: false, seen });
    }

    /// Whether a read would show what is not coherent yet.
    pub(in crate::group) fn is_ahead(
        &self,
        readers: &Readers,
        replica: &Replica,
        pool: &Pool,
        command: &Command<'_>,
    ) -> bool {
        let (next, last) = (self.through.next(), replica.applied.index);
        let slot = (!command.op.is_keyless()).then(|| slot_of(command.routing_key()));
        let is_ahead = match slot {
            _ if readers.is_empty() => false,
            Some(slot) => replica.changes(pool, slot, next, last),
            None => next <= last,
        };
        is_ahead && !planted::is(coherence::LEADER_WAITS)
    }
}

/// What a leader needs to grant reader leases, and to advance its coherent index.
pub(in crate::group) struct ReaderLeases<'a> {
    pub(in crate::group) readers: &'a mut Readers,
    pub(in crate::group) coherence: &'a mut Coherence,
    pub(in crate::group) replication: &'a mut Replication,
    pub(in crate::group) waiting: &'a mut WaitingList,
    pub(in crate::group) config: &'a GroupConfig,
    pub(in crate::group) replica: &'a Replica,
}

impl ReaderLeases<'_> {
    /// Advances the coherent index and releases held answers. Renews the leader's own lease if it is too short to grant
    /// the requested ones.
    #[cold]
    pub(in crate::group) fn advance_coherent(&mut self, shared: &mut Shared, now: Instant) {
        let commit = self.replica.commit;
        if !self.replication.is_serving(commit) {
            return;
        }
        if self.readers.is_empty() {
            self.coherence.through = commit;
        } else {
            let early =
                if planted::is(coherence::TO_THE_END) { shared.settings.read_lease * 2 / 5 } else { Duration::ZERO };
            self.readers.drop_ended(now.saturating_add(early));
            if planted::is(coherence::KEPT) {
                self.readers.0.retain(|reader| {
                    self.replication.peers().iter().any(|peer| peer.replica() == Some(reader.replica))
                });
            }
            let epoch = self.replication.epoch(self.config);
            let (peers, coherence) = (self.replication.peers(), &mut self.coherence);
            let bound = self.readers.bound(|reader| {
                let peer = peers.iter().find(|peer| peer.replica() == Some(reader.replica));
                let seen =
                    reader.cached.filter(|cached| cached.epoch == epoch).map_or(LogIndex(0), |cached| cached.seen);
                peer.map_or(seen, |peer| peer.matched)
            });
            coherence.through = coherence.through.max(bound.min(commit));
        }
        let Self { coherence, waiting, .. } = self;
        while let Some(held) = coherence.held.pop_front_if(|held| held.id.index <= coherence.through) {
            coherence.held_bytes -= held.answer.len();
            let Some(waiter) = waiting.take(&mut shared.waiting, held.key) else { continue };
            shared.outputs.done(waiter.token, |out| {
                out.extend_from_slice(&held.answer);
                held.id
            });
        }
        let timeout = shared.settings.read_lease / 2;
        // A lease runs from when it was asked for: one that has waited long is of no use any more.
        coherence.lease_requests.retain(|request| now.since(request.came) < timeout);
        if self.coherence.has_lease_requests() && self.lease_for_readers(shared, now).is_none() {
            // Only once per request: without a quorum, each response would trigger another renewal.
            let lease_requests = self.coherence.lease_requests.iter_mut();
            let fresh =
                lease_requests.filter_map(|request| (!core::mem::replace(&mut request.is_noted, true)).then_some(()));
            if fresh.count() > 0 {
                self.replication.request_lease();
            }
        }
    }

    /// Returns when a lease that is granted now ends, if that is worth while.
    fn lease_for_readers(&self, shared: &Shared, now: Instant) -> Option<Instant> {
        let (settings, lease) = (&shared.settings, nanos(shared.settings.read_lease));
        let own = self.replication.reader_lease_end(self.config, settings, now);
        let until = if planted::is(coherence::CAPPED) { Instant(u64::MAX) } else { own };
        Some(until.min(Instant(now.0 + lease))).filter(|until| until.0 >= now.0 + lease / 2)
    }

    /// Grants requested leases, after this turn's appends, and sends readers the coherent index.
    #[cold]
    pub(in crate::group) fn notify_readers(&mut self, shared: &mut Shared, now: Instant) {
        let is_early = planted::is(coherence::ACTIVE_FIRST);
        if !self.replication.is_serving(self.replica.commit) && !is_early {
            // Those of an earlier epoch are not told what is not decided in this one.
            return;
        }
        let (group, epoch, last) = (self.config.group, self.replication.epoch(self.config), self.replica.log.last());
        let may_grant =
            (self.replication.may_read(self.replica.commit) || is_early) && self.coherence.has_lease_requests();
        let (through, mut granted) = (self.coherence.through, Vec::new());
        if let Some(until) = self.lease_for_readers(shared, now).filter(|_| may_grant) {
            for LeaseRequest { from, asked, seen, .. } in core::mem::take(&mut *self.coherence.lease_requests) {
                if seen.is_some() && self.replica.is_sweep_behind(shared.settings.read_lease) {
                    // The cache asks again.
                    continue;
                }
                let has_one = || self.readers.0.iter().any(|reader| reader.replica == from);
                let upto = match last {
                    _ if planted::is(coherence::UPTO) => LogIndex(0),
                    _ if planted::is(coherence::UPTO_ALWAYS) && has_one() => LogIndex(0),
                    _ if planted::is(coherence::UPTO_LAST) => through,
                    last => last,
                };
                self.readers.grant(from, Granted { first: last.next(), until }, through);
                if let Some(seen) = seen {
                    self.readers.begin_cache(from, Cached::begin(epoch, seen, last));
                }
                granted.push((from, ReaderLease { asked, length: until.since(now), upto }));
            }
        }
        // Send invalidations before the leases that depend on them.
        self.send_invalidations(shared);
        for (to, lease) in granted {
            let message = SmallMessage::Coherent(Coherent { through, lease: Some(lease) });
            shared.outputs.small(to, group, epoch, message);
        }
        if shared.settings.tells_agreed {
            for to in self.replication.take_uninformed(through) {
                let message = SmallMessage::Coherent(Coherent { through, lease: None });
                shared.outputs.small(to, group, epoch, message);
            }
        }
        let is_notified = |reader: &Reader| reader.cached.is_none() && shared.settings.tells_agreed;
        for reader in self.readers.0.iter_mut().filter(|reader| reader.notified < through && !is_notified(reader)) {
            reader.notified = through;
            let message = SmallMessage::Coherent(Coherent { through, lease: None });
            shared.outputs.small(reader.replica, group, epoch, message);
        }
    }
}
