//! How requests enter and leave the leader's [waiting list](crate::group::waiting).
//!
//! A feature ends a successful wait itself: it takes the waiter and replies. Every other end goes through
//! [`Leading::fail_waiter`], which tells the feature, so that its lists hold no stale keys.

#[cfg(all(test, feature = "testing"))]
mod tests;

use super::borrows::Parts;
use super::replication::Replication;
use crate::base::ids::EntryId;
use crate::base::planted;
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::group::output::{Ended, Refusal};
use crate::group::replication::links::Links;
use crate::group::waiting::{AckPlace, Cause, Kind, Lack, OVERLOADED, Reply, Rules, Waiter, WaiterKey, WriteWaiter};
use crate::group::{Leading, Shared};
use crate::util::lazy_box::LazyBox;

impl Leading<'_> {
    /// Ends a wait that has not succeeded, and replies. A stale key has no effect.
    pub(in crate::group) fn fail_waiter(&mut self, shared: &mut Shared, key: WaiterKey, cause: Cause) {
        let Some(waiter) = self.waiters(shared).take(key) else { return };
        if self.on_failed(shared, key, &waiter, cause) == Reply::Default {
            let refusal = match cause {
                Cause::Refused(refusal) => refusal,
                Cause::Timeout(_) => {
                    timeout_refusal(&self.leader.replication, &shared.links, self.config, waiter.kind.rules().lack)
                }
            };
            shared.outputs.reply(waiter.token, waiter.failure(refusal));
        }
    }

    /// Fails the waiters whose rules match, oldest first. Plain writes and attached reads stay with their entries.
    pub(in crate::group) fn fail_waiters(&mut self, shared: &mut Shared, cause: Cause, matches: fn(Rules) -> bool) {
        for key in self.leader.waiting.table().select(matches) {
            self.fail_waiter(shared, key, cause);
        }
    }

    /// Refuses the waiters whose rules match, before a cutover or a shutdown. All blocked ones must match, and only ones that
    /// end on closing.
    pub(in crate::group) fn stop_blocking(
        &mut self,
        shared: &mut Shared,
        refusal: Refusal,
        matches: fn(Rules) -> bool,
    ) {
        if self.leader.waiting.table().ends_on_closing_len() > 0 {
            self.fail_waiters(shared, Cause::Refused(refusal), matches);
        }
        // Otherwise a reservation could delay a request, or a lease request in the log could block again.
        self.leader.wait_queues = LazyBox::default();
    }

    /// Ends the requests whose deadline has come. A write that was appended may still commit, so its outcome is unknown.
    pub(super) fn time_out_waiters(&mut self, shared: &mut Shared, now: Instant) {
        while let Some(WriteWaiter { index, token, .. }) = self.leader.waiting.pop_write_due(&mut shared.waiting, now) {
            let id = EntryId {
                epoch: self
                    .replica
                    .log
                    .epoch_at(&shared.pool, index)
                    .unwrap_or(self.leader.replication.epoch(self.config)),
                index,
            };
            let ended = if planted::is(planted::common::TIMEOUT_AS_REFUSAL) {
                Ended::Refused(Refusal::NoQuorum { group: self.config.group, have: 0, need: self.config.write_quorum })
            } else {
                Ended::Unknown { id }
            };
            shared.outputs.reply(token, ended);
        }
        while let Some((read, _)) = self.leader.waiting.take_attached(&mut shared.waiting, |read| read.deadline <= now)
        {
            shared.outputs.reply(read.token, Ended::Unknown { id: read.id });
        }
        while let Some(key) = self.leader.waiting.table().first_late(now) {
            self.fail_waiter(shared, key, Cause::Timeout(now));
        }
    }

    /// Has a feature forget a key. It replies itself if the outcome depends on its state.
    fn on_failed(&mut self, shared: &mut Shared, key: WaiterKey, waiter: &Waiter, cause: Cause) -> Reply {
        // After a refusal, no feature needs the time.
        let now = if let Cause::Timeout(now) = cause { now } else { Instant(0) };
        match waiter.kind {
            Kind::Read => self.leader.waiting.reads().forget(key),
            Kind::Renewal => self.leader.replication.forget_renewal(key),
            Kind::Queued => self.leader.queue.forget(key, waiter),
            Kind::Held => self.leader.coherence.forget(key),
            Kind::Acks { need, index } => {
                let Parts { log, mut waiters, .. } = self.split(shared, now);
                return waiters.on_acks_failed(&log, AckPlace::new(need, index, key), waiter.token, cause);
            }
            Kind::Blocked => return self.on_blocked_failed(shared, key, waiter, cause),
            Kind::QuorumRead => return self.quorums(shared, now).on_read_failed(key, waiter.token, cause),
            Kind::QuorumWrite => return self.quorums(shared, now).on_write_failed(key, waiter.token, cause),
            Kind::Miss => return self.loader(shared, now).on_miss_failed(key, waiter.token, cause),
            // A stale key is skipped, and a leader has no orphans.
            Kind::HeldUp | Kind::Orphan => {}
        }
        Reply::Default
    }
}

fn timeout_refusal(replication: &Replication, links: &Links, config: &GroupConfig, lack: Lack) -> Refusal {
    let (group, have, need) = (config.group, replication.reachable(links), config.write_quorum);
    match lack {
        Lack::Lease => Refusal::NoLease { group, have, need },
        Lack::Capacity if have >= need => OVERLOADED,
        Lack::Capacity | Lack::Quorum => Refusal::NoQuorum { group, have, need },
    }
}
