//! How leaders keep the [key clock](crate::machine::keys::key_clock) in step with real time.
//!
//! 1. Once a key has a deadline or a state machine is called, the leader logs which Unix time the key clock shows, and again
//!    whenever its wall clock has jumped. That ages no key.
//! 2. A new leader counts as downtime what the key clock is behind its own wall clock. The new clock is the body of its VIEW, so it
//!    commits before anything is served.
//! 3. If it has seen the group running, it counts no more than its monotonic clock has measured since. So only a process that has
//!    just started relies on its wall clock alone.
//!
//! The wall clock here is the [cluster time](crate::protocol::wall_clock), so no single node can make it jump.

use core::time::Duration;

use crate::base::ids::LogIndex;
use crate::base::time::{Instant, nanos};
use crate::control::record::ConfigUpdate;
use crate::group::{Group, Request, Role, Shared};
use crate::machine::command::Command;
use crate::machine::keys::key_clock::KeyClock;
use crate::util::sync::pool::Pool;

/// An entry that is closer than this to the wall clock shows that the group runs.
const FRESH_MAX: Duration = Duration::from_secs(1);

/// A reading of the host's wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WallClock {
    /// Unix time minus monotonic time.
    ahead_ns: i64,
}

impl WallClock {
    pub(crate) fn new(now: Instant, unix_ns: u64) -> Self {
        Self { ahead_ns: unix_ns.wrapping_sub(now.0).cast_signed() }
    }

    pub(super) fn unix_ns(self, now: Instant) -> i64 {
        self.ahead_ns.saturating_add_unsigned(now.0)
    }
}

impl Group {
    pub(in crate::group) fn record_epoch_at_start(&mut self, shared: &Shared, update: &ConfigUpdate) {
        let newest = update.pending.as_ref().map_or(update.active.epoch, |change| change.config.epoch);
        self.epoch_at_start = self.epoch_at_start.or(shared.wall_clock.map(|_| newest));
    }

    /// Compares the key clock with the monotonic clock, after entries may have been applied.
    #[inline]
    pub(in crate::group) fn sample_key_clock(&mut self, shared: &Shared, now: Instant) {
        let (clock, epoch) = (self.replica.state.key_clock(), self.replica.applied.epoch);
        if !clock.is_set() {
            return;
        }
        self.replica.stopwatch.record(now, clock.key_time(self.replica.time));
        // From then on, a step of all wall clocks cannot pass for downtime, even if the leader fails before it logs the step.
        let lag_ns = shared.wall_clock.and_then(|wall_clock| clock.lag_ns(self.replica.time, wall_clock.unix_ns(now)));
        if let Some(lag_ns) = lag_ns.filter(|lag_ns| lag_ns.unsigned_abs() < nanos(FRESH_MAX)) {
            self.replica.stopwatch.trust(Instant(now.0.saturating_sub(lag_ns.max(0).unsigned_abs())));
        }
        // A learner may be copying a group that has been down for long.
        let is_member = |update: &ConfigUpdate| update.active.epoch == epoch && update.active.counts(shared.me);
        if self.epoch_at_start.is_some_and(|at_start| epoch > at_start) && self.update.get().is_some_and(is_member) {
            self.replica.stopwatch.trust(now);
        }
    }

    /// Returns the downtime as of an applied entry in the log: that before the next VIEW or tick which changes it, or else the
    /// current one.
    ///
    /// Cost: a binary search for each epoch up to that VIEW.
    pub(crate) fn downtime_ns_at(&self, pool: &Pool, index: LogIndex) -> u64 {
        let log = &self.replica.log;
        let next_view = |index: &LogIndex| {
            let (epoch, mut same, mut later) = (log.epoch_at(pool, *index)?, index.0, log.last().0 + 1);
            while later - same > 1 {
                let middle = same.midpoint(later);
                (same, later) =
                    if log.epoch_at(pool, LogIndex(middle)) == Some(epoch) { (middle, later) } else { (same, middle) };
            }
            Some(LogIndex(later)).filter(|view| *view <= log.last())
        };
        let before = |view| Some(KeyClock::decode(Command::decode(log.entry(pool, view)?.body()).ok()?.value)?.0);
        let is_set = self.replica.state.key_clock().is_set();
        let clock = core::iter::successors(is_set.then_some(index), next_view).skip(1).find_map(before);
        let downtime_ns = clock.unwrap_or(self.replica.state.key_clock()).since(KeyClock::default());
        self.replica.outages.downtime_ns_at(index).map_or(downtime_ns, |earlier_ns| earlier_ns.min(downtime_ns))
    }

    /// See [`LogClock::record_overload`](super::outages::LogClock::record_overload).
    #[cold]
    pub(crate) fn record_overload(&mut self, now: Instant, request: &Request<'_>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.clock.record_overload(&mut self.replica.state, now, request);
        }
    }
}
