//! The password of the user `default`, and the key by which members recognize each other. Not a stable API.
//!
//! A cluster has one password. A client can set it, and so can the configuration of a node: the core records what each node is
//! configured with, so that only a *changed* configuration overrides what a client has set. The key is drawn once and never
//! changes, so a member that has missed a change of the password can still connect.
//!
//! Changes need feature version 7. They are kept outside the keyspace, which clients can read.

use core::fmt;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;

/// The cluster's password, and what decides its next change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Passwords {
    /// Grows with each change. It orders the reports of different core nodes.
    revision: u64,
    key: Option<Digest>,
    current: Option<Digest>,
    configured: BTreeMap<NodeId, Option<Digest>>,
}

/// A SHA-256 digest in hexadecimal.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digest(pub String);

/// What a node asks of the core.
#[derive(Debug, Serialize, Deserialize)]
pub enum Change {
    /// Sets or removes the password for a client.
    Set(Option<Digest>),
    /// Reports the sender's configuration.
    Configure {
        /// The password in it.
        password: Option<Digest>,
        /// Becomes the key, unless there is one.
        random: Digest,
    },
}

impl Passwords {
    /// Returns a number that grows with each change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the key, once the first node has reported its configuration.
    #[must_use]
    pub fn key(&self) -> Option<&Digest> {
        self.key.as_ref()
    }

    /// Returns the password in force.
    #[must_use]
    pub fn current(&self) -> Option<&Digest> {
        self.current.as_ref()
    }

    /// Whether `password` is the last configuration that `node` has reported.
    #[must_use]
    pub fn is_recorded(&self, node: NodeId, password: Option<&Digest>) -> bool {
        self.configured.get(&node).is_some_and(|known| known.as_ref() == password)
    }

    /// Whether `password` becomes the cluster's when `node` reports it.
    #[must_use]
    pub fn would_apply(&self, node: NodeId, password: Option<&Digest>) -> bool {
        let has_another = self.configured.iter().any(|(other, known)| *other != node && known.is_some());
        match self.configured.get(&node) {
            // One node that is started without its password must not open the cluster.
            Some(before) => before.as_ref() != password && (password.is_some() || !has_another),
            // A new member may have been admitted by its certificate, with an outdated password. In a cluster without one, its
            // own must apply: it may listen beyond loopback, which the password alone makes safe.
            None => self.current.is_none() && !has_another,
        }
    }

    pub(in crate::control) fn apply(&mut self, node: NodeId, change: Change) {
        self.revision += 1;
        match change {
            Change::Set(password) => self.current = password,
            Change::Configure { password, random } => {
                if self.would_apply(node, password.as_ref()) {
                    self.current.clone_from(&password);
                }
                self.configured.insert(node, password);
                self.key.get_or_insert(random);
            }
        }
    }

    pub(in crate::control) fn remove(&mut self, node: NodeId) {
        self.revision += u64::from(self.configured.remove(&node).is_some());
    }

    /// Skips the revisions that a lost core may have assigned.
    pub(in crate::control) fn jump(&mut self, by: u64) {
        if !self.is_empty() {
            self.revision = self.revision.saturating_add(by);
        }
    }

    /// Whether nothing was ever changed, as below feature version 7.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.revision == 0
    }
}

/// Shows nothing of it.
impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Digest(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(text: &str) -> Option<Digest> {
        (!text.is_empty()).then(|| Digest(text.to_owned()))
    }

    /// Each step has a node, or 0 for a client, the password that it reports, and the one in force afterwards.
    #[track_caller]
    fn run(steps: &[(u16, &str, &str)]) -> Passwords {
        let mut passwords = Passwords::default();
        for (index, &(node, given, expected)) in steps.iter().enumerate() {
            let (password, random) = (digest(given), Digest(index.to_string()));
            let change = if node == 0 { Change::Set(password) } else { Change::Configure { password, random } };
            passwords.apply(NodeId(node), change);
            assert!(passwords.current == digest(expected) && passwords.key == digest("0"), "step {index}");
        }
        passwords
    }

    #[test]
    fn only_a_changed_configuration_overrides_a_client() {
        run(&[(1, "a", "a"), (2, "a", "a"), (0, "b", "b"), (1, "a", "b"), (3, "a", "b"), (2, "c", "c"), (1, "a", "c")]);
        run(&[(1, "a", "a"), (0, "", ""), (2, "a", ""), (1, "b", "b")]);
        run(&[(1, "", ""), (0, "a", "a"), (1, "", "a"), (2, "", "a"), (2, "b", "b")]);
    }

    #[test]
    fn the_first_configuration_turns_it_on_and_the_last_turns_it_off() {
        run(&[(1, "", ""), (2, "a", "a"), (3, "", "a"), (1, "a", "a"), (2, "", "a"), (1, "", "")]);
        let mut passwords = run(&[(1, "a", "a"), (2, "a", "a")]);
        assert!(!passwords.would_apply(NodeId(1), None));
        passwords.remove(NodeId(2));
        assert!(passwords.would_apply(NodeId(1), None) && passwords.current().is_some());
    }
}
