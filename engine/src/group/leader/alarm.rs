//! The leader's timer: it times out requests and retries unanswered messages.
//!
//! # Time and units
//! The leader's monotonic clock.

use super::admission::RETRY_AFTER;
use crate::base::ids::{EntryId, LogIndex};
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::output::{Bottleneck, Ended, Refusal};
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
        if self.leader.found_at.take_if(|at| *at <= now).is_some() {
            self.try_found(shared, now)?;
        }
        self.end_late(shared, now);
        self.end_late_renewals(shared, now);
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
        self.end_due(shared, now)?;
        self.advance_loads(shared, now)?;
        called
    }

    /// Ends what has waited too long. A write that was appended may still commit: its outcome is unknown.
    fn end_late(&mut self, shared: &mut Shared, now: Instant) {
        while let Some((index, token)) = self.leader.waiting.take_late_write(now) {
            shared.waiter_count -= 1;
            let id = EntryId { epoch: self.replica.log.epoch_at(&shared.pool, index).unwrap_or(self.epoch()), index };
            let (group, have, need) = (self.config.group, 0, self.config.write_quorum);
            let refused = Ended::Refused(Refusal::NoQuorum { group, have, need });
            shared.outputs.reply(
                token,
                if planted::is(planted::common::TIMEOUT_AS_REFUSAL) { refused } else { Ended::Unknown { id } },
            );
        }
        while let Some((read, _)) = self.leader.waiting.take_attached(|read| read.deadline <= now) {
            shared.waiter_count -= 1;
            shared.outputs.reply(read.token, Ended::Unknown { id: read.id });
        }
        self.refuse_reads(shared, now);
    }

    /// Refuses the reads and the queued requests whose deadline is at or before `deadline`.
    pub(in crate::group) fn refuse_reads(&mut self, shared: &mut Shared, deadline: Instant) {
        while let Some(read) = self.leader.waiting.take_late_read(deadline) {
            shared.waiter_count -= 1;
            let (have, need) = (self.leader.reachable(&shared.links), self.config.write_quorum);
            let refusal = Refusal::NoLease { group: self.config.group, have, need };
            shared.outputs.reply(read.token, Ended::Refused(refusal));
            self.leader.waiting.recycle(read);
        }
        if self.leader.evaluations.len() > 0 {
            let (have, need) = (self.leader.reachable(&shared.links), self.config.write_quorum);
            let refusal = if have < need {
                Refusal::NoQuorum { group: self.config.group, have, need }
            } else {
                Refusal::Overload { what: Bottleneck::Waiters, retry_after: RETRY_AFTER }
            };
            self.leader.evaluations.refuse_until(shared, deadline, refusal);
        }
    }
}
