//! The copies that a decision would start. The state knows no sizes, so the core's leader checks their room before it proposes one.

use super::{Command, Group, State};
use crate::base::ids::{GroupId, NodeId};
use crate::control::types::operation::Decision;

impl State {
    /// Returns each group that a decision would have a node copy; none if it would be refused.
    ///
    /// Cost: a clone of the state.
    pub(in crate::control) fn copies_for(&self, decision: &Decision) -> Vec<(GroupId, NodeId)> {
        let Some(caller) = self.incarnations().next() else { return Vec::new() };
        let mut after = self.clone();
        after.apply(&Command::Operate { caller, number: u64::MAX, decision: decision.clone() });
        self.copies_until(&after)
    }

    /// Returns the replicas that are assigned in `after` and do not exist yet. A lost group has nothing to copy.
    pub(super) fn copies_until(&self, after: &Self) -> Vec<(GroupId, NodeId)> {
        let mut copies = Vec::new();
        for group @ Group { record, nodes, .. } in self.groups.iter().filter(|group| self.is_led(group.id())) {
            let is_member = |node: NodeId| self.current(node).is_some_and(|replica| record.active().counts(replica));
            let new = after.nodes_of(group.id()).iter().filter(|node| !nodes.contains(node) && !is_member(**node));
            copies.extend(new.map(|node| (group.id(), *node)));
        }
        copies
    }
}
