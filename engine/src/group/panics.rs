//! What becomes of a replica whose code has panicked. It is taken out for repair like one that has [diverged](super::divergence).
//!
//! Unlike faulty memory, a bug strikes every replica in turn, sooner than they are repaired. Two rules keep a good copy:
//!
//! 1. **An intact state is kept.** Only applying and scrubbing can leave a state torn. After any other panic the replica is repaired
//!    too, but until then its state is saved like any other, and it returns to service with it if the core appoints it. The core
//!    does so only for want of another member.
//! 2. **A torn replica forgets that the entry is committed.** A leader applies an entry before it announces the commit, so only
//!    leaders reach an entry that always panics. Each needs W − 1 sound followers to get there, and they keep their state.
//!
//! # Bounds
//! A replica gives up after [`PANICS_MAX`] panics at one applied index, and then waits for an operator. Requests do not count: their
//! clients set the pace.
//!
//! A replica that is out ignores comparisons with the others, so a state that is both intact and wrong counts as intact.

use crate::base::ids::{GroupId, LogIndex};
use crate::control::record::{Ask, ChangeKind};
use crate::group::output::{Event, Stuck};
use crate::protocol::comparison::Window;
use crate::util::sync::pool::Pool;

use super::divergence::{Condition, Diverged};
use super::takeover::release::Tenure;
use super::{Group, Role, Shared};

const PANICS_MAX: u8 = 3;

/// A panic that has taken one replica out of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContainedPanic {
    /// The group.
    pub group: GroupId,
    /// The last entry that was applied whole.
    pub applied: LogIndex,
    /// Whether the state is still that of `applied`.
    pub is_intact: bool,
}

/// What made a group's code run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    Request,
    Other,
}

/// The panics of a replica since it last made progress.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Panics {
    applied: LogIndex,
    count: u8,
}

impl Panics {
    /// Returns whether that is one too many.
    fn record(&mut self, applied: LogIndex) -> bool {
        *self = Self { applied, count: if applied == self.applied { self.count.saturating_add(1) } else { 1 } };
        self.count >= PANICS_MAX
    }
}

impl Group {
    /// Takes the replica out of service. The counts in `shared` must match what the groups hold.
    pub(crate) fn on_panic(&mut self, shared: &mut Shared, trigger: Trigger) -> ContainedPanic {
        let (group, applied) = (self.id(), self.replica.applied.index);
        let condition = self.assess();
        let is_hopeless = trigger == Trigger::Other && self.panics.record(applied);
        if let Role::Follower(follower) = &mut self.role {
            follower.drop_install(shared);
        }
        self.take_out(shared, condition, Window { first: applied, last: applied.next() });
        // Only now, so that a further panic before this point still leaves the state marked as torn.
        self.replica.is_changing = false;
        let stuck = match condition {
            _ if is_hopeless => Some(Stuck::KeepsPanicking),
            Condition::Torn if self.config.members.len() == 1 && self.config.has_node(shared.me.node) => {
                Some(Stuck::OnlyCopyTorn)
            }
            Condition::Intact | Condition::Torn | Condition::Corrupt => None,
        };
        if let Some((diverged, why)) = self.diverged.as_mut().zip(stuck) {
            diverged.stuck = Some(why);
            shared.outputs.notify(Event::ManualInterventionRequired { group, why });
        } else if matches!(self.tenure, Tenure::Never | Tenure::Inherited | Tenure::Released) {
            self.release_if_removed(shared);
        }
        ContainedPanic { group, applied, is_intact: condition == Condition::Intact }
    }

    /// Applies the rest of the entry in hand, unless that is what has panicked, so that the state stays intact. It answers no one,
    /// because the role's code cannot be trusted.
    pub(crate) fn finish_entry_after_panic(&mut self, pool: &Pool) {
        if self.is_mid_entry() && !self.replica.is_changing {
            let entry = self.replica.applied.index.next();
            self.replica.advance_commit(entry);
            self.replica.apply_silently(pool, entry);
        }
    }

    /// Whether a further panic cannot be contained, because there is nothing left to switch off.
    pub(crate) fn has_given_up(&self) -> bool {
        self.panics.count >= PANICS_MAX && self.diverged.is_some()
    }

    /// Verifies the log, and keeps a torn state from being saved. Nothing but saving may follow.
    ///
    /// # Panics
    /// If the log is damaged.
    pub(crate) fn salvage(&mut self, pool: &Pool) {
        self.replica.log.check(pool);
        if self.replica.is_changing {
            self.diverged = Some(Box::new(Diverged::new(self.assess(), None)));
            self.role = Role::Follower(Box::default());
        }
    }

    /// # Panics
    /// If an append or a truncation was left unfinished.
    pub(crate) fn check_log_end(&self, pool: &Pool) {
        self.replica.log.check_end(pool);
    }

    /// Adds its waiters and bytes to the counts of its CPU.
    pub(crate) fn add_counts(&self, shared: &mut Shared) {
        if let Role::Leader(leader) = &self.role {
            leader.waiting.recount(&mut shared.waiting);
        }
        self.left.recount(&mut shared.waiting);
        shared.reserved_bytes += self.reserved_bytes();
        let replicas = [Some(&self.replica), self.installing()].into_iter().flatten();
        shared.used_bytes += replicas.map(|replica| replica.state.used_bytes()).sum::<usize>();
    }

    #[cfg(feature = "testing")]
    pub(crate) fn inject_panic(&mut self, is_applying: bool) {
        self.replica.is_changing = is_applying;
        std::panic::resume_unwind(Box::new("injected"));
    }

    /// Returns to service with its own state, if that is intact. Returns whether it is in service.
    pub(super) fn try_reinstate(&mut self, shared: &mut Shared) -> bool {
        if self.diverged.take_if(|diverged| diverged.may_return()).is_some() {
            shared.outputs.notify(Event::Resynchronised { group: self.id(), at: self.replica.applied.index });
        }
        self.diverged.is_none()
    }

    /// Asks for a new epoch if a panic has ended this replica's takeover, and the core can give that to no other member.
    pub(super) fn ask_to_take_over_again(&self, shared: &mut Shared) {
        let Some(update) = self.update.get() else { return };
        let Some(change) = &update.pending else { return };
        let mut members = change.config.members.iter().filter_map(|member| member.replica());
        let has_no_rival = match change.kind {
            // Only an active member can take over, not one that this change adds.
            ChangeKind::Takeover => !members.any(|member| update.active.counts(member) && shared.is_connected(member)),
            ChangeKind::Loss | ChangeKind::Salvage => true,
            ChangeKind::Live => false,
        };
        let is_own = change.config.leader_replica() == Some(shared.me) && change.config.epoch == self.begun;
        if is_own && has_no_rival && self.diverged.as_ref().is_some_and(|diverged| diverged.may_return()) {
            shared.outputs.ask(self.id(), Ask::HandOver { epoch: change.config.epoch, to: shared.me.node });
        }
    }

    /// Returns the condition of the state after a panic.
    fn assess(&mut self) -> Condition {
        let before = self.diverged.as_ref().map_or(Condition::Intact, |diverged| diverged.condition);
        if !self.replica.is_changing && !self.is_mid_entry() {
            return before;
        }
        self.replica.is_changing = true;
        self.replica.state.abandon_entry();
        self.replica.forget_unapplied_commits();
        before.max(Condition::Torn)
    }
}
