//! What a group writes to the [write-ahead log](crate::shard::wal), and how it resumes from there.
//!
//! The role is not saved. A leader or candidate resumes as a follower without a leader, and never begins its epoch
//! again.

use core::ops::RangeInclusive;
use core::time::Duration;

use crate::base::ids::{Epoch, GroupId, LogIndex, ReplicaId};
use crate::base::planted::{self, resuming};
use crate::base::scheduler::Budget;
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::record::ConfigUpdate;
use crate::group::divergence::Condition;
use crate::group::follower::Follower;
use crate::group::leader::replication::Synced;
use crate::group::{Group, Role, Shared, Tenure};
use crate::machine::custom::Instances;
use crate::machine::snapshot::{Damaged, SnapshotSender};
use crate::storage::replica::Replica;
use crate::storage::wal::backup::Floors;
use crate::storage::wal::record::{Beginning, Head};
use crate::storage::wal::replay::Replayed;
use crate::storage::wal::{Batch, Heir, WalError};
use crate::util::sync::pool::Pool;
use serde::{Deserialize, Serialize};

/// Encoding so many bytes of small keys is one step of a budget.
const BYTES_PER_STEP: usize = 128;
/// A shorter chunk would spend most of its time on finding its first key.
const CHUNK_BYTES_MIN: usize = 4 << 10;

/// A group's persistent state, besides its replica and the latest configuration update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Terms {
    is_closing: bool,
    is_released: bool,
    /// Not set if the group [needs its last checkpoint](Group::needs_last_checkpoint).
    is_corrupt: bool,
    promise: Epoch,
    /// To whom the epoch was promised, unless that was this replica.
    leader: Option<ReplicaId>,
    begun: Epoch,
    loss_gen: u64,
    seeded_at: Option<LogIndex>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Description {
    terms: Terms,
    #[serde(rename = "news")]
    update: Option<ConfigUpdate>,
    /// How long the read leases that it grants may run.
    granted: Duration,
}

/// Tells whether a group has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Marks {
    /// With the version of the configuration update, and whether it leads.
    terms: (Terms, Option<u64>, bool),
    /// The last renewal of leases that it knows of its leader.
    renewals: u64,
    last: LogIndex,
    commit: LogIndex,
}

/// A group that was read from a log. `R` is a [`Replica`] once its entries are in the pool.
#[derive(Debug)]
pub(crate) struct SavedGroup<R = Replayed> {
    pub(crate) id: GroupId,
    pub(crate) description: Description,
    pub(crate) replica: R,
    pub(crate) is_sound: bool,
}

/// The backup of one group, read and verified.
#[derive(Debug)]
pub struct GroupBackup(pub(crate) SavedGroup);

impl Description {
    pub(crate) fn parse(json: &[u8], (group, slots): (GroupId, SlotRange)) -> Result<Self, WalError> {
        let is_own = |config: &GroupConfig| (config.group, config.slots) == (group, slots);
        let is_valid = |description: &Self| {
            let mut update = description.update.iter();
            update.all(|update| is_own(&update.active) && update.pending.iter().all(|change| is_own(&change.config)))
        };
        serde_json::from_slice(json).ok().filter(is_valid).ok_or(WalError::Damaged("a description is malformed"))
    }

    pub(crate) fn update(&self) -> Option<&ConfigUpdate> {
        self.update.as_ref()
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.terms.is_corrupt
    }

    pub(crate) fn floors(&self) -> Floors {
        let members = self.update.iter().flat_map(|update| &update.active.members);
        let incarnation = members.filter_map(|member| member.incarnation).max().unwrap_or_default().0;
        Floors { epoch: self.terms.promise.0, loss_gen: self.terms.loss_gen, incarnation, key_version: 0 }
    }
}

impl Marks {
    /// Whether anything differs except the commit index, which need not be durable.
    pub(crate) fn is_ahead_of(self, saved: Self) -> bool {
        Self { commit: saved.commit, ..self } != saved
    }

    pub(crate) fn has_other_terms_than(self, saved: Self) -> bool {
        self.terms != saved.terms
    }

    pub(crate) fn has_other_renewals_than(self, saved: Self) -> bool {
        self.renewals != saved.renewals
    }

    pub(crate) fn has_other_log_than(self, saved: Self) -> bool {
        (self.last, self.commit) != (saved.last, saved.commit)
    }
}

impl Group {
    #[inline]
    pub(crate) fn marks(&self) -> Marks {
        let renewals = match &self.role {
            Role::Leader(_) => self.replica.state.renewals().last(),
            Role::Candidate(_) => 0,
            Role::Follower(follower) => follower.renewals(),
        };
        let terms = (self.terms(), self.update.get().map(|update| update.version), self.leads());
        Marks { terms, renewals, last: self.replica.log.last(), commit: self.replica.commit }
    }

    /// Whether the write-ahead log has this replica, or a checkpoint of it has begun.
    pub(crate) fn is_recorded(&self) -> bool {
        self.replica.recorded.is_some()
    }

    pub(crate) fn has_unrecorded_entries(&self) -> bool {
        self.replica.recorded.is_some_and(|recorded| recorded < self.replica.log.last())
    }

    /// Says whether the write-ahead log has the replica as it is now.
    pub(crate) fn set_recorded(&mut self, is_recorded: bool) {
        self.replica.recorded = is_recorded.then_some(self.replica.log.last());
    }

    /// Whether its state is wrong, and its last checkpoint may be the last good copy: it has no peer, or the same bug may strike them.
    pub(crate) fn needs_last_checkpoint(&self) -> bool {
        self.condition() == Some(Condition::Torn) || (self.has_wrong_state() && self.config.members.len() == 1)
    }

    pub(crate) fn unrecorded_bytes(&self, pool: &Pool) -> usize {
        self.replica.recorded.map_or(0, |recorded| self.replica.log.bytes_after(pool, recorded))
    }

    /// Records as many new entries as fit `bytes_max`, but at least one if there are any. Returns their bytes.
    pub(crate) fn record_entries(&mut self, pool: &Pool, bytes_max: usize, batch: &mut Batch) -> usize {
        let (after, log) = (self.replica.recorded.expect("a checkpoint has begun"), &self.replica.log);
        let is_whole = bytes_max >= log.len_bytes() || after == log.last();
        let last =
            if is_whole { log.last() } else { log.slices(pool, after.next()..=log.last(), bytes_max).last_index() };
        self.replica.recorded = Some(last);
        let head = Head::Entries { group: self.id(), after, commit: self.replica.commit.min(last) };
        batch.push(&head, |out| {
            let start = out.len();
            self.copy_entries(pool, after.next()..=last, out);
            out.len() - start
        })
    }

    pub(crate) fn record_description(&self, shared: &Shared, now: Instant, batch: &mut Batch) {
        let granted = self.granted_until().since(now).max(shared.settings.read_lease);
        let description = Description { terms: self.terms(), update: self.update.get().cloned(), granted };
        batch.push(&Head::Description(self.id()), |out| serde_json::to_writer(out, &description).expect("plain data"));
    }

    /// Records the renewals since the last call, or all if that is wanted or needed.
    pub(crate) fn record_renewals(&mut self, wants_all: bool, batch: &mut Batch) {
        let (group, renewals) = (self.id(), self.replica.state.renewals_mut());
        let changes = renewals.take_changes().filter(|_| !wants_all);
        batch.push(&Head::Renewals { group, is_all: changes.is_none() }, |out| match &changes {
            Some(changes) => out.extend_from_slice(changes),
            None => renewals.tell(0, out),
        });
    }

    /// Only a replica that is new to the write-ahead log includes the entries that it has applied, and only if its log has at most
    /// `log_bytes_max`: they are copied in this turn, and merely spare a peer a snapshot.
    pub(crate) fn begin_checkpoint(
        &mut self,
        pool: &Pool,
        (is_continuation, log_bytes_max): (bool, usize),
        batch: &mut Batch,
    ) {
        let (applied, commit, time) = (self.replica.applied, self.replica.commit, self.replica.time.0);
        let log = &self.replica.log;
        let is_long = || log.bytes_after(pool, log.base().index) > log_bytes_max;
        let base = if is_continuation || is_long() { applied } else { log.base() };
        let [base, applied] = [base, applied].map(|id| (id.epoch, id.index));
        let beginning = Beginning { slots: self.slots(), base, applied, time, commit, is_continuation };
        batch.push(&Head::Begin(self.id(), beginning), |out| {
            // Growing would copy the buffer. The second half is for the records that follow, and is not resident until then.
            out.reserve(2 * self.replica.log.bytes_after(pool, base.1));
            self.copy_entries(pool, base.1.next()..=log.last(), out);
        });
        self.set_recorded(true);
    }

    /// Records the next chunk of the state, behind the entries that it has applied. Returns whether that ends the checkpoint.
    ///
    /// # Errors
    /// The state has turned out to be corrupt; nothing was recorded.
    pub(crate) fn record_chunk(
        &mut self,
        shared: &mut Shared,
        (cursor, bytes): (&mut SnapshotSender, usize),
        batch: &mut Batch,
    ) -> Result<bool, Damaged> {
        let (group, mut chunk) = (self.id(), Vec::with_capacity(bytes + 1024));
        let is_last = self.has_wrong_state() || {
            let taken = cursor.take(&mut self.replica.state, bytes, &mut chunk);
            taken.inspect_err(|Damaged| self.on_damaged(shared))?.is_last
        };
        batch.push(&Head::Chunk { group, at: self.replica.applied.index }, |out| out.extend_from_slice(&chunk));
        if is_last {
            let digest = (!self.has_wrong_state()).then(|| self.replica.state.digest());
            batch.push(&Head::End { group, digest }, |_| ());
        }
        Ok(is_last)
    }

    /// Returns how many bytes of a state fit a budget.
    pub(crate) fn chunk_bytes_for(budget: &Budget) -> usize {
        budget.steps_left().saturating_mul(BYTES_PER_STEP).max(CHUNK_BYTES_MIN)
    }

    /// Charges a budget for a chunk, which takes time for empty slots too. Returns whether another may follow.
    pub(crate) fn spend_on_chunk(budget: &mut Budget, bytes: usize) -> bool {
        budget.spend(bytes / BYTES_PER_STEP) && budget.spend_unknown()
    }

    /// Tells the instances of a step in a checkpoint of the write-ahead log.
    pub(crate) fn report_checkpoint(&mut self, on_step: fn(&mut Instances)) {
        self.replica.state.edit_module(on_step);
    }

    /// The ring or the disk holds the group as it was at `marks`. A leader counts its own copy from now on. Returns whether the
    /// group needs a turn.
    #[inline]
    pub(crate) fn on_synced(&mut self, shared: &mut Shared, now: Instant, marks: Marks) -> bool {
        let (terms, _, has_led) = marks.terms;
        let is_same_leader = has_led && terms.begun == self.begun;
        let synced = Synced { last: marks.last, renewals: marks.renewals };
        is_same_leader && self.leading().is_some_and(|mut leading| leading.on_synced(shared, now, synced))
    }

    /// Makes a new group the saved one.
    pub(crate) fn resume(&mut self, shared: &mut Shared, now: Instant, saved: SavedGroup<Replica>, heir: Heir) {
        let SavedGroup { description: Description { terms, update, granted }, mut replica, is_sound, .. } = saved;
        replica.log.set_owner(&mut shared.pool, self.replica.log.owner());
        self.replica = replica;
        shared.used_bytes += self.replica.state.used_bytes();
        shared.memory.exempt(self.replica.state.used_bytes());
        if heir.is_same_incarnation {
            if let Some(update) = &update {
                self.config = update.active.clone();
            }
            (self.update, self.is_closing, self.is_update_pending) = (update.into(), terms.is_closing, true);
        }
        self.tenure = if heir.is_same_incarnation && terms.is_released { Tenure::Released } else { Tenure::Inherited };
        if !planted::is(resuming::PROMISE_NOT_SAVED) {
            self.promise = terms.promise;
        }
        (self.begun, self.loss_gen, self.seeded_at) = (terms.begun, terms.loss_gen, terms.seeded_at);
        self.snapshot_count = u64::from(heir.start) << 32;
        self.role = Role::Follower(Box::new(Follower::of(terms.leader)));
        if !planted::is(resuming::GRANTS_NOT_SAVED) {
            self.grants.inherit(now.saturating_add(granted));
        }
        self.scrubbed = [self.replica.applied.index; 2];
        if !is_sound {
            self.await_repair();
        }
    }

    fn terms(&self) -> Terms {
        Terms {
            is_closing: self.is_closing,
            is_released: self.tenure == Tenure::Released,
            is_corrupt: self.has_wrong_state() && !self.needs_last_checkpoint(),
            promise: self.promise,
            leader: if let Role::Follower(follower) = &self.role { follower.leader() } else { None },
            begun: self.begun,
            loss_gen: self.loss_gen,
            seeded_at: self.seeded_at,
        }
    }

    fn copy_entries(&self, pool: &Pool, range: RangeInclusive<LogIndex>, out: &mut Vec<u8>) {
        let (first, last) = range.into_inner();
        let last = if planted::is(resuming::TAIL_NOT_SAVED) { self.replica.commit.min(last) } else { last };
        if first <= last {
            self.replica.log.slices(pool, first..=last, usize::MAX).for_each(|slice| out.extend_from_slice(slice));
        }
    }
}
