//! The durability mode of each node, and the one that holds for the cluster.

use std::collections::BTreeMap;

use quorate_engine::flat::FlatMap;
use quorate_server::report::{Answer, GroupEntry, Report};

/// The `node.durability` of each node that answered.
#[derive(Debug, Default)]
pub(super) struct Modes(FlatMap<u16, String>);

impl Modes {
    pub(super) fn of(asked: &Report, others: &BTreeMap<u16, Answer>) -> Self {
        Self(others.values().flatten().chain([asked]).map(|report| (report.node, report.durability.clone())).collect())
    }

    pub(super) fn get(&self, node: u16) -> Option<&str> {
        self.0.get(&node).map(String::as_str)
    }

    /// Returns the weakest mode among the nodes that hold a replica, so cache nodes and drained nodes do not count.
    pub(super) fn weakest(&self, groups: &[GroupEntry]) -> Option<&str> {
        let holders = groups.iter().flat_map(|group| group.members.iter().chain(&group.learners));
        let strength = |mode: &&str| ["memory", "async", "sync"].iter().position(|known| known == mode);
        holders.filter_map(|node| self.get(*node)).min_by_key(strength)
    }
}
