//! The reply to `NODE STATS`: one object per CPU. Counters grow until the process ends.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use quorate_engine::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::server::context::Counters;
use crate::server::context::census::{Census, replica_lags};
use crate::server::context::latency::Histogram;

/// Counts by the upper bound of their bucket in microseconds.
pub(crate) type Latencies = BTreeMap<u64, u64>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stats {
    pub(crate) reads: Latencies,
    pub(crate) writes: Latencies,
    pub(crate) busy_us: u64,
    pub(crate) used_bytes: u64,
    pub(crate) groups_held: u64,
    /// This and the rest are about the groups that it leads.
    pub(crate) groups_led: u64,
    pub(crate) keys: u64,
    pub(crate) leases: u64,
    pub(crate) held_events: u64,
    /// The most entries that each follower is behind.
    pub(crate) lag: BTreeMap<u16, u64>,
    /// Of versioned writes, applied by all its replicas.
    pub(crate) conflicts: u64,
}

impl Stats {
    pub(crate) fn of(census: &Census, counters: &Counters, node: NodeId) -> Self {
        let latencies = |histogram: &Histogram| histogram.buckets().filter(|(_, count)| *count > 0).collect();
        Self {
            reads: latencies(&counters.reads),
            writes: latencies(&counters.writes),
            busy_us: counters.busy_us.load(Ordering::Relaxed),
            used_bytes: counters.used_bytes.load(Ordering::Relaxed),
            groups_held: census.groups.iter().filter(|group| group.held.is_some()).count() as u64,
            groups_led: census.led(node).count() as u64,
            keys: census.led(node).map(|status| status.key_count as u64).sum(),
            leases: census.led(node).map(|status| status.lease_count as u64).sum(),
            held_events: census.events.held,
            lag: replica_lags(census.led(node), node).into_iter().map(|(peer, lag)| (peer.0, lag)).collect(),
            conflicts: census.versions.conflicts,
        }
    }
}
