//! The leader's logged time and key clock, as of the last entry of its log.
//!
//! # Time and units
//! Logged time is the last stamp, or what the leader's monotonic clock has added since it took over, whichever is later. It leaves
//! out [outages](super).

use super::Outages;
use crate::base::ids::Slot;
use crate::base::time::{Instant, LogTime, nanos};
use crate::machine::command::{Command, Op};
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::state::State;
use crate::storage::replica::Replica;

#[derive(Clone, Debug, Hash)]
pub(in crate::group) struct LogClock {
    /// The leader's clock when it took over, plus the outages that it has skipped, and logged time then.
    pub(super) began: Option<(Instant, LogTime)>,
    /// The logged time of the last entry that it appended.
    pub(super) stamped: LogTime,
    pub(super) outages: Outages,
    /// The last one that this leader has appended, or adopted unapplied.
    key_clock: Option<KeyClock>,
}

impl LogClock {
    pub(in crate::group) const STOPPED: Self =
        Self { began: None, stamped: LogTime(0), outages: Outages::NONE, key_clock: None };

    /// Has logged time go on from `time`.
    pub(in crate::group) fn start(&mut self, now: Instant, time: LogTime) {
        self.began = Some((now, time));
    }

    #[inline(always)]
    pub(in crate::group) fn record_stamp(&mut self, time: LogTime) {
        self.stamped = time;
    }

    pub(in crate::group) fn record_key_clock(&mut self, clock: KeyClock) {
        self.key_clock = Some(clock);
    }

    /// Records the key clock of an unapplied write, if it is a tick that has one.
    pub(in crate::group) fn record_tick(&mut self, write: &Command<'_>) {
        self.key_clock = KeyClock::of_tick(write).or(self.key_clock);
    }

    /// Returns the logged time at `now`.
    pub(in crate::group) fn log_time(&self, now: Instant) -> LogTime {
        self.stamped.max(self.time_at(now))
    }

    /// Returns the logged time of an instant that may lie before the last entry, as if all skipped outages had preceded it.
    pub(in crate::group) fn time_at(&self, at: Instant) -> LogTime {
        LogTime(self.began.map_or(0, |(began, base)| base.0.saturating_add(at.0.saturating_sub(began.0))))
    }

    /// Returns when to log the next clock tick. Ticks are aligned across groups, so that the node wakes only once.
    pub(in crate::group) fn next_tick(&self, replica: &Replica) -> Option<Instant> {
        let (tick, stamped_at) = (nanos(replica.state.tick()?), self.instant_of(self.stamped)?);
        Some(Instant((stamped_at.0 / tick + 1).saturating_mul(tick)))
    }

    /// Returns the instant at which logged time reaches `time`.
    pub(in crate::group) fn instant_of(&self, time: LogTime) -> Option<Instant> {
        let (began, base) = self.began?;
        Some(Instant(began.0.saturating_add(time.0.saturating_sub(base.0))))
    }

    /// Returns the instant at which logged time reached the stamp of the last entry.
    pub(in crate::group) fn stamped_at(&self) -> Option<Instant> {
        self.instant_of(self.stamped)
    }

    /// Returns the key clock as of the last entry, applied or not.
    #[inline]
    pub(in crate::group) fn key_clock(&self, state: &State) -> KeyClock {
        self.key_clock.unwrap_or(state.key_clock())
    }

    /// Returns by how much the key clock of the applied state is behind that of the last entry.
    #[inline]
    pub(in crate::group) fn unapplied_downtime_ns(&self, state: &State) -> u64 {
        self.key_clock(state).since(state.key_clock())
    }

    /// Returns the time at which the applied state answers a read that was accepted at logged time `time`.
    #[inline]
    pub(in crate::group) fn read_time(
        &self,
        replica: &Replica,
        now: Instant,
        time: LogTime,
        read: &Command<'_>,
    ) -> LogTime {
        let time = if matches!(read.op, Op::LeaseInfo | Op::LeaseList | Op::PendingInfo) {
            time.min(self.holder_time(now))
        } else {
            time.min(self.log_time(now)).after(self.unapplied_downtime_ns(&replica.state))
        };
        time.max(replica.time)
    }

    /// Whether `write` may set a deadline while the key clock is not set.
    pub(in crate::group) fn lacks_key_clock(&self, replica: &Replica, slot: Slot, write: &Command<'_>) -> bool {
        let mut has_deadline = false;
        if !self.key_clock(&replica.state).is_set() {
            replica.state.visit_deadlines((slot, replica.time), &write.executed(), |_, _| has_deadline = true);
        }
        has_deadline
    }
}
