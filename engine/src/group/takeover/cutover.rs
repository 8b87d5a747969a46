//! How a group hands its slots to successors, in a split or a merge.
//!
//! The core begins a live change with the same members and marks it as *final*. Activating it is the cutover.
//!
//! ```text
//!            final change         nothing waits,           every member            the core activates it
//!  serving ───────────────▶ draining ─────────────▶ closed ─────────────▶ asked ──────────────────────▶ retired; successors seeded
//!     ▲                        │      VIEW appended    │     holds VIEW     │
//!     └────────────────────────┴───────────────────────┴────────────────────┘ the core supersedes it
//! ```
//!
//! # Invariants
//! S1. A final epoch has one entry, its VIEW. So a log that ends in that epoch holds all that the group has ever committed.
//! S2. Every member holds that entry before the core is asked. So every member of a successor can seed it, and does so before it
//! hears anything else of the successor.
//! S3. A successor inherits the read leases that were granted in its sources.
//!
//! # Source
//! `docs/replication.md`, "Split and merge".

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId};
use crate::base::planted::{self, moves};
use crate::base::time::{Instant, LogTime};
use crate::group::leader::replication::Replication;
use crate::group::output::{Refusal, SmallMessage};
use crate::group::reads::readers::{Coherence, Readers};
use crate::group::{Allowance, Group, Role, Shared, Tenure};
use crate::machine::command::{Command, Op};
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::keys::kv::Garbage;
use crate::machine::state::State;
use crate::protocol::message::{Mismatch, StreamId};
use crate::storage::replica::Replica;

/// What a retired replica leaves to its successors.
#[derive(Debug)]
pub(crate) struct Source {
    group: GroupId,
    /// Its last entry, if that is the last one of the group.
    end: Option<EntryId>,
    state: State,
    is_sound: bool,
    time: LogTime,
    granted_until: Instant,
    readers: Readers,
    epoch_at_start: Option<Epoch>,
}

impl Source {
    pub(in crate::group) fn of_backup(group: GroupId, state: State, end: EntryId, time: LogTime) -> Self {
        let (granted_until, readers) = Default::default();
        Self { group, end: Some(end), state, is_sound: true, time, granted_until, readers, epoch_at_start: None }
    }

    /// Ages the keys of backups, which were taken one after another, to the moment of the last one.
    pub(in crate::group) fn align_key_clocks(sources: &mut [Self]) {
        sources.iter_mut().for_each(|source| source.state.infer_key_clock());
        let taken_at = |Self { state, time, .. }: &Self| state.key_clock().unix_ns(state.key_clock().key_time(*time));
        let last = sources.iter().filter_map(taken_at).max();
        for source in sources {
            let age_ns = last.zip(taken_at(source)).map_or(0, |(last, own)| last.abs_diff(own));
            source.state.set_key_clock(source.state.key_clock().advanced_by(age_ns));
        }
    }

    /// Whether it is all of this group.
    pub(crate) fn is_complete(&self, group: GroupId) -> bool {
        self.group == group && self.end.is_some()
    }

    /// Returns what no successor has taken, to be freed in slices.
    pub(crate) fn into_garbage(self) -> Garbage {
        self.state.into_garbage()
    }
}

/// Refuses what would keep a closing group from draining. The host sends it again, to this group or to a successor.
#[cold]
pub(in crate::group) fn check_closing(
    replication: &Replication,
    group: GroupId,
    leader: NodeId,
    command: &Command<'_>,
) -> Result<(), Refusal> {
    let ends_a_wait = command.op == Op::Settle && !replication.is_closed();
    if ends_a_wait || planted::is(moves::CLOSED_GROUP_WRITES) {
        return Ok(());
    }
    Err(Refusal::NotLeader { group, leader })
}

/// Whether all entries are committed, all readers agree on them, and no proposal is open.
pub(super) fn is_log_settled(replica: &Replica, readers: &Readers, coherence: &Coherence) -> bool {
    let last = replica.log.last();
    replica.commit == last
        && (readers.is_empty() || coherence.through() == last)
        && replica.state.proposals().next().is_none()
}

impl Group {
    /// Ends the waits that have no end of their own, and closes the log or hands over once it has drained.
    #[cold]
    pub(in crate::group) fn advance_closing(&mut self, shared: &mut Shared, now: Instant) {
        let refusal = Refusal::NotLeader { group: self.id(), leader: shared.me.node };
        let Some(mut leading) = self
            .leading()
            .filter(|leading| leading.leader.replication.is_closing() && !leading.leader.replication.is_closed())
        else {
            return;
        };
        leading.stop_blocking(shared, refusal, |rules| rules.ends_on_closing);
        if !leading.is_drained() {
            return;
        }
        match (self.successor(), &mut shared.drained) {
            (Some(_), Some(drained)) => {
                drained.insert(self.id());
                return;
            }
            (Some(_), None) => return self.hand_over(shared, now),
            (None, _) => self.is_update_pending = true,
        }
        // If the log has no room, an alarm comes back to it.
        let (_, position) = (self.apply_config_update(shared, now), self.position);
        if let Some(mut leading) = self.leading() {
            leading.end_turn(shared, now, position);
        }
    }

    /// Ends the group here. `final_epoch` is unknown if its successors have been replaced as well.
    pub(crate) fn retire(&mut self, shared: &mut Shared, final_epoch: Option<Epoch>) -> Source {
        let end = Some(self.replica.log.last_id()).filter(|last| Some(last.epoch) == final_epoch);
        self.step_down(shared, None);
        if let Role::Follower(follower) = &mut self.role {
            follower.drop_install(shared);
        }
        // A state that a panic has left intact may be the last copy.
        self.try_reinstate(shared);
        if let Some(end) = end {
            self.replica.advance_commit(end.index);
            self.apply_within(shared, Allowance::Whole);
        }
        self.left.end_all(shared);
        let is_sound = self.diverged.take().is_none();
        let time = end.and_then(|end| self.replica.log.entry(&shared.pool, end.index)).map(|entry| entry.time());
        let time = time.unwrap_or(self.replica.time);
        let state = core::mem::replace(&mut self.replica.state, State::new(self.config.slots));
        // Its log can still be read.
        self.replica.state.set_key_clock(state.key_clock());
        shared.used_bytes = shared.used_bytes.saturating_sub(state.used_bytes());
        let is_complete = end.is_some() && is_sound;
        if !is_complete {
            self.forget_log(shared);
        }
        (self.tenure, self.update, self.is_update_pending, self.is_closing) =
            (Tenure::Retired { is_complete }, None.into(), false, false);
        (self.update_retry_at, self.replica.recorded) = (None, None);
        let (granted_until, readers) = (self.grants.until(), core::mem::take(&mut self.readers));
        Source {
            group: self.id(),
            end,
            state,
            is_sound,
            time,
            granted_until,
            readers,
            epoch_at_start: self.epoch_at_start,
        }
    }

    /// Frees the log of a retired group.
    pub(crate) fn forget_log(&mut self, shared: &mut Shared) {
        self.replica.log.clear(&mut shared.pool);
        self.replica = Replica::new(self.replica.log.owner(), self.config.slots, shared.settings.machines());
    }

    /// Gives a new group its part of its sources, which are complete. It goes on with the latest of their clocks, and behind the
    /// longest of their logs, so that fencing tokens and the versions of database rows keep growing.
    pub(crate) fn seed(&mut self, shared: &mut Shared, sources: &mut [&mut Source], loss_gen: u64) {
        let ends = sources.iter().filter_map(|source| source.end);
        let base = ends.fold(EntryId::START, |one, other| EntryId {
            epoch: one.epoch.max(other.epoch),
            index: one.index.max(other.index),
        });
        let time = sources.iter().map(|source| source.time).max().unwrap_or(LogTime(0));
        let (mut state, mut is_sound) = (State::new(self.config.slots).with_machines(shared.settings.machines()), true);
        self.epoch_at_start = sources.iter().filter_map(|source| source.epoch_at_start).max();
        let clocks = sources.iter().map(|source| (source.state.key_clock(), time.0 - source.time.0));
        state.set_key_clock(KeyClock::merged(clocks));
        for source in sources {
            let delay_ns = if planted::is(moves::DEADLINES_NOT_DELAYED) { 0 } else { time.0 - source.time.0 };
            is_sound &= state.inherit(&mut source.state, delay_ns).is_ok() && source.is_sound;
            if !planted::is(moves::LEASES_NOT_INHERITED) {
                self.grants.inherit(source.granted_until);
                self.readers.inherit(&source.readers);
            }
        }
        shared.used_bytes += state.used_bytes();
        self.replica = Replica::seeded(self.replica.log.owner(), state, base, time);
        (self.seeded_at, self.loss_gen, self.scrubbed) = (Some(base.index), loss_gen, [base.index; 2]);
        if !is_sound {
            self.on_damaged(shared);
        }
    }

    /// Tells the first leader of a successor where to begin. Its probe is lost if it came before this node had heard of the group.
    pub(in crate::group) fn announce_seeded(&self, shared: &mut Shared) {
        let leader = self.config.leader_replica().filter(|leader| *leader != shared.me && self.promise == Epoch(0));
        if let Some((leader, hint)) = leader.zip(self.seeded_at) {
            let mismatch = SmallMessage::Mismatch(Mismatch { stream: StreamId::LIVE, hint });
            shared.outputs.small(leader, self.id(), self.config.epoch, mismatch);
        }
    }

    pub(crate) fn is_retired(&self) -> bool {
        matches!(self.tenure, Tenure::Retired { .. })
    }

    /// Whether it is retired, and its log ends with the group's last entry.
    pub(crate) fn has_complete_log(&self) -> bool {
        self.tenure == Tenure::Retired { is_complete: true }
    }

    /// Returns the index behind which the log of a successor begins, if this replica was seeded.
    pub(crate) fn seeded_at(&self) -> Option<LogIndex> {
        self.seeded_at
    }
}
