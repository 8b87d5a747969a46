//! Isolates and repairs a replica whose state has diverged.
//!
//! A replica has diverged if the scrub finds corruption ([`crate::machine::keys::scrub`]) or a majority of members agree on a
//! different state ([`crate::protocol::comparison`]). A [panic](super::panics) has the same effect. From then on it:
//!
//! - acknowledges nothing, so no commit or lease depends on it;
//! - steps down and starts no takeover; its node's heartbeats report this, and the core picks another leader;
//! - applies no entries, serves no reads and sends no snapshots;
//! - notifies its leader, which stops counting it and sends a snapshot.
//!
//! Once the snapshot is installed, the replica returns to service. Late reports of divergence through that index
//! concern the old state, and are ignored.
//!
//! # Why it stays a member and keeps its log
//! The log is sound, because entries carry checksums from where they entered the cluster. Safety requires that a
//! replica still holds every entry it has acknowledged when it is sealed. Dropping the log, even as a learner, would
//! amount to an empty restart under the same incarnation. So the replica still promises, reports its tail and serves
//! fetches, and every seal quorum still intersects every write quorum.
//!
//! It cannot supply trimmed entries, which survived only in its state. A candidate that needs them gets
//! [`Message::Diverged`](crate::protocol::message::Message::Diverged) rather than `Unfetchable`, since the holder cannot lead
//! either. The candidate then looks for another seal quorum, as if the holder had died; it never takes the second best
//! log of the same quorum. Membership does not change, so repair also works while a third member is down, and needs the
//! core only to choose a leader.
//!
//! The snapshot is installed atomically. If the log extends past it, only the state is replaced, because the later
//! entries may have been acknowledged.
//!
//! # When repair is impossible
//! Repair may be disabled, there may be no core to choose another leader, or no majority may agree ([`Stuck`]). The
//! replica then refuses requests with an explanation until an operator restarts its node. If no majority agrees, the
//! operator must also delete the saved data of the corrupt node, which has its state.
//!
//! # Time and units
//! The replica's monotonic clock. It notifies its leader again after
//! [`Config::ask_again`](crate::config::Config::ask_again).

use super::{Group, Role, Shared};
use crate::base::ids::{LogIndex, ReplicaId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::leader::replication::OwnFault;
use crate::group::output::{Event, Refusal, SmallMessage, Stuck};
use crate::machine::keys::scrub::Scrubbed;
use crate::protocol::comparison::Window;
use crate::protocol::message::Envelope;
use crate::storage::log::LogFull;

/// A replica that is out of service.
#[derive(Debug, Hash)]
pub(super) struct Diverged {
    pub(super) condition: Condition,
    /// What prevents automatic repair, if anything.
    pub(super) stuck: Option<Stuck>,
    /// When to notify the leader next.
    report_at: Instant,
}

/// What is known of the state of such a replica, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Condition {
    /// A panic has not touched it.
    Intact,
    /// A panic has interrupted a change. What the write-ahead log has is sound.
    Torn,
    /// It is wrong, and may have been for some time.
    Corrupt,
}

impl Diverged {
    pub(super) fn new(condition: Condition, stuck: Option<Stuck>) -> Self {
        Self { condition, stuck, report_at: Instant(0) }
    }

    /// Whether the replica may serve its own state again.
    pub(super) fn may_return(&self) -> bool {
        self.condition == Condition::Intact && self.stuck.is_none()
    }
}

impl Group {
    /// Continues scanning the state for corruption.
    pub(crate) fn scrub(&mut self, shared: &mut Shared, budget: &mut i64) -> Scrubbed {
        if self.diverged.is_some() || self.is_mid_entry() {
            return Scrubbed::Whole;
        }
        self.replica.is_changing = true;
        let scrubbed = self.replica.state.scrub(budget);
        self.replica.is_changing = false;
        match scrubbed {
            Scrubbed::Partly => {}
            Scrubbed::Whole => self.scrubbed = [self.scrubbed[1], self.replica.applied.index],
            Scrubbed::Damaged => self.on_damaged(shared),
        }
        scrubbed
    }

    /// Handles corruption found in the local state.
    pub(super) fn on_damaged(&mut self, shared: &mut Shared) {
        // The last pass that found nothing began there.
        let first = self.scrubbed[0];
        self.on_diverged(shared, Window { first, last: self.replica.applied.index });
    }

    /// Its state was wrong when the last process ended, and is not loaded. The restart is an operator's consent to a repair.
    pub(super) fn await_repair(&mut self) {
        self.diverged = Some(Box::new(Diverged::new(Condition::Corrupt, None)));
    }

    fn on_diverged(&mut self, shared: &mut Shared, window: Window) {
        if !planted::is(planted::common::DIVERGENCE_IGNORED) {
            self.take_out(shared, Condition::Corrupt, window);
        }
    }

    /// Returns the condition of the state, if the replica is out of service.
    pub(super) fn condition(&self) -> Option<Condition> {
        self.diverged.as_ref().map(|diverged| diverged.condition)
    }

    /// Whether the state must never be used again.
    pub(super) fn has_wrong_state(&self) -> bool {
        self.condition() > Some(Condition::Intact)
    }

    /// Takes this replica out of service.
    pub(super) fn take_out(&mut self, shared: &mut Shared, condition: Condition, window: Window) {
        // A state that is mid-entry is never taken out as intact.
        self.replica.state.abandon_entry();
        if let Some(diverged) = &mut self.diverged {
            diverged.condition = diverged.condition.max(condition);
            return;
        }
        let group = self.config.group;
        shared.outputs.notify(Event::Diverged { group, window });
        let stuck = match &self.role {
            _ if !shared.settings.repair => Some(Stuck::RepairIsOff),
            Role::Leader(_) if !shared.has_core => Some(Stuck::NobodyElse),
            Role::Leader(_) | Role::Candidate(_) | Role::Follower(_) => None,
        };
        if let Some(why) = stuck {
            shared.outputs.notify(Event::ManualInterventionRequired { group, why });
        }
        self.diverged = Some(Box::new(Diverged::new(condition, stuck)));
        match &mut self.role {
            Role::Leader(_) | Role::Candidate(_) => self.step_down(shared, None),
            Role::Follower(follower) => {
                follower.owe_nothing();
                self.end_orphaned_writes(shared);
            }
        }
    }

    /// Returns to service after the leader's snapshot is installed.
    pub(super) fn on_repaired(&mut self, shared: &mut Shared) {
        if self.diverged.take().is_some() {
            let (group, at) = (self.config.group, self.replica.applied.index);
            (self.repaired, self.scrubbed) = (at, [at; 2]);
            shared.outputs.notify(Event::Resynchronised { group, at });
        }
    }

    /// Does what a leader has found out about itself.
    pub(super) fn follow_own_fault(&mut self, shared: &mut Shared) {
        let Role::Leader(leader) = &mut self.role else { return };
        match leader.replication.take_own_fault() {
            None => {}
            Some(OwnFault::Outvoted(window)) => self.on_diverged(shared, window),
            Some(OwnFault::Damaged) => self.on_damaged(shared),
        }
    }

    /// Handles a report of divergence: from the leader about this replica, or from a peer about itself.
    ///
    /// # Errors
    /// The log has no room for what a candidate does then.
    pub(super) fn handle_diverged(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        envelope: &Envelope<'_>,
        window: Window,
    ) -> Result<(), LogFull> {
        match &self.role {
            Role::Leader(_) => {
                if let Some(mut leading) = self.leading() {
                    leading.handle_answer(shared, now, envelope);
                }
                Ok(())
            }
            Role::Candidate(_) => self.handle_unusable(shared, now, envelope.from, envelope.epoch),
            Role::Follower(follower) => {
                // A late report concerns the state before the repair, or echoes this replica's own.
                let is_new = window.last > self.repaired && self.diverged.is_none();
                if is_new && envelope.epoch == self.promise && follower.leader() == Some(envelope.from) {
                    self.on_diverged(shared, window);
                }
                Ok(())
            }
        }
    }

    /// Tells the leader, if there is one, that this replica needs a snapshot. A candidate is not told: it may have use for the
    /// log.
    pub(super) fn report_diverged(&mut self, shared: &mut Shared, now: Instant) {
        let is_active = self.config.epoch == self.promise;
        let Some(diverged) = self.diverged.as_mut().filter(|diverged| diverged.stuck.is_none()) else { return };
        if diverged.report_at > now {
            return;
        }
        diverged.report_at = now.saturating_add(shared.settings.ask_again);
        self.ask_to_take_over_again(shared);
        let Role::Follower(follower) = &self.role else { return };
        if let Some(leader) = follower.leader().filter(|_| is_active && follower.installing().is_none()) {
            self.answer_diverged(shared, leader);
        }
    }

    /// Answers that this replica is wrong.
    pub(super) fn answer_diverged(&self, shared: &mut Shared, to: ReplicaId) {
        let window = Window { first: LogIndex(0), last: LogIndex(0) };
        shared.outputs.small(to, self.config.group, self.promise, SmallMessage::Diverged(window));
    }

    /// Returns what prevents the automatic repair of a divergence, if anything.
    pub(super) fn stuck(&self) -> Option<Stuck> {
        match (&self.diverged, &self.role) {
            (Some(diverged), _) => diverged.stuck,
            (None, Role::Leader(leader)) => leader.replication.stuck(),
            (None, Role::Candidate(_) | Role::Follower(_)) => None,
        }
    }

    /// Refuses if a divergence needs an operator.
    #[inline(always)]
    pub(crate) fn refuse_if_stuck(&self) -> Result<(), Refusal> {
        // `map_or` builds the result in memory, and reading it back waits for all earlier stores.
        let Some(why) = self.stuck() else { return Ok(()) };
        Err(Refusal::Diverged { group: self.config.group, why })
    }

    /// Returns when the leader is to be told.
    pub(super) fn next_divergence_report(&self) -> Option<Instant> {
        let Role::Follower(follower) = &self.role else { return None };
        let diverged = self.diverged.as_ref().filter(|diverged| diverged.stuck.is_none())?;
        follower.installing().is_none().then_some(diverged.report_at)
    }
}
