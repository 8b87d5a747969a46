//! Publishes the cluster's feature version, quorum policy and machine versions, and keeps out builds that lack that version.
//!
//! The rules are in [`quorate_engine::control::upgrade`].

use quorate_client::wire::RejectCode;
use quorate_engine::control::operation::Operation;
use quorate_engine::control::state::{MachineStatus, State};
use quorate_engine::control::upgrade::UpgradeStatus;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_engine::quorum::QuorumPolicy;

use super::env::Env;
use super::local_core::LocalCore;
use super::messages::FromCore;
use super::network::Network;
use crate::context::greeting::Rejection;

/// A core node's part in an upgrade.
#[derive(Debug, Default)]
pub(super) struct Upgrade {
    /// The index of the core's next event when `status` and `step` were computed. Every change to them records an event.
    index: u64,
    status: UpgradeStatus,
    step: Option<Operation>,
    /// These three were sent with `status`.
    quorums: Option<QuorumPolicy>,
    machines: Option<MachineStatus>,
    caches: Vec<NodeId>,
    /// Nodes whose next handshake is rejected: version 1 logs the reason only if it comes in the handshake.
    outdated: FlatSet<NodeId>,
}

impl Upgrade {
    pub(super) fn new(to_restore: Option<&State>) -> Self {
        Self { status: to_restore.map(State::upgrade_status).unwrap_or_default(), ..Self::default() }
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
    pub(super) fn take_rejection(&mut self, node: NodeId) -> Option<Rejection> {
        self.outdated.remove(&node).then(|| {
            let required = self.status.required();
            let text = format!(
                "the cluster requires feature version {required} but node {node} last connected with an older build; \
                 start it with the current release"
            );
            (RejectCode::WrongVersion, [0, u64::from(required.number())], text)
        })
    }

    /// Follows the local core's state and sends changes to all connected nodes. Returns whether there were any.
    pub(super) fn publish(&mut self, env: &Env, net: &mut Network, core: &LocalCore) -> bool {
        env.shared.security.record_version(env.shared.feature_version());
        let Some(core) = core.voter() else { return false };
        let Some(state) = core.state().filter(|state| state.journal().next() != self.index) else { return false };
        let (index, status) = (state.journal().next(), state.upgrade_status());
        let (quorums, machines) = (state.quorum_policy(), state.machine_status());
        let caches: Vec<NodeId> = state.roster().caches().collect();
        let has_changed =
            (&status, &quorums, &machines, &caches) != (&self.status, &self.quorums, &self.machines, &self.caches);
        if has_changed {
            net.broadcast(&FromCore::roster(state));
            record(
                env,
                Some((index, status.clone())),
                Some(index).zip(quorums.clone()),
                Some(index).zip(machines.clone()),
            );
        }
        (self.index, self.step) = (index, core.upgrade_step());
        (self.status, self.quorums, self.machines, self.caches) = (status, quorums, machines, caches);
        has_changed
    }
}

/// Applies each part on this node, unless it has one with a higher index.
pub(super) fn record(
    env: &Env,
    status: Option<(u64, UpgradeStatus)>,
    quorums: Option<(u64, QuorumPolicy)>,
    machines: Option<(u64, MachineStatus)>,
) {
    let exchange = &env.shared.exchange;
    if let Some((index, policy)) = quorums {
        exchange.quorums.policy.record(index, policy, |policy| exchange.post_quorum_policy(policy));
    }
    if let Some((index, machines)) = machines {
        exchange.machines.record(index, machines.into(), |new| exchange.post_machine_versions(&new.active_versions()));
    }
    if let Some((index, status)) = status {
        let before = env.shared.feature_version();
        env.shared.upgrade.record(index, status);
        env.shared.security.keyring().record_version(env.shared.feature_version());
        if env.shared.feature_version() > before {
            // An idle CPU may have to ask for the messages that leaders no longer broadcast.
            exchange.wake_cpus();
        }
    }
}
