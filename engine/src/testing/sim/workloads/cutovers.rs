//! The workload of [`CUTOVER_SEEDS`]: that of [moves](super::moves), while an operator also splits and merges groups.

use core::ops::Range;

use fastrand::Rng;

use crate::base::ids::Slot;
use crate::control::balance::{Order, Reshape, describe};
use crate::testing::sim::Sim;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;

/// The seeds in which groups are split and merged, if there is a consistent core.
pub const CUTOVER_SEEDS: Range<u64> = 8_000_000..9_000_000;

pub(in crate::testing::sim) const HELD: &str = "a request was held for a cutover";
pub(in crate::testing::sim) const SOMETIMES: [&str; 5] = [
    "a group was split",
    "two groups were merged",
    "a cutover was cancelled",
    "a cutover ended without any fault",
    HELD,
];

impl Plan {
    /// Has the operator of a plan with moves also split and merge groups.
    pub(in crate::testing::sim) fn add_cutovers(&mut self, rng: &mut Rng) {
        (self.partitions, self.faults.changes) = (rng.u32(1..=2), Some(rng.u64(10..100) * MS));
        // Each group takes a segment of the log.
        self.config.log_bytes *= 4;
    }
}

impl Sim {
    /// An operator orders a split or a merge, which may be invalid.
    pub(in crate::testing::sim) fn order_cutover(&mut self) {
        let group = self.any_group();
        let Some(slots) = self.core.as_ref().and_then(|core| core.active(group)).map(|active| active.slots) else {
            return;
        };
        let reshape = if self.rng.bool() {
            let mut at: Vec<Slot> =
                (0..self.rng.u8(1..=2)).map(|_| Slot(self.rng.u16(slots.first.0..=slots.last.0))).collect();
            at.sort();
            Reshape::Split { group, at, leaders: Vec::new() }
        } else {
            let mut records = self.core.iter().flat_map(|core| core.state.groups());
            let next = records.find(|record| record.active().slots.first.0 == slots.last.0 + 1);
            let other = next.map_or(group, |record| record.active().group);
            if self.rng.bool() {
                Reshape::Merge { first: group, second: other }
            } else {
                Reshape::Merge { first: other, second: group }
            }
        };
        self.order(&Order::Reshape(reshape));
    }

    /// Notes the cutovers among the core's events from `next` on.
    pub(in crate::testing::sim) fn note_cutovers(&mut self, next: u64) {
        let events = self.core.iter().flat_map(|core| core.state.journal().from(next));
        for event in events.filter_map(|recorded| describe(&recorded.event)).collect::<Vec<_>>() {
            match (event["event"].as_str(), event["sources"].as_array().map(Vec::len)) {
                (Some("cutover"), _) if self.plan.has(Feature::NoFaults) => self.note(SOMETIMES[3]),
                (Some("cutover"), Some(1)) => self.note(SOMETIMES[0]),
                (Some("cutover"), _) => self.note(SOMETIMES[1]),
                (Some("cutover_cancelled"), _) => self.note(SOMETIMES[2]),
                _ => {}
            }
        }
    }
}
