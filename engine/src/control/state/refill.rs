//! Groups that a drain has left with fewer than N nodes. The balancer chooses their new nodes, because it knows which have room.

use super::State;
#[cfg(feature = "testing")]
use super::{Applied, Command};
use crate::base::ids::{GroupId, NodeId};

impl State {
    /// Iterates over the groups that are assigned fewer than N nodes.
    pub(in crate::control) fn under_replicated(&self) -> impl Iterator<Item = GroupId> {
        let replicas = self.quorum_config().replicas();
        self.groups.iter().filter(move |group| group.nodes.len() < replicas).map(super::Group::id)
    }

    /// Adds each node to its group, if the group still lacks one and the node can still take it.
    pub(super) fn refill(&mut self, copies: &[(GroupId, NodeId)]) {
        let replicas = self.quorum_config().replicas();
        for &(group, node) in copies {
            if self.check_target(node).is_ok()
                && let Some(group) = self.placement_mut(group)
                && group.nodes.len() < replicas
                && !group.nodes.contains(&node)
            {
                let mut nodes = group.nodes.clone();
                nodes.push(node);
                nodes.sort();
                group.replace_nodes(nodes);
            }
        }
    }

    /// Returns the commands that refill all groups as if every node had room, for tests that run no balancer.
    #[cfg(feature = "testing")]
    pub(crate) fn refills(&self) -> Vec<Command> {
        let replicas = self.quorum_config().replicas();
        let placed = self.groups.iter().zip(self.placed_without(&self.roster.idle(), replicas..=replicas));
        let refilled = placed.filter(|(group, nodes)| nodes.len() > group.nodes.len());
        refilled.map(|(group, nodes)| Command::Place { group: group.id(), nodes }).collect()
    }

    /// Applies a command, and then the [refills](Self::refills) if it has registered a node, or begun or ended a drain.
    #[cfg(feature = "testing")]
    pub(crate) fn apply_and_refill(&mut self, command: &Command) -> Applied {
        let draining = self.roster.draining().clone();
        let mut applied = self.apply(command);
        if applied.registered.is_some() || *self.roster.draining() != draining {
            for refill in self.refills() {
                applied.changed.extend(self.apply(&refill).changed);
            }
            applied.changed.sort_unstable();
            applied.changed.dedup();
        }
        applied
    }
}
