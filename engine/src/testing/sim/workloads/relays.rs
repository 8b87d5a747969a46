//! The workload of [`RELAY_SEEDS`]: every node follows the changes of all groups, while those move, split and fail over.
//!
//! Between two resets of a group, all nodes must report the same changes in the same order.

use core::ops::Range;
use std::collections::BTreeMap;

use fastrand::Rng;

use crate::base::ids::{GroupId, LogIndex};
use crate::shard::Changed;
use crate::testing::sim::Sim;
use crate::testing::sim::plan::Plan;

/// The seeds in which nodes get the changes of other groups from their leaders, if there is a consistent core.
pub const RELAY_SEEDS: Range<u64> = 11_000_000..12_000_000;

/// The changes that a node has reported: for each group, those between its resets.
#[derive(Default)]
pub(in crate::testing::sim) struct Reported(BTreeMap<GroupId, Vec<Vec<Change>>>);

type Change = (LogIndex, Option<Vec<u8>>);

impl Plan {
    pub(in crate::testing::sim) fn add_relays(&mut self, seed: u64, rng: &mut Rng) {
        self.add_moves(rng);
        // An accepted loss uses log indexes again.
        (self.relays, self.faults.losses) = (true, None);
        if seed % 2 == 1 {
            (self.partitions, self.faults.changes) = (rng.u32(1..=2), Some(rng.u64(10..100) * 1_000_000));
            self.moves.iter_mut().for_each(|moves| moves.has_cutovers = true);
            self.config.log_bytes *= 4;
        }
    }
}

impl Reported {
    pub(in crate::testing::sim) fn record(&mut self, changed: &Changed<'_>) {
        let (id, runs) = (changed.at.1, self.0.entry(changed.at.0).or_default());
        if id.index == LogIndex(u64::MAX) || runs.is_empty() {
            runs.push(Vec::new());
        }
        if id.index < LogIndex(u64::MAX) && !changed.is_wakeup() {
            runs.last_mut().expect("one was pushed").push((id.index, changed.key.map(<[u8]>::to_vec)));
        }
    }
}

impl Sim {
    pub(in crate::testing::sim) fn check_relays(&self) {
        let all = || {
            self.nodes
                .iter()
                .filter(|_| self.plan.relays)
                .flat_map(|(node, it)| it.reported().0.iter().map(move |it| (node, it)))
        };
        for (node, (group, runs)) in all() {
            let others = all().filter(|(_, (other, _))| *other == group).flat_map(|(_, (_, runs))| runs);
            for (run, other) in others.flat_map(|other| runs.iter().map(move |run| (run, other))) {
                let (Some(own), Some(theirs)) = (run.first().zip(run.last()), other.first().zip(other.last())) else {
                    continue;
                };
                let shared = own.0.0.max(theirs.0.0)..=own.1.0.min(theirs.1.0);
                let within = |run: &[Change]| {
                    run.iter().filter(|(index, _)| shared.contains(index)).cloned().collect::<Vec<_>>()
                };
                assert!(run.is_sorted_by_key(|(index, _)| *index), "node {node} reports group {group} out of order");
                assert_eq!(within(run), within(other), "node {node} reports other changes of group {group}");
            }
        }
    }
}
