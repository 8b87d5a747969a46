//! How a leader follows the core's configuration updates. Its [requests to the core](crate::group::leader::replication) lead to them.

use crate::base::ids::Epoch;
use crate::base::planted::{self, coherence, rule};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::record::{Change, ChangeKind, ConfigUpdate};
use crate::group::leader::replication::Status;
use crate::group::output::Event;
use crate::group::reads::readers::Readers;
use crate::group::takeover::cutover::is_log_settled;
use crate::group::{Leading, Shared};
use crate::storage::log::LogFull;

impl Leading<'_> {
    /// Applies a configuration update. Returns whether to step down, because another replica leads or this leader's
    /// takeover was abandoned.
    ///
    /// # Errors
    /// The log has no room for the first entry of a change; nothing was changed.
    pub(in crate::group) fn apply_config_update(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        update: &ConfigUpdate,
        promise: &mut Epoch,
    ) -> Result<bool, LogFull> {
        let pending = update.pending.as_ref();
        let is_active = update.active.epoch == self.config.epoch;
        if let Status::Adopted { view, wait_until, .. } = *self.leader.replication.status() {
            if planted::is(rule::WAIT_BEFORE_ACTIVE) && is_active && now < wait_until {
                return Ok(false);
            }
            if !is_active {
                return Ok(pending.is_none_or(|pending| pending.config.epoch != self.config.epoch));
            }
            self.leader.replication.activate(view);
            self.replicator().set_peers(shared, now, update);
            self.advance_commit(shared, now);
        }
        let in_progress = self.leader.replication.change().map(|change| change.config.epoch);
        if in_progress == Some(update.active.epoch) {
            self.enter_change(shared, now, update);
        } else if !is_active && !planted::is(rule::LIVE_FROM_ACTIVE) {
            // Those who took over have not told this replica yet.
            return Ok(update.active.epoch > self.config.epoch);
        }
        let in_progress = self.leader.replication.change().map(|change| change.config.epoch);
        match pending {
            Some(pending) if Some(pending.config.epoch) == in_progress => {}
            Some(Change { config, kind: ChangeKind::Live })
                if config.epoch > *promise
                    && config.leader_replica() == Some(shared.me)
                    && (!self.leader.replication.is_closing() || self.is_drained()) =>
            {
                self.begin_change(shared, now, config, update)?;
                *promise = config.epoch;
            }
            Some(_) | None => self.replicator().leave_change(shared, now),
        }
        self.replicator().set_peers(shared, now, update);
        // A replica that has long had the log may be a learner only now.
        self.replicator().ask_core(shared, now);
        Ok(false)
    }

    /// Begins a change that the core has decided, in place of any other.
    ///
    /// # Errors
    /// The log has no room for its first entry; nothing was changed.
    fn begin_change(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        config: &GroupConfig,
        update: &ConfigUpdate,
    ) -> Result<(), LogFull> {
        let before = self.leader.replication.propose(config, self.replica.log.last().next());
        if let Err(full) = self.appender(shared, now).append_view() {
            self.leader.replication.withdraw(before);
            return Err(full);
        }
        self.replicator().on_proposed(shared, now, update);
        Ok(())
    }

    /// Switches to the configuration that the core has activated.
    fn enter_change(&mut self, shared: &mut Shared, now: Instant, update: &ConfigUpdate) {
        let Some((config, view)) = self.leader.replication.enter_change(self.config, self.replica.commit) else {
            return;
        };
        let (group, epoch) = (config.group, config.epoch);
        *self.config = config;
        if planted::is(coherence::COHERENT_STAYS) {
            self.leader.coherence.claim(view);
        }
        if planted::is(coherence::LEASES_STAY) {
            *self.readers = Readers::default();
        }
        self.replicator().set_peers(shared, now, update);
        shared.outputs.notify(Event::Serving { group, epoch });
        self.advance_commit(shared, now);
    }

    /// Whether every request has its answer, and all readers agree on the log.
    pub(in crate::group) fn is_drained(&self) -> bool {
        self.leader.waiting.is_empty() && is_log_settled(self.replica, self.readers, &self.leader.coherence)
    }
}
