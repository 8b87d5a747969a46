//! The leader's timer: it times out requests and retries unanswered messages.
//!
//! # Time and units
//! The leader's monotonic clock.

use crate::base::time::Instant;
use crate::group::waiting::Cause;
use crate::group::{Leading, Shared};
use crate::storage::log::LogFull;

impl Leading<'_> {
    /// Runs the timeouts and retries that are due.
    ///
    /// # Errors
    /// The log has no room for the group's first entry or the end of a key: the caller makes room and calls again, or leaves
    /// it for a moment.
    pub(in crate::group) fn on_alarm(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let lease_use = self.leader.coherence.lease_use(self.readers);
        self.leader.replication.renew_as_planned(shared, self.config, lease_use, now);
        if self.leader.replication.take_founding_retry(now) {
            self.try_found(shared, now)?;
        }
        self.time_out_waiters(shared, now);
        self.leader.replication.retransmit_renewals(now);
        if self.replicator().review_quorum(shared, now) {
            self.fail_waiters(shared, Cause::Timeout(now), |rules| rules.ends_on_quorum_loss);
        }
        self.replicator().retry_due(shared, now);
        let called = self.call_again(shared, now);
        let emitted = self.emit_due(shared, now);
        self.sweep_or_queue(shared, now)?;
        self.advance_loads(shared, now)?;
        called.and(emitted)
    }
}
