//! The workload of [`RELAY_SEEDS`]: every node follows the changes of all groups, while those move, split and fail over.
//!
//! Between two resets of a group, all nodes must report the same changes in the same order.

use core::ops::Range;

use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::shard::Changed;
use crate::testing::sim::Sim;
use crate::testing::sim::node::Sent;
use crate::testing::sim::swarm::Feature;
use crate::util::flat::FlatMap;

/// The seeds in which nodes get the changes of other groups from their leaders, if there is a consistent core.
pub const RELAY_SEEDS: Range<u64> = 11_000_000..12_000_000;

pub(in crate::testing::sim) const SOMETIMES: [&str; 1] = ["a change was relayed"];

/// The changes that a node has reported: for each group, those between its resets.
#[derive(Default)]
pub(in crate::testing::sim) struct Reported(FlatMap<GroupId, Vec<Vec<Change>>>);

type Change = (LogIndex, Option<Vec<u8>>);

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
    /// Records the entries that a node has applied while it copied a group. It reports their writes even if they changed nothing.
    pub(in crate::testing::sim) fn observe_relays(&mut self, id: NodeId) {
        let Some(engine) = self.nodes[&id].engine().filter(|_| self.plan.has(Feature::Relays)) else { return };
        for status in engine.status() {
            let group = engine.groups().iter().find(|group| group.id() == status.group);
            let known_from = group.map(|group| group.changes_known_from()).filter(|from| status.first < *from);
            self.copied.extend(known_from.map(|from| (status.group, status.first, from)));
        }
    }

    /// Notes a change that a node has reported for a group of which it holds no entry.
    pub(in crate::testing::sim) fn note_relayed(&mut self, id: NodeId, sent: &[Sent]) {
        let Some(engine) = self.nodes[&id].engine().filter(|_| self.plan.has(Feature::Relays)) else { return };
        let is_remote = |group: GroupId| {
            engine.applied(group).is_none_or(|last| last.index == LogIndex(0)) && engine.successors_of(group).is_none()
        };
        if sent.iter().any(|sent| matches!(sent, Sent::Changed(group) if is_remote(*group))) {
            self.note("a change was relayed");
        }
    }

    pub(in crate::testing::sim) fn check_relays(&self) {
        let all = || {
            self.nodes
                .iter()
                .filter(|_| self.plan.has(Feature::Relays))
                .flat_map(|(node, it)| it.reported().0.iter().map(move |it| (node, it)))
        };
        for (node, (group, runs)) in all() {
            for indexes in runs.iter().map(|run| run.iter().map(|(index, _)| index.0).collect::<Vec<_>>()) {
                assert!(indexes.is_sorted(), "node {node} reports group {group} out of order: {indexes:?}");
            }
        }
        // An accepted loss reuses log indexes.
        let has_lost = |group| self.core.as_ref().is_some_and(|core| core.has_lost(group));
        for (node, (group, runs)) in all().filter(|(_, (group, _))| !has_lost(**group)) {
            let others = all().filter(|(_, (other, _))| *other == group).flat_map(|(_, (_, runs))| runs);
            for (run, other) in others.flat_map(|other| runs.iter().map(move |run| (run, other))) {
                let (Some(own), Some(theirs)) = (run.first().zip(run.last()), other.first().zip(other.last())) else {
                    continue;
                };
                // A process does not know which entries of its log have changed nothing, and reports those too.
                let known_from = self.resumed_through.get(group).map_or(LogIndex(0), |through| through.next());
                let shared = own.0.0.max(theirs.0.0).max(known_from)..=own.1.0.min(theirs.1.0);
                let is_copied = |index: &LogIndex| {
                    self.copied.iter().any(|(of, start, end)| of == group && start <= index && index < end)
                };
                let within = |run: &[Change]| {
                    run.iter()
                        .filter(|(index, _)| shared.contains(index) && !is_copied(index))
                        .cloned()
                        .collect::<Vec<_>>()
                };
                assert_eq!(within(run), within(other), "node {node} reports other changes of group {group}");
            }
        }
    }
}
