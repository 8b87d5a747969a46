//! The order in which a leader's features run, at the end of a turn and when its alarm rings.
//!
//! # Time and units
//! The leader's monotonic clock.

use super::Leader;
use super::borrows::Parts;
use super::outages::Delays;
use super::quorums::RoundFacts;
use super::replication::Turn;
use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::replication::notices::Urgency;
use crate::group::waiting::Cause;
use crate::group::{Group, Leading, Role, Shared};
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;

impl Group {
    /// Sweeps a queued group for as long as the budget lasts.
    pub(crate) fn sweep(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Some(mut leading) = self.leading() else { return Ok(()) };
        let Parts { mut log, expiry, scheduler, .. } = leading.split(shared, now);
        expiry.sweep(&mut log, scheduler)
    }

    /// Returns how many deadlines it has set while it was behind, since its last slice.
    pub(crate) fn sweep_debt(&self) -> usize {
        if let Role::Leader(leader) = &self.role { leader.expiry.sweep_debt() } else { 0 }
    }

    /// Whether it leads, and has swept something that is not applied.
    pub(crate) fn is_sweep_in_flight(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.expiry.is_sweep_in_flight(self.replica.applied.index))
    }
}

impl Leading<'_> {
    /// Runs the timeouts and retries that are due.
    ///
    /// # Errors
    /// The log has no room for the end of a key: the caller makes room and calls again, or leaves
    /// it for a moment.
    pub(in crate::group) fn on_alarm(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let lease_use = self.leader.coherence.lease_use(self.readers);
        self.leader.replication.renew_as_planned(shared, self.config, lease_use, now);
        self.time_out_waiters(shared, now);
        self.leader.replication.retransmit_renewals(now);
        if self.replicator().review_quorum(shared, now) {
            self.fail_waiters(shared, Cause::Timeout(now), |rules| rules.ends_on_quorum_loss);
        }
        self.replicator().retry_due(shared, now);
        if self.leader.wait_queues.existing_mut().is_some_and(|queues| queues.on_alarm(now)) {
            self.call_freed(shared, now);
        }
        let called = self.leader.wait_queues.log_full().map_or(Ok(()), Err);
        let emitted = self.emit_due(shared, now);
        let Parts { mut log, expiry, scheduler, sweeps, .. } = self.split(shared, now);
        expiry.sweep_or_queue(&mut log, scheduler, sweeps)?;
        self.advance_loads(shared, now)?;
        called.and(emitted)
    }

    pub(in crate::group) fn end_turn(&mut self, shared: &mut Shared, now: Instant, position: usize) {
        self.anchor_key_clock(shared, now);
        // Acknowledgements advance the commit index as they arrive, but W = 1 needs none.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        self.leader.replication.note_echoes(self.config, now);
        self.call_freed(shared, now);
        if self.leader.queue.has_lanes() {
            let time = (!self.leader.replication.is_closing()).then(|| self.leader.clock.log_time(now));
            self.leader.queue.release_from_lanes(&mut shared.evaluations, self.config.group, &self.replica.state, time);
        }
        // If the log is full, the alarm makes room.
        let _ = self.advance_loads(shared, now);
        let _ = self.emit_due(shared, now);
        // Commit the lease requests and events that were just appended.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        if self.leader.clock.review_tracking(self.replica) {
            self.track_outages(shared, now);
        }
        let has_readers = self.has_readers(shared);
        if has_readers {
            self.reader_leases().advance_coherent(shared, now);
        }
        if self.leader.has_ready_reads || self.leader.waiting.has_reads() {
            self.serve_reads(shared, now);
        }
        if self.leader.wait_queues.has_rechecks() {
            self.continue_waking(shared, now);
        }
        if self.leader.read_through.existing_mut().is_some() {
            self.resume_misses(shared, now);
        }
        let awaits_confirmation = self.leader.quorums.len() > 0 && self.advance_quorums(shared, now);
        // A round measures the members, not the wait for a batch.
        if shared.quorums.timer.is_active(now)
            && RoundFacts::of(self.config.group, &self.leader.replication, &shared.links, self.replica)
                .advance(&mut shared.quorums.timer, now)
            && shared.has_lazy_followers()
        {
            self.leader.replication.request_lease();
        }
        let wants_lease = self.leader.replication.begin_sending();
        let urgency = if shared.has_lazy_followers() {
            // Attached reads add nothing to an append.
            let waiter_count = shared.waiting.active_count().saturating_sub(self.leader.waiting.attached().len());
            let turn =
                Turn { wants_lease, awaits_all: has_readers || self.leader.counts_all_followers(), waiter_count };
            self.replicator().send_lazily(shared, now, position, turn)
        } else {
            let mut replicator = self.replicator();
            replicator.send_appends(shared, now, position, wants_lease);
            replicator.has_uninformed_peer().then_some(Urgency::Normal)
        };
        if has_readers {
            self.reader_leases().notify_readers(shared, now);
        }
        if self.replica.state.renewals().last() > 0 {
            self.replicator().spread_renewals(shared, now);
            self.confirm_renewals(shared);
        }
        self.leader.replication.schedule_notice(shared, now, urgency);
        // A leader without a quorum has no waiters, as it refuses requests, but must still count as waiting.
        let is_waiting = self.replica.commit < self.replica.log.last()
            || self.leader.waiting.has_reads()
            || awaits_confirmation
            || self.leader.queue.len() > 0
            || self.room(shared).check_quorum().is_err();
        self.leader.replication.record_waiting(now, is_waiting);
    }

    /// Logs the wall clock, if the key clock needs it. If the log is full, a later turn does. So it does during a long script,
    /// which would otherwise start again after each step of the wall clock, until its request times out.
    #[inline]
    fn anchor_key_clock(&mut self, shared: &mut Shared, now: Instant) {
        let (leader, state) = (&*self.leader, &self.replica.state);
        let has_deadlines = || state.keys_in_progress().next_deadline().or(leader.expiry.earliest()).is_some();
        if (leader.clock.key_clock(state).is_set() || has_deadlines())
            && !leader.replication.is_closing()
            && !leader.queue.is_suspended()
        {
            let _ = self.appender(shared, now).log_wall_clock();
        }
    }

    /// Skips an [outage](super::outages) that is over, and decides when the next would begin.
    #[inline(never)]
    fn track_outages(&mut self, shared: &mut Shared, now: Instant) {
        let record_waits = |leader: &mut Leader, replica: &Replica| {
            let blocked_since = leader.queue.blocked_since();
            leader.clock.record_waits(now, Delays { replica, replication: &leader.replication, blocked_since })
        };
        let mut waits_since = record_waits(self.leader, self.replica);
        let Leader { clock, waiting, replication, queue, .. } = &mut *self.leader;
        let limit = clock.time_limit(self.replica.applied.index, |key| waiting.get(key).is_some());
        if clock.has_outage(now) {
            // A tick would keep the group from draining, or make a script start again.
            let may_append = !replication.is_closing() && !queue.is_suspended();
            if clock.is_stalled(&shared.settings, now, waits_since, limit)
                || !may_append
                || self.appender(shared, now).log_outage().is_err()
            {
                return;
            }
            if self.config.write_quorum == 1 {
                self.advance_commit(shared, now);
            }
            waits_since = record_waits(self.leader, self.replica);
        }
        self.leader.clock.plan_outage(&shared.settings, self.replica, now, waits_since, limit);
    }

    /// Completes quorum requests. Returns whether a read waits for a write quorum.
    #[inline(never)]
    fn advance_quorums(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let needs = self.quorums(shared, now).advance();
        if needs.begins_round {
            self.leader.replication.request_lease();
        }
        needs.awaits_write_quorum
    }

    #[inline(always)]
    fn emit_due(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if !self.leader.emissions.has_work(&self.replica.state) {
            return Ok(());
        }
        let Parts { mut log, emissions, expiry, .. } = self.split(shared, now);
        emissions.emit_due(&mut log, expiry)
    }

    /// See [`Group::evict`].
    pub(in crate::group) fn evict(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        seen: LogIndex,
        keys: &[&[u8]],
    ) -> Result<(), LogFull> {
        let Parts { mut log, evictions, emissions, read_through, cpu_read_through, .. } = self.split(shared, now);
        evictions.evict(&mut log, seen, keys, |replica, slot, key| {
            emissions.expects_events(replica, slot, key)
                || (cpu_read_through.has(key) && !read_through.may_evict(&replica.state, key))
        })
    }
}
