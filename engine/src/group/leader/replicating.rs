//! Connects [replication](super::replication) to the rest of the leader, which applies what is committed and answers what has waited
//! for the peers.

use super::Leader;
use super::borrows::Parts;
use super::replication::{Commit, LeaseUse, Network, Outcome, Released, Synced};
use crate::base::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::scheduler::Scheduler;
use crate::base::time::Instant;
use crate::config::Settings;
use crate::group::output::{Event, OutputQueue, Refusal, Token};
use crate::group::replication::fanout::Fanout;
use crate::group::replication::links::Links;
use crate::group::replication::notices::Notices;
use crate::group::replication::pace::Pace;
use crate::group::waiting::{Kind, Timer, Waiter};
use crate::group::{Allowance, Group, Leading, Role, Shared};
use crate::protocol::message::{Ack, Envelope};
use crate::util::sync::pool::Pool;

impl Group {
    /// Sends what this replica has held back as leader.
    pub(crate) fn release_backlog(&mut self, shared: &mut Shared, now: Instant) -> Released {
        let position = self.position;
        let steady = if self.is_dirty { None } else { self.steady(shared, now) };
        let released =
            steady.map_or(Released::Later, |mut leading| leading.replicator().send_backlog(shared, now, position));
        if let Role::Leader(leader) = &mut self.role {
            leader.replication.on_backlog_released(released);
        }
        released
    }

    /// Sends one node its entries before the end of the turn.
    pub(crate) fn send_backlog_to(&mut self, shared: &mut Shared, now: Instant, node: NodeId) {
        let position = self.position;
        let Some(mut leading) = self.leading() else { return };
        leading.replicator().send_to_node(shared, now, position, node);
    }

    /// Whether its oldest segment may have entries that a lazy follower has yet to be sent.
    pub(crate) fn holds_back_oldest(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.replication.held_after().is_some_and(|sent| !self.replica.log.can_release_oldest(sent))
    }

    /// Sends each peer what it can take, if this replica leads.
    #[cfg(feature = "embed")]
    #[inline]
    pub(crate) fn send_appended(&mut self, shared: &mut Shared, now: Instant) {
        let position = self.position;
        let Some(mut leading) = self.leading() else { return };
        leading.replicator().send_appends(shared, now, position, false);
    }

    /// Records an acknowledgement that needs no end of turn. `false` has no effect.
    #[inline]
    pub(crate) fn try_record_ack(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        envelope: &Envelope<'_>,
        ack: &Ack,
    ) -> bool {
        ack.matched <= self.replica.commit
            && self
                .steady(shared, now)
                .is_some_and(|mut leading| leading.replicator().try_record_ack(shared, now, envelope, ack))
    }

    /// Returns the leader, if it is steady. Engines without lazy followers always end the turn.
    fn steady(&mut self, shared: &Shared, now: Instant) -> Option<Leading<'_>> {
        let is_plain = shared.has_lazy_followers() && !self.is_closing && !shared.read_through.is_enabled();
        self.leading().filter(|leading| is_plain && leading.is_steady(shared, now))
    }

    /// Returns the refusal that every write gets, if this replica leads and reaches no write quorum.
    pub(crate) fn quorum_refusal(&self, shared: &Shared) -> Option<Refusal> {
        let Role::Leader(leader) = &self.role else { return None };
        let (have, need) = (leader.replication.reachable(&shared.links), self.config.write_quorum);
        (have < need).then_some(Refusal::NoQuorum { group: self.config.group, have, need })
    }
}

impl Leading<'_> {
    /// Handles a peer's response.
    pub(in crate::group) fn handle_answer(&mut self, shared: &mut Shared, now: Instant, envelope: &Envelope<'_>) {
        let Some(response) = self.replicator().handle_response(shared, now, envelope) else { return };
        match response.outcome {
            Outcome::Nothing => {}
            Outcome::WantsLease { asked } => self.leader.coherence.handle_reader(now, envelope.from, asked, None),
            Outcome::Acknowledged | Outcome::Installed => self.advance_commit(shared, now),
            Outcome::Renewed => self.confirm_renewals(shared),
        }
        if self.leader.replication.may_ask_after(&response) {
            self.replicator().ask_core(shared, now);
        }
        if response.outcome == Outcome::Acknowledged {
            if self.leader.waiting.has_reads() {
                self.serve_reads(shared, now);
            }
            if self.leader.waiting.has_acks() {
                let Parts { log, mut waiters, .. } = self.split(shared, now);
                waiters.complete_ack_waits(&log);
            }
        }
        self.leader.replication.end_response(&shared.settings, self.replica, now, &response);
    }

    /// Counts its own copy as far as the write-ahead log has it. Returns whether anything may have waited for that.
    #[inline]
    pub(in crate::group) fn on_synced(&mut self, shared: &mut Shared, now: Instant, synced: Synced) -> bool {
        if !self.leader.replication.record_synced(synced, self.config, self.replica) && self.leader.quorums.len() == 0 {
            return false;
        }
        self.advance_commit(shared, now);
        if self.leader.replication.awaits_activation() {
            self.replicator().ask_core(shared, now);
        }
        true
    }

    /// Commits what W replicas hold, applies it and answers its waiters. What the turn has no time for is left to the job.
    #[inline]
    pub(in crate::group) fn advance_commit(&mut self, shared: &mut Shared, now: Instant) {
        self.commit_within(shared, now, Allowance::Turn);
    }

    /// Takes the leader's part of the job's slice.
    pub(in crate::group) fn resume_applying(&mut self, shared: &mut Shared, now: Instant) {
        // These need no quorum: what earlier leaders have committed, and the entry in hand, whose holders may have been lost since.
        let applied = self.replica.applied.index;
        let through = self.replica.commit.max(if self.replica.state.is_mid_entry() { applied.next() } else { applied });
        if through > applied && !self.apply(shared, now, through, Allowance::Job) {
            return shared.applying.push_urgent(self.config.group);
        }
        self.commit_within(shared, now, Allowance::Job);
    }

    fn commit_within(&mut self, shared: &mut Shared, now: Instant, allowance: Allowance) {
        let before = self.replica.commit;
        let Some(Commit { view, held }) = self.leader.replication.try_commit(self.config, self.replica) else { return };
        if !shared.applying.limits(allowance) {
            self.replica.advance_commit(held);
        }
        self.apply_in_order(shared, now, held, allowance);
        if before < view && self.replica.commit >= view {
            let (group, epoch) = (self.config.group, self.config.epoch);
            self.leader.replication.on_view_applied();
            shared.outputs.notify(Event::Serving { group, epoch });
            shared.read_through.add_group(group);
        }
        if self.replica.commit < held {
            shared.applying.push_urgent(self.config.group);
        }
    }

    /// Renews all leases of a holder. Returns whether it does: if not, that takes an entry.
    pub(in crate::group) fn renew(&mut self, shared: &mut Shared, now: Instant, token: Token, holder: &[u8]) -> bool {
        // An adopted entry that is not applied yet may end one of the leases.
        if !self.leader.replication.may_read(self.replica.commit) || self.appender(shared, now).log_outage().is_err() {
            return false;
        }
        self.replicator().make_room_for_renewal(now);
        let time = self.leader.clock.log_time(now);
        let Some((number, count)) = self.replica.state.renew(time, holder) else { return false };
        let waiter = Waiter::new(Kind::Renewal, token, shared.deadline(now));
        let key = self.waiters(shared).admit(waiter);
        self.leader.replication.await_renewal(key, number, count);
        true
    }

    /// Answers the holders whose renewals enough members know.
    pub(super) fn confirm_renewals(&mut self, shared: &mut Shared) {
        let Leader { replication, waiting, .. } = &mut *self.leader;
        replication.confirm_renewals(self.config, self.replica, |key, count| {
            let Some(waiter) = waiting.take(&mut shared.waiting, key) else { return false };
            shared.outputs.answer(waiter.token, self.replica.applied, |answer| answer.count(count));
            true
        });
    }

    /// Whether the end of a turn would find nothing to do but commit.
    fn is_steady(&self, shared: &Shared, now: Instant) -> bool {
        let leader = &*self.leader;
        leader.replication.is_steady(self.replica)
            && !leader.counts_all_followers()
            && !self.has_readers(shared)
            && !leader.waiting.has_reads()
            && leader.queue.is_idle()
            && !leader.queue.is_suspended()
            && !shared.quorums.timer.is_active(now)
    }

    /// See [`Replication::check_lease`].
    #[inline]
    pub(in crate::group) fn check_lease(&mut self, shared: &Shared, now: Instant, since: Instant) -> bool {
        let lease_use = self.leader.coherence.lease_use(self.readers);
        self.leader.replication.check_lease(shared, self.config, lease_use, now, since)
    }

    /// Whether the coherent index is needed: by readers, or by change feeds.
    #[inline]
    pub(super) fn has_readers(&self, shared: &Shared) -> bool {
        self.leader.coherence.lease_use(self.readers) == LeaseUse::Readers || shared.settings.tells_agreed
    }
}

impl Network for Shared {
    #[inline(always)]
    fn settings(&self) -> &Settings {
        &self.settings
    }

    #[inline(always)]
    fn me(&self) -> ReplicaId {
        self.me
    }

    #[inline(always)]
    fn is_sync(&self) -> bool {
        self.wal == Some(crate::storage::wal::Mode::Sync)
    }

    #[inline(always)]
    fn pool(&self) -> &Pool {
        &self.pool
    }

    #[inline(always)]
    fn connected(&self, node: NodeId) -> Option<Incarnation> {
        Self::connected(self, node)
    }

    #[inline(always)]
    fn is_busy(&self, node: NodeId) -> bool {
        self.busy.contains(&node)
    }

    #[inline(always)]
    fn outputs(&mut self) -> &mut OutputQueue {
        &mut self.outputs
    }

    #[inline(always)]
    fn scheduler(&mut self) -> &mut Scheduler {
        &mut self.scheduler
    }

    #[inline(always)]
    fn links(&self) -> &Links {
        &self.links
    }

    #[inline(always)]
    fn links_mut(&mut self) -> &mut Links {
        &mut self.links
    }

    #[inline(always)]
    fn fanout(&self) -> &Fanout {
        &self.fanout
    }

    #[inline(always)]
    fn fanout_mut(&mut self) -> &mut Fanout {
        &mut self.fanout
    }

    #[inline(always)]
    fn notices(&self) -> &Notices {
        &self.notices
    }

    #[inline(always)]
    fn notices_mut(&mut self) -> &mut Notices {
        &mut self.notices
    }

    #[inline(always)]
    fn pace(&self) -> &Pace {
        &self.pace
    }

    #[inline(always)]
    fn pace_mut(&mut self) -> &mut Pace {
        &mut self.pace
    }

    fn schedule_chunk(&mut self, group: GroupId, bytes: usize, now: Instant) -> Instant {
        let at = self.pace.reserve(&self.settings, bytes, now);
        if at > now {
            self.waiting.timers.arm(at, Timer::Chunk(group));
        }
        at
    }
}
