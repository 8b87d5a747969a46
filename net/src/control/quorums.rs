//! The quorum policy as this node knows it, its zone's registration, and what its CPUs have measured.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_engine::control::operation::Operation;
use quorate_engine::quorum::{Advisor, QuorumConfig, QuorumCounts, QuorumPolicy};

use super::Control;
use crate::node::facts::Facts;

/// How long the core has to report a zone before it is registered again.
const REGISTER_ZONE_EVERY: Duration = Duration::from_secs(1);

/// Shared by the threads of a node. None of its locks is on the path of a read or write.
#[derive(Debug, Default)]
pub(crate) struct QuorumView {
    /// With the index of the core's next event, which orders reports from different core nodes.
    policy: Mutex<Option<(u64, QuorumPolicy)>>,
    measured: Mutex<Measured>,
}

/// What the CPUs of a node have reported since it started.
#[derive(Debug, Default)]
pub(crate) struct Measured {
    pub(crate) counts: QuorumCounts,
    pub(crate) stale_reads: u64,
    pub(crate) advisor: Advisor,
}

impl QuorumView {
    /// Returns N, R and W; those of the configuration file until the core has reported.
    pub(crate) fn config(&self, facts: &Facts) -> QuorumConfig {
        self.policy.lock().as_ref().map_or_else(|| facts.initial_quorums(), |(_, policy)| policy.config())
    }

    pub(crate) fn measured(&self) -> MutexGuard<'_, Measured> {
        self.measured.lock()
    }
}

impl Facts {
    /// Returns the N, R and W that the cluster was created with.
    pub(crate) fn initial_quorums(&self) -> QuorumConfig {
        QuorumConfig::initial(self.placement.replicas(), self.placement.write_quorum())
    }
}

impl Control {
    /// Passes a policy on to the CPUs, unless a newer one is known.
    pub(super) fn record_quorum_policy(&self, index: u64, policy: QuorumPolicy) {
        let exchange = &self.shared.exchange;
        let mut known = exchange.quorums.policy.lock();
        if known.as_ref().is_none_or(|(known_index, _)| *known_index < index) {
            exchange.post_quorum_policy(&policy);
            *known = Some((index, policy));
        }
    }

    /// Returns the operation that corrects this node's zone in the core, if one is due.
    pub(super) fn take_zone_step(&mut self) -> Option<Operation> {
        if self.now < self.register_zone_at {
            return None;
        }
        let (node, zone) = (self.facts.node, self.facts.settings.zone());
        self.shared.exchange.quorums.policy.lock().as_ref().filter(|(_, policy)| policy.zone_of(node) != zone)?;
        self.register_zone_at = self.now.saturating_add(REGISTER_ZONE_EVERY);
        Some(Operation::register_zone(node, zone))
    }
}
