//! The configuration update of one group, as the consistent core sends it to nodes.

use std::sync::Arc;

use super::{Hope, State};
use crate::base::ids::ReplicaId;
use crate::control::types::record::{ChangeKind, ConfigUpdate};
use crate::protocol::partition::PartitionMap;

/// What the core has published about a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GroupUpdate {
    /// Its configurations.
    pub config: Arc<ConfigUpdate>,
    /// Members that are gone, if the group cannot be led again without them.
    pub missing: Arc<[ReplicaId]>,
    /// Whether the leader drains for the pending change: a takeover that was planned, or a live change that is a cutover.
    pub is_closing: bool,
    /// The groups of its partition, if that has been split.
    pub map: Option<Arc<PartitionMap>>,
}

impl GroupUpdate {
    /// Completes `config` from a state of the core that is as new, or newer.
    #[must_use]
    pub fn of(state: &State, config: ConfigUpdate) -> Self {
        let group = config.active.group;
        let missing = if let Hope::Lost { missing } = state.hope(group) { missing } else { Vec::new() };
        let is_closing = config.pending.as_ref().is_some_and(|change| {
            state.final_epoch(group) == Some(change.config.epoch) || state.is_handover(&config.active, change)
        });
        Self {
            config: Arc::new(config),
            missing: missing.into(),
            is_closing,
            map: state.partition_map(group).map(Arc::new),
        }
    }

    /// Whether the pending change is the group's last one.
    #[must_use]
    pub fn is_cutover(&self) -> bool {
        self.is_closing && self.config.pending.as_ref().is_some_and(|change| change.kind == ChangeKind::Live)
    }
}
