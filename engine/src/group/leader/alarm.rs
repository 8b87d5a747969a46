//! The leader's timer: it times out requests and retries unanswered messages.
//!
//! # Time and units
//! The leader's monotonic clock.

use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::replication::progress::Progress;
use crate::group::{Leading, Shared};
use crate::storage::log::LogFull;

impl Leading<'_> {
    /// Runs the timeouts and retries that are due.
    ///
    /// # Errors
    /// The log has no room for the group's first entry or the end of a key: the caller makes room and calls again, or leaves
    /// it for a moment.
    pub(in crate::group) fn on_alarm(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        self.renew_as_planned(shared, now);
        if self.leader.found_at.take_if(|at| *at <= now).is_some() {
            self.try_found(shared, now)?;
        }
        self.time_out_waiters(shared, now);
        self.retransmit_renewals(now);
        self.listen(shared, now);
        if self.leader.ask_at.take_if(|at| *at <= now).is_some() {
            self.ask_core(shared, now);
        }
        if self.leader.notice_due.is_some_and(|due| due <= now) {
            // The end of the turn sends the notice.
            self.leader.notice_due = None;
            if shared.has_lazy_followers() {
                self.leader.backlog.request_notice();
            } else {
                self.leader.wants_lease = true;
            }
        }
        let last = self.replica.log.last();
        for peer in &mut self.leader.peers {
            if peer.answers_by(shared.settings.probe_after).is_some_and(|due| due <= now) {
                let is_queued = shared.settings.has_distant_peer()
                    && matches!(peer.progress, Progress::Replicate { .. })
                    && shared.links.is_behind(peer.node, peer.heard, now);
                if is_queued {
                    // Its node still answers earlier messages. Sending the window again would lengthen that queue.
                    peer.heard = now;
                    continue;
                }
                // An answered prefix stays answered; a snapshot under way is given up and begun again if need be.
                let next = if peer.matched > LogIndex(0) { peer.matched.next() } else { last.next() };
                peer.begin_probe(next, now);
            }
        }
        let called = self.call_again(shared, now);
        let emitted = self.emit_due(shared, now);
        self.sweep_or_queue(shared, now)?;
        self.advance_loads(shared, now)?;
        called.and(emitted)
    }
}
