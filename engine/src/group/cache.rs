//! A coherent read cache for groups that have no replica on this node.
//!
//! ```text
//!   leader                                      cache
//!     │ ◀────────── Seen: 0, wants a lease ─────── │   empty
//!     │ ─────────── Coherent: a lease, from 40 on ▶│   starts caching answers
//!     │ ─────────── Touched: 41 … 43 change `a` ──▶│   invalidates `a`
//!     │ ◀────────── Seen: 43 ───────────────────── │   the write of `a` can now be answered
//! ```
//!
//! The cache holds no log and executes nothing. It stores the leader's answers, and drops one as soon as it learns of
//! an entry that may change it, even an uncommitted entry. The leader treats it like any other reader
//! (`group/readers.rs`), so it delays a coherent write by at most one lease.
//!
//! # Invariants
//! No invalidation received so far is newer than a cached answer that it covers. An epoch change drops the group's
//! answers. The leader resends missed invalidations when the cache requests its next lease.
//!
//! # Time and units
//! The node's monotonic clock. Leases work as for followers.
//!
//! # Bounds
//! `cache_bytes` for all groups of the CPU, or less while the node is short of resident memory: see [`copies`].
//!
//! # Source
//! `docs/replication.md`, "Coherent reads".

pub mod copies;
pub mod touched;

use std::collections::VecDeque;

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, ReplicaId};
use crate::base::planted;
use crate::base::scheduler::Budget;
use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::group::output::{OutputQueue, SmallMessage};
use crate::group::replication::reading::Reading;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::read_through::is_read_through_error;
use crate::protocol::memory::Pressure;
use crate::protocol::message::{Coherent, Seen, Touched};
use crate::util::flat::FlatMap;

use copies::Copies;
use touched::{Scope, digest_of};

/// Most key invalidations to track above the coherent index. Beyond that, the whole group is invalidated.
const PENDING_MAX: usize = 1 << 14;

/// The read cache of one CPU.
#[derive(Debug)]
pub(crate) struct Cache {
    copies: Copies,
    groups: FlatMap<GroupId, Following>,
}

/// The cache's state for one group.
#[derive(Debug, Default)]
struct Following {
    /// The leader and its epoch; `None` while this node has a replica of the group.
    leader: Option<(ReplicaId, Epoch)>,
    reading: Reading,
    /// Leases requested up to this time are ignored: they covered state that was since dropped.
    void_until: Option<Instant>,
    /// Invalidations are applied through this index; 0 before the first lease.
    seen: LogIndex,
    /// Index and key digest of the invalidations above the coherent index.
    pending: VecDeque<(LogIndex, u64)>,
}

impl Following {
    /// Returns the index that an answer about `key` must have reached to be cached.
    fn last_for(&self, key: u64) -> LogIndex {
        let pending = self.pending.iter().rev().find(|(_, touched)| *touched == key);
        pending.map_or(LogIndex(0), |(index, _)| *index).max(self.reading.coherent())
    }
}

impl Cache {
    /// Creates the cache of a CPU; `None` if it is to have none.
    pub(crate) fn new(settings: &Settings) -> Option<Self> {
        let copies = || Copies::new(settings.cache_bytes);
        (settings.cache_bytes > 0).then(|| Self { copies: copies(), groups: FlatMap::new() })
    }

    /// Returns how many bytes are in use.
    pub(crate) fn bytes(&self) -> usize {
        self.copies.bytes()
    }

    /// Takes this CPU's share of its node's report.
    pub(crate) fn set_pressure(&mut self, pressure: Pressure) {
        self.copies.set_pressure(pressure);
    }

    #[inline]
    pub(crate) fn has_excess(&self) -> bool {
        self.copies.has_excess()
    }

    pub(crate) fn shrink(&mut self, budget: &mut Budget) {
        self.copies.shrink(budget);
    }

    /// Starts following a group's leader. `asked` is this node's last lease request as a replica of the group. A lease
    /// granted for it does not cover the cache.
    pub(crate) fn follow_leader(&mut self, config: &GroupConfig, asked: Option<Instant>) {
        let leader = config.leader_replica().map(|leader| (leader, config.epoch));
        self.follow(config.group, leader, asked);
    }

    /// Sets the leader, and drops the group's state if it changed.
    fn follow(&mut self, group: GroupId, leader: Option<(ReplicaId, Epoch)>, asked: Option<Instant>) {
        let following = self.groups.entry(group).or_default();
        if following.leader != leader {
            self.copies.forget(group);
            let void_until = following.reading.restart().max(asked);
            let reading = core::mem::take(&mut following.reading);
            *following = Following { leader, reading, void_until, ..Following::default() };
        }
    }

    /// Answers a read if a valid answer is cached, and requests a lease if needed. Call [`Cache::follow_leader`] first.
    pub(crate) fn read(
        &mut self,
        (settings, now): (&Settings, Instant),
        config: &GroupConfig,
        (command, after): (&Command<'_>, LogIndex),
        outputs: &mut OutputQueue,
        answer: &mut AnswerSink<'_>,
    ) -> Option<EntryId> {
        command.only_key()?;
        let (group, leader) = (config.group, config.leader_replica()?);
        let following = self.groups.get_mut(&group)?;
        if following.reading.wants_lease(settings, now) {
            let seen = Seen { through: following.seen, asked: Some(now) };
            outputs.small(leader, group, config.epoch, SmallMessage::Seen(seen));
        }
        let is_leased = following.reading.is_leased(now) || planted::is(planted::common::CACHE_WITHOUT_LEASE);
        let coherent = following.reading.coherent();
        if !is_leased || following.seen < after {
            return None;
        }
        let (id, known) = self.copies.get(group, command)?;
        answer.whole(known);
        // The answer still holds at the coherent index.
        Some(id.max(EntryId { epoch: config.epoch, index: coherent }))
    }

    /// Caches the leader's answer to a coherent read, unless an invalidation has overtaken it.
    pub(crate) fn keep(&mut self, group: GroupId, command: &Command<'_>, id: EntryId, answer: &[u8]) {
        let (Some(key), Some(following)) = (command.only_key(), self.groups.get(&group)) else { return };
        let is_of_epoch = following.leader.is_some_and(|(_, epoch)| epoch == id.epoch);
        let is_late =
            id.index < following.last_for(digest_of(key)) && !planted::is(planted::common::OVERTAKEN_ANSWER_CACHED);
        if is_of_epoch && !is_late && following.seen > LogIndex(0) && !is_read_through_error(answer) {
            self.copies.put(group, command, id, answer);
        }
    }

    /// Applies and acknowledges invalidations.
    pub(crate) fn handle_invalidations(
        &mut self,
        group: GroupId,
        from: (ReplicaId, Epoch),
        touched: Touched<'_>,
        outputs: &mut OutputQueue,
    ) {
        let Some(following) = self.groups.get_mut(&group).filter(|known| known.leader == Some(from)) else { return };
        // After a gap, the next lease request makes the leader resend.
        if following.seen == LogIndex(0) || following.seen < touched.after {
            return;
        }
        for (index, scope) in touched::items(touched.through, touched.told).filter(|(index, _)| *index > following.seen)
        {
            self.copies.touch(group, index, scope);
            if let Scope::Key(key) = scope {
                following.pending.push_back((index, key));
            }
        }
        following.seen = following.seen.max(touched.through);
        if following.pending.len() > PENDING_MAX {
            following.pending.clear();
            self.copies.touch(group, following.seen, Scope::Group);
        }
        let seen = Seen { through: following.seen, asked: None };
        outputs.small(from.0, group, from.1, SmallMessage::Seen(seen));
    }

    /// Handles the leader's coherent index and lease grant.
    pub(crate) fn handle_coherent_index(
        &mut self,
        (settings, now): (&Settings, Instant),
        group: GroupId,
        from: (ReplicaId, Epoch),
        notice: Coherent,
    ) {
        let Some(following) = self.groups.get_mut(&group).filter(|known| known.leader == Some(from)) else { return };
        let lease = notice.lease.filter(|lease| following.void_until.is_none_or(|void| lease.asked > void));
        if let Some(lease) = lease.filter(|_| following.seen == LogIndex(0)) {
            // The cache is empty, so it can start at `upto`, provided that it rejects older answers.
            following.seen = lease.upto;
            self.copies.touch(group, lease.upto, Scope::Group);
        }
        let seen = following.seen;
        following.reading.record_notice(settings, now, Coherent { lease, ..notice }, seen);
        let coherent = following.reading.coherent();
        while following.pending.pop_front_if(|(index, _)| *index <= coherent).is_some() {}
    }

    /// Stops caching a group, because this node now has a replica of it.
    pub(crate) fn leave(&mut self, group: GroupId) {
        if self.groups.contains_key(&group) {
            self.follow(group, None, None);
        }
    }

    /// Drops all that it knows of a retired group.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.leave(group);
        self.groups.remove(&group);
    }
}
