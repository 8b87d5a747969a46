//! Ranks the nodes that could take over a replica from a node that is dead or draining, or add one that is missing.

use super::layout::{Holder, crowding};
use super::{Transfer, group_ids};
use crate::base::ids::{GroupId, NodeId};
use crate::control::state::State;
use crate::util::flat::FlatMap;

pub(super) struct Targets<'a> {
    state: &'a State,
    holders: &'a [Holder],
    /// How many groups each node is assigned.
    counts: FlatMap<NodeId, usize>,
}

impl<'a> Targets<'a> {
    pub(super) fn new(state: &'a State, holders: &'a [Holder]) -> Self {
        let mut counts: FlatMap<NodeId, usize> = FlatMap::new();
        group_ids(state)
            .flat_map(|group| state.nodes_of(group))
            .for_each(|node| *counts.entry(*node).or_default() += 1);
        Self { state, holders, counts }
    }

    pub(super) fn count(&self, node: NodeId) -> usize {
        self.counts.get(&node).copied().unwrap_or_default()
    }

    /// Returns the live nodes that lack a group: first those that spread it best, in place of `from` if there is one, then those with the
    /// fewest groups.
    pub(super) fn ranked(&self, group: GroupId, from: Option<NodeId>) -> Vec<NodeId> {
        let nodes = self.state.nodes_of(group);
        let spare = self.holders.iter().filter(|holder| holder.takes_replicas && !nodes.contains(&holder.id));
        let mut spare: Vec<NodeId> = spare.map(|holder| holder.id).collect();
        let moved = |to: NodeId| Transfer { from: from.unwrap_or(to), to };
        spare.sort_by_cached_key(|&to| (crowding_after(self.holders, nodes, moved(to)), self.count(to)));
        spare
    }

    /// Whether a move leaves a group spread over zones and hosts at least as well.
    pub(super) fn keeps_spread(&self, group: GroupId, moved: Transfer) -> bool {
        let (nodes, unmoved) = (self.state.nodes_of(group), Transfer { to: moved.from, ..moved });
        crowding_after(self.holders, nodes, moved) <= crowding_after(self.holders, nodes, unmoved)
    }

    /// Counts a group that a node is about to be assigned.
    pub(super) fn record(&mut self, node: NodeId) {
        *self.counts.entry(node).or_default() += 1;
    }
}

/// Returns how many pairs of `nodes` share a zone after a move, and how many a host.
pub(super) fn crowding_after(holders: &[Holder], nodes: &[NodeId], Transfer { from, to }: Transfer) -> [usize; 2] {
    let holds = |holder: &&Holder| holder.id == to || (holder.id != from && nodes.contains(&holder.id));
    crowding(&holders.iter().filter(holds).collect::<Vec<_>>())
}
