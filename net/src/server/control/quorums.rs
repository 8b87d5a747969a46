//! Follows the quorum policy, and registers this node's zone.

use std::time::Duration;

use quorate_engine::control::operation::Operation;
use quorate_engine::quorum::QuorumPolicy;

use super::Control;

/// How long the core has to report a zone before it is registered again.
const REGISTER_ZONE_EVERY: Duration = Duration::from_secs(1);

impl Control {
    /// Passes a policy on to the CPUs, unless a newer one is known.
    pub(super) fn record_quorum_policy(&self, index: u64, policy: QuorumPolicy) {
        let exchange = &self.shared.exchange;
        exchange.quorums.record(index, policy, |policy| exchange.post_quorum_policy(policy));
    }

    /// Returns the operation that corrects this node's zone in the core, if one is due.
    pub(super) fn take_zone_step(&mut self) -> Option<Operation> {
        if self.now < self.register_zone_at {
            return None;
        }
        let (node, zone) = (self.facts.node, self.facts.settings.zone());
        if !self.shared.exchange.quorums.has_other_zone(node, zone) {
            return None;
        }
        self.register_zone_at = self.now.saturating_add(REGISTER_ZONE_EVERY);
        Some(Operation::register_zone(node, zone))
    }
}
