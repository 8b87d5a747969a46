//! N, R, W and zones in the core's state.
//!
//! Both are written to reserved keys of the core, so the log has no new kind of entry.

use super::State;
use crate::base::ids::NodeId;
use crate::control::types::roster::shrink;
use crate::quorum::{QuorumConfig, QuorumError, QuorumPolicy};

impl State {
    /// Returns the N, R and W that groups are to have. [`State::birth`] keeps those that the cluster began with.
    #[must_use]
    pub fn quorum_config(&self) -> QuorumConfig {
        self.quorum_config.unwrap_or_else(|| QuorumConfig::initial(self.birth.replicas, self.birth.write_quorum))
    }

    /// Returns what leaders need to serve quorum requests; `None` until the cluster has a feature version.
    #[must_use]
    pub fn quorum_policy(&self) -> Option<QuorumPolicy> {
        let zone = |node: &NodeId| Some((*node, self.zone_of(*node)?));
        self.rules()
            .has_settings()
            .then(|| QuorumPolicy::new(self.quorum_config()).with_zones(self.nodes.keys().filter_map(zone)))
    }

    /// Adopts N, R and W, and places each group on N nodes if N has changed. The planner then moves the groups there.
    pub(super) fn configure(&mut self, config: QuorumConfig) -> Result<(), QuorumError> {
        let able = self.nodes_able();
        // Lowering W must work while nodes are down.
        let grows = config.replicas() > self.quorum_config().replicas();
        if able.len() < if grows { config.replicas() } else { config.write_quorum() } {
            return Err(QuorumError::TooFewNodes { have: able.len(), need: config.replicas() });
        }
        self.quorum_config = Some(config);
        let mut placed: Vec<Vec<NodeId>> = self.groups.iter().map(|group| group.nodes.clone()).collect();
        shrink(
            self.groups.iter().map(|group| group.record.active()).zip(&mut placed).collect(),
            &able,
            config.replicas(),
        );
        self.groups.iter_mut().zip(placed).for_each(|(group, nodes)| group.replace_nodes(nodes));
        if grows {
            self.fill();
        } else {
            self.place();
        }
        Ok(())
    }
}
