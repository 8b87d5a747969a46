//! What the control thread knows about the whole cluster, for the console.

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::control::balance::Progress;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::router::GroupUpdate;
use serde::{Deserialize, Serialize};

use crate::context::members::Members;
use crate::report::stats::Latencies;

/// The members, the groups, and the latest report of each node.
#[derive(Debug)]
pub(crate) struct Survey {
    pub(crate) members: Members,
    pub(crate) groups: Vec<GroupUpdate>,
    /// With the time since each arrived.
    pub(crate) activities: FlatMap<NodeId, (Arc<Activity>, Duration)>,
    /// How long the other nodes have been asked without a break; zero if they cannot be asked.
    pub(crate) asked_for: Duration,
}

/// A node's report about itself. It travels between nodes as JSON, and holds no keys or values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Activity {
    pub(crate) counters: NodeCounters,
    /// The role in the consistent core, as in `CORE STATUS`.
    pub(crate) core_role: String,
    pub(crate) is_draining: bool,
    /// The requests per second and the bytes of each group that it leads.
    pub(crate) groups: Vec<(GroupId, u64, u64)>,
    pub(crate) without_quorum: Vec<GroupId>,
    /// Only from the leader of the consistent core.
    pub(crate) moves: Option<Progress>,
}

/// The numbers of a node, over all its CPUs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeCounters {
    /// When the process started, on its monotonic clock. The counts begin anew when this changes.
    pub(crate) started_ms: u64,
    pub(crate) uptime_ms: u64,
    pub(crate) cache: CacheCounters,
    pub(crate) reads: Latencies,
    pub(crate) writes: Latencies,
    pub(crate) turns: Latencies,
    pub(crate) failures: u64,
    /// Of the busiest CPU, over about a second.
    pub(crate) busy_permille: u64,
    pub(crate) used_bytes: u64,
    pub(crate) memory_max: u64,
    /// Why it is too full for writes that add data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) full: Option<String>,
    /// What is wrong with its sink.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sink_trouble: Option<String>,
    pub(crate) clients: usize,
    /// In the groups that it leads.
    pub(crate) frozen_instances: u64,
    /// The newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) stalls: Vec<LatestStall>,
}

/// An event of `LATENCY LATEST`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LatestStall {
    pub(crate) at_ms: u64,
    pub(crate) job: String,
    pub(crate) on_cpu_us: u64,
    pub(crate) off_cpu_us: u64,
    /// The length of the event's longest stall.
    pub(crate) max_us: u64,
}

/// How well a node serves as a cache.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CacheCounters {
    /// Values that this node's clients have asked for.
    pub(crate) lookups: u64,
    /// With read-through, the reads that have waited here for the database; otherwise the lookups that found nothing.
    pub(crate) misses: u64,
    pub(crate) evictions: u64,
    pub(crate) loads: Latencies,
}
