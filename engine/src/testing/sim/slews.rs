//! The swarm's `slewed clocks`: during a [lease race](super::races), time daemons change the rates of the clocks for a moment.
//!
//! The holder of a lease gets a clock that is up to a tenth slow, and the other nodes clocks that are as fast. The holder is a reader
//! whose link lags, or a leader that is cut off and deposed. The margin of a lease covers that, so reads and the clients that hold leases
//! are still judged.
//!
//! # Time and units
//! True time in nanoseconds, and rates in parts per million.

use super::plan::Plan;
use super::swarm::Feature;
use super::{Event, Sim};
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::nanos;

pub(super) const SOMETIMES: [&str; 2] = [LEADER_SLOWED, READ];
const LEADER_SLOWED: &str = "a leader with a slewed clock was cut off";
pub(super) const READ: &str = "a read was answered while clocks were slewed";

/// The most that Linux allows.
const SLEW_PERCENT: u8 = 10;
const SLEW_PPM: i64 = SLEW_PERCENT as i64 * 10_000;

impl Plan {
    /// Returns how far a slew may change the rate of a clock.
    pub(super) fn slew_percent(&self) -> u64 {
        if self.has(Feature::SlewedClocks) { SLEW_PERCENT.into() } else { 0 }
    }

    /// Returns a bound on how far the rate of a clock is from the true one, unless clocks are wild.
    pub(super) fn drift_percent(&self) -> u64 {
        2 + self.slew_percent()
    }
}

impl Sim {
    /// In place of some lags, cuts off a leader whose clock is slow, and deposes it. Returns whether it did.
    pub(super) fn try_slew_leader(&mut self, group: GroupId) -> bool {
        if !self.plan.has(Feature::SlewedClocks) || self.rng.u8(..3) > 0 {
            return false;
        }
        let (leader, lease) = (self.leader_of(group), nanos(self.plan.config.read_lease));
        self.lagging_until = self.now + 5 * lease;
        self.slew_against(leader);
        self.stall_until(leader, self.now + 2 * lease);
        self.depose(group);
        self.note(LEADER_SLOWED);
        true
    }

    /// Slows the clock of a holder down, and speeds the others up, for one to three read leases.
    pub(super) fn slew_against(&mut self, holder: NodeId) {
        if !self.plan.has(Feature::SlewedClocks) || !self.slews.is_empty() {
            return;
        }
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let slew = self.rng.i64(0..4 * SLEW_PPM).min(SLEW_PPM);
            let slew = if id == holder { -slew } else { slew };
            if self.try_change_rate(id, slew) {
                self.slews.push((id, slew));
            }
        }
        let lease = nanos(self.plan.config.read_lease);
        let at = self.now + self.rng.u64(lease..3 * lease);
        self.schedule(at, Event::SlewsEnd);
    }

    pub(super) fn end_slews(&mut self) {
        for (id, slew) in core::mem::take(&mut self.slews) {
            if !self.try_change_rate(id, -slew) {
                self.slews.push((id, slew));
            }
        }
    }

    /// Adds to the rate of a node's clock without a jump. That fails if the clock would have had to start below zero.
    fn try_change_rate(&mut self, id: NodeId, change: i64) -> bool {
        let index = usize::from(id.0) - 1;
        let rate = self.plan.clocks[index].0 + change;
        let elapsed = super::scale(self.now, 1_000_000 + rate, 1_000_000);
        let Some(start) = self.clock(id).0.checked_sub(elapsed) else { return false };
        self.plan.clocks[index] = (rate, start);
        // Its timer was set by the old rate.
        self.want_turn(id, self.now);
        true
    }
}
