//! Stops logged time while a leader cannot take renewals, so that an outage ends no lease and no pending request.
//!
//! In a failover, logged time goes on from the last entry, and the [key clock](crate::machine::keys::key_clock) counts
//! the gap as downtime. A leader that stays in office does the same when its thread misses an alarm, or when one of
//! these makes no progress: commits, the confirmation of unlogged renewals, its queue of evaluated requests, or the
//! acceptance of requests. So it does when a backlog makes it reach one of the [time limits](time_limits).
//!
//! It skips the outage before it appends the next entry, with a tick that adds the same amount to the downtime. Keys
//! and wall time therefore never stand still, and a successor inherits the result. While the key clock is not set, the
//! tick is not needed.
//!
//! # Invariants
//! I1. Logged time never runs faster than the leader's clock, and never falls below a stamp. So no lease ends early.
//! I2. The first [`COUNTED`] of each outage counts. So a silent holder loses its lease however often the group stalls.
//!
//! # Time and units
//! The leader's monotonic clock.
//!
//! # Bounds
//! Only groups with leases, waiting requests or held events take part. An outage adds at most one tick
//! for each other entry or renewal, and one at its end.

mod clock;
mod time_limits;

use core::time::Duration;

use super::replication::Replication;
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::{Instant, LogTime, earlier, nanos};
use crate::config::Settings;
use crate::group::Request;
use crate::group::waiting::WaiterKey;
use crate::machine::command::{Command, Op};
use crate::machine::leases::lease::LeaseVerb;
use crate::machine::pending::PendingVerb;
use crate::machine::state::State;
use crate::storage::replica::Replica;
use time_limits::TimeLimits;

pub(in crate::group) use clock::LogClock;

/// A delay of up to this long, plus two round trips, is ordinary latency.
const COUNTED: Duration = Duration::from_millis(50);
/// How long the group waits for a client to retry after `OVERLOAD`.
const RETRY_WITHIN: Duration = Duration::from_secs(1);

/// Decides which of a leader's time is an outage.
#[derive(Clone, Debug, Hash)]
struct Outages {
    /// The group is in an outage after this instant.
    due: Instant,
    /// `None` while no deadline depends on a client.
    tracking: Option<Box<Tracking>>,
}

#[derive(Clone, Debug, Default, Hash)]
struct Tracking {
    /// Where logged time stops if `due` passes. It is earlier than `due` when an idle thread may have stalled before
    /// its alarm.
    stop: Instant,
    /// For each item of [`WaitProgress`], its value and since when it has had that.
    waits: [Option<(u64, Instant)>; 4],
    /// The last entry that may grant a lease or submit a request.
    expected: LogIndex,
    /// Until when the group counts as refusing requests.
    refuses_until: Instant,
    limits: TimeLimits,
}

/// One item for each thing that can delay a renewal: commits, the confirmation of unlogged renewals, the queue of
/// evaluated requests, and the acceptance of requests. An item is `None` if it delays nothing, and otherwise a number
/// that changes when it makes progress.
type WaitProgress = [Option<u64>; 4];

impl Outages {
    const NONE: Self = Self { due: Instant(u64::MAX), tracking: None };

    /// Returns the last instant up to `now` that counts toward logged time.
    fn counted_until(&self, now: Instant) -> Instant {
        self.tracking.as_ref().filter(|_| now > self.due).map_or(now, |tracking| tracking.stop)
    }

    /// Records the current progress, and returns when the oldest wait last made any.
    fn record_progress(&mut self, now: Instant, positions: WaitProgress) -> Option<Instant> {
        let waits = &mut self.tracking.get_or_insert_default().waits;
        for (wait, position) in waits.iter_mut().zip(positions) {
            let unchanged = wait.filter(|(before, _)| Some(*before) == position);
            *wait = unchanged.or(position.map(|position| (position, now)));
        }
        waits.iter().flatten().map(|(_, since)| *since).min()
    }

    fn expect_progress(&mut self, Horizon { stop, due }: Horizon) {
        (self.tracking.get_or_insert_default().stop, self.due) = (stop, due);
    }
}

/// Unless the group makes progress by `due`, logged time stops at `stop`.
struct Horizon {
    stop: Instant,
    due: Instant,
}

/// What a leader knows, at the end of a turn, of the things that can delay a renewal.
#[derive(Clone, Copy)]
pub(super) struct Delays<'a> {
    pub(super) replica: &'a Replica,
    pub(super) replication: &'a Replication,
    /// When the first queued request arrived, if later writes have to wait for it.
    pub(super) blocked_since: Option<Instant>,
}

impl LogClock {
    /// Records a write at `index`, of this slot and time. One that sets a deadline needs protection before it is applied.
    #[inline]
    pub(in crate::group) fn record_write(
        &mut self,
        state: &State,
        index: LogIndex,
        (slot, time): (Slot, LogTime),
        write: &Command<'_>,
    ) {
        let write = write.executed();
        if matches!(write.op, Op::Lease | Op::LeaseRenew | Op::Pending) {
            let tracking = self.outages.tracking.get_or_insert_default();
            (tracking.expected, tracking.refuses_until) = (index, Instant(0));
            // This is progress, even if the same turn refuses the next request (I2).
            let [.., acceptance] = &mut tracking.waits;
            *acceptance = None;
            if let Some(ttl_ns) = state.renewed_for(slot, &write) {
                tracking.limits.add_entry(index, time.after((ttl_ns / 2).max(nanos(COUNTED))));
            }
        }
    }

    /// Records that the group takes no renewal until `until`, unless it appends one before.
    pub(in crate::group) fn record_refusal(&mut self, until: Instant) {
        if let Some(tracking) = &mut self.outages.tracking {
            tracking.refuses_until = tracking.refuses_until.max(until);
        }
    }

    /// Records the write that this leader has appended last.
    #[inline]
    pub(super) fn record_appended(&mut self, replica: &Replica, slot: Slot, write: &Command<'_>) {
        self.record_write(&replica.state, replica.log.last(), (slot, self.stamped), write);
    }

    /// Keeps a request that was refused with `OVERLOAD` from costing its client a lease or a deadline.
    ///
    /// A renewal counts as an unlogged one, which leaves other holders' leases running. Where that is not possible, the
    /// group is in an outage until the client has had time to retry.
    pub(in crate::group) fn record_overload(&mut self, state: &mut State, now: Instant, request: &Request<'_>) {
        let Ok(command) = Command::decode(request.command) else { return };
        let (write, time) = (command.executed(), self.holder_time(now));
        let holder = if write.op == Op::LeaseRenew {
            Some(write.value.to_vec())
        } else if write.op == Op::Lease && LeaseVerb::of(&write) == Some(LeaseVerb::KeepAlive) {
            state.proven_holder(request.slot, &command)
        } else {
            None
        };
        let is_lost = match holder {
            Some(holder) => state.renew(time, &holder).is_none(),
            None => write.op == Op::Pending && PendingVerb::of(&write) == Some(PendingVerb::Confirm),
        };
        if is_lost {
            self.record_refusal(now.saturating_add(RETRY_WITHIN));
        }
    }

    /// Returns the logged time at `now` as it will be once the current outage is skipped.
    pub(in crate::group) fn holder_time(&self, now: Instant) -> LogTime {
        self.log_time(self.outages.counted_until(now))
    }

    /// Records a request that waits before it is appended. A confirmation that has arrived in time stays in time.
    pub(in crate::group) fn record_delay(
        &mut self,
        state: &State,
        now: Instant,
        key: WaiterKey,
        request: &Request<'_>,
    ) {
        let Ok(command) = Command::decode(request.command) else { return };
        let deadline = state.confirmation_deadline(request.slot, &command.executed());
        if let Some(deadline) = deadline.filter(|deadline| self.holder_time(now) < *deadline) {
            self.outages.tracking.get_or_insert_default().limits.add_request(key, LogTime(deadline.0 - 1));
        }
    }

    /// Whether there is an outage to skip.
    #[inline(always)]
    pub(super) fn has_outage(&self, now: Instant) -> bool {
        now > self.outages.due
    }

    /// Sets logged time back to the start of the outage. Returns by how many nanoseconds.
    pub(super) fn skip_outage(&mut self, now: Instant) -> u64 {
        let skipped_ns = self.log_time(now).0.saturating_sub(self.holder_time(now).0);
        self.began = self.began.map(|(at, base)| (Instant(at.0.saturating_add(skipped_ns)), base));
        self.outages.expect_progress(Horizon { stop: now, due: now });
        skipped_ns
    }

    /// Whether a deadline depends on a client, so that outages must be tracked. Stops tracking them otherwise.
    #[inline]
    pub(super) fn review_tracking(&mut self, replica: &Replica) -> bool {
        let Some(tracking) = &self.outages.tracking else { return replica.state.awaits_clients() };
        let is_needed = replica.applied.index < tracking.expected || replica.state.awaits_clients();
        if !is_needed {
            self.outages = Outages::NONE;
        }
        is_needed
    }

    /// Returns when the oldest thing that holds up renewals last made progress.
    pub(super) fn record_waits(&mut self, now: Instant, delays: Delays<'_>) -> Option<Instant> {
        let Delays { replica, replication, blocked_since } = delays;
        let is_overloaded = self.outages.tracking.as_ref().is_some_and(|tracking| now < tracking.refuses_until);
        let positions = [
            (replica.commit < replica.log.last()).then_some(replica.commit.0),
            replication.renewal_awaited_after(),
            blocked_since.map(|since| since.0),
            (is_overloaded || replication.is_closing() || replication.stuck().is_some()).then_some(0),
        ];
        self.outages.record_progress(now, positions)
    }

    /// Returns the logged time that must not pass yet.
    pub(super) fn time_limit(&mut self, applied: LogIndex, is_waiting: impl Fn(WaiterKey) -> bool) -> Option<LogTime> {
        self.outages.tracking.as_mut()?.limits.earliest(applied, is_waiting)
    }

    /// Whether the current outage goes on.
    pub(super) fn is_stalled(
        &self,
        settings: &Settings,
        now: Instant,
        waits_since: Option<Instant>,
        limit: Option<LogTime>,
    ) -> bool {
        waits_since.is_some_and(|since| since.saturating_add(counted(settings)) <= now)
            || limit.is_some_and(|limit| limit <= self.holder_time(now))
    }

    /// Decides when the next outage would begin.
    pub(super) fn plan_outage(
        &mut self,
        settings: &Settings,
        replica: &Replica,
        now: Instant,
        waits_since: Option<Instant>,
        limit: Option<LogTime>,
    ) {
        let (counted, limit) = (counted(settings), limit.and_then(|limit| self.instant_of(limit)));
        let stop = waits_since.unwrap_or(now).saturating_add(counted);
        let stop = limit.map_or(stop, |limit| limit.min(stop)).max(now);
        let deadline = replica.state.next_deadline().and_then(|at| self.instant_of(at));
        let alarm = earlier(deadline, self.next_tick(replica)).filter(|_| waits_since.or(limit).is_none());
        let due = alarm.map_or(stop, |alarm| alarm.saturating_add(counted).max(stop));
        self.outages.expect_progress(Horizon { stop, due });
    }
}

/// Returns how much of each outage counts (I2).
fn counted(settings: &Settings) -> Duration {
    COUNTED + 2 * settings.round_trip()
}
