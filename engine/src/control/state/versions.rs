//! The feature version in the core's state. [`upgrade`](crate::control::upgrade) describes the steps.

use std::collections::BTreeMap;

use super::{Holder, State};
use crate::base::feature::FeatureVersion;
use crate::base::ids::NodeId;
use crate::control::legacy::Rules;
use crate::control::types::journal::Event;
use crate::control::types::operation::{Operation, Refusal};
use crate::control::upgrade::{OLDEST, UpgradeStatus, renew};

impl State {
    /// Returns the cluster's feature version and what each node supports.
    #[must_use]
    pub fn upgrade_status(&self) -> UpgradeStatus {
        UpgradeStatus { version: self.feature_version, target: self.target(), nodes: self.supported().collect() }
    }

    pub(in crate::control) fn feature_version(&self) -> FeatureVersion {
        self.feature_version
    }

    pub(in crate::control) fn rules(&self) -> Rules {
        Rules { version: self.feature_version, is_formed: self.is_formed() }
    }

    /// Whether the cluster has a version at which this build serves. A new one has none until all its founders have registered.
    pub(in crate::control) fn is_supported(&self) -> bool {
        self.feature_version >= OLDEST
    }

    /// Whether the version must be raised before any process registers.
    pub(in crate::control) fn is_outdated(&self) -> bool {
        !self.is_supported() && (self.is_formed() || self.supported().any(|(_, version)| version < OLDEST))
    }

    /// Raises the version of an outdated cluster, whatever its registered processes support.
    pub(super) fn raise(&mut self, version: FeatureVersion, happened: &mut Vec<Event>) {
        if self.is_outdated() && version > self.feature_version {
            self.feature_version = version;
            happened.extend(self.keyspace.record_version(version));
        }
    }

    /// Whether two nonces name the same process.
    pub(super) fn is_same_process(&self, [one, other]: [u64; 2]) -> bool {
        renew(one, self.feature_version) == renew(other, self.feature_version)
    }

    pub(super) fn is_held_by(&self, holder: Holder, nonce: u64) -> bool {
        matches!(holder, Holder::Process(held) if self.is_same_process([held, nonce]))
    }

    /// Returns the version that a core store or a starting process must support.
    pub(in crate::control) fn required_version(&self) -> FeatureVersion {
        if self.target() == self.feature_version { self.feature_version } else { self.upgrade_status().required() }
    }

    /// Returns the next step of core node `me` in a finalization. `stores`: the store number of each core node.
    pub(crate) fn upgrade_step(&self, me: NodeId, stores: &BTreeMap<NodeId, u64>) -> Option<Operation> {
        let target = Some(self.required_version()).filter(|target| *target > self.feature_version)?;
        let missing_confirmation = |node: &NodeId| self.keyspace.missing_confirmation(*node, target, stores[node]);
        if stores.keys().all(|node| missing_confirmation(node).is_none()) {
            return Some(Operation::finalize(target));
        }
        missing_confirmation(&me)
    }

    /// Raises the version unless a current incarnation does not support it (U1).
    pub(super) fn finalize(&mut self, version: Option<FeatureVersion>) -> Result<(), Refusal> {
        let version = version.filter(|version| *version <= self.common_version()).ok_or(Refusal::Overtaken)?;
        self.feature_version = self.feature_version.max(version);
        Ok(())
    }

    /// Returns the newest version that every current incarnation supports.
    pub(super) fn common_version(&self) -> FeatureVersion {
        self.supported().map(|(_, version)| version).min().unwrap_or(self.feature_version)
    }

    fn target(&self) -> FeatureVersion {
        self.keyspace.requested_version().unwrap_or_default().max(self.feature_version)
    }

    fn supported(&self) -> impl Iterator<Item = (NodeId, FeatureVersion)> {
        self.nodes.iter().filter_map(|(node, registered)| match registered.holder {
            // After a raise, only a build that supports the cluster's version can continue an incarnation.
            Holder::Process(nonce) => Some((*node, FeatureVersion::of_nonce(nonce).max(self.feature_version))),
            // A restored core has dropped the nonce, so only U1 is known until the node restarts.
            Holder::Someone => Some((*node, self.feature_version)),
            Holder::Nobody => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::slots::SlotMap;
    use crate::control::state::{Birth, Command, Resumption, Saved};
    use crate::control::types::operation::{Decision, Outcome};

    const OLD: FeatureVersion = OLDEST;
    const NEW: FeatureVersion = FeatureVersion::LATEST;

    fn cluster(builds: [FeatureVersion; 3]) -> State {
        let (slots, nodes) = (SlotMap::new(2).unwrap(), (1..=3).map(NodeId).collect());
        let mut state = State::new(Birth { slots, nodes, replicas: 3, write_quorum: 2 });
        (1..).zip(builds).for_each(|(node, build)| assert!(restart(&mut state, node, build)));
        state
    }

    fn restart(state: &mut State, node: u16, build: FeatureVersion) -> bool {
        let nonce = build.nonce(state.last_incarnation.0);
        state.apply(&Command::Register { node: NodeId(node), nonce, is_cache: node > 3 }).registered.is_some()
    }

    fn log(state: &mut State, operation: Operation) -> bool {
        let Operation::Set { key, value, version } = operation else { panic!("{operation:?}") };
        let (caller, number) = (state.current(NodeId(1)).unwrap(), state.journal.next());
        let applied =
            state.apply(&Command::Operate { caller, number, decision: Decision::Set { key, value, version } });
        matches!(applied.outcome.unwrap(), Outcome::Stored { .. })
    }

    fn step(state: &State, node: u16) -> Option<Operation> {
        state.upgrade_step(NodeId(node), &(1..=3).map(|node| (NodeId(node), 7)).collect())
    }

    /// A cluster in which only the finalization itself is left.
    fn confirmed() -> State {
        let mut state = cluster([NEW, OLD, NEW]);
        assert_eq!(state.upgrade_status().request(), Err(vec![NodeId(2)]));
        restart(&mut state, 2, NEW);
        assert_eq!((state.required_version(), step(&state, 1)), (OLD, None), "finalizing is explicit");
        let request = state.upgrade_status().request().unwrap();
        assert!(log(&mut state, request));
        for node in 1..=3 {
            let confirmation = step(&state, node).unwrap();
            assert!(log(&mut state, confirmation));
            assert_eq!(step(&state, node).is_some(), node == 3, "every store must be confirmed first");
        }
        state
    }

    #[test]
    fn a_new_cluster_starts_at_the_version_all_nodes_support() {
        assert_eq!(cluster([NEW; 3]).feature_version, NEW);
        assert_eq!(cluster([NEW, NEW, OLD]).feature_version, OLD);
    }

    #[test]
    fn an_old_build_cannot_register_after_finalization() {
        let mut state = confirmed();
        let finalize = step(&state, 1).unwrap();
        assert!(log(&mut state, finalize));
        let mut reloaded: State = serde_json::from_str(&serde_json::to_string(&state).unwrap()).unwrap();
        assert!(!restart(&mut reloaded, 4, OLD));
        assert_eq!(reloaded, state);
        assert_eq!((state.restored(0, NodeId(1)).feature_version, step(&state, 1)), (NEW, None));
    }

    #[test]
    fn a_finalization_is_void_if_an_old_cache_registers_first() {
        let mut state = confirmed();
        let finalize = step(&state, 1).unwrap();
        assert!(restart(&mut state, 4, OLD));
        assert!(!log(&mut state, finalize.clone()));
        assert_eq!((state.feature_version, step(&state, 1)), (OLD, None));
        restart(&mut state, 4, NEW);
        assert_eq!(step(&state, 1), Some(finalize));
    }

    #[test]
    fn a_raise_keeps_every_incarnation_for_a_new_build_and_refuses_older_ones() {
        for old in (2..=5).map(FeatureVersion::new) {
            let mut state = cluster([old; 3]);
            let [first, second] = [1, 2].map(|node| state.current(NodeId(node)).unwrap());
            let resume = |state: &mut State, replica, old, new| {
                let command = Resumption { replica, old, new, saved: Saved::All }.command();
                state.apply(&command).registered.filter(|registered| state.has_accepted_log(*registered))
            };
            assert_eq!(resume(&mut state, second, old.nonce(1), old.nonce(8)), Some(second), "and is interrupted");
            assert!(state.is_outdated());
            state.apply(&Command::Raise { version: NEW });
            assert_eq!((state.is_outdated(), state.required_version(), step(&state, 1)), (false, NEW, None));
            assert!(!restart(&mut state, 3, old) && !restart(&mut state, 3, OLDEST));
            assert_eq!(resume(&mut state, first, old.nonce(0), NEW.nonce(7)), Some(first));
            let renewed = renew(old.nonce(8), NEW);
            assert_eq!(resume(&mut state, second, old.nonce(1), renewed), Some(second), "a retry");
            assert_eq!(resume(&mut state, second, renewed, NEW.nonce(9)), Some(second), "the next start");
            assert_eq!(resume(&mut state, first, old.nonce(0), NEW.nonce(6)), None, "a copy");
        }
    }

    #[test]
    fn a_raise_leaves_a_cluster_that_can_be_rolled_back_as_it_is() {
        let mut state = cluster([OLD, NEW, NEW]);
        let before = state.clone();
        state.apply(&Command::Raise { version: NEW });
        assert_eq!(state, before);
    }

    #[test]
    fn a_replaced_store_must_confirm_again() {
        let stores = BTreeMap::from([(NodeId(1), 7), (NodeId(2), 8), (NodeId(3), 7)]);
        assert_eq!(confirmed().upgrade_step(NodeId(1), &stores), None);
        let (key, value) = ("quorate:upgrade:2".to_owned(), format!("{NEW} 8").into());
        assert_eq!(confirmed().upgrade_step(NodeId(2), &stores), Some(Operation::Set { key, value, version: None }));
    }
}
