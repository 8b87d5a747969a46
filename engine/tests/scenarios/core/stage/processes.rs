//! What the processes of a [`Stage`] send to the core and receive from it.

use quorate_engine::control::consensus::{Core, CoreInput};
use quorate_engine::control::detector::Heartbeat;
use quorate_engine::control::keyspace::KeyspaceError;
use quorate_engine::control::operation::{Operation, Outcome, Refusal};
use quorate_engine::control::record::{Ask, ConfigUpdate};
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::time::Instant;

use super::network::Payload;
use super::{MS, Stage};

impl Stage {
    pub(super) fn beat(&mut self, node: NodeId) {
        let now = Instant(self.now);
        let host = self.node_mut(node);
        host.turns += 1;
        let Some(from) = host.replica.filter(|_| !host.is_mute) else { return };
        let silent = host.core.as_ref().map(|core| core.silent(now)).unwrap_or_default();
        let (turns, without_quorum) = (vec![host.turns], Vec::new());
        let heartbeat = Heartbeat { from, turns, without_quorum, silent, clock_ns: now.0 };
        self.broadcast(node, &CoreInput::Heartbeat(heartbeat));
    }

    pub(super) fn ask(&mut self, node: NodeId) {
        let host = &self.nodes[&node];
        let nonce = host.nonce;
        let Some(from) = host.replica.filter(|_| !host.is_mute) else {
            if !host.is_mute {
                self.broadcast(node, &CoreInput::Register { node, nonce, is_cache: false });
            }
            return;
        };
        let wants = |(group, update): (&GroupId, &ConfigUpdate)| {
            let ask = match &update.pending {
                Some(change) if change.config.leader_replica() == Some(from) => {
                    Ask::Activate { epoch: change.config.epoch }
                }
                None if update.active.leader_replica() == Some(from) => {
                    Ask::Promote { epoch: update.active.epoch, learner: *update.learners.first()? }
                }
                Some(_) | None => return None,
            };
            Some(CoreInput::Ask { from, group: *group, ask })
        };
        let asks: Vec<CoreInput> = host.updates.iter().filter_map(wants).collect();
        asks.iter().for_each(|ask| self.broadcast(node, ask));
        self.operate(node, from);
    }

    /// Starts an operation on the key, or resends the one in flight.
    fn operate(&mut self, node: NodeId, from: ReplicaId) {
        let host = self.node_mut(node);
        if let Some(operation) = host.queued.take_if(|_| host.pending.is_none()) {
            host.request_count += 1;
            host.pending = Some((host.request_count, operation, 0));
        }
        if self.nodes[&node].pending.is_none() {
            if !self.is_operating {
                return;
            }
            let key = String::from("k");
            let operation = if self.random.below(2) == 0 {
                Operation::Get { key }
            } else {
                let version = (self.random.below(2) == 0).then_some(self.version);
                Operation::Set { key, value: self.now.to_le_bytes().to_vec(), version }
            };
            let version = self.version;
            let host = self.node_mut(node);
            host.request_count += 1;
            host.pending = Some((host.request_count, operation, version));
        }
        let Some((number, operation, _)) = self.nodes[&node].pending.clone() else { return };
        self.broadcast(node, &CoreInput::Operate { from, number, operation });
    }

    pub(super) fn receive_outcome(&mut self, node: NodeId, replica: ReplicaId, number: u64, outcome: &Outcome) {
        let host = self.node_mut(node);
        let Some((_, operation, known)) =
            host.pending.take_if(|pending| host.replica == Some(replica) && pending.0 == number)
        else {
            return;
        };
        let found = match (operation, outcome) {
            (Operation::Set { key, .. }, _) if key != "k" => return self.outcome = Some(outcome.clone()),
            (Operation::Get { .. }, Outcome::Value(stored)) => stored.as_ref().map_or(0, |stored| stored.version),
            (Operation::Set { .. }, Outcome::Stored { version }) => {
                assert!(*version > known, "version {version} is stored where {known} was known");
                *version
            }
            (Operation::Set { .. }, Outcome::Refused(Refusal::Keyspace(KeyspaceError::Version { found, .. }))) => {
                *found
            }
            (operation, outcome) => panic!("{operation:?} ends as {outcome:?}"),
        };
        assert!(found >= known, "node {node} finds version {found} where {known} was known at {} ms", self.now / MS);
        self.version = self.version.max(found);
        self.operation_count += 1;
    }

    pub(super) fn receive_update(&mut self, node: NodeId, group: GroupId, update: ConfigUpdate) {
        let known = &mut self.node_mut(node).updates;
        if known.get(&group).is_none_or(|known| known.version < update.version) {
            known.insert(group, update);
        }
    }

    /// Sends an input to all core nodes.
    fn broadcast(&mut self, node: NodeId, input: &CoreInput) {
        for core_node in self.core_nodes.clone() {
            self.send(node, core_node, Payload::Input(input.clone()));
        }
    }

    /// Resends all updates periodically, where the daemon does so on reconnecting.
    pub(super) fn resend_updates(&mut self, node: NodeId) {
        let Some(state) = self.nodes[&node].core.as_ref().and_then(Core::state) else { return };
        let groups = state.groups().map(|record| record.active().group);
        let updates: Vec<ConfigUpdate> = groups.filter_map(|group| state.config_update(group)).collect();
        let is_gone = |latest: &ReplicaId| self.nodes[&latest.node].replica.is_some_and(|replica| replica < *latest);
        let latest = self.nodes.keys().filter_map(|other| state.latest(*other));
        let latest: Vec<ReplicaId> = latest.filter(is_gone).collect();
        for update in updates {
            self.publish(node, update.active.group, &update);
        }
        latest.into_iter().for_each(|latest| self.send(node, latest.node, Payload::Current(latest)));
    }

    pub(super) fn publish(&mut self, node: NodeId, group: GroupId, update: &ConfigUpdate) {
        let before = self.published.entry((group, update.version)).or_insert_with(|| update.clone());
        assert_eq!(before, update, "node {node} sends a conflicting update at {} ms", self.now / MS);
        for other in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.send(node, other, Payload::ConfigUpdate(group, update.clone()));
        }
    }
}
