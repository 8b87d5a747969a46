//! Copies of keys whose groups this node does not hold: it answers reads with them as a follower does with its state.
//!
//! ```text
//!   leader                                      cache
//!     │ ◀────────── Seen: 0, wants a lease ─────── │   keeps nothing yet
//!     │ ─────────── Coherent: a lease, from 40 on ▶│   what is read from now on is kept
//!     │ ─────────── Touched: 41 … 43 change `a` ──▶│   forgets `a`
//!     │ ◀────────── Seen: 43 ───────────────────── │   only now whoever has written `a` is answered
//! ```
//!
//! A cache holds no log and executes nothing. It keeps what a leader has answered, and forgets that as soon as it hears of an entry that
//! may change it, before that is committed. So for the leader it is a reader like any other (`group/readers.rs`): it delays coherent
//! writes by a lease at most.
//!
//! # Invariants
//! What is kept was the leader's answer at an entry behind which none that the cache has heard of may change it. Nothing is kept over a
//! change of the epoch; what entries have changed that the cache was not told of in time, it is told when it asks for its next lease.
//!
//! # Time and units
//! The node's monotonic clock; leases as for followers.
//!
//! # Bounds
//! `cache_bytes` for all groups of the CPU: see [`copies`].
//!
//! # Source
//! `docs/replication.md`, "Coherent reads".

pub mod copies;
pub mod touched;

use std::collections::{BTreeMap, VecDeque};

use crate::config::{GroupConfig, Settings};
use crate::group::Reading;
use crate::ids::{EntryId, Epoch, GroupId, LogIndex, ReplicaId};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::message::{Coherent, Seen, Touched};
use crate::output::{OutputQueue, SmallMessage};
use crate::planted;
use crate::time::Instant;

use copies::Copies;
use touched::{Scope, digest_of};

/// Entries that may change something and are not known to be coherent; if there are more, the group is forgotten.
const UNDER_WAY_MAX: usize = 1 << 14;

/// See the module.
#[derive(Debug)]
pub(crate) struct Cache {
    copies: Copies,
    groups: BTreeMap<GroupId, Following>,
}

/// What is known of one group.
#[derive(Debug, Default)]
struct Following {
    /// Its leader and the epoch; nobody while this node holds the group itself.
    leader: Option<(ReplicaId, Epoch)>,
    reading: Reading,
    /// Leases that were asked for until then are of no use: they were for what is forgotten.
    void_until: Option<Instant>,
    /// Through this entry nothing is kept that may have changed; 0 before the first lease.
    seen: LogIndex,
    /// What entries may change that are not known to be coherent.
    under_way: VecDeque<(LogIndex, u64)>,
}

impl Following {
    /// Returns the last entry that may have changed a key, as far as answers can be on their way that do not know of it.
    fn last_for(&self, key: u64) -> LogIndex {
        let under_way = self.under_way.iter().rev().find(|(_, touched)| *touched == key);
        under_way.map_or(LogIndex(0), |(index, _)| *index).max(self.reading.coherent())
    }
}

impl Cache {
    /// Creates the cache of a CPU; `None` if it is to have none.
    pub(crate) fn new(settings: &Settings) -> Option<Self> {
        let copies = || Copies::new(settings.cache_bytes);
        (settings.cache_bytes > 0).then(|| Self { copies: copies(), groups: BTreeMap::new() })
    }

    /// Returns how many bytes are in use.
    pub(crate) fn bytes(&self) -> usize {
        self.copies.bytes()
    }

    /// Follows the leader of a group from now on. `asked`: when this node has asked for a lease last while it held the group itself; what it is
    /// granted for that says nothing of copies.
    pub(crate) fn follow_leader(&mut self, config: &GroupConfig, asked: Option<Instant>) {
        let leader = config.leader_replica().map(|leader| (leader, config.epoch));
        self.follow(config.group, leader, asked);
    }

    /// Follows somebody, or nobody, and forgets everything if that is news.
    fn follow(&mut self, group: GroupId, leader: Option<(ReplicaId, Epoch)>, asked: Option<Instant>) {
        let following = self.groups.entry(group).or_default();
        if following.leader != leader {
            self.copies.forget(group);
            let void_until = following.reading.restart().max(asked);
            let reading = core::mem::take(&mut following.reading);
            *following = Following { leader, reading, void_until, ..Following::default() };
        }
    }

    /// Answers a read with what was answered before, if that is sure to be so still. Asks for a lease if need be. The leader is known:
    /// [`Cache::follow_leader`].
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
        let is_leased = following.reading.is_leased(now) || planted::is(42);
        let coherent = following.reading.coherent();
        if !is_leased || following.seen < after {
            return None;
        }
        let (id, known) = self.copies.get(group, command)?;
        answer.whole(known);
        // That has not changed since, as far as everybody agrees.
        Some(id.max(EntryId { epoch: config.epoch, index: coherent }))
    }

    /// Keeps what the leader of a group has answered at the level of reads that agree, unless something newer is known to be on its way.
    pub(crate) fn keep(&mut self, group: GroupId, command: &Command<'_>, id: EntryId, answer: &[u8]) {
        let (Some(key), Some(following)) = (command.only_key(), self.groups.get(&group)) else { return };
        let is_of_epoch = following.leader.is_some_and(|(_, epoch)| epoch == id.epoch);
        let is_late = id.index < following.last_for(digest_of(key)) && !planted::is(41);
        if is_of_epoch && !is_late && following.seen > LogIndex(0) {
            self.copies.put(group, command, id, answer);
        }
    }

    /// Hears what entries may change, and says that it has forgotten that.
    pub(crate) fn hear_touched(
        &mut self,
        group: GroupId,
        from: (ReplicaId, Epoch),
        touched: Touched<'_>,
        outputs: &mut OutputQueue,
    ) {
        let Some(following) = self.groups.get_mut(&group).filter(|known| known.leader == Some(from)) else { return };
        // What was lost before it comes again, with the next lease that is asked for.
        if following.seen == LogIndex(0) || following.seen < touched.after {
            return;
        }
        for (index, scope) in touched::items(touched.through, touched.told).filter(|(index, _)| *index > following.seen)
        {
            self.copies.touch(group, index, scope);
            if let Scope::Key(key) = scope {
                following.under_way.push_back((index, key));
            }
        }
        following.seen = following.seen.max(touched.through);
        if following.under_way.len() > UNDER_WAY_MAX {
            following.under_way.clear();
            self.copies.touch(group, following.seen, Scope::Group);
        }
        let seen = Seen { through: following.seen, asked: None };
        outputs.small(from.0, group, from.1, SmallMessage::Seen(seen));
    }

    /// Hears what is coherent, and of a lease.
    pub(crate) fn hear_coherent(
        &mut self,
        (settings, now): (&Settings, Instant),
        group: GroupId,
        from: (ReplicaId, Epoch),
        told: Coherent,
    ) {
        let Some(following) = self.groups.get_mut(&group).filter(|known| known.leader == Some(from)) else { return };
        let lease = told.lease.filter(|lease| following.void_until.is_none_or(|void| lease.asked > void));
        if let Some(lease) = lease.filter(|_| following.seen == LogIndex(0)) {
            // It keeps nothing that could have changed. What is answered has to have seen all this.
            following.seen = lease.upto;
            self.copies.touch(group, lease.upto, Scope::Group);
        }
        let seen = following.seen;
        following.reading.hear(settings, now, Coherent { lease, ..told }, seen);
        let coherent = following.reading.coherent();
        while following.under_way.pop_front_if(|(index, _)| *index <= coherent).is_some() {}
    }

    /// The node holds a group itself, or begins to: whatever it was told as a cache, it is told otherwise now.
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
