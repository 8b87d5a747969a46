//! Publishes the cluster's feature version, quorum policy and machine versions, and keeps out builds that lack that version.
//!
//! The rules are in [`quorate_engine::control::upgrade`].

use quorate_client::wire::RejectCode;
use quorate_engine::control::operation::Operation;
use quorate_engine::control::state::{MachineStatus, State};
use quorate_engine::control::upgrade::{OLDEST, Stage, Startup, Step, UpgradeStatus};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_engine::quorum::QuorumPolicy;

use super::env::Env;
use super::local_core::LocalCore;
use super::messages::FromCore;
use super::network::Network;
use crate::context::failure::FailureKind;
use crate::context::greeting::Rejection;

/// A node's part in an upgrade. All but `startup` is about the local core.
#[derive(Debug)]
pub(super) struct Upgrade {
    startup: Startup,
    /// The index of the core's next event when `status` and `step` were computed. Every change to them records an event.
    index: u64,
    status: UpgradeStatus,
    step: Option<Operation>,
    /// These three were sent with `status`.
    quorums: Option<QuorumPolicy>,
    machines: Option<MachineStatus>,
    caches: Vec<NodeId>,
    /// Nodes whose next handshake is rejected, so that they log the reason.
    outdated: FlatSet<NodeId>,
}

impl Upgrade {
    pub(super) fn new(env: &Env, to_restore: Option<&State>) -> Self {
        let (mut startup, status) = (Startup::new(env.now), to_restore.map(State::upgrade_status));
        startup.record_new_build(env.facts.node);
        status.iter().for_each(|status| startup.record_status(status));
        let (index, step, quorums, machines, caches, outdated) = Default::default();
        Self { startup, index, status: status.unwrap_or_default(), step, quorums, machines, caches, outdated }
    }

    pub(super) fn may_register(&self) -> bool {
        self.startup.may_register()
    }

    /// Raises the version of an outdated cluster, or stops this node because an earlier release still runs there.
    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, core: &mut LocalCore) {
        if env.shared.security.has_refused_old_release() {
            self.startup.record_old_build();
        }
        match self.startup.step(env.now) {
            Some(Step::Raise) => core.drive(env, net, |core| core.raise_version(env.now)),
            Some(Step::Exit(why)) => env.shared.fail(FailureKind::Rejected, why.to_string()),
            None => {}
        }
    }

    /// Records that the core has sent the configuration of a group.
    pub(super) fn record_groups(&mut self) {
        self.startup.record_groups();
    }

    /// Records the status in another voter's roster. `supported` is what that says of the sender's build.
    pub(super) fn handle_status(
        &mut self,
        env: &Env,
        status: Option<(u64, UpgradeStatus)>,
        supported: Option<FeatureVersion>,
    ) {
        if supported.is_none() && status.as_ref().is_none_or(|(_, status)| status.version < OLDEST) {
            self.startup.record_old_build();
        }
        status.into_iter().for_each(|(index, status)| self.record_status(env, index, status));
    }

    fn record_status(&mut self, env: &Env, index: u64, status: UpgradeStatus) {
        let (view, version) = (&env.shared.upgrade, status.version);
        if self.startup.stage() == Stage::Outdated && version >= FeatureVersion::LATEST {
            tracing::warn!(
                from = %view.reported(),
                to = %version,
                "the cluster's feature version has been raised; there is no way back to an earlier release"
            );
        }
        let is_raised = version > view.reported();
        self.startup.record_status(&status);
        view.record(index, status);
        env.shared.security.keyring().record_version(view.reported());
        if is_raised {
            env.shared.exchange.wake_cpus();
        }
    }

    /// Takes the operation that this node has to submit for a finalization.
    pub(super) fn take_step(&mut self) -> Option<Operation> {
        self.step.take()
    }

    /// Whether a process of `node` that supports `version` may take part.
    pub(super) fn admit(&mut self, node: NodeId, version: FeatureVersion) -> bool {
        let is_supported = version >= self.required();
        if version >= FeatureVersion::LATEST {
            self.startup.record_new_build(node);
        }
        if !is_supported {
            self.startup.record_old_build();
            // In an outdated cluster it is this node that has to go.
            self.outdated.extend((self.startup.stage() != Stage::Outdated).then_some(node));
        }
        is_supported
    }

    fn required(&self) -> FeatureVersion {
        self.status.required().max(self.startup.required())
    }

    /// Returns why the last process of `node` was not admitted. Only once, as the next one may be a newer build.
    pub(super) fn take_rejection(&mut self, node: NodeId) -> Option<Rejection> {
        self.outdated.remove(&node).then(|| {
            let required = self.required();
            let text = format!(
                "the cluster requires feature version {required} but node {node} last connected with an older build; \
                 start it with the current release"
            );
            (RejectCode::WrongVersion, [0, u64::from(required.number())], text)
        })
    }

    /// Follows the local core's state and sends changes to all connected nodes. Returns whether there were any.
    pub(super) fn publish(&mut self, env: &Env, net: &mut Network, core: &LocalCore) -> bool {
        let Some(core) = core.voter() else { return false };
        let Some(state) = core.state().filter(|state| state.journal().next() != self.index) else { return false };
        let (index, status) = (state.journal().next(), state.upgrade_status());
        let (quorums, machines) = (state.quorum_policy(), state.machine_status());
        let caches: Vec<NodeId> = state.roster().caches().collect();
        let has_changed = self.index == 0
            || (&status, &quorums, &machines, &caches) != (&self.status, &self.quorums, &self.machines, &self.caches);
        if has_changed {
            net.broadcast(&FromCore::roster(state));
            record(env, Some(index).zip(quorums.clone()), Some(index).zip(machines.clone()));
            self.record_status(env, index, status.clone());
        }
        (self.index, self.step) = (index, core.upgrade_step());
        (self.status, self.quorums, self.machines, self.caches) = (status, quorums, machines, caches);
        has_changed
    }
}

/// Applies each part on this node, unless it has one with a higher index.
pub(super) fn record(env: &Env, quorums: Option<(u64, QuorumPolicy)>, machines: Option<(u64, MachineStatus)>) {
    let exchange = &env.shared.exchange;
    if let Some((index, policy)) = quorums {
        exchange.quorums.policy.record(index, policy, |policy| exchange.post_quorum_policy(policy));
    }
    if let Some((index, machines)) = machines {
        exchange.machines.record(index, machines.into(), |new| exchange.post_machine_versions(&new.active_versions()));
    }
}
