//! This node's view of the network, for all its threads.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_engine::topology::Topology;

/// The latest topology. It is replaced only when it has changed noticeably.
#[derive(Debug, Default)]
pub(crate) struct NetworkView {
    topology: Mutex<Arc<Topology>>,
}

impl NetworkView {
    pub(crate) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.lock())
    }
}
