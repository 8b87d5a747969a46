//! A large cluster that loses one of its three zones for a while.

use fastrand::Rng;

use super::{Cluster, MS, Plan, STABLE_NS};
use crate::base::ids::NodeId;
use crate::base::slots::SlotMap;
use crate::control::state::Birth;

/// The time and the messages between the control threads of different nodes in one phase.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Phase {
    /// Until the cluster was healthy, in milliseconds.
    pub recovery_ms: u64,
    /// Messages per second until then, or in a second of the idle cluster.
    pub messages_per_second: u64,
}

/// Runs a cluster with three replicas and five voters, in which node *n* is in zone *n* mod 3. Returns the phases: idle, a zone
/// silent until every group is served by the others, and that zone back until every replica counts again.
///
/// # Panics
/// If the cluster does not recover, or does not stay healthy.
#[must_use]
pub fn lose_zone(node_count: u16, partitions: u32, seed: u64) -> [Phase; 3] {
    let mut rng = Rng::with_seed(seed);
    let (slots, nodes) = (SlotMap::new(partitions).expect("in range"), (1..=node_count).map(NodeId).collect());
    let birth = Birth { slots, nodes, replicas: 3, write_quorum: 2 };
    let plan = Plan { birth, core_count: 5, slowdown: 1, sync_ns: rng.u64(MS..4 * MS), pause_ns: 0 };
    // Each group starts on three consecutive nodes. Where the ring closes, only the last zone is sure to have one replica.
    let lost: Vec<NodeId> = (1..=node_count).filter(|node| node % 3 == 0).map(NodeId).collect();
    let mut cluster = Cluster::new(plan, rng);
    cluster.await_health("the first start", STABLE_NS[0]);
    let before = cluster.control_messages;
    cluster.run_for(1_000 * MS);
    let idle = Phase { recovery_ms: 0, messages_per_second: cluster.control_messages - before };
    cluster.stopped = lost;
    let outage = cluster.await_health("the loss of a zone", STABLE_NS[0]);
    cluster.stopped.clear();
    [idle, outage, cluster.await_health("the return of the zone", STABLE_NS[0])]
}
