//! The leader's requests to the consistent core: activation, live membership changes, and the promotion of learners
//! that have caught up.
//!
//! ```text
//!           VIEW(f) appended            W' of f hold it           the core's decision
//!  serving ────────────────▶ Proposed ─────────────────▶ Asked ─┬─▶ serving f
//!     e                          ▲                              └─▶ Superseded: reads go on at e, nothing commits
//!                                └───────────────────────────────────────┘ another change
//! ```
//!
//! # Time and units
//! The leader's monotonic clock. Requests to the core are retried after [`Config::ask_again`].
//!
//! # Source
//! `docs/replication.md`, "Membership changes".
//!
//! [`Config::ask_again`]: crate::config::Config::ask_again

use crate::base::ids::{Epoch, LogIndex, ReplicaId};
use crate::base::planted::{self, coherence, rule};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::record::{Ask, Change, ChangeKind, News};
use crate::group::output::Event;
use crate::group::replication::progress::Progress;
use crate::protocol::quorum::nth_largest;
use crate::storage::log::LogFull;

use crate::group::leader::Status;
use crate::group::reads::readers::Readers;
use crate::group::waiting::RETRY_AFTER;
use crate::group::{Leading, Shared};

/// A configuration change that keeps the same leader.
#[derive(Debug, Hash)]
pub(in crate::group) struct LiveChange {
    /// The proposed configuration.
    pub(in crate::group) config: GroupConfig,
    /// The first entry of its epoch.
    view: LogIndex,
    /// The first entry that was not born in the active epoch: that of this change, or of one that was given up before it.
    pub(in crate::group) first_view: LogIndex,
    state: ChangeState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ChangeState {
    /// The new members are given the log.
    Proposed,
    /// Enough of them hold it, and the core was asked to activate the change; whether it did is not known.
    Asked,
    /// The core has given it up. What was appended since it began cannot be committed by it.
    Superseded,
}

impl LiveChange {
    /// Whether the change may be active already, for all that is known here.
    pub(in crate::group) fn is_asked(&self) -> bool {
        self.state == ChangeState::Asked
    }

    /// Whether the core has given it up.
    pub(in crate::group) fn is_superseded(&self) -> bool {
        self.state == ChangeState::Superseded
    }
}

impl Leading<'_> {
    /// Whether a response from this peer may lead to a request to the core.
    pub(in crate::group) fn is_asking(&self, peer: usize) -> bool {
        !matches!(self.leader.status, Status::Serving { .. })
            || self.leader.change.is_some()
            || !self.leader.peers[peer].is_voter_present()
    }

    /// Sends the leader's outstanding requests to the core, at most once per retry interval. To send a new request at
    /// once, clear [`Leader::ask_at`](crate::group::leader::Leader::ask_at) first.
    pub(in crate::group) fn ask_core(&mut self, shared: &mut Shared, now: Instant) {
        if !self.config.is_assigned() || self.leader.ask_at.is_some_and(|at| at > now) {
            return;
        }
        let mut is_asking = self.ask_to_activate(shared, now);
        if let Status::Serving { .. } = self.leader.status {
            let (group, epoch) = (self.config.group, self.config.epoch);
            let is_superseded =
                self.leader.change.as_ref().is_some_and(|change| change.state == ChangeState::Superseded);
            if is_superseded || self.leader.is_refused {
                shared.outputs.ask(group, Ask::Renew { epoch });
                is_asking = true;
            }
            if self.leader.change.is_none() {
                is_asking |= self.ask_to_promote(shared);
            }
        }
        if is_asking {
            self.leader.ask_at = Some(now.saturating_add(shared.settings.ask_again));
        }
    }

    fn ask_to_activate(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let group = self.config.group;
        if let Status::Adopted { view, wait_until, .. } = self.leader.status {
            if (self.held(self.config.write_quorum) < view && !planted::is(planted::common::ACTIVATED_EARLY))
                || !self.may_activate_with_renewals()
            {
                return self.report_snapshot(shared);
            }
            if now < wait_until && !planted::is(rule::WAIT_BEFORE_ACTIVE) {
                self.leader.ask_at = Some(wait_until);
                return false;
            }
            shared.outputs.ask(group, Ask::Activate { epoch: self.config.epoch });
            return true;
        }
        let (own, knows_renewals) = (self.replica.log.last(), self.may_activate_with_renewals());
        let own_lease = self.leader.reader_lease_end(self.config, &shared.settings, now);
        if self.leader.change.is_some() && self.readers.until() > own_lease {
            // A successor waits for what the new members have granted, and has not heard of readers.
            self.leader.wants_lease = true;
            self.leader.ask_at = Some(now.saturating_add(RETRY_AFTER));
            return false;
        }
        let synced = self.leader.synced.unwrap_or_default();
        let Some(change) = &mut self.leader.change else { return false };
        let members = self.leader.peers.iter().filter(|peer| peer.next_voter.is_some());
        // Every member of a successor must be able to seed it.
        let needs_all = self.leader.is_closing && !planted::is(planted::moves::CUTOVER_BY_QUORUM);
        let quorum = if needs_all { change.config.members.len() } else { change.config.write_quorum };
        let held = nth_largest(members.map(|peer| peer.next_voted.0).chain([own.0]), quorum);
        let holds_view =
            LogIndex(held).min(synced.last) >= change.view || planted::is(planted::common::ACTIVATED_EARLY);
        if change.state == ChangeState::Superseded || !holds_view || !knows_renewals {
            return false;
        }
        change.state = ChangeState::Asked;
        shared.outputs.ask(group, Ask::Activate { epoch: change.config.epoch });
        true
    }

    /// Tells the core that the takeover waits for a snapshot transfer, so that it is not superseded for being slow. Returns whether
    /// a transfer is in progress.
    fn report_snapshot(&self, shared: &mut Shared) -> bool {
        let mut is_sending = false;
        for peer in self.leader.peers.iter().filter(|peer| peer.is_voter_present()) {
            let (Progress::Snapshot(send), Some(learner)) = (&peer.progress, peer.replica()) else { continue };
            is_sending = true;
            // With nothing matched, a transfer begins only on the peer's answer, and ends when the peer falls silent.
            if send.acked > 0 || peer.matched == LogIndex(0) {
                shared.outputs.ask(self.config.group, Ask::Promote { epoch: self.config.epoch, learner });
                break;
            }
        }
        is_sending
    }

    /// Requests the promotion of learners that are within one window of the log's end.
    fn ask_to_promote(&mut self, shared: &mut Shared) -> bool {
        let (group, epoch) = (self.config.group, self.config.epoch);
        let mut is_asking = false;
        for peer in &self.leader.peers {
            let Progress::Replicate { .. } = peer.progress else { continue };
            let is_learner = |replica: &ReplicaId| self.leader.learners.contains(replica);
            // Never promote a learner that has diverged or may have copied a corrupt state.
            let is_right = !peer.compared.is_wrong && self.leader.stuck().is_none();
            let Some(learner) = peer.replica().filter(|replica| is_learner(replica) && is_right) else { continue };
            let behind = self.replica.log.bytes_after(&shared.pool, peer.matched);
            if behind <= shared.settings.window_bytes {
                shared.outputs.ask(group, Ask::Promote { epoch, learner });
                is_asking = true;
            }
        }
        is_asking
    }

    /// Applies a configuration update. Returns whether to step down, because another replica leads or this leader's
    /// takeover was abandoned.
    ///
    /// # Errors
    /// The log has no room for the first entry of a change; nothing was changed.
    pub(in crate::group) fn apply_config_update(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        update: &News,
        promise: &mut Epoch,
    ) -> Result<bool, LogFull> {
        let pending = update.pending.as_ref();
        let is_active = update.active.epoch == self.config.epoch;
        if let Status::Adopted { view, wait_until, .. } = self.leader.status {
            if planted::is(rule::WAIT_BEFORE_ACTIVE) && is_active && now < wait_until {
                return Ok(false);
            }
            if !is_active {
                return Ok(pending.is_none_or(|pending| pending.config.epoch != self.config.epoch));
            }
            self.leader.status = Status::Serving { view };
            self.leader.ask_at = None;
            self.set_peers(shared, now, update);
            self.advance_commit(shared, now);
        }
        let in_progress = self.leader.change.as_ref().map(|change| change.config.epoch);
        if in_progress == Some(update.active.epoch) {
            self.enter_change(shared, now, update);
        } else if !is_active && !planted::is(rule::LIVE_FROM_ACTIVE) {
            // Those who took over have not told this replica yet.
            return Ok(update.active.epoch > self.config.epoch);
        }
        let in_progress = self.leader.change.as_ref().map(|change| change.config.epoch);
        match pending {
            Some(pending) if Some(pending.config.epoch) == in_progress => {}
            Some(Change { config, kind: ChangeKind::Live })
                if config.epoch > *promise
                    && config.leader_replica() == Some(shared.me)
                    && (!self.leader.is_closing || self.is_drained()) =>
            {
                self.begin_change(shared, now, config, update)?;
                *promise = config.epoch;
            }
            Some(_) | None => self.leave_change(shared, now),
        }
        self.set_peers(shared, now, update);
        // A replica that has long had the log may be a learner only now.
        self.ask_core(shared, now);
        Ok(false)
    }

    /// Begins a change that the core has decided, in place of any other.
    ///
    /// # Errors
    /// The log has no room for its first entry; nothing was changed.
    pub(in crate::group) fn begin_change(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        config: &GroupConfig,
        update: &News,
    ) -> Result<(), LogFull> {
        let before = self.leader.change.take();
        let view = self.replica.log.last().next();
        let first_view = before.as_ref().map_or(view, |before| before.first_view);
        let change = LiveChange { config: config.clone(), view, first_view, state: ChangeState::Proposed };
        self.leader.change = Some(Box::new(change));
        if let Err(full) = self.append_view(shared, now) {
            self.leader.change = before;
            return Err(full);
        }
        self.leader.is_refused = false;
        // Earlier acknowledgements do not count for the change: another leader may have truncated those entries since.
        let last = self.replica.log.last();
        for peer in &mut self.leader.peers {
            peer.begin_next(None);
            peer.forget_matched(last);
        }
        self.set_peers(shared, now, update);
        // Its own copy may be all that is needed.
        self.leader.ask_at = None;
        self.ask_core(shared, now);
        Ok(())
    }

    /// Switches to the configuration that the core has activated.
    pub(in crate::group) fn enter_change(&mut self, shared: &mut Shared, now: Instant, update: &News) {
        let Some(change) = self.leader.change.take() else { return };
        let (group, epoch) = (self.config.group, change.config.epoch);
        *self.config = change.config;
        self.leader.ask_at = None;
        self.leader.status = Status::Serving { view: change.view };
        #[cfg(feature = "planted")]
        if planted::is(coherence::COHERENT_STAYS) {
            self.leader.coherence.claim(change.view);
        }
        if planted::is(coherence::LEASES_STAY) {
            *self.readers = Readers::default();
        }
        for peer in &mut self.leader.peers {
            peer.enter_next();
        }
        self.set_peers(shared, now, update);
        shared.outputs.notify(Event::Serving { group, epoch });
        self.advance_commit(shared, now);
    }

    /// The core has given up the change under way.
    pub(in crate::group) fn leave_change(&mut self, shared: &mut Shared, now: Instant) {
        if let Some(change) = &mut self.leader.change
            && change.state != ChangeState::Superseded
        {
            change.state = ChangeState::Superseded;
            self.leader.ask_at = None;
            self.ask_core(shared, now);
        }
    }

    /// Updates the peers and their voting incarnations from the active and proposed configurations.
    pub(in crate::group) fn set_peers(&mut self, shared: &mut Shared, now: Instant, update: &News) {
        let last = self.replica.log.last();
        self.leader.set_peers(self.config, &update.learners, shared, last, now);
        for peer in &mut self.leader.peers {
            match self.config.incarnation_of(peer.node) {
                Some(incarnation) => peer.count(incarnation),
                None => peer.count_none(),
            }
            let next = self.leader.change.as_ref().and_then(|change| change.config.incarnation_of(peer.node));
            if next != peer.next_voter {
                peer.begin_next(next);
            }
        }
        self.judge_again(shared);
    }
}
