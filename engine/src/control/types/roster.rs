//! Cluster membership after bootstrap: node addresses, and which nodes are draining, removed or caches.
//!
//! A node is a member from its first registration until an operator removes it. Its id is never reused, so an old
//! process or disk cannot be mistaken for another machine.
//!
//! # Placement
//! Each group should be on as many nodes as the replication factor. Existing replicas stay where they are. A leaving
//! node is replaced by the live, remaining node with the fewest groups, with ties going to the lowest id. If there is
//! none, the group stays under-replicated until a node with room arrives. Refilling it, and moving groups to a new node, is the
//! balancer's job.
//!
//! # Bounds
//! At most [`NODES_MAX`] nodes can register.

use core::ops::RangeInclusive;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::base::ids::{GroupId, NodeId};
use crate::config::GroupConfig;
use crate::control::types::JUMP;
use crate::util::flat::{FlatMap, FlatSet};

pub use crate::base::limits::NODES_MAX;

/// The base addresses of a node's listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ListenerAddresses {
    /// For RESP clients.
    pub resp: SocketAddr,
    /// For native clients.
    pub native: SocketAddr,
    /// For other nodes.
    pub peer: SocketAddr,
}

/// The addresses and membership status of the cluster's nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Roster {
    /// Increases with each change that is sent to the nodes.
    version: u64,
    /// The addresses that nodes have announced.
    #[serde(rename = "doors")]
    listeners: BTreeMap<NodeId, ListenerAddresses>,
    draining: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
    /// Nodes that hold no group and keep copies of keys.
    #[serde(default)]
    caches: FlatSet<NodeId>,
}

/// Why a registration was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RegistrationError {
    /// It was taken out of the cluster.
    #[error(
        "this node was removed from the cluster and its id cannot be reused; start it with another node.id and an \
         empty node.data_dir"
    )]
    Removed,
    /// The node is configured as a cache, but holds or is assigned replicas.
    #[error(
        "node.cache is set but this node holds replicas; give the cache a new node.id, or run `quorate drain` on \
         this node first"
    )]
    Holds,
    /// The cluster has reached its node limit.
    #[error(
        "the cluster is at its limit of {NODES_MAX} nodes; remove one first (`quorate drain`, then `quorate core \
         remove`)"
    )]
    Full,
}

/// Why a node could not be drained or removed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RosterError {
    /// It does not belong to the cluster.
    #[error("ERR node {node} does not belong to the cluster; `quorate status` lists its nodes")]
    NoNode {
        /// The node.
        node: NodeId,
    },
    /// A group would lose its write quorum.
    #[error(
        "NOQUORUM {have}/{need} group {group} would have too few live nodes for a write quorum; add a node first; \
         nothing was changed"
    )]
    TooFew {
        /// A group.
        group: GroupId,
        /// Nodes that would hold it.
        have: usize,
        /// The write quorum.
        need: usize,
    },
    /// The node still holds or is assigned replicas.
    #[error("ERR node {node} holds {held} groups; run `quorate drain {node} --wait` first; nothing was changed")]
    Holds {
        /// The node.
        node: NodeId,
        /// How many groups.
        held: usize,
    },
    /// The node is needed to bootstrap the cluster.
    #[error("ERR the cluster needs node {node} to finish bootstrapping; start it first; nothing was changed")]
    Awaited {
        /// The node.
        node: NodeId,
    },
    /// It belongs to the consistent core.
    #[error(
        "ERR node {node} belongs to the consistent core and cannot be removed; run `quorate core demote {node}` \
         first; nothing was changed"
    )]
    CoreNode {
        /// The node.
        node: NodeId,
    },
    /// No id can be assigned to a new node.
    #[error(
        "ERR the cluster has {NODES_MAX} nodes or has used the highest id; remove a node, or set an unused node.id"
    )]
    Full,
}

impl Roster {
    /// Returns the version, which increases with each change that is sent to the nodes.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the addresses that nodes have announced.
    #[must_use]
    pub fn listeners(&self) -> &BTreeMap<NodeId, ListenerAddresses> {
        &self.listeners
    }

    /// Returns the nodes that are draining or drained.
    #[must_use]
    pub fn draining(&self) -> &BTreeSet<NodeId> {
        &self.draining
    }

    /// Returns the nodes that must hold no replicas: draining nodes and caches.
    pub(in crate::control) fn idle(&self) -> FlatSet<NodeId> {
        self.draining.iter().chain(&self.caches).copied().collect()
    }

    /// Returns the cache nodes, ascending.
    pub fn caches(&self) -> impl Iterator<Item = NodeId> {
        self.caches.iter().copied()
    }

    /// Returns the nodes that were taken out.
    #[must_use]
    pub fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// Notes where a node is reached.
    pub(in crate::control) fn announce(&mut self, node: NodeId, listeners: ListenerAddresses) {
        if self.listeners.insert(node, listeners) != Some(listeners) {
            self.version += 1;
        }
    }

    /// Starts or ends a drain. Returns whether that changed anything.
    pub(in crate::control) fn set_draining(&mut self, node: NodeId, is_draining: bool) -> bool {
        if is_draining { self.draining.insert(node) } else { self.draining.remove(&node) }
    }

    /// Notes whether a node is a cache.
    pub(in crate::control) fn set_cache(&mut self, node: NodeId, is_cache: bool) {
        if is_cache {
            self.caches.insert(node)
        } else {
            self.caches.remove(&node)
        };
    }

    pub(in crate::control) fn is_cache(&self, node: NodeId) -> bool {
        self.caches.contains(&node)
    }

    /// Notes a change that is sent to the nodes with the roster.
    pub(in crate::control) fn advance_version(&mut self) {
        self.version += 1;
    }

    /// Skips the versions that a lost core may have used.
    pub(in crate::control) fn jump(&mut self) {
        self.version = self.version.saturating_add(JUMP);
    }

    /// Takes a node out.
    pub(in crate::control) fn remove(&mut self, node: NodeId) {
        self.listeners.remove(&node);
        self.draining.remove(&node);
        self.caches.remove(&node);
        self.removed.insert(node);
        self.version += 1;
    }
}

/// Assigns nodes to each group by the module's placement rule. `held` lists each group's current nodes in ascending
/// order, and `able` the nodes that are up. A group keeps its number of nodes as far as that is within `replicas`.
///
/// Cost: O(groups × replicas × nodes).
pub(in crate::control) fn place(
    held: &[&[NodeId]],
    leaving: &FlatSet<NodeId>,
    able: &FlatSet<NodeId>,
    replicas: RangeInclusive<usize>,
) -> Vec<Vec<NodeId>> {
    let stays = |nodes: &&[NodeId]| nodes.iter().copied().filter(|node| !leaving.contains(node)).collect();
    let mut placed: Vec<Vec<NodeId>> = held.iter().map(stays).collect();
    let mut load: FlatMap<NodeId, usize> = FlatMap::new();
    placed.iter().flatten().for_each(|node| *load.entry(*node).or_default() += 1);
    for (nodes, before) in placed.iter_mut().zip(held) {
        while nodes.len() < before.len().clamp(*replicas.start(), *replicas.end()) {
            let others = able.iter().filter(|node| !leaving.contains(node) && !nodes.contains(node));
            let least = others.min_by_key(|node| (load.get(*node).copied().unwrap_or_default(), **node));
            let Some(node) = least.copied() else { break };
            *load.entry(node).or_default() += 1;
            nodes.push(node);
        }
        nodes.sort();
    }
    placed
}

/// Takes nodes off each group's list until `replicas` are left: first those that are down, then those that are still
/// copying it, then those that hold the most groups. A leader that is up stays, so no takeover is needed.
pub(in crate::control) fn shrink(
    groups: Vec<(&GroupConfig, &mut Vec<NodeId>)>,
    able: &FlatSet<NodeId>,
    replicas: usize,
) {
    let mut load: FlatMap<NodeId, usize> = FlatMap::new();
    groups.iter().flat_map(|(_, nodes)| nodes.iter()).for_each(|node| *load.entry(*node).or_default() += 1);
    for (active, nodes) in groups {
        nodes.sort_by_key(|node| (!able.contains(node), !active.has_node(*node), *node != active.leader, load[node]));
        for node in nodes.drain(replicas.min(nodes.len())..) {
            load.entry(node).and_modify(|held| *held -= 1);
        }
        nodes.sort();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(numbers: &[u16]) -> Vec<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn set(numbers: &[u16]) -> FlatSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn the_node_with_the_fewest_groups_replaces_one_that_leaves() {
        let held = [ids(&[1, 2, 3]), ids(&[1, 2, 3]), ids(&[1, 3, 4])];
        let held: Vec<&[NodeId]> = held.iter().map(Vec::as_slice).collect();
        let placed = place(&held, &set(&[3]), &set(&[1, 2, 3, 4, 5]), 0..=3);
        assert_eq!(placed, [ids(&[1, 2, 5]), ids(&[1, 2, 4]), ids(&[1, 4, 5])]);
    }

    #[test]
    fn a_group_that_no_node_can_join_has_fewer_replicas_until_it_is_filled() {
        let held = [ids(&[1, 2, 3])];
        let held: Vec<&[NodeId]> = held.iter().map(Vec::as_slice).collect();
        let placed = place(&held, &set(&[3]), &set(&[1, 2, 3]), 0..=3);
        assert_eq!(placed, [ids(&[1, 2])]);
        let held: Vec<&[NodeId]> = placed.iter().map(Vec::as_slice).collect();
        assert_eq!(place(&held, &set(&[3]), &set(&[1, 2, 3, 4]), 0..=3), [ids(&[1, 2])]);
        assert_eq!(place(&held, &set(&[3]), &set(&[1, 2, 3, 4]), 3..=3), [ids(&[1, 2, 4])]);
    }

    proptest! {
        #[test]
        fn no_replica_moves_without_need_and_what_comes_is_spread_evenly(
            groups in 1_u16..40, nodes in 3_u16..8, leaving in 1_u16..8, spare in 1_u16..4,
        ) {
            let held: Vec<Vec<NodeId>> = (0..groups)
                .map(|group| {
                    let mut nodes: Vec<NodeId> = (0..3).map(|place| NodeId(1 + (group + place) % nodes)).collect();
                    nodes.sort_unstable();
                    nodes
                })
                .collect();
            let held: Vec<&[NodeId]> = held.iter().map(Vec::as_slice).collect();
            let leaving = set(&[leaving]);
            let able: FlatSet<NodeId> = (1..=nodes + spare).map(NodeId).collect();
            let placed = place(&held, &leaving, &able, 0..=3);
            for (before, after) in held.iter().zip(&placed) {
                let staying = before.iter().filter(|node| !leaving.contains(node));
                prop_assert!(staying.clone().all(|node| after.contains(node)));
                prop_assert!(after.len() == 3 && after.is_sorted_by(|one, two| one < two));
                prop_assert!(!after.iter().any(|node| leaving.contains(node)));
            }
            // New nodes began with nothing, so none of them has got more than one group more than another one.
            let count = |node: u16| placed.iter().filter(|nodes| nodes.contains(&NodeId(node))).count();
            let counts: Vec<usize> =
                (nodes + 1..=nodes + spare).filter(|node| !leaving.contains(&NodeId(*node))).map(count).collect();
            if let (Some(least), Some(most)) = (counts.iter().min(), counts.iter().max()) {
                prop_assert!(most - least <= 1, "{counts:?}");
            }
        }
    }
}
