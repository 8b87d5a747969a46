//! Lengthens the core's timeouts while many groups change at once.
//!
//! Such a recovery delays heartbeats, election replies and takeovers on every node. If the core took those delays for failures, it
//! would start the next recovery. Every core node derives the back-off from the entries that it applies, so it survives elections.
//! A back-off that is soon needed again lasts longer, so an overloaded cluster does not relapse each time one ends.
//!
//! A new core configuration delays heartbeats too, because each voter syncs it to its store before it sends the next one. That
//! lengthens the timeouts of the failure detector and the planner, but not those of the election that follows.
//!
//! # Time and units
//! The core node's monotonic clock.

use core::time::Duration;

use crate::base::planted;
use crate::base::time::Instant;
use crate::control::state::State;
use crate::control::types::record::Record;

/// Up to this many groups may change at once without a back-off: all those of a default cluster.
const ORDINARY_GROUPS_MAX: usize = 64;
/// How much longer timeouts are during a back-off.
const FACTOR: u32 = 4;
/// How long a back-off outlasts its cause, in suspicion times: long enough for a lengthened timeout to expire twice.
const HOLD: u32 = 2 * FACTOR;
/// The longest hold. A back-off that begins within this time of the last one is a relapse, and is held `FACTOR` times as long.
const HOLD_MAX: u32 = HOLD * FACTOR * FACTOR;

/// One core node's back-off.
#[derive(Debug)]
pub(super) struct Backoff {
    suspicion: Duration,
    /// In suspicion times.
    hold: u32,
    until: Option<Instant>,
    /// Until when voters may be writing a new core configuration.
    new_config_until: Instant,
    /// The last consensus round that was recorded.
    round: u32,
}

impl Backoff {
    pub(super) fn new(suspicion: Duration) -> Self {
        Self { suspicion, hold: HOLD, until: None, new_config_until: Instant(0), round: 0 }
    }

    pub(super) fn set_suspicion(&mut self, suspicion: Duration) {
        self.suspicion = suspicion;
    }

    /// Records that an entry or a snapshot has changed `changed_count` groups and led to `state`.
    pub(super) fn record_changes(&mut self, now: Instant, state: &State, changed_count: usize) {
        let is_changing = |record: &&Record| {
            record.pending().is_some() || record.learners().iter().any(|learner| !state.down().contains(learner))
        };
        if changed_count > 0 && changed_count.max(state.groups().filter(is_changing).count()) > ORDINARY_GROUPS_MAX {
            self.extend(now);
        }
    }

    /// Records the consensus round. An election stalls the recovery, so it extends a back-off.
    pub(super) fn record_round(&mut self, now: Instant, round: u32) {
        if core::mem::replace(&mut self.round, round) != round && self.is_active(now) {
            self.extend(now);
        }
    }

    pub(super) fn record_new_config(&mut self, now: Instant) {
        self.new_config_until = now.saturating_add(self.suspicion.saturating_mul(HOLD));
    }

    /// As [`Self::factor`], for the failure detector.
    pub(super) fn detector_factor(&self, now: Instant) -> u32 {
        if now < self.new_config_until { FACTOR } else { self.factor(now) }
    }

    /// Returns the factor by which timeouts are lengthened.
    pub(super) fn factor(&self, now: Instant) -> u32 {
        if self.is_active(now) && !planted::is(planted::UNDAMPED_RECOVERY) { FACTOR } else { 1 }
    }

    fn is_active(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    fn extend(&mut self, now: Instant) {
        if let Some(ended) = self.until.filter(|until| *until <= now) {
            let is_relapse = now.since(ended) < self.suspicion.saturating_mul(HOLD_MAX);
            self.hold = if is_relapse { HOLD_MAX.min(self.hold * FACTOR) } else { HOLD };
        }
        self.until = Some(now.saturating_add(self.suspicion.saturating_mul(self.hold)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::base::slots::SlotMap;
    use crate::control::state::Birth;

    #[test]
    fn only_a_mass_change_begins_a_backoff_and_a_relapse_or_an_election_lengthens_it() {
        let state =
            State::new(Birth { slots: SlotMap::new(1).unwrap(), nodes: vec![NodeId(1)], replicas: 1, write_quorum: 1 });
        let mut backoff = Backoff::new(Duration::from_nanos(1));
        backoff.record_changes(Instant(0), &state, 64);
        backoff.record_round(Instant(0), 1);
        assert_eq!(backoff.factor(Instant(0)), 1);
        for (begin, end) in [(0, 8), (4, 12), (20, 52), (60, 188), (200, 328), (500, 508)] {
            backoff.record_changes(Instant(begin), &state, 65);
            assert_eq!([end - 1, end].map(|at| backoff.factor(Instant(at))), [FACTOR, 1]);
        }
        backoff.record_round(Instant(505), 2);
        assert_eq!([512, 513].map(|at| backoff.factor(Instant(at))), [FACTOR, 1]);
    }
}
