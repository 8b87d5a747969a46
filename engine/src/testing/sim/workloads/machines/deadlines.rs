//! Models the wall time and the absolute timers of a [book](super::book).
//!
//! An input must see a wall time that counts all downtime and is not ahead of true time, and find exactly the timers up to that time fired.
//!
//! # Time and units
//! Nanoseconds. Deadlines are wall times, and the others true times.

use super::book::{Order, Totals};
use crate::testing::sim::node::WALL_START_NS;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::wall_clocks::TIME_ERROR_MAX_NS;
use crate::util::flat::FlatMap;

pub(super) const FIRED: &str = "a machine's absolute timer fired";

/// A leader corrects the logged clock once it is 10 ms off.
const LAG_MAX_NS: u64 = 11 * MS;

#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// By id, as of the last input.
    timers: FlatMap<u64, u64>,
    fired: u64,
    /// When the last input was answered.
    answered_at: u64,
    has_wild_clocks: bool,
    lag_max_ns: u64,
    drift_percent: u64,
}

impl Deadlines {
    pub(super) fn new(plan: &Plan) -> Self {
        let lag_max_ns = if plan.has(Feature::WrongWallClocks) { TIME_ERROR_MAX_NS } else { LAG_MAX_NS };
        // Clocks drift by less than 1%.
        let drift_percent = 1 + plan.slew_percent();
        Self { has_wild_clocks: plan.has(Feature::WildClocks), lag_max_ns, drift_percent, ..Self::default() }
    }

    /// Checks the reply to an input, and returns the coverage point that it reaches.
    pub(super) fn check_input(&mut self, now: u64, order: &Order, new: &Totals) -> Option<&'static str> {
        let wall_min = WALL_START_NS + self.answered_at / 100 * (100 - self.drift_percent) - self.lag_max_ns;
        let wall_max = WALL_START_NS + now / 100 * (100 + self.drift_percent) + TIME_ERROR_MAX_NS;
        assert!(self.has_wild_clocks || new.wall_ns >= wall_min, "the wall time lags: {new:?}, {self:?}");
        assert!(self.has_wild_clocks || new.wall_ns <= wall_max, "the wall time is ahead: {new:?}, {self:?}");
        let due = self.timers.extract_if(|_, deadline| *deadline <= new.wall_ns).count() as u64;
        assert_eq!(new.fired, self.fired + due, "a timer fired early, late or twice: {new:?}, {self:?}");
        if let Some((id, after_ns)) = order.timer {
            self.timers.insert(id, new.wall_ns + after_ns);
        }
        (self.fired, self.answered_at) = (new.fired, now);
        (due > 0).then_some(FIRED)
    }

    pub(super) fn check_query(&self, new: &Totals) {
        let due = self.timers.values().filter(|deadline| **deadline <= new.wall_ns).count() as u64;
        assert_eq!(new.fired, self.fired + due, "a timer fired early, late or twice: {new:?}, {self:?}");
    }
}
