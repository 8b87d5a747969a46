//! The swarm's `upgrade`: a cluster forms at the feature version of the previous release, and an operator upgrades it during the faults.
//!
//! Some nodes register as that release. The operator restarts them one by one and requests the latest version. The core finalizes
//! it by the [real steps](crate::control::upgrade), and each node learns of that after a delay of its own.
//!
//! All nodes run today's code. In place of an older build that would fail, the simulator checks that no log and no request between
//! shards holds a command of a newer version before the finalization. Snapshots are not inspected.

use fastrand::Rng;

use super::node::{Performer, Sent};
use super::plan::{MS, Plan};
use super::swarm::Feature;
use super::{Event, Sim};
use crate::base::feature::{FeatureVersion, UpgradeStage};
use crate::base::ids::NodeId;
use crate::machine::command::Command;
use crate::protocol::entry::EntryKind;
use crate::shard::{Code, Failed, Response};
use crate::util::flat::{FlatMap, FlatSet};

pub(super) const SOMETIMES: [&str; 2] = [FINALIZED_UPGRADE, REFUSED];
/// The coverage point of a run that finalized an upgrade before its faults were healed.
pub const FINALIZED_UPGRADE: &str = "an upgrade was finalized under faults";
const REFUSED: &str = "a command was refused before an upgrade";

/// The feature version of the only release from which a cluster can be upgraded while it runs.
const PREVIOUS: FeatureVersion = FeatureVersion::V6;
/// The interval between the operator's steps.
const STEP_NS: u64 = 10 * MS;
const DELAY_MAX_NS: u64 = 256 * MS;

/// The feature versions of a run. Times are true times.
#[derive(Debug)]
pub(super) struct Upgrade {
    first_version: FeatureVersion,
    /// The nodes whose build supports no more than that.
    outdated: FlatSet<NodeId>,
    begins_at: u64,
    finalized_at: Option<u64>,
    /// How much later each node learns of the finalization.
    delays_ns: FlatMap<NodeId, u64>,
}

impl Upgrade {
    pub(super) fn new(plan: &Plan, mut rng: Rng) -> Self {
        let nodes = (1..=plan.nodes + plan.joiners).map(NodeId);
        Self {
            first_version: if plan.has(Feature::Upgrade) { PREVIOUS } else { FeatureVersion::LATEST },
            outdated: (0..rng.u8(1..=3)).map(|_| NodeId(rng.u16(1..=plan.nodes))).collect(),
            begins_at: rng.u64(plan.chaos_ns / 8..plan.chaos_ns / 2),
            finalized_at: None,
            delays_ns: nodes.map(|node| (node, DELAY_MAX_NS >> rng.u8(..8))).collect(),
        }
    }

    /// Returns the newest version that a node's build supports.
    pub(super) fn build_of(&self, node: NodeId) -> FeatureVersion {
        if self.outdated.contains(&node) { self.first_version } else { FeatureVersion::LATEST }
    }

    /// Returns the stage of the upgrade as a node knows it.
    pub(super) fn known_at(&self, node: NodeId, now: u64) -> UpgradeStage {
        let has_learned = self.finalized_at.is_some_and(|at| at + self.delays_ns[&node] <= now);
        if has_learned { UpgradeStage::Finalized } else { self.first_version.into() }
    }

    /// Whether every node knows the latest version.
    pub(super) fn is_over(&self, now: u64) -> bool {
        self.delays_ns.keys().all(|node| self.known_at(*node, now) == UpgradeStage::Finalized)
    }

    /// # Panics
    /// If a node may run a build that does not have this command.
    pub(super) fn check_understood(&self, command: &[u8]) {
        if let (None, Ok(command)) = (self.finalized_at, Command::decode(command)) {
            let version = self.first_version;
            assert!(!command.needs_upgrade(version.into()), "{command:?} was sent at feature version {version}");
        }
    }
}

impl Sim {
    /// Checks the logs, and takes the operator's next step.
    pub(super) fn advance_upgrade(&mut self) {
        for engine in self.nodes.values().filter_map(|node| node.engine()) {
            for (group, _) in engine.group_slots() {
                engine.visit_entries(group, |entry| {
                    if entry.kind() == EntryKind::Command {
                        self.upgrade.check_understood(entry.body());
                    }
                });
            }
        }
        let Some(state) = self.core.as_ref().map(|core| &core.state) else { return };
        let status = state.upgrade_status();
        if status.version == FeatureVersion::LATEST {
            assert!(self.upgrade.outdated.is_empty(), "U1: finalized beside an older build: {:?}", self.upgrade);
            self.upgrade.finalized_at = Some(self.now);
            if !self.is_healed && self.report.faults > 0 {
                self.note(FINALIZED_UPGRADE);
            }
            return;
        }
        if status.target == FeatureVersion::LATEST {
            let steps = if self.plan.has(Feature::Consensus) {
                self.consensus.upgrade_steps()
            } else {
                Vec::from_iter(state.upgrade_step(NodeId(1), &[(NodeId(1), 1)].into()))
            };
            steps.into_iter().for_each(|step| self.operate(step));
        } else if state.is_formed() && self.now >= self.upgrade.begins_at {
            match self.upgrade.outdated.first() {
                Some(node) => self.replace_build(*node),
                None => status.request().into_iter().for_each(|request| self.operate(request)),
            }
        }
        self.schedule(self.now + STEP_NS + self.plan.distances.longest(), Event::Upgrade);
    }

    /// Restarts a node with the latest build, unless another initial node is down or a replica awaits its repair.
    fn replace_build(&mut self, id: NodeId) {
        if self.is_damaged() || self.nodes.range(..=NodeId(self.plan.nodes)).any(|(_, node)| node.shard.is_none()) {
            return;
        }
        self.stop_cleanly(id, 0);
        if self.nodes[&id].shard.is_none() {
            self.upgrade.outdated.remove(&id);
        }
    }
}

impl Performer<'_> {
    /// Returns the refusal of a client's command that the node's feature version lacks, as the daemon's listeners do.
    pub(super) fn refuse_before_upgrade(&mut self, command: &[u8]) -> Option<Response<'static>> {
        Command::decode(command).ok().filter(|command| command.needs_upgrade(self.upgrade))?;
        self.sent.push(Sent::Note(REFUSED));
        Some(Failed::refused(Code::Unavailable, "the upgrade is not finalized").into())
    }
}
