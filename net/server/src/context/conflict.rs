//! What this node has noticed of a second cluster with its name, for `status`, `/readyz` and the shutdown.

use std::path::PathBuf;

use parking_lot::Mutex;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;

use crate::config::Settings;
use crate::report::CONFLICT_NOTE;

/// Written by the control thread.
#[derive(Debug, Default)]
pub(crate) struct Conflict {
    /// The core nodes that last answered for another cluster.
    foreign: Mutex<FlatSet<NodeId>>,
}

impl Conflict {
    /// Returns whether that is a change.
    pub(crate) fn record(&self, node: NodeId, is_foreign: bool) -> bool {
        let mut foreign = self.foreign.lock();
        if is_foreign { foreign.insert(node) } else { foreign.remove(&node) }
    }

    pub(crate) fn is_foreign(&self, node: NodeId) -> bool {
        self.foreign.lock().contains(&node)
    }

    /// Returns the cause and the remedy, if a core node belongs to another cluster.
    pub(crate) fn describe(&self) -> Option<String> {
        let node = *self.foreign.lock().first()?;
        Some(format!(
            "{CONFLICT_NOTE} core node {node} has founded another cluster of this name, and is ignored; start it with its \
             original node.data_dir, or recover with `quorate backup salvage` (docs/recovery.md)"
        ))
    }
}

/// Returns the file that keeps a halted node from starting again.
pub(crate) fn marker_path(settings: &Settings) -> PathBuf {
    settings.node().data_dir.join("conflict")
}
