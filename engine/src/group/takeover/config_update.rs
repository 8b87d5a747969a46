//! Applies the consistent core's configuration updates to a group: bootstrap, role changes and membership changes.

use crate::base::ids::{Epoch, LogIndex};
use crate::base::time::Instant;
use crate::control::record::{Change, ChangeKind, ConfigUpdate};
use crate::group::leader::Leader;
use crate::group::leader::replication::Status;
use crate::group::output::Event;
use crate::group::reads::readers::Coherence;
use crate::group::waiting::RETRY_AFTER;
use crate::group::{Group, Leading, Role, Shared};
use crate::storage::log::LogFull;

/// A group's latest configuration update. It is boxed, with inline copies of the fields that appends and reads need.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct LatestUpdate(Option<(Box<ConfigUpdate>, Epoch, u64)>);

impl LatestUpdate {
    #[inline]
    pub(in crate::group) fn get(&self) -> Option<&ConfigUpdate> {
        self.0.as_ref().map(|(update, ..)| &**update)
    }

    /// Returns the active epoch and its loss generation.
    #[inline]
    pub(in crate::group) fn active(&self) -> Option<(Epoch, u64)> {
        self.0.as_ref().map(|(_, epoch, loss_gen)| (*epoch, *loss_gen))
    }
}

impl From<Option<ConfigUpdate>> for LatestUpdate {
    fn from(update: Option<ConfigUpdate>) -> Self {
        Self(update.map(|update| {
            let (epoch, loss_gen) = (update.active.epoch, update.active.loss_gen);
            (Box::new(update), epoch, loss_gen)
        }))
    }
}

impl Group {
    /// Applies the latest configuration update, if it is pending. If the log is full, an alarm retries.
    pub(in crate::group) fn apply_config_update(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if !self.is_update_pending {
            return Ok(());
        }
        self.update_retry_at = None;
        self.finish_entry(shared);
        self.try_apply_config_update(shared, now)
            .inspect_err(|_| self.update_retry_at = Some(now.saturating_add(RETRY_AFTER)))
    }

    fn try_apply_config_update(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Some(update) = self.update.get().cloned() else { return Ok(()) };
        let ConfigUpdate { active, pending, .. } = &update;
        let pending_epoch = pending.as_ref().map(|change| change.config.epoch);
        // Bootstrap first: the same update may already change the first configuration.
        self.begin_first(shared, now, &update)?;
        let is_successor = self.successor().is_some_and(|(candidate, _)| candidate == shared.me);
        if self.successor().is_some() && !is_successor {
            self.log_time_before_handover(shared, now);
        }
        match &mut self.role {
            Role::Leader(leader) => {
                leader.replication.set_closing(self.is_closing && !is_successor);
                let mut leading = Leading {
                    config: &mut self.config,
                    replica: &mut self.replica,
                    snapshot_count: &mut self.snapshot_count,
                    readers: &mut self.readers,
                    leader,
                };
                let is_over = leading.apply_config_update(shared, now, &update, &mut self.promise)?;
                if is_over {
                    self.step_down(shared, None);
                }
            }
            // A later change has taken its place.
            Role::Candidate(candidate) if pending_epoch != Some(candidate.config().epoch) => {
                self.step_down(shared, None)
            }
            Role::Candidate(_) => {}
            Role::Follower(_) => {
                self.config = active.clone();
                self.announce_seeded(shared);
            }
        }
        self.end_orphaned_writes(shared);
        if self.leads() && self.config.epoch == active.epoch {
            self.loss_gen = active.loss_gen;
        }
        if let Some(change @ Change { config, kind: ChangeKind::Takeover | ChangeKind::Loss | ChangeKind::Salvage }) =
            pending
            && config.leader_replica() == Some(shared.me)
            && config.epoch > self.promise.max(self.begun)
            && self.try_reinstate(shared)
        {
            self.update_retry_at = self.await_handover(shared, now);
            if self.update_retry_at.is_none() {
                self.begun = config.epoch;
                if active.leader != shared.me.node || !matches!(change.kind, ChangeKind::Takeover) {
                    self.begin_term(shared, config.epoch);
                }
                self.start_takeover(shared, now, change, active);
            }
        }
        self.release_if_removed(shared);
        self.is_update_pending = self.update_retry_at.is_some();
        Ok(())
    }

    /// Leads the first configuration of a group, which is active from the beginning. A successor begins only where it was seeded.
    fn begin_first(&mut self, shared: &mut Shared, now: Instant, update: &ConfigUpdate) -> Result<(), LogFull> {
        let is_mine = update.active.leader_replica() == Some(shared.me) && self.begun < update.active.epoch;
        let base = self.seeded_at.or((self.id() < shared.successors_from).then_some(LogIndex(0)));
        if self.promise > Epoch(0) || !is_mine || base != Some(self.replica.log.last()) || self.diverged.is_some() {
            return Ok(());
        }
        let base = self.replica.log.last();
        let mut leader = Leader::with_status(Status::Serving { view: base.next() }, shared.wal.is_some());
        leader.clock.start(now, self.replica.time);
        leader.coherence = Coherence::from(base);
        leader.replication.inherit_renewals(self.replica.state.renewals_mut().lead());
        self.config = update.active.clone();
        let mut leading = Leading {
            config: &mut self.config,
            replica: &mut self.replica,
            snapshot_count: &mut self.snapshot_count,
            readers: &mut self.readers,
            leader: &mut leader,
        };
        leading.appender(shared, now).append_view()?;
        leading.replicator().set_peers(shared, now, update);
        (self.promise, self.begun) = (update.active.epoch, update.active.epoch);
        self.role = Role::Leader(Box::new(leader));
        shared.outputs.notify(Event::Founded { group: self.config.group });
        Ok(())
    }
}
