//! The reply to `NODE STATS`: one object per CPU. Counters grow until the process ends.

use quorate_engine::flat::FlatMap;
use serde::{Deserialize, Serialize};

/// Counts by the upper bound of their bucket in microseconds.
pub type Latencies = FlatMap<u64, u64>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    pub reads: Latencies,
    pub writes: Latencies,
    pub busy_us: u64,
    pub used_bytes: u64,
    pub groups_held: u64,
    /// This and the rest are about the groups that it leads.
    pub groups_led: u64,
    pub keys: u64,
    pub leases: u64,
    pub held_events: u64,
    /// The most entries that each follower is behind.
    pub lag: FlatMap<u16, u64>,
    /// Of versioned writes, applied by all its replicas.
    pub conflicts: u64,
}
