//! Applies decided entries and announces their effects to the nodes (K1).

use omnipaxos::messages::Message;

use super::leading::Proposal;
use super::paxos::Decided;
use super::{Core, CoreOutput, CoreStore, Entry, Image, Role};
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::control::state::{Command, Resumption, State};
use crate::control::types::operation::Outcome;
use crate::control::types::reserved::Change;
use crate::control::types::roster::RegistrationError;

impl<S: CoreStore> Core<S> {
    /// Applies new decisions, updates the role and queues outgoing messages.
    pub(super) fn advance(&mut self, now: Instant) {
        while let Some(vote) = self.gate.pop_incoming(self.store.durable_part()) {
            self.consensus.handle(vote);
        }
        self.apply_decided(now);
        self.advance_role(now);
        // A single-node core decides its proposals as soon as they are durable.
        self.apply_decided(now);
        if self.role.has_left() {
            return;
        }
        self.backoff.record_round(now, self.consensus.round());
        self.detector.set_backoff(self.backoff.detector_factor(now), now);
        let required = self.state.as_ref().map(State::required_version).unwrap_or_default();
        if required > self.store_version {
            self.store.require(required);
            self.store_version = required;
        }
        self.consensus.compact(self.applied);
        let mut messages = Vec::new();
        self.consensus.take_messages(&mut messages);
        if self.store.has_stalled(now) {
            // It could decide nothing as leader, so the others must elect one without it.
            messages.retain(|message| !matches!(message, Message::BLE(_)));
        }
        for message in self.gate.release(messages, self.store.durable_part()) {
            if matches!(message, Message::SequencePaxos(_)) {
                self.rest.interrupt();
            }
            // The receiver id may come from an invalid message, so drop anything not addressed to a peer.
            let to = u16::try_from(message.get_receiver()).map(NodeId).ok().filter(|to| self.is_peer(*to));
            if let Some(to) = to {
                self.outputs.push_back(CoreOutput::Send {
                    to,
                    core_config: self.core_config.id(),
                    message: Box::new(message),
                });
            }
        }
    }

    fn apply_decided(&mut self, now: Instant) {
        if self.role.has_left() {
            return;
        }
        for part in self.consensus.decided_from(self.applied, self.store.durable_part()) {
            match part {
                Decided::Entry(entry) => self.apply(&entry, now),
                Decided::Image(applied, image) => self.install(applied, image, now),
            }
        }
        if let Some(next) = self.state.as_ref().and_then(|state| self.core_config.next(state)) {
            self.begin_config(now, next);
            self.apply_decided(now);
        }
    }

    fn apply(&mut self, entry: &Entry, now: Instant) {
        let rules = self.state.as_ref().map(State::rules);
        let applied = entry.apply(&mut self.state);
        self.applied += 1;
        self.needs_planning = true;
        let mut announced = applied.changed;
        let decided: Vec<Proposal> = match entry {
            Entry::Command { command: Command::Register { node, nonce, .. }, .. } => {
                if let Some(replica) = applied.registered {
                    self.detector.expect(replica, now);
                    self.outputs.push_back(CoreOutput::Registered { replica, nonce: *nonce });
                }
                vec![Proposal::Registration(*node, *nonce)]
            }
            Entry::Command { command: Command::Operate { number, decision, .. }, .. }
                if let Some(rules) = rules
                    && let Change::Resume(Resumption { replica, new: nonce, .. }) =
                        Change::decode(decision, *number, rules) =>
            {
                if let Some(replica) = applied.registered {
                    self.detector.expect_anew(replica, now);
                    self.outputs.push_back(CoreOutput::Registered { replica, nonce });
                }
                vec![Proposal::Registration(replica.node, nonce)]
            }
            Entry::Command { command: Command::Activate(activations), .. } => {
                // Announce unchanged groups too, in case the earlier update was lost.
                let unchanged = activations.iter().map(|activation| activation.group);
                let unchanged: Vec<GroupId> =
                    unchanged.filter(|group| announced.binary_search(group).is_err()).collect();
                announced.extend(unchanged);
                vec![Proposal::Activations]
            }
            Entry::Command { command: Command::Change(changes), .. } => {
                changes.iter().map(|planned| Proposal::Change(planned.group, planned.version)).collect()
            }
            Entry::Command { command: Command::Operate { caller, number, .. }, .. } => {
                if let Some(Outcome::Removed { node }) = applied.outcome {
                    self.outputs.push_back(CoreOutput::Rejected { node, why: RegistrationError::Removed });
                }
                if let Some(outcome) = applied.outcome {
                    self.outputs.push_back(CoreOutput::Operated { to: *caller, number: *number, outcome });
                }
                vec![Proposal::Operation(*caller, *number), Proposal::Placement(*caller, *number)]
            }
            Entry::Command { command: Command::Barrier { by, round }, .. } => {
                self.end_barrier(now, *by, *round);
                Vec::new()
            }
            Entry::Command { command: Command::Observe { .. }, .. } => vec![Proposal::Observation],
            Entry::Command { command: Command::Place { .. } | Command::Raise { .. }, .. } | Entry::Birth(_) => {
                Vec::new()
            }
        };
        if applied.has_roster_changed {
            self.outputs.push_back(CoreOutput::Roster);
        }
        self.outputs.extend(applied.superseded.into_iter().map(|latest| CoreOutput::Superseded { latest }));
        if let Role::Leader(leadership) = &mut self.role {
            for proposal in &decided {
                leadership.proposed.remove(proposal);
            }
        }
        self.announce(announced, now);
        self.begin_activations(now);
    }

    /// Installs a snapshot, at startup or when this node is far behind.
    fn install(&mut self, applied: usize, image: Image, now: Instant) {
        let Image::State(state) = image else { panic!("K3: the log begins with the birth, not with {image:?}") };
        let before = self.state.replace(*state);
        (self.applied, self.needs_planning) = (applied, true);
        let state = self.state.as_ref().expect("it was put there");
        state.incarnations().for_each(|replica| self.detector.expect(replica, now));
        let version = |state: &State, group| state.group(group).map(|record| record.version());
        let groups = state.groups().map(|record| record.active().group);
        let is_changed =
            |group: &GroupId| before.as_ref().and_then(|before| version(before, *group)) != version(state, *group);
        let changed = groups.filter(is_changed).collect();
        let is_roster_new = before.as_ref().is_none_or(|before| before.roster() != state.roster());
        if is_roster_new {
            self.outputs.push_back(CoreOutput::Roster);
        }
        self.announce(changed, now);
    }

    fn announce(&mut self, groups: Vec<GroupId>, now: Instant) {
        let Some(state) = &self.state else { return };
        self.backoff.record_changes(now, state, groups.len());
        let updates = groups.into_iter().filter_map(|group| Some((group, state.config_update(group)?)));
        self.outputs.extend(updates.map(|(group, update)| CoreOutput::ConfigUpdate { group, update }));
    }
}
