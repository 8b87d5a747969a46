//! Sends the users in the core's state to all nodes, and confirms a change once they enforce it.

mod barrier;

use std::time::Duration;

use quorate_engine::control::core::Core;
use quorate_engine::control::state::State;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;

use super::Control;
use super::dispatch::outputs::roster_message;
use super::messages::{FromCore, ToCore};
use crate::server::cpu::commands::CATALOG;
use barrier::{Barrier, Reply};

/// How long a change waits for a node that neither confirms it nor is declared down.
const CONFIRM_WITHIN: Duration = Duration::from_secs(1);

/// What this node has sent about users.
#[derive(Debug, Default)]
pub(super) struct SentUsers {
    /// The index of the core's next event at the last comparison. Every change of a user records an event.
    index: u64,
    /// The number of users and their highest version: no change leaves both as they were.
    fingerprint: (usize, u64),
    /// The index that this node has last confirmed to the core.
    confirmed: u64,
    barrier: Barrier,
}

impl SentUsers {
    pub(super) fn record_applied(&mut self, node: NodeId, index: u64) {
        self.barrier.record_applied(node, index);
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.barrier.deadline()
    }
}

impl Control {
    pub(super) fn send_changed_users(&mut self) {
        self.broadcast_users();
        let index = self.shared.users.index();
        if index != self.sent_users.confirmed && self.shared.feature_version() >= FeatureVersion::V3 {
            self.sent_users.confirmed = index;
            self.say_to_core(&ToCore::UsersApplied { index });
        }
        if !self.sent_users.barrier.is_open() {
            let state = self.core().and_then(Core::state).into_iter();
            let running = state.flat_map(|state| state.runs().filter(|run| !state.down().contains(run)));
            let others: Vec<NodeId> = running.map(|run| run.node).filter(|node| *node != self.facts.node).collect();
            for reply in self.sent_users.barrier.release(self.now, &others) {
                self.send_outcome_now(reply);
            }
            // The next operation of this node may have begun, which a core of one applies at once.
            self.broadcast_users();
        }
    }

    /// Sends the outcome of an operation to its caller, once the running nodes enforce the current users.
    pub(super) fn send_outcome(&mut self, reply: Reply) {
        if let Some(reply) = self.sent_users.barrier.try_pass(reply) {
            self.send_outcome_now(reply);
        }
    }

    fn send_outcome_now(&mut self, (to, number, outcome): Reply) {
        self.send_to_node(to.node, &FromCore::Operated { to, number, outcome: outcome.clone() });
        self.hear_outcome(to, number, outcome);
    }

    fn broadcast_users(&mut self) {
        let state = self.core().and_then(Core::state);
        let Some(state) = state.filter(|state| state.journal().next() != self.sent_users.index) else { return };
        let versions = state.keyspace().users().map(|(_, stored)| stored.version);
        let fingerprint = versions.fold((0, 0), |(count, highest), version| (count + 1, version.max(highest)));
        let words = (fingerprint != self.sent_users.fingerprint).then(|| roster_message(state));
        (self.sent_users.index, self.sent_users.fingerprint) = (state.journal().next(), fingerprint);
        if let Some(words @ FromCore::Roster { users: Some((index, rules)), .. }) = &words {
            self.send_to_all(words);
            self.hear_users(*index, rules);
            if self.shared.feature_version() >= FeatureVersion::V3 {
                let timeout = CONFIRM_WITHIN.min(self.facts.settings.limits().request_timeout / 2);
                self.sent_users.barrier.record_change(*index, self.now.saturating_add(timeout));
            }
        }
    }

    pub(super) fn hear_users(&self, index: u64, rules: &[(String, String)]) {
        self.shared.users.record(index, rules, &CATALOG);
        self.shared.exchange.wake_cpus();
    }
}

pub(super) fn rules_of(state: &State) -> Vec<(String, String)> {
    let users = state.keyspace().users();
    users.map(|(name, stored)| (name.to_owned(), String::from_utf8_lossy(&stored.value).into())).collect()
}
