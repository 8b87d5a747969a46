//! The partitions that a cluster client with an old topology may still expect at this CPU.
//!
//! Nodes forward requests instead of redirecting them, so such a client never notices a new master, and would not enumerate its keys.
//! It can miss a partition only if its leader was no master at some time when this CPU led it.

use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{GroupId, NodeId};

#[derive(Debug, Default)]
pub(crate) struct Handovers {
    /// For each partition that was ever led here, the nodes that were masters throughout.
    masters: FlatMap<GroupId, FlatSet<NodeId>>,
    handed_over: FlatSet<GroupId>,
    /// Grows whenever a partition is added to `handed_over`.
    count: u64,
}

impl Handovers {
    /// Takes the leader of each partition of this CPU.
    pub(crate) fn record(&mut self, own: NodeId, leaders: &[(GroupId, NodeId)]) {
        let masters: FlatSet<NodeId> = leaders.iter().map(|(_, leader)| *leader).collect();
        for &(group, leader) in leaders {
            if leader == own {
                self.masters.entry(group).or_insert_with(|| masters.clone()).retain(|node| masters.contains(node));
            }
            if self.masters.get(&group).is_none_or(|masters| masters.contains(&leader)) {
                self.handed_over.remove(&group);
            } else if self.handed_over.insert(group) {
                self.count += 1;
            }
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.handed_over.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_move_to_a_new_master_counts() {
        let mut handovers = Handovers::default();
        let mut after = |leaders: [u16; 4]| {
            handovers.record(NodeId(1), &(0..).map(GroupId).zip(leaders.map(NodeId)).collect::<Vec<_>>());
            handovers.groups().map(|group| group.0).collect::<Vec<_>>()
        };
        assert!(after([1, 1, 2, 3]).is_empty() && after([1, 2, 2, 3]).is_empty());
        assert!(after([1, 2, 2, 1]).is_empty(), "node 3 has failed");
        assert_eq!(after([1, 2, 2, 3]), [3]);
        assert!(after([1, 2, 3, 1]).is_empty());
    }
}
