//! This node's view of the network, for all its threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_engine::time::nanos;
use quorate_engine::topology::Topology;

/// The latest topology. It is replaced only when it has changed noticeably.
///
/// The atomics are relaxed: they guard no other memory.
#[derive(Debug, Default)]
pub(crate) struct NetworkView {
    topology: Mutex<Arc<Topology>>,
    longest_round_trip_ns: AtomicU64,
    own_drops: AtomicU64,
    remote_drops: AtomicU64,
    unanswered: Mutex<FlatSet<NodeId>>,
}

impl NetworkView {
    pub(crate) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.lock())
    }

    pub(crate) fn set_topology(&self, topology: Arc<Topology>) {
        self.longest_round_trip_ns.store(nanos(topology.longest_round_trip()), Ordering::Relaxed);
        *self.topology.lock() = topology;
    }

    /// As [`Topology::longest_round_trip`]. Cost: one load.
    pub(crate) fn longest_round_trip(&self) -> Duration {
        Duration::from_nanos(self.longest_round_trip_ns.load(Ordering::Relaxed))
    }

    /// Records that a CPU has given up a connection or a dial to `node`, whose host did not acknowledge it.
    pub(crate) fn record_unanswered(&self, node: NodeId) {
        self.unanswered.lock().insert(node);
    }

    /// Returns the nodes so recorded since the last call.
    pub(crate) fn take_unanswered(&self) -> FlatSet<NodeId> {
        std::mem::take(&mut *self.unanswered.lock())
    }

    /// Records that a CPU has closed a peer connection whose packets were dropped.
    pub(crate) fn record_own_drop(&self) {
        self.own_drops.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn own_drops(&self) -> u64 {
        self.own_drops.load(Ordering::Relaxed)
    }

    /// Records that another node has done so. This node may still hold the other end.
    pub(crate) fn record_remote_drop(&self) {
        self.remote_drops.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remote_drops(&self) -> u64 {
        self.remote_drops.load(Ordering::Relaxed)
    }
}
