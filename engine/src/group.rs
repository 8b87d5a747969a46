//! One group on one node: a replica, its role in the group's epoch, and the requests that wait for it.
//!
//! This file dispatches to the roles: `leader`, `candidate` and `follower`. `divergence` repairs corrupt replicas,
//! and `panics` takes out those whose code has panicked.

mod applying;
pub mod cache;
pub mod changes;
mod content;
mod divergence;
mod durability;
mod evaluations;
mod eviction;
mod follower;
#[cfg(feature = "testing")]
mod inspection;
mod leader;
mod memory;
pub(crate) mod outboxes;
pub mod output;
mod panics;
mod prefetch;
mod read_through;
mod reads;
pub mod replication;
mod retention;
mod serials;
mod status;
mod takeover;
mod versions;
pub mod waiting;

use std::collections::VecDeque;

use crate::base::feature::UpgradeStage;
use crate::base::ids::{Epoch, GroupId, Incarnation, LogIndex, NodeId, ReplicaId, Slot};
use crate::base::planted::{self, coherence, rule};
use crate::base::scheduler::Scheduler;
use crate::base::slots::SlotRange;
use crate::base::time::{Instant, earlier};
use crate::config::{GroupConfig, Settings};
use crate::control::record::ConfigUpdate;
use crate::group::output::{Event, OutputQueue, Refusal, SmallMessage, Token};
use crate::group::replication::fanout::Fanout;
use crate::group::replication::links::Links;
use crate::group::replication::pace::Pace;
use crate::group::waiting::{Cause, SharedWaiting, Timer};
use crate::machine::classified::Classified;
use crate::machine::custom::{ActiveVersions, Instances};
use crate::machine::keys::kv::Garbage;
use crate::protocol::message::{Envelope, Message};
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;
use crate::util::flat::FlatSet;
use crate::util::sync::pool::Pool;

use divergence::Diverged;
use follower::Follower;
use leader::Leader;
use reads::leases::Grants;
use reads::readers::Readers;
use takeover::candidate::Candidate;
use takeover::config_update::LatestUpdate;
use takeover::deposed_writes::OrphanedWrites;
use takeover::release::Tenure;

pub(crate) use applying::{Allowance, Applying};
pub(crate) use durability::saving::{Description, Marks, SavedGroup};
pub(crate) use leader::downtime::WallClock;
pub(crate) use leader::queue::{Batch, Guard, SharedEvaluations};
pub(crate) use leader::quorums::SharedQuorums;
pub(crate) use leader::read_through::SharedReadThrough;
pub(crate) use leader::replication::Released;
pub(crate) use memory::MemoryLimits;
pub(crate) use panics::Trigger;
pub(crate) use reads::change_feed::{Scope, read_changes};
pub(crate) use reads::offers::Offers;
pub(crate) use reads::read_index::ReadIndex;
pub(crate) use serials::Superseded;
pub(crate) use takeover::cutover::Source;

pub use content::LogReadError;
use durability::backup_senders;
pub use durability::saving::GroupBackup;
pub use leader::read_through::Load;
pub(crate) use leader::read_through::{Copies, Correction};
pub use panics::ContainedPanic;
pub use status::{GroupState, GroupStatus, MemberStatus, Standing};
use takeover::handover;
pub(crate) use versions::Site;
pub use waiting::waiter::Level;

/// What all groups of one CPU share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) me: ReplicaId,
    /// Decides which entries, messages and records this CPU may produce.
    pub(crate) upgrade: UpgradeStage,
    /// Whether a consistent core can replace a replica or a leader.
    pub(crate) has_core: bool,
    pub(crate) outboxes: outboxes::Outboxes,
    pub(crate) machine_versions: ActiveVersions,
    /// Whether the host submits chores, without which no poll on an instance begins or ends.
    pub(crate) runs_chores: bool,
    pub(crate) wall_clock: Option<WallClock>,
    pub(crate) pool: Pool,
    pub(crate) outputs: OutputQueue,
    pub(crate) waiting: SharedWaiting,
    /// Bytes of keys and values of all groups.
    pub(crate) used_bytes: usize,
    /// The most bytes by which what groups led here have appended and not applied can raise `used_bytes`.
    pub(crate) reserved_bytes: usize,
    pub(crate) memory: MemoryLimits,
    /// Peers that are connected.
    pub(crate) connected: Vec<ReplicaId>,
    /// Peers whose connection takes no more bytes at the moment.
    pub(crate) busy: Vec<NodeId>,
    /// Which peers answer.
    pub(crate) links: Links,
    /// Which of them get entries at once.
    pub(crate) fanout: Fanout,
    /// Which copy takes the next step, and when.
    pub(crate) pace: Pace,
    pub(crate) quorums: SharedQuorums,
    pub(crate) evaluations: SharedEvaluations,
    pub(crate) eviction: eviction::SharedEviction,
    pub(crate) serials: serials::Serials,
    pub(crate) read_through: SharedReadThrough,
    pub(crate) notices: crate::group::replication::notices::Notices,
    pub(crate) scheduler: Scheduler,
    pub(crate) applying: Applying,
    /// The groups that wait for the expiry job, and since when something of each is due.
    pub(crate) sweeps: VecDeque<(GroupId, Instant)>,
    pub(crate) garbage: Garbage,
    pub(crate) backups: backup_senders::BackupSenders,
    /// Every group that the engine was created with has a lower id, and no successor has.
    pub(crate) successors_from: GroupId,
    /// With a write-ahead log, a leader counts its own copy only when that has it.
    pub(crate) wal: Option<crate::storage::wal::Mode>,
    pub(crate) disk: durability::disk::DiskHealth,
    /// The groups that have drained for a handover, if the host says when they go on.
    pub(crate) drained: Option<FlatSet<GroupId>>,
}

impl Shared {
    /// Returns when a request that arrives at `now` times out.
    #[inline(always)]
    fn deadline(&self, now: Instant) -> Instant {
        now.saturating_add(self.settings.request_timeout)
    }

    /// Whether leaders may hold entries back.
    #[inline]
    pub(crate) fn has_lazy_followers(&self) -> bool {
        self.fanout.is_enabled()
    }

    /// Returns the connected incarnation of `node`.
    pub(crate) fn connected(&self, node: NodeId) -> Option<Incarnation> {
        self.connected.iter().find(|peer| peer.node == node).map(|peer| peer.incarnation)
    }

    /// Whether a peer is known to have stopped responding. One that hangs keeps its connections.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.links.is_silent(node) || self.fanout.distances().is_lost(node)
    }

    pub(crate) fn is_connected(&self, peer: ReplicaId) -> bool {
        self.connected.contains(&peer)
    }
}

/// A request to one group.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// Comes back with the answer.
    pub token: Token,
    /// The group it is for; it must live on this engine.
    pub group: GroupId,
    /// The slot of its keys; for commands without keys, any slot of the group.
    pub slot: Slot,
    /// The command, checked by [`Command::check`](crate::machine::command::Command::check) where it entered the node.
    pub command: &'a [u8],
    /// What to wait for.
    pub level: Level,
    /// The read must see this entry: the last write of the same connection. 0 for none.
    pub after: LogIndex,
}

/// Whether the log had room.
pub(crate) enum Submitted {
    /// The request is on its way, or was answered.
    Taken,
    /// A read was answered, and changed nothing. The group needs a turn only if it [wants a lease](Group::wants_lease).
    Answered,
    /// Nothing happened: the log needs room first.
    LogFull,
}

/// One group. The fields that every write touches come first.
#[derive(Debug, Hash)]
#[repr(C, align(64))]
pub(crate) struct Group {
    role: Role,
    config: GroupConfig,
    /// Where it stands among the groups of its CPU; owns the segments of its logs under this number.
    position: usize,
    /// The highest epoch promised.
    promise: Epoch,
    /// The read leases that this replica has granted, to whichever leader.
    grants: Grants,
    /// The core's latest configuration update.
    update: LatestUpdate,
    /// The loss generation of the last active leader whose log this one is known to hold as far as it is committed.
    loss_gen: u64,
    /// Whether the replica is out of service until it is repaired.
    diverged: Option<Box<Diverged>>,
    /// Whether it is on the list of groups with something to do at the end of the turn.
    is_dirty: bool,
    /// Whether the leader drains for its pending change, which is a cutover or a handover.
    is_closing: bool,
    /// Whether that update has yet to be acted on.
    is_update_pending: bool,
    /// See [`Config::tells_agreed`](crate::config::Config::tells_agreed).
    tells_agreed: bool,
    tenure: Tenure,
    replica: Replica,
    /// The reader leases that it has granted as leader.
    readers: Readers,
    /// Unanswered writes that it appended as leader.
    left: OrphanedWrites,
    /// When to process the update again, because the log was full, a handover was pending, or it omits this replica.
    update_retry_at: Option<Instant>,
    handover: handover::Handover,
    /// The index behind which the group's log begins, if this replica was seeded from the group's sources or a backup.
    seeded_at: Option<LogIndex>,
    /// The last epoch that this replica has begun to take over, or to lead: it never begins one twice.
    begun: Epoch,
    /// Snapshots started by this incarnation. Stream ids must be unique across epochs, because a receiver identifies a
    /// partial snapshot by sender and stream, and may keep it until this replica leads again.
    snapshot_count: u64,
    /// What was applied when it last had a leader's state put in the place of one that was wrong.
    repaired: LogIndex,
    /// What was applied when the last scrub began that found nothing, and when the present one did.
    scrubbed: [LogIndex; 2],
    /// The newest epoch in the first update that this process received. Later ones have begun while it ran.
    epoch_at_start: Option<Epoch>,
    panics: panics::Panics,
}

#[derive(Debug, Hash)]
enum Role {
    Leader(Box<Leader>),
    Candidate(Box<Candidate>),
    Follower(Box<Follower>),
}

impl Group {
    pub(crate) fn new(config: GroupConfig, position: usize, settings: &Settings) -> Self {
        let owner = u32::try_from(position).expect("far fewer groups than 2^32");
        let replica = Replica::new(owner, config.slots, settings.machines());
        Self {
            config,
            position,
            replica,
            promise: Epoch(0),
            grants: Grants::default(),
            readers: Readers::default(),
            update: LatestUpdate::default(),
            is_closing: false,
            handover: handover::Handover::default(),
            seeded_at: None,
            is_update_pending: false,
            update_retry_at: None,
            begun: Epoch(0),
            loss_gen: 0,
            snapshot_count: 0,
            epoch_at_start: None,
            panics: panics::Panics::default(),
            // A configuration update appoints the leader.
            role: Role::Follower(Box::default()),
            tenure: Tenure::Never,
            diverged: None,
            repaired: LogIndex(0),
            scrubbed: [LogIndex(0); 2],
            left: OrphanedWrites::default(),
            is_dirty: false,
            tells_agreed: settings.tells_agreed,
        }
    }

    pub(crate) fn instances(&self) -> &Instances {
        self.replica.state.module()
    }

    pub(crate) fn id(&self) -> GroupId {
        self.config.group
    }

    // ---- inputs ----

    #[inline(always)]
    pub(crate) fn submit(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
    ) -> Result<Submitted, Refusal> {
        self.refuse_if_stuck()?;
        if let Some(mut leading) = self.leading() {
            return leading.submit(shared, now, request);
        }
        match &self.role {
            Role::Leader(_) | Role::Candidate(_) => {
                Err(Refusal::NotLeader { group: self.id(), leader: shared.me.node })
            }
            Role::Follower(follower) => {
                let leader = follower.leader().map_or(self.config.leader, |leader| leader.node);
                Err(Refusal::NotLeader { group: self.id(), leader })
            }
        }
    }

    /// As [`Group::submit`], for a resendable write. `None` if it would be queued or refused; it has then had no effect.
    #[inline(always)]
    pub(crate) fn try_append(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        write: &Classified<'_>,
    ) -> Option<Submitted> {
        self.refuse_if_stuck().ok()?;
        self.leading()?.try_append(shared, now, request, write)
    }

    /// Appends a plain `SET` that is not encoded. `None` has no effect.
    #[cfg(feature = "embed")]
    #[inline(always)]
    pub(crate) fn try_append_set(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: (Token, Slot),
        set: &crate::machine::command::Command<'_>,
    ) -> Option<()> {
        self.refuse_if_stuck().ok()?;
        self.leading()?.try_append_set(shared, now, request, set)
    }

    pub(crate) fn on_peer_connected(&mut self, shared: &mut Shared, now: Instant, peer: ReplicaId) {
        if let Some(mut leading) = self.leading() {
            leading.readers.resend_invalidations(peer.node);
            leading.replicator().on_peer_connected(shared, now, peer);
        } else if let Role::Candidate(candidate) = &mut self.role {
            // It may be one that has not promised yet.
            candidate.ask_at = now;
        }
    }

    pub(crate) fn on_peer_lost(&mut self, node: NodeId, incarnation: Incarnation) {
        if planted::is(planted::read_lease::ENDED_BY_CLOSE) {
            self.grants = Grants::default();
        }
        match &mut self.role {
            Role::Leader(leader) => leader.replication.on_peer_lost(node, incarnation),
            // It may have waited for that one.
            Role::Candidate(candidate) => candidate.ask_at = Instant(0),
            Role::Follower(follower) => follower.on_peer_lost(ReplicaId { node, incarnation }),
        }
    }

    /// The connection to a node takes bytes again. What was sent last may have found no room.
    pub(crate) fn on_peer_ready(&mut self, shared: &Shared, node: NodeId) {
        if let Role::Leader(leader) = &mut self.role {
            leader.replication.on_peer_ready(&shared.settings, node);
            self.readers.resend_invalidations(node);
        }
    }

    /// Handles a message about this group.
    ///
    /// # Errors
    /// The log is full: the caller makes room and tries again, or drops the message.
    pub(crate) fn handle_message(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        envelope: &Envelope<'_>,
    ) -> Result<(), LogFull> {
        let Envelope { from, epoch, .. } = *envelope;
        self.finish_entry_for(shared, &envelope.message);
        match &envelope.message {
            Message::Append(_) | Message::Chunk(_) if self.tenure == Tenure::Released => Ok(()),
            Message::Append(_) | Message::Chunk(_) => self.handle_from_leader(shared, now, envelope),
            Message::Ack(_)
            | Message::Refused(_)
            | Message::Mismatch(_)
            | Message::ChunkAck(_)
            | Message::Renewed { .. }
            | Message::WantsLease { .. } => {
                if let Some(mut leading) = self.leading() {
                    leading.handle_answer(shared, now, envelope);
                    self.follow_own_fault(shared);
                }
                Ok(())
            }
            Message::Seen(seen) => {
                if let Some(mut leading) = self.leading() {
                    leading.reader_leases().handle_seen(shared, now, (from, epoch), *seen);
                }
                Ok(())
            }
            // Meant for a cache, which this replica no longer is.
            Message::Touched(_) => Ok(()),
            Message::Diverged(window) => self.handle_diverged(shared, now, envelope, *window),
            Message::Renewals(heard) => {
                self.handle_renewals(shared, from, epoch, heard);
                Ok(())
            }
            Message::Coherent(notice) => {
                self.handle_coherent(shared, now, (from, epoch), *notice);
                Ok(())
            }
            Message::Seal => {
                self.handle_seal(shared, now, from, epoch);
                Ok(())
            }
            Message::Fetch { after } => {
                self.handle_fetch(shared, from, epoch, *after);
                Ok(())
            }
            Message::Sealed(_) if epoch > self.promise => {
                self.handover.record_yielded(epoch);
                self.apply_config_update(shared, now)
            }
            // Answers to an earlier candidacy of this replica, or to another one of its node.
            Message::Sealed(_) | Message::Fetched(_) | Message::Unfetchable if epoch != self.promise => Ok(()),
            Message::Sealed(sealed) => self.handle_sealed(shared, now, from, *sealed),
            Message::Fetched(fetched) => self.handle_fetched(shared, now, from, fetched),
            Message::Unfetchable => {
                self.handle_unfetchable(shared, from);
                Ok(())
            }
        }
    }

    /// Does what the core has decided.
    ///
    /// # Errors
    /// The log has no room for the first entry of an epoch: the caller makes room and calls again, or leaves it for a moment.
    pub(crate) fn handle_config_update(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        update: &ConfigUpdate,
        is_closing: bool,
    ) -> Result<(), LogFull> {
        self.record_epoch_at_start(shared, update);
        if self.update.get().is_none_or(|known| known.version < update.version) {
            (self.update, self.is_closing, self.is_update_pending) = (Some(update.clone()).into(), is_closing, true);
        }
        self.apply_config_update(shared, now)
    }

    /// Returns when the leases have run out that this replica has granted: to leaders and to readers.
    fn granted_until(&self) -> Instant {
        let readers = if planted::is(coherence::REPORTED) { Instant(0) } else { self.readers.until() };
        self.grants.until().max(readers)
    }

    /// Promises an epoch to its leader or candidate. Lower epochs are no longer accepted, acknowledged or led.
    fn promise_to(&mut self, shared: &mut Shared, epoch: Epoch, leader: ReplicaId) {
        assert!(epoch > self.promise, "epoch {epoch} promised after {}", self.promise);
        self.promise = epoch;
        self.step_down(shared, Some(leader));
        if planted::is(rule::CUT_ON_CONFLICT_ONLY) && leader != shared.me {
            self.replica.log.cut(&mut shared.pool, self.replica.commit.next());
        }
    }

    /// Follows from now on, whatever it was before.
    fn step_down(&mut self, shared: &mut Shared, leader: Option<ReplicaId>) {
        self.finish_entry(shared);
        match &mut self.role {
            Role::Leader(deposed) => {
                shared.outputs.notify(Event::Deposed { group: self.config.group, epoch: self.config.epoch });
                let group = self.config.group;
                self.left.leave(shared, group, &mut deposed.waiting, &self.replica.log);
                shared.reserved_bytes -= deposed.reserved_bytes();
                let refusal =
                    Refusal::NotLeader { group, leader: leader.map_or(self.config.leader, |leader| leader.node) };
                if let Some(mut leading) = self.leading() {
                    leading.fail_waiters(shared, Cause::Refused(refusal), |_| true);
                }
                self.role = Role::Follower(Box::new(Follower::of(leader)));
            }
            Role::Candidate(_) => self.role = Role::Follower(Box::new(Follower::of(leader))),
            Role::Follower(follower) => {
                if follower.leader() != leader {
                    follower.drop_install(shared);
                }
                follower.follow(leader);
            }
        }
        if let Some(update) = self.update.get() {
            self.config = update.active.clone();
        }
        self.end_orphaned_writes(shared);
    }

    /// Ends a deposed leader's writes as unknown if the loss generation has risen or this replica has diverged.
    fn end_orphaned_writes(&mut self, shared: &mut Shared) {
        let is_lost = self.update.get().is_some_and(|ConfigUpdate { active, pending, .. }| {
            let pending = pending.as_ref().map(|change| &change.config);
            [Some(active), pending].into_iter().flatten().any(|config| config.loss_gen > self.loss_gen)
        });
        if is_lost || self.diverged.is_some() {
            self.left.end_all(shared);
        }
    }

    /// Returns when this replica has asked for a lease last, to read as a follower.
    pub(crate) fn asked_as_follower(&self) -> Option<Instant> {
        if let Role::Follower(follower) = &self.role { follower.reading().asked() } else { None }
    }

    /// Returns the active configuration if the core has sent one and assigns no replica to `me`.
    pub(crate) fn held_by_others(&self, me: ReplicaId) -> Option<&GroupConfig> {
        self.update.get().map(|update| &update.active).filter(|_| !self.is_named(me))
    }

    /// Whether the core lists this incarnation as a member, proposed member or learner. Others get no promise; they
    /// retry until the update arrives here.
    fn is_named(&self, replica: ReplicaId) -> bool {
        self.update.get().is_some_and(|update| {
            let pending = update.pending.as_ref().is_some_and(|change| change.config.counts(replica));
            pending || update.active.counts(replica) || update.learners.contains(&replica)
        })
    }

    /// Whether this replica has promised `epoch` to `from`, and does not lead itself.
    fn follows(&self, from: ReplicaId, epoch: Epoch) -> bool {
        epoch == self.promise && matches!(&self.role, Role::Follower(follower) if follower.leader() == Some(from))
    }

    /// Sends the acknowledgement that a follower owes: if the leader waits for it, or in any case.
    #[inline]
    pub(crate) fn flush_acks(&mut self, shared: &mut Shared, is_all: bool) {
        if let Role::Follower(follower) = &mut self.role {
            follower.flush_ack(shared, self.config.group, &self.replica, is_all);
        }
    }

    /// Does what was put off to the end of the turn: one append for each peer, one acknowledgement, applying.
    pub(crate) fn end_turn(&mut self, shared: &mut Shared, now: Instant, of_follower: Allowance) {
        self.is_dirty = false;
        let position = self.position;
        if let Role::Candidate(_) = self.role {
            // Retries an adoption that found the log full. A candidate that needs no other promise leads at once.
            let _ = self.on_candidate_alarm(shared, now);
        }
        if let Some(mut leading) = self.leading() {
            leading.end_turn(shared, now, position);
            self.follow_own_fault(shared);
            if self.is_closing {
                self.advance_closing(shared, now);
            }
        } else if let Role::Follower(_) = self.role {
            self.end_follower_turn(shared, now, of_follower);
        }
        self.sample_key_clock(shared, now);
    }

    /// Runs the timeouts, expiries, notices and probes that are due.
    ///
    /// # Errors
    /// The log is full: the caller makes room and calls again, or leaves it for a moment.
    pub(crate) fn on_alarm(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        // This goes first: the update may cancel other work that is blocked on a full log.
        let followed = self.apply_config_update(shared, now);
        self.left.end_late(shared, now);
        self.report_diverged(shared, now);
        self.on_snapshot_alarm(shared, now);
        match self.leading() {
            Some(mut leading) => leading.on_alarm(shared, now)?,
            None => self.on_candidate_alarm(shared, now)?,
        }
        followed
    }

    /// Does what a timer was armed for, if there is still something to do.
    pub(crate) fn on_timer(&mut self, shared: &mut Shared, now: Instant, timer: Timer) {
        let Some(mut leading) = self.leading() else { return };
        match timer {
            Timer::Waiter(_, key) => leading.fail_waiter(shared, key, Cause::Timeout(now)),
            // The end of the turn sends it.
            Timer::Chunk(_) => {}
            Timer::Hold(_) => {
                leading.leader.replication.release_commits(now);
                leading.advance_commit(shared, now);
            }
            Timer::IdleBackup(_) => leading.leader.replication.forget_backup_reader(),
        }
    }

    // ---- queries ----

    /// Returns the next deadline. A result at or after `set` may be a lower bound.
    pub(crate) fn next_alarm(&self, settings: &Settings, set: Option<Instant>) -> Option<Instant> {
        let alarm = match &self.role {
            Role::Leader(leader) => {
                let alarm = leader.next_alarm(&self.config, &self.replica, settings, set);
                // A change feed may be waiting for entries to become coherent.
                let is_unannounced = self.tells_agreed && leader.coherence.through() < self.replica.commit;
                earlier(
                    alarm,
                    self.readers
                        .next_end()
                        .filter(|_| is_unannounced || leader.replication.is_closing() || leader.coherence.has_held()),
                )
            }
            Role::Candidate(candidate) => Some(candidate.ask_at),
            Role::Follower(follower) => earlier(follower.paused_until(), self.next_divergence_report()),
        };
        earlier(earlier(alarm, self.left.next_deadline()), self.update_retry_at)
    }

    /// Returns the bytes of the entries `first ..= last`, which must lie side by side; empty if `last < first`.
    pub(crate) fn entries<'a>(&'a self, pool: &'a Pool, first: LogIndex, last: LogIndex) -> Option<&'a [u8]> {
        if last < first {
            return Some(&[]);
        }
        self.replica.log.bytes(pool, first..=last)
    }

    /// Marks the group as having something to do at the end of the turn; returns whether it was unmarked.
    pub(crate) fn mark_dirty(&mut self) -> bool {
        !core::mem::replace(&mut self.is_dirty, true)
    }

    pub(crate) fn installing(&self) -> Option<&Replica> {
        match &self.role {
            Role::Follower(follower) => follower.installing(),
            Role::Leader(_) | Role::Candidate(_) => None,
        }
    }

    /// See [`Engine::unled`](crate::engine::Engine::unled).
    pub(crate) fn is_unled(&self, shared: &Shared, now: Instant) -> bool {
        let Some(update) = self.update.get() else { return false };
        if self.is_unfit(shared, now) {
            return true;
        }
        if update.active.leader_replica() != Some(shared.me) || planted::is(planted::common::LOST_QUORUM_UNREPORTED) {
            return false;
        }
        match &self.role {
            Role::Leader(leader) => {
                leader.replication.is_stuck(&self.config, &shared.settings, now)
                    && !leader.replication.awaits_long_turn(&self.config, &shared.links, now)
            }
            // It takes over what it has led before.
            Role::Candidate(_) => false,
            Role::Follower(_) => true,
        }
    }

    /// Whether another replica should lead, even if this one has a quorum.
    pub(crate) fn is_unfit(&self, shared: &Shared, now: Instant) -> bool {
        self.diverged.is_some() || self.declines_for_disk(shared, now) || self.has_outvoted_instance(shared)
    }

    /// Whether `me` is an active member whose state is not known to be wrong.
    pub(crate) fn is_sound_member(&self, me: ReplicaId) -> bool {
        self.diverged.is_none() && self.update.get().is_some_and(|update| update.active.counts(me))
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.diverged.is_some()
    }

    #[inline]
    pub(crate) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns the epoch in which this replica leads and serves, if it does.
    pub(crate) fn serves(&self) -> Option<Epoch> {
        match &self.role {
            Role::Leader(leader) => leader.replication.served_epoch(&self.config, self.replica.commit),
            Role::Candidate(_) | Role::Follower(_) => None,
        }
    }

    pub(crate) fn slots(&self) -> SlotRange {
        self.config.slots
    }

    /// Probes the members if this group can probe `node`. Returns whether it can.
    pub(crate) fn probe_members(&mut self, node: NodeId) -> bool {
        match &mut self.role {
            Role::Leader(leader) => leader.replication.probe_members(node, self.replica.commit),
            Role::Candidate(_) | Role::Follower(_) => false,
        }
    }

    /// Whether it leads, and a peer has not been told yet how far the log is committed.
    pub(crate) fn owes_notice(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.replication.owes_notice())
    }

    /// Returns how many bytes are reserved for what was appended here and is not applied.
    pub(crate) fn reserved_bytes(&self) -> usize {
        match &self.role {
            Role::Leader(leader) => leader.reserved_bytes(),
            Role::Candidate(_) | Role::Follower(_) => 0,
        }
    }

    /// Checks the invariants that cost time.
    ///
    /// # Panics
    /// If one does not hold.
    pub(crate) fn check(&self) {
        self.replica.check();
        if let Role::Leader(leader) = &self.role
            && !leader.replication.is_taking_over(self.replica.applied.index)
        {
            let (applied, commit) = (self.replica.applied.index, self.replica.commit);
            assert_eq!(
                applied, commit,
                "Single reply: a leader that has not applied what is committed has not answered it"
            );
        }
        if let Some(copy) = self.installing() {
            copy.check();
        }
    }

    /// Refuses all blocked requests, for shutdown.
    pub(crate) fn refuse_blocked(&mut self, shared: &mut Shared) {
        let refusal = Refusal::NotLeader { group: self.config.group, leader: self.config.leader };
        if let Some(mut leading) = self.leading() {
            leading.stop_blocking(shared, refusal, |rules| rules.is_blocked);
        }
    }

    /// Returns the leader at work, if this replica leads.
    #[inline]
    fn leading(&mut self) -> Option<Leading<'_>> {
        let Role::Leader(leader) = &mut self.role else { return None };
        let (config, replica) = (&mut self.config, &mut self.replica);
        let (snapshot_count, readers) = (&mut self.snapshot_count, &mut self.readers);
        Some(Leading { config, replica, snapshot_count, readers, leader })
    }

    fn refuse(&self, shared: &mut Shared, to: ReplicaId, epoch: Epoch) {
        let leader = match &self.role {
            Role::Leader(_) | Role::Candidate(_) => Some(shared.me),
            Role::Follower(follower) => follower.leader(),
        };
        let refused = crate::protocol::message::Refused { promise: self.promise, leader };
        shared.outputs.small(to, self.id(), epoch, SmallMessage::Refused(refused));
    }
}

/// A leader, borrowed together with its group's configuration and replica.
struct Leading<'a> {
    config: &'a mut GroupConfig,
    replica: &'a mut Replica,
    snapshot_count: &'a mut u64,
    readers: &'a mut Readers,
    leader: &'a mut Leader,
}
