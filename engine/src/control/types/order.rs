//! Placement orders from the balancer or an operator, and the events that record them.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::base::ids::{GroupId, NodeId, Slot};
use crate::base::slots::SlotRange;
use crate::protocol::partition::{GROUPS_MAX, PartitionMap};

/// The ends of a link, the lower node first.
pub(in crate::control) type Ends = (NodeId, NodeId);

/// From one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Transfer {
    /// The node that gives.
    pub from: NodeId,
    /// The node that takes.
    pub to: NodeId,
}

impl Transfer {
    /// Replaces the node that gives by the one that takes, and sorts the nodes.
    pub(in crate::control) fn apply_to(self, nodes: &mut [NodeId]) {
        nodes.iter_mut().filter(|node| **node == self.from).for_each(|node| *node = self.to);
        nodes.sort();
    }
}

/// One step of a group: one replica, its leadership, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Move {
    /// The group.
    pub group: GroupId,
    /// The replica that moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<Transfer>,
    /// The leadership, which moves once its new node holds the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<Transfer>,
}

/// A change of the groups of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reshape {
    /// Replaces a group by several.
    Split {
        /// The group.
        group: GroupId,
        /// The first slot of each part but the first one, ascending.
        at: Vec<Slot>,
        /// The node that is to lead each part; empty to leave that to the balancer.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        leaders: Vec<NodeId>,
    },
    /// Replaces two neighbours by one group.
    Merge {
        /// The one whose nodes and leader the new group gets.
        first: GroupId,
        /// The one that moves there.
        second: GroupId,
    },
}

impl Reshape {
    /// Returns the groups that it retires.
    #[must_use]
    pub fn sources(&self) -> Vec<GroupId> {
        match *self {
            Self::Split { group, .. } => vec![group],
            Self::Merge { first, second } => vec![first, second],
        }
    }
}

/// Why something is decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// Counts are uneven, replicas share a failure domain, or another leader is preferred or nearer to its quorum.
    Placement,
    /// A CPU is above its capacity.
    Load,
    /// An operator has asked for it.
    Operator,
    /// The target of an earlier move has failed.
    Revert,
    /// One key has most of the load of a busy CPU. Nothing moves.
    PopularKey,
    /// Nearly all requests of the group enter at another member.
    Clients,
    /// A link of the leader is cut, and more nodes reach another member.
    CutLink,
    /// The node of a replica has been down for a long time. Since feature version 7.
    Repair,
}

/// A move, split, merge or finding, with the inputs that led to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Decision {
    /// What moves.
    #[serde(flatten)]
    pub step: Move,
    /// Set if the group is split or merged instead.
    #[serde(default, flatten)]
    pub reshape: Option<Reshape>,
    /// Why.
    pub cause: Cause,
    /// A human-readable account of the inputs.
    pub reason: String,
}

/// A change of placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Order {
    /// Decisions of the balancer. Each is dropped unless its group's record still has the given version.
    Decide(Vec<(u64, Decision)>),
    /// Moves the leadership to a node that holds the group, and pins the group.
    MoveLeader(GroupId, NodeId),
    /// Moves a replica, and pins the group.
    MoveReplica(GroupId, Transfer),
    /// Returns pinned groups to the balancer.
    Unpin(Vec<GroupId>),
    /// Stops or resumes automatic moves. Those in progress finish.
    Pause(bool),
    /// Splits or merges groups.
    Reshape(Reshape),
    /// Gives a restored core a map that a node knows.
    Adopt(PartitionMap),
    /// Replaces the record of the links that are cut.
    RecordCuts(Vec<(NodeId, NodeId)>),
    /// Starts a drain whose targets the leader of the core has chosen by their room. Since feature version 7.
    Drain {
        /// The node.
        node: NodeId,
        /// The node that takes its place in each group.
        targets: Vec<(GroupId, NodeId)>,
    },
    /// Adds a node to each of these groups, unless it has N nodes by now or the node cannot take it. Since feature version 7.
    Refill(Vec<(GroupId, NodeId)>),
}

/// Why an operator's order is refused.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum OrderError {
    /// The order cannot be read.
    #[error("ERR the order is malformed; nothing was changed")]
    Malformed,
    /// There is no such group.
    #[error("ERR there is no group {0}; PARTITION MAP lists them")]
    NoGroup(GroupId),
    /// There is no such node.
    #[error("ERR node {0} does not belong to the cluster; `quorate status` lists its nodes")]
    NoNode(NodeId),
    /// The target is down.
    #[error("UNAVAILABLE node {0} is down; start it or choose another node; nothing was changed")]
    Down(NodeId),
    /// The target is a cache.
    #[error("ERR node {0} is a cache and holds no replicas; choose another node; nothing was changed")]
    Cache(NodeId),
    /// The target is draining.
    #[error("ERR node {0} is draining; cancel the drain or choose another node; nothing was changed")]
    Draining(NodeId),
    /// The target has no room.
    #[error(
        "OOM node {node} lacks {missing} bytes: one of its threads would get {need} and has {free} free; raise its \
         node.memory_max or add a node; nothing was changed",
        missing = .need.saturating_sub(*.free)
    )]
    Full {
        /// The target.
        node: NodeId,
        /// Bytes that one CPU there has left.
        free: u64,
        /// Bytes of the groups that would move to that CPU.
        need: u64,
    },
    /// The size of the group or the memory of the target is not known.
    #[error("UNAVAILABLE node {0} has not reported its memory use yet; retry in a second; nothing was changed")]
    Unreported(NodeId),
    /// The node has no replica of the group.
    #[error("ERR node {1} holds no replica of group {0}; PARTITION MAP lists its nodes; nothing was changed")]
    NotHeld(GroupId, NodeId),
    /// The target has one already.
    #[error("ERR node {1} already holds a replica of group {0}; nothing was changed")]
    AlreadyHeld(GroupId, NodeId),
    /// The group is changing.
    #[error(
        "CONFLICT group {0} is moving or recovering, or its partition is being split or merged; check PARTITION PLAN and \
         retry; nothing was changed"
    )]
    Busy(GroupId),
    /// The group has a single slot.
    #[error(
        "ERR group {0} has one slot and cannot be split; spread its keys over several hash tags; nothing was changed"
    )]
    OneSlot(GroupId),
    /// The parts would be empty or outside the group.
    #[error("ERR group {0} can be split only at ascending slots from {first} to {last}; nothing was changed", first = .1.first.0 + 1, last = .1.last)]
    Boundaries(GroupId, SlotRange),
    /// The partition cannot have more groups.
    #[error(
        "ERR the partition of group {0} would have more than {GROUPS_MAX} groups; merge some first; nothing was changed"
    )]
    TooManyGroups(GroupId),
    /// The groups do not touch, or belong to different partitions.
    #[error("ERR groups {0} and {1} are not neighbors in one partition; see PARTITION MAP; nothing was changed")]
    NotNeighbors(GroupId, GroupId),
    /// A loss was accepted for one of the groups only.
    #[error(
        "ERR groups {0} and {1} have accepted different numbers of losses and cannot be merged; nothing was changed"
    )]
    LossesDiffer(GroupId, GroupId),
}

impl Decision {
    pub(in crate::control) fn new(step: Move, cause: Cause, reason: String) -> Self {
        Self { step, reshape: None, cause, reason }
    }

    pub(in crate::control) fn reshaping(reshape: Reshape, cause: Cause, reason: String) -> Self {
        let step = Move { group: reshape.sources()[0], replica: None, leader: None };
        Self { step, reshape: Some(reshape), cause, reason }
    }
}

/// An event about placement.
#[derive(Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(in crate::control) enum Notice {
    Rebalance(Decision),
    RebalancePaused,
    RebalanceResumed,
    Unpinned { group: GroupId },
    Cutover { sources: Vec<GroupId>, successors: Vec<GroupId> },
    CutoverCancelled { groups: Vec<GroupId> },
}

/// Iterates over the nodes at the other ends of those `links` that `node` has.
pub(in crate::control) fn cut_from(links: &[Ends], node: NodeId) -> impl Iterator<Item = NodeId> {
    let own = links.iter().filter(move |ends| ends.0 == node || ends.1 == node);
    own.map(move |ends| if ends.0 == node { ends.1 } else { ends.0 })
}

impl Cause {
    /// All of them.
    pub const ALL: &[Self] = &[
        Self::Placement,
        Self::Load,
        Self::Operator,
        Self::Revert,
        Self::PopularKey,
        Self::Clients,
        Self::CutLink,
        Self::Repair,
    ];

    /// Returns its name in events and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Placement => "placement",
            Self::Load => "load",
            Self::Operator => "operator",
            Self::Revert => "revert",
            Self::PopularKey => "popular_key",
            Self::Clients => "clients",
            Self::CutLink => "cut_link",
            Self::Repair => "repair",
        }
    }
}

impl fmt::Display for Reshape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Split { group, at, .. } => {
                write!(f, "group {group}, split at")?;
                at.iter().try_for_each(|slot| write!(f, " {slot}"))
            }
            Self::Merge { first, second } => write!(f, "group {first}, merge with {second}"),
        }
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {}", self.group)?;
        let mut parts = [("replica", self.replica), ("leader", self.leader)].into_iter();
        parts.try_for_each(|(what, moved)| {
            moved.map_or(Ok(()), |Transfer { from, to }| write!(f, ", {what} {from} -> {to}"))
        })
    }
}
