//! N, R, W and zones in the core's state.
//!
//! Both are written to reserved keys of the core, so the log has no new kind of entry.

use super::State;
use crate::base::ids::NodeId;
use crate::control::operation::Operation;
use crate::control::roster::shrink;
use crate::quorum::{QuorumConfig, QuorumError, QuorumPolicy};

const CONFIG_KEY: &str = "quorate:quorum";

impl Operation {
    /// Returns the operation that changes N, R and W.
    #[must_use]
    pub fn configure_quorums(config: QuorumConfig) -> Self {
        Self::Set { key: CONFIG_KEY.to_owned(), value: <[u8; 4]>::from(config).into(), version: None }
    }

    /// Returns the operation that records the zone of a node, or that it has none.
    #[must_use]
    pub fn register_zone(node: NodeId, zone: Option<&str>) -> Self {
        let key = zone_key(node);
        match zone {
            Some(zone) => Self::Set { key, value: zone.into(), version: None },
            None => Self::Delete { key, version: None },
        }
    }
}

pub(super) fn zone_key(node: NodeId) -> String {
    format!("quorate:zone:{node}")
}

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

    /// If a write to the core's keys is a configuration, adopts it.
    pub(super) fn try_configure(&mut self, key: &str, value: &[u8]) -> Result<(), QuorumError> {
        let is_config = key == CONFIG_KEY && self.rules().has_settings();
        QuorumConfig::decode(value).filter(|_| is_config).map_or(Ok(()), |config| self.configure(config))
    }

    /// Adopts N, R and W, and places each group on N nodes. The planner then moves the groups there.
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
        self.place();
        Ok(())
    }
}
