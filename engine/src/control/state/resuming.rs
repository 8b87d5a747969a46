//! A process that has loaded the image of a clean stop asks for the incarnation that saved it.
//!
//! That is a compare-and-set of the incarnation's nonce, so an image is used at most once: a copy or an older one finds another
//! nonce. Its process is then registered as a new incarnation, and must drop the image.
//!
//! # Source
//! `docs/replication.md`, "Resuming".

use serde::{Deserialize, Serialize};

use super::{Command, Holder, Planned, State};
use crate::config::GroupConfig;
use crate::control::journal::Event;
use crate::control::operation::Decision;
use crate::control::record::{ChangeKind, Record};
use crate::feature::FeatureVersion;
use crate::ids::ReplicaId;

const RESUME_KEY: &str = "quorate:resume";

/// The registration of a process that has an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumption {
    /// The incarnation that saved the image.
    pub run: ReplicaId,
    /// The nonce of the process that did.
    pub old: u64,
    /// The nonce of this process. It is stored with the image, so that a restart before the answer repeats it.
    pub new: u64,
}

impl Resumption {
    /// Returns the command that decides it.
    pub(crate) fn command(self) -> Command {
        let value = serde_json::to_vec(&self).expect("plain data");
        Command::Operate {
            caller: self.run,
            number: 0,
            decision: Decision::Set { key: RESUME_KEY.to_owned(), value, version: None },
        }
    }

    pub(in crate::control) fn of(command: &Command) -> Option<Self> {
        let Command::Operate { number: 0, decision: Decision::Set { key, value, .. }, .. } = command else {
            return None;
        };
        (key == RESUME_KEY).then(|| serde_json::from_slice(value).ok()).flatten()
    }
}

impl State {
    /// Returns the number of the last operation of an incarnation, or 0. An image that has a lower one is out of date.
    #[doc(hidden)]
    #[must_use]
    pub fn last_operation(&self, run: ReplicaId) -> u64 {
        self.answered.get(&run.node).filter(|answered| answered.run == run).map_or(0, |answered| answered.number)
    }

    /// Returns the incarnation of the process. A restored core knows no nonces, and checks only the incarnation.
    pub(super) fn resume(
        &mut self,
        Resumption { run, old, new }: Resumption,
        happened: &mut Vec<Event>,
    ) -> Option<ReplicaId> {
        if FeatureVersion::of_nonce(new) < self.feature_version {
            return None;
        }
        let is_holder = |holder: Holder| holder == Holder::Process(old) || holder == Holder::Someone;
        if !(self.is_current(run) && is_holder(self.nodes[&run.node].holder)) {
            // The process takes its old incarnation for a yes, and the image may be of another cluster, which had counted further.
            if self.last_incarnation.0 + 1 == run.incarnation.0 {
                self.last_incarnation = run.incarnation;
            }
            return self.register((run.node, new), false, happened).ok();
        }
        let takeovers: Vec<Planned> = self.groups().filter_map(|record| takeover(record, run)).collect();
        takeovers.iter().for_each(|planned| self.change(planned, happened));
        self.welcome(run, new, happened);
        self.end_drain(run.node, happened);
        self.place();
        Some(run)
    }
}

/// Returns the change by which a process that resumes leads again what it led, or was taking over. It never begins an epoch twice.
fn takeover(record: &Record, run: ReplicaId) -> Option<Planned> {
    let pending = record.pending().filter(|change| change.kind != ChangeKind::Live);
    let (kind, config) =
        pending.map_or((ChangeKind::Takeover, record.active()), |change| (change.kind, &change.config));
    let GroupConfig { group, leader, members, write_quorum, .. } = config.clone();
    (config.leader_replica() == Some(run)).then(|| Planned {
        group,
        version: record.version(),
        kind,
        leader,
        members,
        write_quorum,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::Birth;
    use crate::ids::{GroupId, NodeId};
    use crate::slots::SlotMap;

    const NODE: NodeId = NodeId(1);

    fn single() -> (State, ReplicaId) {
        let birth = Birth { slots: SlotMap::new(1).unwrap(), nodes: vec![NODE], replicas: 1, write_quorum: 1 };
        let mut state = State::new(birth);
        let nonce = FeatureVersion::LATEST.nonce(1);
        let run = state.apply(&Command::Register { node: NODE, nonce, is_cache: false }).registered.unwrap();
        (state, run)
    }

    fn resume(state: &mut State, run: ReplicaId, nonces: [u64; 2]) -> ReplicaId {
        let [old, new] = nonces.map(|random| FeatureVersion::LATEST.nonce(random));
        state.apply(&Resumption { run, old, new }.command()).registered.unwrap()
    }

    fn pending_epoch(state: &State) -> Option<u64> {
        state.group(GroupId(0))?.pending().map(|change| change.config.epoch.0)
    }

    #[test]
    fn an_image_is_used_once_and_each_use_takes_over_in_a_new_epoch() {
        let (mut state, run) = single();
        for (nonces, epoch) in [([1, 2], 2), ([1, 2], 2), ([2, 3], 3)] {
            assert_eq!((resume(&mut state, run, nonces), pending_epoch(&state)), (run, Some(epoch)));
        }
        for stale in [[1, 4], [2, 4]] {
            assert!(resume(&mut state.clone(), run, stale) > run, "an older image, or a copy");
        }
    }

    #[test]
    fn an_image_of_another_cluster_never_gets_its_incarnation() {
        let foreign = ReplicaId { node: NodeId(2), incarnation: crate::ids::Incarnation(2) };
        assert_ne!(resume(&mut single().0, foreign, [5, 6]), foreign);
    }

    #[test]
    fn an_incarnation_that_was_replaced_or_declared_dead_stays_so() {
        let (state, run) = single();
        let (mut replaced, mut buried) = (state.clone(), state.clone());
        replaced.apply(&Command::Register { node: NODE, nonce: FeatureVersion::LATEST.nonce(9), is_cache: false });
        buried.bury(run);
        assert!(resume(&mut replaced, run, [1, 2]) > run && resume(&mut buried, run, [1, 2]) > run);
        assert_eq!(resume(&mut state.restored(0, NODE), run, [7, 8]), run);
    }
}
