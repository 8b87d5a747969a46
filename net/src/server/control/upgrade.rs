//! Publishes the cluster's feature version, and keeps out builds that do not support it.
//!
//! The rules are in [`quorate_engine::control::upgrade`].

use std::collections::BTreeSet;

use quorate_engine::control::operation::Operation;
use quorate_engine::control::upgrade::UpgradeStatus;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use quorate_engine::quorum::QuorumPolicy;

use super::dispatch::outputs::roster_message;
use super::{Control, Part};
use crate::protocol::wire::RejectCode;
use crate::server::context::greeting::Objection;

/// A core node's part in an upgrade.
#[derive(Debug, Default)]
pub(super) struct Upgrade {
    /// The index of the core's next event when `status` and `step` were computed. Every change to them records an event.
    index: u64,
    status: UpgradeStatus,
    step: Option<Operation>,
    /// The quorum policy that was sent with `status`.
    quorums: Option<QuorumPolicy>,
    /// Nodes whose next handshake is rejected: version 1 logs the reason only if it comes in the handshake.
    outdated: BTreeSet<NodeId>,
}

impl Upgrade {
    pub(super) fn new(part: &Part) -> Self {
        let Part::Restoring(restoring) = part else { return Self::default() };
        Self { status: restoring.known().upgrade_status(), ..Self::default() }
    }

    /// Takes the operation that this node has to submit for a finalization.
    pub(super) fn take_step(&mut self) -> Option<Operation> {
        self.step.take()
    }

    /// Whether a process of `node` that supports `version` may take part.
    pub(super) fn admit(&mut self, node: NodeId, version: FeatureVersion) -> bool {
        let is_supported = version >= self.status.required();
        if !is_supported {
            self.outdated.insert(node);
        }
        is_supported
    }

    /// Returns why the last process of `node` was not admitted. Only once, as the next one may be a newer build.
    pub(super) fn take_objection(&mut self, node: NodeId) -> Option<Objection> {
        self.outdated.remove(&node).then(|| {
            let required = self.status.required();
            let text = format!(
                "the cluster requires feature version {required} but node {node} last connected with an older build; \
                 start it with the current release"
            );
            (RejectCode::WrongVersion, [0, u64::from(required.number())], text)
        })
    }
}

impl Control {
    /// Follows the local core's state and sends a changed status or quorum policy to all connected nodes.
    pub(super) fn advance_upgrade(&mut self) {
        self.shared.security.record_version(self.shared.feature_version());
        let Some(core) = self.core() else { return };
        let Some(state) = core.state().filter(|state| state.journal().next() != self.upgrade.index) else { return };
        let (index, status, step) = (state.journal().next(), state.upgrade_status(), core.upgrade_step());
        let quorums = state.quorum_policy();
        if status != self.upgrade.status || quorums != self.upgrade.quorums {
            self.send_to_all(&roster_message(state));
            if let Some(policy) = &quorums {
                self.record_quorum_policy(index, policy.clone());
            }
            self.upgrade.quorums = quorums;
            self.shared.upgrade.record(index, status.clone());
        }
        (self.upgrade.index, self.upgrade.status, self.upgrade.step) = (index, status, step);
    }
}
