//! Records which workloads have met: one group has served both within [`WINDOW_NS`].

use std::sync::LazyLock;

use itertools::Itertools as _;

use super::plan::MS;
use super::swarm::Feature;
use crate::base::ids::GroupId;
use crate::util::flat::{FlatMap, FlatSet};

const WINDOW_NS: u64 = 10 * MS;

/// The workloads that must meet.
const WORKLOADS: [Feature; 14] = [
    Feature::Strings,
    Feature::LocalReads,
    Feature::Quorums,
    Feature::Leases,
    Feature::Transactions,
    Feature::Events,
    Feature::Machines,
    Feature::Versions,
    Feature::Pipelines,
    Feature::Collections,
    Feature::Database,
    Feature::Changes,
    Feature::Feed,
    Feature::Relays,
];

/// The coverage point of each pair, the lesser workload first.
static POINTS: LazyLock<FlatMap<(Feature, Feature), String>> = LazyLock::new(|| {
    let point = |one: Feature, two: Feature| format!("{} met {} in one group", one.name(), two.name());
    WORKLOADS
        .into_iter()
        .array_combinations()
        .map(|[one, two]| ((one.min(two), one.max(two)), point(one, two)))
        .collect()
});

/// Iterates over the coverage points of all pairs.
pub(super) fn all_points() -> impl Iterator<Item = &'static str> {
    POINTS.values().map(String::as_str)
}

#[derive(Debug, Default)]
pub(super) struct Meetings {
    /// When each group has last served each workload.
    served: FlatMap<GroupId, FlatMap<Feature, u64>>,
    met: FlatSet<(Feature, Feature)>,
}

impl Meetings {
    /// Records that a group has served a workload, at a true time.
    pub(super) fn record(&mut self, now: u64, group: GroupId, workload: Feature) {
        let served = self.served.entry(group).or_default();
        served.insert(workload, now);
        let others = served.iter().filter(|(other, at)| **other != workload && now - **at <= WINDOW_NS);
        self.met.extend(others.map(|(other, _)| (workload.min(*other), workload.max(*other))));
    }

    pub(super) fn points(&self) -> impl Iterator<Item = &'static str> {
        self.met.iter().map(|pair| POINTS[pair].as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_meet_only_in_one_group_and_at_one_time() {
        let mut meetings = Meetings::default();
        meetings.record(0, GroupId(0), Feature::Collections);
        meetings.record(0, GroupId(1), Feature::Leases);
        meetings.record(WINDOW_NS, GroupId(0), Feature::Versions);
        meetings.record(WINDOW_NS + 1, GroupId(1), Feature::Feed);
        assert_eq!(meetings.points().collect::<Vec<_>>(), ["version vectors met collections in one group"]);
        assert_eq!(all_points().count(), 14 * 13 / 2);
    }
}
