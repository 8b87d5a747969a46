//! Stops logged time while a leader cannot take renewals, so that an outage ends no lease and no pending request.
//!
//! In a failover, logged time goes on from the last entry, and the [key clock](crate::machine::keys::key_clock) counts
//! the gap as downtime. A leader that stays in office does the same when its thread misses an alarm, or when one of
//! these makes no progress: commits, the confirmation of unlogged renewals, its queue of evaluated requests, or the
//! acceptance of requests. So it does when a backlog makes it reach one of the [time limits](super::time_limits).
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

use core::time::Duration;

use super::time_limits::TimeLimits;
use super::{Leader, NewEntry};
use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::base::time::{Instant, LogTime, earlier, nanos};
use crate::group::waiting::WaiterKey;
use crate::group::{Group, Leading, Request, Shared};
use crate::machine::command::{Command, Op};
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::leases::lease::LeaseVerb;
use crate::machine::pending::PendingVerb;
use crate::machine::state::State;
use crate::protocol::entry::EntryKind;
use crate::storage::log::LogFull;

/// A delay of up to this long, plus two round trips, is ordinary latency.
const COUNTED: Duration = Duration::from_millis(50);
/// How long the group waits for a client to retry after `OVERLOAD`.
const RETRY_WITHIN: Duration = Duration::from_secs(1);

/// Decides which of a leader's time is an outage.
#[derive(Clone, Debug, Hash)]
pub(in crate::group) struct Outages {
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
    pub(super) const NONE: Self = Self { due: Instant(u64::MAX), tracking: None };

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
            let tracking = self.tracking.get_or_insert_default();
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
    pub(super) fn record_refusal(&mut self, until: Instant) {
        if let Some(tracking) = &mut self.tracking {
            tracking.refuses_until = tracking.refuses_until.max(until);
        }
    }

    /// Whether there is an outage to skip.
    #[inline(always)]
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now > self.due
    }

    /// Returns the last instant up to `now` that counts toward logged time.
    fn counted_until(&self, now: Instant) -> Instant {
        self.tracking.as_ref().filter(|_| self.is_due(now)).map_or(now, |tracking| tracking.stop)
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

impl Leader {
    /// Returns the logged time at `now` as it will be once the current outage is skipped.
    pub(super) fn holder_time(&self, now: Instant) -> LogTime {
        self.log_time(self.outages.counted_until(now))
    }

    /// Returns the time by which leases end. A renewal may be among the requests that are queued or held up, and is in
    /// time if it arrived in time.
    pub(super) fn lease_time(&self, now: Instant) -> LogTime {
        let time = self.holder_time(now);
        let held_up_since = self.held_up.as_ref().and_then(|held_up| held_up.since());
        earlier(self.evaluations.backlog_since(), held_up_since).map_or(time, |since| time.min(self.time_at(since)))
    }

    /// Records a request that waits before it is appended. A confirmation that has arrived in time stays in time.
    pub(super) fn record_delay(&mut self, state: &State, now: Instant, key: WaiterKey, request: &Request<'_>) {
        let Ok(command) = Command::decode(request.command) else { return };
        let deadline = state.confirmation_deadline(request.slot, &command.executed());
        if let Some(deadline) = deadline.filter(|deadline| self.holder_time(now) < *deadline) {
            self.outages.tracking.get_or_insert_default().limits.add_request(key, LogTime(deadline.0 - 1));
        }
    }
}

impl Leading<'_> {
    /// Skips an outage that is over, and decides when the next would begin. Call it at the end of each turn.
    #[inline]
    pub(super) fn review_outages(&mut self, shared: &mut Shared, now: Instant) {
        if self.leader.outages.tracking.is_some() || self.replica.state.awaits_clients() {
            self.track_outages(shared, now);
        }
    }

    /// Skips the current outage, if there is one. Call it before predicting the index of an entry or changing the key
    /// clock.
    #[inline]
    pub(super) fn log_outage(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if self.leader.outages.is_due(now) {
            self.skip_outage(shared, now, EntryKind::Command)?;
        }
        Ok(())
    }

    /// Skips the current outage ahead of `entry`. That is not possible ahead of an epoch's first entry, or of a new key
    /// clock.
    #[cold]
    pub(super) fn log_outage_before(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        entry: &NewEntry<'_>,
    ) -> Result<(), LogFull> {
        let sets_clock =
            matches!(entry.body, [body] if Command::decode(body).is_ok_and(|it| KeyClock::of_tick(&it).is_some()));
        if entry.kind == EntryKind::View || sets_clock { Ok(()) } else { self.log_outage(shared, now) }
    }

    /// Sets logged time back to the start of the outage. Returns the entry of this `kind` that keeps key time, if that
    /// needs one.
    ///
    /// # Errors
    /// The log is full, and nothing has changed.
    #[cold]
    pub(super) fn skip_outage(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        kind: EntryKind,
    ) -> Result<Option<EntryId>, LogFull> {
        let skipped_ns = self.leader.log_time(now).0.saturating_sub(self.leader.holder_time(now).0);
        let (began, outages, before) = (self.leader.began, self.leader.outages.clone(), self.key_clock());
        self.leader.began = began.map(|(at, base)| (Instant(at.0.saturating_add(skipped_ns)), base));
        self.leader.outages.expect_progress(Horizon { stop: now, due: now });
        if skipped_ns == 0 || !before.is_set() {
            return Ok(None);
        }
        let clock = before.advanced_by(skipped_ns);
        let tick = clock.tick(before);
        let entry = NewEntry { kind, slot: self.config.slots.first, body: &[&tick], growth: 0 };
        let appended = self.append(shared, now, &entry);
        if appended.is_ok() {
            self.leader.expiry.record_key_clock(clock);
        } else {
            (self.leader.began, self.leader.outages) = (began, outages);
        }
        appended.map(Some)
    }

    /// Returns by how much the key clock of the applied state is behind that of the last entry.
    #[inline]
    pub(in crate::group) fn unapplied_downtime_ns(&self) -> u64 {
        self.key_clock().since(self.replica.state.key_clock())
    }

    /// Returns the time at which the applied state answers a read that was accepted at logged time `time`.
    #[inline]
    pub(super) fn read_time(&self, now: Instant, time: LogTime, read: &Command<'_>) -> LogTime {
        let time = if matches!(read.op, Op::LeaseInfo | Op::LeaseList | Op::PendingInfo) {
            time.min(self.leader.holder_time(now))
        } else {
            time.min(self.leader.log_time(now)).after(self.unapplied_downtime_ns())
        };
        time.max(self.replica.time)
    }

    #[inline(never)]
    fn track_outages(&mut self, shared: &mut Shared, now: Instant) {
        let expected = self.leader.outages.tracking.as_ref().map_or(LogIndex(0), |tracking| tracking.expected);
        let is_needed = self.replica.applied.index < expected || self.replica.state.awaits_clients();
        if !is_needed {
            self.leader.outages = Outages::NONE;
            return;
        }
        let counted = COUNTED + 2 * shared.settings.round_trip();
        let mut waits_since = self.record_waits(now);
        let limit = self.time_limit();
        if self.leader.outages.is_due(now) {
            let is_stalled = waits_since.is_some_and(|since| since.saturating_add(counted) <= now)
                || limit.is_some_and(|limit| limit <= self.leader.holder_time(now));
            // A tick would keep the group from draining, or make a script start again.
            let may_append = !self.leader.replication.is_closing() && !self.leader.evaluations.is_suspended();
            if is_stalled || !may_append || self.log_outage(shared, now).is_err() {
                return;
            }
            if self.config.write_quorum == 1 {
                self.advance_commit(shared, now);
            }
            waits_since = self.record_waits(now);
        }
        let limit = limit.and_then(|limit| self.leader.instant_of(limit));
        let stop = waits_since.unwrap_or(now).saturating_add(counted);
        let stop = limit.map_or(stop, |limit| limit.min(stop)).max(now);
        let deadline = self.replica.state.next_deadline().and_then(|at| self.leader.instant_of(at));
        let alarm = earlier(deadline, self.leader.next_tick(self.replica)).filter(|_| waits_since.or(limit).is_none());
        let due = alarm.map_or(stop, |alarm| alarm.saturating_add(counted).max(stop));
        self.leader.outages.expect_progress(Horizon { stop, due });
    }

    /// Returns the logged time that must not pass yet.
    fn time_limit(&mut self) -> Option<LogTime> {
        let Leader { outages, waiting, .. } = &mut *self.leader;
        outages.tracking.as_mut()?.limits.earliest(self.replica.applied.index, |key| waiting.get(key).is_some())
    }

    /// Returns when the oldest thing that holds up renewals last made progress.
    fn record_waits(&mut self, now: Instant) -> Option<Instant> {
        let (leader, commit) = (&mut *self.leader, self.replica.commit);
        let is_overloaded = leader.outages.tracking.as_ref().is_some_and(|tracking| now < tracking.refuses_until);
        let positions = [
            (commit < self.replica.log.last()).then_some(commit.0),
            leader.replication.renewal_awaited_after(),
            leader.evaluations.blocked_since().map(|since| since.0),
            (is_overloaded || leader.replication.is_closing() || leader.replication.stuck().is_some()).then_some(0),
        ];
        leader.outages.record_progress(now, positions)
    }
}

impl Group {
    /// Keeps a request that was refused with `OVERLOAD` from costing its client a lease or a deadline.
    ///
    /// A renewal counts as an unlogged one, which leaves other holders' leases running. Where that is not possible, the
    /// group is in an outage until the client has had time to retry.
    #[cold]
    pub(crate) fn record_overload(&mut self, now: Instant, request: &Request<'_>) {
        let Some(Leading { leader, replica, .. }) = self.leading() else { return };
        let Ok(command) = Command::decode(request.command) else { return };
        let (write, time) = (command.executed(), leader.holder_time(now));
        let holder = if write.op == Op::LeaseRenew {
            Some(write.value.to_vec())
        } else if write.op == Op::Lease && LeaseVerb::of(&write) == Some(LeaseVerb::KeepAlive) {
            replica.state.proven_holder(request.slot, &command)
        } else {
            None
        };
        let is_lost = match holder {
            Some(holder) => replica.state.renew(time, &holder).is_none(),
            None => write.op == Op::Pending && PendingVerb::of(&write) == Some(PendingVerb::Confirm),
        };
        if is_lost {
            leader.outages.record_refusal(now.saturating_add(RETRY_WITHIN));
        }
    }
}
