//! The commands in the core's log.

use serde::{Deserialize, Serialize};

use super::operation::Decision;
use super::record::Planned;
use crate::base::feature::FeatureVersion;
use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};

/// A command of the core's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Registers a new process.
    Register {
        /// Its node.
        node: NodeId,
        /// Chosen at process start, and the same in every retry.
        nonce: u64,
        /// Whether the node is a cache, which holds no replicas.
        #[serde(default)]
        is_cache: bool,
    },
    /// Begins changes of leader or membership, each independently of the others.
    Change(Vec<Planned>),
    /// Activates changes whose logs have been transferred, each independently of the others.
    Activate(Vec<Activation>),
    /// Records changes in the health of current incarnations.
    Observe {
        /// Those that are unreachable or stalled.
        down: Vec<ReplicaId>,
        /// Those that are no longer down.
        back: Vec<ReplicaId>,
        /// Those whose clocks go too fast or too slow, and by how much, in parts per million.
        off: Vec<(ReplicaId, i64)>,
        /// Those whose clock drift is within bounds again.
        right: Vec<ReplicaId>,
    },
    /// Executes an operation.
    Operate {
        /// The incarnation that submitted it.
        caller: ReplicaId,
        /// The caller's sequence number.
        number: u64,
        /// The operation, as resolved by the leader.
        decision: Decision,
    },
    /// A no-op. Once it is decided, its proposer knows every decision made before the proposal.
    Barrier {
        /// The proposing core node.
        by: NodeId,
        /// The round that the proposer led.
        round: u32,
    },
    /// Assigns a group to these nodes.
    Place {
        /// The group.
        group: GroupId,
        /// The nodes.
        nodes: Vec<NodeId>,
    },
    /// Takes an [outdated cluster](crate::control::upgrade) to a newer feature version.
    Raise {
        /// The version.
        version: FeatureVersion,
    },
}

/// A request to activate a change whose log has been transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activation {
    /// The group.
    pub group: GroupId,
    /// The epoch of the change.
    pub epoch: Epoch,
    /// The requester, which must be the change's leader.
    pub caller: ReplicaId,
}
