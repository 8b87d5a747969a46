//! Keeps a snapshot and the replica that it replaces within the memory limit.
//!
//! If the two do not fit, a learner frees its replica. A member first asks the core to make it a learner, and pauses the transfer
//! by withholding the answers to chunks.
//!
//! # Bounds
//! A pause ends before the leader's timeout. The transfer then continues beside the replica, which a quorum may need.
//!
//! # Source
//! `docs/snapshots.md`, "Making room for a snapshot".

use super::{Follower, Install};
use crate::base::ids::LogIndex;
use crate::base::scheduler::Budget;
use crate::base::time::Instant;
use crate::control::record::Ask;
use crate::group::output::SmallMessage;
use crate::group::replication::progress::SNAPSHOT_TIMEOUT_FACTOR;
use crate::group::replication::reading::Reading;
use crate::group::{Group, Role, Shared, Tenure};
use crate::protocol::message::{ChunkAck, ChunkProgress, StreamId};

/// Frees more keys than a chunk of the default size brings.
const FREEING_STEPS_PER_CHUNK: usize = 128;

/// The longest pause, in probe timeouts.
const PAUSE_FACTOR: u32 = SNAPSHOT_TIMEOUT_FACTOR * 2 / 3;

/// What the memory limit needs to know of one snapshot, and the pause of its transfer.
#[derive(Debug, Default, Hash)]
pub(super) struct Overlap {
    /// Whether it is in the CPU's count of snapshots.
    is_counted: bool,
    is_paused: bool,
    /// Set by the first pause.
    resume_by: Option<Instant>,
    /// When to look at the configuration, and ask the core, again.
    retry_at: Instant,
}

/// What to do with the replica that a snapshot will replace.
#[derive(Clone, Copy, Debug)]
enum Step {
    Keep,
    /// Wait for a configuration without it, which may have to be requested.
    Wait(Option<Ask>),
    Free,
}

impl Overlap {
    /// Updates the count of its CPU. Clear it when the snapshot is installed or dropped.
    pub(super) fn set_counted(&mut self, shared: &mut Shared, is_counted: bool) {
        let before = usize::from(core::mem::replace(&mut self.is_counted, is_counted));
        shared.memory.snapshot_count = shared.memory.snapshot_count.saturating_sub(before) + usize::from(is_counted);
    }

    /// Pauses or resumes. Returns the request that is due.
    fn advance(&mut self, shared: &Shared, now: Instant, step: Step) -> Option<Ask> {
        self.is_paused = false;
        let Step::Wait(ask) = step else { return None };
        let pause_max = PAUSE_FACTOR * shared.settings.probe_after;
        self.is_paused = now < *self.resume_by.get_or_insert(now.saturating_add(pause_max));
        if now < self.retry_at {
            return None;
        }
        self.retry_at = now.saturating_add(shared.settings.ask_again);
        ask
    }
}

impl Follower {
    /// Returns when to review the transfer of a snapshot, if that is paused.
    #[inline]
    pub(in crate::group) fn paused_until(&self) -> Option<Instant> {
        let Install::UnderWay(copy) = &self.install else { return None };
        let Overlap { is_paused, resume_by, retry_at, .. } = copy.overlap;
        resume_by.filter(|_| is_paused).map(|at| at.min(retry_at))
    }
}

impl Group {
    /// Resumes a paused transfer, if it need not wait any longer.
    pub(in crate::group) fn on_snapshot_alarm(&mut self, shared: &mut Shared, now: Instant) {
        let Role::Follower(follower) = &self.role else { return };
        let Install::UnderWay(copy) = &follower.install else { return };
        let progress = ChunkProgress::Received { sequence: copy.next_sequence.saturating_sub(1) };
        let (leader, ack) = (follower.leader, ChunkAck { stream: copy.stream, progress });
        if follower.paused_until().is_some_and(|at| at <= now)
            && self.try_make_room(shared, now)
            && let Some(leader) = leader
        {
            shared.outputs.small(leader, self.config.group, self.promise, SmallMessage::ChunkAck(ack));
        }
    }

    /// Makes room for the rest of the snapshot. Returns `false` if the transfer must pause.
    pub(super) fn try_make_room(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let step = if self.lacks_room(shared) { self.step_to_free(shared) } else { Step::Keep };
        if let Step::Free = step {
            self.free_replica(shared, Tenure::Emptied);
            let follower = self.follower_mut();
            (follower.matched, follower.reading) = (LogIndex(0), Reading::default());
            follower.ack = follower.ack.filter(|ack| ack.stream != StreamId::LIVE);
        }
        let Role::Follower(follower) = &mut self.role else { return true };
        let Install::UnderWay(copy) = &mut follower.install else { return true };
        copy.overlap.set_counted(shared, true);
        if !shared.garbage.is_empty() {
            // Memory must fall faster than the snapshot grows, whatever share of the thread freeing gets.
            shared.garbage.free(&mut Budget::of_steps(FREEING_STEPS_PER_CHUNK));
        }
        if let Some(ask) = copy.overlap.advance(shared, now, step) {
            shared.outputs.ask(self.config.group, ask);
        }
        !copy.overlap.is_paused
    }

    /// Whether the replica is older than the snapshot, and in its way. The snapshot is expected to be at least as large.
    fn lacks_room(&self, shared: &Shared) -> bool {
        let old_bytes = self.replica.state.used_bytes();
        self.installing().is_some_and(|copy| {
            old_bytes > 0
                && copy.applied.index > self.replica.commit
                && !shared.has_room_for_snapshot(old_bytes.saturating_sub(copy.state.used_bytes()))
        })
    }

    fn step_to_free(&self, shared: &Shared) -> Step {
        let Some(update) = self.update.get() else { return Step::Keep };
        let (me, active) = (shared.me, &update.active);
        let pending = update.pending.as_ref().map(|change| &change.config);
        let has_loss = pending.unwrap_or(active).loss_gen != self.loss_gen;
        if has_loss || self.diverged.is_some() || pending.is_some_and(|config| config.counts(me)) {
            return Step::Keep;
        }
        if !active.counts(me) {
            // After a later promise the update is stale, and this replica may be a member again.
            let is_learner = update.learners.contains(&me) && self.promise == active.epoch;
            return if is_learner { Step::Free } else { Step::Wait(None) };
        }
        if active.members.len() <= active.write_quorum {
            return Step::Keep;
        }
        Step::Wait(pending.is_none().then_some(Ask::Promote { epoch: active.epoch, learner: me }))
    }
}
