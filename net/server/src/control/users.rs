//! Sends the users and the password in the core's state to all nodes, and confirms a change once they enforce it.

mod barrier;

use std::time::Duration;

use quorate_engine::control::passwords::Digest;
use quorate_engine::control::state::State;
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;

use super::env::Env;
use super::messages::{FromCore, ToCore, rules_of};
use super::network::Network;
use crate::cpu::commands::CATALOG;
use barrier::{Barrier, Reply};

/// How long a change waits for a node that neither confirms it nor is declared down.
const CONFIRM_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct UserFeed {
    /// The index of the core's next event at the last comparison. Every change of a user records an event.
    index: u64,
    /// The number of users and their highest version: no change leaves both as they were.
    fingerprint: (usize, u64),
    /// The revision of the passwords at the last comparison, and the one in force.
    revision: u64,
    password: Option<Digest>,
    /// The index that this node has last confirmed to the core.
    confirmed: u64,
    barrier: Barrier,
}

impl UserFeed {
    pub(super) fn record_applied(&mut self, node: NodeId, index: u64) {
        self.barrier.record_applied(node, index);
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.barrier.deadline()
    }

    /// Sends the local core's users and passwords to all nodes, if they have changed.
    pub(super) fn publish(&mut self, env: &Env, net: &mut Network, state: Option<&State>) {
        let is_new =
            |state: &&State| (state.journal().next(), state.passwords().revision()) != (self.index, self.revision);
        let Some(state) = state.filter(is_new) else { return };
        self.index = state.journal().next();
        let (passwords, versions) = (state.passwords(), state.keyspace().users().map(|(_, stored)| stored.version));
        let fingerprint = versions.fold((0, 0), |(count, highest), version| (count + 1, version.max(highest)));
        let have_rights_changed = (fingerprint, passwords.current()) != (self.fingerprint, self.password.as_ref());
        if have_rights_changed || passwords.revision() != self.revision {
            net.broadcast(&FromCore::roster(state));
            env.shared.security.keyring().record(passwords);
            record(env, self.index, &rules_of(state));
        }
        if have_rights_changed {
            let timeout = CONFIRM_WITHIN.min(env.facts.settings.limits().request_timeout / 2);
            self.barrier.record_change(self.index, env.now.saturating_add(timeout));
        }
        (self.fingerprint, self.revision, self.password) =
            (fingerprint, passwords.revision(), passwords.current().cloned());
    }

    /// Reports to the core which users this node enforces.
    pub(super) fn confirm(&mut self, env: &Env, net: &mut Network) {
        let index = env.shared.users.index();
        if index != self.confirmed {
            self.confirmed = index;
            net.send_to_core(&ToCore::UsersApplied { index });
        }
    }

    /// Returns `reply` if it may be sent now, and otherwise keeps it for [`Self::release`].
    pub(super) fn try_pass(&mut self, reply: Reply) -> Option<Reply> {
        self.barrier.try_pass(reply)
    }

    pub(super) fn release(&mut self, env: &Env, state: Option<&State>) -> Vec<Reply> {
        if self.barrier.is_open() {
            return Vec::new();
        }
        let up =
            state.into_iter().flat_map(|state| state.incarnations().filter(|replica| !state.down().contains(replica)));
        let others: Vec<NodeId> = up.map(|replica| replica.node).filter(|node| *node != env.facts.node).collect();
        self.barrier.release(env.now, &others)
    }
}

/// Enforces these users on this node, unless it has newer ones.
pub(super) fn record(env: &Env, index: u64, rules: &[(String, String)]) {
    env.shared.users.record(index, rules, &CATALOG);
    env.shared.exchange.wake_cpus();
}
